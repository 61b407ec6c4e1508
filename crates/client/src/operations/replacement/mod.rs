//! Replaces many keys atomically: by given pairs, or by what they were in the past.
//!
//! A replacement has two steps, so that the caller can show it in between. A plan only reads. The
//! commit is one transaction, which checks that what the plan has seen still holds.

mod commit;

use std::cmp::Ordering;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use kvstore_core::types::{LeaseId, Revision};
use kvstore_protocol::client::{
    Event, EventKind, KeyRange, KeyValue, MAX_TXN_ITEMS, Op, OpResult, Range, StoreError, Txn,
};
use kvstore_wire::MAX_REQUEST_BYTES;

use self::commit::Basis;
use super::change_log::after;
use super::{AsyncClient, AsyncScan, copy};
use crate::core::{Error, Rejection, Reply, Result};
use crate::driver::check::check_key;

/// How many single keys one request reads. Their pairs usually fit into one response.
const KEYS_PER_READ: usize = 1024;
/// The most bytes of a key that a message shows.
const SHOWN_BYTES: usize = 128;

/// The difference between the keys in the store and those that an import or a revert wants.
/// [`AsyncClient::replace`] applies it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Replacement {
    /// The keys to write or delete, in ascending order.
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
    /// What else the plan relies on. Only its first change has this.
    basis: Option<Arc<Basis>>,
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
    /// and `prefix` or `pairs` is empty, or `prefix` is like `app` and covers both `app/` and other
    /// keys. [`Mismatch`](Rejection::Mismatch) if a key of `pairs` has a lease.
    /// [`TooLarge`](Rejection::TooLarge) if a pair does not fit into a transaction.
    pub async fn plan_import(
        &self,
        prefix: impl AsRef<[u8]>,
        pairs: impl IntoIterator<Item = (impl Into<Bytes>, impl Into<Bytes>)>,
        prune: bool,
    ) -> Result<Reply<Replacement>> {
        let (client, keys) = (self.for_coordination(), KeyRange::prefix(copy(prefix)));
        let wanted = sorted_pairs(&keys, pairs)?;
        if prune && (keys.start.is_empty() || wanted.is_empty()) {
            return Err(Rejection::Invalid.error(
                "an import that prunes needs a prefix and at least one key, so that a mistake \
                 cannot delete everything",
            ));
        }
        if prune {
            let page = wanted.into_iter().map(|(key, value)| KeyValue::new(key, value)).collect();
            return client.compare_range(keys, SortedPairs { page, rest: Rest::None }).await;
        }
        let values = Vec::from_iter(wanted.into_iter().map(|(key, value)| (key, Some(value))));
        let plan = client.plan_values(&values).await?;
        plan.value.leased.first().map(cannot_import).map_or(Ok(plan), Err)
    }

    /// Returns the changes that would make the keys with `prefix` what they were after `revision`.
    /// They restore deleted keys, and delete newer ones. This call only reads.
    ///
    /// # Errors
    /// [`Invalid`](Rejection::Invalid) if `revision` is 0, or if `prefix` is empty, or is like `app`
    /// and covers both `app/` and other keys. [`Error::Store`] if `revision` has been compacted or is in
    /// the future.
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
        let rest = Rest::Past { client: client.clone(), keys: keys.clone(), revision, from: None };
        client.compare_range(keys, SortedPairs { page: VecDeque::new(), rest }).await
    }

    /// Returns the changes that would undo what `revision` did to the keys with `prefix`. An empty
    /// prefix selects the whole revision, and needs the permission to read all keys. This call only
    /// reads.
    ///
    /// With `resume`, it skips the keys that already have their earlier value again, as they do
    /// after some of a revert's [parts](Replacement::parts).
    ///
    /// # Errors
    /// [`Mismatch`](Rejection::Mismatch) if one of the keys has changed since `revision`, or if all of
    /// them must be left alone for their leases.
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
        let (mut events, is_whole_store) = (Vec::new(), keys == KeyRange::prefix(""));
        client.visit_changes(keys, [revision; 2], |event| events.push(event)).await?;
        events.sort_unstable_by(|a, b| a.pair.key.cmp(&b.pair.key));
        let later = client.last_changes(&events, revision, now.revision).await?;
        let mut replacement = Replacement::default();
        for event in &events {
            let (key, earlier, written) =
                (&event.pair.key, event.previous.as_ref(), pair_after(event));
            let is_undone = |last: &Event| resume && is_same(pair_after(last), earlier);
            match later.get(key) {
                Some(last) if is_undone(last) && !has_lease(earlier) => {}
                Some(last) if !has_lease(earlier) && !has_lease(written) => {
                    return Err(Rejection::Mismatch.error(format!(
                        "revision {revision} cannot be reverted, because revision {} has changed {} \
                         again. To undo the later changes too, revert its prefix to revision {}",
                        last.pair.mod_revision,
                        shown(key),
                        revision.0 - 1
                    )));
                }
                // The revision has given a permanent key its lease, so the key is no lock. The archive
                // would not show that this lease has ended since.
                None if has_lease(written)
                    && earlier.is_some()
                    && !has_lease(earlier)
                    && client
                        .get_pair(key)
                        .await?
                        .value
                        .is_some_and(|it| it.mod_revision == revision) =>
                {
                    replacement.push(key, written, value_of(earlier))?;
                }
                _ if has_lease(written) || has_lease(earlier) => replacement.leased.push(copy(key)),
                _ => _ = replacement.add(written, earlier)?,
            }
        }
        // The archive omits a revision whose keys all have leases.
        let has_changed_keys = !events.is_empty() || is_whole_store && revision > Revision::FIRST;
        if has_changed_keys && replacement.leased.len() == events.len() {
            return Err(Rejection::Mismatch.error(format!(
                "revision {revision} cannot be reverted, because each of its keys has or had a lease"
            )));
        }
        Ok(now.with_value(replacement))
    }

    /// Compares `wanted` with the same keys in the store. It reads no others, so that a small
    /// import into a large prefix is cheap.
    pub(crate) async fn plan_values(
        &self,
        wanted: &[(Bytes, Option<Bytes>)],
    ) -> Result<Reply<Replacement>> {
        let client = self.for_coordination();
        let (mut replacement, mut basis) = (Replacement::default(), Basis::default());
        let (mut rest, mut first) = (wanted, None);
        loop {
            let (batch, later) = rest.split_at(rest.len().min(KEYS_PER_READ));
            // Read all batches at one revision, unless the history is too short for that.
            let reply = match client.txn(reads(batch, basis.revision)).await {
                Err(Error::Store(StoreError::Compacted { .. })) => {
                    client.txn(reads(batch, Revision(0))).await?
                }
                result => result?,
            };
            let header = first.get_or_insert_with(|| reply.header());
            basis.revision = header.revision;
            for ((key, value), found) in
                batch.iter().zip(reply.value.results.iter().map(OpResult::pairs))
            {
                let pair = value.clone().map(|value| KeyValue::new(key.clone(), value));
                if !replacement.add(found.first(), pair.as_ref())? {
                    basis.note_unchanged(found.first());
                }
            }
            if later.is_empty() {
                return Ok(header.with_value(replacement.relying_on(basis)));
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
        let is_import = matches!(wanted.rest, Rest::None);
        wanted.fill().await?;
        let mut scan = self.scan(Range::new(keys.clone()));
        let first = scan.next().await.ok_or_else(Error::unexpected_result)??;
        let header = first.header();
        let mut current = SortedPairs { page: first.value.pairs.into(), rest: Rest::Scan(scan) };
        let mut folder = Folder::of(&keys.start);
        let (mut replacement, mut basis) =
            (Replacement::default(), Basis::of_range(keys, header.revision));
        loop {
            current.fill().await?;
            wanted.fill().await?;
            let (old, new) = (&mut current.page, &mut wanted.page);
            let order = match (old.front(), new.front()) {
                (None, None) => return Ok(header.with_value(replacement.relying_on(basis))),
                (Some(old), Some(new)) => old.key.cmp(&new.key),
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
            };
            let (old, new) =
                (old.pop_front_if(|_| order.is_le()), new.pop_front_if(|_| order.is_ge()));
            let key = &old.as_ref().or(new.as_ref()).expect("one of the pages has a pair").key;
            let is_leased = has_lease(old.as_ref()) || has_lease(new.as_ref());
            if is_import && is_leased && new.is_some() {
                return Err(cannot_import(key));
            }
            if let Some(folder) = &mut folder {
                folder.check(key, is_leased)?;
            }
            if !replacement.add(old.as_ref(), new.as_ref())? {
                basis.note_unchanged(old.as_ref());
            }
        }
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
        let keys = KeyRange::between(lowest.pair.key.clone(), after(&highest.pair.key));
        let visit = |event: Event| {
            if events.binary_search_by(|other| other.pair.key.cmp(&event.pair.key)).is_ok() {
                found.insert(event.pair.key.clone(), event);
            }
        };
        self.visit_changes(keys, [revision.next(), last], visit).await?;
        Ok(found)
    }
}

/// Returns the transaction that reads the keys of `batch` at `revision`.
fn reads(batch: &[(Bytes, Option<Bytes>)], revision: Revision) -> Txn {
    let get = |key: &Bytes| Range::new(KeyRange::key(key.clone())).with_revision(revision);
    Txn::new(Vec::new(), batch.iter().map(|(key, _)| Op::Range(get(key))).collect(), Vec::new())
}

/// Finds out whether a prefix such as `app` was meant to be `app/`.
struct Folder {
    name: Vec<u8>,
    exists: bool,
    /// A key outside the folder that the replacement may change.
    neighbour: Option<Bytes>,
}

impl Folder {
    fn of(prefix: &[u8]) -> Option<Self> {
        let is_open = String::from_utf8_lossy(prefix).ends_with(char::is_alphanumeric);
        is_open.then(|| Self { name: [prefix, b"/"].concat(), exists: false, neighbour: None })
    }

    fn check(&mut self, key: &Bytes, has_lease: bool) -> Result<()> {
        if key.starts_with(&self.name) {
            self.exists = true;
        } else if !has_lease {
            self.neighbour.get_or_insert_with(|| copy(key));
        }
        let Some(neighbour) = self.neighbour.as_ref().filter(|_| self.exists) else {
            return Ok(());
        };
        let name = String::from_utf8_lossy(&self.name).escape_debug().to_string();
        Err(Rejection::Invalid.error(format!(
            "the prefix covers the folder \"{name}\", and also {}: give \"{name}\"",
            shown(neighbour)
        )))
    }
}

impl Replacement {
    /// The most changes in one transaction. Each takes a compare and an operation.
    pub const MAX_CHANGES: usize = MAX_TXN_ITEMS / 2;

    /// Splits the changes into as few parts as possible that each fit into one transaction. That
    /// holds [`MAX_CHANGES`](Self::MAX_CHANGES), and [`MAX_REQUEST_BYTES`] in which each key counts
    /// twice.
    ///
    /// Applying several parts is not atomic. After a failure, a new plan has the remaining changes. But
    /// the parts of a revert can push their own source out of the history, so keep its plan until all
    /// are applied.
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

    /// Records what it takes to turn `current` into `wanted`, which are versions of one key. Returns
    /// whether they differ.
    fn add(&mut self, current: Option<&KeyValue>, wanted: Option<&KeyValue>) -> Result<bool> {
        let Some(pair) = current.or(wanted).filter(|_| !is_same(current, wanted)) else {
            return Ok(false);
        };
        if has_lease(current) || has_lease(wanted) {
            self.leased.push(copy(&pair.key));
        } else {
            self.push(&pair.key, current, value_of(wanted))?;
        }
        Ok(true)
    }

    fn push(&mut self, key: &Bytes, current: Option<&KeyValue>, new: Option<&Bytes>) -> Result<()> {
        let mod_revision = current.map_or(Revision(0), |pair| pair.mod_revision);
        // A pair is a slice of its page, and would keep all the unchanged pairs in memory.
        let (old, new) = (value_of(current).map(copy), new.map(copy));
        let change = KeyChange { key: copy(key), old, new, mod_revision, basis: None };
        if change.payload_bytes() > MAX_REQUEST_BYTES {
            return Err(Rejection::TooLarge.error(format!(
                "{} and its value exceed the {MAX_REQUEST_BYTES} bytes of a transaction: store a \
                 smaller value, or leave that key out",
                shown(key)
            )));
        }
        self.changes.push(change);
        Ok(())
    }

    fn relying_on(mut self, mut basis: Basis) -> Self {
        basis.change_count = self.changes.len();
        if let Some(first) = self.changes.first_mut() {
            first.basis = Some(Arc::new(basis));
        }
        self
    }
}

impl KeyChange {
    fn payload_bytes(&self) -> usize {
        2 * self.key.len() + self.new.as_ref().map_or(0, Bytes::len)
    }
}

/// Pairs in ascending key order: one page, and the source of the later ones.
struct SortedPairs {
    page: VecDeque<KeyValue>,
    rest: Rest,
}

enum Rest {
    None,
    Scan(AsyncScan),
    Past { client: AsyncClient, keys: KeyRange, revision: Revision, from: Option<Bytes> },
}

impl SortedPairs {
    /// Reads on until the page has a pair, or no pair is left.
    async fn fill(&mut self) -> Result<()> {
        while self.page.is_empty() {
            match &mut self.rest {
                Rest::None => break,
                Rest::Scan(scan) => match scan.next().await {
                    Some(page) => self.page = page?.value.pairs.into(),
                    None => self.rest = Rest::None,
                },
                Rest::Past { client, keys, revision, from } => {
                    let page = client.past_page(keys.clone(), *revision, from.take()).await?.value;
                    (self.page, *from) = (page.pairs.into(), page.next);
                    if from.is_none() {
                        self.rest = Rest::None;
                    }
                }
            }
        }
        Ok(())
    }
}

/// Sorts `pairs` by key, and checks that each key is valid and within `keys`.
fn sorted_pairs(
    keys: &KeyRange,
    pairs: impl IntoIterator<Item = (impl Into<Bytes>, impl Into<Bytes>)>,
) -> Result<BTreeMap<Bytes, Bytes>> {
    let pairs: BTreeMap<Bytes, Bytes> =
        pairs.into_iter().map(|(key, value)| (key.into(), value.into())).collect();
    for key in pairs.keys() {
        check_key(key)?;
        if !keys.contains(key) {
            return Err(Rejection::Invalid.error(format!(
                "{} is not under {keys}: give whole keys, which start with the prefix",
                shown(key)
            )));
        }
    }
    Ok(pairs)
}

fn cannot_import(key: &Bytes) -> Error {
    Rejection::Mismatch.error(format!(
        "{} has a lease, so an import cannot set it: delete that key, or leave it out",
        shown(key)
    ))
}

/// Names `key` in a message.
fn shown(key: &Bytes) -> String {
    format!("{:.SHOWN_BYTES$}", KeyRange::key(key.clone()))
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

/// Returns whether two versions of a key have the same value, and both or neither have a lease.
fn is_same(one: Option<&KeyValue>, other: Option<&KeyValue>) -> bool {
    value_of(one) == value_of(other) && has_lease(one) == has_lease(other)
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
            for txn in replacement.parts().map(commit::transaction) {
                assert!(txn.check_limits().is_ok() && txn.payload_bytes() <= MAX_REQUEST_BYTES);
            }
        }
        assert_eq!(creation_of(1, largest_value + 1).unwrap_err().code(), "too_large");
    }
}
