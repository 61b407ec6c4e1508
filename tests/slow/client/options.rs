//! Checks the options of a client: its write id, the consistency of its reads, and its callback.

use std::panic;
use std::sync::mpsc;
use std::time::Duration;

use kvstore::client::{
    Client, ClientId, ClientName, Consistency, Error, KeyRange, LeaseId, OpResult, Options, Put,
    Range, RangeResult, Revision, Sequence, StoreError, Txn, TxnResult, WriteId,
};
use kvstore_protocol::client::{
    KeyValue, Operation, Outcome, Request, RequestBody, RequestError, ResponseBody, Write,
};

use crate::fake_node::{FakeNode, Reaction, Store, reject};

const TTL: Duration = Duration::from_secs(600);

type Call = fn(&Client) -> Option<Error>;

fn client_of(node: &FakeNode) -> Client {
    Client::connect(Options::new([&node.address])).unwrap()
}

fn write_id() -> WriteId {
    WriteId { client: ClientId::Named(ClientName::new(b"billing").unwrap()), sequence: Sequence(7) }
}

fn range() -> Range {
    Range::new(KeyRange::prefix("k"))
}

/// Returns the first request that `call` sends.
fn request_of(call: impl FnOnce(&Client) -> Option<Error>) -> RequestBody {
    let node = FakeNode::alone(Box::new(|_| reject(RequestError::Malformed(String::new()))));
    assert_eq!(call(&client_of(&node)).map(|error| error.code()), Some("malformed"));
    node.requests.try_recv().unwrap().body
}

/// Serves the writes that take and release a free lock. Responds to all other requests as if there
/// were no leader.
pub(crate) fn free_lock(request: &Request) -> Reaction {
    let RequestBody::Write(write) = &request.body else { return reject(RequestError::NoLeader) };
    let empty_queue = OpResult::Range(RangeResult::new(Vec::new(), false, 0));
    let outcome = match write.operation {
        Operation::GrantLease { ttl_ms, .. } => Outcome::LeaseGranted { id: LeaseId(1), ttl_ms },
        Operation::Txn(_) => Outcome::Txn(TxnResult::new(true, vec![empty_queue])),
        _ => Outcome::Done,
    };
    Reaction::Respond(11, ResponseBody::Written { outcome, cached: false })
}

#[test]
fn write_with_an_unknown_outcome_returns_its_original_result_under_its_id() {
    let mut store = Store::default();
    let mut losses =
        [RequestError::LeadershipLost, RequestError::NoSpace(String::new())].into_iter();
    let node = FakeNode::alone(Box::new(move |request| {
        let response = store.react(&request.body);
        match request.body {
            RequestBody::Write(Write { operation: Operation::Delete { .. }, .. }) => {
                losses.next().map_or(response, reject)
            }
            _ => response,
        }
    }));
    let client = client_of(&node);
    client.put("k", "v").unwrap();
    let lost = client.delete("k");
    let Err(Error::Unknown { identity: Some(id), .. }) = lost else { panic!("{lost:?}") };
    let retry = client.with_write_id(id);
    assert!(retry.delete("k").unwrap().value, "the first attempt found the key");
    assert_eq!(retry.put("k", "other"), Err(Error::SequenceReused));
    assert!(!client.delete("k").unwrap().value, "the original client still chooses new ids");
}

#[test]
fn every_write_uses_the_given_id() {
    let writes: [Call; 13] = [
        |client| client.put("k", "v").err(),
        |client| client.put_with_lease("k", "v", LeaseId(1)).err(),
        |client| client.delete("k").err(),
        |client| client.delete_range(KeyRange::prefix("k")).err(),
        |client| client.compare_and_set("k", None, "v").err(),
        |client| client.txn(Txn::default().then(Put::new("k", "v"))).err(),
        |client| client.txn(Txn::default().then(range())).err(),
        |client| client.grant_lease(TTL).err(),
        |client| client.revoke_lease(LeaseId(1)).err(),
        |client| client.compact(Revision(1)).err(),
        |client| client.set_history_age(TTL).err(),
        |client| client.set_history_limit(1 << 30).err(),
        |client| client.close_session(write_id().client).err(),
    ];
    for write in writes {
        let sent = request_of(|client| write(&client.with_write_id(write_id())));
        let RequestBody::Write(Write { client, sequence, operation, .. }) = sent else {
            panic!("{sent:?}")
        };
        assert_eq!(WriteId { client, sequence }, write_id(), "{operation:?}");
    }
}

#[test]
fn lock_ignores_the_write_id() {
    let node = FakeNode::alone(Box::new(free_lock));
    let client = client_of(&node).with_write_id(write_id());
    client.try_lock("job", TTL).unwrap().expect("the lock is free").release().unwrap();
    let writer = |request: Request| match request.body {
        RequestBody::Write(write) => Some(write.client),
        _ => None,
    };
    let writers: Vec<_> = node.requests.try_iter().filter_map(writer).collect();
    assert!(writers.len() >= 3 && !writers.contains(&write_id().client), "{writers:?}");
}

#[test]
fn consistency_applies_to_every_read_of_keys_but_not_to_elections() {
    let is_stale = |body| match body {
        RequestBody::Get { stale, .. }
        | RequestBody::Range { stale, .. }
        | RequestBody::Read { stale, .. } => stale,
        other => panic!("{other:?} is not a read"),
    };
    let reads: [Call; 5] = [
        |client| client.get("k").err(),
        |client| client.get_pair("k").err(),
        |client| client.range(range()).err(),
        |client| client.scan(range()).next()?.err(),
        |client| client.txn(Txn::default().then(range())).err(),
    ];
    for read in reads {
        assert!(!is_stale(request_of(read)));
        assert!(is_stale(request_of(|client| read(&client.with_consistency(Consistency::Stale)))));
    }
    assert!(!is_stale(request_of(|client| client
        .with_consistency(Consistency::Stale)
        .observe("job")
        .err())));
}

#[test]
fn stale_scan_reports_a_future_revision_only_if_the_caller_chose_it() {
    const FUTURE: StoreError = StoreError::FutureRevision { current: Revision(10) };
    // The first page is at revision 20. All other responses are those of a lagging node, as after a
    // failover.
    let node = FakeNode::alone(Box::new(|request| match &request.body {
        RequestBody::Range { range, .. } if range.revision == Revision(0) => {
            let pairs = vec![KeyValue::new("k1".into(), "v".into())];
            Reaction::Respond(20, ResponseBody::Range(RangeResult::new(pairs, true, 2)))
        }
        _ => reject(RequestError::Store(FUTURE)),
    }));
    let client = client_of(&node).with_consistency(Consistency::Stale);
    let errors = |range| Vec::from_iter(client.scan(range).map(Result::err));
    assert_eq!(errors(range()), [None, Some(Error::NoLeader)]);
    assert_eq!(errors(range().with_revision(Revision(30))), [Some(Error::Store(FUTURE))]);
}

#[test]
fn callback_captures_its_environment_and_is_shared_with_clones() {
    let (report, reports) = mpsc::channel();
    // The outage lasts until the callback has reported it.
    let node = FakeNode::alone(Box::new(move |_| match reports.try_recv() {
        Ok(Error::NoLeader) => Reaction::Respond(10, ResponseBody::Value(None)),
        _ => reject(RequestError::NoLeader),
    }));
    let mut client = client_of(&node);
    client.on_retryable_error(move |error| report.send(error.clone()).unwrap());
    // This compiles only if a client with a callback is unwind-safe.
    let result = panic::catch_unwind(|| client.with_timeout(Duration::from_secs(8)).get("k"));
    assert_eq!(result.unwrap().unwrap().value, None);
}
