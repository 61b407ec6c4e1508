//! What the gateway has learned about its cluster. All loops share it, so that a caller sees the
//! same cluster on every connection.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use kvstore_client::nonblocking::{Completion, Instant, ResponseBody};
use kvstore_client::{NodeId, Revision, Term};
use kvstore_core::types::{ClusterId, LogIndex};
use kvstore_protocol::client::{QuotaStatus, Warning};
use kvstore_protocol::hello::MemberAddress;

use super::callers::Verdicts;
use super::cluster::short_id;
use super::succession::Successor;
use super::watch::Copies;

/// How long a probe waits for its response.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long no leader must be reachable before calls fail for it. Kubernetes lists everything again
/// after that error, so an ordinary election must not cause it.
pub(super) const LEADERLESS_AFTER: Duration = Duration::from_secs(3);

pub(super) type SharedKnowledge = Arc<Mutex<Knowledge>>;

/// What the responses in all loops and the probes of the first loop have shown about one cluster.
///
/// Invariants: `id` is set once, and `term` and `revision` never fall. Patroni abandons an endpoint
/// that reports a lower term under the same cluster id. A loop records the result of a unary call
/// or a renewal here before it passes that to a caller.
pub(super) struct Knowledge {
    /// The cluster id in etcd's form.
    pub(super) id: Option<u64>,
    /// The cluster that all drivers must use, and the address of one of its nodes.
    pub(super) cluster: Option<(ClusterId, String)>,
    /// All members, at the last probe that has listed them.
    pub(super) members: Arc<[MemberAddress]>,
    /// The member that the gateway claims to be: the local node, or else the last known leader.
    /// `etcdctl move-leader` needs an endpoint that is the leader.
    pub(super) member: NodeId,
    /// Whether a node runs in this process.
    is_member: bool,
    pub(super) term: Term,
    pub(super) revision: Revision,
    /// With a local member, the log index that serializable reads and new watches must reflect. It
    /// covers every response that has counted towards `revision`.
    pub(super) index: Option<LogIndex>,
    /// The size of the data and the quota at the last successful probe. Both are 0 before the
    /// first.
    pub(super) quota: QuotaStatus,
    /// The last term in which a leader has responded.
    pub(super) leader_term: Term,
    /// The number of terms in which a leader has responded. As in etcd, the first leader counts.
    pub(super) leader_changes: u64,
    /// The number of writes that the cluster did not confirm before their deadline or their
    /// cancellation.
    pub(super) failed_writes: u64,
    /// The leader's warnings or, if it does not respond, those of one of the configured nodes.
    pub(super) warnings: Vec<Warning>,
    /// When the leader was last known to be reachable and to have a majority.
    pub(super) last_success: Option<Instant>,
    /// When the first probe after `last_success` failed. Only a failed probe starts the wait for
    /// [`LEADERLESS_AFTER`], so that a pause of this process is not mistaken for an outage.
    pub(super) failing_since: Option<Instant>,
    /// Whether a local node has not served a linearizable read yet.
    pub(super) is_catching_up: bool,
    /// When callers stop waiting for such a node: [`LEADERLESS_AFTER`] after the last successful
    /// probe. They therefore keep waiting while it reaches the leader.
    pub(super) wait_until: Instant,
    pub(super) verdicts: Verdicts,
    /// The large revisions of this cluster that have been read for watches.
    pub(super) copies: Arc<Mutex<Copies>>,
    /// The cluster that all loops must use instead of this one, and what is known about it.
    pub(super) successor: Option<(Successor, SharedKnowledge)>,
}

impl Knowledge {
    /// Creates the record for a cluster that has not responded yet. `is_member` says whether one of
    /// its nodes runs in this process.
    pub(super) fn shared(is_member: bool) -> SharedKnowledge {
        Arc::new(Mutex::new(Self {
            id: None,
            cluster: None,
            members: Arc::default(),
            member: NodeId::MIN,
            is_member,
            term: Term::ZERO,
            revision: Revision::FIRST,
            index: None,
            quota: QuotaStatus::default(),
            leader_term: Term::ZERO,
            leader_changes: 0,
            failed_writes: 0,
            warnings: Vec::new(),
            last_success: None,
            failing_since: None,
            is_catching_up: is_member,
            wait_until: Instant::MAX,
            verdicts: Verdicts::default(),
            copies: Arc::default(),
            successor: None,
        }))
    }

    /// Returns whether a leader with a majority was reachable within [`LEADERLESS_AFTER`].
    pub(super) fn is_ready(&self, now: Instant) -> bool {
        self.last_success.is_some_and(|success| now.since(success) < LEADERLESS_AFTER)
    }

    /// Returns whether no leader has been reachable for about [`LEADERLESS_AFTER`].
    pub(super) fn is_leaderless(&self, now: Instant) -> bool {
        self.failing_since
            .is_some_and(|failure| now.since(failure) + PROBE_TIMEOUT >= LEADERLESS_AFTER)
    }

    /// Returns whether the local node serves or has found no leader, or there is no local node.
    pub(super) fn has_started(&self, now: Instant) -> bool {
        !self.is_catching_up || now >= self.wait_until
    }

    /// Records a response. `is_for_leader` says whether only a leader serves its request.
    pub(super) fn on_success(&mut self, now: Instant, is_for_leader: bool, reply: &Completion) {
        self.term = self.term.max(reply.term);
        let is_member_list = matches!(reply.value, ResponseBody::Members(_));
        // A member requests the list only as a probe. If that moved the headers ahead of a node
        // that lags, the node would need a leader for serializable reads.
        if !(self.is_member && !self.is_catching_up && is_member_list) {
            self.revision = self.revision.max(reply.revision);
            self.index = self.index.max(self.is_member.then_some(reply.index));
        }
        match &reply.value {
            ResponseBody::Written { .. } | ResponseBody::Members(_) => self.member = reply.node,
            ResponseBody::History(_, quota, _) => self.quota.clone_from(quota),
            ResponseBody::Status(status) => {
                self.id = self.id.or(status.cluster.as_ref().ok().copied().map(short_id));
                // A member's status is that of another member while the calls are relayed.
                self.member =
                    if self.is_member { reply.node } else { status.leader.unwrap_or(status.id) };
            }
            _ => {}
        }
        if is_for_leader && reply.term > self.leader_term {
            self.leader_term = reply.term;
            self.leader_changes += 1;
        }
        // A leader lists the members even if it can commit nothing.
        if is_for_leader && !is_member_list {
            self.on_available(now);
        }
    }

    /// Records that the leader has a majority.
    pub(super) fn on_available(&mut self, now: Instant) {
        self.last_success = self.last_success.max(Some(now));
        if self.failing_since.take().is_some() {
            log::info!("the cluster is available");
        }
    }
}
