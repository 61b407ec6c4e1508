//! Checks the cluster's safety rules after every turn of every node.
//!
//! The checker keeps independent records. For each node it mirrors the in-memory log and the synced
//! part of it as running hashes. It observes these from outside, through the replica's API and the
//! number of syncs before each message was sent. It also records every vote, acknowledgement and
//! leader, and the committed history, which it applies to a state machine and a simple model
//! ([`super::reference`]).
//!
//! Records belong to a data directory: a new directory with the same node id starts with empty
//! records.

use std::collections::{BTreeMap, BTreeSet};

use kvstore::internals::replica::Replica;
use kvstore_core::types::{BootNumber, LogIndex, Term};
use kvstore_protocol::client::{Command, ResponseBody, RoleName};
use kvstore_protocol::peer::PeerMessage;
use kvstore_raft::test_util::{self, InvariantState};
use kvstore_raft::{AppendResult, InstallResult, Message, Raft, invariants};
use kvstore_storage::Recovered;
use kvstore_wire::entry::{Entry, HardState, Member, Payload};

use super::membership::Membership;
use super::mirror::{Mirror, Positions, Torn};
use super::node::{Sent, TurnEffects};
use super::reference::Reference;
use super::transfers::Transfers;

/// Aborts the run because a rule was violated. The panic message starts with the rule's name in
/// brackets.
#[macro_export]
macro_rules! violated {
    ($rule:literal, $($explanation:tt)+) => {
        panic!("[{}] {}", $rule, format_args!($($explanation)+))
    };
}
pub(crate) use violated;

/// The checker's records of the whole cluster.
pub(crate) struct Checker {
    nodes: BTreeMap<Member, NodeBooks>,
    /// The running log hash at each index and term that any node ever had.
    positions: BTreeMap<(u64, Term), u64>,
    /// The entries that are not known to be committed, by running log hash. They may leave the
    /// nodes' memory.
    uncommitted: BTreeMap<u64, Entry>,
    leaders: BTreeMap<Term, Member>,
    /// The process that led each term.
    pub(crate) led_by: BTreeMap<Term, u64>,
    votes: BTreeMap<(Member, Term), Member>,
    /// The last heartbeat round that each node responded to, by term.
    rounds: BTreeMap<(Member, Term), u64>,
    /// The committed history, and the term in which each commit was first seen.
    committed: Positions,
    committed_in: Vec<Term>,
    /// The indexes at which a relayed write was acknowledged. Its quorum is checked on the leader,
    /// because the follower that passes the response on may not know the current voters.
    relayed: BTreeSet<LogIndex>,
    pub(crate) membership: Membership,
    pub(crate) reference: Reference,
    pub(crate) transfers: Transfers,
    /// The only node whose state may be wrong, because the run flips bits in its memory.
    pub(crate) damaged: Option<Member>,
}

/// The records of one data directory across all its boots.
#[derive(Default)]
struct NodeBooks {
    mirror: Mirror,
    view: Option<InvariantState>,
    boot: BootNumber,
    /// Set if the last turn failed while writing.
    torn: Option<Torn>,
    /// The index of the latest snapshot that the node reported.
    snapshot: LogIndex,
    /// The highest index that the node had applied when an earlier process ended.
    applied_before: LogIndex,
}

impl Checker {
    pub(crate) fn new(reference: Reference) -> Self {
        Self {
            nodes: BTreeMap::new(),
            positions: BTreeMap::new(),
            uncommitted: BTreeMap::new(),
            leaders: BTreeMap::new(),
            led_by: BTreeMap::new(),
            votes: BTreeMap::new(),
            rounds: BTreeMap::new(),
            committed: Positions::new(),
            committed_in: Vec::new(),
            relayed: BTreeSet::new(),
            membership: Membership::default(),
            reference,
            transfers: Transfers::default(),
            damaged: None,
        }
    }

    /// Returns the number of terms that had a leader.
    pub(crate) fn leader_count(&self) -> usize {
        self.leaders.len()
    }

    /// Returns the highest index known to be committed.
    pub(crate) fn committed_index(&self) -> u64 {
        self.committed.len() as u64
    }

    /// Returns the number of disks that store the bootstrap entry.
    pub(crate) fn bootstrapped_count(&self) -> usize {
        self.nodes.values().filter(|books| books.mirror.durable_hash(1).is_some()).count()
    }

    /// Returns the boot number with which a directory last started.
    pub(crate) fn last_boot(&self, node: Member) -> BootNumber {
        self.nodes[&node].boot
    }

    fn books(&mut self, node: Member) -> &mut NodeBooks {
        self.nodes.get_mut(&node).expect("the node was started")
    }

    /// Checks that a starting process recovered everything that was synced, plus at most the write
    /// that was interrupted.
    pub(crate) fn on_start(&mut self, node: Member, recovered: &Recovered) {
        let books = self.nodes.entry(node).or_default();
        if recovered.boot <= books.boot {
            violated!(
                "boot numbers increase",
                "node {} boots as {} after {}",
                node,
                recovered.boot,
                books.boot
            );
        }
        books.boot = recovered.boot;
        if let Some(view) = books.view.take() {
            books.applied_before = books.applied_before.max(view.applied);
        }
        let torn = books.torn.take();
        if let Err(difference) = books.mirror.recover(recovered, &self.committed, torn) {
            violated!("synced data survives", "node {}: {difference}", node);
        }
        let snapshot =
            recovered.snapshot.as_ref().map_or(LogIndex::ZERO, |found| found.snapshot.index);
        if snapshot < books.snapshot {
            violated!(
                "a snapshot is durable before it counts",
                "node {}: snapshot {snapshot} after {}",
                node,
                books.snapshot
            );
        }
        books.snapshot = snapshot;
    }

    /// Checks that nothing is missing from a damaged disk that storage accepted.
    pub(crate) fn check_whole(&self, node: Member, recovered: &Recovered, damage: &str) {
        if let Err(difference) = self.nodes[&node].mirror.compare(recovered, &self.committed) {
            violated!("damage is rejected", "node {}, {damage}: {difference}", node);
        }
    }

    /// Checks all rules after a turn of `node`. Returns whether the node has a new snapshot.
    pub(crate) fn on_turn(
        &mut self,
        node: Member,
        replica: &Replica,
        effects: &TurnEffects,
    ) -> bool {
        let raft = replica.raft();
        invariants::check(raft);
        let view = InvariantState::of(raft);
        let before = self.books(node).view.replace(view.clone());
        if let Some(before) = &before {
            test_util::check_step(before, &view);
            self.check_counting(node, before, &view);
        }
        let is_installed = self.update_log(node, raft);
        for (to, message) in &effects.late_sends {
            let PeerMessage::Raft(message) = message else { continue };
            self.note_round(node, message);
            self.note_vote(node, *to, message);
        }
        self.check_promises(node, raft, effects);
        self.membership.on_turn(node, raft.log());
        for sent in &effects.sends {
            self.membership.check_send(node, raft, &sent.what);
        }
        for sent in &effects.sends {
            self.transfers.on_send(raft, &sent.what.1);
        }
        self.check_leader(node, raft, before.as_ref());
        self.check_counted(node, raft);
        if effects.failed.is_some() && raft.log().committed() <= LogIndex(1) {
            return false; // the bootstrap did not happen
        }
        self.check_commit(node, raft);
        self.check_state(node, replica);
        if effects.failed.is_none() {
            replica.check_invariants();
        }
        for (_, message) in effects.sends.iter().map(|sent| &sent.what).chain(&effects.late_sends) {
            let PeerMessage::RelayResponse(relayed) = message else { continue };
            let is_write = matches!(relayed.response.body, ResponseBody::Written { .. });
            self.check_response(node, raft, relayed.response.index, is_write);
            self.relayed.extend(is_write.then_some(relayed.response.index));
        }
        for reply in &effects.replies {
            let (_, response) = &reply.what;
            let is_read = matches!(
                response.body,
                ResponseBody::Value(_)
                    | ResponseBody::Range(_)
                    | ResponseBody::Txn(_)
                    | ResponseBody::WatchCreated { .. }
            );
            if is_read && response.index < self.nodes[&node].applied_before {
                violated!(
                    "a restart takes no read back in time",
                    "node {node} reads at {}",
                    response.index
                );
            }
            let is_write = matches!(response.body, ResponseBody::Written { .. });
            self.check_response(
                node,
                raft,
                response.index,
                is_write && !self.relayed.contains(&response.index),
            );
        }
        check_log_limit(node, raft);
        if before.is_none_or(|before| before.applied != view.applied) {
            check_state_limits(node, replica);
        }
        self.note_snapshot(node, raft, is_installed)
    }

    /// Records what a turn has made durable, and checks each message against the disk at the time
    /// when it was sent.
    fn check_promises(&mut self, node: Member, raft: &Raft, effects: &TurnEffects) {
        self.books(node).mirror.hard_state = raft.status().hard_state();
        for sent in effects.sends.iter().filter(|sent| sent.syncs == 0) {
            self.check_send(node, sent);
        }
        // A failed turn may have completed its sync. In that case the synced data must survive.
        let is_past = effects.sends.iter().any(|sent| sent.syncs > 0)
            || effects.syncs > 0 && self.nodes[&node].mirror.is_news(raft.log().stable());
        if effects.failed.is_none() && effects.syncs > 0 || is_past {
            self.books(node)
                .mirror
                .on_synced(test_util::durable_hard_state(raft), raft.log().stable());
        }
        let log = (!is_past).then_some(raft.log().stable());
        self.books(node).torn = effects.failed.is_some().then_some(Torn { log });
        for sent in effects.sends.iter().filter(|sent| sent.syncs > 0) {
            self.check_send(node, sent);
        }
        match test_util::batch_in_flight(raft).filter(|_| effects.is_writing_log) {
            Some((hard_state, last)) => {
                self.books(node).mirror.on_writing(hard_state, raft.log().stable(), last)
            }
            None if effects.failed.is_none() && !effects.is_writing_log => {
                self.books(node).mirror.on_written()
            }
            None => {}
        }
    }

    /// Records a node's latest snapshot. Returns whether it is new.
    fn note_snapshot(&mut self, node: Member, raft: &Raft, is_installed: bool) -> bool {
        let index = raft.log().snapshot().map_or(LogIndex::ZERO, |snapshot| snapshot.index);
        let is_new = std::mem::replace(&mut self.books(node).snapshot, index) != index;
        if is_new {
            self.transfers.on_snapshot(is_installed);
        }
        is_new
    }

    /// Updates the node's mirror and checks Log Matching: "if two logs contain an entry with the
    /// same index and term, then the logs are identical in all entries up through the given index".
    ///
    /// Returns whether an installed snapshot replaced the log.
    fn update_log(&mut self, node: Member, raft: &Raft) -> bool {
        let Self { nodes, positions, committed, uncommitted, .. } = self;
        let mirror = &mut nodes.get_mut(&node).expect("the node was started").mirror;
        let updated = mirror.update(raft.log(), committed, |entry, hash| {
            let index = entry.index.0;
            let term = entry.term;
            if index > committed.len() as u64 {
                uncommitted.insert(hash, entry.clone());
            }
            let known = positions.entry((index, term)).or_insert(hash);
            if index == 1 && committed.is_empty() {
                *known = hash; // a bootstrap that reached no disk is retried with another id
            }
            if *known != hash {
                violated!(
                    "log matching",
                    "node {}: entry {index} of term {term} differs from another node's",
                    node
                );
            }
        });
        let is_installed = updated.unwrap_or_else(|difference| {
            violated!("snapshots hold what is committed", "node {}: {difference}", node)
        });
        if is_installed {
            mirror.on_log_synced(raft.log().base().index);
        }
        is_installed
    }

    /// Checks that a message promises only what is durable, and that the node votes at most once
    /// per term.
    fn check_send(&mut self, node: Member, sent: &Sent<(Member, PeerMessage)>) {
        let (to, PeerMessage::Raft(message)) = &sent.what else { return };
        self.note_round(node, message);
        let durable = self.nodes[&node].mirror.durable_hard_state;
        if message.term().is_some_and(|term| term > durable.term) {
            violated!(
                "terms are durable before they are sent",
                "node {} with durable term {} sends {message:?}",
                node,
                durable.term
            );
        }
        match message {
            Message::RequestVote(request) => self.check_vote(node, request.term, node, durable),
            Message::RequestVoteResponse(response) if response.vote_granted => {
                self.check_vote(node, response.term, *to, durable);
            }
            Message::AppendEntriesResponse(response) => {
                if let AppendResult::Match { match_index } = response.result {
                    self.check_acknowledgement(node, *to, response.term, match_index);
                }
            }
            Message::InstallSnapshot(chunk) => self.transfers.on_chunk(node, *to, chunk),
            Message::InstallSnapshotResponse(response)
                if response.result == InstallResult::Installed =>
            {
                self.check_acknowledgement(node, *to, response.term, response.snapshot.index);
                self.transfers.on_installed(node);
            }
            _ => {}
        }
    }

    fn note_round(&mut self, node: Member, message: &Message) {
        if let Message::HeartbeatResponse(response) = message {
            let last = self.rounds.entry((node, response.term)).or_insert(0);
            *last = (*last).max(response.round);
        }
    }

    /// Checks a vote that waited for a full socket. Only its uniqueness can be checked, because the
    /// state of the disk when it was cast is unknown.
    fn note_vote(&mut self, node: Member, to: Member, message: &Message) {
        let vote = match message {
            Message::RequestVote(request) => Some((request.term, node)),
            Message::RequestVoteResponse(response) if response.vote_granted => {
                Some((response.term, to))
            }
            _ => None,
        };
        if let Some((term, candidate)) = vote {
            self.check_only_vote(node, term, candidate);
        }
    }

    fn check_only_vote(&mut self, node: Member, term: Term, candidate: Member) {
        let first = *self.votes.entry((node, term)).or_insert(candidate);
        if first != candidate {
            violated!(
                "one vote a term",
                "node {node} votes for {candidate} in term {term}, after {first}"
            );
        }
    }

    fn check_vote(&mut self, node: Member, term: Term, candidate: Member, durable: HardState) {
        self.check_only_vote(node, term, candidate);
        let is_stored = durable == HardState { term, voted_for: Some(candidate) };
        if !is_stored {
            violated!(
                "votes are durable before they are given",
                "node {} votes for {candidate} in term {term}, its disk has {durable:?}",
                node
            );
        }
    }

    fn check_acknowledgement(
        &mut self,
        node: Member,
        leader: Member,
        term: Term,
        match_index: LogIndex,
    ) {
        let mirror = &self.nodes[&node].mirror;
        if mirror.durable_hash(match_index.0) != mirror.hash(match_index.0)
            || !mirror.holds(match_index.0)
        {
            violated!(
                "entries are durable before they are acknowledged",
                "node {} acknowledges {match_index}",
                node
            );
        }
        // Compare only with a running leader: a crashed one may have lost entries that it sent
        // before syncing them.
        let is_leader = |view: &InvariantState| view.term == term && view.role == RoleName::Leader;
        let leads = |books: &&NodeBooks| books.view.as_ref().is_some_and(is_leader);
        if let Some(books) = self.nodes.get(&leader).filter(leads)
            && books.mirror.hash(match_index.0) != mirror.hash(match_index.0)
        {
            violated!(
                "acknowledged entries are the leader's",
                "node {} acknowledges {match_index} to node {} in term {term}",
                node,
                leader
            );
        }
    }

    /// Election Safety: "at most one leader can be elected in a given term". Leader Completeness:
    /// "if a log entry is committed in a given term, then that entry will be present in the logs of
    /// the leaders for all higher-numbered terms".
    fn check_leader(&mut self, node: Member, raft: &Raft, before: Option<&InvariantState>) {
        if raft.status().role() != RoleName::Leader {
            return;
        }
        let term = raft.term();
        let first = *self.leaders.entry(term).or_insert(node);
        if first != node {
            violated!("election safety", "nodes {first} and {node} lead term {term}");
        }
        let led_before =
            before.is_some_and(|view| view.role == RoleName::Leader && view.term == term);
        if led_before {
            return;
        }
        let gave_vote =
            |voter: &Member| *voter == node || self.votes.get(&(*voter, term)) == Some(&node);
        self.membership.check_elected(node, raft.log(), gave_vote);
        let before_term = self.committed_in.iter().rposition(|committed_in| *committed_in < term);
        if let Some(position) = before_term {
            let index = position as u64 + 1;
            if self.nodes[&node].mirror.hash(index) != Some(self.committed[position].1) {
                violated!("leader completeness", "node {} leads term {term} without {index}", node);
            }
        }
    }

    /// Checks a leader's view of its followers: their disks hold its log up to the match index
    /// (until they see a later term), and they responded to the heartbeat rounds that it counts.
    fn check_counted(&self, node: Member, raft: &Raft) {
        let local = &self.nodes[&node].mirror;
        for (peer, books) in self.nodes.iter().filter(|(peer, _)| **peer != node) {
            let Some((matched, round)) = test_util::counted_of(raft, *peer) else { continue };
            let is_of_term = books.mirror.hard_state.term <= raft.term();
            if matched.0 > 0
                && is_of_term
                && books.mirror.durable_hash(matched.0) != local.hash(matched.0)
            {
                violated!(
                    "a leader's view of its followers is accurate",
                    "node {} counts {matched} on node {}, whose disk has another log",
                    node,
                    peer
                );
            }
            let answered = self.rounds.get(&(*peer, raft.term())).copied().unwrap_or(0);
            if round > answered {
                violated!(
                    "a leader's view of its followers is accurate",
                    "node {} counts round {round} for node {}, which responded only to round \
                     {answered}",
                    node,
                    peer
                );
            }
        }
    }

    /// "Only log entries from the leader's current term are committed by counting replicas"
    /// (section 5.4.2).
    fn check_counting(&self, node: Member, before: &InvariantState, after: &InvariantState) {
        let led = before.role == RoleName::Leader && after.role == RoleName::Leader;
        let is_counted = led && before.term == after.term && before.committed < after.committed;
        if is_counted && after.committed_term != Some(after.term) {
            violated!(
                "only entries of the current term are counted",
                "node {} in term {} commits {} of term {:?}",
                node,
                after.term,
                after.committed,
                after.committed_term
            );
        }
    }

    /// Checks State Machine Safety: no node commits a different entry at the same index. Also
    /// checks that committed entries are on a majority of disks.
    fn check_commit(&mut self, node: Member, raft: &Raft) {
        let known = self.committed_index();
        let committed = raft.log().committed().0;
        let common = known.min(committed);
        let mirror = &self.nodes[&node].mirror;
        if common > 0 && mirror.hash(common) != Some(self.committed[common as usize - 1].1) {
            violated!(
                "committed entries never change",
                "node {} has a different entry at index {common}",
                node
            );
        }
        for index in known + 1..=committed {
            let hash = self.nodes[&node].mirror.hash(index).expect("the mirror has all of it");
            let entry = &self.uncommitted.remove(&hash).expect("a mirror has seen every entry");
            self.committed.push((entry.term, hash));
            self.committed_in.push(raft.term());
            self.reference.apply(entry);
            if let Payload::Configuration(configuration) = &entry.payload {
                self.membership.on_committed(index, configuration);
            }
        }
        if committed > known.max(1) && !self.is_on_quorum(raft, committed) {
            violated!(
                "committed entries are on a quorum of disks",
                "node {node} commits {committed}"
            );
        }
    }

    /// Returns whether the entry at `index` is on a majority of disks, in either the last committed
    /// configuration or the pending one. Disks that were lost later still count.
    fn is_on_quorum(&self, raft: &Raft, index: u64) -> bool {
        let hash = Some(self.committed[index as usize - 1].1);
        let has_it = |voter: &Member| {
            self.nodes.get(voter).is_some_and(|books| books.mirror.durable_hash(index) == hash)
        };
        raft.log().configurations().any(|configuration| {
            configuration.voters().filter(has_it).count() > configuration.voters().count() / 2
        })
    }

    /// Checks that the node's state, including its sessions, equals the reference state at the same
    /// index.
    fn check_state(&self, node: Member, replica: &Replica) {
        let LogIndex(index) = replica.state().index();
        if index != replica.raft().log().applied().0 {
            violated!("the state follows the log", "node {} is at {index}", node);
        }
        let mut quarantined = replica.raft().status().quarantined().keys();
        if self.damaged.map_or_else(
            || replica.reports().has_corruption_alarm(),
            |damaged| quarantined.any(|other| *other != damaged),
        ) {
            violated!("no good member is accused", "node {node} raises a false alarm at {index}");
        }
        if replica.has_state()
            && self.damaged != Some(node)
            && self.reference.digest_at(index) != replica.state().digest()
        {
            violated!("same index, same state", "node {} differs at {index}", node);
        }
    }

    /// Checks that a response reflects only committed entries, and that an acknowledged write is
    /// durable on a majority.
    fn check_response(&self, node: Member, raft: &Raft, index: LogIndex, is_write: bool) {
        if index.0 > self.committed_index() {
            violated!("responses reflect committed state", "node {} answers at {index}", node);
        }
        if is_write && index.0 > 1 && !self.is_on_quorum(raft, index.0) {
            violated!(
                "acknowledged writes are durable on a quorum",
                "node {} acknowledges {index}",
                node
            );
        }
    }
}

fn check_log_limit(node: Member, raft: &Raft) {
    // The leader accepts an entry whenever it is below the limit, so it may exceed the limit by one
    // entry.
    let slack = kvstore_wire::USUAL_FRAME_BYTES + (64 << 10);
    let used = raft.log().uncommitted_bytes();
    // After a restart it may also inherit any number of entries that it does not yet know to be
    // committed. It must then accept no write, but still appends lease renewals and expiries.
    let is_accepted_write = |last: &Entry| {
        let Payload::Command(command) = &last.payload else { return false };
        last.term == raft.term()
            && Command::decode(command.clone()).is_ok_and(|command| command.as_write().is_some())
    };
    if raft.status().role() == RoleName::Leader
        && used > raft.config().max_uncommitted_bytes + slack
        && raft.log().entry(raft.log().last_index()).is_some_and(is_accepted_write)
    {
        violated!("limits hold", "node {} holds {used} uncommitted bytes", node);
    }
}

fn check_state_limits(node: Member, replica: &Replica) {
    for resource in replica.state().resources() {
        if resource.used > resource.limit {
            violated!(
                "limits hold",
                "node {}: {} is {} of {}",
                node,
                resource.name,
                resource.used,
                resource.limit
            );
        }
    }
}
