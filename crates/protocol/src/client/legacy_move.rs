//! The formats of the *live move*, with which release 0.1 mirrored a running etcd (the *source*).
//!
//! One client at a time, the *owner*, read the source and sent [`FollowStep`]s. The move has been
//! removed, but its steps and its last state remain in old logs and snapshots.

use kvstore_core::types::{ClusterTime, LeaseId, Revision};
use kvstore_core::wire::layout::{UpTo, layout};

use super::range::KeyValue;

/// The most addresses that a source may have.
const MAX_SOURCE_ADDRESSES: usize = 64;

/// How far a move has come. The owner may go one stage forwards, or one back from `Switching` or
/// `Sealed`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FollowStage {
    /// The store has only some of the source's keys, and serves no reads of them.
    Copying,
    /// The store equals the source at the store's revision.
    Following,
    /// Like `Following`, but the owner may have stopped the source's writes.
    Switching,
    /// The owner has stopped the source's writes, and the store has all of them. The owner must go
    /// back to `Switching` before it lets the source accept writes again.
    Sealed,
    /// The store has replaced the source. It accepts ordinary writes, and never follows again.
    Ended,
}

/// The replicated state of a cluster that follows a source, or has done so.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Following {
    /// The source's id. It never changes.
    pub source: u64,
    /// The source's addresses. Only the owner interprets them.
    pub addresses: Vec<String>,
    /// The random number of the last client that has claimed the state.
    pub owner: u64,
    /// How far the move has come.
    pub stage: FollowStage,
    /// How many revisions the source was ahead when the owner last reported the source's revision.
    pub lag: u64,
    /// The time of the last step that was not a claim. In [`FollowStage::Ended`], that is when the
    /// move ended.
    pub reported_at: ClusterTime,
}

/// A write of the owner. A step that does not fit the state fails with
/// [`StoreError::OutOfStep`](super::StoreError::OutOfStep).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FollowStep {
    /// Makes the sender the owner, so that the steps of all earlier owners fail. The first claim
    /// needs a store without keys and leases, discards its history, and enters
    /// [`FollowStage::Copying`].
    Claim {
        /// The source's id, which must be that of earlier claims.
        source: u64,
        /// The new value of [`Following::addresses`].
        addresses: Vec<String>,
        /// The latest stage in which the claim succeeds.
        unless_after: FollowStage,
    },
    /// Discards all keys, leases and history, and enters [`FollowStage::Copying`]. A switch must
    /// not have begun.
    Restart {
        /// The source's revision that will be copied. It becomes the store's, and must not be below
        /// that.
        revision: Revision,
    },
    /// Adds pairs to the copy. All pairs of a copy must be in ascending key order.
    Copy(Vec<KeyValue>),
    /// Applies the source's next revisions. The changes of one revision take effect together and in
    /// key order, and only the last change to each key counts.
    Apply {
        /// The store's current revision.
        after: Revision,
        /// The changes, ordered by `mod_revision` and without a gap. A pair with version 0 deletes
        /// its key.
        changes: Vec<KeyValue>,
        /// Whether the last revision continues in the next step. All its later parts must have
        /// steps of their own.
        is_partial: bool,
        /// The source's current revision.
        newest: Revision,
        /// The oldest revision that the source still has. The store compacts its history to it.
        oldest: Revision,
    },
    /// Sets the TTL of each lease in milliseconds, and creates those that are missing. A TTL of 0
    /// removes a lease, unless it has keys.
    SetLeases(Vec<(LeaseId, u64)>),
    /// Goes to another stage. [`FollowStage::Ended`] restarts the TTL of every lease.
    Enter(FollowStage),
}

impl FollowStep {
    /// Returns the pairs that the step carries.
    #[must_use]
    pub fn pairs(&self) -> &[KeyValue] {
        if let Self::Copy(pairs) | Self::Apply { changes: pairs, .. } = self { pairs } else { &[] }
    }
}

layout! {
    enum FollowStage "stage" {
        1 => Copying,
        2 => Following,
        3 => Switching,
        4 => Sealed,
        5 => Ended,
    }
}
layout! {
    struct Following {
        source, addresses: UpTo<MAX_SOURCE_ADDRESSES>, owner, stage, lag, reported_at
    }
}
layout! {
    enum FollowStep "step" {
        1 => Claim { source, addresses: UpTo<MAX_SOURCE_ADDRESSES>, unless_after },
        2 => Restart { revision },
        3 => Copy(pairs),
        4 => Apply { after, changes, is_partial, newest, oldest },
        5 => SetLeases(leases),
        6 => Enter(stage),
    }
}
