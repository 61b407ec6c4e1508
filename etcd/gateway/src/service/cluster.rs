//! A loop's client of the cluster, and the probes with which the first loop observes the cluster.

use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use kvstore_client::nonblocking::{
    CallId, CallResult, Completion, Driver, Instant, Operation, RequestBody, Requester,
    ResponseBody,
};
use kvstore_client::unstable::dispatcher::Dispatcher;
use kvstore_client::{Error, NodeId, Rejection, Revision};
use kvstore_core::types::LogIndex;
use kvstore_net::Readiness;
use kvstore_protocol::address::octets;
use kvstore_protocol::client::journal::{Action, JournalRequest};
use kvstore_protocol::client::users::{UserQuery, UserReport};
use kvstore_protocol::client::{MemberList, NodeStatus};
use kvstore_protocol::hello::MemberAddress;
use kvstore_tls::{Credential, Revoked};
use kvstore_wire::entry::{MemberRecord, MemberRole};
use mio::Token;
use rustc_hash::FxHashSet;

use super::knowledge::{Knowledge, LEADERLESS_AFTER, PROBE_TIMEOUT, SharedKnowledge};
use super::succession::Succession;
use super::{DEFAULT_TIMEOUT, LocalMember, ServiceConfig};
use crate::api::ResponseHeader;
use crate::call::CallHead;
use crate::pool::lock;

/// The pause between the end of one probe and the start of the next.
const PROBE_PAUSE: Duration = Duration::from_millis(250);
/// Replaces `PROBE_PAUSE` in a gateway with a node in its process, if the last probe has succeeded.
/// It is longer because each probe makes the leader send an extra round of heartbeats.
const HEALTHY_PROBE_PAUSE: Duration = Duration::from_millis(500);
/// The pause between probes until the cluster id is known. It is short because all calls are
/// waiting.
const FIRST_PROBE_PAUSE: Duration = Duration::from_millis(50);
/// The pause between two requests for the warnings of a node.
const WARNINGS_PAUSE: Duration = Duration::from_secs(1);
/// The pause between two requests for the revoked certificates.
const REVOCATIONS_PAUSE: Duration = Duration::from_millis(500);

/// A request in the nodes' own protocol.
#[derive(Clone)]
pub(super) enum NodeRequest {
    /// A write, which is applied at most once although the client may retry it.
    Write(Operation),
    /// A read of keys or leases, which fails if its result exceeds this many bytes.
    Limited(RequestBody, u32),
    /// Any other request.
    Other(RequestBody),
}

impl NodeRequest {
    /// Makes a read of keys or leases fail if its result exceeds `max_bytes`. Returns any other
    /// request as it is.
    pub(super) fn limited_to(self, max_bytes: u32) -> Self {
        match self {
            Self::Other(body) if body.can_be_limited() => Self::Limited(body, max_bytes),
            other => other,
        }
    }

    /// Returns which of the two `Driver`s of a `Cluster` must send the request.
    fn route(&self) -> Route {
        match self {
            Self::Other(body) if body.can_be_limited() => Route::Reader,
            Self::Limited(..) | Self::Other(RequestBody::Export(_)) => Route::Reader,
            // `Cluster::reader` learns the cluster's id from this request. The main `Driver` sends
            // nothing before that, and then uses the same cluster.
            Self::Other(
                RequestBody::Status
                | RequestBody::Users(UserQuery::Revocations | UserQuery::AppliedRevocations),
            ) => Route::Reader,
            Self::Other(_) | Self::Write(_) => Route::Main,
        }
    }
}

/// Selects one of the two `Driver`s (non-blocking clients) of a [`Cluster`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Route {
    Main,
    Reader,
}

/// Identifies a request among those of both `Driver`s of a `Cluster`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct RequestId(Route, CallId);

/// A request to the nodes that has been started and has not finished.
#[derive(Clone, Copy)]
pub(super) struct Started {
    pub(super) id: RequestId,
    /// Whether a success shows that requests reach the leader. A read does not, because a follower
    /// can serve it.
    is_for_leader: bool,
}

/// The state of a periodic request.
enum Probe {
    Due(Instant, RequestBody),
    Running(Started),
}

/// The index in `Cluster::probes` of the probe that shows whether the cluster is available.
const AVAILABILITY: usize = 0;
/// The index of the probe for warnings. It runs separately, because they matter most while the
/// other probe is stuck.
const WARNINGS: usize = 1;
/// The index of the probe for revoked certificates. The probe for availability, and with it every
/// call, waits until this one has had a response.
const REVOCATIONS: usize = 2;

/// One loop's access to the cluster, through two `Driver`s: non-blocking clients, each with its own
/// connections. After a restore, the service creates a new `Cluster`.
pub(super) struct Cluster {
    /// The client for writes, renewals, watches and probes.
    pub(super) driver: Driver,
    /// The client for reads, which has its own connections. The size of a result is unknown until
    /// it arrives, so on shared connections a burst of large ones would delay everything else.
    reader: Driver,
    pub(super) knowledge: SharedKnowledge,
    /// The latest list of the cluster's members that `driver` and `reader` have been given.
    members: Arc<[MemberAddress]>,
    /// The member whose node runs in this process, if any. `driver` and `reader` then use no other
    /// node.
    pub(super) local: Option<LocalMember>,
    /// The writes that `driver` is working on.
    pub(super) writes: FxHashSet<CallId>,
    /// The probes. Those of every loop except the first are never due.
    probes: [Probe; 3],
    /// The listener's credential, if it requires certificates.
    listen_tls: Option<Credential>,
    /// The URLs that a standalone gateway reports as those of the members.
    pub(super) advertised: Vec<String>,
    /// The addresses of the voters or, until a leader has responded, of all members.
    voters: Vec<String>,
    succession: Succession,
    /// When a probe's read from the local node timed out. It is kept until the next probe shows
    /// whether the node only lags or the cluster is unavailable.
    timed_out_at: Option<Instant>,
    /// When the latest probe for availability began.
    probed_at: Instant,
    /// The timeout of the next probes. It adapts to the duration of the last one, because with a
    /// distant cluster, a fixed timeout would make every probe fail.
    probe_timeout: Duration,
}

impl Cluster {
    /// Creates a loop's view of the cluster. Only the loop that `is_first` probes it.
    pub(super) fn new(
        [mut driver, reader]: [Driver; 2],
        config: &ServiceConfig,
        knowledge: SharedKnowledge,
        is_first: bool,
    ) -> Self {
        // Do not keep writes with an unknown outcome for a later retry, because etcd's API has no
        // way to retry a write under its id.
        driver.dispatcher.discard_unknown_writes();
        let probe_at = if is_first { Instant::ZERO } else { Instant::MAX };
        let listen_tls = config.listen_tls.clone().filter(|tls| !tls.cas().is_empty());
        if is_first && let Some(text) = listen_tls.as_ref().and_then(Credential::revocation_warning)
        {
            log::warn!("the port for etcd's API: {text}");
        }
        let [status_at, revocations_at] =
            if listen_tls.is_some() { [Instant::MAX, probe_at] } else { [probe_at, Instant::MAX] };
        Self {
            driver,
            reader,
            knowledge,
            members: Arc::default(),
            local: config.member.clone(),
            writes: FxHashSet::default(),
            probes: [
                Probe::Due(status_at, RequestBody::Status),
                Probe::Due(probe_at, RequestBody::Status),
                Probe::Due(revocations_at, RequestBody::Users(UserQuery::Revocations)),
            ],
            listen_tls,
            advertised: config.advertise.clone(),
            voters: Vec::new(),
            succession: Succession::default(),
            timed_out_at: None,
            probed_at: Instant::ZERO,
            probe_timeout: PROBE_TIMEOUT,
        }
    }

    /// Makes `driver` and `reader` tell the nodes that they belong to a gateway. If `sends_reports`
    /// is set, this loop also offers load reports. They go through `driver`, because its probes
    /// keep it connected.
    pub(super) fn declare_gateway(&mut self, sends_reports: bool) {
        self.driver.dispatcher.declare_gateway(sends_reports);
        self.reader.dispatcher.declare_gateway(false);
    }

    /// Locks the `Knowledge` that all loops share. The other methods lock it too, so drop the guard
    /// before calling any of them.
    pub(super) fn known(&self) -> MutexGuard<'_, Knowledge> {
        lock(&self.knowledge)
    }

    /// Returns the member that the gateway claims to be.
    pub(super) fn member(&self) -> NodeId {
        self.known().header.member
    }

    /// Returns the header of a response at `revision`. It is always `Some`, which is the type of
    /// the field.
    pub(super) fn header(&self, revision: Revision) -> Option<ResponseHeader> {
        Some(self.known().header.at(revision))
    }

    /// Returns the highest revision that any response has reported. Returns 0, which means unknown,
    /// if the gateway has started during the current outage. The nodes' reports are unreliable
    /// then, because a node that has restarted too knows only the revision of its last snapshot.
    pub(super) fn revision(&self) -> Revision {
        let known = self.known();
        if known.availability.is_in_first_outage() { Revision(0) } else { known.header.revision }
    }

    /// Returns the current warnings as the end of a log line, each after a semicolon.
    pub(super) fn diagnosis(&self) -> String {
        let text = self.known().warnings.text();
        if text.is_empty() { text } else { format!("; {text}") }
    }

    /// Returns the number of bytes of requests that wait to be written to the nodes.
    pub(super) fn unsent_bytes(&self) -> usize {
        self.driver.unsent_bytes() + self.reader.unsent_bytes()
    }

    /// Returns whether the cluster id is known. No call starts before that, because every header
    /// contains it.
    pub(super) fn is_identified(&self) -> bool {
        self.known().header.cluster_id.is_some()
    }

    /// Returns whether a leader with a majority was reachable in the last 3 seconds.
    pub(super) fn is_ready(&self, now: Instant) -> bool {
        self.known().availability.is_ready(now)
    }

    /// Returns whether no leader has been reachable for about 3 seconds.
    pub(super) fn is_leaderless(&self, now: Instant) -> bool {
        self.known().availability.is_leaderless(now)
    }

    /// Starts a request that the nodes limit to the permissions of `caller`. Pass its response to
    /// [`on_success`](Self::on_success).
    ///
    /// # Errors
    /// Fails if the request exceeds a limit. Nothing is sent then.
    pub(super) fn start(
        &mut self,
        now: Instant,
        deadline: Instant,
        caller: Requester,
        request: NodeRequest,
    ) -> Result<Started, Error> {
        let route = request.route();
        let driver = self.driver_for(route);
        let (is_for_leader, id) = match request {
            NodeRequest::Write(operation) => {
                let id = driver.write(now, deadline, operation, None)?;
                self.writes.insert(id);
                (true, id)
            }
            NodeRequest::Limited(body, max_bytes) => {
                let (is_for_leader, id) =
                    (body.is_for_leader(), driver.request(now, deadline, body)?);
                driver.dispatcher.limit_result(id, max_bytes);
                (is_for_leader, id)
            }
            NodeRequest::Other(body) => {
                (body.is_for_leader(), driver.request(now, deadline, body)?)
            }
        };
        self.driver_for(route).dispatcher.forward(id, caller);
        Ok(Started { id: RequestId(route, id), is_for_leader })
    }

    /// Makes the node count the work of a request under the address of the caller of `head`.
    pub(super) fn charge(&mut self, RequestId(route, call): RequestId, head: &CallHead) {
        self.driver_for(route).dispatcher.set_caller_address(call, octets(head.address));
    }

    /// Reports to a node that the caller of `head` has caused `action`, because the nodes see only
    /// the gateway's address. Nothing waits for the response: if the report is lost or rejected,
    /// `kv_client events` shows no address.
    pub(super) fn report_caller(&mut self, now: Instant, head: &CallHead, action: Action) {
        let Some(address) = head.address else { return };
        let report = JournalRequest::ReportCaller { action, address: address.to_string() };
        let request = NodeRequest::Other(RequestBody::Journal(report));
        _ = self.start(now, now + super::DEFAULT_TIMEOUT, head.requester(), request);
    }

    /// Abandons a request, so that it is not retried. A write may still be applied.
    pub(super) fn cancel(&mut self, RequestId(route, call): RequestId) {
        self.driver_for(route).dispatcher.cancel(call);
        self.on_ended(route, call, false);
    }

    /// Returns whether a node may still be working on a request that has failed or was cancelled.
    pub(super) fn is_abandoned(&self, RequestId(route, call): RequestId) -> bool {
        self.dispatcher(route).has_abandoned_attempts(call)
    }

    /// Returns whether a request has an attempt in flight.
    pub(super) fn awaits_response(&self, RequestId(route, call): RequestId) -> bool {
        self.dispatcher(route).awaits_response(call)
    }

    /// Records a poll event for the next turn. Each of the two `Driver`s ignores the tokens of the
    /// other.
    pub(super) fn on_event(&mut self, token: Token, readiness: Readiness) {
        self.driver.on_readiness(token, readiness);
        self.reader.on_readiness(token, readiness);
    }

    /// Gives `driver` and `reader` a turn, and returns when the next is due. `is_relaying` says
    /// that the local node passes requests on to another node, so that the connections lead to
    /// another machine.
    ///
    /// The requests are built only during this call. A serializable read therefore reflects every
    /// response that any loop had sent when the caller's request arrived.
    pub(super) fn turn(&mut self, now: Instant, is_relaying: bool) -> Instant {
        let known = lock(&self.knowledge);
        let has_new_members = !Arc::ptr_eq(&self.members, &known.members);
        self.members = Arc::clone(&known.members);
        for Driver { dispatcher, .. } in [&mut self.driver, &mut self.reader] {
            dispatcher.skips_windows = self.local.is_some() && !is_relaying;
            if let Some(cluster) = &known.cluster {
                dispatcher.use_cluster(cluster);
            }
            // Pass on the latest members. An idle `Driver` would otherwise lose the cluster if all
            // members were replaced between two of its own refreshes of that list.
            if has_new_members && !self.members.is_empty() {
                dispatcher.learn_members(&self.members);
            }
            if let Some(index) = known.header.index {
                dispatcher.read_locally_after(index);
            }
        }
        let reflected = known.header.index;
        drop(known);
        let due = self.driver.turn(now).min(self.reader.turn(now));
        // A moved node relays watches to another node, and must not later serve a read from older
        // data than their events.
        let watched = self.driver.dispatcher.watched_index();
        if self.local.is_some() && watched > reflected.unwrap_or(LogIndex(0)) {
            self.known().on_watched(watched);
        }
        due
    }

    /// Returns the next request that has finished, with its result.
    pub(super) fn next_finished(&mut self) -> Option<(RequestId, CallResult)> {
        [Route::Main, Route::Reader].into_iter().find_map(|route| {
            let (call, result) = self.driver_for(route).next_finished()?;
            self.on_ended(route, call, !result.as_ref().is_err_and(Error::is_transient));
            Some((RequestId(route, call), result))
        })
    }

    /// Forgets a request that has ended. A write counts as failed unless `is_decided`, which means
    /// that the cluster has applied or rejected it.
    fn on_ended(&mut self, route: Route, call: CallId, is_decided: bool) {
        let is_write = route == Route::Main && self.writes.remove(&call);
        if is_write && !is_decided {
            self.known().failed_writes += 1;
        }
    }

    fn dispatcher(&self, route: Route) -> &Dispatcher {
        if route == Route::Main { &self.driver.dispatcher } else { &self.reader.dispatcher }
    }

    fn driver_for(&mut self, route: Route) -> &mut Driver {
        if route == Route::Main { &mut self.driver } else { &mut self.reader }
    }

    /// Records what the response to a request says about the cluster.
    pub(super) fn on_success(&mut self, now: Instant, request: Started, reply: &Completion) {
        self.known().on_success(now, request.is_for_leader, reply);
    }

    /// Starts the probes that are due.
    pub(super) fn start_probes(&mut self, now: Instant) {
        for index in [AVAILABILITY, WARNINGS, REVOCATIONS] {
            if let Probe::Due(at, body) = &self.probes[index]
                && *at <= now
            {
                let request = NodeRequest::Other(body.clone());
                if index == AVAILABILITY {
                    self.probed_at = now;
                }
                let deadline = now + self.probe_timeout;
                let started = self.start(now, deadline, Requester::default(), request);
                self.probes[index] = Probe::Running(started.expect("a probe is within the limits"));
            }
        }
    }

    /// Returns when the next probe is due.
    pub(super) fn next_probe(&self) -> Instant {
        self.probes.iter().fold(Instant::MAX, |next, probe| match probe {
            Probe::Due(at, _) => next.min(*at),
            Probe::Running(_) => next,
        })
    }

    /// Records `result` if the request `id` is a probe, and returns whether it is.
    pub(super) fn on_finished(&mut self, now: Instant, id: RequestId, result: &CallResult) -> bool {
        match self.probes {
            [Probe::Running(probe), _, _] if probe.id == id => self.on_probed(now, probe, result),
            [_, Probe::Running(probe), _] if probe.id == id => self.on_warnings(now, probe, result),
            [_, _, Probe::Running(probe)] if probe.id == id => {
                self.on_revocations(now, probe, result)
            }
            _ => return false,
        }
        if let Ok(Completion { value: ResponseBody::Members(list), .. }) = result {
            let learners = list.records().filter(|record| record.role == MemberRole::Reader);
            self.known().learners = Some(learners.map(|record| record.id).collect());
        }
        true
    }

    /// Passes the revoked certificates to the listener. After a failure, the last ones stay in force.
    fn on_revocations(&mut self, now: Instant, probe: Started, result: &CallResult) {
        if let Ok(Completion { value: ResponseBody::Users(UserReport::Revocations(list)), .. }) =
            result
            && let Some(tls) = &self.listen_tls
        {
            tls.set_revoked_clients(Revoked::of(list.iter().map(|it| (&*it.issuer, &*it.serial))));
        }
        // During an outage, keep a request waiting, so that the list arrives with the first leader.
        let outage = result.as_ref().err().filter(|error| error.is_transient());
        let is_current = outage.is_none() && probe.is_for_leader;
        let pause = if is_current { REVOCATIONS_PAUSE } else { FIRST_PROBE_PAUSE };
        let mut query = UserQuery::Revocations;
        if let Probe::Due(at @ Instant::MAX, _) = &mut self.probes[AVAILABILITY] {
            match outage {
                None => *at = now,
                // A node without a leader still serves stale reads, so ask it for its list.
                Some(_) if probe.is_for_leader => query = UserQuery::AppliedRevocations,
                Some(error) => self.on_probe_failed(now, error),
            }
        }
        self.probes[REVOCATIONS] = Probe::Due(now + pause, RequestBody::Users(query));
    }

    /// Replaces the warnings, and logs them if one is about a new problem.
    fn on_warnings(&mut self, now: Instant, probe: Started, result: &CallResult) {
        if probe.is_for_leader && result.is_err() {
            self.probes[WARNINGS] = Probe::Due(now, RequestBody::Status);
            return;
        }
        let warnings = match result {
            Ok(Completion { value: ResponseBody::Members(list), .. }) => &list.warnings[..],
            Ok(Completion { value: ResponseBody::Status(status), .. }) => &status.warnings[..],
            // An error says nothing about the cluster's health.
            _ => &[],
        };
        if self.known().warnings.replace(warnings) {
            let text = self.known().warnings.text();
            log::warn!("the cluster reports: {text}");
        }
        let next = if self.is_identified() { RequestBody::Members } else { RequestBody::Status };
        self.probes[WARNINGS] = Probe::Due(now + WARNINGS_PAUSE, next);
    }

    /// Records the result of the probe for availability, and schedules the next one.
    ///
    /// Probes ask for the cluster id until that is known. After that they come in pairs, and need
    /// no permission. A request for the members shows that the leader can be reached. A
    /// linearizable read of the history's size then shows that the leader has a majority. A gateway
    /// with a node in its process needs no addresses of other nodes, so it repeats only the read
    /// until that fails or the term changes.
    fn on_probed(&mut self, now: Instant, probe: Started, result: &CallResult) {
        let may_be_distant = matches!(result, Ok(_) | Err(Error::TimedOut));
        let needed = if may_be_distant { now.since(self.probed_at) * 2 } else { Duration::ZERO };
        self.probe_timeout = needed.clamp(PROBE_TIMEOUT, LEADERLESS_AFTER);
        let was_identified = self.is_identified();
        // A timeout may only mean that the local node lags behind the leader. That counts as an
        // outage only once it has lasted long enough for ordinary calls to time out.
        let may_lag = self.local.is_some()
            && self.known().availability.has_succeeded_within(DEFAULT_TIMEOUT, now);
        let failed_at = self.timed_out_at.take().unwrap_or(now);
        match result {
            Ok(reply) => {
                match &reply.value {
                    ResponseBody::Members(list) => self.on_members(list),
                    ResponseBody::Status(status) => self.on_status(status),
                    _ => {}
                }
                if let Some(timeout) = self.dispatcher(probe.id.0).election_timeout() {
                    self.known().election_timeout = timeout;
                }
                // Record the reply last, because that can publish the cluster id, and the other
                // loops start calls as soon as they see it.
                self.known().on_probed(now, probe.is_for_leader, reply);
            }
            // Do not count a failure yet. If the leader responds to the next probe, the local node
            // only lags.
            Err(Error::TimedOut) if may_lag && !probe.is_for_leader => {
                self.timed_out_at = Some(now)
            }
            Err(error) => {
                self.on_probe_failed(failed_at, error);
                let (dispatcher, seen) = (&self.driver.dispatcher, self.known().header.revision);
                let successor = self.succession.check(now, error, dispatcher, &self.voters, seen);
                self.known().successor =
                    successor.map(|it| (it, Knowledge::shared(self.local.is_some())));
            }
        }
        self.probes[AVAILABILITY] = match (was_identified, self.is_identified()) {
            (true, _) if probe.is_for_leader && result.is_ok() => {
                Probe::Due(now, RequestBody::History)
            }
            (true, _) => {
                if result.is_ok() {
                    self.known().availability.on_available(now);
                    self.succession.on_available(&self.driver.dispatcher);
                }
                let leader_term = self.known().availability.leader_term;
                if self.local.is_some() && result.as_ref().is_ok_and(|it| it.term == leader_term) {
                    Probe::Due(now + HEALTHY_PROBE_PAUSE, RequestBody::History)
                } else {
                    Probe::Due(now + PROBE_PAUSE, RequestBody::Members)
                }
            }
            (false, true) => Probe::Due(now, RequestBody::Members),
            (false, false) => {
                let error = Rejection::NoCluster.error("the node has not joined one");
                self.on_probe_failed(now, &error);
                Probe::Due(now + FIRST_PROBE_PAUSE, RequestBody::Status)
            }
        };
    }

    /// Records the members in a node's status, and makes the `Driver`s of all loops use that node's
    /// cluster.
    fn on_status(&mut self, status: &NodeStatus) {
        self.voters = status.members.iter().map(|member| member.address.clone()).collect();
        if status.cluster.is_ok() {
            self.known().cluster = self.reader.dispatcher.cluster_and_address();
        }
    }

    /// Records the voters, and publishes the members for the `Driver`s of all loops.
    fn on_members(&mut self, list: &MemberList) {
        let voters = list.records().filter(|record| record.role == MemberRole::Voter);
        self.voters = voters.map(|record| record.address.clone()).collect();
        let member = |it: &MemberRecord| MemberAddress { id: it.id, address: it.address.clone() };
        self.known().members = list.records().map(member).collect();
    }

    fn on_probe_failed(&mut self, now: Instant, error: &Error) {
        let begins_outage = self.known().availability.on_failure(now);
        // While the node in this process is starting, its own log says what it is waiting for.
        if begins_outage && (self.is_identified() || self.local.is_none()) {
            // Log the cluster's warnings after the error and not instead of it, because a warning
            // can outlast its cause.
            log::warn!("the cluster is unavailable: {error}{}", self.diagnosis());
        }
    }
}
