//! Tests that identical watches share one watch of the node, and that no caller can tell.

use kv_gateway::api::{WatchCancelRequest, WatchCreateRequest, WatchRequest, WatchResponse};
use kvstore_protocol::client::users::{AuthError, Secret};
use kvstore_protocol::client::{Event, EventKind, KeyValue, RequestBody};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::watches::{progress, start_of};
use super::*;

fn watch_of(key: &'static str, start_revision: u64) -> WatchCreateRequest {
    let start_revision = start_revision.cast_signed();
    WatchCreateRequest { key: key.into(), start_revision, ..WatchCreateRequest::default() }
}

fn put(key: &'static str, revision: u64, value_bytes: usize) -> Event {
    let (key, value) = (key.into(), vec![0; value_bytes].into());
    let pair = KeyValue { key, value, mod_revision: Revision(revision), ..KeyValue::default() };
    Event { kind: EventKind::Put, pair, previous: None }
}

fn revisions(response: &WatchResponse) -> impl Iterator<Item = u64> {
    response.events.iter().map(|event| event.kv.as_ref().unwrap().mod_revision.cast_unsigned())
}

impl Script {
    fn create(&mut self, stream: CallKey, create: WatchCreateRequest) {
        self.request(stream, WatchRequest { create_request: Some(create), ..Default::default() });
    }

    /// Adds a watch to `stream`, and returns its last request to the node.
    fn add(&mut self, stream: CallKey, create: WatchCreateRequest) -> Received {
        let is_replay = create.start_revision > 0;
        self.create(stream, create);
        if is_replay {
            let [current] = self.received();
            self.accept(&current);
        }
        let [watch] = self.received();
        self.accept(&watch);
        assert!(self.response(stream).created);
        watch
    }

    /// Opens a stream with one watch of the key `k`.
    fn open_watch(&mut self, start_revision: u64) -> (CallKey, Received) {
        let stream = self.open(Method::Watch);
        (stream, self.add(stream, watch_of("k", start_revision)))
    }

    fn send_put(&mut self, watch: &Received, revision: u64, value_bytes: usize) {
        let newest = self.node.lock().revision.max(Revision(revision));
        self.node.lock().revision = newest;
        let events = vec![put("k", revision, value_bytes)];
        self.respond(watch, ResponseBody::Events { events, complete: Revision(revision) });
    }

    fn take_responses(&mut self, stream: CallKey) -> Vec<WatchResponse> {
        let responses = self.callers.responses.remove(&stream).unwrap_or_default();
        let unwrap = |response| match response {
            Response::Watch(response) => response,
            other => panic!("{other:?}"),
        };
        responses.into_iter().map(unwrap).collect()
    }

    fn take_revisions(&mut self, stream: CallKey) -> Vec<u64> {
        self.take_responses(stream).iter().flat_map(revisions).collect()
    }

    fn set_full(&mut self, stream: CallKey, is_full: bool) {
        if is_full {
            self.callers.full.insert(stream);
        } else if self.callers.full.remove(&stream) {
            self.input(stream, Input::Writable);
        }
    }

    fn is_cancelled(&self, watch: &Received) -> bool {
        self.node.lock().is_cancelled(watch)
    }
}

#[test]
fn shared_watch_of_the_node_lasts_until_its_last_caller_has_left() {
    let mut script = Script::start();
    let [(first, shared), (second, duplicate)] = [(); 2].map(|()| script.open_watch(0));
    assert!(script.is_cancelled(&duplicate));
    script.send_put(&shared, 11, 1);
    assert_eq!([first, second].map(|stream| script.take_revisions(stream)), [[11], [11]]);
    script.input(first, Input::Cancelled);
    script.send_put(&shared, 12, 1);
    assert_eq!(script.take_revisions(second), [12]);
    script.input(second, Input::Cancelled);
    assert!(script.is_cancelled(&shared));
}

#[test]
fn watches_of_other_keys_or_users_or_with_previous_pairs_share_nothing() {
    let mut script = Script::start();
    let (stream, first) = script.open_watch(0);
    let other_keys = script.add(stream, watch_of("l", 0));
    let with_previous =
        script.add(stream, WatchCreateRequest { prev_kv: true, ..watch_of("k", 0) });
    script.token = Some(Secret::new("token"));
    let (_, other_user) = script.open_watch(0);
    assert!(
        ![first, other_keys, with_previous, other_user].iter().any(|it| script.is_cancelled(it))
    );
}

#[test]
fn watch_that_replays_the_past_shares_only_once_it_has_caught_up() {
    let mut script = Script::start();
    let [(_, shared), (replaying, past)] = [0, 5].map(|start| script.open_watch(start));
    script.send_put(&past, 7, 1);
    assert!(!script.is_cancelled(&past));
    script.send_put(&past, 10, 1);
    assert!(script.is_cancelled(&past));
    script.send_put(&shared, 11, 1);
    assert_eq!(script.take_revisions(replaying), [7, 10, 11]);
}

#[test]
fn slow_caller_delays_no_other_and_is_suspended_at_its_own_position() {
    let mut script = Script::start();
    let [(slow, shared), (fast, _)] = [(); 2].map(|()| script.open_watch(0));
    script.set_full(slow, true);
    script.send_put(&shared, 11, 900 << 10);
    script.set_full(slow, false);
    assert_eq!([slow, fast].map(|stream| script.take_revisions(stream)), [[11], [11]]);

    script.set_full(slow, true);
    (12..=16).for_each(|revision| script.send_put(&shared, revision, 900 << 10));
    assert_eq!(script.take_revisions(fast), [12, 13, 14, 15, 16]);
    script.set_full(slow, false);
    let [reopened] = script.received();
    assert_eq!(start_of(&reopened), 12);
}

/// Together they have 30 MB to read, and they are more than one turn serves.
#[test]
fn changes_that_the_watches_of_a_stream_share_count_once_towards_its_limit() {
    const WATCHES: usize = 3_000;
    let mut script = Script::start();
    let stream = script.open(Method::Watch);
    let watches = Vec::from_iter((0..WATCHES).map(|_| script.add(stream, watch_of("k", 0))));
    script.set_full(stream, true);
    script.send_put(&watches[0], 11, 10_000);
    script.set_full(stream, false);
    script.received::<0>();
    assert_eq!(script.take_revisions(stream), [11; WATCHES]);
}

/// Otherwise every event would visit all of them, for as long as their shared bytes are few.
#[test]
fn many_watches_that_never_read_are_suspended_even_if_their_changes_are_small() {
    let mut script = Script::start();
    let stream = script.open(Method::Watch);
    let watches = Vec::from_iter((0..1_000).map(|_| script.add(stream, watch_of("k", 0))));
    script.set_full(stream, true);
    (11..311).for_each(|revision| script.send_put(&watches[0], revision, 1));
    script.set_full(stream, false);
    assert_eq!(script.received::<16>().each_ref().map(start_of), [11; 16]);
}

#[test]
fn revoked_permission_ends_every_watch_after_its_unread_changes() {
    let mut script = Script::start();
    let [(slow, shared), (fast, _)] = [(); 2].map(|()| script.open_watch(0));
    script.set_full(slow, true);
    script.send_put(&shared, 11, 1);
    script.respond(&shared, ResponseBody::Error(AuthError::DENIED.into()));
    script.set_full(slow, false);
    for stream in [slow, fast] {
        let responses = script.take_responses(stream);
        let outline = responses.iter().map(|response| (response.events.len(), response.canceled));
        assert_eq!(Vec::from_iter(outline), [(1, false), (0, true)]);
    }
}

#[test]
fn progress_of_a_shared_watch_is_reported_without_waiting_for_a_timer() {
    let mut script = Script::start();
    let [_, (asking, _)] = [(); 2].map(|()| script.open_watch(0));
    script.node.lock().revision = Revision(20);
    script.node.lock().serve = Some(|body| {
        let progress = ResponseBody::WatchProgress { complete: Revision(20) };
        (*body == RequestBody::WatchProgress).then_some(progress)
    });
    script.request(asking, progress());
    let [probe] = script.received();
    script.accept(&probe);
    assert_eq!(script.response(asking).header.map(|header| header.revision), Some(20));
}

/// The keys of the random test.
const KEYS: [&str; 2] = ["a", "b"];

/// A store whose watches advance at random speeds, and what its callers have been sent.
struct Model {
    script: Script,
    /// The key and the size of the put at each revision from 11 on.
    history: Vec<(&'static str, usize)>,
    /// The node's watches, each with the last revision that it has covered.
    served: Vec<(Received, u64)>,
    /// The key of each open watch, and the first revision that it has not been sent. That is 0 until
    /// a watch without a start has been created.
    expected: BTreeMap<(CallKey, i64), (&'static str, u64)>,
}

impl Model {
    fn newest(&self) -> u64 {
        10 + self.history.len() as u64
    }

    /// Returns the events of `key` from revision `first` to `last`.
    fn events(&self, key: &[u8], first: u64, last: u64) -> impl Iterator<Item = Event> {
        let puts = (11..=last).zip(&self.history).skip_while(move |(at, _)| *at < first);
        puts.filter(move |(_, (other, _))| other.as_bytes() == key)
            .map(|(revision, (key, bytes))| put(key, revision, *bytes))
    }

    fn accept_watches(&mut self) {
        let watches = std::mem::take(&mut self.script.node.lock().requests);
        for watch in watches {
            let covered = start_of(&watch).checked_sub(1).unwrap_or(self.newest());
            self.script.accept(&watch);
            self.served.push((watch, covered));
        }
    }

    /// Lets one watch of the node cover another revision, if there is one. The gateway reads that
    /// in its next turn.
    fn advance(&mut self, index: usize) {
        let (watch, covered) = &self.served[index];
        let RequestBody::Watch { keys, .. } = &watch.body else { unreachable!() };
        let next = covered + 1;
        if next <= self.newest() {
            let events = self.events(&keys.start, next, next).collect();
            let body = ResponseBody::Events { events, complete: Revision(next) };
            self.script.node.lock().respond(watch, body);
            self.served[index].1 = next;
        }
    }

    /// Asserts that each new response continues its watch without a gap or a duplicate.
    fn check(&mut self, streams: &[CallKey]) {
        self.script.settle();
        self.served.retain(|(watch, _)| !self.script.is_cancelled(watch));
        for &stream in streams {
            for response in self.script.take_responses(stream) {
                let revision = response.header.as_ref().unwrap().revision.cast_unsigned();
                let id = (stream, response.watch_id);
                let Some((key, next)) = self.expected.remove(&id) else { continue };
                if response.created {
                    self.expected.insert(id, (key, if next == 0 { revision + 1 } else { next }));
                } else if !response.canceled {
                    let due = self.events(key.as_bytes(), next, revision);
                    let due = Vec::from_iter(due.map(|event| event.pair.mod_revision.0));
                    assert_eq!(Vec::from_iter(revisions(&response)), due, "{id:?}");
                    self.expected.insert(id, (key, revision + 1));
                }
            }
        }
    }

    fn take_random_step(&mut self, stream: CallKey, new_id: i64, rng: &mut StdRng) {
        let key = KEYS[rng.random_range(0..KEYS.len())];
        match rng.random_range(0..20) {
            0..3 => {
                self.history.push((key, if rng.random_bool(0.2) { 900 << 10 } else { 1 }));
                self.script.node.lock().revision = Revision(self.newest());
            }
            3 => {
                let start = [0, 0, rng.random_range(1..self.newest() + 3)][rng.random_range(0..3)];
                self.expected.insert((stream, new_id), (key, start));
                let create = WatchCreateRequest { watch_id: new_id, ..watch_of(key, start) };
                self.script.create(stream, create);
            }
            4 => {
                let cancel = WatchCancelRequest { watch_id: rng.random_range(0..new_id) };
                let request = WatchRequest { cancel_request: Some(cancel), ..Default::default() };
                self.script.request(stream, request);
            }
            5 => self.script.request(stream, progress()),
            6 => self.script.set_full(stream, rng.random()),
            7..10 => self.accept_watches(),
            _ => (0..self.served.len()).filter(|_| rng.random()).for_each(|it| self.advance(it)),
        }
    }
}

#[test]
fn every_watch_gets_each_of_its_events_once_whatever_the_speeds_of_callers_and_node() {
    for seed in 0..20 {
        println!("seed {seed}");
        let rng = &mut StdRng::seed_from_u64(seed);
        let mut script = Script::start();
        let streams = [(); 3].map(|()| script.open(Method::Watch));
        let mut model =
            Model { script, history: Vec::new(), served: Vec::new(), expected: BTreeMap::new() };
        for step in 1..400 {
            model.take_random_step(streams[rng.random_range(0..streams.len())], step, rng);
            model.check(&streams);
        }
        // Once all callers read, their watches catch up, and need one watch of the node per key.
        streams.iter().for_each(|stream| model.script.set_full(*stream, false));
        for round in 0..500 {
            if round % 50 == 0 {
                model.history.extend(KEYS.map(|key| (key, 1)));
                model.script.node.lock().revision = Revision(model.newest());
            }
            model.accept_watches();
            (0..model.served.len()).for_each(|index| model.advance(index));
            model.script.now += Duration::from_millis(10);
            model.check(&streams);
        }
        for (id, (key, next)) in &model.expected {
            assert!(*next > 0, "{id:?} was not created");
            assert_eq!(model.events(key.as_bytes(), *next, model.newest()).count(), 0, "{id:?}");
        }
        assert!(model.served.len() <= KEYS.len(), "{:?}", model.served);
    }
}
