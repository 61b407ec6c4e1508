//! Announcements, through which gateways find each other.
//!
//! They are not part of the store. The leader keeps them in memory and does not interpret them, so they take no
//! revision and work while the cluster rejects writes. Their senders repeat them, because a new leader has none.

use bytes::Bytes;

use crate::time::Duration;
use crate::wire::layout::{UpTo, layout};

/// How long an announcement is listed after it was last sent.
pub const ANNOUNCEMENT_TTL: Duration = Duration::from_secs(300);
/// The most announcements that a leader keeps. A further one replaces the oldest.
pub const MAX_ANNOUNCEMENTS: usize = 64;
/// The largest payload of an announcement, in bytes.
pub const MAX_ANNOUNCEMENT_BYTES: usize = 16 << 10;

/// What one process has last announced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Announcement {
    /// The random number that identifies the sender.
    pub id: u64,
    /// The time since the announcement last arrived, in milliseconds.
    pub age_ms: u32,
    /// The gateway's URLs, separated by commas.
    pub payload: Bytes,
}

layout! { struct Announcement { id, age_ms, payload: UpTo<MAX_ANNOUNCEMENT_BYTES> } }
