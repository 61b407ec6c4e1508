//! Message mode: what two processes say of themselves when they meet, and whether they want a link.

use kvstore::replica::Replica;
use kvstore::server::node::membership;
use kvstore::server::peers::Membership;
use kvstore::types::{BootNumber, ClusterId, LogIndex};
use kvstore::wire::entry::{Configuration, Member, MemberRow};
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
    Knock,
    /// Not yet, or never.
    Stranger,
    /// It was a member up to this index.
    Removed(LogIndex),
}

impl Hello {
    pub(crate) fn of(member: Member, boot: BootNumber, replica: &Replica<SimDisk>) -> Self {
        let admission = membership(replica).admission;
        let cluster = admission.map(|admission| (admission.cluster, admission.index));
        Self { member, boot, last_index: replica.durable_index(), cluster }
    }

    pub(crate) fn is_of_cluster(&self) -> bool {
        self.cluster.is_some()
    }

    /// As the server decides it (`server/peers/may_link.rs`). `listed` are the nodes of `--peers`.
    pub(crate) fn judge(&self, own: &Membership, listed: &[usize]) -> Verdict {
        let has = |all: &Configuration| all.member(self.member.id) == Some(self.member);
        let is_in = own.configurations.iter().any(has);
        match self.cluster {
            _ if own.admission.is_none() => Verdict::Link,
            None if own.configurations.first().is_some_and(has) => Verdict::Link,
            None => {
                let row = own.configurations.last().and_then(|all| all.row(self.member.id));
                if row.is_some_and(MemberRow::is_awaited) && !is_in {
                    Verdict::Knock
                } else {
                    Verdict::Stranger
                }
            }
            Some(_) if is_in => Verdict::Link,
            Some((_, admitted)) if admitted > own.committed => {
                match own.vouched.contains(&self.member) || listed.contains(&index_of(self.member.id)) {
                    true => Verdict::Link,
                    false => Verdict::Stranger,
                }
            }
            Some(_) => own.removed.get(&self.member).copied().map_or(Verdict::Stranger, Verdict::Removed),
        }
    }
}
