//! The lists that must consider every [`Place`] where a request can wait.
//!
//! | list | says for each place |
//! |---|---|
//! | `has_work_in` | whether the next turn must begin immediately |
//! | `timer_of` | when a later turn must begin |
//! | `awaits_entries_in` | whether committed entries are applied before the turn's sync |
//! | `delays_exit_in` | whether a node that is shutting down must keep running |
//! | `follow_leader_in` | what a change of leader does, and when a relayed request expires |
//! | `follow_link_in` | what a new or lost link to another node does |
//! | `drop_client_in` | what a closed connection does |
//! | `dismiss_in` | what happens when the node stops applying entries |
//!
//! Two more lists are beside their subjects: `check_invariants_in` in `invariants.rs`, and the
//! limits that `reports/status.rs` shows.

// With a wildcard, the compiler would not report a list that misses a new place.
#![deny(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]

use kvstore_core::time::Instant;
use kvstore_core::types::LogIndex;
use kvstore_wire::entry::Member;

use super::Replica;
use crate::replica::requests::{PendingRequest, Place};
use crate::replica::time::ReplicaTimer;
use crate::replica::transport::{ClientConnection, Transport};

/// What has happened to leadership since the last check.
#[derive(Clone, Copy)]
struct LeaderChange {
    /// Whether the leader or the term has changed.
    is_new: bool,
    /// Whether a leadership transfer has ended, successfully or not.
    has_transfer_ended: bool,
}

impl Replica {
    /// Returns whether `process_ready` can advance a request in `place` immediately.
    pub(super) fn has_work_in(&self, place: Place, now: Instant) -> bool {
        match place {
            Place::Read => {
                let reads = &self.requests.reads;
                let may_ask = reads.needs_read_index() && !self.holds_reads(now);
                (may_ask || reads.has_answerable(self.raft.log().applied())) && self.has_state()
            }
            Place::LeaseArrival => !self.leases.arrived.is_empty(),
            Place::Renewal => self.leases.renewals.can_start(&self.raft),
            Place::RelayOutbox => self.relay.has_work(),
            Place::Paced => self.pacer.has_work(now),
            Place::Watch => self.watches.has_work(self.state.changes()) && self.has_state(),
            Place::Response => !self.responses.is_empty(),
            // `has_work` covers these, with the entries to apply and the work on snapshots.
            Place::Write | Place::Snapshot | Place::Download => false,
            // A message, a timer or a finished job wakes the event loop for these.
            Place::Relayed | Place::Transfer | Place::Parked | Place::Password => false,
            // The server takes these in the same turn.
            Place::ViewerLogin | Place::Top => false,
        }
    }

    /// Returns the timer that must wake the event loop for the requests in `place`, with its
    /// deadline, or `None` if they need none now.
    pub(super) fn timer_of(&self, place: Place, now: Instant) -> Option<(ReplicaTimer, Instant)> {
        match place {
            Place::Paced => Some((ReplicaTimer::Pacing, self.pacer.deadline(now)?)),
            Place::Password => {
                Some((ReplicaTimer::Passwords, self.authentication.passwords.deadline()?))
            }
            // Each request gets its own timer when it is parked.
            Place::Parked => None,
            // Their parts have timers that also run while no request waits.
            Place::Snapshot | Place::Watch => None,
            // Raft's messages and timer keep the event loop turning.
            Place::Read | Place::Renewal | Place::Write | Place::Relayed | Place::Transfer => None,
            // A link with capacity, a message or a finished job wakes the event loop.
            Place::RelayOutbox | Place::Download => None,
            // These wait for no more than one turn.
            Place::LeaseArrival | Place::ViewerLogin | Place::Top | Place::Response => None,
        }
    }

    /// Returns whether `place` has a client for whose sake a turn applies the committed entries
    /// before its sync.
    pub(super) fn awaits_entries_in(&self, place: Place) -> bool {
        match place {
            Place::Read => !self.requests.reads.is_empty(),
            Place::Renewal => self.leases.has_waiters(),
            Place::Write => !self.requests.writes.is_empty(),
            Place::Watch => !self.watches.is_empty(),
            Place::LeaseArrival
            | Place::Relayed
            | Place::RelayOutbox
            | Place::Transfer
            | Place::Paced
            | Place::Parked
            | Place::Password
            | Place::ViewerLogin
            | Place::Snapshot
            | Place::Download
            | Place::Top
            | Place::Response => false,
        }
    }

    /// Returns whether `place` has a request that a node finishes before it shuts down.
    pub(super) fn delays_exit_in(&self, place: Place) -> bool {
        match place {
            Place::Read => !self.requests.reads.is_empty(),
            Place::LeaseArrival => !self.leases.arrived.is_empty(),
            Place::Renewal => self.leases.has_waiters(),
            Place::Write => !self.requests.writes.is_empty(),
            Place::Paced => !self.pacer.is_empty(),
            Place::Parked => !self.requests.parking.is_empty(),
            Place::Response => !self.responses.is_empty(),
            // The server takes these in the same turn.
            Place::ViewerLogin | Place::Top => false,
            // These clients see their connection close.
            Place::Relayed
            | Place::RelayOutbox
            | Place::Transfer
            | Place::Password
            | Place::Snapshot
            | Place::Download
            | Place::Watch => false,
        }
    }

    /// Reacts to a change of leader or term, or to the end of a leadership transfer: updates the
    /// lookup table of in-flight writes, rejects writes whose entries were truncated, and retries
    /// the requests that were waiting for a leader.
    pub(super) fn check_leader_change(&mut self, now: Instant) {
        // Reads whose leader was lost are parked (queued to wait for a new leader) by this call. It
        // must come first: parked requests are retried only when a leader change is noticed below,
        // so reads parked afterwards would miss that retry.
        self.take_read_indexes(now);
        let change = LeaderChange {
            is_new: self.requests.observe_leader(&self.raft),
            has_transfer_ended: self
                .leadership_transfer
                .note_transfer(self.raft.status().transferring_to()),
        };
        Place::for_each(|place| self.follow_leader_in(place, now, change));
    }

    /// Finishes or routes again the requests in `place` whose wait depended on an earlier leader.
    /// This runs in every turn, even if nothing has changed.
    fn follow_leader_in(&mut self, place: Place, now: Instant, change: LeaderChange) {
        let LeaderChange { is_new, has_transfer_ended } = change;
        match place {
            Place::Renewal => {
                if is_new {
                    self.stop_keeping_leases();
                }
            }
            Place::Write => {
                if !self.raft.is_leader() {
                    let truncated = self.requests.writes.take_lost(self.raft.log());
                    self.reject_lost(truncated);
                }
            }
            Place::Relayed => {
                if is_new {
                    let current = self.leader();
                    self.reject_relayed(|leader| Some(leader) != current);
                }
                let expired = self.relay.take_expired(now);
                self.reject_lost(expired);
            }
            Place::Transfer => {
                let responder = &mut self.responses.at(self.header());
                let names = &self.membership.members.names;
                self.leadership_transfer.respond_to_transfers(&self.raft, names, responder);
                if has_transfer_ended {
                    self.leadership_transfer.resign_again(now, &mut self.raft, &self.membership);
                }
            }
            Place::Paced => {
                if is_new {
                    for pending in self.pacer.reset() {
                        self.serve(now, pending);
                    }
                }
            }
            Place::Parked => {
                if (is_new || has_transfer_ended)
                    && self.leader().is_some()
                    && !self.raft.status().is_transferring()
                {
                    self.serve_parked(now);
                }
            }
            // `take_read_indexes` has already routed again the reads that got no read index.
            Place::Read => {}
            // Giving up on a relayed request also takes it out of the outbox, if it is large.
            Place::RelayOutbox => {}
            // These check that this node still leads when their wait ends, if they need that.
            Place::LeaseArrival | Place::Password => {}
            // Any node serves these.
            Place::ViewerLogin
            | Place::Snapshot
            | Place::Download
            | Place::Top
            | Place::Watch
            | Place::Response => {}
        }
    }

    /// Finishes or routes again the requests in `place` whose wait depended on the link to `peer`,
    /// which has just been established (`is_up`) or lost.
    pub(super) fn follow_link_in(&mut self, place: Place, now: Instant, peer: Member, is_up: bool) {
        match place {
            // A new link may replace one that was carrying relayed requests, so their responses
            // will not arrive in either case.
            Place::Relayed => self.reject_relayed(|leader| leader == peer),
            Place::Parked => {
                if is_up && self.leader() == Some(peer) {
                    self.serve_parked(now);
                }
            }
            // Giving up on a relayed request also takes it out of the outbox, if it is large.
            Place::RelayOutbox => {}
            // Raft repeats its messages, or reports the result for these.
            Place::Read | Place::Renewal | Place::Write | Place::Transfer => {}
            // These depend on no single link.
            Place::LeaseArrival
            | Place::Paced
            | Place::Password
            | Place::ViewerLogin
            | Place::Snapshot
            | Place::Download
            | Place::Top
            | Place::Watch
            | Place::Response => {}
        }
    }

    /// Drops the requests in `place` of the closed connection `client`.
    pub(super) fn drop_client_in(&mut self, place: Place, client: ClientConnection) {
        match place {
            Place::Read => self.requests.reads.on_client_gone(client),
            // The entry is in the log, so its waiter stays. Only the message for a successful
            // membership change is dropped.
            Place::Write => self.membership.reconfiguration.on_client_gone(client),
            Place::Relayed => self.relay.on_client_gone(client),
            Place::Transfer => self.leadership_transfer.on_client_gone(client),
            Place::Paced => self.pacer.on_client_gone(client),
            Place::Parked => self.requests.parking.on_client_gone(client, &mut self.timers),
            Place::Password => self.authentication.passwords.on_client_gone(client),
            Place::Snapshot => self.snapshots.on_client_gone(client),
            Place::Download => self.snapshots.downloads.on_client_gone(client),
            Place::Watch => self.watches.on_client_gone(client),
            // Giving up on a relayed request also takes it out of the outbox, if it is large.
            Place::RelayOutbox => {}
            // These are still served, and the transport drops their responses.
            Place::LeaseArrival
            | Place::Renewal
            | Place::ViewerLogin
            | Place::Top
            | Place::Response => {}
        }
    }

    /// Rejects the requests that wait for the log or the leader, and ends all watches, so that
    /// their clients try other nodes. Call this when the node is removed, is quarantined or has
    /// lost its data directory, because it then applies no more entries.
    pub fn dismiss_clients(&mut self, transport: &mut dyn Transport) {
        use Place::*;
        // The responses are sent after all rejections, and before the watches end, because a
        // `WatchCreated` must precede the end of its watch.
        let order = [Write, Renewal, Relayed, Parked, Paced, LeaseArrival, Read, Response, Watch];
        Place::for_each_ending_with(&order, |place| self.dismiss_in(place, transport));
    }

    pub(super) fn dismiss_in(&mut self, place: Place, transport: &mut dyn Transport) {
        match place {
            Place::Write => {
                let writes = self.requests.writes.take_overwritten(LogIndex(u64::MAX));
                self.reject_lost(writes);
            }
            Place::Renewal => self.stop_keeping_leases(),
            Place::Relayed => self.reject_relayed(|_| true),
            Place::Parked => {
                let parked = self.requests.parking.take_all(&mut self.timers);
                self.redirect_all(parked);
            }
            Place::Paced => {
                let paced = self.pacer.reset();
                self.redirect_all(paced);
            }
            Place::LeaseArrival => {
                let arrived = std::mem::take(&mut self.leases.arrived);
                self.redirect_all(arrived);
            }
            Place::Read => {
                let reads = self.requests.reads.take_all();
                self.redirect_all(reads);
            }
            Place::Response => self.send_responses(transport),
            Place::Watch => {
                self.watches.end_all(&self.not_leader());
                while self.watches.has_work(self.state.changes()) {
                    self.watches.deliver(self.state.changes(), self.header(), transport);
                }
            }
            // Sending the responses also sends what the links take from the outbox.
            Place::RelayOutbox => {}
            // These keep waiting, except that `quarantine` ends them itself.
            Place::Snapshot | Place::Download => {}
            // These keep waiting.
            Place::Transfer | Place::Password | Place::ViewerLogin | Place::Top => {}
        }
    }

    /// Rejects `requests`, which have had no effect, so that their clients try the leader.
    fn redirect_all(&mut self, requests: Vec<PendingRequest>) {
        for pending in requests {
            self.reject(pending.waiter(), self.not_leader());
        }
    }
}
