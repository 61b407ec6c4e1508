//! Range reads, range deletes, and the history of past revisions.

use super::{Client, copy};
use crate::client::core::{Error, Reply};
use crate::client::driver::check::check_key;
use crate::types::Revision;
use crate::wire::client::{
    DeleteRange, HistoryInfo, KeyRange, KeyValue, OpResult, Operation, Range, RangeEnd, RangeResult,
    RequestBody, ResponseBody, SortTarget, Txn,
};

/// Ranges and history.
impl Client {
    /// Returns the value of `key` with its revisions, version and lease, or `None` if the key does not exist.
    /// The read is linearizable.
    pub fn get_pair(&self, key: impl AsRef<[u8]>) -> Result<Reply<Option<KeyValue>>, Error> {
        self.get_pair_from(key, false)
    }

    /// Does the same as [`Client::get_pair`] on the local state of the first reachable endpoint, which may be
    /// out of date.
    pub fn get_pair_stale(&self, key: impl AsRef<[u8]>) -> Result<Reply<Option<KeyValue>>, Error> {
        self.get_pair_from(key, true)
    }

    /// Returns all pairs that `range` selects. The read is linearizable, and all pairs come from one
    /// revision: `range.revision`, or [`Reply::revision`] if that is 0.
    ///
    /// A large result takes several requests, and the timeout applies to each. Use [`Client::scan`] to avoid
    /// holding all of it in memory.
    ///
    /// ```no_run
    /// # use kvstore::client::{Client, KeyRange, Options, Range};
    /// # let client = Client::connect(Options::new(["127.0.0.1:9001"]))?;
    /// let now = client.range(Range::new(KeyRange::prefix("config/")))?;
    /// client.delete_range(KeyRange::prefix("config/"))?;
    /// let before = client.range(Range { revision: now.revision, ..Range::new(KeyRange::prefix("config/")) })?;
    /// assert_eq!(before.value, now.value);
    /// # Ok::<(), kvstore::client::Error>(())
    /// ```
    ///
    /// # Errors
    /// [`Error::Store`] if the revision has been compacted or is in the future.
    pub fn range(&self, range: Range) -> Result<Reply<RangeResult>, Error> {
        let mut pages = self.scan(range);
        let mut all = pages.next().expect("a scan has a first page")?;
        for page in pages {
            let page = page?.value;
            all.value.pairs.extend(page.pairs);
            all.value.more = page.more;
        }
        Ok(all)
    }

    /// Reads the same pairs as [`Client::range`], one page at a time. Every page has the [`Reply::revision`]
    /// and the `count` of the first. There is always a first page, which may be empty.
    ///
    /// Only a range that is sorted by key can be read in pages. Any other is returned as a single page.
    pub fn scan(&self, range: Range) -> Scan<'_> {
        Scan { client: self, rest: Some(range), first: None }
    }

    /// Deletes all keys in `keys` at one revision, and returns how many there were.
    ///
    /// # Errors
    /// After [`Error::Unknown`] the keys may have been deleted. After [`Error::ResultsLost`] they were.
    pub fn delete_range(&self, keys: KeyRange) -> Result<Reply<u64>, Error> {
        let reply = self.txn(Txn::default().then(DeleteRange::new(keys)))?;
        reply.try_map(|result| match result.results[..] {
            [OpResult::Delete { deleted, .. }] => Some(deleted),
            _ => None,
        })
    }

    /// Drops the history below `revision`. Reads and watches can still start at `revision` itself.
    ///
    /// # Errors
    /// [`Error::Store`] if `revision` has already been compacted or is in the future.
    pub fn compact(&self, revision: Revision) -> Result<Reply<()>, Error> {
        Ok(self.write(Operation::Compact { revision })?.map(|_| ()))
    }

    /// Returns the oldest revision that can be read or watched, and the size and age of the history.
    pub fn history(&self) -> Result<Reply<HistoryInfo>, Error> {
        self.call(RequestBody::History, part!(ResponseBody::History(history) => history))
    }

    /// Sets how many bytes of history every node keeps. The oldest revisions are dropped to stay within it.
    pub fn set_history_limit(&self, max_bytes: u64) -> Result<Reply<()>, Error> {
        Ok(self.write(Operation::SetHistoryLimit { max_bytes })?.map(|_| ()))
    }

    fn get_pair_from(&self, key: impl AsRef<[u8]>, stale: bool) -> Result<Reply<Option<KeyValue>>, Error> {
        check_key(key.as_ref())?;
        let body = RequestBody::Range { range: Range::new(KeyRange::key(copy(key))), stale };
        self.call(body, part!(ResponseBody::Range(mut result) => result.pairs.pop()))
    }

    /// Reads as much of `range` as fits in one response.
    fn page(&self, range: Range) -> Result<Reply<RangeResult>, Error> {
        self.call(RequestBody::Range { range, stale: false }, part!(ResponseBody::Range(result) => result))
    }

    /// Reads a range that is not sorted by key and does not fit in one response. A node can only continue
    /// from a key, so this reads the pairs in key order and sorts them here.
    fn sort_locally(&self, range: &Range) -> Result<(Vec<KeyValue>, bool), Error> {
        let keys_only = range.keys_only && range.sort != SortTarget::Value;
        let by_key = Range { sort: SortTarget::Key, descending: false, limit: 0, keys_only, ..range.clone() };
        let mut pairs = self.range(by_key)?.value.pairs;
        pairs.sort_by(|a, b| {
            let order = match range.sort {
                SortTarget::Key => a.key.cmp(&b.key),
                SortTarget::Version => a.version.cmp(&b.version),
                SortTarget::Create => a.create_revision.cmp(&b.create_revision),
                SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
                SortTarget::Value => a.value.cmp(&b.value),
            };
            if range.descending { order.reverse() } else { order }
        });
        let limit = usize::try_from(range.limit).ok().filter(|limit| *limit != 0).unwrap_or(usize::MAX);
        let more = pairs.len() > limit;
        pairs.truncate(limit);
        if range.keys_only {
            pairs.iter_mut().for_each(|pair| pair.value.clear());
        }
        Ok((pairs, more))
    }
}

/// An iterator over the pages of a range, from [`Client::scan`]. It ends after the first error.
#[derive(Debug)]
#[must_use = "a scan reads nothing until it is iterated"]
pub struct Scan<'a> {
    client: &'a Client,
    /// The part of the range that has not been read yet.
    rest: Option<Range>,
    /// The store revision and the count that came with the first page.
    first: Option<(Revision, u64)>,
}

impl Scan<'_> {
    fn read(&mut self, mut range: Range) -> Result<Reply<RangeResult>, Error> {
        let mut page = self.client.page(range.clone())?;
        (page.revision, page.value.count) = *self.first.get_or_insert((page.revision, page.value.count));
        let received = page.value.pairs.len() as u64;
        let is_cut_short = page.value.more && (range.limit == 0 || received < range.limit);
        let Some(last) = page.value.pairs.last().filter(|_| is_cut_short) else { return Ok(page) };
        if range.revision == Revision(0) {
            range.revision = page.revision;
        }
        if range.sort != SortTarget::Key {
            (page.value.pairs, page.value.more) = self.client.sort_locally(&range)?;
            return Ok(page);
        }
        range.limit = range.limit.saturating_sub(received);
        if range.descending {
            range.keys.end = RangeEnd::Before(last.key.clone());
        } else {
            range.keys.start = [&last.key[..], b"\0"].concat().into();
        }
        self.rest = Some(range);
        Ok(page)
    }
}

impl Iterator for Scan<'_> {
    type Item = Result<Reply<RangeResult>, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let range = self.rest.take()?;
        Some(self.read(range))
    }
}
