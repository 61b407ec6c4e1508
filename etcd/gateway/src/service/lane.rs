//! Decides which queued call starts next, and when. Each class of calls has its own queue, called a
//! *lane*.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};

use kvstore_core::types::account::{Account, Caller};

use crate::call::CallKey;
use crate::pool::{Places, Pool, Pools};
use crate::shares::Holdings;

/// No call starts while the results that a lane is waiting for are expected to exceed this many
/// bytes.
const MAX_EXPECTED_BYTES: usize = 8 << 20;
/// No call starts while a lane's requests in flight exceed this many bytes. The limit does not grow
/// with the gateway's memory, because the small writes of other callers wait behind these bytes in
/// the log.
const MAX_REQUEST_BYTES: usize = 4 << 20;

/// The calls of one class that are queued or at the nodes.
///
/// Clients take turns, and so do the connections of each client. A lane has a limited number of
/// *places* for calls in flight. A connection starts its oldest queued call, unless it already has
/// its fair share of those places. Calls that the nodes delay therefore cannot take all places.
///
/// Invariant: `queued` has no empty entry at either level.
pub(super) struct Lane {
    places: Places,
    max_per_connection: usize,
    /// The queued calls, by client and then by connection.
    queued: Rotation<Rotation<BTreeSet<CallKey>>>,
    started: Holdings,
    request_bytes: usize,
    /// The moving average of the size of a result.
    result_bytes: usize,
    /// Whether a result has arrived since the last [`take_progress`](Self::take_progress).
    has_progress: bool,
    /// The request bytes and the expected bytes of this class in all loops. The limits protect the
    /// nodes, so they apply to those totals.
    pools: [Pool; 2],
}

/// The resources of its lane that a call uses while its request is in flight.
#[derive(Clone, Copy)]
pub(super) struct Claim {
    /// The caller whose turns and places the call takes.
    pub(super) caller: Caller,
    pub(super) places: usize,
    pub(super) request_bytes: usize,
}

/// Accounts that take turns.
#[derive(Default)]
struct Rotation<T> {
    members: BTreeMap<Account, T>,
    /// The account that has had the last turn.
    last: Account,
}

impl<T> Rotation<T> {
    /// Returns the accounts with their values, in the order of their next turns.
    fn iter(&self) -> impl Iterator<Item = (&Account, &T)> {
        self.members.range((Excluded(self.last), Unbounded)).chain(self.members.range(..=self.last))
    }
}

impl Lane {
    /// Creates one loop's lane for the class `name`, with these limits on the number of started
    /// calls: in all loops, and of one connection.
    pub(super) fn new(
        pools: &Pools,
        name: &str,
        max_started: usize,
        max_per_connection: usize,
    ) -> Self {
        Self {
            places: Places::new(pools.join(&format!("{name} places")), max_started),
            max_per_connection,
            queued: Rotation::default(),
            started: Holdings::default(),
            request_bytes: 0,
            result_bytes: 0,
            has_progress: false,
            pools: ["requests", "results"].map(|it| pools.join(&format!("{name} {it}"))),
        }
    }

    /// Returns this lane with `result_bytes` as its initial estimate of the size of a result.
    pub(super) fn expecting(self, result_bytes: usize) -> Self {
        Self { result_bytes, ..self }
    }

    /// Returns the number of places that the started calls take.
    pub(super) fn started(&self) -> usize {
        self.started.total()
    }

    /// Returns the queued call whose turn it is, if the limits allow it to start. Fair shares are
    /// computed from the places that are in use plus at most `free` more.
    pub(super) fn next(&self, free: usize) -> Option<CallKey> {
        if self.queued.members.is_empty() || self.is_full_at(self.started()) {
            return None;
        }
        let places = self.places.limit().min(self.started().saturating_add(free));
        // Only clients and connections with started calls are skipped, so the search is short.
        self.queued.iter().find_map(|(&client, connections)| {
            let (_, calls) = connections
                .iter()
                .map(|(&connection, calls)| (Caller { client, connection }, calls))
                .take_while(|(caller, _)| self.started.client_allowance(*caller, places) > 0)
                .find(|(caller, _)| self.is_below_share(*caller, places))?;
            calls.first().copied()
        })
    }

    /// Returns whether `caller` can start a call in this lane without queueing it here, and still
    /// leave a place for a call that is queued later.
    pub(super) fn has_spare_place(&self, caller: Caller) -> bool {
        self.queued.members.is_empty()
            && !self.is_full_at(self.started() + 1)
            && self.is_below_share(caller, self.places.limit())
    }

    fn is_full_at(&self, started: usize) -> bool {
        let [requests, results] = &self.pools;
        started >= self.places.limit()
            || self.request_bytes >= requests.limit(MAX_REQUEST_BYTES)
            || started * self.result_bytes >= results.limit(MAX_EXPECTED_BYTES)
    }

    /// Publishes the places and bytes that this loop has in flight to the other loops.
    fn publish(&mut self) {
        self.places.set(self.started());
        let amounts = [self.request_bytes, self.started() * self.result_bytes];
        for (pool, amount) in self.pools.iter_mut().zip(amounts) {
            pool.set(amount);
        }
    }

    fn is_below_share(&self, caller: Caller, places: usize) -> bool {
        self.started.held_by(caller) < self.max_per_connection
            && self.started.allowance(caller, places) > 0
    }

    /// Records that `caller` has had its turn.
    pub(super) fn pass_turn(&mut self, caller: Caller) {
        self.queued.last = caller.client;
        if let Some(connections) = self.queued.members.get_mut(&caller.client) {
            connections.last = caller.connection;
        }
    }

    pub(super) fn add_queued(&mut self, caller: Caller, call: CallKey) {
        let connections = self.queued.members.entry(caller.client).or_default();
        connections.members.entry(caller.connection).or_default().insert(call);
    }

    pub(super) fn remove_queued(&mut self, caller: Caller, call: CallKey) {
        let connections =
            &mut self.queued.members.get_mut(&caller.client).expect("the call is queued").members;
        let calls = connections.get_mut(&caller.connection).expect("the call is queued");
        calls.remove(&call);
        if calls.is_empty() {
            connections.remove(&caller.connection);
        }
        if connections.is_empty() {
            self.queued.members.remove(&caller.client);
        }
    }

    pub(super) fn add_started(&mut self, Claim { caller, places, request_bytes }: Claim) {
        self.started.add(caller, places);
        self.request_bytes += request_bytes;
        self.publish();
    }

    pub(super) fn remove_started(&mut self, Claim { caller, places, request_bytes }: Claim) {
        self.started.remove(caller, places);
        self.request_bytes -= request_bytes;
        self.publish();
    }

    /// Records the size of a result. The larger the recent ones, the fewer calls start.
    pub(super) fn on_result(&mut self, bytes: usize) {
        self.result_bytes = (7 * self.result_bytes + bytes) / 8;
        self.has_progress = true;
    }

    /// Returns whether a result has arrived since this method was last called.
    pub(super) fn take_progress(&mut self) -> bool {
        std::mem::take(&mut self.has_progress)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Queues `calls` calls on each of these connections of `client`.
    fn queue(lane: &mut Lane, client: u64, connections: std::ops::Range<u64>, calls: u64) {
        for (connection, number) in
            connections.flat_map(|id| (0..calls).map(move |number| (id, number)))
        {
            lane.add_queued(caller(client, connection), CallKey { connection, number });
        }
    }

    fn caller(client: u64, connection: u64) -> Caller {
        Caller { client: Account(client), connection: Account(connection) }
    }

    /// Starts all calls that may start, and returns their connections. Connections below 100 belong
    /// to client 1.
    fn start_all(lane: &mut Lane) -> Vec<u64> {
        let start = || {
            let call = lane.next(usize::MAX)?;
            let caller = caller(1 + call.connection / 100, call.connection);
            lane.remove_queued(caller, call);
            lane.pass_turn(caller);
            lane.add_started(Claim { caller, places: 1, request_bytes: 0 });
            Some(call.connection)
        };
        std::iter::from_fn(start).collect()
    }

    #[test]
    fn clients_take_turns_and_so_do_their_connections() {
        let mut lane = Lane::new(&Pools::new(1), "test", 32, 32);
        queue(&mut lane, 1, 1..4, 2);
        queue(&mut lane, 2, 100..101, 3);
        assert_eq!(start_all(&mut lane), [1, 100, 2, 100, 3, 100, 1, 2, 3]);
    }

    #[test]
    fn place_is_spare_only_if_no_call_is_queued_and_another_remains() {
        let mut lane = Lane::new(&Pools::new(1), "test", 32, 32).expecting(1 << 20);
        queue(&mut lane, 1, 1..2, 6);
        assert!(!lane.has_spare_place(caller(1, 1)));
        assert_eq!(start_all(&mut lane).len(), 6);
        assert!(lane.has_spare_place(caller(1, 1)));
        lane.add_started(Claim { caller: caller(1, 1), places: 1, request_bytes: 0 });
        assert!(!lane.has_spare_place(caller(1, 1)));
        lane.on_result(100 << 10);
        assert!(lane.has_spare_place(caller(1, 1)));
    }

    #[test]
    fn client_that_fills_every_loop_leaves_a_place_in_each() {
        let pools = Pools::new(4);
        let mut lanes = [(); 2].map(|()| Lane::new(&pools, "test", 32, 32));
        let started = lanes.each_mut().map(|lane| {
            queue(lane, 1, 1..100, 1);
            start_all(lane).len()
        });
        assert_eq!(started, [30, 7]);
        // The first loop now has more than the other leaves, but keeps its reserve.
        for lane in &mut lanes {
            queue(lane, 2, 100..101, 1);
            assert_eq!(start_all(lane), [100]);
        }
    }

    #[test]
    fn calls_that_stay_at_the_nodes_leave_a_place_for_another_client() {
        let mut lane = Lane::new(&Pools::new(1), "test", 32, 32);
        queue(&mut lane, 1, 1..100, 1);
        assert_eq!(start_all(&mut lane).len(), 30);
        queue(&mut lane, 2, 100..101, 1);
        assert_eq!(start_all(&mut lane), [100]);
    }
}
