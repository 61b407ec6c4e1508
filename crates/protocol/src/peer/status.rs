//! Status information that members exchange outside of Raft.

use kvstore_wire::MAX_MEMBERS;
use kvstore_wire::entry::{HighWaterMark, Member};
use kvstore_wire::layout::{UpTo, layout};

/// The free space on a node's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// The free space in bytes, or `u64::MAX` if it is unknown.
    pub free_bytes: u64,
    /// The free space that the node needs for its next snapshot and its log. With less, `level` is
    /// not `Enough`.
    pub reserve_bytes: u64,
    /// Which client writes the node accepts with this much free space.
    pub level: SpaceLevel,
}

/// Which client writes a node accepts, given its free disk space. Elections, no-op entries and
/// session expiry are never blocked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum SpaceLevel {
    /// Not even lease renewals are allowed, because the log is about to run out of space.
    None,
    /// No writes are allowed. The remaining log space is reserved for renewing and expiring leases.
    LeasesOnly,
    /// Free space is below the reserve, so only writes that shrink the next snapshot are allowed.
    Low,
    /// All writes are allowed.
    #[default]
    Enough,
}

impl Default for DiskSpace {
    /// Returns the value for a disk whose free space is unknown, which allows all writes.
    fn default() -> Self {
        Self { free_bytes: u64::MAX, reserve_bytes: 0, level: SpaceLevel::Enough }
    }
}

layout! { struct DiskSpace { free_bytes, reserve_bytes, level } }
layout! {
    enum SpaceLevel "disk space level" {
        0 => None,
        1 => Low,
        2 => Enough,
        3 => LeasesOnly,
    }
}

/// How much data a node can store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Capacity {
    /// The node's `--max-data-bytes`.
    pub max_data_bytes: u64,
    /// The largest history for which the node has disk space, in bytes. It is 0 if the disk would
    /// be low on space even without a history.
    pub max_history_bytes: u64,
    /// Whether the process is close to its memory limit.
    pub is_low_on_memory: bool,
}

impl Default for Capacity {
    /// Returns the capacity of a node without limits.
    fn default() -> Self {
        Self { max_data_bytes: u64::MAX, max_history_bytes: u64::MAX, is_low_on_memory: false }
    }
}

layout! { struct Capacity { max_data_bytes, max_history_bytes, is_low_on_memory } }

/// The status that each member sends to the other members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerStatus {
    /// The free space on the sender's disk.
    pub disk_space: DiskSpace,
    /// The furthest progress that the sender knows for itself and each peer, sorted by member. Used
    /// to detect a data directory that was rolled back.
    pub high_water_mark: Vec<(Member, HighWaterMark)>,
    /// The members that the sender is connected to.
    pub links: Vec<Member>,
    /// The sender's software version.
    pub version: String,
    /// Whether the sender applies entries more slowly than they are committed. The leader then
    /// slows expensive writes down.
    pub is_lagging: bool,
    /// How much data the sender can store.
    pub capacity: Capacity,
    /// Whether the sender was started with a root password, and so needs authentication to be on.
    /// It is `false` before [`ROOT_PASSWORD_VERSION`](Self::ROOT_PASSWORD_VERSION).
    pub has_root_password: bool,
}

impl PeerStatus {
    /// The first cluster version in which every member can decode `has_root_password`.
    pub const ROOT_PASSWORD_VERSION: u32 = 7;
}

layout! {
    struct PeerStatus {
        disk_space, high_water_mark: UpTo<MAX_MEMBERS>, links: UpTo<MAX_MEMBERS>, version,
        is_lagging, capacity; #[since(7)] has_root_password
    }
}
