//! Checks and views of a node's state that only tests need.
//!
//! [`check_step`] compares two [`InvariantState`]s of the same node; the tests and the simulator
//! run it around every step.
//!
//! This module cannot move to `testkit`. It reads private fields, and this crate's unit tests use
//! it, so they would compile the crate twice.

use super::node::{Raft, Role};
use super::ready::Cause;
use kvstore_core::types::{LogIndex, Term};
use kvstore_wire::entry::{HardState, Member};
use kvstore_wire::raft::RoleName;

/// The parts of a node's state that [`check_step`] compares before and after a step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvariantState {
    /// The node's current role.
    pub role: RoleName,
    /// The node's current term.
    pub term: Term,
    /// The candidate that the node voted for in the current term, if any.
    pub voted_for: Option<Member>,
    /// The highest index known to be committed.
    pub committed: LogIndex,
    /// The index of the last log entry.
    pub last_index: LogIndex,
    /// The highest index handed to the state machine.
    pub applied: LogIndex,
    /// The term of the entry at the commit index.
    pub committed_term: Option<Term>,
}

impl InvariantState {
    /// Captures the current state of `raft`.
    pub fn of(raft: &Raft) -> Self {
        let log = raft.log();
        Self {
            role: raft.status().role(),
            term: raft.term(),
            voted_for: raft.status().hard_state().voted_for,
            committed: log.committed(),
            last_index: log.last_index(),
            applied: log.applied(),
            committed_term: log.term_at(log.committed()),
        }
    }
}

/// Asserts the invariants that relate a state to any later state of the same process.
///
/// # Panics
/// If an invariant is violated.
pub fn check_step(before: &InvariantState, after: &InvariantState) {
    assert!(before.term <= after.term, "the term decreased from {} to {}", before.term, after.term);
    assert!(before.committed <= after.committed, "the commit index decreased");
    assert!(before.applied <= after.applied, "the applied index decreased");
    if before.term == after.term {
        let kept = before.voted_for.is_none() || before.voted_for == after.voted_for;
        assert!(kept, "the vote changed within term {}: {before:?} to {after:?}", before.term);
        let led = before.role == RoleName::Leader && after.role == RoleName::Leader;
        let append_only = !led || before.last_index <= after.last_index;
        assert!(append_only, "a leader removed entries from its log (paper section 5.3)");
        let to_leader = before.role != RoleName::Leader && after.role == RoleName::Leader;
        // A pre-candidate can also win, through late votes from its previous attempt in the same
        // term.
        let asks = matches!(before.role, RoleName::Candidate | RoleName::PreCandidate);
        let has_asked = asks && before.voted_for.is_some();
        assert!(
            !to_leader || has_asked,
            "a node became leader without being a candidate: {before:?} to {after:?}"
        );
    }
}

/// Returns the match index and the last acknowledged heartbeat round that a leader has recorded for
/// `peer`, so that tests can compare them with the peer's real state. Returns `None` if `raft` is
/// not the leader or does not track `peer`.
pub fn counted_of(raft: &Raft, peer: Member) -> Option<(LogIndex, u64)> {
    raft.status()
        .leading()?
        .progress
        .get(&peer)
        .map(|progress| (progress.match_index(), progress.acked_round))
}

/// Returns the term and the vote that `raft` takes to be durable.
pub fn durable_hard_state(raft: &Raft) -> HardState {
    raft.core.durable.hard_state
}

/// Returns the hard state and the last index of the batch for which `raft` awaits
/// [`Raft::advance`], if there is one.
pub fn batch_in_flight(raft: &Raft) -> Option<(HardState, LogIndex)> {
    raft.core.durable.in_flight.map(|mark| (mark.hard_state, mark.last.index))
}

impl Raft {
    /// Returns the reason for this candidate's election or, on a follower, for the election that it
    /// would start next. Returns `None` on a leader.
    pub fn election_cause(&self) -> Option<Cause> {
        match &self.role {
            Role::Follower(_) => Some(self.liveness.timer.cause()),
            Role::Candidate(candidate) => Some(candidate.campaign().cause),
            Role::Leader(_) => None,
        }
    }
}
