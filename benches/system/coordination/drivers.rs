//! Runs many clients, or many calls of one client, on one thread.

use std::io::ErrorKind;
use std::sync::Arc;

use anyhow::Result;
use kvstore::client::nonblocking::{CallId, Completion, Driver, Registration, TOKENS_PER_DRIVER};
use kvstore::client::{Dispatcher, Error};
use kvstore_core::time::{Clock, Instant};
use mio::{Events, Poll, Registry, Token};

/// Client drivers that share one poll. They are numbered from 0.
pub(super) struct Drivers {
    poll: Poll,
    registry: Arc<Registry>,
    events: Events,
    clock: Clock,
    /// Each driver, with the time at which its next turn is due.
    drivers: Vec<(Driver, Instant)>,
}

impl Drivers {
    pub(super) fn new() -> Result<Self> {
        let poll = Poll::new()?;
        let registry = Arc::new(poll.registry().try_clone()?);
        Ok(Self {
            poll,
            registry,
            events: Events::with_capacity(1024),
            clock: Clock::start(),
            drivers: Vec::new(),
        })
    }

    /// Adds a client with these local ports as its endpoints, and returns its number.
    pub(super) fn add(&mut self, ports: &[u16]) -> usize {
        let endpoints: Vec<String> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let client = self.drivers.len();
        let registration =
            Registration { registry: self.registry.clone(), first_token: Token(client * TOKENS_PER_DRIVER) };
        let driver = Driver::new(Dispatcher::new(&endpoints, rand::random()), None, registration);
        self.drivers.push((driver, Instant::MAX));
        client
    }

    pub(super) fn now(&self) -> Instant {
        self.clock.now()
    }

    /// Returns the dispatcher of `client`, and makes its next turn due.
    pub(super) fn dispatcher(&mut self, client: usize) -> &mut Dispatcher {
        let (driver, due) = &mut self.drivers[client];
        *due = Instant::ZERO;
        driver.dispatcher_mut()
    }

    /// Returns the next call of `client` that has finished.
    pub(super) fn next_finished(&mut self, client: usize) -> Option<(CallId, Result<Completion, Error>)> {
        self.drivers[client].0.next_finished()
    }

    /// Takes all changes that the watches of `client` have received, and returns the number of events.
    pub(super) fn take_events(&mut self, client: usize) -> Result<u64> {
        let (driver, due) = &mut self.drivers[client];
        let (dispatcher, mut events) = (driver.dispatcher_mut(), 0);
        while let Some(watch) = dispatcher.next_updated_watch() {
            while let Some(changes) = dispatcher.take_changes(watch)? {
                events += changes.events.len() as u64;
            }
        }
        if dispatcher.has_watch_requests() {
            *due = Instant::ZERO;
        }
        Ok(events)
    }

    /// Waits until a client has work or `until` has passed. Runs a turn of each client that has work, and
    /// returns their numbers.
    pub(super) fn turn(&mut self, until: Instant) -> Result<Vec<usize>> {
        let until = self.drivers.iter().map(|(_, due)| *due).fold(until, Instant::min);
        match self.poll.poll(&mut self.events, Some(until.since(self.clock.now()))) {
            Err(error) if error.kind() == ErrorKind::Interrupted => self.events.clear(),
            result => result?,
        }
        for event in &self.events {
            let (driver, due) = &mut self.drivers[event.token().0 / TOKENS_PER_DRIVER];
            driver.on_event(event);
            *due = Instant::ZERO;
        }
        let (now, mut turned) = (self.clock.now(), Vec::new());
        for (client, (driver, due)) in self.drivers.iter_mut().enumerate() {
            if *due <= now {
                *due = driver.turn(now);
                turned.push(client);
            }
        }
        Ok(turned)
    }
}
