//! Tests the order of a turn's effects: messages that promise nothing are sent before the sync, and
//! those that promise durability after it.
//!
//! The test plays the peers of one replica. The replica's disk and transport record their effects
//! in one journal.

use std::io;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use kvstore::internals::replica::{
    ClientConnection, Replica, ReplicaOptions, SnapshotOptions, Transport,
};
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::{
    BootNumber, ClientId, ClientName, ClusterId, ClusterTime, Incarnation, LogIndex, NodeId,
    Sequence, Term,
};
use kvstore_protocol::client::{Operation, Request, RequestBody, Response, Write};
use kvstore_protocol::peer::PeerMessage;
use kvstore_raft::{
    AppendEntries, AppendEntriesResponse, AppendResult, Config, Heartbeat, Message,
    PreVoteResponse, RequestVote, RequestVoteResponse,
};
use kvstore_storage::{
    self as storage, Disk, DiskFile, FileDisk, FileHandle, FinishedJob, Job, Storage, WriteError,
};
use kvstore_store::SessionLimits;
use kvstore_wire::cluster_version::VersionRange;
use kvstore_wire::entry::{Configuration, Entry, Member, Payload};
use tempfile::TempDir;

/// An observable effect of a turn.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Effect {
    Sent(&'static str),
    Replied(u64),
    Synced,
    /// A marker was written to the log, recording what is synced.
    Marked,
}

use Effect::{Marked, Replied, Sent, Synced};

#[derive(Clone, Debug, Default)]
struct Journal {
    effects: Arc<Mutex<Vec<Effect>>>,
    /// Every sync fails from now on.
    is_disk_dead: Arc<Mutex<bool>>,
    sent: Arc<Mutex<Vec<Message>>>,
}

impl Journal {
    fn note(&self, effect: Effect) {
        self.effects.lock().unwrap().push(effect);
    }
}

fn member(id: u64) -> Member {
    Member { id: NodeId(id), incarnation: Incarnation(id * 11) }
}

impl Transport for Journal {
    fn send(&mut self, _: Member, message: &PeerMessage) {
        let message = match message {
            PeerMessage::Raft(message) => message,
            // Its position in the order does not matter.
            PeerMessage::PeerStatus(_) | PeerMessage::DigestReport(_) => return,
            PeerMessage::LineageReport(_) => return self.note(Sent("LineageReport")),
            _ => return self.note(Sent("another")),
        };
        self.note(Sent(message.name()));
        self.sent.lock().unwrap().push(message.clone());
    }

    fn reply(&mut self, _: ClientConnection, response: &Response) {
        self.note(Replied(response.id));
    }

    fn flush(&mut self) {}
}

/// A real directory that records its syncs in the journal.
#[derive(Debug)]
struct NotedDisk {
    disk: FileDisk,
    journal: Journal,
}

impl Disk for NotedDisk {
    fn list(&mut self) -> io::Result<Vec<String>> {
        self.disk.list()
    }

    fn create(&mut self, name: &str) -> io::Result<FileHandle> {
        Ok(Arc::new(NotedFile { file: self.disk.create(name)?, journal: self.journal.clone() }))
    }

    fn open(&mut self, name: &str) -> io::Result<FileHandle> {
        Ok(Arc::new(NotedFile { file: self.disk.open(name)?, journal: self.journal.clone() }))
    }

    fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn remove(&mut self, name: &str) -> io::Result<()> {
        self.disk.remove(name)
    }

    fn sync_dir(&mut self) -> io::Result<()> {
        self.disk.sync_dir()
    }

    fn free_space(&mut self) -> io::Result<u64> {
        self.disk.free_space()
    }

    fn path_of(&self, name: &str) -> String {
        self.disk.path_of(name)
    }

    fn begin(&mut self, job: Job) -> Option<FinishedJob> {
        // No turn waits for the result of any other job.
        (job.kind() == storage::JobKind::Log).then(|| job.run(self))
    }
}

/// A real file that records its syncs and markers in the journal.
#[derive(Debug)]
struct NotedFile {
    file: FileHandle,
    journal: Journal,
}

impl DiskFile for NotedFile {
    fn size(&self) -> io::Result<u64> {
        self.file.size()
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<usize> {
        self.file.read_at(offset, into)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<usize> {
        // A marker fills one page, and byte 32 is its record type.
        if bytes.len() == 4096 && bytes[32] == 3 {
            self.journal.note(Marked);
        }
        self.file.write_at(offset, bytes)
    }

    fn sync(&self) -> io::Result<()> {
        if *self.journal.is_disk_dead.lock().unwrap() {
            return Err(io::Error::other("the disk is dead"));
        }
        self.journal.note(Synced);
        self.file.sync()
    }
}

const NOW: Instant = Instant::from_millis(1_000);

/// One replica of a bootstrapped three-node cluster. The test plays the other two.
struct Node {
    replica: Replica,
    journal: Journal,
    /// The time that the clock shows after a sync that starts at `NOW`.
    synced_at: Instant,
    clock_reads: u32,
    _directory: TempDir,
}

impl Node {
    fn bootstrapped(id: u64) -> Self {
        let directory = TempDir::new().unwrap();
        let journal = Journal::default();
        let disk =
            NotedDisk { disk: FileDisk::open(directory.path()).unwrap(), journal: journal.clone() };
        let small = storage::StorageOptions {
            segment_bytes: 64 << 10,
            ..storage::StorageOptions::default()
        };
        let (storage, recovered) =
            Storage::open(disk, NodeId(id), small, Incarnation(id * 11)).unwrap();
        let options = ReplicaOptions {
            address: format!("127.0.0.1:{id}"),
            raft: Config::new(Member::default(), id),
            sessions: SessionLimits::STANDARD,
            versions: VersionRange::SUPPORTED,
            upgrade_after: Duration::ZERO,
            slow_call: Duration::from_millis(300),
            users: Default::default(),
            max_watches: 1 << 16,
            memory_bytes: 8 << 30,
            max_data_bytes: u64::MAX,
            fsync: true,
            contact_of: None,
            snapshots: SnapshotOptions::default(),
        };
        let replica = Replica::new(options, storage, recovered, None, &mut || NOW).unwrap();
        let mut node =
            Self { replica, journal, synced_at: NOW, clock_reads: 0, _directory: directory };
        let voters = (1..=3).map(|id| (member(id), String::new()));
        let configuration =
            Configuration::bootstrap(ClusterId(7), VersionRange::SUPPORTED.highest, voters)
                .unwrap();
        for peer in (1..=3).filter(|peer| *peer != id) {
            node.replica.on_link_up(
                NOW,
                member(peer),
                BootNumber(1),
                "127.0.0.1:1",
                VersionRange::SUPPORTED,
            );
        }
        node.replica.bootstrap(NOW, configuration);
        node
    }

    /// Returns node 1 as the leader of term 1, with its no-op committed.
    fn leading() -> Self {
        let mut node = Self::bootstrapped(1);
        node.turn();
        let round = node.pre_vote_round();
        let grant = PreVoteResponse { term: Term(1), round, vote_granted: true };
        node.hear(2, Message::PreVoteResponse(grant));
        node.turn();
        node.hear(
            2,
            Message::RequestVoteResponse(RequestVoteResponse { term: Term(1), vote_granted: true }),
        );
        node.turn();
        node.hear(2, matched(1));
        node.hear(3, matched(1));
        node.turn();
        node.hear(2, matched(2));
        node.hear(3, matched(2));
        node.turn();
        assert_eq!(node.replica.raft().log().committed(), LogIndex(2));
        node
    }

    fn pre_vote_round(&self) -> u64 {
        let sent = self.journal.sent.lock().unwrap();
        let mut rounds = sent.iter().filter_map(|message| match message {
            Message::PreVote(pre_vote) => Some(pre_vote.round),
            _ => None,
        });
        rounds.next_back().expect("it asked for pre-votes")
    }

    fn hear(&mut self, from: u64, message: Message) {
        self.replica.on_message(NOW, member(from), PeerMessage::Raft(message));
    }

    fn put(&mut self, request: u64) {
        let operation = Operation::Put {
            key: Bytes::from_static(b"k"),
            value: Bytes::from_static(b"v"),
            ttl_ms: None,
        };
        let client = ClientId::Named(ClientName::new(b"me").unwrap());
        let write =
            Write { client, sequence: Sequence(request), acknowledged: Sequence(0), operation };
        let body = RequestBody::Write(write);
        let request =
            Request { id: request, time_left_ms: 5_000, options: Default::default(), body };
        self.replica.on_request(NOW, ClientConnection(1), request);
    }

    /// Runs `process_ready` and returns its result and effects.
    fn try_turn(&mut self) -> (Result<(), WriteError>, Vec<Effect>) {
        self.journal.effects.lock().unwrap().clear();
        let mut after_sync = || {
            self.clock_reads += 1;
            self.synced_at
        };
        let result = self.replica.process_ready(NOW, &mut after_sync, &mut self.journal);
        (result, self.journal.effects.lock().unwrap().clone())
    }

    fn turn(&mut self) -> Vec<Effect> {
        let (result, effects) = self.try_turn();
        result.unwrap();
        effects
    }
}

fn matched(match_index: u64) -> Message {
    let result = AppendResult::Match { match_index: LogIndex(match_index) };
    Message::AppendEntriesResponse(AppendEntriesResponse { term: Term(1), result })
}

fn request_vote() -> Message {
    Message::RequestVote(RequestVote {
        term: Term(1),
        last_log_index: LogIndex(1),
        last_log_term: Term(0),
        leadership_transfer: false,
    })
}

fn append_no_op() -> Message {
    let no_op = Payload::NoOp { leader: NodeId(1), nonce: 0 };
    Message::AppendEntries(AppendEntries {
        term: Term(1),
        prev_log_index: LogIndex(1),
        prev_log_term: Term(0),
        entries: vec![Entry::new(LogIndex(2), Term(1), ClusterTime::ZERO, no_op)],
        leader_commit: LogIndex(1),
    })
}

#[test]
fn vote_is_sent_after_the_sync() {
    let mut node = Node::bootstrapped(2);
    node.turn();
    node.hear(1, request_vote());
    assert_eq!(node.turn(), [Synced, Marked, Sent("RequestVoteResponse")]);
}

/// Promise: Fail-stop on disk errors.
#[test]
fn vote_is_not_sent_if_the_sync_fails() {
    let mut node = Node::bootstrapped(2);
    node.turn();
    node.hear(1, request_vote());
    *node.journal.is_disk_dead.lock().unwrap() = true;
    let (result, effects) = node.try_turn();
    assert!(result.is_err());
    assert_eq!(effects, []);
}

#[test]
fn heartbeat_is_answered_before_the_disk_and_entries_after_it() {
    let mut node = Node::bootstrapped(2);
    node.hear(1, request_vote());
    node.turn();
    node.hear(1, append_no_op());
    node.hear(1, Message::Heartbeat(Heartbeat { term: Term(1), commit: LogIndex(1), round: 1 }));
    // A node requests one read index from its first leader, to find out when it has caught up.
    assert_eq!(
        node.turn(),
        [
            Sent("HeartbeatResponse"),
            Sent("ReadIndex"),
            Synced,
            Marked,
            Sent("AppendEntriesResponse")
        ]
    );
}

#[test]
fn candidate_requests_votes_after_syncing_its_vote() {
    let mut node = Node::bootstrapped(1);
    let (lineage, pre_vote) = (|| Sent("LineageReport"), || Sent("PreVote"));
    assert_eq!(node.turn(), [lineage(), lineage(), pre_vote(), pre_vote(), Synced, Marked]);
    let grant = PreVoteResponse { term: Term(1), round: node.pre_vote_round(), vote_granted: true };
    node.hear(2, Message::PreVoteResponse(grant));
    assert_eq!(node.turn(), [Synced, Marked, Sent("RequestVote"), Sent("RequestVote")]);
}

#[test]
fn candidates_timeout_starts_after_the_sync() {
    let mut node = Node::bootstrapped(1);
    node.turn();
    let grant = PreVoteResponse { term: Term(1), round: node.pre_vote_round(), vote_granted: true };
    node.hear(2, Message::PreVoteResponse(grant));
    node.synced_at = NOW + Duration::from_millis(100);
    node.clock_reads = 0;
    node.turn();
    assert_eq!(node.clock_reads, 2);
    node.replica.tick(node.synced_at + Duration::from_millis(299), |_| {});
    assert_eq!(node.turn(), [], "the slow sync did not shorten the election timeout");
    assert_eq!(node.clock_reads, 2, "nothing was synced");
    // After a slow vote, a candidate waits for three to six such syncs.
    node.replica.tick(node.synced_at + Duration::from_millis(601), |_| {});
    assert_eq!(node.turn(), [Sent("PreVote"), Sent("PreVote")]);
}

#[test]
fn leader_sends_entries_before_syncing_them() {
    let mut node = Node::leading();
    node.put(1);
    assert_eq!(node.turn(), [Sent("AppendEntries"), Sent("AppendEntries"), Synced, Marked]);
}

#[test]
fn committed_write_is_acknowledged_before_the_next_sync() {
    let mut node = Node::leading();
    node.put(1);
    node.turn();
    node.hear(2, matched(3));
    node.put(2);
    let effects = node.turn();
    let place = |wanted| effects.iter().position(|effect| *effect == wanted).expect("it happened");
    assert!(place(Sent("AppendEntries")) < place(Replied(1)), "{effects:?}");
    assert!(place(Replied(1)) < place(Synced), "{effects:?}");
    assert!(!effects.contains(&Replied(2)), "one disk is no majority: {effects:?}");
}
