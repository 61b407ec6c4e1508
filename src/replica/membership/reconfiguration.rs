//! The leader's side of a membership change: it records the operator's request in the log as a
//! goal, and then moves the configuration towards that goal one step at a time.
//!
//! The decisions are pure functions in [`goals`](super::goals) and [`next_step`](super::next_step).
//! This file collects their inputs and carries out their results.

use std::sync::Arc;

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::{Incarnation, LogIndex, NodeId};
use kvstore_protocol::client::{MemberChange, RequestError, RequestResult};
use kvstore_protocol::peer::{JoinRequest, PeerMessage, SpaceLevel};
use kvstore_raft::{ChangeError, Raft, longest_lap};
use kvstore_wire::cluster_version::{Release, VersionRange, after};
use kvstore_wire::entry::{ClusterSecret, Goal, Member, PublicKey};
use litemap::LiteMap;

use super::facts::{ClusterFacts, MemberFacts, Program, Upgrade};
use super::goals::{ChangePlan, is_finished_replacement, plan};
use super::member_list::{describe_next_steps, describe_no_change};
use super::members::Members;
use super::next_step::{MembershipStep, cancel_removals, next_step, renew, with_keys};
use crate::replica::space::Space;
use crate::replica::transport::{ClientConnection, Transport, Waiter};

/// A member counts as up to date if its lag exceeds the time that its writes take by at most this
/// much. A brief pause of a healthy member must not make the leader reject a change.
const CURRENT: Duration = Duration::from_secs(1);
/// A join request is dropped if it is not repeated within this time.
const JOIN_REQUEST_TTL: Duration = Duration::from_secs(2);
/// The initial delay before a leader that is being removed retries its leadership transfer. It
/// doubles on each attempt.
const TRANSFER_PAUSE: Duration = Duration::from_secs(1);
/// How long a leader tries to complete a committed removal before it [cancels](cancel_removals) the
/// removal. The time that the members need to store the entry is added to this.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(3);

/// The state that a leader needs to change the configuration.
pub(crate) struct Reconfiguration {
    /// When this process started.
    started: Instant,
    /// The cluster versions that this program supports.
    versions: VersionRange,
    /// How long all members must have run a new release before the cluster version is raised.
    upgrade_after: Duration,
    /// The pending join requests, with the time at which each was last received.
    join_requests: LiteMap<NodeId, (JoinRequest, Instant)>,
    /// Whether this node uses TLS.
    pub(crate) has_tls: bool,
    /// The operator's remedy if this node would bootstrap alone on an empty data directory.
    pub(crate) join_advice: Option<&'static str>,
    /// Whether authentication was on, or about to be turned on, at the latest step.
    pub(super) has_authentication: bool,
    /// The public keys that members have proven to hold, but that the configuration lacked when
    /// they were reported. The secret is recorded with them if the configuration has none.
    unrecorded_keys: Option<(Vec<(Member, PublicKey)>, ClusterSecret)>,
    /// A member that waits for a new data directory, and the incarnation of that directory.
    pub(crate) renewal: Option<(Member, Incarnation)>,
    /// When this node became leader, or `None` if it is not the leader.
    leads_since: Option<Instant>,
    /// Since when this leader has had a committed removal to complete.
    removing_since: Option<Instant>,
    /// When to check for the next membership step.
    look_at: Instant,
    /// The earliest time for the next leadership transfer attempt, and the delay to use after it.
    leadership_transfer: Option<(Instant, Duration)>,
    /// The clients whose changes are not applied yet, each with the message to send on success.
    awaited: Vec<(Waiter, String)>,
}

impl Reconfiguration {
    pub(super) fn new(started: Instant, versions: VersionRange, upgrade_after: Duration) -> Self {
        Self {
            started,
            versions,
            upgrade_after,
            join_requests: LiteMap::new(),
            has_tls: false,
            join_advice: None,
            has_authentication: false,
            unrecorded_keys: None,
            renewal: None,
            leads_since: None,
            removing_since: None,
            look_at: Instant::ZERO,
            leadership_transfer: None,
            awaited: Vec::new(),
        }
    }

    /// Proposes a configuration that records the client's requested `change`, and returns the index
    /// of that log entry.
    pub(crate) fn begin_change(
        &mut self,
        now: Instant,
        waiter: Waiter,
        change: &MemberChange,
        facts: &ClusterFacts,
        raft: &mut Raft,
    ) -> RequestResult<LogIndex> {
        let configuration = raft.log().configuration().ok_or(RequestError::MembersMoved)?;
        let planned = if is_finished_replacement(raft.log(), facts, change) {
            ChangePlan::Nothing
        } else {
            plan(configuration, facts, change).map_err(RequestError::Members)?
        };
        let (next, reported) = match planned {
            // Propose the configuration even though it is unchanged. Committing it proves that no
            // newer leader has changed the members without this node's knowledge.
            ChangePlan::Nothing => {
                (configuration.clone(), describe_no_change(configuration, facts, change))
            }
            ChangePlan::Change(next) => {
                let reported = describe_next_steps(configuration, &next, &facts.names, change);
                (next, reported)
            }
        };
        // Drop the pending join requests for the node ids that this change affects. Such a request
        // may come from a data directory that has since been removed from the cluster.
        self.join_requests.retain(|id, _| {
            next.record(*id).is_some_and(|record| configuration.record(*id) == Some(record))
        });
        let index = raft.change_configuration(now, next).map_err(|error| match error {
            ChangeError::NotLeader | ChangeError::NotYet(_) => RequestError::MembersMoved,
            ChangeError::NoStep => RequestError::Members(error.to_string()),
        })?;
        // Reset the pause between leadership transfers, which may have grown during a removal that
        // was cancelled.
        self.leadership_transfer = None;
        self.awaited.push((waiter, reported));
        Ok(index)
    }

    /// Forgets the change that `waiter` requested, and returns its success message.
    pub(crate) fn take_notice(&mut self, waiter: Waiter) -> Option<String> {
        let at = self.awaited.iter().position(|(other, _)| *other == waiter)?;
        Some(self.awaited.swap_remove(at).1)
    }

    /// Drops the success messages that were waiting for a closed connection.
    pub(crate) fn on_client_gone(&mut self, client: ClientConnection) {
        self.awaited.retain(|(waiter, _)| waiter.client != client);
    }

    /// Queues a join request from a node that a `member` command has invited. The request is
    /// handled, or forwarded to the leader, in this turn of the event loop.
    pub(crate) fn on_join_request(&mut self, now: Instant, join_request: JoinRequest) {
        self.look_at = now;
        self.join_requests.insert(join_request.member.id, (join_request, now));
    }

    pub(crate) fn set_unrecorded_keys(
        &mut self,
        now: Instant,
        keys: Vec<(Member, PublicKey)>,
        secret: ClusterSecret,
    ) {
        self.look_at = now;
        self.unrecorded_keys = Some((keys, secret));
    }

    /// Forwards the join requests that this node has received to the leader, if another node is the
    /// leader.
    pub(crate) fn forward_join_requests(&mut self, raft: &Raft, transport: &mut dyn Transport) {
        if let Some(leader) = raft.leader().filter(|leader| *leader != raft.member()) {
            for (_, (join_request, _)) in std::mem::take(&mut self.join_requests) {
                transport.send(leader, &PeerMessage::JoinRequest(join_request));
            }
        }
    }

    /// Takes the next step of any pending membership change, if this node is the leader. Checks for
    /// a step once per heartbeat interval, and immediately after each step.
    pub(super) fn step(&mut self, now: Instant, raft: &mut Raft, members: &Members, space: &Space) {
        if !raft.is_leader() {
            self.renewal = None;
            self.leads_since = None;
            self.removing_since = None;
            self.leadership_transfer = None;
            return;
        }
        let since = *self.leads_since.get_or_insert(now);
        if now < self.look_at {
            return;
        }
        self.look_at = now + raft.config().heartbeat;
        self.join_requests.retain(|_, (_, at)| now.since(*at) < JOIN_REQUEST_TTL);
        let Some(configuration) = raft.log().configuration() else { return };
        // Record the members' keys first, because a member cannot move to a new address until its
        // key is recorded. This step needs no `ClusterFacts`.
        if let Some((keys, secret)) = &self.unrecorded_keys
            && let Some(next) = with_keys(configuration, keys, *secret)
        {
            // This fails until the leader's first entry or an earlier change is committed. Retry in
            // the very next turn, so that the keys are in the log by the time a member has served a
            // request.
            if raft.change_configuration(now, next).is_err() {
                self.look_at = now;
            }
            return;
        }
        let facts = self.facts(now, raft, members, space);
        let is_removing = !raft.log().has_uncommitted_configuration()
            && configuration.records().iter().any(|record| record.goal == Some(Goal::Leave));
        self.removing_since = is_removing.then(|| self.removing_since.unwrap_or(now));
        // A new leader's last-contact times are not reliable yet, so wait one election timeout. A
        // pending removal, such as that of the previous leader, skips this wait once all members
        // are in sync, because its caller may not wait that long.
        let can_finish_removal =
            is_removing && configuration.members().all(|member| facts.is_in_sync(member));
        let is_too_early = now.since(since) < raft.status().election_min() && !can_finish_removal;
        if raft.log().has_uncommitted_configuration() || is_too_early {
            return;
        }
        let renewal = self.renewal.take();
        let mut step = renewal
            .and_then(|(member, incarnation)| renew(configuration, &facts, member, incarnation))
            .or_else(|| next_step(configuration, &facts));
        let is_overdue = self
            .removing_since
            .is_some_and(|since| now.since(since) >= removal_timeout(now, raft, &facts));
        if is_overdue && !matches!(step, Some(MembershipStep::Change(_))) {
            step = cancel_removals(configuration).or(step);
        }
        match step {
            Some(MembershipStep::Change(next)) => {
                let version = next.cluster_version;
                let is_upgrade = version > configuration.cluster_version;
                if raft.change_configuration(now, next).is_ok() {
                    self.look_at = now;
                    if is_upgrade {
                        log::info!(
                            "all members support cluster version {}: upgrading the cluster",
                            Release(version)
                        );
                    }
                }
            }
            Some(MembershipStep::LeadershipTransfer) => {
                self.transfer_before_leaving(now, raft, members)
            }
            None => {}
        }
    }

    /// Transfers leadership because this node is being removed. The next leader finds the pending
    /// removal in its log and completes it.
    fn transfer_before_leaving(&mut self, now: Instant, raft: &mut Raft, members: &Members) {
        let (not_before, pause) = self.leadership_transfer.unwrap_or((now, TRANSFER_PAUSE));
        if now < not_before || raft.status().is_transferring() {
            return;
        }
        // Do not transfer to a member that is leaving. A member that is being replaced is
        // acceptable, because its replacement may take a long time to join.
        let may_lead = |member: Member| {
            let record = raft.log().member_record(member.id);
            record.is_some_and(|record| record.goal != Some(Goal::Leave))
        };
        if let Some(to) = raft.status().successor(may_lead)
            && raft.transfer_leadership(now, to).is_ok()
        {
            log::info!(
                "transferring leadership to id={to} port={}: this node is being removed{}",
                members.port(to, raft),
                members.names.log_field(to.id)
            );
            self.leadership_transfer = Some((now + pause, pause * 2));
        }
    }

    pub(crate) fn facts(
        &self,
        now: Instant,
        raft: &Raft,
        members: &Members,
        space: &Space,
    ) -> ClusterFacts {
        let log = raft.log();
        let program = |since, versions| Program { versions, runs_for: now.since(since) };
        let upgrade = Upgrade {
            local: program(self.started, self.versions),
            next: log.configuration().and_then(|known| after(known.cluster_version)),
            after: self.upgrade_after,
        };
        let fact = |member: Member| {
            let progress = raft.status().progress_of(member)?;
            let has_space = space.peers.disk_space(member).level == SpaceLevel::Enough;
            let was_heard = now.since(progress.heard_at) < raft.status().election_min();
            let is_close = progress.match_index >= log.committed()
                || progress.excess_lag.is_some_and(|lag| lag <= CURRENT);
            let fact = MemberFacts {
                is_responsive: was_heard && members.is_linked(member),
                is_current: is_close && progress.match_index >= log.configured_at(),
                is_ready: progress.is_ready && has_space,
                links: members.links_of(member),
                address: members.found_address(member).cloned(),
                program: members
                    .program_of(member)
                    .map(|(since, versions)| program(since, versions)),
            };
            Some((member, fact))
        };
        let mut others = LiteMap::new_vec();
        for (member, fact) in log.members().into_iter().filter_map(fact) {
            others.insert(member, fact);
        }
        let mut too_small = LiteMap::new_vec();
        for member in log.members() {
            if let Some(bytes) = space.insufficient_quota(raft, member) {
                too_small.insert(member, bytes);
            }
        }
        let mut join_requests = LiteMap::new_vec();
        for (id, (request, _)) in &self.join_requests {
            join_requests.insert(*id, request.clone());
        }
        // Trust this node's advertised address if a peer has reached this node there. Also trust it
        // if no peer is responsive, because a wrong address then misleads no running peer. That
        // second case excludes a member with metadata, which can name the recorded address.
        // Otherwise the only member would undo a `member update`, because its flags still have the
        // old address.
        let local = raft.member();
        let address = members.found_address(raft.member());
        let is_found = join_requests
            .get(&local.id)
            .is_some_and(|join_request| Some(&join_request.address) == address);
        let record = log.member_record(local.id);
        let is_alone = others.values().all(|fact| !fact.is_responsive)
            && record.is_some_and(|record| record.metadata.is_empty());
        let local_address = if is_found || is_alone { address.cloned() } else { None };
        let names = Arc::clone(&members.names);
        ClusterFacts {
            local,
            local_address,
            members: others,
            too_small,
            join_requests,
            needs_addresses: self.has_tls || self.has_authentication,
            join_advice: self.join_advice,
            upgrade,
            names,
        }
    }
}

/// Returns how long a removal may wait for its next step. A member that responds, but is still
/// writing the entry that requests the removal, is making progress.
fn removal_timeout(now: Instant, raft: &Raft, facts: &ClusterFacts) -> Duration {
    let responsive = facts.members.iter().filter(|(_, fact)| fact.is_responsive);
    let progress = responsive.filter_map(|(member, _)| raft.status().progress_of(*member));
    let write = progress.map(|it| it.latency.latest(now).max(it.latency.typical())).max();
    REMOVAL_TIMEOUT + longest_lap(write.unwrap_or_default())
}
