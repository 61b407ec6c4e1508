//! The keep-alive streams, which renew leases.
//!
//! They have their own share of the requests at the nodes, so that no load of other calls can make
//! a lease expire. All renewals that are waiting share one request, up to the size of a batch. The
//! number of leases therefore does not depend on how long a commit takes.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use kvstore_client::nonblocking::{
    CallResult, Instant, MAX_RENEWAL_REQUESTS, RequestBody, Requester, renewal_results,
};
use kvstore_client::{Error, LeaseId, Revision, StoreError};
use kvstore_protocol::client::{LeaseBatch, LeaseGroup, RenewalResult};

use super::cluster::{Cluster, NodeRequest, RequestId, Started};
use super::{DEFAULT_TIMEOUT, Turn, convert, lease, timeout_status};
use crate::api::{LeaseResponse, Request, Status};
use crate::call::{CallHead, CallKey, Encoding, Input};
use crate::pool::Pool;
use crate::shares::{Holdings, Limit, Limits, Permit, Quota};

/// The number of unanswered renewals that all streams share: as many as can be in flight to the
/// nodes. A stream's requests are paused while it holds its full share.
const SHARED_RENEWALS: usize = MAX_RENEWAL_REQUESTS * LeaseBatch::MAX_LEASES;
/// The number of renewals that a stream may have unanswered or unread, whatever other callers do.
const RESERVED_RENEWALS: usize = 128;

/// A place in the queue: the number of unanswered renewals that the stream's connection had, and
/// then the order of arrival. A connection with few renewals thus overtakes a flood.
type Ticket = (usize, u64);

/// A renewal whose response has not been sent.
struct Renewal {
    id: LeaseId,
    /// The revision and the TTL of the response, once they are known.
    result: Option<(Revision, i64)>,
}

/// One keep-alive stream. Its renewals are numbered in the order of their arrival.
///
/// Invariant: `ticket` is set exactly if a renewal is waiting to start.
struct Stream {
    head: CallHead,
    /// The unanswered renewals, from the number `first` on.
    renewals: VecDeque<Renewal>,
    first: usize,
    /// The number of the first renewal that has never been started.
    next: usize,
    /// The renewals that the leader has skipped in a batch. Each waits to be sent again in a
    /// request of its own.
    skipped: VecDeque<usize>,
    /// The stream's place in the queue, and the time by which its turn must come.
    ticket: Option<(Ticket, Instant)>,
    /// The number of responses sent since the stream's call last had capacity. Up to
    /// `RESERVED_RENEWALS` are sent even without capacity, because another caller's unread
    /// responses may be the cause.
    unread: usize,
    is_paused: bool,
    has_more_requests: bool,
    _permit: Permit,
}

impl Stream {
    /// Returns the number that the next renewal to arrive will get.
    fn end(&self) -> usize {
        self.first + self.renewals.len()
    }

    /// Takes the numbers of one skipped renewal, or else of up to `most` that have never started.
    fn take_waiting(&mut self, most: usize) -> Range<usize> {
        if let Some(number) = self.skipped.pop_front() {
            return number..number + 1;
        }
        let start = self.next;
        self.next = self.end().min(start + most);
        start..self.next
    }
}

/// A request to the nodes that is in flight, and renews one or more leases.
struct Running {
    started: Started,
    /// The number of leases in the request.
    count: usize,
    /// The streams whose renewals it has, with their numbers. Some may have ended since.
    parts: Vec<(CallKey, Range<usize>)>,
}

/// All keep-alive streams.
///
/// Invariants: `queue` has exactly the streams' tickets. `unanswered` counts their renewals.
pub(super) struct KeepAlives {
    quota: Quota,
    streams: BTreeMap<CallKey, Stream>,
    unanswered: Holdings,
    queue: BTreeMap<Ticket, CallKey>,
    last_ticket: u64,
    running: BTreeMap<RequestId, Running>,
    /// The number of `running` requests in all loops together.
    running_pool: Pool,
    /// The number of `unanswered` renewals in all loops together.
    unanswered_pool: Pool,
}

impl KeepAlives {
    pub(super) fn new(limits: &Limits) -> Self {
        Self {
            quota: limits.quota(Limit::KeepAliveStreams),
            streams: BTreeMap::new(),
            unanswered: Holdings::default(),
            queue: BTreeMap::new(),
            last_ticket: 0,
            running: BTreeMap::new(),
            running_pool: limits.pools.join("renewal requests"),
            unanswered_pool: limits.pools.join("renewals"),
        }
    }

    /// Returns the number of open streams.
    pub(super) fn len(&self) -> usize {
        self.streams.len()
    }

    pub(super) fn contains(&self, key: CallKey) -> bool {
        self.streams.contains_key(&key)
    }

    /// Handles an input of a keep-alive stream.
    pub(super) fn on_input(&mut self, key: CallKey, input: Input, turn: &mut Turn) {
        match (input, self.streams.get_mut(&key)) {
            (Input::Opened(head), _) => return self.open(key, head, turn),
            (Input::Request(Request::LeaseKeepAlive(request)), Some(stream)) => {
                stream.renewals.push_back(Renewal { id: LeaseId(request.id), result: None });
                self.unanswered.add(stream.head.caller, 1);
                self.enqueue(key, turn.now);
            }
            (Input::RequestsEnded, Some(stream)) => stream.has_more_requests = false,
            (Input::Writable, Some(stream)) => stream.unread = 0,
            (Input::Cancelled, Some(_)) => return self.remove(key, turn.cluster),
            (Input::Request(_), _) | (_, None) => return,
        }
        self.respond(key, turn);
    }

    fn open(&mut self, key: CallKey, head: CallHead, turn: &mut Turn) {
        if head.requires_leader && turn.cluster.is_leaderless(turn.now) {
            return turn.out.finish(key, Err(Status::NO_LEADER));
        }
        let permit = match self.quota.take(head.caller, 1) {
            Ok(permit) => permit,
            Err(status) => return turn.out.finish(key, Err(status)),
        };
        let stream = Stream {
            head,
            renewals: VecDeque::new(),
            first: 0,
            next: 0,
            skipped: VecDeque::new(),
            ticket: None,
            unread: 0,
            is_paused: false,
            has_more_requests: true,
            _permit: permit,
        };
        self.streams.insert(key, stream);
    }

    /// Queues the stream, if it has a waiting renewal and is not queued yet.
    fn enqueue(&mut self, key: CallKey, now: Instant) {
        let stream = self.streams.get_mut(&key).expect("the stream is open");
        if stream.ticket.is_none() && (stream.next < stream.end() || !stream.skipped.is_empty()) {
            self.last_ticket += 1;
            let ticket = (self.unanswered.held_by(stream.head.caller), self.last_ticket);
            stream.ticket = Some((ticket, now + DEFAULT_TIMEOUT));
            self.queue.insert(ticket, key);
        }
    }

    /// Returns whether [`start_queued`](Self::start_queued) has anything to do.
    pub(super) fn can_start(&self) -> bool {
        !self.queue.is_empty() && self.running.len() < self.running_pool.limit(MAX_RENEWAL_REQUESTS)
    }

    /// Starts waiting renewals, as far as the limit allows.
    pub(super) fn start_queued(&mut self, now: Instant, cluster: &mut Cluster) {
        while self.can_start() {
            let parts = self.take_parts(now);
            let count = parts.iter().map(|(_, numbers)| numbers.len()).sum();
            let (requester, body) = self.request_for(&parts);
            let started =
                cluster.start(now, now + DEFAULT_TIMEOUT, requester, NodeRequest::Other(body));
            let started = started.expect("the driver accepts a renewal of any lease");
            self.running.insert(started.id, Running { started, count, parts });
        }
    }

    /// Publishes this loop's numbers of requests and renewals to the other loops. Call it in every
    /// turn.
    pub(super) fn publish(&mut self) {
        self.running_pool.set(self.running.len());
        self.unanswered_pool.set(self.unanswered.total());
    }

    /// Takes the renewals for one request from the streams whose turn it is.
    fn take_parts(&mut self, now: Instant) -> Vec<(CallKey, Range<usize>)> {
        let mut parts = Vec::new();
        let mut free = LeaseBatch::MAX_LEASES;
        while free > 0
            && let Some(next) = self.queue.first_entry()
        {
            let stream = self.streams.get_mut(next.get()).expect("a queued stream is open");
            let is_alone = !stream.skipped.is_empty();
            if is_alone && !parts.is_empty() {
                break;
            }
            let key = next.remove();
            stream.ticket = None;
            let numbers = stream.take_waiting(free);
            free = if is_alone { 0 } else { free - numbers.len() };
            parts.push((key, numbers));
            self.enqueue(key, now);
        }
        parts
    }

    /// Returns the request that renews `parts`, and the caller to make it for.
    fn request_for(&self, parts: &[(CallKey, Range<usize>)]) -> (Requester, RequestBody) {
        let group = |(key, numbers): &(CallKey, Range<usize>)| {
            let Stream { head, renewals, first, .. } = &self.streams[key];
            let ids = numbers.clone().map(|number| renewals[number - first].id).collect();
            LeaseGroup { proof: Some(head.proof()), ids }
        };
        let groups: Vec<_> = parts.iter().map(group).collect();
        if let [group] = &groups[..]
            && let [id] = group.ids[..]
        {
            return (self.streams[&parts[0].0].head.requester(), RequestBody::RenewLease { id });
        }
        (Requester::default(), RequestBody::RenewLeases(LeaseBatch { groups }))
    }

    /// Handles the result of the request `id` to the nodes. Does nothing if that request is not one
    /// for renewals.
    pub(super) fn on_finished(&mut self, id: RequestId, result: CallResult, turn: &mut Turn) {
        let Some(Running { started, count, parts }) = self.running.remove(&id) else { return };
        let result = result.inspect(|reply| turn.cluster.on_success(turn.now, started, reply));
        let revision = result.as_ref().map_or(turn.cluster.revision(), |reply| reply.revision);
        let results = match renewal_results(result.map(|reply| reply.value), count) {
            Ok(results) => results,
            Err(error) => return parts.iter().for_each(|(key, _)| self.fail(*key, &error, turn)),
        };
        let mut results = &results[..];
        for (key, numbers) in parts {
            let part = results.split_off(..numbers.len()).expect("each lease has a result");
            let Some(stream) = self.streams.get_mut(&key) else { continue };
            for (number, result) in numbers.zip(part) {
                let ttl = match *result {
                    RenewalResult::Renewed { ttl_ms } => lease::ttl_seconds(ttl_ms),
                    // Report an unknown lease with a TTL of 0. An error would end the renewals of
                    // the stream's other leases.
                    RenewalResult::NotFound => 0,
                    RenewalResult::Skipped => {
                        stream.skipped.push_back(number);
                        continue;
                    }
                };
                stream.renewals[number - stream.first].result = Some((revision, ttl));
            }
            self.enqueue(key, turn.now);
            self.respond(key, turn);
        }
    }

    /// Ends a stream because one of its renewals has failed, unless it has already ended.
    fn fail(&mut self, key: CallKey, error: &Error, turn: &mut Turn) {
        let Some(stream) = self.streams.get(&key) else { return };
        let status = match error {
            // Report an ended token as `Unavailable`, with a text that is not etcd's. Only then
            // does Patroni retry a renewal. After etcd's error, it would demote its primary instead
            // of logging in again. Its watch gets a new token meanwhile.
            Error::Store(StoreError::Auth(error))
                if error.needs_login() && stream.head.encoding == Encoding::Json =>
            {
                convert::LOG_IN_AGAIN
            }
            _ => convert::status(error),
        };
        self.end(key, status, turn);
    }

    /// Sends the responses that are next in order. Then pauses, resumes or finishes the stream, as
    /// needed.
    fn respond(&mut self, key: CallKey, turn: &mut Turn) {
        let stream = self.streams.get_mut(&key).expect("the stream is open");
        let caller = stream.head.caller;
        while stream.unread < RESERVED_RENEWALS
            && let Some(&Renewal { id, result: Some((revision, ttl)) }) = stream.renewals.front()
        {
            stream.renewals.pop_front();
            stream.first += 1;
            self.unanswered.remove(caller, 1);
            let header = turn.cluster.header(revision);
            turn.out.send(key, LeaseResponse { header, id: id.0, ttl }.into());
            stream.unread = if turn.out.has_capacity(key) { 0 } else { stream.unread + 1 };
        }
        let held = stream.renewals.len();
        if stream.renewals.capacity() > 4 * held.max(RESERVED_RENEWALS) {
            // Release the memory that a burst has left unused, because no limit counts it.
            stream.renewals.shrink_to_fit();
        }
        // A proxy puts many clients on one connection, so the connection's share is divided further
        // among its streams.
        let free = self.unanswered.allowance(caller, self.unanswered_pool.limit(SHARED_RENEWALS));
        let has_its_share = caller.connection.allowance(held as u64, free) == 0;
        let is_full =
            held + stream.unread >= RESERVED_RENEWALS && (stream.unread > 0 || has_its_share);
        if held == 0 && !stream.has_more_requests {
            self.streams.remove(&key);
            turn.out.finish(key, Ok(()));
        } else if is_full != stream.is_paused {
            stream.is_paused = is_full;
            turn.out.pause_requests(key, is_full);
        }
    }

    /// Ends the streams with a deadline that has passed, and those that require a leader if there
    /// is none.
    pub(super) fn expire(&mut self, turn: &mut Turn) {
        let is_leaderless = turn.cluster.is_leaderless(turn.now);
        let has_failed = |stream: &Stream| {
            stream.head.requires_leader && is_leaderless
                || stream.head.is_overdue(turn.now)
                || stream.ticket.is_some_and(|(_, deadline)| deadline <= turn.now)
        };
        let failed =
            self.streams.iter().filter(|(_, stream)| has_failed(stream)).map(|(key, _)| *key);
        for key in failed.collect::<Vec<_>>() {
            self.end(key, timeout_status(is_leaderless), turn);
        }
    }

    /// Ends every stream with `status`.
    pub(super) fn end_all(&mut self, status: &Status, turn: &mut Turn) {
        while let Some((&key, _)) = self.streams.first_key_value() {
            self.end(key, status.clone(), turn);
        }
    }

    fn end(&mut self, key: CallKey, status: Status, turn: &mut Turn) {
        self.remove(key, turn.cluster);
        turn.out.finish(key, Err(status));
    }

    /// Forgets a stream, and stops retrying the requests that no open stream is waiting for.
    fn remove(&mut self, key: CallKey, cluster: &mut Cluster) {
        let stream = self.streams.remove(&key).expect("the stream is open");
        self.unanswered.remove(stream.head.caller, stream.renewals.len());
        if let Some((ticket, _)) = stream.ticket {
            self.queue.remove(&ticket);
        }
        self.running.retain(|id, Running { parts, .. }| {
            // Results are matched to parts by position, so only the last ones can be dropped.
            while parts.pop_if(|(key, _)| !self.streams.contains_key(key)).is_some() {}
            if parts.is_empty() {
                cluster.cancel(*id);
            }
            !parts.is_empty()
        });
    }
}
