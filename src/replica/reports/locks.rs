//! Lists the keys that have a lease, with what only this node knows about their deadlines, holders and
//! ages.

use kvstore_core::time::Instant;
use kvstore_protocol::client::users::is_valid_name;
use kvstore_protocol::client::{LeaseOrigin, ResponseBody};

use super::Reports;
use crate::replica::leases::{Holder, Sender};

impl Reports<'_> {
    /// Returns a page of the leased keys with `prefix`, and adds its work to `work_bytes`.
    pub(super) fn leased_keys(
        &self,
        now: Instant,
        prefix: &[u8],
        from: &[u8],
        work_bytes: &mut u64,
    ) -> ResponseBody {
        let time = self.clock.read(now, self.state.cluster_time());
        let mut page = self.state.leased_keys(prefix, from, time, work_bytes);
        for key in &mut page.keys {
            if !key.is_age_exact {
                let sampled_ms = self.leases.revision_times.min_age_ms(key.create_revision, time);
                key.age_ms = key.age_ms.max(sampled_ms);
            }
            if let Some(deadline) = self.leases.local.get(key.lease) {
                key.remaining_ms = deadline.0.saturating_sub(time.0);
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
        // The operator chooses a member's name, so it may not be valid in the protocol. Use the id
        // in that case.
        let name = self.names().label(member);
        LeaseOrigin::Member(if is_valid_name(&name) { name } else { member.to_string() })
    }
}
