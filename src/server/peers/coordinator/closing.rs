//! How [`Peers`] handles a connection that closes, or that either end rejects.

use kvstore_core::time::Instant;
use kvstore_core::types::LogIndex;
use kvstore_net::ConnectionId;
use kvstore_protocol::hello::{PeerHello, Reject, RejectReason};
use kvstore_protocol::peer::LineageReport;
use kvstore_wire::entry::Member;

use super::Peers;
use crate::server::peers::addresses::min_pause;
use crate::server::peers::effect::Effect;
use crate::server::peers::trust::{CloneCheck, Witness, hello_checks, rejections};

impl Peers {
    /// Handles a closed connection, and schedules a redial if it was a link. Failed dials go to
    /// [`Peers::on_dial_failed`] instead.
    pub fn on_closed(&mut self, now: Instant, connection: ConnectionId) {
        self.claims.remove(&connection);
        self.book.end_dial(connection);
        let Some((node, since)) = self.links.on_closed(connection, &mut self.effects) else {
            return;
        };
        // A link that was short-lived does not reset the backoff, so that two nodes that keep
        // closing it do not reconnect in a busy loop.
        let settled = now.since(since) >= min_pause(self.heartbeat());
        self.book.on_link_lost(now, node, settled, &mut self.random, &mut self.effects);
        self.announce();
    }

    /// Closes a verified connection whose node turns out not to be a member, or to be behind its
    /// high-water mark. Sends the `rejection` first, if there is one.
    pub(super) fn drop_link(
        &mut self,
        connection: ConnectionId,
        node: Member,
        rejection: Option<Reject>,
    ) {
        let hello = self.links.get(connection).map(|link| link.hello.clone());
        self.links.remove(connection, &mut self.effects);
        self.book.end_dial(connection);
        self.book.on_link_dropped(node, &mut self.random, &mut self.effects);
        self.effects.push(match rejection.zip(hello) {
            Some((rejection, hello)) => {
                Effect::Reject(connection, self.address_to(connection, &hello, rejection))
            }
            None => Effect::Close(connection),
        });
    }

    /// Completes a rejection for the node that has sent the hello `receiver`. Attaches this node's
    /// hello and history if the receiver needs them to verify the rejection, or to compare the logs.
    ///
    /// Once the history has split, this node accuses no member of an outdated directory. That member
    /// would otherwise drop all its links during its next election, and its cluster would stop
    /// serving.
    pub fn address_to(
        &self,
        connection: ConnectionId,
        receiver: &PeerHello,
        mut rejection: Reject,
    ) -> Reject {
        if self.has_history_split && rejections::is_about_stale_directory(&rejection) {
            rejection.reason = RejectReason::Diverged;
        }
        if rejections::needs_sender(&rejection) || self.witnesses.of(receiver).is_some() {
            rejection.sender = Some(Box::new(self.hello(connection)));
            rejection.history = Some(Box::new(self.view.history()));
        }
        rejection
    }

    /// Handles a rejection that arrived on a link, or in response to a dial of `slot`. The caller
    /// must have set the proven key in the hello of the rejection's sender. If the rejection proves
    /// that this node was removed, returns the index of the configuration that removed it.
    pub fn on_rejection(
        &mut self,
        now: Instant,
        connection: ConnectionId,
        slot: Option<usize>,
        rejection: &Reject,
    ) -> Option<LogIndex> {
        let reason = rejection.reason;
        if reason == RejectReason::WrongCluster
            && let Some(dialler) = slot.map(|slot| &self.book[slot])
            && self.is_member()
            && dialler.has_recorded_member()
        {
            self.rivals.on_other_cluster(now, &self.view, dialler.address());
        }
        let sender = rejections::sender(&self.view, rejection);
        let member = sender.filter(|sender| match slot {
            Some(slot) => rejections::is_current_member_at(&self.view, self.address(slot), sender),
            None => {
                self.is_link_to_current_member(connection)
                    && self.node_behind(connection) == Some(sender.member())
            }
        });
        let is_verified = match slot {
            Some(_) => member.is_some_and(|it| self.view.check_no_rollback(it).is_ok()),
            None => self.is_link_to_current_member(connection),
        };
        let has_diverged = match member.zip(rejection.history.as_deref()) {
            Some((hello, history)) => self.on_witness(now, reason, hello, history),
            None => {
                self.note_hearsay(now, reason);
                false
            }
        };
        // After a split, this node may have the only copy of acknowledged writes. An only voter
        // exits all the same, because nothing else would stop it from leading.
        let has_split = has_diverged || is_verified && reason == RejectReason::Diverged;
        if has_split && !self.view.is_only_voter() {
            self.clone_check = CloneCheck::Clear;
        } else if rejections::is_about_stale_directory(rejection) {
            if is_verified {
                self.on_rejected_as_stale(rejection.line());
            } else if let Some(slot) = slot
                && sender.is_some()
            {
                self.clone_check.extend_doubt(now, &mut self.book[slot]);
            }
        }
        if is_verified { rejections::removal(&self.view, rejection) } else { None }
    }

    /// Notes the `history` with which the member that has sent `hello` rejects this node. Returns
    /// whether the local log has diverged from it.
    fn on_witness(
        &mut self,
        now: Instant,
        reason: RejectReason,
        hello: &PeerHello,
        history: &LineageReport,
    ) -> bool {
        let local = self.view.history();
        let has_diverged = history.has_diverged_from(&local.lineage, local.committed);
        if has_diverged {
            self.effects.push(Effect::Diverged(hello.member(), history.clone()));
        }
        let (hello, history) = (hello.clone(), history.clone());
        let admits_old_copy = reason == RejectReason::SenderIsOldCopy;
        self.witnesses.insert(now, Witness { hello, history, admits_old_copy, has_diverged });
        has_diverged
    }

    /// Makes this node exit if `hello` proves that the local data directory is outdated. The proof
    /// has two parts: the local log lists this node as the only voter, and a current member,
    /// dialled at `slot`, reports different committed voters.
    pub(super) fn exit_if_proven_stale(&mut self, slot: usize, hello: &PeerHello) {
        if let Err(rejection) = self.view.check_history(hello)
            && self.view.is_only_voter()
            && rejections::is_current_member_at(&self.view, self.address(slot), hello)
            && self.view.check_no_rollback(hello).is_ok()
        {
            self.on_rejected_as_stale(rejection.line());
        }
    }

    /// Handles a verified member's report that this node's data directory is outdated.
    ///
    /// This node drops all links and accepts no new ones, because it could otherwise form a
    /// majority with nodes that are unaware of the problem, such as other clones. A sole voter
    /// could lead alone, so it exits.
    ///
    /// A node that has a leader carries on, because that leader may have acknowledged writes since
    /// the rollback. If the reporting member's log has not diverged, the leader learns of the
    /// rollback from that member, and drops this node.
    pub(super) fn on_rejected_as_stale(&mut self, line: String) {
        if self.view.has_leader && (self.program_resolves_rollbacks || !self.view.is_only_voter()) {
            return;
        }
        self.clone_check = CloneCheck::Confirmed;
        if self.view.is_only_voter() {
            self.effects.push(Effect::Exit(line));
        }
        // A joining node also has connections that are not links yet, but could become links.
        let nodes = self.links.hellos().map(PeerHello::member);
        let mut connections: Vec<_> = nodes.zip(self.connections()).collect();
        connections.sort_unstable();
        for (node, connection) in connections {
            self.drop_link(connection, node, Some(hello_checks::rejection_as_stale(&self.view)));
        }
    }
}
