//! The key-value data, ordered by key.

mod digest;
mod key_values;
mod tree;

use std::ops::Bound;

use bytes::Bytes;

pub(super) use digest::Hash64;
pub(super) use key_values::KeyValues;
pub(super) use tree::{Keyed, Leaf, Leaves, Tree};

use crate::wire::client::{MAX_SCAN_BYTES, MAX_SCAN_PAIRS};
use key_values::KeyValue;
use tree::SharedLeaf;

/// The hash seed (domain) that keeps the hashes of key-value pairs distinct from those of other objects.
const PAIR_DOMAIN: u64 = 1;

/// One page of a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StorePage {
    /// The key-value pairs, in byte order of their keys.
    pub pairs: Vec<(Bytes, Bytes)>,
    /// Whether more matching keys follow this page.
    pub more: bool,
}

/// Values of at least this many bytes are shared with responses instead of copied, so that concurrent reads
/// do not multiply memory use. Sharing keeps the value's whole tree leaf alive, but that wastes little,
/// because such a value fills most of its leaf.
const SHARED_BYTES: usize = 4 << 10;

/// A reference to a stored value. It keeps the tree leaf that contains the value alive.
struct SharedValue {
    pairs: SharedLeaf<KeyValues>,
    at: usize,
}

impl AsRef<[u8]> for SharedValue {
    fn as_ref(&self) -> &[u8] {
        self.pairs.pair(self.at).value
    }
}

/// An ordered map from keys to values. Cloning takes constant time, and the clone does not see later changes.
///
/// Invariant: `sums` covers all key-value pairs.
#[derive(Clone, Default)]
pub(super) struct Store {
    pairs: Tree<KeyValues>,
    sums: Sums,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Sums {
    /// The wrapping sum of the hashes of all pairs.
    digest: u64,
    /// The total size of all keys and values.
    bytes: u64,
    /// The total size of all pairs that were ever added or removed, which measures the work done by writes.
    changed_bytes: u64,
}

impl Sums {
    fn add(&mut self, pair: KeyValue<'_>) {
        self.digest = self.digest.wrapping_add(hash(pair));
        self.bytes += pair.len() as u64;
        self.changed_bytes += pair.len() as u64;
    }

    fn subtract(&mut self, pair: KeyValue<'_>) {
        self.digest = self.digest.wrapping_sub(hash(pair));
        self.bytes -= pair.len() as u64;
        self.changed_bytes += pair.len() as u64;
    }
}

fn hash(KeyValue { key, value }: KeyValue<'_>) -> u64 {
    Hash64::new(PAIR_DOMAIN).bytes(key).bytes(value).finish()
}

impl Store {
    /// Returns the number of keys.
    pub(super) fn len(&self) -> usize {
        self.pairs.len()
    }

    /// Returns the sum of the hashes of all pairs. It depends only on the data, not on the order of writes.
    pub(super) fn digest(&self) -> u64 {
        self.sums.digest
    }

    /// Returns the total size of all keys and values, in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.sums.bytes
    }

    /// Returns the total bytes of all pairs that were ever added or removed. Every such pair had to be
    /// hashed, so the total measures the work done by writes.
    pub(super) fn changed_bytes(&self) -> u64 {
        self.sums.changed_bytes
    }

    /// Returns the value of `key`, or `None` if the key does not exist.
    pub(super) fn get(&self, key: &[u8]) -> Option<&[u8]> {
        self.pairs.find(key).map(|(pairs, at)| pairs.pair(at).value)
    }

    /// Returns the value of `key` as owned bytes, for a response that may outlive later writes. Small values
    /// are copied and large ones are shared.
    pub(super) fn get_shared(&self, key: &[u8]) -> Option<Bytes> {
        let (pairs, at) = self.pairs.find(key)?;
        let value = pairs.pair(at).value;
        Some(match value.len() < SHARED_BYTES {
            true => Bytes::copy_from_slice(value),
            false => Bytes::from_owner(SharedValue { pairs: self.pairs.share(key), at }),
        })
    }

    /// Sets `key` to `value`.
    ///
    /// # Panics
    /// If the key is longer than 65,535 bytes. [`super::check_write`] rejects such keys earlier.
    pub(super) fn put(&mut self, key: &[u8], value: &[u8]) {
        let pair = KeyValue { key, value };
        self.sums.add(pair);
        self.pairs.change(key, |pairs, at| match at {
            Ok(at) => {
                self.sums.subtract(pairs.pair(at));
                pairs.replace(at, pair);
            }
            Err(at) => pairs.insert(at, pair),
        });
    }

    /// Inserts `key` if it sorts after all existing keys, and returns whether it did. This is faster than
    /// [`Store::put`] for sorted input.
    ///
    /// # Panics
    /// If the key is longer than 65,535 bytes.
    pub(super) fn push(&mut self, key: &[u8], value: &[u8]) -> bool {
        let pair = KeyValue { key, value };
        let is_above = self.pairs.push(|pairs| pairs.push(pair));
        if is_above {
            self.sums.add(pair);
        }
        is_above
    }

    /// Removes `key`, and returns whether it existed.
    pub(super) fn delete(&mut self, key: &[u8]) -> bool {
        self.pairs.change(key, |pairs, at| {
            let Ok(at) = at else { return false };
            self.sums.subtract(pairs.pair(at));
            pairs.remove(at);
            true
        })
    }

    /// Returns one page of the key-value pairs whose keys start with `prefix` and sort after `after`.
    ///
    /// The page has at most `limit` and [`MAX_SCAN_PAIRS`] pairs, and at most [`MAX_SCAN_BYTES`] unless a
    /// single pair is larger. It is empty only if no pairs are left or `limit` is 0.
    pub(super) fn scan(&self, prefix: &[u8], after: Option<&[u8]>, limit: u32) -> StorePage {
        let lower = match after {
            Some(after) if after >= prefix => Bound::Excluded(after),
            _ => Bound::Included(prefix),
        };
        let limit = limit.min(MAX_SCAN_PAIRS) as usize;
        let (mut pairs, mut bytes) = (Vec::new(), 0);
        let found = self.pairs.range(lower).map(|(pairs, at)| pairs.pair(at));
        for pair in found.take_while(|pair| pair.key.starts_with(prefix)) {
            bytes += pair.len();
            if pairs.len() == limit || (bytes > MAX_SCAN_BYTES && !pairs.is_empty()) {
                return StorePage { pairs, more: true };
            }
            pairs.push((Bytes::copy_from_slice(pair.key), Bytes::copy_from_slice(pair.value)));
        }
        StorePage { pairs, more: false }
    }

    /// Consumes the store and returns its leaves in key order.
    pub(super) fn into_leaves(self) -> Leaves<KeyValues> {
        self.pairs.into_leaves()
    }

    /// Recomputes the digest from all key-value pairs.
    #[cfg(test)]
    pub(super) fn recomputed_digest(&self) -> u64 {
        let mut sums = Sums::default();
        self.pairs.range(Bound::Unbounded).for_each(|(pairs, at)| sums.add(pairs.pair(at)));
        sums.digest
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    type Model = BTreeMap<Vec<u8>, Vec<u8>>;

    fn pairs(store: &Store) -> Model {
        let page = store.scan(b"", None, u32::MAX);
        assert!(!page.more);
        page.pairs.into_iter().map(|(key, value)| (key.to_vec(), value.to_vec())).collect()
    }

    /// Scans `prefix` in pages of `limit` pairs, as a client would.
    fn paged(store: &Store, prefix: &[u8], limit: u32) -> Vec<(Bytes, Bytes)> {
        let mut pairs: Vec<(Bytes, Bytes)> = Vec::new();
        loop {
            let after = pairs.last().map(|(key, _)| key.clone());
            let page = store.scan(prefix, after.as_deref(), limit);
            assert!(page.pairs.len() <= limit as usize && (!page.more || page.pairs.len() == limit as usize));
            pairs.extend(page.pairs);
            if !page.more {
                return pairs;
            }
        }
    }

    /// Generates short keys from a small alphabet, so that keys repeat and share prefixes.
    fn key() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(prop_oneof![Just(0), Just(b'a'), Just(255)], 1..6)
    }

    /// Generates mostly short values, and some so large that only a few fit in a leaf.
    fn value() -> impl Strategy<Value = Vec<u8>> {
        let size = prop_oneof![8 => 0..4_usize, 4 => 50..400_usize, 1 => Just(3_000), 1 => Just(20_000)];
        (any::<u8>(), size).prop_map(|(byte, size)| vec![byte; size])
    }

    proptest! {
        #[test]
        fn store_after_any_changes_equals_the_model(
            changes in prop::collection::vec((key(), prop::option::of(value())), 0..400)
        ) {
            let (mut store, mut model) = (Store::default(), Model::new());
            for (key, value) in changes {
                match value {
                    Some(value) => {
                        store.put(&key, &value);
                        model.insert(key.clone(), value);
                    }
                    None => prop_assert_eq!(store.delete(&key), model.remove(&key).is_some()),
                }
                prop_assert_eq!(store.get(&key).map(<[u8]>::to_vec), model.get(&key).cloned());
                prop_assert_eq!(store.get_shared(&key).map(Vec::from), model.get(&key).cloned());
            }
            store.pairs.clone().into_leaves().for_each(|leaf| leaf.check());
            prop_assert_eq!(store.len(), model.len());
            prop_assert_eq!(store.digest(), store.recomputed_digest());
            let bytes: usize = model.iter().map(|(key, value)| key.len() + value.len()).sum();
            prop_assert_eq!(store.bytes(), bytes as u64);
            prop_assert_eq!(pairs(&store), model);
        }

        #[test]
        fn scan_by_any_prefix_and_page_size_equals_the_model(
            keys in prop::collection::btree_set(key(), 0..80), prefix in prop::option::of(key())
        ) {
            let prefix = prefix.unwrap_or_default();
            let mut store = Store::default();
            for key in &keys {
                store.put(key, b"value");
            }
            let expected: Vec<_> = keys.iter().filter(|key| key.starts_with(&prefix)).collect();
            for limit in 1..=keys.len() as u32 + 1 {
                let pairs = paged(&store, &prefix, limit);
                prop_assert!(pairs.iter().map(|(key, _)| key).eq(expected.iter().copied()));
            }
        }
    }

    #[test]
    fn clone_does_not_see_later_changes() {
        let mut store = Store::default();
        for number in 0..5000_u32 {
            store.put(&number.to_be_bytes(), b"before");
        }
        let (clone, before, digest) = (store.clone(), pairs(&store), store.digest());
        for number in (0..6000_u32).step_by(3) {
            store.put(&number.to_be_bytes(), b"after");
            store.delete(&(number + 1).to_be_bytes());
        }
        assert_eq!(pairs(&clone), before);
        assert_eq!((clone.digest(), clone.recomputed_digest()), (digest, digest));
        assert_ne!(store.digest(), digest);
    }

    #[test]
    fn large_value_is_shared_and_unaffected_by_later_writes() {
        let mut store = Store::default();
        store.put(b"large", &[1; SHARED_BYTES]);
        let [one, other] = [(), ()].map(|()| store.get_shared(b"large").unwrap());
        assert_eq!(one.as_ptr(), other.as_ptr());
        store.put(b"large", &[2; SHARED_BYTES]);
        assert_eq!((&one[..], store.get(b"large")), (&[1; SHARED_BYTES][..], Some(&[2; SHARED_BYTES][..])));
    }

    #[test]
    fn digest_is_independent_of_write_order() {
        let (mut upwards, mut downwards) = (Store::default(), Store::default());
        for number in 0..1000_u32 {
            upwards.put(&number.to_be_bytes(), b"x");
            downwards.put(&(999 - number).to_be_bytes(), b"another");
        }
        assert_ne!(upwards.digest(), downwards.digest());
        for number in 0..1000_u32 {
            downwards.put(&number.to_be_bytes(), b"x");
        }
        assert_eq!(upwards.digest(), downwards.digest());
        downwards.delete(&[0; 4]);
        assert_ne!(upwards.digest(), downwards.digest());
    }

    #[test]
    fn scan_page_is_full_at_the_byte_limit_but_never_empty() {
        let mut store = Store::default();
        let half = vec![7; MAX_SCAN_BYTES / 2 - 1];
        store.put(b"a", &half);
        store.put(b"b", &half);
        store.put(b"c", &vec![7; MAX_SCAN_BYTES]);
        store.put(b"d", b"");
        let keys = |after: Option<&[u8]>| {
            let page = store.scan(b"", after, u32::MAX);
            (page.pairs.iter().map(|(key, _)| key[0]).collect::<Vec<_>>(), page.more)
        };
        assert_eq!(keys(None), (b"ab".to_vec(), true));
        assert_eq!(keys(Some(b"b")), (b"c".to_vec(), true));
        assert_eq!(keys(Some(b"c")), (b"d".to_vec(), false));
    }

    #[test]
    fn scan_stops_at_the_protocol_pair_limit() {
        let mut store = Store::default();
        for number in 0..=MAX_SCAN_PAIRS {
            store.put(&number.to_be_bytes(), b"");
        }
        let page = store.scan(b"", None, u32::MAX);
        assert_eq!((page.pairs.len(), page.more), (MAX_SCAN_PAIRS as usize, true));
        assert_eq!(store.scan(b"", None, 0), StorePage { pairs: Vec::new(), more: true });
        assert_eq!(store.scan(b"none", None, 0), StorePage { pairs: Vec::new(), more: false });
    }

    #[test]
    fn scan_after_a_key_outside_the_prefix_stays_within_the_prefix() {
        let mut store = Store::default();
        store.put(b"ab", b"");
        store.put(b"b1", b"");
        assert_eq!(store.scan(b"b", Some(b"a"), 9).pairs.len(), 1);
        assert_eq!(store.scan(b"b", Some(b"c"), 9).pairs.len(), 0);
        assert_eq!(store.scan(b"b", Some(b"b"), 9).pairs.len(), 1);
    }
}
