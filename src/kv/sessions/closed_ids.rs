//! What is remembered of library ids whose session has ended.
//!
//! A young id may open a session, so one that was closed is remembered at least until it is too old for
//! that. It takes 32 bytes, and is kept for longer while there is room. For as long as nothing younger than
//! an id was forgotten, it is certain whether that id ever had a session.

use super::ledger::Holder;
use crate::kv::store::{Hash64, Keyed, Leaves, Tree};
use crate::types::{ClientId, ClusterTime};
use crate::wire::layout::layout;

/// Set the hashes of what is here apart from those of other things.
const CLOSED_DOMAIN: u64 = 6;
const FORGOTTEN_DOMAIN: u64 = 7;

/// A client's library id. Those that were born first come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EphemeralId {
    pub(crate) born: ClusterTime,
    pub(crate) nonce: u64,
}

/// The id of a closed session, and who is charged for remembering it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClosedId {
    pub(crate) id: EphemeralId,
    pub(crate) holder: Holder,
}

/// The library ids whose session was closed, and which ones may have been forgotten.
///
/// Invariants: `digest` is the sum over `closed`; `forgotten` is the latest birth of all ids that had a session
/// and are remembered no more.
#[derive(Clone)]
pub(crate) struct ClosedIds {
    closed: Tree<Vec<ClosedId>>,
    digest: u64,
    forgotten: ClusterTime,
}

impl ClosedIds {
    /// Nothing is remembered, and nothing was forgotten that was born after this moment.
    pub(crate) fn new(forgotten: ClusterTime) -> Self {
        Self { closed: Tree::default(), digest: 0, forgotten }
    }

    /// How many closed ids are remembered.
    pub(crate) fn len(&self) -> usize {
        self.closed.len()
    }

    /// The session of this id was closed. False if that was known.
    pub(crate) fn on_closed(&mut self, closed: ClosedId) -> bool {
        let is_new = self.closed.insert(closed).is_none();
        if is_new {
            self.digest = self.digest.wrapping_add(closed.hash());
        }
        is_new
    }

    /// The closed id that was born first.
    pub(crate) fn oldest(&self) -> Option<EphemeralId> {
        self.closed.iter().next().map(|closed| closed.id)
    }

    /// This id had a session, and is remembered no more. Returns its holder if it was closed.
    pub(crate) fn forget(&mut self, id: EphemeralId) -> Option<Holder> {
        self.forgotten = self.forgotten.max(id.born);
        let closed = self.closed.remove(&id)?;
        self.digest = self.digest.wrapping_sub(closed.hash());
        Some(closed.holder)
    }

    /// Whether the session of this id was closed, as far as that is remembered.
    pub(crate) fn is_closed(&self, id: EphemeralId) -> bool {
        self.closed.get(&id).is_some()
    }

    /// Whether this id, which has no session, certainly never had one.
    pub(crate) fn is_unused(&self, id: EphemeralId) -> bool {
        self.forgotten < id.born && !self.is_closed(id)
    }

    /// Nothing was forgotten that was born after this moment.
    pub(crate) fn forgotten(&self) -> ClusterTime {
        self.forgotten
    }

    /// Equal for equal contents.
    pub(crate) fn digest(&self) -> u64 {
        self.digest.wrapping_add(Hash64::new(FORGOTTEN_DOMAIN).number(self.forgotten.0).finish())
    }

    /// Takes the closed ids apart.
    pub(crate) fn into_leaves(self) -> Leaves<Vec<ClosedId>> {
        self.closed.into_leaves()
    }

    /// Returns the holder of each closed id.
    #[cfg(test)]
    pub(crate) fn holders(&self) -> impl Iterator<Item = Holder> {
        self.closed.iter().map(|closed| closed.holder)
    }

    /// The digest computed anew, after asserting the invariants.
    #[cfg(test)]
    pub(crate) fn recomputed_digest(&self) -> u64 {
        let sum = self.closed.iter().fold(0_u64, |sum, id| sum.wrapping_add(id.hash()));
        assert_eq!(sum, self.digest);
        self.digest()
    }
}

impl EphemeralId {
    /// The id, unless it is a name.
    pub(crate) fn of(client: &ClientId) -> Option<Self> {
        match *client {
            ClientId::Ephemeral { born, nonce } => Some(Self { born, nonce }),
            ClientId::Named(_) => None,
        }
    }
}

impl ClosedId {
    fn hash(self) -> u64 {
        self.holder.hash(Hash64::new(CLOSED_DOMAIN)).number(self.id.born.0).number(self.id.nonce).finish()
    }
}

layout! { struct EphemeralId { born, nonce } }
layout! { struct ClosedId { id, holder } }

impl Keyed for ClosedId {
    type Key = EphemeralId;

    fn key(&self) -> &EphemeralId {
        &self.id
    }
}
