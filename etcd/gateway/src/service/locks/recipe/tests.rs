//! Runs a waiter against a model of its queue, and deletes each key at every step, in every
//! combination.
//!
//! A lease that expires deletes its key, so the two differ only before the waiter has joined.

use super::*;
use crate::api::{LockRequest, RangeResponse, ResponseOp, WatchResponse};

/// The keys of the holder, the predecessor and the waiter.
const KEYS: [&str; 3] = ["job/1", "job/2", "job/3"];
const WAITER: usize = 2;
/// The steps of a waiter that waits twice: the join, and then twice two new watches, an event and a
/// read.
const STEPS: usize = 9;

#[derive(Clone, Copy, Debug)]
struct Scenario {
    /// The step before which each key is deleted.
    deletions: [Option<usize>; 3],
    /// Whether each deletion is immediately dropped from the history.
    compacts: bool,
    /// Whether the newer watch is served first if both have an event.
    is_reversed: bool,
}

/// The store, and the watches of the recipe's current step.
#[derive(Default)]
struct Store {
    revision: i64,
    compacted: i64,
    created: [i64; 3],
    deleted: [Option<i64>; 3],
    /// The key and the first revision of each watch.
    watches: Vec<(usize, i64)>,
}

impl Store {
    fn delete(&mut self, key: usize, compacts: bool) {
        self.revision += 1;
        self.deleted[key] = Some(self.revision);
        if compacts {
            self.revision += 1;
            self.compacted = self.revision;
        }
    }

    /// Returns the `create_revision` of a key, which is 0 if it does not exist.
    fn create_revision(&self, key: usize) -> i64 {
        if self.deleted[key].is_some() { 0 } else { self.created[key] }
    }

    fn txn(&mut self, txn: &TxnRequest) -> Result<Response, Status> {
        let holds = |compare: &Compare| {
            compare.create_revision == Some(self.create_revision(index(&compare.key)))
        };
        let succeeded = txn.compare.iter().all(holds);
        let mut responses = Vec::new();
        for op in if succeeded { &txn.success } else { &txn.failure } {
            if op.request_put.is_some() {
                if self.deleted[WAITER].is_some() {
                    return Err(Status::LEASE_NOT_FOUND);
                }
                self.revision += 1;
                self.created[WAITER] = self.revision;
            }
            let response_range = op.request_range.as_ref().map(|range| self.newest(range).into());
            responses.push(ResponseOp { response_range, ..ResponseOp::default() });
        }
        let header = Some(ResponseHeader { revision: self.revision, ..ResponseHeader::default() });
        Ok(TxnResponse { header, succeeded, responses }.into())
    }

    fn newest(&self, range: &RangeRequest) -> RangeResponse {
        let max = if range.max_create_revision == 0 { i64::MAX } else { range.max_create_revision };
        let newest = (0..KEYS.len()).rfind(|key| (1..=max).contains(&self.create_revision(*key)));
        RangeResponse {
            kvs: Vec::from_iter(newest.map(|key| pair(key, self.created[key]))),
            ..Default::default()
        }
    }

    fn watch(&mut self, create: &WatchCreateRequest) -> Response {
        let start =
            if create.start_revision == 0 { self.revision + 1 } else { create.start_revision };
        self.watches.push((index(&create.key), start));
        WatchResponse { created: true, ..WatchResponse::default() }.into()
    }

    /// Returns the response that is due to a watch, if any.
    fn report(&self, (key, start): (usize, i64)) -> Option<Response> {
        let deleted = self.deleted[key].filter(|deleted| *deleted >= start)?;
        if deleted < self.compacted {
            return Some(WatchResponse { canceled: true, ..WatchResponse::default() }.into());
        }
        let kv = Some(pair(key, deleted));
        let prev_kv = Some(pair(key, self.created[key]));
        let events = vec![Event { r#type: EventType::Delete as i32, kv, prev_kv }];
        Some(WatchResponse { events, ..WatchResponse::default() }.into())
    }

    /// Serves the next request of the recipe's step, or else one of its watches.
    fn serve(&mut self, recipe: &Recipe, is_reversed: bool) -> Option<Result<Response, Status>> {
        match recipe.requests().unwrap().get(self.watches.len()) {
            Some(Request::Txn(txn)) => Some(self.txn(txn)),
            Some(Request::Watch(watch)) => {
                Some(Ok(self.watch(watch.create_request.as_ref().unwrap())))
            }
            Some(other) => panic!("{other:?}"),
            None => {
                let mut due = self.watches.iter().filter_map(|watch| self.report(*watch)).map(Ok);
                if is_reversed { due.next_back() } else { due.next() }
            }
        }
    }
}

fn index(key: &Bytes) -> usize {
    KEYS.iter().position(|known| key == known).unwrap()
}

fn pair(key: usize, mod_revision: i64) -> KeyValue {
    KeyValue { key: KEYS[key].into(), mod_revision, ..KeyValue::default() }
}

/// Returns the result of the call, or `None` if it still waits, and the store at that point.
fn run(scenario: Scenario) -> (Option<Result<(), Status>>, Store) {
    let mut store = Store { revision: 3, created: [2, 3, 0], ..Store::default() };
    let mut recipe = Recipe::new(LockRequest { name: "job".into(), lease: 3 }.into()).unwrap();
    for step in 0..2 * STEPS {
        for key in (0..KEYS.len()).filter(|key| scenario.deletions[*key] == Some(step)) {
            store.delete(key, scenario.compacts);
        }
        let next = match store.serve(&recipe, scenario.is_reversed) {
            Some(Ok(response)) => recipe.on_response(response, &mut drop),
            Some(Err(status)) => recipe.on_error(status),
            None => Next::Continue,
        };
        match next {
            Next::Continue => {}
            Next::Step | Next::Retry => store.watches.clear(),
            Next::End(result) => return (Some(result), store),
        }
    }
    (None, store)
}

/// Promise: Locks through the gateway.
#[test]
fn waiter_notices_a_deletion_at_any_step() {
    let steps = || (0..STEPS).map(Some).chain([None]);
    for deletions in
        steps().flat_map(|a| steps().flat_map(move |b| steps().map(move |c| [a, b, c])))
    {
        for (compacts, is_reversed) in [(false, false), (false, true), (true, false), (true, true)]
        {
            let scenario = Scenario { deletions, compacts, is_reversed };
            let (result, store) = run(scenario);
            let expected = match store.deleted {
                _ if deletions[WAITER] == Some(0) => {
                    Some(Err(Status { code: Code::UNKNOWN, ..Status::LEASE_NOT_FOUND }))
                }
                [_, _, Some(_)] => Some(Err(error("mutex: session is expired"))),
                [Some(_), Some(_), None] => Some(Ok(())),
                _ => None,
            };
            assert_eq!(result, expected, "{scenario:?}");
        }
    }
}
