//! Tests what a watch stream sends, holds back and releases while its caller does not read.

use kv_gateway::api::{
    WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use kvstore_client::{DeleteRange, KeyRange, Put, Revision, Txn};
use kvstore_testkit::setup::eventually;

use super::*;

/// A value that leaves a watch some of its 1 MiB of credit.
const LARGE: usize = 900 << 10;

/// Returns the request for a watch of the keys that start with `k`. Those with different ids have
/// different ranges, so that each has its own watch of the node.
fn create(watch_id: i64) -> WatchCreateRequest {
    WatchCreateRequest {
        watch_id,
        key: "k".into(),
        range_end: format!("l{watch_id}").into(),
        ..WatchCreateRequest::default()
    }
}

fn with_previous(watch_id: i64) -> WatchCreateRequest {
    WatchCreateRequest { prev_kv: true, ..create(watch_id) }
}

fn cancel(watch_id: i64) -> WatchRequest {
    WatchRequest {
        cancel_request: Some(WatchCancelRequest { watch_id }),
        ..WatchRequest::default()
    }
}

impl Fixture {
    /// Opens a stream, and creates its watches.
    pub(super) fn watch(
        &mut self,
        creates: impl IntoIterator<Item = WatchCreateRequest>,
    ) -> Result<CallKey> {
        let stream = self.call(WatchRequest::default());
        for create in creates {
            self.request(
                stream,
                WatchRequest { create_request: Some(create), ..WatchRequest::default() },
            );
            ensure!(self.next(stream)?.created);
        }
        Ok(stream)
    }

    fn request(&mut self, stream: CallKey, request: WatchRequest) {
        self.input(stream, Input::Request(request.into()));
    }

    fn has_response(&self, stream: CallKey) -> bool {
        self.callers.responses.get(&stream).is_some_and(|responses| !responses.is_empty())
    }

    /// Reports the input that arrived while the service had no turn. Otherwise the node would seem
    /// unresponsive.
    fn poll_now(&mut self) -> Result<()> {
        let mut events = Events::with_capacity(16);
        self.poll.poll(&mut events, Some(Duration::ZERO))?;
        events.iter().for_each(|event| self.service.on_event(event.token(), readiness(event)));
        Ok(())
    }

    fn next(&mut self, stream: CallKey) -> Result<WatchResponse> {
        self.poll_now()?;
        self.run_until(|fixture| fixture.has_response(stream))?;
        match self.callers.responses.entry(stream).or_default().remove(0) {
            Response::Watch(response) => Ok(response),
            other => anyhow::bail!("{other:?}"),
        }
    }

    /// Requests the progress, and returns the watch id and the number of events of each response
    /// before it.
    fn drain(&mut self, stream: CallKey) -> Result<Vec<(i64, usize)>> {
        let progress_request = Some(WatchProgressRequest {});
        self.request(stream, WatchRequest { progress_request, ..WatchRequest::default() });
        let mut responses = Vec::new();
        loop {
            match self.next(stream)? {
                WatchResponse { watch_id: -1, .. } => return Ok(responses),
                response => responses.push((response.watch_id, response.events.len())),
            }
        }
    }

    fn stall(&mut self, stream: CallKey) {
        self.callers.capacity.insert(stream, 0);
    }

    /// Writes `k`, and runs until the gateway has received the change for all open watches.
    fn deliver(&mut self, value_bytes: usize) -> Result<()> {
        // A node serves the watches of a connection in order, and this one is the last.
        let witness = self.watch([create(0)])?;
        self.native.put("k", vec![0; value_bytes])?;
        self.next(witness)?;
        self.input(witness, Input::Cancelled);
        Ok(())
    }

    fn fill_with_large(&self, count: usize) -> Result<()> {
        (0..count).try_for_each(|key| {
            Ok(self.native.put(format!("k/{key}"), vec![0; LARGE]).map(drop)?)
        })
    }

    fn delete_large(&self) -> Result<Revision> {
        Ok(self.native.txn(Txn::default().then(DeleteRange::new(KeyRange::prefix("k/"))))?.revision)
    }

    fn node_watches(&self) -> u64 {
        let resources = self.cluster.status(0).expect("the node runs").resources;
        resources
            .into_iter()
            .find(|resource| resource.name == "watches")
            .expect("watches have a limit")
            .used
    }

    /// Ends all streams. The service then asserts that its totals are zero.
    fn shut_down(mut self) -> Result<()> {
        self.service.shut_down(self.clock.now(), &mut self.callers);
        self.run_until(|fixture| fixture.service.is_idle() && fixture.node_watches() == 0)
    }
}

#[test]
fn write_right_after_the_node_has_created_a_watch_is_reported() -> Result<()> {
    let mut fixture = Fixture::start()?;
    let stream =
        fixture.watch([WatchCreateRequest { key: "other".into(), ..Default::default() }])?;
    fixture.request(
        stream,
        WatchRequest { create_request: Some(create(5)), ..WatchRequest::default() },
    );
    fixture.poll_now()?;
    fixture.service.turn(fixture.clock.now(), &mut fixture.callers);
    eventually("the second watch", || (fixture.node_watches() == 2).then_some(()))?;
    fixture.native.put("k", "")?;
    assert_eq!(fixture.drain(stream)?, [(5, 0), (5, 1)]);
    fixture.shut_down()
}

#[test]
fn unread_revisions_share_responses_of_up_to_1_mib() -> Result<()> {
    let mut fixture = Fixture::start()?;
    let stream = fixture.watch([create(5)])?;
    fixture.stall(stream);
    [2_000, 2_000, LARGE, LARGE].into_iter().try_for_each(|bytes| fixture.deliver(bytes))?;
    assert!(!fixture.has_response(stream));
    fixture.unblock(stream);
    assert_eq!(fixture.drain(stream)?, [(5, 3), (5, 1)]);
    fixture.shut_down()
}

#[test]
fn fragments_have_their_watch_id_and_at_least_one_event() -> Result<()> {
    let mut fixture = Fixture::start()?;
    let stream = fixture.watch([WatchCreateRequest { fragment: true, ..create(5) }])?;
    let puts = [("k/1", 1 << 20), ("k/2", 1), ("k/3", 1)]
        .map(|(key, bytes)| Put::new(key, vec![0; bytes]));
    fixture.native.txn(puts.into_iter().fold(Txn::default(), Txn::then))?;
    assert_eq!(fixture.drain(stream)?, [(5, 1), (5, 2)]);
    fixture.shut_down()
}

#[test]
fn only_large_changes_wait_for_the_memory_that_other_callers_hold() -> Result<()> {
    let mut fixture = Fixture::start()?;
    let stream = fixture.watch([create(5)])?;
    fixture.callers.are_others_full = true;
    fixture.native.put("k", "")?;
    assert_eq!(fixture.next(stream)?.events.len(), 1);
    fixture.native.put("k", vec![0; 20 << 10])?;
    fixture.deliver(0)?;
    assert!(!fixture.has_response(stream));
    fixture.callers.are_others_full = false;
    fixture.unblock(stream);
    assert_eq!(fixture.drain(stream)?, [(5, 2)]);
    fixture.shut_down()
}

#[test]
fn cancellation_goes_first_and_discards_only_the_unread_changes_of_its_watch() -> Result<()> {
    let mut fixture = Fixture::start()?;
    let stream = fixture.watch([create(5), create(6)])?;
    let abandoned = fixture.watch([create(7)])?;
    [stream, abandoned].into_iter().for_each(|stream| fixture.stall(stream));
    (0..2).try_for_each(|_| fixture.deliver(1))?;
    fixture.request(stream, cancel(5));
    assert!(fixture.callers.paused.contains(&stream), "a request that waits stops further ones");
    fixture.unblock(stream);
    assert!(fixture.callers.paused.is_empty());
    assert_eq!(fixture.drain(stream)?, [(5, 0), (6, 2)]);
    fixture.input(abandoned, Input::Cancelled);
    fixture.run_until(|fixture| fixture.node_watches() == 1)?;
    fixture.shut_down()
}

#[test]
fn watch_without_changes_can_be_cancelled_after_a_stall_or_a_progress_request() -> Result<()> {
    let mut fixture = Fixture::start()?;
    let stream = fixture.watch([create(5)])?;
    fixture.request(
        stream,
        WatchRequest { create_request: Some(create(6)), ..WatchRequest::default() },
    );
    fixture.stall(stream);
    assert!(fixture.next(stream)?.created);
    fixture.request(stream, cancel(6));
    fixture.unblock(stream);
    assert!(fixture.next(stream)?.canceled);

    fixture.native.put("other", "")?;
    let progress_request = Some(WatchProgressRequest {});
    fixture.request(stream, WatchRequest { progress_request, ..WatchRequest::default() });
    fixture.request(stream, cancel(5));
    assert_eq!([fixture.next(stream)?.watch_id, fixture.next(stream)?.watch_id], [-1, 5]);
    fixture.shut_down()
}

#[test]
fn watches_beyond_the_unread_limit_of_their_stream_are_suspended_and_lose_nothing() -> Result<()> {
    let mut fixture = Fixture::start()?;
    let stream = fixture.watch((1..=7).map(create))?;
    fixture.stall(stream);
    fixture.native.put("k", vec![0; LARGE])?;
    // Four values fit in 4 MiB.
    fixture.run_until(|fixture| fixture.node_watches() == 4)?;
    fixture.request(stream, cancel(6));
    fixture.unblock(stream);
    let mut responses = fixture.drain(stream)?;
    responses.sort_unstable();
    assert_eq!(responses, Vec::from_iter((1..=7).map(|id| (id, usize::from(id != 6)))));
    fixture.shut_down()
}

#[test]
fn watches_beyond_the_unread_limit_of_all_streams_are_suspended() -> Result<()> {
    let mut fixture = Fixture::start()?;
    for first_id in (1..=40).step_by(4) {
        let stream = fixture.watch((first_id..first_id + 4).map(create))?;
        fixture.stall(stream);
    }
    fixture.native.put("k", vec![0; LARGE])?;
    fixture.run_until(|fixture| fixture.node_watches() <= (32 << 20) / LARGE as u64)?;
    fixture.shut_down()
}

#[test]
fn large_revision_waits_for_its_caller_and_skips_a_cancelled_watch() -> Result<()> {
    let mut fixture = Fixture::start()?;
    fixture.fill_with_large(6)?;
    let stalled = fixture.watch([with_previous(5), with_previous(6)])?;
    let reading = fixture.watch([with_previous(7)])?;
    fixture.stall(stalled);
    fixture.delete_large()?;
    assert_eq!(fixture.drain(reading)?, [(7, 6)]);
    fixture.run_until(|fixture| fixture.node_watches() == 1)?;
    assert!(!fixture.has_response(stalled));
    fixture.request(stalled, cancel(5));
    fixture.unblock(stalled);
    assert_eq!((fixture.drain(stalled)?, fixture.callers.shared), (vec![(5, 0), (6, 6)], 2));
    fixture.shut_down()
}

#[test]
fn large_revision_has_no_previous_pairs_if_it_is_the_compacted_one() -> Result<()> {
    let mut fixture = Fixture::start()?;
    fixture.fill_with_large(6)?;
    let deleted = fixture.delete_large()?;
    fixture.native.compact(deleted)?;
    let start_revision = deleted.0.cast_signed();
    let stream = fixture.watch([WatchCreateRequest { start_revision, ..with_previous(5) }])?;
    let events = fixture.next(stream)?.events;
    assert!(events.len() == 6 && events.iter().all(|event| event.prev_kv.is_none()));
    fixture.shut_down()
}

#[test]
fn revision_counts_as_large_only_if_many_watches_receive_it_and_follows_unread_changes()
-> Result<()> {
    let mut fixture = Fixture::start()?;
    fixture.fill_with_large(4)?;
    let alone = fixture.watch([with_previous(5)])?;
    fixture.delete_large()?;
    assert_eq!((fixture.drain(alone)?, fixture.callers.shared), (vec![(5, 4)], 0));
    fixture.input(alone, Input::Cancelled);

    fixture.fill_with_large(4)?;
    let stalled = fixture.watch([with_previous(5)])?;
    fixture.stall(stalled);
    fixture.deliver(0)?;
    let many = fixture.watch((1..=16).map(with_previous))?;
    fixture.delete_large()?;
    assert_eq!(fixture.drain(many)?.len(), 16);
    assert!(fixture.callers.shared > 0);
    fixture.unblock(stalled);
    assert_eq!(fixture.drain(stalled)?.iter().map(|(_, events)| events).sum::<usize>(), 5);
    fixture.shut_down()
}

#[test]
fn watches_of_different_ranges_each_get_their_part_of_a_large_revision() -> Result<()> {
    const WATCHES: i64 = 24;
    // With more memory, the watches would keep their parts instead of fetching them.
    let mut fixture = Fixture::with_limits(&["event-bytes=67108864"])?;
    for (id, key) in (1..=WATCHES).flat_map(|id| [(id, "a"), (id, "b"), (id, "c")]) {
        fixture.native.put(format!("k/{id}/{key}"), vec![0; LARGE])?;
    }
    let range = |id| WatchCreateRequest {
        key: format!("k/{id}/").into(),
        range_end: format!("k/{id}0").into(),
        ..with_previous(id)
    };
    let groups = [1..=WATCHES / 2, WATCHES / 2 + 1..=WATCHES];
    let streams = groups.clone().map(|ids| fixture.watch(ids.map(range)));
    fixture.delete_large()?;
    for (stream, ids) in streams.into_iter().zip(groups) {
        let mut responses = fixture.drain(stream?)?;
        responses.sort_unstable();
        assert_eq!(responses, Vec::from_iter(ids.map(|id| (id, 3))));
    }
    assert!(fixture.callers.shared > 0);
    fixture.shut_down()
}

#[test]
fn progress_is_sent_after_an_idle_interval_unless_the_caller_does_not_read() -> Result<()> {
    let interval = Duration::from_secs(3_600);
    let mut fixture =
        Fixture::with(&[], Tuning { progress_interval: interval, ..Tuning::default() })?;
    let notified = || [WatchCreateRequest { progress_notify: true, ..create(5) }];
    let reading = fixture.watch(notified())?;
    let stalled = fixture.watch(notified())?;
    fixture.stall(stalled);
    assert_eq!(fixture.drain(reading)?, []);
    // The response that created the watch counts as activity in the first interval.
    for (round, expected) in [(1, [false, false]), (2, [true, false])] {
        fixture.service.turn(fixture.clock.now() + interval * round, &mut fixture.callers);
        assert_eq!([reading, stalled].map(|stream| fixture.has_response(stream)), expected);
    }
    // A connection that is full of other calls' responses holds no notification back, if the caller
    // reads them.
    fixture.callers.are_reading = true;
    for (round, is_stream_full) in [(3, true), (4, false)] {
        fixture.callers.are_full = is_stream_full;
        fixture.service.turn(fixture.clock.now() + interval * round, &mut fixture.callers);
        assert_eq!(fixture.has_response(stalled), !is_stream_full);
    }
    Ok(())
}
