//! Runs a contender against a model of its queue, and deletes each key at every step, in every
//! combination.
//!
//! A lease that expires deletes its key. No time passes here, so the contender must notice that
//! without a renewal.

use kvstore_core::types::LeaseId;
use kvstore_protocol::client::{
    Compare, CompareTarget, Event, EventKind, KeyValue, Op, OpResult, RangeResult, StoreError, Txn,
    TxnResult,
};

use super::*;
use crate::core::dispatcher::locks::{Contender, LockRequest, Standing};

/// The revisions that created the keys of the holder, the predecessor and the contender.
const CREATED: [Revision; 3] = [Revision(8), Revision(9), Revision(10)];
/// The steps of a contender that waits twice: the watch of its key, and then twice a new watch, an
/// event and a read. In the last step, it holds the lock.
const STEPS: usize = 8;

#[derive(Clone, Copy, Debug)]
struct Scenario {
    /// The step before which each key is deleted. Step 0 follows the write of the contender's key.
    deletions: [Option<usize>; 3],
    /// Whether each deletion is immediately dropped from the history.
    compacts: bool,
    /// Whether the newest watch is served first if several have an event.
    is_reversed: bool,
}

/// A node that sends one frame in each step.
#[derive(Default)]
struct Node {
    keys: [Bytes; 3],
    revision: Revision,
    oldest: Revision,
    deleted: [Option<Revision>; 3],
    requests: VecDeque<Request>,
    /// The key and the first revision of each watch, by the id of its request.
    watches: BTreeMap<u64, (usize, Revision)>,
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
        KeyValue { key: self.keys[key].clone(), mod_revision, lease, ..KeyValue::default() }
    }

    /// Returns a result with the newest key that was created up to `max`.
    fn newest(&self, max: Revision) -> TxnResult {
        let newest = (0..3).rfind(|key| self.deleted[*key].is_none() && CREATED[*key] <= max);
        let pairs = Vec::from_iter(newest.map(|key| self.pair(key, CREATED[key])));
        TxnResult {
            succeeded: true,
            results: vec![OpResult::Range(RangeResult { pairs, ..RangeResult::default() })],
        }
    }

    fn read(&self, txn: &Txn) -> TxnResult {
        let holds = |compare: &Compare| {
            let key = self.index(&compare.keys.start);
            let lease = self.pair(key, Revision(0)).lease;
            let facts = [CompareTarget::Create(CREATED[key]), CompareTarget::Lease(lease)];
            self.deleted[key].is_none() && facts.contains(&compare.target)
        };
        let [Op::Range(range)] = &txn.then[..] else { panic!("{txn:?}") };
        match txn.compares.iter().all(holds) {
            true => self.newest(range.create.max),
            false => TxnResult { succeeded: false, results: Vec::new() },
        }
    }

    /// Serves the oldest request, or else a watch whose key has been deleted.
    fn serve(&mut self, is_reversed: bool) -> Option<(u64, ResponseBody)> {
        while let Some(Request { id, body, .. }) = self.requests.pop_front() {
            match body {
                RequestBody::Read { txn, .. } => {
                    return Some((id, ResponseBody::Txn(self.read(&txn))));
                }
                RequestBody::Watch { keys, from, .. } => {
                    let from = if from == Revision(0) { self.revision.next() } else { from };
                    if from < self.oldest {
                        return Some((id, self.compacted()));
                    }
                    self.watches.insert(id, (self.index(&keys.start), from));
                    return Some((id, ResponseBody::WatchCreated { oldest: self.oldest }));
                }
                RequestBody::CancelWatch { watch } => _ = self.watches.remove(&watch),
                other => panic!("{other:?}"),
            }
        }
        let mut due =
            self.watches.iter().filter(|(_, (key, from))| self.deleted[*key] >= Some(*from));
        let (&id, &(key, _)) = if is_reversed { due.next_back() } else { due.next() }?;
        self.watches.remove(&id);
        let deleted = self.deleted[key]?;
        if deleted < self.oldest {
            return Some((id, self.compacted()));
        }
        let events =
            vec![Event { kind: EventKind::Delete, pair: self.pair(key, deleted), previous: None }];
        Some((id, ResponseBody::Events { events, complete: self.revision }))
    }

    fn compacted(&self) -> ResponseBody {
        ResponseBody::Error(RequestError::Store(StoreError::Compacted { oldest: self.oldest }))
    }
}

/// Returns a contender that has just written its key behind two others.
fn join() -> (Script, Node, Contender) {
    let lease = LeaseId(3);
    let ttl = Duration::from_secs(60);
    let keys = [1, 2, 3].map(|id| format!("job/{}", LeaseId(id)).into());
    let node = Node { keys, revision: CREATED[2], ..Node::default() };
    let mut script = Script::with_put_at_leader();
    script.written(A, node.revision.0, false);
    let reply = script.done().map(|_| node.newest(CREATED[1]));
    let renewal = script.dispatcher.keep_lease(lease, ttl, script.now);
    let request = LockRequest::new("job/".into(), lease);
    let contender = request.into_contender(&mut script.dispatcher, (renewal, ttl), &reply).unwrap();
    (script, node, contender)
}

/// Advances the contender until it waits for the node.
fn settle(Script { dispatcher, now, .. }: &mut Script, node: &mut Node, contender: &mut Contender) {
    loop {
        match dispatcher.pull(*now) {
            Action::Send { request, .. } => node.requests.push_back(request),
            Action::Finished { result, .. } => {
                _ = contender.advance(dispatcher, *now, Some(result))
            }
            Action::Wait { .. } if contender.advance(dispatcher, *now, None) => {}
            Action::Wait { .. } => return,
            other => panic!("{other:?}"),
        }
    }
}

/// Returns the contender's final standing. Asserts that it takes the lock only while its key is the
/// only one.
fn run(scenario: Scenario) -> Standing {
    let (mut script, mut node, mut contender) = join();
    settle(&mut script, &mut node, &mut contender);
    for step in 0..2 * STEPS {
        for key in (0..3).filter(|key| scenario.deletions[*key] == Some(step)) {
            node.delete(key, scenario.compacts);
        }
        let Some((id, body)) = node.serve(scenario.is_reversed) else { continue };
        let was_queued = *contender.standing() == Standing::Queued;
        let response =
            Response { id, revision: node.revision, index: LogIndex(50), term: Term(5), body };
        script.dispatcher.on_response(script.now, script.links[A], response);
        settle(&mut script, &mut node, &mut contender);
        if was_queued && *contender.standing() == Standing::Holding {
            assert!(
                matches!(node.deleted, [Some(_), Some(_), None]),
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
            [_, _, Some(_)] => Standing::Lost(Error::LockLost),
            [Some(_), Some(_), None] => Standing::Holding,
            _ => Standing::Queued,
        };
        for (compacts, is_reversed) in [(false, false), (false, true), (true, false), (true, true)]
        {
            let scenario = Scenario { deletions, compacts, is_reversed };
            assert_eq!(run(scenario), expected, "{scenario:?}");
        }
    }
}
