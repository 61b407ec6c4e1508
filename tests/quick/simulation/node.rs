//! A simulated node: a machine with a disk and, while it is running, a process.
//!
//! In message mode the process is a replica that receives whole messages ([`super::message_node`]).
//! In byte mode it is the whole server except for its poll ([`super::byte_node`]). In both modes it
//! runs in turns. A turn takes virtual time, mostly for fast syncs, and inputs that arrive
//! meanwhile wait.

use std::sync::Arc;

use bytes::Bytes;
use kvstore::internals::replica::{Contact, ContactOf, Replica, ReplicaOptions, SnapshotOptions};
use kvstore::internals::server::conn::Limits;
use kvstore::internals::server::peers::NodeKey;
use kvstore::internals::verdict::State;
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::{BootNumber, Incarnation, LogIndex, NodeId};
use kvstore_core::worker::Wake;
use kvstore_protocol::client::{Command, Response};
use kvstore_protocol::hello::ServerHello;
use kvstore_protocol::peer::PeerMessage;
use kvstore_raft as raft;
use kvstore_storage::{self as storage, OpenError, Recovered, Storage, WriteError};
use kvstore_testkit::sim_disk::{End, SimDisk};
use kvstore_wire::Writer;
use kvstore_wire::cluster_version::VersionRange;
use kvstore_wire::entry::{Entry, HighWaterMark, Member, Payload};

use super::byte_node::{ByteNode, Surroundings};
use super::clock::LocalClock;
use super::message_node::MessageNode;
use super::pipes::Pipes;
use super::plan::{NodeLimits, Timing};
use super::rng::Rng;
use super::slowness::SyncDelay;
use super::users;
use super::world::NEW_RELEASE;

/// How long a turn waits for a log write, as on a real disk. A slower write completes in the
/// background.
pub(crate) const LOG_WAIT: Duration = Duration::from_millis(5);

/// The id of a connection, unique within a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Connection(pub(crate) u64);

/// The times at which a process can run turns.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Schedule {
    /// The time of the next scheduled turn.
    pub(crate) turn_at: Option<Instant>,
    pub(crate) busy_until: Instant,
    pub(crate) paused_until: Instant,
}

/// A running process.
pub(crate) struct Process {
    /// The id of the process, unique within a run.
    pub(crate) number: u64,
    pub(crate) engine: Engine,
    pub(crate) boot: BootNumber,
    pub(crate) versions: VersionRange,
    pub(crate) clock: LocalClock,
    pub(crate) schedule: Schedule,
    pub(crate) leaving: bool,
}

/// The code that a process runs, which depends on the mode.
pub(crate) enum Engine {
    Messages(Box<MessageNode>),
    Bytes(Box<ByteNode>),
}

/// A simulated machine.
pub(crate) struct SimNode {
    pub(crate) index: usize,
    pub(crate) disk: SimDisk,
    /// The number of the current data directory. Each new disk gets the next number.
    directory: u64,
    directories: u64,
    /// The previous disk and its directory number.
    unmounted: Option<(SimDisk, u64)>,
    pub(crate) purpose: Purpose,
    /// The `--peers` list: the node that each entry refers to, and its address.
    pub(crate) peers: Vec<(usize, String)>,
    /// The cluster versions supported by the installed release, which the next process runs.
    pub(crate) installed: VersionRange,
    pub(crate) process: Option<Process>,
    /// Whether the machine has power. Without power it does not even refuse connections.
    pub(crate) is_on: bool,
    /// The time until which syncs are slow, and their maximum extra delay.
    pub(crate) slow_until: (Instant, Duration),
    /// The constant delay of each sync, which adds to the random one.
    pub(crate) sync_delay: SyncDelay,
}

/// The current use of a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The machine runs a node, which is restarted whenever it exits.
    Node,
    /// The machine is unused.
    Spare,
    /// The machine is off and is about to lose its disk.
    Doomed,
}

/// The outputs of one turn.
#[derive(Default)]
pub(crate) struct TurnEffects {
    /// Messages to nodes.
    pub(crate) sends: Vec<Sent<(Member, PeerMessage)>>,
    /// Responses to clients.
    pub(crate) replies: Vec<Sent<(Connection, Response)>>,
    /// The `ServerHello` messages sent to clients.
    pub(crate) server_hellos: Vec<(Connection, ServerHello)>,
    /// The number of file syncs for which the turn waited.
    pub(crate) syncs: u64,
    /// Whether a slow log write is in flight at the end of the turn.
    pub(crate) is_writing_log: bool,
    /// The number of messages that had to wait for a full socket.
    pub(crate) late: u64,
    /// The messages that had to wait for a full socket.
    pub(crate) late_sends: Vec<(Member, PeerMessage)>,
    /// Peers whose link was found lost.
    pub(crate) lost: Vec<usize>,
    /// Whether the node became a member in this turn and must announce that to its peers.
    pub(crate) is_joined: bool,
    /// Peers that were refused a link.
    pub(crate) rejected: Vec<LinkRejection>,
    /// Byte mode: the peers that were rejected as old copies.
    pub(crate) accusations: Vec<Accusation>,
    pub(crate) failed: Option<WriteError>,
}

/// A rejection that calls a peer's data directory an old copy, and so advises its replacement.
pub(crate) struct Accusation {
    /// The process whose hello was rejected.
    pub(crate) process: (Member, BootNumber),
    /// Whether the rejection has ended a link, and not a handshake.
    pub(crate) is_link: bool,
}

/// A message or response sent in a turn, with the number of syncs that preceded it in that turn.
pub(crate) struct Sent<T> {
    pub(crate) what: T,
    pub(crate) syncs: u64,
    pub(crate) bytes: Bytes,
}

/// Message mode: a node's rejection of a link.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LinkRejection {
    pub(crate) peer: usize,
    /// The rejected process. It includes the member because a replacement directory starts its boot
    /// numbers again.
    pub(crate) process: (Member, BootNumber),
    pub(crate) connection: Connection,
    /// The index of the configuration that removed the peer, if it was removed.
    pub(crate) removed: Option<LogIndex>,
}

/// The startup parameters of a process.
pub(crate) struct Start {
    pub(crate) number: u64,
    pub(crate) site: usize,
    pub(crate) advertise: String,
    pub(crate) timing: Timing,
    pub(crate) limits: NodeLimits,
    pub(crate) max_data_bytes: u64,
    pub(crate) always_relays: bool,
    pub(crate) token_ttl: Duration,
    pub(crate) snapshots: SnapshotOptions,
    pub(crate) segment_bytes: u64,
    pub(crate) seed: u64,
    pub(crate) clock: LocalClock,
    /// In byte mode, the simulated network and the connection limits.
    pub(crate) pipes: Option<(Pipes, Limits)>,
}

/// Returns a node's initial name. In message mode it never changes.
pub(crate) fn address(node: usize) -> String {
    format!("node:{}", node + 1)
}

/// Returns the index of the node with this initial name.
pub(crate) fn node_at(address: &str) -> usize {
    let number = address.strip_prefix("node:").and_then(|number| number.parse::<usize>().ok());
    number.expect("an address that the simulator gave out") - 1
}

/// Converts a zero-based node index to its id.
pub(crate) fn id_of(node: usize) -> NodeId {
    NodeId(node as u64 + 1)
}

/// Converts a node id to its zero-based index.
pub(crate) fn index_of(id: NodeId) -> usize {
    usize::try_from(id.0).expect("small") - 1
}

fn replica_options(start: &Start, versions: VersionRange) -> ReplicaOptions {
    let Timing { heartbeat, election_min, election_max } = start.timing;
    ReplicaOptions {
        address: start.advertise.clone(),
        raft: raft::Config {
            heartbeat,
            election_min,
            election_max,
            resumes_leadership: start.always_relays,
            detects_on_demand: election_min <= start.limits.raft.election_min,
            seed: start.seed,
            ..start.limits.raft
        },
        sessions: start.limits.sessions,
        versions,
        upgrade_after: election_max * 2,
        slow_call: Duration::from_millis(300),
        users: users::options(start.token_ttl),
        max_watches: 1 << 16,
        memory_bytes: 8 << 30,
        max_data_bytes: start.max_data_bytes,
        fsync: true,
        contact_of: start.always_relays.then_some((|_| Contact::default()) as ContactOf),
        snapshots: start.snapshots,
    }
}

impl SimNode {
    pub(crate) fn new(index: usize, disk: SimDisk) -> Self {
        let slow_until = (Instant::ZERO, Duration::ZERO);
        Self {
            index,
            disk,
            directory: 1,
            directories: 1,
            unmounted: None,
            purpose: Purpose::Node,
            peers: Vec::new(),
            installed: VersionRange::SUPPORTED,
            process: None,
            is_on: true,
            slow_until,
            sync_delay: SyncDelay::default(),
        }
    }

    /// Returns the node's id and the incarnation of its current directory.
    pub(crate) fn member(&self) -> Member {
        let incarnation = Incarnation(1_000 * self.directory + self.index as u64);
        Member { id: id_of(self.index), incarnation }
    }

    /// Returns a stopped clone of this machine, with its disk as a kill would leave it.
    pub(crate) fn fork(&self, seed: u64) -> Self {
        let disk = self.disk.fork(seed);
        disk.end_process(End::Kill);
        let installed = self.process.as_ref().map_or(self.installed, |process| process.versions);
        Self {
            directory: self.directory,
            peers: self.peers.clone(),
            installed,
            ..Self::new(self.index, disk)
        }
    }

    /// Deletes the directory's key, so that the next process creates another. Clears the faults of
    /// the disk.
    pub(crate) fn lose_key(&self) {
        self.disk.set_capacity(u64::MAX);
        storage::Disk::remove(&mut self.disk.clone(), "key").expect("a node has run on the disk");
    }

    /// Returns another machine with this node's id and program, and a new directory on `disk`.
    pub(crate) fn with_new_directory(&mut self, disk: SimDisk) -> Self {
        self.directories += 1;
        Self {
            directory: self.directories,
            installed: self.installed,
            ..Self::new(self.index, disk)
        }
    }

    /// Opens and closes the directory until its boot number is at least `boot`. Clears the faults
    /// of the disk.
    pub(crate) fn raise_boot(&self, boot: BootNumber, segment_bytes: u64) {
        self.disk.set_capacity(u64::MAX);
        while self.reopen(segment_bytes).boot < boot {}
    }

    /// Returns how far `other` had come, according to this node's disk.
    pub(crate) fn stored_progress_of(
        &self,
        other: Member,
        segment_bytes: u64,
    ) -> Option<HighWaterMark> {
        let peers = self.fork(0).reopen(segment_bytes).peers;
        peers
            .into_iter()
            .find(|(member, _)| *member == other)
            .map(|(_, high_water_mark)| high_water_mark)
    }

    fn reopen(&self, segment_bytes: u64) -> Recovered {
        assert!(self.process.is_none(), "the disk is in use");
        let Member { id, incarnation } = self.member();
        let versions = NEW_RELEASE;
        let options = storage::StorageOptions { segment_bytes, versions, ..Default::default() };
        self.disk.end_process(End::Kill);
        let (_, recovered) =
            Storage::open(self.disk.clone(), id, options, incarnation).expect("a sound disk");
        self.disk.end_process(End::Kill);
        recovered
    }

    /// Replaces the machine's disk with an empty one.
    pub(crate) fn empty(&mut self, disk: SimDisk) {
        assert!(self.process.is_none(), "the disk is in use");
        self.unmounted = Some((std::mem::replace(&mut self.disk, disk), self.directory));
        self.directories += 1;
        self.directory = self.directories;
    }

    /// Puts the previous disk back. Returns false if there is none.
    pub(crate) fn mount_last(&mut self) -> bool {
        assert!(self.process.is_none(), "the disk is in use");
        let last = self.unmounted.take();
        let is_there = last.is_some();
        if let Some((disk, directory)) = last {
            self.disk = disk;
            self.directory = directory;
        }
        is_there
    }

    /// Starts a process, unless the directory records that the node was removed. Returns what
    /// storage recovered.
    pub(crate) fn start(&mut self, now: Instant, start: Start) -> Result<Recovered, OpenError> {
        let Member { id, incarnation } = self.member();
        let versions = self.installed;
        let options = storage::StorageOptions {
            segment_bytes: start.segment_bytes,
            versions,
            ..Default::default()
        };
        let (mut storage, recovered) = Storage::open(self.disk.clone(), id, options, incarnation)?;
        if recovered.join_record.is_some_and(|join_record| join_record.removed.is_some()) {
            drop(storage);
            self.disk.end_process(End::Kill);
            return Ok(with_omitted_entries(recovered, &self.disk));
        }
        // Message mode has no handshakes, so its nodes need no key.
        let mut rng = Rng::new(start.seed, 9);
        let random = std::array::from_fn(|_| rng.u64() as u8);
        let key = start.pipes.is_some().then(|| storage.private_key(random)).transpose()?;
        let wake: Wake = Arc::new(|| {}); // the world schedules job completions itself
        storage.start_workers(&Default::default(), &wake).expect("threads are not simulated");
        let options = replica_options(&start, versions);
        let heartbeat = start.timing.heartbeat;
        let local = start.clock.at(now);
        let mut in_memory = recovered.clone();
        let recovered = with_omitted_entries(recovered, &self.disk);
        if start.limits.raft.cached_bytes == 0 {
            omit_commands(&mut in_memory.entries);
        }
        let replica = Replica::new(options, storage, in_memory, None, &mut || local).unwrap();
        let (listed, peers) = self.peers.iter().cloned().unzip();
        let engine = match start.pipes.zip(key) {
            None => Engine::Messages(Box::new(MessageNode::new(replica, listed))),
            Some(((pipes, limits), key)) => {
                let Start { site, advertise, seed, .. } = start;
                let surroundings = Surroundings {
                    site,
                    advertise,
                    peers,
                    versions,
                    limits,
                    heartbeat,
                    recovered: &recovered,
                    key: NodeKey::new(key),
                    seed,
                };
                Engine::Bytes(Box::new(ByteNode::start(local, replica, pipes, surroundings)))
            }
        };
        self.process = Some(Process {
            number: start.number,
            engine,
            boot: recovered.boot,
            versions,
            clock: start.clock,
            schedule: Schedule { turn_at: None, busy_until: now, paused_until: now },
            leaving: false,
        });
        Ok(recovered)
    }

    /// Runs one turn of the process, which read its clock at `began` and reads its inputs at `now`.
    /// Each sync takes `sync_time`.
    pub(crate) fn turn(
        &mut self,
        began: Instant,
        now: Instant,
        sync_time: Duration,
    ) -> TurnEffects {
        let process = self.process.as_mut().expect("the process runs");
        let began = process.clock.at(began);
        let before = self.disk.operations().1;
        let clock =
            || process.clock.at(now + sync_time * (self.disk.operations().1 - before) as u32);
        self.disk.set_log_slow(sync_time > LOG_WAIT);
        let effects = match &mut process.engine {
            Engine::Messages(messages) => messages.turn(began, clock, &self.disk),
            Engine::Bytes(bytes) => bytes.turn(began, clock, &self.disk),
        };
        TurnEffects { is_writing_log: self.disk.is_writing_log(), ..effects }
    }
}

impl SimNode {
    /// Returns whether the process learned in its last turn that it was removed from the cluster.
    /// If so, the removal is stored in its directory and the process must exit.
    pub(crate) fn take_removal(&mut self) -> Result<bool, WriteError> {
        let process = self.process.as_mut().expect("the process runs");
        match &mut process.engine {
            Engine::Messages(messages) => messages.take_removal().map(drop),
            Engine::Bytes(bytes) => bytes.node.store_removal(),
        }?;
        Ok(process.replica().verdict(Instant::ZERO).holds(State::Removed))
    }
}

impl Process {
    /// Returns the process's replica.
    pub(crate) fn replica(&self) -> &Replica {
        match &self.engine {
            Engine::Messages(messages) => &messages.replica,
            Engine::Bytes(bytes) => bytes.node.replica(),
        }
    }

    /// Returns the message-mode node, or `None` in byte mode.
    pub(crate) fn messages(&self) -> Option<&MessageNode> {
        match &self.engine {
            Engine::Messages(messages) => Some(messages),
            Engine::Bytes(_) => None,
        }
    }

    /// Starts a graceful shutdown. `now` is the time on the process's clock.
    pub(crate) fn leave(&mut self, now: Instant) {
        if std::mem::replace(&mut self.leaving, true) {
            return;
        }
        match &mut self.engine {
            Engine::Messages(messages) => messages.replica.begin_leadership_transfer(now),
            Engine::Bytes(bytes) => bytes.node.begin_leadership_transfer(now),
        }
    }

    /// Returns the reason why the process must exit, if it found in its last turn that it cannot
    /// take part in the cluster.
    pub(crate) fn misfit(&self) -> Option<String> {
        let replica = self.replica();
        replica.verdict(Instant::ZERO).holds(State::Unfit).then(|| replica.facts().misfit)
    }

    /// Returns whether a graceful shutdown has finished.
    pub(crate) fn may_exit(&self, now: Instant) -> bool {
        self.leaving && self.replica().may_exit(now)
    }

    /// Finishes a turn at `now`, and returns the latest time at which the next must start.
    pub(crate) fn end_turn(&mut self, now: Instant) -> Option<Instant> {
        match &mut self.engine {
            Engine::Messages(messages) => messages.end_turn(now),
            Engine::Bytes(bytes) => bytes.end_turn(now),
        }
    }
}

pub(crate) fn encoded(encode: impl FnOnce(&mut Writer)) -> Bytes {
    let mut out = Writer::new();
    encode(&mut out);
    out.into_bytes()
}

/// Removes the entries that storage omits when it recovers a long log. Simulated logs are too short
/// for that.
fn omit_commands(entries: &mut Vec<Entry>) {
    let last = entries.last().map(|entry| entry.index);
    entries.dedup_by(|entry, kept| {
        let Payload::Command(command) = &entry.payload else { return false };
        Command::decode(command.clone()).is_ok_and(|command| !command.enables_authentication())
            && entry.term == kept.term
            && Some(entry.index) != last
    });
}

/// Adds the entries that recovery has left on `disk` to save memory, because the checks need the
/// whole log.
pub(crate) fn with_omitted_entries(mut recovered: Recovered, disk: &SimDisk) -> Recovered {
    let base = recovered.snapshot.as_ref().map_or(0, |found| found.snapshot.index.0);
    if recovered
        .entries
        .last()
        .is_some_and(|last| last.index.0 - base > recovered.entries.len() as u64)
    {
        let mut image = disk.fork(0);
        image.end_process(End::Kill);
        recovered.entries =
            storage::inspect(&mut image).recovered.expect("the disk has been opened").entries;
    }
    recovered
}
