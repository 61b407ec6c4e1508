//! Applies a plan, on the condition that what it has seen still holds.

use bytes::Bytes;
use kvstore_core::types::Revision;
use kvstore_protocol::client::{
    Compare, DeleteRange, KeyRange, KeyValue, MAX_TXN_ITEMS, Put, Relation, StoreError, Txn,
};
use kvstore_wire::MAX_REQUEST_BYTES;

use super::{KeyChange, has_lease};
use crate::core::{Error, Rejection, Reply, Result};
use crate::operations::change_log::after;
use crate::operations::{AsyncClient, copy};

/// What a plan has seen besides the keys that it changes.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Basis {
    /// The revision that the plan has read.
    pub(super) revision: Revision,
    /// The number of the plan's changes. The basis applies only if all of them are applied together.
    pub(super) change_count: usize,
    /// The range that must have no other keys, if there is one.
    whole: Option<KeyRange>,
    /// The first keys that already have their values, with the revisions that wrote those.
    unchanged: Vec<(Bytes, Revision)>,
    /// The last such key, if `unchanged` does not have all of them.
    last_unlisted: Option<Bytes>,
}

impl Basis {
    pub(super) fn of_range(keys: KeyRange, revision: Revision) -> Self {
        Self { revision, whole: Some(keys), ..Self::default() }
    }

    /// Records a pair that the plan leaves as it is. The keys must ascend.
    pub(super) fn note_unchanged(&mut self, pair: Option<&KeyValue>) {
        let Some(pair) = pair.filter(|_| !has_lease(pair)) else { return };
        if self.unchanged.len() < MAX_TXN_ITEMS {
            self.unchanged.push((copy(&pair.key), pair.mod_revision));
        } else {
            self.last_unlisted = Some(pair.key.clone());
        }
    }

    /// Adds a compare of as many unchanged keys as fit into `txn`. Returns whether that is all.
    fn compare_each(&self, txn: &mut Txn) -> bool {
        let (items, mut bytes) = (txn.item_count(), txn.payload_bytes());
        let fitting = self.unchanged.iter().take(MAX_TXN_ITEMS - items).take_while(|(key, _)| {
            bytes += key.len();
            bytes <= MAX_REQUEST_BYTES
        });
        let compare = |(key, revision): &(Bytes, _)| {
            Compare::modified(key.clone(), Relation::Equal, *revision)
        };
        txn.compares.extend(fitting.map(compare));
        txn.item_count() - items == self.unchanged.len() && self.last_unlisted.is_none()
    }

    /// Returns the transaction for `changes` that has one condition on a whole range.
    fn with_range(&self, changes: &[KeyChange]) -> Txn {
        let keys = self.whole.clone().unwrap_or_else(|| {
            let ends = [changes.first(), changes.last()].into_iter().flatten().map(|it| &it.key);
            let listed = self.unchanged.iter().map(|(key, _)| key);
            let keys = ends.chain(listed).chain(&self.last_unlisted);
            let (first, last) = (keys.clone().min().cloned(), keys.max().map(|key| after(key)));
            KeyRange::between(first.unwrap_or_default(), last.unwrap_or_default())
        });
        let mut txn = transaction(changes);
        // The range's condition covers every key, except one that another client creates with a lease.
        let mut is_new = changes.iter().map(|change| change.old.is_none());
        txn.compares.retain(|_| is_new.next() == Some(true));
        txn.compares.insert(0, Compare::unchanged(keys, self.revision));
        while txn.compares.len() > 1
            && (txn.item_count() > MAX_TXN_ITEMS || txn.payload_bytes() > MAX_REQUEST_BYTES)
        {
            txn.compares.pop();
        }
        txn
    }
}

/// The commit of a replacement.
impl AsyncClient {
    /// Applies `changes` as one new revision, if none of their keys has changed since they were
    /// planned. Without changes, it creates no revision.
    ///
    /// If they are all changes of an import or of [`plan_revert_to`](Self::plan_revert_to), the keys
    /// that already had their values must not have changed either. If the plan covers a whole prefix,
    /// that must have gained no key without a lease. Before cluster version 0.7, only as many keys are
    /// checked as fit into the transaction.
    ///
    /// # Errors
    /// [`Mismatch`](Rejection::Mismatch) if one of the keys has changed, or if the history no longer
    /// reaches back to the plan. Otherwise the same as
    /// [`txn`](Self::txn), whose limits the changes exceed if they have several
    /// [parts](super::Replacement::parts).
    pub async fn replace(&self, changes: &[KeyChange]) -> Result<Reply<()>> {
        let basis = changes.first().and_then(|first| first.basis.as_deref());
        let mut txn = transaction(changes);
        let fits = txn.item_count() <= MAX_TXN_ITEMS && txn.payload_bytes() <= MAX_REQUEST_BYTES;
        let result = match basis.filter(|basis| fits && basis.change_count == changes.len()) {
            Some(basis) if !basis.compare_each(&mut txn) || basis.whole.is_some() => {
                match self.txn(basis.with_range(changes)).await {
                    Err(Error::Rejected {
                        reason: Rejection::Unsupported | Rejection::TooLarge,
                        ..
                    }) => self.txn(txn).await,
                    Err(Error::Store(StoreError::Compacted { .. } | StoreError::TooExpensive)) => {
                        Err(Rejection::Mismatch.error(
                            "the history no longer shows whether the keys have changed since they \
                             were compared, so nothing was written: try again",
                        ))
                    }
                    result => result,
                }
            }
            _ => self.txn(txn).await,
        };
        let reply = result?;
        if !reply.value.succeeded {
            return Err(Rejection::Mismatch
                .error("another client has changed one of the keys since they were compared"));
        }
        Ok(reply.header())
    }
}

/// Returns the transaction that applies `changes`. Attaching a key to a lease changes its revision
/// too, so the compares also ensure that no key has gained a lease.
pub(super) fn transaction(changes: &[KeyChange]) -> Txn {
    changes.iter().fold(Txn::default(), |txn, KeyChange { key, new, mod_revision, .. }| {
        let txn = txn.when(Compare::modified(key.clone(), Relation::Equal, *mod_revision));
        match new {
            Some(value) => txn.then(Put::new(key, value.clone())),
            None => txn.then(DeleteRange::new(KeyRange::key(key.clone()))),
        }
    })
}
