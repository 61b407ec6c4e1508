//! An exhaustive model check of when a leader may respond to a follower's request for a read index
//! without a round of heartbeats.
//!
//! This models the rule, not the code. Reads do not affect each other, so it follows one read and
//! one request, which may have been sent for an earlier read or before a restart. No message is
//! ever consumed, so each may arrive late, repeatedly or never. Any node may enter a later term at
//! any time, which covers timeouts and leadership transfers.

use std::collections::BTreeSet;

/// A set of nodes, with one bit for each.
type Nodes = u8;

const LEADER: Nodes = 1;
const FOLLOWER: Nodes = 2;
const NODES: [Nodes; 5] = [LEADER, FOLLOWER, 4, 8, 16];
/// Leaves space for an earlier leader's entry, the no-op, a change of members and a later write.
const MAX_INDEX: u8 = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Condition {
    SentAfterTheRead,
    ServesOnlyItsSender,
    SameTerm,
    SenderIsVoter,
    TwoAreAMajority,
    CommittedInTerm,
    NoChangeOfMembers,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Read {
    node: Nodes,
    /// The highest index that was committed when the read arrived.
    must_see: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Request {
    is_in_term: bool,
    is_after_read: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct State {
    /// The voters of the leader's committed configuration.
    voters: Nodes,
    /// The voters of the leader's latest configuration.
    latest: Nodes,
    in_later_term: Nodes,
    /// The highest index that any leader has committed.
    committed: u8,
    /// The leader's commit index, which is 0 until it commits an entry of its term.
    leader_commit: u8,
    read: Option<Read>,
    request: Option<Request>,
    response: Option<u8>,
}

fn is_majority(nodes: Nodes, voters: Nodes) -> bool {
    (nodes & voters).count_ones() * 2 > voters.count_ones()
}

impl State {
    /// Returns the states after each possible change of a term, a commit index or the members.
    fn cluster_steps(self) -> Vec<Self> {
        let later = self.in_later_term;
        let mut next =
            Vec::from_iter(NODES.map(|node| Self { in_later_term: later | node, ..self }));
        let committed = self.committed + 1;
        if committed <= MAX_INDEX {
            if is_majority(later, self.voters) || is_majority(later, self.latest) {
                next.push(Self { committed, ..self });
            } else if later & LEADER == 0 && is_majority(!later, self.latest) {
                next.push(Self {
                    committed,
                    leader_commit: committed,
                    voters: self.latest,
                    ..self
                });
            }
        }
        if later & LEADER == 0 && self.leader_commit > 0 && self.latest == self.voters {
            next.extend(NODES[1..].iter().map(|node| Self { latest: self.voters ^ node, ..self }));
        }
        next
    }

    /// Returns the states after each possible step of the read, the request or the response.
    fn read_steps(self, dropped: Option<Condition>) -> Vec<Self> {
        let mut next = Vec::new();
        if self.read.is_none() {
            let read = |node| Some(Read { node, must_see: self.committed });
            next.extend([LEADER, FOLLOWER].map(|node| Self { read: read(node), ..self }));
        }
        let Some(request) = self.request else {
            let is_in_term = self.in_later_term & FOLLOWER == 0;
            let is_after_read = self.read.is_some_and(|read| read.node == FOLLOWER);
            next.push(Self { request: Some(Request { is_in_term, is_after_read }), ..self });
            return next;
        };
        let conditions = [
            (Condition::SameTerm, request.is_in_term && self.in_later_term & LEADER == 0),
            (Condition::SenderIsVoter, self.latest & FOLLOWER != 0),
            (Condition::TwoAreAMajority, self.latest.count_ones() <= 3),
            (Condition::CommittedInTerm, self.leader_commit > 0),
            (Condition::NoChangeOfMembers, self.latest == self.voters),
        ];
        if conditions.into_iter().all(|(condition, holds)| holds || dropped == Some(condition)) {
            next.push(Self { response: Some(self.leader_commit), ..self });
        }
        next
    }

    /// Returns whether the response may serve the read although it lacks a committed entry.
    fn is_stale(self, dropped: Option<Condition>) -> bool {
        let (Some(read), Some(request), Some(index)) = (self.read, self.request, self.response)
        else {
            return false;
        };
        let is_served = if read.node == FOLLOWER {
            request.is_after_read || dropped == Some(Condition::SentAfterTheRead)
        } else {
            dropped == Some(Condition::ServesOnlyItsSender)
        };
        is_served && index < read.must_see
    }
}

/// Searches all states that are reachable from any set of voters, with all conditions of the rule
/// except `dropped`.
fn allows_stale_read(dropped: Option<Condition>) -> bool {
    let start = |voters| State { voters, latest: voters, committed: 1, ..State::default() };
    let all: Nodes = NODES.iter().sum();
    let mut pending = Vec::from_iter((0..=all).filter(|voters| voters & LEADER != 0).map(start));
    let mut visited = BTreeSet::new();
    while let Some(state) = pending.pop() {
        if state.is_stale(dropped) {
            return true;
        }
        let next = state.cluster_steps().into_iter().chain(state.read_steps(dropped));
        pending.extend(next.filter(|next| visited.insert(*next)));
    }
    false
}

#[test]
fn request_that_confirms_itself_serves_no_stale_read() {
    assert!(!allows_stale_read(None));
}

#[test]
fn dropping_a_condition_allows_a_stale_read() {
    for condition in [
        Condition::SentAfterTheRead,
        Condition::ServesOnlyItsSender,
        Condition::SameTerm,
        Condition::SenderIsVoter,
        Condition::TwoAreAMajority,
        Condition::CommittedInTerm,
    ] {
        assert!(allows_stale_read(Some(condition)), "{condition:?}");
    }
}

/// The majorities of consecutive configurations overlap, so this condition is only a precaution.
#[test]
fn change_of_one_voter_would_be_safe_without_a_round() {
    assert!(!allows_stale_read(Some(Condition::NoChangeOfMembers)));
}
