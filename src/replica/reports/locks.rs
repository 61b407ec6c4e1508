//! Lists the keys that have a lease, with what only this node knows about their deadlines, holders and
//! ages.

use kvstore_core::time::Instant;
use kvstore_protocol::client::users::{Author, is_valid_name};
use kvstore_protocol::client::{LeaseOrigin, RequestResult, ResponseBody};

use super::Reports;
use crate::replica::leases::{Holder, Sender};

impl Reports<'_> {
    /// Returns a page of the leased keys with `prefix`, and adds its work to `work_bytes`. Unless
    /// `author` has the role `root`, the page has only that user's addresses.
    pub(super) fn leased_keys(
        &self,
        now: Instant,
        author: &Author,
        prefix: &[u8],
        from: &[u8],
        work_bytes: &mut u64,
    ) -> RequestResult<ResponseBody> {
        let is_root = self.state.require_root(author).is_ok();
        let viewer = self.state.users().name_of(author)?;
        let is_hidden = |user: Option<&str>| !is_root && user != viewer;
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
            // One user may have granted the lease, and another one renewed it. The caller's address
            // belongs to the first, and the origin to the second.
            let is_granter_hidden = is_hidden(key.user.as_deref());
            if let Some(holder) = self.leases.holders.get(key.lease) {
                key.user.clone_from(&holder.user);
                if !is_hidden(key.user.as_deref()) {
                    key.origin = self.origin_of(holder);
                }
            }
            if is_granter_hidden || is_hidden(key.user.as_deref()) {
                (key.caller_address, key.is_proxied) = (None, false);
            }
        }
        Ok(ResponseBody::LeasedKeys(page))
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
