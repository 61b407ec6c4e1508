//! The position of one watch in the history, and the changes that its consumer has not taken yet.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use kvstore_core::types::{Revision, setters};
use kvstore_protocol::client::{Attribution, Event, KeyRange, RequestBody};

/// How many bytes of events a watch lets its node send ahead of the consumer. A node may exceed
/// this by one revision, because it always finishes a revision that it has begun.
pub(super) const WINDOW_BYTES: u32 = 1 << 20;
/// The most bytes of events that a watch buffers. Only a single revision of this size, or a node
/// that ignores the watch's flow control, can reach it.
const MAX_BUFFERED_BYTES: u64 = 1 << 30;

/// Where a watch starts, and what its events contain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct WatchOptions {
    /// The first revision to report, which may be in the past or the future. The default, 0, starts
    /// after the store's current revision.
    pub from: Revision,
    /// Whether each event includes the pair that it replaced or deleted.
    pub previous: bool,
    /// Whether to fill in [`Changes::attribution`].
    pub attribution: bool,
}

impl WatchOptions {
    setters! {
        with_from(from: Revision),
        with_previous(previous: bool),
        with_attribution(attribution: bool),
    }
}

/// All changes that one revision made to the watched keys.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Changes {
    /// The revision that made the changes.
    pub revision: Revision,
    /// The changes, in the order in which they were made. There is at least one.
    pub events: Vec<Event>,
    /// The time and the cause of the revision. Both are unknown unless the watch has
    /// [asked](WatchOptions::attribution) for them.
    pub attribution: Attribution,
}

/// Turns the frames of successive streams into one sequence of whole revisions.
///
/// Invariant: `buffer` is ordered by revision. Its revisions up to `complete` are whole and ready
/// for the consumer. Any above `complete` came from the current stream, and are dropped with it.
#[derive(Debug)]
pub(super) struct Cursor {
    keys: KeyRange,
    previous: bool,
    attributed: bool,
    /// The revision up to which all events have been received. `None` until a watch that starts at
    /// the current revision has learned which one that is.
    complete: Option<Revision>,
    /// The revision that the store is known to have reached. It is lower than `complete` only for a
    /// watch that starts in the future, or has no stream yet.
    reached: Revision,
    buffer: VecDeque<Changes>,
    pub(super) buffered_bytes: u64,
    /// The credit (bytes of events that the node may still send) that will be left once everything
    /// in flight has arrived.
    credit: i64,
}

impl Cursor {
    pub(super) fn new(
        keys: KeyRange,
        WatchOptions { from, previous, attribution }: WatchOptions,
    ) -> Self {
        let complete = from.0.checked_sub(1).map(Revision);
        Self {
            keys,
            previous,
            attributed: attribution,
            complete,
            reached: Revision(0),
            buffer: VecDeque::new(),
            buffered_bytes: 0,
            credit: 0,
        }
    }

    /// Returns the request for a new stream, which starts after the last whole revision. `resumed`
    /// says whether an earlier stream was created.
    pub(super) fn restart(&mut self, resumed: bool) -> RequestBody {
        while let Some(partial) =
            self.buffer.pop_back_if(|last| Some(last.revision) > self.complete)
        {
            self.buffered_bytes -= bytes_of(&partial);
        }
        let credit = self.free_bytes();
        self.credit = credit.into();
        let from = self.complete.map_or(Revision(0), Revision::next);
        let (keys, previous, attributed) = (self.keys.clone(), self.previous, self.attributed);
        RequestBody::Watch { keys, from, previous, credit, resumed, attributed }
    }

    /// Records that a node created the stream when its store was at `revision`.
    pub(super) fn on_created(&mut self, revision: Revision) {
        self.reached = self.reached.max(revision.min(*self.complete.get_or_insert(revision)));
    }

    /// Records that the store has already reached the revision before the watch's start.
    pub(super) fn on_start_reached(&mut self) {
        self.reached = self.complete.unwrap_or_default();
    }

    /// Records that a linearizable read has found the store at `revision`.
    pub(super) fn on_read(&mut self, revision: Revision) {
        self.reached = self.reached.max(revision);
    }

    /// Returns whether a store whose linearizable revision is `revision` has lost revisions that
    /// the watch has passed.
    pub(super) fn is_rolled_back(&self, revision: Revision) -> bool {
        revision < self.reached
    }

    /// Buffers the events of one frame. Fails if they are out of order or exceed the buffer's
    /// limit. `attributions` is empty, or has one item for each of their revisions.
    pub(super) fn on_events(
        &mut self,
        mut events: Vec<Event>,
        attributions: Vec<Attribution>,
    ) -> Result<(), EventsError> {
        pack(&mut events);
        // A revision that an earlier frame has begun already has its attribution.
        let first = events.first().map(|event| event.pair.mod_revision);
        let is_begun = self.buffer.back().is_some_and(|last| Some(last.revision) == first);
        let mut attributions = attributions.into_iter().skip(is_begun.into());
        for event in events {
            let revision = event.pair.mod_revision;
            let bytes = event.payload_bytes() as u64;
            let last = self.buffer.back().map(|last| last.revision);
            if Some(revision) <= self.complete || Some(revision) < last {
                return Err(EventsError::OutOfOrder);
            }
            if self.buffered_bytes + bytes > MAX_BUFFERED_BYTES {
                return Err(EventsError::TooLarge(format!(
                    "the events of revision {revision} exceed the limit of {MAX_BUFFERED_BYTES} \
                     bytes: watch fewer keys"
                )));
            }
            self.buffered_bytes += bytes;
            self.credit = self.credit.saturating_sub_unsigned(bytes);
            match self.buffer.back_mut().filter(|last| last.revision == revision) {
                Some(last) => last.events.push(event),
                None => {
                    let attribution = attributions.next().unwrap_or_default();
                    self.buffer.push_back(Changes { revision, events: vec![event], attribution });
                }
            }
        }
        Ok(())
    }

    /// Records that all events up to `complete` have been received. A lower value than before
    /// changes nothing: a progress notice describes the slowest watch of its connection.
    pub(super) fn on_complete(&mut self, complete: Revision) {
        self.complete = self.complete.max(Some(complete));
        self.reached = self.reached.max(complete);
    }

    /// Returns the oldest whole revision that the consumer has not taken.
    pub(super) fn peek(&self) -> Option<&Changes> {
        self.buffer.front().filter(|first| Some(first.revision) <= self.complete)
    }

    /// Returns the last revision in the buffer, if that is not known to be whole.
    pub(super) fn partial(&self) -> Option<&Changes> {
        self.buffer.back().filter(|last| Some(last.revision) > self.complete)
    }

    pub(super) fn has_credit(&self) -> bool {
        self.credit > 0
    }

    pub(super) fn take(&mut self) -> Option<Changes> {
        self.peek()?;
        let changes = self.buffer.pop_front()?;
        self.buffered_bytes -= bytes_of(&changes);
        // Shrink the buffer, or each of thousands of watches could keep the capacity of its longest
        // backlog.
        if self.buffer.is_empty() {
            self.buffer.shrink_to(16);
        }
        Some(changes)
    }

    /// Returns how many more bytes the node may send because the consumer has taken events. Returns
    /// `None` until that is at least half of `WINDOW_BYTES`.
    pub(super) fn grant(&mut self) -> Option<u32> {
        let missing = i64::from(self.free_bytes()).saturating_sub(self.credit);
        // Grant nothing while the buffer is full, even if the node has overdrawn its credit and
        // `missing` is therefore large.
        if self.free_bytes() == 0 || missing < i64::from(WINDOW_BYTES / 2) {
            return None;
        }
        let granted = u32::try_from(missing).unwrap_or(u32::MAX);
        self.credit += i64::from(granted);
        Some(granted)
    }

    /// Returns the revision up to which the consumer has taken all changes, or `None` if the start
    /// is not known yet.
    pub(super) fn taken_up_to(&self) -> Option<Revision> {
        self.peek().map(|first| Revision(first.revision.0 - 1)).or(self.complete)
    }

    fn free_bytes(&self) -> u32 {
        WINDOW_BYTES.saturating_sub(u32::try_from(self.buffered_bytes).unwrap_or(u32::MAX))
    }
}

/// Why a frame of events was not accepted.
#[derive(Debug)]
pub(super) enum EventsError {
    OutOfOrder,
    /// A revision does not fit in the buffer. The text is the message for the consumer.
    TooLarge(String),
}

/// Copies the keys and values of `events` into one allocation of exactly their size. Otherwise they
/// are slices of the connection's read buffers, and unread events would keep those whole buffers in
/// memory.
fn pack(events: &mut [Event]) {
    let pairs = events
        .iter_mut()
        .flat_map(|event| std::iter::once(&mut event.pair).chain(&mut event.previous));
    let fields: Vec<&mut Bytes> = pairs.flat_map(|pair| [&mut pair.key, &mut pair.value]).collect();
    let mut packed = BytesMut::with_capacity(fields.iter().map(|field| field.len()).sum());
    for field in fields {
        packed.extend_from_slice(field);
        *field = packed.split().freeze();
    }
}

fn bytes_of(changes: &Changes) -> u64 {
    changes.events.iter().map(|event| event.payload_bytes() as u64).sum()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use kvstore_protocol::client::{EventKind, KeyValue};

    use super::*;

    #[test]
    fn event_that_exceeds_the_buffer_limit_is_rejected() {
        let pair = KeyValue::new("key".into(), "value".into()).with_mod_revision(Revision(2));
        let event = Event::new(EventKind::Put, pair, None);
        let mut cursor = Cursor::new(KeyRange::prefix(""), WatchOptions::default());
        // Filling the buffer with real events would take 1 GiB of memory.
        cursor.buffered_bytes = MAX_BUFFERED_BYTES - event.payload_bytes() as u64;
        assert!(cursor.on_events(vec![event.clone()], Vec::new()).is_ok());
        assert_matches!(cursor.on_events(vec![event], Vec::new()),
            Err(EventsError::TooLarge(message))
                if message.contains("revision 2 exceed the limit of 1073741824 bytes"));
        assert_eq!(cursor.buffered_bytes, MAX_BUFFERED_BYTES);
    }
}
