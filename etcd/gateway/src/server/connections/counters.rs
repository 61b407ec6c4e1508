//! The metrics of the connections.

use kvstore_process::Exposition;

use crate::pool::Sums;
use crate::server::protocol::Shared;

/// What the connections of one loop hold now.
#[derive(Clone, Copy)]
pub(super) struct Gauges {
    pub(super) open: usize,
    pub(super) held_bytes: usize,
}

/// What has happened to the connections of one loop, and the sums of all loops.
pub(super) struct Counters {
    /// The connections that were closed to stay within a limit.
    pub(super) evicted: usize,
    /// The bytes exchanged with callers, including HTTP's framing but not that of TLS.
    pub(super) received_bytes: usize,
    pub(super) sent_bytes: usize,
    sums: Sums<6>,
}

impl Counters {
    pub(super) fn new(shared: &Shared) -> Self {
        let sums = Sums::new(&shared.limits.pools, "connections");
        Self { evicted: 0, received_bytes: 0, sent_bytes: 0, sums }
    }

    /// Returns this loop's part of each metric.
    fn values(&self, Gauges { open, held_bytes }: Gauges, shared: &Shared) -> [usize; 6] {
        let evicted_calls = shared.evicted_calls.get();
        [open, held_bytes, self.evicted, evicted_calls, self.received_bytes, self.sent_bytes]
    }

    /// Makes this loop's metrics visible to the other loops.
    pub(super) fn publish(&mut self, gauges: Gauges, shared: &Shared) {
        self.sums.publish(self.values(gauges, shared));
    }

    /// Adds the metrics of the connections of all loops to `out`.
    pub(super) fn write(&self, gauges: Gauges, shared: &Shared, out: &mut Exposition) {
        let [open, held_bytes, evicted, evicted_calls, received, sent] =
            self.sums.with(self.values(gauges, shared));
        out.gauge("kv_gateway_connections", "Open connections from callers.", open);
        let help = "Memory held by requests and unsent responses.";
        out.gauge("kv_gateway_held_bytes", help, held_bytes);
        let help = "Connections closed to stay within a limit.";
        out.counter("kv_gateway_evicted_connections_total", help, evicted);
        let help = "Calls ended to free the memory of their requests and unread responses.";
        out.counter("kv_gateway_evicted_calls_total", help, evicted_calls);
        let help = "Bytes received from callers.";
        out.counter("etcd_network_client_grpc_received_bytes_total", help, received);
        out.counter("etcd_network_client_grpc_sent_bytes_total", "Bytes sent to callers.", sent);
    }
}
