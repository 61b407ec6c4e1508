//! Locks, elections and mirrors whose watch has fallen behind the history.

use std::assert_matches;
use std::thread;
use std::time::Duration;

use kvstore::client::{Client, Deadline, Error, KeyValue, LeaseId, Options, Rejection, Revision};
use kvstore_protocol::client::{
    Event, EventKind, OpResult, Operation, Outcome, RangeResult, RequestBody, RequestError,
    ResponseBody, StoreError, TxnResult,
};

use crate::command_line::line;
use crate::fake_node::{FakeNode, Reaction, reject, written};

/// A TTL and a timeout that do not run out during a test.
const LONG: Duration = Duration::from_secs(600);

fn client_of(node: &FakeNode) -> Client {
    Client::connect(Options::new([&node.address]).with_timeout(LONG)).unwrap()
}

fn compacted() -> Reaction {
    reject(RequestError::Store(StoreError::Compacted { oldest: Revision(15) }))
}

fn range_of(pairs: Vec<KeyValue>) -> RangeResult {
    let count = pairs.len() as u64;
    RangeResult::new(pairs, false, count)
}

/// Grants the lease and the lock at revision 11.
fn grant(operation: &Operation) -> Reaction {
    let outcome = match operation {
        Operation::GrantLease { ttl_ms, .. } => {
            Outcome::LeaseGranted { id: LeaseId(7), ttl_ms: *ttl_ms }
        }
        Operation::Txn(_) => {
            Outcome::Txn(TxnResult::new(true, vec![OpResult::Range(range_of(Vec::new()))]))
        }
        _ => return written(50),
    };
    Reaction::Respond(11, ResponseBody::Written { outcome, cached: false })
}

#[test]
fn lease_of_another_client_is_rejected() {
    let node = FakeNode::alone(Box::new(|request| match &request.body {
        RequestBody::Write(write) => grant(&write.operation),
        _ => Reaction::Ignore,
    }));
    let lease = client_of(&node).lease(LONG).unwrap();
    assert_matches!(
        client_of(&node).campaign_with(lease, "job", "", &Deadline::never()),
        Err(Error::Rejected { reason: Rejection::Invalid, .. })
    );
}

#[test]
fn holder_reads_its_key_after_each_compaction_even_from_a_slow_node() {
    let mut watched_from = Revision(0);
    let mut reads = 0;
    let node = FakeNode::alone(Box::new(move |request| match &request.body {
        RequestBody::Write(write) => grant(&write.operation),
        RequestBody::Watch { from, .. } => {
            watched_from = *from;
            compacted()
        }
        // The key exists at revision 20, and is gone when the watch after that revision has failed
        // too.
        RequestBody::Read { .. } => {
            thread::sleep(Duration::from_millis(100));
            reads += 1;
            let succeeded = watched_from != Revision(21);
            assert!(reads < 100, "the watch does not continue after the read");
            Reaction::Respond(20, ResponseBody::Txn(TxnResult::new(succeeded, Vec::new())))
        }
        _ => Reaction::Ignore,
    }));
    let lock = client_of(&node).lock("job", LONG, &Deadline::never()).unwrap();
    assert!(lock.wait_lost(LONG / 10), "the holder did not notice that its key is gone");
    let starts = node.requests.try_iter().filter_map(|request| match request.body {
        RequestBody::Watch { from, .. } => Some(from.0),
        _ => None,
    });
    let mut starts = starts.collect::<Vec<_>>();
    starts.dedup();
    assert_eq!(starts, [12, 21], "the holder gave up while its key existed");
}

#[test]
fn holder_reads_its_key_after_a_compaction_while_its_program_makes_no_call() {
    let node = FakeNode::alone(Box::new(|request| match &request.body {
        RequestBody::Write(write) => grant(&write.operation),
        RequestBody::Watch { .. } => compacted(),
        RequestBody::Read { txn, .. } => {
            assert_eq!(txn.then, [], "any number of keys may share the lock's prefix");
            Reaction::Respond(20, ResponseBody::Txn(TxnResult::new(true, Vec::new())))
        }
        _ => Reaction::Ignore,
    }));
    let _lock = client_of(&node).lock("job", LONG, &Deadline::never()).unwrap();
    node.expect("a watch after the read", |body| {
        matches!(body, RequestBody::Watch { from: Revision(21), .. })
    });
}

#[test]
fn lock_command_names_the_error_that_has_ended_the_watch_of_its_key() {
    let error = StoreError::TooManyWatches { limit: 7 };
    let expected = error.to_string();
    let node = FakeNode::alone(Box::new(move |request| match &request.body {
        RequestBody::Write(write) => grant(&write.operation),
        RequestBody::Watch { .. } => reject(RequestError::Store(error)),
        _ => Reaction::Ignore,
    }));
    let (_, _, stderr) = line(&node.address, "lock job --ttl 1h -- sleep 600");
    assert!(stderr.contains(&expected) && !stderr.contains("deleted"), "{stderr}");
}

#[test]
fn mirror_takes_the_events_of_its_watch_while_it_waits_for_a_page() {
    let pair = |revision, value: Vec<u8>| {
        KeyValue::new("c/key".into(), value.into()).with_mod_revision(Revision(revision))
    };
    // The one event uses all of the watch's credit, and the page comes only once there is more.
    let (mut watch, mut read, mut has_credit) = (0, None, false);
    let node = FakeNode::alone(Box::new(move |request| {
        let mut frames = Vec::new();
        match request.body {
            RequestBody::Watch { credit, .. } => {
                (watch, has_credit) = (request.id, read.is_some() && credit > 0);
                frames.push((watch, ResponseBody::WatchCreated { oldest: Revision(1) }));
            }
            RequestBody::Range { .. } if read.replace(request.id).is_none() => {
                let events = vec![Event::new(EventKind::Put, pair(11, vec![0; 1 << 20]), None)];
                frames.push((watch, ResponseBody::Events { events, complete: Revision(11) }));
            }
            RequestBody::WatchCredit { .. } => has_credit = true,
            _ => {}
        }
        if let Some(read) = read.filter(|_| has_credit) {
            frames.push((read, ResponseBody::Range(range_of(vec![pair(11, vec![0; 1 << 20])]))));
        }
        Reaction::Send(if read.is_some() { 11 } else { 10 }, frames)
    }));
    let mirror = client_of(&node).with_timeout(LONG / 10).mirror("c/").unwrap();
    let snapshot = mirror.snapshot().unwrap();
    assert_eq!((snapshot.revision(), snapshot.pairs().len()), (Revision(11), 1));
}

#[test]
fn observer_reads_the_candidates_after_a_compaction_and_repeats_no_leader() {
    let leader = |created: u64| {
        KeyValue::new(format!("job/{created:x}").into(), "".into())
            .with_create_revision(Revision(created))
            .with_mod_revision(Revision(created))
            .with_version(1)
            .with_lease(LeaseId(created.cast_signed()))
    };
    // Each failed watch moves the store ten revisions on. The leader changes only with the second.
    let mut revision = 10;
    let node = FakeNode::alone(Box::new(move |request| match &request.body {
        RequestBody::Range { .. } => {
            let pairs = vec![leader(if revision < 30 { 5 } else { 25 })];
            Reaction::Respond(revision, ResponseBody::Range(range_of(pairs)))
        }
        RequestBody::Watch { from, .. } => {
            revision = from.0 + 9;
            compacted()
        }
        _ => Reaction::Ignore,
    }));
    let leaders = client_of(&node).observe("job").unwrap().take(2).collect::<Result<Vec<_>, _>>();
    assert_eq!(leaders, Ok(vec![leader(5), leader(25)]));
}
