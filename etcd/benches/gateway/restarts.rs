//! Starts and restarts of three members, with `kv_etcd` and with etcd.

use std::thread;
use std::time::{Duration, Instant, SystemTime};

use anyhow::Result;
use kvstore_testkit::bench_report::{millis, quantile};
use rustix::process::{Signal, kill_process};

use super::Plan;
use super::faults::{Trial, ensure_no_call_failed, load_description, summarise};
use super::servers::{NODES, Servers};
use crate::etcd::{Etcd, Program};
use crate::hosts::Hosts;
use crate::table::Row;

/// The time between the restarts of two members. The Go client waits up to 1.2 s before it
/// reconnects to the first.
const RESTART_INTERVAL: Duration = Duration::from_millis(1_500);
/// How long a cluster is idle before its memory is measured.
const IDLE_TIME: Duration = Duration::from_secs(2);
/// Each result of [`start_twice`], with its unit.
const START_RESULTS: [(&str, &str); 3] = [
    ("first put, new cluster", "ms"),
    ("first put, all members restarted", "ms"),
    ("idle memory per member", "MiB"),
];

/// Restarts one member after another under load, as an upgrade does.
pub(super) fn measure_rolling_restart(plan: &Plan) -> Result<Vec<Row>> {
    println!("  {}", load_description());
    let mut rows = Vec::new();
    for &program in plan.programs() {
        let mut members = Etcd::start(program)?;
        let trials = (0..plan.size(5, 1)).map(|_| restart_each(plan, &mut members));
        let trials = trials.collect::<Result<Vec<_>>>()?;
        rows.extend(summarise(program.name(), &trials));
        // A quick run gives the client no time to reconnect between two restarts.
        if program == Program::KvEtcd && !plan.is_quick() {
            ensure_no_call_failed(program.name(), &trials)?;
        }
    }
    Ok(rows)
}

fn restart_each(plan: &Plan, members: &mut Etcd) -> Result<Trial> {
    members.settle()?;
    let fault_time = SystemTime::now();
    let calls = plan.client.trace(&members.ports(), &mut || {
        for member in 0..NODES {
            thread::sleep(plan.size(RESTART_INTERVAL, Duration::ZERO));
            kill_process(members.pids()[member], Signal::TERM)?;
            members.restart(member)?;
            members.wait_for_put(member)?;
        }
        Ok(())
    })?;
    Ok(Trial { fault_time, calls })
}

/// Measures the time to the first put, and the memory of idle members.
pub(super) fn measure_start(plan: &Plan) -> Result<Vec<Row>> {
    let programs = plan.programs();
    let mut trials = vec![Vec::new(); programs.len()];
    for _ in 0..plan.size(9, 1) {
        for (&program, trials) in programs.iter().zip(&mut trials) {
            trials.push(start_twice(plan, program)?);
        }
    }
    let mut rows = Vec::new();
    for (result, (what, unit)) in START_RESULTS.into_iter().enumerate() {
        let mut medians = Vec::new();
        for (program, trials) in programs.iter().zip(&trials) {
            let values: Vec<f64> = trials.iter().map(|trial| trial[result]).collect();
            let [least, median, most] = [0.0, 0.5, 1.0].map(|rank| quantile(&values, rank));
            let rest = format!("{unit} in the median trial, from {least:.1} to {most:.1}");
            rows.push(Row::new(format!("{what}: {}", program.name()), median, 1, &rest));
            medians.push(median);
        }
        if let [ours, etcd] = medians[..] {
            rows.push(Row::new("  kv_etcd / etcd", ours / etcd, 2, "times"));
        }
    }
    Ok(rows)
}

/// Starts a new cluster, kills all members, and starts them again. Returns the values for
/// [`START_RESULTS`].
fn start_twice(plan: &Plan, program: Program) -> Result<[f64; 3]> {
    let time_to_first_put = |members: &mut Etcd| -> Result<f64> {
        let began = Instant::now();
        members.spawn_all()?;
        members.wait_for_put(0)?;
        Ok(millis(began.elapsed()))
    };
    let mut members = Etcd::new(program, Hosts::default(), Vec::new())?;
    let new = time_to_first_put(&mut members)?;
    members.settle()?;
    thread::sleep(plan.size(IDLE_TIME, Duration::ZERO));
    let memory = members.resident_mib()?.iter().sum::<f64>() / NODES as f64;
    members.kill_all();
    Ok([new, time_to_first_put(&mut members)?, memory])
}
