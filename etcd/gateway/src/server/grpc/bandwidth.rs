//! Delays the pings with which grpc-go estimates a connection's bandwidth.
//!
//! grpc-go sends such a ping whenever data arrives, unless its last one is still unacknowledged. A
//! caller that makes one call at a time therefore pings after every response, and an immediate
//! acknowledgement doubles the packets, system calls and wake-ups of a small call. The estimate
//! serves only to enlarge the caller's flow-control windows once they limit a transfer, so the ping
//! can wait while little is sent. Other pings, such as keep-alives, never wait.

use kvstore_core::time::{Duration, Instant};

/// The whole PING frame. grpc-go recognises the acknowledgement by this fixed payload.
pub(super) const BANDWIDTH_PING: &[u8] = &[0, 0, 8, 6, 0, 0, 0, 0, 0, 2, 4, 16, 16, 9, 14, 7, 7];
/// A delayed ping is released once this many bytes have been sent since the last acknowledgement.
/// grpc-go enlarges its windows at two thirds of a 64 KiB window. This value is well below that, so
/// the delay neither causes nor prevents an enlargement.
const BULK_BYTES: usize = 16 << 10;
/// The longest time that a ping waits.
const MAX_DELAY: Duration = Duration::from_millis(100);

/// The bandwidth ping of one connection that `h2` has not been given yet.
#[derive(Default)]
pub(super) struct DelayedPing {
    /// The time at which the held ping must be released, or `None` if no ping is held.
    held_until: Option<Instant>,
    /// Whether `held_until` has passed.
    is_overdue: bool,
    /// The bytes of output since the last ping was released.
    sent_bytes: usize,
}

impl DelayedPing {
    /// Holds back `frame` if it is a bandwidth ping and no other is held. Returns whether it did.
    pub(super) fn hold(&mut self, now: Instant, frame: &[u8]) -> bool {
        let is_held = self.held_until.is_none() && frame == BANDWIDTH_PING;
        if is_held {
            self.held_until = Some(now + MAX_DELAY);
        }
        is_held
    }

    pub(super) fn count_output(&mut self, bytes: usize) {
        self.sent_bytes = self.sent_bytes.saturating_add(bytes);
    }

    /// Returns whether a ping has waited long enough. The caller must then pass [`BANDWIDTH_PING`]
    /// to `h2`.
    pub(super) fn release(&mut self) -> bool {
        let is_due = self.is_overdue || self.held_until.is_some() && self.sent_bytes >= BULK_BYTES;
        if is_due {
            *self = Self::default();
        }
        is_due
    }

    pub(super) fn deadline(&self) -> Instant {
        self.held_until.filter(|_| !self.is_overdue).unwrap_or(Instant::MAX)
    }

    pub(super) fn on_deadline(&mut self, now: Instant) {
        self.is_overdue |= now >= self.deadline();
    }
}
