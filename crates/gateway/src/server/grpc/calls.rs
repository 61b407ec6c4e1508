//! The calls of one HTTP/2 connection, and the order in which their requests reach the service.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use h2::RecvStream;
use h2::server::SendResponse;
use kvstore_core::time::{Duration, Instant};

use super::call::Call;
use super::pipe::{CallSignal, ConnectionSignal, CountedBuffer};
use super::wire;
use crate::api::{Code, Method, Status};
use crate::call::{CallHead, Input};
use crate::server::limits::{
    CALL_OVERHEAD_BYTES, CONNECTION_UNSENT_BYTES, CONNECTION_UPLOAD_BYTES, MAX_CALLS_IN_FLIGHT,
    MAX_RESETS_PER_SECOND, MAX_STREAM_MESSAGE_BYTES, REQUEST_TIMEOUT, STREAMED_UNSENT_BYTES,
};
use crate::server::metrics::CANCELLED;
use crate::server::protocol::Shared;
use crate::server::routes;

/// The largest message that may arrive without a share of the upload limit, in bytes.
const SMALL_MESSAGE_BYTES: usize = wire::PREFIX_BYTES + MAX_STREAM_MESSAGE_BYTES;
const SECOND: Duration = Duration::from_secs(1);

/// The open calls of a connection.
///
/// Invariants: `inbox_bytes`, `upload_bytes`, `in_flight`, `in_flight_bytes` and `waiter_bytes` are
/// sums over `open`. `uploads`, `waiting` and `stalled` hold only open calls. A call that could
/// make progress is in one of those three, in `ready` or in the signal's woken list, so no step
/// looks at all calls.
pub(super) struct Calls {
    shared: Rc<Shared>,
    pub(super) signal: Arc<ConnectionSignal>,
    open: BTreeMap<u64, Box<Call>>,
    next_number: u64,
    /// The calls to poll.
    ready: VecDeque<u64>,
    /// The unary calls whose large request may not arrive yet.
    uploads: BTreeSet<u64>,
    /// The unary calls whose complete request may not go to the service yet.
    waiting: BTreeSet<u64>,
    /// The calls that wait for the connection's unsent bytes to fall.
    stalled: VecDeque<u64>,
    inbox_bytes: usize,
    upload_bytes: usize,
    in_flight: usize,
    in_flight_bytes: usize,
    /// The requests of waiters. They do not count as in flight, or they could keep out the `Unlock`
    /// that they wait for.
    waiter_bytes: usize,
    /// A time at or before which to look for overdue requests.
    pub(super) deadline: Instant,
    /// The start of the current second, and the number of calls that were reset in it.
    resets: (Instant, u32),
    /// The number of calls that ended while the output was full. `h2` still holds their trailers.
    pub(super) unsent_trailers: usize,
}

impl Calls {
    pub(super) fn new(shared: Rc<Shared>) -> Self {
        Self {
            shared,
            signal: Arc::default(),
            open: BTreeMap::new(),
            next_number: 0,
            ready: VecDeque::new(),
            uploads: BTreeSet::new(),
            waiting: BTreeSet::new(),
            stalled: VecDeque::new(),
            inbox_bytes: 0,
            upload_bytes: 0,
            in_flight: 0,
            in_flight_bytes: 0,
            waiter_bytes: 0,
            deadline: Instant::MAX,
            resets: (Instant::ZERO, 0),
            unsent_trailers: 0,
        }
    }

    pub(super) fn add(
        &mut self,
        head: CallHead,
        body: RecvStream,
        responder: SendResponse<CountedBuffer>,
    ) {
        let number = self.next_number;
        self.next_number += 1;
        let timer = self.shared.metrics.begin(head.method, head.deadline);
        let call = Call::new(head, timer, CallSignal::new(number, &self.signal), body, responder);
        self.open.insert(number, Box::new(call));
        self.ready.push_back(number);
    }

    /// Returns the next input for the service, with the number of its call.
    pub(super) fn next_input(&mut self, now: Instant) -> Option<(u64, Input)> {
        loop {
            let number = self.next_to_poll()?;
            let Some(call) = self.open.get_mut(&number) else { continue };
            let before = call.inbox.len();
            let is_announced = call.head.is_none();
            let is_alive = call.poll();
            self.inbox_bytes += call.inbox.len() - before;
            if !is_alive {
                self.count_reset(now);
                self.remove(number, Some(CANCELLED));
                if is_announced {
                    return Some((number, Input::Cancelled));
                }
                continue;
            }
            let input = match call.head.take() {
                Some(head) => Ok(Some(Input::Opened(head))),
                None if call.method.is_streaming() => self.advance_stream(now, number),
                None if call.is_delivered => Ok(self.resume_unary(number)),
                None => self.advance_unary(now, number),
            };
            match input {
                Ok(None) => {}
                Ok(Some(input)) => {
                    self.ready.push_front(number);
                    return Some((number, input));
                }
                Err(status) => {
                    self.finish(number, Some(&status));
                    return Some((number, Input::Cancelled));
                }
            }
        }
    }

    fn next_to_poll(&mut self) -> Option<u64> {
        if self.ready.is_empty() {
            self.ready.extend(self.signal.woken().drain(..));
        }
        if let Some(number) = self.ready.pop_front() {
            Some(number)
        } else if !self.waiting.is_empty() && self.may_start_call() {
            self.waiting.pop_first()
        } else if !self.uploads.is_empty() && self.may_start_upload() {
            self.uploads.pop_first()
        } else {
            let number = self.stalled.remove(self.next_to_resume()?)?;
            self.open.get_mut(&number)?.is_stalled = false;
            Some(number)
        }
    }

    /// Returns whether `next_to_poll` would return an open call.
    pub(super) fn has_work(&self) -> bool {
        let mut woken = self.signal.woken();
        woken.retain(|number| self.open.contains_key(number));
        !woken.is_empty()
            || !self.ready.is_empty()
            || !self.waiting.is_empty() && self.may_start_call()
            || !self.uploads.is_empty() && self.may_start_upload()
            || self.next_to_resume().is_some()
    }

    fn may_start_call(&self) -> bool {
        self.in_flight < MAX_CALLS_IN_FLIGHT
            && self.signal.unsent() + self.in_flight_bytes < CONNECTION_UNSENT_BYTES
    }

    fn may_start_upload(&self) -> bool {
        self.upload_bytes < CONNECTION_UPLOAD_BYTES
    }

    /// Returns whether the connection's unsent bytes allow an open call to send more.
    fn is_below_unsent_limit(&self, number: u64) -> bool {
        match self.open[&number].method {
            // A large range on the same connection must not cost the caller its leases.
            Method::LeaseKeepAlive => true,
            Method::RangeStream => self.signal.unsent() < STREAMED_UNSENT_BYTES,
            _ => self.signal.unsent() < CONNECTION_UNSENT_BYTES,
        }
    }

    /// Returns the index of the first call in `stalled` that need not wait any longer.
    fn next_to_resume(&self) -> Option<usize> {
        if self.signal.unsent() >= CONNECTION_UNSENT_BYTES {
            return None;
        }
        self.stalled.iter().position(|number| self.is_below_unsent_limit(*number))
    }

    fn call(&mut self, number: u64) -> &mut Call {
        self.open.get_mut(&number).expect("the call is open")
    }

    /// Returns a unary call's request once it is complete and the call's turn has come.
    fn advance_unary(&mut self, now: Instant, number: u64) -> Result<Option<Input>, Status> {
        let is_next = |queue: &BTreeSet<u64>| queue.first().is_none_or(|first| number < *first);
        let may_start = self.may_start_call() && is_next(&self.waiting);
        let may_upload = self.may_start_upload() && is_next(&self.uploads);
        let limit = self.shared.request_limit;
        let call = self.call(number);
        let length = wire::message_length(call.method, &call.inbox, limit)?;
        if let Some(length) = length
            && length <= call.inbox.len()
        {
            call.request_deadline = None;
            if !may_start {
                self.uploads.remove(&number);
                self.waiting.insert(number);
                return Ok(None);
            }
            let method = call.method;
            let inbox_bytes = call.inbox.len();
            let message = call.take_message(length);
            let upload_bytes = std::mem::take(&mut call.upload_bytes);
            call.in_flight_bytes = Some(inbox_bytes);
            self.uploads.remove(&number);
            self.inbox_bytes -= inbox_bytes;
            self.upload_bytes -= upload_bytes;
            if method.is_waiter() {
                self.waiter_bytes += inbox_bytes;
            } else {
                self.in_flight += 1;
                self.in_flight_bytes += inbox_bytes;
            }
            return wire::decode(method, message).map(|request| Some(Input::Request(request)));
        }
        if let Some(length) = length
            && length > SMALL_MESSAGE_BYTES
            && call.upload_bytes == 0
        {
            if !may_upload && call.is_receiving() {
                call.request_deadline = None; // The delay is not the caller's fault.
                self.uploads.insert(number);
                return Ok(None);
            }
            call.upload_bytes = length;
            self.upload_bytes += length;
        }
        self.await_rest(now, number).map(|()| None)
    }

    /// Returns `Writable` for a unary call whose response has waited for capacity that it now has.
    fn resume_unary(&mut self, number: u64) -> Option<Input> {
        if !self.call(number).awaits_capacity || !self.check_capacity(number) {
            return None;
        }
        self.call(number).awaits_capacity = false;
        Some(Input::Writable)
    }

    /// Returns a streaming call's next input. Requests come before `Writable`, so that a busy watch
    /// cannot keep its own cancellation waiting.
    fn advance_stream(&mut self, now: Instant, number: u64) -> Result<Option<Input>, Status> {
        if !self.check_capacity(number) {
            self.call(number).request_deadline = None;
            return Ok(None);
        }
        let limit = self.shared.request_limit;
        let call = self.call(number);
        if !call.is_paused && !call.is_delivered {
            match wire::message_length(call.method, &call.inbox, limit)? {
                Some(length) if length <= call.inbox.len() => {
                    let request = wire::decode(call.method, call.take_message(length));
                    self.inbox_bytes -= length;
                    return request.map(|request| Some(Input::Request(request)));
                }
                _ if !call.inbox.is_empty() => self.await_rest(now, number)?,
                _ if call.is_receiving() => call.open_window(),
                _ => {
                    call.is_delivered = true;
                    return Ok(Some(Input::RequestsEnded));
                }
            }
        }
        Ok(std::mem::take(&mut self.call(number).awaits_capacity).then_some(Input::Writable))
    }

    /// Lets the rest of an incomplete request arrive. Fails if it never will, or if it is overdue.
    fn await_rest(&mut self, now: Instant, number: u64) -> Result<(), Status> {
        let call = self.call(number);
        if !call.is_receiving() {
            return Err(Status::new(
                Code::INTERNAL,
                "grpc: the stream ended before the request was complete",
            ));
        }
        let deadline = *call.request_deadline.get_or_insert(now + REQUEST_TIMEOUT);
        if now >= deadline {
            return Err(routes::incomplete());
        }
        call.open_window();
        self.deadline = self.deadline.min(deadline);
        Ok(())
    }

    /// Returns whether an open call may send more. If not, it is polled again once it may.
    fn check_capacity(&mut self, number: u64) -> bool {
        let is_below_limit = self.is_below_unsent_limit(number);
        let call = self.call(number);
        if !call.signal.has_capacity() {
            return false;
        }
        if is_below_limit {
            return true;
        }
        if !std::mem::replace(&mut call.is_stalled, true) {
            self.stalled.push_back(number);
        }
        false
    }

    pub(super) fn has_capacity(&mut self, number: u64) -> bool {
        if !self.open.contains_key(&number) {
            return false;
        }
        let has_capacity = self.check_capacity(number);
        self.call(number).awaits_capacity |= !has_capacity;
        has_capacity
    }

    pub(super) fn is_full(&self, number: u64) -> bool {
        self.open.get(&number).is_some_and(|call| !call.signal.has_capacity())
    }

    pub(super) fn pause_requests(&mut self, number: u64, is_paused: bool) {
        let Some(call) = self.open.get_mut(&number).filter(|call| call.is_paused != is_paused)
        else {
            return;
        };
        call.is_paused = is_paused;
        call.request_deadline = None;
        if !is_paused {
            self.ready.push_back(number);
        }
    }

    pub(super) fn send(&mut self, number: u64, message: wire::Outgoing) {
        if let Some(call) = self.open.get_mut(&number) {
            call.send(message);
        }
    }

    pub(super) fn finish(&mut self, number: u64, error: Option<&Status>) {
        if let Some(call) = self.open.get_mut(&number) {
            call.finish(error);
            self.unsent_trailers += 1;
            self.remove(number, error.map(|status| status.code));
        }
    }

    fn remove(&mut self, number: u64, error: Option<Code>) {
        let Some(call) = self.open.remove(&number) else { return };
        self.shared.metrics.end(call.timer, error);
        self.inbox_bytes -= call.inbox.len();
        self.upload_bytes -= call.upload_bytes;
        match call.in_flight_bytes {
            Some(bytes) if call.method.is_waiter() => self.waiter_bytes -= bytes,
            Some(bytes) => {
                self.in_flight -= 1;
                self.in_flight_bytes -= bytes;
            }
            None => {}
        }
        self.uploads.remove(&number);
        self.waiting.remove(&number);
        if call.is_stalled {
            self.stalled.retain(|stalled| *stalled != number);
        }
        let sums = self.inbox_bytes
            + self.upload_bytes
            + self.in_flight
            + self.in_flight_bytes
            + self.waiter_bytes;
        debug_assert!(
            !self.open.is_empty() || sums == 0,
            "bytes are counted for calls that have ended"
        );
    }

    fn count_reset(&mut self, now: Instant) {
        if now.since(self.resets.0) >= SECOND {
            self.resets = (now, 0);
        }
        self.resets.1 += 1;
    }

    /// Returns whether the caller resets calls faster than any real client does.
    pub(super) fn is_flooded(&self) -> bool {
        self.resets.1 > MAX_RESETS_PER_SECOND
    }

    /// Schedules the calls with overdue requests, which then fail. It scans the calls at most once
    /// a second.
    pub(super) fn on_deadline(&mut self, now: Instant) {
        if now < self.deadline {
            return;
        }
        self.deadline = Instant::MAX;
        for (number, call) in &self.open {
            match call.request_deadline {
                Some(deadline) if deadline <= now => self.ready.push_back(*number),
                Some(deadline) => self.deadline = self.deadline.min(deadline.max(now + SECOND)),
                None => {}
            }
        }
    }

    pub(super) fn method(&self, number: u64) -> Option<Method> {
        self.open.get(&number).map(|call| call.method)
    }

    /// Returns whether no call is open, and `h2` holds no response.
    pub(super) fn is_idle(&self) -> bool {
        self.open.is_empty() && self.signal.unsent() == 0
    }

    pub(super) fn held_bytes(&self) -> usize {
        let overhead = (self.open.len() + self.unsent_trailers) * CALL_OVERHEAD_BYTES;
        overhead
            + self.inbox_bytes
            + self.in_flight_bytes
            + self.waiter_bytes
            + self.signal.unsent()
    }

    /// Counts all calls as cancelled, and returns those that were reported to the service.
    pub(super) fn abort(self) -> Vec<u64> {
        let mut reported = Vec::new();
        for (number, call) in &self.open {
            self.shared.metrics.end(call.timer, Some(CANCELLED));
            if call.head.is_none() {
                reported.push(*number);
            }
        }
        reported
    }
}
