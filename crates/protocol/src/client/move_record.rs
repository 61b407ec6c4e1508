//! The record that a *live move* has left behind. With such a move, release 0.1 copied a running
//! etcd.
//!
//! Release 0.2.0 carries this record into every snapshot, digest and status of the cluster, even
//! through a restore. A member that dropped it would differ from the others, and be quarantined.

use kvstore_core::types::ClusterTime;
use kvstore_core::wire::layout::{UpTo, layout};

/// The most addresses that a record may have.
const MAX_SOURCE_ADDRESSES: usize = 64;
/// The stage of a move that has ended.
const ENDED: [u8; 1] = [5];

/// The last state of a live move. The private fields are only passed on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MoveRecord {
    source: u64,
    addresses: Vec<String>,
    owner: u64,
    stage: [u8; 1],
    lag: u64,
    /// When the move ended, if it has.
    pub ended_at: ClusterTime,
}

impl MoveRecord {
    /// The type of the snapshot item that holds the record.
    pub const SNAPSHOT_ITEM: u8 = 10;

    /// Returns whether the move has ended. Otherwise the cluster's data is incomplete.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.stage == ENDED
    }
}

layout! {
    struct MoveRecord { source, addresses: UpTo<MAX_SOURCE_ADDRESSES>, owner, stage, lag, ended_at }
}
