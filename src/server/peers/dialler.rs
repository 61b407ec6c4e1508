//! One entry of `--peers`: when to dial it again, and what a failed dial proves.
//!
//! After the loss of a link it matters to know soon whether the process at the other end is dead.
//! A dial that is *refused* proves it: the machine answers, and nobody listens. A dial that is
//! *accepted and then closed* before the handshake proves nothing: a dying process does that for a
//! moment, if its listener is not the first that it closes. So it is repeated at once, a few times, and
//! then every few milliseconds for one heartbeat. Silence proves nothing either. After that, and for
//! entries that never answered, pauses grow to [`MAX_PAUSE`]: a node that comes back is found soon, and
//! a dead one costs next to nothing.
//!
//! Where an entry has several addresses, all of them are tried before a pause.

use std::net::SocketAddr;

use rand::RngExt;
use rand::rngs::StdRng;

use super::PeerEntry;
use super::addresses::{Addresses, ProbeResult};
use super::bootstrap::PeerReport;
use super::dial_back::DialBackQueue;
use crate::net::ConnectionId;
use crate::time::{Duration, Instant};
use crate::types::NodeId;
use crate::wire::entry::Member;
use crate::wire::hello::{DialBack, DialNumber, PeerHello};

/// How long a connect may take. The system itself would try for minutes.
pub(super) const DIAL_TIMEOUT: Duration = Duration::from_millis(300);
/// The longest pause, whatever the heartbeat. An empty node waits a multiple of it before it bootstraps, so a longer
/// pause would delay the first leader of every new cluster.
pub(super) const MAX_PAUSE: Duration = Duration::from_millis(80);
/// Undecided redials that are repeated without any pause.
const IMMEDIATE_REDIALS: u32 = 5;
/// The pause of undecided redials after those.
const UNDECIDED_PAUSE: Duration = Duration::from_millis(5);

/// The first pause; each is twice the one before. It goes with the heartbeat, so that a link that
/// breaks is back long before an election timeout, however short that is.
pub(super) fn min_pause(heartbeat: Duration) -> Duration {
    heartbeat / 3
}

/// How a dial failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DialFailure {
    /// Nobody listens there: the process that did is dead.
    ConnectionRefused,
    /// Accepted, and closed before its handshake.
    ClosedEarly,
    /// The handshake ended with a refusal, by either side.
    Rejected,
    /// Anything else: silence, no route.
    Other,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DialState {
    /// Nothing to dial for: there is a link.
    Resting,
    /// A timer runs until the next dial.
    Waiting,
    /// A dial or its handshake is under way.
    Dialling,
    /// The entry is this node itself under another name.
    Local,
}

/// A dial that has begun and not ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Dial {
    /// Where it goes on.
    pub connection: ConnectionId,
    /// Where it leads.
    pub address: SocketAddr,
    /// By which this node confirms that the dial is its own.
    pub number: DialNumber,
    /// The cluster was founded since it began.
    pub is_outdated: bool,
    /// It has come in at this node itself.
    pub leads_here: bool,
}

/// The state of one entry.
#[derive(Debug)]
pub(super) struct Dialler {
    /// Where, and who must answer there.
    entry: PeerEntry,
    /// It stands in `--peers`.
    is_listed: bool,
    /// The members that the log has there: more than one while the address changes hands.
    noted: Vec<NodeId>,
    /// The socket addresses that the entry resolves to.
    addresses: Addresses,

    /// Who answered there last.
    node: Option<Member>,
    /// The link to that node leads, or led last, to another entry: a refusal here says nothing of it.
    is_other_way: bool,
    /// What the last dial or inquiry there found.
    seen: ProbeResult,
    /// What it told, for as long as there is a link to it and no cluster.
    report: Option<PeerReport>,
    /// Why there is no link to it, if there is more to say than that nobody answers.
    last_error: Option<DialError>,

    state: DialState,
    /// The dial, also after it became a link.
    dial: Option<Dial>,
    /// The addresses that were dialled since the last pause.
    tried: Vec<SocketAddr>,
    failures: u32,
    undecided: Option<Undecided>,

    /// What is asked there about others' dials.
    dial_back_queue: DialBackQueue,
}

/// What keeps an entry from being met.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum DialError {
    /// It answers at this address, but one side refuses the other: the line that is logged of it.
    Rejected(String, Option<SocketAddr>),
    /// It leads to this node, whose own address is another entry.
    Twice(NodeId, String),
    /// This node answers there, and `--peers` says that another one does.
    Other(NodeId),
    /// Its name cannot be resolved, and never was.
    NoAddress(String),
}

/// After a loss: the redials that proved nothing so far.
#[derive(Clone, Copy, Debug)]
struct Undecided {
    attempts: u32,
    /// When they end, once those at once are used up.
    until: Option<Instant>,
}

// The address, and where it comes from.
impl Dialler {
    /// An entry that was never dialled; its timer is taken to run.
    #[must_use]
    pub(super) fn new(entry: PeerEntry) -> Self {
        Self {
            addresses: Addresses::of(&entry.address),
            entry,
            is_listed: true,
            noted: Vec::new(),
            node: None,
            is_other_way: false,
            seen: ProbeResult::Unknown,
            report: None,
            last_error: None,
            dial: None,
            dial_back_queue: DialBackQueue::default(),
            state: DialState::Waiting,
            tried: Vec::new(),
            failures: 0,
            undecided: None,
        }
    }

    /// Creates an entry that is not in `--peers`, at which `node` is expected. The log has the members `noted` there.
    pub(super) fn unlisted(node: NodeId, address: String, noted: Vec<NodeId>) -> Self {
        Self { is_listed: false, noted, ..Self::new(PeerEntry { node: Some(node), address }) }
    }

    /// Returns the entry's `HOST:PORT`.
    pub(super) fn address(&self) -> &str {
        &self.entry.address
    }

    /// Returns the node that must respond at this address, if one is specified.
    pub(super) fn expected(&self) -> Option<NodeId> {
        self.entry.node
    }

    pub(super) fn is_listed(&self) -> bool {
        self.is_listed
    }

    pub(super) fn noted(&self) -> &[NodeId] {
        &self.noted
    }

    /// Returns whether the log has member `id` at this address.
    pub(super) fn is_noted(&self, id: NodeId) -> bool {
        self.noted.contains(&id)
    }

    /// Whether the log has a member there.
    pub(super) fn is_members(&self) -> bool {
        !self.noted.is_empty()
    }

    /// Whether an entry stands in `--peers` or in the log, and not only in the words of somebody who came.
    pub(super) fn is_of_cluster(&self) -> bool {
        self.is_listed || self.is_members()
    }

    /// Returns whether the address book may reuse this entry for another address.
    pub(super) fn is_unused(&self) -> bool {
        let is_busy = self.dial.is_some() || self.dial_back_queue.is_busy() || self.addresses.is_looked_up();
        !self.is_of_cluster() && !is_busy
    }

    /// Sets the members that the log has at this address. Once this node is a member, they override the id in `--peers`.
    pub(super) fn set_noted(&mut self, noted: Vec<NodeId>, is_member: bool) {
        self.noted = noted;
        if is_member && self.is_of_cluster() {
            self.entry.node = self.noted.first().copied();
        }
    }

    pub(super) fn addresses(&self) -> &Addresses {
        &self.addresses
    }

    /// Returns whether the entry's name must be looked up now.
    pub(super) fn begin_look_up(&mut self, now: Instant) -> bool {
        self.addresses.begin_look_up(now)
    }

    /// The name service has answered, with these addresses or with an error. Whether one is new, so
    /// that it is worth a dial.
    pub(super) fn on_looked_up(&mut self, found: Result<Vec<SocketAddr>, String>) -> bool {
        let (found, error) = match found {
            Ok(found) => (found, None),
            Err(error) => (Vec::new(), Some(error)),
        };
        let has_new = self.addresses.on_looked_up(found);
        if self.addresses.is_known() {
            self.last_error = self
                .last_error
                .take()
                .filter(|last_error| !has_new && !matches!(last_error, DialError::NoAddress(_)));
        } else {
            self.last_error = error.map(DialError::NoAddress);
        }
        if has_new && self.state == DialState::Local {
            self.state = DialState::Waiting;
        }
        has_new
    }

    /// Whether this entry is what a node says that its address is, or led there when this address of it answered.
    pub(super) fn is_at(&self, advertise: &str, answered: Option<SocketAddr>) -> bool {
        self.entry.address == advertise || answered.is_some_and(|address| advertise.parse() == Ok(address))
    }
}

// The node that was found at the address.
impl Dialler {
    pub(super) fn node(&self) -> Option<Member> {
        self.node
    }

    /// Who answered last where the present dial leads. A name may lead to another address than that.
    pub(super) fn found(&self) -> Option<Member> {
        self.node.filter(|_| self.dial.map(|dial| dial.address) == self.addresses.answered())
    }

    pub(super) fn is_other_way(&self) -> bool {
        self.is_other_way
    }

    /// Records that the link to this entry's node goes through another entry.
    pub(super) fn on_linked_elsewhere(&mut self) {
        self.is_other_way = true;
    }

    /// A member answers that has another address in the log, where it is looked for first. The dial is about to fail.
    pub(super) fn on_other_way(&mut self, node: Member) {
        self.node = Some(node);
        self.is_other_way = true;
        if let Some(dial) = self.dial {
            self.addresses.on_answered(dial.address);
        }
    }

    /// A node has answered an inquiry at this address. Where another one was met before, that is still
    /// to be asked for it, unless the address `is_new` to the node that has answered.
    pub(super) fn on_confirmation(&mut self, node: Member, address: SocketAddr, is_new: bool) {
        let is_successor = self.node.is_some_and(|before| before.id == node.id);
        if is_new || self.node.is_none() || is_successor || self.addresses.answered() != Some(address) {
            self.node = Some(node);
            self.addresses.on_answered(address);
        }
        self.is_other_way &= self.node != Some(node);
    }

    pub(super) fn seen(&self) -> ProbeResult {
        self.seen
    }

    /// Records the result of a dial or dial-back, and returns the previous one.
    pub(super) fn replace_seen(&mut self, seen: ProbeResult) -> ProbeResult {
        std::mem::replace(&mut self.seen, seen)
    }

    pub(super) fn report(&self) -> Option<&PeerReport> {
        self.report.as_ref()
    }

    pub(super) fn set_report(&mut self, hello: &PeerHello) {
        let PeerHello { cluster, met, advertise, versions, .. } = hello.clone();
        self.report = Some(PeerReport { member: hello.member(), address: advertise, cluster, met, versions });
    }

    /// Updates the report if `hello` comes from the node that made it.
    pub(super) fn update_report(&mut self, hello: &PeerHello) {
        if let Some(report) = self.report.as_mut().filter(|report| report.member == hello.member()) {
            report.cluster = hello.cluster;
            report.met.clone_from(&hello.met);
            report.versions = hello.versions;
        }
    }

    /// The cluster is founded. Who was dialled and has not answered may have heard that there is none.
    pub(super) fn on_bootstrapped(&mut self) {
        self.report = None;
        if let Some(dial) = &mut self.dial {
            dial.is_outdated = true;
        }
    }

    pub(super) fn last_error(&self) -> Option<&DialError> {
        self.last_error.as_ref()
    }

    /// The dial is about to end with a refusal, of which this line tells. Its cause may be known here already.
    pub(super) fn on_rejected(&mut self, line: String) {
        if let Some(dial) = self.dial {
            self.addresses.on_connection_refused(dial.address);
        }
        if !matches!(self.last_error, Some(DialError::Other(_))) {
            self.last_error = Some(DialError::Rejected(line, self.dial.map(|dial| dial.address)));
        }
    }

    /// Records a mistake in `--peers` if a dial-back shows that this entry's dial has reached the wrong node, or a node
    /// whose advertised address is another entry (`is_sender_listed`). The rejection that follows cannot name that cause.
    pub(super) fn note_misled_dial(&mut self, dial_back: &DialBack, is_sender_listed: bool) {
        if !self.dial.is_some_and(|dial| dial_back.dials.contains(&dial.number)) {
            return;
        }
        if self.entry.node.is_some_and(|expected| expected != dial_back.node) {
            self.last_error = Some(DialError::Other(dial_back.node));
        } else if is_sender_listed && self.entry.address != dial_back.advertise {
            self.last_error = Some(DialError::Twice(dial_back.node, dial_back.advertise.clone()));
        }
    }
}

// Dials, and the pauses between them.
impl Dialler {
    pub(super) fn dial(&self) -> Option<Dial> {
        self.dial
    }

    /// Whether this entry was found to be this node itself.
    #[must_use]
    pub(super) fn is_local(&self) -> bool {
        self.state == DialState::Local
    }

    /// Whether a dial is wanted that is not under way: true also while its timer runs.
    #[must_use]
    pub(super) fn is_waiting(&self) -> bool {
        self.state == DialState::Waiting
    }

    /// Returns whether this entry waits for a dial and is only in `--peers`, so that a member that has moved may be there.
    pub(super) fn is_waiting_fallback(&self) -> bool {
        self.is_listed && !self.is_members() && self.is_waiting()
    }

    /// The address to dial next.
    ///
    /// # Panics
    /// If none is known.
    pub(super) fn next_address(&self) -> SocketAddr {
        let next = self.addresses.next(&self.tried).or(self.addresses.next(&[]));
        next.expect("an entry is dialled once it has an address")
    }

    /// A dial begins.
    pub(super) fn on_dial(&mut self, dial: Dial) {
        self.tried.push(dial.address);
        self.dial = Some(dial);
        self.state = DialState::Dialling;
    }

    /// Records that this entry's dial has arrived at this node's listener, if it has this number.
    pub(super) fn on_loopback(&mut self, number: DialNumber) {
        if let Some(dial) = self.dial.as_mut().filter(|dial| dial.number == number) {
            dial.leads_here = true;
        }
    }

    /// This node answered its own dial.
    pub(super) fn on_reached_self(&mut self) {
        self.state = DialState::Local;
    }

    /// The handshake succeeded: the next loss begins anew.
    pub(super) fn on_handshake(&mut self, node: Member) {
        self.node = Some(node);
        self.is_other_way = false;
        if let Some(dial) = self.dial {
            self.addresses.on_answered(dial.address);
        }
        self.last_error = None;
        self.tried.clear();
        self.state = DialState::Resting;
        self.undecided = None;
    }

    /// The dial, or its handshake, failed; after which pause to dial again. There is none before an address that
    /// was not tried yet.
    pub(super) fn on_failure(
        &mut self,
        now: Instant,
        failure: DialFailure,
        heartbeat: Duration,
        jitter: &mut StdRng,
    ) -> Duration {
        // A refusal at another address of the same name says more than silence at this one.
        let address = self.dial.take().map(|dial| dial.address);
        let is_over = |last_error: &DialError| match last_error {
            DialError::Rejected(_, at) => *at == address,
            DialError::Other(_) => true,
            DialError::Twice(..) | DialError::NoAddress(_) => false,
        };
        if failure != DialFailure::Rejected && self.last_error.as_ref().is_some_and(is_over) {
            self.last_error = None;
        }
        if self.state != DialState::Local {
            self.state = DialState::Waiting;
        }
        match failure {
            DialFailure::ClosedEarly => {
                if let Some(pause) = self.undecided_pause(now, heartbeat) {
                    self.tried.pop(); // the same once more
                    return pause;
                }
            }
            DialFailure::ConnectionRefused => self.undecided = None,
            DialFailure::Rejected | DialFailure::Other => {}
        }
        if self.addresses.next(&self.tried).is_some() {
            return Duration::ZERO;
        }
        self.tried.clear();
        self.next_pause(heartbeat, jitter)
    }

    /// Forgets this entry's dial if it opened `connection`.
    pub(super) fn end_dial(&mut self, connection: ConnectionId) {
        self.dial.take_if(|dial| dial.connection == connection);
    }

    /// There is a link to the node behind this entry, whoever dialled it.
    pub(super) fn rest(&mut self) {
        if matches!(self.state, DialState::Waiting | DialState::Dialling) {
            self.state = DialState::Resting;
        }
    }

    /// The link to the node behind this entry is wanted no more. Whether nothing else leads to the next dial.
    pub(super) fn end_rest(&mut self) -> bool {
        let is_resting = self.state == DialState::Resting;
        if is_resting {
            self.state = DialState::Waiting;
        }
        is_resting
    }

    /// The link to the node behind this entry was lost. Whether to dial now: yes, unless a dial is
    /// under way, or the link `settled` not long enough to be worth anything; then a timer must
    /// run, see [`Dialler::next_pause`].
    pub(super) fn on_link_lost(&mut self, settled: bool) -> bool {
        self.report = None;
        self.tried.clear();
        self.undecided = Some(Undecided { attempts: 0, until: None });
        if settled {
            self.failures = 0;
        }
        if !matches!(self.state, DialState::Resting | DialState::Waiting) {
            return false;
        }
        self.state = DialState::Waiting;
        // A second name of a member waits: its dial could displace the link to the address in the log, and then be refused.
        self.failures == 0 && (!self.is_other_way || self.is_members())
    }

    /// The pause before the next dial: growing, with jitter.
    pub(super) fn next_pause(&mut self, heartbeat: Duration, jitter: &mut StdRng) -> Duration {
        let first = min_pause(heartbeat);
        let longest = first.saturating_mul(1 << self.failures.min(8)).min(MAX_PAUSE);
        self.failures = self.failures.saturating_add(1);
        let nanos = u64::try_from(longest.as_nanos()).unwrap_or(u64::MAX);
        Duration::from_nanos(jitter.random_range(nanos / 2..=nanos))
    }

    fn undecided_pause(&mut self, now: Instant, heartbeat: Duration) -> Option<Duration> {
        let undecided = self.undecided.as_mut()?;
        undecided.attempts += 1;
        if undecided.attempts <= IMMEDIATE_REDIALS {
            return Some(Duration::ZERO);
        }
        if now < *undecided.until.get_or_insert(now + heartbeat) {
            return Some(UNDECIDED_PAUSE);
        }
        self.undecided = None;
        None
    }
}

// Dial-backs. They share the entry's socket addresses with its dials.
impl Dialler {
    pub(super) fn dial_back_queue(&self) -> &DialBackQueue {
        &self.dial_back_queue
    }

    pub(super) fn inquirer_mut(&mut self) -> &mut DialBackQueue {
        &mut self.dial_back_queue
    }

    /// See [`DialBackQueue::begin`].
    pub(super) fn begin_dial_back(&mut self, now: Instant, pause: Duration) -> Option<Duration> {
        self.dial_back_queue.begin(now, pause, &self.addresses)
    }

    /// See [`DialBackQueue::next_address`].
    pub(super) fn next_dial_back_address(&mut self) -> SocketAddr {
        self.dial_back_queue.next_address(&self.addresses)
    }

    /// See [`DialBackQueue::take_invited`].
    pub(super) fn take_invited(&mut self, member: Member) -> bool {
        self.dial_back_queue.take_invited(member, &self.addresses)
    }

    /// See [`DialBackQueue::on_ended`].
    pub(super) fn on_dial_back_ended(&mut self, is_refused: bool) -> Option<ProbeResult> {
        self.dial_back_queue.on_ended(is_refused, &self.addresses)
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;
    use crate::types::Incarnation;
    use crate::wire::cluster_version::VersionRange;

    const MEMBER: Member = Member { id: NodeId(2), incarnation: Incarnation(1) };
    const HEARTBEAT: Duration = Duration::from_millis(30);
    const FIRST_PAUSE: Duration = Duration::from_millis(10);

    const DIAL: Dial = Dial {
        connection: ConnectionId { generation: 1, slot: 1 },
        address: SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 9002),
        number: DialNumber(7),
        is_outdated: false,
        leads_here: false,
    };

    fn dialler() -> (Dialler, StdRng) {
        let entry = PeerEntry { node: None, address: "127.0.0.1:9002".to_owned() };
        (Dialler::new(entry), StdRng::seed_from_u64(1))
    }

    fn linked() -> (Dialler, StdRng) {
        let (mut dialler, jitter) = dialler();
        dialler.on_dial(DIAL);
        dialler.on_handshake(MEMBER);
        (dialler, jitter)
    }

    #[test]
    fn entry_that_never_answers_is_dialled_with_growing_pauses_up_to_the_longest() {
        let (mut dialler, mut jitter) = dialler();
        let mut longest = FIRST_PAUSE;
        for _ in 0..20 {
            dialler.on_dial(DIAL);
            let pause =
                dialler.on_failure(Instant::ZERO, DialFailure::ConnectionRefused, HEARTBEAT, &mut jitter);
            assert!(pause >= longest / 2 && pause <= longest, "{pause:?}");
            longest = (longest * 2).min(MAX_PAUSE);
        }
    }

    #[test]
    fn slow_heartbeat_does_not_lengthen_the_longest_pause() {
        let (mut dialler, mut jitter) = dialler();
        assert!(dialler.next_pause(Duration::from_secs(10), &mut jitter) <= MAX_PAUSE);
    }

    #[test]
    fn lost_link_is_redialled_at_once() {
        let (mut dialler, _) = linked();
        assert!(dialler.on_link_lost(true));
        assert!(dialler.is_waiting());
    }

    #[test]
    fn second_name_of_a_member_is_not_redialled_at_once() {
        let (mut dialler, _) = dialler();
        dialler.on_other_way(MEMBER);
        assert!(!dialler.on_link_lost(true) && dialler.is_waiting());
    }

    #[test]
    fn link_lost_again_and_again_before_it_settled_is_redialled_with_pauses() {
        let (mut dialler, mut jitter) = linked();
        assert!(dialler.on_link_lost(false), "the first time at once");
        dialler.next_pause(HEARTBEAT, &mut jitter);
        dialler.on_dial(DIAL);
        dialler.on_handshake(MEMBER);
        assert!(!dialler.on_link_lost(false));
        assert!(dialler.on_link_lost(true), "a settled link forgives");
    }

    #[test]
    fn redial_closed_early_is_repeated_at_once_then_often_then_seldom() {
        let (mut dialler, mut jitter) = linked();
        dialler.on_link_lost(true);
        let mut now = Instant::ZERO;
        let mut pauses = Vec::new();
        for _ in 0..13 {
            dialler.on_dial(DIAL);
            let pause = dialler.on_failure(now, DialFailure::ClosedEarly, HEARTBEAT, &mut jitter);
            pauses.push(pause);
            now += pause;
        }
        assert_eq!(pauses[..5], [Duration::ZERO; 5]);
        assert_eq!(pauses[5..11], [UNDECIDED_PAUSE; 6]);
        assert!(pauses[11] >= FIRST_PAUSE / 2 && pauses[12] >= FIRST_PAUSE);
    }

    #[test]
    fn redial_closed_early_after_one_was_refused_waits() {
        let (mut dialler, mut jitter) = linked();
        dialler.on_link_lost(true);
        for failure in [DialFailure::ConnectionRefused, DialFailure::ClosedEarly] {
            dialler.on_dial(DIAL);
            let pause = dialler.on_failure(Instant::ZERO, failure, HEARTBEAT, &mut jitter);
            assert!(pause >= FIRST_PAUSE / 2, "{failure:?}: the death is proved, and nothing is undecided");
        }
    }

    #[test]
    fn all_addresses_of_a_name_are_dialled_before_a_pause_and_the_one_that_answered_first() {
        let addresses = [1, 2, 3].map(|last| SocketAddr::from(([10, 0, 0, last], 9002)));
        let entry = PeerEntry { node: None, address: "db2:9002".to_owned() };
        let (mut dialler, mut jitter) = (Dialler::new(entry), StdRng::seed_from_u64(1));
        assert!(dialler.on_looked_up(Ok(addresses.to_vec())));
        let mut dial = |dialler: &mut Dialler, failure| {
            let address = dialler.next_address();
            dialler.on_dial(Dial { address, ..DIAL });
            (address, dialler.on_failure(Instant::ZERO, failure, HEARTBEAT, &mut jitter))
        };
        for _ in 0..2 {
            let dials = addresses.map(|_| dial(&mut dialler, DialFailure::ConnectionRefused));
            assert_eq!(dials.map(|(address, _)| address), addresses);
            assert_eq!((dials[0].1, dials[1].1), (Duration::ZERO, Duration::ZERO));
            assert!(dials[2].1 >= FIRST_PAUSE / 2);
        }
        dialler.on_dial(Dial { address: addresses[1], ..DIAL });
        dialler.on_handshake(MEMBER);
        dialler.on_link_lost(true);
        let dials = [
            DialFailure::ClosedEarly,
            DialFailure::ConnectionRefused,
            DialFailure::Other,
            DialFailure::Other,
        ];
        let dials = dials.map(|failure| dial(&mut dialler, failure).0);
        assert_eq!(
            dials,
            [addresses[1], addresses[1], addresses[0], addresses[2]],
            "the undecided one again"
        );
    }

    #[test]
    fn what_an_entry_told_is_forgotten_with_its_link_and_a_refusal_with_the_next_failure() {
        let (mut dialler, mut jitter) = linked();
        let member = MEMBER;
        let met = vec![member];
        let versions = VersionRange::SUPPORTED;
        dialler.report = Some(PeerReport { member, address: String::new(), cluster: None, met, versions });
        dialler.on_link_lost(true);
        assert!(dialler.report.is_none(), "who has gone is not met any more");
        dialler.on_dial(DIAL);
        dialler.on_rejected("it refuses this node".to_owned());
        for failure in [DialFailure::Rejected, DialFailure::ConnectionRefused] {
            dialler.on_dial(DIAL);
            dialler.on_failure(Instant::ZERO, failure, HEARTBEAT, &mut jitter);
            assert_eq!(dialler.last_error.is_some(), failure == DialFailure::Rejected);
        }
    }

    #[test]
    fn first_dial_closed_early_is_no_redial_and_waits() {
        let (mut dialler, mut jitter) = dialler();
        dialler.on_dial(DIAL);
        let pause = dialler.on_failure(Instant::ZERO, DialFailure::ClosedEarly, HEARTBEAT, &mut jitter);
        assert!(pause >= FIRST_PAUSE / 2);
    }

    #[test]
    fn loss_while_a_dial_is_under_way_starts_no_second_one() {
        let (mut dialler, _) = linked();
        dialler.on_dial(DIAL);
        assert!(!dialler.on_link_lost(true));
    }
}
