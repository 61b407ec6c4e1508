//! Handles the calls of etcd's API, whichever transport they arrive on.
//!
//! | module | responsibility |
//! |---|---|
//! | `handler`, `auth`, `kv`, `lease`, `members`, `convert` | translate unary calls, without I/O |
//! | `unary`, with `lane` | decides when a unary call runs, and limits what the calls hold |
//! | `keep_alive`, `watch` | the two kinds of stream |
//! | `copies` | holds each large revision once for the watches of all loops |
//! | `locks` | the Lock and Election services, which are built on unary calls and watch streams |
//! | `snapshot` | relays a snapshot in etcd's format from a node |
//! | `callers`, with `verdicts` | finds out which user a caller is, for the shares of the limits |
//! | `untrusted_calls` | serves other Unix accounts only while authentication is on |
//! | `load` | what the server needs to report the load for `kv_client top` |
//! | `health` | gRPC's standard health checks |
//! | `cluster` | the client of the cluster, and the probes |
//! | `knowledge` | the response header and whether there is a leader, for all loops |
//! | `local_member` | names and changes the members, if a node runs in this process |
//! | `publication` | stores the local member's name and client URLs after each start |
//! | `compaction` | limits the history to a number of revisions |
//! | `succession` | decides whether to serve a restored cluster |
//!
//! Nothing here deals with a failover. The client of the cluster (`Driver`) retries every request
//! until its deadline, and ensures that a write is applied at most once.

mod auth;
mod callers;
mod cluster;
mod compaction;
mod convert;
mod copies;
mod cost;
mod handler;
mod health;
mod keep_alive;
mod knowledge;
pub mod kv;
mod lane;
pub mod lease;
mod load;
mod local_member;
mod locks;
mod members;
mod publication;
mod snapshot;
mod succession;
mod unary;
mod untrusted_calls;
mod verdicts;
mod watch;

use std::sync::Arc;
use std::time::Duration;

use kvstore_client::nonblocking::{
    DEFAULT_TIMEOUT, Driver, Instant, Registration, TOKENS_PER_DRIVER,
};
use kvstore_client::{Credential, Error};
use kvstore_core::types::account::Caller;
use kvstore_net::{Readiness, UntrustedOwner};
use kvstore_process::Exposition;
use kvstore_process::slow_log::DEFAULT_SLOW_CALL_MS;
use kvstore_protocol::client::WarningKind;
use kvstore_wire::USUAL_REQUEST_BYTES;
use mio::Token;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use self::callers::Callers;
use self::cluster::Cluster;
use self::compaction::Compaction;
pub use self::convert::short_id;
use self::health::Health;
use self::keep_alive::KeepAlives;
use self::knowledge::{Knowledge, SharedKnowledge};
pub use self::local_member::{Attributes, LocalMember};
use self::locks::{Leaving, Locks};
use self::publication::Publication;
use self::snapshot::Snapshots;
use self::succession::Successor;
use self::unary::UnaryCalls;
use self::untrusted_calls::UntrustedCalls;
use self::watch::Watches;
use crate::api::{Code, Method, Status};
use crate::call::{CallHead, CallKey, Input, Output};
use crate::pool::Sums;
use crate::shares::{LimitLog, Limits};

/// How often to check the conditions that no event reports: that the deadline of a waiting call has
/// passed, that there is no leader, that an idle watch has reached a revision, and that a large
/// revision is unused.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The number of sets of poll tokens. When the cluster is replaced, the new pair of `Driver`s takes
/// the next set, so that it sees no late event of the previous pair.
const DRIVER_GENERATIONS: usize = 512;

type Result<T> = std::result::Result<T, Error>;

/// How the service reaches the cluster, and how callers reach the gateways.
#[derive(Clone, Debug)]
pub struct ServiceConfig {
    /// The `HOST:PORT` of one or more nodes.
    pub endpoints: Vec<String>,
    /// The gateway's key and certificate for the nodes, or `None` for plain text.
    pub tls: Option<Credential>,
    /// The listener's credential, or `None` to serve plain text. If it requires certificates, the
    /// service gives it those that the cluster has revoked.
    pub listen_tls: Option<Credential>,
    /// The URLs that the member list of a standalone gateway reports.
    pub advertise: Vec<String>,
    /// The local member, if the one endpoint is a node in this process. The service then uses no
    /// other node, and acts as that member.
    pub member: Option<LocalMember>,
    /// The limits that all callers share.
    pub limits: Limits,
    /// The options that have the same meaning in etcd.
    pub tuning: Tuning,
}

/// The options that have a counterpart in etcd.
#[derive(Clone, Copy, Debug)]
pub struct Tuning {
    /// The most compares in a transaction, and operations in each of its branches.
    pub max_txn_ops: usize,
    /// The most bytes of keys and values in a write, up to the nodes' limit.
    pub max_write_bytes: usize,
    /// How often an idle watch with `progress_notify` is sent its progress. It must not be zero.
    pub progress_interval: Duration,
    /// The duration from which a unary call is logged as slow, or zero to log none.
    pub slow_call: Duration,
    /// The time without input after which an HTTP/2 connection is pinged, or zero to ping none.
    pub ping_interval: Duration,
    /// The time without input or output after which a connection that was pinged is closed, or zero
    /// to ping none.
    pub ping_timeout: Duration,
}

impl Default for Tuning {
    fn default() -> Self {
        Self {
            max_txn_ops: 128,
            max_write_bytes: USUAL_REQUEST_BYTES,
            progress_interval: Duration::from_secs(5),
            slow_call: Duration::from_millis(DEFAULT_SLOW_CALL_MS.into()),
            ping_interval: Duration::from_hours(2),
            ping_timeout: Duration::from_secs(20),
        }
    }
}

/// What the services in all loops of a gateway share. It starts the service of one loop.
#[derive(Clone)]
pub struct Sibling {
    config: ServiceConfig,
    knowledge: SharedKnowledge,
    leaving: Leaving,
    is_first: bool,
}

impl Sibling {
    /// Creates the service of a loop. The arguments and errors are those of [`Service::new`].
    pub fn start(self, registration: Registration, seed: u64, now: Instant) -> Result<Service> {
        let Self { config, knowledge, leaving, is_first } = self;
        let mut rng = StdRng::seed_from_u64(seed);
        let drivers = connect(&config, &registration, 0, None, &mut rng)?;
        let member = config.member.clone().filter(|_| is_first);
        let kept_revisions = member.as_ref().and_then(|member| member.history_revisions);
        let cluster = Cluster::new(drivers, &config, knowledge, is_first);
        let watches = Watches::new(now, &config, &cluster);
        Ok(Service {
            is_first,
            sums: Sums::new(&config.limits.pools, "service"),
            basic: BasicCalls { unary: UnaryCalls::new(&config), watches },
            keep_alives: KeepAlives::new(&config.limits),
            cluster,
            locks: Locks::new(&config.limits, leaving),
            snapshots: Snapshots::new(&config.limits),
            limit_log: LimitLog::default(),
            untrusted_calls: UntrustedCalls::default(),
            callers: Callers::new(&config.limits),
            health: Health::default(),
            publication: member.map(Publication::new).transpose()?,
            compaction: kept_revisions.map(|kept| Compaction::new(now, kept)),
            is_relaying: false,
            is_declared: false,
            config,
            registration,
            generation: 0,
            rng,
            next_expiry: now,
            is_shutting_down: false,
        })
    }
}

/// The state on which a service must act even if none of its calls has an input. If one loop
/// notices a change, it must wake the other loops.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct ServiceConditions {
    generation: usize,
    is_identified: bool,
    /// Whether callers gain nothing from waiting any longer for a local node that has just started:
    /// it serves, or it has found no leader. Without a leader, calls are accepted because operators
    /// need the node's status and its list of members.
    pub has_started: bool,
    is_ready: bool,
}

/// The handlers of all methods in one loop, and the client on which they run.
///
/// In each iteration of its loop, the owner passes poll events to [`on_event`](Self::on_event) and
/// the inputs of calls to [`on_input`](Self::on_input), and then calls [`turn`](Self::turn).
pub struct Service {
    config: ServiceConfig,
    registration: Registration,
    /// The number of times that the `Driver`s have been replaced, modulo [`DRIVER_GENERATIONS`].
    generation: usize,
    /// The source of the random seeds for new `Driver`s.
    rng: StdRng,
    cluster: Cluster,
    untrusted_calls: UntrustedCalls,
    callers: Callers,
    health: Health,
    basic: BasicCalls,
    keep_alives: KeepAlives,
    locks: Locks,
    snapshots: Snapshots,
    /// Whether this is the service of the first loop, which probes the cluster, publishes the local
    /// member, and logs the limits.
    is_first: bool,
    limit_log: LimitLog,
    publication: Option<Publication>,
    compaction: Option<Compaction>,
    sums: Sums<4>,
    /// Whether the local node relays the calls to another node. It may then be a clone, whose URLs
    /// must not replace those of the original, so `publication` waits.
    is_relaying: bool,
    /// Whether the `Driver`s tell the nodes that they belong to a gateway.
    is_declared: bool,
    next_expiry: Instant,
    is_shutting_down: bool,
}

impl Service {
    /// Creates the service of the first loop, which connects in its first turn. It uses 1,024 times
    /// [`TOKENS_PER_DRIVER`] poll tokens, starting at `registration.first_token`. `seed` must be
    /// random, because the client ids follow from it.
    ///
    /// # Errors
    /// Fails if there is no endpoint, if one is not `HOST:PORT`, or if the member's name and URLs
    /// are too long.
    pub fn new(
        config: ServiceConfig,
        registration: Registration,
        seed: u64,
        now: Instant,
    ) -> Result<Self> {
        let knowledge = Knowledge::shared(config.member.is_some());
        let first = Sibling { config, knowledge, leaving: Leaving::default(), is_first: true };
        first.start(registration, seed, now)
    }

    /// Returns what another thread needs to start the service of a further loop.
    pub fn sibling(&self) -> Sibling {
        let knowledge = Arc::clone(&self.cluster.knowledge);
        let leaving = Arc::clone(&self.locks.leaving);
        Sibling { config: self.config.clone(), knowledge, leaving, is_first: false }
    }

    /// Records a poll event with one of the service's tokens, for the next turn.
    pub fn on_event(&mut self, token: Token, readiness: Readiness) {
        self.cluster.on_event(token, readiness);
    }

    /// Charges a call that is about to be opened to its user, if that is known. Returns whether its
    /// caller counts as authenticated, which all do while authentication is off.
    pub fn identify(&mut self, now: Instant, call: CallKey, head: &mut CallHead) -> bool {
        self.callers.identify(now, call.connection, head, &mut self.cluster)
    }

    /// Takes the connections whose callers have turned out to be authenticated since
    /// [`identify`](Self::identify).
    pub fn take_authenticated(&mut self) -> Vec<(u64, Caller)> {
        std::mem::take(&mut self.callers.accepted)
    }

    /// Replaces [`Input::Opened`] for a call that is served only while authentication is on,
    /// because it comes from another Unix account.
    pub fn on_untrusted_call(
        &mut self,
        now: Instant,
        call: CallKey,
        head: CallHead,
        owner: Option<UntrustedOwner>,
        out: &mut dyn Output,
    ) {
        self.untrusted_calls.hold(
            call,
            head,
            owner,
            &mut Turn { now, cluster: &mut self.cluster, out },
        );
    }

    /// Handles one input of a call. Ignores the inputs of a call that has ended.
    pub fn on_input(&mut self, now: Instant, call: CallKey, input: Input, out: &mut dyn Output) {
        let Some(input) = self.untrusted_calls.intercept(call, input) else { return };
        if let Input::Opened(CallHead { method, .. }) = input {
            if (method.is_streaming() || method.is_waiter()) && self.is_shutting_down {
                return out.finish(call, Err(Status::STOPPED));
            }
            if method.changes_members() && self.config.member.is_none() {
                let path = method.grpc_path();
                let message = format!(
                    "kvstore: a gateway does not serve {path}; change the members at a node"
                );
                return out.finish(call, Err(Status::new(Code::UNIMPLEMENTED, message)));
            }
        }
        let part = match &input {
            Input::Opened(head) => Part::of(head.method),
            Input::Request(request) => Part::of(request.method()),
            // Check the locks first, because the current step of a Lock or Election call is also
            // among the unary calls or the watches, under the same key.
            _ if self.locks.contains(call) => Part::Locks,
            _ if self.health.contains(call) => Part::Health,
            _ if self.basic.unary.contains(call) => Part::Unary,
            _ if self.keep_alives.contains(call) => Part::KeepAlives,
            _ if self.snapshots.contains(call) => Part::Snapshots,
            _ => Part::Watches,
        };
        let turn = &mut Turn { now, cluster: &mut self.cluster, out };
        match part {
            Part::Health => self.health.on_input(call, input, out),
            Part::Unary => self.basic.unary.on_input(call, input, turn),
            Part::KeepAlives => self.keep_alives.on_input(call, input, turn),
            Part::Snapshots => self.snapshots.on_input(call, input, turn),
            Part::Watches => self.basic.watches.on_input(call, input, turn),
            Part::Locks => {
                self.locks.on_input(call, input, &mut self.basic, turn);
                self.locks.advance(&mut self.basic, turn);
            }
        }
    }

    /// Sends the new requests to the nodes, and handles their responses. Returns when the next turn
    /// is due, even without an event or input.
    pub fn turn(&mut self, now: Instant, out: &mut dyn Output) -> Instant {
        self.untrusted_calls.prune(now, |call| {
            self.basic.watches.contains(call)
                || self.basic.unary.contains(call)
                || self.keep_alives.contains(call)
                || self.locks.contains(call)
                || self.snapshots.contains(call)
        });
        self.untrusted_calls.ask(&mut Turn { now, cluster: &mut self.cluster, out });
        let mut due = self.advance(now, out).min(self.untrusted_calls.due().max(now));
        for (call, input) in std::mem::take(&mut self.untrusted_calls.released) {
            self.on_input(now, call, input, out);
            due = now;
        }
        if self.is_first {
            self.limit_log.check(now, &self.config.limits);
            self.cluster.known().is_published = self.publication.is_none();
        }
        self.basic.unary.publish();
        self.keep_alives.publish();
        self.sums.publish(self.metrics());
        due
    }

    fn advance(&mut self, now: Instant, out: &mut dyn Output) -> Instant {
        let turn = &mut Turn { now, cluster: &mut self.cluster, out };
        if self.next_expiry <= now {
            self.locks.intercept(turn, |turn| self.basic.unary.expire(turn));
            self.locks.expire(&self.basic.unary, turn);
            self.locks.advance(&mut self.basic, turn);
            self.keep_alives.expire(turn);
            self.snapshots.expire(turn);
            self.next_expiry = now + CHECK_INTERVAL;
        }
        turn.cluster.start_probes(now);
        if let Some(publication) = &mut self.publication {
            publication.start_if_due(now, turn.cluster);
        }
        if let Some(compaction) = &mut self.compaction {
            compaction.start_if_due(now, turn.cluster);
        }
        if turn.cluster.is_identified() {
            self.keep_alives.start_queued(now, turn.cluster);
            self.locks.intercept(turn, |turn| self.basic.unary.start_queued(turn));
            self.snapshots.start_queued(turn);
        }
        let mut due = self.cluster.turn(now, self.is_relaying);
        self.dispatch_results(now, out);
        self.follow_successor(now, out);
        self.health.set_ready(self.is_ready(now), out);
        self.basic.unary.release_abandoned(&self.cluster);
        let turn = &mut Turn { now, cluster: &mut self.cluster, out };
        self.snapshots.release_abandoned(turn);
        // Until the cluster id is known, the watches can only report that there is no leader.
        if turn.cluster.is_identified() || turn.cluster.is_leaderless(now) {
            due = due.min(self.locks.intercept(turn, |turn| self.basic.watches.turn(turn)));
        }
        if self.locks.advance(&mut self.basic, turn) {
            return now;
        }
        let can_start = self.basic.unary.can_start()
            || self.keep_alives.can_start()
            || self.snapshots.can_start();
        if self.cluster.is_identified() && can_start
            || self.cluster.driver.dispatcher.watches.has_requests()
        {
            return now;
        }
        if self.has_calls_that_expire() {
            due = due.min(self.next_expiry);
        }
        if let Some(publication) = &self.publication {
            due = due.min(publication.due(&self.cluster).max(now));
        }
        if let Some(compaction) = &self.compaction {
            due = due.min(compaction.due());
        }
        due.min(self.cluster.next_probe())
    }

    /// Passes the result of each finished request to the part of the service that started it.
    fn dispatch_results(&mut self, now: Instant, out: &mut dyn Output) {
        let turn = &mut Turn { now, cluster: &mut self.cluster, out };
        while let Some((id, result)) = turn.cluster.next_finished() {
            if self.callers.on_finished(now, id, &result, turn.cluster)
                || self.untrusted_calls.on_finished(id, &result, turn)
            {
                continue;
            }
            if result.is_ok()
                && let Some((name, token)) = self.basic.unary.login(id)
            {
                self.callers.on_login(now, name, token, turn.cluster);
            }
            if self.basic.unary.has_started(id) {
                self.locks.intercept(turn, |turn| self.basic.unary.on_finished(id, result, turn));
            } else if self.snapshots.owner(id).is_some() {
                self.snapshots.on_finished(id, result, turn);
            } else if let Some(publication) = self.publication.take_if(|it| it.has_started(id)) {
                self.publication = publication.on_finished(now, result);
            } else if let Some(compaction) = &mut self.compaction
                && compaction.has_started(id)
            {
                compaction.on_finished(now, result);
            } else if !turn.cluster.on_finished(now, id, &result) {
                self.keep_alives.on_finished(id, result, turn);
            }
        }
    }

    /// Starts again with new connections if another cluster has taken the place of the old one. Its
    /// history differs, so all calls end, and callers see a new cluster id when they retry.
    fn follow_successor(&mut self, now: Instant, out: &mut dyn Output) {
        let Some((successor, knowledge)) = self.cluster.known().successor.clone() else { return };
        let (id, address) = &successor;
        if self.is_first {
            log::warn!(
                "the cluster was replaced by cluster {id} at {address}; ending all calls and \
                 serving it"
            );
        }
        let turn = &mut Turn { now, cluster: &mut self.cluster, out };
        self.locks.end_all(&convert::CLUSTER_REPLACED, turn);
        self.locks.advance(&mut self.basic, turn);
        self.basic.unary.end_all(&convert::CLUSTER_REPLACED, turn);
        self.end_streams(now, convert::CLUSTER_REPLACED, out);
        std::mem::take(&mut self.untrusted_calls).end(&convert::CLUSTER_REPLACED, out);
        self.generation = (self.generation + 1) % DRIVER_GENERATIONS;
        let Self { config, registration, generation, rng, .. } = self;
        let drivers = connect(config, registration, *generation, Some(&successor), rng)
            .expect("the first drivers accepted these endpoints");
        self.cluster = Cluster::new(drivers, &self.config, knowledge, self.is_first);
        if self.is_declared {
            self.declare_gateway();
        }
        self.basic.watches = Watches::new(now, &self.config, &self.cluster);
        self.callers = Callers::new(&self.config.limits);
    }

    fn end_streams(&mut self, now: Instant, status: Status, out: &mut dyn Output) {
        let turn = &mut Turn { now, cluster: &mut self.cluster, out };
        self.keep_alives.end_all(&status, turn);
        self.snapshots.end_all(&status, turn);
        self.basic.watches.end_all(status, turn);
    }

    /// Ends all streams and waiters and rejects new ones, so that their callers resume at another
    /// gateway. Other unary calls go on.
    pub fn shut_down(&mut self, now: Instant, out: &mut dyn Output) {
        self.is_shutting_down = true;
        let turn = &mut Turn { now, cluster: &mut self.cluster, out };
        self.locks.shut_down(&self.basic.unary, turn);
        self.locks.advance(&mut self.basic, turn);
        self.health.shut_down(out);
        self.end_streams(now, Status::STOPPED, out);
    }

    /// Reports that the local node has exited because its member was removed. That completes the
    /// `MemberRemove` calls that asked for the removal.
    pub fn on_member_removed(&mut self, now: Instant, out: &mut dyn Output) {
        self.basic.unary.on_member_removed(&mut Turn { now, cluster: &mut self.cluster, out });
    }

    /// Returns whether the cluster has stored the local member's name and client URLs. Also returns
    /// `true` if there is nothing to store: the gateway has no local node, or that node only relays
    /// calls.
    pub fn is_published(&self) -> bool {
        self.cluster.known().is_published || self.is_relaying
    }

    /// Records whether another node serves the calls in place of the local node.
    pub fn set_relaying(&mut self, is_relaying: bool) {
        let has_changed = std::mem::replace(&mut self.is_relaying, is_relaying) != is_relaying;
        // Stop the publication while relaying, and restart it afterwards. Its request in flight
        // would otherwise be retried through the other node.
        if has_changed && let Some(publication) = &mut self.publication {
            let restart_at = if is_relaying { Instant::MAX } else { Instant::ZERO };
            publication.reset(restart_at, &mut self.cluster);
        }
    }

    /// Returns whether no call is open, and no waiter is still leaving its queue.
    pub fn is_idle(&self) -> bool {
        !self.has_calls_that_expire() && self.basic.watches.stream_count() == 0
    }

    fn has_calls_that_expire(&self) -> bool {
        self.basic.unary.len() + self.keep_alives.len() + self.locks.len() + self.snapshots.len()
            > 0
    }

    /// Closes the client's sessions, which the cluster would otherwise keep for ten minutes. Call
    /// it last.
    pub fn close(&mut self, now: Instant) {
        self.cluster.driver.close_sessions(now);
    }

    /// Returns whether a linearizable request has succeeded in the last 3 seconds, and no shutdown
    /// has begun. The first loop makes such a request itself about twice per second.
    pub fn is_ready(&self, now: Instant) -> bool {
        self.cluster.is_ready(now) && !self.is_shutting_down
    }

    /// Returns whether serializable reads can succeed, even if the cluster has no leader now.
    pub fn serves_local_reads(&self) -> bool {
        self.cluster.known().has_served() && !self.is_shutting_down
    }

    /// Returns whether the member that the gateway claims to be is a learner, or `None` until a
    /// leader has listed the members.
    pub fn is_learner(&self) -> Option<bool> {
        let known = self.cluster.known();
        Some(known.learners.as_ref()?.contains(&known.header.member))
    }

    /// Returns the conditions at `now`.
    pub fn conditions(&self, now: Instant) -> ServiceConditions {
        let known = self.cluster.known();
        ServiceConditions {
            generation: self.generation,
            is_identified: known.header.cluster_id.is_some(),
            has_started: known.has_started(now),
            is_ready: known.availability.is_ready(now),
        }
    }

    /// Returns whether a `CORRUPT` alarm affects callers: the leader has one, or the cluster does
    /// not serve. Any other member is being repaired, while a majority that agrees serves in its
    /// place.
    pub fn is_corrupt(&self, now: Instant) -> bool {
        let Knowledge { header, availability, warnings, .. } = &*self.cluster.known();
        let corrupt = warnings.members_with(WarningKind::Corrupt);
        corrupt.contains(&header.member) || !corrupt.is_empty() && !availability.is_ready(now)
    }

    /// Returns the number of bytes of requests that wait to be written to the nodes.
    pub fn unsent_bytes(&self) -> usize {
        self.cluster.unsent_bytes()
    }

    /// Returns this loop's part of each metric that is a sum.
    fn metrics(&self) -> [usize; 4] {
        let Self { basic: BasicCalls { unary, watches }, cluster, .. } = self;
        [unary.len(), watches.stream_count(), cluster.unsent_bytes(), cluster.writes.len()]
    }

    /// Adds the metrics of the services in all loops, and those of their cluster, to `out`.
    pub fn write_metrics(&self, now: Instant, out: &mut Exposition) {
        let [calls, streams, unsent_bytes, writes] = self.sums.with(self.metrics());
        let help = "Requests that wait to be written to the nodes.";
        out.gauge("kv_gateway_unsent_bytes", help, unsent_bytes);
        out.gauge("etcd_server_proposals_pending", "Writes that wait for the cluster.", writes);
        out.gauge("kv_gateway_calls_in_flight", "Calls that wait for the cluster.", calls);
        for name in ["kv_gateway_watch_streams", "etcd_debugging_mvcc_watch_stream_total"] {
            out.gauge(name, "Open watch streams.", streams);
        }
        for name in ["kv_gateway_watches", "etcd_debugging_mvcc_watcher_total"] {
            out.gauge(name, "Watches on all streams.", self.basic.watches.watch_count());
        }
        self.config.limits.write_metrics(out);
        self.cluster.known().write_metrics(now, out);
    }
}

/// The calls of the services that the Lock and Election services are built on.
struct BasicCalls {
    unary: UnaryCalls,
    watches: Watches,
}

/// What a part of the service needs to advance its calls: the current time, the cluster, and the
/// output to the callers.
struct Turn<'a> {
    now: Instant,
    cluster: &'a mut Cluster,
    out: &'a mut dyn Output,
}

/// The part of the [`Service`] that owns a call.
enum Part {
    Health,
    Unary,
    KeepAlives,
    Watches,
    Locks,
    Snapshots,
}

impl Part {
    fn of(method: Method) -> Self {
        match method {
            Method::HealthCheck | Method::HealthWatch => Self::Health,
            Method::LeaseKeepAlive => Self::KeepAlives,
            Method::Snapshot => Self::Snapshots,
            Method::Watch => Self::Watches,
            Method::Lock | Method::Unlock | Method::Campaign | Method::Proclaim => Self::Locks,
            Method::Leader | Method::Observe | Method::Resign => Self::Locks,
            _ => Self::Unary,
        }
    }
}

/// Creates the two `Driver`s (non-blocking clients) of a [`Cluster`], with the poll tokens of
/// `generation`. Without a `successor`, they use the first cluster that responds.
fn connect(
    config: &ServiceConfig,
    registration: &Registration,
    generation: usize,
    successor: Option<&Successor>,
    rng: &mut StdRng,
) -> Result<[Driver; 2]> {
    let mut driver = |number: usize| -> Result<Driver> {
        let first_token = Token(registration.first_token.0 + number * TOKENS_PER_DRIVER);
        let registration = Registration { first_token, ..registration.clone() };
        let mut driver =
            Driver::with_seed(&config.endpoints, config.tls.clone(), registration, rng.next_u64())?;
        driver.dispatcher.become_proxy(successor.cloned());
        if config.member.is_some() {
            driver.dispatcher.use_local_node();
        }
        Ok(driver)
    };
    Ok([driver(2 * generation)?, driver(2 * generation + 1)?])
}

/// Returns the status of a call that was still waiting in the gateway at its deadline.
fn timeout_status(is_leaderless: bool) -> Status {
    if is_leaderless { Status::NO_LEADER } else { Status::TIMED_OUT }
}
