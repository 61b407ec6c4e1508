//! Finds and follows the leader of an election, which is the holder of its [lock](super::locks).

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_core::Stream;
use kvstore_protocol::client::{EventKind, KeyRange, KeyValue, Range, SortTarget, StoreError};

use super::AsyncClient;
use super::locks::prefix_of;
use super::steps::Steps;
use super::watches::AsyncWatcher;
use crate::core::dispatcher::{PAUSE_MAX, has_custom_key, is_contender};
use crate::core::{Changes, Error, Reply, Result};

/// The leaders of elections.
impl AsyncClient {
    /// Returns the leader of the election `name`, or `None` if there is no candidate. The pair has
    /// the value that the leader published, and its `create_revision` is the fencing token. The
    /// read is always linearizable.
    ///
    /// There is also no leader while the oldest contender's key does not end with its lease's id.
    /// Such a key blocks the candidates, but may be a registration such as `services/web/1`.
    ///
    /// # Errors
    /// [`Invalid`](crate::Rejection::Invalid) if `name` is empty. Otherwise the same as a read.
    pub async fn leader(&self, name: impl AsRef<[u8]>) -> Result<Reply<Option<KeyValue>>> {
        let (client, prefix) = (self.for_coordination(), prefix_of(name.as_ref())?);
        let all = Range::new(KeyRange::prefix(prefix.clone()));
        let is_candidate = |pair: &KeyValue| is_contender(&prefix, pair);
        let mut reply =
            client.range(all.clone().with_sort(SortTarget::Create).with_limit(1)).await?;
        // Read all keys only if the oldest one is not a candidate.
        if !reply.value.pairs.iter().all(is_candidate) {
            reply = client.range(all).await?;
        }
        Ok(reply
            .map(|result| leader_of(result.pairs.iter().filter(|it| is_candidate(it))).cloned()))
    }

    /// Returns a stream of the leaders of the election `name`, starting with the current one.
    /// [`AsyncObserver::next_change`] also reports when there is no leader.
    ///
    /// ```no_run
    /// # use kvstore_client::{AsyncClient, Options};
    /// # async fn example() -> Result<(), kvstore_client::Error> {
    /// # let client = AsyncClient::connect(Options::new(["127.0.0.1:9001"]))?;
    /// let mut leaders = client.observe("primary").await?;
    /// while let Some(leader) = leaders.next().await {
    ///     let leader = leader?;
    ///     println!("the primary is {:?}, with token {}", leader.value, leader.create_revision);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The same as [`AsyncClient::leader`].
    pub async fn observe(&self, name: impl AsRef<[u8]>) -> Result<AsyncObserver> {
        let queue = KeyRange::prefix(prefix_of(name.as_ref())?);
        Ok(AsyncObserver { steps: Election::start(&self.for_coordination(), queue).await?.steps() })
    }
}

/// Returns the oldest of `contenders`, unless it has a custom key.
fn leader_of<'a>(contenders: impl Iterator<Item = &'a KeyValue>) -> Option<&'a KeyValue> {
    contenders.min_by_key(|pair| pair.create_revision).filter(|oldest| !has_custom_key(oldest))
}

/// A stream of the leaders of an election, from [`AsyncClient::observe`].
///
/// Each item is a leader's key, with the value that it published. Its `create_revision` is the
/// leader's fencing token. The stream waits until the leader or its value changes, and ends only
/// after an error.
#[derive(Debug)]
pub struct AsyncObserver {
    steps: Steps<Result<Option<KeyValue>>>,
}

impl AsyncObserver {
    /// Waits for the next leader, and returns `None` once the stream has ended.
    pub async fn next(&mut self) -> Option<Result<KeyValue>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    /// Waits like [`next`](Self::next), but also returns `Some(Ok(None))` when the election has no
    /// leader. On a new observer, it returns the current state immediately.
    ///
    /// ```no_run
    /// # use kvstore_client::{AsyncClient, Error};
    /// # async fn example(client: AsyncClient) -> Result<(), Error> {
    /// let mut observer = client.observe("primary").await?;
    /// while let Some(leader) = observer.next_change().await {
    ///     match leader? {
    ///         Some(leader) => println!("the primary is {:?}", leader.value),
    ///         None => println!("there is no primary"),
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Any error that ends a [watch](AsyncClient::watch), except a compaction, after which the
    /// observer reads the candidates again. The stream ends after an error.
    pub async fn next_change(&mut self) -> Option<Result<Option<KeyValue>>> {
        poll_fn(|context| self.steps.poll_next(context)).await
    }
}

impl Stream for AsyncObserver {
    type Item = Result<KeyValue>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        while let Some(change) = ready!(self.steps.poll_next(context)) {
            if let Some(leader) = change.transpose() {
                return Poll::Ready(Some(leader));
            }
        }
        Poll::Ready(None)
    }
}

/// An observer's copy of the candidates.
struct Election {
    client: AsyncClient,
    queue: KeyRange,
    watcher: AsyncWatcher,
    candidates: BTreeMap<Bytes, KeyValue>,
    /// The last result of `next_change`, or `None` before the first.
    reported: Option<Option<KeyValue>>,
}

impl Election {
    async fn start(client: &AsyncClient, queue: KeyRange) -> Result<Self> {
        let reply = client.range(Range::new(queue.clone())).await?;
        let watcher = client.watch_after(queue.clone(), reply.revision, None);
        let pairs = reply.value.pairs.into_iter().filter(|pair| is_contender(&queue.start, pair));
        let candidates = pairs.map(|pair| (pair.key.clone(), pair)).collect();
        Ok(Self { client: client.clone(), queue, watcher, candidates, reported: None })
    }

    fn apply(&mut self, changes: Changes) {
        for event in changes.events {
            if event.kind == EventKind::Put && is_contender(&self.queue.start, &event.pair) {
                self.candidates.insert(event.pair.key.clone(), event.pair);
            } else {
                self.candidates.remove(&event.pair.key);
            }
        }
    }

    /// Reads the candidates again, after the watch has fallen behind the history.
    async fn restart(&mut self) -> Result<()> {
        loop {
            match Self::start(&self.client, self.queue.clone()).await {
                Ok(restarted) => {
                    *self = Self { reported: self.reported.take(), ..restarted };
                    return Ok(());
                }
                // Pause before retrying, because the error may have been returned immediately.
                Err(error) if error.is_transient() => {
                    self.client.sleep_until(self.client.now() + PAUSE_MAX).await
                }
                Err(error) => return Err(error),
            }
        }
    }

    fn steps(mut self) -> Steps<Result<Option<KeyValue>>> {
        Steps::new(async move {
            let leader = self.next_change().await;
            let rest = if leader.is_ok() { self.steps() } else { Steps::END };
            (leader, rest)
        })
    }

    async fn next_change(&mut self) -> Result<Option<KeyValue>> {
        loop {
            let leader = leader_of(self.candidates.values());
            if self.reported.as_ref().is_none_or(|reported| reported.as_ref() != leader) {
                return Ok(self.reported.insert(leader.cloned()).clone());
            }
            match self.watcher.next().await.expect("a watcher is not read after its error") {
                Err(Error::Store(StoreError::Compacted { .. })) => self.restart().await?,
                changes => self.apply(changes?),
            }
        }
    }
}
