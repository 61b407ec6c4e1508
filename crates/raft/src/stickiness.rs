//! Leader stickiness and fast failure detection: when a node supports an election against its
//! leader.
//!
//! A lost connection says little about the leader. The follower tries to reconnect (a redial), and
//! delays its responses to pre-votes until the attempt has a result. If the connection is refused,
//! or the peer reports a higher boot number (it has restarted), the follower presumes that the
//! leader's process is dead. The followers then forget it and start pre-votes one after another,
//! without waiting for the election timeout.
//!
//! The presumption can be wrong, because a firewall can refuse a connection too. That is safe: the
//! winner still needs the votes of a majority, and the old leader needs a majority for every commit
//! and every read, because no read relies on a clock lease. A voter that still hears from the
//! leader rejects the pre-vote, so a wrong presumption of a minority does not even change the term.
//!
//! The pre-vote of the first follower to campaign can fail in two ways, and neither should delay
//! the election until the next follower is due. If it arrives before a voter has noticed the
//! leader's death, the voter rejects it, and responds again once it has the evidence too. If the
//! voter has the longer log, the voter starts its own pre-vote early.

use super::liveness::{Sign, Waiting};
use super::log::Position;
use super::node::{Raft, Role};
use super::ready::Cause;
use super::status::Status;
use kvstore_core::time::Instant;
use kvstore_wire::entry::Member;
use kvstore_wire::raft::{Message, PreVote, PreVoteResponse};

/// A change in the link (the established connection) to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkEvent {
    /// A new link is available, possibly in place of an earlier one. Only a linked peer can receive
    /// a leadership transfer, or extend this node's election timeouts by stalling.
    Up,
    /// The link is down. The caller reconnects to look for evidence that the peer has died.
    Down,
    /// The peer's process has probably died, for example because an attempt to reconnect was
    /// refused. A false report can cause an unnecessary election, but cannot violate safety.
    PeerDead,
}

impl Status<'_> {
    /// Returns whether this node rejects candidates without adopting their term (leader stickiness,
    /// thesis 4.2.3). A follower does so if it heard from its leader within the minimum election
    /// timeout, and a leader if it heard from a quorum within that time.
    ///
    /// There are three exceptions: a RequestVote with the leadership transfer flag, a follower that
    /// has evidence of its leader's death, and a pre-vote from the target of this leader's
    /// transfer.
    pub fn is_sticky(self, now: Instant) -> bool {
        match self.role {
            Role::Follower(follower) => {
                follower.leader().is_some() && self.liveness.has_recent_contact(self.core, now)
            }
            Role::Candidate(_) => false,
            Role::Leader(leader) => {
                leader.has_fresh_quorum(self.core, now, self.core.election_min())
            }
        }
    }
}

impl Raft {
    /// Reports whether callers wait for the leader. Call this before taking a turn's messages.
    pub fn set_waiting(&mut self, waiting: Waiting) {
        self.liveness.suspicion.set_waiting(waiting);
    }

    /// Reports a message of any kind from `from`. One from the leader ends any suspicion, even if it
    /// is not passed to [`Self::step`].
    pub fn on_alive(&mut self, now: Instant, from: Member) {
        self.on_sign(now, from, Sign::OtherMessage);
    }

    /// Passes on a `sign` of the life of `from`, if this node follows it.
    fn on_sign(&mut self, now: Instant, from: Member, sign: Sign) {
        if self.follows(from) {
            self.liveness.on_sign(&mut self.core, now, from, sign);
        }
    }

    pub(super) fn follows(&self, member: Member) -> bool {
        matches!(&self.role, Role::Follower(follower) if follower.leader() == Some(member))
    }

    /// Reports a change in the link to `peer`.
    pub fn on_link(&mut self, now: Instant, peer: Member, event: LinkEvent) {
        let core = &mut self.core;
        match event {
            LinkEvent::Up => {
                core.links.insert(peer, now);
                match &mut self.role {
                    Role::Leader(leader) => leader.on_link_up(core, now, peer),
                    Role::Follower(it) if it.leader().is_none() => {
                        self.liveness.timer.resume(core, now)
                    }
                    _ => self.on_sign(now, peer, Sign::LinkUp),
                }
                self.respond_to_held(now);
            }
            LinkEvent::Down => {
                core.links.remove(&peer);
                core.quarantined.remove(&peer);
                self.liveness.suspicion.on_link_down(peer);
                match &mut self.role {
                    Role::Leader(leader) => leader.on_link_down(peer),
                    _ => self.on_sign(now, peer, Sign::LinkDown),
                }
            }
            LinkEvent::PeerDead => {
                match &mut self.role {
                    Role::Leader(leader) => leader.on_peer_dead(peer),
                    _ => self.presume_dead(now, peer, Cause::LostConnection),
                }
                self.respond_to_held(now);
            }
        }
    }

    /// Gives up on a leader that has not responded to a probe in time.
    pub(super) fn check_suspicion(&mut self, now: Instant) {
        if let Role::Follower(follower) = &self.role
            && let Some(leader) = follower.leader()
            && self.liveness.has_fallen_silent(&mut self.core, now, leader)
        {
            self.presume_dead(now, leader, Cause::Timeout);
        }
    }

    /// Forgets `peer` and schedules an early pre-vote, if this node follows it.
    fn presume_dead(&mut self, now: Instant, peer: Member, cause: Cause) {
        if let Role::Follower(follower) = &mut self.role
            && follower.leader() == Some(peer)
        {
            follower.forget_leader(&mut self.core, &mut self.liveness);
            self.liveness.timer.on_leader_dead(&self.core, now, peer, cause);
            follower.pre_votes.on_leader_dead(now, self.core.config.heartbeat);
        }
    }

    /// Responds to the pre-votes that this follower delayed, once its attempt to reach the leader
    /// has a result or has timed out.
    pub(super) fn respond_to_held(&mut self, now: Instant) {
        self.liveness.expire_doubt(now);
        if let Role::Follower(follower) = &mut self.role
            && !self.liveness.is_undecided()
        {
            for (from, pre_vote) in follower.pre_votes.take() {
                self.on_pre_vote(now, from, pre_vote);
            }
        }
    }

    /// Reports that bytes from `from` are waiting to be read, or that its message is still
    /// arriving. Heartbeats or their responses may be queued behind them, so a follower postpones
    /// its election and a leader does not step down. Call [`Self::on_drained`] once they have been
    /// read.
    pub fn on_unread(&mut self, now: Instant, from: Member) {
        match &mut self.role {
            Role::Leader(leader) => leader.note_contact(now, from),
            _ => self.on_sign(now, from, Sign::Unread),
        }
    }

    /// Reports that everything that has arrived from `from` has been read, and that no message is
    /// partly received. If a follower counted those bytes as contact, but has had no heartbeat or
    /// entries for the minimum election timeout, it ignores [`Self::on_unread`] until it hears from
    /// a leader again or reconnects to it.
    pub fn on_drained(&mut self, now: Instant, from: Member) {
        if self.follows(from) {
            self.liveness.on_drained(&self.core, now);
        }
    }

    /// Reports a message from `from` that only a leader sends, but that is not passed to
    /// [`Self::step`], such as the result of a relayed request. On a slow link, a heartbeat can be
    /// queued behind thousands of them, and a read can end between any two. So the bytes that
    /// follow such a message count as contact, even after [`Self::on_drained`].
    pub fn on_still_leading(&mut self, from: Member) {
        if self.follows(from) {
            self.liveness.on_still_leading();
        }
    }

    /// Reports that this process was paused or blocked from `began` until `now`. Having heard
    /// nothing from the peers in that time does not mean that they have failed: a stalled leader
    /// has sent no heartbeats to respond to, and nodes that share a host stall together.
    pub fn on_stalled(&mut self, began: Instant, now: Instant) {
        match &mut self.role {
            Role::Follower(follower) if let Some(leader) = follower.leader() => {
                self.liveness.on_sign(&mut self.core, now, leader, Sign::Stall { began });
            }
            Role::Follower(_) | Role::Candidate(_) => {}
            Role::Leader(leader) => leader.on_stalled(began, now, &self.core),
        }
    }

    /// Responds to a pre-vote with whether this node would vote for the sender (thesis 9.6). The
    /// response changes neither the term nor the vote. It changes the election timer only on a
    /// [slow disk](super::rivals) or after the leader's death.
    pub(super) fn on_pre_vote(&mut self, now: Instant, from: Member, message: PreVote) {
        if self.ignores_pre_votes(now) {
            return;
        }
        let is_sticky = self.status().is_sticky(now);
        if let Role::Follower(follower) = &mut self.role
            && is_sticky
            && self.liveness.is_undecided()
        {
            follower.pre_votes.hold(from, message);
            return;
        }
        let candidate = Position { index: message.last_log_index, term: message.last_log_term };
        let would_win = message.term > self.core.term() && self.core.log.is_up_to_date(candidate);
        let vote_granted = match &mut self.role {
            Role::Leader(leader) if leader.has_sent_timeout_now(from) => {
                leader.on_target_pre_vote(&self.core, now, would_win)
            }
            _ => !is_sticky && would_win,
        };
        let term = if vote_granted { message.term } else { self.core.term() };
        let response = PreVoteResponse { term, round: message.round, vote_granted };
        self.core.send_in_term(from, Message::PreVoteResponse(response));
        if vote_granted {
            self.wait_for_rival(now);
        } else if let Role::Follower(follower) = &mut self.role {
            if is_sticky {
                follower.pre_votes.on_rejected_for_leader(now, from, message);
            } else {
                self.liveness.timer.on_rejected_as_outdated(&self.core, from);
            }
        }
    }
}
