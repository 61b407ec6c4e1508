//! Lets identical watches of callers share one watch on a node, so that the node sends each event
//! once, and the gateway encodes it once.
//!
//! A *feed* is one watch that the gateway holds on a node, and its *readers* are the callers'
//! watches that it serves. Every reader starts with a feed of its own, because a node must check
//! its permission and report the current revision. It [joins](Feeds::share) another feed with the
//! same `Topic` once both are at the same revision. In a store that is being written, that may not
//! happen until the reader's first event.
//!
//! The fastest reader takes changes from the client's `Dispatcher`, which has received them. They
//! stay in the feed until the slowest reader has taken them too, or has been suspended.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;

use kvstore_client::nonblocking::{Proof, WatchId, WatchStatus};
use kvstore_client::unstable::dispatcher::Dispatcher;
use kvstore_client::{Error, KeyRange, Revision, WatchOptions};
use rustc_hash::FxHashMap;

use super::events::{bytes_of, encode};
use crate::call::{CallHead, CallKey, EncodedEvent};

/// Identifies a reader: a caller's watch that takes its changes from a `Feed`. An id is never
/// reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct ReaderId(u64);

/// The stream that a reader belongs to, and the id of its watch on that stream. The id is `None`
/// for the watch with which a progress request reads the current revision.
pub(super) type Owner = (CallKey, Option<i64>);

/// The events of one revision.
pub(super) type Changes = (Revision, Rc<[EncodedEvent]>);

/// What watches must have in common to share a `Feed`. It includes the caller's token or
/// certificate name, so that a revoked token or permission ends exactly the watches that have
/// relied on it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Topic {
    keys: KeyRange,
    with_previous: bool,
    proof: Proof,
}

struct Reader {
    owner: Owner,
    feed: WatchId,
    /// The last revision that the reader has taken from its `Feed`, or does not need.
    taken: Revision,
}

/// One watch on a node, and the changes that not all of its readers have taken yet. Invariants:
/// `kept` is ordered by revision, and some reader takes its first entry next. Each reader is
/// counted once: in the entry that it takes next, or else in `caught_up`.
struct Feed {
    topic: Rc<Topic>,
    reader_count: usize,
    /// The number of readers that have taken all of `kept`.
    caught_up: usize,
    /// The readers that are not in [`Feeds::updated`].
    idle: BTreeSet<ReaderId>,
    kept: VecDeque<Kept>,
    /// The total bytes of the changes that have been taken from the `Dispatcher`.
    taken_bytes: u64,
    /// Whether changes have been taken since the `Dispatcher` last reported an update.
    has_taken: bool,
    /// The `Dispatcher` has returned no change after this revision.
    quiet_since: Revision,
    /// The feed's share of [`Feeds::unread_bytes`].
    unread_bytes: u64,
}

/// A revision that has been taken from the `Dispatcher`, and that some reader still needs.
struct Kept {
    changes: Changes,
    /// The feed's `taken_bytes` before this revision.
    offset: u64,
    /// The number of readers that take this revision next.
    readers: usize,
}

impl Feed {
    /// Returns the index in `kept` of the first revision after `taken`.
    fn index_after(&self, taken: Revision) -> usize {
        self.kept.partition_point(|kept| kept.changes.0 <= taken)
    }

    /// Returns the number of readers whose next revision has this index in `kept`.
    fn readers_at(&mut self, index: usize) -> &mut usize {
        self.kept.get_mut(index).map_or(&mut self.caught_up, |kept| &mut kept.readers)
    }
}

/// All of one loop's watches on nodes (`Feed`s), and the callers' watches that read from them. The
/// methods that take a [`ReaderId`] panic if that reader is closed.
///
/// Invariants: every feed has a reader, and `newest` names only open feeds.
#[derive(Default)]
pub(super) struct Feeds {
    feeds: FxHashMap<WatchId, Box<Feed>>,
    readers: FxHashMap<ReaderId, Box<Reader>>,
    /// For each `Topic`, the `Feed` that further readers join.
    newest: BTreeMap<Rc<Topic>, WatchId>,
    /// The readers whose feeds have something new, oldest first. It may name closed ones.
    pub(super) updated: VecDeque<ReaderId>,
    /// The bytes of the changes that wait for a reader, here or in the `Dispatcher`.
    pub(super) unread_bytes: u64,
    last_id: u64,
}

impl Feeds {
    /// Opens a reader with a `Feed` of its own: a new watch on a node, which waits through any
    /// outage of the cluster. `head` identifies the caller, whose permissions apply to that watch.
    pub(super) fn open(
        &mut self,
        (owner, head): (Owner, &CallHead),
        keys: KeyRange,
        options: WatchOptions,
        dispatcher: &mut Dispatcher,
    ) -> ReaderId {
        self.last_id += 1;
        let id = ReaderId(self.last_id);
        let source = dispatcher.watch(keys.clone(), options, None);
        dispatcher.watches.set_caller(source, head.requester());
        let feed = Feed {
            topic: Rc::new(Topic { keys, with_previous: options.previous, proof: head.proof() }),
            reader_count: 1,
            caught_up: 1,
            idle: [id].into(),
            kept: VecDeque::new(),
            taken_bytes: 0,
            has_taken: false,
            quiet_since: Revision(0),
            unread_bytes: 0,
        };
        self.feeds.insert(source, Box::new(feed));
        self.readers.insert(id, Box::new(Reader { owner, feed: source, taken: Revision(0) }));
        id
    }

    pub(super) fn close(&mut self, id: ReaderId, dispatcher: &mut Dispatcher) {
        self.leave_feed(id, dispatcher);
        self.readers.remove(&id);
    }

    /// Returns the owner of a reader, or `None` if that is closed.
    pub(super) fn owner(&self, id: ReaderId) -> Option<Owner> {
        Some(self.readers.get(&id)?.owner)
    }

    /// Returns the id of the watch on a node that serves a reader.
    pub(super) fn source(&self, id: ReaderId) -> WatchId {
        self.readers[&id].feed
    }

    /// Returns the number of readers that have the same feed as this one, including itself.
    pub(super) fn sharers(&self, id: ReaderId) -> usize {
        self.feeds[&self.source(id)].reader_count
    }

    /// Returns up to `max` readers of `source`, a watch on a node, that are not in `updated`.
    pub(super) fn idle_readers(&self, source: WatchId, max: usize) -> Vec<ReaderId> {
        self.feeds.get(&source).iter().flat_map(|feed| &feed.idle).copied().take(max).collect()
    }

    /// Returns the status of the reader's watch on a node, adjusted for the changes that this
    /// reader has not taken yet.
    pub(super) fn status(&self, id: ReaderId, dispatcher: &Dispatcher) -> WatchStatus {
        let reader = &self.readers[&id];
        let feed = &self.feeds[&reader.feed];
        let mut status = dispatcher.watches.status(reader.feed);
        if let Some(next) = feed.kept.get(feed.index_after(reader.taken)) {
            status.revision = Some(Revision(next.changes.0.0 - 1));
            status.unread_bytes += feed.taken_bytes - next.offset;
        }
        status
    }

    /// Handles the report that `source`, a watch on a node, has something new, by queueing its
    /// readers in `updated`. If it has several readers and has only made progress without changes,
    /// returns `false` and queues none. Otherwise every progress request would cost as much as an
    /// event.
    pub(super) fn on_updated(&mut self, source: WatchId, dispatcher: &Dispatcher) -> bool {
        self.recount(source, dispatcher);
        let status = dispatcher.watches.status(source);
        let feed = self.feed_mut(source);
        // One reader may have taken the new changes before this report.
        let has_changes = std::mem::take(&mut feed.has_taken) || status.unread_bytes > 0;
        let concerns_all = has_changes || status.error.is_some() || feed.reader_count == 1;
        if concerns_all {
            let idle = std::mem::take(&mut feed.idle);
            self.updated.extend(idle);
        }
        concerns_all
    }

    /// Takes a reader out of [`updated`](Self::updated), and returns its owner.
    pub(super) fn next_updated(&mut self) -> Option<Owner> {
        loop {
            let id = self.updated.pop_front()?;
            if let Some(&Reader { owner, feed, .. }) = self.readers.get(&id).map(Box::as_ref) {
                self.feed_mut(feed).idle.insert(id);
                return Some(owner);
            }
        }
    }

    /// Takes the reader's next revision, if one has arrived whole.
    ///
    /// # Errors
    /// Returns the error that has ended the feed, once the reader has taken all earlier revisions.
    pub(super) fn take(
        &mut self,
        id: ReaderId,
        dispatcher: &mut Dispatcher,
    ) -> Result<Option<Changes>, Error> {
        let reader = self.readers.get_mut(&id).expect("the reader is open");
        let source = reader.feed;
        let feed = self.feeds.get_mut(&source).expect("a reader's feed is open");
        let index = feed.index_after(reader.taken);
        if index == feed.kept.len() {
            let Some(new) = dispatcher.watches.take_changes(source)? else { return Ok(None) };
            let offset = feed.taken_bytes;
            feed.taken_bytes += bytes_of(&new) as u64;
            feed.has_taken = true;
            feed.quiet_since = new.revision;
            let changes = (new.revision, new.events.into_iter().map(encode).collect());
            let readers = std::mem::take(&mut feed.caught_up);
            feed.kept.push_back(Kept { changes, offset, readers });
        }
        let changes = feed.kept[index].changes.clone();
        reader.taken = changes.0;
        *feed.readers_at(index) -= 1;
        *feed.readers_at(index + 1) += 1;
        if feed.kept[0].readers == 0 {
            self.recount(source, dispatcher);
        }
        Ok(Some(changes))
    }

    /// Lets a reader that has taken all its changes share the `Feed` in `newest` for its `Topic`.
    /// The reader moves there if that feed has reached the reader's revision and has had no change
    /// after it. If the reader is ahead of that feed, its own feed becomes the newest.
    pub(super) fn share(&mut self, id: ReaderId, dispatcher: &mut Dispatcher) {
        let source = self.source(id);
        let newest = self.newest.get(&self.feeds[&source].topic).copied();
        if newest == Some(source) {
            return;
        }
        let WatchStatus { revision: Some(position), is_created: true, .. } =
            self.status(id, dispatcher)
        else {
            return;
        };
        match newest.map(|newest| (newest, dispatcher.watches.status(newest))) {
            Some((newest, status))
                if status.error.is_none() && status.revision >= Some(position) =>
            {
                if status.unread_bytes == 0 && self.feeds[&newest].quiet_since <= position {
                    let is_idle = self.leave_feed(id, dispatcher);
                    let feed = self.feed_mut(newest);
                    feed.reader_count += 1;
                    feed.caught_up += 1;
                    feed.idle.extend(is_idle.then_some(id));
                    let reader = self.readers.get_mut(&id).expect("the reader is open");
                    (reader.feed, reader.taken) = (newest, position);
                }
            }
            _ => {
                // This feed may have started at `position` and so know nothing of earlier changes.
                // No reader that is further behind may join it.
                let feed = self.feed_mut(source);
                feed.quiet_since = position;
                let topic = Rc::clone(&feed.topic);
                self.newest.insert(topic, source);
            }
        }
    }

    /// Removes a reader from its feed, and closes a feed that has no other. Returns whether the
    /// reader was idle.
    fn leave_feed(&mut self, id: ReaderId, dispatcher: &mut Dispatcher) -> bool {
        let Reader { feed: source, taken, .. } = *self.readers[&id];
        let feed = self.feed_mut(source);
        let is_idle = feed.idle.remove(&id);
        feed.reader_count -= 1;
        *feed.readers_at(feed.index_after(taken)) -= 1;
        if feed.reader_count > 0 {
            self.recount(source, dispatcher);
        } else if let Some(feed) = self.feeds.remove(&source) {
            self.unread_bytes -= feed.unread_bytes;
            if self.newest.get(&feed.topic) == Some(&source) {
                self.newest.remove(&feed.topic);
            }
            dispatcher.cancel_watch(source);
        }
        is_idle
    }

    /// Drops the revisions that all readers of a feed have taken, and counts the bytes of the rest.
    fn recount(&mut self, source: WatchId, dispatcher: &Dispatcher) {
        let feed = self.feed_mut(source);
        while feed.kept.pop_front_if(|kept| kept.readers == 0).is_some() {}
        if feed.kept.is_empty() {
            feed.kept.shrink_to(1);
        }
        let kept_bytes = feed.kept.front().map_or(0, |first| feed.taken_bytes - first.offset);
        let bytes = kept_bytes + dispatcher.watches.status(source).unread_bytes;
        let before = std::mem::replace(&mut feed.unread_bytes, bytes);
        self.unread_bytes = self.unread_bytes - before + bytes;
    }

    fn feed_mut(&mut self, source: WatchId) -> &mut Feed {
        self.feeds.get_mut(&source).expect("the feed is open")
    }
}
