//! The loads, sent by the minimal gRPC client of the `compare` bench. Each caller has its own connection, and
//! the connections are spread over the endpoints.

use std::sync::OnceLock;
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use kvstore::local_cluster::TIMEOUT;

use super::client::{CALLERS, Call, Client, DEADLINE, Meanwhile, Operation, PAUSE};
use crate::compare::driver::{self, Measured};
use crate::compare::etcd_client::EtcdClient;
use crate::compare::etcd_load::{Unary, Updates};
use crate::compare::work::{Op, VALUE_BYTES, Work};

const VALUE: &[u8] = &[b'v'; VALUE_BYTES];
/// The number of connections that share the watches. Each watch has its own stream.
const WATCH_CONNECTIONS: usize = 20;

pub(super) struct LightClient;

impl Client for LightClient {
    fn name(&self) -> &'static str {
        "light client"
    }

    fn target_ratio(&self, _: Operation) -> f64 {
        3.0
    }

    fn saturate(
        &self,
        ports: &[u16],
        operation: Operation,
        callers: usize,
        time: Duration,
    ) -> Result<Measured> {
        let work = |op| Work { op, clients: callers, pipeline: 1 };
        let updates = || Updates::new(format!("update/{:016x}", rand::random::<u64>()));
        match operation {
            Operation::Put => driver::run(ports, work(Op::Put), time, Unary::default),
            Operation::Get => driver::run(ports, work(Op::Get), time, Unary::default),
            Operation::Txn => driver::run(ports, work(Op::Put), time, updates),
        }
    }

    fn trace(&self, ports: &[u16], meanwhile: Meanwhile<'_>) -> Result<Vec<Call>> {
        let callers = (0..CALLERS).map(|number| Caller::connect(ports, number));
        let (callers, stopped) = (callers.collect::<Result<Vec<_>>>()?, &OnceLock::new());
        thread::scope(|scope| {
            let threads: Vec<_> =
                callers.into_iter().map(|caller| scope.spawn(move || caller.run(stopped))).collect();
            let result = meanwhile();
            stopped.get_or_init(Instant::now);
            let mut calls = Vec::new();
            for thread in threads {
                calls.extend(thread.join().expect("a caller does not panic")?);
            }
            result.map(|()| calls)
        })
    }

    fn watch(&self, ports: &[u16], count: usize, meanwhile: Meanwhile<'_>) -> Result<()> {
        let key = |number: usize| format!("watch/{number:010}");
        let watchers = ports.iter().cycle().take(WATCH_CONNECTIONS).map(|port| EtcdClient::connect(*port));
        let mut watchers = watchers.collect::<Result<Vec<_>>>()?;
        for number in 0..count {
            watchers[number % WATCH_CONNECTIONS].watch(key(number).as_bytes(), 0)?;
        }
        meanwhile()?;
        let mut writer = EtcdClient::connect(ports[0])?;
        for (number, watcher) in watchers.iter_mut().enumerate().take(count) {
            writer.put(&key(number), VALUE)?;
            while watcher.take_events().context("a watch did not deliver a put")? == 0 {}
        }
        Ok(())
    }
}

/// A caller that moves to the next endpoint after a failed call. Unlike the Go client, it notices a broken
/// connection only by using it, so each caller of a killed endpoint has one failed call.
struct Caller<'a> {
    ports: &'a [u16],
    /// The index of the current endpoint.
    place: usize,
    key: String,
    connection: EtcdClient,
}

impl<'a> Caller<'a> {
    /// Connects, and makes one call so that the handshake is not measured.
    fn connect(ports: &'a [u16], number: usize) -> Result<Self> {
        let (place, key) = (number % ports.len(), format!("bench/{number:010}"));
        let mut connection = EtcdClient::connect(ports[place])?;
        connection.put(&key, VALUE)?;
        Ok(Self { ports, place, key, connection: connection.with_timeout(DEADLINE)? })
    }

    /// Sends puts until one succeeds that began after `stopped` was set.
    fn run(mut self, stopped: &OnceLock<Instant>) -> Result<Vec<Call>> {
        let mut calls = Vec::new();
        loop {
            let (stopped, began, timer) = (stopped.get(), SystemTime::now(), Instant::now());
            let is_failed = self.connection.put(&self.key, VALUE).is_err();
            calls.push(Call { began, latency: timer.elapsed(), is_failed });
            match stopped {
                Some(_) if !is_failed => return Ok(calls),
                Some(stopped) => ensure!(stopped.elapsed() < TIMEOUT, "calls still fail after {TIMEOUT:?}"),
                None => {}
            }
            if is_failed {
                self.reconnect()?;
            }
            thread::sleep(PAUSE);
        }
    }

    fn reconnect(&mut self) -> Result<()> {
        let connection = self.ports.iter().find_map(|_| {
            self.place = (self.place + 1) % self.ports.len();
            EtcdClient::connect(self.ports[self.place]).ok()
        });
        self.connection = connection.context("no endpoint accepts a connection")?.with_timeout(DEADLINE)?;
        Ok(())
    }
}
