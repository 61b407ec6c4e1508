//! Replaces many keys atomically: by given pairs, or by what they were in the past.
//!
//! A replacement has two steps, so that the caller can show it in between. A plan only reads, and
//! records the revision of each key that it wants to change. The commit is one transaction that
//! compares those revisions.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use kvstore_core::types::{LeaseId, Revision};
use kvstore_protocol::client::{
    Compare, DeleteRange, Event, EventKind, KeyRange, KeyValue, MAX_TXN_ITEMS, Op, OpResult, Put,
    Range, Relation, StoreError, Txn,
};
use kvstore_wire::MAX_REQUEST_BYTES;

use super::{AsyncClient, AsyncScan, AsyncWatcher, copy};
use crate::core::{Changes, Error, Rejection, Reply, Result, WatchOptions};
use crate::driver::check::check_key;

/// How many single keys one request reads. Their pairs usually fit into one response.
const KEYS_PER_READ: usize = 1024;
/// How long a read of the history waits for events before it asks for its watch's progress again.
const CATCH_UP_PAUSE: Duration = Duration::from_millis(10);

/// The difference between the keys in the store and those that an import or a revert wants.
/// [`AsyncClient::replace`] applies it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Replacement {
    /// The keys to write or delete, in ascending order. None of them has a lease.
    pub changes: Vec<KeyChange>,
    /// The keys that differ but are left alone, because they have a lease or had one at the
    /// revision to restore. Writing such a key could revive the lock of a dead holder.
    pub leased: Vec<Bytes>,
}

/// The change of one key in a [`Replacement`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyChange {
    /// The whole key.
    pub key: Bytes,
    /// The current value, or `None` if the key does not exist.
    pub old: Option<Bytes>,
    /// The value to write, or `None` to delete the key.
    pub new: Option<Bytes>,
    /// The revision that wrote `old`, or 0 if the key does not exist.
    pub mod_revision: Revision,
}

/// Atomic replacements.
impl AsyncClient {
    /// Compares `pairs` with the store, and returns the changes that would store them. With
    /// `prune`, these also delete the other keys that start with `prefix`. If `pairs` repeats a
    /// key, its last value counts. This call only reads.
    ///
    /// ```no_run
    /// # use kvstore_client::{AsyncClient, Options};
    /// # async fn example() -> Result<(), kvstore_client::Error> {
    /// # let client = AsyncClient::connect(Options::new(["127.0.0.1:9001"]))?;
    /// let pairs = [("app/colour", "blue"), ("app/size", "9")];
    /// let import = client.plan_import("app/", pairs, true).await?.value;
    /// if !import.changes.is_empty() {
    ///     let revision = client.replace(&import.changes).await?.revision;
    ///     let undo = client.plan_revert("app/", revision, false).await?.value;
    ///     client.replace(&undo.changes).await?;
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`Invalid`](Rejection::Invalid) if a key does not start with `prefix`, or if `prune` is set
    /// and `prefix` or `pairs` is empty. [`TooLarge`](Rejection::TooLarge) if a pair does not fit
    /// into a transaction.
    pub async fn plan_import(
        &self,
        prefix: impl AsRef<[u8]>,
        pairs: impl IntoIterator<Item = (impl Into<Bytes>, impl Into<Bytes>)>,
        prune: bool,
    ) -> Result<Reply<Replacement>> {
        let (client, keys) = (self.for_coordination(), KeyRange::prefix(copy(prefix)));
        let wanted = sorted_pairs(&keys, pairs)?;
        if !prune {
            return client.compare_keys(&wanted).await;
        }
        if keys.start.is_empty() || wanted.is_empty() {
            return Err(Rejection::Invalid.error(
                "an import that prunes needs a prefix and at least one key, so that a mistake \
                 cannot delete everything",
            ));
        }
        client.compare_range(keys, SortedPairs { page: wanted.into(), scan: None }).await
    }

    /// Returns the changes that would make the keys with `prefix` what they were after `revision`.
    /// They restore deleted keys, and delete newer ones. This call only reads.
    ///
    /// # Errors
    /// [`Invalid`](Rejection::Invalid) if `prefix` is empty or `revision` is 0. [`Error::Store`] if
    /// `revision` has been compacted or is in the future.
    pub async fn plan_revert_to(
        &self,
        prefix: impl AsRef<[u8]>,
        revision: Revision,
    ) -> Result<Reply<Replacement>> {
        let (client, keys) = (self.for_coordination(), KeyRange::prefix(copy(prefix)));
        check_revision(revision)?;
        if keys.start.is_empty() {
            return Err(Rejection::Invalid.error("the prefix is empty: give the one to revert"));
        }
        let past = client.read_sorted(Range::new(keys.clone()).with_revision(revision)).await?;
        client.compare_range(keys, past.value).await
    }

    /// Returns the changes that would undo what `revision` did to the keys with `prefix`. An empty
    /// prefix selects the whole revision, and needs the permission to read all keys. This call only
    /// reads.
    ///
    /// With `resume`, it skips the keys that already have their earlier value again, as they do
    /// after some of a revert's [parts](Replacement::parts).
    ///
    /// # Errors
    /// [`Mismatch`](Rejection::Mismatch) if one of the keys has changed since `revision`.
    /// [`Error::Store`] if `revision` has been compacted or is in the future.
    pub async fn plan_revert(
        &self,
        prefix: impl AsRef<[u8]>,
        revision: Revision,
        resume: bool,
    ) -> Result<Reply<Replacement>> {
        let (client, keys) = (self.for_coordination(), KeyRange::prefix(copy(prefix)));
        check_revision(revision)?;
        let now = client.range(Range::new(keys.clone()).with_count_only(true)).await?;
        if revision > now.revision {
            return Err(Error::Store(StoreError::FutureRevision { current: now.revision }));
        }
        let options = WatchOptions::default().with_from(revision).with_previous(true);
        let mut watcher = client.watch(keys, options).await?;
        let changes = next_up_to(&mut watcher, revision).await?;
        drop(watcher);
        let mut events = changes.map(|changes| changes.events).unwrap_or_default();
        events.sort_unstable_by(|a, b| a.pair.key.cmp(&b.pair.key));
        let later = client.last_changes(&events, revision, now.revision).await?;
        let mut replacement = Replacement::default();
        for event in &events {
            let (earlier, written) = (event.previous.as_ref(), pair_after(event));
            match later.get(&event.pair.key) {
                Some(last) if !has_lease(earlier) && !has_lease(written) => {
                    if !resume || value_of(pair_after(last)) != value_of(earlier) {
                        return Err(Rejection::Mismatch.error(format!(
                            "revision {revision} cannot be reverted, because revision {} has \
                             changed the key \"{}\" again. To undo the later changes too, revert \
                             its prefix to revision {}",
                            last.pair.mod_revision,
                            last.pair.key.escape_ascii(),
                            revision.0 - 1
                        )));
                    }
                }
                _ => replacement.add(written, earlier)?,
            }
        }
        Ok(now.with_value(replacement))
    }

    /// Applies `changes` as one new revision, if none of their keys has changed since they were
    /// planned. Other keys may have changed. Without changes, it creates no revision.
    ///
    /// # Errors
    /// [`Mismatch`](Rejection::Mismatch) if one of the keys has changed. Otherwise the same as
    /// [`txn`](Self::txn), whose limits the changes exceed if they have several
    /// [parts](Replacement::parts).
    pub async fn replace(&self, changes: &[KeyChange]) -> Result<Reply<()>> {
        let reply = self.txn(transaction(changes)).await?;
        if !reply.value.succeeded {
            return Err(Rejection::Mismatch
                .error("another client has changed one of the keys since they were compared"));
        }
        Ok(reply.header())
    }

    /// Compares `wanted` with the same keys in the store. It reads no others, so that a small
    /// import into a large prefix is cheap.
    async fn compare_keys(&self, wanted: &[KeyValue]) -> Result<Reply<Replacement>> {
        let get = |pair: &KeyValue| Op::Range(Range::new(KeyRange::key(pair.key.clone())));
        let (mut replacement, mut rest) = (Replacement::default(), wanted);
        loop {
            let (batch, later) = rest.split_at(rest.len().min(KEYS_PER_READ));
            let gets = Txn::new(Vec::new(), batch.iter().map(get).collect(), Vec::new());
            let reply = self.txn(gets).await?;
            for (pair, found) in batch.iter().zip(reply.value.results.iter().map(OpResult::pairs)) {
                replacement.add(found.first(), Some(pair))?;
            }
            if later.is_empty() {
                return Ok(reply.with_value(replacement));
            }
            rest = later;
        }
    }

    /// Compares `wanted` with all current `keys`. It merges both in key order, and keeps only their
    /// difference.
    async fn compare_range(
        &self,
        keys: KeyRange,
        mut wanted: SortedPairs,
    ) -> Result<Reply<Replacement>> {
        let mut current = self.read_sorted(Range::new(keys)).await?;
        let mut replacement = Replacement::default();
        loop {
            current.value.fill().await?;
            wanted.fill().await?;
            let (old, new) = (&mut current.value.page, &mut wanted.page);
            let firsts = old.front().into_iter().chain(new.front());
            let Some(key) = firsts.map(|pair| &pair.key).min().cloned() else {
                return Ok(current.with_value(replacement));
            };
            let [old, new] = [old, new].map(|page| page.pop_front_if(|pair| pair.key == key));
            replacement.add(old.as_ref(), new.as_ref())?;
        }
    }

    /// Reads the first page of `range`.
    async fn read_sorted(&self, range: Range) -> Result<Reply<SortedPairs>> {
        let mut scan = self.scan(range);
        let first = scan.next().await.ok_or_else(Error::unexpected_result)??;
        Ok(first.map(|page| SortedPairs { page: page.pairs.into(), scan: Some(scan) }))
    }

    /// Returns the last change after `revision` and up to `last` to each key of `events`, which are
    /// sorted by key. The current pairs would not show that a key was created and deleted again.
    async fn last_changes(
        &self,
        events: &[Event],
        revision: Revision,
        last: Revision,
    ) -> Result<BTreeMap<Bytes, Event>> {
        let mut found = BTreeMap::new();
        let Some((lowest, highest)) = events.first().zip(events.last()) else { return Ok(found) };
        let end = [&highest.pair.key[..], b"\0"].concat();
        let keys = KeyRange::between(lowest.pair.key.clone(), end);
        let options = WatchOptions::default().with_from(revision.next());
        let mut watcher = self.watch(keys, options).await?;
        while let Some(changes) = next_up_to(&mut watcher, last).await? {
            for event in changes.events {
                if events.binary_search_by(|other| other.pair.key.cmp(&event.pair.key)).is_ok() {
                    found.insert(event.pair.key.clone(), event);
                }
            }
        }
        Ok(found)
    }
}

impl Replacement {
    /// The most changes in one transaction. Each takes a compare and an operation.
    pub const MAX_CHANGES: usize = MAX_TXN_ITEMS / 2;

    /// Splits the changes into as few parts as possible that each fit into one transaction. That
    /// holds [`MAX_CHANGES`](Self::MAX_CHANGES), and [`MAX_REQUEST_BYTES`] in which each key counts
    /// twice.
    ///
    /// Applying several parts is not atomic. After a failure, a new plan has the remaining changes.
    pub fn parts(&self) -> impl Iterator<Item = &[KeyChange]> {
        let mut rest = &self.changes[..];
        std::iter::from_fn(move || {
            let mut bytes = 0;
            let fitting = rest.iter().take(Self::MAX_CHANGES).take_while(|change| {
                bytes += change.payload_bytes();
                bytes <= MAX_REQUEST_BYTES
            });
            let count = fitting.count().max(1);
            rest.split_off(..count)
        })
    }

    /// Records what it takes to turn `current` into `wanted`, which are versions of one key.
    fn add(&mut self, current: Option<&KeyValue>, wanted: Option<&KeyValue>) -> Result<()> {
        let (old, new) = (value_of(current), value_of(wanted));
        let Some(pair) = current.or(wanted).filter(|_| old != new) else { return Ok(()) };
        // A pair is a slice of its page, and would keep all the unchanged pairs in memory.
        let key = copy(&pair.key);
        if has_lease(current) || has_lease(wanted) {
            self.leased.push(key);
            return Ok(());
        }
        let mod_revision = current.map_or(Revision(0), |pair| pair.mod_revision);
        let change = KeyChange { key, old: old.map(copy), new: new.map(copy), mod_revision };
        if change.payload_bytes() > MAX_REQUEST_BYTES {
            return Err(Rejection::TooLarge.error(format!(
                "the key \"{}\" and its value exceed the {MAX_REQUEST_BYTES} bytes of a \
                 transaction: write that key by itself",
                change.key.escape_ascii()
            )));
        }
        self.changes.push(change);
        Ok(())
    }
}

impl KeyChange {
    fn payload_bytes(&self) -> usize {
        2 * self.key.len() + self.new.as_ref().map_or(0, Bytes::len)
    }
}

/// Pairs in ascending key order: one page, and the scan that reads the later ones.
struct SortedPairs {
    page: VecDeque<KeyValue>,
    scan: Option<AsyncScan>,
}

impl SortedPairs {
    /// Reads on until the page has a pair, or no pair is left.
    async fn fill(&mut self) -> Result<()> {
        while self.page.is_empty()
            && let Some(scan) = &mut self.scan
            && let Some(page) = scan.next().await
        {
            self.page = page?.value.pairs.into();
        }
        Ok(())
    }
}

/// Sorts `pairs` by key, and checks that each key is valid and within `keys`.
fn sorted_pairs(
    keys: &KeyRange,
    pairs: impl IntoIterator<Item = (impl Into<Bytes>, impl Into<Bytes>)>,
) -> Result<Vec<KeyValue>> {
    let pairs: BTreeMap<Bytes, Bytes> =
        pairs.into_iter().map(|(key, value)| (key.into(), value.into())).collect();
    for key in pairs.keys() {
        check_key(key)?;
        if !keys.contains(key) {
            return Err(Rejection::Invalid.error(format!(
                "the key \"{}\" is not under {keys}: give whole keys, which start with the prefix",
                key.escape_ascii()
            )));
        }
    }
    Ok(pairs.into_iter().map(|(key, value)| KeyValue::new(key, value)).collect())
}

/// Returns the transaction that applies `changes`. Attaching a key to a lease changes its revision
/// too, so the compares also ensure that no key has gained a lease.
fn transaction(changes: &[KeyChange]) -> Txn {
    changes.iter().fold(Txn::default(), |txn, KeyChange { key, new, mod_revision, .. }| {
        let txn = txn.when(Compare::modified(key.clone(), Relation::Equal, *mod_revision));
        match new {
            Some(value) => txn.then(Put::new(key, value.clone())),
            None => txn.then(DeleteRange::new(KeyRange::key(key.clone()))),
        }
    })
}

/// Returns the next changes of `watcher`, or `None` if it has none up to the revision `last`.
async fn next_up_to(watcher: &mut AsyncWatcher, last: Revision) -> Result<Option<Changes>> {
    let mut pause = Duration::ZERO;
    while watcher.revision() < last {
        if let Some(changes) = watcher.next_timeout(pause).await? {
            return Ok((changes.revision <= last).then_some(changes));
        }
        // The remaining revisions may have changed only other keys, so that no event announces
        // them.
        watcher.progress().await?;
        pause = CATCH_UP_PAUSE;
    }
    Ok(None)
}

/// Rejects revision 0, which a read or a watch would take for the current one.
fn check_revision(revision: Revision) -> Result<()> {
    if revision < Revision::FIRST {
        return Err(Rejection::Invalid.error("there is no revision 0: the first one is 1"));
    }
    Ok(())
}

fn pair_after(event: &Event) -> Option<&KeyValue> {
    (event.kind == EventKind::Put).then_some(&event.pair)
}

fn value_of(pair: Option<&KeyValue>) -> Option<&Bytes> {
    pair.map(|pair| &pair.value)
}

fn has_lease(pair: Option<&KeyValue>) -> bool {
    pair.is_some_and(|pair| pair.lease != LeaseId::NONE)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn creation_of(keys: usize, value_bytes: usize) -> Result<Replacement> {
        let (mut replacement, value) = (Replacement::default(), Bytes::from(vec![0; value_bytes]));
        for number in 0..keys {
            let pair = KeyValue::new(format!("{number:0256}").into(), value.clone());
            replacement.add(None, Some(&pair))?;
        }
        Ok(replacement)
    }

    #[test]
    fn parts_are_as_large_as_a_transaction_allows() {
        let largest_value = MAX_REQUEST_BYTES - 2 * 256;
        for (keys, value_bytes, expected) in [
            (0, 0, vec![]),
            (6_000, 1024, vec![6_000]),
            (6_145, 1, vec![6_144, 1]),
            (10, 1 << 20, vec![9, 1]),
            (2, largest_value, vec![1, 1]),
        ] {
            let replacement = creation_of(keys, value_bytes).unwrap();
            assert_eq!(Vec::from_iter(replacement.parts().map(<[KeyChange]>::len)), expected);
            for txn in replacement.parts().map(transaction) {
                assert!(txn.check_limits().is_ok() && txn.payload_bytes() <= MAX_REQUEST_BYTES);
            }
        }
        assert_eq!(creation_of(1, largest_value + 1).unwrap_err().code(), "too_large");
    }
}
