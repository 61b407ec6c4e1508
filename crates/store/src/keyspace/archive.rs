//! The revisions that have left the history for its size, but have changed a key without a lease.
//!
//! Locks, registrations and rate limits can fill the history within minutes. Their keys have leases,
//! and are never restored. The archive leaves their revisions out, so a change of the settings can
//! be undone for much longer. Only the requests that show or undo changes read it.

use kvstore_core::types::{ClusterTime, LeaseId, Revision};

use super::history::{OLDER_AGE_MS, Overflow};
use super::{History, HistoryLimits};
use crate::store::Pair;

/// The first cluster version that keeps an archive.
pub(crate) const ARCHIVE_VERSION: u32 = 7;
/// The archive holds at most this size, and the quota divided by this number.
const MAX_BYTES: u64 = 16 << 20;
const QUOTA_DIVISOR: u64 = 16;

/// Whole revisions, in which the pairs with a lease have no values.
///
/// Invariant: from `changes.watchable()` up to `changes.newest()`, no change to a key without a lease
/// is missing. Between log entries, the history starts directly after that.
#[derive(Clone)]
pub(crate) struct Archive {
    pub(crate) changes: History,
}

impl Archive {
    /// Creates an archive without changes, for the revisions from `first` up to, but not including,
    /// `end`. It can rebuild the keys at `compacted`.
    pub(crate) fn new(compacted: Revision, first: Revision, end: Revision) -> Self {
        let mut changes =
            History::new(compacted, first, Revision(end.0 - 1), HistoryLimits::default());
        // A snapshot does not share these values with the store, so they take space of their own.
        changes.counts_new_values = true;
        Self { changes }
    }

    /// Returns the archive after an entry at the time `now`, in which `history` has had this
    /// `overflow`. If the history has dropped changes for any other reason, there is none.
    pub(super) fn after_entry(
        archive: Option<Box<Self>>,
        history: &History,
        overflow: Option<Overflow>,
        (now, quota_bytes): (ClusterTime, u64),
    ) -> Option<Box<Self>> {
        let max_bytes = MAX_BYTES.min(quota_bytes / QUOTA_DIVISOR);
        let ends_at = |archive: &Self, end| archive.changes.newest().next() == end;
        let mut archive = match overflow {
            None => archive?,
            Some(Overflow { compacted, first, end }) => {
                let fresh = || Box::new(Self::new(compacted, first, first));
                let mut archive = archive.filter(|it| ends_at(it, first)).unwrap_or_else(fresh);
                archive.extend(history, end, max_bytes)?;
                archive
            }
        };
        archive.trim(now, max_bytes);
        Some(archive).filter(|it| ends_at(it, history.watchable()))
    }

    /// Copies the revisions before `end` from `history`. Returns `None` if they exceed `max_bytes`.
    fn extend(&mut self, history: &History, end: Revision, max_bytes: u64) -> Option<()> {
        let dropped = history.since(self.changes.newest().next(), 0);
        let (mut kept, mut bytes) = (Vec::new(), 0);
        for change in dropped.take_while(|change| change.revision() < end) {
            let revision = change.revision();
            if change.is_permanent() && kept.last() != Some(&revision) {
                kept.push(revision);
                bytes += history.bytes_from(revision) - history.bytes_from(revision.next());
                if bytes > max_bytes {
                    return None;
                }
            }
        }
        for revision in kept {
            let changes = history.since(revision, 0).take_while(|it| it.revision() == revision);
            for (nth, change) in (0..).zip(changes) {
                if nth == 0 {
                    self.changes.attribution = change.attribution();
                }
                let pairs = [change.previous(), change.pair()];
                let pairs = pairs.map(|pair| pair.map(|pair| restorable_part(pair).hashed()));
                self.changes.append((revision, nth), change.timestamp(), pairs);
            }
        }
        self.changes.extend_to(Revision(end.0 - 1));
        Some(())
    }

    /// Drops the revisions that are too old at `now`, or exceed `max_bytes`.
    fn trim(&mut self, now: ClusterTime, max_bytes: u64) {
        let changes = &mut self.changes;
        let time = ClusterTime(now.0.saturating_sub(OLDER_AGE_MS));
        let oldest = changes.first_timestamp_from(changes.watchable());
        if oldest.is_some_and(|(_, timestamp)| timestamp < time)
            && let Some(revision) = changes.current_before(time)
        {
            changes.start_at(revision.next());
        }
        if changes.bytes() > max_bytes {
            changes.start_at(changes.oldest_within(max_bytes - max_bytes / 16));
        }
        if changes.retained_bytes() > 0 {
            drop(changes.release(changes.watchable()));
        }
    }
}

fn restorable_part(pair: Pair<'_>) -> Pair<'_> {
    if pair.lease == LeaseId::NONE { pair } else { pair.without_value() }
}
