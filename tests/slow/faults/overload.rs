//! Checks that a cluster recovers after ten times the usual load.

use std::time::{Duration, Instant};

use anyhow::Result;
use kvstore::client::Client;
use kvstore_testkit::setup::{bootstrapped, eventually};

use crate::load::Load;
use crate::scenario::ScenarioConfig;

/// The number of puts from which the median latency is taken.
const SAMPLE: usize = 31;

fn typical_call(client: &Client) -> Result<Duration> {
    let mut calls = Vec::new();
    for number in 0..SAMPLE {
        let began = Instant::now();
        client.put("sample", number.to_string())?;
        calls.push(began.elapsed());
    }
    calls.sort();
    Ok(calls[SAMPLE / 2])
}

/// After the overload, the median latency must return to within five times its earlier value. Other
/// tests may slow the machine down meanwhile, so the latency of an idle cluster is accepted as the
/// baseline too.
#[test]
fn latency_recovers_after_ten_times_the_load() -> Result<()> {
    ScenarioConfig::new("overload").play(|scenario| {
        let calm = bootstrapped(3)?;
        let client = scenario.cluster.client()?;
        let bystander = calm.client()?;
        let before = typical_call(&client)?;
        scenario.note("ten times the clients, without a rest");
        let mut crowd = Load::beside(&scenario.load);
        crowd.add_clients(60, Duration::ZERO);
        while scenario.goes_on() {
            scenario.load.wait_for(200)?;
        }
        let during = typical_call(&client)?;
        crowd.stop();
        scenario.note("the usual load");
        let after = eventually("calls as fast as before", || {
            let now = typical_call(&bystander).ok()?;
            typical_call(&client).ok().filter(|after| *after <= 5 * before.max(now))
        })?;
        println!(
            "a typical put took {before:.1?} before, {during:.1?} during, {after:.1?} after it"
        );
        scenario.prove();
        Ok(())
    })
}
