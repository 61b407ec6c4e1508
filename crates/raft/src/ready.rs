//! The outputs of the Raft state machine, and the order in which the caller must act on them.

use super::invariants;
use super::log::Position;
use super::node::{Raft, Role, Transition};
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::{LogIndex, Term};
use kvstore_wire::entry::{Entry, HardState, Member};
use kvstore_wire::raft::{AppendEntriesResponse, AppendResult, Message};

/// The messages to send and the state to persist after one iteration of the event loop. Returned by
/// [`super::Raft::ready`].
#[derive(Debug)]
pub struct Ready {
    /// Messages that do not depend on `hard_state` or `entries` being durable. Send them before
    /// writing to disk.
    pub messages: Vec<Envelope>,
    /// The term and vote to persist, or `None` if they are unchanged.
    pub hard_state: Option<HardState>,
    /// The entries to persist. They replace any stored entries from the first one's index onwards.
    pub entries: Vec<Entry>,
    /// The token to pass to [`super::Raft::advance`] once the hard state and entries are durable.
    pub mark: Mark,
}

/// An outgoing message and its destination.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Envelope {
    /// The peer to send the message to.
    pub to: Member,
    /// The message to send.
    pub message: Message,
}

/// A token that identifies the state that a [`Ready`] asked the caller to persist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    pub(super) number: u64,
    pub(super) hard_state: HardState,
    pub(super) last: Position,
}

/// The result of a read index request for one batch of reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadState {
    /// The number that the caller of `Raft::read_index` gave the batch.
    pub batch: u64,
    /// The index that must be applied before the reads run. `None` means that the leader is unknown
    /// or has changed, and the caller must retry.
    pub read_index: Option<LogIndex>,
}

/// The reason that a node starts an election.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The node did not hear from a leader for an election timeout, or its probe got no response.
    Timeout,
    /// The connection to the leader was lost, and an attempt to reconnect proved that its process
    /// has died.
    LostConnection,
    /// The leader is transferring leadership to this node (thesis 3.10).
    LeadershipTransfer,
    /// This node has just bootstrapped the cluster.
    Bootstrap,
    /// This node has started as the only voter, so there is no leader to wait for.
    OnlyVoter,
}

impl Cause {
    /// Returns the name of the cause as it appears in log lines, metrics and the live view.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Cause::Timeout => "timeout",
            Cause::LostConnection => "lost connection",
            Cause::LeadershipTransfer => "leadership transfer",
            Cause::Bootstrap => "bootstrap",
            Cause::OnlyVoter => "only voter",
        }
    }
}

/// The reason that a leader steps down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StepDown {
    /// Another node has started a later term.
    HigherTerm,
    /// The leader has transferred leadership to this member.
    Transfer(Member),
    /// No majority has responded within the maximum election timeout. This names no member,
    /// because a leader cannot tell whether the others have failed or it is cut off itself.
    NoQuorum {
        /// The number of other voters that were still responding.
        responding: usize,
        /// The number of other voters.
        others: usize,
    },
    /// A write of the leader's log has not completed after this long.
    HungDisk(Duration),
    /// The leader has [withdrawn](Raft::withdraw).
    Withdrawn,
}

/// The times of the steps of a failover, on the new leader's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timeline {
    /// The reason that the election started.
    pub cause: Cause,
    /// When the node last heard from the previous leader, or when the node started if there was
    /// none.
    pub last_heard: Instant,
    /// When the node started its first pre-vote.
    pub noticed: Instant,
    /// When the node received a majority of votes.
    pub won: Instant,
}

impl Timeline {
    /// Returns the time from the last contact with the previous leader to each step of the
    /// failover: the first pre-vote, the election win, and the first commit (`committed`).
    pub fn steps(&self, committed: Instant) -> [Duration; 3] {
        [self.noticed, self.won, committed].map(|moment| moment.since(self.last_heard))
    }
}

/// A Raft event for the caller to log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RaftEvent {
    /// This node has started an election.
    ElectionStarted {
        /// The term of the election.
        term: Term,
        /// The reason for the election.
        cause: Cause,
    },
    /// This node has won an election. It can serve requests once the first entry of its term is
    /// committed.
    Won {
        /// The term that the node won.
        term: Term,
    },
    /// This node has won an election and committed the first entry of its term.
    Elected {
        /// The term that the node won.
        term: Term,
        /// The cause and timings of the election.
        timeline: Timeline,
        /// When the first entry of the term was committed.
        committed: Instant,
    },
    /// This node learned of a leader.
    NewLeader {
        /// The node that is now the leader.
        leader: Member,
        /// The new leader's term.
        term: Term,
    },
    /// This node is no longer the leader.
    SteppingDown {
        /// The term in which this node was the leader.
        from: Term,
        /// The higher term that this node saw, or the same term if it stepped down by itself.
        to: Term,
        /// The reason that this node stepped down.
        cause: StepDown,
    },
    /// A leader that this node gave up on before the election timeout has turned out to be alive.
    FalseAlarm {
        /// The node that was the leader.
        leader: Member,
        /// How long it left a probe without a response.
        silence: Duration,
        /// For how long this node now waits longer for its leaders.
        memory: Duration,
    },
    /// A peer violated the protocol, and its message was dropped.
    ProtocolViolation {
        /// The peer that sent the message.
        from: Member,
        /// A description of the invalid message.
        what: &'static str,
    },
}

/// The maximum number of messages that wait for the next disk write. Further ones are dropped,
/// which Raft tolerates. A node with a hung disk would otherwise collect them without limit.
const MAX_PROMISES: usize = 4096;

/// Outgoing messages that the caller has not collected yet.
///
/// A *promise* is a message that depends on durable state: a granted vote, an acknowledgement of
/// entries, or a RequestVote (which implies a vote for the sender). It must not be sent before that
/// state is on disk. Promises are queued separately, and the caller only sees them after
/// [`Outbox::release`].
#[derive(Debug, Default)]
pub(super) struct Outbox {
    pub(super) messages: Vec<Envelope>,
    pub(super) promises: Vec<Envelope>,
    /// The messages that may be sent once the disk write in progress has completed.
    in_batch: Vec<Envelope>,
}

impl Outbox {
    /// Queues a message that can be sent without waiting for the disk.
    pub(super) fn send(&mut self, to: Member, message: Message) {
        self.messages.push(Envelope { to, message });
    }

    /// Queues a message that may be sent only after the next disk write has completed.
    pub(super) fn promise(&mut self, to: Member, message: Message) {
        if self.promises.len() < MAX_PROMISES {
            self.promises.push(Envelope { to, message });
        }
    }

    /// Queues an acknowledgement of entries, to be sent once they are durable. Acknowledgements
    /// that wait for the same disk write are merged into one with the highest match index.
    pub(super) fn promise_match(&mut self, to: Member, term: Term, match_index: LogIndex) {
        for promise in &mut self.promises {
            if let Message::AppendEntriesResponse(AppendEntriesResponse {
                result: AppendResult::Match { match_index: highest },
                ..
            }) = &mut promise.message
                && promise.to == to
            {
                *highest = match_index.max(*highest);
                return;
            }
        }
        let result = AppendResult::Match { match_index };
        let message = Message::AppendEntriesResponse(AppendEntriesResponse { term, result });
        self.promise(to, message);
    }

    /// Drops the messages that are waiting for a disk write. Called when a new term makes them
    /// obsolete. The new leader may also truncate the entries that they acknowledge.
    pub(super) fn forget_promises(&mut self) {
        self.promises.clear();
        self.in_batch.clear();
    }

    /// Takes the messages that can be sent now.
    pub(super) fn take_messages(&mut self) -> Vec<Envelope> {
        std::mem::take(&mut self.messages)
    }

    /// Assigns the messages that are waiting for a disk write to the write that is about to start.
    pub(super) fn begin_batch(&mut self) {
        self.in_batch.append(&mut self.promises);
    }

    /// Makes the messages that waited for the current disk write ready to send, now that it has
    /// completed.
    pub(super) fn release(&mut self) {
        self.messages.append(&mut self.in_batch);
    }
}

impl Raft {
    /// Returns the messages to send and the state to persist at the end of an event loop iteration.
    /// The caller may send the messages immediately. Before calling `ready` again, it must persist
    /// the hard state and entries and pass the returned `mark` to `advance`.
    ///
    /// # Panics
    /// If the previous mark has not been passed to `advance`.
    #[must_use]
    pub fn ready(&mut self, now: Instant) -> Ready {
        assert_eq!(self.core.durable.in_flight, None, "ready() was called again before advance()");
        let messages = self.take_messages(now);
        let core = &mut self.core;
        core.durable.batches += 1;
        core.outbox.begin_batch();
        let mark = Mark {
            number: core.durable.batches,
            hard_state: core.hard_state,
            last: core.log.last(),
        };
        core.durable.in_flight = Some(mark);
        let is_changed = core.hard_state != core.durable.hard_state;
        Ready {
            messages,
            hard_state: is_changed.then_some(core.hard_state),
            entries: core.log.unstable(),
            mark,
        }
    }

    /// Returns the messages that need not wait for the disk. Call this instead of [`Raft::ready`]
    /// while the disk is busy, so that heartbeats, their responses and new entries keep flowing.
    #[must_use]
    pub fn take_messages(&mut self, now: Instant) -> Vec<Envelope> {
        self.evict();
        if self.core.has_unsynced() && !self.core.is_withdrawn {
            self.core.latency.begin(now, LogIndex::ZERO);
        }
        match &mut self.role {
            Role::Leader(leader) => leader.fill_messages(&mut self.core, now),
            Role::Follower(follower) => {
                follower.send_requests(&mut self.core, &mut self.liveness, now)
            }
            Role::Candidate(_) => {}
        }
        self.core.outbox.take_messages()
    }

    /// Frees entries that are on disk, to keep the log within
    /// [`Config::cached_bytes`](super::Config).
    fn evict(&mut self) {
        let is_leader = self.is_leader();
        let log = &mut self.core.log;
        let config = &self.core.config;
        log.evict(log.applied(), config.cached_bytes.saturating_add(log.uncommitted_bytes()));
        // A leader keeps its uncommitted entries, because their size decides whether it accepts
        // proposals.
        let upto = if is_leader { log.committed() } else { log.last_index() };
        log.evict(upto, config.cached_bytes.saturating_add(config.max_uncommitted_bytes));
    }

    /// Reports that the state identified by `mark` is durable, and returns the messages that were
    /// waiting for the write. This node's vote and entries now count towards a majority, which may
    /// win an election or advance the commit index.
    ///
    /// The caller must read `now` from the clock after the write, because the timeouts for
    /// responses start when the requests are sent.
    ///
    /// # Panics
    /// If `mark` is not from the latest call to `ready`.
    #[must_use]
    pub fn advance(&mut self, now: Instant, mark: Mark) -> Vec<Envelope> {
        assert_eq!(
            self.core.durable.in_flight.take(),
            Some(mark),
            "the mark is not from the latest ready()"
        );
        let before = std::mem::replace(&mut self.core.durable.hard_state, mark.hard_state);
        self.core.log.stable_to(mark.last);
        self.core.outbox.release();
        let took = self.core.latency.pending(now);
        self.core.latency.end(now, mark.last.index);
        let timeout_before = self.core.election_min();
        self.core.timeouts.on_write(&self.core.config, took.min(self.core.latency.typical()), now);
        if let Role::Follower(follower) = &mut self.role
            && follower.leader().is_some()
        {
            self.liveness.timer.extend(self.core.election_min().saturating_sub(timeout_before));
        }
        let has_voted = before != mark.hard_state && mark.hard_state.voted_for.is_some();
        let transition = match &mut self.role {
            Role::Candidate(candidate) if self.core.is_hard_state_durable() => {
                candidate.on_local_vote_durable(&mut self.core, now)
            }
            Role::Follower(_) if has_voted => {
                self.liveness.timer.on_vote_durable(&mut self.core, now);
                Transition::Stay
            }
            _ => Transition::Stay,
        };
        self.transition(now, transition);
        if has_voted {
            self.wait_for_winner(now);
        }
        if let Role::Leader(leader) = &mut self.role {
            leader.advance_commit(&mut self.core, now);
            leader.send_commit(&mut self.core, now);
        }
        invariants::check(self);
        self.core.outbox.take_messages()
    }

    /// Takes the results of the `read_index` requests that completed since the last call.
    pub fn take_reads(&mut self) -> Vec<ReadState> {
        std::mem::take(&mut self.core.reads)
    }

    /// Takes the events that occurred since the last call.
    pub fn take_events(&mut self) -> Vec<RaftEvent> {
        std::mem::take(&mut self.core.events)
    }
}
