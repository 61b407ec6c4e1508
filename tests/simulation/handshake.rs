//! Message mode: what two processes say of themselves when they meet, and whether they want a link.

use kvstore::replica::Replica;
use kvstore::server::node::membership;
use kvstore::server::peers::MembershipView;
use kvstore::types::{BootNumber, ClusterId, LogIndex};
use kvstore::wire::entry::{Configuration, Member, MemberRecord};
use testkit::sim_disk::SimDisk;

use super::node::index_of;

/// What a process says of itself.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Hello {
    pub(crate) member: Member,
    pub(crate) boot: BootNumber,
    pub(crate) last_index: LogIndex,
    /// Its cluster, once it has an entry, and when it was admitted to it.
    cluster: Option<(ClusterId, LogIndex)>,
}

/// What a node answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Link,
    /// It was invited: the leader learns that it has come.
    JoinRequest,
    /// Not yet, or never.
    NotMember,
    /// It was a member up to this index.
    Removed(LogIndex),
}

impl Hello {
    pub(crate) fn of(member: Member, boot: BootNumber, replica: &Replica<SimDisk>) -> Self {
        let join_record = membership(replica).join_record;
        let cluster = join_record.map(|join_record| (join_record.cluster, join_record.index));
        Self { member, boot, last_index: replica.durable_index(), cluster }
    }

    pub(crate) fn is_of_cluster(&self) -> bool {
        self.cluster.is_some()
    }

    /// As the server decides it (`server/peers/may_link.rs`). `listed` are the nodes of `--peers`.
    pub(crate) fn judge(&self, local: &MembershipView, listed: &[usize]) -> Verdict {
        let has = |all: &Configuration| all.member(self.member.id) == Some(self.member);
        let is_in = local.configurations.iter().any(has);
        match self.cluster {
            _ if local.join_record.is_none() => Verdict::Link,
            None if local.configurations.first().is_some_and(has) => Verdict::Link,
            None => {
                let record = local.configurations.last().and_then(|all| all.record(self.member.id));
                if record.is_some_and(MemberRecord::is_awaited) && !is_in {
                    Verdict::JoinRequest
                } else {
                    Verdict::NotMember
                }
            }
            Some(_) if is_in => Verdict::Link,
            Some((_, joined)) if joined > local.committed => {
                match local.vouched.contains(&self.member) || listed.contains(&index_of(self.member.id)) {
                    true => Verdict::Link,
                    false => Verdict::NotMember,
                }
            }
            Some(_) => local.removed.get(&self.member).copied().map_or(Verdict::NotMember, Verdict::Removed),
        }
    }
}
