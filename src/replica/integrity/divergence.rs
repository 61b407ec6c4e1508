//! Keeps this node apart from members whose logs belong to another history.
//!
//! Two histories arise if a voter is put back from an old copy of its data directory, and forms a
//! majority with members that lack acknowledged writes. A member with those writes may return at any
//! time. It must neither follow the new leader, whose entries or snapshot would erase the only copy
//! of the writes, nor depose that leader, which has acknowledged writes too.
//!
//! Each member therefore sends its [lineage](kvstore_wire::lineage) before anything else on a
//! new link, and again when it commits the first entry of a term. Members that reject a link because
//! of a rollback attach it to the rejection. Members whose lineages have diverged ignore each other's
//! messages, so neither log changes. If one side keeps a leader and the other has none, the nodes
//! without a leader stop. A member that was put back to before cluster version 5 sends no lineage, so
//! each received snapshot is checked too.
//!
//! A rejection carries only the last 256 terms.

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::Term;
use kvstore_protocol::client::{MemberNames, Warning, WarningKind};
use kvstore_protocol::peer::{LineageReport, PeerMessage};
use kvstore_raft::Raft;
use kvstore_wire::entry::Member;
use kvstore_wire::lineage::LINEAGE_VERSION;
use litemap::LiteMap;

use crate::replica::transport::Transport;

/// The time between the reports to a member that has diverged.
const REPEAT_PERIOD: Duration = Duration::from_millis(250);
/// A node stops once a diverged member has had a leader for this many of the longest election
/// timeouts, while the node had none. A paused leader of the other history steps down sooner.
const ELECTIONS_BEFORE_STOP: u32 = 3;

/// How long the history in a rejection counts. A rejected node dials many times as often.
const MEMORY: Duration = Duration::from_secs(1);

/// What this node knows about the log of another member.
#[derive(Default)]
struct Peer {
    /// When this is forgotten, or `None` if there is a link to the member.
    expires: Option<Instant>,
    is_report_due: bool,
    latest: LineageReport,
    has_diverged: bool,
    /// Since when each report of a diverged member has named a leader while this node had none.
    leads_since: Option<Instant>,
}

/// The comparison of the local log's lineage with those of the other members.
#[derive(Default)]
pub(crate) struct Divergence {
    peers: LiteMap<Member, Peer>,
    /// The term of the last committed entry at the time of the latest report to all members.
    reported_term: Option<Term>,
    next_repeat: Instant,
    has_split: bool,
    displaced_by: Option<Member>,
}

impl Divergence {
    /// Makes the next turn begin with a report to `peer`.
    pub(crate) fn on_link_up(&mut self, peer: Member) {
        self.peers.retain(|member, known| *member != peer || known.expires.is_none());
        self.peers.entry(peer).or_default().is_report_due = true;
    }

    /// Accepts the reports of `peer` for a while, although it rejects a link.
    pub(crate) fn on_rejection(&mut self, now: Instant, peer: Member) {
        let unlinked = || Peer { expires: Some(now), ..Peer::default() };
        if let Some(expires) = &mut self.peers.entry(peer).or_insert_with(unlinked).expires {
            *expires = now + MEMORY;
        }
    }

    /// Forgets the log of `peer`, which may return on another copy of its directory.
    pub(crate) fn on_link_down(&mut self, peer: Member) {
        self.peers.remove(&peer);
    }

    /// Compares the lineage of the member `from` with the local one.
    pub(crate) fn on_report(
        &mut self,
        now: Instant,
        from: Member,
        report: LineageReport,
        raft: &Raft,
        names: &MemberNames,
    ) {
        let Some(peer) = self.peers.get_mut(&from) else { return };
        peer.latest = report;
        peer.compare(from, raft, names);
        let is_left_out = peer.has_diverged && peer.latest.has_leader && raft.leader().is_none();
        peer.leads_since = is_left_out.then(|| peer.leads_since.unwrap_or(now));
        let timeout = raft.status().election_max() * ELECTIONS_BEFORE_STOP;
        if peer.leads_since.is_some_and(|since| now.since(since) >= timeout) {
            self.displaced_by = Some(from);
        }
    }

    /// Sends the reports that are due. Call it before this turn sends any message of Raft.
    pub(crate) fn report(
        &mut self,
        now: Instant,
        raft: &Raft,
        names: &MemberNames,
        transport: &mut dyn Transport,
    ) {
        self.peers.retain(|_, peer| peer.expires.is_none_or(|expires| now < expires));
        self.has_split =
            raft.leader().is_none() && (self.has_split || self.diverged().next().is_some());
        let log = raft.log();
        if !log.has_version_at(log.last_index(), LINEAGE_VERSION) {
            return;
        }
        let term = log.term_at(log.committed());
        let is_new_term = std::mem::replace(&mut self.reported_term, term) != term;
        let is_repeat_due = now >= self.next_repeat;
        if is_repeat_due {
            self.next_repeat = now + REPEAT_PERIOD;
        }
        for (member, peer) in self.peers.iter_mut().filter(|(_, peer)| peer.expires.is_none()) {
            if is_new_term {
                peer.compare(*member, raft, names);
            }
            let is_first = std::mem::take(&mut peer.is_report_due);
            if is_first || is_new_term || is_repeat_due && peer.has_diverged {
                let report = LineageReport {
                    lineage: log.lineage().clone(),
                    committed: log.committed(),
                    has_leader: raft.leader().is_some(),
                };
                transport.send(*member, &PeerMessage::LineageReport(report));
            }
        }
    }

    /// Returns whether the log of `member` belongs to another history.
    pub(crate) fn has_diverged(&self, member: Member) -> bool {
        self.peers.get(&member).is_some_and(|peer| peer.has_diverged)
    }

    /// Returns the members whose logs belong to another history.
    pub(crate) fn diverged(&self) -> impl Iterator<Item = Member> {
        self.peers.iter().filter(|(_, peer)| peer.has_diverged).map(|(member, _)| *member)
    }

    /// Returns whether a member has diverged since this node last had a leader, even if it is gone.
    pub(crate) fn has_split(&self) -> bool {
        self.has_split
    }

    /// Notes that `leader` has sent a snapshot that would erase committed entries.
    pub(crate) fn on_divergent_snapshot(&mut self, leader: Member) {
        self.displaced_by = Some(leader);
    }

    /// Returns a member whose cluster runs on with another history, if this node must stop for it.
    pub(crate) fn displaced_by(&self) -> Option<Member> {
        self.displaced_by
    }

    /// Returns a warning for each member that has diverged from the member `local`.
    pub(crate) fn warnings(
        &self,
        local: Member,
        names: &MemberNames,
    ) -> impl Iterator<Item = Warning> {
        self.diverged().map(move |member| Warning {
            kind: WarningKind::Conflict,
            member: member.id.max(local.id),
            message: describe(local, member, names),
        })
    }
}

impl Peer {
    /// Compares the latest report of `member` with the local log, and logs a new divergence.
    fn compare(&mut self, member: Member, raft: &Raft, names: &MemberNames) {
        let has_diverged =
            self.latest.has_diverged_from(raft.log().lineage(), raft.log().committed());
        if has_diverged && !self.has_diverged {
            log::error!("{}", describe(raft.member(), member, names));
        }
        self.has_diverged = has_diverged;
    }
}

fn describe(local: Member, other: Member, names: &MemberNames) -> String {
    format!(
        "nodes {} and {} ignore each other, because their logs have diverged after a member was \
         started on an old copy of its directory. See docs/troubleshooting.md#kvstoreclusterconflict",
        names.label(local.id.min(other.id)),
        names.label(local.id.max(other.id))
    )
}
