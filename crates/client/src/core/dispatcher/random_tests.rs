//! Runs dispatchers against nodes that randomly do anything the protocol allows, and checks that
//! every reported outcome is true.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvstore_core::types::{ClientId, ClusterId, ClusterTime, LogIndex, NodeId, Sequence, Term};
use kvstore_protocol::client::{Outcome, Write};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const NODES: u64 = 3;

type Name = (ClientId, Sequence);

/// A model of a cluster whose leader changes constantly: all nodes share one state, and any of them
/// may apply a write. Each write id is applied at most once, and never after its session has
/// expired.
struct Cluster {
    seed: u64,
    rng: StdRng,
    term: u64,
    revision: u64,
    dials: Vec<(LinkId, u64)>,
    links: BTreeMap<LinkId, u64>,
    /// Attempts that a node has received and not yet responded to.
    held: Vec<(LinkId, u64, Write)>,
    /// Attempts whose result the client will never learn. They may be applied at any time.
    loose: Vec<Write>,
    applied: BTreeMap<Name, u64>,
    expired: BTreeSet<ClientId>,
    /// The ids under which each write was sent, by the write's key.
    sent: BTreeMap<Bytes, BTreeSet<Name>>,
    /// The highest `acknowledged` that each session has sent.
    acknowledged: BTreeMap<ClientId, Sequence>,
}

impl Cluster {
    fn new(seed: u64) -> Self {
        Self {
            seed,
            rng: StdRng::seed_from_u64(seed),
            term: 1,
            revision: 1,
            dials: Vec::new(),
            links: BTreeMap::new(),
            held: Vec::new(),
            loose: Vec::new(),
            applied: BTreeMap::new(),
            expired: BTreeSet::new(),
            sent: BTreeMap::new(),
            acknowledged: BTreeMap::new(),
        }
    }

    fn address(node: u64) -> String {
        format!("n{node}:1")
    }

    fn on_action(&mut self, action: Action) {
        match action {
            Action::Dial { link, address } => {
                let node = (1..=NODES).find(|node| Self::address(*node) == address).unwrap();
                self.dials.push((link, node));
            }
            Action::Send { link, request } => {
                assert!(self.links.contains_key(&link), "sent over a link that is not up");
                // The dispatcher checks whether an unresponsive leader is only busy. This one never
                // says so.
                if matches!(request.body, RequestBody::Status | RequestBody::Members) {
                    return;
                }
                let RequestBody::Write(write) = request.body else { panic!("not a write") };
                let Operation::Put { key, .. } = &write.operation else { panic!("not a put") };
                self.sent.entry(key.clone()).or_default().insert(name(&write));
                let acknowledged =
                    self.acknowledged.entry(write.client.clone()).or_insert(Sequence(0));
                *acknowledged = write.acknowledged.max(*acknowledged);
                assert!(*acknowledged <= write.sequence, "an unfinished write was acknowledged");
                self.held.push((link, request.id, write));
            }
            Action::Close { link } => self.drop_link(link),
            Action::Wait { .. } | Action::Finished { .. } => unreachable!("handled by the caller"),
        }
    }

    /// Drops a connection. Its attempts become `loose`, because the client cannot know whether they
    /// arrived.
    fn drop_link(&mut self, link: LinkId) {
        self.links.remove(&link);
        self.dials.retain(|(dial, _)| *dial != link);
        let (lost, held) = self.held.drain(..).partition(|(holder, ..)| *holder == link);
        self.held = held;
        let lost: Vec<(LinkId, u64, Write)> = lost;
        self.loose.extend(lost.into_iter().map(|(.., write)| write));
    }

    /// Performs one random event.
    fn step(&mut self, dispatcher: &mut Dispatcher, now: Instant) {
        match self.rng.random_range(0..10) {
            0..3 => self.end_dial(dispatcher, now),
            3 if !self.links.is_empty() => {
                let nth = self.rng.random_range(0..self.links.len());
                let link = *self.links.keys().nth(nth).unwrap();
                self.drop_link(link);
                dispatcher.on_lost(now, link, "reset");
            }
            4 if !self.loose.is_empty() => {
                let write = self.loose.swap_remove(self.rng.random_range(0..self.loose.len()));
                self.apply(&write);
            }
            5 => self.term += 1,
            _ if !self.held.is_empty() => {
                let (link, id, write) =
                    self.held.swap_remove(self.rng.random_range(0..self.held.len()));
                let body = self.respond(&write);
                let revision =
                    Revision(self.applied.get(&name(&write)).copied().unwrap_or(self.revision));
                dispatcher.on_response(
                    now,
                    link,
                    Response { id, revision, index: LogIndex(50), term: Term(self.term), body },
                );
            }
            _ => {}
        }
    }

    fn end_dial(&mut self, dispatcher: &mut Dispatcher, now: Instant) {
        let Some((link, node)) = self.dials.pop() else { return };
        if self.rng.random_bool(0.4) {
            return dispatcher.on_lost(now, link, "refused");
        }
        self.links.insert(link, node);
        let member = |id| MemberAddress { id: NodeId(id), address: Self::address(id) };
        let server_hello = ServerHello {
            cluster: Some(ClusterId(1)),
            node: NodeId(node),
            cluster_time: ClusterTime(self.revision),
            revision: Revision(self.revision),
            index: LogIndex(50),
            term: Term(self.term),
            leader: self.rng.random_bool(0.7).then(|| NodeId(self.rng.random_range(1..=NODES))),
            members: (1..=NODES).map(member).collect(),
            cluster_version: 1,
            protocol_version: kvstore_protocol::hello::PROTOCOL_VERSION,
            election_timeout_ms: 150,
        };
        dispatcher.on_connected(now, link, &server_hello);
    }

    /// Applies a write unless it is a duplicate or its session has expired. Returns whether it was
    /// applied.
    fn apply(&mut self, write: &Write) -> bool {
        let is_new =
            !self.applied.contains_key(&name(write)) && !self.expired.contains(&write.client);
        if is_new {
            self.revision += 1;
            self.applied.insert(name(write), self.revision);
        }
        is_new
    }

    fn respond(&mut self, write: &Write) -> ResponseBody {
        let id = self.rng.random_range(1..=NODES);
        let leader = self
            .rng
            .random_bool(0.7)
            .then(|| MemberAddress { id: NodeId(id), address: Self::address(id) });
        let error = match self.rng.random_range(0..12) {
            0..4 => RequestError::NotLeader { term: Term(self.term), leader },
            4 => RequestError::NoLeader,
            5 => RequestError::busy("full"),
            6 => {
                self.loose.push(write.clone());
                RequestError::LeadershipLost
            }
            7 if !self.applied.contains_key(&name(write)) => {
                self.expired.insert(write.client.clone());
                self.reject_expired(write)
            }
            8 if self.rng.random_bool(0.2) => {
                RequestError::TooLarge("by some other measure".into())
            }
            _ if self.expired.contains(&write.client) => self.reject_expired(write),
            _ => {
                let cached = !self.apply(write);
                return ResponseBody::Written { outcome: Outcome::Done, cached };
            }
        };
        ResponseBody::Error(error)
    }

    /// Builds a `SessionExpired` error. If the client id was never used, `unused` is set at random,
    /// because only some nodes would still know that.
    fn reject_expired(&mut self, write: &Write) -> RequestError {
        let wrote = self.applied.keys().any(|(client, _)| *client == write.client);
        let unused = !wrote && self.rng.random_bool(0.5);
        RequestError::SessionExpired { cluster_time: ClusterTime(self.revision), unused }
    }

    /// Returns whether an attempt in flight could still apply the write with this id.
    fn may_yet_be_applied(&self, name_of_write: &Name) -> bool {
        let is_it =
            |write: &Write| name(write) == *name_of_write && !self.expired.contains(&write.client);
        self.loose.iter().any(is_it) || self.held.iter().any(|(.., write)| is_it(write))
    }
}

fn name(write: &Write) -> Name {
    (write.client.clone(), write.sequence)
}

/// How often each kind of result has occurred.
#[derive(Debug, Default)]
struct Counts {
    done: usize,
    retried: usize,
    definite: usize,
    unknown: usize,
}

/// Runs `writes` writes under random events, with up to `in_flight` of them at a time, and checks
/// each result.
fn run_writes(
    dispatcher: &mut Dispatcher,
    cluster: &mut Cluster,
    writes: u64,
    in_flight: usize,
    counts: &mut Counts,
) {
    let mut now = Instant::ZERO;
    let mut unbegun = 0..writes;
    let mut running = BTreeMap::new();
    while !(unbegun.is_empty() && running.is_empty()) {
        for number in unbegun.by_ref().take(in_flight - running.len()) {
            let key = Bytes::from(number.to_string());
            let deadline = now + Duration::from_secs(2);
            let operation = Operation::Put { key: key.clone(), value: Bytes::new(), ttl_ms: None };
            running.insert(dispatcher.begin_write(now, deadline, operation, None), (key, deadline));
        }
        for actions in 0.. {
            assert!(actions < 50 * in_flight, "the dispatcher is stuck in a loop");
            match dispatcher.pull(now) {
                Action::Finished { call, result } => {
                    let (key, _) = running.remove(&call).expect("a call finishes once");
                    check_result(cluster, &key, result, counts);
                }
                Action::Wait { until } => {
                    let is_in_time =
                        now < until && running.values().all(|(_, deadline)| until <= *deadline);
                    assert!(is_in_time, "the wake-up time is in the past or after a deadline");
                    break;
                }
                action => cluster.on_action(action),
            }
        }
        cluster.step(dispatcher, now);
        now += Duration::from_micros(cluster.rng.random_range(0..40_000 / in_flight as u64));
    }
}

/// Checks that the result of the write to `key` is true.
fn check_result(
    cluster: &mut Cluster,
    key: &Bytes,
    result: Result<Completion, Error>,
    counts: &mut Counts,
) {
    let sent = cluster.sent.remove(key).unwrap_or_default();
    let seed = cluster.seed;
    let applied = sent.iter().filter(|name| cluster.applied.contains_key(name)).count();
    let open = sent.iter().filter(|name| cluster.may_yet_be_applied(name));
    let open = open.filter(|name| !cluster.applied.contains_key(name)).count();
    match result {
        Ok(response) => {
            assert_eq!((applied, open), (1, 0), "seed {seed}: {sent:?}");
            assert!(!response.cached, "seed {seed}: a new write was reported as cached");
            counts.retried += usize::from(1 < response.attempts);
            counts.done += 1;
        }
        Err(error) if error.is_definite() => {
            assert_eq!((applied, open), (0, 0), "seed {seed}: {error}");
            counts.definite += 1;
        }
        Err(error) => {
            assert!(applied + open <= 1, "seed {seed}: {error}");
            counts.unknown += 1;
        }
    }
}

/// Promise: Accurate errors.
#[test]
fn random_events_never_lead_to_a_false_report() {
    run_seeds(3_000, 4, 1);
}

#[test]
fn random_events_never_lead_to_a_false_report_with_many_calls_in_flight() {
    run_seeds(600, 24, 4);
}

fn run_seeds(seeds: u64, writes: u64, in_flight: usize) {
    let mut counts = Counts::default();
    for seed in 0..seeds {
        let endpoints: Vec<String> = (1..=2).map(Cluster::address).collect();
        let mut dispatcher = Dispatcher::new(&endpoints, seed);
        let mut cluster = Cluster::new(seed);
        run_writes(&mut dispatcher, &mut cluster, writes, in_flight, &mut counts);
        while let Some((_, request)) = dispatcher.close_request() {
            let RequestBody::Write(write) = request.body else {
                panic!("the final request is not a write")
            };
            let Operation::CloseSession { client } = write.operation else {
                panic!("the final write does not close the session")
            };
            let names = cluster.applied.keys().filter(|(owner, _)| *owner == client).cloned();
            let names: Vec<Name> = names.collect();
            let again = names.iter().find(|name| cluster.may_yet_be_applied(name));
            assert_eq!(again, None, "seed {seed}: a late attempt would be applied a second time");
        }
    }
    let least = counts.done.min(counts.definite).min(counts.unknown).min(counts.retried);
    assert!(200 < least, "an outcome is too rare: {counts:?}");
}
