//! Checks how much memory and CPU time idle nodes use.

use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use testkit::setup::running;

use crate::hostile::{processor_time, resident_bytes};

/// The most resident memory that an almost empty node may use.
const RESIDENT_BYTES: u64 = 32 << 20;
/// The period over which CPU time is measured.
const PERIOD: Duration = Duration::from_secs(4);
/// The share of one core that an idle node may use in a test build. To see the value for a release
/// build, run `cargo test --release --test cluster idle -- --nocapture`.
const SHARE: f64 = 0.03;

#[test]
fn idle_node_uses_little_memory_and_cpu() -> Result<()> {
    let (cluster, _) = running(3)?;
    cluster.client()?.put("k", "v")?;
    let times = || (0..3).map(|node| processor_time(&cluster, node)).collect::<Result<Vec<_>>>();
    let before = times()?;
    thread::sleep(PERIOD);
    for (node, (before, after)) in before.into_iter().zip(times()?).enumerate() {
        let share = (after - before).as_secs_f64() / PERIOD.as_secs_f64();
        let resident = resident_bytes(&cluster, node)?;
        println!(
            "node {}: {:.2} % of a core, {} KiB resident",
            node + 1,
            share * 100.0,
            resident >> 10
        );
        ensure!(share <= SHARE, "node {} takes {:.2} % of a core", node + 1, share * 100.0);
        ensure!(resident <= RESIDENT_BYTES, "node {} holds {resident} bytes", node + 1);
    }
    Ok(())
}
