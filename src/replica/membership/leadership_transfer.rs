//! Handing leadership over, because a client asks for it or because this node is told to leave
//! (thesis 3.10).

use super::Membership;
use crate::raft::{Raft, TransferError};
use crate::replica::transport::{ClientConnection, Responder, Waiter, busy};
use crate::time::Instant;
use crate::types::{NodeId, Term};
use crate::wire::client::{RequestError, ResponseBody};
use crate::wire::entry::{Member, MemberRecord, MemberRole};

/// Clients that wait for a hand-over; more are refused as busy.
const MAX_ASKED: usize = 1024;

/// Hand-overs that somebody waits for.
#[derive(Debug, Default)]
pub(crate) struct LeadershipTransfers {
    asked: Vec<TransferRequest>,
    /// To whom Raft was handing over when that was last noted: when it began, or in this turn.
    in_flight: Option<Member>,
    /// This node is leaving, at this moment at the latest.
    exit_at: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct TransferRequest {
    waiter: Waiter,
    to: Member,
    /// The term that this node led then.
    term: Term,
}

impl LeadershipTransfers {
    /// Notes what Raft does now; whether a hand-over ended since the last time.
    pub(crate) fn note_transfer(&mut self, now_to: Option<Member>) -> bool {
        let ended = self.in_flight.is_some() && now_to.is_none();
        self.in_flight = now_to;
        ended
    }

    /// A connection is closed: nobody is told what becomes of the hand-overs it asked for.
    pub(crate) fn on_client_gone(&mut self, client: ClientConnection) {
        self.asked.retain(|asked| asked.waiter.client != client);
    }

    /// SIGTERM: hands leadership over if this node leads, so that nobody waits for an election.
    pub(crate) fn begin_shutdown(&mut self, now: Instant, raft: &mut Raft, membership: &Membership) {
        self.exit_at = Some(now + raft.config().election_max);
        self.resign(now, raft, membership);
    }

    /// If a hand-over failed and this node is leaving, or found nobody linked, there may be a follower
    /// to try now.
    pub(crate) fn resign_again(&mut self, now: Instant, raft: &mut Raft, membership: &Membership) {
        if self.exit_at.is_some() && raft.transferring_to().is_none() {
            self.resign(now, raft, membership);
        }
    }

    fn resign(&mut self, now: Instant, raft: &mut Raft, membership: &Membership) {
        if let Some(to) = raft.resign(now) {
            self.in_flight = Some(to);
            log::info!("handing over to id={to} port={}", membership.port(to, raft));
        }
    }

    /// Returns whether the process may exit. `is_idle` means that no client is waiting for a response.
    pub(crate) fn may_exit(&self, now: Instant, is_idle: bool, raft: &Raft) -> bool {
        let Some(exit_at) = self.exit_at else { return false };
        let may_leave = if raft.is_leader() {
            // There is nobody to hand over to, and never will be.
            raft.log().voters().len() == 1
        } else {
            is_idle
        };
        may_leave || now >= exit_at
    }

    /// When a leaving process must look at `may_exit` again, at the latest.
    pub(crate) fn exit_at(&self) -> Option<Instant> {
        self.exit_at
    }

    /// Starts the transfer to another node that a client has asked for.
    pub(crate) fn request(
        &mut self,
        now: Instant,
        waiter: Waiter,
        to: NodeId,
        raft: &mut Raft,
        membership: &Membership,
    ) -> Result<(), RequestError> {
        let record = raft.configuration().and_then(|members| members.record(to));
        let hint = match record {
            Some(record) if record.role == MemberRole::Reader => {
                format!("member promote {to} gives it a vote")
            }
            _ => "see `kv_client status`".to_owned(),
        };
        let to = record.and_then(MemberRecord::member).unwrap_or_default();
        if !waiter.account.may_join(self.asked.iter().map(|asked| asked.waiter.account), MAX_ASKED) {
            return Err(busy("too many requests wait for a hand-over"));
        }
        raft.transfer_leadership(now, to).map_err(|error| match error {
            TransferError::NotLeader => membership.not_leader(raft),
            _ => RequestError::TransferFailed(format!("{error}; {hint}")),
        })?;
        self.in_flight = Some(to);
        self.asked.push(TransferRequest { waiter, to, term: raft.term() });
        Ok(())
    }

    /// Answers those whose hand-over is decided: the target leads, another does, or this node goes
    /// on leading. It failed for certain only if this node leads as before and the target was not
    /// told that its order holds; else it may yet come to lead, or did and was followed by another.
    pub(crate) fn respond_to_transfers(&mut self, raft: &Raft, responder: &mut Responder<'_>) {
        let leader = raft.leader();
        let in_flight = raft.transferring_to();
        let is_open = |asked: &TransferRequest| leader.is_none() || in_flight == Some(asked.to);
        for TransferRequest { waiter, to, term } in self.asked.extract_if(.., |asked| !is_open(asked)) {
            if leader == Some(to) {
                responder.respond(waiter, ResponseBody::Transferred);
            } else if !raft.is_leader() || term != raft.term() || raft.has_confirmed_order(to) {
                responder.reject(waiter, RequestError::LeadershipLost);
            } else {
                let message = format!("node {to} did not take over in time; see `kv_client status`");
                responder.reject(waiter, RequestError::TransferFailed(message));
            }
        }
    }
}
