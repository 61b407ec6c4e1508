//! [`Peers`], which owns the state of every other folder and routes each event to it.

mod closing;
mod dial_backs;
mod dials;
mod evidence;
mod guests;
mod hellos;

use std::collections::BTreeSet;

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::{LogIndex, NodeId};
use kvstore_net::ConnectionId;
use kvstore_protocol::client::{Warning, WarningKind};
use kvstore_protocol::hello::{DialNumber, PeerHello, RejectReason};
use kvstore_wire::entry::{ClusterSecret, Configuration, HighWaterMark, Member, PublicKey};
use kvstore_wire::lineage::Lineage;
use litemap::LiteMap;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

pub use self::guests::Guest;
use crate::server::peers::addresses::{AddressBook, Dialler, PeerEntry, ProbeResult};
use crate::server::peers::bootstrap::{BootstrapOptions, Discovery, Veto, WaitReason};
use crate::server::peers::claims::Claim;
use crate::server::peers::effect::Effect;
use crate::server::peers::identity::{
    ClusterView, LocalIdentity, MembershipView, ReplacementAdvice,
};
use crate::server::peers::links::LinkTable;
use crate::server::peers::trust::{CloneCheck, RivalClusters, Witnesses, hello_checks};
use crate::verdict::State;

/// The number of terms in the history of a rejection, which must fit into the frame of a handshake.
const HISTORY_TERMS: usize = 256;

/// The state machine that discovers and verifies the other nodes, and keeps one connection to each.
///
/// Each field is a component. A component's methods receive the components declared above it as
/// arguments. `Peers` routes each event to the components in the right order: events from the
/// replica in this file, and connection events in the other files of this folder.
///
/// # Invariants
///
/// These hold after every turn, whatever other nodes send, provided that the caller closes each
/// connection whose hello was rejected. The components list further invariants. The simulator and
/// the tests check them all; the programs do not.
///
/// * Once this node is a member, no verified connection names another cluster, and each has proven
///   the key that the latest configuration records for its node, if there is one.
/// * No claim or verified connection has this node's ID.
/// * A claim is not a verified connection, and so cannot be a link.
/// * Each claim has a dial number that no other claim has, so a confirmed dial verifies only one
///   connection.
#[derive(Debug)]
pub struct Peers {
    /// This node's identity and the membership in its log.
    view: ClusterView,
    /// The addresses of other nodes, and the dials to them.
    book: AddressBook,
    /// The check for whether this node runs on a clone of another node's data directory.
    clone_check: CloneCheck,
    /// The evidence of another cluster, or of a later state of this one.
    rivals: RivalClusters,
    /// The members that have recently rejected this node because of a rollback.
    witnesses: Witnesses,
    /// See [`Peers::leave_rollbacks_to_program`].
    program_resolves_rollbacks: bool,
    /// See [`Peers::set_history_has_split`].
    has_history_split: bool,
    /// What the latest rejection has said about this node, and until when that counts.
    hearsay: Option<(Instant, Option<State>)>,
    /// Whether this node may bootstrap a cluster.
    discovery: Discovery,
    /// The verified connections, and the link to each member.
    links: LinkTable,
    /// The unverified incoming connections. Each waits for a dial-back: this node connects to the
    /// claimed sender and asks whether that sender opened the connection.
    claims: LiteMap<ConnectionId, Claim>,
    /// The keys in the last [`Effect::UnrecordedKeys`].
    unrecorded_keys: Vec<(Member, PublicKey)>,
    random: StdRng,
    effects: Vec<Effect>,
}

impl Peers {
    /// Creates the state machine from the `--peers` entries, the membership in the log, and the
    /// stored high-water marks of other members. `seed` provides the randomness for jitter, dial
    /// numbers and a new cluster's ID.
    pub fn new(
        identity: LocalIdentity,
        heartbeat: Duration,
        entries: Vec<PeerEntry>,
        membership: MembershipView,
        high_water_mark: &[(Member, HighWaterMark)],
        seed: [u8; 32],
    ) -> Self {
        Self {
            view: ClusterView::new(identity, membership, high_water_mark),
            book: AddressBook::new(entries, heartbeat),
            clone_check: CloneCheck::Clear,
            rivals: RivalClusters::default(),
            witnesses: Witnesses::default(),
            program_resolves_rollbacks: false,
            has_history_split: false,
            hearsay: None,
            discovery: Discovery::new(),
            links: LinkTable::default(),
            claims: LiteMap::new(),
            unrecorded_keys: Vec::new(),
            random: StdRng::from_seed(seed),
            effects: Vec::new(),
        }
    }

    /// Dials every known address. If this node is the only voter, also starts checking that its
    /// data directory was not cloned from a running node.
    pub fn start(&mut self, now: Instant) {
        self.clone_check.start(now, &self.view, &mut self.book);
        for slot in self.book.slots() {
            self.book.dial(now, slot, &mut self.effects);
        }
        // This also dials the members whose addresses are not in `--peers`.
        self.place_members(now);
        self.report_keys();
        self.bootstrap_if_ready();
    }

    /// Makes this node keep running while it leads as the only voter, even if a member reports that
    /// the local data directory was rolled back. The caller must then resolve that conflict, and
    /// also resume a cluster that old copies have left without a leader.
    pub fn leave_rollbacks_to_program(&mut self) {
        self.program_resolves_rollbacks = true;
    }

    /// Sets whether this node has no leader, and has met a member whose log has diverged from its own.
    pub fn set_history_has_split(&mut self, has_split: bool) {
        self.has_history_split = has_split;
    }

    /// Returns a random number with which to challenge a node to prove its key.
    pub(super) fn nonce(&mut self) -> u128 {
        self.random.random()
    }

    /// Takes the effects that were queued since the last call.
    pub fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }
}

// Read-only queries.
impl Peers {
    /// Returns this node's identity and the membership in its log.
    pub(in crate::server) fn view(&self) -> &ClusterView {
        &self.view
    }

    /// Returns the heartbeat interval, which scales the pauses between dials.
    pub fn heartbeat(&self) -> Duration {
        self.book.heartbeat
    }

    /// Returns whether this node belongs to a cluster and has at least one log entry.
    pub fn is_member(&self) -> bool {
        self.view.is_member()
    }

    /// Returns the furthest progress that is known of each member.
    pub fn high_water_marks(&self) -> Vec<(Member, HighWaterMark)> {
        self.view.high_water_mark.clone().into_tuple_vec()
    }

    /// Returns the connection that is the link to `node`, if there is one.
    pub fn link(&self, node: Member) -> Option<ConnectionId> {
        self.links.link(node)
    }

    /// Returns the member at the remote end of `connection`, or `None` if the connection is not a
    /// link.
    pub fn node_behind(&self, connection: ConnectionId) -> Option<Member> {
        self.links.node_behind(connection)
    }

    /// Returns whether `connection` is the link to a member of the latest configuration.
    pub fn is_link_to_current_member(&self, connection: ConnectionId) -> bool {
        self.node_behind(connection)
            .is_some_and(|member| self.view.membership.current_record(member).is_some())
    }

    /// Returns the verified connections to other nodes, including those that are not links yet.
    pub fn connections(&self) -> impl Iterator<Item = ConnectionId> {
        self.links.connections()
    }

    /// Returns whether `connection` has completed its handshake and is verified.
    pub fn is_handshaken(&self, connection: ConnectionId) -> bool {
        self.links.get(connection).is_some()
    }

    /// Returns whether `connection` is waiting for a dial-back to verify it.
    pub fn is_claim(&self, connection: ConnectionId) -> bool {
        self.claims.contains_key(&connection)
    }

    /// Returns the `HOST:PORT` of `slot`.
    pub fn address(&self, slot: usize) -> &str {
        self.book[slot].address()
    }

    /// Returns the name that logs and errors use for `slot`: its address, and the member that the
    /// log records there, if there is exactly one.
    pub fn describe(&self, slot: usize) -> String {
        match self.book[slot].recorded() {
            [id] => format!("node {} at {}", self.view.label(*id), self.address(slot)),
            _ => self.address(slot).to_owned(),
        }
    }

    /// Returns whether a `HOST:PORT` is in `--peers` or in the log.
    pub fn is_address_of_cluster(&self, address: &str) -> bool {
        self.book.iter().any(|dialler| dialler.address() == address && dialler.is_of_cluster())
    }

    /// Builds this node's current hello for `connection`.
    pub fn hello(&self, connection: ConnectionId) -> PeerHello {
        let dial = self.book.dial_on(connection).map_or(DialNumber::NONE, |dial| dial.number);
        let met = if self.is_member() {
            BTreeSet::new()
        } else {
            self.discovery.met(&self.view, &self.book)
        };
        self.view.hello(dial, met)
    }

    /// Returns whether the wait for a dial after this node's start still lasts.
    pub fn awaits_dials(&self) -> bool {
        self.discovery.awaits_dials()
    }

    /// Returns a warning if another cluster currently claims an address of this one.
    pub(crate) fn conflict(&self, now: Instant) -> Option<Warning> {
        let message = self.rivals.other_cluster(now)?.clone();
        Some(Warning { kind: WarningKind::Conflict, member: self.view.local_id(), message })
    }

    /// Returns whether failed dials are expected: before this node has a cluster, and while it
    /// checks whether it is a clone.
    pub fn expects_failed_dials(&self) -> bool {
        !self.is_member() || self.clone_check.is_in_doubt()
    }
}

// Events from the replica.
impl Peers {
    /// Applies a new membership from the log. From now on, it decides which nodes may connect and
    /// at which addresses they are dialled.
    pub fn set_membership(&mut self, now: Instant, membership: MembershipView) {
        let previous = self.view.replace_membership(membership);
        let expected = self.place_members(now);
        if !self.is_member() {
            // The configuration sent to this joining node may list nodes that are already connected
            // but were not trusted until now.
            let nodes: BTreeSet<Member> = self.links.hellos().map(PeerHello::member).collect();
            for node in nodes {
                self.choose_link(node);
            }
            return;
        }
        // The log had no member at these addresses before, so their next dial may be a long time
        // away. Dial them now.
        for slot in expected {
            self.on_dial_timer(now, slot);
        }
        let has_joined = previous.join_record.is_none();
        if has_joined {
            for dialler in &mut self.book.diallers {
                dialler.on_bootstrapped();
            }
        }
        self.recheck_connections(&previous);
        if has_joined {
            self.send_hellos();
        }
        if previous.since != self.view.membership.since {
            self.links.resend_configuration(|_| true);
        }
        if previous.configurations.last() != self.view.membership.configurations.last() {
            for node in Vec::from_iter(self.links.links().map(|link| link.member())) {
                self.introduce(node);
            }
        }
        self.check_new_addresses(now);
        self.send_join_accepts();
        self.report_keys();
    }

    /// Sets the index of the last log entry on disk, which this node reports in its hello.
    pub fn set_last_index(&mut self, last_index: LogIndex) {
        self.view.identity.last_index = last_index;
    }

    /// Sets the terms of the local log, of which rejections carry the latest.
    pub fn set_lineage(&mut self, lineage: &Lineage) {
        if self.view.lineage.last() != lineage.last() {
            self.view.lineage = lineage.latest(HISTORY_TERMS);
        }
    }

    /// Sets the highest log index that this node knows to be committed.
    pub fn set_committed(&mut self, committed: LogIndex) {
        self.view.membership.committed = committed;
    }

    /// Sets whether this node knows of a leader. After losing the leader, searches for unresponsive
    /// members at other addresses.
    pub fn set_has_leader(&mut self, now: Instant, has_leader: bool) {
        if std::mem::replace(&mut self.view.has_leader, has_leader) == has_leader {
            return;
        }
        self.place_introduced(now);
        if !has_leader {
            let unresponsive =
                self.book.iter().filter(|dialler| dialler.seen == ProbeResult::NoResponse);
            let ids: Vec<NodeId> = unresponsive.flat_map(Dialler::recorded).copied().collect();
            for id in ids {
                self.look_elsewhere(now, id);
            }
        }
    }

    /// Raises the highest boot number and log index observed for a member. Drops the link to the
    /// member if its hello is now behind those values.
    pub fn on_high_water_mark(&mut self, node: Member, high_water_mark: HighWaterMark) {
        self.view.raise_high_water_mark(node, high_water_mark);
        if let Some((connection, hello)) = self.links.link_with_hello(node)
            && let Err(rejection) = self.view.check_no_rollback(hello)
        {
            // A lower boot number proves nothing here, because the link may be left over from before
            // a restart. A real copy dials again, and is rejected then.
            let is_proof = rejection.reason != RejectReason::OldBoot;
            self.drop_link(connection, node, is_proof.then_some(rejection));
        }
    }

    /// Adds the members' addresses to the address book. Returns the existing slots that have just
    /// been assigned a member and are waiting to be dialled.
    fn place_members(&mut self, now: Instant) -> Vec<usize> {
        self.view.set_introduced(self.links.introductions());
        let expected = self.book.place_members(now, &self.view, &mut self.effects);
        // An incoming connection may have arrived before its node's address was known, and can be
        // verified now.
        for slot in self.book.slots() {
            self.request_dial_back(now, slot);
        }
        expected
    }

    /// Checks every verified connection against the current membership, and rejects those whose
    /// node does not belong to the cluster. Chooses a link among the rest.
    fn recheck_connections(&mut self, previous: &MembershipView) {
        for connection in self.connections().collect::<Vec<_>>() {
            // An earlier iteration may have closed this connection as a duplicate.
            let Some(handshaken) = self.links.get(connection) else { continue };
            let node = handshaken.member();
            match hello_checks::may_stay(&self.view, &self.book, previous, &handshaken.hello) {
                Ok(()) => self.choose_link(node),
                Err(rejection) => self.drop_link(connection, node, Some(rejection)),
            }
        }
    }
}

// Keys and introductions.
impl Peers {
    /// Handles the latest configuration of the member whose link is `connection`.
    pub fn on_introduction(
        &mut self,
        now: Instant,
        connection: ConnectionId,
        configuration: Configuration,
    ) {
        self.links.set_introduction(connection, configuration);
        self.place_introduced(now);
    }

    /// Updates the address book after a change to the introduced members, and dials the new
    /// addresses.
    fn place_introduced(&mut self, now: Instant) {
        for slot in self.place_members(now) {
            self.on_dial_timer(now, slot);
        }
    }

    /// Sends the latest configuration to `node`, whose log may lack members that it needs to reach.
    /// A `JoinAccept` is not enough, because it carries only the committed configuration. After a
    /// restart, this node may not know what is committed until an election, which may need the
    /// vote of `node`.
    fn introduce(&mut self, node: Member) {
        let membership = &self.view.membership;
        // The configuration in entry 1 need not be sent, because it is the same in every log of a
        // cluster.
        if membership.configured_at() > LogIndex(1)
            && let Some(latest) = membership.configurations.last()
            && let Some(link) = self.links.link(node)
        {
            self.effects.push(Effect::Introduce(link, latest.clone()));
        }
    }

    /// Reports the keys of this node and of its linked members that the configuration lacks, so
    /// that a leader can record them. A linked member without a recorded key was verified by its
    /// address.
    fn report_keys(&mut self) {
        let linked = self.links.links().filter_map(|link| Some((link.member(), link.hello.key?)));
        let mut keys: Vec<_> =
            linked.chain([(self.view.local_member(), self.view.identity.key.public())]).collect();
        keys.retain(|(member, key)| self.view.membership.lacks_key(*member, *key));
        if keys != self.unrecorded_keys {
            self.unrecorded_keys.clone_from(&keys);
            self.effects.push(Effect::UnrecordedKeys(keys, ClusterSecret(self.random.random())));
        }
    }
}

// Bootstrap and joining.
impl Peers {
    /// Sets when this node may bootstrap. Unless it `is_loopback`, other machines can reach it, so it
    /// waits longer for a dial from an existing cluster.
    pub fn configure_bootstrap(&mut self, mut options: BootstrapOptions, is_loopback: bool) {
        // A member never bootstraps, but an only voter still needs the wait for a dial.
        options.join &= !self.is_member();
        self.discovery.configure(options, is_loopback);
    }

    /// Makes each message that advises replacing a member end with the commands from `advice`.
    pub fn set_replacement_advice(&mut self, advice: ReplacementAdvice) {
        self.view.replacement_advice = Some(advice);
    }

    /// Advances the countdown of the wait for a dial, and bootstraps if this node is then ready.
    /// Call this once every `MAX_PAUSE` (the longest pause between dials).
    pub fn on_redial_pause_elapsed(&mut self) {
        if self.discovery.advance_delay() {
            self.announce();
            self.bootstrap_if_ready();
        }
    }

    /// Returns why this node has no cluster yet, or `None` if it has one or is about to bootstrap
    /// one.
    pub fn waiting(&self) -> Option<WaitReason> {
        self.discovery.waiting(&self.view, &self.book)
    }

    /// Returns the message for `reason`, with any commands that it calls for.
    pub(super) fn describe_wait(&self, reason: &WaitReason) -> String {
        match reason {
            WaitReason::Veto(Veto::Dialled(..)) => {
                format!("{reason}{}", self.view.how_to_replace(self.view.local_id()))
            }
            _ => reason.to_string(),
        }
    }

    /// Returns whether a connected node still reports that it has no cluster, although this node
    /// has one.
    pub fn has_unnotified_member(&self) -> bool {
        self.is_member() && self.links.hellos().any(|hello| hello.cluster.is_none())
    }

    /// Sends the configuration again to connected members that have no cluster yet. They may have
    /// dropped it the first time, because they did not trust this node yet.
    pub fn resend_join_accepts(&mut self) {
        self.links.resend_configuration(|hello| hello.cluster.is_none());
        self.send_join_accepts();
    }

    fn send_join_accepts(&mut self) {
        self.links.send_join_accepts(&self.view.membership, &mut self.effects);
    }

    /// Sends a new hello on every verified connection if the set of nodes that this node has
    /// reached has changed.
    fn announce(&mut self) {
        if self.discovery.take_announcement(&self.view, &self.book) {
            self.send_hellos();
        }
    }

    fn send_hellos(&mut self) {
        self.effects.extend(self.links.connections().map(Effect::Hello));
    }

    fn bootstrap_if_ready(&mut self) {
        let configuration = self.discovery.try_bootstrap(&self.view, &self.book, &mut self.random);
        self.effects.extend(configuration.map(Effect::Bootstrap));
    }
}

impl Peers {
    /// Asserts the invariants that are listed on the struct.
    pub(in crate::server) fn check_invariants(&self) {
        self.view.check_invariants();
        self.book.check_invariants(&self.view);
        self.links.check_invariants();
        if let Some(ours) = self.view.membership.join_record {
            for hello in self.links.hellos() {
                let node = hello.member();
                let is_in_other_cluster =
                    hello.cluster.is_some_and(|cluster| cluster != ours.cluster);
                assert!(!is_in_other_cluster, "node {node} is verified, but is in another cluster");
                let key = self.view.membership.current_record(node).and_then(|record| record.key);
                assert!(key.is_none() || hello.key == key, "node {node} has not proven its key");
            }
        }
        for hello in self.links.hellos().chain(self.verifier().claimants()) {
            assert_ne!(hello.node, self.view.local_id(), "a peer has this node's id");
        }
        let mut dials = vec![DialNumber::NONE];
        for (connection, Claim { hello, .. }) in &self.claims {
            assert!(!self.is_handshaken(*connection), "a claim counts as verified");
            assert!(!dials.contains(&hello.dial), "a claim's dial number is missing or reused");
            dials.push(hello.dial);
        }
    }
}

#[cfg(test)]
pub(in crate::server) mod tests;
