//! The timeouts of connections between nodes, which must allow for the distance between them.

use kvstore_core::time::Duration;

/// The timeouts allow for round trips of at least this long, which also covers short pauses of a
/// nearby node.
const MIN_ROUND_TRIP: Duration = Duration::from_millis(100);

/// The timeouts, as multiples of the longest round trip that the operator expects or that was
/// measured.
#[derive(Clone, Copy, Debug)]
pub(super) struct LinkTimeouts {
    round_trip: Duration,
}

impl LinkTimeouts {
    /// Derives the timeouts from the heartbeat interval, which should be at least one round trip.
    pub(super) fn new(heartbeat: Duration) -> Self {
        Self { round_trip: heartbeat.max(MIN_ROUND_TRIP) }
    }

    /// Returns timeouts that also allow for the `measured` round trip.
    pub(super) fn allowing(self, measured: Duration) -> Self {
        Self { round_trip: self.round_trip.max(measured) }
    }

    /// Returns the timeout of a TCP connect, which takes one round trip. The operating system's
    /// default is minutes.
    pub(super) fn connect(self) -> Duration {
        self.round_trip * 3
    }

    /// Returns how long an incoming connection may wait to be verified by a dial-back, which takes
    /// three round trips with TLS.
    pub(super) fn confirmation(self) -> Duration {
        self.round_trip * 10
    }

    /// Returns the timeout of an outgoing handshake. It outlasts [`Self::confirmation`], so that
    /// the dialling node is still connected and receives the reason for a rejection.
    pub(super) fn handshake(self) -> Duration {
        self.confirmation() * 2
    }

    /// Returns the `TCP_USER_TIMEOUT` of a link: the kernel closes it if data stays unacknowledged
    /// for this long. After a network partition heals, TCP's backoff could otherwise delay recovery
    /// for as long as the partition lasted, whereas a redial succeeds immediately.
    ///
    /// It allows for a few retransmissions. Each takes about one round trip before the backoff, but
    /// at least 200 ms on Linux, so nearby nodes need more than their round trip suggests.
    pub(super) fn acknowledgement(self) -> Duration {
        self.round_trip.max(MIN_ROUND_TRIP * 2) * 10
    }

    /// Returns how long a link that carries heartbeats may be idle before the remote node counts as
    /// unresponsive.
    pub(super) fn idle(self) -> Duration {
        self.round_trip * 5
    }
}
