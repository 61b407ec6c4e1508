//! The gateway's counters, and the `/metrics` page.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Write;

use crate::api::{Code, Method};
use crate::service::ServiceMetrics;

/// The code of a call that its caller abandoned. It is counted, but never sent.
pub(super) const CANCELLED: Code = Code(1);

/// The name of each gRPC status code, as etcd's metrics spell it.
const CODE_NAMES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// A call's method, if it is known, and its error code, if it failed.
type Labels = (Option<Method>, Option<Code>);

/// The number of calls that have ended, by method and error code. No label holds text from a caller.
#[derive(Debug, Default)]
pub struct CallCounts(RefCell<BTreeMap<Labels, u64>>);

impl CallCounts {
    /// Counts one call. `method` is `None` if the call was rejected before the service saw its method.
    pub(super) fn record(&self, method: Option<Method>, error: Option<Code>) {
        *self.0.borrow_mut().entry((method, error)).or_default() += 1;
    }
}

/// The metrics of the connection table.
#[derive(Clone, Copy, Debug)]
pub(super) struct ConnectionMetrics {
    pub(super) open: usize,
    pub(super) held_bytes: usize,
    pub(super) evicted: u64,
}

/// Returns the `/metrics` page.
pub(super) fn render(calls: &CallCounts, connections: ConnectionMetrics, service: &ServiceMetrics) -> String {
    let mut page = String::new();
    describe(&mut page, "build_info", "gauge", "The version of the gateway.");
    _ = writeln!(page, "kv_gateway_build_info{{version=\"{}\"}} 1", env!("CARGO_PKG_VERSION"));

    describe(&mut page, "calls_total", "counter", "Calls that have ended, by method and gRPC status.");
    for ((method, error), count) in calls.0.borrow().iter() {
        let method = method.map_or_else(|| "other".to_owned(), |method| format!("{method:?}"));
        let code = CODE_NAMES.get(error.map_or(0, |code| code.0 as usize)).unwrap_or(&"Unknown");
        _ = writeln!(page, "kv_gateway_calls_total{{method=\"{method}\",code=\"{code}\"}} {count}");
    }

    describe(&mut page, "evicted_connections_total", "counter", "Connections closed to stay within a limit.");
    _ = writeln!(page, "kv_gateway_evicted_connections_total {}", connections.evicted);

    for (name, help, value) in [
        ("connections", "Open connections from callers.", connections.open),
        ("held_bytes", "Memory held by requests and unsent responses.", connections.held_bytes),
        ("calls_in_flight", "Calls that wait for the cluster.", service.calls_in_flight),
        ("unsent_bytes", "Requests that wait to be written to the nodes.", service.unsent_bytes),
        ("watch_streams", "Open watch streams.", service.watch_streams),
        ("watches", "Watches on all streams.", service.watches),
        ("has_leader", "1 if the cluster has a reachable leader.", usize::from(service.has_leader)),
    ] {
        describe(&mut page, name, "gauge", help);
        _ = writeln!(page, "kv_gateway_{name} {value}");
    }
    page
}

fn describe(page: &mut String, name: &str, kind: &str, help: &str) {
    _ = writeln!(page, "# HELP kv_gateway_{name} {help}\n# TYPE kv_gateway_{name} {kind}");
}
