//! How [`Peers`] handles outgoing connections: dials, which create links, and dial-backs, which verify claims.

use std::net::SocketAddr;

use rand::RngExt;

use super::address_book::AlternateAddresses;
use super::addresses::ProbeResult;
use super::dialler::{Dial, DialFailure, MAX_PAUSE, min_pause};
use super::{Effect, Peers, claims};
use crate::net::ConnectionId;
use crate::time::{Duration, Instant};
use crate::types::NodeId;
use crate::wire::entry::Member;
use crate::wire::hello::{Confirmation, DialBack, DialNumber, PeerHello, Reject};
use crate::wire::peer::JoinRequest;

/// How often an entry is looked at that nobody needs: of `--peers`, if all members are linked.
const IDLE_PAUSE: Duration = Duration::from_secs(10);
/// How often a name is looked up that has led to this node itself: it may come to lead to another one.
pub(super) const LOCAL_NAME_LOOKUP_PERIOD: Duration = Duration::from_secs(10);

// Dials.
impl Peers {
    /// The timer of an entry has fired. Dials it, unless there is no need any more.
    pub fn on_dial_timer(&mut self, now: Instant, entry: usize) {
        let dialler = &self.book[entry];
        let linked = dialler.node().is_some_and(|node| self.links.is_linked(node));
        let met = self.is_member() || dialler.report().is_some();
        if linked && met && !(dialler.is_other_way() && self.is_missed_at(entry)) {
            self.book[entry].rest();
        } else if !self.is_worth_a_dial(entry) {
            self.effects.push(Effect::DialAfter(entry, IDLE_PAUSE));
        } else if dialler.is_waiting() {
            self.book.dial(now, entry, &mut self.effects);
        } else if dialler.is_local() {
            self.book.look_up(now, entry, &mut self.effects);
            self.effects.push(Effect::DialAfter(entry, LOCAL_NAME_LOOKUP_PERIOD));
        }
    }

    /// The name service has told where a `HOST:PORT` is, or why it cannot.
    pub fn on_looked_up(&mut self, now: Instant, address: &str, found: &Result<Vec<SocketAddr>, String>) {
        for entry in self.book.entries() {
            let dialler = &mut self.book[entry];
            if dialler.address() != address {
                continue;
            }
            let has_new = dialler.on_looked_up(found.clone());
            let (is_waiting, is_known) = (dialler.is_waiting(), dialler.addresses().is_known());
            if !is_known && !dialler.addresses().is_looked_up() {
                dialler.inquirer_mut().set_invited(None); // if it still runs, it says hello again
                self.on_seen(now, entry, ProbeResult::NoResponse);
            }
            if is_waiting && (has_new || !is_known) && self.is_worth_a_dial(entry) {
                self.book.dial(now, entry, &mut self.effects);
            }
            self.request_dial_back(now, entry);
        }
    }

    /// The dial of an entry begins, on this connection: to which address.
    pub fn on_dial(&mut self, entry: usize, connection: ConnectionId) -> SocketAddr {
        let number = DialNumber(self.random.random_range(1..=u64::MAX));
        let address = self.book[entry].next_address();
        self.book[entry].on_dial(Dial { connection, address, number, is_outdated: false, leads_here: false });
        address
    }

    /// The dial of an entry ends with a refusal, of which this line tells.
    pub fn on_rejected(&mut self, entry: usize, line: &str) {
        self.book[entry].on_rejected(line.to_owned());
    }

    /// The dial of an entry, or its handshake, failed. If another one has begun since, that decides: a link
    /// came and was lost meanwhile, and what was found before proves nothing about who was behind it.
    pub fn on_dial_failed(
        &mut self,
        now: Instant,
        entry: usize,
        connection: ConnectionId,
        failure: DialFailure,
    ) {
        let heartbeat = self.heartbeat();
        let dialler = &mut self.book[entry];
        if dialler.dial().is_some_and(|dial| dial.connection != connection) {
            return;
        }
        // Where a name leads now, nobody may have listened ever.
        if failure == DialFailure::ConnectionRefused
            && !dialler.is_other_way()
            && let Some(node) = dialler.found()
        {
            self.links.on_connection_rejected(node, &mut self.effects);
        }
        let pause = dialler.on_failure(now, failure, heartbeat, &mut self.random);
        if !dialler.is_local() {
            self.effects.push(Effect::DialAfter(entry, pause));
        }
        // Another address of the same name may yet answer, and a refusal may be that of the member.
        match failure {
            _ if pause == Duration::ZERO => {}
            DialFailure::ConnectionRefused => self.on_seen(now, entry, ProbeResult::ConnectionRefused),
            DialFailure::ClosedEarly | DialFailure::Other => {
                self.on_seen(now, entry, ProbeResult::NoResponse)
            }
            DialFailure::Rejected => self.identify_rejecting_node(now, entry),
        }
    }

    /// Whether somebody may be found at an entry who is missed: a member where the log has it, and anywhere as long as
    /// one is not linked.
    fn is_worth_a_dial(&self, entry: usize) -> bool {
        let dialler = &self.book[entry];
        let is_sought = |member: Member| {
            member != self.view.local_member()
                && !self.links.is_linked(member)
                && self.book.elsewhere(&self.view, member.id) > AlternateAddresses::No
        };
        let needs_list = self.clone_check.is_in_doubt() || self.view.membership().members().any(is_sought);
        !self.is_member() || dialler.is_members() || dialler.is_listed() && needs_list
    }

    /// Whether a member that the log has at an entry is not linked.
    fn is_missed_at(&self, entry: usize) -> bool {
        self.links.lacks_any(self.book[entry].noted())
    }

    /// A dial or an inquiry at an entry has told something. If the member that the log has there is not there, it
    /// is looked for elsewhere. Before there is a cluster nobody has a place yet: that nodes were started one after the other
    /// must not let copies of them in later.
    pub(super) fn on_seen(&mut self, now: Instant, entry: usize, seen: ProbeResult) {
        if self.is_member() && self.book[entry].replace_seen(seen) != seen {
            for id in self.book[entry].noted().to_vec() {
                self.look_elsewhere(now, id);
            }
        }
    }

    /// Searches for member `id` at other addresses, if it may have left its address in the log.
    pub(super) fn look_elsewhere(&mut self, now: Instant, id: NodeId) {
        let elsewhere = self.book.elsewhere(&self.view, id);
        if !self.is_member() || elsewhere == AlternateAddresses::No {
            return;
        }
        if elsewhere == AlternateAddresses::Anywhere {
            for hello in self.claims.claimants().filter(|hello| hello.node == id) {
                self.book.entry_of_claimed(hello);
            }
        }
        for entry in self.book.entries() {
            self.request_dial_back(now, entry);
            if self.book[entry].is_waiting_fallback() {
                self.effects.push(Effect::DialAfter(entry, min_pause(self.heartbeat())));
            }
        }
    }
}

// Reasons to dial back.
impl Peers {
    /// Asks at an entry, if a claim or an invited node waits for that, a linked member says that it is there now, or a
    /// missing member may be at another address of its name.
    pub(super) fn request_dial_back(&mut self, now: Instant, entry: usize) {
        let (dialler, membership) = (&self.book[entry], self.view.membership());
        let is_invited = dialler.dial_back_queue().invited().is_some_and(|member| membership.awaits(member));
        let pause = if is_invited || self.claimed_at(entry).next().is_some() {
            min_pause(self.heartbeat())
        } else if self.links.with_new_address(membership).any(|hello| hello.advertise == dialler.address()) {
            MAX_PAUSE
        } else if dialler.dial_back_queue().has_more_to_try() && self.is_missed_at(entry) {
            min_pause(self.heartbeat())
        } else {
            self.book[entry].inquirer_mut().rewind();
            return;
        };
        self.book.dial_back(now, entry, pause, &mut self.effects);
    }

    /// A refusal does not say who refuses. Where the log has a member, that may be another node by now.
    pub(super) fn identify_rejecting_node(&mut self, now: Instant, entry: usize) {
        if self.is_member() && self.is_missed_at(entry) {
            self.book.dial_back(now, entry, min_pause(self.heartbeat()), &mut self.effects);
        }
    }

    /// Dials back each linked member that advertises a new address, at that address.
    pub(super) fn check_new_addresses(&mut self, now: Instant) {
        let moved: Vec<PeerHello> = self.links.with_new_address(self.view.membership()).cloned().collect();
        for hello in moved {
            if let Some(entry) = self.book.entry_of_claimed(&hello) {
                self.request_dial_back(now, entry);
            }
        }
    }

    /// A node introduces itself that was invited. The leader learns of it once it has answered at the address that it
    /// gives: one that nobody can reach must not use up the invitation, or take the place of a directory that may come back.
    pub(super) fn note_join_request(&mut self, now: Instant, hello: &PeerHello) {
        let member = hello.member();
        let may_come = self.is_member() && hello.cluster.is_none() && self.view.understands(hello).is_ok();
        if may_come
            && self.view.membership().awaits(member)
            && let Some(entry) = self.book.entry_of_claimed(hello)
        {
            self.book[entry].inquirer_mut().set_invited(Some(member));
            self.request_dial_back(now, entry);
        }
    }

    fn claimed_at(&self, entry: usize) -> impl Iterator<Item = DialNumber> {
        self.claims.claimed_at(&self.view, &self.book, &self.links, entry)
    }
}

// The steps of a dial-back.
impl Peers {
    /// The pause before the next inquiry at an entry is over.
    pub fn on_dial_back_timer(&mut self, now: Instant, entry: usize) {
        if self.book[entry].inquirer_mut().on_timer() {
            self.request_dial_back(now, entry);
        }
    }

    /// An inquiry at an entry begins: at which address.
    ///
    /// # Panics
    /// If none is known.
    pub fn on_dial_back_started(&mut self, entry: usize) -> SocketAddr {
        self.book[entry].next_dial_back_address()
    }

    /// What to ask at an entry, now that it can be asked.
    pub fn dial_back(&mut self, entry: usize) -> DialBack {
        let dials: Vec<DialNumber> = self.claimed_at(entry).take(DialBack::MAX_DIALS).collect();
        self.book[entry].inquirer_mut().on_sent(dials.clone());
        DialBack { node: self.view.local_id(), advertise: self.view.local_address().to_owned(), dials }
    }

    /// What this node answers to anybody who asks about its dials.
    pub fn confirmation(&mut self, dial_back: &DialBack) -> Confirmation {
        self.book.confirmation(&self.view, dial_back)
    }

    /// The node at an entry answers: the claims that it was asked about are true, or not.
    pub fn on_confirmation(&mut self, now: Instant, entry: usize, response: &Confirmation) {
        let member = Member { id: response.node, incarnation: response.incarnation };
        let dial_back_queue = self.book[entry].inquirer_mut();
        let tried = dial_back_queue.last_tried();
        let Some(asked) = dial_back_queue.on_response(member) else { return };
        self.on_seen(now, entry, ProbeResult::Node(member));
        self.links.on_found_at(self.book[entry].address(), member, response.boot, &mut self.effects);
        if self.book[entry].take_invited(member) && self.view.membership().awaits(member) {
            self.effects
                .push(Effect::JoinRequest(JoinRequest { member, address: self.address(entry).to_owned() }));
        }
        let decided = self.claims.decided_by(&self.view, &self.book, &self.links, entry, member, &asked);
        if let Some(address) = tried.filter(|_| !decided.is_empty()) {
            self.book.note_way(entry, member);
            let mut hellos = decided.iter().filter_map(|connection| self.claims.get(*connection));
            let is_new = self.is_member() && hellos.any(|hello| hello.advertise == self.address(entry));
            self.book[entry].on_confirmation(member, address, is_new);
        }
        for connection in decided {
            self.decide_claim(now, entry, connection, response);
        }
    }

    /// Accepts, closes or rejects a claim according to the response of the node that it names.
    fn decide_claim(
        &mut self,
        now: Instant,
        entry: usize,
        connection: ConnectionId,
        response: &Confirmation,
    ) {
        let hello = self.claims.remove(connection).expect("listed");
        let has_restarted = hello.boot < response.boot;
        let is_duplicate = self.links.hello_of(hello.member()).is_some_and(|link| link.boot == hello.boot);
        if hello.boot == response.boot && response.dials.contains(&hello.dial) {
            self.on_confirmed(now, entry, connection, hello);
        } else if has_restarted || is_duplicate {
            // The node may well have made this dial and dropped it since, so there is no error to report.
            self.effects.push(Effect::Close(connection));
        } else {
            let rejection = claims::denial(&self.view, &self.book[entry], &hello);
            self.effects.push(Effect::Reject(connection, rejection));
        }
    }

    /// An inquiry has ended, with or without an answer; `is_refused`: nobody listens there.
    pub fn on_dial_back_ended(&mut self, now: Instant, entry: usize, is_refused: bool) {
        if let Some(seen) = self.book[entry].on_dial_back_ended(is_refused) {
            self.on_seen(now, entry, seen);
        }
        self.request_dial_back(now, entry);
    }

    /// Nobody has confirmed this claim in the time that there is for it.
    #[must_use]
    pub fn rejection_of_overdue(&self, claim: ConnectionId) -> Option<Reject> {
        self.claims.rejection_of_overdue(&self.view, &self.book, &self.links, claim)
    }
}
