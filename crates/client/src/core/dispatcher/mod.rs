//! The client's state machine: request routing, retries and failover, without any I/O.
//!
//! A [`Dispatcher`] decides which node gets a request, which sequence number a write has, when to
//! try another node, and what to report in the end. It has no socket, thread or clock. Events and
//! the time are passed in, [`Action`]s are pulled out, and the same inputs always give the same
//! outputs. The blocking [`Client`](crate::Client) and `kv_client bench` drive it over TCP, and the
//! simulator drives it over a simulated network.
//!
//! # Many calls in flight
//!
//! Any number of calls may be in progress, and they may take effect in any order. They share the
//! connections and one view of the cluster, but each has its own attempts, timers and outcome.
//! Writes take their sequence numbers from as many ephemeral sessions as they need. A response or a
//! timer wakes only the call that it belongs to. A dial or a lost connection wakes only the calls
//! that depend on it. Only a new leader wakes all calls.
//!
//! # Routing and retries
//!
//! A write goes to the leader, if a server hello or a `NotLeader` redirect has named one. Otherwise
//! it goes to any node, which holds it for up to 150 ms while waiting for a leader. A read goes to
//! the first of the caller's endpoints that responds. Every attempt of a write has the same client
//! id and sequence number, so the write is applied once however many attempts arrive. A write gets
//! a new id only if no attempt under the old one took effect or ever will.
//!
//! If a node does not respond within the *hedge delay*, the dispatcher also sends the request to
//! all other nodes ("fans out"). `crates/client/src/core/known_nodes/hedge_delay.rs` derives that
//! delay from the recent latencies.
//!
//! | event | reaction |
//! |---|---|
//! | a redirect names a leader with a higher term | send to that leader immediately |
//! | a connection breaks, or the leader cannot be dialled | fan out, and report the leader as unresponsive |
//! | the leader is slower than it has been recently | send it a request without payload (a probe), which is hedged within milliseconds |
//! | the leader does not respond within the hedge delay | the same; a late response is still accepted |
//! | a follower redirects to the leader that was reported as unresponsive | unless the leader responds to a status request, ask one follower to relay, and redial the leader every second |
//! | a read has no response within the hedge delay, or a follower holds a write for [`PARKED_HEDGE_DELAY`] | fan out |
//! | a node knows no leader, lets a read become overdue, or has failed | send reads elsewhere, and check every 5 s whether it can serve them again |
//! | a node reached through an alias names a leader that cannot be dialled | redial the alias, which may be a load balancer |
//! | the dispatcher has been in use for [`SPARE_PAUSE_MIN`] or longer | connect to the other nodes, one at a time |
//! | a watch has lasted until its first progress notice | ask a second node to announce new leaders |
//! | no node is usable, and a certificate was rejected | fail, because redialling would not help |
//! | no node is listening for a status request | the same |
//! | every node has been tried | pause for [`PAUSE_MIN`] to [`PAUSE_MAX`], then start a new round |
//! | a request for the leader is overdue by half of [`GIVE_UP`] | ask for the node's status, whose response is progress |
//! | a dial makes no progress for [`GIVE_UP`] | dial again, but keep the oldest dial open, and use the first that succeeds |
//! | a connection makes no progress for [`GIVE_UP`] after the hedge delay, or longer if its round trip needs that | close it and redial; [`Dispatcher::use_local_node`] waits longer |
//!
//! The hedge delay for the leader is short because hedging is cheap: followers hold the attempt,
//! and drop it if the leader turns out to be healthy. It is longer for a follower, which may
//! legitimately hold a request for 150 ms. There is no exponential backoff: in a cluster of this
//! size, retries do less harm than a client that sleeps past the end of an election. Each node is
//! tried once per round, or twice if its connection broke, so a redirect loop costs only one round.
//!
//! During an outage, thousands of watches that each retried every few milliseconds would keep a
//! core busy. So while more than [`PROBING_CALLS`] calls are pausing, their pauses grow with their
//! number. The total rate of retries then stays at about twice that of `PROBING_CALLS` calls with
//! usual pauses. The first success cuts every pause back to its usual length.
//!
//! # Slow connections
//!
//! Only about 100 ms' worth of requests, and at most 4 MiB per size class, is written to a
//! connection ahead of the node's responses. Further attempts wait in the dispatcher, where small
//! ones overtake large ones, and are discarded if their call ends. The hedge delay and [`GIVE_UP`]
//! are extended by the time that the connection needs to deliver the earlier requests. A request of
//! more than 32 KiB never fans out: it goes to one more node each time that an attempt is overdue.
//! If commits are slow, the dispatcher sends status requests to find out how much the leader has
//! received, so that slow disks do not limit the number of writes in flight.
//!
//! A frozen node looks like a slow connection, so the extension of the hedge delay is limited: to
//! half of the call's remaining time, or [`GIVE_UP`] if that is longer. A small read gets no
//! extension. While a write waits out its extension, the dispatcher hedges a request without
//! payload instead, which discovers a new leader if there is one.
//!
//! # Endpoints of different clusters
//!
//! A node that restarts without its data may bootstrap a cluster that lists none of the other
//! members. So before the dispatcher sends anything to the first cluster that responds, it dials
//! every endpoint that this cluster does not list, and waits up to [`ENDPOINT_CHECK_TIMEOUT`] for
//! them. If one names another cluster, every request fails with [`Error::DifferentClusters`]. The
//! same happens if the first responder leads alone and an endpoint has another leader, in the same
//! or a later term. Each endpoint is checked once in the life of a dispatcher.
//!
//! # A replaced cluster
//!
//! A dispatcher stays with the first cluster that it reached, and `kvstore restore` creates a new
//! one. Every watch and call fails with [`Error::ClusterReplaced`], permanently, once both of these
//! have held for [`REPLACEMENT_DELAY`]:
//!
//! - No node of the dispatcher's cluster responds at any known address.
//! - Another cluster responds at all of the caller's endpoints, or at the addresses of a majority
//!   of the members.
//!
//! Anything less counts as an outage, because an unrelated node may be using the address of a
//! member that is down. A [proxy](Dispatcher::become_proxy) applies its own rule instead.
//!
//! # Results
//!
//! A request finishes with a result, a definite error, or [`Error::Unknown`]. The tables in
//! `crates/client/src/core/attempts.rs` give the rules. Once an attempt of a write may be in a log,
//! the rejection of a later attempt generally cannot make the failure definite.

mod background;
mod call;
mod calls;
mod flow;
mod locks;
mod login;
mod lookout;
mod proxy;
mod requests;
mod responses;
mod watching;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::{ClusterId, LogIndex, NodeId, Revision};
use kvstore_protocol::client::load::GatewayMessage;
use kvstore_protocol::client::users::Requester;
use kvstore_protocol::client::{
    LocalLogin, Operation, Request, RequestBody, RequestError, Response, ResponseBody, Write,
};
use kvstore_protocol::hello::{MemberAddress, ServerHello};
use litemap::LiteMap;
use rand::SeedableRng;
use rand::rngs::StdRng;

use self::background::MemberRefresh;
pub use self::call::CallId;
use self::call::{Call, Pending};
use self::calls::Calls;
pub use self::locks::{Contender, LockLoss, LockMode, LockRequest, Standing, lock_name};
pub(crate) use self::locks::{has_custom_key, is_contender};
use self::login::Login;
pub use super::absence::Absence;
use super::cluster_clock::ClusterClock;
use super::ephemeral_sessions::{EphemeralSessions, SessionKey};
use super::error::{Error, WriteId};
pub use super::known_nodes::{
    CALM_HEDGE_DELAY, GIVE_UP, LinkId, MAX_HEDGE_DELAY, REPLACEMENT_DELAY,
};
use super::known_nodes::{KnownNode, KnownNodes, Latency, LinkState};
pub use super::last_error::LastError;
use super::last_error::NO_CLUSTER;
pub use super::leases::{LeaseStatus, Leases, MAX_RENEWAL_REQUESTS, renewal_results};
pub use super::registrant::{Claim, Registrant};
use super::reply::Reply;
use super::send_queue::SendQueue;
use super::watches::WatchOptions;
pub use super::watches::{WatchId, WatchStatus, Watches};

/// How long to wait for a follower that was sent a leader-only request before also trying other
/// nodes. It exceeds the 150 ms for which a follower may hold the request while it waits for a
/// leader.
pub const PARKED_HEDGE_DELAY: Duration = Duration::from_millis(200);
/// How long to wait for a leadership transfer before also trying other nodes. The response comes
/// only once the new leader is elected.
pub const TRANSFER_HEDGE_DELAY: Duration = Duration::from_secs(2);
/// How long to wait for the first chunk of an export before also trying other nodes. It is long
/// because hedging is expensive: each node that is asked reads all pairs, and keeps the unused
/// export for 30 seconds.
pub const EXPORT_HEDGE_DELAY: Duration = Duration::from_secs(10);
/// How long a request waits for the check that endpoints missing from the member list are not in a
/// different cluster. The wait is also limited to a quarter of the request's timeout.
pub const ENDPOINT_CHECK_TIMEOUT: Duration = Duration::from_millis(250);
/// The minimum pause after every node has been tried without success, before the nodes are tried
/// again.
pub const PAUSE_MIN: Duration = Duration::from_millis(2);
/// The maximum pause after every node has been tried without success, before the nodes are tried
/// again.
pub const PAUSE_MAX: Duration = Duration::from_millis(20);
/// For every this many calls that are already pausing, a new pause may be up to [`PAUSE_MAX`]
/// longer.
pub const PROBING_CALLS: usize = 64;
/// The initial delay before a dispatcher opens a spare (not yet needed) connection to one more
/// node. Jitter makes the delay up to twice as long. If the leader dies, that node can then be used
/// without a dial and a handshake.
pub const SPARE_PAUSE_MIN: Duration = Duration::from_millis(500);
/// The maximum delay between two dials that open a connection in advance of a failover. The delay
/// doubles after each dial, because a node may be down permanently.
pub const SPARE_PAUSE_MAX: Duration = Duration::from_secs(64);
/// The time limit of a call whose caller has chosen none. A cluster keeps working with disk syncs
/// that take up to 5 seconds, and one write may have to wait for three syncs.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(20);
/// A snapshot or backup request fails before its deadline if no node has been working on it for
/// this long.
pub const TAKEN_WITHIN: Duration = Duration::from_secs(5);
/// The factor by which the pause before a retry is multiplied after a `Busy` error. The node's full
/// queue needs time to drain, not more requests.
pub const BUSY_FACTOR: u32 = 5;

/// The next thing that the code driving a [`Dispatcher`] must do.
#[derive(Debug)]
pub enum Action {
    /// Open a connection and send the client hello, then call [`Dispatcher::on_connected`] or
    /// [`Dispatcher::on_lost`].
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
    /// Close a connection, or cancel its dial. The dispatcher ignores any further events from it.
    Close {
        /// The connection to close.
        link: LinkId,
    },
    /// Wait for an event or until the given time, whichever comes first.
    Wait {
        /// The latest time at which to call [`Dispatcher::pull`] again.
        until: Instant,
    },
    /// A call has finished. This is returned once per call.
    Finished {
        /// The id that was returned when the call began.
        call: CallId,
        /// The call's response or error.
        result: CallResult,
    },
}

/// A successful response from a node, with details of how it was served. The body is never an
/// error.
pub type Completion = Reply<ResponseBody>;

/// The result with which a call ends.
pub type CallResult = Result<Completion, Error>;

/// An attempt that has no response yet. Its call may already have finished.
#[derive(Debug)]
struct InFlight {
    call: CallId,
    /// The ephemeral session of a write, which must not be closed while the attempt may still
    /// arrive.
    session: Option<SessionKey>,
}

/// The state machine of one client. See the [module documentation](self) for its retry rules.
///
/// Start calls with [`begin_write`](Self::begin_write) or [`begin`](Self::begin), and report events
/// with the `on_…` methods. After one or more of these, call [`pull`](Self::pull) until it returns
/// [`Action::Wait`]. Send every [`close_request`](Self::close_request) before dropping the
/// dispatcher.
///
/// Invariants:
///
/// - Every call finishes by its deadline.
/// - All attempts of a write have the same id, unless none can have been applied.
/// - Every attempt that a call awaits is in `in_flight`, and its connection is open.
/// - `queues` has an entry for exactly the open connections. Every attempt in a queue belongs to a
///   call that still awaits it.
/// - Once a server hello has named a cluster, only connections to nodes of that cluster are kept.
#[derive(Debug)]
pub struct Dispatcher {
    known: KnownNodes,
    ephemeral: EphemeralSessions,
    calls: Calls,
    /// The calls that are pausing before a retry. Each has the time at which its pause would end
    /// without the extension for many pausing calls, which is dropped once any call succeeds.
    pausing: BTreeMap<CallId, Instant>,
    /// The open watches, from which the dispatcher's owner takes the changes.
    pub watches: Watches,
    /// The leases that the dispatcher renews.
    pub leases: Leases,
    login: Login,
    member_refresh: MemberRefresh,
    /// The call that looks for a new leader while it is too early to hedge the other calls.
    leader_probe: Option<CallId>,
    /// The attempts without a response, by connection and request id.
    in_flight: BTreeMap<(LinkId, u64), InFlight>,
    queues: LiteMap<LinkId, SendQueue>,
    /// Whether attempts are written immediately, instead of being queued to fit the estimated
    /// bandwidth. Set it only while the connection stays within this process. The owner must then
    /// limit the bytes of its calls itself.
    pub skips_windows: bool,
    /// Whether the caller may retry a write with an unknown outcome, so that the cluster must keep
    /// its result.
    keeps_unknown_writes: bool,
    /// The first request on each connection, if the owner is a gateway.
    gateway_hello: Option<GatewayMessage>,
    /// The connection of a node that has asked this gateway for a load report.
    report_request: Option<LinkId>,
    /// The results that `pull` has not returned yet.
    finished: VecDeque<Action>,
    /// The dials, sends and closes that `pull` has not returned yet.
    link_actions: VecDeque<Action>,
    cluster_clock: ClusterClock,
    /// The highest cluster version that any node has reported.
    cluster_version: u32,
    /// The highest revision that any node has reported.
    revision: Revision,
    /// The index that stale reads and new watches must reflect, if nodes may serve them locally.
    local_after: Option<LogIndex>,
    /// The highest index that a node had applied when it sent events or progress to a watch.
    watched_index: LogIndex,
    /// When to connect to one more node in advance of a failover.
    next_spare_at: Instant,
    /// The minimum delay between the spare connection at `next_spare_at` and the one after it.
    spare_pause: Duration,
    /// The latencies of the writes that the leader has served.
    writes: Latency,
    /// The latencies of the linearizable reads.
    reads: Latency,
    next_request: u64,
    rng: StdRng,
}

impl Dispatcher {
    /// Creates a dispatcher for these `HOST:PORT` endpoints, in order of preference. `seed`
    /// determines the jitter and the random half of the client id, so every client of a cluster
    /// needs a different seed.
    #[must_use]
    pub fn new(endpoints: &[String], seed: u64) -> Self {
        Self {
            known: KnownNodes::new(endpoints),
            ephemeral: EphemeralSessions::default(),
            calls: Calls::default(),
            pausing: BTreeMap::new(),
            watches: Watches::default(),
            leases: Leases::default(),
            login: Login::default(),
            member_refresh: MemberRefresh::NEVER,
            leader_probe: None,
            in_flight: BTreeMap::new(),
            queues: LiteMap::new(),
            skips_windows: false,
            keeps_unknown_writes: true,
            gateway_hello: None,
            report_request: None,
            finished: VecDeque::new(),
            link_actions: VecDeque::new(),
            cluster_clock: ClusterClock::default(),
            cluster_version: 0,
            revision: Revision(0),
            local_after: None,
            watched_index: LogIndex(0),
            next_spare_at: Instant::MAX,
            spare_pause: SPARE_PAUSE_MIN,
            writes: Latency::default(),
            reads: Latency::default(),
            next_request: 1,
            rng: StdRng::seed_from_u64(seed),
        }
    }

    /// Starts a write. It uses the caller's id if one is given, and otherwise the next sequence
    /// number of an ephemeral session.
    pub fn begin_write(
        &mut self,
        now: Instant,
        deadline: Instant,
        operation: Operation,
        identity: Option<WriteId>,
    ) -> CallId {
        let id = self.calls.take_id();
        let write = Call::Write(operation);
        self.calls.begin(Pending::new(id, write, identity, now, deadline, &self.known));
        id
    }

    /// Starts a request other than a write.
    ///
    /// # Panics
    /// Panics if `body` is [`RequestBody::Write`].
    pub fn begin(&mut self, now: Instant, deadline: Instant, body: RequestBody) -> CallId {
        assert!(
            !matches!(body, RequestBody::Write(_)),
            "writes must use begin_write, which assigns their id"
        );
        let id = self.calls.take_id();
        self.begin_as(id, now, deadline, body);
        id
    }

    /// Makes every attempt of `call` act on behalf of the user `caller`. The call must have just
    /// begun.
    ///
    /// The nodes check that user's roles for every retry. They accept the name in a caller's
    /// certificate only from a client whose own certificate is for the user `root`.
    ///
    /// # Panics
    /// Panics if an attempt has already been sent.
    pub fn forward(&mut self, call: CallId, caller: Requester) {
        if let Some(pending) = self.calls.get_mut(call) {
            assert!(pending.attempts.sent == 0, "an attempt was sent without its caller");
            pending.requester = caller;
        }
    }

    /// Adds the `address` of the proxy's caller to the requests of `call`, so that `kv_client top`
    /// can show it.
    pub fn set_caller_address(&mut self, call: CallId, address: [u8; 16]) {
        if let Some(pending) = self.calls.get_mut(call) {
            assert!(pending.attempts.sent == 0, "an attempt was sent without its caller");
            pending.caller_address = Some(address);
        }
    }

    /// Makes `call` fail with [`ResultTooLarge`](crate::StoreError::ResultTooLarge) if its result
    /// exceeds `max_bytes`. The call must have just begun. Only reads of keys or leases are
    /// affected.
    pub fn limit_result(&mut self, call: CallId, max_bytes: u32) {
        if let Some(pending) = self.calls.get_mut(call) {
            pending.max_result_bytes = Some(max_bytes);
        }
    }

    /// Starts a request other than a write, under an id that no call in progress has.
    fn begin_as(&mut self, id: CallId, now: Instant, deadline: Instant, body: RequestBody) {
        self.calls.begin(Pending::new(id, Call::Other(body), None, now, deadline, &self.known));
    }

    /// Records a dial of node `index`, and queues the action that performs it.
    fn dial(&mut self, index: usize, now: Instant) {
        let link = self.known.dial(index, now);
        let address = self.known.nodes[index].address.clone();
        self.link_actions.push_back(Action::Dial { link, address });
    }

    /// Returns an id that no call, watch or lease has, under which a future can wait.
    pub(crate) fn take_id(&mut self) -> CallId {
        self.calls.take_id()
    }

    /// Returns whether any call is in progress.
    pub(crate) fn has_calls(&self) -> bool {
        !self.calls.is_empty()
    }

    /// Dials the first endpoint once, without waiting for a call that needs it.
    pub fn connect(&mut self, now: Instant) {
        if self.known.nodes[0].link == LinkState::Down {
            self.dial(0, now);
        }
    }

    /// Abandons a call, so that it is not retried and reports no result. Attempts that have not
    /// been sent are discarded, but a write may still be applied. A call that has already finished
    /// still reports its result.
    pub fn cancel(&mut self, call: CallId) {
        if let Some(pending) = self.calls.take(call) {
            self.release(&pending, true);
            // The caller never learns the write's id, so it cannot ask for the result.
            if let Some(slot) = pending.slot {
                self.ephemeral.release(slot);
            }
        }
    }

    /// Lets the cluster discard the results of writes that fail with [`Error::Unknown`]. Call this
    /// if such writes are never retried under their ids. By default, the session of such a write
    /// stays in the cluster for ten minutes to keep the result, and later writes open a new
    /// session.
    pub fn discard_unknown_writes(&mut self) {
        self.keeps_unknown_writes = false;
    }

    /// Returns a request that closes one ephemeral session, and the connection to send it on. The
    /// caller need not wait for the response. Returns `None` if no session is left that is safe to
    /// close, or if no open connection leads to the leader.
    pub fn close_request(&mut self) -> Option<(LinkId, Request)> {
        let (link, unresponsive_leader) = self.known.path_to_leader()?;
        let WriteId { client, sequence } = self.ephemeral.take_to_close()?;
        let operation = Operation::CloseSession { client: client.clone() };
        let body =
            RequestBody::Write(Write { client, sequence, acknowledged: sequence, operation });
        let mut request = self.tracked_request(link, body);
        request.options.unresponsive_leader = unresponsive_leader;
        Some((link, request))
    }

    /// Builds a request that is never retried, but whose response on `link` counts as a sign of
    /// life.
    fn tracked_request(&mut self, link: LinkId, body: RequestBody) -> Request {
        let request = self.untracked_request(body);
        self.in_flight
            .insert((link, request.id), InFlight { call: self.calls.take_id(), session: None });
        request
    }

    /// Builds a request that belongs to no call, and is therefore never retried.
    fn untracked_request(&mut self, body: RequestBody) -> Request {
        Request {
            id: self.take_request_id(),
            time_left_ms: 1_000,
            options: Default::default(),
            body,
        }
    }

    /// Reports that a dial succeeded and the node sent its server hello.
    pub fn on_connected(&mut self, now: Instant, link: LinkId, server_hello: &ServerHello) {
        self.link_actions.extend(self.known.choose_dial(link).map(|link| Action::Close { link }));
        let Some(index) = self.known.by_link(link) else { return };
        let Some(is_news) = self.known.on_connected(index, server_hello, now) else {
            let Some(cluster) = server_hello.cluster else { return self.on_empty_node(now, index) };
            let why = LastError::in_other_cluster(cluster, server_hello.revision);
            return self.give_up(now, link, why);
        };
        self.queues.entry(link).or_default();
        if let Some(hello) = self.gateway_hello.clone() {
            self.send_untracked(link, RequestBody::Gateway(hello));
        }
        if server_hello.cluster.is_some() {
            for link in self.known.links_without_cluster().collect::<Vec<_>>() {
                self.give_up(now, link, NO_CLUSTER);
            }
        }
        self.calls.wake_link_waiters();
        self.member_refresh.on_connected(now);
        if is_news {
            self.on_new_leader();
        }
        if self.next_spare_at == Instant::MAX {
            self.schedule_spare(now);
        }
        self.cluster_version = self.cluster_version.max(server_hello.cluster_version);
        self.login.may_be_local = self.cluster_version >= LocalLogin::VERSION;
        self.keep_lookout(now);
        self.cluster_clock.on_hello(now, server_hello);
        self.revision = self.revision.max(server_hello.revision);
    }

    /// Reports that a dial failed or a connection was lost.
    pub fn on_lost(&mut self, now: Instant, link: LinkId, why: impl Into<LastError>) {
        let Some(index) = self.known.by_link(link) else {
            // The link may be an overdue dial that was kept open beside a later one. Over a long
            // round trip, only the overdue dial lasts long enough to learn why it fails. The later
            // dial would just time out, so fail it now with the same cause.
            if let Some(index) = self.known.forget_overdue(link) {
                match self.known.nodes[index].link.id() {
                    Some(later) => self.give_up(now, later, why),
                    None => self.known.nodes[index].last_error = Some(why.into()),
                }
            }
            return;
        };
        // A full node closes one lookout for another, so those must keep backing off.
        if self.known.nodes[index].is_up() && !self.known.nodes[index].is_lookout {
            self.spare_pause = SPARE_PAUSE_MIN;
            self.schedule_spare(now);
        }
        for request in self.queues.remove(&link).into_iter().flat_map(SendQueue::into_waiting) {
            self.on_not_sent(now, link, request);
        }
        let lost = self.in_flight.extract_if((link, 0)..=(link, u64::MAX), |_, _| true);
        for (_, InFlight { call, session }) in lost {
            if let Some(session) = session {
                self.ephemeral.on_attempt_ended(session, false);
            }
            self.calls.wake(call, |pending| {
                if pending.attempts.on_link_lost(link) {
                    pending.on_disconnected(&self.known.nodes[index]);
                }
            });
        }
        self.known.on_lost(index, now, why.into());
        self.watches.on_link_lost(link);
        self.calls.wake_link_waiters();
        if self.known.conflict.is_some() {
            self.calls.wake_all(|_| {});
        }
    }

    /// Sends no more attempts on an established connection, and closes it once no call awaits a
    /// response there.
    ///
    /// The node cannot be used until the connection is closed. So this does nothing while the
    /// connection has a backlog or a slow call, such as a snapshot, and the caller must repeat it
    /// until the connection is closed.
    pub(crate) fn replace_connection(&mut self, link: LinkId, why: &'static str) {
        let Some((index, queue)) = self.known.by_link(link).zip(self.queues.get(&link)) else {
            return;
        };
        let has_slow_call = (self.in_flight.range((link, 0)..=(link, u64::MAX)))
            .filter_map(|(_, sent)| self.calls.get(sent.call))
            .flat_map(|pending| &pending.attempts.in_flight)
            .any(|attempt| attempt.link == link && attempt.hedge_delay > GIVE_UP);
        if !has_slow_call && !queue.has_waiting() && queue.drain_time() <= GIVE_UP {
            self.known.drain(index, why);
        }
    }

    /// Treats a connection as lost, and queues an [`Action::Close`] for it.
    fn give_up(&mut self, now: Instant, link: LinkId, why: impl Into<LastError>) {
        self.on_lost(now, link, why);
        self.link_actions.push_back(Action::Close { link });
    }

    /// Reports that `request` could not be completely written. The caller must report the loss of
    /// the connection next. The node is not tried again before that.
    pub fn on_not_sent(&mut self, now: Instant, link: LinkId, request: u64) {
        let Some(InFlight { call, session }) = self.in_flight.remove(&(link, request)) else {
            return;
        };
        let index = self.known.by_link(link).expect("a lost link has no attempts in flight");
        if let Some(session) = session {
            self.ephemeral.on_attempt_ended(session, true);
        }
        self.calls.wake(call, |pending| {
            if pending.attempts.on_not_sent(request) {
                pending.on_disconnected(&self.known.nodes[index]);
                self.known.on_not_awaited(link);
                self.known.on_broken(index, now);
            }
        });
    }

    /// Reports progress on `link`, which postpones the connection's timeout. Progress means that
    /// part of a message arrived, that output was written after the connection had been full, or
    /// that its dial completed a step. `arriving` is the request id in the partial message, if
    /// there is one.
    pub fn on_progress(&mut self, now: Instant, link: LinkId, arriving: Option<u64>) {
        self.known.on_overdue_progress(link, now);
        if let Some(index) = self.known.by_link(link) {
            let is_of_call =
                arriving.is_none_or(|request| self.in_flight.contains_key(&(link, request)));
            self.known.on_progress(index, now, is_of_call);
            self.watches.on_heard(now, link);
        }
    }

    /// Reports a response that arrived on `link`.
    pub fn on_response(&mut self, now: Instant, link: LinkId, response: Response) {
        let Some(index) = self.known.by_link(link) else { return };
        self.revision = self.revision.max(response.revision);
        self.watches.on_heard(now, link);
        let Some(sent) = self.in_flight.remove(&(link, response.id)) else {
            return self.on_stream_frame(now, index, link, response);
        };
        self.known.on_response(index, response.id, now);
        self.queue(link).on_response(now, sent.call, response.id);
        // These responses show whether the node can serve reads. Record that even if no call awaits
        // them, as with the check that `recheck_preferred` sends.
        match response.body {
            ResponseBody::History(..) => self.known.on_serves_reads(index),
            ResponseBody::Error(RequestError::NoLeader) => self.known.on_no_leader(index, now),
            _ => {}
        }
        let is_awaited = |pending: &&Pending| pending.attempts.is_in_flight(response.id);
        let asked = self.calls.get(sent.call).filter(is_awaited).map(|pending| &pending.asked);
        let settles = match (&response.body, asked) {
            (ResponseBody::Error(error), _) => error.is_definite(),
            (ResponseBody::Denied(_), _) => true,
            (body, Some(asked)) => asked.is_answered_by(body),
            (body, None) => matches!(body, ResponseBody::Written { .. }),
        };
        if let Some(session) = sent.session {
            self.ephemeral.on_attempt_ended(session, settles);
        }
        if asked.is_none() {
            return self.on_stream_frame(now, index, link, response);
        }
        let mut pending = self.calls.take(sent.call).expect("the call is in progress");
        let attempt = pending.attempts.on_answered(response.id, settles).expect("it is in flight");
        self.known.on_not_awaited(link);
        self.known.nodes[index].on_round_trip(now.since(attempt.sent_at));
        // This node was in no cluster when it sent its server hello. Close the connection, because
        // only a new server hello can show which cluster the node joins.
        if self.known.links_without_cluster().any(|other| other == link) {
            self.known.drain(index, NO_CLUSTER);
        }
        self.handle_response(now, pending, (index, attempt), settles, response);
    }

    /// Returns the next action to perform. Call it repeatedly until it returns [`Action::Wait`].
    pub fn pull(&mut self, now: Instant) -> Action {
        self.known.note_slow_dials(now);
        loop {
            while let Some((link, why)) = self.known.next_to_close(now) {
                if self.known.keep_overdue(link) {
                    self.on_lost(now, link, why);
                } else {
                    self.give_up(now, link, why);
                }
            }
            // Check the leader only when a call is due. There is no timer for it, because a client
            // without calls has no need for the leader.
            if self.calls.next_due() <= now {
                self.check_leader(now);
            }
            self.advance_watches(now);
            self.begin_background_calls(now);
            let action = self.link_actions.pop_front().or_else(|| self.finished.pop_front());
            if let Some(action) = action {
                return action;
            }
            // Advance the calls that are due before sending queued attempts, so that the attempts
            // of a call that ends now are never sent.
            if let Some(pending) = self.calls.take_due(now) {
                self.advance(pending, now);
            } else if let Some(send) = self.next_queued(now).or_else(|| self.ask_for_receipt(now)) {
                return send;
            } else if !self.close_stalled_link(now) {
                let calls_due = self.calls.next_due().min(self.next_background_call());
                let links_due = self.known.next_dial_timeout().min(self.next_stall());
                let until = calls_due.min(links_due).min(self.watches.next_due());
                return Action::Wait { until };
            }
        }
    }

    /// Returns whether a request has no response yet, even if its call has finished.
    #[must_use]
    pub fn has_unanswered_requests(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// Returns the error that is delaying `call`, or `None` if the cause is unknown or the call has
    /// finished.
    #[must_use]
    pub fn blocking_error(&self, call: CallId) -> Option<Error> {
        self.calls.get(call)?.blocking_error(&self.known)
    }

    /// Returns whether the dispatcher has a connection to any node.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.known.nodes.iter().any(KnownNode::is_up)
    }

    /// Returns the newest known leader.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        self.known.leaders().find_map(|node| node.id)
    }

    /// Returns the cluster that the dispatcher uses and the address of one of its nodes, once it
    /// has reached one.
    #[must_use]
    pub fn cluster_and_address(&self) -> Option<(ClusterId, String)> {
        self.known.cluster.clone()
    }

    /// Returns the longest of the connected nodes' minimum election timeouts, or `None` if no
    /// connected node has reported one.
    #[must_use]
    pub fn election_timeout(&self) -> Option<Duration> {
        self.known.election_timeout()
    }

    /// Makes a dispatcher that has not connected yet use only nodes of `cluster`, which comes from
    /// [`cluster_and_address`](Self::cluster_and_address) of another dispatcher.
    pub fn use_cluster(&mut self, cluster: &(ClusterId, String)) {
        self.known.cluster.get_or_insert_with(|| cluster.clone());
    }

    /// Returns the id and address of every node whose id is known.
    #[must_use]
    pub fn members(&self) -> Vec<MemberAddress> {
        let known = |node: &KnownNode| {
            node.id.map(|id| MemberAddress { id, address: node.address.clone() })
        };
        self.known.nodes.iter().filter_map(known).collect()
    }

    /// Returns the endpoints that the caller gave.
    pub(crate) fn endpoints(&self) -> BTreeSet<String> {
        self.known.nodes.iter().filter(|node| node.given).map(|node| node.address.clone()).collect()
    }

    /// Returns when the first endpoint last made progress, or `None` if its dials are failing.
    pub(crate) fn first_progress(&self) -> Option<Instant> {
        let node = &self.known.nodes[0];
        let is_sound = node.is_up() || !self.known.has_failed_dial();
        node.overdue_progress_at().or(is_sound.then_some(node.progress_at))
    }

    /// Returns the error from the last failed dial or request to the first endpoint.
    pub(crate) fn first_error(&self) -> LastError {
        self.known.nodes[0].last_error.clone().unwrap_or_else(|| "no response".into())
    }
}

#[cfg(test)]
mod random_tests;
#[cfg(test)]
mod tests;
