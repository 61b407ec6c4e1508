//! One watch: its position in the history, and how it reads the next frame of events from there.

use kvstore_core::types::Revision;
use kvstore_core::types::account::Account;
use kvstore_protocol::client::users::Author;
use kvstore_protocol::client::{Event, ResponseBody};
use kvstore_store::{Candidate, Change, History, Span};

/// The maximum size of the events in one frame. A larger event gets a frame to itself.
const FRAME_BYTES: usize = 128 << 10;
/// The maximum size of the events in a [small](FrameSize::Small) frame.
const SMALL_FRAME_BYTES: usize = 16 << 10;
/// Once a watch has examined this many keys, other watches are served.
const MAX_EXAMINED: usize = 2048;

/// The place of a change in the history: its revision, and the number of earlier changes in that
/// revision.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    pub(super) revision: Revision,
    offset: usize,
}

impl Position {
    pub(super) fn start_of(revision: Revision) -> Self {
        Self { revision, offset: 0 }
    }

    /// Returns the position after the last change in `history`.
    pub(super) fn end_of(history: &History) -> Self {
        Self::start_of(Revision(history.newest().0 + 1))
    }

    /// Returns the first position at or after this one that is the start of a revision.
    pub(super) fn rounded_up(self) -> Self {
        Self::start_of(Revision(self.revision.0 + u64::from(self.offset > 0)))
    }

    /// Returns the last revision that lies entirely before this position.
    pub(super) fn complete(self) -> Revision {
        Revision(self.revision.0 - 1)
    }

    /// Returns the changes in `history` from this position on, each with its position.
    pub(super) fn changes(self, history: &History) -> impl Iterator<Item = (Position, Change<'_>)> {
        let mut next = self;
        history.since(self.revision, self.offset).map(move |change| {
            let position = next.max(Self::start_of(change.revision()));
            next = Self { offset: position.offset + 1, ..position };
            (position, change)
        })
    }
}

/// The state of one watch.
pub(super) struct Cursor {
    pub(super) keys: Span,
    pub(super) account: Account,
    pub(super) author: Author,
    /// All events before this position have been sent. It is not updated while the watch waits in
    /// the `RangeIndex` for a change to its keys.
    pub(super) next: Position,
    /// Where the older part of the history ended when the watch was created. Until the watch has got
    /// there, its user must remain allowed to read that part.
    pub(super) first_recent: Revision,
    pub(super) with_previous: bool,
    /// Whether the events come with the time and the cause of their revisions.
    pub(super) is_attributed: bool,
    /// The bytes of events that the client is ready to receive. It is negative after a revision
    /// whose events exceeded the remaining credit.
    pub(super) credit: i64,
    /// The revision of the last event sent, or 0 if none was sent.
    pub(super) last_sent: Revision,
}

/// How much a watch may send in its turn.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FrameSize {
    /// Up to [`SMALL_FRAME_BYTES`], and nothing if its next event is larger.
    Small,
    Full,
}

/// The result of [`Cursor::read`].
pub(super) struct Read {
    /// The frame to send, if there is anything to report.
    pub(super) frame: Option<ResponseBody>,
    /// The number of keys examined.
    pub(super) examined: usize,
    /// Whether the watch stopped at an event for which it has no credit.
    pub(super) needs_credit: bool,
}

impl Cursor {
    /// Advances towards `end` by at most one frame. `history` must include the watch's next
    /// revision, and `end` must be the start of a revision.
    pub(super) fn read(&mut self, history: &History, end: Position, size: FrameSize) -> Read {
        let start = self.next;
        self.next = end.min(Position::end_of(history));
        let mut events = Vec::<Event>::new();
        let mut attributions = Vec::new();
        let mut bytes = 0;
        let mut examined = 0;
        let mut needs_credit = false;
        for candidate in history.candidates(&self.keys, start.revision, start.offset) {
            let Candidate { change, nth, .. } = candidate;
            let position = Position { revision: change.revision(), offset: nth };
            let has_examined_enough = examined >= MAX_EXAMINED;
            examined += candidate.examined;
            if position >= end {
                break;
            }
            let is_watched = self.keys.contains(change.key());
            needs_credit = is_watched && self.credit <= 0 && position.revision != self.last_sent;
            let sizes =
                || change.previous().into_iter().chain(change.pair()).map(|pair| pair.data_bytes());
            let is_too_large = is_watched
                && size == FrameSize::Small
                && bytes + sizes().sum::<usize>() > SMALL_FRAME_BYTES;
            if needs_credit || is_too_large || has_examined_enough {
                self.next = position;
                break;
            }
            if is_watched {
                let event = change.to_event(self.with_previous);
                bytes += event.payload_bytes();
                if bytes > FRAME_BYTES && !events.is_empty() {
                    self.next = position;
                    break;
                }
                self.credit -= event.payload_bytes() as i64;
                if self.is_attributed && (events.is_empty() || self.last_sent != position.revision)
                {
                    attributions.push(change.attribution());
                }
                self.last_sent = position.revision;
                events.push(event);
            }
        }
        // Send a frame even without events if it completes a partly sent revision, because the
        // client holds back that revision's events until it learns that no more will follow.
        let finishes_revision =
            self.last_sent == start.revision && self.next.revision > start.revision;
        let frame = (finishes_revision || !events.is_empty()).then(|| {
            let complete = self.next.complete();
            if attributions.is_empty() {
                ResponseBody::Events { events, complete }
            } else {
                ResponseBody::AttributedEvents { events, complete, attributions }
            }
        });
        Read { frame, examined, needs_credit }
    }
}
