//! What `etcd/simulation` needs to run its gateways in a [`World`].
//!
//! The world owns the cluster, the network and the event queue. It knows a gateway only as the
//! network site `plan.nodes + gateway`. The caller drives the world with [`World::step_until`], and
//! handles each [`Wakeup`] itself.

use kvstore_core::time::Instant;

use super::{SimEvent, World};
pub use crate::coordination::{Guarantees, Model};
pub use crate::node::Connection;
pub use crate::open_tls::of_operator as operator_credential;
pub use crate::pipes::Pipes;
pub use crate::rng::Rng;
pub use crate::slowness::draw_sync_delays;
pub use crate::world::slow::{Stalled, Stalls};

/// An event that the world cannot handle itself.
#[derive(Debug)]
pub enum Wakeup {
    /// A socket of this gateway has an event.
    Ready(usize),
    /// The timer with this id has fired. See [`World::set_timer`].
    Timer(u64),
}

/// The result of taking one event from the queue.
#[derive(Debug)]
pub enum Step {
    /// The event belonged to the cluster or the network, and has been handled.
    Handled,
    /// The caller must handle the event.
    Wakeup(Wakeup),
}

impl World {
    /// Advances the time to the next event. If none is due by `until`, advances it to `until` and
    /// returns `None`.
    pub fn step_until(&mut self, until: Instant) -> Option<Step> {
        let Some((at, event)) = self.queue.next_until(until) else {
            self.now = until;
            return None;
        };
        self.now = at;
        self.trace.events += 1;
        if let SimEvent::Gateway(wakeup) = event {
            return Some(Step::Wakeup(wakeup));
        }
        self.on_event(event);
        Some(Step::Handled)
    }

    /// Schedules a [`Wakeup::Timer`] at the time `at`, and returns its id.
    pub fn set_timer(&mut self, at: Instant) -> u64 {
        let id = self.queue.added;
        self.queue.add(at, SimEvent::Gateway(Wakeup::Timer(id)));
        id
    }

    /// Makes each node advertise its IP address instead of a name.
    pub fn advertise_ip_addresses(&mut self) {
        for node in 0..self.plan.nodes {
            let mut book = self.network.pipes.book();
            let address = book.address(node);
            book.rename(node, address.to_string(), address);
        }
    }

    /// Returns the simulated sockets.
    pub fn pipes(&self) -> &Pipes {
        &self.network.pipes
    }

    /// Returns whether the connections use TLS.
    pub fn is_secured(&self) -> bool {
        self.plan.pipes.is_secured
    }

    /// Returns the model of the committed history.
    pub fn model(&self) -> &Model {
        self.checker.reference.model()
    }

    /// Returns the index of the last entry that [`model`](Self::model) has applied.
    pub fn model_index(&self) -> u64 {
        self.checker.reference.index()
    }
}
