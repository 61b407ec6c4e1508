//! Runs a contender against a model of its queue, and deletes each key at every step, in every
//! combination.
//!
//! A lease that expires deletes its key. No time passes here, so the contender must notice that
//! without a renewal.

use std::assert_matches;

use kvstore_core::types::LeaseId;
use kvstore_protocol::client::{
    Compare, CompareTarget, Event, EventKind, KeyRange, KeyValue, Op, OpResult, Range, RangeResult,
    SortTarget, StoreError, Txn, TxnResult,
};

use super::*;
use crate::core::Rejection;
use crate::core::dispatcher::locks::{Contender, LockLoss, LockRequest, Standing};

/// The number of keys in the queue, which is too long for the contender to follow at first. The last
/// key is the contender's.
const KEYS: usize = 5;
/// The steps of a contender that waits twice: the watch of its key, the watch of an older key with its
/// event and a read, and the watch of the queue with its events. In the last step, it holds the lock.
const STEPS: usize = 8;

/// The last parts of keys whose order is that of their arrival, and of keys whose order is not.
const RISING: [i64; KEYS] = [1, 2, 3, 4, 5];
const SHUFFLED: [i64; KEYS] = [9, 7, 8, 1, 5];

/// Returns the revision that created `key`.
fn created(key: usize) -> Revision {
    Revision(6 + key as u64)
}

#[derive(Clone, Copy, Debug)]
struct Scenario {
    /// The step before which the first two keys are deleted, then the next two, and then the
    /// contender's. Step 0 follows the write of the contender's key.
    deletions: [Option<usize>; 3],
    /// Whether each deletion is immediately dropped from the history.
    compacts: bool,
    /// Whether the newest watch is served first if several have an event.
    is_reversed: bool,
    /// Whether every sort examines too many keys.
    is_crowded: bool,
    /// The last parts of the keys, from the oldest to the contender's.
    ids: [i64; KEYS],
}

/// A node that sends one frame in each step.
#[derive(Default)]
struct Node {
    keys: [Bytes; KEYS],
    revision: Revision,
    oldest: Revision,
    deleted: [Option<Revision>; KEYS],
    /// Whether a sort examines too many keys, as it does among 600,000 others.
    is_crowded: bool,
    /// The number of keys that the contender's reads have examined.
    examined: usize,
    requests: VecDeque<Request>,
    /// The keys and the next revision of each watch, by the id of its request.
    watches: BTreeMap<u64, (KeyRange, Revision)>,
}

impl Node {
    fn delete(&mut self, key: usize, compacts: bool) {
        self.revision = self.revision.next();
        self.deleted[key] = Some(self.revision);
        if compacts {
            self.revision = self.revision.next();
            self.oldest = self.revision;
        }
    }

    fn index(&self, key: &Bytes) -> usize {
        self.keys.iter().position(|known| known == key).unwrap()
    }

    fn pair(&self, key: usize, mod_revision: Revision) -> KeyValue {
        let lease = LeaseId(key as i64 + 1);
        let pair = KeyValue::new(self.keys[key].clone(), Bytes::new());
        KeyValue { create_revision: created(key), mod_revision, lease, ..pair }
    }

    /// Returns a result with the last keys that `range` selects.
    fn last(&mut self, range: &Range) -> TxnResult {
        let exists = |key: &usize| self.deleted[*key].is_none();
        let all = (0..KEYS).rev().filter(exists).map(|key| self.pair(key, created(key)));
        let mut all = Vec::from_iter(all.filter(|pair| range.keys.contains(&pair.key)));
        self.examined += all.len();
        if range.sort == SortTarget::Key {
            all.sort_by(|a, b| b.key.cmp(&a.key));
        }
        let mut found = all.into_iter().filter(|pair| range.create.contains(pair.create_revision));
        let pairs = found.by_ref().take(range.limit as usize).collect();
        let older = RangeResult { pairs, more: found.next().is_some(), count: 0 };
        TxnResult { succeeded: true, results: vec![OpResult::Range(older)] }
    }

    /// Returns the deletions in `keys` from the revision `from` on, in their order.
    fn events(&self, keys: &KeyRange, from: Revision) -> Vec<Event> {
        let pairs = (0..KEYS).filter_map(|key| Some(self.pair(key, self.deleted[key]?)));
        let pairs = pairs.filter(|pair| keys.contains(&pair.key) && pair.mod_revision >= from);
        let mut events = Vec::from_iter(pairs.map(|pair| Event {
            kind: EventKind::Delete,
            pair,
            previous: None,
        }));
        events.sort_by_key(|event| event.pair.mod_revision);
        events
    }

    fn read(&mut self, txn: &Txn) -> ResponseBody {
        let holds = |compare: &Compare| {
            let key = self.index(&compare.keys.start);
            let lease = self.pair(key, Revision(0)).lease;
            let facts = [CompareTarget::Create(created(key)), CompareTarget::Lease(lease)];
            self.deleted[key].is_none() && facts.contains(&compare.target)
        };
        ResponseBody::Txn(match (txn.compares.iter().all(holds), &txn.then[..]) {
            (true, [Op::Range(range)]) if self.is_crowded && range.sort != SortTarget::Key => {
                return ResponseBody::Outline(TxnResult::new(true, Vec::new()));
            }
            (true, [Op::Range(range)]) => self.last(range),
            (succeeded, _) => TxnResult { succeeded, results: Vec::new() },
        })
    }

    /// Serves the oldest request, or else a watch whose key has been deleted.
    fn serve(&mut self, is_reversed: bool) -> Option<(u64, ResponseBody)> {
        while let Some(Request { id, body, .. }) = self.requests.pop_front() {
            match body {
                RequestBody::Read { txn, .. } => {
                    return Some((id, self.read(&txn)));
                }
                RequestBody::Watch { keys, from, .. } => {
                    let from = if from == Revision(0) { self.revision.next() } else { from };
                    if from < self.oldest {
                        return Some((id, self.compacted()));
                    }
                    self.watches.insert(id, (keys, from));
                    return Some((id, ResponseBody::WatchCreated { oldest: self.oldest }));
                }
                RequestBody::CancelWatch { watch } => _ = self.watches.remove(&watch),
                other => panic!("{other:?}"),
            }
        }
        let all = self.watches.iter().map(|(id, (keys, from))| (*id, self.events(keys, *from)));
        let mut due = all.filter(|(_, events)| !events.is_empty());
        let (id, events) = if is_reversed { due.next_back() } else { due.next() }?;
        if events[0].pair.mod_revision < self.oldest {
            self.watches.remove(&id);
            return Some((id, self.compacted()));
        }
        self.watches.get_mut(&id)?.1 = self.revision.next();
        Some((id, ResponseBody::Events { events, complete: self.revision }))
    }

    fn compacted(&self) -> ResponseBody {
        ResponseBody::Error(RequestError::Store(StoreError::Compacted { oldest: self.oldest }))
    }
}

/// Returns a contender that has just written its key behind the others.
fn join(ids: [i64; KEYS]) -> (Script, Node, Contender) {
    let lease = LeaseId(KEYS as i64);
    let ttl = Duration::from_secs(60);
    let keys = ids.map(|id| format!("job/{}", LeaseId(id)).into());
    let mut node = Node { keys, revision: created(KEYS - 1), ..Node::default() };
    let mut script = Script::with_put_at_leader();
    script.written(A, node.revision.0, false);
    let request = LockRequest::new("job/".into(), lease, crate::LockMode::Exclusive);
    let Op::Range(mut older) = request.txn(Bytes::new()).then.remove(0) else { panic!() };
    older.create.max = created(KEYS - 2);
    let reply = script.done().map(|_| node.last(&older));
    let renewal = script.dispatcher.keep_lease(lease, ttl, script.now);
    let contender = request.into_contender(&mut script.dispatcher, (renewal, ttl), &reply).unwrap();
    (script, node, contender)
}

/// Advances the contender until it waits for the node.
fn settle(Script { dispatcher, now, .. }: &mut Script, node: &mut Node, contender: &mut Contender) {
    loop {
        match dispatcher.pull(*now) {
            Action::Send { request, .. } => node.requests.push_back(request),
            Action::Finished { result, .. } => _ = contender.follow(dispatcher, *now, Some(result)),
            Action::Wait { .. } if contender.follow(dispatcher, *now, None) => {}
            Action::Wait { .. } => return contender.advance(dispatcher, *now),
            other => panic!("{other:?}"),
        }
    }
}

/// Serves the contender until the node has nothing more to send, and returns the number of frames.
fn serve_all(script: &mut Script, node: &mut Node, contender: &mut Contender) -> usize {
    let mut frames = 0;
    settle(script, node, contender);
    while let Some((id, body)) = node.serve(false) {
        frames += 1;
        let response =
            Response { id, revision: node.revision, index: LogIndex(50), term: Term(5), body };
        script.dispatcher.on_response(script.now, script.links[A], response);
        settle(script, node, contender);
    }
    frames
}

/// Returns the contender's final standing. Asserts that it takes the lock only while its key is the
/// only one.
fn run(scenario: Scenario) -> Standing {
    let (mut script, mut node, mut contender) = join(scenario.ids);
    node.is_crowded = scenario.is_crowded;
    settle(&mut script, &mut node, &mut contender);
    for step in 0..2 * STEPS {
        for key in (0..KEYS).filter(|key| scenario.deletions[key / 2] == Some(step)) {
            node.delete(key, scenario.compacts);
        }
        let Some((id, body)) = node.serve(scenario.is_reversed) else { continue };
        let was_queued = *contender.standing() == Standing::Queued;
        let response =
            Response { id, revision: node.revision, index: LogIndex(50), term: Term(5), body };
        script.dispatcher.on_response(script.now, script.links[A], response);
        settle(&mut script, &mut node, &mut contender);
        if was_queued && *contender.standing() == Standing::Holding {
            assert_matches!(
                node.deleted,
                [Some(_), Some(_), Some(_), Some(_), None],
                "step {step} of {scenario:?}"
            );
        }
    }
    contender.standing().clone()
}

#[test]
fn contender_notices_a_deletion_at_any_step() {
    let steps = || (0..STEPS).map(Some).chain([None]);
    for deletions in
        steps().flat_map(|a| steps().flat_map(move |b| steps().map(move |c| [a, b, c])))
    {
        let expected = match deletions {
            [_, _, Some(_)] => Standing::Lost(LockLoss::Removed),
            [Some(_), Some(_), None] => Standing::Holding,
            _ => Standing::Queued,
        };
        for flags in 0..16 {
            let [compacts, is_reversed, is_crowded, is_shuffled] =
                [1, 2, 4, 8].map(|flag| flags & flag != 0);
            let ids = if is_shuffled { SHUFFLED } else { RISING };
            let scenario = Scenario { deletions, compacts, is_reversed, is_crowded, ids };
            assert_eq!(run(scenario), expected, "{scenario:?}");
        }
    }
}

#[test]
fn waiter_examines_no_key_above_those_that_it_found_when_it_joined() {
    let (mut script, mut node, mut contender) = join(RISING);
    node.examined = 0;
    (0..KEYS - 1).for_each(|key| node.delete(key, false));
    serve_all(&mut script, &mut node, &mut contender);
    assert_eq!((contender.standing(), node.examined), (&Standing::Holding, 0));
}

#[test]
fn contender_near_the_head_gets_the_lock_from_the_release_without_a_read() {
    let (mut script, mut node, mut contender) = join(RISING);
    for key in 0..KEYS - 1 {
        assert_eq!(*contender.standing(), Standing::Queued);
        node.delete(key, false);
        let frames = serve_all(&mut script, &mut node, &mut contender);
        assert!(key < 2 || frames == 1, "the release of key {key} took {frames} frames");
    }
    assert_eq!(*contender.standing(), Standing::Holding);
}

#[test]
fn holder_past_its_deadline_keeps_its_lease_until_it_is_asked_and_then_blames_the_renewal() {
    let (mut script, mut node, mut contender) = join(RISING);
    (0..KEYS - 1).for_each(|key| node.delete(key, false));
    serve_all(&mut script, &mut node, &mut contender);
    script.advance(60_000);
    contender.follow(&mut script.dispatcher, script.now, None);
    let renews = |script: &Script| script.dispatcher.next_background_call() < Instant::MAX;
    assert!(*contender.standing() == Standing::Holding && renews(&script));
    contender.advance(&mut script.dispatcher, script.now);
    assert_eq!(*contender.standing(), Standing::Lost(LockLoss::NotRenewed));
    assert!(!renews(&script));
}

#[test]
fn holder_has_no_custom_key_ahead_after_a_handover_without_a_read() {
    let (mut script, mut node, mut contender) = join(SHUFFLED);
    assert!(contender.take_new_custom_key().is_some());
    assert_eq!(contender.take_new_custom_key(), None);
    for key in 0..KEYS - 1 {
        node.delete(key, false);
        serve_all(&mut script, &mut node, &mut contender);
    }
    assert_eq!(contender.take_new_custom_key(), None);
    assert_eq!(contender.standing(), &Standing::Holding);
}

#[test]
fn holder_whose_renewal_is_rejected_holds_until_its_deadline_and_then_blames_the_rejection() {
    let (mut script, mut node, mut contender) = join(RISING);
    (0..KEYS - 1).for_each(|key| node.delete(key, false));
    serve_all(&mut script, &mut node, &mut contender);
    script.advance(30_000);
    let error = Rejection::Invalid.error("this lease may not be renewed");
    let leases = &mut script.dispatcher.leases;
    let (renewal, ..) = leases.next_call(script.now, || CallId(999)).unwrap();
    leases.on_finished(renewal, script.now, Err(error.clone()));
    for expected in [Standing::Holding, Standing::Lost(LockLoss::Failed(error))] {
        contender.advance(&mut script.dispatcher, script.now);
        assert_eq!(*contender.standing(), expected);
        script.advance(30_000);
    }
}
