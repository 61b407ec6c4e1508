//! One client's conversation with a cluster, without its sockets.
//!
//! A [`Session`] knows what to ask, of whom, under which number, when to ask somebody else, and
//! what may be said at the end. It owns no socket, no thread and no clock: events and the time come
//! in as arguments, [`Action`]s are pulled out, and the same inputs give the same outputs. The
//! blocking [`Client`](crate::client::Client) drives it over TCP, the simulator over a simulated network.
//!
//! # How it asks
//!
//! A write goes to the leader, as far as one is known from a [`ServerHello`] or a `NotLeader`; else to
//! any node, which keeps it for 150 ms and answers when it knows better. A read goes to the first
//! node of the caller's list that answers. Every copy of a write has the same client id and
//! sequence number, so it is applied once however many arrive.
//!
//! | what happens | what follows |
//! |---|---|
//! | a redirect that is news (a higher term) | that leader is asked at once |
//! | a connection breaks, or the leader cannot be dialled | all others are asked at once, and told that this leader is silent |
//! | the leader is silent for [`LEADER_HEDGE_DELAY`], or twice as long as it took lately | the same; its late answer is still welcome |
//! | a node that does not lead is silent for [`PARKED_HEDGE_DELAY`], one that reads for [`READ_HEDGE_DELAY`] | all others are asked at once |
//! | a node under another address than its own names a leader that cannot be dialled | that address is dialled anew: it may be a load balancer's |
//! | it goes on asking for [`SPARE_PAUSE_MIN`] and longer | it connects to the others, one by one |
//! | nobody can be asked, and somebody's certificate is not accepted | the end: more dials would not help |
//! | nobody listens where a node is asked for its status | the same |
//! | every node had its turn | a pause of [`PAUSE_MIN`] to [`PAUSE_MAX`], then a new round |
//! | no byte moved on a connection for [`GIVE_UP`] after that patience | it is given up, and dialled anew |
//!
//! Patience with a leader is short since asking others is cheap: they keep the copy and drop it if
//! the leader is well after all. It is longer with a follower, which may keep a request for 150 ms
//! in good faith. Pauses never grow: in a cluster of this size the clients are not the problem, and
//! a client that sleeps through the election's end is. In a round every node is asked at most
//! once, or twice if its connection broke, so nodes that redirect in circles cost one round.
//!
//! # Endpoints of different clusters
//!
//! A node that restarts without its data may bootstrap a cluster that lists none of the other members. So before the
//! session sends anything to the first cluster that responds, it dials every endpoint that this cluster does not list, and
//! waits up to [`ENDPOINT_CHECK_TIMEOUT`] for them. If one names another cluster, every request fails with
//! [`Error::DifferentClusters`]. So it does if the first responder leads alone and an endpoint has another leader, in the
//! same or a later term. Each endpoint is checked once in the life of a session.
//!
//! # What it reports
//!
//! A result, a definite error, or [`Error::Unknown`]; the table of it stands above
//! `src/client/core/attempts.rs`. Unknown is sticky: once a copy of a write may be in a log, no later
//! refusal makes it undone.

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

/// How long the leader may be silent before others are asked beside it; longer if twice as long as
/// it took lately is longer. Asking others is cheap only for a leader that is gone: one that is busy
/// would get busier with the copies, take longer, and be asked for more of them.
pub const LEADER_HEDGE_DELAY: Duration = Duration::from_millis(100);
/// The longest patience with a leader, however long it took lately.
pub const LEADER_HEDGE_DELAY_MAX: Duration = Duration::from_secs(1);
/// The same for another node that was sent what only the leader takes: it may keep it for 150 ms.
pub const PARKED_HEDGE_DELAY: Duration = Duration::from_millis(200);
/// The same for a read: the node may have to wait for an election to end.
pub const READ_HEDGE_DELAY: Duration = Duration::from_millis(250);
/// The same for a hand-over, which lasts until the new leader leads.
pub const TRANSFER_HEDGE_DELAY: Duration = Duration::from_secs(2);
/// The same for the next bytes of a backup: other work may delay them.
pub const BACKUP_HEDGE_DELAY: Duration = Duration::from_secs(2);
/// How long a request waits for endpoints that the cluster does not list, at most a quarter of its timeout.
pub const ENDPOINT_CHECK_TIMEOUT: Duration = Duration::from_millis(250);
/// How long a connection on which we wait may stay without a byte after that patience ended.
pub const GIVE_UP: Duration = Duration::from_secs(1);
/// The shortest pause between two rounds.
pub const PAUSE_MIN: Duration = Duration::from_millis(2);
/// The longest pause between two rounds.
pub const PAUSE_MAX: Duration = Duration::from_millis(20);
/// So close to its deadline a write whose copies were all refused is not sent once more: the answer
/// might come too late, and the definite no that its caller is due would become an unknown outcome.
const LAST_ATTEMPT_MARGIN: Duration = Duration::from_millis(100);
/// A session that has been connected for so long, or up to twice that, connects to one more node, which it does not need
/// yet: should the leader die, that one can be asked without a dial and a handshake first.
pub const SPARE_PAUSE_MIN: Duration = Duration::from_millis(500);
/// The pause doubles each time, up to this: a node may be gone for good.
pub const SPARE_PAUSE_MAX: Duration = Duration::from_secs(64);
/// What may take long in good faith, a snapshot or a backup, ends earlier than at its deadline if no node is at it for
/// so long.
pub const TAKEN_WITHIN: Duration = Duration::from_secs(5);
/// How many times longer the pause is after `Busy`: a full queue needs time, not more requests.
pub const BUSY_FACTOR: u32 = 5;

/// What the driver of a session has to do next.
#[derive(Debug)]
pub enum Action {
    /// Dial, say hello, and report [`Session::on_connected`] or [`Session::on_lost`].
    Dial {
        /// Names the connection from now on.
        link: LinkId,
        /// The `HOST:PORT` to dial.
        address: String,
    },
    /// Send a request over a connection that is up.
    Send {
        /// The connection.
        link: LinkId,
        /// The request.
        request: Request,
    },
    /// Close this connection, or stop dialling it. Nothing that it still says is listened to.
    Close {
        /// The connection.
        link: LinkId,
    },
    /// Nothing to do before this moment, unless an event comes first.
    Wait {
        /// When to pull again at the latest.
        until: Instant,
    },
    /// The request is over. Pulled once; the next one may begin.
    Finished(Result<Completion, Error>),
}

/// A node's answer, never a refusal, and how it came about.
pub type Completion = Reply<ResponseBody>;

/// What the caller wants.
#[derive(Clone, Debug)]
enum Call {
    Write(Operation),
    Other(RequestBody),
}

impl Call {
    /// Which nodes may answer.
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

/// The request under way.
#[derive(Debug)]
struct Pending {
    asked: Call,
    named_by: NamedBy,
    /// Of a write: its name, from its first copy on.
    identity: Option<WriteId>,
    began: Instant,
    deadline: Instant,
    /// Of what may take long: since when no node is at it.
    untaken_since: Option<Instant>,
    attempts: Attempts,
    /// Someone was silent or broke off: ask everybody at once.
    fan_out: bool,
    /// Every node had its turn; the next round begins then.
    pause_until: Option<Instant>,
    /// The session was found expired, and was replaced for this request.
    renewed: bool,
    /// The newest definite refusal that was no reason to stop.
    rejection: Option<Error>,
    /// A revision that the cluster had reached before the first copy was sent.
    revision_before: Revision,
}

/// One client's conversation with a cluster; see the [module](self).
///
/// *Commands*: [`begin_write`](Self::begin_write), [`begin`](Self::begin),
/// [`farewell`](Self::farewell). *Inputs*: the methods `on_…`. *Output*: [`pull`](Self::pull), to
/// be called after each of them until it says [`Action::Wait`].
///
/// Invariants: one request at a time; every copy of a write carries the same identity, but where
/// no copy can have been applied and the session is renewed; a request ends at its deadline; once a welcome has named a
/// cluster, there are connections only to nodes whose welcome named that one.
#[derive(Debug)]
pub struct Session {
    known: KnownNodes,
    ephemeral: EphemeralSession,
    pending: Option<Pending>,
    finished: Option<Result<Completion, Error>>,
    closing: Vec<LinkId>,
    /// The cluster time that was heard last, and when.
    cluster_time: Option<(ClusterTime, Instant)>,
    /// The highest revision heard of.
    revision: Revision,
    /// When to connect to one more node, and how long to wait at least before the one after that.
    next_spare: (Instant, Duration),
    /// How long leaders took for a write lately: a mean in which the last one counts for a quarter.
    usual: Duration,
    next_request: u64,
    rng: StdRng,
}

impl Session {
    /// A session that starts from these `HOST:PORT`s, in order of preference. The seed decides its
    /// jitter and the random half of its ids: two clients of a cluster need different ones.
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

    /// Begins a write: under a number of this session, or under the caller's identity.
    ///
    /// # Panics
    /// While another request is under way.
    pub fn begin_write(
        &mut self,
        now: Instant,
        deadline: Instant,
        operation: Operation,
        identity: Option<WriteId>,
    ) {
        self.begin_request(now, deadline, Call::Write(operation), identity);
    }

    /// Begins a request that is no write.
    ///
    /// # Panics
    /// While another request is under way, or with [`RequestBody::Write`].
    pub fn begin(&mut self, now: Instant, deadline: Instant, body: RequestBody) {
        assert!(!matches!(body, RequestBody::Write(_)), "writes begin with begin_write, which names them");
        self.begin_request(now, deadline, Call::Other(body), None);
    }

    /// The last word of a client that leaves: a write which closes the session that it made for
    /// itself, where that is safe and the leader is connected. Nobody waits for the answer.
    pub fn farewell(&mut self) -> Option<(LinkId, Request)> {
        let link = self.known.leader_link().filter(|_| self.pending.is_none())?;
        let WriteId { client, sequence } = self.ephemeral.take_to_close()?;
        let (id, time_left_ms) = (self.take_request_id(), 1_000);
        let operation = Operation::CloseSession { client: client.clone() };
        let body = RequestBody::Write(Write { client, sequence, acknowledged: sequence, operation });
        Some((link, Request { id, time_left_ms, unresponsive_leader: None, body }))
    }

    /// A dial succeeded and the node said welcome.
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
            self.put_off_spare(now);
        }
        // The leader's clock runs; others know the time of what they applied last.
        if server_hello.leader == Some(server_hello.node)
            || self.cluster_time_at(now) < Some(server_hello.cluster_time)
        {
            self.cluster_time = Some((server_hello.cluster_time, now));
        }
        self.on_revision(server_hello.revision);
    }

    /// The cluster time now, about: it may have stood still. Nothing but a detour depends on that, since the cluster
    /// refuses an id that is too old for it, or too far ahead, and tells the time.
    fn cluster_time_at(&self, now: Instant) -> Option<ClusterTime> {
        self.cluster_time.map(|(time, heard)| time.plus(now.since(heard)))
    }

    /// A dial failed, or a connection was lost.
    pub fn on_lost(&mut self, now: Instant, link: LinkId, why: impl Into<LastError>) {
        let Some(index) = self.known.by_link(link) else { return };
        if matches!(self.known.node(index).link, LinkState::Up { .. }) {
            self.next_spare.1 = SPARE_PAUSE_MIN;
            self.put_off_spare(now);
        }
        let had_attempt = self.drop_attempts_on(link);
        self.known.on_lost(index, now, why.into());
        if let Some(pending) = self.pending.as_mut().filter(|_| had_attempt) {
            pending.fan_out = true;
        }
    }

    /// Closes a connection of which nothing more is expected.
    fn give_up(&mut self, now: Instant, link: LinkId, why: &str) {
        self.on_lost(now, link, why);
        self.closing.push(link);
    }

    /// This request could not be written whole; the connection is about to be lost, and the
    /// node is not asked again before that.
    pub fn on_not_sent(&mut self, now: Instant, link: LinkId, request: u64) {
        self.ephemeral.on_not_sent(request, link);
        if let Some(pending) = &mut self.pending
            && pending.attempts.on_not_sent(request, link)
        {
            pending.fan_out = true;
            self.known.on_broken(link, now);
        }
    }

    /// Bytes moved on a connection, in either direction, that are no whole answer yet.
    pub fn on_progress(&mut self, now: Instant, link: LinkId) {
        let Some(pending) = &mut self.pending else { return };
        for attempt in pending.attempts.in_flight().iter_mut().filter(|attempt| attempt.link == link) {
            attempt.give_up_at = attempt.give_up_at.max(now + GIVE_UP);
        }
    }

    /// A node answered.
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
                // Only the welcome of a new connection can tell which cluster the node joins.
                if self.known.links_without_cluster().any(|other| other == link) {
                    self.give_up(now, link, NO_CLUSTER);
                }
            }
            None => self.ephemeral.on_stray_response(request, link, &response.body),
        }
    }

    /// What to do now. To be called until it says [`Action::Wait`].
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
            let error = self.error_at_deadline().expect("it is under way");
            self.finish(Err(error));
            return self.pull(now);
        }
        self.ask(now)
    }

    /// The members as far as they are known: ids and addresses.
    #[must_use]
    pub fn members(&self) -> Vec<MemberAddress> {
        let known = |node: &KnownNode| node.id.map(|id| MemberAddress { id, address: node.address.clone() });
        self.known.nodes().iter().filter_map(known).collect()
    }

    /// The addresses that the caller gave.
    pub(in crate::client) fn endpoints(&self) -> BTreeSet<String> {
        self.known.nodes().iter().filter(|node| node.given).map(|node| node.address.clone()).collect()
    }

    /// Why the first of them could not be asked last time.
    pub(in crate::client) fn first_error(&self) -> LastError {
        self.known.node(0).last_error.clone().unwrap_or_else(|| "no answer".into())
    }

    fn begin_request(&mut self, now: Instant, deadline: Instant, asked: Call, identity: Option<WriteId>) {
        assert!(self.pending.is_none() && self.finished.is_none(), "one request at a time");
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
