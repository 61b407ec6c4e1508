//! Checks how much memory and CPU time idle nodes use.

use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Result, ensure};
use kvstore_local_cluster::Cluster;
use kvstore_testkit::setup::running;

use crate::hostile::{processor_time, resident_bytes};

/// The most resident memory that an almost empty node may use.
const RESIDENT_BYTES: u64 = 32 << 20;
/// The period over which the nodes are observed.
const PERIOD: Duration = Duration::from_secs(4);
/// How often per second an idle node may wake up. Heartbeats wake the leader about 100 times.
/// Unlike the CPU time of each wake-up, this number does not rise on a slow or busy machine.
const WAKE_UPS: f64 = 150.0;
/// The share of one core that shows a node that spins, and therefore never needs to wake up. To see
/// the share of a release build, run `cargo test --release --test cluster idle -- --nocapture`.
const SPINNING_SHARE: f64 = 0.2;

/// Returns how often the threads of `node` have gone to sleep.
fn sleeps(cluster: &Cluster, node: usize) -> Result<u64> {
    let mut count = 0;
    for thread in fs::read_dir(format!("/proc/{}/task", cluster.pid(node)?.as_raw_nonzero()))? {
        // The thread may have exited since it was listed.
        let status = fs::read_to_string(thread?.path().join("status")).unwrap_or_default();
        let field = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
        count += field.map_or(Ok(0), |number| number.trim().parse::<u64>())?;
    }
    Ok(count)
}

#[test]
fn idle_node_uses_little_memory_and_cpu() -> Result<()> {
    let (cluster, _) = running(3)?;
    cluster.client()?.put("k", "v")?;
    let measure = |node| anyhow::Ok((processor_time(&cluster, node)?, sleeps(&cluster, node)?));
    let began = Instant::now();
    let before = (0..3).map(measure).collect::<Result<Vec<_>>>()?;
    thread::sleep(PERIOD);
    for (node, (time_before, sleeps_before)) in before.into_iter().enumerate() {
        let (time, sleeps) = measure(node)?;
        let seconds = began.elapsed().as_secs_f64();
        let share = (time - time_before).as_secs_f64() / seconds;
        let wake_ups = sleeps.saturating_sub(sleeps_before) as f64 / seconds;
        let resident = resident_bytes(&cluster, node)?;
        let summary = format!(
            "node {}: {:.2} % of a core, {wake_ups:.0} wake-ups per second, {} KiB resident",
            node + 1,
            share * 100.0,
            resident >> 10
        );
        println!("{summary}");
        ensure!(share < SPINNING_SHARE && wake_ups <= WAKE_UPS, "{summary}");
        ensure!(resident <= RESIDENT_BYTES, "{summary}");
    }
    Ok(())
}
