//! The interface between a connection and its protocol. A protocol does no I/O and reads no clock,
//! so tests and the fuzzer can run it on plain bytes.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::task::Waker;

use bytes::BytesMut;
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::account::{Account, Caller};
use kvstore_http::Head;
use kvstore_tls::Credential;

use super::json_slots::JsonSlot;
pub use super::json_slots::JsonSlots;
use super::limits::RequestLimit;
use super::metrics::CallMetrics;
use super::node_connections::NodeConnections;
use super::pages::Page;
use crate::api::{Method, Status};
use crate::call::{Input, Payload};
use crate::shares::{Limit, Limits};

/// The bytes with which every HTTP/2 connection begins.
pub const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The state that the connections of one loop share. Each loop has its own clone. The clones share
/// `json_slots`, `node_connections`, `metrics`, `limits` and `surveys`.
#[derive(Clone, Debug, Default)]
pub struct Shared {
    /// The listener's certificate, or `None` if it serves plain text.
    pub tls: Option<Credential>,
    /// Whether every caller is served only while authentication is on.
    pub trusts_no_caller: bool,
    /// The credential for the nodes, whose expiry is a metric.
    pub client_tls: Option<Credential>,
    /// The names that the `Host` header may hold besides loopback names, or `None` to accept any
    /// name.
    pub hosts: Option<Vec<String>>,
    /// See [`Config::metrics_hosts`](super::Config::metrics_hosts).
    pub metrics_hosts: Option<Vec<String>>,
    /// See [`Config::max_streams`](super::Config::max_streams).
    pub max_streams: Option<u32>,
    /// The limit on the request of a unary call.
    pub request_limit: RequestLimit,
    /// See [`Tuning::ping_interval`](crate::service::Tuning::ping_interval).
    pub ping_interval: Duration,
    /// See [`Tuning::ping_timeout`](crate::service::Tuning::ping_timeout).
    pub ping_timeout: Duration,
    /// The JSON calls that count against `max_streams`, and those that wait.
    pub json_slots: JsonSlots,
    /// Whether the node in this process cannot serve yet. HTTP/2 connections then get no `SETTINGS`
    /// frame, without which a gRPC client keeps using its other endpoints, or waits. Closing them
    /// would make it back off for a second.
    pub is_starting: Cell<bool>,
    /// Whether the gateway is shutting down, and so rejects new streaming calls.
    pub is_stopping: Cell<bool>,
    /// The connections that have gone to the node in this process, or `None` if there is no such
    /// node.
    pub node_connections: Option<NodeConnections>,
    /// The numbers and durations of calls.
    pub metrics: CallMetrics,
    /// The limits that all callers share.
    pub limits: Limits,
    /// The number of calls that were reset to free the memory that they held.
    pub evicted_calls: Cell<usize>,
    /// For each loop that is above its memory budget, by its index: which clients hold its memory.
    pub surveys: Arc<Mutex<BTreeMap<usize, Survey>>>,
}

/// The memory that the connections of one or more loops hold, in bytes.
#[derive(Debug, Default)]
pub struct Survey {
    /// The total of the connections whose callers are reading their responses.
    pub(super) reading: usize,
    /// The total of the remaining connections, for each client.
    pub(super) stalled: BTreeMap<Account, usize>,
}

impl Shared {
    /// Returns the memory budget.
    pub(super) fn budget_bytes(&self) -> usize {
        self.limits.get(Limit::BufferBytes)
    }

    /// Returns the most connections that all loops may have now.
    pub(super) fn max_connections(&self) -> usize {
        let at_node = self.node_connections.as_ref().map_or(0, NodeConnections::open);
        self.limits.get(Limit::Connections).saturating_sub(at_node)
    }

    /// Returns whether a request is for the page or the event stream of the live view, which only a
    /// node in this process has.
    pub(super) fn is_for_view(&self, head: &Head) -> bool {
        self.node_connections.is_some()
            && head.method == "GET"
            && ["/", "/events"].contains(&head.path.as_str())
    }

    /// Returns the slot that a JSON call of `method` must hold until it ends, which limits the
    /// number of concurrent JSON calls. The other arguments are those of [`JsonSlots::take`].
    pub(super) fn take_json_slot(&self, method: Method, connection: u64, call: &Waker) -> JsonSlot {
        // Public methods are exempt, so that a caller without credentials cannot occupy the slots.
        let max = self.max_streams.filter(|_| !method.is_public());
        max.map_or_default(|max| self.json_slots.take(max, connection, call))
    }
}

/// What a connection has shown about the caller of all its calls.
pub(super) struct CallSource {
    /// The id of the connection.
    pub(super) connection: u64,
    pub(super) caller: Caller,
    /// See [`CallHead::common_name`](crate::call::CallHead::common_name).
    pub(super) common_name: Option<Arc<str>>,
    /// Whether the connection is in plain text, and to a TCP port on loopback.
    pub(super) is_plain_loopback: bool,
}

/// The state of an open call that is the same in both protocols.
#[derive(Default)]
pub(super) struct CallState {
    /// The [slot](Shared::take_json_slot) of a JSON call, once it has asked for one or is exempt.
    pub(super) slot: Option<JsonSlot>,
    /// Whether the service has been given everything that the caller will send.
    pub(super) is_delivered: bool,
    /// The size of a unary call's request in bytes, once the service works on it.
    pub(super) in_flight_bytes: usize,
    pub(super) is_paused: bool,
    /// Whether the service waits for [`Input::Writable`].
    pub(super) awaits_capacity: bool,
}

/// The calls that [`Protocol::end_calls`] may end.
#[derive(Clone, Copy, Debug)]
pub enum Victims {
    /// The calls whose own caller has stopped reading a response or sending a request.
    Stalled,
    /// The calls that hold at least half as much memory as the connection's average call.
    Large,
}

/// Something that a protocol has received.
#[derive(Debug)]
pub enum Event {
    /// An input for the service, for the call with this number.
    Call(u64, Input),
    /// A request for a page, which must be answered with [`Protocol::send_page`].
    Page(Page),
}

/// The server side of gRPC or JSON on one connection.
///
/// Calls are identified by their number on the connection. Methods ignore a call that has ended.
/// After any call that takes `&mut self`, the owner must call [`take_output`](Self::take_output).
pub trait Protocol {
    /// Returns whether the protocol can take more bytes.
    fn wants_input(&self) -> bool;

    /// Takes bytes from the caller.
    fn receive(&mut self, now: Instant, bytes: BytesMut);

    /// Returns the next event. Each is decoded only now, so a pause applies to the very next
    /// request.
    fn next_event(&mut self, now: Instant) -> Option<Event>;

    /// Returns whether [`next_event`](Self::next_event) has work that needs no further input.
    fn has_work(&self) -> bool;

    /// Returns the next bytes to send to the caller, which may be empty. The owner applies
    /// back-pressure by not calling this.
    fn take_output(&mut self, now: Instant) -> Vec<u8>;

    /// Returns the method of an open call.
    fn method(&self, call: u64) -> Option<Method>;

    /// Queues one or more responses.
    fn send(&mut self, call: u64, payload: Payload);

    /// Ends a call after its queued responses.
    fn finish(&mut self, call: u64, result: Result<(), Status>);

    /// Returns whether a call may send more. If not, [`Input::Writable`] follows once it may.
    fn has_capacity(&mut self, call: u64) -> bool;

    /// Stops or resumes the delivery of a call's requests.
    fn pause_requests(&mut self, call: u64, is_paused: bool);

    /// Exempts a call from any limit that it shares with other connections, because its caller has
    /// no credentials.
    fn exempt(&mut self, call: u64);

    /// Returns the unprocessed input if it begins with a request that the node must serve. The
    /// protocol has then ended.
    fn take_input_for_node(&mut self) -> Option<BytesMut> {
        None
    }

    /// Responds to the last [`Event::Page`].
    fn send_page(&mut self, reply: kvstore_http::Response);

    /// Returns the time at which [`on_deadline`](Self::on_deadline) is due, or [`Instant::MAX`].
    fn deadline(&self) -> Instant;

    /// Ends whatever has timed out. Does nothing before the deadline.
    fn on_deadline(&mut self, now: Instant);

    /// Queues a ping, unless the caller has not acknowledged the last one. Returns `false` if the
    /// protocol has no pings.
    fn ping(&mut self) -> bool {
        false
    }

    /// Tells the caller to go elsewhere, and closes once the open calls have ended.
    fn shut_down(&mut self, now: Instant);

    /// Returns, for the log, why a request or the whole connection was rejected since the last
    /// call. If there were several reasons, returns one of them.
    fn take_rejection(&mut self) -> Option<String>;

    /// Returns whether the connection must be closed once the remaining output has been sent.
    fn is_closed(&self) -> bool;

    /// Returns whether no call is open.
    fn is_idle(&self) -> bool;

    /// Returns the bytes of memory that the caller's requests and responses hold.
    fn held_bytes(&self) -> usize;

    /// Returns whether the call's own unsent responses have reached its limit. See
    /// [`Output::is_full`](crate::call::Output::is_full).
    fn is_full(&self, call: u64) -> bool;

    /// Ends calls among `victims` until `bytes` of memory are free, starting with the one that has
    /// made no progress for longest. Returns their number. HTTP/1.1 ends none, because only closing
    /// the connection can interrupt its response.
    fn end_calls(&mut self, _now: Instant, _bytes: usize, _victims: Victims) -> usize {
        0
    }

    /// Returns a running count of the output bytes that have been taken, from which the owner can
    /// tell whether the caller makes progress. Returns `None` unless a large response waits for the
    /// connection itself. A response is large if it is encoded as its caller reads.
    fn large_progress(&self) -> Option<usize>;

    /// Ends the protocol, and returns the calls that the service still regards as open.
    fn abort(self: Box<Self>) -> Vec<u64>;
}
