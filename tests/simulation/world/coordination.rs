//! Runs the [coordination workload](crate::coordination) on the clients' sessions.

use kvstore::client::Error;
use kvstore::client::session::{CallId, Completion};
use kvstore::time::Duration;
use kvstore::wire::client::{Operation, RequestBody};

use super::{Phase, SimEvent, World};
use crate::checker::violated;
use crate::coordination::{Counter, Watcher};
use crate::operations::Asked;

/// The mean time between two bursts of a client's requests.
const MEAN_PAUSE: Duration = Duration::from_millis(150);
/// The maximum number of calls that a client has in flight, besides one of the single-key workload.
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
        if self.phase == Phase::Calm {
            return;
        }
        for _ in 0..self.clients.requests.rng.between(1, 3) {
            self.begin_call(client);
        }
        let (this, requests) = (&mut self.clients.all[client], &mut self.clients.requests);
        if requests.rng.chance(100_000) {
            if this.coordinator.watchers.len() == MAX_WATCHES {
                this.coordinator.watchers.remove(0).cancel(&mut this.session);
            } else {
                let (keys, options) = requests.watch(self.checker.reference.model());
                this.coordinator.watchers.push(Watcher::open(&mut this.session, keys, options));
            }
        }
        self.pull(client);
        self.schedule_burst(client);
    }

    fn begin_call(&mut self, client: usize) {
        let coordinator = &mut self.clients.all[client].coordinator;
        if coordinator.calls.len() == MAX_CALLS {
            return;
        }
        let model = self.checker.reference.model();
        let Some(asked) = coordinator.draw(&mut self.clients.requests, model, &mut self.guarantees) else {
            return;
        };
        // An attempt is attributed to its call by its content, so writes in flight must differ.
        if matches!(&asked, Asked::Write(operation) if self.call_that_writes(client, operation).is_some()) {
            return;
        }
        let number = self.operations.begin(self.now, client, asked.clone());
        self.trace.line(self.now, || format!("client {client} asks {number}: {asked:?}"));
        let (this, deadline) = (&mut self.clients.all[client], self.now + self.clients.workload.timeout());
        let call = match asked {
            Asked::Write(operation) => this.session.begin_write(self.now, deadline, operation, None),
            other => this.session.begin(self.now, deadline, other.body()),
        };
        if !this.coordinator.calls.is_empty() {
            self.stats.coordination.count(Counter::ConcurrentCalls);
        }
        this.coordinator.calls.insert(call, (number, self.guarantees.clock(self.now)));
    }

    /// Returns the operation number of the client's coordination call that writes `operation`.
    pub(super) fn call_that_writes(&self, client: usize, operation: &Operation) -> Option<usize> {
        let mut numbers = self.clients.all[client].coordinator.calls.values().map(|(number, _)| *number);
        numbers.find(
            |number| matches!(&self.operations.record(*number).asked, Asked::Write(it) if it == operation),
        )
    }

    /// Checks and handles the result of a call. Returns `false` if the call is not of this workload.
    pub(super) fn finish_call(
        &mut self,
        client: usize,
        call: CallId,
        result: &Result<Completion, Error>,
    ) -> bool {
        let coordinator = &mut self.clients.all[client].coordinator;
        let Some((number, began)) = coordinator.calls.remove(&call) else { return false };
        self.trace.line(self.now, || format!("client {client} ends {number}: {result:?}"));
        self.trace.note(self.now, &[4, client as u64, number as u64, u64::from(result.is_ok())]);
        self.operations.end(self.now, number, result, &self.checker.reference);
        let (asked, counts) = (&self.operations.record(number).asked, &mut self.stats.coordination);
        coordinator.on_result((began, self.now), asked, result, &mut self.guarantees, counts);
        true
    }

    /// Checks what the client's watches have received, and closes those that have ended.
    pub(super) fn consume_watches(&mut self, client: usize) {
        let (this, model) = (&mut self.clients.all[client], self.checker.reference.model());
        for mut watcher in std::mem::take(&mut this.coordinator.watchers) {
            match watcher.consume(&mut this.session, model, &mut self.stats.coordination) {
                true => this.coordinator.watchers.push(watcher),
                false => watcher.cancel(&mut this.session),
            }
        }
    }

    pub(super) fn count_resumed_watch(&mut self, client: usize, request: &RequestBody) {
        if self.clients.all[client].coordinator.watchers.iter().any(|watcher| watcher.is_resumed_by(request))
        {
            self.stats.coordination.count(Counter::ResumedWatches);
        }
    }

    pub(super) fn check_expiries(&mut self) {
        for _ in 0..self.guarantees.on_commits(self.now, self.checker.reference.model()) {
            self.stats.coordination.count(Counter::ExpiredLeases);
        }
    }

    /// Checks that a healthy cluster without new requests has ended all leases, calls and watch backlogs.
    pub(super) fn check_coordination_at_rest(&self) {
        let (model, members) = (self.checker.reference.model(), self.members());
        if !model.leases().is_empty() {
            violated!("abandoned leases end", "{:?} still exist", model.leases());
        }
        for (client, this) in self.clients.all.iter().enumerate() {
            if !this.coordinator.calls.is_empty() {
                violated!("every request is answered", "client {client} awaits {:?}", this.coordinator.calls);
            }
            if self.knows_any(client, &members) {
                this.coordinator.watchers.iter().for_each(|watcher| watcher.check_caught_up(model));
            }
        }
    }
}
