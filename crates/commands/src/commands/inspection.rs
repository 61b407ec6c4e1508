//! The commands `du` and `locks`, which walk all keys with a prefix page by page.

use std::ffi::OsString;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use kvstore_cli::{ProgressReporter, print_error};
use kvstore_client::unstable::Admin;
use kvstore_client::{Error, LockMode};
use kvstore_protocol::client::users::ROOT;
use kvstore_protocol::client::{KeyRange, Range, RangeEnd, Txn, UsageCursor};

use super::coordination::is_closed;
use super::{DONE, Runner, done};
use crate::Failure;
use crate::held_locks::{Finder, HeldLock};
use crate::usage::Level;

/// The most prefixes that one `du` breaks down. Each takes a pass over its keys.
const MAX_PASSES: usize = 16;
/// The locks are printed whenever this many are complete, which limits the memory.
const BATCH_LOCKS: usize = 1_000;
/// A lock holder's value is read only up to this size, in bytes. A longer value is unlikely to be a
/// name that identifies the holder.
const MAX_VALUE_BYTES: u64 = 1_024;

impl Runner<'_> {
    /// Groups the keys below `prefix` by their next path segment, and prints the `limit` largest
    /// groups. If one group has most of the bytes, breaks it down in the same way.
    pub(super) fn du(&mut self, prefix: &OsString, limit: usize) -> Result<u8, Failure> {
        let counted = Arc::new(AtomicU64::new(0));
        let shown = Arc::clone(&counted);
        let progress = ProgressReporter::begin("kv_client", move || {
            format!("counted {} keys and changes", shown.load(Ordering::Relaxed))
        });
        let mut levels: Vec<Level> = Vec::new();
        let mut lease_bytes = 0;
        let mut next = Some(Level { prefix: self.settings.name(prefix)?, ..Level::default() });
        for pass in 1..=MAX_PASSES {
            let Some(empty) = next else { break };
            // Drop the previous level if it has only one segment, because the next level then shows
            // the same keys in more detail.
            levels.pop_if(|level| level.has_one_row());
            let level;
            (level, lease_bytes) = self.break_down(empty, limit, pass < MAX_PASSES, &counted)?;
            next = level.dominant();
            levels.push(level);
        }
        let store = self.client.store_size()?;
        drop(progress);
        done(self.output.usage(&levels, lease_bytes, &store))
    }

    /// Returns the client's user, unless it has the role `root` or authentication is off.
    fn limited_user(&self) -> Result<Option<String>, Error> {
        let Some(user) = self.client.whoami()?.value else { return Ok(None) };
        let is_root = self.client.roles_of(&user)?.value.iter().any(|role| role == ROOT);
        Ok((!is_root).then_some(user))
    }

    /// Reads all pages of the usage below the prefix of `level`, and returns the filled level with
    /// the bytes that leases count towards the quota. Adds the number of keys and changes to
    /// `counted`.
    ///
    /// If `may_skip` is set, stops after the first page once it is certain that the next level will
    /// have all the keys. The level's sums are then incomplete.
    pub(super) fn break_down(
        &self,
        mut level: Level,
        limit: usize,
        mut may_skip: bool,
        counted: &AtomicU64,
    ) -> Result<(Level, u64), Error> {
        let mut from = UsageCursor::default();
        loop {
            let page = self.client.usage(&level.prefix, from)?.value;
            for item in page.segments {
                let count = item.usage.keys.saturating_add(item.usage.changes);
                counted.fetch_add(count, Ordering::Relaxed);
                level.add(item, limit);
            }
            let Some(next) = page.next else {
                level.keep_largest(limit);
                return Ok((level, page.lease_bytes));
            };
            if std::mem::take(&mut may_skip) && self.has_only_one_prefix(&level)? {
                return Ok((level, page.lease_bytes));
            }
            from = next;
        }
    }

    /// Returns whether `level`, which has its first page, has one row that stands for a longer prefix,
    /// and the store has no key or change for a later row.
    fn has_only_one_prefix(&self, level: &Level) -> Result<bool, Error> {
        let Some(below) =
            level.dominant().filter(|below| level.has_one_row() && !below.is_numbered)
        else {
            return Ok(false);
        };
        let RangeEnd::Before(key) = KeyRange::prefix(below.prefix).end else { return Ok(true) };
        let after = UsageCursor { key, ..UsageCursor::default() };
        Ok(self.client.usage(&level.prefix, after)?.value.segments.is_empty())
    }

    /// Prints the locks and elections whose keys start with `prefix`.
    pub(super) fn locks(&mut self, prefix: Option<&OsString>) -> Result<u8, Failure> {
        let mut finder = Finder::new(prefix.is_some());
        let prefix = prefix.map(|prefix| self.settings.name(prefix)).transpose()?;
        let prefix = prefix.unwrap_or_default();
        let counted = Arc::new(AtomicUsize::new(0));
        let shown = Arc::clone(&counted);
        let mut progress = Some(ProgressReporter::begin("kv_client", move || {
            format!("searching, {} keys with a lease so far", shown.load(Ordering::Relaxed))
        }));
        let mut has_printed = false;
        let mut next = Some(Bytes::new());
        while let Some(from) = next {
            let mut page = self.client.leased_keys(&prefix, from)?;
            next = page.value.next.take();
            counted.fetch_add(page.value.keys.len(), Ordering::Relaxed);
            page.value.keys.drain(..).for_each(|key| finder.add(key));
            if next.is_none() {
                finder.finish();
            }
            let min_locks = if next.is_some() { BATCH_LOCKS } else { 1 };
            if finder.complete.len() >= min_locks {
                let mut locks = std::mem::take(&mut finder.complete);
                locks.sort_by(|first, second| first.name.cmp(&second.name));
                self.read_values(&mut locks)?;
                // From here on, the output itself shows the progress.
                drop(progress.take());
                has_printed = true;
                let viewer = self.limited_user()?;
                if is_closed(self.output.locks(&page, &locks, viewer.as_deref()))? {
                    return Ok(DONE);
                }
            }
        }
        drop(progress);
        if !has_printed {
            print_error("kv_client: no lock is held");
        }
        if finder.skipped > 0 {
            print_error(format_args!(
                "kv_client: note: other keys with a lease: {}. Give a PREFIX to list them too",
                finder.skipped
            ));
        }
        Ok(DONE)
    }

    /// Reads the value of each lock's holder, if it has at most `MAX_VALUE_BYTES`. The value stays
    /// `None` if the holder has released the lock in the meantime.
    fn read_values(&self, locks: &mut [HeldLock]) -> Result<(), Error> {
        for batch in locks.chunks_mut(BATCH_LOCKS) {
            let has_value = |lock: &&mut HeldLock| {
                lock.mode == LockMode::Exclusive
                    && (1..=MAX_VALUE_BYTES).contains(&lock.holders[0].value_bytes)
            };
            let wanted: Vec<_> = batch.iter_mut().filter(has_value).collect();
            if wanted.is_empty() {
                continue;
            }
            let gets =
                wanted.iter().map(|lock| Range::new(KeyRange::key(lock.holders[0].key.clone())));
            let results = self.client.txn(gets.fold(Txn::default(), Txn::then))?.value.results;
            for (lock, result) in wanted.into_iter().zip(results) {
                let pair = result.pairs().first();
                let pair = pair.filter(|pair| pair.lease == lock.holders[0].lease);
                lock.value = pair.map(|pair| pair.value.clone());
            }
        }
        Ok(())
    }
}
