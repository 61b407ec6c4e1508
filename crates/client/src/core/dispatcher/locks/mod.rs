//! The lock recipe, built on a lease, transactions and watches.
//!
//! Each contender for `NAME` creates the key `NAME/<lease id in hex>`, attached to its lease. The
//! key with the lowest `create_revision` holds the lock. This is etcd's layout, so etcd's clients
//! can contend for the same lock. Other keys under `NAME/` are [ignored](is_contender).
//!
//! A node has no index by `create_revision`, so sorting by it examines every key in the range. A
//! contender therefore joins by reading only the last keys in key order, which tells it where the
//! older keys end, and sorts only up to there. If lease ids rise with time, that part of the range is
//! nearly empty by its turn.
//!
//! A contender for a slot or a shared lock shows its [`LockMode`] in its value, and finds its turn with
//! a [`survey`]. To all others, it is an ordinary contender.

mod mode;
mod survey;

use std::collections::BTreeSet;

use bytes::Bytes;
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::{LeaseId, Revision};
use kvstore_protocol::client::{
    Compare, Event, EventKind, KeyRange, KeyValue, OpResult, Put, Range, RangeEnd, RangeResult,
    Relation, RequestBody, ResponseBody, RevisionBounds, SortTarget, StoreError, Txn, TxnResult,
};

pub use self::mode::LockMode;
use self::survey::{Survey, Verdict};
use super::{CallId, CallResult, Dispatcher, WatchId, WatchOptions};
use crate::core::{Error, Rejection, Reply, Result};

/// How many older keys a contender reads. A contender that is this close to the head of the queue
/// follows the whole queue.
const LOOKAHEAD_KEYS: u64 = 3;
/// How many keys a contender reads at a time if other keys share the queue's prefix. They fit in a
/// response even if each has 4 KiB.
const SEARCH_PAGE_KEYS: u64 = 512;

/// Returns whether `pair`, whose key starts with `prefix`, contends for the lock with that prefix.
/// A key without a lease is plain data, and one with a further slash belongs to another lock.
pub(crate) fn is_contender(prefix: &[u8], pair: &KeyValue) -> bool {
    pair.lease != LeaseId::NONE
        && pair.key.strip_prefix(prefix).is_some_and(|rest| !rest.contains(&b'/'))
}

/// Returns `NAME` if `key` is `NAME/<lease in hex>`. Our client pads the lease id with zeros, while
/// etcd's Go client omits them and writes a minus sign for a negative id.
///
/// A contender with any other key is *custom*. It blocks the lock, because a program may name its
/// contender by host. But it does not count as a leader, because it may just register a service.
#[must_use]
pub fn lock_name(key: &[u8], lease: LeaseId) -> Option<&[u8]> {
    let slash = key.iter().rposition(|byte| *byte == b'/')?;
    let id = i128::from_str_radix(str::from_utf8(&key[slash + 1..]).ok()?, 16).ok()?;
    (id == lease.0.into() || id == lease.0.cast_unsigned().into()).then(|| &key[..slash])
}

/// Returns whether the contender `pair` is [custom](lock_name).
pub(crate) fn has_custom_key(pair: &KeyValue) -> bool {
    lock_name(&pair.key, pair.lease).is_none()
}

/// Returns whether `event` takes its key out of the queue, by deleting it or detaching its lease.
fn leaves_queue(event: &Event) -> bool {
    event.kind == EventKind::Delete || event.pair.lease == LeaseId::NONE
}

/// A request to join the queue for a lock.
#[derive(Debug)]
pub struct LockRequest {
    queue: KeyRange,
    key: Bytes,
    lease: LeaseId,
    mode: LockMode,
}

impl LockRequest {
    /// Creates the request of `lease` for the lock whose keys start with `prefix`.
    #[must_use]
    pub fn new(prefix: Bytes, lease: LeaseId, mode: LockMode) -> Self {
        let key = [&prefix, lease.to_string().as_bytes()].concat().into();
        Self { queue: KeyRange::prefix(prefix), key, lease, mode }
    }

    /// Returns the transaction that puts the contender's key at the end of the queue. The key has
    /// `value` if the mode is exclusive.
    #[must_use]
    pub fn txn(&self, value: Bytes) -> Txn {
        let page = self.survey(&self.queue).and_then(|survey| survey.next_page());
        Txn::default()
            .when(Compare::version(self.key.clone(), Relation::Equal, 0))
            .then(page.unwrap_or_else(|| last_keys(self.queue.clone(), LOOKAHEAD_KEYS)))
            .then(Put::new(&self.key, self.mode.value().unwrap_or(value)).with_lease(self.lease))
    }

    /// Starts a survey of `older`, unless the mode is exclusive.
    fn survey(&self, older: &KeyRange) -> Option<Survey> {
        (self.mode != LockMode::Exclusive).then(|| Survey::new(self.mode, older.clone()))
    }

    /// Creates the contender from `reply`, the result of running [`txn`](Self::txn). `renewal` is
    /// the id that [`Dispatcher::keep_lease`] returned for the lease, and `ttl` is the lease's TTL.
    ///
    /// # Errors
    /// [`Rejection::Invalid`] if the lease was already in the queue.
    pub fn into_contender(
        self,
        dispatcher: &mut Dispatcher,
        (renewal, ttl): (CallId, Duration),
        reply: &Reply<TxnResult>,
    ) -> Result<Contender> {
        if !reply.value.succeeded {
            let key = self.key.escape_ascii();
            let message = format!("the key {key} already exists: use a new lease");
            return Err(Rejection::Invalid.error(message));
        }
        let [read, key_watch, predecessor_watch] = [(); 3].map(|()| dispatcher.calls.take_id());
        let mut contender = Contender {
            older: self.queue.clone(),
            survey: self.survey(&self.queue),
            request: self,
            token: reply.revision,
            renewal,
            ttl,
            read,
            reading: Some(SortTarget::Key),
            key_watch: WatchId(key_watch.0),
            predecessor_watch: WatchId(predecessor_watch.0),
            ahead: None,
            is_reading_on: false,
            has_other_keys: false,
            custom_key: None,
            reported_key: None,
            standing: Standing::Joining,
        };
        contender.on_position(dispatcher, &reply.value, reply.revision)?;
        Ok(contender)
    }
}

/// Returns a read of the last `limit` keys in `keys`, in descending order.
fn last_keys(keys: KeyRange, limit: u64) -> Range {
    Range::new(keys).with_descending(true).with_keys_only(true).with_limit(limit)
}

/// The state of a [`Contender`]. It changes only from an earlier variant to a later one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Standing {
    /// The contender does not know yet whether an older one is in the queue.
    Joining,
    /// An older contender may still be in the way.
    Queued,
    /// No older contender is in the way, but the lease is guaranteed for less than half of its TTL, as
    /// happens after an outage. The contender gets the lock after the next renewal.
    AwaitingRenewal,
    /// The contender holds the lock until its lease's deadline.
    Holding,
    /// The contender has lost the lock or its place in the queue.
    Lost(LockLoss),
}

/// Why a holder can no longer rely on its lock.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LockLoss {
    /// The holder's key has left the queue before the lock's deadline.
    #[error("its key was deleted or its lease was revoked")]
    Removed,
    /// The lock's deadline has passed, and no node has rejected the latest renewal.
    #[error("its lease could not be renewed in time")]
    NotRenewed,
    /// The client can no longer watch the key or renew the lease, for example because it has lost a
    /// permission or the node has too many watches. The key may still exist.
    #[error("a request for it failed: {0}")]
    Failed(Error),
}

impl From<LockLoss> for Error {
    fn from(loss: LockLoss) -> Self {
        match loss {
            LockLoss::Removed | LockLoss::NotRenewed => Self::LockLost,
            LockLoss::Failed(error) => error,
        }
    }
}

/// A client in the queue for a lock, which is represented there by one key.
///
/// A contender watches its key and that of one older contender, so that a release wakes only a few
/// waiters. It reads its position in the queue again when that key is deleted, or when a watch has
/// fallen behind the history and may have missed a delete.
///
/// Near the head, it watches the whole queue instead, so that getting the lock needs no further
/// request. That watch has the deletes of all older keys and of the contender's own in one order. It
/// therefore proves what a read would: that at some revision, the contender's key was the oldest.
///
/// Call [`follow`](Self::follow) whenever the read or a watch in [`ids`](Self::ids) has a result.
/// Call [`advance`](Self::advance) before relying on the standing.
///
/// Invariant: unless the contender is lost, its key is watched or a read is in progress.
#[derive(Debug)]
pub struct Contender {
    request: LockRequest,
    /// The `create_revision` of the contender's key. A later key with the same name has a different
    /// one.
    token: Revision,
    renewal: CallId,
    ttl: Duration,
    /// The call id under which the contender reads its position in the queue.
    read: CallId,
    /// The order of the read that is in progress, if any.
    reading: Option<SortTarget>,
    key_watch: WatchId,
    predecessor_watch: WatchId,
    /// The part of the queue in which older contenders can be. It only shrinks, because no older key
    /// can be created.
    older: KeyRange,
    /// The keys of all older contenders, while `predecessor_watch` covers the whole queue.
    ahead: Option<BTreeSet<Bytes>>,
    /// The latest pass over the queue, which replaces `ahead` unless the mode is exclusive.
    survey: Option<Survey>,
    /// Whether the next read continues that pass.
    is_reading_on: bool,
    /// Whether the queue's prefix has had a key that is not a contender. The contender then does not
    /// follow the whole queue, because such keys may be large and busy. Nor does it sort the queue,
    /// because they may be more than one request can examine.
    has_other_keys: bool,
    custom_key: Option<Bytes>,
    reported_key: Option<Bytes>,
    standing: Standing,
}

impl Contender {
    /// Returns the contender's key.
    #[must_use]
    pub fn key(&self) -> &Bytes {
        &self.request.key
    }

    /// Returns the fencing token, which is higher than that of every older contender.
    #[must_use]
    pub fn token(&self) -> Revision {
        self.token
    }

    /// Returns a condition that is true until the contender's key is deleted or loses its lease.
    #[must_use]
    pub fn is_queued(&self) -> Compare {
        Compare::lease(self.key().clone(), Relation::Equal, self.request.lease)
    }

    /// Returns the standing after the last [`advance`](Self::advance).
    #[must_use]
    pub fn standing(&self) -> &Standing {
        &self.standing
    }

    /// Returns the key of a [custom](lock_name) contender that the last read has found ahead, unless
    /// an earlier call has returned it, or this contender no longer waits.
    pub(crate) fn take_new_custom_key(&mut self) -> Option<Bytes> {
        let is_new = self.is_waiting() && self.custom_key != self.reported_key;
        let key = self.custom_key.clone().filter(|_| is_new)?;
        Some(self.reported_key.insert(key).clone())
    }

    /// Returns the id of the call whose result must be passed to [`follow`](Self::follow).
    #[must_use]
    pub fn read_id(&self) -> CallId {
        self.read
    }

    /// Returns the ids of the contender's read and watches.
    #[must_use]
    pub fn ids(&self) -> [CallId; 3] {
        [self.read, self.key_watch.into(), self.predecessor_watch.into()]
    }

    /// Follows the queue. `read` is the result of the call that `read_id` names, if that call has
    /// finished. Returns whether the dispatcher may have new actions.
    pub fn follow(
        &mut self,
        dispatcher: &mut Dispatcher,
        now: Instant,
        read: Option<CallResult>,
    ) -> bool {
        !self.is_lost()
            && self.try_follow(dispatcher, now, read).unwrap_or_else(|error| {
                self.lose(dispatcher, now, error);
                true
            })
    }

    /// Updates the standing from the lease, and stops renewing it if the contender is lost.
    ///
    /// `follow` leaves the lease alone, because a program that has not asked may still be working
    /// under the lock. It is safest if that program keeps the lock for as long as possible.
    pub fn advance(&mut self, dispatcher: &mut Dispatcher, now: Instant) {
        if !self.is_lost()
            && let Err(error) = self.check_lease(dispatcher, now)
        {
            self.lose(dispatcher, now, error);
        }
        if self.is_lost() && !dispatcher.leases.status(self.renewal).is_stopped {
            dispatcher.stop_renewing(self.renewal);
        }
    }

    fn lose(&mut self, dispatcher: &mut Dispatcher, now: Instant, error: Error) {
        let lease = dispatcher.leases.status(self.renewal);
        self.standing = Standing::Lost(match error {
            Error::LockLost if now < lease.deadline => LockLoss::Removed,
            Error::LockLost => lease.rejection().map_or(LockLoss::NotRenewed, LockLoss::Failed),
            error => LockLoss::Failed(error),
        });
        self.stop(dispatcher);
    }

    /// Cancels the watches and the read. The key stays in the queue until the lease ends.
    pub fn stop(&self, dispatcher: &mut Dispatcher) {
        dispatcher.cancel(self.read);
        dispatcher.cancel_watch(self.key_watch);
        dispatcher.cancel_watch(self.predecessor_watch);
    }

    fn try_follow(
        &mut self,
        dispatcher: &mut Dispatcher,
        now: Instant,
        read: Option<CallResult>,
    ) -> Result<bool> {
        let mut has_acted = read.is_some();
        match read {
            None => {}
            Some(Ok(Reply { value: ResponseBody::Txn(result), revision, .. })) => {
                self.on_position(dispatcher, &result, revision)?;
            }
            // A node omits the pairs if sorting them would examine too many keys.
            Some(Ok(Reply { value: ResponseBody::Outline(_), .. }))
                if self.reading == Some(SortTarget::Create) =>
            {
                (self.reading, self.has_other_keys) = (None, true);
            }
            Some(Ok(_)) => return Err(Error::unexpected_result()),
            Some(Err(error)) => return Err(error),
        }
        for watch in [self.key_watch, self.predecessor_watch] {
            while dispatcher.watches.contains(watch) {
                match dispatcher.watches.take_changes(watch) {
                    Ok(None) => break,
                    Ok(Some(changes)) if watch != self.key_watch && self.survey.is_some() => {
                        self.on_surveyed_events(dispatcher, &changes.events)?;
                    }
                    Ok(Some(changes)) if watch != self.key_watch && self.ahead.is_some() => {
                        self.on_queue_events(dispatcher, &changes.events)?;
                    }
                    Ok(Some(changes)) if !changes.events.iter().any(leaves_queue) => {}
                    Ok(Some(_)) if watch == self.key_watch => return Err(Error::LockLost),
                    Ok(Some(_)) | Err(Error::Store(StoreError::Compacted { .. })) => {
                        dispatcher.cancel_watch(watch);
                    }
                    Err(error) => return Err(error),
                }
                has_acted = true;
            }
        }
        if self.ahead.take_if(|ahead| ahead.is_empty()).is_some() {
            dispatcher.cancel_watch(self.predecessor_watch);
            self.standing = Standing::AwaitingRenewal;
        }
        let is_watching = dispatcher.watches.contains(self.key_watch)
            && (!self.is_waiting() || dispatcher.watches.contains(self.predecessor_watch));
        if !is_watching && self.reading.is_none() && !self.is_lost() {
            self.read_position(dispatcher, now);
            has_acted = true;
        }
        Ok(has_acted)
    }

    /// Follows one revision of the whole queue, or stops if it writes another kind of key.
    fn on_queue_events(&mut self, dispatcher: &mut Dispatcher, events: &[Event]) -> Result<()> {
        for event in events {
            let key = &event.pair.key;
            if leaves_queue(event) && key == self.key() {
                return Err(Error::LockLost);
            } else if event.kind == EventKind::Delete {
                self.ahead.iter_mut().for_each(|ahead| _ = ahead.remove(key));
            } else if !is_contender(&self.request.queue.start, &event.pair) {
                self.has_other_keys = true;
                self.ahead = None;
                dispatcher.cancel_watch(self.predecessor_watch);
            }
        }
        Ok(())
    }

    /// Follows one revision of the keys that the survey has found, and of the contender's own.
    fn on_surveyed_events(&mut self, dispatcher: &mut Dispatcher, events: &[Event]) -> Result<()> {
        let survey = self.survey.as_mut().expect("the caller has checked that");
        let mut has_moved = false;
        for Event { pair, .. } in events.iter().filter(|event| leaves_queue(event)) {
            if pair.key == self.request.key {
                return Err(Error::LockLost);
            }
            has_moved |= survey.on_left(&pair.key);
        }
        if has_moved && !(survey.is_complete() && survey.is_blocked()) {
            dispatcher.cancel_watch(self.predecessor_watch);
            if survey.is_complete() {
                self.standing = Standing::AwaitingRenewal;
            }
        }
        Ok(())
    }

    /// Starts reading the contender's position in the queue. The read also checks that the
    /// contender's key still exists. Its lease may have expired while it waited, and then a later
    /// contender would also find no predecessor and take the lock.
    fn read_position(&mut self, dispatcher: &mut Dispatcher, now: Instant) {
        if !std::mem::take(&mut self.is_reading_on) {
            self.survey = self.request.survey(&self.older);
        }
        let range = if let Some(page) = self.survey.as_ref().and_then(Survey::next_page) {
            page
        } else if self.has_other_keys {
            // A filter would let the node examine any number of keys for one page.
            last_keys(self.older.clone(), SEARCH_PAGE_KEYS)
        } else {
            let max = Revision(self.token.0.saturating_sub(1));
            last_keys(self.older.clone(), LOOKAHEAD_KEYS)
                .with_sort(SortTarget::Create)
                .with_create(RevisionBounds { max, ..RevisionBounds::default() })
        };
        self.reading = Some(range.sort);
        let exists = Compare::create(self.key().clone(), Relation::Equal, self.token);
        let mut txn = Txn::default().when(exists).when(self.is_queued());
        if self.is_waiting() {
            txn = txn.then(range);
        }
        dispatcher.begin_as(self.read, now, Instant::MAX, RequestBody::Read { txn, stale: false });
    }

    /// Updates the standing and the watches from a transaction that read the queue at `revision`.
    /// Unless the contender holds the lock, the transaction's first result is a page of `older`.
    fn on_position(
        &mut self,
        dispatcher: &mut Dispatcher,
        result: &TxnResult,
        revision: Revision,
    ) -> Result<()> {
        let order = self.reading.take();
        if !result.succeeded {
            return Err(Error::LockLost);
        }
        if self.is_waiting() {
            // A missing result must not be read as an empty queue, which would grant the lock.
            let Some(OpResult::Range(page)) = result.results.first() else {
                return Err(Error::unexpected_result());
            };
            if self.survey.is_some() {
                self.on_surveyed_page(dispatcher, page, revision)?;
            } else {
                if order == Some(SortTarget::Key) {
                    self.narrow(page)?;
                }
                self.on_older_keys(dispatcher, page, revision);
            }
        }
        if !self.is_lost() && !dispatcher.watches.contains(self.key_watch) {
            watch_after(dispatcher, self.key_watch, KeyRange::key(self.key().clone()), revision);
        }
        Ok(())
    }

    /// Adds `page` to the survey, and acts on its verdict.
    fn on_surveyed_page(
        &mut self,
        dispatcher: &mut Dispatcher,
        page: &RangeResult,
        seen_at: Revision,
    ) -> Result<()> {
        dispatcher.cancel_watch(self.predecessor_watch);
        let older = Vec::from_iter(page.pairs.iter().filter(|pair| self.is_behind(pair)));
        self.custom_key =
            older.iter().find(|pair| has_custom_key(pair)).map(|pair| pair.key.clone());
        let mut survey = self.survey.take().expect("the caller has checked that");
        if survey.since.is_none() {
            self.narrow(page)?;
        }
        let rest = page.pairs.last().filter(|_| page.more).map(|lowest| &lowest.key);
        survey.on_page(older.into_iter(), rest, seen_at);
        match survey.verdict(self.key()) {
            Verdict::Enter => self.standing = Standing::AwaitingRenewal,
            Verdict::ReadOn => self.is_reading_on = true,
            Verdict::Await(keys) => {
                self.standing = Standing::Queued;
                watch_after(
                    dispatcher,
                    self.predecessor_watch,
                    keys,
                    survey.since.unwrap_or(seen_at),
                );
            }
            Verdict::Disagree(theirs) => {
                let ours = self.request.mode;
                let message = format!(
                    "the lock is in use with another mode ({theirs}) than this one ({ours}): give \
                     all callers the same, or wait until the lock is free"
                );
                self.standing = Standing::Lost(LockLoss::Failed(Rejection::Invalid.error(message)));
                self.stop(dispatcher);
            }
        }
        self.survey = Some(survey);
        Ok(())
    }

    /// Removes from `older` the keys above the last older contender, given its last keys in `page`.
    fn narrow(&mut self, page: &RangeResult) -> Result<()> {
        let end = match (page.pairs.iter().find(|pair| self.is_behind(pair)), page.pairs.last()) {
            (Some(contender), _) => [&contender.key[..], b"\0"].concat().into(),
            (None, Some(lowest)) => Bytes::copy_from_slice(&lowest.key),
            (None, None) if page.more => return Err(Error::unexpected_result()),
            (None, None) => return Ok(()),
        };
        self.older.end = RangeEnd::Before(end);
        Ok(())
    }

    /// Watches older contenders in `page`, or records that there is none. Does neither if only a
    /// later page can have one.
    fn on_older_keys(
        &mut self,
        dispatcher: &mut Dispatcher,
        page: &RangeResult,
        seen_at: Revision,
    ) {
        dispatcher.cancel_watch(self.predecessor_watch);
        self.ahead = None;
        let queue = &self.request.queue;
        self.has_other_keys |= page.pairs.iter().any(|pair| !is_contender(&queue.start, pair));
        let mut older = Vec::from_iter(page.pairs.iter().filter(|pair| self.is_behind(pair)));
        older.sort_by_key(|pair| pair.create_revision);
        self.custom_key =
            older.iter().find(|pair| has_custom_key(pair)).map(|pair| pair.key.clone());
        let awaited = match older[..] {
            [] if page.more => return,
            [] => {
                self.standing = Standing::AwaitingRenewal;
                return;
            }
            [.., newest] if self.has_other_keys => KeyRange::key(newest.key.clone()),
            // The next read then overlaps with the turns of the other keys.
            [oldest, ..] if page.more => KeyRange::key(oldest.key.clone()),
            _ => {
                self.ahead = Some(older.iter().map(|pair| pair.key.clone()).collect());
                queue.clone()
            }
        };
        self.standing = Standing::Queued;
        watch_after(dispatcher, self.predecessor_watch, awaited, seen_at);
    }

    /// Returns whether `pair` is a contender that this one must wait for.
    fn is_behind(&self, pair: &KeyValue) -> bool {
        pair.create_revision < self.token && is_contender(&self.request.queue.start, pair)
    }

    fn is_lost(&self) -> bool {
        matches!(self.standing, Standing::Lost(_))
    }

    fn is_waiting(&self) -> bool {
        matches!(self.standing, Standing::Joining | Standing::Queued)
    }

    fn check_lease(&mut self, dispatcher: &Dispatcher, now: Instant) -> Result<()> {
        let lease = dispatcher.leases.status(self.renewal);
        match (&self.standing, &lease.error) {
            (_, Some(error @ Error::ClusterReplaced { .. })) => return Err(error.clone()),
            _ if lease.is_stopped => return Err(Error::LockLost),
            (Standing::Holding, _) if lease.deadline <= now => return Err(Error::LockLost),
            (Standing::AwaitingRenewal, _) if now + self.ttl / 2 < lease.deadline => {
                self.standing = Standing::Holding
            }
            (Standing::AwaitingRenewal, Some(error)) if !error.is_transient() => {
                return Err(error.clone());
            }
            _ => {}
        }
        Ok(())
    }
}

/// Opens the watch `id` for the changes to `keys` after a read at `revision`.
fn watch_after(dispatcher: &mut Dispatcher, id: WatchId, keys: KeyRange, revision: Revision) {
    let options = WatchOptions::default().with_from(revision.next());
    dispatcher.watches.open(id, keys, options, None);
    dispatcher.watches.mark_start_reached(id);
}
