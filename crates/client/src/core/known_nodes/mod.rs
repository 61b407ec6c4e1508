//! A client's view of the cluster: node addresses, connections, the presumed leader, and recent
//! failures.
//!
//! The list starts with the caller's endpoints and grows with the members named in each server
//! hello. Its order is the order of preference. A node that fails to respond is *demoted* for a
//! while: it is tried after the others. It is never skipped, because it may be the only node left.
//!
//! All calls share this view. Each call remembers in a [`Round`] which nodes it has tried.

mod detour;
mod hedge_delay;
mod overdue_dials;
mod recheck;
mod replacement;
mod round;

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::{ClusterId, NodeId, Term};
use kvstore_protocol::client::UnresponsiveLeader;
pub(super) use kvstore_protocol::client::properties::Route;
use kvstore_protocol::hello::{MemberAddress, ServerHello};

use self::detour::Detour;
pub(super) use self::hedge_delay::Latency;
pub use self::hedge_delay::{CALM_HEDGE_DELAY, MAX_HEDGE_DELAY};
use self::overdue_dials::OverdueDial;
pub use self::replacement::REPLACEMENT_DELAY;
pub(super) use self::round::Round;
use super::error::Error;
use super::last_error::NO_CLUSTER;
use super::last_error::{LastError, none_reachable};

/// How long an unresponsive node stays demoted, which means that it is tried after all other nodes.
/// Any message from the node ends the demotion early.
const DEMOTION: Duration = Duration::from_secs(5);
/// How long a dial, or a connection to a nearby node with an overdue response, may go without any
/// progress before the dispatcher dials again.
pub const GIVE_UP: Duration = Duration::from_secs(1);
/// The longest round-trip time that is taken into account when computing a connection's timeout.
const MAX_ROUND_TRIP: Duration = Duration::from_secs(2);

/// The error text for when the leader's advertised address connects to a node with a different id.
pub(super) const WRONG_NODE: &str = "another node responds at that address";

/// Identifies one dial and the resulting connection. Ids are never reused, so a late event from an
/// old connection cannot be mistaken for one from a new connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LinkId(pub u64);

/// The state of the client's single connection to a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum LinkState {
    #[default]
    Down,
    Dialling {
        link: LinkId,
        since: Instant,
    },
    Up {
        link: LinkId,
    },
}

/// Why an open connection takes no more attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Closing {
    /// Writing to the connection failed. The dispatcher's owner reports the loss of the connection
    /// next.
    Broken,
    /// The connection will be closed once no call awaits a response on it, and the text gives the
    /// reason. Closing it earlier would make the outcomes of those calls unknown.
    Draining(&'static str),
}

#[derive(Debug, Default)]
pub(super) struct KnownNode {
    /// Identifies the node in a [`Round`]. Its index cannot, because that changes when a node is
    /// removed.
    key: u64,
    pub(super) address: String,
    /// Whether the address is one of the caller's endpoints. Other addresses are added and removed
    /// as the members change.
    pub(super) given: bool,
    /// Whether the node serves the requests that normally go only to the caller's endpoints. This
    /// is set in a proxy once none of its endpoints is a member.
    replaces_endpoints: bool,
    pub(super) id: Option<NodeId>,
    pub(super) link: LinkState,
    /// A dial that has timed out, but stays open beside later dials because it may only be slow.
    /// The first dial to succeed becomes `link`, so this is `None` while the node is connected.
    overdue_dial: Option<OverdueDial>,
    /// An upper limit of the connection's round trip: the shortest time that its dial or any
    /// response has taken.
    round_trip: Duration,
    /// How long the latest dial may take before other nodes are dialled in parallel.
    dial_hedge_delay: Duration,
    /// The election timeout in the node's latest server hello, if that had a valid one.
    election_timeout: Option<Duration>,
    /// Whether the node's latest server hello contained a cluster id. A node that has not joined a
    /// cluster sends none.
    named_cluster: bool,
    /// Whether this endpoint must still be dialled to check that it is in the client's cluster. Set
    /// if the caller gave the address but the cluster's member list does not contain it.
    needs_check: bool,
    demoted_until: Instant,
    /// Whether reads should avoid the node, because it knew no leader or let a request become
    /// overdue. It is cleared when the node shows that it serves linearizable reads, which a server
    /// hello or a status does not show.
    holds_reads: bool,
    /// When to check whether an avoided node can serve reads again.
    recheck_at: Instant,
    closing: Option<Closing>,
    /// When a call or `AnnounceLeaders` was last sent. It is `None` before the first of the latter.
    pub(super) used_at: Option<Instant>,
    /// Whether the node holds the connection to be spare, because of its last `AnnounceLeaders`.
    pub(super) is_lookout: bool,
    /// The value of `KnownNodes::failed_dials` after the last failed dial to this node, and its
    /// time.
    failed_dial: Option<(u64, Instant)>,
    /// The number of calls that are waiting for this node's response.
    awaited: usize,
    /// The id of the request that the node responded to most recently, and the time of that
    /// response.
    pub(super) last_response: (u64, Instant),
    /// When a response or part of a message last arrived from the node, blocked output was last
    /// written, or a dial last completed a step.
    pub(super) progress_at: Instant,
    /// The earliest time at which an overdue response may cause another status request, which
    /// checks that the node is alive.
    next_check: Instant,
    /// When bytes of a request or of its response last moved. The frames of a watch do not count,
    /// because a node sends them even if no request reaches it.
    pub(super) call_progress_at: Instant,
    /// Why the last dial or request to this node failed. Cleared when a message from the node
    /// arrives.
    pub(super) last_error: Option<LastError>,
    /// The leader that this node reported most recently.
    follows: Option<NodeId>,
    /// The id of the leader, if this node redirected the client to that leader but gave its own
    /// address for it. A stale DNS name can cause that.
    pub(super) hides: Option<NodeId>,
}

/// The nodes that a client knows about.
///
/// Invariants: addresses are unique and not empty. The caller's endpoints come first and are never
/// removed. A link id belongs to at most one node.
#[derive(Debug, Default)]
pub(super) struct KnownNodes {
    pub(super) nodes: Vec<KnownNode>,
    /// The newest known leader, if any. `leader_term` is its term, or zero if no leader has been
    /// reported yet.
    leader: Option<NodeId>,
    pub(super) leader_term: Term,
    /// Whether `leader_term` is only a lower bound on the leader's term. That is the case if the
    /// leader was inferred from a successful response, which does not say in which term the node
    /// led.
    term_is_least: bool,
    /// Set while `leader` is known to be alive, but has not responded to this client.
    detour: Option<Detour>,
    /// The cluster id in the first server hello that had one, and the address of the node that sent
    /// it. The client uses only nodes of this cluster.
    pub(super) cluster: Option<(ClusterId, String)>,
    /// The id and term of the first node that reported a cluster, if it was that cluster's leader
    /// and only member. Such a node may be running from an outdated data directory.
    lone_leader: Option<(NodeId, Term)>,
    /// The error that every request fails with, once the endpoints have turned out to belong to
    /// different clusters, or the cluster has been replaced.
    pub(super) conflict: Option<Error>,
    /// Since when another cluster has held the addresses of the client's cluster without
    /// interruption.
    displaced_since: Option<Instant>,
    /// Whether the rules of `Dispatcher::become_proxy` apply.
    pub(super) is_proxy: bool,
    /// Whether the rules of `Dispatcher::rely_on_relay` apply.
    pub(super) relies_on_relay: bool,
    next_link: u64,
    next_key: u64,
    /// The number of dials that have failed, to any node.
    failed_dials: u64,
}

impl KnownNodes {
    pub(super) fn new(endpoints: &[String]) -> Self {
        let mut known = Self { next_link: 1, ..Self::default() };
        for address in endpoints {
            known.add(address, true);
        }
        known
    }

    /// Returns the sort key that decides which node is tried first; lower is better. Prefers nodes
    /// that have not failed recently. For a leader-only request, it then prefers the leader. Next
    /// come the nodes that `is_avoided` does not exclude and, for a leader-only request, those that
    /// are connected. While followers relay requests to the leader, the leader itself comes last.
    pub(super) fn rank(&self, index: usize, route: Route, now: Instant) -> impl Ord {
        let node = &self.nodes[index];
        let to_leader = route == Route::Leader;
        let is_leader = to_leader && self.is_leader(index);
        let needs_dial = to_leader && !node.is_up();
        let is_cut_off = self.detour.is_some() && self.is_leader(index);
        (is_cut_off, node.is_demoted(now), !is_leader, node.is_avoided(route), needs_dial, index)
    }

    /// Returns the error to fail the request with if trying the nodes again cannot help. That is
    /// the case if authentication with the leader failed, or if no node is connected and
    /// authentication with at least one failed. With `if_refused`, a refused connection counts like
    /// an authentication failure.
    pub(super) fn lost(&self, route: Route, if_refused: bool) -> Option<Error> {
        let unauthenticated =
            self.unreachable_leader().filter(|error| matches!(error, Error::Unauthenticated(_)));
        if route == Route::Leader && unauthenticated.is_some() {
            return unauthenticated;
        }
        let mut nodes = self.nodes.iter().filter(|node| node.takes(route));
        let is_lost = |last_error: &LastError| {
            last_error.is_unauthenticated || if_refused && last_error.is_refused
        };
        let are_lost = nodes.clone().any(|node| node.last_error.as_ref().is_some_and(is_lost))
            && nodes.all(|node| !node.is_up());
        are_lost.then(|| self.none_reachable())
    }

    /// Starts a round (pass over all nodes). A node counts as already tried if `is_too_recent`
    /// holds for the time of its last failed dial.
    pub(super) fn begin_round(&self, is_too_recent: impl Fn(Instant) -> bool) -> Round {
        let mut round = Round::new(self.failed_dials);
        for node in &self.nodes {
            if node.failed_dial.is_some_and(|(_, at)| is_too_recent(at)) {
                round.on_tried(node);
            }
        }
        round
    }

    /// Returns the index of the node connected over `link`, or `None` if the link was closed.
    pub(super) fn by_link(&self, link: LinkId) -> Option<usize> {
        self.nodes.iter().position(|node| node.link.id() == Some(link))
    }

    pub(super) fn is_leader(&self, index: usize) -> bool {
        self.leader.is_some() && self.nodes[index].id == self.leader
    }

    /// Returns whether node `index` has an advertised address that is not one of the caller's
    /// endpoints.
    pub(super) fn has_other_address(&self, index: usize) -> bool {
        self.nodes.iter().any(|node| !node.given && node.id == self.nodes[index].id)
    }

    /// Returns the known leader, once for each of its addresses.
    pub(super) fn leaders(&self) -> impl Iterator<Item = &KnownNode> {
        self.nodes.iter().filter(|node| self.leader.is_some() && node.id == self.leader)
    }

    /// Returns whether the known leader failed to respond recently and has no healthy connection at
    /// any of its addresses.
    pub(super) fn leader_is_demoted(&self, now: Instant) -> bool {
        let responds = |node: &KnownNode| node.is_up() && !node.is_demoted(now);
        self.detour.is_some()
            || self.leaders().any(|node| node.is_demoted(now)) && !self.leaders().any(responds)
    }

    /// Returns the known leader's id and term, for a request that reports the leader as
    /// unresponsive.
    pub(super) fn leader_as_unresponsive(&self, now: Instant) -> Option<UnresponsiveLeader> {
        let relay = self.is_relaying(now);
        Some(UnresponsiveLeader { id: self.leader?, term: self.leader_term, relay })
    }

    /// Returns the index of a node worth connecting to in advance: one that has not failed recently
    /// and is not connected at any of its addresses.
    pub(super) fn unconnected(&self, now: Instant) -> Option<usize> {
        let is_known = |id: Option<NodeId>| {
            id.is_some() && self.nodes.iter().any(|node| node.id == id && node.is_up())
        };
        let is_sound = |node: &KnownNode| node.link == LinkState::Down && !node.is_demoted(now);
        self.nodes.iter().position(|node| is_sound(node) && !is_known(node.id))
    }

    /// Records a dial of node `index`, and returns the id of its link.
    pub(super) fn dial(&mut self, index: usize, now: Instant) -> LinkId {
        let link = LinkId(self.next_link);
        self.next_link += 1;
        assert_eq!(self.nodes[index].link, LinkState::Down, "a node has at most one connection");
        self.nodes[index].link = LinkState::Dialling { link, since: now };
        self.nodes[index].dial_hedge_delay = self.hedge_delay(Latency::default());
        self.nodes[index].recheck_at = now + DEMOTION;
        link
    }

    /// Records a completed handshake, and returns whether it revealed a newer leader. Returns
    /// `None` if the node is not in the client's cluster, in which case the caller must close the
    /// link.
    pub(super) fn on_connected(
        &mut self,
        index: usize,
        hello: &ServerHello,
        now: Instant,
    ) -> Option<bool> {
        let KnownNode { address, needs_check, .. } = &self.nodes[index];
        match (&self.cluster, hello.cluster) {
            (Some((ours, first)), Some(theirs))
                if *ours != theirs || *needs_check && self.follows_rival(hello) =>
            {
                if *needs_check {
                    let addresses = [first.clone(), address.clone()];
                    let clusters = [*ours, theirs];
                    self.conflict.get_or_insert(Error::DifferentClusters { addresses, clusters });
                }
                return None;
            }
            (Some(_), None) => return None,
            (None, None) if self.is_proxy => return None,
            (None, Some(cluster)) => self.adopt_cluster(cluster, address.clone(), hello),
            (Some(_), Some(_)) | (None, None) => {}
        }
        self.displaced_since = None;
        let node = &mut self.nodes[index];
        node.needs_check = false;
        node.round_trip = now.since(node.link.dialling_since().unwrap_or(now)).min(MAX_ROUND_TRIP);
        node.progress_at = now;
        node.link = LinkState::Up { link: node.link.id().expect("the node has been dialled") };
        node.id = Some(hello.node);
        node.named_cluster = hello.cluster.is_some();
        node.election_timeout = hello.election_timeout();
        node.follows = hello.leader;
        if hello.leader.is_some() {
            // The node may have been dialled to check whether it serves reads again. Let that check
            // follow immediately.
            node.recheck_at = Instant::ZERO;
        }
        node.hides.take_if(|hidden| *hidden == hello.node);
        node.failed_dial = None;
        self.on_heard(index);
        self.learn(&hello.members);
        Some(hello.leader.is_some_and(|leader| self.on_leader(hello.term, leader)))
    }

    /// Restricts the client to `cluster`, which the node at `address` was the first to name. Marks
    /// the endpoints that its `hello` does not list, because they may be in another cluster.
    fn adopt_cluster(&mut self, cluster: ClusterId, address: String, hello: &ServerHello) {
        self.cluster = Some((cluster, address));
        let is_alone = hello.members.iter().all(|member| member.id == hello.node);
        if is_alone && hello.leader == Some(hello.node) {
            self.lone_leader = Some((hello.node, hello.term));
        }
        for node in &mut self.nodes {
            node.needs_check =
                node.given && hello.members.iter().all(|member| member.address != node.address);
        }
    }

    /// Returns whether the first node that responded leads a single-node cluster, but `hello` names
    /// a different leader. That first node must then be running from an outdated data directory. A
    /// hello with an earlier term proves nothing, because a removed node may still name its last
    /// leader.
    fn follows_rival(&self, hello: &ServerHello) -> bool {
        let leaders = self.lone_leader.zip(hello.leader);
        leaders.is_some_and(|((lone, term), leader)| leader != lone && hello.term >= term)
    }

    /// Returns an endpoint that must be dialled to find out which cluster it is in.
    pub(super) fn next_to_check(&self) -> Option<usize> {
        self.nodes.iter().position(|node| node.needs_check && node.link == LinkState::Down)
    }

    /// Returns the start time of the newest pending dial that checks which cluster an endpoint is
    /// in, or `None` if there is no such dial.
    pub(super) fn checking_since(&self) -> Option<Instant> {
        let unchecked = self.nodes.iter().filter(|node| node.needs_check);
        unchecked.filter_map(|node| node.link.dialling_since()).max()
    }

    /// Returns the connections whose server hello had no cluster id. Those nodes may since have
    /// joined a different cluster than the client's, so the connections should not be kept.
    pub(super) fn links_without_cluster(&self) -> impl Iterator<Item = LinkId> {
        let without_cluster = self.nodes.iter().filter(|node| node.is_up() && !node.named_cluster);
        without_cluster.filter_map(|node| node.link.id())
    }

    /// Marks a node as healthy because a message from it has arrived: clears its last error, and
    /// stops trying it after the other nodes.
    fn on_heard(&mut self, index: usize) {
        if self.is_leader(index) {
            self.detour = None;
        }
        let node = &mut self.nodes[index];
        node.demoted_until = Instant::ZERO;
        node.last_error = None;
    }

    /// Records a lost connection or a failed dial. A failed dial counts as a try in the current
    /// round of every call.
    pub(super) fn on_lost(&mut self, index: usize, now: Instant, why: LastError) {
        let node = &mut self.nodes[index];
        let was_dialled = node.link.dialling_since().is_some();
        node.link = LinkState::Down;
        if was_dialled {
            self.failed_dials += 1;
            node.failed_dial = Some((self.failed_dials, now));
            node.needs_check = false;
        }
        if was_dialled || node.awaited > 0 || node.closing == Some(Closing::Broken) {
            node.demote(now, why);
        }
        node.awaited = 0;
        node.closing = None;
        (node.used_at, node.is_lookout) = (None, false);
        self.check_for_replacement(now);
    }

    /// Stops using the connection to node `index`, so that the next attempt on that node opens a
    /// new one.
    pub(super) fn drain(&mut self, index: usize, why: &'static str) {
        self.nodes[index].closing.get_or_insert(Closing::Draining(why));
    }

    /// Returns a connection that must be given up now, and why: its dial has timed out, or it has
    /// been drained.
    pub(super) fn next_to_close(&self, now: Instant) -> Option<(LinkId, &'static str)> {
        self.nodes.iter().find_map(|node| match (node.link, node.closing) {
            _ if node.overdue_dial_timeout() <= now => {
                Some((node.overdue_dial?.link, "no response"))
            }
            (LinkState::Dialling { link, .. }, _) if node.dial_timeout() <= now => {
                Some((link, "no response"))
            }
            (LinkState::Up { link }, Some(Closing::Draining(why))) if node.awaited == 0 => {
                Some((link, why))
            }
            _ => None,
        })
    }

    /// Demotes the node on `link` (tries it last for a while), and keeps reads away from it.
    pub(super) fn on_unresponsive(&mut self, link: LinkId, now: Instant) {
        if let Some(index) = self.by_link(link) {
            self.on_overdue(index, now);
            self.avoid(index, now);
        }
    }

    /// Demotes node `index` until its next response, because one is overdue.
    pub(super) fn on_overdue(&mut self, index: usize, now: Instant) {
        self.nodes[index].demote(now, "no response");
    }

    /// Demotes node `index` (tries it last for a while), because writing to it failed. It gets no
    /// new attempt until the loss of the connection is reported.
    pub(super) fn on_broken(&mut self, index: usize, now: Instant) {
        self.nodes[index].closing = Some(Closing::Broken);
        self.nodes[index].demote(now, "connection broken");
    }

    /// Demotes (tries last) the nodes whose dial has taken at least its hedge delay.
    pub(super) fn note_slow_dials(&mut self, now: Instant) {
        for node in self.nodes.iter_mut().filter(|node| node.slow_dial(now).is_some()) {
            // Keep the previous dial's error, which is more informative than a timeout.
            let why = node.last_error.take().unwrap_or_else(|| "no response".into());
            node.demote(now, why);
        }
    }

    /// Returns whether a dial that started at or after `began` has taken at least its hedge delay.
    ///
    /// Ignores a dial that only checks which cluster an endpoint is in. That endpoint is not a
    /// listed member, so its slowness is no reason to send a request to all members.
    pub(super) fn has_slow_dial(&self, now: Instant, began: Instant) -> bool {
        let mut members = self.nodes.iter().filter(|node| !node.needs_check);
        members.any(|node| node.slow_dial(now).is_some_and(|since| began <= since))
    }

    pub(super) fn has_failed_dial(&self) -> bool {
        self.failed_dials > 0
    }

    pub(super) fn is_dialling(&self) -> bool {
        self.nodes.iter().any(|node| node.link.dialling_since().is_some())
    }

    /// Returns the earliest time at which a pending dial times out.
    pub(super) fn next_dial_timeout(&self) -> Instant {
        let timeouts =
            self.nodes.iter().map(|node| node.dial_timeout().min(node.overdue_dial_timeout()));
        timeouts.min().unwrap_or(Instant::MAX)
    }

    /// Returns the earliest time at which a pending dial reaches its hedge delay or times out.
    pub(super) fn next_dial_due(&self, now: Instant) -> Instant {
        let hedges = self.nodes.iter().map(KnownNode::dial_hedge_at);
        hedges.filter(|at| now < *at).fold(self.next_dial_timeout(), Instant::min)
    }

    /// Returns the connection to the leader, if one is open.
    fn leader_link(&self) -> Option<LinkId> {
        self.leaders().find(|node| node.is_up())?.link.id()
    }

    /// Returns whether it is time to check with a status request that node `index` is alive. If so,
    /// allows no other check before `next`.
    pub(super) fn take_check(&mut self, index: usize, now: Instant, next: Instant) -> bool {
        let is_due = self.nodes[index].next_check <= now;
        if is_due {
            self.nodes[index].next_check = next;
        }
        is_due
    }

    /// Records that a call has sent an attempt to the node.
    pub(super) fn on_asked(&mut self, index: usize, now: Instant) {
        let node = &mut self.nodes[index];
        node.awaited += 1;
        (node.used_at, node.is_lookout) = (node.used_at.map(|_| now), false);
    }

    /// Records that a call no longer waits for a response on `link`.
    pub(super) fn on_not_awaited(&mut self, link: LinkId) {
        let index = self.by_link(link).expect("a lost link has no attempts in flight");
        self.nodes[index].awaited -= 1;
    }

    /// Records that the node has responded to `request`.
    pub(super) fn on_response(&mut self, index: usize, request: u64, now: Instant) {
        self.nodes[index].last_response = (request, now);
        self.on_progress(index, now, true);
        self.on_heard(index);
    }

    /// Records that bytes have moved on the connection to the node, and whether they belong to a
    /// call.
    pub(super) fn on_progress(&mut self, index: usize, now: Instant, is_of_call: bool) {
        self.nodes[index].progress_at = now;
        if is_of_call {
            self.nodes[index].call_progress_at = now;
        }
    }

    /// Handles a `NotLeader` redirect from node `from`, and returns whether it names a leader of a
    /// newer term.
    ///
    /// A redirect to the node itself is ignored. Only a redirect with a newer term is followed
    /// immediately. Otherwise the named node is still tried only once per pass over the nodes, so
    /// two nodes that point at each other cannot cause a busy loop.
    pub(super) fn on_not_leader(
        &mut self,
        from: usize,
        term: Term,
        leader: Option<MemberAddress>,
    ) -> bool {
        if self.is_leader(from) {
            self.leader = None;
            self.detour = None;
        }
        let node = &mut self.nodes[from];
        node.follows = leader.as_ref().map(|leader| leader.id);
        node.hides = None;
        let Some(leader) = leader.filter(|leader| Some(leader.id) != node.id) else { return false };
        // The redirect gives this node's address for the leader, which a stale DNS name can cause.
        if node.address == leader.address {
            node.hides = Some(leader.id);
        }
        self.add_member(&leader);
        self.on_leader(term, leader.id)
    }

    /// Records that node `from` knows no leader.
    pub(super) fn on_no_leader(&mut self, from: usize, now: Instant) {
        self.nodes[from].follows = None;
        self.avoid(from, now);
    }

    /// Records that node `from` is in no cluster, and demotes it so that other nodes are tried
    /// first.
    pub(super) fn on_no_cluster(&mut self, from: usize, now: Instant) {
        self.nodes[from].follows = None;
        self.nodes[from].demote(now, NO_CLUSTER);
    }

    /// Returns the error to report if connected nodes follow a leader that this client cannot
    /// reach.
    pub(super) fn unreachable_leader(&self) -> Option<Error> {
        if self.leader_link().is_some() {
            return None;
        }
        let leader = self.leader?;
        let unreachable = |address: &str, cause: &str| Error::LeaderUnreachable {
            leader,
            address: address.to_owned(),
            cause: cause.to_owned(),
        };
        let hides = |node: &&KnownNode| node.hides == Some(leader) && node.follows == Some(leader);
        if let Some(node) = self.nodes.iter().find(hides) {
            return Some(unreachable(&node.address, WRONG_NODE));
        }
        let follows = |node: &KnownNode| node.follows == Some(leader) && node.is_up();
        let is_followed = self.nodes.iter().any(follows);
        // Search backwards to find the advertised address, since the caller's endpoints come first.
        let mut places = self.nodes.iter().rev().filter(|node| node.id == Some(leader));
        let (address, error) =
            places.find_map(|node| Some((&node.address, node.last_error.as_ref()?)))?;
        is_followed
            .then(|| error.local_error(address).unwrap_or_else(|| unreachable(address, &error.why)))
    }

    /// Records a report that `leader` leads in `term`, and returns whether that is new information.
    pub(super) fn on_leader(&mut self, term: Term, leader: NodeId) -> bool {
        if term < self.leader_term || term == self.leader_term && self.leader.is_some() {
            return false;
        }
        let was_seen_to_lead = self.term_is_least && self.leader == Some(leader);
        let is_news = term > self.leader_term && !was_seen_to_lead;
        self.leader = Some(leader);
        self.leader_term = term;
        self.term_is_least = false;
        if is_news {
            self.detour = None;
            // Try the new leader first, even if it failed recently. The exception is a node that
            // has not responded to an attempt in flight: it is still tried last, whatever other
            // nodes report about it.
            let is_it = |node: &&mut KnownNode| node.id == Some(leader) && node.awaited == 0;
            for node in self.nodes.iter_mut().filter(is_it) {
                node.failed_dial = None;
                node.demoted_until = Instant::ZERO;
            }
        }
        is_news
    }

    /// Records that `leader` served a request that only a leader can serve. Returns whether that is
    /// new information.
    ///
    /// The node may have been deposed since, so the response does not give the term in which it
    /// led. But each term has at most one leader. `term_before` is the term of the known leader
    /// when the request was sent. If that is still the known term, a different leader must have a
    /// later one.
    pub(super) fn on_led(&mut self, leader: NodeId, term_before: Term) -> bool {
        if self.leader == Some(leader) || self.leader_term != term_before {
            return false;
        }
        if self.leader.is_some() {
            // Saturate, because the term came from a node and a bogus value must not panic the
            // client.
            self.leader_term = Term(self.leader_term.0.saturating_add(1));
        }
        self.leader = Some(leader);
        self.term_is_least = true;
        self.detour = None;
        true
    }

    /// Returns the error to report when no node could be reached.
    pub(super) fn none_reachable(&self) -> Error {
        let unresponsive = LastError::from("no response");
        let errors = self.nodes.iter().map(|node| (&node.address, node.last_error.as_ref()));
        none_reachable(errors.map(|(address, error)| (address, error.unwrap_or(&unresponsive))))
    }

    /// Updates the known addresses from a node's member list. Drops addresses that are no longer
    /// listed, unless the caller gave them or they are connected or being dialled. A member with an
    /// empty address keeps its known addresses, because the reporting node may simply not know
    /// them.
    pub(super) fn learn(&mut self, members: &[MemberAddress]) {
        for member in members {
            self.add_member(member);
        }
        if !members.is_empty() {
            let is_it = |member: &MemberAddress, node: &KnownNode| {
                if member.address.is_empty() {
                    node.id == Some(member.id)
                } else {
                    node.address == member.address
                }
            };
            let is_listed = |node: &KnownNode| members.iter().any(|member| is_it(member, node));
            let is_open =
                |node: &KnownNode| node.link != LinkState::Down || node.overdue_dial.is_some();
            self.nodes.retain(|node| node.given || is_open(node) || is_listed(node));
            // An endpoint that is connected but not listed is another name for a member.
            let is_member = |node: &KnownNode| is_listed(node) || node.is_up();
            let has_endpoint = self.nodes.iter().any(|node| node.given && is_member(node));
            for node in &mut self.nodes {
                node.replaces_endpoints = self.is_proxy && !has_endpoint;
            }
        }
    }

    pub(super) fn add_member(&mut self, member: &MemberAddress) {
        self.add(&member.address, false);
        let node = self.nodes.iter_mut().find(|node| node.address == member.address);
        if let Some(node) = node.filter(|node| !node.is_up()) {
            node.id = Some(member.id);
        }
    }

    pub(super) fn add(&mut self, address: &str, given: bool) {
        let is_known = self.nodes.iter().any(|node| node.address == address);
        if !address.is_empty() && !is_known && !self.relies_on_relay {
            self.next_key += 1;
            let (key, address) = (self.next_key, address.to_owned());
            self.nodes.push(KnownNode { key, address, given, ..KnownNode::default() });
        }
    }
}

impl KnownNode {
    /// Returns whether the node is connected, and has sent its server hello.
    pub(super) fn is_up(&self) -> bool {
        matches!(self.link, LinkState::Up { .. })
    }

    /// Returns whether no call waits for the node.
    pub(super) fn is_idle(&self) -> bool {
        self.awaited == 0
    }

    /// Returns whether the node cannot be tried until its connection is closed or its slow dial
    /// ends. With `skip_dialling`, any pending dial counts as slow.
    pub(super) fn is_blocked(&self, now: Instant, skip_dialling: bool) -> bool {
        match self.link {
            LinkState::Dialling { .. } => skip_dialling || self.slow_dial(now).is_some(),
            LinkState::Down | LinkState::Up { .. } => self.closing.is_some(),
        }
    }

    /// Returns whether a dial to this node is pending, and within its hedge delay.
    pub(super) fn has_recent_dial(&self, now: Instant) -> bool {
        matches!(self.link, LinkState::Dialling { .. }) && self.slow_dial(now).is_none()
    }

    /// Returns when the pending dial times out unless it makes progress, or [`Instant::MAX`] if
    /// there is none. A dial takes up to four round trips, so only each step has a time limit.
    fn dial_timeout(&self) -> Instant {
        let since = self.link.dialling_since();
        since.map_or(Instant::MAX, |since| since.max(self.progress_at) + GIVE_UP)
    }

    /// Records that the node has responded to a request within `took`.
    pub(super) fn on_round_trip(&mut self, took: Duration) {
        self.round_trip = self.round_trip.min(took);
    }

    /// Returns how long the connection may make no progress while a response is overdue. This
    /// leaves time for the status request that checks whether the node is alive, which is sent
    /// after half of [`GIVE_UP`] and needs a round trip.
    pub(super) fn stall_timeout(&self) -> Duration {
        GIVE_UP.max(GIVE_UP / 2 + self.round_trip * 2)
    }

    /// Returns when the pending dial becomes slow, or [`Instant::MAX`] if there is none. Each of its
    /// round trips may take the hedge delay, as long as the whole dial is within the calm one.
    fn dial_hedge_at(&self) -> Instant {
        self.link.dialling_since().map_or(Instant::MAX, |since| {
            (since.max(self.progress_at) + self.dial_hedge_delay).min(since + CALM_HEDGE_DELAY)
        })
    }

    /// Returns when the pending dial began, if it is slow.
    fn slow_dial(&self, now: Instant) -> Option<Instant> {
        self.link.dialling_since().filter(|_| self.dial_hedge_at() <= now)
    }

    pub(super) fn is_demoted(&self, now: Instant) -> bool {
        now < self.demoted_until
    }

    fn demote(&mut self, now: Instant, why: impl Into<LastError>) {
        self.demoted_until = now + DEMOTION;
        self.recheck_at = now + DEMOTION;
        self.last_error = Some(why.into());
    }

    pub(super) fn takes(&self, route: Route) -> bool {
        self.given || self.replaces_endpoints || route != Route::Given
    }
}

impl LinkState {
    /// Returns when the dial began, if one is in progress.
    fn dialling_since(self) -> Option<Instant> {
        if let LinkState::Dialling { since, .. } = self { Some(since) } else { None }
    }

    pub(super) fn id(self) -> Option<LinkId> {
        match self {
            LinkState::Down => None,
            LinkState::Dialling { link, .. } | LinkState::Up { link } => Some(link),
        }
    }
}
