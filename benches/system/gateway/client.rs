//! The loads that both clients can send.

use std::time::{Duration, SystemTime};

use anyhow::Result;

use crate::compare::driver::Measured;

/// The number of callers in [`Client::trace`].
pub(super) const CALLERS: usize = 16;
/// How long each of those callers waits between its calls.
pub(super) const PAUSE: Duration = Duration::from_millis(4);
/// How long each of those callers waits for a response. This is the default of etcdctl.
pub(super) const DEADLINE: Duration = Duration::from_secs(5);

/// The calls of a throughput measurement.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Operation {
    /// A put of a random key.
    Put,
    /// A linearizable get of a random key.
    Get,
    /// An update of the caller's key on the condition that its mod revision has not changed.
    Txn,
}

impl Operation {
    pub(super) fn name(self) -> &'static str {
        match self {
            Operation::Put => "put",
            Operation::Get => "get",
            Operation::Txn => "txn",
        }
    }
}

/// One finished call.
pub(super) struct Call {
    /// The system time, because the Go client reports it from another process.
    pub(super) began: SystemTime,
    pub(super) latency: Duration,
    pub(super) is_failed: bool,
}

/// Something to do while a load is running.
pub(super) type Meanwhile<'a> = &'a mut dyn FnMut() -> Result<()>;

/// A client of etcd's API. Each method takes the loopback `ports` of all endpoints, with etcd's leader first.
pub(super) trait Client {
    fn name(&self) -> &'static str;

    /// Returns how many times etcd's throughput the gateway should reach with many callers.
    fn target_ratio(&self, operation: Operation) -> f64;

    /// Keeps one call in flight for each of `callers`, for `time`. Fails if any call fails.
    fn saturate(
        &self,
        ports: &[u16],
        operation: Operation,
        callers: usize,
        time: Duration,
    ) -> Result<Measured>;

    /// Sends puts from [`CALLERS`] callers during `meanwhile`, and returns all calls. Each caller goes on
    /// until a call that it began after `meanwhile` succeeds, so the result covers the whole recovery from a
    /// fault.
    fn trace(&self, ports: &[u16], meanwhile: Meanwhile<'_>) -> Result<Vec<Call>>;

    /// Holds watches on `count` different keys during `meanwhile`. Then checks that some of them receive a
    /// put.
    fn watch(&self, ports: &[u16], count: usize, meanwhile: Meanwhile<'_>) -> Result<()>;
}
