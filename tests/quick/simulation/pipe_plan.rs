//! The socket parameters drawn from a seed, and the kinds of socket faults.

use kvstore::internals::replica::{Budget, SnapshotOptions};
use kvstore::internals::server::conn::Limits;
use kvstore_wire::MAX_MEMBERS;

use super::plan::{NetworkConditions, NodeLimits};
use super::rng::Rng;

/// How processes are connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Replicas exchange whole messages.
    Messages,
    /// Whole servers exchange bytes over sockets.
    Bytes,
    /// As in byte mode, but the clients are gateways. `etcd/simulation` plays this mode.
    Gateway,
}

impl Mode {
    const ALL: [Self; 3] = [Mode::Messages, Mode::Bytes, Mode::Gateway];

    /// Parses the value of `SIM_MODE`.
    pub(crate) fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|mode| mode.name() == name)
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Mode::Messages => "messages",
            Mode::Bytes => "bytes",
            Mode::Gateway => "gateway",
        }
    }

    /// Returns the command that runs the test suite of this mode.
    pub(crate) fn test_command(self) -> &'static str {
        match self {
            Mode::Messages | Mode::Bytes => "cargo test --test simulation",
            Mode::Gateway => "cargo test -p kvstore-gateway-simulation --test gateway_simulation",
        }
    }

    /// Returns the minimum expected speed of a release build on one core, in simulated seconds per
    /// real second.
    pub(crate) fn least_speed(self) -> f64 {
        match self {
            Mode::Messages => 25.0,
            Mode::Bytes => 10.0,
            Mode::Gateway => 60.0,
        }
    }

    /// Returns the minimum number of runs before a time limit applies, so that a slow machine still
    /// tests enough.
    pub(crate) fn least_runs(self) -> u64 {
        if self == Mode::Gateway { 3 } else { 25 }
    }
}

/// A socket error or edge case that the simulator can produce.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SocketFault {
    /// One write arrived in several pieces.
    Fragment,
    /// A write accepted only some of its bytes.
    ShortWrite,
    /// A write would have blocked.
    FullBuffer,
    /// A read or write was interrupted.
    Interrupted,
    /// A poll was interrupted.
    InterruptedPoll,
    /// A poll returned a spurious event.
    SpuriousEvent,
    /// A stream was closed with a FIN.
    Ended,
    /// A stream was reset by the other end.
    Reset,
    /// Data arrived at an end that had already closed the connection.
    HalfOpen,
    /// A dial was refused.
    Refused,
    /// A dial got no response.
    Silence,
    /// An accept or dial failed because no file descriptor was free.
    OutOfDescriptors,
    /// A connection was reset while it waited to be accepted.
    AbortedAccept,
    /// A listener accepted a connection and closed it immediately.
    DyingListener,
    /// A segment was delayed by a partition, a stalled stream or a machine without power.
    Held,
}

/// All kinds of socket faults.
pub(crate) const SOCKET_FAULTS: [SocketFault; 15] = [
    SocketFault::Fragment,
    SocketFault::ShortWrite,
    SocketFault::FullBuffer,
    SocketFault::Interrupted,
    SocketFault::InterruptedPoll,
    SocketFault::SpuriousEvent,
    SocketFault::Ended,
    SocketFault::Reset,
    SocketFault::HalfOpen,
    SocketFault::Refused,
    SocketFault::Silence,
    SocketFault::OutOfDescriptors,
    SocketFault::AbortedAccept,
    SocketFault::DyingListener,
    SocketFault::Held,
];

/// How processes are connected, and how their sockets behave.
#[derive(Clone, Debug)]
pub(crate) struct PipePlan {
    pub(crate) mode: Mode,
    /// Whether all connections use TLS.
    pub(crate) is_secured: bool,
    /// Whether stream stalls, descriptor exhaustion and faulty listeners are disabled.
    pub(crate) is_calm: bool,
    /// The buffer size of each direction of a connection, in bytes.
    pub(crate) capacity: usize,
    /// The bandwidth of each direction of a link between nodes, or `None` if it is unlimited.
    pub(crate) bytes_per_second: Option<u64>,
    /// The probability that a write arrives in fragments.
    pub(crate) fragments_per_million: u64,
    /// The probability of a short write, of a spurious event, and of reordered events.
    pub(crate) oddity_per_million: u64,
    /// The probability that a read or write is interrupted.
    pub(crate) interrupts_per_million: u64,
    /// A node's limit on client connections. `unknown` is its limit on unidentified connections.
    pub(crate) clients: usize,
    pub(crate) unknown: usize,
    /// The output buffer space for a peer, in addition to the most that Raft can have in flight.
    pub(crate) reserve_bytes: usize,
}

impl PipePlan {
    pub(crate) fn draw(seed: u64, mode: Mode) -> Self {
        let rng = &mut Rng::new(seed, 7);
        Self {
            mode,
            is_secured: mode != Mode::Messages && Rng::new(seed, 11).chance(200_000),
            is_calm: rng.chance(200_000),
            capacity: rng.pick(&[2 << 10, 16 << 10, 256 << 10]),
            bytes_per_second: None,
            fragments_per_million: rng.pick(&[0, 20_000, 300_000]),
            oddity_per_million: rng.pick(&[1_000, 20_000, 100_000]),
            interrupts_per_million: rng.pick(&[0, 1_000, 20_000]),
            clients: rng.pick(&[16, 64]),
            unknown: rng.pick(&[4, 16, 256]),
            reserve_bytes: rng.pick(&[16 << 10, 64 << 10]),
        }
    }

    /// Returns a node's connection limits: small, but large enough for a healthy link. Gateway mode
    /// has the real ones.
    pub(crate) fn limits(&self, limits: &NodeLimits, snapshots: &SnapshotOptions) -> Limits {
        const LARGEST_ENTRY: usize = 4 << 10;
        if self.mode == Mode::Gateway {
            return Limits::for_descriptors(1_024, MAX_MEMBERS);
        }
        let window = limits.raft.window_messages
            * (limits.raft.max_append_bytes + LARGEST_ENTRY + snapshots.slice_bytes);
        Limits {
            http: 1,
            viewers: 1,
            clients: self.clients,
            unknown: self.unknown,
            claims: self.unknown,
            client_output_bytes: 2 << 20,
            budget: Budget::MAX,
            peer_output_bytes: (window + 2 * snapshots.slice_bytes + self.reserve_bytes)
                .min(16 << 20),
        }
    }
}

/// Adapts network conditions to byte streams. Delays and losses are rarer, because each one blocks
/// all later bytes.
pub(crate) fn for_streams(conditions: NetworkConditions) -> NetworkConditions {
    NetworkConditions {
        tail_per_million: conditions.tail_per_million.min(5_000),
        loss_per_million: conditions.loss_per_million.min(2_000),
        duplicate_per_million: 0,
        in_order: true,
        ..conditions
    }
}
