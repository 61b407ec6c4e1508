//! The client's state machine: request routing, retries and failover, without any I/O.
//!
//! A [`Session`] decides which node gets a request, which sequence number a write has, when to try another
//! node, and what to report in the end. It has no socket, thread or clock. Events and the time are passed in,
//! [`Action`]s are pulled out, and the same inputs always give the same outputs. The blocking
//! [`Client`](crate::client::Client) drives it over TCP, and the simulator drives it over a simulated
//! network.
//!
//! # Routing and retries
//!
//! A write goes to the leader, if a server hello or a `NotLeader` redirect has named one. Otherwise it goes
//! to any node, which holds it for up to 150 ms while waiting for a leader. A read goes to the first of the
//! caller's endpoints that responds. Every attempt of a write has the same client id and sequence number, so
//! the write is applied once however many attempts arrive.
//!
//! If a node does not respond within the *hedge delay*, the session also sends the request to all other nodes
//! ("fans out").
//!
//! | event | reaction |
//! |---|---|
//! | a redirect names a leader with a higher term | send to that leader immediately |
//! | a connection breaks, or the leader cannot be dialled | fan out, and report the leader as unresponsive |
//! | the leader does not respond within [`LEADER_HEDGE_DELAY`], or twice its recent latency | the same; a late response is still accepted |
//! | a follower does not respond within [`PARKED_HEDGE_DELAY`], or [`READ_HEDGE_DELAY`] for a read | fan out |
//! | a node reached through an alias names a leader that cannot be dialled | redial the alias, which may be a load balancer |
//! | the session has been in use for [`SPARE_PAUSE_MIN`] or longer | connect to the other nodes, one at a time |
//! | no node is usable, and a certificate was rejected | fail, because redialling would not help |
//! | no node is listening for a status request | the same |
//! | every node has been tried | pause for [`PAUSE_MIN`] to [`PAUSE_MAX`], then start a new round |
//! | a connection makes no progress for [`GIVE_UP`] after the hedge delay | close it and redial |
//!
//! The hedge delay for the leader is short because hedging is cheap: followers hold the attempt, and drop it
//! if the leader turns out to be healthy. It is longer for a follower, which may legitimately hold a request
//! for 150 ms. There is no exponential backoff: in a cluster of this size, retries do less harm than a client
//! that sleeps past the end of an election. Each node is tried once per round, or twice if its connection
//! broke, so a redirect loop costs only one round.
//!
//! # Endpoints of different clusters
//!
//! A node that restarts without its data may bootstrap a cluster that lists none of the other members. So
//! before the session sends anything to the first cluster that responds, it dials every endpoint that this
//! cluster does not list, and waits up to [`ENDPOINT_CHECK_TIMEOUT`] for them. If one names another cluster,
//! every request fails with [`Error::DifferentClusters`]. The same happens if the first responder leads alone
//! and an endpoint has another leader, in the same or a later term. Each endpoint is checked once in the life
//! of a session.
//!
//! # Results
//!
//! A request finishes with a result, a definite error, or [`Error::Unknown`]. The tables in
//! `src/client/core/attempts.rs` give the rules. Once an attempt of a write may be in a log, the rejection of
//! a later attempt generally cannot make the failure definite.

mod requests;
mod responses;

use std::collections::BTreeSet;

use rand::SeedableRng;
use rand::rngs::StdRng;

use super::attempts::{Attempts, NamedBy};
use super::ephemeral_session::EphemeralSession;
use super::error::{Error, WriteId};
use super::known_nodes::{KnownNode, KnownNodes, LinkState, NO_CLUSTER, Route};
use super::reply::Reply;
use crate::time::{Duration, Instant};
use crate::types::{ClusterTime, Revision};
use crate::wire::client::{Operation, Request, RequestBody, Response, ResponseBody, Write};
use crate::wire::hello::{MemberAddress, ServerHello};

pub use super::known_nodes::LinkId;
pub use super::last_error::LastError;

/// The minimum time to wait for the leader before also sending the request to other nodes.
///
/// The actual delay is twice the leader's recent write latency, if that is longer. The extra attempts are
/// cheap only if the leader is down. They would slow a busy leader further, which would cause even more extra
/// attempts.
pub const LEADER_HEDGE_DELAY: Duration = Duration::from_millis(100);
/// The maximum time to wait for the leader before also trying other nodes, however slow it has been recently.
pub const LEADER_HEDGE_DELAY_MAX: Duration = Duration::from_secs(1);
/// How long to wait for a follower that was sent a leader-only request before also trying other nodes. It
/// exceeds the 150 ms for which a follower may hold the request while it waits for a leader.
pub const PARKED_HEDGE_DELAY: Duration = Duration::from_millis(200);
/// How long to wait for a read before also trying other nodes. The node may have to wait for an election to
/// finish.
pub const READ_HEDGE_DELAY: Duration = Duration::from_millis(250);
/// How long to wait for a leadership transfer before also trying other nodes. The response comes only once
/// the new leader is elected.
pub const TRANSFER_HEDGE_DELAY: Duration = Duration::from_secs(2);
/// How long to wait for the next chunk of a backup before also trying other nodes. Other work on the node may
/// delay it.
pub const BACKUP_HEDGE_DELAY: Duration = Duration::from_secs(2);
/// How long a request waits for the check that endpoints missing from the member list are not in a different
/// cluster. The wait is also limited to a quarter of the request's timeout.
pub const ENDPOINT_CHECK_TIMEOUT: Duration = Duration::from_millis(250);
/// How long a connection with an overdue response may go without sending or receiving any bytes before the
/// session closes it.
pub const GIVE_UP: Duration = Duration::from_secs(1);
/// The minimum pause after every node has been tried without success, before the nodes are tried again.
pub const PAUSE_MIN: Duration = Duration::from_millis(2);
/// The maximum pause after every node has been tried without success, before the nodes are tried again.
pub const PAUSE_MAX: Duration = Duration::from_millis(20);
/// A write whose attempts were all rejected is not retried this close to its deadline. The response might
/// come too late, which would turn a definite failure into an unknown outcome.
const LAST_ATTEMPT_MARGIN: Duration = Duration::from_millis(100);
/// The initial delay before a session opens a spare (not yet needed) connection to one more node. Jitter
/// makes the delay up to twice as long. If the leader dies, that node can then be used without a dial and a
/// handshake.
pub const SPARE_PAUSE_MIN: Duration = Duration::from_millis(500);
/// The maximum delay between two dials that open a connection in advance of a failover. The delay doubles
/// after each dial, because a node may be down permanently.
pub const SPARE_PAUSE_MAX: Duration = Duration::from_secs(64);
/// A snapshot or backup request fails before its deadline if no node has been working on it for this long.
pub const TAKEN_WITHIN: Duration = Duration::from_secs(5);
/// The factor by which the pause before a retry is multiplied after a `Busy` error. The node's full queue
/// needs time to drain, not more requests.
pub const BUSY_FACTOR: u32 = 5;

/// The next thing that the code driving a [`Session`] must do.
#[derive(Debug)]
pub enum Action {
    /// Open a connection and send the client hello, then call [`Session::on_connected`] or
    /// [`Session::on_lost`].
    Dial {
        /// The id of the new connection in all later actions and events.
        link: LinkId,
        /// The `HOST:PORT` to dial.
        address: String,
    },
    /// Send a request over an established connection.
    Send {
        /// The connection to send on.
        link: LinkId,
        /// The request to encode and send.
        request: Request,
    },
    /// Close a connection, or cancel its dial. The session ignores any further events from it.
    Close {
        /// The connection to close.
        link: LinkId,
    },
    /// Wait for an event or until the given time, whichever comes first.
    Wait {
        /// The latest time at which to call [`Session::pull`] again.
        until: Instant,
    },
    /// The request has finished with this result. It is returned once, and then the next request may begin.
    Finished(Result<Completion, Error>),
}

/// A successful response from a node, with details of how it was served. The body is never an error.
pub type Completion = Reply<ResponseBody>;

/// The request that the caller made.
#[derive(Clone, Debug)]
enum Call {
    Write(Operation),
    Other(RequestBody),
}

impl Call {
    /// Returns which nodes can serve this request.
    fn route(&self) -> Route {
        match self {
            Call::Write(_)
            | Call::Other(
                RequestBody::Write(_)
                | RequestBody::Transfer { .. }
                | RequestBody::Members
                | RequestBody::ChangeMembers { .. },
            ) => Route::Leader,
            Call::Other(
                RequestBody::Get { stale: true, .. }
                | RequestBody::Scan { stale: true, .. }
                | RequestBody::Status
                | RequestBody::Snapshot,
            ) => Route::Given,
            Call::Other(
                RequestBody::Get { .. }
                | RequestBody::Scan { .. }
                | RequestBody::ListSessions
                | RequestBody::Backup { .. },
            ) => Route::Any,
        }
    }
}

/// The state of the request in progress.
#[derive(Debug)]
struct Pending {
    asked: Call,
    named_by: NamedBy,
    /// A write's client id and sequence number. If the caller gave none, they are assigned with the first
    /// attempt.
    identity: Option<WriteId>,
    began: Instant,
    deadline: Instant,
    /// For a snapshot or backup request: the time since which no node has been working on the request.
    untaken_since: Option<Instant>,
    attempts: Attempts,
    /// Whether to try all nodes in parallel, because one was unresponsive or disconnected.
    fan_out: bool,
    /// When the session tries the nodes again, or `None` if it is not pausing before a retry.
    pause_until: Option<Instant>,
    /// Whether this request has already replaced an expired session, which it may do only once.
    renewed: bool,
    /// The latest error that led to a retry. It is reported if the deadline passes.
    rejection: Option<Error>,
    /// A revision that the cluster had already reached before the first attempt was sent. A cached write
    /// result at or below this revision must come from an earlier call.
    revision_before: Revision,
}

/// The state machine of one client. See the [module documentation](self) for its retry rules.
///
/// Start a request with [`begin_write`](Self::begin_write) or [`begin`](Self::begin), and report events with
/// the `on_…` methods. After each of these calls, call [`pull`](Self::pull) until it returns
/// [`Action::Wait`]. Call [`close_request`](Self::close_request) before dropping the session.
///
/// Invariants:
///
/// - At most one request is in progress, and it finishes by its deadline.
/// - All attempts of a write have the same id, unless none can have been applied and the session is renewed.
/// - Once a server hello has named a cluster, only connections to nodes of that cluster are kept.
#[derive(Debug)]
pub struct Session {
    known: KnownNodes,
    ephemeral: EphemeralSession,
    pending: Option<Pending>,
    finished: Option<Result<Completion, Error>>,
    closing: Vec<LinkId>,
    /// The latest cluster time that a node reported, and the local time when it arrived.
    cluster_time: Option<(ClusterTime, Instant)>,
    /// The highest revision that any node has reported.
    revision: Revision,
    /// When to connect to one more node in advance of a failover, and the minimum delay before the connection
    /// after that.
    next_spare: (Instant, Duration),
    /// The leader's recent write latency: an exponential moving average that gives the newest sample a weight
    /// of 1/4.
    usual: Duration,
    next_request: u64,
    rng: StdRng,
}

impl Session {
    /// Creates a session for these `HOST:PORT` endpoints, in order of preference. `seed` determines the
    /// jitter and the random half of the client id, so every client of a cluster needs a different seed.
    #[must_use]
    pub fn new(endpoints: &[String], seed: u64) -> Self {
        Self {
            known: KnownNodes::new(endpoints),
            ephemeral: EphemeralSession::new(),
            pending: None,
            finished: None,
            closing: Vec::new(),
            cluster_time: None,
            revision: Revision(0),
            next_spare: (Instant::MAX, SPARE_PAUSE_MIN),
            usual: Duration::ZERO,
            next_request: 1,
            rng: StdRng::seed_from_u64(seed),
        }
    }

    /// Starts a write. It uses the caller's id if one is given, and otherwise the session's next sequence
    /// number.
    ///
    /// # Panics
    /// Panics if another request is in progress.
    pub fn begin_write(
        &mut self,
        now: Instant,
        deadline: Instant,
        operation: Operation,
        identity: Option<WriteId>,
    ) {
        self.begin_request(now, deadline, Call::Write(operation), identity);
    }

    /// Starts a request other than a write.
    ///
    /// # Panics
    /// Panics if another request is in progress, or if `body` is [`RequestBody::Write`].
    pub fn begin(&mut self, now: Instant, deadline: Instant, body: RequestBody) {
        assert!(
            !matches!(body, RequestBody::Write(_)),
            "writes must use begin_write, which assigns their id"
        );
        self.begin_request(now, deadline, Call::Other(body), None);
    }

    /// Returns a request that closes the ephemeral session, and the connection to send it on. The caller need
    /// not wait for the response. Returns `None` if no session is open, closing is not safe, or the leader is
    /// not connected.
    pub fn close_request(&mut self) -> Option<(LinkId, Request)> {
        let link = self.known.leader_link().filter(|_| self.pending.is_none())?;
        let WriteId { client, sequence } = self.ephemeral.take_to_close()?;
        let (id, time_left_ms) = (self.take_request_id(), 1_000);
        let operation = Operation::CloseSession { client: client.clone() };
        let body = RequestBody::Write(Write { client, sequence, acknowledged: sequence, operation });
        Some((link, Request { id, time_left_ms, unresponsive_leader: None, body }))
    }

    /// Reports that a dial succeeded and the node sent its server hello.
    pub fn on_connected(&mut self, now: Instant, link: LinkId, server_hello: &ServerHello) {
        let Some(index) = self.known.by_link(link) else { return };
        let Some(is_news) = self.known.on_connected(link, index, server_hello) else {
            return match server_hello.cluster {
                Some(_) => self.give_up(now, link, "belongs to another cluster"),
                None => self.on_empty_node(now, index),
            };
        };
        if server_hello.cluster.is_some() {
            for link in self.known.links_without_cluster().collect::<Vec<_>>() {
                self.give_up(now, link, NO_CLUSTER);
            }
        }
        self.cut_pause_if(is_news);
        if self.next_spare.0 == Instant::MAX {
            self.schedule_spare(now);
        }
        // Prefer the leader's cluster time, which is current. A follower knows only the time of the last
        // entry in its log.
        if server_hello.leader == Some(server_hello.node)
            || self.cluster_time_at(now) < Some(server_hello.cluster_time)
        {
            self.cluster_time = Some((server_hello.cluster_time, now));
        }
        self.on_revision(server_hello.revision);
    }

    /// Estimates the current cluster time, from which new client ids are created, as the last reported time
    /// plus the time elapsed since. The estimate is too high if the cluster's clock stood still. That costs
    /// only a retry: the cluster rejects an id that is too old or too new, and reports the correct time.
    fn cluster_time_at(&self, now: Instant) -> Option<ClusterTime> {
        self.cluster_time.map(|(time, heard)| time.plus(now.since(heard)))
    }

    /// Reports that a dial failed or a connection was lost.
    pub fn on_lost(&mut self, now: Instant, link: LinkId, why: impl Into<LastError>) {
        let Some(index) = self.known.by_link(link) else { return };
        if matches!(self.known.node(index).link, LinkState::Up { .. }) {
            self.next_spare.1 = SPARE_PAUSE_MIN;
            self.schedule_spare(now);
        }
        let had_attempt = self.drop_attempts_on(link);
        self.known.on_lost(index, now, why.into());
        if let Some(pending) = self.pending.as_mut().filter(|_| had_attempt) {
            pending.fan_out = true;
        }
    }

    /// Treats a connection as lost, and queues an [`Action::Close`] for it.
    fn give_up(&mut self, now: Instant, link: LinkId, why: &str) {
        self.on_lost(now, link, why);
        self.closing.push(link);
    }

    /// Reports that `request` could not be completely written. The caller must report the loss of the
    /// connection next. The node is not tried again before that.
    pub fn on_not_sent(&mut self, now: Instant, link: LinkId, request: u64) {
        self.ephemeral.on_not_sent(request, link);
        if let Some(pending) = &mut self.pending
            && pending.attempts.on_not_sent(request, link)
        {
            pending.fan_out = true;
            self.known.on_broken(link, now);
        }
    }

    /// Reports that bytes were sent or received on `link` without completing a response. This postpones the
    /// connection's timeout.
    pub fn on_progress(&mut self, now: Instant, link: LinkId) {
        let Some(pending) = &mut self.pending else { return };
        for attempt in pending.attempts.in_flight().iter_mut().filter(|attempt| attempt.link == link) {
            attempt.give_up_at = attempt.give_up_at.max(now + GIVE_UP);
        }
    }

    /// Reports a response that arrived on `link`.
    pub fn on_response(&mut self, now: Instant, link: LinkId, response: Response) {
        let Some(index) = self.known.by_link(link) else { return };
        self.known.on_heard(index);
        self.on_revision(response.revision);
        let request = response.id;
        let settles = match (&response.body, &self.pending) {
            (ResponseBody::Error(error), _) => error.is_definite(),
            (body, pending) => pending.as_ref().is_some_and(|pending| pending.asked.is_answered_by(body)),
        };
        let pending = self.pending.as_mut();
        match pending.and_then(|pending| pending.attempts.on_answered(request, link, settles)) {
            Some(attempt) => {
                self.known.on_answered(index);
                self.handle_response(now, index, &attempt, settles, response);
                // This node was in no cluster when it sent its server hello. Close the connection, because
                // only a new server hello can show which cluster the node joins.
                if self.known.links_without_cluster().any(|other| other == link) {
                    self.give_up(now, link, NO_CLUSTER);
                }
            }
            None => self.ephemeral.on_stray_response(request, link, &response.body),
        }
    }

    /// Returns the next action to perform. Call it repeatedly until it returns [`Action::Wait`].
    pub fn pull(&mut self, now: Instant) -> Action {
        self.note_unresponsive(now);
        if let Some(link) = self.closing.pop() {
            return Action::Close { link };
        }
        if let Some(result) = self.finished.take() {
            return Action::Finished(result);
        }
        let Some(pending) = &mut self.pending else { return Action::Wait { until: Instant::MAX } };
        if pending.ends_at(now) <= now {
            let error = self.error_at_deadline().expect("a request is in progress");
            self.finish(Err(error));
            return self.pull(now);
        }
        self.ask(now)
    }

    /// Returns the id and address of every node whose id is known.
    #[must_use]
    pub fn members(&self) -> Vec<MemberAddress> {
        let known = |node: &KnownNode| node.id.map(|id| MemberAddress { id, address: node.address.clone() });
        self.known.nodes().iter().filter_map(known).collect()
    }

    /// Returns the endpoints that the caller gave.
    pub(in crate::client) fn endpoints(&self) -> BTreeSet<String> {
        self.known.nodes().iter().filter(|node| node.given).map(|node| node.address.clone()).collect()
    }

    /// Returns the error from the last failed dial or request to the first endpoint.
    pub(in crate::client) fn first_error(&self) -> LastError {
        self.known.node(0).last_error.clone().unwrap_or_else(|| "no response".into())
    }

    fn begin_request(&mut self, now: Instant, deadline: Instant, asked: Call, identity: Option<WriteId>) {
        assert!(self.pending.is_none() && self.finished.is_none(), "another request is still in progress");
        self.known.begin_request();
        let named_by = match &asked {
            Call::Other(_) => NamedBy::Unnamed,
            Call::Write(_) if identity.is_some() => NamedBy::Caller,
            Call::Write(_) => NamedBy::Session,
        };
        self.pending = Some(Pending {
            asked,
            named_by,
            identity,
            began: now,
            deadline,
            untaken_since: None,
            attempts: Attempts::default(),
            fan_out: false,
            pause_until: None,
            renewed: false,
            rejection: None,
            revision_before: self.revision,
        });
    }
}

#[cfg(test)]
mod random_tests;
#[cfg(test)]
mod tests;
