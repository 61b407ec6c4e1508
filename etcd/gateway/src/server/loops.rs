//! Coordinates the event loops of one gateway: chooses the loop for each new connection, wakes the
//! loops, and tells them to shut down.

use std::sync::{Arc, Mutex};

use kvstore_core::time::Instant;
use kvstore_core::worker::Wake;

use super::LocalNode;
use super::limits::MAX_WAITING_HANDSHAKES;
use super::listener::NewConnection;
use super::meter::Readings;
use crate::pool::lock;

/// The index of the loop that accepts the connections.
pub(super) const FIRST: usize = 0;

/// What a loop reports about its connections.
#[derive(Clone, Copy, Default)]
pub(super) struct Occupancy {
    pub(super) open: usize,
    /// The connections that may be closed for a new one.
    pub(super) idle: usize,
    /// When the connection that has been idle longest became idle, and its id.
    pub(super) longest_idle: Option<(Instant, u64)>,
    /// The connections that wait for a step of their TLS handshake.
    pub(super) handshakes: usize,
}

/// The state of the shutdown.
#[derive(Clone, Copy)]
pub(super) struct Shutdown {
    /// The time at which the loops stop waiting for calls, or [`Instant::MAX`] before a shutdown.
    pub(super) exit_at: Instant,
    /// Whether the local node has been removed from its cluster.
    pub(super) is_removed: bool,
}

/// The connections of one loop.
#[derive(Default)]
struct Load {
    occupancy: Occupancy,
    /// The connections that the loop has not taken yet. They are registered with no poll.
    assigned: Vec<NewConnection>,
    /// The connections that have been assigned to the loop, and that `occupancy` does not include.
    unreported: usize,
}

/// All loops, by their index, and what they have in common.
pub(super) struct Loops {
    /// The node in this process.
    pub(super) node: Option<Arc<dyn LocalNode>>,
    /// The load of the callers of all loops.
    pub(super) readings: Arc<Readings>,
    wakers: Vec<Wake>,
    loads: Mutex<Vec<Load>>,
    shutdown: Mutex<Shutdown>,
}

impl Loops {
    pub(super) fn new(wakers: Vec<Wake>, node: Option<Arc<dyn LocalNode>>) -> Self {
        Self {
            node,
            readings: Arc::new(Readings::new(rand::random())),
            loads: Mutex::new(wakers.iter().map(|_| Load::default()).collect()),
            wakers,
            shutdown: Mutex::new(Shutdown { exit_at: Instant::MAX, is_removed: false }),
        }
    }

    /// Returns a function that causes a turn of the loop `index`.
    pub(super) fn waker(&self, index: usize) -> &Wake {
        &self.wakers[index]
    }

    /// Causes a turn of every loop except `index`.
    pub(super) fn wake_others(&self, index: usize) {
        let others = self.wakers.iter().enumerate().filter(|(other, _)| *other != index);
        others.for_each(|(_, wake)| wake());
    }

    /// Returns whether a loop could begin the handshakes of more connections soon. The first loop
    /// is woken when this becomes true.
    pub(super) fn may_accept(&self) -> bool {
        lock(&self.loads).iter().any(Load::is_accepting)
    }

    /// Passes `connection` to the loop that has the fewest connections. If all loops together
    /// already have `max_connections`, passes it to the loop with the connection that has been idle
    /// longest, which can be closed to make space.
    pub(super) fn assign(&self, connection: NewConnection, max_connections: usize) {
        let mut loads = lock(&self.loads);
        let is_full = loads.iter().map(Load::connections).sum::<usize>() >= max_connections;
        let priority = |index: &usize| {
            let load = &loads[*index];
            let may_evict = is_full && load.occupancy.idle > load.unreported && load.is_accepting();
            let victim = load.occupancy.longest_idle.filter(|_| may_evict);
            (victim.unwrap_or((Instant::MAX, 0)), !load.is_accepting(), load.connections())
        };
        // Loops with equally few connections take turns.
        let first = connection.id as usize;
        let rotation = (0..loads.len()).map(|offset| (first + offset) % loads.len());
        let index = rotation.min_by_key(priority).expect("there is a loop");
        loads[index].unreported += 1;
        loads[index].assigned.push(connection);
        drop(loads);
        self.wakers[index]();
    }

    /// Takes the connections that have been assigned to the loop `index`.
    pub(super) fn take_assigned(&self, index: usize) -> Vec<NewConnection> {
        std::mem::take(&mut lock(&self.loads)[index].assigned)
    }

    /// Records the `occupancy` of the loop `index`. The loop must have added or closed every
    /// connection that it has taken with `take_assigned`.
    pub(super) fn report(&self, index: usize, occupancy: Occupancy) {
        let mut loads = lock(&self.loads);
        let was_accepting = loads.iter().any(Load::is_accepting);
        loads[index].occupancy = occupancy;
        loads[index].unreported = loads[index].assigned.len();
        if !was_accepting && loads[index].is_accepting() {
            self.wakers[FIRST]();
        }
    }

    pub(super) fn shutdown(&self) -> Shutdown {
        *lock(&self.shutdown)
    }

    /// Begins the shutdown, or makes it end earlier. No connection may be assigned afterwards.
    pub(super) fn shut_down(&self, exit_at: Instant, is_removed: bool) {
        let mut shutdown = lock(&self.shutdown);
        shutdown.exit_at = shutdown.exit_at.min(exit_at);
        shutdown.is_removed |= is_removed;
        self.wakers.iter().for_each(|wake| wake());
    }
}

impl Load {
    fn connections(&self) -> usize {
        self.occupancy.open + self.unreported
    }

    fn is_accepting(&self) -> bool {
        self.occupancy.handshakes + self.unreported < MAX_WAITING_HANDSHAKES
    }
}
