//! The dials to one address: when to redial, and what a failed dial suggests.
//!
//! After a link is lost, a fast failover depends on learning whether the remote process has exited:
//!
//! * *Connection refused* counts as evidence of it, because it usually means that nothing listens
//!   on the port. A firewall can refuse too, but Raft is safe even if the evidence is wrong.
//! * A connection that is *accepted and then closed* before the handshake is no evidence, because
//!   an exiting process may close its listener last. The dial is repeated immediately a few times,
//!   and then every few milliseconds for one heartbeat interval.
//! * A timeout is no evidence either.
//!
//! In all other cases the pause between dials grows to [`MAX_PAUSE`], so that a restarted node is
//! found quickly and a dead one costs little. If a dialler has several addresses, all are tried
//! before each pause.

use std::net::SocketAddr;

use kvstore_core::time::{Duration, Instant, nanos};
use kvstore_core::types::NodeId;
use kvstore_net::ConnectionId;
use kvstore_protocol::hello::{DialBack, DialNumber, PeerHello};
use kvstore_wire::entry::Member;
use rand::RngExt;
use rand::rngs::StdRng;

use super::MAX_PAUSE;
use super::dial_back_queue::DialBackQueue;
use super::dns::{Addresses, ProbeResult};
use super::peers_flag::PeerEntry;
/// How many times an inconclusive redial (accepted, then closed) is repeated without a pause.
const IMMEDIATE_REDIALS: u32 = 5;
/// The pause between inconclusive redials once the immediate retries are used up.
const UNDECIDED_PAUSE: Duration = Duration::from_millis(5);

/// Returns the first pause between dials, which doubles after each failure. It scales with the
/// heartbeat interval, so that a broken link is restored well within any election timeout.
pub(crate) fn min_pause(heartbeat: Duration) -> Duration {
    heartbeat / 3
}

/// How a dial failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DialFailure {
    /// The connection was refused, so the process that listened here has probably exited.
    ConnectionRefused,
    /// The connection was accepted, but closed before the handshake finished.
    ClosedEarly,
    /// One side rejected the other during the handshake.
    Rejected,
    /// Any other failure, such as a timeout or an unreachable host.
    Other,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DialState {
    /// No dial is needed, because the node at this address is already connected.
    Resting,
    /// A timer is running until the next dial.
    Waiting,
    /// A dial or its handshake is in progress.
    Dialling,
    /// The dialler's address leads back to this node.
    Local,
}

/// An outgoing connection that is being established or is still open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Dial {
    /// The connection that the dial opened.
    pub connection: ConnectionId,
    /// The socket address that was dialled.
    pub address: SocketAddr,
    /// The random number sent in the hello. The remote node quotes it when it dials back to ask
    /// whether this node opened the connection.
    pub number: DialNumber,
    /// Whether this node joined a cluster after the dial began. If so, its first hello may name no
    /// cluster, and a second hello must be sent.
    pub needs_new_hello: bool,
    /// Whether the dial arrived at this node's listener, which means that this node has dialled
    /// itself.
    pub leads_here: bool,
}

/// An address, the node found there, and the state of the dials to it.
#[derive(Debug)]
pub(crate) struct Dialler {
    /// The dialler's address, and the node that is expected there.
    target: PeerEntry,
    /// Whether the address is in `--peers`.
    pub(crate) is_listed: bool,
    /// The members that the log records at this address. There can be several while the address
    /// passes from one member to another.
    recorded: Vec<NodeId>,
    /// The socket addresses that the dialler resolves to.
    pub(crate) addresses: Addresses,

    /// The node that last responded at this address.
    node: Option<Member>,
    /// Whether the latest link to `node` went through another dialler. If so, a refused connection
    /// here does not prove that `node` has exited.
    pub(crate) is_linked_elsewhere: bool,
    /// The result of the latest dial or dial-back.
    pub(crate) seen: ProbeResult,
    /// The hello in which the remote node reported its bootstrap state, in response to a dial. It
    /// is kept only while that node is connected and this node has no cluster.
    pub(crate) report: Option<PeerHello>,
    /// Why connecting to this address failed, such as a rejection or a DNS error. `None` if no
    /// specific cause is known.
    pub(crate) last_error: Option<DialError>,

    state: DialState,
    /// The current outgoing connection to this address. It is kept after the handshake, for as long
    /// as the connection is open.
    dial: Option<Dial>,
    /// The addresses that were dialled since the last pause.
    tried: Vec<SocketAddr>,
    failures: u32,
    undecided: Option<Undecided>,

    /// The state of the dial-backs to this address, which verify incoming connections.
    pub(crate) dial_back_queue: DialBackQueue,
}

/// Why no link can be established through a dialler.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum DialError {
    /// One side rejected the other. Holds the log line and the socket address that was dialled.
    Rejected(String, Option<SocketAddr>),
    /// The given node responded, but it advertises the given address, which is another entry in
    /// `--peers`. The node is therefore listed twice.
    Twice(NodeId, String),
    /// The given node responded, but `--peers` assigns the address to a different ID.
    Other(NodeId),
    /// The host name has never been resolved. Holds the resolver's error.
    NoAddress(String),
}

/// Tracks the inconclusive redials (accepted, then closed) since a link was lost.
#[derive(Clone, Copy, Debug)]
struct Undecided {
    attempts: u32,
    /// When the retries every `UNDECIDED_PAUSE` give way to the normal backoff. `None` until the
    /// immediate retries are used up.
    until: Option<Instant>,
}

// The dialler's address, and whether it comes from `--peers`, the log or a hello.
impl Dialler {
    /// Creates a dialler from `--peers`. It starts in the waiting state, so the caller must dial it
    /// or set its timer.
    pub(crate) fn new(target: PeerEntry) -> Self {
        Self {
            addresses: Addresses::of(&target.address),
            target,
            is_listed: true,
            recorded: Vec::new(),
            node: None,
            is_linked_elsewhere: false,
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

    /// Creates a dialler that is not in `--peers`, at which `node` is expected. `recorded` lists
    /// the members that the log records at `address`.
    pub(super) fn unlisted(node: NodeId, address: String, recorded: Vec<NodeId>) -> Self {
        Self { is_listed: false, recorded, ..Self::new(PeerEntry { node: Some(node), address }) }
    }

    /// Returns the dialler's `HOST:PORT`.
    pub(crate) fn address(&self) -> &str {
        &self.target.address
    }

    /// Returns the node that must respond at this address, if one is specified.
    pub(crate) fn expected(&self) -> Option<NodeId> {
        self.target.node
    }

    pub(crate) fn recorded(&self) -> &[NodeId] {
        &self.recorded
    }

    /// Returns whether the log records member `id` at this address.
    pub(crate) fn is_recorded_for(&self, id: NodeId) -> bool {
        self.recorded.contains(&id)
    }

    /// Returns whether the log records any member at this address.
    pub(crate) fn has_recorded_member(&self) -> bool {
        !self.recorded.is_empty()
    }

    /// Returns whether the address is in `--peers` or in the log, rather than known only from a
    /// hello.
    pub(crate) fn is_of_cluster(&self) -> bool {
        self.is_listed || self.has_recorded_member()
    }

    /// Returns whether the address book may reuse this dialler for another address.
    pub(super) fn is_unused(&self) -> bool {
        let is_busy =
            self.dial.is_some() || self.dial_back_queue.is_busy() || self.addresses.is_looked_up();
        !self.is_of_cluster() && !is_busy
    }

    /// Sets the members that the log records at this address. If this node is a member
    /// (`is_member`), the log overrides the ID that `--peers` gives for the address.
    pub(super) fn set_recorded(&mut self, recorded: Vec<NodeId>, is_member: bool) {
        self.recorded = recorded;
        if is_member && self.is_of_cluster() {
            self.target.node = self.recorded.first().copied();
        }
    }

    /// Stores the result of a DNS lookup. Returns whether it contains a new address, which is worth
    /// dialling.
    pub(crate) fn on_looked_up(&mut self, found: Result<Vec<SocketAddr>, String>) -> bool {
        let has_new = self.addresses.on_looked_up(found.clone().unwrap_or_default());
        if self.addresses.is_known() {
            self.last_error.take_if(|error| has_new || matches!(error, DialError::NoAddress(_)));
        } else {
            self.last_error = found.err().map(DialError::NoAddress);
        }
        if has_new && self.state == DialState::Local {
            self.state = DialState::Waiting;
        }
        has_new
    }
}

// Tracking which node responds at this dialler's address.
impl Dialler {
    pub(crate) fn node(&self) -> Option<Member> {
        self.node
    }

    /// Returns the node that last responded at the socket address of the current dial. Returns
    /// `None` if the name now resolves to a different address.
    pub(crate) fn found(&self) -> Option<Member> {
        if self.dial.map(|dial| dial.address) == self.addresses.answered() {
            self.node
        } else {
            None
        }
    }

    /// Records that a member responded at this address, although the log has another address for
    /// it. The address in the log takes priority, so the caller rejects this connection.
    pub(crate) fn on_member_at_other_address(&mut self, node: Member) {
        self.node = Some(node);
        self.is_linked_elsewhere = true;
        if let Some(dial) = self.dial {
            self.addresses.on_answered(dial.address);
        }
    }

    /// Records that `node` responded to a dial-back at `address`.
    ///
    /// If a different node was seen at `address` earlier, the dialler keeps that earlier node.
    /// Connections that claim to be from the earlier node are then still verified here. `node`
    /// replaces the earlier node only if both have the same ID, or if `node` now advertises this
    /// address (`is_new`).
    pub(crate) fn on_confirmation(&mut self, node: Member, address: SocketAddr, is_new: bool) {
        let is_successor = self.node.is_some_and(|before| before.id == node.id);
        if is_new
            || self.node.is_none()
            || is_successor
            || self.addresses.answered() != Some(address)
        {
            self.node = Some(node);
            self.addresses.on_answered(address);
        }
        self.is_linked_elsewhere &= self.node != Some(node);
    }

    /// Updates the stored bootstrap report from `hello`, if both come from the same node.
    pub(super) fn update_report(&mut self, hello: &PeerHello) {
        if let Some(report) = &mut self.report
            && report.member() == hello.member()
        {
            report.cluster = hello.cluster;
            report.met.clone_from(&hello.met);
            report.versions = hello.versions;
        }
    }

    /// Discards the remote node's bootstrap report now that this node has a cluster. Marks the
    /// current dial as outdated, because the hello sent on it may name no cluster.
    pub(crate) fn on_bootstrapped(&mut self) {
        self.report = None;
        if let Some(dial) = &mut self.dial {
            dial.needs_new_hello = true;
        }
    }

    /// Returns whether the last dial ended in a rejection by either side, and the node has not
    /// connected since.
    pub(crate) fn is_rejected(&self) -> bool {
        matches!(self.last_error, Some(DialError::Rejected(..))) && self.state != DialState::Resting
    }

    /// Stores `line` as the reason why the current dial was rejected. A known ID mismatch in
    /// `--peers` is more specific, so it is not overwritten.
    pub(crate) fn on_rejected(&mut self, line: String) {
        if let Some(dial) = self.dial {
            self.addresses.on_rejected(dial.address);
        }
        if !matches!(self.last_error, Some(DialError::Other(_))) {
            self.last_error = Some(DialError::Rejected(line, self.dial.map(|dial| dial.address)));
        }
    }

    /// Records a mistake in `--peers`, as revealed by a dial-back from the node that this dialler's
    /// dial reached. Either that node has the wrong ID, or `--peers` already lists it
    /// (`is_sender_listed`). The mistake is recorded here because the rejection that follows does
    /// not name it.
    pub(crate) fn note_misled_dial(&mut self, dial_back: &DialBack, is_sender_listed: bool) {
        if !self.dial.is_some_and(|dial| dial_back.dials.contains(&dial.number)) {
            return;
        }
        if self.target.node.is_some_and(|expected| expected != dial_back.node) {
            self.last_error = Some(DialError::Other(dial_back.node));
        } else if is_sender_listed && self.target.address != dial_back.advertise {
            self.last_error = Some(DialError::Twice(dial_back.node, dial_back.advertise.clone()));
        }
    }
}

// Dials, and the pauses between them.
impl Dialler {
    pub(crate) fn dial(&self) -> Option<Dial> {
        self.dial
    }

    /// Returns whether this dialler's address leads back to this node.
    pub(crate) fn is_local(&self) -> bool {
        self.state == DialState::Local
    }

    /// Returns whether the dialler is waiting for its next dial.
    pub(crate) fn is_waiting(&self) -> bool {
        self.state == DialState::Waiting
    }

    /// Returns whether this dialler is waiting for a dial and is in `--peers` but not in the log. A
    /// member that has moved may be found at such an address.
    pub(crate) fn is_waiting_fallback(&self) -> bool {
        self.is_listed && !self.has_recorded_member() && self.is_waiting()
    }

    /// Returns the socket address to dial next.
    ///
    /// # Panics
    /// Panics if the dialler has no known address.
    pub(crate) fn next_address(&self) -> SocketAddr {
        let next = self.addresses.next(&self.tried).or(self.addresses.next(&[]));
        next.expect("a dial starts only once its address is known")
    }

    /// Records that a dial has started.
    pub(crate) fn on_dial(&mut self, dial: Dial) {
        self.tried.push(dial.address);
        self.dial = Some(dial);
        self.state = DialState::Dialling;
    }

    /// Records that this node has dialled itself, if `number` is the number of this dialler's
    /// current dial.
    pub(crate) fn on_loopback(&mut self, number: DialNumber) {
        if let Some(dial) = &mut self.dial
            && dial.number == number
        {
            dial.leads_here = true;
        }
    }

    /// Records that this dialler's address leads back to this node.
    pub(crate) fn on_reached_self(&mut self) {
        self.state = DialState::Local;
    }

    /// Records a successful handshake with `node`, and clears the errors of earlier dials.
    pub(crate) fn on_handshake(&mut self, node: Member) {
        self.node = Some(node);
        self.is_linked_elsewhere = false;
        if let Some(dial) = self.dial {
            self.addresses.on_answered(dial.address);
        }
        self.last_error = None;
        self.tried.clear();
        self.state = DialState::Resting;
        self.undecided = None;
    }

    /// Records that the dial or its handshake failed, and returns the pause before the next dial.
    /// The pause is zero if the dialler has an untried address.
    pub(crate) fn on_failure(
        &mut self,
        now: Instant,
        failure: DialFailure,
        heartbeat: Duration,
        jitter: &mut StdRng,
    ) -> Duration {
        // Clear an outdated error, but keep a rejection from another socket address of the same
        // host name. That rejection is more informative than a timeout at this address.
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
                    self.tried.pop(); // Retry the same address.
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

    /// Forgets this dialler's dial if it opened `connection`.
    pub(crate) fn end_dial(&mut self, connection: ConnectionId) {
        self.dial.take_if(|dial| dial.connection == connection);
    }

    /// Stops dialling, because the node at this address is already connected, whichever side
    /// dialled.
    pub(crate) fn rest(&mut self) {
        if matches!(self.state, DialState::Waiting | DialState::Dialling) {
            self.state = DialState::Resting;
        }
    }

    /// Makes the dialler wait for a dial again after this node dropped the link. Returns whether
    /// the caller must schedule that dial.
    pub(super) fn end_rest(&mut self) -> bool {
        let is_resting = self.state == DialState::Resting;
        if is_resting {
            self.state = DialState::Waiting;
        }
        is_resting
    }

    /// Records that the link to this dialler's node was lost, and returns whether to redial
    /// immediately.
    ///
    /// `settled` is whether the link lasted long enough to reset the backoff. If the result is
    /// `false` and the dialler is waiting, the caller must set a timer with
    /// [`Dialler::next_pause`].
    pub(crate) fn on_link_lost(&mut self, settled: bool) -> bool {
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
        // If the member was connected through another address, do not redial this one immediately.
        // The new connection could displace the one to the member's address in the log, and then be
        // rejected.
        self.failures == 0 && (!self.is_linked_elsewhere || self.has_recorded_member())
    }

    /// Returns the pause before the next dial, using exponential backoff with jitter.
    pub(super) fn next_pause(&mut self, heartbeat: Duration, jitter: &mut StdRng) -> Duration {
        let first = min_pause(heartbeat);
        let longest = first.saturating_mul(1 << self.failures.min(8)).min(MAX_PAUSE);
        self.failures = self.failures.saturating_add(1);
        let nanos = nanos(longest);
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

#[cfg(test)]
mod tests {
    use kvstore_core::types::Incarnation;
    use rand::SeedableRng;

    use super::*;

    const MEMBER: Member = Member { id: NodeId(2), incarnation: Incarnation(1) };
    const HEARTBEAT: Duration = Duration::from_millis(30);
    const FIRST_PAUSE: Duration = Duration::from_millis(10);

    const DIAL: Dial = Dial {
        connection: ConnectionId { generation: 1, slot: 1 },
        address: SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 9002),
        number: DialNumber(7),
        needs_new_hello: false,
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
    fn redial_pause_grows_to_the_maximum_for_an_unreachable_address() {
        let (mut dialler, mut jitter) = dialler();
        let mut longest = FIRST_PAUSE;
        for _ in 0..20 {
            dialler.on_dial(DIAL);
            let pause = dialler.on_failure(
                Instant::ZERO,
                DialFailure::ConnectionRefused,
                HEARTBEAT,
                &mut jitter,
            );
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
    fn lost_link_is_redialled_immediately() {
        let (mut dialler, _) = linked();
        assert!(dialler.on_link_lost(true));
        assert!(dialler.is_waiting());
    }

    #[test]
    fn secondary_address_of_a_member_is_not_redialled_immediately() {
        let (mut dialler, _) = dialler();
        dialler.on_member_at_other_address(MEMBER);
        assert!(!dialler.on_link_lost(true) && dialler.is_waiting());
    }

    #[test]
    fn flapping_link_is_redialled_with_pauses() {
        let (mut dialler, mut jitter) = linked();
        assert!(dialler.on_link_lost(false), "the first loss is redialled immediately");
        dialler.next_pause(HEARTBEAT, &mut jitter);
        dialler.on_dial(DIAL);
        dialler.on_handshake(MEMBER);
        assert!(!dialler.on_link_lost(false));
        assert!(dialler.on_link_lost(true), "a link that lasted resets the backoff");
    }

    #[test]
    fn redial_closed_early_is_retried_immediately_then_quickly_then_with_backoff() {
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
    fn redial_closed_early_after_a_refused_one_uses_backoff() {
        let (mut dialler, mut jitter) = linked();
        dialler.on_link_lost(true);
        for failure in [DialFailure::ConnectionRefused, DialFailure::ClosedEarly] {
            dialler.on_dial(DIAL);
            let pause = dialler.on_failure(Instant::ZERO, failure, HEARTBEAT, &mut jitter);
            assert!(
                pause >= FIRST_PAUSE / 2,
                "{failure:?}: fast retries stop once the process is known to have exited"
            );
        }
    }

    #[test]
    fn all_addresses_are_dialled_before_a_pause_starting_with_the_last_good_one() {
        let addresses = [1, 2, 3].map(|last| SocketAddr::from(([10, 0, 0, last], 9002)));
        let entry = PeerEntry { node: None, address: "db2:9002".to_owned() };
        let mut dialler = Dialler::new(entry);
        let mut jitter = StdRng::seed_from_u64(1);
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
            "an inconclusive dial is repeated at the same address"
        );
    }

    #[test]
    fn report_is_cleared_on_link_loss_and_rejection_on_the_next_failure() {
        let (mut dialler, mut jitter) = linked();
        dialler.report = Some(crate::server::peers::tests::hello(2, 1));
        dialler.on_link_lost(true);
        assert!(dialler.report.is_none(), "the report is discarded with the link");
        dialler.on_dial(DIAL);
        dialler.on_rejected("it rejected this node".to_owned());
        for failure in [DialFailure::Rejected, DialFailure::ConnectionRefused] {
            dialler.on_dial(DIAL);
            dialler.on_failure(Instant::ZERO, failure, HEARTBEAT, &mut jitter);
            assert_eq!(dialler.last_error.is_some(), failure == DialFailure::Rejected);
        }
    }

    #[test]
    fn first_dial_closed_early_uses_backoff() {
        let (mut dialler, mut jitter) = dialler();
        dialler.on_dial(DIAL);
        let pause =
            dialler.on_failure(Instant::ZERO, DialFailure::ClosedEarly, HEARTBEAT, &mut jitter);
        assert!(pause >= FIRST_PAUSE / 2);
    }

    #[test]
    fn link_loss_during_a_dial_does_not_start_a_second_dial() {
        let (mut dialler, _) = linked();
        dialler.on_dial(DIAL);
        assert!(!dialler.on_link_lost(true));
    }
}
