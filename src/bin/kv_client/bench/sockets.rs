//! All connections of the load, and the poll that waits for them.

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

/// The token of the timer. No connection is ever named so: slots are counted from 0.
const TIMER: Token = Token(usize::MAX);
const READ_BYTES: usize = 256 << 10;
const EVENTS: usize = 1024;
/// The poll waits for whole milliseconds.
const POLL_GRAIN: Duration = Duration::from_millis(1);

/// Connections by slot, and what they share.
pub(super) struct ConnectionPool {
    pub(super) slots: Slab<BenchConnection>,
    /// Those to which something was queued in this turn.
    pub(super) unsent: Vec<usize>,
    /// How many wait for their welcome.
    pub(super) unwelcome: usize,
    /// Room to read into.
    pub(super) buffer: Vec<u8>,
    pub(super) arrivals: Vec<ServerFrame>,
    /// Where each `HOST:PORT` with a name was found last, or why nowhere.
    addresses: HashMap<String, Result<Vec<SocketAddr>, String>>,
    /// Looks them up beside the load, again if nobody answers there.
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

    /// Looks up the names among these, and waits for them as long as answers come within a second: each client shall
    /// begin at the node that is meant for it.
    pub(super) fn look_up(&mut self, endpoints: &[String]) {
        let (found, responses) = mpsc::channel();
        let names = endpoints.iter().filter(|endpoint| endpoint.parse::<SocketAddr>().is_err());
        let asked = names.filter(|name| {
            let found = found.clone();
            self.names.look_up((*name).clone(), move || _ = found.send(())).is_ok()
        });
        (0..asked.count()).all(|_| responses.recv_timeout(Duration::from_secs(1)).is_ok());
    }

    /// Begins to dial a `HOST:PORT`; another address of the host's with every try. It fails while a name is looked up.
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
            None => "the name is being looked up".to_owned(),
        };
        _ = self.names.look_up(address.to_owned(), || {}); // the next dial takes what was found
        Err(io::Error::other(why))
    }

    /// Forgets a connection, and so closes it.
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

/// The poll, and a timer that is finer than its milliseconds.
pub(super) struct SocketPoll {
    poll: Poll,
    events: Events,
    timer: OwnedFd,
    /// The slots of the sockets of which the last wait had news.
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

    /// Waits for news of a socket, for `timeout` to the millisecond, or for `exactly` to the
    /// microsecond, whichever is over first.
    pub(super) fn wait(
        &mut self,
        timeout: Duration,
        exactly: Option<Duration>,
        connections: &mut Slab<BenchConnection>,
    ) -> io::Result<()> {
        let mut timeout = timeout;
        match exactly {
            Some(Duration::ZERO) => timeout = Duration::ZERO,
            // The poll rounds up: a patience that ends a little earlier would end later.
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

    /// Edge-triggered, so nobody needs to read it: setting it anew takes back an expiry.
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
