//! Reads for operators, which walk all keys with a prefix one limited page at a time.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvstore_core::types::account::{Account, Caller};
use kvstore_core::types::{ClusterTime, Revision};
use kvstore_protocol::client::prefix::first_level;
use kvstore_protocol::client::users::{Author, ROOT};
use kvstore_protocol::client::{
    LeaseOrigin, LeasedKey, LeasedKeysPage, SHORT_VALUE_BYTES, SegmentUsage, SpaceUsage,
    UsageCursor, UsagePage, quota,
};

use super::StateMachine;
use super::keyspace::{CHUNK_WORK_BYTES, EXAMINED_KEY_BYTES};
use super::quota::LEASE_BYTES;

/// A page ends after this much work. An item counts at least as much as it adds to the response, so
/// this also keeps the page within one frame.
pub(super) const PAGE_WORK_BYTES: u64 = 2 << 20;
/// The work of counting one version of a key, besides the length of that key.
const VERSION_WORK_BYTES: u64 = 2 * EXAMINED_KEY_BYTES;
/// The revision that stands for a key's current version, so that it sorts after all changes of that
/// key in the history.
const CURRENT: Revision = Revision(u64::MAX);

impl StateMachine {
    /// Returns one page of the space that the keys with `prefix` and their history use, grouped by
    /// the segment of the key that follows `prefix`. Adds the work that this takes to `work_bytes`.
    /// It omits the history that is hidden from `author`, because that names deleted keys.
    ///
    /// The history is read in key order, so each segment is complete before the next one begins. A
    /// client can therefore find the largest segments exactly, without remembering all the others.
    pub fn usage(
        &self,
        author: &Author,
        prefix: &[u8],
        from: &UsageCursor,
        work_bytes: &mut u64,
    ) -> UsagePage {
        let keyspace = self.readable();
        let start = (&from.key[..], from.revision).max((prefix, Revision(0)));
        let pairs = keyspace.store.starting_at(start.0).map(|pair| {
            let live_bytes = quota::pair_bytes(pair.key, pair.value, pair.lease);
            ((pair.key, CURRENT), SpaceUsage { keys: 1, live_bytes, ..SpaceUsage::default() })
        });
        let oldest = self.first_visible_change(author);
        let changes = keyspace.history.sizes_by_key(oldest, start).map(|(place, history_bytes)| {
            (place, SpaceUsage { changes: 1, history_bytes, ..SpaceUsage::default() })
        });
        let (mut pairs, mut changes) = (pairs.peekable(), changes.peekable());
        let versions = std::iter::from_fn(|| {
            let is_first = |change: &(_, _)| pairs.peek().is_none_or(|pair| change.0 < pair.0);
            changes.next_if(is_first).or_else(|| pairs.next())
        });

        let lease_bytes = LEASE_BYTES * self.leases.len() as u64;
        let mut page = UsagePage { lease_bytes, ..UsagePage::default() };
        let mut page_bytes = 0;
        for ((key, revision), usage) in versions {
            let Some(rest) = key.strip_prefix(prefix) else { break };
            if page_bytes >= PAGE_WORK_BYTES {
                page.next = Some(UsageCursor { key: Bytes::copy_from_slice(key), revision });
                break;
            }
            page_bytes += VERSION_WORK_BYTES + key.len() as u64;
            let level = first_level(rest);
            if !page.segments.last_mut().is_some_and(|last| last.absorb(prefix, level, usage)) {
                page.segments.push(SegmentUsage { segment: Bytes::copy_from_slice(level), usage });
            }
        }
        *work_bytes += page_bytes + self.history_search_bytes();
        page
    }

    /// Returns the work of finding a key in each chunk of the history.
    pub(super) fn history_search_bytes(&self) -> u64 {
        self.changes().chunks_after(self.changes().compacted()) as u64 * CHUNK_WORK_BYTES
    }

    /// Returns one page of the keys with `prefix` that have a lease, starting at the key `from`, at
    /// the cluster time `now`. Adds the work that this takes to `work_bytes`.
    ///
    /// The state does not record which client renews a lease. Each key's `origin` is therefore
    /// `Unknown`, and its `user` is the user that the lease is charged to. A lease whose deadline
    /// only the leader knows is shown with its whole TTL.
    pub fn leased_keys(
        &self,
        prefix: &[u8],
        from: &[u8],
        now: ClusterTime,
        work_bytes: &mut u64,
    ) -> LeasedKeysPage {
        let pairs = self.readable().store.starting_at(from.max(prefix));
        let users = BTreeMap::from_iter(self.users.names().map(|it| (Account::of_user(it), it)));
        let mut page = LeasedKeysPage::default();
        let mut page_bytes = 0;
        for pair in pairs.take_while(|pair| pair.key.starts_with(prefix)) {
            if page_bytes >= PAGE_WORK_BYTES {
                page.next = Some(Bytes::copy_from_slice(pair.key));
                break;
            }
            page_bytes += EXAMINED_KEY_BYTES + pair.key.len() as u64;
            let Some(lease) = self.leases.get(pair.lease) else { continue };
            page_bytes += LeasedKey::OVERHEAD_BYTES as u64;
            let deadline = self.leases.replicated_deadline(lease);
            let known = self.changes().first_timestamp_from(pair.create_revision);
            // Try the caller's account first. If a gateway with a certificate requested the lease,
            // `payer.account` is the gateway's account, not its caller's.
            // Any client can name any caller, so that claim counts only if it is not from an
            // ordinary user.
            let granter = users.get(&lease.payer.account);
            let may_name_caller = granter.is_none_or(|name| *name == ROOT);
            let user =
                users.get(&lease.payer.caller.client).filter(|_| may_name_caller).or(granter);
            page.keys.push(LeasedKey {
                key: Bytes::copy_from_slice(pair.key),
                create_revision: pair.create_revision,
                value_bytes: pair.value.len() as u64,
                age_ms: known.map_or(0, |(_, time)| now.0.saturating_sub(time.0)),
                is_age_exact: known.is_some_and(|(revision, _)| revision == pair.create_revision),
                lease: lease.id,
                ttl_ms: lease.ttl_ms,
                remaining_ms: deadline.map_or(lease.ttl_ms, |time| time.0.saturating_sub(now.0)),
                caller_address: lease.payer.caller_address,
                is_proxied: lease.payer.caller != Caller::NONE,
                user: user.map(|name| (*name).to_owned()),
                origin: LeaseOrigin::Unknown,
                is_key_lease: lease.is_key_lease(),
                short_value: match pair.value.len() {
                    0..=SHORT_VALUE_BYTES => Bytes::copy_from_slice(pair.value),
                    _ => Bytes::new(),
                },
            });
        }
        *work_bytes += page_bytes;
        page
    }
}
