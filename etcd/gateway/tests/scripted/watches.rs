//! Tests watches that a node rejects, and suspensions at chosen points.

use kv_gateway::api::{
    Code, WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use kvstore_protocol::client::users::AuthError;
use kvstore_protocol::client::{Event, EventKind, KeyValue, RequestBody, RequestError, StoreError};
use kvstore_protocol::hello::{Reject, RejectReason};

use super::*;

/// The size of every value. Four fit in the 4 MiB that a stream may leave unread, and five do not.
const VALUE_BYTES: usize = 900 << 10;

/// Returns the request for a watch. Those with different ids have different ranges, so that each has
/// its own watch of the node.
fn create(watch_id: i64, start_revision: i64) -> WatchRequest {
    let create = WatchCreateRequest {
        watch_id,
        start_revision,
        key: "k".into(),
        range_end: format!("l{watch_id}").into(),
        ..Default::default()
    };
    WatchRequest { create_request: Some(create), ..WatchRequest::default() }
}

pub(super) fn progress() -> WatchRequest {
    WatchRequest { progress_request: Some(WatchProgressRequest {}), ..WatchRequest::default() }
}

pub(super) fn start_of(watch: &Received) -> u64 {
    let RequestBody::Watch { from, .. } = watch.body else { panic!("{watch:?}") };
    from.0
}

impl Script {
    /// Opens a stream with the watches 1 to `N`, and returns it with their requests to the node.
    pub(super) fn watch<const N: usize>(&mut self) -> (CallKey, [Received; N]) {
        let stream = self.open(Method::Watch);
        let mut id = 0;
        let watches = [(); N].map(|()| {
            id += 1;
            self.request(stream, create(id, 0));
            let [watch] = self.received();
            self.accept(&watch);
            assert!(self.response(stream).created);
            watch
        });
        (stream, watches)
    }

    pub(super) fn accept(&mut self, watch: &Received) {
        self.respond(watch, ResponseBody::WatchCreated { oldest: Revision::FIRST });
    }

    /// Takes the only new response of `stream`.
    #[track_caller]
    pub(super) fn response(&mut self, stream: CallKey) -> WatchResponse {
        let [Response::Watch(response)] = self.responses(stream) else {
            panic!("not a watch response")
        };
        response
    }

    /// Sends one event of `revision`, and says that the watch has all events up to `complete`.
    fn send_event(&mut self, watch: &Received, key: usize, revision: u64, complete: u64) {
        self.node.lock().revision = Revision(revision);
        let key = format!("k/{key}").into();
        let value = vec![0; VALUE_BYTES].into();
        let pair = KeyValue { key, value, mod_revision: Revision(revision), ..KeyValue::default() };
        let events = vec![Event { kind: EventKind::Put, pair, previous: None }];
        self.respond(watch, ResponseBody::Events { events, complete: Revision(complete) });
    }

    /// Sends the whole of revision 11, which has `events` events.
    fn send_revision(&mut self, watch: &Received, events: usize) {
        (1..events).for_each(|key| self.send_event(watch, key, 11, 10));
        self.send_event(watch, events, 11, 11);
    }

    fn suspend(&mut self, watch: &Received) {
        self.callers.are_others_full = true;
        self.send_revision(watch, 5);
    }

    fn unblock(&mut self, stream: CallKey) {
        self.callers.are_others_full = false;
        self.input(stream, Input::Writable);
    }

    /// Asserts that a progress request lets a later request pass while watch 1 is suspended, and
    /// that its response follows the events of that watch.
    fn assert_progress_is_postponed(mut self, stream: CallKey) {
        let cancel_request = Some(WatchCancelRequest { watch_id: 2 });
        self.request(stream, WatchRequest { cancel_request, ..WatchRequest::default() });
        assert!(self.response(stream).canceled);

        self.unblock(stream);
        let [reopened] = self.received();
        assert_eq!(start_of(&reopened), 11);
        self.accept(&reopened);
        let [probe] = self.received();
        self.accept(&probe);
        self.send_revision(&reopened, 5);
        let [Response::Watch(changes), Response::Watch(progress)] = self.responses(stream) else {
            panic!("not watch responses")
        };
        assert_eq!((changes.watch_id, changes.events.len()), (1, 5));
        assert_eq!(
            (progress.watch_id, progress.header.map(|header| header.revision)),
            (-1, Some(11))
        );
        self.received::<0>();
    }
}

#[test]
fn watch_that_starts_in_the_past_is_confirmed_only_once_a_node_serves_it_from_there() {
    let mut script = Script::start();
    let stream = script.open(Method::Watch);
    script.request(stream, create(1, 5));
    let [current] = script.received();
    script.accept(&current);
    let [past] = script.received();
    assert_eq!([&current, &past].map(start_of), [0, 5]);
    script.input(stream, Input::Writable);
    script.responses::<0>(stream);
    script.accept(&past);
    assert!(script.response(stream).created);
}

#[test]
fn watch_that_starts_ahead_of_its_node_is_compacted_only_if_its_start_is() {
    let compacted = |oldest| {
        ResponseBody::Error(RequestError::Store(StoreError::Compacted { oldest: Revision(oldest) }))
    };
    let mut script = Script::start();
    let stream = script.open(Method::Watch);
    script.request(stream, create(1, 50));
    let [current] = script.received();
    script.accept(&current);
    assert!(script.response(stream).created);

    script.node.lock().revision = Revision(60);
    script.respond(&current, compacted(50));
    script.responses::<0>(stream);
    let [reopened] = script.received();
    assert_eq!(start_of(&reopened), 50);
    script.accept(&reopened);

    script.respond(&reopened, compacted(51));
    let response = script.response(stream);
    assert_eq!((response.canceled, response.compact_revision), (true, 51));
}

#[test]
fn watch_that_is_forbidden_when_it_resumes_is_cancelled_with_the_reason() {
    let mut script = Script::start();
    let (stream, [_]) = script.watch();
    script.node.lock().close_connections();
    script.wait_until(|script| !script.node.lock().requests.is_empty());
    let [resumed] = script.received();
    script.respond(&resumed, ResponseBody::Error(AuthError::DENIED.into()));
    let response = script.response(stream);
    assert_eq!((response.watch_id, response.canceled), (1, true));
    assert_eq!(response.cancel_reason, Status::PERMISSION_DENIED.message);
    assert!(script.callers.ended.is_empty());
}

/// Clients then resume at another gateway, which they would not do after a `canceled` response.
#[test]
fn streams_end_as_unavailable_if_the_node_rejects_the_certificate_of_the_gateway() {
    let mut script = Script::start();
    let ((watching, [_]), creating) = (script.watch(), script.open(Method::Watch));
    script.request(creating, create(1, 0));
    script.node.lock().rejection = Some(Reject::new(RejectReason::Certificate, "revoked"));
    script.node.lock().close_connections();
    for stream in [watching, creating] {
        script.wait_until(|script| script.callers.ended.contains_key(&stream));
        assert_eq!(script.callers.ended[&stream].clone().unwrap_err().code, Code::UNAVAILABLE);
        script.responses::<0>(stream);
    }
}

#[test]
fn progress_request_is_postponed_by_an_earlier_suspension() {
    let mut script = Script::start();
    let (stream, [watch, _]) = script.watch();
    script.suspend(&watch);
    script.request(stream, progress());
    script.assert_progress_is_postponed(stream);
}

#[test]
fn progress_request_is_postponed_by_a_suspension_during_its_probe() {
    let mut script = Script::start();
    let (stream, [watch, _]) = script.watch();
    script.request(stream, progress());
    let [probe] = script.received();
    script.suspend(&watch);
    script.accept(&probe);
    script.assert_progress_is_postponed(stream);
}

#[test]
fn progress_request_is_postponed_by_a_suspension_at_its_barrier() {
    let mut script = Script::start();
    let (stream, [watch, _]) = script.watch();
    script.node.lock().revision = Revision(11);
    script.request(stream, progress());
    let [probe] = script.received();
    script.accept(&probe);
    script.suspend(&watch);
    script.assert_progress_is_postponed(stream);
}

#[test]
fn large_revision_does_not_skip_the_unread_changes_before_it() {
    let mut script = Script::start();
    let (stream, [watch]) = script.watch();
    script.callers.are_others_full = true;
    script.send_revision(&watch, 1);
    // Revision 12 becomes large because all watches together hold 32 MiB of it. No stream exceeds
    // its unread limit.
    let (other_stream, others) = script.watch::<9>();
    for other in &others {
        (0..4).for_each(|key| script.send_event(other, key, 12, 11));
    }
    script.send_event(&watch, 0, 12, 11);
    let [fetch] = script.received();
    assert_eq!(start_of(&fetch), 12);
    script.input(other_stream, Input::Cancelled);

    script.unblock(stream);
    let [reopened] = script.received();
    assert_eq!(start_of(&reopened), 11);
}

#[test]
fn watches_of_different_keys_keep_their_parts_until_those_fill_their_share_of_the_memory() {
    // The share is 256 MiB, which 72 of these watches do not fill.
    let mut script = Script::start();
    let (_, watches) = script.watch::<73>();
    for (index, watch) in watches.iter().enumerate() {
        script.received::<0>();
        (0..4).for_each(|key| script.send_event(watch, 4 * index + key, 11, 10));
    }
    let [fetch] = script.received();
    assert_eq!(start_of(&fetch), 11);
}

#[test]
fn at_most_16_suspended_watches_are_reopened_at_a_time() {
    let mut script = Script::start();
    // The first four are not suspended.
    let (stream, watches) = script.watch::<{ 4 + 18 }>();
    script.callers.are_others_full = true;
    watches.iter().for_each(|watch| script.send_revision(watch, 1));
    script.unblock(stream);
    let reopened = script.received::<16>();
    script.accept(&reopened[0]);
    script.received::<1>();
}

#[test]
fn progress_requests_that_a_suspension_postpones_share_one_response() {
    let mut script = Script::start();
    let (stream, [watch, _]) = script.watch();
    script.suspend(&watch);
    (0..20).for_each(|_| script.request(stream, progress()));
    script.assert_progress_is_postponed(stream);
}
