//! The key-value data, ordered by key.

mod digest;
mod key_values;
mod pair;
mod span;
mod tree;

use std::ops::Range;

pub(super) use digest::Hash64;
pub(super) use key_values::{KeyValues, shrink};
use kvstore_core::types::{LeaseId, Revision};
use kvstore_protocol::client::{KeyRange, RangeEnd};
pub use pair::Pair;
pub(super) use pair::{Hashed, SharedValue, put_varint, take_varint};
pub(crate) use span::Spans;
pub use span::{End, Span};
pub(super) use tree::{Keyed, Leaf, Leaves, SelfKeyed, SharedLeaf, Tree};

/// The cost of finding, adding or removing a pair of any size, in the unit of
/// [`Store::work_bytes`].
pub(super) const PAIR_WORK_BYTES: u64 = 1 << 10;

/// An ordered map from keys to values. Cloning takes constant time, and the clone does not see
/// later changes.
///
/// Invariant: `sums` covers all key-value pairs.
#[derive(Clone, Default)]
pub(super) struct Store {
    pairs: Tree<KeyValues>,
    sums: Sums,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Sums {
    /// The wrapping sum of the hashes of all pairs.
    digest: u64,
    /// The total size of all keys and values.
    bytes: u64,
    /// See [`Store::stored_bytes`].
    stored_bytes: u64,
    /// See [`Store::work_bytes`].
    work_bytes: u64,
}

impl Sums {
    fn add(&mut self, Hashed { pair, hash }: Hashed<'_>) {
        self.digest = self.digest.wrapping_add(hash);
        self.bytes += pair.data_bytes() as u64;
        self.stored_bytes += pair.stored_bytes();
        self.work_bytes += PAIR_WORK_BYTES + pair.data_bytes() as u64;
    }

    fn subtract(&mut self, Hashed { pair, hash }: Hashed<'_>) {
        self.digest = self.digest.wrapping_sub(hash);
        self.bytes -= pair.data_bytes() as u64;
        self.stored_bytes -= pair.stored_bytes();
        self.work_bytes += PAIR_WORK_BYTES + pair.unshared_part().data_bytes() as u64;
    }
}

impl Store {
    /// Returns the number of keys.
    pub(super) fn len(&self) -> usize {
        self.pairs.len()
    }

    /// Returns the sum of the hashes of all pairs. It depends only on the data, not on the order of
    /// writes.
    pub(super) fn digest(&self) -> u64 {
        self.sums.digest
    }

    /// Returns the total size of all keys and values, in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.sums.bytes
    }

    /// Returns the sum of [`Pair::stored_bytes`] over all pairs.
    pub(super) fn stored_bytes(&self) -> u64 {
        self.sums.stored_bytes
    }

    /// Returns the work done by writes: the bytes that were copied to add or remove pairs, plus
    /// [`PAIR_WORK_BYTES`] for each.
    pub(super) fn work_bytes(&self) -> u64 {
        self.sums.work_bytes
    }

    /// Returns the pair with `key`, or `None` if the key does not exist.
    pub(super) fn pair(&self, key: &[u8]) -> Option<Pair<'_>> {
        self.pairs.find(key).map(|(pairs, at)| pairs.pair(at))
    }

    /// Sets `key` to `value` and `lease` at `revision`. Calls `observe` with the previous and the
    /// new pair.
    ///
    /// # Panics
    /// If the key is longer than 65,535 bytes. [`super::check_write`] rejects such keys earlier.
    pub(super) fn put<R>(
        &mut self,
        key: &[u8],
        value: &[u8],
        lease: LeaseId,
        revision: Revision,
        observe: impl FnOnce(Option<Hashed<'_>>, Hashed<'_>) -> R,
    ) -> R {
        let pair = Pair { key, value, mod_revision: revision, lease, ..Pair::default() };
        self.pairs.change(pair.key, |pairs, at| {
            let previous = at.ok().map(|at| pairs.pair(at).hashed());
            // If a put keeps the key's current value, share that value instead of copying it.
            // Otherwise a small transaction could double the memory that the data uses.
            let kept = previous.filter(|previous| std::ptr::eq(previous.pair.value, pair.value));
            let shared = kept
                .and_then(|kept| kept.pair.shared)
                .cloned()
                .or_else(|| SharedValue::new(pair.value));
            let (create_revision, version) = previous.map_or((revision, 1), |previous| {
                // Saturate, because a restored backup can contain any version number.
                (previous.pair.create_revision, previous.pair.version.saturating_add(1))
            });
            let new = Pair { shared: shared.as_ref(), create_revision, version, ..pair }.hashed();
            self.sums.add(new);
            if let Some(previous) = previous {
                self.sums.subtract(previous);
            }
            let result = observe(previous, new);
            match at {
                Ok(at) => pairs.replace(at, new.pair),
                Err(at) => pairs.insert(at, new.pair),
            }
            result
        })
    }

    /// Inserts `pair` if it sorts after all existing keys, and returns whether it did. This is
    /// faster than [`Store::put`] for sorted input.
    pub(super) fn push(&mut self, pair: Pair<'_>) -> bool {
        let shared = pair.shared.cloned().or_else(|| SharedValue::new(pair.value));
        let pair = pair.with_shared(shared.as_ref());
        self.pairs.push(|pairs| {
            let is_above = pairs.len().checked_sub(1).is_none_or(|last| pairs.key(last) < pair.key);
            if is_above {
                pairs.push(pair);
                self.sums.add(pair.hashed());
            }
            is_above
        })
    }

    /// Removes up to `most` pairs, and calls `observe` with each. It starts at the key `first` and
    /// stops at the end of that key's leaf. If `lease` is given, it removes only that lease's keys.
    pub(super) fn delete_in_leaf(
        &mut self,
        first: &[u8],
        most: usize,
        lease: Option<LeaseId>,
        mut observe: impl FnMut(Hashed<'_>),
    ) {
        self.pairs.change(first, |pairs, at| {
            pairs.remove_if(at.expect("a plan deletes only existing keys"), most, |pair| {
                if lease.is_some_and(|lease| lease != pair.lease) {
                    return false;
                }
                let deleted = pair.hashed();
                self.sums.subtract(deleted);
                observe(deleted);
                true
            });
        });
    }

    /// Moves the leaf of the first pair from `key` onwards to new allocations. Returns the first
    /// key after that leaf, if there is one.
    pub(super) fn reallocate_leaf(&mut self, key: &[u8]) -> Option<Vec<u8>> {
        // If `key` has been deleted, the next pair may be in a later leaf.
        let (pairs, _) = self.pairs.range(Some(key)).next()?;
        let last = pairs.key(pairs.len() - 1).to_vec();
        self.pairs.change(&last, |pairs, _| pairs.reallocate());
        self.starting_at(&last).nth(1).map(|next| next.key.to_vec())
    }

    /// Returns the ranks of the pairs in `keys`. A pair's rank is the number of pairs before it.
    pub(super) fn ranks(&self, keys: &KeyRange) -> Range<usize> {
        let start = self.pairs.rank(&keys.start);
        start..match &keys.end {
            RangeEnd::Single => start + usize::from(self.pairs.find(&keys.start).is_some()),
            RangeEnd::Before(end) => self.pairs.rank(end).max(start),
            RangeEnd::Unbounded => self.len(),
        }
    }

    /// Returns the pair that has `rank` pairs before it.
    pub(super) fn nth(&self, rank: usize) -> Option<Pair<'_>> {
        self.pairs.nth(rank).map(|(pairs, at)| pairs.pair(at))
    }

    /// Returns the pairs with these ranks, in ascending key order.
    pub(super) fn ascending(&self, ranks: Range<usize>) -> impl Iterator<Item = Pair<'_>> {
        let first = self.pairs.nth(ranks.start).into_iter();
        first.flat_map(|(pairs, at)| self.starting_at(pairs.key(at))).take(ranks.len())
    }

    /// Returns the pairs with these ranks, in descending key order.
    pub(super) fn descending(&self, ranks: Range<usize>) -> impl Iterator<Item = Pair<'_>> {
        let mut end = ranks.end;
        let leaves = std::iter::from_fn(move || {
            let (pairs, last) = self.pairs.nth(end.checked_sub(1)?)?;
            end -= last + 1;
            Some((0..=last).rev().map(move |at| pairs.pair(at)))
        });
        leaves.flatten().take(ranks.len())
    }

    /// Returns the pairs from `key` onwards, in ascending key order.
    pub(super) fn starting_at<'a>(
        &'a self,
        key: &[u8],
    ) -> impl Iterator<Item = Pair<'a>> + use<'a> {
        self.pairs.range(Some(key)).map(|(pairs, at)| pairs.pair(at))
    }

    /// Returns the pairs in `span`, in ascending key order.
    pub(super) fn within(&self, span: &Span) -> impl Iterator<Item = Pair<'_>> {
        self.starting_at(&span.start).take_while(|pair| span.end.is_after(pair.key))
    }

    /// Returns the number of keys in `span`, which must not be inverted.
    pub(super) fn count(&self, span: &Span) -> usize {
        let end = match &span.end {
            End::Before(end) => self.pairs.rank(end),
            End::Unbounded => self.len(),
        };
        end - self.pairs.rank(&span.start)
    }

    /// Consumes the store and returns its leaves in key order.
    pub(super) fn into_leaves(self) -> Leaves<KeyValues> {
        self.pairs.into_leaves()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    impl Store {
        /// Recomputes the digest from all key-value pairs.
        pub(crate) fn recomputed_digest(&self) -> u64 {
            let mut sums = Sums::default();
            self.pairs.range(None).for_each(|(pairs, at)| sums.add(pairs.pair(at).hashed()));
            sums.digest
        }
    }

    type Model = BTreeMap<Vec<u8>, Vec<u8>>;

    fn pairs(store: &Store) -> Model {
        store.starting_at(b"").map(|pair| (pair.key.to_vec(), pair.value.to_vec())).collect()
    }

    fn put(store: &mut Store, key: &[u8], value: &[u8]) {
        store.put(key, value, LeaseId::NONE, Revision(2), |_, _| ());
    }

    fn delete(store: &mut Store, key: &[u8]) -> bool {
        let exists = store.pair(key).is_some();
        if exists {
            store.delete_in_leaf(key, 1, None, |_| ());
        }
        exists
    }

    #[test]
    fn highest_version_does_not_overflow() {
        let mut store = Store::default();
        assert!(store.push(Pair { key: b"key", version: u64::MAX, ..Pair::default() }));
        put(&mut store, b"key", b"value");
        assert_eq!(store.pair(b"key").unwrap().version, u64::MAX);
    }

    /// Deleting a range from its start empties the first leaves, and then the first branch.
    #[test]
    fn reallocation_continues_past_deleted_keys() {
        let key = |number: usize| format!("{number:0500}").into_bytes();
        let mut store = Store::default();
        (0..20_000).for_each(|number| put(&mut store, &key(number), b""));
        for number in 0..15_000 {
            delete(&mut store, &key(number));
            assert!(
                store.reallocate_leaf(b"").is_some(),
                "the pass ended early after {number} deletes"
            );
        }
    }

    /// Generates short keys from a small alphabet, so that keys repeat and share prefixes.
    fn key() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(prop_oneof![Just(0), Just(b'a'), Just(255)], 1..6)
    }

    /// Generates values on both sides of the size from which they are shared.
    fn value() -> impl Strategy<Value = Vec<u8>> {
        let size = prop_oneof![2 => 0..4_usize, 8 => 50..70_usize, 1 => Just(20_000)];
        (any::<u8>(), size).prop_map(|(byte, size)| vec![byte; size])
    }

    proptest! {
        #[test]
        fn store_after_any_changes_equals_the_model(
            changes in prop::collection::vec((key(), prop::option::of(value())), 0..400)
        ) {
            let mut store = Store::default();
            let mut model = Model::new();
            for (key, value) in changes {
                match value {
                    Some(value) => {
                        put(&mut store, &key, &value);
                        model.insert(key.clone(), value);
                    }
                    None => prop_assert_eq!(delete(&mut store, &key), model.remove(&key).is_some()),
                }
                prop_assert_eq!(
                    store.pair(&key).map(|pair| pair.value.to_vec()),
                    model.get(&key).cloned()
                );
            }
            store.pairs.clone().into_leaves().for_each(|leaf| leaf.check());
            prop_assert_eq!(store.len(), model.len());
            prop_assert_eq!(store.digest(), store.recomputed_digest());
            let bytes: usize = model.iter().map(|(key, value)| key.len() + value.len()).sum();
            prop_assert_eq!(store.bytes(), bytes as u64);
            prop_assert_eq!(pairs(&store), model);
        }

        #[test]
        fn range_in_either_direction_equals_the_model(
            model in prop::collection::btree_map(key(), value(), 0..200),
            start in key(),
            end in key()
        ) {
            let mut store = Store::default();
            model.iter().for_each(|(key, value)| put(&mut store, key, value));
            let expected: Vec<&[u8]> = model
                .keys()
                .filter(|key| (&start..&end).contains(key))
                .map(|key| &key[..])
                .collect();
            let ranks =
                store.ranks(&KeyRange { start: start.into(), end: RangeEnd::Before(end.into()) });
            prop_assert_eq!(ranks.len(), expected.len());
            prop_assert!(
                store.ascending(ranks.clone()).map(|pair| pair.key).eq(expected.iter().copied())
            );
            prop_assert!(
                store.descending(ranks).map(|pair| pair.key).eq(expected.iter().rev().copied())
            );
        }
    }

    #[test]
    fn clone_does_not_see_later_changes() {
        let mut store = Store::default();
        for number in 0..5000_u32 {
            put(&mut store, &number.to_be_bytes(), b"before");
        }
        let clone = store.clone();
        let before = pairs(&store);
        let digest = store.digest();
        for number in (0..6000_u32).step_by(3) {
            put(&mut store, &number.to_be_bytes(), b"after");
            delete(&mut store, &(number + 1).to_be_bytes());
        }
        assert_eq!(pairs(&clone), before);
        assert_eq!((clone.digest(), clone.recomputed_digest()), (digest, digest));
        assert_ne!(store.digest(), digest);
    }

    #[test]
    fn digest_is_independent_of_write_order() {
        let mut upwards = Store::default();
        let mut downwards = Store::default();
        for number in 0..1000_u32 {
            put(&mut upwards, &number.to_be_bytes(), b"x");
            put(&mut upwards, &number.to_be_bytes(), b"x");
            put(&mut downwards, &(999 - number).to_be_bytes(), b"another");
        }
        assert_ne!(upwards.digest(), downwards.digest());
        for number in 0..1000_u32 {
            put(&mut downwards, &number.to_be_bytes(), b"x");
        }
        assert_eq!(upwards.digest(), downwards.digest());
        delete(&mut downwards, &[0; 4]);
        assert_ne!(upwards.digest(), downwards.digest());
    }
}
