//! Lets a client that only listens learn of a failover.
//!
//! A frozen node closes no connection, and a watch waits for no response. So while it has watches, a
//! dispatcher keeps a *lookout*: an idle connection to a second node, which announces each new leader.
//! The old leader then keeps its watches only if it responds within the hedge delay.

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::{NodeId, Term};
use kvstore_protocol::client::RequestBody;

use super::{Dispatcher, LinkState, SPARE_PAUSE_MIN};

/// The first cluster version in which every member announces leaders.
const VERSION: u32 = 7;
/// How often the request is repeated. That keeps the connection open, and reveals a rebooted machine.
const REPETITION: Duration = Duration::from_mins(1);
/// How long after its last call a connection to a follower becomes spare again.
const AFTER_USE: Duration = Duration::from_secs(1);

impl Dispatcher {
    /// Looks after the lookout, if there are watches. Call this after each progress notice and dial.
    pub(super) fn keep_lookout(&mut self, now: Instant) {
        let link = self.watches.first_remote_link().filter(|_| self.cluster_version >= VERSION);
        let Some(index) = link.and_then(|link| self.known.by_link(link)) else { return };
        let (watched, leader) = (self.known.nodes[index].id, self.leader());
        // Asking also marks a connection as spare, so ask on all that a failover has left idle.
        for index in 0..self.known.nodes.len() {
            let node = &mut self.known.nodes[index];
            // A node at its limit of connections closes spare ones, but writes need the leader's.
            let is_leader = leader.is_some() && node.id == leader;
            let interval = if node.is_lookout || is_leader { REPETITION } else { AFTER_USE };
            if let LinkState::Up { link } = node.link
                && node.id != watched
                && node.is_idle()
                && !self.watches.has_streams_on(link)
                && node.used_at.is_none_or(|at| at + interval <= now)
            {
                node.used_at = Some(now);
                self.send_untracked(link, RequestBody::AnnounceLeaders);
            }
        }
        let mut nodes = self.known.nodes.iter();
        if nodes.any(|node| node.id != watched && node.is_up() && !node.is_demoted(now)) {
            return;
        }
        // The pause has doubled only once until the first dial. That dial skips its pause, because a
        // watch that has had a notice is likely to last.
        let is_due = self.next_spare_at <= now || self.spare_pause <= SPARE_PAUSE_MIN * 2;
        if is_due
            && !self.known.is_dialling()
            && let Some(other) = self.known.unconnected(now)
        {
            self.schedule_spare(now);
            self.dial(other, now);
        }
    }

    /// Handles an announcement that `leader` leads in `term`.
    pub(super) fn on_announcement(&mut self, now: Instant, term: Term, leader: NodeId) {
        let replaced = self.leader();
        if !self.known.on_leader(term, leader) {
            return;
        }
        self.on_new_leader();
        let is_suspect = |id| id != Some(leader) && replaced.is_none_or(|it| id == Some(it));
        let suspects = self.known.nodes.iter().filter(|node| is_suspect(node.id));
        let deadline = now + self.known.hedge_delay(self.reads);
        for link in Vec::from_iter(suspects.filter_map(|node| node.link.id())) {
            if self.watches.leave_by(link, deadline) {
                self.send_untracked(link, RequestBody::WatchProgress);
            }
        }
    }
}
