//! Detects that this node's state is wrong, because of bad memory or a bug in applying entries.
//!
//! Two checks complement each other. The [comparison] with other members finds entries that were
//! applied differently, and the [scan] finds data that has changed without a write.
//! `coordinator/quarantine.rs` acts on their results. A log that belongs to another history must not
//! be repaired in that way, so [divergence] keeps it apart.
//!
//! A node that starts may have wrong files, so it reveals no data until it has been compared once. A
//! node is *disputed* while it differs from another member and no majority has decided between them.
//! It then serves only stale reads and plain writes.
//!
//! Neither check covers the log entries in memory, and a checksum for each would slow down every
//! write. Applied entries therefore leave memory after about half a second. A follower that needs
//! them later gets the checksummed ones on disk.

mod comparison;
mod divergence;
mod scan;

use comparison::Comparison;
pub(super) use divergence::Divergence;
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::LogIndex;
use kvstore_protocol::client::{MemberNames, Warning, WarningKind};
use kvstore_protocol::peer::{DigestReport, PeerMessage};
use kvstore_raft::Raft;
use kvstore_storage::Storage;
use kvstore_store::StateMachine;
use kvstore_wire::entry::{Configuration, Entry, Member};
use scan::Scan;

use super::snapshots::Snapshots;
use super::transport::Transport;

/// The time between reports. A verdict needs a checkpoint, a report and its echoes, and so less
/// than a second.
const REPORT_PERIOD: Duration = Duration::from_millis(250);

/// The checks of the local state, and their schedule.
pub(super) struct Integrity {
    pub(super) comparison: Comparison,
    scan: Scan,
    next_report: Instant,
    /// When applied entries are next dropped from memory, and up to which index. That index was
    /// applied one report period earlier.
    eviction: (Instant, LogIndex),
    /// The index at which a snapshot or a download was waiting, in the last turn, for a majority to
    /// confirm this node's digest.
    awaited: Option<LogIndex>,
    /// Whether another member waits for a report.
    is_report_requested: bool,
    /// Whether the state comes from this node's files, and no other member has confirmed it yet.
    is_unchecked: bool,
    /// Whether clients were waiting for a verdict in the last turn.
    needs_verdict: bool,
}

impl Integrity {
    /// Creates the checks of a state. `is_unchecked` says whether it comes from this node's files.
    pub(super) fn new(now: Instant, is_unchecked: bool) -> Self {
        Self {
            comparison: Comparison::default(),
            scan: Scan::PausedSince(now),
            next_report: now,
            eviction: (now, LogIndex::ZERO),
            awaited: None,
            is_report_requested: false,
            is_unchecked,
            needs_verdict: false,
        }
    }

    /// Forgets the digests and the scan of a state that this node is about to replace.
    pub(super) fn forget_state(&mut self, now: Instant, storage: &mut Storage) {
        if let Scan::Running(job) = std::mem::replace(self, Self::new(now, false)).scan {
            storage.drop_in_background(job);
        }
    }

    /// Handles a digest report from the member `from`. `state` is `None` while this node has no
    /// state to compare.
    pub(super) fn on_report(
        &mut self,
        from: Member,
        report: &DigestReport,
        state: Option<&StateMachine>,
        raft: &mut Raft,
    ) {
        if !other_members(raft).contains(&from) {
            return;
        }
        raft.set_quarantined(from, report.quarantined_at);
        self.is_report_requested |= report.is_urgent;
        if let Some(state) = state {
            if report.latest.iter().any(|(index, _)| *index == raft.log().applied()) {
                self.comparison.sample(state, raft);
            }
            self.comparison.on_report(from, report, raft);
        }
    }

    /// Remembers or compares the digest of `state`, which has just applied `entry`, if that is due.
    pub(super) fn on_applied(&mut self, entry: &Entry, state: &StateMachine, raft: &Raft) {
        self.comparison.on_applied(entry, state, raft);
        if self.is_unchecked {
            self.comparison.compare_with_latest(state, raft);
        }
    }

    /// Returns whether this node has yet to learn if the state from its files is right or disputed.
    pub(super) fn awaits_comparison(&self) -> bool {
        self.is_unchecked && !self.is_disputed()
    }

    /// Returns whether this node differs from another member, and either of them may be wrong. If
    /// this node has been confirmed, and the other has differed ever since its start, the other's
    /// files are to blame.
    pub(super) fn is_disputed(&self) -> bool {
        let has_agreed = |peer| self.comparison.agrees_from(peer, LogIndex::ZERO);
        self.comparison.disputes().any(|peer| self.is_unchecked || has_agreed(peer))
    }

    /// Logs the new differences, and ends the wait after a start if the state is confirmed at
    /// `caught_up_at` or later. That is the read index that this node has applied, if it has one.
    ///
    /// A follower needs only its leader, because it may have no link to other members. A quarantined
    /// member has no state to compare, and counts as agreeing, since the wait would never end.
    pub(super) fn review(
        &mut self,
        now: Instant,
        caught_up_at: Option<LogIndex>,
        raft: &Raft,
        names: &MemberNames,
    ) {
        for (member, index) in self.comparison.new_differences.drain(..) {
            let other = names.label(member.id);
            log::error!("this node's data differs from that of node {other} at log index {index}");
        }
        if self.awaits_comparison()
            && let Some(index) = caught_up_at
        {
            let agrees = |member: &Member| {
                self.comparison.agrees_from(*member, index)
                    || raft.status().quarantined().contains_key(member)
            };
            let voters = raft.log().voters();
            let agreeing = voters.iter().filter(|voter| *voter == raft.member() || agrees(voter));
            self.is_unchecked =
                agreeing.count() < voters.majority() && !raft.leader().as_ref().is_some_and(agrees);
        }
        let needs_verdict = self.is_unchecked && caught_up_at.is_some() || self.is_disputed();
        if needs_verdict && !self.needs_verdict {
            self.next_report = now;
        }
        self.needs_verdict = needs_verdict;
    }

    /// Advances the digest comparison and the memory scan of `state`. Also passes the highest
    /// confirmed index to `snapshots`, which holds back snapshots and downloads until their index
    /// is confirmed.
    ///
    /// # Errors
    /// Returns the reason if the state is wrong.
    pub(super) fn check(
        &mut self,
        now: Instant,
        state: &StateMachine,
        raft: &Raft,
        snapshots: &mut Snapshots,
        storage: &mut Storage,
    ) -> Result<(), String> {
        let awaited = snapshots.newest_unreleased();
        if awaited > std::mem::replace(&mut self.awaited, awaited) {
            self.next_report = now;
        }
        if now >= self.next_report || self.is_report_requested {
            self.comparison.sample(state, raft);
            // Encoding a snapshot checks the memory too, and a second clone would keep more old
            // data alive.
            if !snapshots.is_encoding() {
                self.scan.begin_if_due(now, state, &snapshots.verification, storage);
            }
        }
        self.scan.advance(now, storage);
        snapshots.verification.confirmed = self.comparison.confirmed;
        if snapshots.verification.has_found_corruption() {
            return Err("the data in its memory does not match its digest".to_owned());
        }
        self.comparison.fault.take().map_or(Ok(()), Err)
    }

    /// Frees the entries that were applied at least one report period ago. This needs no timer of
    /// its own, because the timer for reports wakes the event loop.
    pub(super) fn evict_old_entries(&mut self, now: Instant, raft: &mut Raft) {
        let (due, upto) = self.eviction;
        if now >= due {
            raft.log_mut().evict_applied(upto);
            self.eviction = (now + REPORT_PERIOD, raft.log().applied());
        }
    }

    /// Sends a report to all other members if one is due.
    pub(super) fn report(&mut self, now: Instant, raft: &Raft, transport: &mut dyn Transport) {
        let is_due = now >= self.next_report;
        if !std::mem::take(&mut self.is_report_requested) && !is_due {
            return;
        }
        let members = other_members(raft);
        self.comparison.retain_peers(&members);
        // An urgent report asks for an immediate reply. A reply is never urgent itself, or two
        // members could keep each other busy.
        let is_awaited = self.awaited > Some(self.comparison.confirmed) && !self.has_alarm(raft);
        let is_urgent = is_due && (is_awaited || self.needs_verdict);
        if is_due {
            let period =
                if is_urgent { raft.config().heartbeat.min(REPORT_PERIOD) } else { REPORT_PERIOD };
            self.next_report = now + period;
        }
        // A node has nothing to report until it knows that some entry is committed.
        if raft.log().committed() > LogIndex::ZERO {
            let quarantined_at = raft.status().quarantined().get(&raft.member()).copied();
            let digests = self.comparison.report(raft.log().applied());
            let message =
                PeerMessage::DigestReport(DigestReport { is_urgent, quarantined_at, ..digests });
            for to in members {
                transport.send(to, &message);
            }
            transport.flush();
        }
    }

    /// Returns when the next report is due.
    pub(super) fn deadline(&self) -> Instant {
        self.next_report
    }

    /// Returns whether any member is known to be quarantined or to differ from this node.
    pub(super) fn has_alarm(&self, raft: &Raft) -> bool {
        !raft.status().quarantined().is_empty() || self.comparison.differences().next().is_some()
    }

    /// Returns a warning for each member that is quarantined or differs from this node.
    pub(super) fn warnings(
        &self,
        raft: &Raft,
        names: &MemberNames,
    ) -> impl Iterator<Item = Warning> {
        let local = raft.member();
        let warning = |member: Member, message| Warning {
            kind: WarningKind::Corrupt,
            member: member.id,
            message,
        };
        let quarantined = raft.status().quarantined().keys().map(move |&member| {
            let message = format!(
                "node {} has corrupt data, and serves no clients until it is repaired or \
                 restarted. A repair needs a majority of other nodes, so start any that is down",
                names.label(member.id)
            );
            warning(member, message)
        });
        let differences = self.comparison.differences().map(move |(peer, index)| {
            if self.comparison.confirmed >= index {
                warning(
                    peer,
                    format!(
                        "the data of node {} differs from that of the majority",
                        names.label(peer.id)
                    ),
                )
            } else {
                let message = format!(
                    "the data of node {} differs from that of node {}, and no majority \
                     confirms it: start any member that is down",
                    names.label(local.id),
                    names.label(peer.id)
                );
                warning(local, message)
            }
        });
        quarantined.chain(differences)
    }
}

fn other_members(raft: &Raft) -> Vec<Member> {
    let members = raft.log().configuration().into_iter().flat_map(Configuration::members);
    members.filter(|member| *member != raft.member()).collect()
}
