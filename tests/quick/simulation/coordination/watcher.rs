//! Compares what a watch delivers with the model's list of changes.

use kvstore::client::unstable::dispatcher::{Dispatcher, WatchId};
use kvstore::client::{Changes, Error, Rejection, WatchOptions};
use kvstore_core::types::Revision;
use kvstore_protocol::client::{Event, KeyRange, RequestBody, StoreError};

use super::{Counter, Counts, Model};
use crate::checker::violated;

/// The consumer of one watch.
///
/// Each delivery must equal all of the model's events for the watched keys in the next revision
/// that has any. That one comparison shows that the watch is ordered, unique, complete and atomic,
/// and that its previous values are right, however often it resumed.
#[derive(Debug)]
pub(crate) struct Watcher {
    id: WatchId,
    keys: KeyRange,
    previous: bool,
    /// The first revision that has not been checked. `None` until a node has chosen the start.
    next: Option<Revision>,
    /// The newest revision that any client had seen when the watch was opened.
    known: Revision,
    delivered: Revision,
    is_created: bool,
    is_denied: bool,
}

impl Watcher {
    pub(crate) fn open(
        dispatcher: &mut Dispatcher,
        keys: KeyRange,
        options: WatchOptions,
        known: Revision,
    ) -> Self {
        let id = dispatcher.watch(keys.clone(), options, None);
        let next = Some(options.from);
        let previous = options.previous;
        let next = next.filter(|from| from.0 > 0);
        Self {
            id,
            keys,
            previous,
            next,
            known,
            delivered: Revision(0),
            is_created: false,
            is_denied: false,
        }
    }

    /// Returns the revision of the last delivery, or 0 if there was none.
    pub(crate) fn delivered(&self) -> Revision {
        self.delivered
    }

    /// Returns the newest revision that was known when the watch was opened, if it has ended for
    /// lack of permission.
    pub(crate) fn denied_since(&self) -> Option<Revision> {
        self.is_denied.then_some(self.known)
    }

    pub(crate) fn cancel(self, dispatcher: &mut Dispatcher) {
        dispatcher.cancel_watch(self.id);
    }

    /// Returns whether `request` moves this watch to a new stream.
    pub(crate) fn is_resumed_by(&self, request: &RequestBody) -> bool {
        self.is_created && matches!(request, RequestBody::Watch { keys, .. } if *keys == self.keys)
    }

    /// Takes and checks everything that has arrived. Returns `false` if the watch has ended.
    pub(crate) fn consume(
        &mut self,
        dispatcher: &mut Dispatcher,
        model: &Model,
        counts: &mut Counts,
    ) -> bool {
        self.is_created = dispatcher.watches.status(self.id).is_created;
        loop {
            if let Some(complete) = dispatcher.watches.status(self.id).revision {
                self.check_progress(complete, model);
            }
            match dispatcher.watches.take_changes(self.id) {
                Ok(None) => return true,
                Ok(Some(changes)) => self.check_changes(&changes, model, counts),
                Err(error) => {
                    self.check_end(&error, model, counts);
                    return false;
                }
            }
        }
    }

    /// Checks that the watch has reached the store's revision.
    pub(crate) fn check_caught_up(&self, model: &Model) {
        if self.next <= Some(model.revision()) {
            violated!("every watch catches up", "{self:?} is behind revision {}", model.revision());
        }
    }

    fn pending<'a>(&'a self, model: &'a Model) -> impl Iterator<Item = &'a Event> {
        let events = self.next.into_iter().flat_map(|next| model.events_from(next));
        events.filter(|event| self.keys.contains(&event.pair.key))
    }

    fn check_progress(&mut self, complete: Revision, model: &Model) {
        if self.next > Some(complete) {
            return;
        }
        if self.next.is_none() && complete < self.known {
            violated!("linearizable by revision", "{self:?} starts after revision {complete}");
        }
        if complete > model.revision() {
            violated!("responses reflect committed state", "{self:?} is complete up to {complete}");
        }
        if let Some(event) =
            self.pending(model).next().filter(|event| event.pair.mod_revision <= complete)
        {
            violated!(
                "watches have no gaps",
                "{self:?} is complete up to {complete} without {event:?}"
            );
        }
        self.next = Some(complete.next());
    }

    fn check_changes(&mut self, changes: &Changes, model: &Model, counts: &mut Counts) {
        let expected: Vec<Event> = self
            .pending(model)
            .take_while(|event| event.pair.mod_revision <= changes.revision)
            .map(|event| {
                Event::new(
                    event.kind,
                    event.pair.clone(),
                    event.previous.clone().filter(|_| self.previous),
                )
            })
            .collect();
        if expected.is_empty() || changes.events != expected {
            violated!(
                "watch events match the model",
                "{self:?} received {changes:?}, not {expected:?}"
            );
        }
        (self.delivered, self.next) = (changes.revision, Some(changes.revision.next()));
        counts.count(Counter::WatchedRevisions);
        if expected.len() > 1 {
            counts.count(Counter::WatchedMultiKeyRevisions);
        }
    }

    fn check_end(&mut self, error: &Error, model: &Model, counts: &mut Counts) {
        match *error {
            Error::Store(StoreError::Compacted { oldest })
                if self.next < Some(oldest) && oldest <= model.oldest() =>
            {
                counts.count(Counter::CompactedWatches);
            }
            Error::Rejected { reason: Rejection::Denied, .. } => self.is_denied = true,
            // Nodes with empty directories may bootstrap a second cluster.
            Error::DifferentClusters { .. } | Error::ClusterReplaced { .. } => {}
            _ => violated!("only compaction ends a watch", "{self:?} ended with {error:?}"),
        }
    }
}
