//! Decides which of the queued calls of one class starts next, and when.

use std::collections::{BTreeMap, BTreeSet};

use crate::call::CallKey;

/// No call starts while the results that a lane is waiting for are expected to exceed this many bytes.
const MAX_EXPECTED_BYTES: usize = 8 << 20;
/// No call starts while a lane's requests at the nodes exceed this many bytes.
const MAX_REQUEST_BYTES: usize = 4 << 20;
/// The result size that a new lane expects, in bytes. It allows 32 calls at first.
const FIRST_RESULT_BYTES: usize = MAX_EXPECTED_BYTES / 32;
/// The largest result after which a connection is light, in bytes.
const LIGHT_RESULT_BYTES: usize = 64 << 10;
/// A lane remembers at least this many light connections, and at most twice as many.
const REMEMBERED_CONNECTIONS: usize = 8_192;

/// The calls of one class that are queued or at the nodes. Connections take turns, and each starts its oldest call.
///
/// One round can take seconds if hundreds of connections ask for large results. So two of every three starts go
/// first to connections that are probably not among those: the *light* ones, whose last result was small, and the
/// newest one.
///
/// Invariants: `shares` holds exactly the connections that have such a call. `ready` holds exactly those that have a
/// queued call and fewer than `max_per_connection` started ones, and `ready_light` the light ones among them.
/// `started_heavy` counts the started calls of the connections that are not light.
pub(super) struct Lane {
    max_started: usize,
    max_per_connection: usize,
    max_heavy: usize,
    shares: BTreeMap<u64, Share>,
    ready: Rotation,
    ready_light: Rotation,
    /// The light connections, in a current and a previous generation. A lane is not told when a connection closes.
    light: [BTreeSet<u64>; 2],
    turn: Turn,
    started: usize,
    started_heavy: usize,
    request_bytes: usize,
    /// The moving average of the size of a result.
    result_bytes: usize,
}

/// The calls of one connection in a lane.
#[derive(Default)]
struct Share {
    queued: BTreeSet<CallKey>,
    started: usize,
    is_light: bool,
}

impl Share {
    fn started_heavy(&self) -> usize {
        if self.is_light { 0 } else { self.started }
    }
}

/// The connections that may start the next call.
#[derive(Clone, Copy)]
pub(super) enum Turn {
    Any,
    Light,
    /// The newest connection with a queued call, if it has no started one.
    Newest,
}

impl Turn {
    fn following(self) -> Self {
        match self {
            Self::Any => Self::Light,
            Self::Light => Self::Newest,
            Self::Newest => Self::Any,
        }
    }
}

/// Connections that take turns.
#[derive(Default)]
struct Rotation {
    connections: BTreeSet<u64>,
    /// The lowest connection that has not had its turn in this round.
    next_connection: u64,
}

impl Rotation {
    fn next(&self) -> Option<u64> {
        self.connections.range(self.next_connection..).next().or(self.connections.first()).copied()
    }

    fn set(&mut self, connection: u64, is_member: bool) {
        if is_member {
            self.connections.insert(connection);
        } else {
            self.connections.remove(&connection);
        }
    }
}

impl Lane {
    /// Creates a lane with these limits on the number of started calls: in total, of one connection, and of all
    /// connections that are not light.
    pub(super) fn new(max_started: usize, max_per_connection: usize, max_heavy: usize) -> Self {
        Self {
            max_started,
            max_per_connection,
            max_heavy,
            shares: BTreeMap::new(),
            ready: Rotation::default(),
            ready_light: Rotation::default(),
            light: Default::default(),
            turn: Turn::Any,
            started: 0,
            started_heavy: 0,
            request_bytes: 0,
            result_bytes: FIRST_RESULT_BYTES,
        }
    }

    /// Returns the queued call whose turn it is, if the limits allow it to start.
    pub(super) fn next(&self, is_leaderless: bool) -> Option<(CallKey, Turn)> {
        if self.started >= self.max_started
            || self.request_bytes >= MAX_REQUEST_BYTES
            || self.started * self.result_bytes >= MAX_EXPECTED_BYTES
        {
            return None;
        }
        // Without a leader, a few reads that wait for one must not keep out those that need none.
        let allows_heavy = self.started_heavy < self.max_heavy || is_leaderless;
        let newest = self.ready.connections.last().copied();
        [self.turn, self.turn.following(), self.turn.following().following()].into_iter().find_map(|turn| {
            let connection = match turn {
                Turn::Light => self.ready_light.next(),
                Turn::Any | Turn::Newest if !allows_heavy => None,
                Turn::Any => self.ready.next(),
                Turn::Newest => newest.filter(|newest| self.shares[newest].started == 0),
            };
            Some((*self.shares[&connection?].queued.first()?, turn))
        })
    }

    /// Records that `call` has had the turn that [`next`](Self::next) returned with it.
    pub(super) fn pass_turn(&mut self, call: CallKey, turn: Turn) {
        match turn {
            Turn::Any => self.ready.next_connection = call.connection.wrapping_add(1),
            Turn::Light => self.ready_light.next_connection = call.connection.wrapping_add(1),
            Turn::Newest => {}
        }
        self.turn = turn.following();
    }

    pub(super) fn add_queued(&mut self, call: CallKey) {
        self.update(call, |share| _ = share.queued.insert(call));
    }

    pub(super) fn remove_queued(&mut self, call: CallKey) {
        self.update(call, |share| _ = share.queued.remove(&call));
    }

    pub(super) fn add_started(&mut self, call: CallKey, request_bytes: usize) {
        self.started += 1;
        self.request_bytes += request_bytes;
        self.update(call, |share| share.started += 1);
    }

    pub(super) fn remove_started(&mut self, call: CallKey, request_bytes: usize) {
        self.started -= 1;
        self.request_bytes -= request_bytes;
        self.update(call, |share| share.started -= 1);
    }

    /// Records the size of a result. The larger the recent ones, the fewer calls start.
    pub(super) fn on_result(&mut self, call: CallKey, bytes: usize) {
        self.result_bytes = (7 * self.result_bytes + bytes) / 8;
        let [current, previous] = &mut self.light;
        if bytes > LIGHT_RESULT_BYTES {
            current.remove(&call.connection);
            previous.remove(&call.connection);
        } else if current.insert(call.connection) && current.len() >= REMEMBERED_CONNECTIONS {
            *previous = std::mem::take(current);
        }
        self.update(call, |_| {});
    }

    /// Changes the share of the connection of `call`, and restores the invariants.
    fn update(&mut self, CallKey { connection, .. }: CallKey, change: impl FnOnce(&mut Share)) {
        let share = self.shares.entry(connection).or_default();
        self.started_heavy -= share.started_heavy();
        change(share);
        share.is_light = self.light.iter().any(|generation| generation.contains(&connection));
        self.started_heavy += share.started_heavy();
        let is_ready = !share.queued.is_empty() && share.started < self.max_per_connection;
        self.ready.set(connection, is_ready);
        self.ready_light.set(connection, is_ready && share.is_light);
        if share.queued.is_empty() && share.started == 0 {
            self.shares.remove(&connection);
        }
    }
}
