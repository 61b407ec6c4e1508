//! Reads who has changed a range of keys and when, what they have changed, and what the keys were.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use kvstore_core::time::millis;
use kvstore_core::types::Revision;
use kvstore_protocol::client::{
    ChangePage, Event, KeyRange, LogCursor, LogEntry, LogPage, PastPage, Range, RequestBody,
    ResponseBody, StoreError,
};

use super::AsyncClient;
use crate::core::{Error, Rejection, Reply, Result, WatchOptions};

/// How long a read of the history waits for events before it asks for its watch's progress again.
const CATCH_UP_PAUSE: Duration = Duration::from_millis(10);

/// The changes to a range of keys that the history has, from [`AsyncClient::log`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ChangeLog {
    /// The revision at which the history begins for this user. No change from there on is missing.
    pub oldest: Revision,
    /// The time of the first change in the history, to any key, in milliseconds since the Unix
    /// epoch. It is 0 if there is none, or its time is unknown.
    pub oldest_unix_ms: u64,
    /// One entry for each revision that has changed the keys, oldest first.
    pub entries: Vec<LogEntry>,
}

impl ChangeLog {
    /// Adds the next page, without the revisions after `until`.
    fn add(&mut self, page: LogPage, until: Revision) {
        // A compaction between two pages may have left a gap after the earlier entries.
        if page.oldest > self.oldest {
            (self.oldest, self.oldest_unix_ms) = (page.oldest, page.oldest_unix_ms);
            self.entries.retain(|entry| entry.revision >= page.oldest);
        }
        for entry in page.entries.into_iter().take_while(|entry| entry.revision <= until) {
            match self.entries.last_mut().filter(|last| last.revision == entry.revision) {
                Some(last) => {
                    last.puts = last.puts.saturating_add(entry.puts);
                    last.deletes = last.deletes.saturating_add(entry.deletes);
                }
                None => self.entries.push(entry),
            }
        }
    }
}

/// The log of changes.
impl AsyncClient {
    /// Returns each revision in the history that has changed `keys`, with its time and its user, up
    /// to [`Reply::revision`]. With `since`, it omits the revisions whose time is earlier or
    /// unknown.
    ///
    /// The call needs the permission to read `keys`. A long history takes several requests, and the
    /// timeout applies to each.
    ///
    /// ```no_run
    /// # use kvstore_client::{AsyncClient, KeyRange, Options};
    /// # async fn example() -> Result<(), kvstore_client::Error> {
    /// # let client = AsyncClient::connect(Options::new(["127.0.0.1:9001"]))?;
    /// for entry in client.log(KeyRange::prefix("config/"), None).await?.value.entries {
    ///     println!("{:?} deleted {} keys", entry.attribution.actor, entry.deletes);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn log(&self, keys: KeyRange, since: Option<SystemTime>) -> Result<Reply<ChangeLog>> {
        let (mut log, mut from, mut first) = (ChangeLog::default(), LogCursor::default(), None);
        loop {
            let reply = self.log_page(&keys, since, from).await?;
            let header = first.get_or_insert_with(|| reply.header());
            let next = reply.value.next.filter(|next| next.revision <= header.revision);
            log.add(reply.value, header.revision);
            match next {
                Some(next) => from = next,
                None => return Ok(header.with_value(log)),
            }
        }
    }

    pub(crate) async fn log_page(
        &self,
        keys: &KeyRange,
        since: Option<SystemTime>,
        from: LogCursor,
    ) -> Result<Reply<LogPage>> {
        let elapsed = since.and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok());
        let body =
            RequestBody::Log { keys: keys.clone(), since_unix_ms: elapsed.map_or(0, millis), from };
        self.call(body, part!(ResponseBody::Log(page) => page)).await
    }

    pub(crate) async fn change_page(
        &self,
        keys: &KeyRange,
        from: LogCursor,
        until: Revision,
    ) -> Result<Reply<ChangePage>> {
        let body = RequestBody::Changes { keys: keys.clone(), from, until };
        self.call(body, part!(ResponseBody::Changes(page) => page)).await
    }

    /// Calls `visit` with each change that the revisions from `first` to `last` have made to `keys`.
    pub(crate) async fn visit_changes(
        &self,
        keys: KeyRange,
        [first, last]: [Revision; 2],
        mut visit: impl FnMut(Event),
    ) -> Result<()> {
        let mut next = Some(LogCursor { revision: first, skip: 0 });
        while let Some(from) = next {
            let page = match self.change_page(&keys, from, last).await {
                Err(Error::Rejected { reason: Rejection::Unsupported, .. }) => {
                    return self.watch_changes(keys, from, last, visit).await;
                }
                result => result?.value,
            };
            if from.revision < page.oldest {
                return Err(Error::Store(StoreError::Compacted { oldest: page.oldest }));
            }
            page.events.into_iter().for_each(&mut visit);
            next = page.next;
        }
        Ok(())
    }

    /// Does the work of [`visit_changes`](Self::visit_changes) on a node of 0.6.
    async fn watch_changes(
        &self,
        keys: KeyRange,
        from: LogCursor,
        last: Revision,
        mut visit: impl FnMut(Event),
    ) -> Result<()> {
        if from.skip > 0 {
            return Err(Rejection::Busy.error("another node has taken over within a revision"));
        }
        let options = WatchOptions::default().with_from(from.revision).with_previous(true);
        let (mut watcher, mut pause) = (self.watch(keys, options).await?, Duration::ZERO);
        while watcher.revision() < last {
            match watcher.next_timeout(pause).await? {
                Some(changes) if changes.revision > last => break,
                Some(changes) => changes.events.into_iter().for_each(&mut visit),
                // The remaining revisions may have changed only other keys, so that no event
                // announces them.
                None => {
                    watcher.progress().await?;
                    pause = CATCH_UP_PAUSE;
                }
            }
        }
        Ok(())
    }

    /// Reads one page of `keys` as they were after `revision`. `from` is the `next` of the previous
    /// page.
    pub(crate) async fn past_page(
        &self,
        mut keys: KeyRange,
        revision: Revision,
        from: Option<Bytes>,
    ) -> Result<Reply<PastPage>> {
        let continues = from.is_some();
        keys.start = from.unwrap_or(keys.start);
        let body = RequestBody::Past { keys: keys.clone(), revision, continues };
        match self.call(body, part!(ResponseBody::Past(page) => page)).await {
            Err(Error::Rejected { reason: Rejection::Unsupported, .. }) => {}
            result => return result,
        }
        let (range, stale) = (Range::new(keys).with_revision(revision), false);
        let body = if continues {
            RequestBody::ResultPage { range, stale }
        } else {
            RequestBody::Range { range, stale }
        };
        Ok(self.call(body, part!(ResponseBody::Range(found) => found)).await?.map(|found| {
            let mut page = PastPage::default();
            page.next = found.pairs.last().filter(|_| found.more).map(|last| after(&last.key));
            page.pairs = found.pairs;
            page
        }))
    }
}

/// Returns the lowest key above `key`.
pub(super) fn after(key: &[u8]) -> Bytes {
    [key, b"\0"].concat().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_are_joined_up_to_the_first_revision_and_without_a_gap() {
        let page = |oldest, revisions: &[u64]| {
            let entry = |revision: &u64| LogEntry {
                revision: Revision(*revision),
                attribution: Default::default(),
                puts: 1,
                deletes: 2,
                key: "key".into(),
                value: None,
                truncated: false,
            };
            let entries = revisions.iter().map(entry).collect();
            LogPage { oldest: Revision(oldest), entries, ..LogPage::default() }
        };
        let mut log = ChangeLog::default();
        log.add(page(2, &[2, 4, 5]), Revision(7));
        log.add(page(4, &[5, 7, 8]), Revision(7));
        let counts = log.entries.iter().map(|it| (it.revision.0, it.puts, it.deletes));
        assert_eq!(Vec::from_iter(counts), [(4, 1, 2), (5, 2, 4), (7, 1, 2)]);
        assert_eq!(log.oldest, Revision(4));
    }
}
