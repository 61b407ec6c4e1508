//! The benchmark's connection pool, and the poll that waits on its sockets.

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::sync::mpsc;

use kvstore::client::connection::ServerFrame;
use kvstore::net::{Resolver, readiness};
use kvstore::time::{Duration, Instant};
use kvstore::tls::Credential;
use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Registry, Token};
use rustix::fd::OwnedFd;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};
use slab::Slab;

use super::connection::BenchConnection;

/// The timer's poll token. It cannot collide with a connection's token, which is a slot index counted from 0.
const TIMER: Token = Token(usize::MAX);
const READ_BYTES: usize = 256 << 10;
const EVENTS: usize = 1024;
/// The resolution of the poll's timeout.
const POLL_GRAIN: Duration = Duration::from_millis(1);

/// All connections, indexed by slot, and the buffers and name lookups that they share.
pub(super) struct ConnectionPool {
    pub(super) slots: Slab<BenchConnection>,
    /// The slots of the connections that got new output in this iteration of the event loop and need a flush.
    pub(super) unsent: Vec<usize>,
    /// The number of connections that are still waiting for their server hello.
    pub(super) unwelcome: usize,
    /// The read buffer that all connections share.
    pub(super) buffer: Vec<u8>,
    pub(super) arrivals: Vec<ServerFrame>,
    /// The latest addresses that each host name resolved to, or the lookup error.
    addresses: HashMap<String, Result<Vec<SocketAddr>, String>>,
    /// Resolves host names in the background. A name is resolved again after a failed dial.
    names: Resolver,
    dials: usize,
    tls: Option<Credential>,
}

impl ConnectionPool {
    pub(super) fn new(tls: Option<Credential>) -> Self {
        Self {
            slots: Slab::new(),
            unsent: Vec::new(),
            unwelcome: 0,
            buffer: vec![0; READ_BYTES],
            arrivals: Vec::new(),
            addresses: HashMap::new(),
            names: Resolver::default(),
            dials: 0,
            tls,
        }
    }

    /// Resolves the host names in `endpoints` in advance, waiting up to one second for each, so that every
    /// client can start at its intended node.
    pub(super) fn look_up(&mut self, endpoints: &[String]) {
        let (found, responses) = mpsc::channel();
        let names = endpoints.iter().filter(|endpoint| endpoint.parse::<SocketAddr>().is_err());
        let asked = names.filter(|name| {
            let found = found.clone();
            self.names.look_up((*name).clone(), move || _ = found.send(())).is_ok()
        });
        (0..asked.count()).all(|_| responses.recv_timeout(Duration::from_secs(1)).is_ok());
    }

    /// Starts dialling a `HOST:PORT`, and returns the connection's slot. Successive dials rotate through the
    /// host's addresses. Fails while the name is still being resolved.
    pub(super) fn dial(
        &mut self,
        registry: &Registry,
        address: &str,
        client: usize,
        now: Instant,
    ) -> io::Result<usize> {
        let target = address.parse().or_else(|_| self.find(address))?;
        let entry = self.slots.vacant_entry();
        let slot = entry.key();
        let tls = self.tls.as_ref();
        entry.insert(BenchConnection::dial(registry, Token(slot), address, target, tls, client, now)?);
        self.unwelcome += 1;
        Ok(slot)
    }

    fn find(&mut self, address: &str) -> io::Result<SocketAddr> {
        for (name, found) in self.names.take_found() {
            if found.is_ok() || !matches!(self.addresses.get(&name), Some(Ok(_))) {
                self.addresses.insert(name, found);
            }
        }
        self.dials += 1;
        let why = match self.addresses.get(address) {
            Some(Ok(known)) => return Ok(known[self.dials % known.len()]),
            Some(Err(why)) => format!("the name cannot be resolved: {why}"),
            None => "the name is still being resolved".to_owned(),
        };
        _ = self.names.look_up(address.to_owned(), || {}); // The next dial uses this lookup's result.
        Err(io::Error::other(why))
    }

    /// Removes a connection from the pool. Dropping the returned value closes it.
    pub(super) fn remove(&mut self, slot: usize) -> BenchConnection {
        let connection = self.slots.remove(slot);
        self.unsent.retain(|unsent| *unsent != slot);
        if connection.server_hello.is_none() {
            self.unwelcome -= 1;
            if connection.address.parse::<SocketAddr>().is_err() {
                _ = self.names.look_up(connection.address.clone(), || {});
            }
        }
        connection
    }
}

/// A poll with an additional timer, because the poll's timeout has only millisecond resolution.
pub(super) struct SocketPoll {
    poll: Poll,
    events: Events,
    timer: OwnedFd,
    /// The slots of the connections that had events in the last wait.
    pub(super) ready: Vec<usize>,
}

impl SocketPoll {
    pub(super) fn new() -> io::Result<Self> {
        let poll = Poll::new()?;
        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        let timer = timerfd_create(TimerfdClockId::Monotonic, flags)?;
        poll.registry().register(&mut SourceFd(&timer.as_raw_fd()), TIMER, Interest::READABLE)?;
        Ok(Self { poll, events: Events::with_capacity(EVENTS), timer, ready: Vec::new() })
    }

    pub(super) fn registry(&self) -> &Registry {
        self.poll.registry()
    }

    /// Waits until a socket has an event, or until the earlier of `timeout` and `exactly` has elapsed.
    /// `timeout` has millisecond resolution, while `exactly` uses a timer with microsecond resolution.
    pub(super) fn wait(
        &mut self,
        timeout: Duration,
        exactly: Option<Duration>,
        connections: &mut Slab<BenchConnection>,
    ) -> io::Result<()> {
        let mut timeout = timeout;
        match exactly {
            Some(Duration::ZERO) => timeout = Duration::ZERO,
            // The poll rounds its timeout up to whole milliseconds, so the precise timer is needed even if
            // `timeout` is slightly shorter than `exactly`.
            Some(exactly) if exactly < timeout + POLL_GRAIN => self.set_timer(exactly)?,
            _ => {}
        }
        match self.poll.poll(&mut self.events, Some(timeout)) {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::Interrupted => return Ok(()),
            Err(error) => return Err(error),
        }
        for event in &self.events {
            let slot = event.token().0;
            if let Some(connection) = connections.get_mut(slot) {
                connection.line.stream.on_event(readiness(event));
                self.ready.push(slot);
            }
        }
        Ok(())
    }

    /// Arms the timer. It never has to be read, because the poll is edge-triggered and re-arming clears an
    /// earlier expiry.
    fn set_timer(&self, after: Duration) -> io::Result<()> {
        let tv_sec = i64::try_from(after.as_secs()).unwrap_or(i64::MAX);
        let once = Itimerspec {
            it_interval: Timespec { tv_sec: 0, tv_nsec: 0 },
            it_value: Timespec { tv_sec, tv_nsec: i64::from(after.subsec_nanos()) },
        };
        timerfd_settime(&self.timer, TimerfdTimerFlags::empty(), &once)?;
        Ok(())
    }
}
