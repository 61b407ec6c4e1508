//! What the other nodes show about this one, as evidence for its verdict.

use kvstore_core::time::{Duration, Instant};
use kvstore_protocol::hello::RejectReason;
use kvstore_wire::entry::Member;

use super::Peers;
use crate::server::peers::bootstrap::{Veto, WaitReason};
use crate::server::peers::trust::CloneCheck;
use crate::verdict::{Facts, PeerEvidence, State};

/// How long an unverified rejection counts. A rejected node dials many times as often.
const MEMORY: Duration = Duration::from_secs(1);

impl Peers {
    /// Remembers what an unverified rejection says about this node, if it says anything. These
    /// states withhold nothing, so they need no proof.
    pub(super) fn note_hearsay(&mut self, now: Instant, reason: RejectReason) {
        let state = match reason {
            RejectReason::OldBoot | RejectReason::StaleDirectory | RejectReason::TakenId => {
                Some(State::WrongDirectory)
            }
            RejectReason::Removed if !self.is_member() => Some(State::NotInvited),
            RejectReason::Early if !self.is_member() => None,
            _ => return,
        };
        self.hearsay = Some((now + MEMORY, state));
    }

    /// Returns the states that the other nodes currently show this one to be in.
    pub fn evidence(&mut self, now: Instant) -> PeerEvidence {
        self.witnesses.expire(now);
        let mut evidence = PeerEvidence::default();
        let PeerEvidence { states, facts } = &mut evidence;
        if self.clone_check.is_open(now, &self.book) || self.awaits_later_members() {
            states.push(State::MayBeClone);
        }
        if self.clone_check == CloneCheck::Confirmed {
            states.push(State::OldCopy);
            facts.replacement = self.view.how_to_replace(self.view.local_id());
        }
        if let Some((id, address)) = self.rivals.later_member(now) {
            states.push(State::Superseded);
            facts.witness = format!("{} at {address}", self.view.label(*id));
            facts.replacement = self.view.how_to_replace_at(self.view.local_id(), address);
        }
        if let Some(conflict) = self.rivals.other_cluster(now) {
            states.push(State::Conflict);
            facts.conflict.clone_from(conflict);
        }
        if !self.view.has_leader {
            facts.missing = self.missing_addresses();
            states.extend(self.why_without_leader(now, !facts.missing.is_empty()));
            // Such a program compares the logs while no node runs, and has another remedy.
            if !self.program_resolves_rollbacks {
                states.extend(self.stranding(facts));
            }
        }
        evidence
    }

    /// Returns [`State::Stranded`] if that holds, and then fills in its `facts`.
    fn stranding(&self, facts: &mut Facts) -> Option<State> {
        let is_old_copy = self.clone_check == CloneCheck::Confirmed;
        let is_linked = |member| self.links.is_linked(member);
        let stranding = self.witnesses.stranding(&self.view, is_old_copy, is_linked)?;
        let label = |member: Member| format!("node {}", self.view.label(member.id));
        let list = |members: Vec<_>| Vec::from_iter(members.into_iter().map(label)).join(" and ");
        facts.copies = list(stranding.copies);
        facts.unheard = list(stranding.missing);
        facts.newest = stranding.newest.map(label);
        Some(State::Stranded)
    }

    /// Returns the state that explains why this node has no leader, unless that passes by itself.
    fn why_without_leader(&self, now: Instant, lacks_members: bool) -> Option<State> {
        if let Some((_, state)) = self.hearsay.filter(|(until, _)| now < *until) {
            return state;
        }
        match self.waiting() {
            Some(WaitReason::Veto(Veto::Dialled(..))) => Some(State::WrongDirectory),
            Some(WaitReason::InCluster(..)) => None,
            _ if lacks_members => Some(State::MissingMembers),
            Some(WaitReason::Veto(Veto::Join)) => Some(State::NotInvited),
            _ => None,
        }
    }

    /// Returns whether this only voter still waits after its start for a dial from members that have
    /// joined since its directory was copied. Without the cluster's secret, they could prove nothing.
    fn awaits_later_members(&self) -> bool {
        self.awaits_dials() && self.view.is_only_voter() && self.view.membership.secret().is_some()
    }

    /// Returns the addresses of the voters without a link or, before this node has a cluster, of the
    /// listed peers that have not responded.
    fn missing_addresses(&self) -> Vec<String> {
        let Some(latest) = self.view.membership.configurations.last() else {
            let listed = self.book.iter().filter(|dialler| dialler.is_listed);
            let missing = listed.filter(|dialler| dialler.report.is_none());
            return missing.map(|dialler| dialler.address().to_owned()).collect();
        };
        let others = latest.voters().filter(|voter| *voter != self.view.local_member());
        let missing = others.filter(|voter| self.link(*voter).is_none());
        missing.filter_map(|voter| Some(latest.record(voter.id)?.address.clone())).collect()
    }
}
