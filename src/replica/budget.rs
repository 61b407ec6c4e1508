//! Divides a fifth of a node's memory among the buffers and queues that clients can fill.
//!
//! Each limit is a fixed share of the memory, up to a maximum. [`Budget::for_memory`] has the
//! shares. Sessions are replicated, so their share comes from the quota instead.

/// A node with less memory gets the limits for this many bytes, because smaller ones could not hold
/// the largest usual request or response.
const MIN_MEMORY_BYTES: u64 = 256 << 20;
/// Shares are counted in parts of the memory: 1 MiB each at `MIN_MEMORY_BYTES`.
const PARTS: u64 = 256;
/// The memory of a waiting request without its keys and values. Each of the six queues gets half a
/// part for that.
const REQUEST_BYTES: u64 = 256;
/// The memory of a watch, with keys of the average size that `watch_key_bytes` allows. One with a
/// key of 64 bytes was measured at 810 bytes.
const WATCH_BYTES: u64 = 1 << 10;
/// The memory of an idle connection.
const PLAIN_CONNECTION_BYTES: u64 = 2 << 10;
const TLS_CONNECTION_BYTES: u64 = 12 << 10;

/// The limits on a queue of requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueLimit {
    /// The maximum number of requests.
    pub requests: usize,
    /// The limit on the bytes of their keys and values. Only small requests and the newest one may
    /// exceed it.
    pub bytes: usize,
}

impl QueueLimit {
    /// A request with fewer bytes of keys and values is subject only to the limit on the number of
    /// requests, so that one large request cannot lock it out.
    pub const SMALL_BYTES: usize = 1 << 10;
}

/// The limits that depend on a node's memory. `docs/reference/bounds.md` says what happens at each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budget {
    /// The bytes of incomplete frames from all clients.
    pub input_bytes: usize,
    /// The bytes of unsent output to all clients.
    pub output_bytes: usize,
    /// The bytes of responses that wait for space in the output buffers of all clients.
    pub withheld_bytes: usize,
    /// The number of clients of a node without TLS.
    pub plain_clients: usize,
    /// The number of clients of a node with TLS.
    pub tls_clients: usize,
    /// The number of watches, unless the operator sets it.
    pub watches: usize,
    /// The number of writes that wait for their entry, and separately the number of such lease
    /// renewals.
    pub waiting_writes: usize,
    /// Reads that wait for the state to be current.
    pub reads: QueueLimit,
    /// Requests that wait for a leader.
    pub parked: QueueLimit,
    /// Expensive writes that wait to enter the log.
    pub paced: QueueLimit,
    /// Requests that wait to be relayed to the leader, or for its response.
    pub relayed: QueueLimit,
}

impl Default for Budget {
    fn default() -> Self {
        Self::MAX
    }
}

impl Budget {
    /// The maximum of every limit.
    pub const MAX: Self = Self::for_memory(u64::MAX);

    /// Returns the limits of a node that may use `memory_bytes`.
    pub const fn for_memory(memory_bytes: u64) -> Self {
        let part =
            if memory_bytes < MIN_MEMORY_BYTES { MIN_MEMORY_BYTES } else { memory_bytes } / PARTS;
        let requests = part / 2 / REQUEST_BYTES;
        Self {
            input_bytes: at_most(8 * part, 256 << 20),
            output_bytes: at_most(6 * part, 256 << 20),
            withheld_bytes: at_most(4 * part, 256 << 20),
            plain_clients: at_most(3 * part / PLAIN_CONNECTION_BYTES, 1 << 16),
            tls_clients: at_most(3 * part / TLS_CONNECTION_BYTES, 1 << 16),
            watches: at_most(12 * part / WATCH_BYTES, usize::MAX),
            waiting_writes: at_most(requests, 1 << 16),
            reads: QueueLimit {
                requests: at_most(requests, 1 << 16),
                bytes: at_most(part, 32 << 20),
            },
            parked: QueueLimit {
                requests: at_most(requests, 4096),
                bytes: at_most(part, 32 << 20),
            },
            paced: QueueLimit { requests: at_most(requests, 8192), bytes: at_most(part, 64 << 20) },
            relayed: QueueLimit {
                requests: at_most(requests, 4096),
                bytes: at_most(part, 16 << 20),
            },
        }
    }

    /// Returns how much of [`Self::withheld_bytes`] one client may use.
    pub const fn client_withheld_bytes(&self) -> usize {
        at_most(self.withheld_bytes as u64, 64 << 20)
    }
}

const fn at_most(share: u64, max: usize) -> usize {
    if share < max as u64 { share as usize } else { max }
}

#[cfg(test)]
mod tests {
    use kvstore_core::wire::USUAL_FRAME_BYTES;

    use super::*;
    use kvstore_store::SessionLimits;

    /// The memory of a session that has written once.
    const SESSION_BYTES: u64 = 280;

    #[test]
    fn all_limits_together_fit_in_a_fifth_of_the_memory() {
        for mebibytes in [256, 300, 512, 1 << 10, 4 << 10, 16 << 10, 1 << 20] {
            let memory_bytes: u64 = mebibytes << 20;
            let Budget {
                input_bytes,
                output_bytes,
                withheld_bytes,
                plain_clients,
                tls_clients,
                watches,
                waiting_writes,
                reads,
                parked,
                paced,
                relayed,
            } = Budget::for_memory(memory_bytes);
            let queue =
                |limit: QueueLimit| limit.requests as u64 * REQUEST_BYTES + limit.bytes as u64;
            // The default quota is less than 30% of the memory.
            let SessionLimits { ephemeral, named, .. } =
                SessionLimits::STANDARD.with_reserve_within(memory_bytes * 3 / 10);
            let sum = (input_bytes + output_bytes + withheld_bytes) as u64
                + (plain_clients as u64 * PLAIN_CONNECTION_BYTES)
                    .max(tls_clients as u64 * TLS_CONNECTION_BYTES)
                + watches as u64 * WATCH_BYTES
                + 2 * waiting_writes as u64 * REQUEST_BYTES
                + [reads, parked, paced, relayed].map(queue).iter().sum::<u64>()
                + ((reads.requests + parked.requests + paced.requests) * QueueLimit::SMALL_BYTES)
                    as u64
                + (ephemeral.sessions + named.sessions) as u64 * SESSION_BYTES
                + (ephemeral.kept_bytes + named.kept_bytes);
            assert!(sum <= memory_bytes / 5, "{sum} bytes with {mebibytes} MiB");
        }
    }

    #[test]
    fn smallest_budget_holds_the_largest_usual_frame() {
        let Budget { input_bytes, output_bytes, withheld_bytes, .. } = Budget::for_memory(0);
        // Turns begin at a third of the input, and waiting connections may add a quarter. Large
        // responses get three quarters of the output.
        for bytes in [input_bytes / 12 * 5, output_bytes / 4 * 3, withheld_bytes] {
            assert!(bytes > USUAL_FRAME_BYTES, "{bytes}");
        }
    }
}
