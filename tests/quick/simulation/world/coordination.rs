//! Runs the [coordination workload](crate::coordination) on the clients' dispatchers.

use bytes::Bytes;
use kvstore::client::Error;
use kvstore::client::unstable::dispatcher::{CallId, Completion, LinkId};
use kvstore_core::time::Duration;
use kvstore_core::types::Revision;
use kvstore_protocol::client::{Operation, Request, RequestBody, Response, ResponseBody};

use super::{Phase, SimEvent, World};
use crate::checker::violated;
use crate::coordination::{Coordinator, Counter, Watcher};
use crate::node::encoded;
use crate::operations::Asked;
use crate::users;

/// The mean time between two bursts of a client's requests.
const MEAN_PAUSE: Duration = Duration::from_millis(150);
/// The maximum number of calls that a client has in flight, besides those of the lock and the
/// single-key workload.
const MAX_CALLS: usize = 4;
/// The maximum number of watches per client.
const MAX_WATCHES: usize = 2;

impl World {
    pub(super) fn schedule_burst(&mut self, client: usize) {
        if self.plan.clients.coordinates && client < self.plan.clients.asking {
            let at = self.now + self.clients.requests.rng.around(MEAN_PAUSE);
            self.queue.add(at, SimEvent::Burst { client });
        }
    }

    /// Starts a few calls at once, and sometimes opens or cancels a watch.
    pub(super) fn on_burst(&mut self, client: usize) {
        self.grant_credit(client);
        // A limited user only watches, because the other requests need keys that it never has
        // access to.
        let is_limited = self.plan.clients.has_users && users::is_limited(client);
        if !is_limited {
            self.use_lock(client);
        }
        if self.phase == Phase::Calm {
            let coordinator = &self.clients.all[client].coordinator;
            if !coordinator.slow_streams.is_empty()
                || !coordinator.locker.is_idle()
                || !coordinator.registrar.is_idle()
            {
                self.schedule_burst(client);
            }
            return self.pull(client);
        }
        if !is_limited {
            self.change_users(client);
            for _ in 0..self.clients.requests.rng.between(1, 3) {
                self.draw_call(client);
            }
        }
        let this = &mut self.clients.all[client];
        let requests = &mut self.clients.requests;
        if requests.rng.chance(100_000) {
            if this.coordinator.watchers.len() == MAX_WATCHES {
                this.coordinator.watchers.remove(0).cancel(&mut this.dispatcher);
            } else {
                let (keys, options) = requests.watch(self.checker.reference.model());
                let keys = if is_limited { users::granted_keys() } else { keys };
                let known = self.checker.reference.revision_at(self.operations.highest_heard());
                this.coordinator.watchers.push(Watcher::open(
                    &mut this.dispatcher,
                    keys,
                    options,
                    known,
                ));
            }
        }
        self.pull(client);
        self.schedule_burst(client);
    }

    /// Lets the client take its next step with the lock and its registration. Once the cluster is
    /// calm, it ends both.
    fn use_lock(&mut self, client: usize) {
        let this = &mut self.clients.all[client];
        let requests = &mut self.clients.requests;
        let is_calm = self.phase == Phase::Calm;
        let Coordinator { locker, registrar, .. } = &mut this.coordinator;
        let mut writes = locker.draw(&mut this.dispatcher, requests, is_calm, &mut self.guarantees);
        writes.extend(registrar.draw(&mut this.dispatcher, requests, is_calm));
        for operation in writes {
            self.begin_call(client, Asked::Write(operation));
        }
    }

    /// Passes the news of the client's dispatcher to its locker. Returns whether the dispatcher may
    /// have new actions.
    pub(super) fn advance_locker(&mut self, client: usize) -> bool {
        let this = &mut self.clients.all[client];
        let counts = &mut self.stats.coordination;
        this.coordinator.locker.advance(
            &mut this.dispatcher,
            self.now,
            &mut self.guarantees,
            counts,
        )
    }

    fn change_users(&mut self, client: usize) {
        if self.plan.clients.has_users
            && let Some(change) =
                self.checker.reference.users().draw(&mut self.clients.requests.rng)
        {
            self.begin_distinct_call(
                client,
                Asked::Write(Operation::ChangeUsers(Box::new(change))),
            );
        }
    }

    fn draw_call(&mut self, client: usize) {
        let coordinator = &mut self.clients.all[client].coordinator;
        if coordinator.calls.len() >= MAX_CALLS {
            return;
        }
        let Some(asked) =
            coordinator.draw(&mut self.clients.requests, self.checker.reference.model())
        else {
            return;
        };
        self.begin_distinct_call(client, asked);
    }

    /// Starts a call, unless the same write is in flight. An attempt is attributed to its call by
    /// its content.
    fn begin_distinct_call(&mut self, client: usize, asked: Asked) {
        if !matches!(
            &asked,
            Asked::Write(operation) if self.call_that_writes(client, operation).is_some()
        ) {
            self.begin_call(client, asked);
        }
    }

    pub(super) fn begin_call(&mut self, client: usize, asked: Asked) {
        let number = self.operations.begin(self.now, client, asked.clone());
        self.trace.line(self.now, || format!("client {client} asks {number}: {asked:?}"));
        let this = &mut self.clients.all[client];
        let deadline = self.now + self.clients.workload.timeout();
        let call = match asked {
            Asked::Write(operation) => {
                this.dispatcher.begin_write(self.now, deadline, operation, None)
            }
            other => this.dispatcher.begin(self.now, deadline, other.body()),
        };
        if !this.coordinator.calls.is_empty() {
            self.stats.coordination.count(Counter::ConcurrentCalls);
        }
        this.coordinator.calls.insert(call, (number, self.now));
    }

    /// Returns the operation number of the client's coordination call that writes `operation`.
    pub(super) fn call_that_writes(&self, client: usize, operation: &Operation) -> Option<usize> {
        let mut numbers =
            self.clients.all[client].coordinator.calls.values().map(|(number, _)| *number);
        numbers.find(|number| {
            matches!(
                &self.operations.record(*number).asked,
                Asked::Write(it) if it == operation
            )
        })
    }

    /// Checks and handles the result of a call. Returns `false` if the call is not of this
    /// workload.
    pub(super) fn finish_call(
        &mut self,
        client: usize,
        call: CallId,
        result: &Result<Completion, Error>,
    ) -> bool {
        let this = &mut self.clients.all[client];
        let coordinator = &mut this.coordinator;
        let Some((number, began)) = coordinator.calls.remove(&call) else {
            return coordinator.locker.on_read(call, result);
        };
        self.trace.line(self.now, || format!("client {client} ends {number}: {result:?}"));
        self.trace.note(self.now, &[4, client as u64, number as u64, u64::from(result.is_ok())]);
        self.operations.end(self.now, number, result, &self.checker.reference);
        let asked = &self.operations.record(number).asked;
        let counts = &mut self.stats.coordination;
        let model = self.checker.reference.model();
        coordinator.on_result(began, asked, result, (model, &mut self.guarantees), counts);
        if matches!(asked, Asked::Write(write) if coordinator.registrar.awaits(write)) {
            coordinator.registrar.on_written(&mut this.dispatcher, began, result, (model, counts));
        }
        if let Asked::Write(write) = asked
            && coordinator.locker.awaits(write)
            && let Some(next) =
                coordinator.locker.on_written(&mut this.dispatcher, (write, began), result, counts)
        {
            self.begin_call(client, Asked::Write(next));
        }
        true
    }

    /// Checks what the client's watches have received, and closes those that have ended.
    pub(super) fn consume_watches(&mut self, client: usize) {
        let this = &mut self.clients.all[client];
        let reference = &self.checker.reference;
        for mut watcher in std::mem::take(&mut this.coordinator.watchers) {
            let is_open = watcher.consume(
                &mut this.dispatcher,
                reference.model(),
                &mut self.stats.coordination,
            );
            if self.plan.clients.has_users {
                reference.users().check_event(client, reference.index_of(watcher.delivered()));
            }
            if let Some(known) = watcher.denied_since() {
                reference.users().check_denied_watch(client, reference.index_of(known));
                self.stats.coordination.count(Counter::DeniedWatches);
            }
            match is_open {
                true => {
                    self.operations.on_revision_seen(watcher.delivered(), reference);
                    this.coordinator.watchers.push(watcher);
                }
                false => watcher.cancel(&mut this.dispatcher),
            }
        }
    }

    /// Starts some watch streams with almost no credit, which [`Self::grant_credit`] then supplies
    /// slowly.
    ///
    /// A run writes too little to use up the credit that the library grants, so no watch would fall
    /// behind.
    pub(super) fn withhold_credit(&mut self, client: usize, link: LinkId, request: &mut Request) {
        let streams = &mut self.clients.all[client].coordinator.slow_streams;
        let rng = &mut self.clients.requests.rng;
        match &mut request.body {
            RequestBody::Watch { credit, .. }
                if self.phase == Phase::Faults && rng.chance(300_000) =>
            {
                *credit = rng.below(200) as u32;
                streams.push((link, request.id));
                self.stats.coordination.count(Counter::SlowWatches);
            }
            RequestBody::CancelWatch { watch } => {
                streams.retain(|stream| *stream != (link, *watch))
            }
            _ => {}
        }
    }

    /// Grants a little credit to one of the client's slow streams, or plenty once the cluster is
    /// calm.
    fn grant_credit(&mut self, client: usize) {
        let this = &mut self.clients.all[client];
        let rng = &mut self.clients.requests.rng;
        let streams = &mut this.coordinator.slow_streams;
        streams.retain(|(link, _)| this.links.contains_key(link));
        let Some(&(link, watch)) = streams.first() else { return };
        streams.rotate_left(1);
        let bytes = if self.phase == Phase::Calm { 1 << 24 } else { rng.below(500) as u32 };
        let body = RequestBody::WatchCredit { watch, bytes };
        let request = Request { id: u64::MAX, time_left_ms: 1, options: Default::default(), body };
        self.send_request(client, link, &request);
    }

    /// Sometimes encodes only the first few of a frame's events. The caller then breaks the
    /// connection.
    ///
    /// A node may end a frame after any event, but a run's revisions are too small to need several
    /// frames.
    pub(super) fn split_events(&mut self, response: &Response) -> Option<Bytes> {
        let ResponseBody::Events { events, .. } = &response.body else { return None };
        let rng = &mut self.clients.requests.rng;
        if events.len() < 2 || self.phase != Phase::Faults || !rng.chance(20_000) {
            return None;
        }
        self.stats.coordination.count(Counter::SplitFrames);
        let (sent, lost) = events.split_at(1 + rng.index(events.len() - 1));
        let complete = Revision(lost[0].pair.mod_revision.0 - 1);
        let body = ResponseBody::Events { events: sent.to_vec(), complete };
        Some(encoded(|out| Response { body, ..*response }.encode(out)))
    }

    pub(super) fn count_resumed_watch(&mut self, client: usize, request: &RequestBody) {
        if self.clients.all[client]
            .coordinator
            .watchers
            .iter()
            .any(|watcher| watcher.is_resumed_by(request))
        {
            self.stats.coordination.count(Counter::ResumedWatches);
        }
    }

    pub fn check_expiries(&mut self) {
        for _ in 0..self.guarantees.on_commits(self.now, self.checker.reference.model()) {
            self.stats.coordination.count(Counter::ExpiredLeases);
            // While a deadline is replicated, a working leader logs a timestamp every second, except
            // during a leadership transfer. A stalled leader's clock runs on for at most an election
            // timeout, and a grace period makes up for a slow commit.
            let step = self.checker.reference.model().deadlines.longest_step();
            if step > Duration::from_secs(1) + self.plan.timing.election_max * 2 {
                violated!(
                    "an outage expires nothing",
                    "a lease expired when cluster time leapt by {step:?}"
                );
            }
        }
    }

    /// Checks that a healthy cluster without new requests has ended all leases, calls and watch
    /// backlogs.
    pub(super) fn check_coordination_at_rest(&self) {
        let model = self.checker.reference.model();
        let members = self.members();
        if !model.leases().is_empty() {
            violated!("abandoned leases end", "{:?} still exist", model.leases());
        }
        for (client, this) in self.clients.all.iter().enumerate() {
            if !this.coordinator.calls.is_empty() {
                violated!(
                    "every request is answered",
                    "client {client} awaits {:?}",
                    this.coordinator.calls
                );
            }
            if self.knows_any(client, &members) {
                if !this.coordinator.locker.is_idle() {
                    violated!(
                        "every waiter gets the lock",
                        "client {client}: {:?}",
                        this.coordinator.locker
                    );
                }
                for watcher in &this.coordinator.watchers {
                    watcher.check_caught_up(model);
                }
            }
        }
    }
}
