//! The Raft consensus algorithm, implemented as a pure state machine.
//!
//! Comments refer to two sources. "The paper" is Ongaro and Ousterhout, *In Search of an
//! Understandable Consensus Algorithm* (extended version, 2014); bare section and figure numbers
//! refer to it. "The thesis" is Ongaro, *Consensus: Bridging Theory and Practice* (2014). Keep the
//! paper's Figure 2 at hand: the code uses its names and quotes each rule where it is implemented.
//!
//! # Structure
//!
//! [`Raft`] has no clock, socket or file. The caller passes in messages with [`Raft::step`] and
//! time with [`Raft::tick`]. Once per turn (one iteration of the event loop), [`Raft::ready`]
//! returns the messages to send and the state to persist. When that state is durable,
//! [`Raft::advance`] returns the messages that had to wait for it. While a slow write is in flight,
//! the node keeps running and sends [`Raft::take_messages`].
//!
//! Commands are opaque bytes, so Raft knows nothing of keys or clients. This module exports the
//! types that a caller needs. The repository's `course` has a much plainer Raft.
//!
//! # API
//!
//! Every caller needs these methods:
//!
//! | purpose | methods |
//! |---|---|
//! | start | [`Raft::new`], and [`Raft::bootstrap`] on one node of a new cluster |
//! | pass in what the network reports | [`Raft::step`], [`Raft::on_link`] |
//! | pass in time | [`Raft::tick`], at the latest at [`Raft::next_deadline`] |
//! | send and persist | [`Raft::ready`], then [`Raft::advance`] |
//! | write | [`Raft::propose`], then [`Log::next_to_apply`] on [`Raft::log_mut`] |
//! | read | [`Raft::read_index`], then [`Raft::take_reads`] |
//! | find the leader | [`Raft::term`], [`Raft::leader`], [`Raft::is_leader`], [`Raft::member`] |
//! | observe | [`Raft::status`], [`Raft::log`], [`Raft::config`], [`Raft::take_events`] |
//!
//! A first reading can skip the others:
//!
//! | purpose | methods |
//! |---|---|
//! | change the members | [`Raft::change_configuration`], guided by [`Status::progress_of`] |
//! | change the leader | [`Raft::transfer_leadership`], [`Raft::resign`] |
//! | replace a frozen leader early | [`Raft::set_waiting`], [`Raft::on_alive`] |
//! | keep the log small | [`Raft::snapshot_transfers`], [`Raft::on_entries_read`] |
//! | tolerate slow machines | [`Raft::take_messages`], [`Raft::on_unread`], [`Raft::on_drained`], [`Raft::on_still_leading`], [`Raft::on_stalled`] |
//! | repair a wrong state machine | [`Raft::set_quarantined`] |
//! | run without trusted storage | [`Raft::allow_campaigns`], [`Raft::withdraw`], [`Raft::rejoin`] |
//!
//! # Files
//!
//! | file | contents |
//! |---|---|
//! | `config.rs` `core.rs` | settings; state shared by all roles |
//! | `raft.rs` and `entry.rs` of `kvstore-wire` | messages; log entries and configurations |
//! | `node.rs` | the rules for all servers, and all role transitions (Figure 4) |
//! | `follower.rs` `candidate.rs` `leader.rs` | each role's state and message handlers |
//! | `liveness/` | whether the leader is alive: the election timer, and the probes of a frozen leader |
//! | `log.rs` | the log and the Log Matching Property |
//! | `read_back.rs` | entries that have left memory and are needed again |
//! | `membership.rs` | voters and membership changes |
//! | `progress.rs` `window.rs` `quorum.rs` | replication progress; flow control; majorities |
//! | `lag.rs` | whether a follower keeps up well enough to vote |
//! | `read_index.rs` `follower_reads.rs` | linearizable reads without a log entry |
//! | `stickiness.rs` `held_pre_votes.rs` | the caller's reports about the peers, and when to support an election |
//! | `timeouts.rs` `latency.rs` | adaptive election timeouts; the speed of each member's log |
//! | `rivals.rs` | avoiding split votes on slow disks |
//! | `transfer.rs` | leadership transfer |
//! | `snapshots.rs` | log compaction, and which followers need a snapshot |
//! | `ready.rs` | outputs, and when the caller may act on them |
//! | `status.rs` `leader_view.rs` | a read-only view of a node and of its followers |
//! | `quarantine.rs` | members whose state machine is wrong |
//! | `withdrawal.rs` | a node that has lost its storage |
//! | `invariants.rs` | assertions on every state |
//! | `test_util/` | assertions on every step, for tests |
//!
//! # Differences from Figure 2
//!
//! - **Pre-vote** (thesis 9.6): a node that cannot win an election does not increment its term.
//! - **Check-quorum** (thesis 6.2): a leader steps down if it does not hear from a majority.
//! - **Leader stickiness** (thesis 4.2.3): a node that recently heard from its leader rejects
//!   candidates.
//! - **Heartbeats** are a separate message type. Followers respond without waiting for entries to
//!   be written, so the responses do not acknowledge entries. Heartbeats also confirm reads (thesis
//!   6.4).
//! - **A follower's read** needs no heartbeats if that follower and the leader are a majority. Its
//!   request for a read index is the confirmation.
//! - **Conflict hints** take one round trip per conflicting term, and **pipelining** keeps several
//!   AppendEntries in flight. A leader sends entries before writing them to its disk (thesis
//!   10.2.1), and counts itself only after the write.
//! - **Leadership transfer** (thesis 3.10): the target confirms a TimeoutNow with the leader before
//!   it campaigns.
//! - **InstallSnapshot** (section 7): each chunk identifies its snapshot file and is acknowledged
//!   separately. This module tracks which entries a snapshot covers and which followers need one;
//!   the caller handles the data.
//! - **Candidate timeouts** start when the vote requests are sent, and double after a failed
//!   election. A retry starts with a pre-vote in the same term, during which late votes still
//!   count. Slow disks therefore delay an election but do not prevent it.
//!
//! # Not implemented
//!
//! - Leader leases, with which a leader serves reads by its clock alone. They would save a round
//!   trip per read, but a paused machine could then violate safety. They also rule out electing a
//!   new leader as soon as the old one appears to be dead.
//! - Joint consensus (section 6). Members change one at a time, and learners catch up before they
//!   vote. A joint configuration would last about a millisecond, yet add a second majority to every
//!   rule.
//!
//! # Tests
//!
//! `tests/mod.rs` maps each rule of the paper and the thesis to a golden script in `testscripts/`.
//! Other tests inject random network faults, slow disks, crashes and invalid messages.

// The simulator needs this crate to be deterministic, so .clippy.toml disallows nondeterministic
// APIs.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]
// Disallow `println!` and `eprintln!`, because they panic if the output is a pipe whose reader has
// exited.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod config;
mod core;
mod node;

mod candidate;
mod follower;
mod follower_reads;
mod held_pre_votes;
mod leader;
mod liveness;
mod stickiness;

mod lag;
mod latency;
mod leader_view;
mod log;
mod membership;
mod progress;
mod quarantine;
mod quorum;
mod read_back;
mod read_index;
mod ready;
mod rivals;
mod snapshots;
mod status;
mod timeouts;
mod transfer;
mod window;
mod withdrawal;

pub mod invariants;
pub mod test_util;

pub use core::{Priority, ProposeError, TransferError};

pub use config::Config;
pub use lag::longest_lap;
pub use latency::WriteLatency;
pub use leader_view::MemberProgress;
pub use liveness::{TimerOnly, Waiting};
pub use log::{Log, Position};
pub use membership::{ChangeError, Voters};
pub use node::Raft;
pub use ready::{Cause, Envelope, Mark, RaftEvent, ReadState, Ready, StepDown, Timeline};
pub use snapshots::{SnapshotInput, SnapshotReceiver, SnapshotTransfers};
pub use status::Status;
pub use stickiness::LinkEvent;
pub use timeouts::Stall;

pub use kvstore_core::time::{Duration, Instant};
pub use kvstore_core::types::{ClusterId, ClusterTime, Incarnation, LogIndex, NodeId, Term};
pub use kvstore_wire::entry::{
    Configuration, Entry, Goal, HardState, Member, MemberRecord, MemberRole, Payload, Snapshot,
    SnapshotId,
};
pub use kvstore_wire::raft::{
    AppendEntries, AppendEntriesResponse, AppendResult, Heartbeat, HeartbeatResponse,
    InstallResult, InstallSnapshot, InstallSnapshotResponse, Message, PreVote, PreVoteResponse,
    ReadIndex, ReadIndexResponse, RequestVote, RequestVoteResponse, RoleName, TimeoutNow,
};

#[cfg(test)]
mod tests;
