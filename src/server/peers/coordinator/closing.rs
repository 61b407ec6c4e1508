//! How [`Peers`] handles a connection that closes, or that either end rejects.

use kvstore_core::time::Instant;
use kvstore_core::types::LogIndex;
use kvstore_net::ConnectionId;
use kvstore_protocol::hello::{PeerHello, Reject, RejectReason};
use kvstore_wire::entry::Member;

use super::Peers;
use crate::server::peers::addresses::min_pause;
use crate::server::peers::effect::Effect;
use crate::server::peers::trust::{CloneCheck, hello_checks, rejections};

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

    /// Rejects a verified connection whose node turns out not to be a member, or to have a
    /// rolled-back data directory.
    pub(super) fn drop_link(&mut self, connection: ConnectionId, node: Member, rejection: Reject) {
        self.links.remove(connection, &mut self.effects);
        self.book.end_dial(connection);
        self.book.on_link_dropped(node, &mut self.random, &mut self.effects);
        self.effects.push(Effect::Reject(connection, rejection));
    }

    /// Attaches this node's hello to a rejection that reports a removal or an outdated data
    /// directory. The receiver acts on those only after verifying the sender.
    ///
    /// Once the history has split, the report of an outdated directory is
    /// withdrawn. That member would otherwise drop all its links during
    /// its next election, and its cluster would stop serving.
    pub fn with_sender(&self, connection: ConnectionId, rejection: Reject) -> Reject {
        let sender = rejections::needs_sender(&rejection).then(|| Box::new(self.hello(connection)));
        let is_withdrawn =
            self.has_history_split && rejections::is_about_stale_directory(&rejection);
        let reason = if is_withdrawn { RejectReason::Contradiction } else { rejection.reason };
        Reject { reason, sender, ..rejection }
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
        self.note_hearsay(now, rejection);
        if rejection.reason == RejectReason::WrongCluster
            && let Some(dialler) = slot.map(|slot| &self.book[slot])
            && self.is_member()
            && dialler.has_recorded_member()
        {
            self.rivals.on_other_cluster(now, &self.view, dialler.address());
        }
        let sender = rejections::sender(&self.view, rejection);
        let is_verified = match slot {
            Some(slot) => sender.is_some_and(|sender| {
                rejections::is_current_member_at(&self.view, self.address(slot), sender)
            }),
            None => self.is_link_to_current_member(connection),
        };
        if rejections::is_about_stale_directory(rejection) {
            if is_verified {
                self.on_rejected_as_stale(rejection.line());
            } else if let Some(slot) = slot
                && sender.is_some()
            {
                self.clone_check.extend_doubt(now, &mut self.book[slot]);
            }
        }
        if is_verified && rejections::is_withdrawal(rejection) && !self.view.is_only_voter() {
            self.clone_check = CloneCheck::Clear;
        }
        if is_verified { rejections::removal(&self.view, rejection) } else { None }
    }

    /// Makes this node exit if `hello` proves that the local data directory is outdated. The proof
    /// has two parts: the local log lists this node as the only voter, and a current member,
    /// dialled at `slot`, reports different committed voters.
    pub(super) fn exit_if_proven_stale(&mut self, slot: usize, hello: &PeerHello) {
        if let Err(rejection) = self.view.check_history(hello)
            && self.view.is_only_voter()
            && rejections::is_current_member_at(&self.view, self.address(slot), hello)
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
        if self.view.has_leader && (self.leads_despite_rollback || !self.view.is_only_voter()) {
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
            self.drop_link(connection, node, hello_checks::rejection_as_stale(&self.view));
        }
    }
}
