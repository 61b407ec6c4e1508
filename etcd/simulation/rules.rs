//! What the gateways promise their callers, checked against the model of the committed history.

use std::collections::BTreeSet;

use bytes::Bytes;
use kv_gateway::api::{
    self, LeaseResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, Request,
    ResponseHeader, Status, WatchResponse,
};
use kv_gateway::call::CallKey;
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::Revision;
use kvstore_protocol::client::{Event, KeyValue};
use kvstore_simulator::gateway::Model;
use kvstore_simulator::violated;

use crate::callers::{Call, Lease, PREFIX, TTL};
use crate::counts::Counter;
use crate::run::{CALLERS, Run};

/// The most bytes that a gateway may hold for the nodes.
const MAX_UNSENT_BYTES: usize = 32 << 20;
/// The time by which a unary call has ended: the gateway's default timeout, and the interval at
/// which it is checked.
const LONGEST_CALL: Duration = Duration::from_millis(20_200);

/// What the rules must remember.
#[derive(Default)]
pub(crate) struct Rules {
    /// Calls that begin before this time may fail, because of an outage. It is `Instant::MAX`
    /// during one.
    pub(crate) calls_excused_until: Instant,
    /// Leases that have not been renewed since this time may expire, because a gateway was cut off
    /// from all nodes. An outage of the cluster is no excuse, because it stops cluster time.
    pub(crate) leases_excused_until: Instant,
    /// The newest revision in any response to a put or get.
    known: Revision,
    /// The last log index and revision whose changes have been checked.
    checked: (u64, Revision),
    /// The numbers at the start of all committed values.
    committed: BTreeSet<Bytes>,
    last_number: u64,
}

impl Rules {
    pub(crate) fn known(&self) -> Revision {
        self.known
    }

    /// Returns a new number for a call or a value.
    pub(crate) fn take_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }
}

impl Run<'_> {
    pub(crate) fn model(&self) -> &Model {
        self.world.model()
    }

    /// Checks the entries that were committed since the last call.
    pub(crate) fn check_commits(&mut self) {
        let (index, revision) = self.rules.checked;
        if self.world.model_index() == index {
            return;
        }
        self.rules.checked = (self.world.model_index(), self.world.model().revision());
        for Event { pair, .. } in watched(self.world.model(), revision.next()) {
            if !self.rules.committed.insert(pair.value.slice(..8)) {
                violated!(
                    "a write is applied once",
                    "the value at {} was put before",
                    pair.mod_revision
                );
            }
        }
        self.world.check_expiries();
        for caller in 0..CALLERS {
            let Some(Lease { id, renewed, .. }) = self.callers[caller].lease else { continue };
            if self.model().leases().contains(&id) {
                continue;
            }
            if self.rules.leases_excused_until <= renewed {
                let ago = self.world.now.since(renewed);
                violated!(
                    "a renewed lease never expires",
                    "caller {caller} last renewed {id} {ago:?} ago"
                );
            }
            self.count(Counter::ExcusedExpiries);
            self.abandon_lease(caller);
        }
    }

    pub(crate) fn check_renewal(&mut self, caller: usize, response: &LeaseResponse) {
        let lease = self.callers[caller].lease.as_mut().expect("a stream is closed with its lease");
        if (response.id, response.ttl) != (lease.id.0, TTL.as_secs() as i64) {
            violated!(
                "a renewed lease never expires",
                "{response:?} renews {}, which exists",
                lease.id
            );
        }
        lease.renewed = lease.renewing.take().expect("each response has its renewal");
        self.world.guarantees.on_promise(lease.id, lease.renewed, TTL);
        self.count(Counter::Renewals);
    }

    /// Checks that a call or stream has succeeded, unless there is a reason why it need not.
    pub(crate) fn check_end(&mut self, key: CallKey, call: &Call, result: Result<(), Status>) {
        let is_stream = matches!(call.request, None | Some(Request::Watch(_)));
        let is_waiter = matches!(call.request, Some(Request::Campaign(_)));
        let began =
            match &self.callers.get(call.caller).and_then(|caller| caller.lease.as_ref()?.renewing)
            {
                _ if !is_stream && !is_waiter => call.began,
                Some(renewing) if call.request.is_none() => *renewing,
                _ => self.world.now,
            };
        let is_shutting_down =
            self.gateways[call.gateway].as_ref().is_some_and(|it| it.is_shutting_down);
        match result {
            Ok(()) if !is_stream => self.count(Counter::SuccessfulCalls),
            Err(status)
                if status == Status::STOPPED && (is_stream || is_waiter) && is_shutting_down => {}
            Err(_) if call.may_fail => {}
            Err(_) if began < self.rules.calls_excused_until => {
                self.count(Counter::ExcusedFailures)
            }
            _ => violated!(
                "no call fails while a majority is reachable",
                "call {} of caller {} ended after {:?} with {result:?}",
                key.number,
                call.caller,
                self.world.now.since(began)
            ),
        }
    }

    pub(crate) fn check_put(&mut self, put: &PutRequest, response: &PutResponse) {
        let revision = revision_of(&response.header);
        let is_this_put = |Event { pair, previous, .. }: &Event| {
            (pair.mod_revision, &pair.key, &pair.value) == (revision, &put.key, &put.value)
                && response.prev_kv == previous.as_ref().filter(|_| put.prev_kv).map(as_etcd)
        };
        if !self.model().events_from(revision).first().is_some_and(is_this_put) {
            violated!(
                "an acknowledged write is applied",
                "revision {revision} is not the put of {:?}",
                put.key
            );
        }
        self.rules.known = self.rules.known.max(revision);
    }

    pub(crate) fn check_get(&mut self, call: &Call, get: &RangeRequest, response: &RangeResponse) {
        let revision = revision_of(&response.header);
        let mut events =
            self.model().events_from(Revision::FIRST).iter().rev().map(|event| &event.pair);
        let expected =
            events.find(|pair| pair.mod_revision <= revision && pair.key == get.key).map(as_etcd);
        if response.kvs != expected.as_slice() || revision < call.known && !get.serializable {
            violated!(
                "reads are current",
                "{:?} at {revision}, after {} was known",
                get.key,
                call.known
            );
        }
        self.rules.known = self.rules.known.max(revision);
    }

    /// Checks that a response continues its watch exactly where the last one ended, on whichever
    /// stream.
    pub(crate) fn check_watch(&mut self, caller: usize, response: &WatchResponse) {
        let revision = revision_of(&response.header);
        if response.canceled {
            violated!("a watch lasts", "caller {caller} is sent {response:?}");
        }
        let next = *self.callers[caller].next_revision.get_or_insert(revision.next());
        if response.created {
            return;
        }
        // A response without events reports progress.
        let received: Vec<_> =
            response.events.iter().filter_map(|event| event.kv.clone()).collect();
        let covered = received.last().map_or(revision, |pair| Revision(pair.mod_revision as u64));
        let due =
            watched(self.model(), next).take_while(|event| event.pair.mod_revision <= covered);
        if !due.map(|event| as_etcd(&event.pair)).eq(received) {
            violated!(
                "a watch gets each change once",
                "caller {caller} differs from {next} to {covered}"
            );
        }
        self.callers[caller].next_revision = Some(next.max(covered.next()));
        self.count(Counter::WatchResponses);
    }

    /// Checks that all watches have reached `revision`, and that no unary call has outlasted its
    /// deadline.
    pub(crate) fn check_progress(&self, revision: Revision) {
        for (number, caller) in
            self.callers.iter().enumerate().filter(|(_, caller)| caller.has_watch)
        {
            let is_missed = |event: &Event| event.pair.mod_revision <= revision;
            let next = caller.next_revision;
            if next.is_none_or(|next| watched(self.model(), next).next().is_some_and(is_missed)) {
                violated!(
                    "a watch keeps up",
                    "caller {number} is at {next:?}, not beyond {revision}"
                );
            }
        }
        self.check_waiters(revision);
        for (key, call) in &self.calls {
            let has_timeout =
                !matches!(call.request, None | Some(Request::Watch(_) | Request::Campaign(_)));
            if has_timeout && call.began + LONGEST_CALL < self.world.now {
                violated!(
                    "every request is answered",
                    "call {} began at {}",
                    key.number,
                    call.began
                );
            }
        }
    }

    pub(crate) fn check_buffers(&mut self, gateway: usize, unsent_bytes: usize) {
        let most = &mut self.counts.most_unsent_bytes;
        *most = unsent_bytes.max(*most);
        if unsent_bytes > MAX_UNSENT_BYTES {
            violated!("limits hold", "gateway {gateway} holds {unsent_bytes} bytes for the nodes");
        }
    }
}

/// Returns the changes of the watched keys, from `revision` on.
fn watched(model: &Model, revision: Revision) -> impl Iterator<Item = &Event> {
    model
        .events_from(revision)
        .iter()
        .filter(|event| event.pair.key.starts_with(PREFIX[0].as_bytes()))
}

fn revision_of(header: &Option<ResponseHeader>) -> Revision {
    Revision(header.as_ref().expect("every response has a header").revision as u64)
}

fn as_etcd(pair: &KeyValue) -> api::KeyValue {
    api::KeyValue {
        key: pair.key.clone(),
        create_revision: pair.create_revision.0 as i64,
        mod_revision: pair.mod_revision.0 as i64,
        version: pair.version as i64,
        value: pair.value.clone(),
        lease: pair.lease.0,
    }
}
