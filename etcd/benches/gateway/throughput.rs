//! Throughput, latency, and the servers' CPU time per call.

use std::time::Duration;

use anyhow::Result;
use hdrhistogram::Histogram;
use kvstore_etcd_api::{PutRequest, RequestOp, TxnRequest};
use kvstore_etcd_testkit::grpc_client::GrpcClient;

use super::Plan;
use super::go::{KEYS, Operation, VALUE_BYTES};
use super::servers::Servers;
use crate::rounds::alternate;
use crate::table::Row;

/// Each operation, with its number of callers.
const LOADS: [(Operation, usize); 7] = [
    (Operation::Put, 1),
    (Operation::Put, 64),
    (Operation::Put, 256),
    (Operation::Txn, 64),
    (Operation::Txn, 256),
    (Operation::Get, 64),
    (Operation::Get, 256),
];
/// The number of puts in each transaction that fills the store. etcd accepts at most 128.
const PUTS_PER_TXN: usize = 100;

/// The sum of one system's rounds of one load.
struct Total {
    /// The latency of each call, in nanoseconds.
    latencies: Histogram<u64>,
    seconds: f64,
    cpu_seconds: f64,
}

impl Total {
    fn new() -> Result<Self> {
        Ok(Self { latencies: Histogram::new(3)?, seconds: 0.0, cpu_seconds: 0.0 })
    }

    fn rate(&self) -> f64 {
        self.latencies.len() as f64 / self.seconds
    }

    fn cpu_us_per_call(&self) -> f64 {
        self.cpu_seconds * 1e6 / self.latencies.len() as f64
    }

    fn row(&self, what: String) -> Row {
        let [p50, p99] =
            [0.5, 0.99].map(|share| self.latencies.value_at_quantile(share) as f64 / 1e6);
        let rest = format!(
            "calls/s, p50 {p50:.2} ms, p99 {p99:.2} ms, CPU {:.0} us/call",
            self.cpu_us_per_call()
        );
        Row::new(what, self.rate(), 0, &rest)
    }
}

/// Runs every load on each system. The CPU time is that of all nodes and the gateway, without the
/// client's.
pub(super) fn measure(plan: &Plan) -> Result<Vec<Row>> {
    let sides = plan.all_sides().collect::<Result<Vec<_>>>()?;
    for side in sides.iter() {
        fill(side.endpoints()[0])?;
    }
    let mut rows = Vec::new();
    for (operation, callers) in LOADS {
        let load = format!(
            "{}, {callers} client{}",
            operation.name(),
            if callers == 1 { "" } else { "s" }
        );
        println!("  {load}");
        let totals = run_rounds(plan, &sides, operation, callers)?;
        rows.extend(
            sides
                .iter()
                .zip(&totals)
                .map(|(side, total)| total.row(format!("{load}: {}", side.name()))),
        );
        let Some((etcd, others)) = totals.split_last().filter(|_| plan.etcd_version.is_some())
        else {
            continue;
        };
        for (side, ours) in sides.iter().zip(others) {
            let ratio = |what: &str| format!("  {what}, {} / etcd", side.name());
            let rate = ours.rate() / etcd.rate();
            let cpu = ours.cpu_us_per_call() / etcd.cpu_us_per_call();
            rows.push(Row::new(ratio("rate"), rate, 2, "times"));
            rows.push(Row::new(ratio("CPU per call"), cpu, 2, "times"));
        }
    }
    Ok(rows)
}

/// Writes every key that the Go client reads.
pub(super) fn fill(port: u16) -> Result<()> {
    let mut client = GrpcClient::connect(&format!("http://127.0.0.1:{port}"), None)?;
    let put = |number: usize| {
        let key = format!("bench/{number:010}").into();
        let value = vec![b'v'; VALUE_BYTES].into();
        let request = PutRequest { key, value, ..PutRequest::default() };
        RequestOp { request_put: Some(Box::new(request)), ..RequestOp::default() }
    };
    for first in (0..KEYS).step_by(PUTS_PER_TXN) {
        let success = (first..first + PUTS_PER_TXN).map(put).collect();
        client.call(&TxnRequest { success, ..TxnRequest::default() })?;
    }
    Ok(())
}

fn run_rounds(
    plan: &Plan,
    sides: &[Box<dyn Servers>],
    operation: Operation,
    callers: usize,
) -> Result<Vec<Total>> {
    let (rounds, time) = plan.size((plan.options.rounds.into(), 1_250), (1, 100));
    let mut totals = sides.iter().map(|_| Total::new()).collect::<Result<Vec<_>>>()?;
    let mut run_round = |side: usize| {
        let servers = &sides[side];
        let total = &mut totals[side];
        let cpu_before = servers.cpu_seconds()?;
        let round = plan.client.saturate(
            &servers.endpoints(),
            operation,
            callers,
            false,
            Duration::from_millis(time),
        )?;
        total.cpu_seconds += servers.cpu_seconds()? - cpu_before;
        total.seconds += round.duration.as_secs_f64();
        total.latencies.add(&round.latencies)?;
        Ok(round.latencies.len() as f64 / round.duration.as_secs_f64())
    };
    if let [ours, etcd] = sides {
        alternate(rounds, [ours.name(), etcd.name()], "calls/s", run_round)?;
    } else {
        // Each round begins with another side, so that none always runs first.
        for round in 0..rounds {
            for offset in 0..sides.len() {
                run_round((round + offset) % sides.len())?;
            }
        }
    }
    Ok(totals)
}
