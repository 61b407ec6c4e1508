//! Scripted tests of one watch, which play the part of the dispatcher and the nodes.

use kvstore_core::types::LeaseId;
use kvstore_protocol::client::{Event, EventKind, KeyValue, StoreError};

use super::cursor::WINDOW_BYTES;
use super::*;

const WATCH: WatchId = WatchId(1);
const A: StreamId = StreamId { link: LinkId(1), request: 7 };
const B: StreamId = StreamId { link: LinkId(2), request: 8 };
/// The id that the script gives every request that is not a call.
const SENT_ID: u64 = 99;

struct Script {
    watches: Watches,
    now: Instant,
}

impl Script {
    /// Returns a watch that starts at `from`, and whose stream `A` was created at revision 10.
    fn streaming(from: u64) -> Self {
        let mut script = Self { watches: Watches::default(), now: Instant::ZERO };
        let options = WatchOptions::default().with_from(Revision(from));
        script.watches.open(
            WATCH,
            KeyRange::prefix(""),
            options,
            Some(Instant::from_millis(5_000)),
        );
        assert_eq!(script.call(), (from, WINDOW_BYTES));
        script.watches.on_created(script.now, WATCH, A, Revision(10), Revision::FIRST);
        script
    }

    /// Returns the start and the credit of the watch's next call.
    fn call(&mut self) -> (u64, u32) {
        self.now += RESUME_INTERVAL;
        match self.watches.next_call(self.now) {
            Some((WATCH, RequestBody::Watch { from, credit, .. }, _)) => (from.0, credit),
            other => panic!("not a watch request: {other:?}"),
        }
    }

    fn events(
        &mut self,
        stream: StreamId,
        revisions: &[u64],
        value_bytes: u32,
        complete: u64,
    ) -> bool {
        let events = revisions.iter().map(|revision| event(*revision, value_bytes)).collect();
        self.watches.on_frame(stream, ResponseBody::Events { events, complete: Revision(complete) })
    }

    fn progress(&mut self, request: u64, complete: u64) {
        let body = ResponseBody::WatchProgress { complete: Revision(complete) };
        self.watches.on_frame(StreamId { request, ..A }, body);
    }

    /// Takes all whole revisions, and returns each with its number of events.
    fn take(&mut self) -> Vec<(u64, usize)> {
        let taken = std::iter::from_fn(|| self.watches.take_changes(WATCH).ok()?);
        taken.map(|changes| (changes.revision.0, changes.events.len())).collect()
    }

    fn sent(&mut self) -> Vec<RequestBody> {
        let mut sent = Vec::new();
        while let Some((_, body)) = self.watches.next_request(SENT_ID) {
            sent.push(body);
        }
        sent
    }
}

fn event(revision: u64, value_bytes: u32) -> Event {
    let pair = KeyValue {
        key: "k".into(),
        value: vec![0; value_bytes as usize].into(),
        create_revision: Revision(2),
        mod_revision: Revision(revision),
        version: 1,
        lease: LeaseId::NONE,
    };
    Event { kind: EventKind::Put, pair, previous: None }
}

#[test]
fn idle_watch_resumes_after_its_creation_or_the_last_progress_notice() {
    let mut script = Script::streaming(0);
    script.watches.on_link_lost(A.link);
    assert_eq!(script.call().0, 11);
    script.watches.on_created(script.now, WATCH, A, Revision(50), Revision::FIRST);
    script.watches.on_link_lost(A.link);
    assert_eq!(script.call().0, 11, "the revision of a later stream says nothing about its events");
    script.watches.on_created(script.now, WATCH, A, Revision(50), Revision::FIRST);
    script.progress(0, 40);
    script.watches.on_link_lost(A.link);
    assert_eq!(script.call().0, 41);
}

#[test]
fn request_is_marked_as_resumed_only_after_a_stream_was_created() {
    let mut watches = Watches::default();
    let is_resumed =
        |watches: &mut Watches, millis| match watches.next_call(Instant::from_millis(millis)) {
            Some((WATCH, RequestBody::Watch { resumed, .. }, _)) => resumed,
            other => panic!("not a watch request: {other:?}"),
        };
    watches.open(WATCH, KeyRange::prefix(""), WatchOptions::default().with_from(Revision(5)), None);
    assert!(!is_resumed(&mut watches, 0));
    watches.on_call_failed(WATCH, Error::NoLeader);
    assert!(!is_resumed(&mut watches, 100));
    watches.on_created(Instant::from_millis(100), WATCH, A, Revision(10), Revision::FIRST);
    watches.on_link_lost(A.link);
    assert!(is_resumed(&mut watches, 200));

    watches.close(WATCH);
    watches.open(
        WATCH,
        KeyRange::prefix(""),
        WatchOptions::default().with_from(Revision(11)),
        None,
    );
    watches.mark_reopened(WATCH);
    assert!(is_resumed(&mut watches, 300));
}

/// kubernetes#110210.
///
/// Promise: Watches.
#[test]
fn watch_interrupted_inside_a_revision_delivers_that_revision_whole_and_once() {
    let mut script = Script::streaming(0);
    script.events(A, &[11, 12, 12], 1, 11);
    assert_eq!(script.take(), [(11, 1)]);
    script.watches.on_link_lost(A.link);
    assert_eq!(script.call(), (12, WINDOW_BYTES));
    script.watches.on_created(script.now, WATCH, B, Revision(12), Revision::FIRST);
    script.events(B, &[12], 1, 11);
    assert_eq!(script.take(), []);
    script.events(B, &[12, 12], 1, 12);
    assert_eq!(script.take(), [(12, 3)]);
}

/// etcd#20221.
#[test]
fn progress_below_a_future_start_does_not_move_the_watch_back() {
    let mut script = Script::streaming(110);
    script.progress(0, 10);
    script.watches.on_link_lost(A.link);
    assert_eq!(script.call().0, 110);
}

#[test]
fn credit_is_granted_only_for_events_that_the_consumer_has_taken() {
    let mut script = Script::streaming(0);
    script.events(A, &[11, 12, 13], WINDOW_BYTES, 13);
    for _ in 0..2 {
        assert!(script.watches.take_changes(WATCH).unwrap().is_some());
        assert_eq!(script.sent(), [], "the buffer is still full");
    }
    script.take();
    let bytes = 3 * u32::try_from(event(11, WINDOW_BYTES).payload_bytes()).unwrap();
    assert_eq!(script.sent(), [RequestBody::WatchCredit { watch: A.request, bytes }]);
}

#[test]
fn watch_resumed_with_a_full_buffer_gets_its_credit_later() {
    let mut script = Script::streaming(0);
    script.events(A, &[11], WINDOW_BYTES, 11);
    script.watches.on_link_lost(A.link);
    assert_eq!(script.call(), (12, 0));
    assert_eq!(script.take(), [(11, 1)]);
    script.watches.on_created(script.now, WATCH, B, Revision(11), Revision::FIRST);
    assert_eq!(script.sent(), [RequestBody::WatchCredit { watch: B.request, bytes: WINDOW_BYTES }]);
}

#[test]
fn silent_node_loses_its_stream_and_its_late_events_are_ignored() {
    let mut script = Script::streaming(0);
    script.now += SILENCE_LIMIT / 2;
    script.watches.on_heard(script.now, A.link);
    assert_eq!(script.watches.take_silent_link(script.now + SILENCE_LIMIT / 2), None);
    script.now += SILENCE_LIMIT;
    assert_eq!(script.watches.next_due(), script.now);
    assert_eq!(script.watches.take_silent_link(script.now), Some(A.link));
    assert_eq!(script.sent(), [RequestBody::CancelWatch { watch: A.request }]);
    assert_eq!(script.call().0, 11);
    script.watches.on_created(script.now, WATCH, B, Revision(11), Revision::FIRST);
    script.events(A, &[11], 1, 11);
    script.progress(0, 11);
    script.events(B, &[11], 1, 11);
    assert_eq!(script.take(), [(11, 1)]);
}

#[test]
fn watch_on_a_cut_off_node_keeps_resuming_through_an_outage() {
    let mut script = Script::streaming(0);
    assert!(script.watches.on_frame(A, ResponseBody::Error(RequestError::NoLeader)));
    for _ in 0..1_000 {
        assert_eq!(script.call().0, 11);
        script.watches.on_call_failed(WATCH, Error::NoLeader);
    }
    assert_eq!(script.watches.take_changes(WATCH), Ok(None));
}

#[test]
fn repeated_event_ends_the_stream_and_is_not_delivered() {
    let mut script = Script::streaming(0);
    script.events(A, &[11], 1, 11);
    assert!(script.events(A, &[11, 12], 1, 12));
    assert_eq!(script.take(), [(11, 1)]);
    assert_eq!(script.call().0, 12);
}

#[test]
fn compaction_is_reported_after_the_whole_revisions_and_without_the_partial_one() {
    let mut script = Script::streaming(0);
    script.events(A, &[11, 12], 1, 11);
    let compacted = StoreError::Compacted { oldest: Revision(20) };
    script.watches.on_frame(A, ResponseBody::Error(RequestError::Store(compacted)));
    assert_eq!(script.take(), [(11, 1)]);
    assert_eq!(script.watches.take_changes(WATCH), Err(Error::Store(compacted)));
    assert_eq!(script.watches.next_due(), Instant::MAX);
}

#[test]
fn progress_request_is_repeated_on_the_next_stream_and_answered_only_by_its_response() {
    let mut script = Script::streaming(0);
    script.watches.request_progress(WATCH);
    assert_eq!(script.sent(), [RequestBody::WatchProgress]);
    script.watches.on_link_lost(A.link);
    script.call();
    script.watches.on_created(script.now, WATCH, A, Revision(30), Revision::FIRST);
    assert_eq!(script.sent(), [RequestBody::WatchProgress]);
    script.progress(0, 20);
    assert!(script.watches.status(WATCH).awaits_progress);
    script.progress(SENT_ID, 30);
    let status = script.watches.status(WATCH);
    assert_eq!((status.awaits_progress, status.revision), (false, Some(Revision(30))));
}

#[test]
fn closed_watch_cancels_its_stream_and_leaves_nothing_behind() {
    let mut script = Script::streaming(0);
    script.watches.close(WATCH);
    assert_eq!(script.sent(), [RequestBody::CancelWatch { watch: A.request }]);
    script.events(A, &[11], 1, 11);
    assert_eq!((script.watches.next_due(), script.watches.next_updated()), (Instant::MAX, None));
    assert!(script.watches.is_empty());
}

#[test]
fn progress_notice_applies_only_to_older_streams_and_a_lower_one_takes_nothing_back() {
    let mut script = Script::streaming(0);
    let late = WatchId(2);
    script.progress(0, 40);
    script.watches.open(
        late,
        KeyRange::prefix(""),
        WatchOptions::default().with_from(Revision(5)),
        None,
    );
    script.watches.next_call(script.now).unwrap();
    script.watches.on_created(
        script.now,
        late,
        StreamId { request: 9, ..A },
        Revision(40),
        Revision::FIRST,
    );
    let positions =
        |script: &Script| [WATCH, late].map(|id| script.watches.status(id).revision.unwrap().0);
    assert_eq!(positions(&script), [40, 4]);
    script.progress(0, 20);
    assert_eq!(positions(&script), [40, 20]);
    script.watches.on_link_lost(A.link);
    assert_eq!(positions(&script), [40, 20]);
}

#[test]
fn progress_notice_completes_a_revision_but_does_not_pass_changes_that_were_not_taken() {
    let mut script = Script::streaming(0);
    script.events(A, &[11], 1, 10);
    while script.watches.next_updated().is_some() {}
    script.progress(0, 30);
    assert_eq!(script.watches.next_updated(), Some(WATCH));
    assert_eq!(script.watches.status(WATCH).revision, Some(Revision(10)));
    assert_eq!(script.take(), [(11, 1)]);
    assert_eq!(script.watches.status(WATCH).revision, Some(Revision(30)));
}

#[test]
fn status_follows_the_buffer_the_credit_and_a_partial_revision() {
    let mut script = Script::streaming(0);
    let bytes = event(11, 1).payload_bytes() as u64;
    script.events(A, &[11, 12], 1, 11);
    assert_eq!(Vec::from_iter(script.watches.partial_bytes()), [(WATCH, 2 * bytes)]);
    assert_eq!(script.watches.partial_changes(WATCH).unwrap().revision, Revision(12));
    let rest = u32::try_from(u64::from(WINDOW_BYTES) - 3 * bytes + 1).unwrap();
    assert!(script.watches.status(WATCH).has_credit);
    script.events(A, &[12], rest, 12);
    assert!(
        !script.watches.status(WATCH).has_credit && script.watches.partial_bytes().next().is_none()
    );
    assert!(!script.watches.has_requests());
    script.take();
    assert!(script.watches.has_requests());
}

#[test]
fn stream_is_known_and_its_silence_counts_from_its_creation() {
    let mut script = Script::streaming(0);
    let caller = Requester { needs_root: true, ..Requester::default() };
    script.watches.set_caller(WATCH, caller.clone());
    let watches = &script.watches;
    assert!(
        !watches.is_empty()
            && watches.contains(WATCH)
            && watches.has_stream(A)
            && !watches.has_stream(B)
    );
    assert_eq!((watches.caller(WATCH), watches.next_due()), (caller, script.now + SILENCE_LIMIT));
}

#[test]
fn loss_of_another_link_drops_no_request() {
    let mut script = Script::streaming(0);
    script.watches.request_progress(WATCH);
    script.watches.on_link_lost(B.link);
    assert_eq!(script.sent(), [RequestBody::WatchProgress]);
    script.watches.on_link_lost(B.link);
    script.progress(SENT_ID, 30);
    assert!(!script.watches.status(WATCH).awaits_progress);
}

#[test]
fn unread_event_does_not_keep_the_buffer_that_it_arrived_in() {
    let mut script = Script::streaming(0);
    let event = event(11, 100);
    let received = event.pair.value.clone();
    script
        .watches
        .on_frame(A, ResponseBody::Events { events: vec![event], complete: Revision(11) });
    assert!(received.is_unique());
}

#[test]
fn watches_without_a_deadline_start_their_calls_as_earlier_ones_end() {
    let mut watches = Watches::default();
    let now = Instant::ZERO;
    let open = |watches: &mut Watches, id, create_by| {
        watches.open(WatchId(id), KeyRange::prefix(""), WatchOptions::default(), create_by);
    };
    let started = |watches: &mut Watches| {
        Vec::from_iter(std::iter::from_fn(|| watches.next_call(now)).map(|(id, ..)| id.0))
    };
    let limit = MAX_CALLS as u64;
    (0..2 * limit).for_each(|id| open(&mut watches, id, None));
    assert_eq!(started(&mut watches), Vec::from_iter(0..limit));
    assert_eq!(watches.next_due(), Instant::MAX);

    open(&mut watches, 2 * limit, Some(Instant::from_millis(1)));
    assert_eq!(started(&mut watches), [2 * limit]);

    watches.on_created(now, WatchId(0), A, Revision(10), Revision::FIRST);
    watches.on_call_failed(WatchId(1), Error::TimedOut);
    watches.on_busy(WatchId(2));
    watches.close(WatchId(3));
    assert_eq!(started(&mut watches), Vec::from_iter(limit..limit + 4));
}

#[test]
fn new_watch_does_not_overtake_one_that_must_be_resumed() {
    let Script { mut watches, now } = Script::streaming(0);
    let later = now + 2 * RESUME_INTERVAL;
    let open = |watches: &mut Watches, id| {
        watches.open(WatchId(id), KeyRange::prefix(""), WatchOptions::default(), None);
    };
    open(&mut watches, 2);
    assert!(watches.next_call(later).is_some());
    watches.resume(WATCH);
    open(&mut watches, 3);
    assert_eq!(watches.next_call(later).map(|(id, ..)| id), Some(WATCH));
}

/// Resumes the watch at a node whose store is at `revision`, and returns the watch's error.
fn resume_at(script: &mut Script, revision: u64) -> Option<Error> {
    script.watches.on_link_lost(A.link);
    script.call();
    script.watches.on_created(script.now, WATCH, B, Revision(revision), Revision(3));
    script.watches.status(WATCH).error
}

const ROLLED_BACK: Option<Error> =
    Some(Error::Store(StoreError::Compacted { oldest: Revision(3) }));

/// Promise: Watches.
#[test]
fn resumed_watch_ends_as_compacted_only_below_a_revision_that_was_reported_as_complete() {
    let reports: [fn(&mut Script); 2] =
        [|script| script.progress(0, 20), |script| _ = script.events(A, &[20, 21], 1, 20)];
    for report in reports {
        for (revision, expected) in [(19, ROLLED_BACK), (20, None)] {
            let mut script = Script::streaming(0);
            report(&mut script);
            assert_eq!(resume_at(&mut script, revision), expected);
            let is_cancelled = script.sent() == [RequestBody::CancelWatch { watch: B.request }];
            assert_eq!(is_cancelled, expected.is_some());
        }
    }
    assert_eq!(resume_at(&mut Script::streaming(0), 9), ROLLED_BACK);
}

#[test]
fn watch_that_starts_in_the_future_or_has_not_caught_up_sees_no_rollback() {
    assert_eq!(resume_at(&mut Script::streaming(1_000), 10), None);
    assert_eq!(resume_at(&mut Script::streaming(5), 4), None);
}

#[test]
fn watch_that_follows_a_read_notices_a_rollback_before_its_first_stream() {
    let mut script = Script { watches: Watches::default(), now: Instant::ZERO };
    let options = WatchOptions::default().with_from(Revision(21));
    script.watches.open(WATCH, KeyRange::prefix(""), options, None);
    script.watches.mark_start_reached(WATCH);
    assert_eq!(resume_at(&mut script, 19), ROLLED_BACK);
}

#[test]
fn watch_notices_a_rollback_to_before_a_read_that_it_has_not_caught_up_with() {
    let mut script = Script::streaming(5);
    script.watches.mark_read(WATCH, Revision(20));
    assert_eq!(resume_at(&mut script, 19), ROLLED_BACK);
}
