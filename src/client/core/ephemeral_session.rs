//! The ephemeral session that a client creates for its writes: its id, its sequence numbers, and when it is
//! safe to close.

use rand::Rng;
use rand::rngs::StdRng;

use super::error::{Error, WriteId};
use super::known_nodes::LinkId;
use crate::types::{ClientId, ClusterTime, Sequence};
use crate::wire::client::ResponseBody;

/// The client id and sequence numbers of an ephemeral session. The first write creates the id from the
/// cluster time.
///
/// After a write with an unknown outcome, the client switches to a new id. The old session then keeps that
/// write's result until it expires, so the write can still be retried. If the client kept the old id, it
/// could never again let the cluster discard cached results, because that would discard this write's result
/// too. The cluster would then keep 256 results for the life of the client.
///
/// Invariants: each sequence number is assigned once, in ascending order from 1. Every write before the
/// latest one has received its response.
#[derive(Debug)]
pub(super) struct EphemeralSession {
    client: Option<ClientId>,
    next: Sequence,
    /// The request id and connection of each attempt that is still in flight although its write has finished.
    strays: Vec<(u64, LinkId)>,
    /// Whether the session must be left to expire instead of being closed. An attempt whose connection was
    /// lost may still arrive, and without the session's cached results the cluster would apply it again.
    never_close: bool,
}

impl EphemeralSession {
    pub(super) fn new() -> Self {
        Self { client: None, next: Sequence(1), strays: Vec::new(), never_close: false }
    }

    /// Returns the client id and sequence number for the next write. Creates the id on first use.
    pub(super) fn next_identity(&mut self, born: ClusterTime, rng: &mut StdRng) -> WriteId {
        let client = self.client.get_or_insert_with(|| ClientId::Ephemeral { born, nonce: rng.next_u64() });
        let sequence = self.next;
        self.next = sequence.next();
        WriteId { client: client.clone(), sequence }
    }

    /// Records the attempts that are still in flight when their write finishes.
    pub(super) fn leave_behind(&mut self, attempts: impl Iterator<Item = (u64, LinkId)>) {
        self.strays.extend(attempts);
    }

    /// Handles the response to an attempt of a write that has already finished. Ignores any other response.
    pub(super) fn on_stray_response(&mut self, request: u64, link: LinkId, response: &ResponseBody) {
        let settles = match response {
            ResponseBody::Error(error) => error.is_definite(),
            other => matches!(other, ResponseBody::Written { .. }),
        };
        self.never_close |= self.take_stray(request, link) && !settles;
    }

    pub(super) fn on_not_sent(&mut self, request: u64, link: LinkId) {
        self.take_stray(request, link);
    }

    fn take_stray(&mut self, request: u64, link: LinkId) -> bool {
        let before = self.strays.len();
        self.strays.retain(|stray| *stray != (request, link));
        self.strays.len() < before
    }

    pub(super) fn on_link_lost(&mut self, link: LinkId) {
        let before = self.strays.len();
        self.strays.retain(|(_, stray)| *stray != link);
        self.never_close |= self.strays.len() < before;
    }

    /// Records that the client will never learn the result of an attempt. The cluster may still process that
    /// attempt at any time, so the session must stay open to detect it as a duplicate.
    pub(super) fn on_attempt_lost(&mut self) {
        self.never_close = true;
    }

    /// Switches to a new client id after a failed write, if the write's outcome is unknown or the cluster has
    /// discarded the session or its results.
    pub(super) fn on_failed(&mut self, error: &Error) {
        if let Error::SessionExpired | Error::OutcomeForgotten | Error::Unknown { .. } = error {
            *self = Self::new();
        }
    }

    /// Returns the id for the write that closes the session, and stops using the session. Returns `None` if
    /// no session was opened or closing it is not safe.
    pub(super) fn take_to_close(&mut self) -> Option<WriteId> {
        let is_safe = !self.never_close && self.strays.is_empty();
        let old = is_safe.then(|| std::mem::replace(self, Self::new()))?;
        old.client.map(|client| WriteId { client, sequence: old.next })
    }
}
