//! Serves the requests that show or undo changes, one limited page at a time. Only these read the
//! archive.

use bytes::Bytes;
use kvstore_core::types::Revision;
use kvstore_protocol::client::users::Author;
use kvstore_protocol::client::{
    ChangePage, KeyRange, LogCursor, LogEntry, LogPage, PastPage, StoreError, StoreResult,
};

use super::inspection::PAGE_WORK_BYTES;
use super::keyspace::EXAMINED_KEY_BYTES;
use super::{Candidate, Change, History, Span, StateMachine, check_not_empty};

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
        let oldest = self.first_kept_change().max(self.first_visible_change(author));
        let first = self.kept().find_map(|part| part.since(oldest.max(part.watchable()), 0).next());
        let oldest_unix_ms = first.map_or(0, |change| change.attribution().unix_ms);
        let mut entries = Vec::<LogEntry>::new();
        let next =
            self.visit_page(keys, (oldest, from, self.revision()), work_bytes, |change| {
                let is_put = change.pair().is_some();
                if let Some(last) = entries.last_mut().filter(|it| it.revision == change.revision())
                {
                    last.puts += u64::from(is_put);
                    last.deletes += u64::from(!is_put);
                } else if change.attribution().unix_ms >= since_unix_ms {
                    return entries.push_mut(entry_of(change)).payload_bytes();
                }
                0
            })?;
        Ok(LogPage { oldest, oldest_unix_ms, entries, next })
    }

    /// Like [`StateMachine::log`], but returns the changes themselves, up to the revision `until`.
    pub fn change_page(
        &self,
        author: &Author,
        keys: &KeyRange,
        (from, until): (LogCursor, Revision),
        work_bytes: &mut u64,
    ) -> StoreResult<ChangePage> {
        let kept = self.first_kept_change();
        let oldest = kept.max(self.first_visible_change(author));
        let first = self.kept().find_map(|part| part.since(part.watchable(), 0).next());
        let is_limited = first.is_some_and(|change| change.revision() < oldest);
        let mut events = Vec::new();
        let next = self.visit_page(keys, (oldest, from, until), work_bytes, |change| {
            events.push_mut(change.to_event(true)).payload_bytes()
        })?;
        Ok(ChangePage { oldest, is_limited, events, next })
    }

    /// Returns one page of `keys` as they were after `revision`. If it `continues` an earlier page, it
    /// also reads a compacted revision that the history retains. The caller must have checked that
    /// the revision is [visible](StateMachine::check_visible).
    ///
    /// # Errors
    /// If `keys` is one empty key, or the revision is in the future or is no longer kept.
    pub fn past_page(
        &self,
        keys: &KeyRange,
        revision: Revision,
        continues: bool,
        work_bytes: &mut u64,
    ) -> StoreResult<PastPage> {
        check_not_empty(keys)?;
        let oldest = self.oldest_past();
        if revision > self.revision() {
            return Err(StoreError::FutureRevision { current: self.revision() });
        }
        if revision < oldest && !(continues && revision >= self.changes().oldest_retained()) {
            return Err(StoreError::Compacted { oldest });
        }
        Ok(self.readable().past_page(keys, revision, work_bytes))
    }

    /// Returns the oldest revision that [`StateMachine::past_page`] can read.
    pub fn oldest_past(&self) -> Revision {
        self.kept().map(History::oldest).fold(self.oldest_revision(), Revision::min)
    }

    /// Returns the archive, if there is one, and then the history.
    fn kept(&self) -> impl Iterator<Item = &History> {
        let keyspace = self.readable();
        keyspace.archived().into_iter().chain([&keyspace.history])
    }

    fn first_kept_change(&self) -> Revision {
        self.readable().archived().unwrap_or(self.changes()).watchable()
    }

    /// Calls `visit` with each change to `keys` in one page, and returns the start of the next page.
    /// The page starts at `from` or else at `oldest`, and ends after `until` at the latest. `visit`
    /// returns the bytes that it has added.
    fn visit_page(
        &self,
        keys: &KeyRange,
        (oldest, from, until): (Revision, LogCursor, Revision),
        work_bytes: &mut u64,
        mut visit: impl FnMut(Change<'_>) -> usize,
    ) -> StoreResult<Option<LogCursor>> {
        check_not_empty(keys)?;
        let (keys, start) = (Span::of(keys), (from.revision, from.skip as usize).max((oldest, 0)));
        let (mut page_bytes, mut next) = (0, None);
        'page: for part in self.kept() {
            let (revision, skip) = start.max((part.watchable(), 0));
            for Candidate { change, nth, examined } in part.candidates(&keys, revision, skip) {
                let revision = change.revision();
                if revision > until || page_bytes >= PAGE_WORK_BYTES {
                    next = (revision <= until).then_some(LogCursor { revision, skip: nth as u32 });
                    break 'page;
                }
                let key = change.key();
                page_bytes += examined as u64 * EXAMINED_KEY_BYTES + key.len() as u64;
                if keys.contains(key) {
                    page_bytes += visit(change) as u64;
                }
            }
        }
        *work_bytes += page_bytes;
        Ok(next)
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
