//! Tests a service whose only node runs in its process, and lags or is cut off.

use kv_gateway::api::{LockRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
use kv_gateway::service::Attributes;
use kvstore_core::types::{ClusterId, Incarnation, LogIndex, NodeId, Revision, Term};
use kvstore_protocol::client::properties::Timing;
use kvstore_protocol::client::{
    Event, EventKind, HistoryInfo, KeyValue, MemberList, Operation, Outcome, QuotaStatus,
    RangeResult, RequestBody, Roster, SeenMembers,
};
use kvstore_wire::cluster_version::VersionRange;
use kvstore_wire::entry::{Configuration, MemberRecord, MemberRole};

use super::*;

fn cut_off(request: &RequestBody) -> Option<ResponseBody> {
    (request.properties().timing == Timing::Stale)
        .then(|| ResponseBody::Range(RangeResult::default()))
}

fn lagging(request: &RequestBody) -> Option<ResponseBody> {
    let list = MemberList {
        seen: SeenMembers { term: Term(1), index: LogIndex(1) },
        members: Vec::new(),
        summary: String::new(),
        cluster_version: 4,
        upgrade: String::new(),
        names: Default::default(),
        warnings: Vec::new(),
    };
    (*request == RequestBody::Members).then_some(ResponseBody::Members(list))
}

fn healthy(request: &RequestBody) -> Option<ResponseBody> {
    let history = ResponseBody::History(HistoryInfo::default(), QuotaStatus::default());
    if *request == RequestBody::History { Some(history) } else { lagging(request) }
}

fn new_member() -> Script {
    Script::start_as(Some(LocalMember {
        attributes: Attributes::default(),
        initial: Vec::new(),
        has_peer_tls: false,
        max_learners: None,
        history_age_ms: 1,
        history_revisions: Some(1000),
    }))
}

/// Returns a member that has been healthy until now, and from now on responds with `serve`.
fn member_that_becomes(serve: fn(&RequestBody) -> Option<ResponseBody>) -> Script {
    let mut script = new_member();
    script.node.lock().serve = Some(healthy);
    script.wait_until(|script| script.service.is_ready(script.now));
    script.node.lock().serve = Some(serve);
    script
}

#[test]
fn age_limit_of_the_history_is_set_after_an_outage_during_the_start() {
    fn only_roster(request: &RequestBody) -> Option<ResponseBody> {
        let is_roster = matches!(request, RequestBody::Roster { .. });
        if is_roster { led_by::<1>(&RequestBody::Roster { stale: true }) } else { lagging(request) }
    }
    let mut script = new_member();
    script.node.lock().serve = Some(only_roster);
    for _ in 0..300 {
        script.now += Duration::from_millis(100);
        script.settle();
    }
    script.node.lock().serve = Some(healthy);
    script.node.lock().records_writes = true;
    let expected = Operation::SetHistoryAge { max_age_ms: 1 };
    script.wait_until(|script| {
        let requests = &script.node.lock().requests;
        requests
            .iter()
            .any(|it| matches!(&it.body, RequestBody::Write(it) if it.operation == expected))
    });
}

fn serializable_read() -> RangeRequest {
    RangeRequest { key: "key".into(), serializable: true, ..RangeRequest::default() }
}

#[test]
fn serializable_read_meets_a_short_deadline_at_the_start_of_an_outage() {
    let mut script = member_that_becomes(cut_off);
    let call =
        script.open_with(Method::Range, Some(script.now + Duration::from_millis(100)), false);
    script.request(call, serializable_read());
    assert_eq!(script.callers.ended[&call], Ok(()));
}

/// Responds as the healthy node 1, whose leader is the node `LEADER`.
fn led_by<const LEADER: u64>(request: &RequestBody) -> Option<ResponseBody> {
    if *request != (RequestBody::Roster { stale: true }) {
        return healthy(request);
    }
    let invited = MemberRecord::invited(NodeId(1), MemberRole::Voter, "a:1".to_owned());
    let records = vec![MemberRecord { directory: Some(Incarnation(1)), ..invited }];
    let configuration = Configuration::new(ClusterId(1), VersionRange::SUPPORTED.highest, records);
    let roster = Roster {
        configuration: configuration.unwrap(),
        seen: SeenMembers { term: Term(1), index: LogIndex(1) },
        leader: Some(NodeId(LEADER)),
        in_sync: Vec::new(),
        last_index: LogIndex(1),
    };
    Some(ResponseBody::Roster(roster.into()))
}

#[test]
fn leader_compacts_all_except_the_kept_revisions_every_five_minutes() {
    let mut script = member_that_becomes(led_by::<2>);
    script.node.lock().records_writes = true;
    script.node.lock().revision = Revision(5000);
    let writes_in = |script: &mut Script, seconds: u32| {
        for _ in 0..seconds * 10 {
            script.now += Duration::from_millis(100);
            script.settle();
        }
        std::mem::take(&mut script.node.lock().requests)
    };
    assert!(writes_in(&mut script, 310).is_empty());
    script.node.lock().serve = Some(led_by::<1>);
    assert!(writes_in(&mut script, 280).is_empty());
    let writes = writes_in(&mut script, 20);
    let RequestBody::Write(write) = &writes[0].body else { panic!("no write") };
    assert_eq!(write.operation, Operation::Compact { revision: Revision(4000) });
}

/// Returns a member that has received 32 puts of 1 MiB on one connection, and their calls.
fn member_with_large_puts() -> (Script, [CallKey; 32]) {
    let mut script = member_that_becomes(healthy);
    script.node.lock().records_writes = true;
    let put =
        PutRequest { key: "key".into(), value: vec![0; 1 << 20].into(), ..Default::default() };
    let calls = [(); 32].map(|()| script.open(Method::Put));
    calls.iter().for_each(|call| script.request(*call, put.clone()));
    (script, calls)
}

/// Waits for 5 s, and then responds to all writes that the node has received.
fn commit_slowly(script: &mut Script) {
    let committed_at = script.now + Duration::from_secs(5);
    script.wait_until(|script| script.now >= committed_at);
    let writes = std::mem::take(&mut script.node.lock().requests);
    for write in writes {
        script.respond(&write, ResponseBody::Written { outcome: Outcome::Done, cached: false });
    }
}

#[test]
fn small_write_overtakes_a_burst_of_large_ones_on_its_connection() {
    let (mut script, _) = member_with_large_puts();
    let small = script.open(Method::Put);
    script.request(small, PutRequest { key: "key".into(), ..Default::default() });
    commit_slowly(&mut script);
    commit_slowly(&mut script);
    assert_eq!(script.callers.ended.get(&small), Some(&Ok(())));
    assert!(script.callers.ended.len() < 16);
}

#[test]
fn queued_calls_without_a_deadline_wait_for_as_long_as_earlier_ones_complete() {
    let (mut script, calls) = member_with_large_puts();
    let began = script.now;
    while !calls.iter().all(|call| script.callers.ended.contains_key(call)) {
        commit_slowly(&mut script);
    }
    assert!(script.now.since(began) > Duration::from_secs(30));
    assert!(script.callers.ended.values().all(Result::is_ok), "{:?}", script.callers.ended);
}

#[test]
fn request_may_take_any_time_to_arrive_unless_its_caller_has_a_deadline() {
    let mut script = member_that_becomes(healthy);
    script.node.lock().records_writes = true;
    let deadline = script.now + Duration::from_secs(25);
    let slow = script.open(Method::Put);
    let overdue = script.open_with(Method::Put, Some(deadline), false);
    script.wait_until(|script| script.callers.ended.contains_key(&overdue));
    assert!(script.now >= deadline);
    script.request(slow, PutRequest { key: "key".into(), ..Default::default() });
    commit_slowly(&mut script);
    assert_eq!(script.callers.ended[&slow], Ok(()));
}

#[test]
fn serializable_reads_and_new_watches_are_local_and_reflect_earlier_responses() {
    let mut script = member_that_becomes(healthy);
    let renewals = script.open(Method::LeaseKeepAlive);
    script.request(renewals, LeaseKeepAliveRequest { id: 1 });
    let [renewal] = script.received();
    script.node.lock().revision = Revision(20);
    script.respond(&renewal, ResponseBody::LeaseRenewed { ttl_ms: 10_000 });

    let range = script.open(Method::Range);
    script.request(range, serializable_read());
    let txn = script.open(Method::Txn);
    let read = RequestOp { request_range: Some(serializable_read().into()), ..Default::default() };
    script.request(txn, TxnRequest { success: vec![read], ..Default::default() });
    let reads: [_; 2] = script.received();
    let (_, watches) = script.watch::<1>();
    for request in reads.iter().chain(&watches) {
        assert_eq!(request.local_after, Some(LogIndex(20)), "{request:?}");
    }
}

#[test]
fn serializable_read_reflects_an_earlier_response_of_another_loop() {
    let mut script = member_that_becomes(healthy);
    script.node.lock().records_writes = true;
    let put = script.open(Method::Put);
    script.request(put, PutRequest { key: "key".into(), ..Default::default() });
    let [write] = script.received();
    script.switch_loop();
    script.node.lock().revision = Revision(20);
    script.respond(&write, ResponseBody::Written { outcome: Outcome::Done, cached: false });
    assert_eq!(script.callers.ended[&put], Ok(()));

    let range = script.open(Method::Range);
    script.request(range, serializable_read());
    let [read] = script.received();
    assert_eq!(read.local_after, Some(LogIndex(20)));
}

/// The event may have come from another node, while a moved node was relaying its calls.
#[test]
fn serializable_read_reflects_an_event_of_another_loop() {
    let mut script = member_that_becomes(healthy);
    let (_, [watch]) = script.watch();
    script.node.lock().revision = Revision(20);
    let pair = KeyValue { key: "k/0".into(), mod_revision: Revision(20), ..KeyValue::default() };
    let events = vec![Event { kind: EventKind::Put, pair, previous: None }];
    script.respond(&watch, ResponseBody::Events { events, complete: Revision(20) });
    script.node.lock().revision = Revision(10);
    script.switch_loop();

    let range = script.open(Method::Range);
    script.request(range, serializable_read());
    let [read] = script.received();
    assert_eq!(read.local_after, Some(LogIndex(20)));
}

#[test]
fn lock_waits_for_a_cancelled_call_with_its_lease_in_another_loop() {
    let mut script = member_that_becomes(healthy);
    script.node.lock().records_writes = true;
    let lock = |script: &mut Script, lease| {
        let call = script.open(Method::Lock);
        script.request(call, LockRequest { name: "job".into(), lease });
        call
    };
    let cancelled = lock(&mut script, 1);
    script.received::<1>();
    script.input(cancelled, Input::Cancelled);
    script.switch_loop();
    lock(&mut script, 1);
    script.received::<0>();
    lock(&mut script, 2);
    script.received::<1>();
}

#[test]
fn probes_of_the_leader_do_not_keep_a_lagging_member_from_reading_locally() {
    let mut script = member_that_becomes(lagging);
    script.node.lock().revision = Revision(20);
    let end = script.now + Duration::from_secs(2);
    script.wait_until(|script| script.now >= end);
    let range = script.open(Method::Range);
    script.request(range, serializable_read());
    let [read] = script.received();
    assert_eq!(read.local_after, Some(LogIndex(10)));
}

#[test]
fn standalone_gateway_creates_watches_linearizably() {
    let (_, [watch]) = Script::start().watch();
    assert_eq!(watch.local_after, None);
}

#[test]
fn lagging_member_reports_a_missing_leader_much_later_than_one_that_is_cut_off() {
    for (mut script, seconds) in
        [(member_that_becomes(cut_off), 3..4), (member_that_becomes(lagging), 20..25)]
    {
        let began = script.now;
        let stream = script.open_with(Method::LeaseKeepAlive, None, true);
        script.wait_until(|script| script.callers.ended.contains_key(&stream));
        assert_eq!(script.callers.ended[&stream], Err(Status::NO_LEADER));
        let waited = script.now.since(began);
        assert!(seconds.contains(&waited.as_secs()), "{waited:?}");
    }
}

#[test]
fn short_stall_of_the_node_does_not_create_the_watches_again() {
    let mut script = member_that_becomes(|_| None);
    script.watch::<2>();
    let end = script.now + Duration::from_millis(900);
    script.wait_until(|script| script.now >= end);
    script.received::<0>();
}
