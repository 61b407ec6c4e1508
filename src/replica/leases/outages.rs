//! Finds the leases whose holders need time to reconnect after an outage.
//!
//! The leader that ends an outage may be replaced before a holder returns, even by a member that
//! was down until then. So the log must show the outage, and its timestamps do: an ordinary
//! election takes no cluster time, and an outage takes [`OUTAGE_STEP`]. Every node sees the
//! difference when it applies the new leader's no-op.
//!
//! Only the time at which a leader proposes an expiry depends on this, so nodes need not agree on
//! it.

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::Term;
use kvstore_raft::Raft;
use kvstore_store::{Extension, StateMachine};
use kvstore_wire::entry::Entry;

/// An election ends an outage if its winner has known no other leader for this long, or none since
/// it started.
const MIN_OUTAGE: Duration = Duration::from_secs(1);
/// The cluster time that an outage takes. Every outage and every restart takes longer than this, so
/// cluster time still runs no faster than real time.
const OUTAGE_STEP: Duration = Duration::from_millis(1);
/// The extra time that a lease gets after an outage, on top of its restarted TTL, so that its
/// holder can reconnect. gRPC's backoff and a client's interval between renewals can add up to more
/// than a TTL: 11.2 s after an outage of 12 s, with a TTL of 10 s. etcd adds its election timeout
/// of 1 s to the TTL, and takes longer to elect a leader.
const REDIAL_TIME: Duration = Duration::from_millis(1_500);

/// What one node knows about the cluster's outages.
#[derive(Default)]
pub(crate) struct Outages {
    /// When this node last followed a leader or served as one, if it has since it started.
    led_at: Option<Instant>,
    /// The term of the last no-op that this node has applied since it started.
    applied_term: Term,
    /// The latest term that may have begun after an outage.
    term_after_outage: Term,
}

impl Outages {
    /// Tells `raft` whether an election that this node wins now would end an outage. Call this in
    /// every turn.
    pub(crate) fn observe(&mut self, now: Instant, raft: &mut Raft) {
        let is_starting_to_lead = raft.is_leader() && self.applied_term < raft.term();
        if raft.leader().is_some() && !is_starting_to_lead {
            self.led_at = Some(now);
        }
        raft.set_no_op_step(if self.is_outage(now) { OUTAGE_STEP } else { Duration::ZERO });
    }

    fn is_outage(&self, now: Instant) -> bool {
        self.led_at.is_none_or(|at| now.since(at) >= MIN_OUTAGE)
    }

    /// Records that this node has begun to serve as the leader of `term`. If its no-op took long to
    /// commit, that was an outage too, although it came too late for the log to show it.
    pub(crate) fn on_serving(&mut self, now: Instant, term: Term) {
        if self.is_outage(now) {
            self.term_after_outage = term;
        }
    }

    /// Records whether an outage came before `no_op`, which `state` is about to apply.
    pub(crate) fn on_no_op(&mut self, no_op: &Entry, state: &StateMachine) {
        let previous_term = state.leases().term();
        if no_op.timestamp > state.cluster_time() {
            self.term_after_outage = no_op.term;
        } else if previous_term != self.applied_term {
            // A snapshot has replaced the previous no-op. Assume that it followed an outage, because
            // a late expiry does less harm than a lost lease.
            self.term_after_outage = previous_term;
        }
        self.applied_term = no_op.term;
    }

    /// Returns the extra time for the leases that have not been renewed since the last outage.
    pub(super) fn extension(&self) -> Extension {
        Extension { renewed_before: self.term_after_outage, time: REDIAL_TIME }
    }
}
