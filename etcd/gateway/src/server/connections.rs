//! The table of connections: which ones need a turn, their timers, and the limits that they share.

use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::io;
use std::rc::Rc;

use kvstore_core::time::Instant;
use kvstore_core::timer_wheel::{TimerKey, TimerWheel};
use kvstore_core::types::account::{Account, Caller};
use kvstore_net::{self as net, Readiness};
use kvstore_process::{Exposition, RateLimitedLog};
use mio::{Registry, Token};
use rustc_hash::FxHashMap;

use super::connection::Connection;
use super::limits::{
    HANDSHAKE_STEPS_PER_TURN, OVER_BUDGET_GRACE, PROGRESS_BYTES, READING_TIME, max_unauthenticated,
};
use super::listener::{NewConnection, Security};
use super::loops::Occupancy;
use super::meter::Meter;
use super::protocol::{Protocol, Shared, Survey, Victims};
use super::{routes, tls};
use crate::api::{Method, Response, Status};
use crate::call::{CallKey, Input, Output, Payload, STALL_TIMEOUT};
use crate::pool::{Pool, Sums, lock};
use crate::shares::{Limit, Permit, Quota};

/// The most bytes that one connection reads in a turn.
const READ_BYTES: usize = 64 << 10;

struct Entry {
    connection: Connection,
    /// Whether the connection is in `scheduled`.
    is_scheduled: bool,
    /// Whether the connection is in `handshakes`.
    is_queued: bool,
    /// The connection's share of the table's `held_bytes`.
    held_bytes: usize,
    /// A value of [`Connection::large_progress`], and the time by which that must have grown by
    /// [`PROGRESS_BYTES`].
    large_progress: Option<(usize, Instant)>,
    /// The connection's share of `quota`, from the start of an authorized call until the connection
    /// is idle again. A connection without a permit is in `idle`.
    permit: Option<Permit>,
    /// Whether the connection has ever had a permit. Until then, activity does not improve its
    /// place in `idle`, so unauthenticated callers cannot make a new connection the first to be
    /// closed while it logs in.
    has_been_busy: bool,
    /// The time with which the connection is listed in `idle`, or `None` if it is not listed.
    idle_since: Option<Instant>,
    /// A timer that fires at or before the connection's deadline.
    timer: Option<(Instant, TimerKey)>,
}

impl Entry {
    /// Brings the connection's share of `total` up to date.
    fn recount(&mut self, total: &mut usize) {
        let share = self.connection.held_bytes();
        *total = *total - std::mem::replace(&mut self.held_bytes, share) + share;
    }
}

/// The connections of one loop, by an id that is never reused. The id is also the connection's poll
/// token.
///
/// Invariants: `held_bytes` is the sum of the entries' shares. A connection with anything to do is
/// in `scheduled`, so a turn costs nothing for the others.
pub(super) struct Connections {
    /// The index of the loop.
    index: usize,
    /// The time of the current turn. The loop sets it first in each turn.
    pub(super) now: Instant,
    shared: Rc<Shared>,
    entries: FxHashMap<u64, Box<Entry>>,
    quota: Quota,
    /// The `held_bytes` of all loops, each rounded down to a multiple of [`READ_BYTES`]. Small
    /// calls therefore seldom write to memory that the loops share.
    held_pool: Pool,
    /// The number of `entries` in all loops together.
    open_pool: Pool,
    /// The number of `unauthenticated` connections in all loops together.
    unauthenticated_pool: Pool,
    sums: Sums<6>,
    /// The connections that will read and write next. It may contain the ids of closed ones.
    scheduled: Vec<u64>,
    /// The connections without a permit, longest idle first.
    idle: BTreeSet<(Instant, u64)>,
    /// The connections that wait for an expensive step of their TLS handshake, in order of arrival.
    /// It may name closed ones.
    handshakes: VecDeque<u64>,
    /// The TLS connections that the listener has not accepted, oldest first.
    unauthenticated: BTreeSet<u64>,
    timers: TimerWheel<u64>,
    held_bytes: usize,
    /// When the next eviction is due, which ends calls to free memory. It is set only while the
    /// loop is above its memory budget.
    eviction_at: Option<Instant>,
    /// When to publish a `Survey`, which shows the other loops which clients hold this loop's
    /// memory. That happens before `eviction_at`.
    survey_at: Option<Instant>,
    /// Whether the last eviction stopped early, so that another loop could first end the calls of a
    /// client that holds more memory.
    has_deferred: bool,
    /// The clients whose connections the last eviction spared because they were reading. Their
    /// large responses wait while the loop is above its budget.
    spared: BTreeSet<Account>,
    /// The time since which every eviction has left at least `max_held_bytes` in use. At that
    /// level, the large responses of all clients wait.
    all_waiting_since: Option<Instant>,
    /// The calls that wait for `held_bytes` to fall below the budget.
    starved: BTreeSet<CallKey>,
    /// The calls of closed connections, which have not been reported to the service yet.
    cancelled: VecDeque<CallKey>,
    evicted: usize,
    /// The bytes exchanged with callers, including HTTP's framing but not that of TLS.
    received_bytes: usize,
    sent_bytes: usize,
    log: RateLimitedLog,
    read_buffer: Vec<u8>,
    pub(super) meter: Meter,
}

impl Connections {
    pub(super) fn new(now: Instant, index: usize, shared: Rc<Shared>, meter: Meter) -> Self {
        let pools = &shared.limits.pools;
        Self {
            index,
            now,
            quota: shared.limits.quota(Limit::Connections),
            held_pool: pools.join("held bytes"),
            open_pool: pools.join("open connections"),
            unauthenticated_pool: pools.join("unauthenticated connections"),
            sums: Sums::new(pools, "connections"),
            shared,
            entries: FxHashMap::default(),
            scheduled: Vec::new(),
            idle: BTreeSet::new(),
            handshakes: VecDeque::new(),
            unauthenticated: BTreeSet::new(),
            timers: TimerWheel::new(now),
            held_bytes: 0,
            eviction_at: None,
            survey_at: None,
            has_deferred: false,
            spared: BTreeSet::new(),
            all_waiting_since: None,
            starved: BTreeSet::new(),
            cancelled: VecDeque::new(),
            evicted: 0,
            received_bytes: 0,
            sent_bytes: 0,
            log: RateLimitedLog::default(),
            read_buffer: vec![0; READ_BYTES],
            meter,
        }
    }

    /// Closes a connection if a new one needs its place. If too many connections are
    /// unauthenticated, it closes the oldest of those. If all loops together are at the limit on
    /// connections, it closes the one that has been idle longest. Returns `false` if none is idle,
    /// so that the new one must be closed.
    fn make_space(&mut self) -> bool {
        let max_unauthenticated = max_unauthenticated(self.shared.budget_bytes(), self.quota.max);
        if self.unauthenticated.len() >= self.unauthenticated_pool.limit(max_unauthenticated)
            && let Some(&oldest) = self.unauthenticated.first()
        {
            let reason =
                "it is the oldest of too many connections that have not completed a TLS handshake";
            self.log_rejection(oldest, reason);
            self.evict(oldest);
            return true;
        }
        if self.entries.len() + self.open_pool.others() < self.shared.max_connections() {
            return true;
        }
        self.evicted += 1;
        let limit = self.quota.max;
        let line = format!(
            "at the limit connections={limit} or the limit on open files: closing an idle or a new \
             one"
        );
        self.log.warn(self.now, line);
        let oldest = self.idle.first().copied();
        oldest.and_then(|(_, id)| self.remove(id)).is_some()
    }

    /// Registers and adds a connection, or closes it if there is no space.
    pub(super) fn add(&mut self, mut new: NewConnection, registry: &Registry) -> io::Result<()> {
        let NewConnection { id, security, accepted_at, .. } = new;
        new.socket = new.socket.register(registry, Token(id as usize))?;
        let stream = new.open(&self.shared, &tls::PROTOCOLS)?;
        if !self.make_space() {
            return Ok(());
        }
        // Limit the kernel's send buffer. Otherwise a slow caller could read several MiB from it
        // without the gateway noticing, and would appear to read nothing.
        if let Err(error) = stream.socket().limit_unsent() {
            log::debug!("cannot limit the unsent bytes of connection {id}: {error}");
        }
        let connection = Connection::new(id, stream, security == Security::Either);
        if security != Security::Plain {
            self.unauthenticated.insert(id);
        }
        let entry = Entry {
            connection,
            is_scheduled: false,
            is_queued: false,
            held_bytes: 0,
            large_progress: None,
            permit: None,
            has_been_busy: false,
            idle_since: Some(accepted_at),
            timer: None,
        };
        self.entries.insert(id, Box::new(entry));
        self.idle.insert((accepted_at, id));
        self.publish_counts();
        self.schedule(id);
        Ok(())
    }

    /// Returns a connection, unless it is closed.
    pub(super) fn get(&self, id: u64) -> Option<&Connection> {
        Some(&self.entries.get(&id)?.connection)
    }

    fn publish_counts(&mut self) {
        self.open_pool.set(self.entries.len());
        self.unauthenticated_pool.set(self.unauthenticated.len());
    }

    pub(super) fn on_event(&mut self, id: u64, readiness: Readiness) {
        if let Some(entry) = self.schedule(id) {
            entry.connection.stream.on_event(readiness);
        }
    }

    fn schedule(&mut self, id: u64) -> Option<&mut Entry> {
        let entry = self.entries.get_mut(&id)?;
        if !std::mem::replace(&mut entry.is_scheduled, true) {
            self.scheduled.push(id);
        }
        Some(entry)
    }

    /// Gives every connection a turn.
    pub(super) fn schedule_all(&mut self) {
        for id in self.entries.keys().copied().collect::<Vec<_>>() {
            self.schedule(id);
        }
    }

    /// Handles the timers that are due, and returns the connections that may have input.
    pub(super) fn begin_turn(&mut self) -> Vec<u64> {
        let now = self.now;
        let mut fired = Vec::new();
        self.timers.advance(now, &mut fired);
        for (_, id) in fired {
            let Some(entry) = self.schedule(id) else { continue };
            entry.timer = None;
            let result = entry.connection.on_deadline(now);
            self.close_after_error(id, result);
        }
        for id in self.shared.json_slots.take_woken() {
            self.schedule(id);
        }
        self.scheduled.clone()
    }

    pub(super) fn occupancy(&self) -> Occupancy {
        Occupancy {
            open: self.entries.len(),
            idle: self.idle.len(),
            longest_idle: self.idle.first().copied(),
            handshakes: self.handshakes.len(),
        }
    }

    /// Runs a few of the waiting handshake steps. Anyone who can connect can cause them, so they
    /// must not fill a turn.
    pub(super) fn continue_handshakes(&mut self) {
        for _ in 0..HANDSHAKE_STEPS_PER_TURN {
            let Some(id) = self.handshakes.pop_front() else { return };
            if let Some(entry) = self.schedule(id) {
                entry.is_queued = false;
                self.read_now(id);
            }
        }
    }

    /// Closes the connections whose certificates are no longer accepted.
    pub(super) fn close_untrusted(&mut self) {
        let untrusted = self.entries.iter().filter(|(_, entry)| entry.connection.is_untrusted());
        let untrusted: Vec<u64> = untrusted.map(|(id, _)| *id).collect();
        if !untrusted.is_empty() {
            log::info!(
                "closing {} connections after a revocation or the removal of a CA",
                untrusted.len()
            );
        }
        for id in untrusted {
            self.remove(id);
        }
    }

    /// Reads from a connection, unless it must wait for a step of its handshake.
    pub(super) fn read(&mut self, id: u64) {
        if self.get(id).is_some_and(|connection| !connection.awaits_handshake_step()) {
            self.read_now(id);
        }
    }

    fn read_now(&mut self, id: u64) {
        if let Some(entry) = self.entries.get_mut(&id) {
            let result = entry.connection.read(self.now, &mut self.read_buffer, &self.shared);
            self.close_after_error(id, result);
        }
    }

    /// Runs `action` on a connection's protocol, and schedules the write that must follow.
    pub(super) fn with_protocol<T>(
        &mut self,
        id: u64,
        action: impl FnOnce(&mut dyn Protocol) -> T,
    ) -> Option<T> {
        self.schedule(id)?;
        let entry = self.entries.get_mut(&id)?;
        let result = action(entry.connection.protocol()?);
        entry.recount(&mut self.held_bytes);
        self.publish_held_bytes();
        Some(result)
    }

    /// Counts a connection towards the share of `caller`, because an authorized call has begun on
    /// it.
    ///
    /// # Errors
    /// Fails if the caller has used its share. The call must then end with that error.
    pub(super) fn mark_busy(&mut self, id: u64, caller: Caller) -> Result<(), Status> {
        if let Some(entry) = self.entries.get_mut(&id).filter(|entry| entry.permit.is_none()) {
            entry.permit = Some(self.quota.take(caller, 1)?);
            entry.has_been_busy = true;
        }
        Ok(())
    }

    /// Returns the next input for the service that this table generates itself: the cancellation of
    /// a closed connection's call, or `Input::Writable` for a call that waited for memory.
    pub(super) fn next_input(&mut self) -> Option<(CallKey, Input)> {
        if let Some(call) = self.cancelled.pop_front() {
            return Some((call, Input::Cancelled));
        }
        loop {
            let call = self.next_to_resume()?;
            self.starved.remove(&call);
            if self.method(call).is_some() {
                return Some((call, Input::Writable));
            }
        }
    }

    /// Returns the bytes that the table may hold before the large responses of every client wait.
    fn max_held_bytes(&self) -> usize {
        self.budget(if self.spared.is_empty() { 100 } else { 150 })
    }

    /// Returns the bytes that this loop may hold, if all loops together may hold `percent` of the
    /// memory budget.
    fn budget(&self, percent: u128) -> usize {
        let bytes = self.shared.budget_bytes() as u128 * percent / 100;
        self.held_pool.limit(bytes.try_into().unwrap_or(usize::MAX))
    }

    fn publish_held_bytes(&mut self) {
        self.held_pool.set(self.held_bytes / READ_BYTES * READ_BYTES);
    }

    pub(super) fn is_over_budget(&self) -> bool {
        self.held_bytes >= self.budget(100)
    }

    /// Returns whether the large responses of a connection must wait for memory.
    fn must_wait(&self, id: u64) -> bool {
        let is_spared = |connection: &Connection| self.spared.contains(&connection.caller.client);
        self.held_bytes >= self.max_held_bytes()
            || self.is_over_budget() && self.get(id).is_some_and(is_spared)
    }

    fn next_to_resume(&self) -> Option<CallKey> {
        if self.held_bytes >= self.max_held_bytes() {
            return None;
        }
        self.starved.iter().copied().find(|call| !self.must_wait(call.connection))
    }

    fn method(&mut self, call: CallKey) -> Option<Method> {
        self.protocol(call.connection)?.method(call.number)
    }

    /// Returns a connection's protocol. Use [`with_protocol`](Self::with_protocol) for anything
    /// that creates output.
    fn protocol(&mut self, id: u64) -> Option<&mut (dyn Protocol + 'static)> {
        self.entries.get_mut(&id)?.connection.protocol()
    }

    /// Writes the output of the whole turn, and then enforces the memory budget.
    pub(super) fn end_turn(&mut self) {
        for id in std::mem::take(&mut self.scheduled) {
            if let Some(reason) = self.protocol(id).and_then(Protocol::take_rejection) {
                self.log_rejection(id, &reason);
            }
            let Some(entry) = self.entries.get_mut(&id) else { continue };
            entry.is_scheduled = false;
            let mut cancelled = Vec::new();
            let result = entry.connection.write(self.now, &mut cancelled);
            // Count the bytes only for a connection that has had an authorized call. Connections
            // that only probe or scrape the gateway are not client traffic.
            if entry.has_been_busy {
                self.received_bytes += std::mem::take(&mut entry.connection.received_bytes);
                self.sent_bytes += std::mem::take(&mut entry.connection.sent_bytes);
            }
            self.cancel(id, cancelled);
            self.close_after_error(id, result);
            self.update(id);
        }
        if self.is_over_budget() {
            if self.eviction_at.is_none() {
                self.schedule_eviction();
            }
            if self.survey_at.take_if(|at| *at <= self.now).is_some() {
                self.publish_survey();
            }
            if self.eviction_at <= Some(self.now) || self.is_far_over_budget() {
                self.evict_largest();
            }
        } else {
            self.cancel_eviction();
            self.all_waiting_since = None;
            self.spared.clear();
        }
        self.publish_held_bytes();
        self.publish_counts();
        self.sums.publish(self.metrics());
    }

    /// Schedules an eviction after [`OVER_BUDGET_GRACE`], which gives the callers time to read. If
    /// there are other loops, it also schedules a `Survey` of this loop's memory for them. That
    /// visits all connections, so it is delayed briefly in case memory falls below the budget
    /// first.
    fn schedule_eviction(&mut self) {
        self.eviction_at = Some(self.now + OVER_BUDGET_GRACE);
        self.survey_at = self.shared.limits.pools.next_check(self.now);
    }

    fn cancel_eviction(&mut self) {
        if self.eviction_at.take().is_some() {
            (self.survey_at, self.has_deferred) = (None, false);
            // Publish the lower total before withdrawing the survey. Otherwise another loop could
            // see the memory as still in use, but find no client that holds it.
            self.publish_held_bytes();
            lock(&self.shared.surveys).remove(&self.index);
        }
    }

    fn publish_survey(&self) {
        let mut survey = Survey::default();
        for Entry { connection, held_bytes, .. } in self.entries.values().map(Box::as_ref) {
            if connection.is_reading(self.now) {
                survey.reading += held_bytes;
            } else {
                *survey.stalled.entry(connection.caller.client).or_default() += held_bytes;
            }
        }
        lock(&self.shared.surveys).insert(self.index, survey);
    }

    /// Returns the sum of the other loops' surveys.
    fn survey_of_others(&self) -> Survey {
        let mut sum = Survey::default();
        let surveys = lock(&self.shared.surveys);
        for (_, survey) in surveys.iter().filter(|(index, _)| **index != self.index) {
            sum.reading += survey.reading;
            for (client, bytes) in &survey.stalled {
                *sum.stalled.entry(*client).or_default() += bytes;
            }
        }
        sum
    }

    /// Returns all connections in the order in which an eviction ends their calls, highest rank
    /// first. A connection's rank is the bytes that its client would hold if all of that client's
    /// larger connections were closed. `elsewhere` has the bytes that each client holds in other
    /// loops. They count only for a large connection, because closing a small one would gain
    /// nothing.
    fn rank(&self, elsewhere: &BTreeMap<Account, usize>) -> BinaryHeap<(usize, u64)> {
        let mut holders: Vec<_> =
            self.entries.iter().map(|(id, entry)| (entry.held_bytes, *id)).collect();
        holders.sort_unstable();
        let mut totals = BTreeMap::new();
        for (bytes, id) in &mut holders {
            let client = self.entries[id].connection.caller.client;
            let total = totals.entry(client).or_insert(0);
            *total += *bytes;
            *bytes = *total + elsewhere.get(&client).filter(|_| *bytes >= READ_BYTES).unwrap_or(&0);
        }
        holders.into()
    }

    /// Brings the table's records of a connection up to date.
    fn update(&mut self, id: u64) {
        let Some(entry) = self.entries.get_mut(&id) else { return };
        entry.recount(&mut self.held_bytes);

        let progress = entry.connection.large_progress();
        if progress
            .zip(entry.large_progress)
            .is_none_or(|(bytes, (last, _))| bytes >= last + PROGRESS_BYTES)
        {
            entry.large_progress = progress.map(|bytes| (bytes, self.now + STALL_TIMEOUT));
        }
        let stalled_at = entry.large_progress.map_or(Instant::MAX, |(_, at)| at);
        if stalled_at <= self.now {
            self.log_rejection(id, &routes::unread_response());
            return self.evict(id);
        }

        if entry.has_been_busy
            && let Some(since) = entry.idle_since.take()
        {
            self.idle.remove(&(since, id));
        }
        if entry.connection.is_idle() {
            entry.permit = None;
        }
        if entry.permit.is_none() && entry.idle_since.is_none() {
            entry.idle_since = Some(self.now);
            self.idle.insert((self.now, id));
        }

        if entry.connection.is_accepted {
            self.unauthenticated.remove(&id);
        }
        if entry.connection.awaits_handshake_step()
            && !std::mem::replace(&mut entry.is_queued, true)
        {
            self.handshakes.push_back(id);
        }

        let deadline = entry.connection.deadline().min(stalled_at);
        if deadline < entry.timer.map_or(Instant::MAX, |(at, _)| at)
            && let Some((_, replaced)) =
                entry.timer.replace((deadline, self.timers.insert(deadline, id)))
        {
            self.timers.cancel(replaced);
        }
        if entry.connection.has_work() {
            self.schedule(id);
        }
    }

    fn is_far_over_budget(&self) -> bool {
        self.held_bytes >= self.budget(200)
    }

    /// Ends calls on the largest connection of the client that holds the most memory, until a
    /// quarter of the budget is free. Freeing less would let their callers fill the budget again
    /// immediately.
    ///
    /// A call whose caller is reading will free its memory by itself. So a connection that is
    /// reading loses only its stalled calls, unless the table is far over its budget, or all
    /// clients have waited for [`READING_TIME`]. Fast readers free their memory well before that.
    /// If a client in another loop holds more than the next one here, this loop stops once, so that
    /// the other loop can end that client's calls first.
    fn evict_largest(&mut self) {
        let (now, budget_bytes) = (self.now, self.shared.budget_bytes());
        let elsewhere = self.survey_of_others();
        let is_urgent = self.is_far_over_budget();
        let may_defer = !std::mem::take(&mut self.has_deferred) && !is_urgent;
        let rival = elsewhere.stalled.values().copied().max().filter(|_| may_defer).unwrap_or(0);
        // Do not count the memory of connections that are reading in other loops, because it will
        // be freed without an eviction.
        let goal = self.held_pool.limit_after(budget_bytes / 4 * 3, elsewhere.reading);
        let mut holders = self.rank(&elsewhere.stalled);
        let bytes_before = self.held_bytes;
        let calls_before = self.shared.evicted_calls.get();
        let connections_before = self.evicted;
        let mut readers = Vec::new();
        let mut reading_bytes = 0;
        while self.held_bytes - reading_bytes > goal
            && let Some((rank, id)) = holders.pop()
        {
            if rank < rival {
                self.has_deferred = true;
                break;
            }
            let held_before = self.held_bytes;
            let excess = held_before - reading_bytes - goal;
            let is_reading = self.entries[&id].connection.is_reading(now);
            if is_reading {
                self.end_calls(id, excess, Victims::Stalled);
                reading_bytes += self.entries[&id].held_bytes;
                readers.push(id);
            } else if self.free_memory(id, excess) {
                holders
                    .push((rank.saturating_sub(held_before.saturating_sub(self.held_bytes)), id));
            }
        }
        self.spared = readers.iter().map(|id| self.entries[id].connection.caller.client).collect();
        self.all_waiting_since = (self.held_bytes >= self.max_held_bytes())
            .then(|| self.all_waiting_since.unwrap_or(now));
        let max_bytes = match self.all_waiting_since {
            _ if self.has_deferred => usize::MAX,
            Some(since) if now >= since + READING_TIME => self.budget(100),
            _ if self.is_far_over_budget() => self.max_held_bytes(),
            _ => usize::MAX,
        };
        for id in readers {
            while self.held_bytes >= max_bytes
                && self.free_memory(id, self.held_bytes - max_bytes + 1)
            {}
        }
        if self.is_over_budget() {
            self.schedule_eviction();
        } else {
            self.cancel_eviction();
        }
        let calls = self.shared.evicted_calls.get() - calls_before;
        let connections = self.evicted - connections_before;
        if calls + connections == 0 {
            return;
        }
        self.shared.limits.record_reached(Limit::BufferBytes);
        let mebibytes = bytes_before.saturating_sub(self.held_bytes) >> 20;
        log::warn!(
            "ended {calls} calls and closed {connections} connections that held {mebibytes} MiB of \
             requests and unread responses, to stay within the limit {}={budget_bytes}",
            Limit::BufferBytes
        );
    }

    /// Ends large calls of a connection to free up to `bytes`. Closes the connection instead if it
    /// has no large call, or if its caller has stopped reading. Returns whether the connection is
    /// still open.
    fn free_memory(&mut self, id: u64, bytes: usize) -> bool {
        let connection = &self.entries[&id].connection;
        let is_frozen = connection.stream.unsent() > 0 && !connection.is_reading(self.now);
        let stays_open = !is_frozen && self.end_calls(id, bytes, Victims::Large) > 0;
        if !stays_open {
            self.evict(id);
        }
        stays_open
    }

    /// Runs [`Protocol::end_calls`] on a connection.
    fn end_calls(&mut self, id: u64, bytes: usize, victims: Victims) -> usize {
        let now = self.now;
        self.with_protocol(id, |protocol| protocol.end_calls(now, bytes, victims)).unwrap_or(0)
    }

    fn close_after_error(&mut self, id: u64, result: io::Result<()>) {
        let Err(error) = result else { return };
        if let Some(error) = net::tls_error(&error) {
            // Operators search their logs for the phrase with which etcd reports a failed
            // handshake.
            let reason =
                format!("{} (rejected connection on client endpoint)", tls::explain(error));
            self.log_rejection(id, &reason);
        } else if self.get(id).is_some_and(Connection::is_in_handshake) {
            let reason = format!("its connection ended during the TLS handshake: {error}");
            self.log_rejection(id, &reason);
        } else {
            log::debug!("closing connection {id}: {error}");
        }
        self.remove(id);
    }

    /// Logs why a connection or one of its requests was rejected. The line omits the caller's port,
    /// so that the rate limit recognises a caller that reconnects.
    fn log_rejection(&mut self, id: u64, reason: &str) {
        let Some(connection) = self.get(id) else { return };
        let caller = connection
            .peer
            .map_or("an unknown address".to_owned(), |peer| peer.ip().to_canonical().to_string());
        let line =
            format!("rejected a caller at {caller}: {}", reason.replace(char::is_control, " "));
        if connection.is_authenticated {
            self.log.warn(self.now, line);
        } else {
            self.log.warn_of_unauthenticated(self.now, line);
        }
    }

    /// Closes a connection to stay within a limit.
    fn evict(&mut self, id: u64) {
        self.evicted += 1;
        self.remove(id);
    }

    /// Removes and returns a connection if the node must serve it from now on.
    pub(super) fn take_for_node(&mut self, id: u64) -> Option<Connection> {
        let is_for_node = self.entries.get_mut(&id)?.connection.is_for_node();
        if is_for_node { self.remove(id) } else { None }
    }

    fn remove(&mut self, id: u64) -> Option<Connection> {
        let mut entry = self.entries.remove(&id)?;
        self.cancel(id, entry.connection.abort(self.now));
        self.held_bytes -= entry.held_bytes;
        self.unauthenticated.remove(&id);
        if let Some(since) = entry.idle_since {
            self.idle.remove(&(since, id));
        }
        if let Some((_, timer)) = entry.timer {
            self.timers.cancel(timer);
        }
        self.publish_counts();
        Some(entry.connection)
    }

    fn cancel(&mut self, connection: u64, numbers: Vec<u64>) {
        self.cancelled.extend(numbers.into_iter().map(|number| CallKey { connection, number }));
    }

    /// Asks every caller to close its connection once its calls have ended.
    pub(super) fn shut_down(&mut self) {
        self.schedule_all();
        for entry in self.entries.values_mut() {
            entry.connection.shut_down(self.now);
        }
    }

    /// Returns the time at which the next turn is due if no event arrives.
    pub(super) fn next_turn(&self) -> Instant {
        if self.next_to_resume().is_some()
            || !self.scheduled.is_empty()
            || !self.cancelled.is_empty()
            || !self.handshakes.is_empty()
        {
            return Instant::ZERO;
        }
        // Check again soon if calls wait for memory, because other loops may free some without
        // waking this one.
        let recheck_at =
            self.shared.limits.pools.next_check(self.now).filter(|_| !self.starved.is_empty());
        let times = [self.timers.next_wake(), self.eviction_at, self.survey_at, recheck_at];
        times.into_iter().flatten().min().unwrap_or(Instant::MAX)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns this loop's part of each metric.
    fn metrics(&self) -> [usize; 6] {
        let (received, sent) = (self.received_bytes, self.sent_bytes);
        let evicted_calls = self.shared.evicted_calls.get();
        [self.entries.len(), self.held_bytes, self.evicted, evicted_calls, received, sent]
    }

    /// Adds the metrics of the connections of all loops to `out`.
    pub(super) fn write_metrics(&self, out: &mut Exposition) {
        let [open, held_bytes, evicted, evicted_calls, received, sent] =
            self.sums.with(self.metrics());
        out.gauge("kv_gateway_connections", "Open connections from callers.", open);
        let help = "Memory held by requests and unsent responses.";
        out.gauge("kv_gateway_held_bytes", help, held_bytes);
        let help = "Connections closed to stay within a limit.";
        out.counter("kv_gateway_evicted_connections_total", help, evicted);
        let help = "Calls ended to free the memory of their requests and unread responses.";
        out.counter("kv_gateway_evicted_calls_total", help, evicted_calls);
        let help = "Bytes received from callers.";
        out.counter("etcd_network_client_grpc_received_bytes_total", help, received);
        out.counter("etcd_network_client_grpc_sent_bytes_total", "Bytes sent to callers.", sent);
    }

    /// Responds to a connection's last request for a page, such as `/metrics`. It then enforces the
    /// memory budget, because any HTTP/2 client can request thousands of pages at once.
    pub(super) fn send_page(&mut self, connection: u64, reply: kvstore_http::Response) {
        self.with_protocol(connection, |protocol| protocol.send_page(reply));
        self.enforce_budget();
    }

    /// Ends calls immediately if the loop holds twice its memory budget. One turn can produce any
    /// number of responses, so this check cannot wait for the end of the turn.
    fn enforce_budget(&mut self) {
        if self.is_far_over_budget() {
            self.evict_largest();
        }
    }
}

impl Output for Connections {
    fn send_payload(&mut self, call: CallKey, payload: Payload) {
        self.meter.on_payload(call, &payload);
        self.with_protocol(call.connection, |protocol| protocol.send(call.number, payload));
        self.enforce_budget();
    }

    fn respond(&mut self, call: CallKey, response: Response, permit: Permit) {
        let payload = Payload::Response(response, Some(permit));
        self.meter.on_payload(call, &payload);
        self.meter.on_ended(call);
        self.with_protocol(call.connection, |protocol| {
            protocol.send(call.number, payload);
            protocol.finish(call.number, Ok(()));
        });
        self.enforce_budget();
    }

    fn finish(&mut self, call: CallKey, result: Result<(), Status>) {
        if let Err(status) = &result
            && status.is_denial()
        {
            self.log_rejection(call.connection, &status.message);
        }
        self.meter.on_ended(call);
        self.with_protocol(call.connection, |protocol| protocol.finish(call.number, result));
    }

    fn has_capacity(&mut self, call: CallKey) -> bool {
        if self.must_wait(call.connection) && self.method(call).is_some_and(waits_for_memory) {
            self.starved.insert(call);
            return false;
        }
        self.has_own_capacity(call)
    }

    fn has_own_capacity(&mut self, call: CallKey) -> bool {
        // This does not schedule the connection, because it creates no output.
        self.protocol(call.connection).is_some_and(|protocol| protocol.has_capacity(call.number))
    }

    fn is_full(&mut self, call: CallKey) -> bool {
        self.protocol(call.connection).is_some_and(|protocol| protocol.is_full(call.number))
    }

    fn is_reading(&mut self, call: CallKey) -> bool {
        self.get(call.connection).is_some_and(|it| it.is_reading(self.now))
    }

    fn pause_requests(&mut self, call: CallKey, is_paused: bool) {
        self.with_protocol(call.connection, |protocol| {
            protocol.pause_requests(call.number, is_paused)
        });
    }
}

/// Returns whether the responses of `method` are held back while the gateway is above its memory
/// budget. Those of writes and keep-alives never are.
fn waits_for_memory(method: Method) -> bool {
    use Method::{Leader, Observe, Range, RangeStream, Watch};
    matches!(method, Watch | Range | RangeStream | Leader | Observe)
}
