//! Before the founding: whom this node has met, whom it tells, and when it founds.

use std::collections::BTreeSet;

use rand::RngExt;

use super::founding::{self, Decision, Report, ThisNode, Veto, Waiting};
use super::{Effect, Peers};
use crate::net::ConnectionId;
use crate::time::{Duration, Instant};
use crate::types::{ClusterId, LogIndex};
use crate::wire::entry::{Configuration, Member};
use crate::wire::hello::{DialNumber, PeerHello, Refusal, RefusalReason};

/// How often a name is looked up that has led to this node itself: it may come to lead to another one.
const OWN_PAUSE: Duration = Duration::from_secs(10);

/// The bootstrap delay, in longest redial pauses. A live cluster dials a missing member within one pause; the rest is
/// for the handshake and for a busy machine. Pauses are counted one by one, so that a stall of this process cannot use
/// up the delay while a dial waits unread.
pub(super) const BOOTSTRAP_DELAY_PAUSES: u32 = 3;

/// What the founding has come to.
#[derive(Debug)]
pub(super) struct Meeting {
    /// Whom the last announced hello had met.
    announced: BTreeSet<Member>,
    /// This node founds.
    founding: bool,
    veto: Option<Veto>,
}

impl Meeting {
    /// Nobody was met yet.
    pub(super) fn new() -> Self {
        Self { announced: BTreeSet::new(), founding: false, veto: Some(Veto::Delay(BOOTSTRAP_DELAY_PAUSES)) }
    }
}

impl Peers {
    /// Forbids this node to bootstrap, alone or with others (`--join`).
    pub fn forbid_bootstrap(&mut self) {
        self.meeting.veto = Some(Veto::Join);
    }

    /// Advances the bootstrap delay by one longest redial pause.
    pub fn on_redial_pause_elapsed(&mut self) {
        if let Some(Veto::Delay(pauses)) = self.meeting.veto {
            self.meeting.veto = (pauses > 1).then(|| Veto::Delay(pauses - 1));
            self.announce();
            self.found_if_ready();
        }
    }

    /// Rules out a bootstrap if the hello of an incoming connection comes from a member of a cluster.
    ///
    /// The hello cannot be verified, since an empty node may know no member's address. So the veto is kept in memory
    /// only, and the node can still join: a forged hello costs a restart at most.
    pub(super) fn veto_if_dialled_by_cluster(&mut self, hello: &PeerHello) {
        // A node whose first entry is not durable yet may lose it, and must then be able to bootstrap again.
        let Some(cluster) = hello.cluster.filter(|_| hello.last_index > LogIndex::ZERO) else { return };
        if !self.is_member() && matches!(self.meeting.veto, None | Some(Veto::Delay(_))) {
            self.meeting.veto = Some(Veto::Dialled(hello.node, cluster));
            self.announce();
        }
    }

    /// An entry that was dialled has answered.
    pub(super) fn learn(&mut self, entry: usize, hello: &PeerHello) {
        let is_member = self.is_member();
        self.note_way(entry, hello.member());
        let dialler = &mut self.diallers[entry];
        dialler.on_handshake(hello.member());
        if !is_member {
            let PeerHello { cluster, met, advertise, levels, .. } = hello.clone();
            let member = hello.member();
            dialler.report = Some(Report { member, address: advertise, cluster, met, levels });
        }
    }

    /// The link to a member leads to this entry.
    pub(super) fn note_way(&mut self, entry: usize, member: Member) {
        let diallers = self.diallers.iter_mut().enumerate();
        let others = diallers.filter(|(other, dialler)| *other != entry && dialler.node == Some(member));
        others.for_each(|(_, dialler)| dialler.is_other_way = true);
    }

    /// This node has met itself: unless the answer has the number of a dial, which no answer of a node
    /// has. Then some other service echoes, and to take it for this node would found without the true one.
    pub(super) fn on_own_hello(
        &mut self,
        now: Instant,
        connection: ConnectionId,
        entry: Option<usize>,
        dial: DialNumber,
    ) -> Result<(), Refusal> {
        match entry {
            Some(entry) if dial != DialNumber::NONE => {
                let address = self.address(entry);
                let message = format!("{address} is no node, it returns what it receives: correct --peers");
                return Err(Refusal::new(RefusalReason::Contradiction, message));
            }
            Some(entry) => {
                self.on_twin(entry);
                self.end_dial(connection);
                self.diallers[entry].on_own();
                self.on_answer_of(now, entry, self.identity.member());
                if self.diallers[entry].addresses.is_name() {
                    self.effects.push(Effect::DialAfter(entry, OWN_PAUSE));
                }
                self.effects.push(Effect::Close(connection));
                self.announce();
                self.found_if_ready();
            }
            // The dialling end, which is this node too, needs the answer to find that out. Or it is somebody
            // who repeats what this node says, over and over if he may.
            None => {
                let dials = self.diallers.iter_mut().filter_map(|dialler| dialler.dial.as_mut());
                dials.filter(|own| own.number == dial).for_each(|own| own.leads_here = true);
                self.effects.extend([Effect::Hello(connection), Effect::Close(connection)]);
            }
        }
        Ok(())
    }

    /// A name that has led to this node itself is looked up again.
    pub(super) fn look_up_own(&mut self, now: Instant, entry: usize) {
        if self.diallers[entry].addresses.begin_look_up(now) {
            self.effects.push(Effect::LookUp(self.address(entry).to_owned()));
        }
        self.effects.push(Effect::DialAfter(entry, OWN_PAUSE));
    }

    /// A node that answered a dial before says something newer, on whatever connection. A later boot
    /// of it may have met fewer than its report says.
    pub(super) fn learn_again(&mut self, hello: &PeerHello) {
        let reports = self.diallers.iter_mut().filter_map(|dialler| dialler.report.as_mut());
        for report in reports.filter(|report| report.member == hello.member()) {
            report.cluster = hello.cluster;
            report.met.clone_from(&hello.met);
            report.levels = hello.levels;
        }
    }

    /// Whom this node has met, as others are told. It names itself only once all of its list have answered: whoever
    /// lists fewer would else found a cluster without the rest, beside one in which they may be. It also leaves
    /// itself out while it has a [`Veto`].
    pub(super) fn met(&self) -> BTreeSet<Member> {
        let (own, entries) = (self.identity.member(), self.entries());
        let mut met = founding::met(own, &entries);
        if self.meeting.veto.is_some() || entries.iter().any(|entry| entry.report.is_none()) {
            met.remove(&own);
        }
        met
    }

    fn entries(&self) -> Vec<founding::Entry<'_>> {
        let others = self.diallers.iter().filter(|dialler| dialler.origin.is_listed && !dialler.is_own());
        others
            .map(|dialler| founding::Entry {
                address: &dialler.entry.address,
                report: dialler.report.as_ref(),
                trouble: dialler.trouble.as_ref(),
            })
            .collect()
    }

    pub(super) fn decision(&self) -> Decision {
        let own = ThisNode { member: self.identity.member(), address: &self.identity.advertise };
        match (founding::decide(own, &self.entries()), self.meeting.veto) {
            // A name that leads here by mistake, and only for now perhaps, must not begin a cluster of one. Elsewhere
            // the lists of the others tell of the mistake.
            (Decision::Found(members), _) if members.len() == 1 && !self.aliases().is_empty() => {
                Decision::Wait(Waiting::Alone(self.aliases()))
            }
            // The other reasons to wait are more specific, such as the command that lets this node join.
            (
                Decision::Found(_) | Decision::Wait(Waiting::Founder(_) | Waiting::OtherSet(..)),
                Some(veto),
            ) => Decision::Wait(Waiting::Veto(veto)),
            (decision, _) => decision,
        }
    }

    /// Entries that have led to this node itself, though they are not its own address.
    fn aliases(&self) -> Vec<String> {
        let own = self.diallers.iter().filter(|dialler| dialler.is_own());
        let addresses = own.map(|dialler| dialler.entry.address.clone());
        addresses.filter(|address| *address != self.identity.advertise).collect()
    }

    /// Tells everybody whom this node has met, if that has changed.
    pub(super) fn announce(&mut self) {
        let met = self.met();
        if !self.is_member() && met != self.meeting.announced {
            self.meeting.announced = met;
            self.effects.extend(self.handshaken.keys().copied().map(Effect::Hello));
        }
    }

    pub(super) fn found_if_ready(&mut self) {
        if self.is_member() || self.meeting.founding {
            return;
        }
        if let Decision::Found(members) = self.decision() {
            let cluster = ClusterId(self.random.random());
            let voters = members.into_iter().map(|member| (member, self.advertised_by(member)));
            let configuration = Configuration::founding(cluster, self.common_level(), voters);
            let configuration = configuration.expect("a list is bounded, its ids differ");
            self.meeting.founding = true;
            self.effects.push(Effect::Found(configuration));
        }
    }

    /// The highest level that all who were met support.
    fn common_level(&self) -> u32 {
        let reports = self.diallers.iter().filter_map(|dialler| dialler.report.as_ref());
        reports.map(|report| report.levels.highest).fold(self.identity.levels.highest, u32::min)
    }

    /// Where others reach a node that was met, as it says itself.
    fn advertised_by(&self, member: Member) -> String {
        let mut reports = self.diallers.iter().filter_map(|dialler| dialler.report.as_ref());
        let found = reports.find(|report| report.member == member);
        found.map_or(&self.identity.advertise, |report| &report.address).clone()
    }
}
