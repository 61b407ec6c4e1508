//! The work that a node leaves to the real world: DNS lookups and measurements of memory.

use std::sync::Arc;

use kvstore_core::time::{Duration, Instant};
use kvstore_core::worker::Wake;
use kvstore_net::tls::RELOAD_PERIOD;
use kvstore_net::{NodeSocket, Resolver};
use kvstore_storage::Disk;

use super::node::Node;

/// The minimum interval between measurements of the process's memory.
const MEMORY_PERIOD: Duration = Duration::from_millis(100);

/// Starts blocking work on other threads, and passes the results to the node.
pub(super) struct Background {
    /// Wakes the current poll or, if none is blocked, the next one.
    wake: Wake,
    names: Resolver,
    /// With TLS, the time by which the node must have a turn, to close the connections that a reload has affected.
    next_wake: Option<Instant>,
    measure_at: Instant,
}

impl Background {
    pub(super) fn new(wake: Wake, has_tls: bool, now: Instant) -> Self {
        Self { wake, names: Resolver::default(), next_wake: has_tls.then_some(now), measure_at: now }
    }

    /// Returns when [`start_work`](Self::start_work) is due even if nothing else happens.
    pub(super) fn next_wake(&self) -> Option<Instant> {
        self.next_wake
    }

    /// Starts the DNS lookups that the node has asked for.
    pub(super) fn start_work<D: Disk>(&mut self, now: Instant, node: &mut Node<D, NodeSocket>) {
        let bus = node.bus_mut();
        for address in bus.take_look_ups() {
            let wake = Arc::clone(&self.wake);
            if let Err(error) = self.names.look_up(address.clone(), move || wake()) {
                let error = format!("cannot start a thread for the DNS lookup: {error}");
                bus.on_looked_up(now, &address, &Err(error));
            }
        }
        if let Some(next_wake) = &mut self.next_wake {
            *next_wake = now + RELOAD_PERIOD;
        }
    }

    /// Passes the results of the finished work to the node.
    pub(super) fn finish_work<D: Disk>(&mut self, now: Instant, node: &mut Node<D, NodeSocket>) {
        let bus = node.bus_mut();
        for (address, found) in self.names.take_found() {
            bus.on_looked_up(now, &address, &found);
        }
    }

    /// Reports the process's memory to the node, at most once per [`MEMORY_PERIOD`].
    pub(super) fn measure_memory<D: Disk>(&mut self, now: Instant, node: &mut Node<D, NodeSocket>) {
        if now >= self.measure_at {
            self.measure_at = now + MEMORY_PERIOD;
            kvstore_support::process::anonymous_bytes()
                .into_iter()
                .for_each(|bytes| node.on_memory_measured(bytes));
        }
    }
}
