//! The loads, sent by etcd's Go client. `generator/main.go` is the program, and describes its
//! input and output.

use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use hdrhistogram::Histogram;

use crate::generator;

/// The number of keys from which puts and gets choose.
pub(super) const KEYS: usize = 10_000;
pub(super) const VALUE_BYTES: usize = 64;
/// The number of callers in [`GoClient::trace`].
pub(super) const CALLERS: usize = 16;
/// How long each of those callers waits between its calls.
pub(super) const PAUSE: Duration = Duration::from_millis(4);
/// How long each of those callers waits for a response. This is the default of etcdctl.
pub(super) const DEADLINE: Duration = Duration::from_secs(5);
/// The time between the starts of two puts in [`GoClient::sample`].
pub(super) const SAMPLE_INTERVAL: Duration = Duration::from_millis(2);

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

/// The result of [`GoClient::saturate`].
pub(super) struct Measured {
    /// The latency of each call, in nanoseconds.
    pub(super) latencies: Histogram<u64>,
    pub(super) duration: Duration,
}

/// The compiled load program. Each load takes the loopback `ports` of all endpoints, with etcd's
/// leader first.
pub(super) struct GoClient {
    program: PathBuf,
    /// Whether the callers in [`GoClient::saturate`] share a client of all endpoints. Otherwise
    /// each has a connection to the first endpoint.
    shares_connections: bool,
}

impl GoClient {
    pub(super) fn build(shares_connections: bool) -> Result<Self> {
        Ok(Self { program: generator::build()?, shares_connections })
    }

    /// Runs the program with the options in `words` during `meanwhile`, and returns the calls that
    /// it reports.
    fn run(&self, ports: &[u16], words: &str, meanwhile: Meanwhile<'_>) -> Result<Vec<Call>> {
        let mut command = Command::new(&self.program);
        command.args([format!("-keys={KEYS}"), format!("-value-bytes={VALUE_BYTES}")]);
        command
            .args(words.split_whitespace())
            .args(ports.iter().map(|port| format!("127.0.0.1:{port}")));
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let mut lines = BufReader::new(process.stdout.take().expect("stdout is piped")).lines();
        // The program prints nothing if it fails to start. Its exit status then reports that.
        let result = lines.next().map_or(Ok(()), |_ready| meanwhile());
        drop(process.stdin.take());
        let calls: Result<Vec<Call>> = lines.map(|line| parse_call(&line?)).collect();
        let status = process.wait()?;
        ensure!(status.success(), "the Go client failed with {status}");
        result.and(calls)
    }

    /// Keeps one call in flight for each of `callers`, for `time`. Fails if any call fails.
    pub(super) fn saturate(
        &self,
        ports: &[u16],
        operation: Operation,
        callers: usize,
        logs_in: bool,
        time: Duration,
    ) -> Result<Measured> {
        let name = operation.name();
        let shared = self.shares_connections;
        let words = format!("-op={name} -count={callers} -shared={shared} -log-in={logs_in}");
        let calls = self.run(ports, &words, &mut || {
            // The load runs until this closure returns, so this is the length of the measurement.
            thread::sleep(time);
            Ok(())
        })?;
        let mut latencies = Histogram::new(3)?;
        for call in &calls {
            ensure!(!call.is_failed, "a {} failed after {:?}", operation.name(), call.latency);
            latencies.record(u64::try_from(call.latency.as_nanos())?)?;
        }
        let first = calls.iter().map(|call| call.began).min();
        let last = calls.iter().map(|call| call.began + call.latency).max();
        let (first, last) = first.zip(last).context("the Go client made no call")?;
        Ok(Measured { latencies, duration: last.duration_since(first)? })
    }

    /// Sends puts from [`CALLERS`] callers during `meanwhile`, and returns all calls. Each caller
    /// goes on until a call that it began after `meanwhile` succeeds, so the result covers the
    /// whole recovery from a fault.
    pub(super) fn trace(&self, ports: &[u16], meanwhile: Meanwhile<'_>) -> Result<Vec<Call>> {
        self.run(
            ports,
            &format!("-op=put -count={CALLERS} -pause={PAUSE:?} -deadline={DEADLINE:?}"),
            meanwhile,
        )
    }

    /// Starts a put in each [`SAMPLE_INTERVAL`] during `meanwhile`, even if earlier ones have no
    /// response. Returns the puts that have ended by then.
    pub(super) fn sample(&self, ports: &[u16], meanwhile: Meanwhile<'_>) -> Result<Vec<Call>> {
        let words = format!("-op=put -overlap -pause={SAMPLE_INTERVAL:?} -deadline={DEADLINE:?}");
        self.run(ports, &words, meanwhile)
    }

    /// Holds watches on `count` different keys during `meanwhile`. Then checks that some of them
    /// receive a put.
    pub(super) fn watch(
        &self,
        ports: &[u16],
        count: usize,
        meanwhile: Meanwhile<'_>,
    ) -> Result<()> {
        self.run(ports, &format!("-op=watch -count={count}"), meanwhile).map(drop)
    }
}

fn parse_call(line: &str) -> Result<Call> {
    let (began, latency, is_failed) =
        serde_json::from_str(line).with_context(|| line.to_owned())?;
    Ok(Call {
        began: UNIX_EPOCH + Duration::from_nanos(began),
        latency: Duration::from_nanos(latency),
        is_failed,
    })
}
