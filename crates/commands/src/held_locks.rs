//! Finds the locks and elections among the keys that have a lease, for `kv_client locks`.
//!
//! The nodes know nothing about locks. In etcd's layout, which our client shares, each contender
//! for `NAME` has the key `NAME/<its lease in hex>`, and the oldest of these keys holds the lock.

use bytes::Bytes;
use kvstore_client::unstable::dispatcher::lock_name;
use kvstore_protocol::client::LeasedKey;

/// The maximum number of waiters that are listed for one lock. The others are only counted.
const MAX_LISTED_WAITERS: usize = 10;

/// A lock or an election that is held.
pub(crate) struct HeldLock {
    pub(crate) name: Vec<u8>,
    pub(crate) holder: LeasedKey,
    /// The holder's value, if it has a short one.
    pub(crate) value: Option<Bytes>,
    /// The first waiters, in the order in which they will get the lock.
    pub(crate) waiters: Vec<LeasedKey>,
    /// The number of all waiters, or `None` for a lock that is a single key and has no queue.
    pub(crate) waiter_count: Option<u64>,
}

impl HeldLock {
    /// Adds `key` to the queue, as the holder if it is the oldest so far.
    fn add_contender(&mut self, mut key: LeasedKey) {
        if key.create_revision < self.holder.create_revision {
            std::mem::swap(&mut key, &mut self.holder);
        }
        let at = self.waiters.partition_point(|other| other.create_revision <= key.create_revision);
        self.waiters.insert(at, key);
        self.waiters.truncate(MAX_LISTED_WAITERS);
        self.waiter_count = self.waiter_count.map(|count| count + 1);
    }
}

/// Groups leased keys, which must arrive in key order, into locks.
///
/// Invariant: the name of each lock in `open` is a path prefix of the next one's. There can be
/// several, because the keys of `a/b` may lie between those of `a`.
#[derive(Default)]
pub(crate) struct Finder {
    /// Whether every leased key that is in no lock's queue counts as a lock of its own.
    lists_all_keys: bool,
    open: Vec<HeldLock>,
    /// The locks whose keys have all arrived. The caller removes them.
    pub(crate) complete: Vec<HeldLock>,
    /// The number of leased keys that were not taken for a lock.
    pub(crate) skipped: u64,
}

impl Finder {
    /// Creates a finder. With `lists_all_keys`, every leased key that is in no lock's queue counts
    /// as a lock of its own.
    pub(crate) fn new(lists_all_keys: bool) -> Self {
        Self { lists_all_keys, ..Self::default() }
    }

    /// Completes the remaining locks. Call it after the last key.
    pub(crate) fn finish(&mut self) {
        self.complete.append(&mut self.open);
    }

    /// Adds the next key, and completes the locks that can have no further keys.
    pub(crate) fn add(&mut self, mut key: LeasedKey) {
        // Copy the key, because it is a slice of the response and would keep the whole page in
        // memory.
        key.key = Bytes::copy_from_slice(&key.key);
        let has_ended = |lock: &mut HeldLock| {
            !key.key.strip_prefix(&lock.name[..]).is_some_and(|rest| rest.starts_with(b"/"))
        };
        while let Some(lock) = self.open.pop_if(has_ended) {
            self.complete.push(lock);
        }
        let held = |name, holder, waiter_count| HeldLock {
            name,
            holder,
            value: None,
            waiters: Vec::new(),
            waiter_count,
        };
        match (lock_name(&key.key, key.lease), self.open.last_mut()) {
            (Some(name), Some(lock)) if lock.name == name => lock.add_contender(key),
            (Some(name), _) => self.open.push(held(name.to_vec(), key, Some(0))),
            (None, _) if self.lists_all_keys || is_known_single_key_lock(&key.key) => {
                self.complete.push(held(key.key.to_vec(), key, None));
            }
            (None, _) => self.skipped += 1,
        }
    }
}

/// Returns whether `key` is named like a lock of python-etcd3 or like Patroni's leader key.
fn is_known_single_key_lock(key: &[u8]) -> bool {
    key.starts_with(b"/locks/") || key.ends_with(b"/leader")
}

#[cfg(test)]
mod tests {
    use kvstore_core::types::{LeaseId, Revision};
    use kvstore_protocol::client::LeaseOrigin;

    use super::*;

    fn leased(key: &str, lease: i64, create_revision: u64) -> LeasedKey {
        LeasedKey {
            key: Bytes::copy_from_slice(key.as_bytes()),
            create_revision: Revision(create_revision),
            value_bytes: 0,
            age_ms: 0,
            is_age_exact: true,
            lease: LeaseId(lease),
            ttl_ms: 0,
            remaining_ms: 0,
            caller_address: None,
            is_proxied: false,
            user: None,
            origin: LeaseOrigin::Unknown,
        }
    }

    #[test]
    fn key_is_in_a_queue_only_if_it_ends_with_its_lease() {
        for (key, lease) in [("a/b/1f", 31), ("a/b/000000000000001f", 31), ("a/b/-1f", -31)] {
            assert_eq!(lock_name(key.as_bytes(), LeaseId(lease)), Some(&b"a/b"[..]), "{key}");
        }
        for key in ["a/20", "1f", "a/", "a/1f/", "a/1000000000000001f"] {
            assert_eq!(lock_name(key.as_bytes(), LeaseId(31)), None, "{key}");
        }
    }

    #[test]
    fn queue_that_surrounds_other_keys_stays_whole_and_lists_its_first_waiters() {
        let mut finder = Finder::default();
        let mut keys = vec![leased("a/5/7", 7, 1), leased("a/leader", 8, 2), leased("a/x", 9, 3)];
        keys.extend((16..200).map(|id| leased(&format!("a/{id:x}"), id, 1_000 - id as u64)));
        keys.sort_by(|first, second| first.key.cmp(&second.key));
        keys.into_iter().for_each(|key| finder.add(key));
        let found: Vec<_> = (finder.complete.iter().chain(&finder.open))
            .map(|lock| (&lock.name[..], lock.holder.lease.0, lock.waiter_count))
            .collect();
        assert_eq!(
            found,
            [(&b"a/5"[..], 7, Some(0)), (b"a/leader", 8, None), (b"a", 199, Some(183))]
        );
        assert!(finder.open[0].waiters.iter().map(|key| key.lease.0).eq((189..199).rev()));
        assert_eq!(finder.skipped, 1);
    }
}
