//! One connection: its stream, what is at the other end, and how long it has kept this node waiting.

use std::io;

use thiserror::Error;

use crate::net::{self, ConnectionId, Socket, Stream};
use crate::time::{Duration, Instant};
use crate::timer_wheel::TimerKey;
use crate::tls::TlsError;
use crate::wire::frame::FrameError;
use crate::wire::hello::Reject;

/// How long the rest of a request may take to arrive, and output may wait without any progress.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(10);
/// In heartbeats.
const MAX_FRAME_HEARTBEATS: u32 = 32;

/// Who is behind a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConnectionKind {
    /// It came in and has not said what it is.
    Unknown,
    /// We dialled this entry, and it has not answered.
    Dialled(usize),
    /// We ask at this entry whether others' claims are true.
    DialBack(usize),
    /// It came in and says that it is a node. It is not read before that is confirmed.
    Claimant,
    /// A node that has introduced itself.
    Peer,
    /// A client that has introduced itself.
    Client,
    /// A probe, a collector or a browser.
    Http,
    /// It is told why, if it was refused, and closed. What arrives is thrown away until the other end closes:
    /// closing at once, with input unread, would reset the connection and lose the last frame.
    Closing,
}

/// How soon a connection is served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Priority {
    /// Before all clients.
    First,
    /// After the nodes.
    Later,
    /// It is not read for the time being.
    Never,
}

/// A stream, and who is behind it.
#[derive(Debug)]
pub(crate) struct ConnectionSlot<S> {
    pub(super) id: ConnectionId,
    pub(crate) stream: Stream<S>,
    pub(super) kind: ConnectionKind,
    pub(super) rank: Priority,
    /// The input may hold more than was taken in the last turn.
    pub(super) has_more: bool,
    /// Since when the rest is awaited of what has begun to arrive, and when bytes came last.
    pub(super) input_since: Option<Instant>,
    pub(super) heard_at: Instant,
    /// Something comes again and again within this time, unless the other end has fallen silent.
    pub(super) due_within: Option<Duration>,
    /// Since when nothing has left of the output that waits.
    pub(super) output_since: Option<Instant>,
    pub(super) timer: Option<(Instant, TimerKey)>,
    pub(super) is_ready: bool,
    /// It stands among those with output, here or with its owner.
    pub(super) is_dirty: bool,
}

impl<S: Socket> ConnectionSlot<S> {
    pub(super) fn new(id: ConnectionId, stream: Stream<S>, kind: ConnectionKind, now: Instant) -> Self {
        Self {
            id,
            stream,
            kind,
            rank: Priority::First,
            has_more: false,
            input_since: None,
            heard_at: now,
            due_within: None,
            output_since: None,
            timer: None,
            is_ready: false,
            is_dirty: false,
        }
    }

    pub(crate) fn kind(&self) -> ConnectionKind {
        self.kind
    }

    /// Returns when the incomplete frame or request in the input began to arrive.
    pub(crate) fn input_since(&self) -> Option<Instant> {
        self.input_since
    }

    /// Records whether the input may hold another frame or request. No event would report that one.
    pub(crate) fn set_has_more(&mut self, has_more: bool) {
        self.has_more = has_more;
    }

    /// Makes the other end count as unresponsive if it sends nothing for `interval`.
    pub(crate) fn expect_input_every(&mut self, interval: Duration) {
        self.due_within = Some(interval);
    }

    /// Keeps the connection out of the flush lists until its next flush, because the caller has queued that flush itself.
    pub(crate) fn defer_flush(&mut self) {
        self.is_dirty = true;
    }

    /// Whether there may be something to read, or something read and not yet taken.
    pub(crate) fn has_input(&self) -> bool {
        self.stream.is_readable() || self.has_more
    }

    /// When it has kept this node waiting for too long, if it does.
    pub(crate) fn stalls_at(&self) -> Option<Instant> {
        let input = self.input_since.filter(|_| !self.has_input());
        let since = input.into_iter().chain(self.output_since).min()?;
        Some(since + PROGRESS_TIMEOUT)
    }

    /// Whether nothing has come for longer than it may take: for `timeout`, if nothing is due sooner.
    pub(crate) fn is_unresponsive(&self, now: Instant, timeout: Duration) -> bool {
        now.since(self.heard_at) > self.due_within.unwrap_or(timeout)
    }

    /// Whether the rest of what lies in the input may be waited for as for the message that it will be: more of it came
    /// within a heartbeat, and it does not take for ever. That bears a MiB on a link of 10 Mbit/s; a leader that is
    /// slower, or drips, is none.
    pub(crate) fn may_end_soon(&self, now: Instant, heartbeat: Duration) -> bool {
        let is_young = |since| now.since(since) < heartbeat * MAX_FRAME_HEARTBEATS;
        self.input_since.is_some_and(is_young) && now.since(self.heard_at) < heartbeat
    }
}

/// Why a connection ended.
#[derive(Debug, Error)]
pub(crate) enum CloseCause {
    /// The system says so: closed by the other end, reset, refused, timed out.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// What arrived is not our protocol.
    #[error("{0}")]
    Frame(#[from] FrameError),
    /// This node refuses the other end, and tells it why.
    #[error("{}", .0.message)]
    Rejecting(Reject),
    /// The other end has refused this node.
    #[error("refused")]
    Rejected,
    /// This node wants it so.
    #[error("{0}")]
    Local(&'static str),
}

impl From<Reject> for CloseCause {
    fn from(rejection: Reject) -> Self {
        Self::Rejecting(rejection)
    }
}

impl CloseCause {
    /// Why TLS has failed, if that is the cause.
    pub(crate) fn tls_error(&self) -> Option<&TlsError> {
        if let Self::Io(error) = self { net::tls_error(error) } else { None }
    }
}
