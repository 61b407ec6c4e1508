//! Checks the user of each request, and completes logins.
//!
//! A node's table of users may lag behind the cluster's, so it matters *when* a request is checked:
//!
//! | request | the check that can allow it |
//! |---|---|
//! | a write | when its entry is applied, on every node |
//! | a read or a new watch | when it is served, which is after its read index if it needs one |
//! | an open watch | after each change of the users, before any further event |
//! | any other request for the leader | on arrival, once inherited user changes are applied |
//! | a batch of renewals | likewise, but separately for each lease |
//! | an export without a leader | after the node has replayed its whole log |
//!
//! Writes are also checked on arrival, so that a client without permission cannot fill the log. A
//! request that fails on arrival is checked again after a read index, because this node may not
//! have applied its login or its grant yet.
//!
//! A node that cannot tell how much of its log is committed acts as if authentication were on as
//! soon as its log has an entry that turns it on.

use kvstore_core::raft::{Priority, ProposeError};
use kvstore_core::time::Instant;
use kvstore_core::types::LeaseId;
use kvstore_core::types::account::Account;
use kvstore_protocol::client::properties::{Flag, Subject, Timing};
use kvstore_protocol::client::users::{AuthError, Author, Secret, UserCommand, UserReport};
use kvstore_protocol::client::{
    Command, LeaseBatch, RequestBody, RequestError, RequestResult, ResponseBody,
};
use kvstore_protocol::peer::PeerMessage;

use super::Replica;
use super::requests::{PendingRequest, author_of, digest_of};
use super::transport::{Transport, Waiter, busy};

impl Replica {
    /// Notes that a request has used its token. Unless its connection has a certificate, also
    /// charges it to its user's share of each limit. A login is charged to its host, and all other
    /// requests without a valid user share one account.
    pub(super) fn identify(&mut self, pending: &mut PendingRequest) {
        let name = match self.state.users().name_of(&pending.author) {
            Ok(None) => return,
            Ok(Some(name)) => {
                if let Author::Token(token) = pending.author {
                    self.user_upkeep.on_token_used(token);
                }
                name
            }
            Err(_) => "",
        };
        pending.account = match (pending.connection_account, &pending.request.body) {
            (Account::ANONYMOUS, RequestBody::LogIn { caller, .. }) => caller.client,
            (Account::ANONYMOUS, _) => Account::of_user(name),
            (account, _) => account,
        };
    }

    /// Returns whether the store is open, although the operator has configured a root password to
    /// close it.
    pub(super) fn awaits_root(&self) -> bool {
        self.user_upkeep.has_root_password() && !self.state.users().is_enabled()
    }

    /// Returns whether this node may have committed entries in its log without knowing it.
    fn may_miss_commits(&self) -> bool {
        self.leader().is_none() || !self.has_caught_up()
    }

    /// Returns whether the applied state is open, although an entry that closes it may have been
    /// acknowledged.
    pub(super) fn is_closed_only_in_log(&self) -> bool {
        !self.state.users().is_enabled()
            && self.may_miss_commits()
            && self.switch_search.is_unapplied(self.raft.log())
    }

    /// Checks a request as if authentication were on, if only the log says so. The node then knows
    /// neither the tokens nor the roles.
    fn authorize_by_log(&self, pending: &PendingRequest) -> RequestResult {
        let body = &pending.request.body;
        // An export checks its author against the whole log.
        if !self.is_closed_only_in_log()
            || needs_no_user(pending)
            || matches!(body, RequestBody::Export(_))
        {
            return Ok(());
        }
        match &pending.author {
            Author::Anonymous => Err(AuthError::NoUser.into()),
            // Every name in a certificate may read the status, even that of an unknown user.
            Author::Name(name) if !name.is_empty() && needs_no_role(pending) => Ok(()),
            _ => Err(RequestError::NoLeader),
        }
    }

    /// Checks a request against the users that this node has applied.
    pub(super) fn authorize(&self, pending: &PendingRequest) -> RequestResult {
        let PendingRequest { author, request, .. } = pending;
        let awaits_root = self.awaits_root();
        if !self.state.users().is_enabled() && !awaits_root {
            return Ok(());
        }
        let body = &request.body;
        if needs_no_user(pending) {
            return Ok(());
        }
        // The applied users may be far older than the log. The export checks its author itself, and
        // only that author can continue it.
        if matches!(body, RequestBody::Export(_))
            && body.properties().timing == Timing::Now
            && !self.has_caught_up()
        {
            return Ok(());
        }
        if awaits_root && !(needs_no_role(pending) && self.leader().is_none()) {
            return Err(busy(
                "this node serves no data until the cluster has stored its root password",
            ));
        }
        if request.options.requester.needs_root {
            self.state.require_root(author)?;
        }
        if matches!(body, RequestBody::RenewLeases(_)) {
            // See `authorize_renewals`.
            return Ok(());
        }
        Ok(self.state.authorize(author, body)?)
    }

    /// Returns the leases of `batch`, with `None` for each that its user may not renew. Also notes
    /// the tokens that are used, and the leases' holders. `sender` is the user of the request.
    pub(super) fn authorize_renewals(
        &mut self,
        sender: &Author,
        waiter: Waiter,
        batch: &LeaseBatch,
    ) -> Vec<Option<LeaseId>> {
        let mut permitted = Vec::new();
        for group in &batch.groups {
            let author = group.proof.as_ref().map_or_else(|| sender.clone(), author_of);
            if let Author::Token(token) = author
                && matches!(self.state.users().name_of(&author), Ok(Some(_)))
            {
                self.user_upkeep.on_token_used(token);
            }
            for &id in &group.ids {
                let may_renew =
                    self.state.authorize(&author, &RequestBody::RenewLease { id }).is_ok();
                if may_renew {
                    self.record_holder(id, &author, waiter);
                }
                permitted.push(may_renew.then_some(id));
            }
        }
        permitted
    }

    /// Checks a request that needs no read index for its result. Returns whether it needs one for
    /// this check.
    pub(super) fn authorize_on_arrival(&mut self, pending: &PendingRequest) -> RequestResult<bool> {
        let body = &pending.request.body;
        match self.authorize(pending).and_then(|()| self.authorize_by_log(pending)) {
            Err(_) if self.leader().is_some() && !self.raft.status().is_quarantined() => Ok(true),
            // The token may be from a login that this node has not applied, and a new login would
            // need a leader.
            Err(error) if error == AuthError::InvalidToken.into() => Err(RequestError::NoLeader),
            Err(error) => Err(error),
            Ok(())
                if matches!(body, RequestBody::Write(_))
                    || is_status(body)
                    || !body.is_for_leader() =>
            {
                Ok(false)
            }
            Ok(()) => Ok(!self.user_upkeep.is_leader_current(self.raft.term(), self.raft.log())),
        }
    }

    /// Completes the requests whose password has been checked, and sends the commands about users
    /// that are due.
    pub(super) fn work_on_users(&mut self, now: Instant, transport: &mut dyn Transport) {
        while let Some((pending, verdict)) =
            self.passwords.next_finished(now, self.state.users(), &mut self.storage)
        {
            let waiter = pending.waiter();
            if pending.is_viewer {
                self.on_viewer_checked(&pending, verdict);
            } else if let Err(error) =
                verdict.and_then(|hash| self.on_password_matched(now, pending, hash))
            {
                self.reject(waiter, error);
            }
        }
        // A node that follows a leader applies such an entry within a round trip, so it is spared
        // the work of decoding each entry twice.
        if self.may_miss_commits() {
            self.switch_search.advance(self.raft.log());
        }
        if self.has_caught_up() {
            self.user_upkeep.observe(self.state.users());
        }
        if self.upkeep_deadline().is_none_or(|deadline| now < deadline) {
            return;
        }
        let leader = match self.leader() {
            Some(leader) if self.has_caught_up() => leader,
            _ => return self.user_upkeep.postpone(now),
        };
        // A watch needs its token to resume on another node, however long it has been idle.
        for token in self.watches.tokens() {
            self.user_upkeep.on_token_used(token);
        }
        for command in self.user_upkeep.take_commands(now, self.state.users()) {
            if self.raft.is_leader() {
                self.propose_user_command(now, command);
            } else {
                transport.send(leader, &PeerMessage::Users(command));
                transport.flush();
            }
        }
    }

    pub(super) fn upkeep_deadline(&self) -> Option<Instant> {
        self.user_upkeep.deadline(self.state.users().is_enabled() && !self.watches.is_empty())
    }

    /// Proposes a command that no client waits for. If that fails, its sender repeats it for as
    /// long as it matters.
    pub(super) fn propose_user_command(&mut self, now: Instant, command: UserCommand) {
        if self.space.check_renewal(&self.raft, &self.state, self.member_names()).is_ok() {
            let timestamp = self.cluster_time(now);
            let command = Command::Users(command).to_bytes();
            self.space.on_lease_entries(command.len());
            _ = self.raft.propose(timestamp, command, Priority::Normal);
        }
    }

    /// Proposes the token of a login, or responds with the hash of a new password.
    fn on_password_matched(
        &mut self,
        now: Instant,
        pending: PendingRequest,
        hash: Secret,
    ) -> RequestResult {
        let waiter = pending.waiter();
        let RequestBody::LogIn { name, token, .. } = pending.request.body else {
            self.respond(waiter, ResponseBody::Users(UserReport::Hash(hash)));
            return Ok(());
        };
        // A login may use the disk's reserve, because the operator needs one to delete keys.
        self.space.check_renewal(&self.raft, &self.state, self.member_names())?;
        self.requests.writes.check_limit(waiter.account)?;
        let login = UserCommand::LogIn {
            name,
            hash,
            token: digest_of(token.expose()),
            ttl_ms: self.user_upkeep.ttl_ms(),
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

/// Returns whether a request is served without a user. Clients need the status to find the leader,
/// before they can log in. A one-way request cannot be rejected.
fn needs_no_user(pending: &PendingRequest) -> bool {
    let body = &pending.request.body;
    is_status(body) && pending.request.options.requester.proof.is_none() || body.has(Flag::OneWay)
}

/// Returns whether every user may make a request.
fn needs_no_role(pending: &PendingRequest) -> bool {
    is_status(&pending.request.body) && !pending.request.options.requester.needs_root
}

/// Returns whether a request only asks for the state of the cluster.
fn is_status(body: &RequestBody) -> bool {
    matches!(body.properties().subject, Subject::Status) && !body.has(Flag::Login)
}
