//! Remembers what members say about their logs when they reject this node.
//!
//! A rollback leaves members without a link, so their rejections are all that they learn about each
//! other. A *witness* is a current member that has proven its key in a rejection that carried its
//! history. Its own directory may be an old copy.

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::{LogIndex, Term};
use kvstore_protocol::hello::{ConnectionResult, PeerHello, Reject, RejectReason};
use kvstore_protocol::peer::LineageReport;
use kvstore_wire::entry::Member;
use kvstore_wire::lineage::Lineage;
use litemap::LiteMap;

use crate::server::peers::identity::ClusterView;

/// How long a witness counts after its last rejection. A rejected node dials many times as often.
const MEMORY: Duration = Duration::from_secs(1);

/// What a member has said in its latest rejection.
#[derive(Debug)]
pub(crate) struct Witness {
    pub(crate) hello: PeerHello,
    pub(crate) history: LineageReport,
    /// Whether it has said that its directory is an old copy.
    pub(crate) admits_old_copy: bool,
    /// Whether its log and the local one belong to different histories.
    pub(crate) has_diverged: bool,
}

/// The current witnesses, each with the time at which it expires.
#[derive(Debug, Default)]
pub(crate) struct Witnesses(LiteMap<Member, (Instant, Witness)>);

/// A cluster that cannot elect a leader, because some of its voters run on old copies.
pub(crate) struct Stranding {
    /// The members that are known to run on old copies.
    pub(crate) copies: Vec<Member>,
    /// The members that this node does not hear.
    pub(crate) missing: Vec<Member>,
    /// The member with the newest log, if this node knows the logs of all members.
    pub(crate) newest: Option<Member>,
}

impl Witnesses {
    pub(crate) fn insert(&mut self, now: Instant, witness: Witness) {
        self.0.insert(witness.hello.member(), (now + MEMORY, witness));
    }

    /// Forgets the witnesses that have stopped rejecting this node.
    pub(crate) fn expire(&mut self, now: Instant) {
        self.0.retain(|_, (until, _)| now < *until);
    }

    fn get(&self, member: Member) -> Option<&Witness> {
        self.0.get(&member).map(|(_, witness)| witness)
    }

    /// Returns the witness that has sent `hello`. A restart may have changed its directory, so only
    /// the same process counts.
    pub(crate) fn of(&self, hello: &PeerHello) -> Option<&Witness> {
        self.get(hello.member()).filter(|witness| witness.hello.boot == hello.boot)
    }

    /// Rejects a witness whose log has diverged. The rejection lets it compare the logs too.
    pub(crate) fn check_history(&self, view: &ClusterView, hello: &PeerHello) -> ConnectionResult {
        if !self.of(hello).is_some_and(|witness| witness.has_diverged) {
            return Ok(());
        }
        let message = format!(
            "the logs of nodes {} and {} have diverged after a rollback, so keep both directories",
            view.local_label(),
            view.label(hello.node)
        );
        Err(Reject::new(RejectReason::Diverged, message))
    }

    /// Rejects a witness that accepts no links, so that it learns about the local log. The reason is
    /// not an accusation, which would keep the witness from ever accepting links again.
    pub(crate) fn check_no_admission(
        &self,
        view: &ClusterView,
        hello: &PeerHello,
    ) -> ConnectionResult {
        if !self.of(hello).is_some_and(|witness| witness.admits_old_copy) {
            return Ok(());
        }
        let node = view.label(hello.node);
        let message = format!("node {node} has reported that its data directory is an old copy");
        Err(Reject::new(RejectReason::Early, message))
    }

    /// Returns how old copies keep the cluster from electing a leader, if they do. This node must
    /// have no leader.
    pub(crate) fn stranding(
        &self,
        view: &ClusterView,
        is_old_copy: bool,
        is_linked: impl Fn(Member) -> bool,
    ) -> Option<Stranding> {
        // A witness with a later list of members may know of a majority that this node cannot see.
        let may_serve = |(_, Witness { hello, history, has_diverged, .. }): &(_, Witness)| {
            let configured_at = hello.committed_voters.as_ref().map(|voters| voters.index);
            history.has_leader
                || *has_diverged
                || configured_at > Some(view.membership.configured_at())
        };
        if self.0.is_empty() || self.0.values().any(may_serve) {
            return None;
        }
        let (latest, local) = (view.membership.configurations.last()?, view.local_member());
        let is_copy = |member: &Member| match self.get(*member) {
            Some(it) => it.admits_old_copy || view.check_no_rollback(&it.hello).is_err(),
            None => *member == local && is_old_copy,
        };
        let is_heard = |it: &Member| *it == local || self.get(*it).is_some() || is_linked(*it);
        let intact = latest.voters().filter(|voter| is_heard(voter) && !is_copy(voter)).count();
        let copies = Vec::from_iter(latest.members().filter(is_copy));
        if copies.is_empty() || intact > latest.voters().count() / 2 {
            return None;
        }
        let last_entry = |member: Member| match self.get(member) {
            Some(it) => Some(last_entry(&it.history.lineage, it.hello.last_index)),
            None => (member == local).then(|| last_entry(&view.lineage, view.identity.last_index)),
        };
        let logs: Option<Vec<_>> = latest.members().map(|it| Some((last_entry(it)?, it))).collect();
        Some(Stranding {
            copies,
            missing: latest.members().filter(|member| !is_heard(member)).collect(),
            newest: logs.into_iter().flatten().max().map(|(_, member)| member),
        })
    }
}

/// Returns the pair by which Raft compares logs.
fn last_entry(lineage: &Lineage, last_index: LogIndex) -> (Term, LogIndex) {
    (lineage.last().map_or(Term::ZERO, |start| start.term), last_index)
}
