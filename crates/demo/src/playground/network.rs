//! The network between the nodes, in which Raft's messages travel slowly enough to be watched.
//!
//! A message's position moves from 0 at its sender to 1 at its receiver, and the message is written
//! to the receiver's socket only at 1. From [`MIDPOINT`] on, a cut link or a [`Rule`] can drop or
//! hold it. Raft tolerates both lost and reordered messages.
//!
//! Other frames are not shown and take no time. A cut link drops the nodes' status messages too,
//! but not their handshakes, so it carries messages again as soon as it is healed.
//!
//! A node's live view shows no keys or values, so the network notes the command of each entry that
//! it carries. A leader without followers sends nothing, so the stage adds the client's writes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::time::Duration;

use kvstore_local_cluster::proxy::Packet;
use kvstore_protocol::client::{Command, Operation, Write};
use kvstore_protocol::peer::PeerMessage;
use kvstore_wire::entry::{Entry, Payload};
use kvstore_wire::frame::FrameKind;
use kvstore_wire::raft::{AppendResult, Message};
use serde_json::{Map, Value, json};

/// The position from which a message can be dropped or held.
const MIDPOINT: f64 = 0.5;
/// The most messages in flight. Like a full router, the network drops any more.
const MAX_MESSAGES: usize = 256;
/// The number of latest entries whose commands are kept for a page that connects later.
const KEPT_COMMANDS: usize = 32;
/// The longest value that is shown in a command, in bytes.
const SHOWN_VALUE_BYTES: usize = 8;
/// The initial travel time, in percent of the heartbeat interval. The nodes expect a round trip to
/// fit into one interval.
const TRAVEL_PERCENT: u64 = 40;

/// What happens to a message in the middle of its link.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Fate {
    Deliver,
    /// The message waits until the rules change.
    Hold,
    Drop,
}

/// A rule that decides whether certain messages are delivered, held or dropped. With rules, a
/// scripted scene does not depend on which timer happens to expire first.
pub(super) struct Rule {
    /// The rule applies to a message whose description has all these fields and values.
    pub(super) pattern: Map<String, Value>,
    pub(super) fate: Fate,
}

/// A Raft message in flight.
struct InFlight {
    id: u64,
    packet: Packet,
    /// The message's kind, sender, receiver and fields, as a JSON object.
    description: Value,
    position: f64,
    fate: Fate,
    /// Whether the sender has reported its state since. Until then, the message is hidden and does
    /// not move.
    is_released: bool,
}

/// The messages in flight, and the faults that affect them.
pub(super) struct Network {
    /// The proxies send their packets to clones of this.
    pub(super) sender: SyncSender<Packet>,
    /// The first rule that applies to a message decides its fate.
    pub(super) rules: Vec<Rule>,
    /// The time that a message travels, in percent of the heartbeat interval.
    pub(super) travel_percent: u64,
    heartbeat: Duration,
    packets: Receiver<Packet>,
    messages: Vec<InFlight>,
    /// The packets that close a connection, which must not overtake the messages that were sent
    /// before them. Each is paired with the id of the first message that was sent after it.
    closes: Vec<(u64, Packet)>,
    cuts: BTreeSet<[usize; 2]>,
    /// The commands of the latest entries, by index and term, which together identify an entry.
    commands: BTreeMap<(u64, u64), String>,
    next_id: u64,
}

impl Network {
    /// Creates a network without faults, for nodes with this `heartbeat` interval.
    pub(super) fn new(heartbeat: Duration) -> Self {
        let (sender, packets) = mpsc::sync_channel(MAX_MESSAGES);
        Self {
            sender,
            rules: Vec::new(),
            travel_percent: TRAVEL_PERCENT,
            heartbeat,
            packets,
            messages: Vec::new(),
            closes: Vec::new(),
            cuts: BTreeSet::new(),
            commands: BTreeMap::new(),
            next_id: 0,
        }
    }

    /// Cuts or heals the link between two nodes, in both directions.
    pub(super) fn set_cut(&mut self, [one, other]: [usize; 2], is_cut: bool) {
        if is_cut {
            self.cuts.insert(link(one, other));
        } else {
            self.cuts.remove(&link(one, other));
        }
    }

    /// Drops the message with this `id`. Returns whether it was still in flight.
    pub(super) fn drop_message(&mut self, id: u64) -> bool {
        self.messages.extract_if(.., |message| message.id == id).count() > 0
    }

    /// Moves the messages for the time `elapsed`, delivers those that arrive, and accepts new ones.
    pub(super) fn advance(&mut self, elapsed: Duration) {
        let distance = elapsed.div_duration_f64(self.travel_time());
        for mut message in std::mem::take(&mut self.messages) {
            let next = if message.is_released { message.position + distance } else { 0.0 };
            message.fate = if next < MIDPOINT { Fate::Deliver } else { self.fate_of(&message) };
            message.position = match message.fate {
                Fate::Deliver => next,
                Fate::Hold => message.position.max(MIDPOINT),
                Fate::Drop => continue,
            };
            if message.position < 1.0 {
                self.messages.push(message);
            } else {
                message.packet.deliver();
            }
        }
        while let Ok(packet) = self.packets.try_recv() {
            self.accept(packet);
        }
        self.deliver_closes();
    }

    /// Returns whether a message from `node` waits for [`Self::release`].
    pub(super) fn withholds(&self, node: usize) -> bool {
        self.messages.iter().any(|message| message.packet.from == node && !message.is_released)
    }

    /// Shows the messages that `node` has sent so far, and lets them travel.
    pub(super) fn release(&mut self, node: usize) {
        for message in &mut self.messages {
            message.is_released |= message.packet.from == node;
        }
    }

    fn accept(&mut self, packet: Packet) {
        let Some(frame) = &packet.frame else { return self.closes.push((self.next_id, packet)) };
        if frame.kind != FrameKind::Message {
            return packet.deliver();
        }
        let Ok(PeerMessage::Raft(message)) = PeerMessage::decode(frame.payload.clone()) else {
            if !self.is_cut(&packet) {
                packet.deliver();
            }
            return;
        };
        if let Message::AppendEntries(append) = &message {
            for entry in &append.entries {
                *self.command_mut(entry.index.0, entry.term.0) = command_of(entry);
            }
        }
        if self.messages.len() < MAX_MESSAGES {
            let mut description = describe(&message);
            description["kind"] = message.name().into();
            description["from"] = (packet.from + 1).into();
            description["to"] = (packet.to + 1).into();
            self.messages.push(InFlight {
                id: self.next_id,
                packet,
                description,
                position: 0.0,
                fate: Fate::Deliver,
                is_released: false,
            });
            self.next_id += 1;
        }
    }

    /// Notes the command of an entry that may never be sent, unless a message has carried it.
    pub(super) fn note_unsent(&mut self, index: u64, term: u64, command: &str) {
        let known = self.command_mut(index, term);
        if known.is_empty() {
            known.push_str(command);
        }
    }

    /// Returns the index and the term of each of the latest entries that has this `command`.
    pub(super) fn entries_with(&self, command: &str) -> impl Iterator<Item = (u64, u64)> {
        self.commands.iter().filter(move |(_, known)| *known == command).map(|(entry, _)| *entry)
    }

    /// Returns the command of an entry, which is empty if the entry is new.
    fn command_mut(&mut self, index: u64, term: u64) -> &mut String {
        if self.commands.len() > KEPT_COMMANDS {
            self.commands.pop_first();
        }
        self.commands.entry((index, term)).or_default()
    }

    fn deliver_closes(&mut self) {
        self.closes.retain(|(next_id, close)| {
            let must_wait = self.messages.iter().any(|InFlight { id, packet, fate, .. }| {
                let is_same_way = (packet.from, packet.to) == (close.from, close.to);
                is_same_way && id < next_id && *fate != Fate::Hold
            });
            if !must_wait {
                close.deliver();
            }
            must_wait
        });
    }

    fn fate_of(&self, message: &InFlight) -> Fate {
        if self.is_cut(&message.packet) {
            return Fate::Drop;
        }
        let applies = |rule: &&Rule| {
            rule.pattern.iter().all(|(name, value)| message.description[name] == *value)
        };
        self.rules.iter().find(applies).map_or(Fate::Deliver, |rule| rule.fate)
    }

    fn is_cut(&self, packet: &Packet) -> bool {
        self.cuts.contains(&link(packet.from, packet.to))
    }

    /// Returns how long a message takes from one node to another.
    pub(super) fn travel_time(&self) -> Duration {
        self.heartbeat.mul_f64(self.travel_percent as f64 / 100.0)
    }

    /// Returns the index, term and command of each of the latest entries.
    pub(super) fn commands(&self) -> Value {
        self.commands.iter().map(|((index, term), command)| json!([index, term, command])).collect()
    }

    /// Describes the network for the page.
    pub(super) fn describe(&self) -> Value {
        let messages = self.messages.iter().filter(|message| message.is_released).map(|message| {
            json!({
                "id": message.id,
                "position": message.position,
                "is_held": message.fate == Fate::Hold,
                "fields": message.description,
            })
        });
        let cuts = self.cuts.iter().map(|[one, other]| json!([one + 1, other + 1]));
        json!({
            "messages": messages.collect::<Value>(),
            "cuts": cuts.collect::<Value>(),
            "has_rules": !self.rules.is_empty(),
            "travel_percent": self.travel_percent,
            "travel_ms": self.travel_time().as_millis(),
        })
    }
}

/// Returns the same pair for both directions of a link.
fn link(one: usize, other: usize) -> [usize; 2] {
    [one.min(other), one.max(other)]
}

/// Returns the command of an entry, in few enough letters for a cell of the page's logs.
fn command_of(entry: &Entry) -> String {
    let command = match &entry.payload {
        Payload::NoOp { .. } => return "no-op".to_owned(),
        Payload::Configuration(_) => return "config".to_owned(),
        Payload::Command(command) => Command::decode(command.clone()),
    };
    match command {
        Ok(Command::Write {
            write: Write { operation: Operation::Put { key, value, ttl_ms: None }, .. },
            ..
        }) => {
            let value = if value.len() > SHOWN_VALUE_BYTES { "…".as_bytes() } else { &value[..] };
            format!("{}={}", String::from_utf8_lossy(&key), String::from_utf8_lossy(value))
        }
        Ok(Command::SetStorageLimits(_)) => "quota".to_owned(),
        Ok(Command::Timestamp) => "time".to_owned(),
        Ok(Command::ExpireSessions) => "expiry".to_owned(),
        // The playground's controls do not cause the other commands.
        _ => "other".to_owned(),
    }
}

/// Returns the fields of a message as a JSON object. Entries appear without their commands.
fn describe(message: &Message) -> Value {
    match message {
        Message::PreVote(m) => json!({
            "term": m.term.0, "round": m.round,
            "last_log_index": m.last_log_index.0, "last_log_term": m.last_log_term.0,
        }),
        Message::PreVoteResponse(m) => json!({
            "term": m.term.0, "round": m.round,
            "vote_granted": m.vote_granted,
        }),
        Message::RequestVote(m) => json!({
            "term": m.term.0,
            "last_log_index": m.last_log_index.0, "last_log_term": m.last_log_term.0,
        }),
        Message::RequestVoteResponse(m) => json!({
            "term": m.term.0, "vote_granted": m.vote_granted,
        }),
        Message::AppendEntries(m) => {
            let entries = m.entries.iter().map(|e| json!({ "index": e.index.0, "term": e.term.0 }));
            json!({
                "term": m.term.0, "leader_commit": m.leader_commit.0,
                "prev_log_index": m.prev_log_index.0, "prev_log_term": m.prev_log_term.0,
                "entries": entries.collect::<Value>(),
            })
        }
        Message::AppendEntriesResponse(m) => match m.result {
            AppendResult::Match { match_index } => json!({
                "term": m.term.0, "success": true,
                "match_index": match_index.0,
            }),
            AppendResult::Conflict { hint_index, hint_term, .. } => json!({
                "term": m.term.0, "success": false,
                "hint_index": hint_index.0, "hint_term": hint_term.0,
            }),
        },
        Message::Heartbeat(m) => json!({
            "term": m.term.0, "round": m.round, "commit": m.commit.0,
        }),
        Message::HeartbeatResponse(m) => json!({
            "term": m.term.0, "round": m.round,
        }),
        Message::ReadIndex(m) => json!({ "term": m.term.0 }),
        Message::ReadIndexResponse(m) => json!({
            "term": m.term.0,
            "read_index": m.read_index.map(|index| index.0),
        }),
        // The playground's controls do not cause the other messages.
        _ => json!({}),
    }
}
