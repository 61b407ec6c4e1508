//! Gathers the evidence for the node's [`Verdict`], and makes Raft and the log follow it.

use kvstore_core::time::Instant;
use kvstore_core::types::LogIndex;
use kvstore_protocol::client::Warning;
use kvstore_store::StateMachine;

use super::Replica;
use crate::replica::membership::{is_joining, is_joining_in};
use crate::replica::transport::Transport;
use crate::verdict::{Facts, PeerEvidence, Permission, State, Verdict};

impl Replica {
    /// Starts to check in the background that the data directory is still at its path. Call it
    /// about once per second.
    pub fn check_directory(&mut self) {
        self.storage.check_directory();
    }

    /// Returns whether the data directory has been deleted, moved or replaced.
    pub(super) fn has_lost_directory(&self) -> bool {
        self.storage.lost_directory().is_some()
    }

    /// Takes what the other nodes currently show about this one. Call it in each turn, before
    /// [`Replica::tick`].
    pub fn set_peer_evidence(&mut self, now: Instant, evidence: PeerEvidence) {
        self.peer_evidence = evidence;
        let may_campaign = self.verdict(now).may(Permission::Campaign);
        self.raft.allow_campaigns(now, may_campaign);
    }

    /// Returns the verdict on this node.
    pub fn verdict(&self, now: Instant) -> Verdict<impl Fn(State) -> bool> {
        Verdict(move |state| self.detects(now, state))
    }

    /// Returns the verdict for a decision about permissions, which never depend on the time.
    pub(super) fn permissions(&self) -> Verdict<impl Fn(State) -> bool> {
        self.verdict(Instant::ZERO)
    }

    /// Records that this node does not fit its cluster, for the reason `why`.
    pub fn on_unfit(&mut self, why: String) {
        self.misfit = Some(why);
    }

    /// Returns whether the detector of `state` finds the node in it.
    fn detects(&self, now: Instant, state: State) -> bool {
        let status = self.raft.status();
        let is_reported = || self.peer_evidence.states.contains(&state);
        match state {
            State::Removed => self.removed_at().is_some(),
            State::Unfit => self.misfit.is_some(),
            State::AuthenticationOff => self.authorizer().is_root_password_futile(),
            State::DirectoryLost => self.has_lost_directory(),
            State::Hung => status.write_latency().is_hung(now),
            State::DamagedMemory => {
                status.is_quarantined()
                    && self.snapshots.verification.has_found_corruption()
                    && self.leader().is_none_or(|it| status.quarantined().contains_key(&it))
            }
            State::Leaving => self.exit_at().is_some(),
            State::Displaced => self.divergence.displaced_by().is_some(),
            State::Conflict => self.divergence.diverged().next().is_some() || is_reported(),
            State::Quarantined => status.is_quarantined(),
            State::Disputed => self.integrity.is_disputed(),
            State::NoCluster => self.join_record().is_none(),
            State::NoLog => self.configuration().is_none(),
            State::NoLeader => self.leader().is_none(),
            State::Unchecked => self.integrity.awaits_comparison(),
            State::CatchingUp => !self.has_caught_up(),
            State::Loading => !self.snapshots.has_state(),
            State::Learning => is_joining(&self.raft),
            State::Joining => {
                self.raft.log().configurations().any(|it| is_joining_in(it, self.raft.member()))
            }
            State::OutOfSpace => self.space.is_short(&self.raft, &self.state),
            State::Stranded
            | State::Superseded
            | State::OldCopy
            | State::WrongDirectory
            | State::NotInvited
            | State::MissingMembers
            | State::MayBeClone => is_reported(),
            // This is the state if no other holds.
            State::Serving => false,
        }
    }

    fn removed_at(&self) -> Option<LogIndex> {
        self.join_record()?.removed
    }

    /// Returns the facts for the text of a state.
    pub fn facts(&self) -> Facts {
        let (local, names) = (self.raft.member(), &self.membership.members.names);
        let mut facts = self.peer_evidence.facts.clone();
        facts.node = names.label(local.id);
        facts.directory = self.storage.lost_directory().unwrap_or_default();
        facts.misfit = self.misfit.clone().unwrap_or_default();
        facts.removed_at = self.removed_at().map_or(0, |index| index.0);
        if let Some(member) = self.divergence.displaced_by() {
            facts.witness = names.label(member.id);
        }
        if let Some(warning) = self.divergence.warnings(local, names).next() {
            facts.conflict = warning.message;
        }
        facts
    }

    /// Logs a new warning, and withdraws from Raft while the node may not vote. It then behaves as
    /// if it were cut off from the other members.
    pub(super) fn follow_verdict(&mut self, now: Instant, transport: &mut dyn Transport) {
        let may_vote = self.verdict(now).may(Permission::Vote);
        let warning = self.verdict(now).warning().map(|(state, kind)| Warning {
            kind,
            member: self.raft.member().id,
            message: state.text(&self.facts()),
        });
        if warning != self.observations.warning {
            warning.iter().for_each(|warning| log::error!("{}", warning.message));
            self.observations.warning = warning;
        }
        match (may_vote, self.raft.status().is_withdrawn()) {
            (false, false) => {
                self.raft.withdraw(now);
                self.dismiss_clients(transport);
                self.check_leader_change(now);
            }
            (true, true) => {
                log::info!("the data directory is usable, so this node serves again");
                self.raft.rejoin(now);
            }
            _ => {}
        }
    }

    /// Returns a clone of the state with all remaining log entries applied, since those can include
    /// writes that the leader has acknowledged. Returns `None` unless the data directory is lost
    /// and all unapplied entries are in memory.
    pub(super) fn state_without_directory(&self) -> Option<StateMachine> {
        let (log, next) = (self.raft.log(), self.state.index().next());
        let is_possible =
            self.has_state() && !self.state.is_busy() && log.first_in_memory() <= next;
        (self.has_lost_directory() && is_possible).then(|| {
            let mut state = self.state.clone();
            for entry in &log.entries_from(next, usize::MAX) {
                state.replay(entry);
            }
            state
        })
    }
}
