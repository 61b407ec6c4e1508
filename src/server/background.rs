//! The work that a node leaves to the real world: DNS lookups, certificate reloads and measurements of memory.

use std::io;
use std::sync::Arc;

use kvstore_core::time::{Duration, Instant};
use kvstore_core::worker::Wake;
use kvstore_net::tls::CredentialFiles;
use kvstore_net::{NodeSocket, Resolver};
use kvstore_storage::Disk;
use kvstore_support::Renewal;

use super::node::Node;

/// The minimum interval between measurements of the process's memory.
const MEMORY_PERIOD: Duration = Duration::from_millis(100);

/// Starts blocking work on other threads, and passes the results to the node.
pub(super) struct Background {
    /// Wakes the current poll or, if none is blocked, the next one.
    wake: Wake,
    names: Resolver,
    /// Reloads the credential files. `None` without TLS.
    renewal: Option<Renewal>,
    next_wake: Option<Instant>,
    measure_at: Instant,
}

impl Background {
    pub(super) fn start(wake: Wake, files: Option<CredentialFiles>, now: Instant) -> io::Result<Self> {
        let renewal = files.map(|files| Renewal::start(files, &wake, now)).transpose()?;
        Ok(Self { wake, names: Resolver::default(), renewal, next_wake: Some(now), measure_at: now })
    }

    /// Returns when [`start_work`](Self::start_work) is due even if nothing else happens.
    pub(super) fn next_wake(&self) -> Option<Instant> {
        self.next_wake
    }

    /// Starts the DNS lookups that the node has asked for, and the certificate reload if it is due.
    pub(super) fn start_work<D: Disk>(&mut self, now: Instant, node: &mut Node<D, NodeSocket>) {
        let bus = node.bus_mut();
        for address in bus.take_look_ups() {
            let wake = Arc::clone(&self.wake);
            if let Err(error) = self.names.look_up(address.clone(), move || wake()) {
                let error = format!("cannot start a thread for the DNS lookup: {error}");
                bus.on_looked_up(now, &address, &Err(error));
            }
        }
        // This needs no timer, because heartbeats or dials cause turns whenever there are other members.
        bus.advance_peer_tls();
        let renewal = self.renewal.as_mut().zip(bus.credential());
        self.next_wake = renewal.map(|(renewal, credential)| renewal.on_time(now, credential));
    }

    /// Passes the results of the finished work to the node.
    pub(super) fn finish_work<D: Disk>(&mut self, now: Instant, node: &mut Node<D, NodeSocket>) {
        let bus = node.bus_mut();
        for (address, found) in self.names.take_found() {
            bus.on_looked_up(now, &address, &found);
        }
        if let Some(renewal) = &mut self.renewal {
            if let Some(credential) = renewal.take_changed(now) {
                bus.renew(credential);
            }
            bus.set_renewal_error(renewal.last_error());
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
