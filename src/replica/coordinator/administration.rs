//! Executes the requests that administer the cluster: its members, transfers of leadership and
//! backups. `dispatch.rs` has already routed them and checked their users.

use kvstore_core::time::Instant;
use kvstore_core::types::NodeId;
use kvstore_core::types::account::Account;
use kvstore_protocol::client::journal::{Action, JournalRequest, VacancyCause};
use kvstore_protocol::client::users::{AuthError, Author};
use kvstore_protocol::client::{
    ExportStep, MemberChange, MemberList, RequestBody, RequestError, RequestResult, ResponseBody,
    SeenMembers,
};
use kvstore_store::StateMachine;
use kvstore_wire::layout::{cluster_version_of, to_bytes};

use super::Replica;
use crate::replica::membership::{Membership, seen_members};
use crate::replica::reports::TopRequest;
use crate::replica::requests::{PendingRequest, digest_of};
use crate::replica::transport::{ClientConnection, Waiter, busy};
use crate::replica::users::audit;
use crate::verdict::Permission;

impl Replica {
    /// Notes that this node uses TLS, so that it accepts no invitation without an address.
    pub fn note_tls(&mut self) {
        self.membership.reconfiguration.has_tls = true;
    }

    /// Notes that this node would bootstrap alone if its data directory were empty. It then adds no
    /// member, and its rejection ends with `advice`.
    pub fn note_lone_bootstrap(&mut self, advice: &'static str) {
        self.membership.reconfiguration.join_advice = Some(advice);
    }

    /// Executes a request that administers the cluster, for `Replica::execute`.
    pub(super) fn administer(
        &mut self,
        now: Instant,
        waiter: Waiter,
        pending: PendingRequest,
        work_bytes: &mut u64,
    ) -> RequestResult {
        use RequestBody as R;
        let body = match pending.request.body {
            R::Members => return self.on_members(now, waiter),
            R::ChangeMembers { seen, change } => {
                return self.on_member_change(now, waiter, &pending.author, seen, &change);
            }
            R::Transfer { to } => return self.on_transfer(now, waiter, &pending.author, to),
            R::Snapshot if self.has_lost_directory() => {
                return Err(busy("this node has lost its data directory: check its status"));
            }
            R::Snapshot => {
                return self.snapshots.request_snapshot(waiter, self.raft.log().applied());
            }
            R::ExportAs { step: ExportStep::Begin, .. } => {
                return Err(RequestError::Malformed("an ordinary export needs a login".to_owned()));
            }
            R::Journal(JournalRequest::ReadAs { .. }) | R::ExportAs { .. }
                if !self.authorizer().is_open() =>
            {
                self.authorizer().check_users_are_known()?;
                return self.authentication.passwords.push(pending);
            }
            R::Export(step) | R::ExportAs { step, .. } => {
                return self.on_export_step(now, pending, step);
            }
            R::RecordBackup => {
                self.observations.counters.last_backup = Some(now);
                ResponseBody::BackupRecorded
            }
            R::Top { after } => {
                let request = TopRequest { client: waiter.client, id: waiter.request, after };
                self.observations.top_requests.push(request);
                return Ok(());
            }
            R::Journal(request) => {
                let user = audit::user_of(&pending.author, self.state.users());
                let recorder = &mut self.observations.event_log.recorder;
                ResponseBody::Journal(recorder.serve(now, self.raft.term(), request, user)?)
            }
            _ => unreachable!("`execute` serves the other requests"),
        };
        self.respond_within(waiter, body, usize::MAX, work_bytes)
    }

    /// Records in the journal that `by` has requested `action` on the connection `client`.
    pub(super) fn record_request(&mut self, action: Action, client: ClientConnection, by: &Author) {
        let user = audit::user_of(by, self.state.users());
        self.observations.event_log.recorder.on_request(action, self.raft.term(), client, user);
    }

    /// Responds with the leader's view of the members.
    fn on_members(&mut self, now: Instant, waiter: Waiter) -> RequestResult {
        let progress = |member| self.snapshots.sender.progress(member);
        if let Some(list) = self.membership.list(now, &self.raft, &self.space, progress) {
            let (names, warnings) =
                (self.membership.names(&self.raft), self.reports().warnings(now));
            self.respond(waiter, ResponseBody::Members(MemberList { names, warnings, ..list }));
        }
        Ok(())
    }

    /// Proposes a membership change, unless the members differ from those that the client has
    /// `seen`.
    fn on_member_change(
        &mut self,
        now: Instant,
        waiter: Waiter,
        author: &Author,
        seen: SeenMembers,
        change: &MemberChange,
    ) -> RequestResult {
        if seen != seen_members(&self.raft) {
            return Err(RequestError::MembersMoved);
        }
        RequestError::check_cluster_version(cluster_version_of(change), self.cluster_version())?;
        let Membership { reconfiguration, members, .. } = &mut self.membership;
        let facts = reconfiguration.facts(now, &self.raft, members, &self.space);
        let index = reconfiguration.begin_change(now, waiter, change, &facts, &mut self.raft)?;
        self.record_request(Action::ChangeMembers(index), waiter.client, author);
        self.requests.writes.wait_for_entry(waiter, index, self.raft.log());
        Ok(())
    }

    /// Starts a leadership transfer to node `to`, or keeps this leader if it is that node.
    fn on_transfer(
        &mut self,
        now: Instant,
        waiter: Waiter,
        author: &Author,
        to: NodeId,
    ) -> RequestResult {
        // During a transfer, this leader cannot promise to stay. The request then goes on to Raft,
        // which rejects it.
        if to == self.raft.member().id && !self.raft.status().is_transferring() {
            self.leader_choice.on_chosen(now, self.raft.term());
            self.respond(waiter, ResponseBody::Transferred);
            return Ok(());
        }
        self.leadership_transfer.request(now, waiter, to, &mut self.raft, &self.membership)?;
        self.leader_choice.on_manual_transfer(self.raft.status().transferring_to());
        self.observations.event_log.recorder.explain_transfer(&self.raft, VacancyCause::Requested);
        self.record_request(Action::Transfer(to), waiter.client, author);
        Ok(())
    }

    /// Serves one request of an export. The caller must already have waited for the read index of
    /// an `ExportStep::Begin`.
    pub(super) fn on_export_step(
        &mut self,
        now: Instant,
        pending: PendingRequest,
        step: ExportStep,
    ) -> RequestResult {
        // Only the account that began an export may continue it. A node that has restarted without
        // a leader cannot check users, so derive the account from the token or certificate itself:
        // no other client can then get the same one.
        let account = match &pending.author {
            Author::Anonymous => pending.connection_account,
            author => Account(digest_of(&to_bytes(author)) as u64),
        };
        let waiter = Waiter { account, ..pending.waiter() };
        let user = audit::user_of(&pending.author, self.state.users());
        let needs_users = self.authorizer().awaits_root() || pending.needs_authentication;
        let authorize = move |state: &StateMachine| {
            if needs_users && !state.users().is_enabled() {
                return Err(AuthError::DENIED);
            }
            state.require_root(&pending.author)?;
            Ok(audit::user_of(&pending.author, state.users()))
        };
        let whole = matches!(step, ExportStep::BeginLocal)
            .then(|| self.state_without_directory())
            .flatten();
        match step {
            // A node that has a leader may merely be lagging. A local export would then lack writes
            // that an ordinary export waits for.
            ExportStep::BeginLocal if self.raft.status().is_sticky(now) => {
                Err(busy("this node has a leader: request an ordinary export"))
            }
            // The other members may be serving, so this node's data could lack any number of
            // acknowledged writes. Only a node whose memory may be the last copy gives it out.
            ExportStep::BeginLocal if !self.has_lost_directory() => Err(RequestError::Malformed(
                "this member has no leader, so its data may lack acknowledged writes".to_owned(),
            )),
            ExportStep::BeginLocal if !self.can_export_log(whole.is_some()) => {
                Err(RequestError::NoLeader)
            }
            ExportStep::Begin | ExportStep::BeginLocal => self.snapshots.downloads.begin_export(
                now,
                (waiter, user),
                (self.raft.member().id, (step == ExportStep::BeginLocal).then_some(authorize)),
                self.snapshots.verification.clone(),
                whole.as_ref().unwrap_or(&self.state),
                &mut self.storage,
            ),
            ExportStep::Read { export, offset } => {
                self.snapshots.downloads.read(waiter, export, offset)
            }
            ExportStep::End { export } => {
                self.snapshots.downloads.end_export(waiter, export);
                self.respond(waiter, ResponseBody::ExportEnded);
                Ok(())
            }
        }
    }

    /// Returns whether a local export can begin. No entry may be partly applied, and the log must
    /// be synced unless `is_in_memory` is set.
    fn can_export_log(&self, is_in_memory: bool) -> bool {
        self.permissions().may(Permission::Salvage)
            && !self.state.is_busy()
            && (is_in_memory || !self.has_unsynced())
    }
}
