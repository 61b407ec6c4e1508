//! Flow control for the requests of one connection.
//!
//! Bytes that have been written to a connection cannot be taken back or overtaken, whether they are
//! in the client's buffer, the kernel's or a proxy's. So only a *window* of bytes is written ahead
//! of what the node is known to have received. The other requests wait in the `SendQueue`, where
//! they are not encoded yet, can be withdrawn, and delay no smaller ones. A response *confirms* its
//! request and everything that was written before it.
//!
//! The response to a write waits for the disks, so with slow disks a connection would carry only
//! one window per commit. The dispatcher then asks for a *receipt*: it sends a request that the
//! node responds to immediately, and that response confirms the window.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kvstore_core::time::{Duration, Instant, millis};
use kvstore_protocol::client::Request;

use super::call_id::CallId;

/// The size that a request counts as in addition to its keys and values, in bytes.
const OVERHEAD_BYTES: u64 = 64;
/// The largest payload whose transfer time is negligible, in bytes. A request with a larger one is
/// `SizeClass::Large`.
const SMALL_BYTES: u64 = 32 << 10;
/// The smallest window, in bytes.
const MIN_WINDOW_BYTES: u64 = 128 << 10;
/// The largest window, in bytes.
const MAX_WINDOW_BYTES: u64 = 4 << 20;
/// The window holds what the connection transfers in this time, plus two round trips.
pub(super) const QUEUE_DELAY: Duration = Duration::from_millis(100);
/// The upper limit for a round-trip sample. A longer time means that the node held the request.
const MAX_ROUND_TRIP: Duration = Duration::from_millis(250);
/// The transfer rate that a new connection is assumed to have, in bytes per second.
const FIRST_RATE: u64 = 1 << 20;
/// The lower limit for a sample of the transfer rate, in bytes per second. It limits how long a
/// dead connection can pass for a slow one.
const MIN_RATE: u64 = 64 << 10;

/// The size class of a request. Each class has its own window, so a full one does not block the
/// others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SizeClass {
    /// A request without keys or values, such as a lease renewal.
    Control,
    Small,
    Large,
}

impl SizeClass {
    /// Returns the class of a request with this many bytes of keys and values.
    pub(super) fn of(payload_bytes: u64) -> Self {
        match payload_bytes {
            0 => Self::Control,
            1..=SMALL_BYTES => Self::Small,
            _ => Self::Large,
        }
    }
}

/// A request that has been written and is not confirmed.
#[derive(Clone, Copy, Debug)]
struct Unconfirmed {
    request: u64,
    bytes: u64,
    at: Instant,
    /// The values of the `SendQueue` fields with the same names, right after the request was
    /// written.
    written: u64,
    confirmed: u64,
    confirmed_at: Instant,
}

/// The requests of one size class.
///
/// Invariants: request ids ascend through `unconfirmed` and then `waiting`. `unconfirmed_bytes` is
/// the sum over `unconfirmed`, and exceeds [`MAX_WINDOW_BYTES`] by at most one request.
#[derive(Debug, Default)]
struct ClassQueue {
    unconfirmed: VecDeque<Unconfirmed>,
    unconfirmed_bytes: u64,
    /// The requests and their sizes, by id.
    waiting: BTreeMap<u64, (Request, u64)>,
}

/// The attempts on one connection that its node is not known to have received.
#[derive(Debug, Default)]
pub(super) struct SendQueue {
    classes: [ClassQueue; 3],
    /// The total bytes that have been written, and that have been confirmed.
    written: u64,
    confirmed: u64,
    /// When the transfer of the bytes after `confirmed` began: at the last confirmation, or when
    /// the connection stopped being idle.
    confirmed_at: Instant,
    /// The moving average of the bytes that are confirmed per second while the connection is busy,
    /// once there is a measurement.
    measured_rate: Option<u64>,
    /// The value of `written` when `measured_rate` was last lowered.
    written_at_slowdown: u64,
    /// The moving average of the time until a response, while the connection is not busy.
    round_trip: Duration,
    /// The id of the request for a receipt, until its response arrives.
    receipt: Option<u64>,
    /// The unanswered attempts of calls that have failed or were cancelled, as (call, request id).
    abandoned: BTreeSet<(CallId, u64)>,
    /// The earliest timeout of any attempt that has been added to `abandoned` since that set was
    /// last empty.
    pub(super) abandoned_timeout: Option<Instant>,
}

impl SendQueue {
    /// Returns `request` if it may be written now, and otherwise keeps it for [`pop`](Self::pop).
    pub(super) fn push(
        &mut self,
        now: Instant,
        request: Request,
        payload_bytes: u64,
    ) -> Option<Request> {
        let class = SizeClass::of(payload_bytes) as usize;
        let bytes = payload_bytes + OVERHEAD_BYTES;
        if self.classes[class].waiting.is_empty() && self.has_capacity(class) {
            return Some(self.write(now, class, request, bytes));
        }
        self.classes[class].waiting.insert(request.id, (request, bytes));
        None
    }

    /// Returns a waiting request that may be written now.
    pub(super) fn pop(&mut self, now: Instant) -> Option<Request> {
        let is_ready =
            |class: &usize| !self.classes[*class].waiting.is_empty() && self.has_capacity(*class);
        let class = (0..self.classes.len()).find(is_ready)?;
        let (_, (request, bytes)) = self.classes[class].waiting.pop_first()?;
        Some(self.write(now, class, request, bytes))
    }

    /// Returns whether requests are waiting, and a request for a receipt could be written now.
    pub(super) fn may_ask_for_receipt(&self) -> bool {
        let control = SizeClass::Control as usize;
        self.has_waiting()
            && self.receipt.is_none()
            && self.classes[control].waiting.is_empty()
            && self.has_capacity(control)
    }

    /// Records that `request` is written to get a receipt, and returns it.
    /// [`may_ask_for_receipt`](Self::may_ask_for_receipt) must hold.
    pub(super) fn ask_for_receipt(&mut self, now: Instant, request: Request) -> Request {
        self.receipt = Some(request.id);
        self.write(now, SizeClass::Control as usize, request, OVERHEAD_BYTES)
    }

    /// Discards a request if it is still waiting, and returns whether it was.
    pub(super) fn withdraw(&mut self, request: u64) -> bool {
        self.classes.iter_mut().any(|class| class.waiting.remove(&request).is_some())
    }

    /// Returns the ids of the waiting requests.
    pub(super) fn into_waiting(self) -> impl Iterator<Item = u64> {
        self.classes.into_iter().flat_map(|class| class.waiting.into_keys())
    }

    /// Records the response to an attempt of `call`.
    pub(super) fn on_response(&mut self, now: Instant, call: CallId, request: u64) {
        self.receipt.take_if(|receipt| *receipt == request);
        if self.abandoned.remove(&(call, request)) && self.abandoned.is_empty() {
            self.abandoned_timeout = None;
        }
        let Some(Unconfirmed { at, written, confirmed, confirmed_at, .. }) = self.find(request)
        else {
            return;
        };
        self.confirmed = written;
        self.confirmed_at = now;
        for class in &mut self.classes {
            while let Some(first) = class.unconfirmed.pop_front_if(|first| first.written <= written)
            {
                class.unconfirmed_bytes -= first.bytes;
            }
        }
        let bytes = written - confirmed;
        if bytes <= SMALL_BYTES {
            self.round_trip = (self.round_trip * 3 + now.since(at).min(MAX_ROUND_TRIP)) / 4;
        } else {
            let rate = (bytes * 1_000 / millis(now.since(confirmed_at)).max(1)).max(MIN_RATE);
            if rate < self.rate() {
                // One stall of the node delays all requests in flight. Lower the rate only once for
                // it, not once per request.
                if written <= self.written_at_slowdown {
                    return;
                }
                self.written_at_slowdown = self.written;
            }
            self.measured_rate = Some(self.rate().midpoint(rate));
        }
    }

    /// Returns whether a request is waiting to be written.
    pub(super) fn has_waiting(&self) -> bool {
        self.classes.iter().any(|class| !class.waiting.is_empty())
    }

    /// Returns a generous estimate of how long the node needs to receive `request`, or `None` if it
    /// has. For a waiting request, it is the time until the window has emptied.
    pub(super) fn delivery_time(&self, request: u64) -> Option<Duration> {
        let is_waiting = || self.classes.iter().any(|class| class.waiting.contains_key(&request));
        let written = self.find(request).map(|found| found.written);
        let end = written.or_else(|| is_waiting().then_some(self.written))?;
        Some(self.time_to_confirm(end))
    }

    /// Returns a generous estimate of how long the node needs to receive everything that has been
    /// written.
    pub(super) fn drain_time(&self) -> Duration {
        self.time_to_confirm(self.written)
    }

    /// Records that `call` has ended without the response to `request`, which would time out at
    /// `timeout`.
    pub(super) fn abandon(&mut self, call: CallId, request: u64, timeout: Instant) {
        self.abandoned.insert((call, request));
        self.abandoned_timeout = Some(self.abandoned_timeout.unwrap_or(timeout).min(timeout));
    }

    pub(super) fn has_abandoned(&self, call: CallId) -> bool {
        self.abandoned.range((call, 0)..=(call, u64::MAX)).next().is_some()
    }

    /// Returns twice the time needed to transfer the unconfirmed bytes up to the offset `end`, at
    /// the measured rate.
    fn time_to_confirm(&self, end: u64) -> Duration {
        let bytes = (end - self.confirmed).saturating_sub(SMALL_BYTES);
        Duration::from_millis(2 * bytes * 1_000 / self.rate())
    }

    /// Returns the bytes per second that the connection is assumed to carry.
    fn rate(&self) -> u64 {
        self.measured_rate.unwrap_or(FIRST_RATE)
    }

    fn has_capacity(&self, class: usize) -> bool {
        let window = self.rate() * millis(QUEUE_DELAY + self.round_trip * 2) / 1_000;
        self.classes[class].unconfirmed_bytes < window.clamp(MIN_WINDOW_BYTES, MAX_WINDOW_BYTES)
    }

    fn write(&mut self, at: Instant, class: usize, request: Request, bytes: u64) -> Request {
        if self.written == self.confirmed {
            self.confirmed_at = at;
        }
        self.written += bytes;
        let Self { written, confirmed, confirmed_at, .. } = *self;
        let class = &mut self.classes[class];
        let sent = Unconfirmed { request: request.id, bytes, at, written, confirmed, confirmed_at };
        class.unconfirmed.push_back(sent);
        class.unconfirmed_bytes += bytes;
        request
    }

    fn find(&self, request: u64) -> Option<Unconfirmed> {
        self.classes.iter().find_map(|ClassQueue { unconfirmed, .. }| {
            let index = unconfirmed.binary_search_by_key(&request, |item| item.request).ok()?;
            Some(unconfirmed[index])
        })
    }
}
