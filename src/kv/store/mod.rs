//! The data: keys and their values, ordered by key.

mod digest;
mod key_values;
mod tree;

use std::ops::Bound;

use bytes::Bytes;

pub(super) use digest::Hash64;
pub(super) use key_values::Rows;
pub(super) use tree::{Keyed, Leaf, Leaves, Tree};

use crate::wire::client::{MAX_SCAN_BYTES, MAX_SCAN_ROWS};
use key_values::Row;
use tree::SharedLeaf;

/// Sets the hashes of rows apart from those of other things.
const ROW_DOMAIN: u64 = 1;

/// One page of a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    /// Keys and values, in byte order of the keys.
    pub rows: Vec<(Bytes, Bytes)>,
    /// Whether there are more after the last of them.
    pub more: bool,
}

/// Values from here on are not copied for an answer: they would be there as often as they are asked for. So
/// large a row has its leaf nearly for itself.
const SHARED_BYTES: usize = 4 << 10;

/// A value in a leaf that is kept for it.
struct SharedValue {
    rows: SharedLeaf<Rows>,
    at: usize,
}

impl AsRef<[u8]> for SharedValue {
    fn as_ref(&self) -> &[u8] {
        self.rows.row(self.at).value
    }
}

/// An ordered map from keys to values. A clone costs one reference and is a point in time: no later
/// change shows in it.
///
/// Invariant: `sums` are those over all rows.
#[derive(Clone, Default)]
pub(super) struct Store {
    rows: Tree<Rows>,
    sums: Sums,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Sums {
    /// Of the hashes, wrapping.
    digest: u64,
    /// Of the bytes of keys and values.
    bytes: u64,
    /// Of the bytes that ever came or went.
    changed_bytes: u64,
}

impl Sums {
    fn add(&mut self, row: Row<'_>) {
        self.digest = self.digest.wrapping_add(hash(row));
        self.bytes += row.len() as u64;
        self.changed_bytes += row.len() as u64;
    }

    fn subtract(&mut self, row: Row<'_>) {
        self.digest = self.digest.wrapping_sub(hash(row));
        self.bytes -= row.len() as u64;
        self.changed_bytes += row.len() as u64;
    }
}

fn hash(Row { key, value }: Row<'_>) -> u64 {
    Hash64::new(ROW_DOMAIN).bytes(key).bytes(value).finish()
}

impl Store {
    /// How many keys there are.
    pub(super) fn len(&self) -> usize {
        self.rows.len()
    }

    /// The sum of the hashes of all rows: equal for equal data, however it came about.
    pub(super) fn digest(&self) -> u64 {
        self.sums.digest
    }

    /// Bytes of all keys and values.
    pub(super) fn bytes(&self) -> u64 {
        self.sums.bytes
    }

    /// Bytes of all keys and values that were ever set, replaced or removed here. Each was looked at for that.
    pub(super) fn changed_bytes(&self) -> u64 {
        self.sums.changed_bytes
    }

    /// The value of a key.
    pub(super) fn get(&self, key: &[u8]) -> Option<&[u8]> {
        self.rows.find(key).map(|(rows, at)| rows.row(at).value)
    }

    /// The same for an answer, which may have to wait until its client takes it. Small values are copied.
    pub(super) fn answer(&self, key: &[u8]) -> Option<Bytes> {
        let (rows, at) = self.rows.find(key)?;
        let value = rows.row(at).value;
        Some(match value.len() < SHARED_BYTES {
            true => Bytes::copy_from_slice(value),
            false => Bytes::from_owner(SharedValue { rows: self.rows.share(key), at }),
        })
    }

    /// Sets a key.
    ///
    /// # Panics
    /// If the key is longer than 65,535 bytes; [`super::check_write`] refuses it earlier.
    pub(super) fn put(&mut self, key: &[u8], value: &[u8]) {
        let row = Row { key, value };
        self.sums.add(row);
        self.rows.change(key, |rows, at| match at {
            Ok(at) => {
                self.sums.subtract(rows.row(at));
                rows.replace(at, row);
            }
            Err(at) => rows.insert(at, row),
        });
    }

    /// Sets a key if it is above all that are there, and says whether it is: faster than [`Store::put`],
    /// where keys come in order.
    ///
    /// # Panics
    /// As [`Store::put`].
    pub(super) fn push(&mut self, key: &[u8], value: &[u8]) -> bool {
        let row = Row { key, value };
        let is_above = self.rows.push(|rows| rows.push(row));
        if is_above {
            self.sums.add(row);
        }
        is_above
    }

    /// Removes a key, and says whether it was there.
    pub(super) fn delete(&mut self, key: &[u8]) -> bool {
        self.rows.change(key, |rows, at| {
            let Ok(at) = at else { return false };
            self.sums.subtract(rows.row(at));
            rows.remove(at);
            true
        })
    }

    /// One page of the rows whose keys begin with `prefix` and lie above `after`: at most `limit`
    /// and [`MAX_SCAN_ROWS`] rows, and at most [`MAX_SCAN_BYTES`] of keys and values unless a
    /// single row is larger. So a page is empty only if nothing is left or `limit` is 0.
    pub(super) fn scan(&self, prefix: &[u8], after: Option<&[u8]>, limit: u32) -> Page {
        let lower = match after {
            Some(after) if after >= prefix => Bound::Excluded(after),
            _ => Bound::Included(prefix),
        };
        let limit = limit.min(MAX_SCAN_ROWS) as usize;
        let (mut rows, mut bytes) = (Vec::new(), 0);
        let found = self.rows.range(lower).map(|(rows, at)| rows.row(at));
        for row in found.take_while(|row| row.key.starts_with(prefix)) {
            bytes += row.len();
            if rows.len() == limit || (bytes > MAX_SCAN_BYTES && !rows.is_empty()) {
                return Page { rows, more: true };
            }
            rows.push((Bytes::copy_from_slice(row.key), Bytes::copy_from_slice(row.value)));
        }
        Page { rows, more: false }
    }

    /// Takes the store apart.
    pub(super) fn into_leaves(self) -> Leaves<Rows> {
        self.rows.into_leaves()
    }

    /// The digest computed anew, from every row.
    #[cfg(test)]
    pub(super) fn recomputed_digest(&self) -> u64 {
        let mut sums = Sums::default();
        self.rows.range(Bound::Unbounded).for_each(|(rows, at)| sums.add(rows.row(at)));
        sums.digest
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    type Model = BTreeMap<Vec<u8>, Vec<u8>>;

    fn rows(store: &Store) -> Model {
        let page = store.scan(b"", None, u32::MAX);
        assert!(!page.more);
        page.rows.into_iter().map(|(key, value)| (key.to_vec(), value.to_vec())).collect()
    }

    /// All rows by pages of `limit`, as a client reads them.
    fn paged(store: &Store, prefix: &[u8], limit: u32) -> Vec<(Bytes, Bytes)> {
        let mut rows: Vec<(Bytes, Bytes)> = Vec::new();
        loop {
            let after = rows.last().map(|(key, _)| key.clone());
            let page = store.scan(prefix, after.as_deref(), limit);
            assert!(page.rows.len() <= limit as usize && (!page.more || page.rows.len() == limit as usize));
            rows.extend(page.rows);
            if !page.more {
                return rows;
            }
        }
    }

    /// Short keys of few letters, so that they share prefixes and come again.
    fn key() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(prop_oneof![Just(0), Just(b'a'), Just(255)], 1..6)
    }

    /// Mostly short; some so large that few, or only one, lie in a leaf.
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
                prop_assert_eq!(store.answer(&key).map(Vec::from), model.get(&key).cloned());
            }
            store.rows.clone().into_leaves().for_each(|leaf| leaf.check());
            prop_assert_eq!(store.len(), model.len());
            prop_assert_eq!(store.digest(), store.recomputed_digest());
            let bytes: usize = model.iter().map(|(key, value)| key.len() + value.len()).sum();
            prop_assert_eq!(store.bytes(), bytes as u64);
            prop_assert_eq!(rows(&store), model);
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
                let rows = paged(&store, &prefix, limit);
                prop_assert!(rows.iter().map(|(key, _)| key).eq(expected.iter().copied()));
            }
        }
    }

    #[test]
    fn clone_is_a_point_in_time() {
        let mut store = Store::default();
        for number in 0..5000_u32 {
            store.put(&number.to_be_bytes(), b"before");
        }
        let (clone, before, digest) = (store.clone(), rows(&store), store.digest());
        for number in (0..6000_u32).step_by(3) {
            store.put(&number.to_be_bytes(), b"after");
            store.delete(&(number + 1).to_be_bytes());
        }
        assert_eq!(rows(&clone), before);
        assert_eq!((clone.digest(), clone.recomputed_digest()), (digest, digest));
        assert_ne!(store.digest(), digest);
    }

    #[test]
    fn large_value_is_answered_without_a_copy_and_stays_as_it_was() {
        let mut store = Store::default();
        store.put(b"large", &[1; SHARED_BYTES]);
        let [one, other] = [(), ()].map(|()| store.answer(b"large").unwrap());
        assert_eq!(one.as_ptr(), other.as_ptr());
        store.put(b"large", &[2; SHARED_BYTES]);
        assert_eq!((&one[..], store.get(b"large")), (&[1; SHARED_BYTES][..], Some(&[2; SHARED_BYTES][..])));
    }

    #[test]
    fn digest_depends_on_the_data_and_not_on_how_it_came_about() {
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
            (page.rows.iter().map(|(key, _)| key[0]).collect::<Vec<_>>(), page.more)
        };
        assert_eq!(keys(None), (b"ab".to_vec(), true));
        assert_eq!(keys(Some(b"b")), (b"c".to_vec(), true));
        assert_eq!(keys(Some(b"c")), (b"d".to_vec(), false));
    }

    #[test]
    fn scan_is_cut_at_the_row_limit_of_the_protocol() {
        let mut store = Store::default();
        for number in 0..=MAX_SCAN_ROWS {
            store.put(&number.to_be_bytes(), b"");
        }
        let page = store.scan(b"", None, u32::MAX);
        assert_eq!((page.rows.len(), page.more), (MAX_SCAN_ROWS as usize, true));
        assert_eq!(store.scan(b"", None, 0), Page { rows: Vec::new(), more: true });
        assert_eq!(store.scan(b"none", None, 0), Page { rows: Vec::new(), more: false });
    }

    #[test]
    fn scan_after_a_key_outside_the_prefix_starts_where_it_can() {
        let mut store = Store::default();
        store.put(b"ab", b"");
        store.put(b"b1", b"");
        assert_eq!(store.scan(b"b", Some(b"a"), 9).rows.len(), 1);
        assert_eq!(store.scan(b"b", Some(b"c"), 9).rows.len(), 0);
        assert_eq!(store.scan(b"b", Some(b"b"), 9).rows.len(), 1);
    }
}
