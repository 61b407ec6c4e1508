//! Finds the locks and elections among the keys that have a lease, for `kv_client locks`.
//!
//! The nodes know nothing about locks. In etcd's layout, which our client shares, each contender
//! for `NAME` has the key `NAME/<its lease in hex>`, and the oldest of these keys holds the lock.

use bytes::Bytes;
use kvstore_client::LockMode;
use kvstore_client::unstable::dispatcher::lock_name;
use kvstore_protocol::client::LeasedKey;

/// The maximum number of waiters that are listed for one lock. The others are only counted.
const MAX_LISTED_WAITERS: usize = 10;

/// A lock or an election that is held.
pub(crate) struct HeldLock {
    pub(crate) name: Vec<u8>,
    pub(crate) mode: LockMode,
    /// The holders, oldest first. There is at least one.
    pub(crate) holders: Vec<LeasedKey>,
    /// The value of an exclusive holder, if it has a short one.
    pub(crate) value: Option<Bytes>,
    /// The first waiters, in the order in which they will get the lock.
    pub(crate) waiters: Vec<LeasedKey>,
    /// The number of all waiters, or `None` for a lock that is a single key and has no queue.
    pub(crate) waiter_count: Option<u64>,
}

/// The leased keys directly below one name.
#[derive(Default)]
struct Queue {
    name: Vec<u8>,
    contenders: Vec<LeasedKey>,
    /// The oldest few keys with a TTL, oldest first. They matter only if they block a contender.
    expiring: Vec<LeasedKey>,
}

impl Queue {
    /// Returns the lock, unless there is no contender for it.
    fn into_lock(self) -> Option<HeldLock> {
        let Self { name, contenders: mut keys, expiring } = self;
        let newest = keys.iter().map(|key| key.create_revision).max()?;
        keys.extend(expiring.into_iter().filter(|key| key.create_revision < newest));
        keys.sort_by_key(|key| key.create_revision);
        let mode = LockMode::of_value(&keys[0].short_value);
        let peers = keys.iter().take_while(|key| LockMode::of_value(&key.short_value) == mode);
        let mut waiters = keys.split_off(peers.count().min(mode.capacity()).max(1));
        let waiter_count = Some(waiters.len() as u64);
        waiters.truncate(MAX_LISTED_WAITERS);
        Some(HeldLock { name, mode, holders: keys, value: None, waiters, waiter_count })
    }
}

/// Groups leased keys, which must arrive in key order, into locks.
///
/// Invariant: the name of each queue in `open` is a path prefix of the next one's. There can be
/// several, because the keys of `a/b` may lie between those of `a`.
#[derive(Default)]
pub(crate) struct Finder {
    /// Whether every key with a granted lease that is in no lock's queue counts as a lock of its own.
    lists_all_keys: bool,
    open: Vec<Queue>,
    /// The locks whose keys have all arrived. The caller removes them.
    pub(crate) complete: Vec<HeldLock>,
    /// The number of keys with a granted lease that were not taken for a lock.
    pub(crate) skipped: u64,
}

impl Finder {
    /// Creates a finder. With `lists_all_keys`, every key with a granted lease that is in no lock's
    /// queue counts as a lock of its own.
    pub(crate) fn new(lists_all_keys: bool) -> Self {
        Self { lists_all_keys, ..Self::default() }
    }

    /// Completes the remaining locks. Call it after the last key.
    pub(crate) fn finish(&mut self) {
        self.complete.extend(self.open.drain(..).filter_map(Queue::into_lock));
    }

    /// Adds the next key, and completes the locks that can have no further keys.
    pub(crate) fn add(&mut self, mut key: LeasedKey) {
        // Copy the slices of the response, which would keep the whole page in memory.
        key.key = Bytes::copy_from_slice(&key.key);
        key.short_value = Bytes::copy_from_slice(&key.short_value);
        let has_ended = |queue: &mut Queue| {
            !key.key.strip_prefix(&queue.name[..]).is_some_and(|rest| rest.starts_with(b"/"))
        };
        while let Some(queue) = self.open.pop_if(has_ended) {
            self.complete.extend(queue.into_lock());
        }
        if let Some(name) = lock_name(&key.key, key.lease) {
            self.queue(name).contenders.push(key);
        } else if key.is_key_lease {
            let Some(slash) = key.key.iter().rposition(|byte| *byte == b'/') else { return };
            let keys = &mut self.queue(&key.key[..slash]).expiring;
            keys.insert(keys.partition_point(|it| it.create_revision <= key.create_revision), key);
            keys.truncate(1 + MAX_LISTED_WAITERS);
        } else if self.lists_all_keys || is_known_single_key_lock(&key.key) {
            let (mode, value, waiters, waiter_count) = Default::default();
            let (name, holders) = (key.key.to_vec(), vec![key]);
            self.complete.push(HeldLock { name, mode, holders, value, waiters, waiter_count });
        } else {
            self.skipped += 1;
        }
    }

    fn queue(&mut self, name: &[u8]) -> &mut Queue {
        if self.open.last().is_none_or(|queue| queue.name != name) {
            self.open.push(Queue { name: name.to_vec(), ..Queue::default() });
        }
        self.open.last_mut().expect("the queue is open by now")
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
            is_key_lease: false,
            short_value: Bytes::new(),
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
        finder.finish();
        let found: Vec<_> = (finder.complete.iter())
            .map(|lock| (&lock.name[..], lock.holders[0].lease.0, lock.waiter_count))
            .collect();
        assert_eq!(
            found,
            [(&b"a/5"[..], 7, Some(0)), (b"a/leader", 8, None), (b"a", 199, Some(183))]
        );
        assert!(finder.complete[2].waiters.iter().map(|key| key.lease.0).eq((189..199).rev()));
        assert_eq!(finder.skipped, 1);
    }

    /// Returns the leases of each lock's holders, and of its waiters.
    fn queues(keys: impl IntoIterator<Item = LeasedKey>) -> Vec<[Vec<i64>; 2]> {
        let mut finder = Finder::new(true);
        keys.into_iter().for_each(|key| finder.add(key));
        finder.finish();
        let leases = |keys: &[LeasedKey]| keys.iter().map(|key| key.lease.0).collect();
        finder.complete.iter().map(|lock| [leases(&lock.holders), leases(&lock.waiters)]).collect()
    }

    #[test]
    fn key_with_a_ttl_is_listed_only_if_it_blocks_a_contender() {
        let expiring =
            |key, lease, created| LeasedKey { is_key_lease: true, ..leased(key, lease, created) };
        let keys = [
            expiring("calls/alice", 1, 1),
            leased("job/2", 2, 5),
            expiring("job/early", 3, 4),
            expiring("job/late", 4, 6),
            expiring("plain", 5, 1),
        ];
        assert_eq!(queues(keys), [[vec![3], vec![2]]]);
    }

    #[test]
    fn all_holders_of_slots_and_all_readers_are_listed() {
        let (slots, shared) = ("kvstore-lock:slots=2", "kvstore-lock:shared");
        for (values, holders) in
            [([slots; 4], 2), ([shared, shared, shared, ""], 3), (["", shared, shared, ""], 1)]
        {
            let keys = (1..).zip(values).map(|(id, value)| LeasedKey {
                short_value: value.into(),
                ..leased(&format!("a/{id}"), id, id as u64)
            });
            assert_eq!(
                queues(keys),
                [[Vec::from_iter(1..=holders), Vec::from_iter(holders + 1..=4)]]
            );
        }
    }
}
