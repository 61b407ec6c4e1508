//! The metrics of calls.
//!
//! A fact that etcd also reports has etcd's name, labels and buckets, so that alerts written for
//! etcd apply.

use std::cell::Cell;
use std::sync::{Arc, LazyLock, Mutex};

use kvstore_core::time::Instant;
use kvstore_process::Exposition;
use kvstore_process::histogram::Histogram;

use crate::api::{Code, Method};
use crate::pool::lock;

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

/// The upper bounds of etcd's latency buckets, in nanoseconds.
static LATENCY_BOUNDS: LazyLock<[u64; 11]> = LazyLock::new(|| {
    [5, 10, 25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000].map(|millis| millis * 1_000_000)
});

/// The calls of one method.
#[derive(Clone, Debug)]
struct MethodMetrics {
    started: u64,
    /// The number of calls that have ended, by status code.
    handled: [u64; CODE_NAMES.len()],
    latency: Histogram,
}

/// The numbers and durations of all calls, over gRPC and JSON.
///
/// Every series exists from the start, because Prometheus's `rate` misses the increment that
/// creates one. A call lasts from the start of the turn in which it began to the start of the turn
/// in which it ended, so timing it reads no clock. A clone counts the calls of another loop in the
/// same series.
#[derive(Clone, Debug)]
pub struct CallMetrics {
    /// The metrics of each of [`Method::ALL`].
    methods: Arc<Mutex<Vec<MethodMetrics>>>,
    now: Cell<Instant>,
}

/// A call that has been counted as started, and must be passed to [`CallMetrics::end`].
#[derive(Clone, Copy)]
pub(super) struct CallTimer {
    method: Method,
    began: Instant,
    /// The time from which a cancellation means that the caller has timed out.
    overdue_at: Instant,
}

impl Default for CallMetrics {
    fn default() -> Self {
        let latency = Histogram::with_bounds(&*LATENCY_BOUNDS);
        let methods =
            vec![MethodMetrics { started: 0, handled: [0; _], latency }; Method::ALL.len()];
        Self { methods: Arc::new(Mutex::new(methods)), now: Cell::default() }
    }
}

impl CallMetrics {
    pub(super) fn begin_turn(&self, now: Instant) {
        self.now.set(now);
    }

    /// Counts the start of a call whose caller gives up at `deadline`.
    pub(super) fn begin(&self, method: Method, deadline: Option<Instant>) -> CallTimer {
        lock(&self.methods)[method as usize].started += 1;
        let began = self.now.get();
        // Count a cancellation in the last tenth of the timeout as a timeout. A client cancels a
        // call when its deadline passes, which happens slightly earlier there than here. If that
        // counted as a cancellation, an outage would show no failures. Streams and waits for locks
        // are excluded, because they time out in normal use.
        let overdue_at = match deadline {
            Some(deadline) if !method.is_streaming() && !method.is_waiter() => {
                began + deadline.since(began) / 10 * 9
            }
            _ => Instant::MAX,
        };
        CallTimer { method, began, overdue_at }
    }

    /// Counts the end of a call, which has succeeded unless there is an `error`.
    pub(super) fn end(&self, call: CallTimer, error: Option<Code>) {
        let now = self.now.get();
        let metrics = &mut lock(&self.methods)[call.method as usize];
        let code = match error {
            None => 0,
            Some(CANCELLED) if now >= call.overdue_at => Code::DEADLINE_EXCEEDED.0,
            Some(Code(code)) if (code as usize) < CODE_NAMES.len() => code,
            Some(_) => Code::UNKNOWN.0,
        };
        metrics.handled[code as usize] += 1;
        // Record no latency for a call that waits for a lock. That wait is not the store's latency,
        // and would fire etcd's alert on slow requests.
        if !call.method.is_waiter() {
            metrics.latency.record(now.since(call.began), 1);
        }
    }

    /// Counts a call that was rejected for its headers. As in etcd, a call without a known method
    /// is not counted.
    pub(super) fn reject(&self, method: Option<Method>, error: Code) {
        if let Some(method) = method {
            self.end(self.begin(method, None), Some(error));
        }
    }

    pub(super) fn write(&self, out: &mut Exposition) {
        let methods = lock(&self.methods).clone();
        let labelled: Vec<_> =
            Method::ALL.iter().copied().map(labels).zip(methods.iter()).collect();
        out.family("counter", "grpc_server_started_total", "Calls that have begun.");
        for (labels, method) in &labelled {
            out.sample(format_args!("{{{labels}}}"), method.started);
        }
        let help = "Calls that have ended, by gRPC status.";
        out.family("counter", "grpc_server_handled_total", help);
        for (labels, method) in &labelled {
            for (code, count) in CODE_NAMES.iter().zip(method.handled) {
                out.sample(format_args!("{{grpc_code=\"{code}\",{labels}}}"), count);
            }
        }
        let help = "Time from the start of a call to its end.";
        out.family("histogram", "grpc_server_handling_seconds", help);
        for (labels, method) in &labelled {
            out.histogram(labels, &method.latency);
        }
    }
}

fn labels(method: Method) -> String {
    let (service, name) =
        method.grpc_path()[1..].split_once('/').expect("a path names a service and a method");
    let kind = match method {
        Method::Watch | Method::LeaseKeepAlive => "bidi_stream",
        _ if method.is_streaming() || method == Method::RangeStream => "server_stream",
        _ => "unary",
    };
    format!("grpc_method=\"{name}\",grpc_service=\"{service}\",grpc_type=\"{kind}\"")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cancellation_is_a_failure_only_at_the_deadline_of_a_unary_call() {
        let metrics = CallMetrics::default();
        let at = Instant::from_millis;
        metrics.begin_turn(at(1_000));
        let [early, late, watch] = [Method::Put, Method::Put, Method::Watch]
            .map(|method| metrics.begin(method, Some(at(6_000))));
        for (call, now) in [(early, 1_020), (late, 5_999), (watch, 5_999)] {
            metrics.begin_turn(at(now));
            metrics.end(call, Some(CANCELLED));
        }
        let mut out = Exposition::new("");
        metrics.write(&mut out);
        let page = out.finish();
        let put = labels(Method::Put);
        let watch = labels(Method::Watch);
        for sample in [
            format!(r#"handled_total{{grpc_code="Canceled",{put}}} 1"#),
            format!(r#"handled_total{{grpc_code="DeadlineExceeded",{put}}} 1"#),
            format!(r#"handled_total{{grpc_code="Canceled",{watch}}} 1"#),
            format!(r#"handled_total{{grpc_code="DeadlineExceeded",{watch}}} 0"#),
            format!(r#"handling_seconds_bucket{{{put},le="0.01"}} 0"#),
            format!(r#"handling_seconds_bucket{{{put},le="0.025"}} 1"#),
            format!(r#"handling_seconds_bucket{{{put},le="5"}} 2"#),
        ] {
            assert!(page.contains(&format!("\ngrpc_server_{sample}\n")), "{sample}");
        }
    }
}
