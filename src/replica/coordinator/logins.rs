//! Completes logins once their passwords have been checked, and proposes the background commands
//! about users, such as token renewals.

use std::collections::BTreeSet;

use kvstore_core::time::Instant;
use kvstore_core::types::account::Caller;
use kvstore_core::types::in_words;
use kvstore_protocol::client::journal::JournalRequest;
use kvstore_protocol::client::users::{AuthError, Author, Secret, UserCommand, UserReport};
use kvstore_protocol::client::{Command, RequestBody, RequestError, RequestResult, ResponseBody};
use kvstore_protocol::peer::{PeerMessage, PeerStatus};
use kvstore_raft::{Priority, ProposeError};

use super::Replica;
use crate::replica::membership::Members;
use crate::replica::requests::{PendingRequest, digest_of};
use crate::replica::transport::{ClientConnection, Transport, busy};
use crate::replica::users::ViewerLogin;

impl Replica {
    /// Queues the check of a browser's name and password.
    pub(crate) fn log_in_viewer(
        &mut self,
        now: Instant,
        client: ClientConnection,
        caller: Caller,
        login: (String, Secret),
    ) {
        self.authentication.log_in_viewer(now, client, caller, login, &mut self.requests);
    }

    /// Takes the logins of browsers that have finished since the last call.
    pub(crate) fn take_viewer_logins(&mut self) -> Vec<ViewerLogin> {
        std::mem::take(&mut self.authentication.viewer_logins)
    }

    /// Completes the requests whose password has been checked, and sends or proposes the background
    /// commands about users that are due.
    pub(super) fn work_on_users(&mut self, now: Instant, transport: &mut dyn Transport) {
        while let Some((pending, verdict)) =
            self.authentication.passwords.next_finished(now, self.state.users(), &mut self.storage)
        {
            let waiter = pending.waiter();
            if pending.is_viewer {
                self.authentication.on_viewer_checked(&pending, verdict);
            } else if let Err(error) =
                verdict.and_then(|hash| self.on_password_matched(now, pending, hash))
            {
                self.reject(waiter, error);
            }
        }
        // Search the unapplied entries for one that turns authentication on, but only if this node
        // may be missing commits. A node that follows a leader applies such an entry within a round
        // trip, so it need not decode each entry twice.
        if self.authorizer().may_miss_commits() {
            self.authentication.switch_search.advance(self.raft.log());
        }
        if self.has_caught_up() {
            self.authentication.upkeep.observe(self.state.users());
        }
        if self.upkeep_deadline().is_none_or(|deadline| now < deadline) {
            return;
        }
        let leader = match self.leader() {
            Some(leader) if self.has_caught_up() => leader,
            _ => return self.authentication.upkeep.postpone(now),
        };
        // A watch needs its token to resume on another node, however long it has been idle.
        for token in self.watches.tokens() {
            self.authentication.upkeep.on_token_used(token);
        }
        for command in self.authentication.upkeep.take_commands(now, self.state.users()) {
            if self.raft.is_leader() {
                self.propose_user_command(now, command);
            } else {
                transport.send(leader, &PeerMessage::Users(command));
                transport.flush();
            }
        }
    }

    /// Returns whether this node tells the other members that it has a root password.
    pub(super) fn reports_root_password(&self) -> bool {
        self.authentication.upkeep.was_given_root_password
            && self.cluster_version() >= PeerStatus::ROOT_PASSWORD_VERSION
    }

    /// Fails if a member is known to have a root password. Without authentication, it would serve
    /// until its next start, and a power cut would then keep the cluster down.
    pub(super) fn check_may_disable_authentication(&self) -> RequestResult {
        let Members { with_root_password, names, .. } = &self.membership.members;
        let local = self.reports_root_password().then(|| self.raft.member());
        let nodes = BTreeSet::from_iter(with_root_password.iter().chain(&local).map(|it| it.id));
        if nodes.is_empty() || !self.state.users().is_enabled() {
            return Ok(());
        }
        let nodes = Vec::from_iter(nodes.into_iter().map(|id| format!("node {}", names.label(id))));
        Err(RequestError::Members(format!(
            "a node that has a root password does not start while authentication is off. First \
             remove the root password from the settings of {}, and restart one node at a time",
            in_words(&nodes)
        )))
    }

    pub(super) fn upkeep_deadline(&self) -> Option<Instant> {
        self.authentication
            .upkeep
            .deadline(self.state.users().is_enabled() && !self.watches.is_empty())
    }

    /// Proposes a command about users that no client waits for. A failure is ignored, because the
    /// command's sender repeats it for as long as it is needed.
    pub(super) fn propose_user_command(&mut self, now: Instant, command: UserCommand) {
        if self.space.check_renewal(&self.raft, &self.state, &self.membership.members.names).is_ok()
        {
            let timestamp = self.cluster_time(now);
            let command = Command::Users(command).to_bytes();
            self.space.on_lease_entries(command.len());
            _ = self.raft.propose(timestamp, command, Priority::Normal);
        }
    }

    /// Returns the user `name`, whose password has matched `hash`. Fails if the users have changed
    /// during that check.
    fn author_with(&self, name: String, hash: &Secret) -> RequestResult<Author> {
        self.authorizer().check_users_are_known()?;
        if self.state.users().hash_of(&name) != Some(hash) {
            return Err(AuthError::WrongPassword.into());
        }
        Ok(Author::Name(name))
    }

    /// Completes a request whose password work has succeeded. For a login, proposes its token.
    /// Otherwise serves a stale read, the journal or an export, or responds with the hash of a new
    /// password.
    fn on_password_matched(
        &mut self,
        now: Instant,
        mut pending: PendingRequest,
        hash: Secret,
    ) -> RequestResult {
        let waiter = pending.waiter();
        if let Some(login) = pending.request.options.login.take() {
            pending.author = self.author_with(login.name, &hash)?;
            self.authentication.identify(&mut pending, self.state.users());
            self.serve(now, pending);
            return Ok(());
        }
        if let RequestBody::Journal(JournalRequest::ReadAs { name, .. })
        | RequestBody::ExportAs { name, .. } = &pending.request.body
        {
            pending.author = self.author_with(name.clone(), &hash)?;
            if let Err(error) = self.state.require_root(&pending.author) {
                self.respond(waiter, self.authorizer().rejection(&pending, error.into()));
                return Ok(());
            }
            if let RequestBody::ExportAs { step, .. } = pending.request.body {
                return self.on_export_step(now, pending, step);
            }
            let recorder = &mut self.observations.event_log.recorder;
            let journal = recorder.serve(now, self.raft.term(), JournalRequest::Read, None)?;
            self.respond(waiter, ResponseBody::Journal(journal));
            return Ok(());
        }
        let RequestBody::LogIn { name, token, .. } = pending.request.body else {
            self.respond(waiter, ResponseBody::Users(UserReport::Hash(hash)));
            return Ok(());
        };
        // A login may use the disk's reserve, because the operator must log in to delete keys and
        // so free space.
        self.space.check_renewal(&self.raft, &self.state, &self.membership.members.names)?;
        self.requests.writes.check_limit(waiter.account)?;
        let login = UserCommand::LogIn {
            name,
            hash,
            token: digest_of(token.expose()),
            ttl_ms: self.authentication.upkeep.ttl_ms(),
        };
        let timestamp = self.cluster_time(now);
        let command = Command::Users(login);
        let encoded = command.encode_for(self.cluster_version())?;
        self.space.on_lease_entries(encoded.len());
        match self.requests.propose(waiter, &command, encoded, timestamp, &mut self.raft) {
            Ok(_) => Ok(()),
            Err(ProposeError::NotLeader) => Err(self.not_leader()),
            Err(ProposeError::Transferring | ProposeError::Full) => {
                Err(busy("the leader cannot store the login now"))
            }
        }
    }
}
