//! The replica's inputs. They change only its memory: `effects.rs` performs what follows from them.

use kvstore_core::time::Instant;
use kvstore_core::types::account::Account;
use kvstore_core::types::{BootNumber, Incarnation, LogIndex};
use kvstore_protocol::client::Request;
use kvstore_protocol::client::users::Author;
use kvstore_protocol::peer::{JoinRequest, LineageReport, PeerMessage};
use kvstore_raft::{LinkEvent, Message};
use kvstore_storage::WriteResult;
use kvstore_wire::cluster_version::VersionRange;
use kvstore_wire::entry::{ClusterSecret, Configuration, HighWaterMark, Member, PublicKey};

use super::Replica;
use crate::replica::membership::Removal;
use crate::replica::reports::{JournalFile, TopRequest};
use crate::replica::requests::Place;
use crate::replica::time::ReplicaTimer;
use crate::replica::transport::ClientConnection;

impl Replica {
    /// Bootstraps a new cluster: stores `configuration` as the first entry, and lets the other
    /// members join.
    ///
    /// # Panics
    /// If this node's log is not empty.
    pub fn bootstrap(&mut self, now: Instant, configuration: Configuration) {
        self.membership.bootstrap(now, configuration, &mut self.raft);
    }

    /// Handles a message from the member `from`.
    pub fn on_message(&mut self, now: Instant, from: Member, message: PeerMessage) {
        self.raft.on_alive(now, from);
        match message {
            PeerMessage::LineageReport(report) => {
                let names = &self.membership.members.names;
                self.divergence.on_report(now, from, report, &self.raft, names)
            }
            _ if self.divergence.has_diverged(from) => {}
            PeerMessage::JoinAccept(join_accept) => self.membership.join.on_join_accept(
                from,
                join_accept,
                &self.raft,
                &self.membership.members,
            ),
            _ if !self.membership.join.accepts_messages_from(from, &self.raft) => {}
            PeerMessage::JoinRequest(join_request) if self.raft.is_leader() => {
                self.on_join_request(now, join_request)
            }
            PeerMessage::Users(command) if self.is_member(from) => {
                self.propose_user_command(now, command)
            }
            PeerMessage::ManualTransfer if self.leader() == Some(from) => {
                self.leader_choice.on_chosen(now, self.raft.term())
            }
            PeerMessage::LinkProbe(probe) => {
                self.leader_choice.probes.on_message(now, from, probe, &self.raft)
            }
            PeerMessage::JoinRequest(_)
            | PeerMessage::Users(_)
            | PeerMessage::Introduction(_)
            | PeerMessage::ManualTransfer => {}
            PeerMessage::RelayRequest(request) => self.on_relay_request(now, from, *request),
            PeerMessage::RelayResponse(relayed) => {
                // Only a successful response shows that the sender still leads. A former leader has
                // only a few results left to send, but it can keep rejecting requests indefinitely.
                if !relayed.response.body.is_error() {
                    self.raft.on_still_leading(from);
                }
                // Tell Raft how far the leader has applied, so that the client can read its write
                // on this node without a further round trip.
                self.raft.on_leader_applied(from, relayed.response.term, relayed.response.index);
                self.relay.on_response(from, *relayed, &mut self.responses)
            }
            PeerMessage::PeerStatus(status) => {
                if status.is_lagging {
                    self.pacer.on_member_lagging(now, &self.raft);
                    self.leader_choice.on_unhealthy(from);
                }
                self.membership.on_peer_status(from, &status, &self.raft, &mut self.space)
            }
            PeerMessage::DigestReport(report) => {
                let state = self.has_state().then_some(&self.state);
                self.integrity.on_report(from, &report, state, &mut self.raft)
            }
            // Drop entries while a snapshot is being loaded, because the log must not get ahead of
            // it. The leader sends them again.
            PeerMessage::Raft(Message::AppendEntries(_)) if !self.snapshots.has_state() => {
                self.raft.on_still_leading(from)
            }
            PeerMessage::Raft(message) => {
                if let Message::AppendEntries(append) = &message {
                    self.membership.join.on_append_entries(append.leader_commit);
                }
                self.raft.step(now, from, message);
            }
        }
    }

    /// Notifies Raft that data from the member `from` has arrived but has not been read yet. This
    /// delays an election, because the data may contain a heartbeat or a response to one.
    pub fn on_unread(&mut self, now: Instant, from: Member) {
        self.raft.on_unread(now, from);
    }

    /// Notifies Raft that all data that has arrived from `from` has been read, so no heartbeat is
    /// waiting behind it.
    pub fn on_drained(&mut self, now: Instant, from: Member) {
        self.raft.on_drained(now, from);
    }

    /// Reports that this process was paused or blocked from `began` until `now`. Call it before
    /// passing in the messages that arrived meanwhile.
    pub fn on_stalled(&mut self, began: Instant, now: Instant) {
        self.raft.on_stalled(began, now);
        self.leader_choice.probes.on_stalled();
        self.observations.event_log.recorder.on_stalled(now, now.since(began), &self.raft);
        let names = &self.membership.members.names;
        self.slowness.on_stalled(now, self.raft.member(), now.since(began), names);
    }

    /// Records the account of a new connection's certificate, which is anonymous if it has none.
    pub fn on_client_hello(&mut self, client: ClientConnection, account: Account) {
        self.requests.on_client_hello(client, account);
    }

    /// Records the `machine` of a connection that has no certificate. Its watches and reads count
    /// towards that machine's limits unless they have a user.
    pub fn charge_to_machine(&mut self, client: ClientConnection, machine: Account) {
        self.requests.machines.insert(client, machine);
    }

    /// Records that a client can reach no other member, so that its requests for the leader are
    /// relayed.
    pub fn confine(&mut self, client: ClientConnection) {
        self.relay.confined.insert(client);
    }

    /// Records that a client is served only while authentication is on. Closing its connection
    /// afterwards is not enough, because a waiting request is served in the turn that turns it off.
    pub fn require_authentication(&mut self, client: ClientConnection) {
        self.requests.needing_authentication.insert(client);
    }

    /// Handles a client request. The response is sent by `process_ready`, in this turn of the event
    /// loop or a later one.
    pub fn on_request(&mut self, now: Instant, client: ClientConnection, request: Request) {
        self.on_observed_request(now, client, request, |_, _, _| {});
    }

    /// Works like [`on_request`](Self::on_request), but first passes the request and its
    /// author to `observe`.
    pub(crate) fn on_observed_request(
        &mut self,
        now: Instant,
        client: ClientConnection,
        request: Request,
        observe: impl FnOnce(&Self, &Request, &Author),
    ) {
        let mut pending = self.requests.accept(now, client, request);
        self.authentication.identify(&mut pending, self.state.users());
        observe(self, &pending.request, &pending.author);
        self.serve(now, pending);
    }

    /// Takes the `Top` requests that have passed the permission check since the last call. The
    /// caller must respond to them.
    pub(crate) fn take_top_requests(&mut self) -> Vec<TopRequest> {
        std::mem::take(&mut self.observations.top_requests)
    }

    /// Returns the journal of this node's events, which the server loads from disk and saves.
    pub(crate) fn journal(&mut self) -> JournalFile<'_> {
        let Self { observations, storage, membership, slowness, raft, .. } = self;
        let recorder = &mut observations.event_log.recorder;
        JournalFile { recorder, storage, membership, slowness, raft }
    }

    /// Makes the disk jobs give up the work that the next start does not need. No turn may follow.
    pub(crate) fn begin_storage_stop(&mut self) {
        self.storage.begin_stop();
    }

    /// Drops a closed connection's reads, watches and requests that were waiting for a leader. Its
    /// writes that are already in the log are still applied.
    pub fn on_client_gone(&mut self, client: ClientConnection) {
        self.requests.forget_accounts(client);
        Place::for_each(|place| self.drop_client_in(place, client));
    }

    /// Resumes the watches of a connection for which
    /// [`Transport::may_stream`](crate::replica::Transport::may_stream) has returned `false`.
    pub fn on_client_drained(&mut self, client: ClientConnection) {
        self.watches.on_client_drained(client);
    }

    /// Handles a new or re-established link to `peer`.
    pub fn on_link_up(
        &mut self,
        now: Instant,
        peer: Member,
        boot: BootNumber,
        address: &str,
        versions: VersionRange,
    ) {
        if self.membership.members.seen(peer).boot != boot {
            self.integrity.comparison.on_restart(peer);
        }
        self.membership.members.on_link_up(now, peer, boot, address, versions);
        self.membership.announcements.on_link_up(peer);
        self.divergence.on_link_up(peer);
        self.space.peers.on_link_up(peer);
        self.leader_choice.on_unhealthy(peer);
        self.raft.on_link(now, peer, LinkEvent::Up);
        self.snapshots.sender.on_link_up(now, peer);
        Place::for_each(|place| self.follow_link_in(place, now, peer, true));
        self.leadership_transfer.resign_again(now, &mut self.raft, &self.membership);
    }

    /// Handles the loss of the connection to `peer`. The peer is not considered dead yet; the next
    /// connection attempt decides that.
    pub fn on_link_down(&mut self, now: Instant, peer: Member) {
        self.membership.members.on_link_down(peer);
        self.membership.announcements.on_link_down(peer);
        self.divergence.on_link_down(peer);
        self.space.peers.on_link_down(now, peer);
        self.raft.on_link(now, peer, LinkEvent::Down);
        Place::for_each(|place| self.follow_link_in(place, now, peer, false));
    }

    /// Handles the `history` with which `peer` has rejected a link, and from which the local log has
    /// diverged.
    pub fn on_diverged(&mut self, now: Instant, peer: Member, history: LineageReport) {
        self.divergence.on_rejection(now, peer);
        self.on_message(now, peer, PeerMessage::LineageReport(history));
    }

    /// Handles evidence that a disconnected peer's process is dead: reconnecting was refused, or
    /// reached a process with a higher boot number.
    pub fn on_peer_dead(&mut self, now: Instant, peer: Member) {
        self.observations.event_log.recorder.on_peer_dead(now, peer, &self.raft);
        self.raft.on_link(now, peer, LinkEvent::PeerDead);
    }

    /// Queues a join request from a node that a `member` command has invited. The request is
    /// handled, or forwarded to the leader, in this turn of the event loop.
    pub fn on_join_request(&mut self, now: Instant, join_request: JoinRequest) {
        self.membership.reconfiguration.on_join_request(now, join_request);
    }

    /// Makes this node, as the leader, change the record of the unresponsive `member` at the next
    /// opportunity. The record keeps its key, but then lists the empty data directory that has
    /// `incarnation`.
    pub fn renew(&mut self, member: Member, incarnation: Incarnation) {
        self.membership.reconfiguration.renewal = Some((member, incarnation));
    }

    /// Sets the public keys that members have proven to hold, but that the configuration lacks. If
    /// this node leads, it adds them to the configuration, together with the random `secret` if the
    /// cluster has none yet.
    pub fn set_unrecorded_keys(
        &mut self,
        now: Instant,
        keys: Vec<(Member, PublicKey)>,
        secret: ClusterSecret,
    ) {
        self.membership.reconfiguration.set_unrecorded_keys(now, keys, secret);
    }

    /// Handles a notification that the configuration at `index` does not contain this node.
    ///
    /// Returns `Some(index)` if the removal is permanent: the process must exit, and the data
    /// directory cannot be used again. Returns `None` if the notification is outdated, or if this
    /// node has stored nothing yet and so may join again.
    ///
    /// # Errors
    /// If writing the removal to disk fails.
    ///
    /// # Panics
    /// If a log write is in flight. Wait until [`Replica::has_unsynced`] returns `false`.
    pub fn on_removed(&mut self, index: LogIndex) -> WriteResult<Option<LogIndex>> {
        match self.membership.join.on_removed(index, &mut self.storage)? {
            Removal::Ignored => Ok(None),
            Removal::JoinCancelled => {
                self.snapshots.stop(&mut self.storage);
                Ok(None)
            }
            Removal::Permanent => Ok(Some(index)),
        }
    }

    /// Starts a graceful shutdown. A leader transfers leadership first, so that clients do not have
    /// to wait for an election.
    pub fn begin_leadership_transfer(&mut self, now: Instant) {
        self.observations.event_log.recorder.on_stopping(now, &self.raft);
        self.leadership_transfer.begin_shutdown(now, &mut self.raft, &self.membership);
    }

    /// Fires all timers that are due at `now`, and calls `on_fired` with the name of each.
    pub fn tick(&mut self, now: Instant, mut on_fired: impl FnMut(&'static str)) {
        for (key, timer) in self.timers.advance(now) {
            on_fired(timer.name());
            match timer {
                ReplicaTimer::Raft => self.raft.tick(now),
                ReplicaTimer::Parked { slot } => self.on_parking_timeout(now, slot, key),
                // Postpone the expiry while the disk is full, because users can then neither renew
                // their tokens nor log in again.
                ReplicaTimer::Expiry
                    if self.state.users().is_enabled()
                        && self
                            .space
                            .check_renewal(&self.raft, &self.state, &self.membership.members.names)
                            .is_err() =>
                {
                    self.session_expiry
                        .postpone(now + self.authentication.upkeep.max_report_delay())
                }
                ReplicaTimer::Expiry => {
                    self.session_expiry.propose(now, &self.clock, &mut self.raft, &self.state)
                }
                ReplicaTimer::Watches if !self.has_state() => {}
                ReplicaTimer::Watches => {
                    self.watches.tick(now, self.state.changes(), &mut self.raft)
                }
                // These timers only wake the event loop. `process_ready` checks for their work in
                // every turn.
                ReplicaTimer::Leases
                | ReplicaTimer::Pacing
                | ReplicaTimer::Passwords
                | ReplicaTimer::Users
                | ReplicaTimer::Defragmentation
                | ReplicaTimer::Integrity
                | ReplicaTimer::Announcements
                | ReplicaTimer::Snapshot => {}
            }
        }
    }

    /// Records that the process uses `used_bytes` of memory that the system cannot reclaim, and may
    /// use `limit_bytes`. Call it several times per second.
    ///
    /// The limit decides only whether the node is low on memory. The quota and the buffers keep the
    /// sizes that they got from [`ReplicaOptions::memory_bytes`](super::ReplicaOptions).
    pub fn on_memory_measured(&mut self, used_bytes: u64, limit_bytes: u64) {
        self.space.on_memory_measured(used_bytes, limit_bytes);
    }

    /// Records when this turn of the event loop ended, so that the replica can measure how long
    /// snapshot work delayed the turn.
    pub fn on_turn_end(&mut self, now: Instant) {
        self.snapshots.end_turn(now);
    }

    /// Returns the members' high-water marks (furthest known progress) that have risen since the
    /// last call. The server uses them to reject a peer that reconnects with outdated data.
    pub fn take_high_water_marks(&mut self) -> impl Iterator<Item = (Member, HighWaterMark)> {
        self.membership.members.take_unpublished()
    }
}
