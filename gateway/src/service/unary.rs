//! Schedules the unary calls: their deadlines, their turn at the nodes, and the memory that they hold.
//!
//! # Fairness
//!
//! Each [`Class`] of calls has its own [`Lane`], in which connections take turns, and which starts fewer calls while
//! their results are large. A sudden burst of large reads can still delay other reads, but nothing else, because
//! reads have their own connections to the nodes.
//!
//! A call that times out or is cancelled keeps its place in the lane until the nodes have responded. Otherwise a
//! caller could give them unlimited work by cancelling each call.
//!
//! # Callers that do not read
//!
//! The size of a result is unknown until it arrives. If a large one arrives for a caller that has no capacity, it
//! is discarded, and read again once the caller has. A write cannot be repeated, so one that can return pairs
//! does not start until its caller has capacity, and only a few of one connection are at the nodes at a time. Neither
//! kind of call waits for capacity for longer than [`BLOCKED_TIMEOUT`].
//!
//! # Serializable reads
//!
//! They are served linearizably while the cluster has a leader. Otherwise a caller would miss its own writes,
//! which it does not at a single etcd member, because reads and writes go to different nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use kvstore::client::Error;
use kvstore::client::nonblocking::{Completion, Instant};

use super::cluster::{Cluster, RequestId, Started};
use super::handler::Handler;
use super::lane::{Lane, Turn};
use super::{DEFAULT_TIMEOUT, convert, timeout_status};
use crate::api::{Response, Status};
use crate::call::{CallHead, CallKey, Input, Output};

/// The maximum number of open unary calls.
const MAX_CALLS: usize = 16_384;
/// The maximum total size of their requests, in bytes.
const MAX_REQUEST_BYTES: usize = 128 << 20;
/// The maximum total size of the results that are being assembled, in bytes.
const MAX_ASSEMBLED_BYTES: usize = 3 << 29;
/// A result of up to this many bytes is sent even to a caller that has no capacity. The transport's limit on
/// calls also limits these.
const SMALL_RESULT_BYTES: usize = 16 << 10;
/// How long a serializable read waits for a linearizable response before it tries a stale one, and vice versa.
const SERIALIZABLE_ATTEMPT: Duration = Duration::from_secs(1);
/// How long a call waits for its caller to read, however late its deadline is. Without this, a few frozen callers
/// could hold all of [`MAX_CALLS`] or [`MAX_ASSEMBLED_BYTES`] indefinitely.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(30);

/// The calls that share a [`Lane`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum Class {
    Read,
    /// A read that has had a large result, or the first of several pages.
    LargeRead,
    Write,
    /// A write whose result can be large.
    WriteWithPairs,
}

impl Class {
    /// All classes, in the order of their declaration.
    const ALL: [Self; 4] = [Self::Read, Self::LargeRead, Self::Write, Self::WriteWithPairs];

    fn of(handler: &Handler) -> Self {
        match (handler.has_effect(), handler.is_write_with_pairs()) {
            (false, _) => Self::Read,
            (true, false) => Self::Write,
            (true, true) => Self::WriteWithPairs,
        }
    }

    /// Creates the lane of this class. A node stops reading from a connection that has 1,024 unanswered requests, so
    /// the limits for writes leave space for lease renewals and watches.
    fn new_lane(self) -> Lane {
        match self {
            // A small read cannot overtake the large ones that are already at the nodes, so those must be few.
            Self::Read => Lane::new(256, 128, 32),
            Self::LargeRead => Lane::new(8, 8, 8),
            Self::Write => Lane::new(512, 256, 512),
            // A response has at most about 3 MiB, so a connection that stops reading is sent about 96 MiB more at most.
            Self::WriteWithPairs => Lane::new(128, 32, 128),
        }
    }
}

/// What a call that has its request is waiting for.
#[derive(Clone, Copy)]
enum Stage {
    Queued,
    /// The call has waited for [`Input::Writable`] since this time.
    Blocked(Instant),
    Started(Started),
}

/// A call whose request has arrived.
struct Call {
    head: CallHead,
    handler: Handler,
    stage: Stage,
    class: Class,
    /// When the call fails. If the caller gave no deadline, each page of a result moves it.
    deadline: Instant,
    /// Whether the next request is served from one node's local state.
    is_stale: bool,
    request_bytes: usize,
}

/// A call that has ended, but whose request a node may still be working on.
struct Abandoned {
    id: RequestId,
    key: CallKey,
    class: Class,
    request_bytes: usize,
}

/// What the calls in [`UnaryCalls::calls`] hold in total.
#[derive(Default)]
struct Usage {
    request_bytes: usize,
    assembled_bytes: usize,
}

/// All open unary calls. To change a call, [`take`](Self::take) it out and [`put`](Self::put) it back.
///
/// Invariant: `lanes`, `started` and `usage` describe exactly the calls in `calls`, except that `lanes` also counts
/// `abandoned` as started.
pub(super) struct UnaryCalls {
    /// The calls whose request has not arrived yet, with their deadlines.
    opened: BTreeMap<CallKey, (CallHead, Instant)>,
    calls: BTreeMap<CallKey, Box<Call>>,
    lanes: [Lane; Class::ALL.len()],
    started: BTreeMap<RequestId, CallKey>,
    abandoned: Vec<Abandoned>,
    usage: Usage,
    /// The URLs of all gateways.
    advertise: Vec<String>,
}

impl UnaryCalls {
    pub(super) fn new(advertise: Vec<String>) -> Self {
        Self {
            opened: BTreeMap::new(),
            calls: BTreeMap::new(),
            lanes: Class::ALL.map(Class::new_lane),
            started: BTreeMap::new(),
            abandoned: Vec::new(),
            usage: Usage::default(),
            advertise,
        }
    }

    /// Returns the number of open calls.
    pub(super) fn len(&self) -> usize {
        self.opened.len() + self.calls.len()
    }

    pub(super) fn contains(&self, key: CallKey) -> bool {
        self.opened.contains_key(&key) || self.calls.contains_key(&key)
    }

    /// Handles an input of a unary call.
    pub(super) fn on_input(
        &mut self,
        now: Instant,
        key: CallKey,
        input: Input,
        cluster: &mut Cluster,
        out: &mut dyn Output,
    ) {
        match input {
            // Calls without a request are limited by the transport. If they counted here, a caller could fill
            // the limit without sending anything.
            Input::Opened(head) => {
                let deadline = deadline(&head, now);
                self.opened.insert(key, (head, deadline));
            }
            Input::Request(request) => {
                let Some((head, _)) = self.opened.remove(&key) else { return };
                let is_leaderless = cluster.is_leaderless(now);
                if let Err(status) = Handler::new(request)
                    .and_then(|handler| self.accept(now, key, head, handler, is_leaderless))
                {
                    out.finish(key, Err(status));
                }
            }
            Input::Writable => {
                if self.calls.get(&key).is_some_and(|call| matches!(call.stage, Stage::Blocked(_))) {
                    let call = self.take(key);
                    self.enqueue(key, call);
                }
            }
            Input::RequestsEnded => {}
            Input::Cancelled => self.remove(key, cluster),
        }
    }

    fn accept(
        &mut self,
        now: Instant,
        key: CallKey,
        head: CallHead,
        handler: Handler,
        is_leaderless: bool,
    ) -> Result<(), Status> {
        let request_bytes = handler.request_bytes();
        if head.requires_leader && is_leaderless {
            return Err(Status::NO_LEADER);
        }
        if self.calls.len() >= MAX_CALLS || self.usage.request_bytes + request_bytes > MAX_REQUEST_BYTES {
            return Err(Status::TOO_MANY_REQUESTS);
        }
        let (deadline, is_stale) = (deadline(&head, now), is_leaderless && handler.is_serializable());
        let (stage, class) = (Stage::Queued, Class::of(&handler));
        self.put(key, Box::new(Call { head, handler, stage, class, deadline, is_stale, request_bytes }));
        Ok(())
    }

    /// Returns whether [`start_queued`](Self::start_queued) has anything to do.
    pub(super) fn can_start(&self, is_leaderless: bool) -> bool {
        self.next_to_start(is_leaderless).is_some()
    }

    fn next_to_start(&self, is_leaderless: bool) -> Option<(CallKey, Turn)> {
        self.lanes.iter().find_map(|lane| lane.next(is_leaderless))
    }

    /// Starts the requests of queued calls, as far as the limits allow.
    pub(super) fn start_queued(&mut self, now: Instant, cluster: &mut Cluster, out: &mut dyn Output) {
        while let Some((key, turn)) = self.next_to_start(cluster.is_leaderless(now)) {
            let mut call = self.take(key);
            self.lanes[call.class as usize].pass_turn(key, turn);
            if call.deadline <= now {
                out.finish(key, Err(call.handler.failure(timeout_status(cluster.is_leaderless(now)))));
                continue;
            }
            let needs_capacity = matches!(call.class, Class::LargeRead | Class::WriteWithPairs);
            if needs_capacity && !out.has_capacity(key) {
                self.block(now, key, call);
                continue;
            }
            let deadline = match call.may_fall_back() {
                true => call.deadline.min(now + SERIALIZABLE_ATTEMPT),
                false => call.deadline,
            };
            match cluster.start(
                now,
                deadline,
                call.head.identity.clone(),
                call.handler.request(call.is_stale),
            ) {
                Ok(started) => {
                    call.stage = Stage::Started(started);
                    self.put(key, call);
                }
                Err(error) => out.finish(key, Err(call.handler.failure(convert::status(&error)))),
            }
        }
    }

    /// Returns whether the request `id` belongs to a unary call.
    pub(super) fn has_started(&self, id: RequestId) -> bool {
        self.started.contains_key(&id)
    }

    /// Handles the result of the request `id`, for which [`has_started`](Self::has_started) must hold.
    pub(super) fn on_finished(
        &mut self,
        now: Instant,
        id: RequestId,
        result: Result<Completion, Error>,
        cluster: &mut Cluster,
        out: &mut dyn Output,
    ) {
        let key = self.started[&id];
        let mut call = self.take(key);
        let Stage::Started(started) = call.stage else { unreachable!("`started` lists only started calls") };
        if result.is_err() {
            self.abandon(id, key, &call);
        }
        match &result {
            Ok(reply) => {
                cluster.on_success(now, started, reply);
                let result_bytes = reply.value.payload_bytes();
                self.lanes[call.class as usize].on_result(key, result_bytes);
                if call.handler.assembled_bytes() + result_bytes > SMALL_RESULT_BYTES
                    && !call.handler.has_effect()
                {
                    call.class = Class::LargeRead;
                    if !out.has_capacity(key) {
                        return self.block(now, key, call);
                    }
                }
            }
            Err(error) if error.is_transient() && call.may_fall_back() && now < call.deadline => {
                call.is_stale = !call.is_stale;
                return self.enqueue(key, call);
            }
            Err(_) => {}
        }
        match call.handler.on_result(result, cluster, &self.advertise) {
            Ok(Some(response)) => respond(key, response, out),
            Ok(None) if self.usage.assembled_bytes + call.handler.assembled_bytes() > MAX_ASSEMBLED_BYTES => {
                out.finish(key, Err(call.handler.failure(Status::TOO_MANY_REQUESTS)));
            }
            Ok(None) => {
                call.deadline = deadline(&call.head, now);
                self.enqueue(key, call);
            }
            Err(status) => out.finish(key, Err(status)),
        }
    }

    /// Fails the calls whose deadline has passed, and those that require a leader if there is none.
    pub(super) fn expire(&mut self, now: Instant, cluster: &mut Cluster, out: &mut dyn Output) {
        for (key, _) in self.opened.extract_if(.., |_, (_, deadline)| *deadline <= now) {
            out.finish(key, Err(Status::TIMED_OUT));
        }
        let is_leaderless = cluster.is_leaderless(now);
        let failure = |call: &Call| match (call.stage, call.head.requires_leader && is_leaderless) {
            // A caller may take "no leader" to mean that its write was not applied.
            (Stage::Started(_), true) if call.handler.has_effect() => Some(Status::TIMED_OUT),
            (_, true) => Some(Status::NO_LEADER),
            // The driver ends a started request by its deadline, and knows what delayed it.
            (Stage::Started(_), false) => None,
            (Stage::Blocked(since), false) if since + BLOCKED_TIMEOUT <= now => Some(Status::TIMED_OUT),
            (_, false) => (call.deadline <= now).then(|| timeout_status(is_leaderless)),
        };
        let failed: Vec<_> = self
            .calls
            .iter()
            .filter_map(|(key, call)| Some((*key, call.handler.failure(failure(call)?))))
            .collect();
        for (key, status) in failed {
            self.remove(key, cluster);
            out.finish(key, Err(status));
        }
    }

    /// Ends every call with `status`.
    pub(super) fn end_all(&mut self, status: &Status, cluster: &mut Cluster, out: &mut dyn Output) {
        for key in self.opened.keys().chain(self.calls.keys()).copied().collect::<Vec<_>>() {
            self.remove(key, cluster);
            out.finish(key, Err(status.clone()));
        }
    }

    /// Forgets a call, and stops retrying its request.
    fn remove(&mut self, key: CallKey, cluster: &mut Cluster) {
        if self.opened.remove(&key).is_some() {
            return;
        }
        let call = self.take(key);
        if let Stage::Started(started) = call.stage {
            cluster.cancel(started.id);
            self.abandon(started.id, key, &call);
        }
    }

    /// Keeps the request `id` in its lane until [`release_abandoned`](Self::release_abandoned) finds it finished.
    fn abandon(&mut self, id: RequestId, key: CallKey, &Call { class, request_bytes, .. }: &Call) {
        self.lanes[class as usize].add_started(key, request_bytes);
        self.abandoned.push(Abandoned { id, key, class, request_bytes });
    }

    /// Frees the places of the ended calls that no node is working on any more.
    pub(super) fn release_abandoned(&mut self, cluster: &Cluster) {
        for call in self.abandoned.extract_if(.., |call| !cluster.is_abandoned(call.id)) {
            self.lanes[call.class as usize].remove_started(call.key, call.request_bytes);
        }
    }

    fn enqueue(&mut self, key: CallKey, mut call: Box<Call>) {
        call.stage = Stage::Queued;
        self.put(key, call);
    }

    fn block(&mut self, now: Instant, key: CallKey, mut call: Box<Call>) {
        call.stage = Stage::Blocked(now);
        self.put(key, call);
    }

    fn put(&mut self, key: CallKey, call: Box<Call>) {
        self.usage.request_bytes += call.request_bytes;
        self.usage.assembled_bytes += call.handler.assembled_bytes();
        let lane = &mut self.lanes[call.class as usize];
        match call.stage {
            Stage::Queued => lane.add_queued(key),
            Stage::Blocked(_) => {}
            Stage::Started(started) => {
                self.started.insert(started.id, key);
                lane.add_started(key, call.request_bytes);
            }
        }
        self.calls.insert(key, call);
    }

    fn take(&mut self, key: CallKey) -> Box<Call> {
        let call = self.calls.remove(&key).expect("the call is open and has its request");
        self.usage.request_bytes -= call.request_bytes;
        self.usage.assembled_bytes -= call.handler.assembled_bytes();
        let lane = &mut self.lanes[call.class as usize];
        match call.stage {
            Stage::Queued => lane.remove_queued(key),
            Stage::Blocked(_) => {}
            Stage::Started(started) => {
                self.started.remove(&started.id);
                lane.remove_started(key, call.request_bytes);
            }
        }
        call
    }
}

impl Call {
    /// Returns whether the call alternates between linearizable and stale requests until one succeeds. A stale
    /// request is not always better, because only the configured endpoints serve it.
    fn may_fall_back(&self) -> bool {
        self.handler.is_serializable() && !self.head.requires_leader
    }
}

fn deadline(head: &CallHead, now: Instant) -> Instant {
    head.deadline.unwrap_or(now + DEFAULT_TIMEOUT)
}

fn respond(key: CallKey, response: Response, out: &mut dyn Output) {
    out.send(key, response);
    out.finish(key, Ok(()));
}
