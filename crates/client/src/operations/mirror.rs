//! A local copy of the keys with one prefix, which the client's thread keeps current with a watch.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Poll;
use std::time::Duration;

use async_task::Task;
use bytes::Bytes;
use kvstore_core::types::Revision;
use kvstore_protocol::client::{
    Event, EventKind, KeyRange, KeyValue, Range, RequestBody, ResponseBody, StoreError,
};
use rpds::RedBlackTreeMapSync;

use super::{AsyncClient, AsyncWatcher, copy};
use crate::core::dispatcher::{CallId, WatchId};
use crate::core::{Changes, Error, Result, WatchOptions};
use crate::shared::{drop_on_new_thread, yield_now};

/// How often an idle mirror updates its revision and its connection's state, which no event of a
/// watch announces. It is also the pause between two attempts to reload.
const IDLE_PERIOD: Duration = Duration::from_millis(100);
/// The most keys that the client's thread stores or frees at a time. It serves no call meanwhile.
const STEP_KEYS: usize = 2_000;
/// How long a wait for a revision lasts before it first repeats its request for progress.
const FIRST_PROGRESS_PAUSE: Duration = Duration::from_millis(1);
/// How long a load waits for events before it asks for its watch's progress again.
const CATCH_UP_PAUSE: Duration = Duration::from_millis(10);
/// How long a mirror that may start from stale data waits for a leader. An election takes less.
const LEADER_WAIT: Duration = Duration::from_millis(400);

/// Mirrors.
impl AsyncClient {
    /// Reads the keys that start with `prefix`, and keeps a local copy of them current until the
    /// returned value is dropped. Reading that copy needs no request.
    ///
    /// ```no_run
    /// # use kvstore_client::{AsyncClient, Options};
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// # let client = AsyncClient::connect(Options::new(["127.0.0.1:9001"]))?;
    /// let config = client.mirror("config/").await?;
    /// if let Some(pair) = config.snapshot()?.get("config/colour") {
    ///     println!("the colour is {}", pair.value_text()?);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// With [stale reads](Self::with_consistency), it also opens during an outage, from the local data
    /// of an endpoint. It is then not [connected](AsyncMirror::is_connected) until there is a leader.
    ///
    /// # Errors
    /// The same as a read, or [`Error::OutOfResources`] if the client's thread cannot start.
    pub async fn mirror(&self, prefix: impl AsRef<[u8]>) -> Result<AsyncMirror> {
        let (client, keys) = (self.for_coordination(), KeyRange::prefix(copy(prefix)));
        let current = async {
            if self.is_stale() {
                let probe = Range::new(keys.clone()).with_count_only(true);
                client.with_timeout(client.timeout.min(LEADER_WAIT)).range(probe).await?;
            }
            load(&client, &keys).await
        };
        let (contents, watcher) = match current.await {
            Err(error) if error.is_transient() && self.is_stale() => {
                load_stale(self, &keys).await?
            }
            loaded => loaded?,
        };
        AsyncMirror::start(client, keys, contents, Some(watcher))
    }
}

/// A local copy of the keys with one prefix, from [`AsyncClient::mirror`]. Any number of tasks can
/// read it by reference. Dropping it cancels its watch.
///
/// The copy always equals the store at one revision, so it never shows part of a transaction. It
/// waits through outages, and reads all keys again if the history that it needs has been compacted.
/// It also does so if it finds the cluster rolled back, and only then does its revision fall.
///
/// **The copy can be stale even while it is connected,** because changes take time to arrive and
/// its node may lag. Do not decide by it who holds a lock. To see a write of your own, pass its
/// revision to [`wait_for_revision`](Self::wait_for_revision).
#[derive(Debug)]
#[must_use = "dropping a mirror cancels its watch"]
pub struct AsyncMirror {
    copy: Arc<LocalCopy>,
    /// Keeps the copy current until it is dropped.
    _task: Task<()>,
}

/// The contents of a mirror at one revision. It never changes, and cloning or keeping it is cheap.
#[derive(Clone, Debug)]
pub struct MirrorSnapshot {
    /// Snapshots share all but the changed paths of this map.
    pairs: RedBlackTreeMapSync<Bytes, KeyValue>,
    revision: Revision,
    /// The number of changes and reloads so far. Unlike the revision, it rises after a rollback.
    generation: u64,
}

/// The contents that a mirror is loading or serving. Dropping large contents frees them on a new
/// thread, so that the client's thread keeps renewing leases.
#[derive(Debug)]
struct Contents(MirrorSnapshot);

impl Drop for Contents {
    fn drop(&mut self) {
        if self.0.pairs.size() > STEP_KEYS {
            drop_on_new_thread(std::mem::take(&mut self.0.pairs));
        }
    }
}

/// What a mirror shares with its task.
#[derive(Debug)]
struct LocalCopy {
    client: AsyncClient,
    keys: KeyRange,
    /// The id under which futures wait for the mirror. It is that of the first watch.
    id: CallId,
    /// The latest contents once more. The task never holds both locks, so the child of a fork can take
    /// one of them. This one is replaced and dropped first, so that it never frees large contents.
    spare: Mutex<MirrorSnapshot>,
    /// A future reads it under the client's lock, so never take that lock while holding this one.
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// The latest contents, or the error that has ended the watch.
    contents: Result<Contents>,
    is_connected: bool,
    /// The latest watch, which has been cancelled if the mirror has ended.
    watch: WatchId,
}

impl AsyncMirror {
    /// Keeps `contents` current with `watcher`. Without one, it reads the keys again first.
    fn start(
        client: AsyncClient,
        keys: KeyRange,
        contents: Contents,
        watcher: Option<AsyncWatcher>,
    ) -> Result<Self> {
        // The task must not run the user's callback, which may block or panic.
        let client = AsyncClient { error_callback: None, ..client };
        let unused = || WatchId(client.shared().lock().driver.dispatcher.take_id().0);
        let watch = watcher.as_ref().map_or_else(unused, |watcher| watcher.id);
        let is_connected = watcher.as_ref().is_some_and(AsyncWatcher::is_connected);
        let spare = Mutex::new(contents.0.clone());
        let state = Mutex::new(State { contents: Ok(contents), is_connected, watch });
        let copy = Arc::new(LocalCopy { client, keys, id: watch.into(), spare, state });
        let local = Arc::clone(&copy);
        let task = copy.client.shared().spawn_task(async move {
            let Err(error) = local.follow(watcher).await;
            local.change(|state| (state.contents, state.is_connected) = (Err(error), false));
        });
        let _task = task.map_err(|error| Error::out_of_resources("start a thread", &error))?;
        Ok(Self { copy, _task })
    }

    /// See [`unstable::mirror_in_child`](crate::unstable::mirror_in_child).
    pub(crate) fn in_child(&self) -> Result<Self> {
        let spare = self.copy.spare.try_lock().map(|spare| spare.clone());
        let last = spare.or_else(|_| self.copy.snapshot())?;
        Self::start(self.copy.client.in_child()?, self.copy.keys.clone(), Contents(last), None)
    }

    /// Returns the latest contents, without waiting.
    ///
    /// # Errors
    /// Returns the error that has ended the watch, such as [`Error::ClusterReplaced`] or a lost
    /// permission. The mirror does not recover from it, so create a new one.
    pub fn snapshot(&self) -> Result<MirrorSnapshot> {
        self.copy.snapshot()
    }

    /// Returns whether a node was serving the watch at most 100 ms ago. This is false during an
    /// outage or a reload, and after an error.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.copy.lock().is_connected
    }

    /// Waits until the copy has every change up to `revision`, and returns its contents.
    ///
    /// # Errors
    /// [`Error::TimedOut`] after the client's timeout, or the error that has ended the watch.
    pub async fn wait_for_revision(&self, revision: Revision) -> Result<MirrorSnapshot> {
        let client = &self.copy.client;
        let give_up_at = client.now() + client.timeout;
        let mut pause = Duration::ZERO;
        loop {
            let timeout = pause.min(give_up_at.since(client.now()));
            if let Some(latest) = self.wait(timeout, |latest| latest.revision >= revision).await? {
                return Ok(latest);
            } else if client.now() >= give_up_at {
                return Err(Error::TimedOut);
            }
            // The revision may have changed only other keys, so that no event announces it.
            client.shared().update(|state| {
                let (watches, watch) =
                    (&mut state.driver.dispatcher.watches, self.copy.lock().watch);
                if watches.contains(watch) {
                    watches.request_progress(watch);
                }
            });
            pause = pause.saturating_mul(2).max(FIRST_PROGRESS_PAUSE);
        }
    }

    /// Waits up to `timeout` for a change or a reload after `seen`, an earlier snapshot of this
    /// mirror. Returns the latest contents, which may skip revisions, or `None` if the time is up.
    ///
    /// # Errors
    /// Returns the error that has ended the watch.
    pub async fn wait_for_change(
        &self,
        seen: &MirrorSnapshot,
        timeout: Duration,
    ) -> Result<Option<MirrorSnapshot>> {
        self.wait(timeout, |latest| latest.generation > seen.generation).await
    }

    async fn wait(
        &self,
        timeout: Duration,
        is_wanted: impl Fn(&MirrorSnapshot) -> bool,
    ) -> Result<Option<MirrorSnapshot>> {
        let LocalCopy { client, id, .. } = &*self.copy;
        let check = |_: &mut _| match self.copy.snapshot() {
            Ok(latest) if !is_wanted(&latest) => None,
            found => Some(found),
        };
        client.shared().wait(&[*id], client.now() + timeout, check).await.transpose()
    }

    pub(crate) fn client(&self) -> &AsyncClient {
        &self.copy.client
    }
}

impl MirrorSnapshot {
    /// Creates a copy of a snapshot from its pairs and its [`position`](Self::position). This is not
    /// part of the stable API.
    #[doc(hidden)]
    pub fn from_parts(pairs: Vec<KeyValue>, (revision, generation): (u64, u64)) -> Self {
        let pairs = pairs.into_iter().map(|pair| (pair.key.clone(), pair)).collect();
        Self { pairs, revision: Revision(revision), generation }
    }

    /// Returns the snapshot's place among those of its mirror. This is not part of the stable API.
    #[doc(hidden)]
    #[must_use]
    pub fn position(&self) -> (u64, u64) {
        (self.revision.0, self.generation)
    }

    /// Returns the revision at which the store had exactly these pairs under the prefix.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the pair with this whole `key`, which includes the prefix, or `None` if there is none.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<&KeyValue> {
        self.pairs.get(key.as_ref())
    }

    /// Returns the value of `key` as text, or `None` if there is no such key.
    ///
    /// # Errors
    /// [`Error::NotText`] if the value is not UTF-8.
    pub fn get_text(&self, key: impl AsRef<[u8]>) -> Result<Option<&str>> {
        let Some(pair) = self.get(key) else { return Ok(None) };
        pair.value_text().map(Some).map_err(|_| Error::NotText { key: pair.key.clone() })
    }

    /// Returns all pairs, in the order of their keys.
    pub fn pairs(&self) -> impl ExactSizeIterator<Item = &KeyValue> + DoubleEndedIterator {
        self.pairs.values()
    }

    /// Applies one revision of any size, and lets the thread do other work between its steps.
    async fn apply(&mut self, changes: &Changes) {
        for (step, events) in changes.events.chunks(STEP_KEYS).enumerate() {
            if step > 0 {
                yield_now().await;
            }
            for Event { kind, pair, .. } in events {
                match kind {
                    EventKind::Put => self.insert(pair),
                    EventKind::Delete => _ = self.pairs.remove_mut(&pair.key),
                }
            }
        }
        self.revision = changes.revision;
        self.generation += 1;
    }

    /// Stores a copy of `pair`, whose bytes would otherwise keep a whole response in memory.
    fn insert(&mut self, pair: &KeyValue) {
        let pair = KeyValue { key: copy(&pair.key), value: copy(&pair.value), ..*pair };
        self.pairs.insert_mut(pair.key.clone(), pair);
    }
}

impl LocalCopy {
    /// Applies the changes from `watcher` and its successors, until an error that no retry can fix.
    async fn follow(&self, watcher: Option<AsyncWatcher>) -> Result<!> {
        let mut watcher = if let Some(watcher) = watcher { watcher } else { self.reload().await? };
        let mut revision = watcher.revision();
        loop {
            let changes = match watcher.next_or_progress(revision, IDLE_PERIOD).await {
                Err(Error::Store(StoreError::Compacted { .. })) => {
                    watcher = self.reload().await?;
                    revision = watcher.revision();
                    continue;
                }
                changes => changes?,
            };
            // Readers keep seeing the earlier snapshot until the revision is whole.
            let mut next = self.snapshot()?;
            let mut is_large = false;
            if let Some(changes) = &changes {
                next.apply(changes).await;
                is_large = changes.events.len() > STEP_KEYS;
            }
            revision = watcher.revision();
            next.revision = next.revision.max(revision);
            let is_connected = watcher.is_connected();
            self.set_spare(&next);
            self.change(|state| {
                match &mut state.contents {
                    Ok(contents) if !is_large => contents.0 = next,
                    contents => *contents = Ok(Contents(next)),
                }
                state.is_connected = is_connected;
            });
            // The watch may have buffered thousands of revisions.
            yield_now().await;
        }
    }

    /// Replaces the contents, and returns the watch that continues from them. Readers keep seeing
    /// the old contents until then.
    async fn reload(&self) -> Result<AsyncWatcher> {
        self.change(|state| state.is_connected = false);
        loop {
            match load(&self.client, &self.keys).await {
                Ok((mut loaded, watcher)) => {
                    loaded.0.generation = self.snapshot()?.generation + 1;
                    self.set_spare(&loaded.0);
                    let (contents, watch) = (Ok(loaded), watcher.id);
                    self.change(|state| *state = State { contents, is_connected: true, watch });
                    return Ok(watcher);
                }
                Err(error) if error.is_transient() => {}
                Err(error) => return Err(error),
            }
            self.client.sleep_until(self.client.now() + IDLE_PERIOD).await;
        }
    }

    fn snapshot(&self) -> Result<MirrorSnapshot> {
        self.lock().contents.as_ref().map(|contents| contents.0.clone()).map_err(Error::clone)
    }

    fn set_spare(&self, latest: &MirrorSnapshot) {
        self.spare.lock().unwrap_or_else(PoisonError::into_inner).clone_from(latest);
    }

    /// Changes the state, and wakes the futures that wait for the mirror.
    fn change(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.lock());
        self.client.shared().lock().notify(self.id);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Reads `keys`, and returns them with a watch that continues from them. Starts again if a compaction
/// overtakes the watch, and fails if that still happens after the client's timeout.
async fn load(client: &AsyncClient, keys: &KeyRange) -> Result<(Contents, AsyncWatcher)> {
    let give_up_at = client.now() + client.timeout;
    loop {
        match try_load(client, keys).await {
            Err(Error::Store(StoreError::Compacted { .. })) if client.now() < give_up_at => {}
            Err(Error::Store(StoreError::Compacted { .. })) => return Err(Error::TimedOut),
            result => return result,
        }
    }
}

/// Reads `keys` from a node's local data, and returns them with a watch that continues from them once a
/// node can serve it. That node has at least the same revision, unless the cluster was rolled back.
async fn load_stale(client: &AsyncClient, keys: &KeyRange) -> Result<(Contents, AsyncWatcher)> {
    let mut contents = Contents(MirrorSnapshot::from_parts(Vec::new(), (0, 0)));
    let mut pages = client.scan(Range::new(keys.clone()));
    while let Some(page) = pages.next().await.transpose()? {
        page.value.pairs.iter().for_each(|pair| contents.0.insert(pair));
        contents.0.revision = page.revision;
    }
    let watcher = client.watch_after(keys.clone(), contents.0.revision, None);
    Ok((contents, watcher))
}

/// Loads `keys` without reading the past, which a busy store may compact faster than the pages arrive.
///
/// The watch begins first, and each page is read at the latest revision. Applying all the watch's
/// events up to the last page's revision then corrects every key that has changed meanwhile. A page
/// undoes no event that was applied before it was requested, because the read is linearizable.
async fn try_load(client: &AsyncClient, keys: &KeyRange) -> Result<(Contents, AsyncWatcher)> {
    let mut watcher = client.watch(keys.clone(), WatchOptions::default()).await?;
    let pairs = RedBlackTreeMapSync::new_sync();
    let mut contents =
        Contents(MirrorSnapshot { pairs, revision: watcher.revision(), generation: 0 });
    let snapshot = &mut contents.0;
    let mut rest = keys.clone();
    let last_read = loop {
        let range = Range::new(rest.clone()).with_limit(STEP_KEYS as u64);
        let body = RequestBody::Range { range, stale: false };
        let read = client.call(body, part!(ResponseBody::Range(page) => page));
        let (page, arrived) = collect_during(&mut watcher, read).await?;
        let next = page.value.pairs.last().filter(|_| page.value.more);
        let next = next.map(|last| Bytes::from([&last.key[..], b"\0"].concat()));
        if page.value.more && next.is_none() {
            return Err(Error::unexpected_result());
        }
        client.shared().lock().driver.dispatcher.watches.mark_read(watcher.id, page.revision);
        page.value.pairs.iter().for_each(|pair| snapshot.insert(pair));
        for changes in &arrived {
            snapshot.apply(changes).await;
        }
        match next {
            Some(start) => rest.start = start,
            None => break page.revision,
        }
    };
    let give_up_at = client.now() + client.timeout;
    while watcher.revision() < last_read && watcher.progress().await? < last_read {
        // The node lags, or reports the position of a slower watch on the same connection.
        let mut wait = CATCH_UP_PAUSE;
        while watcher.revision() < last_read
            && let Some(changes) = watcher.next_timeout(wait).await?
        {
            snapshot.apply(&changes).await;
            wait = Duration::ZERO;
        }
        if client.now() >= give_up_at {
            return Err(Error::TimedOut);
        }
    }
    (snapshot.revision, snapshot.generation) = (watcher.revision(), 0);
    Ok((contents, watcher))
}

/// Returns the result of `work`, and the changes that `watcher` has received until then. A watch
/// that is not read stops at its window, and the history may then be compacted past it.
async fn collect_during<T>(
    watcher: &mut AsyncWatcher,
    work: impl Future<Output = Result<T>>,
) -> Result<(T, Vec<Changes>)> {
    let mut arrived = Vec::new();
    let result = {
        let mut work = pin!(work);
        let mut collect = pin!(async {
            loop {
                match watcher.next_timeout(Duration::MAX).await {
                    Ok(changes) => arrived.extend(changes),
                    Err(error) => return error,
                }
            }
        });
        poll_fn(|context| match collect.as_mut().poll(context) {
            Poll::Ready(error) => Poll::Ready(Err(error)),
            Poll::Pending => work.as_mut().poll(context),
        })
        .await?
    };
    Ok((result, arrived))
}
