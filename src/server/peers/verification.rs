//! Whether an incoming connection comes from the node that it names.
//!
//! Nodes share no secret, and anybody can repeat what a node says of itself. But only the node's own
//! process answers at the address that `--peers` gives for it. So that is where this node asks: each
//! dial has a random number, which its hello shows, and an [`Inquiry`] at the known address asks which
//! of these numbers are dials of the node that answers there.
//!
//! The inquiry says who asks, and a node confirms only a dial that may have been meant for that one.
//! Otherwise somebody who took a dead member's address could pass a dial to it on to another member,
//! and stand between the two from then on.
//!
//! Until then the connection is a **claim**: it is not read any further and not answered, it takes
//! no link's place, and no boot that it names is believed. A flood of claims costs an inquiry now
//! and then, all of them in one.

use std::net::SocketAddr;

use super::addresses::Addresses;
use super::dialler::{Dialler, MAX_PAUSE, Trouble, min_pause};
use super::whereabouts::{Elsewhere, Seen};
use super::{Effect, Handshaken, Peers};
use crate::net::ConnectionId;
use crate::time::{Duration, Instant};
use crate::types::NodeId;
use crate::wire::entry::Member;
use crate::wire::hello::{Confirmation, DialNumber, Inquiry, PeerHello, Refusal, RefusalReason};

/// A connection that has come in, and is not confirmed.
#[derive(Debug)]
pub(super) struct Claim {
    hello: PeerHello,
    since: Instant,
}

#[derive(Debug, Default)]
enum State {
    #[default]
    Idle,
    /// A timer runs until the next inquiry.
    Waiting,
    /// About these.
    Asking(Vec<DialNumber>),
    /// The answer is there, and its connection is about to end.
    Answered,
}

/// The inquiries at one entry: one at a time, and a few in each heartbeat at most. More patience with
/// strangers would delay the node that they give themselves out for.
#[derive(Debug, Default)]
pub struct Inquirer {
    state: State,
    not_before: Instant,
    /// The addresses that were asked since there was somebody to ask about. Most often the first one settles it:
    /// while the node answers where it always did, nobody at another address of its name can pass for it.
    tried: Vec<SocketAddr>,
    /// The last address gave no answer, and the name has more.
    has_more_to_try: bool,
    /// What the present inquiry finds was true at this moment or later.
    as_of: Instant,
    /// What the last inquiry found, and the same moment for that.
    pub(super) found: (Seen, Instant),
    /// An invited node that says it is there, until an inquiry has told whether it is.
    pub(super) invited: Option<Member>,
}

impl Inquirer {
    /// Whether an inquiry is on its way, or will be.
    pub(super) fn is_busy(&self) -> bool {
        !matches!(self.state, State::Idle)
    }

    /// This node has answered: whether it is the invited one. If not, that is still asked for at the name's other addresses.
    pub(super) fn take_invited(&mut self, member: Member, addresses: &Addresses) -> bool {
        let is_last = addresses.next(&self.tried).is_none();
        self.invited.take_if(|invited| *invited == member || is_last) == Some(member)
    }

    /// An inquiry is wanted: begins it, or says how long it must wait. Nothing if one is on its way. The next one
    /// may begin after `pause`.
    fn begin(&mut self, now: Instant, pause: Duration) -> Option<Duration> {
        if !matches!(self.state, State::Idle) {
            return None;
        }
        if now < self.not_before {
            self.state = State::Waiting;
            return Some(self.not_before.since(now));
        }
        self.not_before = now + pause;
        self.state = State::Asking(Vec::new());
        Some(Duration::ZERO)
    }
}

impl Peers {
    /// An inquiry at an entry begins: at which address.
    ///
    /// # Panics
    /// If none is known.
    pub fn on_inquire(&mut self, entry: usize) -> SocketAddr {
        let Dialler { addresses, inquirer, .. } = &mut self.diallers[entry];
        let next = addresses.next(&inquirer.tried).or_else(|| {
            inquirer.tried.clear();
            addresses.next(&[])
        });
        let next = next.expect("nobody is asked before there is an address");
        inquirer.tried.push(next);
        next
    }

    /// What to ask at an entry, now that it can be asked.
    pub fn inquiry(&mut self, entry: usize) -> Inquiry {
        let dials = self.claimed_at(entry);
        self.diallers[entry].inquirer.state = State::Asking(dials.clone());
        Inquiry { node: self.identity.node, advertise: self.identity.advertise.clone(), dials }
    }

    /// What this node answers to anybody who asks about its dials.
    pub fn confirmation(&mut self, inquiry: &Inquiry) -> Confirmation {
        self.note_misled_dials(inquiry);
        let is_own = |number: &&DialNumber| {
            let is_it = |dialler: &Dialler| dialler.dial.is_some_and(|dial| dial.number == **number);
            let entry = self.diallers.iter().position(is_it);
            entry.is_some_and(|entry| self.may_lead_to(entry, inquiry.node, &inquiry.advertise))
        };
        Confirmation {
            node: self.identity.node,
            incarnation: self.identity.incarnation,
            boot: self.identity.boot,
            dials: inquiry.dials.iter().filter(is_own).copied().collect(),
        }
    }

    /// A node asks about a dial of an entry that is another node's, or that is not the one of its own address: `--peers`
    /// is wrong, which the refusal to come cannot know.
    fn note_misled_dials(&mut self, inquiry: &Inquiry) {
        let is_listed = self.is_listed(&inquiry.advertise);
        let is_asked =
            |dialler: &&mut Dialler| dialler.dial.is_some_and(|dial| inquiry.dials.contains(&dial.number));
        for dialler in self.diallers.iter_mut().filter(is_asked) {
            if dialler.entry.node.is_some_and(|expected| expected != inquiry.node) {
                dialler.trouble = Some(Trouble::Other(inquiry.node));
            } else if is_listed && dialler.entry.address != inquiry.advertise {
                dialler.trouble = Some(Trouble::Twice(inquiry.node, inquiry.advertise.clone()));
            }
        }
    }

    /// What those say of themselves who wait to be confirmed.
    pub(super) fn claimants(&self) -> impl Iterator<Item = &PeerHello> {
        self.claims.values().map(|claim| &claim.hello)
    }

    /// Whether a connection waits until it is confirmed.
    #[must_use]
    pub fn is_claim(&self, connection: ConnectionId) -> bool {
        self.claims.contains_key(&connection)
    }

    /// The pause before the next inquiry at an entry is over.
    pub fn on_inquiry_timer(&mut self, now: Instant, entry: usize) {
        if matches!(self.diallers[entry].inquirer.state, State::Waiting) {
            self.diallers[entry].inquirer.state = State::Idle;
            self.inquire_at(now, entry);
        }
    }

    /// An inquiry has ended, with or without an answer; `is_refused`: nobody listens there.
    pub fn on_inquiry_ended(&mut self, now: Instant, entry: usize, is_refused: bool) {
        let Dialler { addresses, inquirer, .. } = &mut self.diallers[entry];
        let is_unanswered = matches!(std::mem::take(&mut inquirer.state), State::Asking(_));
        inquirer.has_more_to_try = is_unanswered && addresses.next(&inquirer.tried).is_some();
        if is_unanswered && !inquirer.has_more_to_try {
            let seen = if is_refused { Seen::Nobody } else { Seen::Silence };
            (inquirer.found, inquirer.invited) = ((seen, inquirer.as_of), None);
            self.on_seen(now, entry, seen);
        }
        self.inquire_at(now, entry);
    }

    /// The node at an entry answers: the claims that it was asked about are true, or not.
    pub fn on_confirmation(&mut self, now: Instant, entry: usize, answer: &Confirmation) {
        let inquirer = &mut self.diallers[entry].inquirer;
        let tried = inquirer.tried.last().copied();
        let State::Asking(asked) = std::mem::replace(&mut inquirer.state, State::Answered) else { return };
        let member = Member { id: answer.node, incarnation: answer.incarnation };
        inquirer.found = (Seen::Node(member), inquirer.as_of);
        self.on_answer_of(now, entry, member);
        self.on_found_at(entry, member, answer.boot);
        self.knock_if_invited(entry, member);
        let is_answered = |Claim { hello, since }: &Claim| {
            hello.member() == member
                && asked.contains(&hello.dial)
                && self.is_original(entry, member.id, *since)
        };
        let answered = self.claims.iter().filter(|(_, claim)| is_answered(claim));
        let answered: Vec<ConnectionId> = answered.map(|(connection, _)| *connection).collect();
        if let Some(address) = tried.filter(|_| !answered.is_empty()) {
            self.note_way(entry, member);
            let says_so =
                |id: &ConnectionId| self.claims[id].hello.advertise == self.diallers[entry].entry.address;
            let is_new = self.is_member() && answered.iter().any(says_so);
            self.diallers[entry].on_confirmation(member, address, is_new);
        }
        for connection in answered {
            let hello = self.claims.remove(&connection).expect("listed").hello;
            let result = if hello.boot == answer.boot && answer.dials.contains(&hello.dial) {
                self.effects.push(Effect::Admit(connection));
                self.on_confirmed(now, entry, connection, hello)
            } else if hello.boot < answer.boot {
                Err(None) // whoever dialled has ended meanwhile, and the node runs again
            } else {
                self.on_denied(entry, &hello)
            };
            match result {
                Ok(()) => {}
                Err(Some(refusal)) => self.effects.push(Effect::Refuse(connection, refusal)),
                Err(None) => self.effects.push(Effect::Close(connection)),
            }
        }
    }

    /// A node has come in and says who it is.
    pub(super) fn claim(
        &mut self,
        now: Instant,
        connection: ConnectionId,
        hello: PeerHello,
    ) -> Result<(), Refusal> {
        let links = self.handshaken.values().map(|handshaken| &handshaken.hello);
        let is_shown = links.chain(self.claimants()).any(|other| other.dial == hello.dial);
        if hello.dial == DialNumber::NONE || is_shown {
            let why = "its connection has no number: run the same version of kvstore on both nodes";
            return Err(self.not_confirmed(hello.node, why));
        }
        if self.is_member() && self.elsewhere(hello.node) == Elsewhere::Anywhere {
            self.entry_of_claimed(&hello);
        }
        let (id, is_of_cluster) = (hello.node, hello.cluster.is_some());
        self.claims.insert(connection, Claim { hello, since: now });
        let at: Vec<usize> = (0..self.diallers.len()).filter(|entry| self.may_answer(*entry, id)).collect();
        if at.is_empty() {
            self.claims.remove(&connection);
            let own = self.identity.node;
            if is_of_cluster && !self.is_member() {
                return Err(self.refusal_before_admission());
            }
            let why = format!(
                "--peers of node {own} has no address for it: add {id}=HOST:PORT there, and start node {own} again"
            );
            return Err(self.not_confirmed(id, &why));
        }
        at.into_iter().for_each(|entry| self.inquire_at(now, entry));
        Ok(())
    }

    /// A dial that has ended is not confirmed any more.
    pub(super) fn end_dial(&mut self, connection: ConnectionId) {
        for dialler in &mut self.diallers {
            dialler.dial = dialler.dial.filter(|dial| dial.connection != connection);
        }
    }

    fn on_confirmed(
        &mut self,
        now: Instant,
        entry: usize,
        connection: ConnectionId,
        hello: PeerHello,
    ) -> Result<(), Option<Refusal>> {
        // What is known of it may have changed since it came.
        self.may_link(None, &hello).map_err(Some)?;
        self.effects.push(Effect::Hello(connection));
        self.learn_again(&hello);
        let dialler = &self.diallers[entry];
        let is_where_it_says = dialler.is_at(&hello.advertise, dialler.inquirer.tried.last().copied());
        self.admit(connection, Handshaken { hello, entry: None, is_where_it_says, since: now, told: false });
        // The founding counts only whom this node has dialled, and the pause until then may be long.
        if !self.is_member() && self.diallers[entry].is_waiting() {
            self.dial(now, entry);
        }
        Ok(())
    }

    /// The node itself does not know of the dial. If it has ended it because there is another link,
    /// that is nothing to talk about.
    fn on_denied(&self, entry: usize, hello: &PeerHello) -> Result<(), Option<Refusal>> {
        let link = self.links.get(&hello.member()).map(|link| &self.handshaken[link].hello);
        if link.is_some_and(|link| (link.member(), link.boot) == (hello.member(), hello.boot)) {
            return Err(None);
        }
        let (id, own, at) = (hello.node, self.identity.node, self.address(entry));
        let PeerHello { advertise, .. } = hello;
        if self.diallers[entry].origin.is_members() && advertise != at {
            let why = format!(
                "node {id} runs at {at} with the same data directory, so what runs at {advertise} is a copy: stop \
                 it. One more node begins with an empty directory and an id of its own"
            );
            return Err(Some(self.not_confirmed(id, &why)));
        }
        let why = format!(
            "node {id} at {at} did not open this connection: correct the address of node {id} in --peers of \
             node {own}, or that of node {own}, {}, in --peers of node {id}, and start that node again",
            self.identity.advertise
        );
        Err(Some(self.not_confirmed(id, &why)))
    }

    /// Nobody has confirmed this claim in the time that there is for it.
    #[must_use]
    pub fn refusal_of_overdue(&self, claim: ConnectionId) -> Option<Refusal> {
        let hello = &self.claims.get(&claim)?.hello;
        let (id, own) = (hello.node, self.identity.node);
        if hello.cluster.is_some() && !self.is_let_in() {
            // One member in `--peers` is enough, so it is no mistake that this one is not found there.
            return Some(self.refusal_before_admission());
        }
        let mut asked = (0..self.diallers.len()).filter(|entry| self.may_answer(*entry, id));
        let first = asked.next().map_or("any address", |entry| self.address(entry));
        let others = match asked.count() {
            0 => String::new(),
            others => format!(" or {others} more"),
        };
        let moved_to = &hello.advertise;
        let noted = self.membership.row(id).map(|row| &row.address);
        let why = if noted.is_some_and(|noted| !noted.is_empty() && noted != moved_to) {
            let cure = match self.has_leader {
                true => format!("kv_client --port {} member move {id} {moved_to}", self.port_of_own()),
                false => format!("start nodes {own} and {id} with the new addresses in --peers"),
            };
            format!(
                "it says that it is at {moved_to}, but the cluster has it at {first}, where nothing answers: if it has \
                 moved, {cure}"
            )
        } else if noted.is_some() {
            format!(
                "node {id} does not answer at {moved_to}, its own address: it must be reachable there from node {own}, \
                 too"
            )
        } else {
            format!(
                "node {id} does not answer at {first}{others} in --peers of node {own}: node {id} must be \
                 reachable from there, too; if the address is wrong, correct it and start node {own} again"
            )
        };
        Some(self.not_confirmed(id, &why))
    }

    /// What a member of a cluster is told by a node that is in none.
    fn refusal_before_admission(&self) -> Refusal {
        Refusal::new(RefusalReason::Early, format!("node {} is not let in yet", self.identity.node))
    }

    /// Both ends log this: it names the nodes, and nothing that strangers may have made up.
    fn not_confirmed(&self, claimed: NodeId, why: &str) -> Refusal {
        let own = self.identity.node;
        let message = format!("node {own} cannot verify a connection from node {claimed}: {why}");
        Refusal::new(RefusalReason::NotConfirmed, message)
    }

    /// Asks at an entry, if a claim or an invited node waits for that, a linked member says that it is there now, or a
    /// missing member may be at another address of its name.
    pub(super) fn inquire_at(&mut self, now: Instant, entry: usize) {
        let invited = self.diallers[entry].inquirer.invited;
        let is_invited = invited.is_some_and(|member| self.membership.awaits(member));
        if is_invited || self.claimants().any(|hello| self.may_answer(entry, hello.node)) {
            self.inquire(now, entry, min_pause(self.heartbeat));
        } else if self.with_new_address().any(|hello| hello.advertise == self.address(entry)) {
            self.inquire(now, entry, MAX_PAUSE);
        } else if self.diallers[entry].inquirer.has_more_to_try && self.is_missed_at(entry) {
            self.inquire(now, entry, min_pause(self.heartbeat));
        } else if !self.diallers[entry].inquirer.is_busy() {
            self.diallers[entry].inquirer.tried.clear();
        }
    }

    /// A refusal does not say who refuses. Where the log has a member, that may be another node by now.
    pub(super) fn ask_who_refuses(&mut self, now: Instant, entry: usize) {
        if self.is_member() && self.is_missed_at(entry) {
            self.inquire(now, entry, min_pause(self.heartbeat));
        }
    }

    fn inquire(&mut self, now: Instant, entry: usize, pause: Duration) {
        let Dialler { entry: at, addresses, inquirer, .. } = &mut self.diallers[entry];
        if addresses.begin_look_up(now) {
            self.effects.push(Effect::LookUp(at.address.clone()));
        }
        if !addresses.is_known() {
            // The answer of the name service leads here again, or else a timer.
            if !addresses.is_looked_up() && !inquirer.is_busy() {
                inquirer.state = State::Waiting;
                self.effects.push(Effect::InquireAfter(entry, MAX_PAUSE));
            }
            return;
        }
        match inquirer.begin(now, pause) {
            Some(Duration::ZERO) => {
                let is_first_address = inquirer.tried.is_empty() || addresses.next(&inquirer.tried).is_none();
                if is_first_address {
                    inquirer.as_of = addresses.as_of(now);
                }
                self.effects.push(Effect::Inquire(entry));
            }
            Some(pause) => self.effects.push(Effect::InquireAfter(entry, pause)),
            None => {}
        }
    }

    /// The dials that an entry may know of.
    fn claimed_at(&self, entry: usize) -> Vec<DialNumber> {
        let claims = self.claimants().filter(|hello| self.may_answer(entry, hello.node));
        claims.map(|hello| hello.dial).take(Inquiry::MAX_DIALS).collect()
    }

    /// Whether a dial of this entry may lead to a node that others reach at `advertise`: not if `--peers`
    /// gives the entry to another one or has that address elsewhere, and not if another member was
    /// found where this dial leads since this node started. A member may always be where it says and where
    /// the log has it, whatever `--peers` says.
    pub(super) fn may_lead_to(&self, entry: usize, node: NodeId, advertise: &str) -> bool {
        let dialler = &self.diallers[entry];
        if self.is_let_in() && (dialler.entry.address == advertise || self.is_noted_at(entry, node)) {
            return true;
        }
        let found = dialler.found().filter(|found| self.is_member() && self.membership.has(*found));
        let is_elsewhere = dialler.entry.address != advertise && self.is_listed(advertise);
        dialler.entry.node.or(found.map(|found| found.id)).is_none_or(|known| known == node) && !is_elsewhere
    }

    /// Whether `--peers` has this address.
    fn is_listed(&self, address: &str) -> bool {
        self.diallers.iter().any(|dialler| dialler.origin.is_listed && dialler.entry.address == address)
    }
}
