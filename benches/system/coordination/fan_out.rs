//! Delivers the puts of one key to many watchers, on kvstore and on etcd.
//!
//! Each watcher has its own connection, and the watchers are spread over the three nodes. One thread reads all
//! of them, while another sends one put at a time to the leader. The time runs until every watcher has
//! received every event.

use std::thread;
use std::time::Instant;

use anyhow::{Result, ensure};
use kvstore::client::{KeyRange, WatchOptions};
use kvstore::local_cluster::TIMEOUT;
use rustix::buffer::spare_capacity;
use rustix::event::{Timespec, epoll};
use testkit::setup::raise_descriptor_limit;

use super::deployment::Deployment;
use super::drivers::Drivers;
use super::{Plan, VALUE, against_etcd};
use crate::compare::etcd::Etcd;
use crate::compare::etcd_client::EtcdClient;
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
    against_etcd(plan, "events/s", 3.0, || on_kvstore(size), || on_etcd(size))
}

fn on_kvstore(size: Size) -> Result<f64> {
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
    let put = || Ok(writer.put(KEY, VALUE).map(drop)?);
    events_per_second(size, put, |received| {
        for client in drivers.turn(drivers.now() + TIMEOUT)? {
            received[client] += drivers.take_events(client)?;
        }
        Ok(())
    })
}

fn on_etcd(size: Size) -> Result<f64> {
    let etcd = Etcd::start()?;
    let mut writer = EtcdClient::connect(etcd.ports()[0])?;
    writer.put("connected", VALUE)?;
    // The poll is level-triggered, which mio's is not, so that one read per event is enough and never blocks.
    let (poll, mut watchers) = (epoll::create(epoll::CreateFlags::CLOEXEC)?, Vec::new());
    for (number, port) in (0..).zip(etcd.ports().into_iter().cycle().take(size.watchers)) {
        let mut watcher = EtcdClient::connect(port)?;
        watcher.watch(KEY.as_bytes(), 0)?;
        epoll::add(&poll, &watcher, epoll::EventData::new_u64(number), epoll::EventFlags::IN)?;
        watchers.push(watcher);
    }
    let (mut ready, timeout) = (Vec::with_capacity(size.watchers), Timespec::try_from(TIMEOUT)?);
    let put = || writer.put(KEY, VALUE);
    events_per_second(size, put, |received| {
        epoll::wait(&poll, spare_capacity(&mut ready), Some(&timeout))?;
        for event in ready.drain(..) {
            let number = usize::try_from({ event.data }.u64())?;
            received[number] += watchers[number].take_events()?;
        }
        Ok(())
    })
}

/// Runs the puts on another thread, and calls `receive` until all events have arrived. `receive` waits for
/// input, and adds the new events of each watcher to its count.
fn events_per_second(
    size: Size,
    mut put: impl FnMut() -> Result<()> + Send,
    mut receive: impl FnMut(&mut [u64]) -> Result<()>,
) -> Result<f64> {
    let (mut received, began) = (vec![0; size.watchers], Instant::now());
    let elapsed = thread::scope(|scope| {
        let writer = scope.spawn(move || (0..size.puts).try_for_each(|_| put()));
        while received.iter().any(|events| *events < size.puts) && began.elapsed() < TIMEOUT {
            receive(&mut received)?;
        }
        let elapsed = began.elapsed();
        writer.join().expect("the writer does not panic").map(|()| elapsed)
    })?;
    let wrong = received.iter().filter(|events| **events != size.puts).count();
    ensure!(wrong == 0, "{wrong} watchers did not receive exactly {} events within {TIMEOUT:?}", size.puts);
    Ok(received.iter().sum::<u64>() as f64 / elapsed.as_secs_f64())
}
