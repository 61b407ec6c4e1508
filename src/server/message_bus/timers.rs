//! Fires the timers of connections, dials and waiting clients.

use kvstore_core::time::Instant;
use kvstore_net::ConnectionId;
use kvstore_timer_wheel::TimerKey;

use super::MessageBus;
use crate::server::conn::{CloseCause, ConnectionKind, ConnectionTimer};
use crate::server::metrics::Activity;

impl MessageBus {
    /// Returns the latest time at which [`MessageBus::fire_timers`] must be called, or `None` if no
    /// timer is set.
    pub fn next_wake(&self) -> Option<Instant> {
        self.connections.timers.next_wake()
    }

    /// Handles all timers that are due at `now`.
    pub fn fire_timers(&mut self, now: Instant) {
        let mut fired = std::mem::take(&mut self.fired);
        self.connections.set_now(now);
        self.connections.timers.advance(now, &mut fired);
        for (key, timer) in fired.drain(..) {
            self.trace.note(|| Activity::Fired(timer.name()));
            match timer {
                ConnectionTimer::Connection(id) => self.on_connection_timer(id, key),
                ConnectionTimer::Accept => self.connections.resume_accepting(),
                ConnectionTimer::WaitingClients => {
                    self.clients.on_timer(&mut self.connections, &mut self.inbox)
                }
                ConnectionTimer::Redial(entry) => {
                    self.links.on_redial(&mut self.connections, entry)
                }
                ConnectionTimer::DialBack(entry) => self.links.peers.on_dial_back_timer(now, entry),
                ConnectionTimer::Bootstrap => self.links.on_bootstrap_timer(&mut self.connections),
            }
        }
        self.fired = fired;
        self.settle();
    }

    /// Handles a connection's timer: closes the connection if its deadline has passed, and
    /// otherwise sets the timer again.
    fn on_connection_timer(&mut self, id: ConnectionId, key: TimerKey) {
        let now = self.connections.now();
        if !self.connections.on_timer(id, key) {
            return;
        }
        let Some(connection) = self.connections.get(id) else { return };
        let due = match connection.kind() {
            ConnectionKind::Client => self.clients.due(&self.connections, id),
            ConnectionKind::Http => self.http.due(&self.connections, id),
            ConnectionKind::Peer => connection.stalls_at(),
            _ => Some(now),
        };
        match due {
            None => {}
            Some(at) if at > now => self.connections.set_timer(id, at),
            Some(_) if connection.kind() == ConnectionKind::Client => {
                self.end(id, CloseCause::TimedOut)
            }
            Some(_) => self.links.on_timeout(&mut self.connections, id),
        }
    }
}
