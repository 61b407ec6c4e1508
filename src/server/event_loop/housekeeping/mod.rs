//! The work around each turn that needs the operating system or other threads, and that the
//! simulator therefore does not run.

mod journal;
mod listen_name;
mod monitoring;
mod revision_clock;

use std::sync::Arc;
use std::time::SystemTime;

use kvstore_core::time::{Duration, Instant};
use kvstore_net::{PassedConnection, Socket, Stream};
use kvstore_process::memory_limit::MemoryLimit;
use kvstore_protocol::client::{Warning, WarningKind};

pub(in crate::server) use self::journal::JournalUpkeep;
pub(in crate::server) use self::listen_name::ListenName;
pub(in crate::server) use self::monitoring::Monitoring;
use self::revision_clock::lead_over_clock;
pub use self::revision_clock::revision_at;
use super::Server;
use crate::replica::Transport;
use crate::server::conn::Adopted;

/// The minimum interval between measurements of the process's memory.
const MEMORY_PERIOD: Duration = Duration::from_millis(100);
/// How often the node checks that its data directory is still at its path.
const DIRECTORY_PERIOD: Duration = Duration::from_secs(1);
/// How often the node reports its metrics and its health to its handle or its monitor.
const REPORT_PERIOD: Duration = Duration::from_secs(1);

/// The schedule of the periodic work.
pub(in crate::server) struct Housekeeping {
    pub(in crate::server) has_tls: bool,
    /// The limit of the process's memory, or `None` if the node does not measure that memory.
    pub(in crate::server) memory: Option<MemoryLimit>,
    /// When the memory is next measured.
    pub(in crate::server) measure_at: Instant,
    /// When the data directory is next checked.
    pub(in crate::server) check_directory_at: Instant,
    /// The number of writes that had been rejected for lack of space at the previous check.
    pub(in crate::server) rejected_writes: u64,
    /// Whether this process has warned that the revision is ahead of the clock.
    pub(in crate::server) has_warned_of_clock: bool,
    /// When the node next reports to its handle, or `None` if it has none.
    pub(in crate::server) report_at: Option<Instant>,
    pub(in crate::server) journal: JournalUpkeep,
    pub(in crate::server) listen_name: Option<ListenName>,
    pub(in crate::server) monitoring: Option<Monitoring>,
}

impl Housekeeping {
    /// Returns when the next turn must begin, even if the node has nothing to do.
    pub(in crate::server) fn next_wake(&self, now: Instant) -> Option<Instant> {
        // No event announces a reload of the certificates, after which a turn must close the
        // affected connections.
        let recheck_at = self.has_tls.then_some(now + kvstore_tls::RELOAD_PERIOD);
        let metrics_at = self.monitoring.as_ref().map(|monitoring| monitoring.metrics_at);
        let wakes = [
            recheck_at,
            Some(self.check_directory_at),
            self.report_at,
            metrics_at,
            self.journal.save_at,
        ];
        wakes.into_iter().flatten().min()
    }
}

impl Server {
    /// Reports the process's memory and its limit to the node, at most once per [`MEMORY_PERIOD`].
    pub(super) fn measure_memory(&mut self, now: Instant) {
        if let Some(limit) = &self.housekeeping.memory
            && now >= self.housekeeping.measure_at
        {
            self.housekeeping.measure_at = now + MEMORY_PERIOD;
            if let Some(bytes) = kvstore_process::resources::anonymous_bytes() {
                self.node.replica.on_memory_measured(bytes, limit.current_bytes());
            }
        }
    }

    /// Checks the clock, starts a check of the data directory and records the changes of the
    /// warnings, once per [`DIRECTORY_PERIOD`]. They share a period, so that an idle node wakes
    /// only once for all of them.
    pub(super) fn check_health(&mut self, now: Instant, unix_time: Duration) {
        if now < self.housekeeping.check_directory_at {
            return;
        }
        self.housekeeping.check_directory_at = now + DIRECTORY_PERIOD;
        self.check_clock(SystemTime::UNIX_EPOCH + unix_time);
        if let Some(name) = &mut self.housekeeping.listen_name {
            name.check(now, &self.reactor.names);
        }
        let (replica, bus) = (&mut self.node.replica, &self.node.bus);
        replica.check_directory();
        let mut status = replica.reports().status(now);
        status.security = bus.security();
        status.warnings.extend(bus.warnings());
        let has_caught_up = replica.has_caught_up();
        let mut warnings = kvstore_cli::warnings::of(&status);
        // The store can fill and empty between two checks, and a large write can fail before the
        // store counts as full.
        let rejected = bus.clients.counts.rejected_for_space();
        if std::mem::replace(&mut self.housekeeping.rejected_writes, rejected) < rejected
            && warnings.iter().all(|warning| warning.kind != WarningKind::Full)
        {
            let message = "writes were rejected for lack of space".to_owned();
            warnings.push(Warning { kind: WarningKind::Full, member: status.id, message });
        }
        replica.journal().check_warnings(now, warnings, has_caught_up);
    }

    /// Logs a warning, once in each process, if a restore at `time` would lower the revision.
    ///
    /// A restore takes its revision from the clocks, most of which may be ahead. The check belongs to the
    /// running node and not to the restore, so that it also covers a node that restarts, a node
    /// that receives the data from the leader, and a clock that is corrected afterwards.
    fn check_clock(&mut self, time: SystemTime) {
        let revision = self.node.replica.state().revision();
        if !self.housekeeping.has_warned_of_clock
            && let Some(lead) = lead_over_clock(revision, time)
        {
            self.housekeeping.has_warned_of_clock = true;
            log::warn!(
                "revision {revision} is {} minutes ahead of this machine's clock, so another \
                 restore could lower the fencing tokens. Check the clocks of all members, and see \
                 docs/reference/operations.md#restores",
                lead.as_secs().div_ceil(60)
            );
        }
    }

    /// Starts the DNS lookups that the node has asked for.
    pub(super) fn start_look_ups(&mut self, now: Instant) {
        let bus = &mut self.node.bus;
        for address in bus.take_look_ups() {
            // A lookup can outlive the node, and must not keep the waker's file descriptor open.
            let waker = Arc::downgrade(&self.reactor.wake);
            let (name, results) = (address.clone(), self.reactor.looked_up.0.clone());
            let started = self.reactor.names.look_up(&address, move |found| {
                let found = found.as_ref().cloned().map_err(ToString::to_string);
                if let (Ok(()), Some(wake)) = (results.send((name, found)), waker.upgrade()) {
                    wake();
                }
            });
            if let Err(error) = started {
                let error = format!("cannot start a thread for the DNS lookup: {error}");
                bus.on_looked_up(now, &address, &Err(error));
            }
        }
    }

    /// Handles the requests that came through the handle, and reports to it if that is due.
    pub(super) fn serve_handle(&mut self, now: Instant) {
        let Some(handle) = self.node.bus.handle.clone() else { return };
        if let Some(displacement) = self.displacement(now) {
            handle.set_displacement(displacement);
        }
        let Self { reactor, node, housekeeping, .. } = self;
        let requests = handle.take_requests();
        if let Some((member, incarnation)) = requests.renewal {
            node.replica.renew(member, incarnation);
        }
        let registry = reactor.poll.registry();
        // A pipe is adopted only once the node is in a cluster, so that its client simply waits and
        // need not poll for that.
        while node.replica.configuration().is_some()
            && let Some(pipe) = handle.next_connection()
        {
            node.bus.connections.adopt(Adopted::Pipe, |id| {
                Ok(Stream::connected(Box::new(pipe.register(registry, id.token())?)))
            });
        }
        if requests.should_close_pipes {
            let is_pipe = |adopted: &Adopted| matches!(adopted, Adopted::Pipe);
            node.bus.connections.fail_adopted("the proxy now uses another member", is_pipe);
        }
        for (PassedConnection { stream, slot }, is_confined) in requests.passed {
            node.bus.connections.adopt(Adopted::Passed { is_confined, _slot: slot }, |id| {
                stream.map_socket(|socket| {
                    Ok(Box::new(socket.register(registry, id.token())?) as Box<dyn Socket>)
                })
            });
        }
        for observer in requests.observers {
            let raft = node.replica.raft();
            _ = observer.send((node.bus.survey_response(raft), node.bus.linked_addresses(raft)));
        }
        if housekeeping.report_at.is_some_and(|at| at <= now) {
            housekeeping.report_at = Some(now + REPORT_PERIOD);
            handle.publish(node.report(now));
            handle.set_guest(node.bus.links.peers.as_guest());
        }
    }
}
