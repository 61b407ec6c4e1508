//! Who the other nodes are, and which link leads to each.
//!
//! Nodes are known by what they say of themselves on a link, never by the address that a link
//! comes from (there may be proxies between). A node that answers a dial to an entry of `--peers` is
//! believed. A node that dials us is believed once it is **confirmed** at such an entry (see
//! `verification.rs`). Once this node belongs to a cluster, the log decides: its configuration names the members by
//! id **and** incarnation, and has their addresses. `--peers` only says where else to look.
//!
//! All nodes dial all others, so at first there are two links between each pair:
//!
//! * Of two links between the same two boots, both ends keep the one **dialled by the lower id**.
//!   The other one was a duplicate, which is not a loss.
//! * A link of an **older boot** always loses: a dead process is behind it.
//! * If the link to keep is older than any race of two dials can be, the other end would not have
//!   dialled unless it had lost it without our noticing: then the new one is kept, by both ends,
//!   since the other end has no other.
//!
//! A lost link is redialled at once by both ends, whoever dialled it. That tells whether the
//! process behind it is **dead**: the redial is refused, or answered by a higher boot.
//!
//! This is a state machine without sockets or timers: connections and what happens to them go in,
//! [`Effect`]s come out.

mod addresses;
mod dialler;
mod discovery;
mod founding;
mod link_choice;
mod links;
mod list;
mod may_link;
mod members;
mod plain_fallback;
mod rejections;
mod verification;
mod whereabouts;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use self::addresses::LOOK_UP_PAUSE;
use self::dialler::Failure;
use self::dialler::{Dial, Dialler};
use self::discovery::Meeting;
use self::founding::{Decision, Waiting};
pub(super) use self::links::Links;
pub use self::list::{PeerEntry, warn_of_list};
pub use self::members::Membership;
use self::verification::Claim;
pub use self::verification::Inquirer;
use self::whereabouts::Doubt;
pub use self::whereabouts::Seen;
use crate::net::ConnectionId;
use crate::time::{Duration, Instant};
use crate::types::{BootNumber, Incarnation, LogIndex, NodeId};
use crate::wire::entry::{Configuration, Member, Reached};
use crate::wire::hello::{DialNumber, PeerHello, Refusal, RefusalReason};
use crate::wire::level::Levels;
use crate::wire::peer::{Admit, Knock};

/// How often an entry is looked at that nobody needs: of `--peers`, if all members are linked.
const IDLE_PAUSE: Duration = Duration::from_secs(10);

/// What this node says of itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// Its id.
    pub node: NodeId,
    /// Its directory's incarnation.
    pub incarnation: Incarnation,
    /// Its boot number.
    pub boot: BootNumber,
    /// The last index of the log that its disk has.
    pub last_index: LogIndex,
    /// The `HOST:PORT` at which others reach it.
    pub advertise: String,
    /// The levels that its program supports.
    pub levels: Levels,
}

impl Identity {
    fn member(&self) -> Member {
        Member { id: self.node, incarnation: self.incarnation }
    }
}

/// What the owner of the sockets must do, or must tell the replica, in this order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Dial this entry now.
    Dial(usize),
    /// Dial this entry after a pause; its timer, if it runs, runs anew.
    DialAfter(usize, Duration),
    /// Ask the name service where this `HOST:PORT` is.
    LookUp(String),
    /// Send this node's hello.
    Hello(ConnectionId),
    /// Ask at this entry about claims, now.
    Inquire(usize),
    /// The same, after a pause.
    InquireAfter(usize, Duration),
    /// A claim is confirmed: from now on the connection is a node's.
    Admit(ConnectionId),
    /// Close the connection, in good order. It was not lost.
    Close(ConnectionId),
    /// Send a refusal, and close.
    Refuse(ConnectionId, Refusal),
    /// Tell the node behind this link that it is a member, and who else is, since it does not know it.
    TellAdmitted(ConnectionId, Admit),
    /// Somebody who was invited wants to come in.
    Knock(Knock),
    /// There is a (new) link to a member.
    Up(Member, BootNumber, String, Levels),
    /// The link to a member was lost.
    Down(Member),
    /// The process behind the lost link is dead.
    Dead(Member),
    /// Found the cluster.
    Found(Configuration),
    /// This node is a copy, and must end: of which one, and the cure.
    End(String),
}

/// All that is known of the other nodes.
///
/// Invariants: every connection in `links` is in `handshaken`, and belongs to a node that is
/// believed; a node has at most one link; no other connection of a linked node is in `handshaken`.
/// Every connection in `handshaken` was dialled by us, or confirmed by the node that it claims to be.
#[derive(Debug)]
pub struct Peers {
    identity: Identity,
    heartbeat: Duration,
    membership: Membership,
    /// Whether a leader is known here.
    has_leader: bool,
    diallers: Vec<Dialler>,
    handshaken: BTreeMap<ConnectionId, Handshaken>,
    /// Who has come in and is not confirmed.
    claims: BTreeMap<ConnectionId, Claim>,
    links: BTreeMap<Member, ConnectionId>,
    /// How far each member was seen to have come.
    reached: BTreeMap<Member, Reached>,
    /// Members whose link was lost, and the boot behind it, until it is known what became of it.
    suspects: BTreeMap<Member, BootNumber>,
    doubt: Doubt,
    meeting: Meeting,
    random: StdRng,
    effects: Vec<Effect>,
}

/// A connection whose other end has introduced itself.
#[derive(Clone, Debug)]
struct Handshaken {
    hello: PeerHello,
    /// The entry that was dialled; none if the other end dialled.
    entry: Option<usize>,
    /// It was found to answer at the address that it tells.
    is_where_it_says: bool,
    since: Instant,
    /// The other end was told that it is a member, and of whom else.
    told: bool,
}

impl Peers {
    /// Takes the entries of the list, and what the log knows: the configuration, and how far peers
    /// were seen to have come. `seed` is for jitter, and for the cluster's id should this node found it.
    #[must_use]
    pub fn new(
        identity: Identity,
        heartbeat: Duration,
        entries: Vec<PeerEntry>,
        membership: Membership,
        reached: &[(Member, Reached)],
        seed: [u8; 32],
    ) -> Self {
        Self {
            reached: reached.iter().copied().collect(),
            meeting: Meeting::new(),
            identity,
            heartbeat,
            membership,
            has_leader: false,
            diallers: entries.into_iter().map(Dialler::new).collect(),
            handshaken: BTreeMap::new(),
            claims: BTreeMap::new(),
            links: BTreeMap::new(),
            suspects: BTreeMap::new(),
            doubt: Doubt::None,
            random: StdRng::from_seed(seed),
            effects: Vec::new(),
        }
    }

    /// Dials every entry.
    pub fn start(&mut self, now: Instant) {
        self.doubt_own_address(now);
        (0..self.diallers.len()).for_each(|entry| self.dial(now, entry));
        // Those that `--peers` lacks are dialled by this.
        self.place_members(now);
    }

    /// What is to be done, since the last call.
    pub fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    /// Time between heartbeats.
    #[must_use]
    pub fn heartbeat(&self) -> Duration {
        self.heartbeat
    }

    /// Returns the ids of the members in the latest configuration, or `None` if this node has no configuration.
    #[must_use]
    pub fn member_ids(&self) -> Option<BTreeSet<NodeId>> {
        Some(self.membership.configurations.last()?.members().map(|member| member.id).collect())
    }

    /// Whether this node belongs to a cluster.
    #[must_use]
    pub fn is_member(&self) -> bool {
        self.membership.admission.is_some()
    }

    /// The link to a member.
    #[must_use]
    pub fn link(&self, node: Member) -> Option<ConnectionId> {
        self.links.get(&node).copied()
    }

    /// The member behind a connection, if this is the link to it.
    #[must_use]
    pub fn node_behind(&self, connection: ConnectionId) -> Option<Member> {
        let node = self.handshaken.get(&connection)?.hello.member();
        (self.links.get(&node) == Some(&connection)).then_some(node)
    }

    /// The connections to nodes that have introduced themselves and were not refused.
    pub fn connections(&self) -> impl Iterator<Item = ConnectionId> {
        self.handshaken.keys().copied()
    }

    /// Whether the other end has introduced itself and was not refused.
    #[must_use]
    pub fn is_handshaken(&self, connection: ConnectionId) -> bool {
        self.handshaken.contains_key(&connection)
    }

    /// The address of an entry.
    #[must_use]
    pub fn address(&self, entry: usize) -> &str {
        &self.diallers[entry].entry.address
    }

    /// What this node says of itself now, on this connection.
    #[must_use]
    pub fn hello(&self, connection: ConnectionId) -> PeerHello {
        let mut dials = self.diallers.iter().filter_map(|dialler| dialler.dial);
        let dial = dials.find(|dial| dial.connection == connection);
        let admission = self.membership.admission;
        let noted = self.membership.row(self.identity.node).map(|row| &row.address);
        let met = if admission.is_some() { BTreeSet::new() } else { self.met() };
        PeerHello {
            cluster: admission.map(|admission| admission.cluster),
            node: self.identity.node,
            incarnation: self.identity.incarnation,
            boot: self.identity.boot,
            last_index: self.identity.last_index,
            dial: dial.map_or(DialNumber::NONE, |dial| dial.number),
            advertise: self.identity.advertise.clone(),
            met: met.into_iter().collect(),
            admitted: admission.map_or(LogIndex::ZERO, |admission| admission.index),
            has_moved: admission.is_some() && noted != Some(&self.identity.advertise),
            committed_voters: self.membership.committed_voters().cloned(),
            levels: self.identity.levels,
        }
    }

    /// Why there is no cluster yet; none if there is one.
    #[must_use]
    pub fn waiting(&self) -> Option<Waiting> {
        if self.is_member() {
            return None;
        }
        if self.membership.has(self.identity.member()) {
            return Some(Waiting::Admitted);
        }
        match self.decision() {
            Decision::Wait(waiting) => Some(waiting),
            Decision::Found(_) => None,
        }
    }

    /// Dials an entry and, if it is a name, has it looked up beside that.
    fn dial(&mut self, now: Instant, entry: usize) {
        let Dialler { addresses, entry: PeerEntry { address, .. }, .. } = &mut self.diallers[entry];
        if addresses.begin_look_up(now) {
            self.effects.push(Effect::LookUp(address.clone()));
        }
        if addresses.is_known() {
            self.effects.push(Effect::Dial(entry));
        } else if !addresses.is_looked_up() {
            self.effects.push(Effect::DialAfter(entry, LOOK_UP_PAUSE));
        }
    }

    /// The name service has told where a `HOST:PORT` is, or why it cannot.
    pub fn on_looked_up(&mut self, now: Instant, address: &str, found: &Result<Vec<SocketAddr>, String>) {
        for entry in 0..self.diallers.len() {
            let dialler = &mut self.diallers[entry];
            if dialler.entry.address != address {
                continue;
            }
            let has_new = dialler.on_looked_up(found.clone());
            let (is_waiting, is_known) = (dialler.is_waiting(), dialler.addresses.is_known());
            if !is_known && !dialler.addresses.is_looked_up() {
                dialler.inquirer.invited = None; // if it still runs, it says hello again
                self.on_seen(now, entry, Seen::Silence);
            }
            if is_waiting && (has_new || !is_known) && self.is_worth_a_dial(entry) {
                self.dial(now, entry);
            }
            self.inquire_at(now, entry);
        }
    }

    /// The dial of an entry ends with a refusal, of which this line tells.
    pub fn on_refusal(&mut self, entry: usize, line: &str) {
        self.diallers[entry].on_refusal(line.to_owned());
    }

    /// The timer of an entry has fired. Dials it, unless there is no need any more.
    pub fn on_dial_timer(&mut self, now: Instant, entry: usize) {
        let dialler = &self.diallers[entry];
        let linked = dialler.node.is_some_and(|node| self.links.contains_key(&node));
        let met = self.membership.admission.is_some() || dialler.report.is_some();
        if linked && met && !(dialler.is_other_way && self.is_missed_at(entry)) {
            self.diallers[entry].rest();
        } else if !self.is_worth_a_dial(entry) {
            self.effects.push(Effect::DialAfter(entry, IDLE_PAUSE));
        } else if self.diallers[entry].is_waiting() {
            self.dial(now, entry);
        } else if self.diallers[entry].is_own() {
            self.look_up_own(now, entry);
        }
    }

    /// The dial of an entry begins, on this connection: to which address.
    pub fn on_dial(&mut self, entry: usize, connection: ConnectionId) -> SocketAddr {
        let number = DialNumber(self.random.random_range(1..=u64::MAX));
        let address = self.diallers[entry].next_address();
        self.diallers[entry].on_dial(Dial {
            connection,
            address,
            number,
            is_outdated: false,
            leads_here: false,
        });
        address
    }

    /// The dial of an entry, or its handshake, failed. If another one has begun since, that decides: a link
    /// came and was lost meanwhile, and what was found before proves nothing about who was behind it.
    pub fn on_dial_failed(&mut self, now: Instant, entry: usize, connection: ConnectionId, failure: Failure) {
        let dialler = &mut self.diallers[entry];
        if dialler.dial.is_some_and(|dial| dial.connection != connection) {
            return;
        }
        let address = dialler.dial.map(|dial| dial.address);
        let pause = dialler.on_failure(now, failure, self.heartbeat, &mut self.random);
        // Where a name leads now, nobody may have listened ever.
        if failure == Failure::Refused
            && address == dialler.addresses.answered()
            && !dialler.is_other_way
            && let Some(node) = dialler.node
            && self.suspects.remove(&node).is_some()
        {
            self.effects.push(Effect::Dead(node));
        }
        if !self.diallers[entry].is_own() {
            self.effects.push(Effect::DialAfter(entry, pause));
        }
        // Another address of the same name may yet answer, and a refusal may be that of the member.
        match failure {
            _ if pause == Duration::ZERO => {}
            Failure::Refused => self.on_seen(now, entry, Seen::Nobody),
            Failure::ClosedEarly | Failure::Other => self.on_seen(now, entry, Seen::Silence),
            Failure::Refusal => self.ask_who_refuses(now, entry),
        }
    }

    /// The other end of a connection introduces itself: first, or again when what it says of
    /// itself has changed. `entry` is what was dialled, if we did.
    ///
    /// # Errors
    /// It must be refused, and the connection closed.
    pub fn on_hello(
        &mut self,
        now: Instant,
        connection: ConnectionId,
        entry: Option<usize>,
        hello: PeerHello,
    ) -> Result<(), Refusal> {
        if self.handshaken.contains_key(&connection) {
            return self.on_hello_again(connection, hello);
        }
        if hello.member() == self.identity.member() {
            return self.on_own_hello(now, connection, entry, hello.dial);
        }
        if entry.is_none() {
            self.veto_if_dialled_by_cluster(&hello);
        }
        self.check_advertise(&hello)?;
        self.note_knock(now, &hello);
        if let Some(entry) = entry {
            self.on_answer_of(now, entry, hello.member());
            self.exit_if_proven_old_copy(entry, &hello);
        }
        self.may_link(entry, &hello)?;
        let Some(dialled) = entry else { return self.claim(now, connection, hello) };
        self.check_place(dialled, hello.member())?;
        self.learn(dialled, &hello);
        if self.diallers[dialled].dial.is_some_and(|dial| dial.is_outdated) {
            self.effects.push(Effect::Hello(connection));
        }
        let dialler = &self.diallers[dialled];
        let is_where_it_says = dialler.is_at(&hello.advertise, dialler.dial.map(|dial| dial.address));
        self.admit(connection, Handshaken { hello, entry, is_where_it_says, since: now, told: false });
        Ok(())
    }

    /// A connection has ended that is not ours to redial by [`Peers::on_dial_failed`].
    pub fn on_closed(&mut self, now: Instant, connection: ConnectionId) {
        self.claims.remove(&connection);
        self.end_dial(connection);
        let Some(handshaken) = self.handshaken.remove(&connection) else { return };
        let node = handshaken.hello.member();
        if self.links.get(&node) != Some(&connection) {
            return;
        }
        self.links.remove(&node);
        self.suspects.insert(node, handshaken.hello.boot);
        self.effects.push(Effect::Down(node));
        // A link that lived for less is redialled with a pause, lest two nodes that disagree about it do
        // nothing else.
        let settled = now.since(handshaken.since) >= dialler::min_pause(self.heartbeat);
        for entry in 0..self.diallers.len() {
            let dialler = &mut self.diallers[entry];
            if dialler.node != Some(node) {
                if dialler.origin.is_listed && !dialler.origin.is_members() && dialler.is_waiting() {
                    // As long as all were linked, it was seldom looked at.
                    self.effects.push(Effect::DialAfter(entry, dialler::MAX_PAUSE));
                }
                continue;
            }
            let is_wanted = dialler.on_link_lost(settled);
            if is_wanted || dialler.is_waiting() {
                // Drawn in any case: a second loss soon after this one shall not be redialled at once again.
                let pause = dialler.next_pause(self.heartbeat, &mut self.random);
                match is_wanted {
                    true => self.dial(now, entry),
                    false => self.effects.push(Effect::DialAfter(entry, pause)),
                }
            }
        }
        self.announce();
    }

    /// A member was seen to have come this far. If it is linked, and its earlier boots had more than it
    /// came with, it is refused now.
    pub fn on_reached(&mut self, node: Member, reached: Reached) {
        self.reached.entry(node).or_default().raise_to(reached);
        let Some(connection) = self.links.get(&node).copied() else { return };
        if let Err(refusal) = self.check_memory(&self.handshaken[&connection].hello) {
            self.drop_link(connection, node, refusal);
        }
    }

    fn on_hello_again(&mut self, connection: ConnectionId, hello: PeerHello) -> Result<(), Refusal> {
        let handshaken = self.handshaken.get_mut(&connection).expect("looked up before");
        let same =
            |a: &PeerHello, b: &PeerHello| (a.node, a.incarnation, a.boot) == (b.node, b.incarnation, b.boot);
        if !same(&handshaken.hello, &hello) {
            return Err(Refusal::new(RefusalReason::Malformed, "a node cannot become another one"));
        }
        handshaken.hello = hello.clone();
        // It has met somebody since: it may believe now what it did not before.
        handshaken.told = false;
        let entry = handshaken.entry;
        self.belongs(&hello, entry)?;
        self.learn_again(&hello);
        self.admit_members();
        self.found_if_ready();
        Ok(())
    }

    /// A connection whose other end is known is a link, or may become one.
    fn admit(&mut self, connection: ConnectionId, handshaken: Handshaken) {
        let (node, now) = (handshaken.hello.member(), handshaken.since);
        self.handshaken.insert(connection, handshaken);
        self.choose_link(node);
        self.check_new_addresses(now);
        self.admit_members();
        self.announce();
        self.found_if_ready();
    }
}

#[cfg(test)]
pub(super) mod tests;
