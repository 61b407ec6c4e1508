//! The I/O for connections to other nodes. [`Peers`] holds the rules and has no sockets or timers.
//! [`PeerDriver`] passes connection events to it and carries out its effects.

mod dials;
mod guests;
mod handshake;
mod round_trips;
mod timeouts;

use std::io::ErrorKind;

use bytes::Bytes;
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::{NodeId, Term};
use kvstore_net::ConnectionId;
use kvstore_protocol::client::{Warning, WarningKind};
use kvstore_protocol::hello::ConnectionResult;
use kvstore_protocol::peer::PeerMessage;
use kvstore_raft::Message;
use kvstore_timer_wheel::TimerKey;
use kvstore_wire::entry::Member;
use kvstore_wire::entry::MemberRecord;
use kvstore_wire::frame::FrameKind;
use kvstore_wire::{DecodeError, DecodeResult};
use litemap::LiteMap;
use log::{debug, info};

use self::round_trips::RoundTrips;
use self::timeouts::LinkTimeouts;
use crate::replica::check_commands;
use crate::server::conn::{
    CloseCause, ConnectionKind, ConnectionTimer, Connections, Priority, malformed,
};
use crate::server::inbound::{Inbound, Inbox};
use crate::server::metrics::{Direction, ElectionSteps, PeerTraffic, StepKind};
use crate::server::peers::addresses::{DialFailure, MAX_PAUSE};
use crate::server::peers::bootstrap::WaitReason;
use crate::server::peers::coordinator::Peers;
use crate::server::peers::effect::Effect;
use crate::server::peers::identity::MembershipView;

/// The minimum time between two lines in which a node without a cluster logs what it is waiting
/// for. The first line is delayed too, so that nodes that start together log none.
const BOOTSTRAP_LOG_PERIOD: Duration = Duration::from_secs(1);
/// For this many handshake timeouts after a failed verification, a member is reported as one that
/// dials this node but cannot be dialled. A running member dials again after each timeout, which
/// renews the report.
const UNVERIFIED_HANDSHAKES: u32 = 5;

/// Drives [`Peers`] over the connections to other nodes.
#[derive(Debug)]
pub(crate) struct PeerDriver {
    pub(crate) peers: Peers,
    /// Each `HOST:PORT` that is waiting for a DNS lookup to start.
    pub(crate) look_ups: Vec<String>,
    /// The timer for the next dial of each slot, if one is scheduled.
    redials: Vec<Option<TimerKey>>,
    timeouts: LinkTimeouts,
    round_trips: RoundTrips,
    /// When a connection from each member last stayed unverified because the member did not respond
    /// at its recorded address, and the address that the connection advertised.
    unverified_at: LiteMap<NodeId, (Instant, String)>,
    has_bootstrap_timer: bool,
    /// When this node last logged why it has no cluster yet.
    bootstrap_logged_at: Instant,
    /// The reason in the last "no cluster yet" line, for as long as it holds. The same reason is
    /// not logged again.
    logged_reason: Option<WaitReason>,
    pub(crate) peer_traffic: PeerTraffic,
}

impl PeerDriver {
    /// Creates the driver, without links, and starts dialling every address in `peers`.
    pub(crate) fn start(connections: &mut Connections, peers: Peers) -> Self {
        let now = connections.now();
        let mut links = Self {
            timeouts: LinkTimeouts::new(peers.heartbeat()),
            round_trips: RoundTrips::default(),
            unverified_at: LiteMap::new(),
            peers,
            look_ups: Vec::new(),
            redials: Vec::new(),
            has_bootstrap_timer: false,
            bootstrap_logged_at: now,
            logged_reason: None,
            peer_traffic: PeerTraffic::default(),
        };
        links.drive_bootstrap(connections);
        links.peers.start(now);
        links
    }

    /// Applies a change of the members to the links.
    pub(crate) fn set_membership(
        &mut self,
        connections: &mut Connections,
        membership: MembershipView,
    ) {
        self.peers.set_membership(connections.now(), membership);
        self.close_removed_guests(connections);
        self.drive_bootstrap(connections);
    }

    /// Describes what this node is waiting for before it can join or bootstrap a cluster.
    pub(crate) fn waiting_for(&self) -> String {
        match self.peers.waiting() {
            Some(reason) => self.peers.describe_wait(&reason),
            None => "the cluster is being bootstrapped".to_owned(),
        }
    }

    /// Runs the effects that [`Peers`] has queued, which may queue more. Returns whether there were
    /// any.
    pub(crate) fn run_effects(
        &mut self,
        connections: &mut Connections,
        inbox: &mut Inbox,
        steps: &mut ElectionSteps,
    ) -> bool {
        let effects = self.peers.take_effects();
        if effects.is_empty() {
            return false;
        }
        for effect in effects {
            self.run_effect(connections, inbox, steps, effect);
        }
        true
    }

    fn run_effect(
        &mut self,
        connections: &mut Connections,
        inbox: &mut Inbox,
        steps: &mut ElectionSteps,
        effect: Effect,
    ) {
        match effect {
            Effect::Dial(slot) => self.dial(connections, slot),
            Effect::DialAfter(slot, pause) => self.dial_after(connections, slot, pause),
            Effect::LookUp(address) => self.look_ups.push(address),
            Effect::Hello(id) => {
                let hello = self.peers.hello(id);
                connections.queue(id, FrameKind::PeerHello, |out| hello.encode(out));
            }
            Effect::DialBack(slot) => self.start_dial_back(connections, slot),
            Effect::DialBackAfter(slot, pause) => {
                connections
                    .timers
                    .insert(connections.now() + pause, ConnectionTimer::DialBack(slot));
            }
            Effect::Accept(id) => self.become_peer(connections, id),
            Effect::Close(id) => {
                connections.dismiss(id);
            }
            Effect::Reject(id, rejection) => self.end(connections, id, rejection.into()),
            Effect::SendJoinAccept(id, join_accept) => {
                let message = PeerMessage::JoinAccept(join_accept);
                connections.queue(id, FrameKind::Message, |out| message.encode(out));
                self.drive_bootstrap(connections);
            }
            Effect::Introduce(id, configuration) => {
                let message = PeerMessage::Introduction(configuration);
                connections.queue(id, FrameKind::Message, |out| message.encode(out));
            }
            Effect::JoinRequest(join_request) => {
                inbox.push_back(Inbound::JoinRequest(join_request))
            }
            Effect::UnrecordedKeys(keys, secret) => {
                inbox.push_back(Inbound::UnrecordedKeys(keys, secret))
            }
            Effect::Up(node, boot, address, versions) => {
                debug!(
                    "established a link to node {}, boot {boot}",
                    self.peers.view().label(node.id)
                );
                inbox.push_back(Inbound::LinkUp(node, boot, address, versions));
            }
            Effect::Down(node) => {
                debug!("lost the link to node {}", self.peers.view().label(node.id));
                steps.note(connections.now(), StepKind::LinkLost, Some(node.id), Term::ZERO);
                inbox.push_back(Inbound::LinkDown(node));
            }
            Effect::Dead(node) => {
                steps.note(connections.now(), StepKind::PresumedDead, Some(node.id), Term::ZERO);
                inbox.push_back(Inbound::PeerDead(node));
            }
            Effect::Diverged(node, history) => inbox.push_back(Inbound::Diverged(node, history)),
            Effect::Bootstrap(configuration) => inbox.push_back(Inbound::Bootstrap(configuration)),
            Effect::Exit(hint) => inbox.push_back(Inbound::Unfit(hint)),
        }
    }

    /// Handles the closing of a connection to another node, including a dial or a dial-back.
    pub(crate) fn on_gone(
        &mut self,
        connections: &mut Connections,
        id: ConnectionId,
        kind: ConnectionKind,
        cause: &CloseCause,
    ) {
        if failure(cause) == DialFailure::ConnectionRefused {
            self.measure(connections, id);
        }
        if connections.get(id).is_none() {
            self.round_trips.on_closed(id);
        }
        match kind {
            ConnectionKind::Dialled(slot) => self.on_dial_failed(connections, id, slot, cause),
            ConnectionKind::DialBack(slot) => {
                self.peers.on_dial_back_ended(
                    connections.now(),
                    slot,
                    failure(cause) == DialFailure::ConnectionRefused,
                );
            }
            ConnectionKind::Claimant | ConnectionKind::Peer => {
                self.peers.on_closed(connections.now(), id)
            }
            _ => {}
        }
    }

    /// Handles a connection to another node that has timed out. A TCP connect in progress counts as
    /// failed, so that the next attempt starts, but its socket may stay open to measure the round
    /// trip.
    pub(crate) fn on_timeout(&mut self, connections: &mut Connections, id: ConnectionId) {
        let now = connections.now();
        if let Some(until) = self.round_trips.on_timeout(now, id)
            && let Some(kind) = connections.kind(id)
        {
            connections.recognise(id, ConnectionKind::Overdue, Priority::First);
            connections.set_timer(id, until);
            return self.on_gone(connections, id, kind, &CloseCause::TimedOut);
        }
        if let Some((member, advertised)) = self.peers.verifier().claimant(id) {
            self.unverified_at.retain(|id, _| self.peers.view().membership.record(*id).is_some());
            self.unverified_at.insert(member, (now, advertised));
        }
        let rejection = self.peers.verifier().rejection_of_overdue(id);
        self.end(connections, id, rejection.map_or(CloseCause::TimedOut, CloseCause::Rejecting));
    }

    /// Returns the members without a link that dial this node but do not respond at their recorded
    /// addresses, each with the address that it advertises.
    fn unverified_members(&self, now: Instant) -> impl Iterator<Item = (&MemberRecord, &str)> {
        let memory = self.timeouts.handshake() * UNVERIFIED_HANDSHAKES;
        let recent = self.unverified_at.iter().filter(move |(_, (at, _))| now.since(*at) < memory);
        recent.filter_map(|(id, (_, advertised))| {
            let record = self.peers.view().membership.record(*id)?;
            self.peers.link(record.member()?).is_none().then_some((record, advertised.as_str()))
        })
    }

    /// Returns those of the unverified members that have not moved, each with its address.
    pub(crate) fn unreachable_members(&self, now: Instant) -> impl Iterator<Item = (NodeId, &str)> {
        let stayed = self.unverified_members(now).filter(|(record, at)| record.address == *at);
        stayed.map(|(record, address)| (record.id, address))
    }

    /// Returns a warning for each member that cannot be verified, and for each conflict with another
    /// cluster.
    pub(crate) fn warnings(&self, now: Instant) -> Vec<Warning> {
        let view = self.peers.view();
        let warning = |(record, advertised): (&MemberRecord, &str)| {
            let (member, address) = (record.id, &record.address);
            let (node, local) = (view.label(member), view.local_label());
            let message = if address == advertised {
                format!(
                    "node {node} is running, but node {local} cannot connect to it at {address}, so \
                     they have no link: open that port for incoming connections"
                )
            } else {
                format!(
                    "node {node} is running at {advertised}, and its recorded address {address} does \
                     not respond. If it has moved: member move {member} {advertised}"
                )
            };
            Warning { kind: WarningKind::Slow, member, message }
        };
        self.unverified_members(now).map(warning).chain(self.peers.conflict(now)).collect()
    }

    /// Records that the TCP connect of `id` was accepted or refused, and returns how long that
    /// took.
    fn measure(&mut self, connections: &mut Connections, id: ConnectionId) -> Duration {
        let (took, overdue) = self.round_trips.on_response(connections.now(), id);
        if let Some(overdue) = overdue {
            self.end(connections, overdue, CloseCause::Local("a later connect was quicker"));
        }
        took
    }

    fn end(&mut self, connections: &mut Connections, id: ConnectionId, cause: CloseCause) {
        if let Some((kind, cause)) = connections.end(id, cause) {
            self.on_gone(connections, id, kind, &cause);
        }
    }

    /// Decodes a message from another node and queues it for the replica.
    pub(crate) fn on_message(
        &mut self,
        connections: &mut Connections,
        inbox: &mut Inbox,
        steps: &mut ElectionSteps,
        id: ConnectionId,
        payload: Bytes,
    ) -> ConnectionResult {
        let bytes = payload.len() as u64;
        let decoded = PeerMessage::decode(payload);
        if let Some(hint) = upgrade_hint(&decoded) {
            // The message contains a log entry that this binary cannot read. If a current member
            // sent it, this node must exit, because continuing would mean skipping the entry.
            if self.peers.is_link_to_current_member(id) {
                inbox.push_back(Inbound::Unfit(hint.clone()));
            }
            return Err(malformed(hint));
        }
        let message = decoded.map_err(|error| malformed(format!("message: {error}")))?;
        // Before the bootstrap, a node that this node has not dialled yet is not trusted, so drop
        // its message. The sender repeats the message once the link is established.
        let Some(from) = self.peers.node_behind(id) else { return Ok(()) };
        self.peer_traffic.of(from.id).received_bytes += bytes;
        steps.on_message(connections.now(), Direction::In, from.id, &message);
        if let PeerMessage::Raft(Message::HeartbeatResponse(response)) = &message {
            self.peer_traffic.on_heartbeat_answered(connections.now(), from.id, response);
        }
        match message {
            PeerMessage::Introduction(latest) => {
                self.peers.on_introduction(connections.now(), id, latest)
            }
            message => inbox.push_back(Inbound::Message(from, message)),
        }
        Ok(())
    }

    /// Queues a message for a member, if there is a link to it.
    pub(crate) fn send(
        &mut self,
        connections: &mut Connections,
        steps: &mut ElectionSteps,
        to: Member,
        message: &PeerMessage,
    ) {
        let Some(id) = self.peers.link(to) else {
            self.peer_traffic.of(to.id).dropped_messages += 1;
            return;
        };
        steps.on_message(connections.now(), Direction::Out, to.id, message);
        if let PeerMessage::Raft(Message::Heartbeat(heartbeat)) = message {
            self.peer_traffic.on_heartbeat(connections.now(), to.id, heartbeat);
        }
        if matches!(
            message,
            PeerMessage::Raft(Message::Heartbeat(_) | Message::HeartbeatResponse(_))
        ) && let Some(link) = connections.get_mut(id)
        {
            link.expect_input_every(self.timeouts.idle());
        }
        connections.queue(id, FrameKind::Message, |out| {
            let start = out.len();
            message.encode(out);
            self.peer_traffic.of(to.id).sent_bytes += (out.len() - start) as u64;
        });
    }

    /// Returns whether `node` is connected and has sent input recently. An open connection alone
    /// proves little, because it stays open if the remote process is stopped or the network is
    /// partitioned.
    pub(crate) fn hears(&self, connections: &Connections, node: Member) -> bool {
        let link = self.peers.link(node).and_then(|id| connections.get(id));
        // A link between two followers carries no heartbeats, but it does carry a status message at
        // least every ten heartbeat intervals. So a longer timeout applies to such links.
        link.is_some_and(|link| !link.is_unresponsive(connections.now(), 3 * self.timeouts.idle()))
    }

    /// Handles the bootstrap timer, which fires every [`MAX_PAUSE`] while it is needed. Advances
    /// the bootstrap delay, logs why there is no cluster yet, and resends `JoinAccept` to members
    /// that have not received it.
    pub(crate) fn on_bootstrap_timer(&mut self, connections: &mut Connections) {
        self.has_bootstrap_timer = false;
        self.peers.on_redial_pause_elapsed();
        let waiting = self.peers.waiting();
        self.logged_reason.take_if(|logged| Some(&*logged) != waiting.as_ref());
        if let Some(waiting) = &waiting
            && self.logged_reason.is_none()
            && connections.now().since(self.bootstrap_logged_at) >= BOOTSTRAP_LOG_PERIOD
        {
            info!("no cluster yet: {}", self.peers.describe_wait(waiting));
            self.bootstrap_logged_at = connections.now();
            self.logged_reason = Some(waiting.clone());
        }
        if self.peers.is_member() {
            self.peers.resend_join_accepts();
        }
        if waiting.is_some() || self.peers.has_unnotified_member() || self.peers.awaits_dials() {
            self.drive_bootstrap(connections);
        }
    }

    /// Starts the bootstrap timer, unless it is already running.
    fn drive_bootstrap(&mut self, connections: &mut Connections) {
        if !self.has_bootstrap_timer {
            self.has_bootstrap_timer = true;
            connections.timers.insert(connections.now() + MAX_PAUSE, ConnectionTimer::Bootstrap);
        }
    }
}

/// Returns an upgrade hint if `message` contains an entry that this binary cannot read. This is
/// checked before the entry is stored, because it cannot be rejected once it has to be applied.
fn upgrade_hint(message: &DecodeResult<PeerMessage>) -> Option<String> {
    match message {
        Err(DecodeError::ClusterVersion(error)) => Some(error.to_string()),
        Ok(PeerMessage::Raft(Message::AppendEntries(append))) => {
            check_commands(&append.entries).err().map(|error| error.to_string())
        }
        _ => None,
    }
}

/// Classifies why a dial or dial-back failed.
fn failure(cause: &CloseCause) -> DialFailure {
    use ErrorKind::{
        BrokenPipe, ConnectionAborted, ConnectionRefused, ConnectionReset, UnexpectedEof,
    };
    match cause {
        _ if cause.tls_error().is_some() => DialFailure::Rejected,
        CloseCause::Io(error) => match error.kind() {
            ConnectionRefused => DialFailure::ConnectionRefused,
            UnexpectedEof | ConnectionReset | ConnectionAborted | BrokenPipe => {
                DialFailure::ClosedEarly
            }
            _ => DialFailure::Other,
        },
        CloseCause::Rejecting(_) | CloseCause::Rejected => DialFailure::Rejected,
        _ => DialFailure::Other,
    }
}
