//! Tests complete replicas with real logs on disk but no sockets. The tests control message
//! delivery and time.

use std::assert_matches;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use kvstore::internals::replica::{
    ClientConnection, Replica, ReplicaOptions, SnapshotOptions, Transport,
};
use kvstore::internals::server::config::Timing;
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::account::Account;
use kvstore_core::types::{
    BootNumber, ClientId, ClientName, ClusterId, ClusterTime, Incarnation, LogIndex, NodeId,
    Sequence, Term,
};
use kvstore_protocol::client::{
    KeyRange, NodeStatus, Operation, Outcome, Put, Range, Request, RequestBody, RequestError,
    RequestOptions, ResourceUsage, Response, ResponseBody, Txn, UnresponsiveLeader, Write,
};
use kvstore_protocol::peer::{JoinAccept, PeerMessage};
use kvstore_raft::{Config, Heartbeat, Message};
use kvstore_storage::{self as storage, Recovered, Storage};
use kvstore_store::SessionLimits;
use kvstore_wire::cluster_version::VersionRange;
use kvstore_wire::entry::{Configuration, Member, RollbackEvidence};
use limited_disk::{Free, LimitedDisk};
use tempfile::TempDir;

mod accounts;
mod backups;
mod bad_links;
mod catching_up;
// These tests flip bits through `/proc`.
#[cfg(target_os = "linux")]
mod comparing;
mod confined;
mod frozen_leader;
mod full_disk;
mod leadership_transfer;
mod leases;
mod leaving;
mod limited_disk;
mod loading_snapshots;
mod local_reads;
mod lost_directory;
mod pacing;
mod peer_status;
mod priorities;
// These tests flip bits through `/proc`.
#[cfg(target_os = "linux")]
mod quarantine;
mod quorum;
mod quota;
mod ranges;
mod rejoining;
mod relay;
mod requests;
mod rollback;
mod slow_calls;
mod slow_disks;
mod space;
mod taking_snapshots;
mod users;
mod waiting;
mod watches;

const CLIENT: ClientConnection = ClientConnection(1);

/// A cluster of replicas, with their queued messages and their responses to clients.
struct World {
    nodes: Vec<Option<Replica>>,
    /// The free disk space of each node.
    free: Vec<Free>,
    /// Running nodes whose incoming and outgoing messages are dropped.
    cut_off: BTreeSet<usize>,
    /// The defective directions of links, by sender and receiver.
    lines: BTreeMap<(usize, usize), bad_links::Line>,
    network: Network,
    now: Instant,
    snapshots: SnapshotOptions,
    directory: TempDir,
}

/// A request without its id and its time limit.
#[derive(Clone)]
struct Call {
    options: RequestOptions,
    body: RequestBody,
}

impl From<RequestBody> for Call {
    fn from(body: RequestBody) -> Self {
        Self { options: RequestOptions::default(), body }
    }
}

#[derive(Default)]
struct Network {
    /// The length of `queue` at the first flush since a test reset this field.
    first_flush: Option<usize>,
    sender: usize,
    queue: VecDeque<(usize, NodeId, PeerMessage)>,
    responses: Vec<(usize, Response)>,
    /// The connections that cannot take more frames of watches.
    full: BTreeSet<ClientConnection>,
    /// The nodes whose links have a lot of unsent output.
    congested: BTreeSet<NodeId>,
    /// The number of calls to `resources`.
    looked_up: Cell<usize>,
    /// The names of the limits that any node has reached.
    reached_limits: BTreeSet<String>,
}

impl Transport for Network {
    fn send(&mut self, to: Member, message: &PeerMessage) {
        self.queue.push_back((self.sender, to.id, message.clone()));
    }

    fn unsent(&self, to: Member) -> usize {
        if self.congested.contains(&to.id) { 1 << 20 } else { 0 }
    }

    fn reply(&mut self, _: ClientConnection, response: &Response) {
        self.responses.push((self.sender, response.clone()));
    }

    fn may_stream(&mut self, client: ClientConnection) -> bool {
        !self.full.contains(&client)
    }

    fn flush(&mut self) {
        self.first_flush.get_or_insert(self.queue.len());
    }

    fn resources(&self) -> Vec<ResourceUsage> {
        self.looked_up.set(self.looked_up.get() + 1);
        vec![ResourceUsage { name: "of_the_network".to_owned(), used: 0, limit: 1 }]
    }

    fn on_limit_reached(&mut self, name: &str) {
        self.reached_limits.insert(name.to_owned());
    }

    fn waiting_for(&self) -> String {
        "node 2".to_owned()
    }
}

fn open(
    directory: &Path,
    node: usize,
    now: Instant,
    snapshots: SnapshotOptions,
    free: Free,
) -> Replica {
    open_with(directory, node, now, 64 << 10, (snapshots, free))
}

fn open_with(
    directory: &Path,
    node: usize,
    now: Instant,
    segment_bytes: u64,
    (snapshots, free): (SnapshotOptions, Free),
) -> Replica {
    let path: PathBuf = directory.join(node.to_string());
    let max_data_bytes = free.max_data_bytes.get();
    let memory_bytes = free.memory_bytes.get();
    let resumes_leadership = free.resumes_leadership.get();
    let detects_on_demand = free.detects_on_demand.get();
    let users = free.users.borrow().clone();
    let versions = free.versions.get();
    let Timing { heartbeat, election_min, election_max } = free.timing.get();
    let default = Config::new(Member::default(), node as u64 + 1);
    let raft = Config {
        heartbeat,
        election_min,
        election_max,
        resumes_leadership,
        detects_on_demand,
        ..default
    };
    let disk = LimitedDisk::open(&path, free);
    let id = NodeId(node as u64 + 1);
    let small = storage::StorageOptions { segment_bytes, ..storage::StorageOptions::default() };
    // For an existing directory, this value determines the next boot number.
    let drawn = if path.join("0000000001.wal").exists() { now.as_millis() << 40 } else { 0 };
    let (storage, recovered): (_, Recovered) =
        Storage::open(disk, id, small, Incarnation(id.0 * 11 + drawn)).unwrap();
    let options = ReplicaOptions {
        address: format!("127.0.0.1:{}", 9001 + node),
        raft,
        sessions: SessionLimits::STANDARD,
        versions,
        upgrade_after: Duration::ZERO,
        slow_call: Duration::from_millis(100),
        users,
        max_watches: 1 << 16,
        memory_bytes,
        max_data_bytes,
        fsync: true,
        contact_of: None,
        snapshots,
    };
    Replica::new(options, storage, recovered, None, &mut || now).unwrap()
}

fn member(id: u64) -> Member {
    Member { id: NodeId(id), incarnation: Incarnation(id * 11) }
}

fn join_accept(configuration: Configuration) -> PeerMessage {
    PeerMessage::JoinAccept(JoinAccept { index: LogIndex(1), configuration })
}

fn cluster_of(count: u64) -> Configuration {
    let voters = (1..=count).map(|id| (member(id), format!("127.0.0.1:{}", 9000 + id)));
    Configuration::bootstrap(ClusterId(77), VersionRange::SUPPORTED.highest, voters).unwrap()
}

/// Returns the disks of three nodes that support no cluster version above `highest`. Up to version 4,
/// a restarted node does not know which of its entries are committed.
fn disks_up_to_version(highest: u32) -> Vec<Free> {
    let disks = Vec::from_iter((0..3).map(|_| Free::default()));
    for disk in &disks {
        disk.versions.set(VersionRange { highest, ..VersionRange::SUPPORTED });
    }
    disks
}

impl World {
    /// Returns a bootstrapped cluster of `count` linked replicas.
    fn bootstrapped(count: usize) -> Self {
        Self::bootstrapped_with(count, SnapshotOptions::default())
    }

    /// Returns a bootstrapped cluster with the given snapshot options.
    fn bootstrapped_with(count: usize, snapshots: SnapshotOptions) -> Self {
        Self::bootstrapped_on((0..count).map(|_| Free::default()).collect(), snapshots)
    }

    /// Returns a bootstrapped cluster with one replica on each of `disks`.
    fn bootstrapped_on(disks: Vec<Free>, snapshots: SnapshotOptions) -> Self {
        let count = disks.len();
        let mut world = Self::linked(TempDir::new().unwrap(), disks, snapshots);
        let now = world.now;
        let mut configuration = cluster_of(count as u64);
        configuration.cluster_version = world.free[0].versions.get().highest;
        world.node(0).bootstrap(now, configuration.clone());
        for node in 1..count {
            world.node(node).on_message(now, member(1), join_accept(configuration.clone()));
        }
        world.settle();
        world
    }

    /// Opens one replica per disk in `directory` and links them all.
    fn linked(directory: TempDir, free: Vec<Free>, snapshots: SnapshotOptions) -> Self {
        let now = Instant::from_millis(1_000);
        let start =
            |node| Some(open(directory.path(), node, now, snapshots, Free::clone(&free[node])));
        let nodes = (0..free.len()).map(start).collect();
        let cut_off = BTreeSet::new();
        let network = Network::default();
        let lines = BTreeMap::new();
        let mut world = Self { nodes, free, cut_off, lines, network, now, snapshots, directory };
        world.link_all();
        world
    }

    fn node(&mut self, node: usize) -> &mut Replica {
        self.nodes[node].as_mut().expect("the node runs")
    }

    /// Returns the status of `node` without sending it a request.
    fn peek_status(&mut self, node: usize) -> NodeStatus {
        let now = self.now;
        self.node(node).reports().status(now)
    }

    fn running(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|node| self.nodes[*node].is_some()).collect()
    }

    /// Links all running nodes, after checking as the server does that none was rolled back.
    fn link_all(&mut self) {
        for node in self.running() {
            for peer in self.running().into_iter().filter(|peer| *peer != node) {
                let forgotten = self.forgotten(node, peer);
                assert_eq!(forgotten, None, "node {node} mistakes node {peer} for a rollback");
                self.link(node, peer);
            }
        }
    }

    fn link(&mut self, node: usize, peer: usize) {
        let now = self.now;
        let boot = self.node(peer).high_water_mark().boot;
        let address = format!("127.0.0.1:{}", 9001 + peer);
        let versions = self.free[peer].versions.get();
        self.node(node).on_link_up(now, member(peer as u64 + 1), boot, &address, versions);
    }

    /// Returns the evidence that `node` has of a rollback of `peer`, if any.
    fn forgotten(&mut self, node: usize, peer: usize) -> Option<RollbackEvidence> {
        let boot = self.node(peer).high_water_mark().boot;
        let last_index = self.node(peer).durable_index();
        self.node(node).seen(member(peer as u64 + 1)).forgotten_by(boot, last_index)
    }

    /// Runs turns and delivers messages until no work is left, without advancing time.
    fn settle(&mut self) {
        for _ in 0..1_000 {
            for node in self.running() {
                self.turn(node);
                kvstore_raft::invariants::check(self.node(node).raft());
            }
            if self.network.queue.is_empty()
                && self.running().iter().all(|node| !self.has_work(*node))
            {
                return;
            }
            self.deliver_all();
        }
        panic!("the nodes never become idle");
    }

    /// Delivers all queued messages.
    fn deliver_all(&mut self) {
        for (from, to, message) in std::mem::take(&mut self.network.queue) {
            let now = self.now;
            let to = to.0 as usize - 1;
            if self.cut_off.contains(&from) || self.cut_off.contains(&to) {
                continue;
            }
            let arrived = match self.lines.get_mut(&(from, to)) {
                Some(line) => line.send(now, message),
                None => Some(message),
            };
            if let (Some(replica), Some(message)) = (&mut self.nodes[to], arrived) {
                replica.on_message(now, member(from as u64 + 1), message);
            }
        }
    }

    /// Runs one turn of `node`. Its messages stay in the queue.
    fn turn(&mut self, node: usize) {
        let now = self.now;
        self.network.sender = node;
        let replica = self.nodes[node].as_mut().unwrap();
        replica.tick(now, |_| {});
        replica.process_ready(now, &mut || now, &mut self.network).unwrap();
        replica.check_invariants();
    }

    /// Returns the queued messages from `node`.
    fn sent_by(&self, node: usize) -> Vec<PeerMessage> {
        let local = self.network.queue.iter().filter(|(from, ..)| *from == node);
        local.map(|(_, _, message)| message.clone()).collect()
    }

    fn has_work(&self, node: usize) -> bool {
        let has_jobs = self.free.get(node).is_some_and(|free| free.jobs() > 0);
        has_jobs || self.nodes[node].as_ref().is_some_and(|replica| replica.has_work(self.now))
    }

    fn pass(&mut self, millis: u64) {
        for _ in 0..millis {
            self.step(1);
        }
    }

    /// Advances the time by `millis` in one step.
    fn step(&mut self, millis: u64) {
        self.now += Duration::from_millis(millis);
        for disk in &self.free {
            disk.sync_left_ms.update(|left| left.saturating_sub(millis));
        }
        self.advance_lines();
        self.settle();
    }

    fn ask(&mut self, node: usize, id: u64, call: impl Into<Call>) {
        let Call { options, body } = call.into();
        let request = Request { id, time_left_ms: 5_000, options, body };
        let now = self.now;
        self.node(node).on_request(now, CLIENT, request);
    }

    fn response(&mut self, id: u64) -> Option<(usize, Response)> {
        let place = self.network.responses.iter().position(|(_, response)| response.id == id)?;
        Some(self.network.responses.remove(place))
    }

    fn leader(&self) -> Option<usize> {
        let leads = |node: &usize| {
            let replica = self.nodes[*node].as_ref().unwrap();
            replica.leader() == Some(member(*node as u64 + 1))
        };
        self.running().into_iter().find(leads)
    }

    /// Kills a node and notifies its peers. Its directory is kept.
    fn kill(&mut self, node: usize) {
        self.nodes[node] = None;
        let now = self.now;
        for peer in self.running() {
            self.node(peer).on_link_down(now, member(node as u64 + 1));
            self.node(peer).on_peer_dead(now, member(node as u64 + 1));
        }
    }

    fn restart(&mut self, node: usize) {
        self.restart_alone(node);
        self.link_all();
    }

    fn restart_alone(&mut self, node: usize) {
        let free = Free::clone(&self.free[node]);
        self.nodes[node] = Some(open(self.directory.path(), node, self.now, self.snapshots, free));
    }
}

/// Returns a put in a named session.
fn put(sequence: u64, key: &str, value: &str) -> RequestBody {
    put_by(ClientId::Named(ClientName::new(b"test").unwrap()), sequence, key, value)
}

/// Returns a put in an ephemeral session.
fn ephemeral_put(sequence: u64, key: &str, value: &str) -> RequestBody {
    put_by(ClientId::Ephemeral { born: ClusterTime(0), nonce: 7 }, sequence, key, value)
}

fn put_by(client: ClientId, sequence: u64, key: &str, value: &str) -> RequestBody {
    let operation = Operation::Put {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Bytes::copy_from_slice(value.as_bytes()),
        ttl_ms: None,
    };
    RequestBody::Write(Write {
        client,
        sequence: Sequence(sequence),
        acknowledged: Sequence(0),
        operation,
    })
}

fn get(key: &str) -> RequestBody {
    RequestBody::Get { key: Bytes::copy_from_slice(key.as_bytes()), stale: false }
}

/// Returns the options of a request that reports `unresponsive_leader`.
fn reporting(unresponsive_leader: Option<UnresponsiveLeader>) -> RequestOptions {
    RequestOptions { unresponsive_leader, ..RequestOptions::default() }
}

fn written(cached: bool) -> ResponseBody {
    ResponseBody::Written { outcome: Outcome::Done, cached }
}

#[test]
fn lagging_initial_member_learns_the_current_configuration() {
    let mut world = World::bootstrapped(3);
    let last = world.node(2).raft().log().last_index();
    let moved = (1..=3).map(|id| (member(id), format!("10.0.0.{id}:9001")));
    let configuration =
        Configuration::bootstrap(ClusterId(77), VersionRange::SUPPORTED.highest, moved).unwrap();
    let before = world.node(2).configuration_version();
    let now = world.now;
    let join_accept = PeerMessage::JoinAccept(JoinAccept {
        index: LogIndex(last.0 + 5),
        configuration: configuration.clone(),
    });
    world.node(2).on_message(now, member(2), join_accept);
    assert!(world.node(2).configuration_version() > before, "the links are re-evaluated");
    assert!(world.node(2).configurations().contains(&configuration));
}

/// Runs a turn of `node` that is blocked in its sync until `end`.
fn turn_with_slow_sync(world: &mut World, node: usize, end: Instant) {
    let now = world.now;
    let mut times = [world.now].into_iter();
    world.network.sender = node;
    let replica = world.nodes[node].as_mut().unwrap();
    replica.tick(now, |_| {});
    replica.process_ready(now, &mut || times.next().unwrap_or(end), &mut world.network).unwrap();
    replica.on_stalled(now, end);
}

#[test]
fn disks_that_stall_together_cause_no_election() {
    let mut world = World::bootstrapped(3);
    world.pass(50);
    let term = world.node(0).raft().term();
    let end = world.now + Duration::from_millis(400);
    world.ask(0, 1, put(1, "key", "value"));
    for node in 0..3 {
        turn_with_slow_sync(&mut world, node, end);
        if node == 0 {
            world.deliver_all();
        }
    }
    // Every node checks its timers before it hears from another.
    world.now = end;
    for node in 0..3 {
        world.turn(node);
    }
    world.pass(500);
    assert_eq!((world.leader(), world.node(0).raft().term()), (Some(0), term));
    assert_eq!(world.response(1).unwrap().1.body, written(false));
}

#[test]
fn isolated_leader_with_a_slow_disk_steps_down() {
    let mut world = World::bootstrapped(3);
    world.cut_off.insert(0);
    for number in 1..=6 {
        let end = world.now + Duration::from_millis(100);
        world.ask(0, number, put(number, "key", "value"));
        turn_with_slow_sync(&mut world, 0, end);
        world.now = end;
    }
    assert!(!world.node(0).raft().is_leader());
}

#[test]
fn cluster_of_one_serves_by_itself() {
    let mut world = World::bootstrapped(1);
    world.ask(0, 1, put(1, "key", "value"));
    world.settle();
    assert_eq!(world.response(1).unwrap().1.body, written(false));
    world.ask(0, 2, get("key"));
    world.settle();
    assert_eq!(
        world.response(2).unwrap().1.body,
        ResponseBody::Value(Some(Bytes::from_static(b"value")))
    );
}

/// Returns node 2 of three, running alone, which receives node 1's `JoinAccept` long after it
/// started.
fn follower_bootstrapped_late(segment_bytes: u64) -> (World, Instant) {
    let directory = TempDir::new().unwrap();
    let start = Instant::from_millis(1_000);
    let now = Instant::from_millis(9_000);
    let snapshots = SnapshotOptions::default();
    let mut replica =
        open_with(directory.path(), 1, start, segment_bytes, (snapshots, Free::default()));
    for peer in [1, 3] {
        replica.on_link_up(
            now,
            member(peer),
            BootNumber(1),
            &format!("127.0.0.1:{}", 9000 + peer),
            VersionRange::SUPPORTED,
        );
    }
    replica.on_message(now, member(1), join_accept(cluster_of(3)));
    let nodes = vec![None, Some(replica)];
    let free = Vec::new();
    let cut_off = BTreeSet::new();
    let network = Network::default();
    (
        World { nodes, free, cut_off, lines: BTreeMap::new(), network, now, snapshots, directory },
        now,
    )
}

fn heartbeat(term: u64) -> PeerMessage {
    PeerMessage::Raft(Message::Heartbeat(Heartbeat {
        term: Term(term),
        commit: LogIndex(0),
        round: 1,
    }))
}

#[test]
fn node_bootstrapped_late_does_not_campaign_immediately() {
    let (mut world, _) = follower_bootstrapped_late(64 << 10);
    for _ in 0..100 {
        world.turn(1);
        world.now += Duration::from_millis(1);
    }
    let votes = world.sent_by(1).into_iter().filter(|message| {
        !matches!(message, PeerMessage::PeerStatus(_) | PeerMessage::DigestReport(_))
    });
    assert_eq!(votes.collect::<Vec<_>>(), [], "node 2 campaigns against the bootstrapping node");
}

#[test]
fn join_accept_for_another_directory_is_ignored() {
    let directory = TempDir::new().unwrap();
    let now = Instant::from_millis(1_000);
    let mut replica = open(directory.path(), 1, now, SnapshotOptions::default(), Free::default());
    let mut records = cluster_of(3).records().to_vec();
    records[1].directory = Some(Incarnation(99));
    let others = Configuration::new(ClusterId(77), 1, records).unwrap();
    replica.on_message(now, member(1), join_accept(others));
    assert_eq!(replica.join_record(), None);
    replica.on_message(now, member(1), join_accept(cluster_of(3)));
    assert_eq!(replica.join_record().map(|join_record| join_record.cluster), Some(ClusterId(77)));
}

#[test]
fn node_removed_before_its_first_entry_can_join_again() {
    let directory = TempDir::new().unwrap();
    let now = Instant::from_millis(1_000);
    let mut replica = open(directory.path(), 1, now, SnapshotOptions::default(), Free::default());
    replica.on_message(now, member(1), join_accept(cluster_of(3)));
    assert_eq!(replica.on_removed(LogIndex(1)).unwrap(), None);
    assert!(replica.join_record().is_some(), "an older configuration cannot remove a later member");
    assert_eq!(replica.on_removed(LogIndex(2)).unwrap(), None, "the directory may join again");
    assert_eq!((replica.join_record(), replica.configurations()), (None, Vec::new()));
}
