//! Takes the state machine out of service when its data is found to be wrong, and replaces it with
//! a snapshot from the leader.
//!
//! 1. The node dismisses its clients, stops applying entries, cancels its snapshots and downloads,
//!    and gives up leadership. Its log and its vote do not depend on the state, so it keeps taking
//!    part in Raft.
//! 2. It copies its files for inspection, and reports its applied index to the other members.
//! 3. The leader takes a snapshot beyond that index. Like any snapshot, it counts only once a
//!    majority of the voters has confirmed the leader's digest. Without such a majority, nothing is
//!    replaced.
//! 4. The node receives and loads that snapshot as a lagging follower would, but keeps the later
//!    entries of its log.
//!
//! The repair uses neither the node's old snapshot nor a replay of its log, because either may have
//! caused the wrong state. Its only durable step is the log record for the new snapshot. If the
//! node crashes before that step, it starts from its old files. If they lead to a wrong state, it is
//! quarantined again before it serves a read.

use kvstore_core::time::Instant;
use kvstore_protocol::client::Command;
use kvstore_protocol::peer::SpaceLevel;
use kvstore_raft::Priority;

use super::Replica;
use crate::replica::requests::Place;
use crate::replica::transport::Transport;
use crate::verdict::{Denial, Permission};

impl Replica {
    /// Checks the local state, advances the repair of any member, and reports to the other members.
    pub(super) fn check_integrity(&mut self, now: Instant, transport: &mut dyn Transport) {
        let caught_up_at = self.catch_up.completed_at(&self.raft);
        self.integrity.review(now, caught_up_at, &self.raft, &self.membership.members.names);
        if self.has_state()
            && let Err(fault) = self.integrity.check(
                now,
                &self.state,
                &self.raft,
                &mut self.snapshots,
                &mut self.storage,
            )
        {
            self.quarantine(now, &fault, transport);
        }
        let was_disputed = std::mem::replace(&mut self.was_disputed, self.integrity.is_disputed());
        if self.was_disputed && !was_disputed {
            self.watches.end_all(&self.not_leader());
            // A transaction that is already in the log would be answered from the disputed data.
            self.dismiss_in(Place::Write, transport);
            for read in self.requests.reads.take_all() {
                self.serve(now, read);
            }
        }
        let was_unchecked =
            std::mem::replace(&mut self.was_unchecked, self.integrity.awaits_comparison());
        if was_unchecked && !self.was_unchecked {
            self.serve_parked(now);
        }
        if !self.raft.status().is_quarantined() {
            self.prepare_repairs(now);
        } else if !self.raft.status().is_transferring() && self.raft.resign(now).is_some() {
            self.observations
                .event_log
                .explain_transfer(&self.raft, "its data was corrupt".to_owned());
        }
        self.integrity.evict_old_entries(now, &mut self.raft);
        self.integrity.report(now, &self.raft, transport);
    }

    /// Returns whether new linearizable reads must not ask for a read index yet. Without a leader
    /// they may, because that only sends them back to wait for one.
    pub(super) fn holds_reads(&self, now: Instant) -> bool {
        self.verdict(now).denial(|it| it == Permission::Read) == Some(Denial::Wait)
            && self.leader().is_some()
    }

    fn quarantine(&mut self, now: Instant, fault: &str, transport: &mut dyn Transport) {
        log::error!(
            "this node is quarantined, because {fault}: it serves no clients until it is repaired"
        );
        self.observations.counters.quarantines += 1;
        self.raft.set_quarantined(self.raft.member(), Some(self.raft.log().applied()));
        // Dismissing the clients also stops the cluster clock. A leader then proposes no expiries
        // or limits, which it would derive from its wrong state.
        self.dismiss_clients(transport);
        let responder = &mut self.responses.at(self.header());
        self.snapshots.on_quarantined(&mut self.storage, responder);
        self.integrity.forget_state(now, &mut self.storage);
        self.storage.copy_for_inspection();
    }

    /// Appends a harmless entry if a quarantined member has applied the leader's whole log. That
    /// member may already have a snapshot at the last index, and only a later one can replace it
    /// atomically.
    fn prepare_repairs(&mut self, now: Instant) {
        let last = self.raft.log().last_index();
        if self.raft.status().quarantined().values().any(|applied| *applied == last) {
            let timestamp = self.cluster_time(now);
            // Only the leader succeeds. If it cannot propose now, the next turn tries again.
            let _ =
                self.raft.propose(timestamp, Command::ExpireSessions.to_bytes(), Priority::Normal);
        }
    }

    /// Returns whether a snapshot may replace the log although no majority has confirmed its
    /// digest. A node that is short of disk space may have to drop its log before it can reach the
    /// next point at which digests are compared.
    pub(super) fn may_save_unconfirmed(&self) -> bool {
        self.space.disk_space.level != SpaceLevel::Enough && !self.integrity.has_alarm(&self.raft)
    }
}
