//! The invariants of a single Raft node.
//!
//! [`check`] is cheap and runs after every iteration of the event loop, even in release builds.

use super::node::{Raft, Role};

/// Asserts the invariants that every state of a Raft node must satisfy.
///
/// # Panics
/// If an invariant is violated, so that the node stops before it can corrupt data.
pub fn check(raft: &Raft) {
    let log = raft.log();
    let applied = log.applied();
    let committed = log.committed();
    let last = log.last();
    assert!(applied <= committed, "applied index {applied} exceeds commit index {committed}");
    assert!(committed <= last.index, "commit index {committed} exceeds last index {}", last.index);
    assert!(
        log.stable() <= last.index,
        "durable index {} exceeds last index {}",
        log.stable(),
        last.index
    );
    let snapshot = log.snapshot_index();
    assert!(
        log.base().index <= snapshot,
        "log base {} exceeds snapshot index {snapshot}",
        log.base().index
    );
    assert!(snapshot <= applied, "snapshot index {snapshot} exceeds applied index {applied}");
    assert!(
        last.term <= raft.term(),
        "last entry's term {} exceeds current term {}",
        last.term,
        raft.term()
    );
    let durable = raft.core.durable.hard_state;
    assert!(
        durable.term <= raft.term(),
        "durable term {} exceeds current term {}",
        durable.term,
        raft.term()
    );
    if let Role::Follower(follower) = &raft.role {
        follower.check(&raft.liveness);
    }
    if let Role::Leader(_) = &raft.role {
        let local = Some(raft.config().member);
        assert_eq!(raft.core.hard_state.voted_for, local, "a leader must have voted for itself");
        assert!(log.voters().contains(raft.config().member), "a leader must be a voter");
        assert_eq!(durable, raft.core.hard_state, "a leader's term and vote must be durable");
        assert_eq!(last.term, raft.term(), "a leader's last entry must be from its current term");
    }
}
