//! Tests a service whose only node runs in its process, and lags or is cut off.

use kv_gateway::api::RangeRequest;
use kv_gateway::service::Attributes;
use kvstore_core::types::{LogIndex, Term};
use kvstore_protocol::client::properties::Timing;
use kvstore_protocol::client::{
    HistoryInfo, MemberList, QuotaStatus, RangeResult, RequestBody, SeenMembers,
};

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
        cluster_version: 2,
        upgrade: String::new(),
    };
    (*request == RequestBody::Members).then_some(ResponseBody::Members(list))
}

fn healthy(request: &RequestBody) -> Option<ResponseBody> {
    let history = ResponseBody::History(HistoryInfo::default(), QuotaStatus::default(), None);
    if *request == RequestBody::History { Some(history) } else { lagging(request) }
}

/// Returns a member that has been healthy until now, and from now on responds with `serve`.
fn member_that_becomes(serve: fn(&RequestBody) -> Option<ResponseBody>) -> Script {
    let member = LocalMember {
        attributes: Attributes::default(),
        initial: Vec::new(),
        has_peer_tls: false,
        history_age_ms: 1,
    };
    let mut script = Script::start_as(Some(member));
    script.node.lock().serve = Some(healthy);
    script.wait_until(|script| script.service.is_ready(script.now));
    script.node.lock().serve = Some(serve);
    script
}

#[test]
fn serializable_read_meets_a_short_deadline_at_the_start_of_an_outage() {
    let mut script = member_that_becomes(cut_off);
    let call =
        script.open_with(Method::Range, Some(script.now + Duration::from_millis(100)), false);
    script.request(
        call,
        RangeRequest { key: "key".into(), serializable: true, ..RangeRequest::default() },
    );
    script.wait_until(|script| script.callers.ended.contains_key(&call));
    assert_eq!(script.callers.ended[&call], Ok(()));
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
