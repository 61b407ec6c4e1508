//! Message mode: a simplified peer handshake, and the decision whether to accept the link.

use kvstore::internals::replica::Replica;
use kvstore::internals::server::node::membership;
use kvstore::internals::server::peers::MembershipView;
use kvstore_core::types::{BootNumber, ClusterId, LogIndex};
use kvstore_wire::entry::{Configuration, Member, MemberRecord};

use super::node::index_of;

/// The identity that a process sends in a handshake.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Hello {
    pub(crate) member: Member,
    pub(crate) boot: BootNumber,
    pub(crate) last_index: LogIndex,
    /// The node's cluster and the index at which it joined, if it has joined one.
    cluster: Option<(ClusterId, LogIndex)>,
}

/// A node's decision about a peer's hello.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    Link,
    /// The peer was invited, so its arrival is reported to the leader.
    JoinRequest,
    /// The peer is not a member, at least not yet.
    NotMember,
    /// The peer was removed by the configuration at this index.
    Removed(LogIndex),
}

impl Hello {
    pub(crate) fn of(member: Member, boot: BootNumber, replica: &Replica) -> Self {
        let join_record = membership(replica).join_record;
        let cluster = join_record.map(|join_record| (join_record.cluster, join_record.index));
        Self { member, boot, last_index: replica.durable_index(), cluster }
    }

    pub(crate) fn is_of_cluster(&self) -> bool {
        self.cluster.is_some()
    }

    /// Decides whether to link, as the server does in `peers/trust/hello_checks.rs`. `listed` holds
    /// the nodes in `--peers`.
    pub(crate) fn judge(&self, local: &MembershipView, listed: &[usize]) -> Admission {
        let has = |all: &Configuration| all.member(self.member.id) == Some(self.member);
        let is_in = local.configurations.iter().any(has);
        match self.cluster {
            _ if local.join_record.is_none() => Admission::Link,
            None if local.configurations.first().is_some_and(has) => Admission::Link,
            None => {
                let record = local.configurations.last().and_then(|all| all.record(self.member.id));
                if record.is_some_and(MemberRecord::is_awaited) && !is_in {
                    Admission::JoinRequest
                } else {
                    Admission::NotMember
                }
            }
            Some(_) if is_in => Admission::Link,
            Some((_, joined)) if joined > local.committed => {
                match local.vouched.contains(&self.member)
                    || listed.contains(&index_of(self.member.id))
                {
                    true => Admission::Link,
                    false => Admission::NotMember,
                }
            }
            Some(_) => local
                .removed
                .get(&self.member)
                .copied()
                .map_or(Admission::NotMember, Admission::Removed),
        }
    }
}
