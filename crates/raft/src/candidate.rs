//! The candidate role (paper section 5.2), including the pre-vote phase (thesis 9.6).

use super::core::Core;
use super::log::Position;
use super::node::Transition;
use super::quorum::{Tally, VoteResult};
use super::ready::Cause;
use kvstore_core::time::{Duration, Instant};
use kvstore_wire::entry::Member;
use kvstore_wire::raft::{Message, PreVoteResponse, RequestVote, RequestVoteResponse};

/// The state of a candidate or pre-candidate.
///
/// Invariant: `votes` only holds responses from the current term. The votes are kept when the
/// candidate retries, because a retry starts with a pre-vote in the same term. If the voters' disks
/// are slower than the candidate's timeout, their votes arrive during that pre-vote and are still
/// valid.
#[derive(Debug)]
pub(super) struct Candidate {
    phase: Phase,
    /// Responses to the current pre-vote round.
    pre_votes: Tally,
    /// Responses to this node's RequestVote, or `None` if it has not sent one in the current term.
    votes: Option<Tally>,
    campaign: Campaign,
    /// Whether a response to an earlier pre-vote round has arrived during this one, so that it is
    /// already counted in `campaign.late_rounds`.
    is_late: bool,
    /// When to retry the election. A candidate's timeout starts out shorter than a follower's
    /// election timeout, because the cluster has no leader while the candidate waits.
    retry_deadline: Instant,
}

/// The phase of an election that a candidate is in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// The node asks whether the voters would elect it. A pre-vote changes no node's term or vote.
    PreVote {
        /// The number of this pre-vote round. Responses to other rounds are ignored.
        round: u64,
    },
    /// The node has incremented its term and is requesting votes.
    Vote,
}

/// The cause and history of an attempt to become leader, carried across phases and retries.
#[derive(Clone, Copy, Debug)]
pub(super) struct Campaign {
    pub(super) cause: Cause,
    /// When this node started campaigning.
    pub(super) noticed: Instant,
    /// The number of terms in which this node has requested votes during the campaign.
    pub(super) tries: u32,
    /// The number of pre-vote rounds during which a response to an earlier round arrived.
    pub(super) late_rounds: u32,
}

impl Campaign {
    /// Returns a random timeout for the next election attempt. The timeout doubles after each
    /// failed election, up to three times. Otherwise, if slow disks make voting take longer than
    /// the timeout, competing candidates would split the vote in every term. It also doubles, up to
    /// five times, while the responses to pre-votes are late, so that it exceeds the round trip.
    fn timeout(&self, core: &mut Core) -> Duration {
        let failures = self.tries.saturating_sub(1);
        let doublings = failures.min(3).max(self.late_rounds.min(5));
        core.candidate_timeout() * (1 << doublings)
    }
}

impl Candidate {
    /// Starts a pre-vote: asks the other voters whether they would vote for this node in the next
    /// term. `votes` holds the votes of the previous attempt, if that attempt was in the current
    /// term.
    pub(super) fn pre_vote(
        core: &mut Core,
        now: Instant,
        campaign: Campaign,
        votes: Option<Tally>,
    ) -> Self {
        let message = core.next_pre_vote();
        for peer in core.other_voters() {
            core.outbox.send(peer, Message::PreVote(message));
        }
        let mut candidate = Self::new(core, now, Phase::PreVote { round: message.round }, campaign);
        candidate.pre_votes.record(core.config.member, true);
        candidate.votes = votes;
        candidate
    }

    /// Starts an election. "On conversion to candidate, start election: increment currentTerm, vote
    /// for self, reset election timer, send RequestVote RPCs to all other servers" (Figure 2). The
    /// requests are sent only after this node's vote for itself is durable.
    ///
    /// If the previous leader asked for this election, the requests carry the leadership transfer
    /// flag. Retries in later terms do not carry it.
    pub(super) fn vote(
        core: &mut Core,
        now: Instant,
        mut campaign: Campaign,
        is_transfer: bool,
    ) -> Self {
        campaign.tries += 1;
        core.begin_term(core.term().next());
        core.hard_state.voted_for = Some(core.config.member);
        let Position { index, term } = core.log.last();
        let message = Message::RequestVote(RequestVote {
            term: core.term(),
            last_log_index: index,
            last_log_term: term,
            leadership_transfer: is_transfer,
        });
        for peer in core.other_voters() {
            core.outbox.promise(peer, message.clone());
        }
        let mut candidate = Self::new(core, now, Phase::Vote, campaign);
        candidate.votes = Some(Tally::default());
        candidate
    }

    fn new(core: &mut Core, now: Instant, phase: Phase, campaign: Campaign) -> Self {
        let retry_deadline = now + campaign.timeout(core);
        Self {
            phase,
            pre_votes: Tally::default(),
            votes: None,
            campaign,
            is_late: false,
            retry_deadline,
        }
    }

    pub(super) fn phase(&self) -> Phase {
        self.phase
    }

    /// Takes the votes received in this term, so that a retry can keep counting them.
    pub(super) fn take_votes(&mut self) -> Option<Tally> {
        self.votes.take()
    }

    pub(super) fn campaign(&self) -> Campaign {
        self.campaign
    }

    pub(super) fn next_deadline(&self) -> Instant {
        self.retry_deadline
    }

    /// Starts no further pre-vote before `until`.
    pub(super) fn postpone(&mut self, until: Instant) {
        self.retry_deadline = self.retry_deadline.max(until);
    }

    /// Starts a new pre-vote if the deadline has passed. "If election timeout elapses: start new
    /// election" (Figure 2).
    pub(super) fn tick(&mut self, now: Instant) -> Transition {
        if now < self.retry_deadline {
            return Transition::Stay;
        }
        Transition::PreCandidate(self.campaign.cause)
    }

    /// Counts the responses received so far and returns the resulting role transition.
    pub(super) fn count(&self, core: &Core) -> Transition {
        if !core.is_voter() {
            return Transition::Follower;
        }
        // "If votes received from majority of servers: become leader" (Figure 2).
        if self.votes.as_ref().is_some_and(|votes| votes.result(core.voters()) == VoteResult::Won) {
            return Transition::Leader;
        }
        match (self.phase, self.pre_votes.result(core.voters())) {
            (Phase::PreVote { .. }, VoteResult::Won) => {
                Transition::Candidate { cause: self.campaign.cause }
            }
            // Too many voters rejected the pre-vote (they still have a leader, or a newer log), so
            // this node cannot win.
            (Phase::PreVote { .. }, VoteResult::Lost) => Transition::Follower,
            (Phase::PreVote { .. }, VoteResult::Pending) | (Phase::Vote, _) => Transition::Stay,
        }
    }

    /// Counts this node's vote for itself once that vote is on disk. The vote requests were held
    /// back until now, so the election timeout restarts.
    pub(super) fn on_local_vote_durable(&mut self, core: &mut Core, now: Instant) -> Transition {
        if let Some(votes) = &mut self.votes
            && votes.record(core.config.member, true)
        {
            self.retry_deadline = now + self.campaign.timeout(core);
        }
        self.count(core)
    }

    /// Counts a response to the current pre-vote round. A response to an earlier round shows that
    /// the timeout is shorter than the round trip, and so lengthens the next one.
    pub(super) fn on_pre_vote_response(
        &mut self,
        core: &Core,
        from: Member,
        message: PreVoteResponse,
    ) -> Transition {
        if self.phase != (Phase::PreVote { round: message.round }) {
            if self.phase != Phase::Vote && !self.is_late {
                self.is_late = true;
                self.campaign.late_rounds += 1;
            }
            return Transition::Stay; // Ignore responses to earlier pre-vote rounds.
        }
        if message.vote_granted {
            // A voter may reject a pre-vote, and then grant it after learning that the leader has
            // died. The grant replaces the rejection.
            self.pre_votes.forget(from);
        }
        self.pre_votes.record(from, message.vote_granted);
        self.count(core)
    }

    /// Counts a vote of the current term, even if this node has begun another pre-vote since.
    pub(super) fn on_request_vote_response(
        &mut self,
        core: &mut Core,
        from: Member,
        message: RequestVoteResponse,
    ) -> Transition {
        let Some(votes) = &mut self.votes else {
            return Transition::Stay; // This node has not requested votes in this term.
        };
        // Vote requests are sent only after this node's vote is durable, so no valid response can
        // arrive before that.
        if !votes.has(core.config.member) {
            core.violation(from, "a vote response before the request was sent");
            return Transition::Stay;
        }
        votes.record(from, message.vote_granted);
        self.count(core)
    }
}
