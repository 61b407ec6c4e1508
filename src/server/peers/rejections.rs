//! What a node does when another node rejects it.
//!
//! **A node exits or changes durable state only on the word of a verified current member, or of its own committed log.**
//! A rejection arrives before the handshake is complete, from whatever listens at an address. So it is logged and the
//! dial is repeated. Only two rejections do more, "you were removed" and "you are an old copy", and only if their sender
//! is in this node's latest configuration and is either linked or answers at its address in that configuration.
//!
//! A member whose directory was rolled back passes these checks, although its log may have diverged. So a node reports a
//! removal only if it has applied that removal itself ([`Membership::removed`](super::Membership::removed)). That its
//! configuration lacks a node proves nothing: the directory may be older than that node.

use super::Peers;
use crate::net::ConnectionId;
use crate::time::Instant;
use crate::types::LogIndex;
use crate::wire::hello::{PeerHello, Refusal, RefusalReason};

impl Peers {
    /// Adds this node's hello to a rejection that the receiver acts on only after verifying its sender.
    #[must_use]
    pub fn with_sender(&self, connection: ConnectionId, rejection: Refusal) -> Refusal {
        let is_acted_on = is_about_old_copy(&rejection) || rejection.removed > Some(LogIndex::ZERO);
        Refusal { sender: is_acted_on.then(|| Box::new(self.hello(connection))), ..rejection }
    }

    /// Handles a rejection that arrived on a link, or in response to a dial of `entry`. The caller has checked its sender
    /// against the connection's certificate. Returns the index of the configuration that removed this node, if the
    /// rejection establishes that.
    pub fn on_rejection(
        &mut self,
        now: Instant,
        connection: ConnectionId,
        entry: Option<usize>,
        rejection: &Refusal,
    ) -> Option<LogIndex> {
        let cluster = self.membership.configurations.last()?.cluster;
        let sender = rejection.sender.as_deref().filter(|sender| sender.cluster == Some(cluster));
        let is_verified = match entry {
            Some(entry) => sender.is_some_and(|sender| self.is_current_member_at(entry, sender)),
            None => self.is_link_to_current_member(connection),
        };
        if is_about_old_copy(rejection) {
            if is_verified {
                self.on_refused_as_old_copy(rejection.line());
            } else if let Some(entry) = entry.filter(|_| sender.is_some()) {
                self.extend_doubt(now, entry);
            }
        }
        // The local committed log outranks any member.
        let is_contradicted = |index: LogIndex| {
            index <= self.membership.committed && self.membership.has_for_good(self.identity.member())
        };
        rejection.removed.filter(|index| is_verified && !is_contradicted(*index))
    }

    /// Makes the only voter exit if a verified current member, dialled at `entry`, has committed voters that its log lacks.
    pub(super) fn exit_if_proven_old_copy(&mut self, entry: usize, hello: &PeerHello) {
        if let Err(rejection) = self.check_history(hello)
            && self.membership.is_only_voter(self.identity.member())
            && self.is_current_member_at(entry, hello)
        {
            self.on_refused_as_old_copy(rejection.line());
        }
    }

    /// Returns whether `connection` is the link to a member of the latest configuration.
    #[must_use]
    pub fn is_link_to_current_member(&self, connection: ConnectionId) -> bool {
        self.node_behind(connection).is_some_and(|member| self.membership.current_row(member).is_some())
    }

    fn is_current_member_at(&self, entry: usize, hello: &PeerHello) -> bool {
        let row = self.membership.current_row(hello.member());
        hello.node != self.identity.node
            && row.is_some_and(|row| row.address == self.address(entry))
            && self.check_memory(hello).is_ok()
    }
}

fn is_about_old_copy(rejection: &Refusal) -> bool {
    matches!(rejection.reason, RefusalReason::OldBoot | RefusalReason::OldCopy)
}
