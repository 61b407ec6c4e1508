//! The calls to etcd's API, which are the same for both systems.

use std::sync::Mutex;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use kvstore_etcd_api::{LeaseGrantRequest, PutRequest, RangeRequest, Rpc};
use kvstore_etcd_testkit::grpc_client::{ClientLimits, GrpcClient};
use kvstore_local_cluster::TIMEOUT;
use kvstore_testkit::bench_report::millis;

/// A put may have to wait for a sync in flight and then for its own, and the slowest syncs take
/// 5 s.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// The pause between two calls of one caller. It keeps the load light, because both systems share
/// the machine. It is also the resolution with which the life of a lease is measured.
const REST: Duration = Duration::from_millis(20);
const LEASE_TTL_SECONDS: i64 = 5;
/// The call that each caller repeats.
const CALLERS: [Call; 4] = [Call::Put, Call::Put, Call::Put, Call::Get];

#[derive(Clone, Copy)]
pub(super) enum Call {
    Put,
    /// A linearizable read of the key that the puts write.
    Get,
}

/// The outcomes of the calls to one system.
#[derive(Default)]
pub(super) struct Calls {
    /// The latency of each successful put.
    pub(super) puts_ms: Vec<f64>,
    /// The number of successful gets.
    pub(super) gets: usize,
    /// The error of each failed call.
    pub(super) errors: Vec<anyhow::Error>,
    /// The longest time that any call took to succeed or fail.
    pub(super) longest_ms: f64,
}

impl Calls {
    /// Records a call that has just ended.
    pub(super) fn record(&mut self, call: Call, began: Instant, result: Result<()>) {
        let latency_ms = millis(began.elapsed());
        self.longest_ms = self.longest_ms.max(latency_ms);
        match (result, call) {
            (Ok(()), Call::Put) => self.puts_ms.push(latency_ms),
            (Ok(()), Call::Get) => self.gets += 1,
            (Err(error), _) => self.errors.push(error),
        }
    }
}

/// A connection that never repeats a call.
pub(super) struct Caller(GrpcClient);

impl Caller {
    pub(super) fn connect(port: u16) -> Result<Self> {
        let limits = ClientLimits { timeout: CALL_TIMEOUT, ..ClientLimits::default() };
        GrpcClient::connect_with(&format!("http://127.0.0.1:{port}"), None, limits).map(Self)
    }

    pub(super) fn make(&mut self, call: Call) -> Result<()> {
        let key = "key".into();
        match call {
            Call::Put => self
                .send(&PutRequest { key, value: "value".into(), ..PutRequest::default() })
                .map(drop),
            Call::Get => self.send(&RangeRequest { key, ..RangeRequest::default() }).map(drop),
        }
    }

    /// Sends `request` with its deadline, as etcd's Go client does.
    fn send<R: Rpc>(&mut self, request: &R) -> Result<R::Response> {
        Ok(self
            .0
            .call_with(request, &[("grpc-timeout", &format!("{}S", CALL_TIMEOUT.as_secs()))])?)
    }

    /// Grants a lease that it never renews. Returns the time from the grant's response until the
    /// lease's key is gone.
    pub(super) fn abandon_lease(&mut self) -> Result<Duration> {
        let lease = self.send(&LeaseGrantRequest { ttl: LEASE_TTL_SECONDS, id: 0 })?.id;
        let granted = Instant::now();
        self.send(&PutRequest { key: "leased".into(), lease, ..PutRequest::default() })?;
        // A linearizable read could add the time of a sync to the result.
        let read =
            RangeRequest { key: "leased".into(), serializable: true, ..RangeRequest::default() };
        let confirm = RangeRequest { serializable: false, ..read.clone() };
        loop {
            let is_gone = self.send(&read)?.kvs.is_empty();
            let life = granted.elapsed();
            // The key is also missing on a node that has not applied the put yet.
            if is_gone && self.send(&confirm)?.kvs.is_empty() {
                return Ok(life);
            }
            ensure!(life < TIMEOUT, "it still exists after {TIMEOUT:?}");
            thread::sleep(REST);
        }
    }
}

/// Calls `port` until `end` has passed and `action` has returned. Returns the outcomes of the calls
/// that started before `end`, and the result of `action`.
pub(super) fn under_load<T>(
    port: u16,
    end: Instant,
    action: impl FnOnce() -> Result<T>,
) -> Result<(Calls, T)> {
    let callers = CALLERS.iter().map(|_| Caller::connect(port)).collect::<Result<Vec<_>>>()?;
    let calls = Mutex::new(Calls::default());
    let has_returned = AtomicBool::new(false);
    let repeat = |mut caller: Caller, call| {
        while Instant::now() < end || !has_returned.load(Relaxed) {
            let began = Instant::now();
            let result = caller.make(call);
            if began < end {
                calls.lock().expect("a caller does not panic").record(call, began, result);
            }
            thread::sleep(REST);
        }
    };
    let result = thread::scope(|scope| {
        for (caller, call) in callers.into_iter().zip(CALLERS) {
            scope.spawn(move || repeat(caller, call));
        }
        let result = action();
        has_returned.store(true, Relaxed);
        result
    });
    Ok((calls.into_inner().expect("a caller does not panic"), result?))
}
