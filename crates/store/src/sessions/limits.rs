//! Limits on the number, size and lifetime of sessions.

use kvstore_core::time::Duration;
use kvstore_core::types::ClusterTime;
use kvstore_protocol::client::{SESSION_GRACE, SESSION_LIFETIME, SESSION_WINDOW};

/// When the session limits are derived from the quota on stored data, a smaller quota counts as
/// this many bytes.
const MIN_DATA_BYTES: u64 = 64 << 20;

/// Limits on sessions.
///
/// Nodes with different limits would diverge, so the limits are part of the format version and not
/// configurable. The simulator uses smaller ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionLimits {
    /// How long an ephemeral session lives after its last write, in cluster time, unless it is
    /// evicted.
    pub lifetime: Duration,
    /// The grace period. An ephemeral id may open a session for this long after the id was created,
    /// and a session cannot be evicted for this long after its last write. It must not exceed
    /// `lifetime`.
    pub grace: Duration,
    /// The maximum number of write results that one session keeps for retries. It must be at
    /// least 1.
    pub window: usize,
    /// The quota shared by all ephemeral sessions.
    pub ephemeral: Quota,
    /// The quota shared by all named sessions. They never expire, so without a separate quota they
    /// could lock out all other clients permanently.
    pub named: Quota,
}

/// The limits shared by all sessions of one kind (ephemeral or named).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quota {
    /// The maximum number of sessions, including closed ones that are still remembered.
    pub sessions: usize,
    /// The maximum total size of the write results kept for retries. Each result counts as 64
    /// bytes, plus the value that a failed compare-and-set returns, or a few bytes for a
    /// transaction's branches and deletes.
    pub kept_bytes: u64,
}

impl SessionLimits {
    /// The session limits of the current format version.
    ///
    /// The ephemeral quota allows 17,000 new clients per second, since a session cannot be evicted
    /// for 30 s. A full table takes 140 MiB of memory if each client wrote once, or 32 MiB if each
    /// closed its session. The named quota is small enough for the list of all named sessions to
    /// fit in one response.
    pub const STANDARD: SessionLimits = SessionLimits {
        lifetime: SESSION_LIFETIME,
        grace: SESSION_GRACE,
        window: SESSION_WINDOW,
        ephemeral: Quota { sessions: 1 << 19, kept_bytes: 64 << 20 },
        named: Quota { sessions: 1 << 14, kept_bytes: 64 << 20 },
    };

    /// Returns these limits, lowered so that sessions take at most a twentieth of `data_bytes`, the
    /// cluster's quota on stored data. That quota is replicated, so all nodes agree on the result.
    #[must_use]
    pub fn within(self, data_bytes: u64) -> Self {
        let data_bytes = data_bytes.max(MIN_DATA_BYTES);
        let lower = |Quota { sessions, kept_bytes }, data_bytes_per_session: u64| Quota {
            sessions: (data_bytes / data_bytes_per_session).min(sessions as u64) as usize,
            kept_bytes: kept_bytes.min(data_bytes / 96),
        };
        Self {
            ephemeral: lower(self.ephemeral, 12 << 10),
            named: lower(self.named, 64 << 10),
            ..self
        }
    }

    /// Returns the limits for writes that only remove data. They are an eighth above those of
    /// [`Self::within`], so that writers who have filled the table cannot block a delete. They
    /// never exceed `self`.
    #[must_use]
    pub fn with_reserve_within(self, data_bytes: u64) -> Self {
        self.within((data_bytes.max(MIN_DATA_BYTES) / 8).saturating_mul(9))
    }

    /// Returns the time from which a session's lifetime is counted: its last activity (`alive`),
    /// rounded up to a multiple of a thousandth of the lifetime. Rounding avoids moving a busy
    /// session's deadline on every write.
    pub(super) fn counted_from(&self, alive: ClusterTime) -> ClusterTime {
        let step_ms = u64::try_from(self.lifetime.as_millis() / 1000).unwrap_or(u64::MAX).max(1);
        ClusterTime(alive.0.checked_next_multiple_of(step_ms).unwrap_or(u64::MAX))
    }
}
