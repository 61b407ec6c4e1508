//! The calls of one HTTP/2 connection: the order in which their requests reach the service, and the
//! memory that they hold.
//!
//! A proxy puts all its clients on one connection, so no call may wait for another call's caller.
//! Responses that wait for the flow-control window of their own stream therefore hold back only
//! that stream. Calls wait for each other only while the connection itself is the bottleneck, when
//! their responses could not be sent anyway.

use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use h2::server::SendResponse;
use h2::{Reason, RecvStream};
use kvstore_core::queue::Queue;
use kvstore_core::time::{Duration, Instant};
use rustc_hash::FxHashMap;

use super::call::Call;
use super::pipe::{CallSignal, ConnectionSignal, CountedBuffer};
use super::reply::Reply;
use crate::api::{Code, Method, Request, Status};
use crate::call::{CallHead, Input, STALL_TIMEOUT};
use crate::server::limits::{
    self, CALL_OVERHEAD_BYTES, CONNECTION_UNSENT_BYTES, PROGRESS_BYTES, READING_TIME,
};
use crate::server::metrics::CANCELLED;
use crate::server::pages::Page;
use crate::server::protocol::{Shared, Victims};
use crate::server::routes;
use crate::shares::Limit;

/// The shortest time between two searches for calls that make no progress.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// The streams of a connection, by their number.
///
/// Invariants: `request_bytes` and `upload_bytes` are sums over `open`. `uploads` and `stalled`
/// hold only open calls. A call that could make progress is in `uploads`, `stalled`, `ready` or
/// `signal.woken()`, so no step needs to look at all calls. A stream with unsent bytes is in `open`
/// or in `ended`, unless it has been reset.
pub(super) struct Calls {
    shared: Rc<Shared>,
    /// The id of the connection.
    connection: u64,
    pub(super) signal: Arc<ConnectionSignal>,
    open: FxHashMap<u64, Box<Call>>,
    /// The streams whose response is complete but has not been sent.
    ended: FxHashMap<u64, Reply>,
    /// The requests for pages that have no response yet, oldest first.
    pages: VecDeque<(Page, Reply)>,
    /// The most streams that the connection has had at the same time.
    peak_streams: usize,
    next_number: u64,
    /// The calls to poll.
    ready: VecDeque<u64>,
    /// The calls that the gateway has reset, and that the service still regards as open.
    cancelled: Vec<u64>,
    /// The unary calls that wait for their turn to upload a large request.
    uploads: BTreeSet<u64>,
    /// The calls that wait until the connection has fewer unsent responses (see `is_congested`).
    stalled: Queue<u64>,
    request_bytes: usize,
    upload_bytes: usize,
    /// An estimate of the unsent bytes that wait for the flow-control windows of their own streams,
    /// and not for the connection.
    unread_bytes: usize,
    /// The time since which the socket or the connection's flow-control window has limited the
    /// output, or `None` if the connection could take more.
    pub(super) blocked_since: Option<Instant>,
    /// A time at or before which to look for calls that make no progress.
    pub(super) deadline: Instant,
    /// The number of calls that ended while the output was full. `h2` still holds their trailers.
    pub(super) unsent_trailers: usize,
}

impl Calls {
    pub(super) fn new(shared: Rc<Shared>, connection: u64) -> Self {
        Self {
            shared,
            connection,
            signal: Arc::default(),
            open: FxHashMap::default(),
            ended: FxHashMap::default(),
            pages: VecDeque::new(),
            peak_streams: 0,
            next_number: 0,
            ready: VecDeque::new(),
            cancelled: Vec::new(),
            uploads: BTreeSet::new(),
            stalled: Queue::default(),
            request_bytes: 0,
            upload_bytes: 0,
            unread_bytes: 0,
            blocked_since: None,
            deadline: Instant::MAX,
            unsent_trailers: 0,
        }
    }

    fn streams(&self) -> usize {
        self.open.len() + self.ended.len() + self.pages.len() + self.unsent_trailers
    }

    /// Gives a new stream its number. The result must be passed to [`add`](Self::add),
    /// [`add_page`](Self::add_page) or [`retire`](Self::retire).
    pub(super) fn new_reply(&mut self, now: Instant, stream: SendResponse<CountedBuffer>) -> Reply {
        self.peak_streams = self.peak_streams.max(self.streams() + 1);
        self.next_number += 1;
        Reply::new(now, CallSignal::new(self.next_number - 1, &self.signal), stream)
    }

    /// Checks that the connection has memory for another call of `method`.
    pub(super) fn check_limit(&self, method: Method) -> Result<(), Status> {
        let budget = self.shared.budget_bytes();
        let max = limits::max_streams(budget);
        // Streaming calls and calls that wait for a lock may use only half of the limit. They stay
        // open for long, and must leave space for calls that read, write and unlock.
        let max = if method.is_streaming() || method.is_waiter() { max / 2 } else { max };
        if self.open.len() + self.ended.len() < max {
            return Ok(());
        }
        self.shared.limits.record_reached(Limit::BufferBytes);
        let message = format!(
            "kvstore: this connection has {max} open calls, which is its share of the limit \
             {}={budget}",
            Limit::BufferBytes
        );
        Err(Status::new(Code::RESOURCE_EXHAUSTED, message))
    }

    pub(super) fn add(&mut self, head: CallHead, body: RecvStream, reply: Reply) {
        let number = reply.signal.number;
        let timer = self.shared.metrics.begin(head.method, head.deadline);
        self.open.insert(number, Box::new(Call::new(head, timer, body, reply)));
        self.ready.push_back(number);
    }

    pub(super) fn add_page(&mut self, page: Page, reply: Reply) {
        self.pages.push_back((page, reply));
    }

    /// Keeps a stream whose response is complete until `h2` has sent that response.
    pub(super) fn retire(&mut self, reply: Reply) {
        if reply.signal.unsent() == 0 {
            self.unsent_trailers += 1;
        } else {
            self.ended.insert(reply.signal.number, reply);
        }
    }

    /// Returns the page that [`send_page`](Self::send_page) must send next.
    pub(super) fn next_page(&self) -> Option<Page> {
        self.pages.front().filter(|_| !self.is_congested()).map(|(page, _)| *page)
    }

    pub(super) fn send_page(&mut self, response: &kvstore_http::Response) {
        let (_, mut reply) = self.pages.pop_front().expect("a page was requested");
        reply.respond(response);
        self.retire(reply);
    }

    /// Returns the next input for the service, with the number of its call.
    pub(super) fn next_input(&mut self, now: Instant) -> Option<(u64, Input)> {
        if let Some(number) = self.cancelled.pop() {
            return Some((number, Input::Cancelled));
        }
        loop {
            let number = self.next_to_poll()?;
            let Some(call) = self.open.get_mut(&number) else { continue };
            let before = call.request_bytes();
            let is_announced = call.head.is_none();
            let is_alive = call.poll();
            self.request_bytes += call.request_bytes() - before;
            if !is_alive {
                self.remove(number, Some(CANCELLED));
                if is_announced {
                    return Some((number, Input::Cancelled));
                }
                continue;
            }
            if is_announced && call.waits_for_slot(&self.shared, self.connection) {
                continue;
            }
            let input = match call.head.take() {
                Some(head) => Ok(Some(Input::Opened(head))),
                None if call.method.is_streaming() => self.advance_stream(now, number),
                None if call.state.is_delivered => Ok(self.resume_unary(number)),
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
        } else if !self.uploads.is_empty() && self.may_start_upload() {
            self.uploads.pop_first()
        } else if self.is_congested() {
            None
        } else {
            let number = self.stalled.front()?;
            self.stalled.remove(number);
            Some(number)
        }
    }

    /// Returns whether there is a page to send, an input for the service or an open call to poll.
    pub(super) fn has_work(&self) -> bool {
        let mut woken = self.signal.woken();
        woken.retain(|number| self.open.contains_key(number));
        !woken.is_empty()
            || !self.ready.is_empty()
            || !self.cancelled.is_empty()
            || !self.uploads.is_empty() && self.may_start_upload()
            || !self.stalled.is_empty() && !self.is_congested()
            || self.next_page().is_some()
    }

    fn may_start_upload(&self) -> bool {
        self.upload_bytes < limits::upload_bytes(self.shared.budget_bytes())
    }

    /// Returns whether many responses wait for the connection, rather than for their own streams.
    fn is_congested(&self) -> bool {
        self.signal.unsent().saturating_sub(self.unread_bytes) >= CONNECTION_UNSENT_BYTES
    }

    /// Records what `h2` has sent. `is_blocked` says whether the socket or the connection's window
    /// has limited the output. If not, each stream has sent all that its own window allows.
    pub(super) fn on_output(&mut self, now: Instant, is_blocked: bool) {
        self.record_progress(now);
        let unsent = self.signal.unsent();
        self.unread_bytes = if is_blocked { self.unread_bytes.min(unsent) } else { unsent };
        self.blocked_since = is_blocked.then(|| self.blocked_since.unwrap_or(now));
    }

    fn record_progress(&mut self, now: Instant) {
        let moved = std::mem::take(&mut *self.signal.moved());
        for number in moved {
            let open = self.open.get_mut(&number).map(|call| &mut call.reply);
            let Some(reply) = open.or_else(|| self.ended.get_mut(&number)) else { continue };
            reply.progress_at = now;
            if reply.signal.has_large() {
                self.deadline = self.deadline.min(now + STALL_TIMEOUT);
            } else if reply.signal.unsent() == 0 && self.ended.remove(&number).is_some() {
                self.unsent_trailers += 1;
            }
        }
    }

    fn call(&mut self, number: u64) -> &mut Call {
        self.open.get_mut(&number).expect("the call is open")
    }

    fn take_request(&mut self, number: u64) -> Result<Option<Request>, Status> {
        let limit = self.shared.request_limit;
        let call = self.call(number);
        let before = call.request_bytes();
        let request = call.take_request(limit);
        let after = call.request_bytes();
        self.request_bytes -= before - after;
        request
    }

    fn set_upload_bytes(&mut self, number: u64, bytes: usize) {
        let before = std::mem::replace(&mut self.call(number).upload_bytes, bytes);
        self.upload_bytes = self.upload_bytes - before + bytes;
    }

    /// Returns a unary call's request once it is complete. Large requests take turns to arrive.
    fn advance_unary(&mut self, now: Instant, number: u64) -> Result<Option<Input>, Status> {
        if let Some(request) = self.take_request(number)? {
            self.uploads.remove(&number);
            // The request keeps its share of the upload limit until the nodes have responded. A
            // call that waits for a lock gives its share up, or it could keep out the very request
            // that would release the lock.
            let call = self.call(number);
            let share = call.upload_bytes.min(call.request_bytes());
            let share = if call.method.is_waiter() { 0 } else { share };
            self.set_upload_bytes(number, share);
            return Ok(Some(Input::Request(request)));
        }
        let has_turn =
            self.may_start_upload() && self.uploads.first().is_none_or(|first| number <= *first);
        let limit = self.shared.request_limit;
        let call = self.call(number);
        if !call.may_upload
            && call.is_receiving()
            && let Some(bytes) = call.large_request_bytes(limit)
        {
            if !has_turn {
                call.arriving = None; // The delay is not the caller's fault.
                self.uploads.insert(number);
                return Ok(None);
            }
            call.may_upload = true;
            self.uploads.remove(&number);
            self.set_upload_bytes(number, bytes);
        }
        self.await_rest(now, number).map(|()| None)
    }

    /// Returns `Writable` for a unary call whose response has waited for capacity that it now has.
    fn resume_unary(&mut self, number: u64) -> Option<Input> {
        if !self.call(number).state.awaits_capacity || !self.check_capacity(number) {
            return None;
        }
        self.call(number).state.awaits_capacity = false;
        Some(Input::Writable)
    }

    /// Returns a streaming call's next input. Requests come before `Writable`, so that a busy watch
    /// cannot keep its own cancellation waiting.
    fn advance_stream(&mut self, now: Instant, number: u64) -> Result<Option<Input>, Status> {
        if !self.check_capacity(number) {
            self.call(number).arriving = None;
            return Ok(None);
        }
        let call = self.call(number);
        if !call.state.is_paused && !call.state.is_delivered {
            if let Some(request) = self.take_request(number)? {
                return Ok(Some(Input::Request(request)));
            }
            let call = self.call(number);
            if !call.inbox.is_empty() {
                self.await_rest(now, number)?;
            } else if call.is_receiving() {
                call.open_window();
            } else {
                call.state.is_delivered = true;
                return Ok(Some(Input::RequestsEnded));
            }
        }
        Ok(std::mem::take(&mut self.call(number).state.awaits_capacity).then_some(Input::Writable))
    }

    /// Lets the rest of an incomplete request arrive. Fails if it never will, or if it has stalled.
    fn await_rest(&mut self, now: Instant, number: u64) -> Result<(), Status> {
        let call = self.call(number);
        if !call.is_receiving() {
            return Err(call.truncated());
        }
        let bytes = call.inbox.len();
        call.arriving.take_if(|(_, before)| bytes >= *before + PROGRESS_BYTES);
        let (since, _) = *call.arriving.get_or_insert((now, bytes));
        if now >= since + STALL_TIMEOUT {
            return Err(routes::incomplete());
        }
        call.open_window();
        // Release the upload share of a caller that has stopped in the middle of a large request,
        // so that it does not block other large requests.
        if now >= since + READING_TIME {
            self.set_upload_bytes(number, 0);
        }
        self.deadline = self.deadline.min(request_deadline(&self.open[&number]));
        Ok(())
    }

    /// Returns whether an open call may send more. If not, it is polled again once it may.
    fn check_capacity(&mut self, number: u64) -> bool {
        let is_congested = self.is_congested();
        let call = self.call(number);
        if !call.reply.signal.has_capacity() {
            return false;
        }
        // Keep-alives ignore congestion, so that a large range on the same connection cannot make
        // the caller's leases expire.
        if !is_congested || call.method == Method::LeaseKeepAlive {
            return true;
        }
        self.stalled.push_back(number);
        false
    }

    pub(super) fn has_capacity(&mut self, number: u64) -> bool {
        if !self.open.contains_key(&number) {
            return false;
        }
        let has_capacity = self.check_capacity(number);
        self.call(number).state.awaits_capacity |= !has_capacity;
        has_capacity
    }

    pub(super) fn pause_requests(&mut self, number: u64, is_paused: bool) {
        if let Some(call) = self.get_mut(number).filter(|call| call.state.is_paused != is_paused) {
            call.state.is_paused = is_paused;
            call.arriving = None;
            if !is_paused {
                self.ready.push_back(number);
            }
        }
    }

    /// Returns a call, unless it has ended.
    pub(super) fn get(&self, number: u64) -> Option<&Call> {
        self.open.get(&number).map(Box::as_ref)
    }

    /// Returns a mutable reference to the call that [`get`](Self::get) finds.
    pub(super) fn get_mut(&mut self, number: u64) -> Option<&mut Call> {
        self.open.get_mut(&number).map(Box::as_mut)
    }

    pub(super) fn finish(&mut self, number: u64, error: Option<&Status>) {
        if let Some(mut call) = self.remove(number, error.map(|status| status.code)) {
            self.shared.limits.record_error(error);
            call.finish(error);
            self.retire(call.reply);
        }
    }

    fn remove(&mut self, number: u64, error: Option<Code>) -> Option<Box<Call>> {
        let call = self.open.remove(&number)?;
        self.shared.metrics.end(call.timer, error);
        self.request_bytes -= call.request_bytes();
        self.upload_bytes -= call.upload_bytes;
        self.uploads.remove(&number);
        self.stalled.remove(number);
        debug_assert!(
            !self.open.is_empty() || self.request_bytes + self.upload_bytes == 0,
            "bytes are counted for calls that have ended"
        );
        Some(call)
    }

    /// Ends a call without sending the rest of its responses. Trailers would wait behind those, so
    /// the stream is reset instead. The reason is `INTERNAL_ERROR`, after which etcd's Go client
    /// resumes a watch, and does not assume that a write has failed.
    fn reset(&mut self, number: u64) {
        if let Some(mut call) = self.remove(number, Some(Code::RESOURCE_EXHAUSTED)) {
            self.cancelled.extend(call.head.is_none().then_some(number));
            call.reply.reset(Reason::INTERNAL_ERROR);
        } else if let Some(mut reply) = self.ended.remove(&number) {
            reply.reset(Reason::INTERNAL_ERROR);
        }
        self.shared.evicted_calls.update(|count| count + 1);
    }

    /// Returns whether a stream has made no progress for `time`, although the connection could have
    /// carried its responses.
    fn is_unread(&self, now: Instant, reply: &Reply, time: Duration) -> bool {
        reply.signal.unsent() > 0 && reply.progress_at + time <= self.blocked_since.unwrap_or(now)
    }

    /// Resets calls of the kind `victims` until `bytes` are freed, and returns their number. See
    /// [`Protocol::end_calls`](crate::server::protocol::Protocol::end_calls).
    pub(super) fn end_calls(&mut self, now: Instant, bytes: usize, victims: Victims) -> usize {
        self.record_progress(now);
        let open =
            self.open.values().map(|call| (&call.reply, call.request_bytes(), call.arriving));
        let streams = open.chain(self.ended.values().map(|reply| (reply, 0, None)));
        let total_bytes = self.request_bytes + self.signal.unsent();
        let average_bytes = total_bytes / self.streams().max(1);
        let mut chosen = Vec::new();
        for (reply, request_bytes, arriving) in streams {
            let arrived_at = arriving.map(|(since, _)| since);
            let is_victim = match victims {
                Victims::Stalled => {
                    self.is_unread(now, reply, READING_TIME)
                        || request_bytes > 0
                            && arrived_at.is_some_and(|at| at + READING_TIME <= now)
                }
                Victims::Large => request_bytes + reply.signal.unsent() >= average_bytes / 2,
            };
            if is_victim {
                chosen.push((arrived_at.max(Some(reply.progress_at)), reply.signal.number));
            }
        }
        chosen.sort_unstable();
        let goal = self.held_bytes().saturating_sub(bytes);
        let mut count = 0;
        while self.held_bytes() > goal
            && let Some((_, number)) = chosen.get(count)
        {
            self.reset(*number);
            count += 1;
        }
        count
    }

    /// Schedules the calls whose requests have stalled. Resets the calls whose callers have stopped
    /// reading a large response, and returns whether it reset any.
    pub(super) fn on_deadline(&mut self, now: Instant) -> bool {
        if now < self.deadline {
            return false;
        }
        self.record_progress(now);
        let mut next = Instant::MAX;
        for (number, call) in &self.open {
            match request_deadline(call) {
                deadline if deadline <= now => self.ready.push_back(*number),
                deadline => next = next.min(deadline),
            }
        }
        let replies = self.open.values().map(|call| &call.reply).chain(self.ended.values());
        let mut unread = Vec::new();
        for reply in replies.filter(|reply| reply.signal.has_large()) {
            if self.is_unread(now, reply, STALL_TIMEOUT) {
                unread.push(reply.signal.number);
            } else {
                next = next.min(reply.progress_at + STALL_TIMEOUT);
            }
        }
        self.deadline = next.max(now + SCAN_INTERVAL);
        for number in &unread {
            self.reset(*number);
        }
        !unread.is_empty()
    }

    /// Returns whether no call is open, and `h2` holds no response.
    pub(super) fn is_idle(&self) -> bool {
        self.open.is_empty() && self.pages.is_empty() && self.signal.unsent() == 0
    }

    pub(super) fn held_bytes(&self) -> usize {
        // The table in which `h2` keeps the streams never shrinks. It takes about a quarter of the
        // memory of a call.
        let overhead = self.streams().max(self.peak_streams / 4) * CALL_OVERHEAD_BYTES;
        overhead + self.request_bytes + self.signal.unsent()
    }

    /// Counts all calls as cancelled, and returns those that the service regards as open.
    pub(super) fn abort(self) -> Vec<u64> {
        let mut reported = self.cancelled;
        for (number, call) in &self.open {
            self.shared.metrics.end(call.timer, Some(CANCELLED));
            if call.head.is_none() {
                reported.push(*number);
            }
        }
        reported
    }
}

/// Returns the next timeout for an incomplete request that makes no further progress. If it has a
/// share of the upload limit, it loses that share then. Otherwise it fails then.
fn request_deadline(call: &Call) -> Instant {
    let time = if call.upload_bytes > 0 { READING_TIME } else { STALL_TIMEOUT };
    call.arriving.map_or(Instant::MAX, |(since, _)| since + time)
}
