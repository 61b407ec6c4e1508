//! What members tell each other of themselves besides consensus.

use crate::wire::MAX_MEMBERS;
use crate::wire::entry::{HighWaterMark, Member};
use crate::wire::layout::{UpTo, layout};

/// The room that is left on a node's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// Bytes that can still be stored.
    pub free_bytes: u64,
    /// The free space that the node needs for its next snapshot and its log. With less, `level` is not `Enough`.
    pub reserve_bytes: u64,
    /// What may be done with it.
    pub level: SpaceLevel,
}

/// What clients may write, by the room that is left. Elections, no-ops and expiry are never held back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum SpaceLevel {
    /// Nothing: the log is about to run out of space.
    None,
    /// Only what makes the next snapshot smaller: the reserve is touched.
    Low,
    /// Everything.
    #[default]
    Enough,
}

impl Default for DiskSpace {
    /// That of a disk that does not say.
    fn default() -> Self {
        Self { free_bytes: u64::MAX, reserve_bytes: 0, level: SpaceLevel::Enough }
    }
}

layout! { struct DiskSpace { free_bytes, reserve_bytes, level } }
layout! {
    enum SpaceLevel "room" {
        0 => None,
        1 => Low,
        2 => Enough,
    }
}

/// Fields of PeerStatus.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerStatus {
    /// What room the sender's disk has.
    pub disk_space: DiskSpace,
    /// How far the sender has come, and how far it saw others come; members ascending.
    pub high_water_mark: Vec<(Member, HighWaterMark)>,
    /// To whom the sender has links.
    pub links: Vec<Member>,
    /// The version of the sender's program.
    pub version: String,
}

layout! {
    struct PeerStatus { disk_space, high_water_mark: UpTo<MAX_MEMBERS>, links: UpTo<MAX_MEMBERS>, version }
}
