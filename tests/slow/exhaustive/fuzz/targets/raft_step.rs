//! Fuzz target: a Raft core in a five-node cluster receives arbitrary messages. It must not panic,
//! its invariants must hold, and monotonic values must never decrease.

use bytes::Bytes;
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::{ClusterId, ClusterTime, Incarnation, LogIndex, NodeId, Term};
use kvstore_protocol::client::RoleName;
use kvstore_raft::invariants::check;
use kvstore_raft::test_util::{InvariantState, check_step};
use kvstore_raft::{
    AppendEntries, AppendEntriesResponse, AppendResult, Config, Heartbeat, HeartbeatResponse,
    InstallResult, InstallSnapshot, InstallSnapshotResponse, LinkEvent, Message, PreVote,
    PreVoteResponse, Priority, Raft, ReadIndex, ReadIndexResponse, RequestVote,
    RequestVoteResponse, TimeoutNow,
};
use kvstore_wire::Writer;
use kvstore_wire::cluster_version::VersionRange;
use kvstore_wire::entry::{Configuration, Entry, HardState, Member, Payload, SnapshotId};

use super::source::Source;

const LOCAL: Member = Member { id: NodeId(1), incarnation: Incarnation(1) };
/// The number of recently sent messages that are kept so that a simulated peer can respond to them.
const MAX_ASKED: usize = 16;

fn node(id: u64) -> Member {
    Member { id: NodeId(id), incarnation: Incarnation(id) }
}

pub fn raft_step(data: &[u8]) {
    roles_taken(data);
}

/// Runs the target and returns the roles that the core had, so that a test can check the corpus's
/// coverage.
pub fn roles_taken(data: &[u8]) -> Vec<RoleName> {
    let mut roles = Vec::new();
    let mut source = Source::new(data);
    let voters = (1..=5).map(|id| (node(id), String::new()));
    let configuration =
        Configuration::bootstrap(ClusterId(7), VersionRange::SUPPORTED.highest, voters)
            .expect("distinct members");
    let bootstrap = Entry::new(
        LogIndex(1),
        Term::ZERO,
        ClusterTime::ZERO,
        Payload::Configuration(configuration),
    );
    let mut now = Instant::ZERO;
    let mut raft =
        Raft::new(Config::new(LOCAL, 1), HardState::default(), None, &[], vec![bootstrap], now);
    let mut asked: Vec<(Member, Message)> = Vec::new();
    while !source.is_empty() {
        let before = InvariantState::of(&raft);
        now += Duration::from_millis(u64::from(source.byte() % 20));
        act(&mut raft, now, &mut source, &mut asked);
        check(&raft);
        check_step(&before, &InvariantState::of(&raft));
        if !roles.contains(&raft.status().role()) {
            roles.push(raft.status().role());
        }
    }
    roles
}

fn act(raft: &mut Raft, now: Instant, source: &mut Source<'_>, asked: &mut Vec<(Member, Message)>) {
    let peer = node(u64::from(source.byte() % 7));
    match source.choice(16) {
        0 => raft.tick(now),
        1 => raft.on_link(now, peer, LinkEvent::Up),
        2 => raft.on_link(now, peer, LinkEvent::Down),
        3 => raft.on_link(now, peer, LinkEvent::PeerDead),
        4 => drop(raft.propose(ClusterTime::ZERO, Bytes::from_static(b"x"), Priority::Normal)),
        5 => raft.read_index(now.as_nanos()),
        6 => drop(raft.transfer_leadership(now, peer)),
        7 => drop(raft.resign(now)),
        8 | 9 => {
            let ready = raft.ready(now);
            let promised = raft.advance(now, ready.mark);
            let sent = ready.messages.into_iter().chain(promised);
            asked.extend(sent.map(|envelope| (envelope.to, envelope.message)));
            asked.drain(..asked.len().saturating_sub(MAX_ASKED));
            while raft.log_mut().next_to_apply().is_some() {}
            drop(raft.snapshot_transfers().take_inputs());
            if let Some(snapshot) = raft.log().next_snapshot().filter(|_| source.choice(4) == 0) {
                raft.log_mut().on_snapshot_saved(snapshot);
                let upto = raft.log().first_index().plus(3);
                raft.log_mut().compact(upto);
            }
        }
        10 | 11 if !asked.is_empty() => {
            let (from, question) = asked.swap_remove(source.choice(asked.len()));
            if let Some(response) = fair_response(&question) {
                raft.step(now, from, response);
            }
        }
        12 => {
            let bytes = usize::from(source.byte());
            if let Ok(message) = Message::decode(Bytes::copy_from_slice(source.bytes(bytes))) {
                raft.step(now, peer, message);
            }
        }
        _ => {
            if let Some(message) = over_the_wire(&message(raft, source)) {
                raft.step(now, peer, message);
            }
        }
    }
}

/// Encodes and decodes a message, because the core only ever receives messages that decode.
fn over_the_wire(message: &Message) -> Option<Message> {
    let mut out = Writer::new();
    message.encode(&mut out);
    Message::decode(out.into_bytes()).ok()
}

/// Returns a cooperative peer's response, so that the core can reach every role.
fn fair_response(question: &Message) -> Option<Message> {
    Some(match question {
        Message::PreVote(m) => Message::PreVoteResponse(PreVoteResponse {
            term: m.term,
            round: m.round,
            vote_granted: true,
        }),
        Message::RequestVote(m) => {
            Message::RequestVoteResponse(RequestVoteResponse { term: m.term, vote_granted: true })
        }
        Message::Heartbeat(m) => {
            Message::HeartbeatResponse(HeartbeatResponse { term: m.term, round: m.round })
        }
        Message::AppendEntries(m) => {
            let match_index = m.prev_log_index.plus(m.entries.len() as u64);
            let result = AppendResult::Match { match_index };
            Message::AppendEntriesResponse(AppendEntriesResponse { term: m.term, result })
        }
        Message::ReadIndex(m) => Message::ReadIndexResponse(ReadIndexResponse {
            term: m.term,
            request: m.request,
            read_index: Some(LogIndex(1)),
        }),
        _ => return None,
    })
}

fn message(raft: &Raft, source: &mut Source<'_>) -> Message {
    let last = raft.log().last();
    let choice = source.choice(14);
    let term = Term(source.number(raft.term().0));
    let index = LogIndex(source.number(last.index.0));
    let index_term = Term(source.number(last.term.0));
    let number = source.number(3);
    let flag = source.flag();
    match choice {
        0 => Message::PreVote(PreVote {
            term,
            last_log_index: index,
            last_log_term: index_term,
            round: number,
        }),
        1 => Message::PreVoteResponse(PreVoteResponse { term, round: number, vote_granted: flag }),
        2 => Message::RequestVote(RequestVote {
            term,
            last_log_index: index,
            last_log_term: index_term,
            leadership_transfer: flag,
        }),
        3 => Message::RequestVoteResponse(RequestVoteResponse { term, vote_granted: flag }),
        4 | 5 => {
            let known = raft.log().term_at(index).filter(|_| flag);
            Message::AppendEntries(AppendEntries {
                term,
                prev_log_index: index,
                prev_log_term: known.unwrap_or(index_term),
                entries: entries(index, term, source),
                leader_commit: LogIndex(source.number(last.index.0)),
            })
        }
        6 => {
            let hint_index = LogIndex(source.number(last.index.0));
            let hint_term = index_term;
            let result = match flag {
                true => AppendResult::Match { match_index: index },
                false => AppendResult::Conflict { prev_log_index: index, hint_index, hint_term },
            };
            Message::AppendEntriesResponse(AppendEntriesResponse { term, result })
        }
        7 => Message::Heartbeat(Heartbeat { term, commit: index, round: number }),
        8 => Message::HeartbeatResponse(HeartbeatResponse { term, round: number }),
        9 => Message::ReadIndex(ReadIndex { term, request: number, is_only_probe: false }),
        10 => {
            let read_index = flag.then_some(index);
            Message::ReadIndexResponse(ReadIndexResponse { term, request: number, read_index })
        }
        11 => {
            let offset = source.number(0);
            let chunk = Bytes::from_static(b"chunk");
            let snapshot =
                SnapshotId { index, term: index_term, bytes: source.number(9000), checksum: 1 };
            Message::InstallSnapshot(InstallSnapshot { term, snapshot, offset, chunk })
        }
        12 => {
            let snapshot = SnapshotId { index, term: index_term, bytes: 9000, checksum: 1 };
            let received =
                InstallResult::Received { chunk: source.number(0), offset: source.number(0) };
            let result = if flag { InstallResult::Installed } else { received };
            Message::InstallSnapshotResponse(InstallSnapshotResponse { term, snapshot, result })
        }
        _ => Message::TimeoutNow(TimeoutNow { term }),
    }
}

fn entries(prev: LogIndex, term: Term, source: &mut Source<'_>) -> Vec<Entry> {
    let count = source.choice(4) as u64;
    let entry = |offset| {
        let index = prev.0.checked_add(offset)?;
        let entry_term = Term(source.number(term.0).min(term.0));
        let timestamp = ClusterTime(source.number(0));
        let payload = match source.flag() {
            true => Payload::NoOp { leader: NodeId(source.number(1)), nonce: 0 },
            false => Payload::Command(Bytes::from_static(b"x")),
        };
        Some(Entry::new(LogIndex(index), entry_term, timestamp, payload))
    };
    (1..=count).map_while(entry).collect()
}
