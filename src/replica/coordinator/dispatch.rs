//! Routes each client request: responds to it, redirects or relays it to the leader, proposes it,
//! or parks it until a leader is known.
//!
//! Each handler either responds, passes the request to the part of the replica where it waits, or
//! returns the error to send to the client. [`Place`](crate::replica::requests::Place) lists where
//! it can wait.

use bytes::Bytes;
use kvstore_core::time::Instant;
use kvstore_core::types::LeaseId;
use kvstore_protocol::client::properties::{Flag, Route, Timing};
use kvstore_protocol::client::users::{AuthError, Revocation};
use kvstore_protocol::client::{
    ExportStep, LeaseInfo, Operation, RenewalResult, RequestBody, RequestError, RequestResult,
    ResponseBody, UnresponsiveLeader,
};
use kvstore_raft::Waiting;
use kvstore_timer_wheel::TimerKey;

use super::Replica;
use crate::replica::leases::{self, Renewal};
use crate::replica::requests::{Admission, KnownLeader, PendingRequest, Reachability};
use crate::replica::transport::{Progress, Waiter};
use crate::replica::users::is_checked_only_by_leader;
use crate::verdict::{Denial, Permission};

impl Replica {
    /// Serves a new request, or retries one that was parked (waiting for a leader).
    pub(super) fn serve(&mut self, now: Instant, pending: PendingRequest) {
        let waiter = pending.waiter();
        if let Err(error) = self.route(now, waiter, pending) {
            self.reject(waiter, error);
        }
    }

    /// Decides from a request's properties whether this node serves it, and where it waits.
    fn route(
        &mut self,
        now: Instant,
        waiter: Waiter,
        mut pending: PendingRequest,
    ) -> RequestResult {
        let (body, relay_target) = (&pending.request.body, self.relay_target(&pending));
        let (route, timing) = (body.properties().route, self.timing_of(&pending));
        let denial = self.verdict(now).denial(|permission| match relay_target {
            _ if body.has(Flag::Unjoined) => false,
            Some(_) => permission == Permission::Relay,
            None => needs(body, timing, permission),
        });
        match denial {
            Some(Denial::Redirect) => return Err(self.not_leader()),
            Some(Denial::NoCluster) => return Err(RequestError::NoCluster(String::new())),
            Some(Denial::Wait) | None => {}
        }
        if pending.request.options.login.is_some() && !self.authorizer().is_open() {
            // Another node may know the users, so let the client try that one.
            self.authorizer().check_users_are_known().map_err(|_| RequestError::NoLeader)?;
            return self.authentication.passwords.push(pending);
        }
        if let Some(leader) = relay_target {
            // The leader checks the user, but it may have been started without the root password
            // and would then allow everything. So a node that is waiting for the root user checks
            // first.
            if self.authorizer().awaits_root() {
                self.authorizer().authorize(&pending)?;
            }
            // The leader may have turned authentication off already, and cannot tell that this
            // client needs it.
            if pending.needs_authentication && self.authorizer().authorize(&pending).is_err() {
                return Err(self.not_leader());
            }
            // An older leader would reject this option, and has no revocations.
            pending
                .request
                .options
                .certificate
                .take_if(|_| self.cluster_version() < Revocation::VERSION);
            pending.trace.start(now, Progress::Waiting);
            return self.relay.send_request(now, leader, pending);
        }
        // ANCHOR: redirect
        match self.admission(now, route, timing, &pending) {
            Admission::Serve => {}
            Admission::Redirect => return Err(self.not_leader()),
            Admission::AwaitLeader
            | Admission::AwaitBetterLeader
            | Admission::AwaitLinkToLeader => {
                return self.requests.parking.park(now, pending, &mut self.timers);
            }
        }
        // ANCHOR_END: redirect
        // A read waits in its own queue instead, which asks for no read index meanwhile.
        if denial == Some(Denial::Wait) && matches!(pending.request.body, RequestBody::Write(_)) {
            return self.requests.parking.park(now, pending, &mut self.timers);
        }
        let check = if timing == Timing::Read {
            Ok(false)
        } else {
            self.needs_read_index_for_user(&pending)
        };
        pending.awaits_authorization = match check {
            Ok(awaits_authorization) => awaits_authorization,
            Err(error) => {
                self.respond(waiter, self.authorizer().rejection(&pending, error));
                return Ok(());
            }
        };
        match timing {
            _ if pending.awaits_authorization => self.on_read(now, pending)?,
            Timing::Now if self.follows_a_grant(&pending) => self.leases.arrived.push(pending),
            Timing::Now => self.execute(now, waiter, pending, &mut 0)?,
            Timing::Read => self.on_read(now, pending)?,
            Timing::Stale => self.on_stale_read(now, pending)?,
            Timing::Clock => self.leases.arrived.push(pending),
        }
        Ok(())
    }

    /// Returns whether `pending` is a write that came directly after its connection's grant of a
    /// lease. It must not overtake the grant, so that it can use the lease within the same commit.
    fn follows_a_grant(&self, pending: &PendingRequest) -> bool {
        let is_write = |it: &PendingRequest| matches!(it.request.body, RequestBody::Write(_));
        self.leases.arrived.last().is_some_and(|last| {
            last.client == pending.client && is_write(last) && is_write(pending)
        })
    }

    /// Returns whether this node serves `pending`, redirects its client or parks it.
    fn admission(
        &self,
        now: Instant,
        route: Route,
        timing: Timing,
        pending: &PendingRequest,
    ) -> Admission {
        let leader = match self.leader() {
            None => KnownLeader::None,
            Some(_) if self.raft.is_leader() => KnownLeader::ThisNode,
            Some(_) => KnownLeader::OtherNode,
        };
        Admission::decide(route, timing, leader, || {
            if !self.knows_better_leader(now, pending.request.options.unresponsive_leader) {
                Reachability::Unresponsive
            } else if self.relays_unasked(pending) {
                Reachability::OnlyByRelay
            } else {
                Reachability::Direct
            }
        })
    }

    /// Checks the user's permissions when a request arrives. Returns `true` if the request must
    /// wait for a read index and then be checked again.
    fn needs_read_index_for_user(&mut self, pending: &PendingRequest) -> RequestResult<bool> {
        let (body, certificate) = (&pending.request.body, pending.request.options.certificate);
        // An entry has its user but not its certificate, so that cannot be checked when it is applied.
        let is_certified_write = certificate.is_some() && matches!(body, RequestBody::Write(_));
        Ok(self.authorizer().authorize_on_arrival(pending)?
            || (is_checked_only_by_leader(body) || is_certified_write)
                && !self.authentication.upkeep.is_leader_current(self.raft.term(), self.raft.log()))
    }

    /// Returns what a request must wait for on this node. A stale or local read becomes
    /// linearizable if the local state is too old for it, or has not been compared yet. This ensures
    /// that keys which this node served before its restart do not appear deleted, and that a local
    /// read reflects its client's earlier responses.
    pub(super) fn timing_of(&self, pending: &PendingRequest) -> Timing {
        let timing = pending.request.body.properties().timing;
        let local_after = pending.request.options.local_after;
        if timing != Timing::Stale && local_after.is_none() {
            return timing;
        }
        let is_behind = local_after.is_some_and(|after| self.raft.log().applied() < after);
        if is_behind || !self.permissions().may(Permission::Stale) {
            Timing::Read
        } else {
            Timing::Stale
        }
    }

    /// Executes a request that has waited as its [`Timing`] requires, and adds the work of a read
    /// to `work_bytes`. Every timing leads to this one match, so a new request cannot compile
    /// without a handler.
    pub(super) fn execute(
        &mut self,
        now: Instant,
        waiter: Waiter,
        pending: PendingRequest,
        work_bytes: &mut u64,
    ) -> RequestResult {
        use RequestBody as R;
        let (author, max_bytes) = (&pending.author, pending.max_result_bytes());
        // An arm that returns early has passed the request on or needs no response. The other arms
        // produce the response.
        let body = match pending.request.body {
            R::Write(ref write) => {
                return self.on_write(now, waiter, write.clone(), pending, false);
            }
            R::Get { key, .. } => self.value_response(&key),
            R::Range { range, .. } => self.first_page(now, author, &range, max_bytes, work_bytes),
            R::ResultPage { range, .. } => {
                self.result_page(now, author, &range, max_bytes, work_bytes)
            }
            R::Read { txn, .. } => self.txn_response(now, author, &txn, max_bytes, work_bytes)?,
            R::Past { ref keys, revision, continues } => {
                let page = self.past_page(now, author, (keys, revision, continues), work_bytes);
                page.map_err(RequestError::Store)?
            }
            R::Watch { .. } => self.start_watch(waiter, pending)?,
            R::WatchCredit { watch, bytes } => {
                self.watches.add_credit(waiter.client, watch, bytes);
                return Ok(());
            }
            R::CancelWatch { watch } => {
                self.watches.cancel(waiter.client, watch);
                return Ok(());
            }
            R::WatchProgress => return self.on_watch_progress(waiter),
            R::RenewLease { id } => return self.on_renewal(now, pending, Renewal::Single(id)),
            R::RenewLeases(ref batch) => {
                let ids = self.authorize_renewals(author, waiter, batch);
                if ids.iter().any(Option::is_some) {
                    return self.on_renewal(now, pending, Renewal::Batch(ids));
                }
                ResponseBody::LeasesRenewed(vec![RenewalResult::Skipped; ids.len()])
            }
            R::LeaseInfo { id, keys_from } => self.lease_info(now, id, keys_from, work_bytes),
            R::LeaseOf { key } => match self.state.lease_of(&key) {
                None => ResponseBody::Lease(None),
                Some(id @ LeaseId::NONE) => ResponseBody::Lease(Some(LeaseInfo::new(id, 0, 0))),
                Some(id) => self.lease_info(now, id, None, work_bytes),
            },
            R::ListLeases => {
                *work_bytes += pending.work_bytes;
                leases::list_leases(self.state.leases())
            }
            ref request @ (R::Status
            | R::Usage { .. }
            | R::LeasedKeys { .. }
            | R::History
            | R::Log { .. }
            | R::Changes { .. }
            | R::Hash { .. }
            | R::Roster { .. }
            | R::ListSessions) => self.reports().respond(now, author, request, work_bytes)?,
            R::Members
            | R::ChangeMembers { .. }
            | R::Transfer { .. }
            | R::Snapshot
            | R::Export(_)
            | R::ExportAs { .. }
            | R::RecordBackup
            | R::Top { .. }
            | R::Journal(_) => return self.administer(now, waiter, pending, work_bytes),
            // The server has already handled these requests when they arrived.
            R::AnnounceLeaders | R::Gateway(_) => return Ok(()),
            R::LogIn { .. } if !self.state.users().is_enabled() => {
                return Err(AuthError::NotEnabled.into());
            }
            R::LogIn { .. } | R::HashPassword { .. } => {
                return self.authentication.passwords.push(pending);
            }
            R::Users(ref query) => ResponseBody::Users(self.authorizer().report(&pending, query)?),
        };
        self.respond_within(waiter, body, max_bytes, work_bytes)
    }

    fn lease_info(
        &self,
        now: Instant,
        id: LeaseId,
        keys_from: Option<Bytes>,
        work_bytes: &mut u64,
    ) -> ResponseBody {
        let (leases, time) = (self.state.leases(), self.cluster_time(now));
        leases::lease_info(leases, &self.leases.local, id, keys_from, time, work_bytes)
    }

    /// Returns whether this follower knows a better leader than the one that the client reported as
    /// unresponsive, which means a leader of a later term. Also returns `true` if the client
    /// reported none.
    ///
    /// The unresponsive node may have been re-elected in a later term. It then counts as a better
    /// leader only if this node has heard from it recently.
    fn knows_better_leader(&self, now: Instant, unresponsive: Option<UnresponsiveLeader>) -> bool {
        let is_news = |unresponsive: UnresponsiveLeader| {
            unresponsive.term < self.raft.term()
                && (self.leader().is_none_or(|leader| leader.id != unresponsive.id)
                    || self.raft.status().hears_leader(now))
        };
        unresponsive.is_none_or(is_news)
    }

    /// Returns whether this node's clients wait for its leader, which Raft then probes.
    pub(super) fn waiting_for_leader(&self) -> Waiting {
        match self.relay.waiting() {
            Waiting::BehindLargeRequest => Waiting::BehindLargeRequest,
            // A follower that is connected to its leader parks a request only if the client has
            // already waited for that leader.
            _ if !self.requests.parking.is_empty() => Waiting::Since(Instant::ZERO),
            relayed => relayed,
        }
    }

    /// Rejects a request that has waited too long for a usable leader.
    ///
    /// If this node still hears from the leader, it redirects the client there: the leader is
    /// alive, so the fault is in the client's connection to it. There is no redirect if the client
    /// has seen a later term, because this node's leader is then about to be deposed.
    pub(super) fn on_parking_timeout(&mut self, now: Instant, slot: usize, timer: TimerKey) {
        let Some(pending) = self.requests.parking.take(slot, timer) else { return };
        let is_deposed = pending
            .request
            .options
            .unresponsive_leader
            .is_some_and(|unresponsive| unresponsive.term > self.raft.term());
        let error = if self.raft.status().hears_leader(now) && !is_deposed {
            self.not_leader()
        } else {
            RequestError::NoLeader
        };
        self.reject(pending.waiter(), error);
    }
}

/// Returns whether a node needs `permission` to serve `body` with this `timing`.
fn needs(body: &RequestBody, timing: Timing, permission: Permission) -> bool {
    use RequestBody as R;
    match (permission, body) {
        (Permission::Write, _) => true,
        (Permission::Reveal, R::Write(write)) => matches!(
            write.operation,
            Operation::Txn(_)
                | Operation::CompareAndSet { .. }
                | Operation::Add { .. }
                | Operation::SetTtl { .. }
                | Operation::Delete { .. }
        ),
        // The operator needs these to log in and to repair the cluster.
        (Permission::Read, R::LogIn { .. } | R::Roster { .. }) => false,
        (Permission::Read, R::Watch { .. }) | (Permission::Local, R::Export(ExportStep::Begin)) => {
            true
        }
        // This may save the last copy of the data, so `can_export_log` has its only conditions.
        (Permission::Local, R::Export(ExportStep::BeginLocal) | R::ExportAs { .. }) => false,
        (Permission::Read, _) => timing == Timing::Read,
        (Permission::Local, _) => body.properties().route == Route::Given,
        (
            Permission::Vote
            | Permission::Campaign
            | Permission::Relay
            | Permission::Reveal
            | Permission::Stale
            | Permission::Salvage,
            _,
        ) => false,
    }
}
