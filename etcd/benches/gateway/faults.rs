//! What a client notices when a server is killed or frozen under load.
//!
//! Each trial starts with a healthy system and a new client, so that no trial inherits a
//! reconnection delay.
//!
//! The longest call is not the length of the election. etcd loses the puts that a follower has
//! forwarded to the dead leader, and their callers wait until [`DEADLINE`] although a new leader
//! exists earlier. So a second client keeps starting puts without waiting for responses, which
//! shows for how long the system acknowledges no write.
//!
//! Two threads watch for stalls of the machine and of its disk. A trial of kvstore with a slow call
//! prints what they have noticed during that call.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use kvstore_testkit::bench_report::{millis, quantile};
use kvstore_testkit::stalls::StallWatch;
use rustix::process::{Signal, kill_process};

use super::Plan;
use super::go::{CALLERS, Call, DEADLINE, GoClient, PAUSE, SAMPLE_INTERVAL};
use super::servers::{FIRST_GATEWAY, Kvstore, Servers};
use crate::etcd::{Etcd, Program};
use crate::table::Row;

/// How long the load runs before a fault, and at least how long it runs afterwards.
const MARGINS: [Duration; 2] = [Duration::from_millis(100), Duration::from_millis(50)];
/// The same for a freeze. A new cluster replaces a frozen leader early only once it has timed the
/// heartbeats for 500 ms. A leader that continued before an election timeout would be a false alarm.
const FREEZE_MARGINS: [Duration; 2] = [Duration::from_millis(700), Duration::from_millis(300)];
/// A write can still be acknowledged this long after a fault, before the outage begins.
const LAST_WRITE: Duration = Duration::from_millis(10);
/// A frozen leader continues after this time, unless all callers have recovered. Without the limit,
/// etcd's client would keep sending every third call to it.
const LONGEST_FREEZE: Duration = Duration::from_secs(3);
/// A longer call during the kill of a leader is reported with its circumstances.
const SLOW_CALL: Duration = Duration::from_millis(100);
/// The number of trials between two lines about the progress.
const TRIALS_PER_LINE: usize = 20;

/// What happens in a trial.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    LeaderKill,
    LeaderFreeze,
    /// One of the client's two gateways is killed.
    GatewayKill,
}

/// The calls around one fault.
pub(super) struct Trial {
    pub(super) fault_time: SystemTime,
    pub(super) calls: Vec<Call>,
}

impl Trial {
    /// Injects `fault` under load, and repairs the system afterwards. The load runs for `before`
    /// the fault, and for at least `after` it.
    pub(super) fn run(
        client: &GoClient,
        servers: &mut dyn Servers,
        fault: Fault,
        [before, after]: [Duration; 2],
    ) -> Result<Self> {
        let leader = servers.leader()?;
        let victim = if fault == Fault::GatewayKill { FIRST_GATEWAY } else { leader };
        let process = servers.processes()?[victim];
        let mut fault_time = SystemTime::now();
        let calls = thread::scope(|scope| {
            // Dropping the senders, once the load has ended, ends their threads.
            let mut freezes = Vec::new();
            client.trace(&servers.endpoints(), &mut || {
                // The two sleeps set how long the load runs before and after the fault.
                thread::sleep(before);
                fault_time = SystemTime::now();
                if fault == Fault::LeaderFreeze {
                    kill_process(process, Signal::STOP)?;
                    let (freeze, ended) = mpsc::channel::<()>();
                    freezes.push(freeze);
                    scope.spawn(move || {
                        if ended.recv_timeout(LONGEST_FREEZE) == Err(RecvTimeoutError::Timeout) {
                            kill_process(process, Signal::CONT)
                                .expect("a child exists until it is waited for");
                        }
                    });
                } else {
                    kill_process(process, Signal::KILL)?;
                }
                thread::sleep(after);
                Ok(())
            })
        })?;
        if fault == Fault::LeaderFreeze {
            kill_process(process, Signal::CONT)?;
        } else {
            servers.revive(victim)?;
        }
        Ok(Self { fault_time, calls })
    }

    /// Runs a trial beside a [sampling](GoClient::sample) client. Also returns for how many
    /// milliseconds the fault kept both clients from getting any write acknowledged.
    fn run_sampled(
        client: &GoClient,
        servers: &mut dyn Servers,
        fault: Fault,
    ) -> Result<(Self, f64)> {
        let margins = if fault == Fault::LeaderFreeze { FREEZE_MARGINS } else { MARGINS };
        servers.leader()?;
        let endpoints = servers.endpoints();
        let mut trial = None;
        let samples = client.sample(&endpoints, &mut || {
            trial = Some(Self::run(client, &mut *servers, fault, margins)?);
            Ok(())
        })?;
        let trial = trial.context("the sampling client has not started")?;
        let succeeded = trial.calls.iter().chain(&samples).filter(|call| !call.is_failed);
        let mut ends = Vec::from_iter(succeeded.map(|call| call.began + call.latency));
        ends.sort_unstable();
        let outage = ends
            .windows(2)
            .filter(|gap| gap[0] < trial.fault_time + LAST_WRITE && gap[1] > trial.fault_time)
            .filter_map(|gap| gap[1].duration_since(gap[0]).ok())
            .max()
            .context("no write succeeded both before and after the fault")?;
        Ok((trial, millis(outage)))
    }

    pub(super) fn failed_calls(&self) -> usize {
        self.calls.iter().filter(|call| call.is_failed).count()
    }

    pub(super) fn longest_ms(&self) -> f64 {
        millis(self.calls.iter().map(|call| call.latency).max().unwrap_or_default())
    }

    /// Describes the longest call and the stalls of the machine and of the disk during it, or
    /// returns `None` if no call was slow.
    fn explain_slow_call(&self, stalls: &mut [StallWatch; 2]) -> Option<String> {
        let longest = self.calls.iter().max_by_key(|call| call.latency);
        let call = longest.filter(|call| call.latency > SLOW_CALL)?;
        let instant = |time: SystemTime| Instant::now() - time.elapsed().unwrap_or_default();
        let began = instant(call.began);
        let [machine, disk] =
            stalls.each_mut().map(|watch| millis(watch.longest(began, began + call.latency)));
        let offset = match call.began.duration_since(self.fault_time) {
            Ok(after) => format!("{:.0} ms after", millis(after)),
            Err(before) => format!("{:.0} ms before", millis(before.duration())),
        };
        Some(format!(
            "a call that began {offset} the kill took {:.0} ms; meanwhile the machine stalled for \
             {machine:.0} ms, and a sync for {disk:.0} ms",
            millis(call.latency)
        ))
    }
}

/// Describes the load of a trial.
pub(super) fn load_description() -> String {
    format!(
        "{CALLERS} callers put, pause {PAUSE:?} between calls, and wait up to {DEADLINE:?} for a \
         response"
    )
}

/// Repeats `fault` on one system after another, so that no system competes with another for the cores.
/// etcd gets fewer trials, because each takes seconds.
pub(super) fn measure(plan: &Plan, fault: Fault) -> Result<Vec<Row>> {
    println!("  {}; another client starts a put every {SAMPLE_INTERVAL:?}", load_description());
    let counts = match fault {
        Fault::LeaderKill => [plan.options.kills.into(), plan.options.etcd_kills.into()],
        Fault::LeaderFreeze => [10, 5],
        Fault::GatewayKill => return repeat(plan, &mut Kvstore::start(2)?, fault, [10, 0], false),
    };
    let tuned = plan.etcd_version.iter().map(|_| Ok(Box::new(Etcd::start_tuned()?) as _));
    let mut rows = Vec::new();
    for (number, servers) in plan.all_sides().chain(tuned).enumerate() {
        // The first side has a separate gateway, which hides a failover.
        rows.extend(repeat(plan, servers?.as_mut(), fault, counts, number == 0)?);
    }
    Ok(rows)
}

/// Runs the trials of one system. `counts` has their number for kvstore, and that for etcd.
fn repeat(
    plan: &Plan,
    servers: &mut dyn Servers,
    fault: Fault,
    counts: [usize; 2],
    hides_failovers: bool,
) -> Result<Vec<Row>> {
    let name = servers.name();
    let is_etcd = name.starts_with(Program::Etcd.name());
    let count = plan.size(counts, [2, 1])[usize::from(is_etcd)];
    let mut stalls = [StallWatch::start(), StallWatch::syncing(tempfile::tempfile()?)];
    let (mut trials, mut outages) = (Vec::new(), Vec::new());
    for round in 1..=count {
        let (trial, outage) = Trial::run_sampled(&plan.client, servers, fault)?;
        if fault == Fault::LeaderKill
            && !is_etcd
            && let Some(explanation) = trial.explain_slow_call(&mut stalls)
        {
            println!("  trial {round}, {name}: {explanation}");
        }
        trials.push(trial);
        outages.push(outage);
        if round % TRIALS_PER_LINE == 0 || round == count {
            println!("  {name}: {round} of {count} trials");
        }
    }
    if hides_failovers {
        ensure_no_call_failed(name, &trials)?;
    }
    let outage = distribution(format!("{name}: time without a write"), &outages);
    Ok(summarise(name, &trials).into_iter().chain([outage]).collect())
}

/// Returns the rows for the `trials` of the system `name`.
pub(super) fn summarise(name: &str, trials: &[Trial]) -> [Row; 3] {
    let failed = trials.iter().map(Trial::failed_calls).sum::<usize>() as f64;
    let calls = trials.iter().map(|trial| trial.calls.len()).sum::<usize>();
    let longest: Vec<f64> = trials.iter().map(Trial::longest_ms).collect();
    [
        Row::new(
            format!("{name}: trials"),
            trials.len() as f64,
            0,
            &format!("with {calls} calls in total"),
        ),
        Row::new(format!("{name}: failed calls"), failed / trials.len() as f64, 1, "per trial"),
        distribution(format!("{name}: longest call"), &longest),
    ]
}

/// Returns the row for a time that each trial has measured, in milliseconds.
fn distribution(what: String, times: &[f64]) -> Row {
    let [median, p95, worst] = [0.5, 0.95, 1.0].map(|share| quantile(times, share));
    let rest = format!("ms in the median trial, {p95:.1} ms at p95, {worst:.1} ms in the worst");
    Row::new(what, median, 1, &rest)
}

/// Returns an error if any call failed in the `trials` of the system `name`.
pub(super) fn ensure_no_call_failed(name: &str, trials: &[Trial]) -> Result<()> {
    let failed: usize = trials.iter().map(Trial::failed_calls).sum();
    ensure!(failed == 0, "{failed} calls to {name} failed in {} trials", trials.len());
    Ok(())
}
