//! Finds out whether a contender for a slot or a shared lock may enter.
//!
//! It may enter once all older contenders have its mode, and are fewer than that mode allows. No older
//! key can be created, so that stays true. The newest of N + 1 holders would therefore have seen
//! N older ones, whichever nodes have served them.
//!
//! A contender reads the queue backwards, and only until it has found enough to wait for. So a release
//! wakes a number of waiters that depends on the slots, and not on the length of the queue.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvstore_core::types::Revision;
use kvstore_protocol::client::{KeyRange, KeyValue, Range, RangeEnd};

use super::{LockMode, SEARCH_PAGE_KEYS, last_keys};

/// What one pass over a queue has found.
#[derive(Debug)]
pub(super) struct Survey {
    mode: LockMode,
    /// The older contenders with the same mode, by key.
    peers: BTreeSet<Bytes>,
    /// The other older contenders, with the revisions that created them.
    others: BTreeMap<Bytes, (Revision, LockMode)>,
    /// The revision that created the oldest of `peers`.
    oldest_peer: Option<Revision>,
    /// The part of the queue that has not been read.
    unread: Option<KeyRange>,
    /// The revision of the first page, once it has been read.
    pub(super) since: Option<Revision>,
}

/// What a contender does next.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Enter,
    /// It waits for the deletion of some of these keys, which include its own.
    Await(KeyRange),
    ReadOn,
    /// It leaves, because the queue is in use with this mode.
    Disagree(LockMode),
}

impl Survey {
    /// Starts a pass over `older`, the part of the queue in which older contenders can be.
    pub(super) fn new(mode: LockMode, older: KeyRange) -> Self {
        let (peers, others, oldest_peer, since) = Default::default();
        Self { mode, peers, others, oldest_peer, unread: Some(older), since }
    }

    /// Returns the read of the next page, or `None` after the last. The first has just enough keys to
    /// block this contender, so that usually only one release wakes it.
    pub(super) fn next_page(&self) -> Option<Range> {
        let limit = if self.since.is_none() { self.mode.capacity() as u64 } else { u64::MAX };
        Some(last_keys(self.unread.clone()?, limit.min(SEARCH_PAGE_KEYS)).with_short_values(true))
    }

    /// Adds a page that was read at `revision`, and has the `older` contenders. If further keys
    /// follow, `rest` is the lowest key in the page.
    pub(super) fn on_page<'a>(
        &mut self,
        older: impl Iterator<Item = &'a KeyValue>,
        rest: Option<&Bytes>,
        revision: Revision,
    ) {
        self.since.get_or_insert(revision);
        for KeyValue { key, value, create_revision, .. } in older {
            let (key, mode) = (Bytes::copy_from_slice(key), LockMode::of_value(value));
            if mode == self.mode {
                self.peers.insert(key);
                self.oldest_peer = self.oldest_peer.into_iter().chain([*create_revision]).min();
            } else {
                self.others.insert(key, (*create_revision, mode));
            }
        }
        self.unread = self.unread.take().zip(rest).map(|(unread, lowest)| KeyRange {
            end: RangeEnd::Before(Bytes::copy_from_slice(lowest)),
            ..unread
        });
    }

    /// Returns what the contender with the key `own` does after the pages so far.
    ///
    /// Only the oldest contender with a mode decides that of the queue. A later one that disagrees is
    /// about to leave, and must not make others fail.
    pub(super) fn verdict(&self, own: &Bytes) -> Verdict {
        let rivals = self.others.values().filter(|(_, mode)| *mode != LockMode::Exclusive);
        let rival = rivals.min_by_key(|(created, _)| *created);
        match rival.filter(|(created, _)| self.oldest_peer.is_none_or(|peer| *created < peer)) {
            Some(&(_, mode)) if self.is_complete() => return Verdict::Disagree(mode),
            None if self.is_blocked() => {}
            None if self.is_complete() => return Verdict::Enter,
            _ => return Verdict::ReadOn,
        }
        let peers = self.peers.iter().filter(|_| self.peers.len() >= self.mode.capacity());
        let keys = peers.chain(self.others.keys());
        let (first, last) = keys.fold((own, own), |(low, high), key| (low.min(key), high.max(key)));
        Verdict::Await(KeyRange::between(first.clone(), [&last[..], b"\0"].concat()))
    }

    /// Records that `key` has left the queue, and returns whether it was an older contender.
    pub(super) fn on_left(&mut self, key: &Bytes) -> bool {
        self.peers.remove(key) || self.others.remove(key).is_some()
    }

    pub(super) fn is_blocked(&self) -> bool {
        !self.others.is_empty() || self.peers.len() >= self.mode.capacity()
    }

    /// Returns whether the pass has found all older contenders.
    pub(super) fn is_complete(&self) -> bool {
        self.unread.is_none()
    }
}
