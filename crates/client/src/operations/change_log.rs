//! Reads who has changed a range of keys, and when.

use std::time::SystemTime;

use kvstore_core::time::millis;
use kvstore_core::types::Revision;
use kvstore_protocol::client::{KeyRange, LogCursor, LogEntry, LogPage, RequestBody, ResponseBody};

use super::AsyncClient;
use crate::core::{Reply, Result};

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
        let elapsed = since.and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok());
        let since_unix_ms = elapsed.map_or(0, millis);
        let (mut log, mut from, mut first) = (ChangeLog::default(), LogCursor::default(), None);
        loop {
            let body = RequestBody::Log { keys: keys.clone(), since_unix_ms, from };
            let reply = self.call(body, part!(ResponseBody::Log(page) => page)).await?;
            let header = first.get_or_insert_with(|| reply.header());
            let next = reply.value.next.filter(|next| next.revision <= header.revision);
            log.add(reply.value, header.revision);
            match next {
                Some(next) => from = next,
                None => return Ok(header.with_value(log)),
            }
        }
    }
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
