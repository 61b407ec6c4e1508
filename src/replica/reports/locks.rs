//! Lists the keys that have a lease, with what only this node knows about their holders and ages.

use kvstore_core::time::Instant;
use kvstore_core::types::{LeaseId, LogIndex};
use kvstore_protocol::client::users::{Author, is_valid_name};
use kvstore_protocol::client::{Command, LeaseOrigin, Operation, ResponseBody};

use super::Replica;
use super::leases::{Holder, Sender};
use super::transport::{ClientConnection, Waiter};

impl Replica {
    /// Returns the author of `command` and the client that waits for it at `index`, if the command
    /// is a grant that this leader has proposed.
    pub(super) fn requester_of_grant(
        &self,
        index: LogIndex,
        command: &Command,
    ) -> Option<(Author, Waiter)> {
        let Command::Write { author, write, .. } = command else { return None };
        let Operation::GrantLease { .. } = write.operation else { return None };
        let waiter = self.requests.writes.newest_waiter(index, self.raft.term())?;
        Some((author.clone(), waiter))
    }

    /// Records that `author` grants or renews `lease` with the request of `waiter`.
    pub(super) fn record_holder(&mut self, lease: LeaseId, author: &Author, waiter: Waiter) {
        let sender = match waiter.client {
            ClientConnection::RELAY => self.relay.follower_of(waiter).map(Sender::Member),
            client => Some(Sender::Client(client)),
        };
        // Renewals of leases that do not exist need no permission, and must not displace others.
        if let Some(sender) = sender
            && self.state.leases().contains(lease)
        {
            let user = self.state.users().name_of(author).ok().flatten();
            self.leases.holders.record(lease, user, sender);
        }
    }

    /// Returns a page of the leased keys with `prefix`, and adds its work to `work_bytes`.
    pub(super) fn leased_keys(
        &self,
        now: Instant,
        prefix: &[u8],
        from: &[u8],
        work_bytes: &mut u64,
    ) -> ResponseBody {
        let time = self.cluster_time(now);
        let mut page = self.state.leased_keys(prefix, from, time, work_bytes);
        for key in &mut page.keys {
            if !key.is_age_exact {
                let sampled_ms = self.leases.revision_times.min_age_ms(key.create_revision, time);
                key.age_ms = key.age_ms.max(sampled_ms);
            }
            if let Some(holder) = self.leases.holders.get(key.lease) {
                key.user.clone_from(&holder.user);
                key.origin = self.origin_of(holder);
            }
        }
        ResponseBody::LeasedKeys(page)
    }

    fn origin_of(&self, holder: &Holder) -> LeaseOrigin {
        let member = match (holder.sender, holder.address.get()) {
            (Sender::Member(id), _) => id,
            (Sender::Client(_), Some(None)) => self.raft.member().id,
            (Sender::Client(_), Some(Some(address))) => {
                return LeaseOrigin::Address(address.clone());
            }
            (Sender::Client(_), None) => return LeaseOrigin::Unknown,
        };
        // A member's name comes from its operator, and must be a valid string of the protocol.
        let name = self.member_names().label(member);
        LeaseOrigin::Member(if is_valid_name(&name) { name } else { member.to_string() })
    }
}
