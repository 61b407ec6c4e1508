//! The nodes as one client knows them: addresses, links, who seems to lead, who was silent lately.
//!
//! Addresses come from the caller first and from every [`ServerHello`] after it. The order of the list
//! is the order of preference. A node that failed to answer is *demoted* for a while: it is asked
//! after the others, never left out, so that nothing is ever waited for while it is the last hope.

use super::error::Error;
use super::last_error::{LastError, none_reachable};
use crate::time::{Duration, Instant};
use crate::types::{ClusterId, NodeId, Term};
use crate::wire::client::UnresponsiveLeader;
use crate::wire::hello::{MemberAddress, ServerHello};

/// How long a node that failed to answer stands behind the others, unless it is heard again.
const DEMOTION: Duration = Duration::from_secs(5);
/// How long a dial may take before others are dialled beside it.
pub(super) const DIAL_HEDGE_DELAY: Duration = Duration::from_millis(100);
/// How long a dial, its handshake included, may take at all.
pub(in crate::client) const DIAL_LIMIT: Duration = Duration::from_secs(1);

/// The trouble with an address of the leader that leads to somebody else.
pub(super) const WRONG_NODE: &str = "another node answers there";
/// The trouble with a node that has an empty directory.
pub(super) const NO_CLUSTER: &str = "in no cluster";

/// One dial and the connection that comes of it. Never used twice, so that what an old connection
/// has still to say cannot be taken for a new one's words.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LinkId(pub u64);

/// Which nodes may answer a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Route {
    /// Only the leader takes it; others redirect, or keep it until they know one.
    Leader,
    /// Any node, in the order of the list.
    Any,
    /// Only those that the caller gave: the question is about that very node.
    Given,
}

/// The state of the one connection to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LinkState {
    Down,
    Dialling { link: LinkId, since: Instant },
    Up { link: LinkId },
}

#[derive(Debug)]
pub(super) struct KnownNode {
    pub(super) address: String,
    /// Whether the caller gave the address; others come and go with the members.
    pub(super) given: bool,
    pub(super) id: Option<NodeId>,
    pub(super) link: LinkState,
    /// Whether its last welcome named a cluster.
    named_cluster: bool,
    /// The caller gave the address, the cluster does not list it, and no dial has shown yet which cluster it is in.
    needs_check: bool,
    demoted_until: Instant,
    /// It had its turn in this round.
    asked: bool,
    /// It lost its connection in this round already and was given a second turn for it.
    second_chance: bool,
    /// A copy of the present request waits for its answer.
    awaited: bool,
    /// Why it could not be asked last time.
    pub(super) last_error: Option<LastError>,
    /// The leader that it named last.
    follows: Option<NodeId>,
    /// The leader that it said last to be at its own address.
    pub(super) hides: Option<NodeId>,
}

/// The nodes that a client knows.
///
/// Invariants: no two nodes have one address; addresses are not empty; the caller's stand first and
/// stay; a link id belongs to at most one node.
#[derive(Debug)]
pub(super) struct KnownNodes {
    nodes: Vec<KnownNode>,
    /// The newest leader heard of and its term. Zero and none: nothing heard.
    leader: Option<NodeId>,
    leader_term: Term,
    /// The leader is known by what it did: its term may be a later one.
    term_is_least: bool,
    /// The first cluster that a node named, and that node's address.
    cluster: Option<(ClusterId, String)>,
    /// The first responder and its term, if it led the cluster as its only member.
    lone_leader: Option<(NodeId, Term)>,
    /// The error for all requests, once a checked endpoint has named another cluster.
    conflict: Option<Error>,
    next_link: u64,
}

impl KnownNodes {
    pub(super) fn new(endpoints: &[String]) -> Self {
        let mut known = Self {
            nodes: Vec::new(),
            leader: None,
            leader_term: Term::ZERO,
            term_is_least: false,
            cluster: None,
            lone_leader: None,
            conflict: None,
            next_link: 1,
        };
        endpoints.iter().for_each(|address| known.add(address, true));
        known
    }

    /// The node to turn to next in this round; with `at_once`, only one to which something can be
    /// done now, so that a dial under way does not hold up the others.
    pub(super) fn next(&self, route: Route, now: Instant, at_once: bool) -> Option<usize> {
        let may_ask = |index: &usize| {
            let node = &self.nodes[*index];
            node.takes(route) && !node.asked && !node.awaited && !node.is_stuck(now, at_once)
        };
        (0..self.nodes.len()).filter(may_ask).min_by_key(|index| self.rank(*index, route, now))
    }

    /// Lower is better: not demoted, then the leader, then a node that can be asked without a dial.
    fn rank(&self, index: usize, route: Route, now: Instant) -> (bool, bool, bool, usize) {
        let node = &self.nodes[index];
        let to_leader = route == Route::Leader;
        let is_leader = to_leader && self.is_leader(index);
        let needs_dial = to_leader && !matches!(node.link, LinkState::Up { .. });
        (node.is_demoted(now), !is_leader, needs_dial, index)
    }

    /// What to say if another round would find the same: the leader that others follow bars this client or is barred by it;
    /// or nobody can be asked, since some do. With `if_refused` it is enough that nobody listens there now.
    pub(super) fn lost(&self, route: Route, if_refused: bool) -> Option<Error> {
        let unauthenticated =
            self.unreachable_leader().filter(|error| matches!(error, Error::Unauthenticated(_)));
        if route == Route::Leader && unauthenticated.is_some() {
            return unauthenticated;
        }
        let mut nodes = self.nodes.iter().filter(|node| node.takes(route));
        let is_lost =
            |last_error: &LastError| last_error.is_unauthenticated || if_refused && last_error.is_refused;
        let are_lost = nodes.clone().any(|node| node.last_error.as_ref().is_some_and(is_lost))
            && nodes.all(|node| !matches!(node.link, LinkState::Up { .. }));
        are_lost.then(|| self.none_reachable())
    }

    /// Whether another round would find somebody to ask.
    pub(super) fn another_round_helps(&self, route: Route, now: Instant) -> bool {
        self.nodes.iter().any(|node| node.takes(route) && !node.awaited && !node.is_stuck(now, true))
    }

    /// Gives every node another turn.
    pub(super) fn begin_round(&mut self) {
        for node in &mut self.nodes {
            node.asked = false;
            node.second_chance = false;
        }
    }

    /// Forgets who was asked and awaited: for the next request.
    pub(super) fn begin_request(&mut self) {
        self.begin_round();
        self.nodes.iter_mut().for_each(|node| (node.awaited, node.hides) = (false, None));
    }

    pub(super) fn node(&self, index: usize) -> &KnownNode {
        &self.nodes[index]
    }

    pub(super) fn nodes(&self) -> &[KnownNode] {
        &self.nodes
    }

    /// The node at the other end of a link; `None` if the link was given up.
    pub(super) fn by_link(&self, link: LinkId) -> Option<usize> {
        self.nodes.iter().position(|node| node.link.id() == Some(link))
    }

    pub(super) fn is_leader(&self, index: usize) -> bool {
        self.leader.is_some() && self.nodes[index].id == self.leader
    }

    /// Whether clients are sent to another address for this node than the one at which it was found.
    pub(super) fn has_other_address(&self, index: usize) -> bool {
        self.nodes.iter().any(|node| !node.given && node.id == self.nodes[index].id)
    }

    /// Whether a copy waits at the leader, under any address of it.
    pub(super) fn leader_is_awaited(&self) -> bool {
        self.nodes.iter().any(|node| node.awaited && self.leader.is_some() && node.id == self.leader)
    }

    /// Whether the newest leader heard of could not be reached lately, under any address of it.
    pub(super) fn leader_is_demoted(&self, now: Instant) -> bool {
        let leader = |node: &&KnownNode| self.leader.is_some() && node.id == self.leader;
        let responses = |node: &KnownNode| matches!(node.link, LinkState::Up { .. }) && !node.is_demoted(now);
        self.nodes.iter().filter(leader).any(|node| node.is_demoted(now))
            && !self.nodes.iter().filter(leader).any(responses)
    }

    /// The leader to name to node `index` as silent, if there is one.
    pub(super) fn unresponsive_leader_for(&self, index: usize, now: Instant) -> Option<UnresponsiveLeader> {
        let id = self.leader.filter(|_| self.leader_is_demoted(now) && !self.is_leader(index))?;
        Some(UnresponsiveLeader { id, term: self.leader_term })
    }

    /// A node without a connection, under whatever address, of which nothing bad is known.
    pub(super) fn unconnected(&self, now: Instant) -> Option<usize> {
        let is_up = |node: &KnownNode| matches!(node.link, LinkState::Up { .. });
        let is_known =
            |id: Option<NodeId>| id.is_some() && self.nodes.iter().any(|node| node.id == id && is_up(node));
        let is_sound = |node: &KnownNode| node.link == LinkState::Down && !node.is_demoted(now);
        self.nodes.iter().position(|node| is_sound(node) && !is_known(node.id))
    }

    pub(super) fn dial(&mut self, index: usize, now: Instant) -> LinkId {
        let link = LinkId(self.next_link);
        self.next_link += 1;
        assert_eq!(self.nodes[index].link, LinkState::Down, "one connection to a node at a time");
        self.nodes[index].link = LinkState::Dialling { link, since: now };
        link
    }

    /// A handshake was completed; whether it brought news of a leader. `None` if the node is not
    /// in the cluster of those before: the link must be closed.
    pub(super) fn on_connected(
        &mut self,
        link: LinkId,
        index: usize,
        server_hello: &ServerHello,
    ) -> Option<bool> {
        let KnownNode { address, needs_check, .. } = &self.nodes[index];
        match (&self.cluster, server_hello.cluster) {
            (Some((ours, first)), Some(theirs)) if *ours != theirs => {
                if *needs_check {
                    let both = format!("{first} is in cluster {ours}, and {address} is in cluster {theirs}");
                    self.conflict.get_or_insert(Error::DifferentClusters(both));
                }
                return None;
            }
            (Some((_, first)), Some(_)) if *needs_check && self.follows_rival(server_hello) => {
                let both = format!(
                    "{first} leads alone, and {address} has another leader under the same cluster id"
                );
                self.conflict.get_or_insert(Error::DifferentClusters(both));
                return None;
            }
            (Some(_), None) => return None,
            (None, Some(cluster)) => {
                self.cluster = Some((cluster, address.clone()));
                let mut arrived = server_hello.members.iter().filter(|member| !member.address.is_empty());
                let is_alone = arrived.all(|member| member.id == server_hello.node);
                let leads_alone = is_alone && server_hello.leader == Some(server_hello.node);
                self.lone_leader = leads_alone.then_some((server_hello.node, server_hello.term));
                let is_member = |node: &KnownNode| {
                    server_hello.members.iter().any(|member| member.address == node.address)
                };
                self.nodes.iter_mut().for_each(|node| node.needs_check = node.given && !is_member(node));
            }
            (Some(_), Some(_)) | (None, None) => {}
        }
        let node = &mut self.nodes[index];
        node.needs_check = false;
        node.link = LinkState::Up { link };
        node.id = Some(server_hello.node);
        node.named_cluster = server_hello.cluster.is_some();
        node.follows = server_hello.leader;
        self.on_heard(index);
        self.learn(&server_hello.members);
        Some(server_hello.leader.is_some_and(|leader| self.on_leader(server_hello.term, leader)))
    }

    /// Returns whether a node has another leader than a first responder that leads alone, which is then an old copy. An
    /// earlier term proves nothing: a removed node may still name its last leader.
    fn follows_rival(&self, hello: &ServerHello) -> bool {
        let leaders = self.lone_leader.zip(hello.leader);
        leaders.is_some_and(|((lone, term), leader)| leader != lone && hello.term >= term)
    }

    /// Returns an endpoint that must be dialled to find out which cluster it is in.
    pub(super) fn next_to_check(&self) -> Option<usize> {
        self.nodes.iter().position(|node| node.needs_check && node.link == LinkState::Down)
    }

    /// Returns when the newest dial began that is still checking an endpoint.
    pub(super) fn checking_since(&self) -> Option<Instant> {
        let since = |node: &KnownNode| match node.link {
            LinkState::Dialling { since, .. } if node.needs_check => Some(since),
            _ => None,
        };
        self.nodes.iter().filter_map(since).max()
    }

    /// Returns [`Error::DifferentClusters`] if a checked endpoint has named another cluster.
    pub(super) fn conflict(&self) -> Option<Error> {
        self.conflict.clone()
    }

    /// The connections whose welcome named no cluster. Their nodes may have joined any since.
    pub(super) fn links_without_cluster(&self) -> impl Iterator<Item = LinkId> {
        self.nodes.iter().filter_map(|node| match node.link {
            LinkState::Up { link } if !node.named_cluster => Some(link),
            _ => None,
        })
    }

    /// A word of this node arrived: whatever was held against it is void.
    pub(super) fn on_heard(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        node.demoted_until = Instant::ZERO;
        node.last_error = None;
    }

    /// The link was lost, or never came to be. A node that broke off while it was `awaited` may be
    /// asked once more in the same round: a live node may close an idle connection.
    pub(super) fn on_lost(&mut self, index: usize, now: Instant, why: LastError) {
        let node = &mut self.nodes[index];
        let was_dialled =
            matches!(std::mem::replace(&mut node.link, LinkState::Down), LinkState::Dialling { .. });
        if was_dialled {
            node.asked = true;
            node.needs_check = false;
        } else if node.awaited {
            node.asked = node.second_chance;
            node.second_chance = true;
        }
        if was_dialled || node.awaited {
            node.demote(now, why);
        }
        node.awaited = false;
    }

    /// The node behind this link lets us wait: others first from now on.
    pub(super) fn on_unresponsive(&mut self, link: LinkId, now: Instant) {
        self.demote(link, now, "no answer");
    }

    /// The node behind this link takes no bytes any more. It stays awaited: the loss of the link is
    /// still to come.
    pub(super) fn on_broken(&mut self, link: LinkId, now: Instant) {
        self.demote(link, now, "connection broken");
    }

    fn demote(&mut self, link: LinkId, now: Instant, why: &str) {
        if let Some(index) = self.by_link(link) {
            self.nodes[index].demote(now, why);
        }
    }

    /// Demotes nodes whose dial lasts long. Returns the dials that have lasted too long altogether,
    /// and whether a slow one was begun no earlier than `began`.
    pub(super) fn note_slow_dials(&mut self, now: Instant, began: Option<Instant>) -> (Vec<LinkId>, bool) {
        let (mut given_up, mut is_slow) = (Vec::new(), false);
        for node in &mut self.nodes {
            let LinkState::Dialling { link, since } = node.link else { continue };
            if since + DIAL_HEDGE_DELAY <= now {
                // What came of the last one says more than that this one lasts.
                let why = node.last_error.take().unwrap_or_else(|| "no answer".into());
                node.demote(now, why);
                // A slow check says nothing about the members, so it is no reason to ask all of them.
                is_slow |= !node.needs_check && began.is_some_and(|began| began <= since);
            }
            if since + DIAL_LIMIT <= now {
                given_up.push(link);
            }
        }
        (given_up, is_slow)
    }

    /// When the next dial will have lasted too long for its next step.
    pub(super) fn next_dial_due(&self, now: Instant) -> Instant {
        let due = |node: &KnownNode| match node.link {
            LinkState::Dialling { since, .. } if now < since + DIAL_HEDGE_DELAY => {
                Some(since + DIAL_HEDGE_DELAY)
            }
            LinkState::Dialling { since, .. } => Some(since + DIAL_LIMIT),
            LinkState::Down | LinkState::Up { .. } => None,
        };
        self.nodes.iter().filter_map(due).min().unwrap_or(Instant::MAX)
    }

    /// Whether a dial is under way that is still worth waiting for.
    pub(super) fn dial_is_young(&self, route: Route, now: Instant) -> bool {
        let is_dialling = |node: &&KnownNode| matches!(node.link, LinkState::Dialling { .. });
        let mut dialling = self.nodes.iter().filter(is_dialling);
        dialling.any(|node| node.takes(route) && !node.is_stuck(now, false))
    }

    /// The connection to the leader, if there is one.
    pub(super) fn leader_link(&self) -> Option<LinkId> {
        let leader = |node: &&KnownNode| self.leader.is_some() && node.id == self.leader;
        let up = |node: &KnownNode| if let LinkState::Up { link } = node.link { Some(link) } else { None };
        self.nodes.iter().filter(leader).find_map(up)
    }

    /// The node was sent the request.
    pub(super) fn on_asked(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        node.asked = true;
        node.awaited = true;
    }

    /// The node's copy waits no more.
    pub(super) fn on_answered(&mut self, index: usize) {
        self.nodes[index].awaited = false;
    }

    /// Node `from` says that it does not lead in `term`, and perhaps who does; whether that is
    /// news.
    ///
    /// A hint at the node itself says nothing. A hint is followed at once only if it is newer than
    /// the one before; otherwise the node waits for its turn, so that two nodes which point at each
    /// other cannot keep us running.
    pub(super) fn on_not_leader(&mut self, from: usize, term: Term, leader: Option<MemberAddress>) -> bool {
        if self.is_leader(from) {
            self.leader = None;
        }
        self.nodes[from].follows = leader.as_ref().map(|leader| leader.id);
        let hidden = leader.as_ref().filter(|leader| self.nodes[from].stands_in_for(leader));
        self.nodes[from].hides = hidden.map(|leader| leader.id);
        let from_id = self.nodes[from].id;
        let Some(leader) = leader.filter(|leader| Some(leader.id) != from_id) else { return false };
        self.add_member(&leader);
        self.on_leader(term, leader.id)
    }

    /// This node knows no leader.
    pub(super) fn on_no_leader(&mut self, from: usize) {
        self.nodes[from].follows = None;
    }

    /// This node is in no cluster: it is asked after the others for a while.
    pub(super) fn on_no_cluster(&mut self, from: usize, now: Instant) {
        self.nodes[from].follows = None;
        self.nodes[from].demote(now, NO_CLUSTER);
    }

    /// What to say if others follow a leader that cannot be reached from here.
    pub(super) fn unreachable_leader(&self) -> Option<Error> {
        let leader = self.leader.filter(|_| self.leader_link().is_none())?;
        let hides = |node: &&KnownNode| node.hides == Some(leader) && node.follows == Some(leader);
        if let Some(KnownNode { address, .. }) = self.nodes.iter().find(hides) {
            return Some(Error::LeaderUnreachable {
                leader,
                address: address.clone(),
                cause: WRONG_NODE.to_owned(),
            });
        }
        let follows =
            |node: &KnownNode| node.follows == Some(leader) && matches!(node.link, LinkState::Up { .. });
        let is_followed = self.nodes.iter().any(follows);
        // The last address is the one that clients are told; those that the caller gave stand first.
        let mut places = self.nodes.iter().rev().filter(|node| node.id == Some(leader));
        let (address, last_error) =
            places.find_map(|node| Some((&node.address, node.last_error.as_ref()?)))?;
        is_followed.then(|| match last_error.is_unauthenticated {
            true => none_reachable([(address, last_error)].into_iter()),
            false => {
                Error::LeaderUnreachable { leader, address: address.clone(), cause: last_error.why.clone() }
            }
        })
    }

    /// Somebody says who leads in a term; whether that is news.
    fn on_leader(&mut self, term: Term, leader: NodeId) -> bool {
        if term < self.leader_term || term == self.leader_term && self.leader.is_some() {
            return false;
        }
        let was_seen_to_lead = self.term_is_least && self.leader == Some(leader);
        let is_news = term > self.leader_term && !was_seen_to_lead;
        (self.leader, self.leader_term, self.term_is_least) = (Some(leader), term, false);
        if is_news {
            // One that is silent at this very moment stays what it is, whatever others say of it.
            let is_it = |node: &&mut KnownNode| node.id == Some(leader) && !node.awaited;
            for node in self.nodes.iter_mut().filter(is_it) {
                node.asked = false;
                node.demoted_until = Instant::ZERO;
            }
        }
        is_news
    }

    /// This node leads, as an answer shows. Answers tell no term, but a term has one leader only: if
    /// none was heard of since the question was asked, in `term_before`, it leads in a later one.
    pub(super) fn on_led(&mut self, leader: NodeId, term_before: Term) {
        if self.leader == Some(leader) || self.leader_term != term_before {
            return;
        }
        if self.leader.is_some() {
            // It was a node that told the term, and nodes may tell anything: no claim ends the client.
            self.leader_term = Term(self.leader_term.0.saturating_add(1));
        }
        (self.leader, self.term_is_least) = (Some(leader), true);
    }

    /// The term of the newest leader heard of.
    pub(super) fn leader_term(&self) -> Term {
        self.leader_term
    }

    /// What to say if no node could be asked.
    pub(super) fn none_reachable(&self) -> Error {
        let unresponsive = LastError::from("no answer");
        let troubles =
            self.nodes.iter().map(|node| (&node.address, node.last_error.as_ref().unwrap_or(&unresponsive)));
        none_reachable(troubles)
    }

    /// Takes over a list of members; those that we learned, and that are members no more or moved, go.
    /// An empty address says only that the node which gave the list does not know it.
    fn learn(&mut self, members: &[MemberAddress]) {
        members.iter().for_each(|member| self.add_member(member));
        if !members.is_empty() {
            let is_it = |member: &MemberAddress, node: &KnownNode| match member.address.is_empty() {
                true => node.id == Some(member.id),
                false => node.address == member.address,
            };
            let is_listed = |node: &KnownNode| members.iter().any(|member| is_it(member, node));
            self.nodes.retain(|node| node.given || node.link != LinkState::Down || is_listed(node));
        }
    }

    fn add_member(&mut self, member: &MemberAddress) {
        self.add(&member.address, false);
        let node = self.nodes.iter_mut().find(|node| node.address == member.address);
        if let Some(node) = node.filter(|node| !matches!(node.link, LinkState::Up { .. })) {
            node.id = Some(member.id);
        }
    }

    fn add(&mut self, address: &str, given: bool) {
        let is_known = self.nodes.iter().any(|node| node.address == address);
        if !address.is_empty() && !is_known {
            self.nodes.push(KnownNode {
                address: address.to_owned(),
                given,
                id: None,
                link: LinkState::Down,
                named_cluster: false,
                needs_check: false,
                demoted_until: Instant::ZERO,
                asked: false,
                second_chance: false,
                awaited: false,
                last_error: None,
                follows: None,
                hides: None,
            });
        }
    }
}

impl KnownNode {
    /// Whether a dial is under way which has lasted too long to be waited for, or, `at_once`,
    /// which has lasted at all.
    fn is_stuck(&self, now: Instant, at_once: bool) -> bool {
        match self.link {
            LinkState::Dialling { since, .. } => at_once || since + DIAL_HEDGE_DELAY <= now,
            LinkState::Down | LinkState::Up { .. } => false,
        }
    }

    /// Whether the address of this member has led to another node, as a name does that is out of date.
    fn stands_in_for(&self, member: &MemberAddress) -> bool {
        self.address == member.address && self.id != Some(member.id)
    }

    pub(super) fn is_demoted(&self, now: Instant) -> bool {
        now < self.demoted_until
    }

    fn demote(&mut self, now: Instant, why: impl Into<LastError>) {
        self.demoted_until = now + DEMOTION;
        self.last_error = Some(why.into());
    }

    fn takes(&self, route: Route) -> bool {
        self.given || route != Route::Given
    }
}

impl LinkState {
    pub(super) fn id(self) -> Option<LinkId> {
        match self {
            LinkState::Down => None,
            LinkState::Dialling { link, .. } | LinkState::Up { link } => Some(link),
        }
    }
}
