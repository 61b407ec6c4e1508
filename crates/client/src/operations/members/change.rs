//! The changes of members that a caller can request.

use bytes::Bytes;
use kvstore_core::types::NodeId;
use kvstore_protocol::address;
use kvstore_protocol::client::MemberChange as Wire;
use kvstore_wire::entry::LeaderPriority;

/// A request for [`change_members`](crate::AsyncClient::change_members). Each address is the
/// `HOST:PORT` at which the other members reach the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberChange(pub(super) Wire);

impl MemberChange {
    /// Invites the node `id` to join from `address`. Start it on an empty data directory, and
    /// forbid it to bootstrap a cluster of its own. It becomes a voter once it has caught up.
    ///
    /// A cluster of one rejects the change if its node lists no other member and may bootstrap.
    pub fn add(id: NodeId, address: impl ToString) -> Self {
        let address = Some(canonical(address));
        Self(Wire::Add { id, read_only: false, address, metadata: Bytes::new() })
    }

    /// Invites a node like [`add`](Self::add), but as a member that does not vote.
    pub fn add_reader(id: NodeId, address: impl ToString) -> Self {
        let address = Some(canonical(address));
        Self(Wire::Add { id, read_only: true, address, metadata: Bytes::new() })
    }

    /// Turns the reader `id` into a voter.
    #[must_use]
    pub fn promote(id: NodeId) -> Self {
        Self(Wire::Promote { id })
    }

    /// Lets the member `id`, which has lost its data, join again at its address with an empty data
    /// directory. The cluster rejects this while the member responds with its old directory.
    #[must_use]
    pub fn replace(id: NodeId) -> Self {
        Self(Wire::replace(id, None))
    }

    /// Invites the node `new` to join from `address`, and removes the member `old` once `new` has
    /// caught up. The two ids may be the same.
    pub fn replace_with(old: NodeId, new: NodeId, address: impl ToString) -> Self {
        let new = Some(new).filter(|new| *new != old);
        Self(Wire::Replace { old, new, address: Some(canonical(address)) })
    }

    /// Makes the cluster look for the unresponsive member `id` at `address`, to which it has moved
    /// with its data directory.
    pub fn move_to(id: NodeId, address: impl ToString) -> Self {
        Self(Wire::Move { id, address: canonical(address) })
    }

    /// Removes these members, whose nodes then stop. The cluster rejects this if it tolerates the
    /// failure of a voter now, but would not afterwards.
    pub fn remove(ids: impl IntoIterator<Item = NodeId>) -> Self {
        Self(Wire::Remove { ids: ids.into_iter().collect(), force: false })
    }

    /// Removes members like [`remove`](Self::remove), even if no voter may fail afterwards.
    pub fn force_remove(ids: impl IntoIterator<Item = NodeId>) -> Self {
        Self(Wire::Remove { ids: ids.into_iter().collect(), force: true })
    }

    /// Sets how much the member `id` is preferred as the leader. See [`Member::priority`].
    ///
    /// [`Member::priority`]: crate::Member::priority
    #[must_use]
    pub fn set_priority(id: NodeId, priority: u8) -> Self {
        Self(Wire::SetPriority { id, priority: LeaderPriority(priority) })
    }
}

/// This conversion is not stable. It serves `kv_client`, which can also invite from any address.
impl From<Wire> for MemberChange {
    fn from(change: Wire) -> Self {
        Self(change)
    }
}

/// Returns the form in which the log records `address`. An invalid one is kept, so that the call
/// that sends it can name it in its error.
fn canonical(address: impl ToString) -> String {
    let text = address.to_string();
    address::parse_reachable(&text).unwrap_or(text)
}
