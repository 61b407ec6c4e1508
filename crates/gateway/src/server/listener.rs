//! The listening sockets: `--listen` for callers, and `--http` for probes.

use std::io;
use std::net::SocketAddr;

use anyhow::Context;
use kvstore_core::time::{Duration, Instant};
use kvstore_net::{self as net, ConnectionId, ListenerKind, Port, Socket, TcpDriver, TcpSocket};
use mio::Registry;

use super::limits::MAX_PROBE_CONNECTIONS;
use crate::moving::standby;

/// The most connections of callers that are accepted in one turn.
const ACCEPTS_PER_TURN: usize = 64;
/// The same for `--http`. During a flood, a connection therefore has eight turns before newer ones evict it.
const PROBE_ACCEPTS_PER_TURN: usize = MAX_PROBE_CONNECTIONS / 8;
/// The pause after the process has run out of file descriptors or memory for a new connection, and between
/// attempts to listen on `--http`.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// Accepts connections on both addresses, and gives each an id that is never reused.
pub(super) struct Listener {
    driver: TcpDriver,
    /// The time at which to accept callers' connections even without an event.
    main_due: Instant,
    /// The same for `--http`.
    http_due: Instant,
    /// The address of `--http` while another process has it.
    busy_http: Option<SocketAddr>,
    next_id: u64,
}

impl Listener {
    /// Listens on both addresses. With `waits`, an address that is in use is tried until it is free. Callers do not
    /// wait for `http`, which an etcd that was restarted on private ports may keep.
    pub(super) fn open(
        registry: Registry,
        main: SocketAddr,
        http: Option<SocketAddr>,
        waits: bool,
    ) -> anyhow::Result<Self> {
        let take = if waits { standby::take_when_free } else { Port::take };
        let port = take(main).with_context(|| format!("cannot listen on {main}"))?;
        let mut driver = TcpDriver::listen(registry, port)?;
        let (mut busy_http, mut http_due) = (None, Instant::MAX);
        if let Some(http) = http {
            match Port::take(http) {
                Err(error) if waits => {
                    log::warn!("--http: cannot listen on {http} yet: {error}");
                    (busy_http, http_due) = (Some(http), Instant::ZERO);
                }
                port => driver
                    .listen_for_http(port.with_context(|| format!("--http: cannot listen on {http}"))?)?,
            }
        }
        Ok(Self { driver, main_due: Instant::MAX, http_due, busy_http, next_id: 0 })
    }

    /// Records that connections are waiting on the listener `kind`, so that the next turn accepts them.
    pub(super) fn on_event(&mut self, kind: ListenerKind) {
        match kind {
            ListenerKind::Main => self.main_due = Instant::ZERO,
            ListenerKind::Http => self.http_due = Instant::ZERO,
        }
    }

    /// Accepts one turn's share of the waiting connections, and passes each to `add` with its id.
    pub(super) fn accept(&mut self, now: Instant, kind: ListenerKind, mut add: impl FnMut(u64, TcpSocket)) {
        if let Some(http) = self.busy_http.filter(|_| now >= self.http_due) {
            match Port::take(http).and_then(|port| self.driver.listen_for_http(port)) {
                Ok(()) => self.busy_http = None,
                Err(_) => self.http_due = now + ACCEPT_RETRY,
            }
        }
        let (due, limit) = match kind {
            ListenerKind::Main => (&mut self.main_due, ACCEPTS_PER_TURN),
            ListenerKind::Http => (&mut self.http_due, PROBE_ACCEPTS_PER_TURN),
        };
        for _ in 0..limit {
            if now < *due {
                return;
            }
            let id = self.next_id;
            self.next_id += 1;
            match TcpSocket::accept(&mut self.driver, kind, ConnectionId::from_u64(id)) {
                Ok(socket) => add(id, socket),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => *due = Instant::MAX,
                Err(error) if net::is_exhausted(&error) => *due = now + ACCEPT_RETRY,
                Err(error) => log::debug!("cannot accept a connection: {error}"),
            }
        }
    }

    /// Returns the time at which [`accept`](Self::accept) is due even without an event.
    pub(super) fn next_turn(&self) -> Instant {
        self.main_due.min(self.http_due)
    }
}
