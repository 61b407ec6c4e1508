//! The keep-alive streams, which renew leases.
//!
//! They have their own share of the requests at the nodes, so that no load of other calls can make
//! a lease expire. Callers take turns, and so do the streams of each caller, so that one with many
//! leases does not delay one with few.

use std::collections::{BTreeMap, VecDeque};

use kvstore_client::nonblocking::{CallResult, Completion, Instant, RequestBody, ResponseBody};
use kvstore_client::{Error, LeaseId, StoreError};

use super::cluster::{Cluster, NodeRequest, RequestId, Started};
use super::lane::Lane;
use super::{DEFAULT_TIMEOUT, Turn, convert, lease, timeout_status};
use crate::api::{LeaseResponse, Request, Status};
use crate::call::{CallHead, CallKey, Encoding, Input, Output};
use crate::shares::{Limit, Limits, Permit, Quota};

/// The maximum number of renewals at the nodes.
const MAX_STARTED: usize = 256;
/// A stream's requests are paused while it has this many renewals that are unanswered or may be
/// unread.
const MAX_OUTSTANDING: usize = 128;

/// A stream's place in the lane. The number rises with each turn, so the streams of one connection
/// take turns.
type Ticket = (u64, CallKey);

/// A renewal that has been started.
enum Renewal {
    Running(LeaseId, Started),
    /// The response waits for those of earlier renewals.
    Done(LeaseResponse),
}

/// One keep-alive stream.
///
/// Invariants: `started` followed by `waiting` is the order of the unanswered requests. `ticket` is
/// set exactly if `waiting` is not empty.
struct Stream {
    head: CallHead,
    started: VecDeque<Renewal>,
    /// The leases whose renewal has not started, each with the time by which it must.
    waiting: VecDeque<(LeaseId, Instant)>,
    ticket: Option<Ticket>,
    /// The number of responses sent since the stream last had capacity. They are sent regardless,
    /// because another caller may be the reason why it has none.
    unread: usize,
    is_paused: bool,
    has_more_requests: bool,
    _permit: Permit,
}

/// All keep-alive streams.
///
/// Invariant: `running` lists exactly the renewals that are [`Renewal::Running`]. `lane` counts
/// those as started, and queues exactly the streams' tickets.
pub(super) struct KeepAlives {
    quota: Quota,
    streams: BTreeMap<CallKey, Stream>,
    lane: Lane<Ticket>,
    last_ticket: u64,
    running: BTreeMap<RequestId, CallKey>,
}

impl KeepAlives {
    pub(super) fn new(limits: &Limits) -> Self {
        let quota = limits.quota(Limit::KeepAliveStreams);
        let lane = Lane::new(MAX_STARTED, MAX_STARTED).expecting(0);
        Self { quota, streams: BTreeMap::new(), lane, last_ticket: 0, running: BTreeMap::new() }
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
            (Input::Opened(head), _)
                if head.requires_leader && turn.cluster.is_leaderless(turn.now) =>
            {
                return turn.out.finish(key, Err(Status::NO_LEADER));
            }
            (Input::Opened(head), _) => return self.open(key, head, turn.out),
            (Input::Request(Request::LeaseKeepAlive(request)), Some(stream)) => {
                stream.waiting.push_back((LeaseId(request.id), turn.now + DEFAULT_TIMEOUT));
                self.enqueue(key);
            }
            (Input::RequestsEnded, Some(stream)) => stream.has_more_requests = false,
            (Input::Writable, Some(stream)) => stream.unread = 0,
            (Input::Cancelled, Some(_)) => return self.remove(key, turn.cluster),
            (Input::Request(_), _) | (_, None) => return,
        }
        self.respond(key, turn.out);
    }

    fn open(&mut self, key: CallKey, head: CallHead, out: &mut dyn Output) {
        let permit = match self.quota.take(head.caller, 1) {
            Ok(permit) => permit,
            Err(status) => return out.finish(key, Err(status)),
        };
        let stream = Stream {
            head,
            started: VecDeque::new(),
            waiting: VecDeque::new(),
            ticket: None,
            unread: 0,
            is_paused: false,
            has_more_requests: true,
            _permit: permit,
        };
        self.streams.insert(key, stream);
    }

    /// Queues the stream behind the others of its connection, if it has a waiting renewal and is
    /// not queued yet.
    fn enqueue(&mut self, key: CallKey) {
        let stream = self.streams.get_mut(&key).expect("the stream is open");
        if stream.ticket.is_none() && !stream.waiting.is_empty() {
            self.last_ticket += 1;
            self.lane
                .add_queued(stream.head.caller, *stream.ticket.insert((self.last_ticket, key)));
        }
    }

    /// Returns whether [`start_queued`](Self::start_queued) has anything to do.
    pub(super) fn can_start(&self) -> bool {
        self.lane.next(MAX_STARTED).is_some()
    }

    /// Starts waiting renewals, as far as the limit allows.
    pub(super) fn start_queued(&mut self, now: Instant, cluster: &mut Cluster) {
        while let Some(ticket @ (_, key)) = self.lane.next(MAX_STARTED) {
            let stream = self.streams.get_mut(&key).expect("a queued stream is open");
            let (id, _) =
                stream.waiting.pop_front().expect("a queued stream has a waiting renewal");
            let caller = stream.head.caller;
            stream.ticket = None;
            let request = NodeRequest::Other(RequestBody::RenewLease { id });
            let started =
                cluster.start(now, now + DEFAULT_TIMEOUT, stream.head.requester(), request);
            let started = started.expect("the driver accepts a renewal of any lease");
            stream.started.push_back(Renewal::Running(id, started));
            self.running.insert(started.id, key);
            // Queueing first keeps the client in the lane, which then remembers which connection
            // has had its turn.
            self.enqueue(key);
            self.lane.remove_queued(caller, ticket);
            self.lane.pass_turn(caller);
            self.lane.add_started(caller, 1, 0);
        }
    }

    /// Handles the result of the driver's call `id`. Does nothing if that is not a running renewal.
    pub(super) fn on_finished(&mut self, id: RequestId, result: CallResult, turn: &mut Turn) {
        let Some(key) = self.running.remove(&id) else { return };
        let stream = self.streams.get_mut(&key).expect("a stream with a running renewal is open");
        self.lane.remove_started(stream.head.caller, 1, 0);
        let (renewal, lease, started) = stream
            .started
            .iter_mut()
            .find_map(|renewal| match *renewal {
                Renewal::Running(lease, started) if started.id == id => {
                    Some((renewal, lease, started))
                }
                _ => None,
            })
            .expect("`running` lists only running renewals");
        let (revision, ttl) =
            match result.inspect(|reply| turn.cluster.on_success(turn.now, started, reply)) {
                Ok(Completion {
                    value: ResponseBody::LeaseRenewed { ttl_ms }, revision, ..
                }) => (revision, lease::ttl_seconds(ttl_ms)),
                // An unknown lease is not an error, which would end the renewals of the stream's
                // other leases.
                Err(Error::Store(StoreError::LeaseNotFound(_))) => (turn.cluster.revision(), 0),
                // Patroni does not log in again for a renewal: it demotes its primary. It retries
                // only if the code is `Unavailable` and the text is not etcd's. Its watch gets a
                // new token meanwhile.
                Err(Error::Store(StoreError::Auth(error)))
                    if error.needs_login() && stream.head.encoding == Encoding::Json =>
                {
                    return self.end(key, convert::LOG_IN_AGAIN, turn);
                }
                Ok(_) => return self.end(key, convert::unexpected_response(), turn),
                Err(error) => return self.end(key, convert::status(&error), turn),
            };
        *renewal = Renewal::Done(LeaseResponse {
            header: turn.cluster.header(revision),
            id: lease.0,
            ttl,
        });
        self.respond(key, turn.out);
    }

    /// Sends the responses that are next in order. Then pauses, resumes or finishes the stream, as
    /// needed.
    fn respond(&mut self, key: CallKey, out: &mut dyn Output) {
        let stream = self.streams.get_mut(&key).expect("the stream is open");
        while let Some(Renewal::Done(response)) =
            stream.started.pop_front_if(|renewal| matches!(renewal, Renewal::Done(_)))
        {
            out.send(key, response.into());
            stream.unread = if out.has_capacity(key) { 0 } else { stream.unread + 1 };
        }
        let unanswered = stream.started.len() + stream.waiting.len();
        let is_full = unanswered + stream.unread >= MAX_OUTSTANDING;
        if unanswered == 0 && !stream.has_more_requests {
            self.streams.remove(&key);
            out.finish(key, Ok(()));
        } else if is_full != stream.is_paused {
            stream.is_paused = is_full;
            out.pause_requests(key, is_full);
        }
    }

    /// Ends the streams with a deadline that has passed, and those that require a leader if there
    /// is none.
    pub(super) fn expire(&mut self, turn: &mut Turn) {
        let is_leaderless = turn.cluster.is_leaderless(turn.now);
        let has_failed = |stream: &Stream| {
            stream.head.requires_leader && is_leaderless
                || stream.head.is_overdue(turn.now)
                || stream.waiting.front().is_some_and(|(_, deadline)| *deadline <= turn.now)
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

    /// Forgets a stream, and stops retrying its renewals.
    fn remove(&mut self, key: CallKey, cluster: &mut Cluster) {
        let stream = self.streams.remove(&key).expect("the stream is open");
        if let Some(ticket) = stream.ticket {
            self.lane.remove_queued(stream.head.caller, ticket);
        }
        for renewal in stream.started {
            if let Renewal::Running(_, started) = renewal {
                // `on_finished` has already removed a renewal that failed.
                if self.running.remove(&started.id).is_some() {
                    self.lane.remove_started(stream.head.caller, 1, 0);
                }
                cluster.cancel(started.id);
            }
        }
    }
}
