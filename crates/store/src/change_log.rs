//! Lists the revisions that have changed a range of keys, one limited page at a time.

use bytes::Bytes;
use kvstore_protocol::client::users::Author;
use kvstore_protocol::client::{KeyRange, LogCursor, LogEntry, LogPage, StoreResult};

use super::inspection::PAGE_WORK_BYTES;
use super::keyspace::EXAMINED_KEY_BYTES;
use super::{Candidate, Change, Span, StateMachine, check_not_empty};

impl StateMachine {
    /// Returns one page of the changes to `keys` that `author` may see, and whose time is not below
    /// `since_unix_ms`. Adds the work that this takes to `work_bytes`.
    ///
    /// The history's index skips the changes to other keys. Times need not ascend, so they cannot
    /// be searched.
    ///
    /// # Errors
    /// If `keys` is one empty key.
    pub fn log(
        &self,
        author: &Author,
        keys: &KeyRange,
        since_unix_ms: u64,
        from: LogCursor,
        work_bytes: &mut u64,
    ) -> StoreResult<LogPage> {
        check_not_empty(keys)?;
        let (history, keys) = (&self.readable().history, Span::of(keys));
        let oldest = history.watchable().max(self.hidden_before(author));
        let first = history.since(oldest, 0).next();
        let oldest_unix_ms = first.map_or(0, |change| change.attribution().unix_ms);
        let mut page = LogPage { oldest, oldest_unix_ms, ..LogPage::default() };
        let (start, skip) = (from.revision, from.skip as usize).max((oldest, 0));
        let mut page_bytes = 0;
        for Candidate { change, nth, examined } in history.candidates(&keys, start, skip) {
            let revision = change.revision();
            if page_bytes >= PAGE_WORK_BYTES {
                page.next = Some(LogCursor { revision, skip: nth as u32 });
                break;
            }
            page_bytes += examined as u64 * EXAMINED_KEY_BYTES + change.key().len() as u64;
            if !keys.contains(change.key()) {
                continue;
            }
            let is_put = change.pair().is_some();
            if let Some(last) = page.entries.last_mut().filter(|last| last.revision == revision) {
                last.puts += u64::from(is_put);
                last.deletes += u64::from(!is_put);
            } else if change.attribution().unix_ms >= since_unix_ms {
                let entry = entry_of(change);
                page_bytes += entry.payload_bytes() as u64;
                page.entries.push(entry);
            }
        }
        *work_bytes += page_bytes;
        Ok(page)
    }
}

/// Returns the entry of a revision that has only this change.
fn entry_of(change: Change<'_>) -> LogEntry {
    let value = change.pair().map(|pair| pair.value);
    let shown = value.map(|value| &value[..value.len().min(LogEntry::MAX_VALUE_BYTES)]);
    LogEntry {
        revision: change.revision(),
        attribution: change.attribution(),
        puts: value.is_some().into(),
        deletes: value.is_none().into(),
        key: Bytes::copy_from_slice(change.key()),
        value: shown.map(Bytes::copy_from_slice),
        truncated: value.is_some_and(|value| value.len() > LogEntry::MAX_VALUE_BYTES),
    }
}
