//! Decides when a client asks a follower to relay its requests to the leader. This is called a
//! *detour*.
//!
//! An unresponsive leader may be dead, busy, or cut off from this client alone. Relaying helps only
//! in the last case: an election replaces a dead leader, and more attempts would slow a busy one
//! further. The client concludes that it is cut off if both of these hold:
//!
//! 1. A follower has held a request that reported the leader as unresponsive, and has then
//!    redirected the client to the same leader. So the leader is alive.
//! 2. The client has no connection to the leader, or the leader has not responded to a status
//!    request within [`CALM_HEDGE_DELAY`]. Even a busy leader responds to a status request
//!    without waiting for a disk or another node. The exception is a leader whose log is full, and
//!    that leader rejects relayed writes.
//!
//! Any response or server hello from the leader ends the detour, and so does a new leader.

use kvstore_core::time::Instant;
use kvstore_protocol::client::UnresponsiveLeader;

use super::{CALM_HEDGE_DELAY, GIVE_UP, KnownNode, KnownNodes, LinkId};

/// The state of a client whose leader is alive but has not responded to it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Detour {
    /// When a follower first confirmed that the leader is alive.
    since: Instant,
    /// When the client next tries to reach the leader directly.
    check_at: Instant,
}

impl KnownNodes {
    /// Records that a follower still hears the leader that the client reported as unresponsive.
    pub(in crate::core) fn on_leader_alive(&mut self, now: Instant) {
        if self.leader_is_demoted(now) {
            self.detour.get_or_insert(Detour { since: now, check_at: now });
        }
    }

    /// Returns whether followers should relay the requests for the leader. They must not if
    /// authentication with the leader failed, because that would bypass a revocation.
    pub(in crate::core) fn is_relaying(&self, now: Instant) -> bool {
        let is_rejected = |node: &KnownNode| {
            node.last_error.as_ref().is_some_and(|error| error.is_unauthenticated)
        };
        self.detour.is_some_and(|detour| {
            self.leader_link().is_none() || detour.since + CALM_HEDGE_DELAY <= now
        }) && !self.leaders().any(is_rejected)
    }

    /// Returns an open connection on which a request reaches the leader. If the connection leads to
    /// a follower, also returns the `UnresponsiveLeader` option that makes the follower relay the
    /// request.
    pub(in crate::core) fn path_to_leader(&self) -> Option<(LinkId, Option<UnresponsiveLeader>)> {
        let (Some(id), Some(_)) = (self.leader, self.detour) else {
            return Some((self.leader_link()?, None));
        };
        let relays =
            |node: &&KnownNode| node.follows == Some(id) && node.id != Some(id) && node.is_up();
        let link = self.nodes.iter().find(relays)?.link.id()?;
        Some((link, Some(UnresponsiveLeader { id, term: self.leader_term, relay: true })))
    }

    /// Returns the indexes of the leader's addresses if it is time to try reaching the leader
    /// directly again, and schedules the next try. Otherwise returns an empty list.
    pub(in crate::core) fn take_leader_checks(&mut self, now: Instant) -> Vec<usize> {
        let Some(detour) = self.detour.as_mut().filter(|detour| detour.check_at <= now) else {
            return Vec::new();
        };
        // By then, this try has succeeded or its connection has timed out.
        detour.check_at = now + GIVE_UP;
        (0..self.nodes.len()).filter(|index| self.is_leader(*index)).collect()
    }
}
