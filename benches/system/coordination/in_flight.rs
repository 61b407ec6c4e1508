//! Kills the leader while one client has 1,000 puts in flight.

use std::collections::HashMap;
use std::time::Duration;

use anyhow::{Context, Result};
use kvstore::client::{Bytes, Operation};
use kvstore_support::local_cluster::TIMEOUT;
use rustix::process::Signal;

use super::drivers::Drivers;
use super::{Plan, VALUE};
use crate::deployment::Deployment;
use crate::rounds::{millis, quantile};
use crate::table::{Row, Target};

const IN_FLIGHT: usize = 1_000;
/// The number of puts that begin before each kill, and again after it.
const PUTS_PER_PHASE: usize = 3 * IN_FLIGHT;
const TARGET_MS: f64 = 50.0;

/// The result of the puts around one kill.
#[derive(Default)]
struct Trial {
    longest: Duration,
    errors: usize,
}

pub(super) fn measure(plan: &Plan) -> Result<Vec<Row>> {
    // A killed node replays its log when it restarts. Using several clusters keeps that short.
    let (clusters, kills_each) = plan.size((10, 10), (1, 2));
    let kills = clusters * kills_each;
    let (mut longest, mut errors) = (Vec::new(), 0);
    for _ in 0..clusters {
        let (mut deployment, mut drivers) = (Deployment::start()?, Drivers::new()?);
        let client = drivers.add(&deployment.ports_from(0));
        for _ in 0..kills_each {
            let trial = kill_once(&mut deployment, &mut drivers, client)?;
            longest.push(millis(trial.longest));
            errors += trial.errors;
        }
        println!("  {} of {kills} kills: longest call {:.1} ms", longest.len(), quantile(&longest, 1.0));
    }
    let fast = longest.iter().filter(|longest| **longest < TARGET_MS).count();
    let share = 100.0 * fast as f64 / f64::from(kills);
    Ok(vec![
        Row::none(format!("failed calls in {kills} kills"), errors, "calls"),
        Row::new("longest call of a kill, p50", quantile(&longest, 0.5), 1, "ms"),
        Row::new("longest call of a kill, p95", quantile(&longest, 0.95), 1, "ms"),
        Row::judged(
            format!("kills with every call under {TARGET_MS} ms"),
            share,
            0,
            "%",
            Target::AtLeast(95.0),
        ),
    ])
}

/// Kills the leader in the middle of a series of puts, and restarts it afterwards. The longest call is taken
/// from those that finish after the kill, because the first calls include opening connections and sessions.
fn kill_once(deployment: &mut Deployment, drivers: &mut Drivers, client: usize) -> Result<Trial> {
    let leader = deployment.settle()?;
    let (mut trial, mut in_flight, mut begun) = (Trial::default(), HashMap::new(), 0);
    let mut is_killed = false;
    while begun < 2 * PUTS_PER_PHASE || !in_flight.is_empty() {
        let now = drivers.now();
        while begun < 2 * PUTS_PER_PHASE && in_flight.len() < IN_FLIGHT {
            let put =
                Operation::Put { key: format!("bench/{begun:010}").into(), value: Bytes::from_static(VALUE) };
            in_flight.insert(drivers.dispatcher(client).begin_write(now, now + TIMEOUT, put, None), now);
            begun += 1;
        }
        if !is_killed && begun >= PUTS_PER_PHASE {
            deployment.cluster.signal(leader, Signal::KILL)?;
            is_killed = true;
        }
        drivers.turn(now + TIMEOUT)?;
        while let Some((call, result)) = drivers.next_finished(client) {
            let began = in_flight.remove(&call).context("a call finished twice")?;
            trial.errors += usize::from(result.is_err());
            if is_killed {
                trial.longest = trial.longest.max(drivers.now().since(began));
            }
        }
    }
    deployment.cluster.wait_for_exit(leader)?;
    deployment.cluster.start(leader)?;
    Ok(trial)
}
