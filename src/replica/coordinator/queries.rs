//! Read-only views of a replica, for the server and for the tests.

use std::collections::{BTreeMap, BTreeSet};

use kvstore_core::time::Instant;
use kvstore_core::types::LogIndex;
use kvstore_protocol::client::{Response, ResponseBody};
use kvstore_protocol::hello::{PROTOCOL_VERSION, ServerHello};
use kvstore_raft::{Raft, RaftEvent};
use kvstore_store::StateMachine;
use kvstore_wire::entry::{Configuration, JoinRecord, Member};

use super::Replica;
use crate::replica::reports::Reports;
use crate::replica::requests::Place;
use crate::replica::users::Authorizer;
use crate::verdict::Exit;

impl Replica {
    /// Returns the view from which the status, the metrics and the other reports are made.
    pub fn reports(&self) -> Reports<'_> {
        Reports {
            raft: &self.raft,
            state: &self.state,
            observations: &self.observations,
            clock: &self.clock,
            integrity: &self.integrity,
            divergence: &self.divergence,
            leases: &self.leases,
            membership: &self.membership,
            pacer: &self.pacer,
            relay: &self.relay,
            requests: &self.requests,
            slowness: &self.slowness,
            snapshots: &self.snapshots,
            space: &self.space,
            watches: &self.watches,
        }
    }

    /// Returns the view of this replica that checks the permissions of requests.
    pub(crate) fn authorizer(&self) -> Authorizer<'_> {
        let Self { authentication, raft, state, .. } = self;
        Authorizer { authentication, raft, state, has_caught_up: self.has_caught_up() }
    }

    /// Returns a response to the request `id`, whose header reflects this node's current state.
    pub(crate) fn response(&self, id: u64, body: ResponseBody) -> Response {
        self.header().response(id, body)
    }

    /// Returns the Raft state.
    pub fn raft(&self) -> &Raft {
        &self.raft
    }

    /// Returns the key-value state machine.
    pub fn state(&self) -> &StateMachine {
        &self.state
    }

    /// Returns `false` while this node has freed its data in order to load a snapshot. Reads and
    /// watches then wait. Also returns `false` while its data is quarantined.
    pub fn has_state(&self) -> bool {
        self.snapshots.has_state() && !self.raft.status().is_quarantined()
    }

    /// Returns whether this node is known to have applied every entry that was committed before it
    /// started.
    pub fn has_caught_up(&self) -> bool {
        self.catch_up.is_complete(&self.raft)
    }

    /// Returns when this node started.
    pub(crate) fn started(&self) -> Instant {
        self.observations.event_log.started
    }

    /// Returns a member whose cluster runs on without entries that this node knows to be committed,
    /// if the verdict is that this node must stop for it.
    pub fn displaced_by(&self, now: Instant) -> Option<Member> {
        let must_stop = |_: &Member| matches!(self.verdict(now).exit(), Some((_, Exit::Displaced)));
        self.divergence.displaced_by().filter(must_stop)
    }

    /// Returns whether this node has met a member whose log belongs to another history, and has had
    /// no leader since.
    pub fn has_history_split(&self) -> bool {
        self.divergence.has_split()
    }

    /// Returns the leader of the current term, if known. It may be this node.
    pub fn leader(&self) -> Option<Member> {
        self.raft.leader()
    }

    /// Returns the latest cluster configuration, or `None` if this node has none yet.
    pub fn configuration(&self) -> Option<&Configuration> {
        self.raft.log().configuration()
    }

    /// Returns the cluster version in the latest configuration, or 0 if this node has none yet.
    pub fn cluster_version(&self) -> u32 {
        self.configuration().map_or(0, |configuration| configuration.cluster_version)
    }

    /// Returns the deadline for the next call to `tick`, or `None` if no timer is set.
    pub fn next_wake(&self) -> Option<Instant> {
        self.timers.next_wake()
    }

    /// Returns the deadline and name of each pending timer, roughly the earliest first.
    pub fn pending_timers(&self) -> impl Iterator<Item = (Instant, &'static str)> {
        self.timers.pending()
    }

    /// Returns whether `process_ready` has work that it can do immediately.
    pub fn has_work(&self, now: Instant) -> bool {
        (self.raft.log().peek_to_apply().is_some() && self.has_state())
            || Place::any(|place| self.has_work_in(place, now))
            || self.has_snapshot_work(now)
            || if self.storage.is_writing() {
                self.raft.status().has_messages(now)
            } else {
                self.batch.is_some() || self.raft.status().has_ready(now)
            }
    }

    /// Returns whether a log write has begun whose completion has not been handled yet.
    pub(super) fn is_writing(&self) -> bool {
        self.batch.is_some() || self.storage.is_writing()
    }

    /// Returns whether the log on disk is behind the state in memory.
    pub fn has_unsynced(&self) -> bool {
        self.is_writing() || self.raft.status().has_unsynced()
    }

    /// Returns whether the server should read requests from its clients.
    ///
    /// Reading pauses while the uncommitted log is full, since a commit usually frees space
    /// quickly. After 150 ms without a commit, reading resumes so that clients get a `Busy`
    /// response.
    pub fn takes_requests(&self, now: Instant) -> bool {
        self.requests.takes_requests(now)
    }

    /// Returns whether a process that is shutting down may exit now.
    ///
    /// A leader waits until it has transferred leadership, even if no follower is connected at the
    /// moment, and until the requests that `delays_exit_in` counts have a response or a redirect.
    /// It waits at most the maximum election timeout plus the time of five syncs. Requests still
    /// pending then get no response, because their outcome is unknown.
    pub fn may_exit(&self, now: Instant) -> bool {
        let is_idle = !Place::any(|place| self.delays_exit_in(place));
        self.leadership_transfer.may_exit(now, is_idle, &self.raft)
    }

    /// Returns the shutdown deadline, at which `may_exit` becomes true, or `None` if this node is
    /// not shutting down.
    pub fn exit_at(&self) -> Option<Instant> {
        self.leadership_transfer.exit_at()
    }

    /// Returns the cluster that this node belongs to, or `None` before it has joined one.
    pub fn join_record(&self) -> Option<JoinRecord> {
        self.membership.join.join_record()
    }

    /// Returns the configurations whose members this node stays connected to: the last committed
    /// one and all later ones. The configuration received when joining is included until the log
    /// catches up with it.
    pub fn configurations(&self) -> Vec<Configuration> {
        self.membership.join.configurations(&self.raft)
    }

    /// Returns the nodes to which other members report having a connection. Only reports from
    /// current members and connected peers count.
    pub fn vouched(&self) -> BTreeSet<Member> {
        self.membership.members.vouched(&self.raft)
    }

    /// Returns a number that increases whenever the result of [`Replica::configurations`] or
    /// [`Replica::vouched`], or a member's name, changes.
    pub fn configuration_version(&self) -> u64 {
        self.membership.version(&self.raft)
    }

    /// Returns the members whose removal this process has applied, each with the index of that
    /// removal.
    pub fn removed_members(&self) -> &BTreeMap<Member, LogIndex> {
        self.membership.join.removed_members()
    }

    /// Returns the last log index that is synced to this node's disk.
    pub fn durable_index(&self) -> LogIndex {
        self.raft.log().stable()
    }

    /// Returns whether this node's first log entries are still only in memory. After a crash, the
    /// nodes could then bootstrap again under another cluster id.
    pub fn may_forget_cluster(&self) -> bool {
        self.configuration().is_some() && self.durable_index() == LogIndex::ZERO
    }

    /// Returns the hello message that the server sends to a new client. It names the cluster, so it
    /// must not be sent while [`Replica::may_forget_cluster`] is true.
    pub fn server_hello(&self, now: Instant) -> ServerHello {
        // Report at least the log's last timestamp. After a restart the state machine's time lags
        // behind, and a client id created from that time would soon be too old to open a session.
        let timestamp = self.raft.log().last_timestamp().max(self.state.cluster_time());
        ServerHello {
            cluster: self.configuration().map(|configuration| configuration.cluster),
            node: self.raft.member().id,
            cluster_time: self.clock.read(now, timestamp),
            revision: self.state.revision(),
            index: self.state.index(),
            term: self.raft.term(),
            leader: self.raft.leader().map(|leader| leader.id),
            members: self.membership.members.all_addresses(&self.raft),
            cluster_version: self.cluster_version(),
            protocol_version: PROTOCOL_VERSION,
            election_timeout_ms: u32::try_from(self.raft.config().election_min.as_millis())
                .unwrap_or(u32::MAX),
        }
    }

    /// Returns the Raft events from the last turn of the event loop.
    pub fn events(&self) -> &[RaftEvent] {
        &self.observations.event_log.events
    }

    /// Returns the last log index covered by the snapshot on disk, or 0 if there is no snapshot.
    pub fn snapshot_index(&self) -> LogIndex {
        self.storage.snapshot_id().map_or(LogIndex(0), |snapshot| snapshot.index)
    }
}
