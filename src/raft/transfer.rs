//! Handing leadership over (thesis 3.10).
//!
//! The leader takes no new entries, waits until the target has all, and orders it to campaign. The
//! target asks whether the order still holds, since it may have lain in a socket for long; told yes,
//! it campaigns at once (`follower.rs` has its half). Until then a hand-over can be given up for
//! certain; from then on the target may win whatever the leader does.

use std::cmp::Reverse;

use super::core::{Core, TransferError};
use super::leader::Leader;
use super::node::{Raft, Role};
use super::progress::Progress;
use crate::time::Instant;
use crate::wire::entry::Member;
use crate::wire::peer::{Message, TimeoutNow};

/// A hand-over under way. Meanwhile no new entry is taken, so that the target catches up.
#[derive(Clone, Copy, Debug)]
pub(super) struct Transfer {
    to: Member,
    deadline: Instant,
    /// When the target is told to campaign though it has not caught up.
    stage_deadline: Instant,
    stage: TransferStage,
}

/// How far a hand-over is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TransferStage {
    /// The target is behind.
    CatchingUp,
    /// It was told to campaign, and will ask whether that still holds when it reads it.
    Ordered,
    /// It asked, and may win from now on, whatever becomes of this.
    Confirmed,
}

impl Transfer {
    pub(super) fn to(&self) -> Member {
        self.to
    }

    /// When a leader must look at it again.
    pub(super) fn next_deadline(&self) -> Instant {
        match self.stage {
            TransferStage::CatchingUp => self.deadline.min(self.stage_deadline),
            TransferStage::Ordered | TransferStage::Confirmed => self.deadline,
        }
    }
}

impl Leader {
    /// Ends a hand-over that takes too long, or goes on with it.
    pub(super) fn tick_transfer(&mut self, core: &mut Core, now: Instant) {
        if self.transfer.is_some_and(|transfer| now >= transfer.deadline) {
            self.transfer = None;
        }
        self.continue_transfer(core, now);
    }

    /// Of the linked followers that may lead, the best to hand over to: one that keeps up and is not to leave itself or,
    /// of several or none, the one whose log matches furthest, and that was heard last of these.
    fn successor(&self, core: &Core, may_lead: impl Fn(Member) -> bool) -> Option<Member> {
        let may_win = |id: Member, progress: &Progress| progress.is_voter && core.links.contains(&id);
        let linked = self.progress.iter().filter(|(id, progress)| may_win(**id, progress) && may_lead(**id));
        let best = linked.max_by_key(|(id, progress)| {
            let stays = progress.is_ready() && !core.is_to_leave(**id);
            (stays, progress.match_index(), progress.acked_round, Reverse(**id))
        });
        best.map(|(id, _)| *id)
    }

    /// Stops taking entries, lets the target catch up, tells it to campaign; after an election timeout,
    /// goes on as before.
    fn transfer_leadership(
        &mut self,
        core: &mut Core,
        now: Instant,
        to: Member,
    ) -> Result<(), TransferError> {
        match self.transfer {
            Some(transfer) if transfer.to == to => return Ok(()),
            Some(transfer) => return Err(TransferError::InProgress(transfer.to)),
            None if to == core.config.member || !core.voters().contains(to) => {
                return Err(TransferError::NotAVoter);
            }
            None if !core.links.contains(&to) => return Err(TransferError::NoLink),
            None => {}
        }
        let deadline = now + core.config.election_max;
        self.transfer =
            Some(Transfer { to, deadline, stage_deadline: Instant::MAX, stage: TransferStage::CatchingUp });
        self.continue_transfer(core, now);
        Ok(())
    }

    /// Hands over because this node is about to leave. The target is given one heartbeat to catch up.
    /// After that it is told to campaign all the same: what it was sent before lies ahead of that word on
    /// its link. One that has not asked whether the order holds another heartbeat later may be stopped,
    /// and another one's turn comes. Gives the target; `None` if no other voter is linked.
    fn resign(&mut self, core: &mut Core, now: Instant) -> Option<Member> {
        let (timeout, deadline) = (now + core.config.heartbeat, now + core.config.heartbeat * 2);
        match &mut self.transfer {
            Some(Transfer { stage: TransferStage::Confirmed, .. }) => {}
            Some(transfer) => {
                transfer.stage_deadline = transfer.stage_deadline.min(timeout);
                transfer.deadline = transfer.deadline.min(deadline);
            }
            None => {
                let to = self.successor(core, |_| true)?;
                self.transfer = Some(Transfer {
                    to,
                    deadline,
                    stage_deadline: timeout,
                    stage: TransferStage::CatchingUp,
                });
            }
        }
        self.continue_transfer(core, now);
        self.transfer.map(|transfer| transfer.to)
    }

    pub(super) fn continue_transfer(&mut self, core: &mut Core, now: Instant) {
        let Some(transfer) = &mut self.transfer else { return };
        let caught_up = self.progress[&transfer.to].match_index() == core.log.last_index();
        if transfer.stage == TransferStage::CatchingUp && (caught_up || now >= transfer.stage_deadline) {
            transfer.stage = TransferStage::Ordered;
            core.outbox.send(transfer.to, Message::TimeoutNow(TimeoutNow { term: core.term() }));
        }
    }

    /// Whether `peer` was told to campaign.
    pub(super) fn has_ordered(&self, peer: Member) -> bool {
        self.transfer
            .is_some_and(|transfer| transfer.to == peer && transfer.stage != TransferStage::CatchingUp)
    }

    /// The target of the hand-over read the order, and asks whether it still holds: it does, if the
    /// target can win. It then has an election timeout to do so. One that lacks entries is told
    /// again when it has caught up.
    pub(super) fn on_order_questioned(&mut self, core: &Core, now: Instant, would_win: bool) -> bool {
        let Some(transfer) = &mut self.transfer else { return false };
        match (would_win, transfer.stage) {
            (true, TransferStage::Ordered) => {
                transfer.stage = TransferStage::Confirmed;
                transfer.deadline = now + core.config.election_max;
                self.progress.get_mut(&transfer.to).expect("a target is a follower").may_win = true;
            }
            (false, TransferStage::Ordered) => {
                transfer.stage = TransferStage::CatchingUp;
                transfer.stage_deadline = Instant::MAX;
            }
            _ => {}
        }
        would_win
    }
}

impl Raft {
    /// Hands leadership over to `to`. It is done when `to` leads; it failed when
    /// [`transferring_to`](Raft::transferring_to) is `None` and this node still leads, unless the order
    /// was [confirmed](Raft::has_confirmed_order).
    ///
    /// # Errors
    /// If it cannot begin: nothing changed.
    pub fn transfer_leadership(&mut self, now: Instant, to: Member) -> Result<(), TransferError> {
        match &mut self.role {
            Role::Leader(leader) => leader.transfer_leadership(&mut self.core, now, to),
            _ => Err(TransferError::NotLeader),
        }
    }

    /// Hands leadership over because this node is about to leave, to the follower that is best
    /// prepared. Gives that follower; `None` if this node does not lead, or no other voter is linked.
    pub fn resign(&mut self, now: Instant) -> Option<Member> {
        match &mut self.role {
            Role::Leader(leader) => leader.resign(&mut self.core, now),
            _ => None,
        }
    }

    /// Of the followers that may lead, the one that is best prepared to: linked, furthest, heard last.
    /// `None` if this node does not lead, or there is none.
    pub fn successor(&self, may_lead: impl Fn(Member) -> bool) -> Option<Member> {
        self.leading()?.successor(&self.core, may_lead)
    }

    /// To whom leadership is being handed over.
    #[must_use]
    pub fn transferring_to(&self) -> Option<Member> {
        self.leading()?.transfer.map(|transfer| transfer.to)
    }

    /// Whether this node told `peer`, in the term that it leads, that its order to campaign holds: a
    /// hand-over to it may succeed even after it was given up here.
    #[must_use]
    pub fn has_confirmed_order(&self, peer: Member) -> bool {
        let progress = self.leading().and_then(|leader| leader.progress.get(&peer));
        progress.is_some_and(|progress| progress.may_win)
    }
}
