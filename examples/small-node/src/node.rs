//! The event loop, which connects the network, Raft, the log file and the store.
//!
//! Raft does no I/O. This module passes it messages and the time, and carries out what it asks for.
//! Start reading at [`Node::turn`].

use std::collections::BTreeMap;
use std::{io, mem};

use kvstore_core::raft::{
    ClusterTime, Envelope, Instant, LogIndex, NodeId, Payload, Priority, Raft, RaftEvent,
    ReadState, Term,
};
use kvstore_core::wire::layout::{take_whole, to_bytes};
use log::{info, warn};
use mio::Token;

use crate::log_file::{LogFile, Recovered, START_AGAIN};
use crate::members::{Members, member};
use crate::network::{Event, IDLE_TIMEOUT, Network};
use crate::options::Options;
use crate::protocol::{Request, Response};
use crate::store::{Store, WriteRequest};

/// A read that waits until the store is recent enough.
struct PendingRead {
    key: String,
    /// The index up to which the store must have applied the log, once Raft has confirmed it.
    index: Option<LogIndex>,
}

/// One member of the cluster.
pub struct Node {
    network: Network,
    raft: Raft,
    log_file: LogFile,
    store: Store,
    /// The client that waits for each entry. An index alone does not identify an entry, because a
    /// later leader may put another one there.
    writes: BTreeMap<(LogIndex, Term), Token>,
    /// The read that each client waits for.
    reads: BTreeMap<Token, PendingRead>,
}

impl Node {
    /// Recovers the node's log and opens its port. The store starts empty, and is rebuilt from the
    /// log once Raft knows which entries are committed.
    ///
    /// # Errors
    /// Fails if the port or the log file cannot be opened, or if the log is from another cluster.
    pub fn start(options: &Options) -> io::Result<Self> {
        let network = Network::listen(options.members.clone(), IDLE_TIMEOUT)?;
        let (log_file, Recovered { hard_state, entries }) = LogFile::open(&options.log_path)?;
        // `None` and `&[]` say that there is no snapshot, so `entries` is the whole log.
        let raft = Raft::new(options.raft, hard_state, None, &[], entries, network.now());
        // Raft counts its majorities among the voters in the log, whatever the command line says.
        match raft.log().configuration() {
            None => info!("node 1 creates the cluster once all nodes have started"),
            Some(voters) if *voters == options.members.voters() => {}
            Some(_) => {
                let message = format!("--id or --peers has changed; {START_AGAIN}");
                return Err(io::Error::other(message));
            }
        }
        info!("listening on port {}", options.members.port());
        Ok(Self {
            network,
            raft,
            log_file,
            store: Store::default(),
            writes: BTreeMap::new(),
            reads: BTreeMap::new(),
        })
    }

    // ANCHOR: turn
    /// Runs one iteration of the event loop. It sleeps until there is something to do.
    ///
    /// # Errors
    /// Fails if the poll or the disk fails, or if the log holds an unknown command. The process
    /// must then exit.
    pub fn turn(&mut self) -> io::Result<()> {
        self.bootstrap_if_new();
        let events = self.network.wait(self.deadline())?;
        let now = self.network.now();
        for event in events {
            match event {
                Event::Link(peer, change) => self.raft.on_link(now, member(peer), change),
                Event::Message(peer, message) => self.raft.step(now, member(peer), message),
                Event::Request(client, Request::Write(write)) => self.propose(client, &write),
                Event::Request(client, Request::Get(key)) => self.begin_read(client, key),
            }
        }
        // Timeouts come after the messages, because one of those may be the awaited heartbeat.
        self.raft.tick(now);
        self.persist_and_send(now)?;
        self.apply_committed()?;
        self.finish_reads();
        log_events(&mut self.raft, self.network.members());
        Ok(())
    }
    // ANCHOR_END: turn

    /// Returns when Raft needs the next turn, even if nothing happens on the network. That is now
    /// if Raft already has something to store or send.
    fn deadline(&self) -> Instant {
        let now = self.network.now();
        if self.raft.status().has_ready(now) { now } else { self.raft.next_deadline() }
    }

    /// Creates the cluster if this is node 1, its log is empty, and all nodes have started. The
    /// other nodes get the list of voters from node 1, as the first entry of the log.
    fn bootstrap_if_new(&mut self) {
        let is_new = self.raft.log().last_index() == LogIndex::ZERO;
        if is_new && self.raft.member().id == NodeId(1) && self.network.is_linked_to_all() {
            self.raft.bootstrap(self.network.now(), self.network.members().voters());
        }
    }

    // ANCHOR: persist_and_send
    /// Stores what Raft has changed in this turn, and sends its messages. `ready.mark` identifies
    /// what was stored. The clock is read again afterwards, because a sync takes time.
    fn persist_and_send(&mut self, now: Instant) -> io::Result<()> {
        let ready = self.raft.ready(now);
        // These messages claim nothing about this node's disk. They are sent first, so that the
        // leader and its followers sync a new entry in parallel.
        self.send(ready.messages);
        self.log_file.append(ready.hard_state, ready.entries)?;
        // Votes and acknowledgements must stay true after a crash, so Raft releases them only now.
        let promises = self.raft.advance(self.network.now(), ready.mark);
        self.send(promises);
        Ok(())
    }
    // ANCHOR_END: persist_and_send

    fn send(&mut self, envelopes: Vec<Envelope>) {
        for Envelope { to, message } in envelopes {
            self.network.send(to.id, &message);
        }
        self.network.flush();
    }

    // ANCHOR: write
    /// Appends a write to the leader's log. Any other node redirects the client to the leader.
    fn propose(&mut self, client: Token, write: &WriteRequest) {
        // Only a store that expires keys needs the entry's timestamp, or an urgent priority.
        match self.raft.propose(ClusterTime::ZERO, to_bytes(write), Priority::Normal) {
            Ok(index) => {
                self.writes.insert((index, self.raft.term()), client);
            }
            // A leader with too many uncommitted entries redirects the client to itself.
            Err(_) => self.redirect(client),
        }
    }

    /// Applies the entries that a majority has stored, and responds to their clients.
    fn apply_committed(&mut self) -> io::Result<()> {
        while let Some(entry) = self.raft.log_mut().next_to_apply() {
            // The other entries are Raft's own, such as the list of voters.
            let Payload::Command(command) = entry.payload else { continue };
            let outcome = self.store.apply(take_whole(command)?);
            if let Some(client) = self.writes.remove(&(entry.index, entry.term)) {
                self.network.respond(client, &Response::Written(outcome));
            }
        }
        if !self.raft.is_leader() {
            // A former leader does not know whether its last entries will ever be committed.
            for client in mem::take(&mut self.writes).into_values() {
                self.redirect(client);
            }
        }
        Ok(())
    }
    // ANCHOR_END: write

    fn redirect(&mut self, client: Token) {
        let port = self.raft.leader().and_then(|leader| self.network.members().port_of(leader.id));
        self.network.respond(client, &Response::Retry(port));
    }

    // ANCHOR: read
    /// Asks Raft how much of the log a read must see. This node's store may be behind, and even a
    /// leader may have been replaced without knowing it.
    fn begin_read(&mut self, client: Token, key: String) {
        // Raft returns this number unchanged, as the `batch` of its result.
        self.raft.read_index(client.0 as u64);
        self.reads.insert(client, PendingRead { key, index: None });
    }

    /// Responds to the reads whose index is confirmed and applied.
    fn finish_reads(&mut self) {
        for ReadState { batch, read_index } in self.raft.take_reads() {
            let client = Token(batch as usize);
            if read_index.is_some() {
                self.reads.entry(client).and_modify(|read| read.index = read_index);
            } else {
                // There is no leader at the moment.
                self.reads.remove(&client);
                self.network.respond(client, &Response::Retry(None));
            }
        }
        let applied = self.raft.log().applied();
        let is_due =
            |_: &Token, read: &mut PendingRead| read.index.is_some_and(|index| index <= applied);
        for (client, read) in self.reads.extract_if(.., is_due) {
            self.network.respond(client, &Response::Value(self.store.get(&read.key)));
        }
    }
    // ANCHOR_END: read
}

/// Logs the elections and other events that `raft` has recorded since the last call.
pub fn log_events(raft: &mut Raft, members: &Members) {
    let (id, port) = (members.id(), members.port());
    for event in raft.take_events() {
        match event {
            RaftEvent::ElectionStarted { term, cause } => {
                info!("election started term={term} cause={:?}", cause.as_str());
            }
            RaftEvent::Won { term } => info!("won the votes of a majority term={term}"),
            // A new leader serves clients once it has committed an entry of its term.
            RaftEvent::Elected { term, .. } => {
                info!("elected leader id={id} port={port} term={term}");
            }
            RaftEvent::NewLeader { leader, term } => info!("new leader id={leader} term={term}"),
            RaftEvent::SteppingDown { from, to, .. } if from == to => {
                info!("stepping down, because no majority responds term={from}");
            }
            RaftEvent::SteppingDown { from, to, .. } => {
                info!("stepping down term={from} new_term={to}");
            }
            RaftEvent::ProtocolViolation { from, what } => warn!("node {from} has sent {what}"),
        }
    }
}
