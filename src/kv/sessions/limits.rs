//! How much sessions may take, and for how long.

use crate::time::Duration;
use crate::types::{ClientId, ClusterTime};

/// What sessions may take. Every node must have the same limits, or their states drift apart; so
/// they are constants of the format version, not options. The simulator has smaller ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionLimits {
    /// How long a library session lives after its last write, in cluster time, if there is room.
    pub lifetime: Duration,
    /// For so long after its birth a library id may open a session, and for so long after its last write a session
    /// is remembered, whether there is room or not. At most a lifetime.
    pub grace: Duration,
    /// Results that one session keeps, at least 1.
    pub window: usize,
    /// The caps of all library sessions together.
    pub ephemeral: Quota,
    /// The caps of all named sessions together. They have their own: since they never expire, they
    /// could otherwise lock out all others for ever.
    pub named: Quota,
}

/// The caps of one kind of sessions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quota {
    /// How many sessions are remembered, closed ones included.
    pub sessions: usize,
    /// How many bytes of results are kept: 64 for each, and the value that a mismatch carries.
    pub kept_bytes: u64,
}

impl SessionLimits {
    /// The limits of this format version.
    ///
    /// Library sessions: those of 17,000 new clients a second within the grace, which take 140 MiB of
    /// memory if each wrote once, and 32 MiB if each was closed. Named sessions: few enough that a list of all of
    /// them fits in one answer.
    pub const STANDARD: SessionLimits = SessionLimits {
        lifetime: Duration::from_secs(600),
        grace: Duration::from_secs(30),
        window: 256,
        ephemeral: Quota { sessions: 1 << 19, kept_bytes: 64 << 20 },
        named: Quota { sessions: 1 << 14, kept_bytes: 64 << 20 },
    };

    /// From when the lifetime of a session is counted that was last alive at `alive`: rounded up to the
    /// next thousandth of a lifetime. So a session that is written to all the time gets a new deadline
    /// once in a while, and not with each write.
    pub(super) fn counted_from(&self, alive: ClusterTime) -> ClusterTime {
        let step_ms = u64::try_from(self.lifetime.as_millis() / 1000).unwrap_or(u64::MAX).max(1);
        ClusterTime(alive.0.checked_next_multiple_of(step_ms).unwrap_or(u64::MAX))
    }

    /// The caps of this client's kind of sessions.
    pub(super) fn quota(&self, client: &ClientId) -> &Quota {
        match client {
            ClientId::Ephemeral { .. } => &self.ephemeral,
            ClientId::Named(_) => &self.named,
        }
    }
}
