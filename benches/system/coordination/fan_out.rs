//! Delivers the puts of one key to many watchers.
//!
//! Each watcher has its own connection, and the watchers are spread over the three nodes. One thread reads all
//! of them, while another sends one put at a time to the leader. The time runs until every watcher has
//! received every event.

use std::thread;
use std::time::Instant;

use anyhow::{Result, ensure};
use kvstore::client::{KeyRange, WatchOptions};
use kvstore_support::local_cluster::TIMEOUT;
use testkit::setup::raise_descriptor_limit;

use super::drivers::Drivers;
use super::{Plan, VALUE, mean_rate};
use crate::deployment::Deployment;
use crate::table::Row;

const KEY: &str = "key";

#[derive(Clone, Copy)]
struct Size {
    watchers: usize,
    puts: u64,
}

pub(super) fn measure(plan: &Plan) -> Result<Vec<Row>> {
    raise_descriptor_limit()?;
    let size = plan.size(Size { watchers: 1_000, puts: 400 }, Size { watchers: 30, puts: 20 });
    println!("  {} watchers, {} puts", size.watchers, size.puts);
    Ok(vec![Row::new("events of all watchers", mean_rate(plan, || events_per_second(size))?, 0, "events/s")])
}

fn events_per_second(size: Size) -> Result<f64> {
    let (deployment, mut drivers) = (Deployment::start()?, Drivers::new()?);
    let writer = deployment.cluster.client()?;
    writer.put("connected", VALUE)?;
    for node in (0..3).cycle().take(size.watchers) {
        let (client, deadline) = (drivers.add(&deployment.ports_from(node)), drivers.now() + TIMEOUT);
        let watch = drivers.dispatcher(client).watch(KeyRange::key(KEY), WatchOptions::default(), None);
        while !drivers.dispatcher(client).watch_status(watch).is_created {
            ensure!(drivers.now() < deadline, "no node created a watch within {TIMEOUT:?}");
            drivers.turn(deadline)?;
        }
    }
    let (mut received, began) = (vec![0; size.watchers], Instant::now());
    let elapsed = thread::scope(|scope| {
        let writer = scope.spawn(move || (0..size.puts).try_for_each(|_| writer.put(KEY, VALUE).map(drop)));
        while received.iter().any(|events| *events < size.puts) && began.elapsed() < TIMEOUT {
            for client in drivers.turn(drivers.now() + TIMEOUT)? {
                received[client] += drivers.take_events(client)?;
            }
        }
        let elapsed = began.elapsed();
        writer.join().expect("the writer does not panic")?;
        anyhow::Ok(elapsed)
    })?;
    let wrong = received.iter().filter(|events| **events != size.puts).count();
    ensure!(wrong == 0, "{wrong} watchers did not receive exactly {} events within {TIMEOUT:?}", size.puts);
    Ok(received.iter().sum::<u64>() as f64 / elapsed.as_secs_f64())
}
