//! The I/O for connections to other nodes. [`Peers`] holds the rules and has no sockets or timers.
//! [`Links`] passes connection events to it and carries out its effects.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;

use bytes::Bytes;
use kvstore_core::raft::Message;
use kvstore_core::time::{Duration, Instant};
use kvstore_core::timer_wheel::TimerKey;
use kvstore_core::types::{NodeId, Term};
use kvstore_core::wire::cluster_version::OLDER_BUILD_ADVICE;
use kvstore_core::wire::entry::Member;
use kvstore_core::wire::frame::FrameKind;
use kvstore_core::wire::{DecodeError, DecodeResult};
use kvstore_net::ConnectionId;
use kvstore_protocol::client::{Warning, WarningKind};
use kvstore_protocol::hello::{
    Confirmation, ConnectionResult, DialBack, PeerHello, Proof, Reject, RejectReason,
};
use kvstore_protocol::peer::PeerMessage;
use kvstore_tls::Tls;
use litemap::LiteMap;
use log::{debug, info};
use rand::RngExt;

use super::bootstrap::WaitReason;
use super::dialler::{DialFailure, MAX_PAUSE};
use super::proof::{check_response, is_endorsed};
use super::round_trips::RoundTrips;
use super::timeouts::LinkTimeouts;
use super::{Effect, MembershipView, Peers};
use crate::replica::check_commands;
use crate::server::conn::{
    CloseCause, ConnectionKind, ConnectionTimer, Connections, KeyExchange, Priority, decode_all,
    malformed,
};
use crate::server::inbound::{Inbound, Inbox};
use crate::server::metrics::{Direction, ElectionSteps, PeerTraffic, StepKind};

/// The minimum time between two lines in which a node without a cluster logs what it is waiting
/// for. The first line is delayed too, so that nodes that start together log none.
const BOOTSTRAP_LOG_PERIOD: Duration = Duration::from_secs(1);
/// For this many handshake timeouts after a failed verification, a member is reported as one that
/// dials this node but cannot be dialled. A running member dials again after each timeout, which
/// renews the report.
const UNVERIFIED_HANDSHAKES: u32 = 5;

/// The connections to other nodes.
#[derive(Debug)]
pub(crate) struct Links {
    pub(crate) peers: Peers,
    /// Each `HOST:PORT` that is waiting for a DNS lookup to start.
    pub(crate) look_ups: Vec<String>,
    /// The timer for the next dial of each address book entry, if one is scheduled.
    redials: Vec<Option<TimerKey>>,
    timeouts: LinkTimeouts,
    round_trips: RoundTrips,
    /// When a connection from each member last stayed unverified because the member did not respond
    /// at its address.
    unverified_at: LiteMap<NodeId, Instant>,
    has_bootstrap_timer: bool,
    /// When this node last logged why it has no cluster yet.
    bootstrap_logged_at: Instant,
    /// The reason in the last "no cluster yet" line, for as long as it holds. The same reason is
    /// not logged again.
    logged_reason: Option<WaitReason>,
    pub(crate) peer_traffic: PeerTraffic,
}

impl Links {
    /// Creates the set of links, initially empty, and starts dialling every address in `peers`.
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
            Effect::Dial(entry) => self.dial(connections, entry),
            Effect::DialAfter(entry, pause) => self.dial_after(connections, entry, pause),
            Effect::LookUp(address) => self.look_ups.push(address),
            Effect::Hello(id) => {
                let hello = self.peers.hello(id);
                connections.queue(id, FrameKind::PeerHello, |out| hello.encode(out));
            }
            Effect::DialBack(entry) => self.start_dial_back(connections, entry),
            Effect::DialBackAfter(entry, pause) => {
                connections
                    .timers
                    .insert(connections.now() + pause, ConnectionTimer::DialBack(entry));
            }
            Effect::Accept(id) => self.become_peer(connections, id),
            Effect::Close(id) => {
                connections.dismiss(id);
            }
            Effect::Reject(id, reject) => {
                let rejection = self.peers.with_sender(id, reject);
                self.end(connections, id, rejection.into());
            }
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
                    self.peers.view.label(node.id)
                );
                inbox.push_back(Inbound::LinkUp(node, boot, address, versions));
            }
            Effect::Down(node) => {
                debug!("lost the link to node {}", self.peers.view.label(node.id));
                steps.note(connections.now(), StepKind::LinkLost, Some(node.id), Term::ZERO);
                inbox.push_back(Inbound::LinkDown(node));
            }
            Effect::Dead(node) => {
                steps.note(connections.now(), StepKind::PresumedDead, Some(node.id), Term::ZERO);
                inbox.push_back(Inbound::PeerDead(node));
            }
            Effect::Bootstrap(configuration) => inbox.push_back(Inbound::Bootstrap(configuration)),
            Effect::Exit(hint) => inbox.push_back(Inbound::Unfit(hint)),
        }
    }

    fn dial(&mut self, connections: &mut Connections, entry: usize) {
        if !self.peers.can_dial(entry) {
            return;
        }
        self.cancel_redial(connections, entry);
        let id = connections.next_id();
        let address = self.peers.on_dial(entry, id);
        if let Err(error) = self.connect(connections, address, ConnectionKind::Dialled(entry)) {
            self.on_dial_failed(connections, id, entry, &error.into());
        }
    }

    /// Logs a failed dial, with a rate limit, and passes it to [`Peers`]. I/O errors are not logged
    /// before the bootstrap, because the "no cluster yet" line already names the missing nodes.
    fn on_dial_failed(
        &mut self,
        connections: &mut Connections,
        id: ConnectionId,
        entry: usize,
        cause: &CloseCause,
    ) {
        let now = connections.now();
        let (address, target) = (self.peers.address(entry), self.peers.describe(entry));
        if let CloseCause::Rejecting(rejection) = cause {
            let line = format!("rejected {address}: {}", rejection.message);
            self.peers.on_rejected(entry, &line);
            connections.log_rejection(Some(rejection.reason), line);
        } else if let Some(error) = cause.tls_error() {
            let line = format!("no link to {target}: {error}");
            self.peers.on_rejected(entry, &line);
            connections.warn(line);
        } else if !self.peers.expects_failed_dials()
            && let CloseCause::Io(error) = cause
            && error.kind() != ErrorKind::UnexpectedEof
        {
            connections.warn(format!("no link to {target}: {error}; retrying"));
        } else if !self.peers.expects_failed_dials() && matches!(cause, CloseCause::TimedOut) {
            connections.warn(format!("no link to {target}: {cause}; retrying"));
        }
        self.peers.on_dial_failed(now, entry, id, failure(cause));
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
            ConnectionKind::Dialled(entry) => self.on_dial_failed(connections, id, entry, cause),
            ConnectionKind::DialBack(entry) => {
                self.peers.on_dial_back_ended(
                    connections.now(),
                    entry,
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
        if let Some(member) = self.peers.claimant_at_recorded_address(id) {
            self.unverified_at.retain(|id, _| self.peers.view.membership.record(*id).is_some());
            self.unverified_at.insert(member, now);
        }
        let rejection = self.peers.rejection_of_overdue(id);
        self.end(connections, id, rejection.map_or(CloseCause::TimedOut, CloseCause::Rejecting));
    }

    /// Returns the members without a link that dial this node but do not respond at their
    /// addresses, each with that address.
    pub(crate) fn unreachable_members(&self, now: Instant) -> impl Iterator<Item = (NodeId, &str)> {
        let memory = self.timeouts.handshake() * UNVERIFIED_HANDSHAKES;
        let recent = self.unverified_at.iter().filter(move |(_, at)| now.since(**at) < memory);
        let records = recent.filter_map(|(id, _)| self.peers.view.membership.record(*id));
        records
            .filter(|record| record.member().is_some_and(|it| self.peers.link(it).is_none()))
            .map(|record| (record.id, record.address.as_str()))
    }

    /// Returns a warning for each of the [unreachable members](Self::unreachable_members).
    pub(crate) fn warnings(&self, now: Instant) -> Vec<Warning> {
        let view = &self.peers.view;
        let warning = |(member, address): (NodeId, &str)| {
            let message = format!(
                "node {} is running, but node {} cannot connect to it at {address}, so they have \
                 no link: open that port for incoming connections",
                view.label(member),
                view.local_label()
            );
            Warning { kind: WarningKind::Slow, member, message }
        };
        self.unreachable_members(now).map(warning).collect()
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

    /// Opens a separate connection to `entry` for a dial-back.
    fn start_dial_back(&mut self, connections: &mut Connections, entry: usize) {
        let address = self.peers.on_dial_back_started(entry);
        if self.connect(connections, address, ConnectionKind::DialBack(entry)).is_err() {
            self.peers.on_dial_back_ended(connections.now(), entry, false);
        }
    }

    /// Handles the result of the DNS lookup for `address`. A failure is logged, with a rate limit,
    /// because the name may be mistyped.
    pub(crate) fn on_looked_up(
        &mut self,
        connections: &mut Connections,
        address: &str,
        found: &Result<Vec<SocketAddr>, String>,
    ) {
        let now = connections.now();
        if let Err(error) = found {
            let line = format!(
                "cannot resolve {address}: {error}; retrying (if this persists, check the host \
                 name and DNS)"
            );
            if self.peers.is_address_of_cluster(address) {
                connections.warn(line);
            } else {
                connections.warn_of_unauthenticated(line);
            }
        }
        self.peers.on_looked_up(now, address, found);
    }

    fn cancel_redial(&mut self, connections: &mut Connections, entry: usize) {
        if let Some(timer) = self.redials.get_mut(entry).and_then(Option::take) {
            connections.timers.cancel(timer);
        }
    }

    fn dial_after(&mut self, connections: &mut Connections, entry: usize, pause: Duration) {
        self.cancel_redial(connections, entry);
        self.redials.resize(self.redials.len().max(entry + 1), None);
        self.redials[entry] = Some(
            connections.timers.insert(connections.now() + pause, ConnectionTimer::Redial(entry)),
        );
    }

    /// Handles the end of the pause before the next dial of `entry`.
    pub(crate) fn on_redial(&mut self, connections: &mut Connections, entry: usize) {
        self.redials[entry] = None;
        self.peers.on_dial_timer(connections.now(), entry);
    }

    /// Checks whether a non-blocking connect has finished. If it succeeded, queues this node's
    /// hello or its dial-back request.
    pub(crate) fn finish_connect(
        &mut self,
        connections: &mut Connections,
        id: ConnectionId,
    ) -> io::Result<()> {
        let Some(connection) = connections.get_mut(id) else { return Ok(()) };
        if !connection.stream.finish_connect()? {
            return Ok(());
        }
        let kind = connection.kind();
        let round_trip = self.measure(connections, id);
        if kind == ConnectionKind::Overdue {
            self.end(connections, id, CloseCause::Local("the round trip has been measured"));
            return Ok(());
        }
        // Start TLS only after the connect succeeds: a TLS hello is expensive to compute, and dials
        // to a dead node fail often.
        if let ConnectionKind::Dialled(entry) | ConnectionKind::DialBack(entry) = kind {
            connections.start_tls(id, self.peers.address(entry))?;
        }
        if let ConnectionKind::DialBack(entry) = kind {
            let dial_back = self.peers.dial_back(entry);
            connections.queue(id, FrameKind::DialBack, |out| dial_back.encode(out));
        } else {
            let hello = self.peers.hello(id);
            connections.queue(id, FrameKind::PeerHello, |out| hello.encode(out));
            set_key_exchange(connections, id, KeyExchange::HelloSent(hello));
        }
        connections
            .set_timer(id, connections.now() + self.timeouts.allowing(round_trip).handshake());
        connections.enlist(id);
        Ok(())
    }

    /// Handles a peer hello frame. `entry` is the address book entry that this node dialled, or
    /// `None` for an incoming connection.
    pub(crate) fn on_hello(
        &mut self,
        connections: &mut Connections,
        id: ConnectionId,
        entry: Option<usize>,
        payload: Bytes,
    ) -> ConnectionResult {
        let hello = decode_all("peer hello", payload, PeerHello::decode)?;
        connections.identify_node(id, Some(&hello.advertise))?;
        match connections.get(id).and_then(|connection| connection.key_exchange.as_deref()) {
            Some(KeyExchange::Challenged(..)) => {
                Err(malformed("expected a proof after the hello".to_owned()))
            }
            // Challenge the node to prove its key, unless its build is too old: it is then rejected
            // whatever it can prove.
            None if !self.peers.view.is_outdated(&hello) && !self.peers.is_handshaken(id) => {
                let nonce = self.peers.random.random();
                let binding = connections.tls(id).and_then(Tls::channel_binding);
                let local = self.peers.hello(id).process();
                let key = &self.peers.view.identity.key;
                let endorsement = self.peers.view.endorsement();
                let challenge =
                    Proof { endorsement, ..key.challenge(&hello, local, nonce, binding) };
                connections.queue(id, FrameKind::Proof, |out| challenge.encode(out));
                set_key_exchange(connections, id, KeyExchange::Challenged(hello, challenge));
                Ok(())
            }
            _ => self.judge_hello(connections, id, entry, hello),
        }
    }

    /// Handles the other node's proof of its key. `proof.rs` describes the exchange.
    pub(crate) fn on_proof(
        &mut self,
        connections: &mut Connections,
        id: ConnectionId,
        payload: Bytes,
    ) -> ConnectionResult {
        let proof = decode_all("proof", payload, Proof::decode)?;
        let key = &self.peers.view.identity.key;
        let binding = connections.tls(id).and_then(Tls::channel_binding);
        let state = connections.get_mut(id).and_then(|connection| connection.key_exchange.take());
        match state.map(|state| *state) {
            Some(KeyExchange::HelloSent(hello)) => {
                let endorsement = self.peers.view.endorsement();
                let response = Proof { endorsement, ..key.respond(&hello, &proof, binding)? };
                connections.queue(id, FrameKind::Proof, |out| response.encode(out));
                set_key_exchange(
                    connections,
                    id,
                    KeyExchange::Proven(proof.acceptor.clone(), proof),
                );
                Ok(())
            }
            Some(KeyExchange::Challenged(hello, challenge)) => {
                check_response(&hello, &challenge, &proof, binding)?;
                set_key_exchange(connections, id, KeyExchange::Proven(hello.process(), proof));
                self.judge_hello(connections, id, None, hello)
            }
            _ => Err(malformed("unexpected proof on this connection".to_owned())),
        }
    }

    /// Adds to `hello` what its sender has proven on this connection.
    fn add_proven(&self, connections: &Connections, id: ConnectionId, hello: &mut PeerHello) {
        let exchange =
            connections.get(id).and_then(|connection| connection.key_exchange.as_deref());
        if let Some(KeyExchange::Proven(process, proof)) = exchange
            && *process == hello.process()
        {
            hello.key = Some(proof.key);
            hello.is_endorsed = self
                .peers
                .view
                .membership
                .secret()
                .is_some_and(|secret| is_endorsed(proof, secret));
        }
    }

    /// Passes a hello to [`Peers`], together with the key that its sender has proven.
    fn judge_hello(
        &mut self,
        connections: &mut Connections,
        id: ConnectionId,
        entry: Option<usize>,
        mut hello: PeerHello,
    ) -> ConnectionResult {
        self.add_proven(connections, id, &mut hello);
        let result = self.peers.on_hello(connections.now(), id, entry, hello);
        result.map_err(|rejection| self.peers.with_sender(id, rejection))?;
        // If the connection is neither verified nor awaiting verification, it is a duplicate or
        // leads back to this node. `Peers` has then already queued an effect that closes it.
        if self.peers.is_handshaken(id) {
            self.become_peer(connections, id);
        } else if self.peers.is_claim(id) {
            // Base the timeout only on the addresses at which this connection is verified, so that
            // a nearby node gets its rejection before it gives up.
            let round_trips = self.peers.dial_back_addresses(id).map(|to| self.round_trips.get(to));
            let timeout =
                self.timeouts.allowing(round_trips.max().unwrap_or_default()).confirmation();
            if let Some(oldest) = connections.recognise_claimant(id, timeout) {
                self.end(connections, oldest, CloseCause::Limit("unconfirmed_nodes"));
            }
        }
        Ok(())
    }

    /// Responds to another node's dial-back with the dials that this node confirms, and closes the
    /// connection.
    pub(crate) fn on_dial_back(
        &mut self,
        connections: &mut Connections,
        id: ConnectionId,
        payload: Bytes,
    ) -> ConnectionResult {
        let dial_back = decode_all("dial-back", payload, DialBack::decode)?;
        connections.identify_node(id, None)?;
        let confirmation = self.peers.confirmation(&dial_back);
        connections.queue(id, FrameKind::Confirmation, |out| confirmation.encode(out));
        connections.dismiss(id);
        Ok(())
    }

    /// Handles the response to a dial-back to `entry`, and closes the connection.
    pub(crate) fn on_confirmation(
        &mut self,
        connections: &mut Connections,
        id: ConnectionId,
        entry: usize,
        payload: Bytes,
    ) -> ConnectionResult {
        let confirmation = decode_all("confirmation", payload, Confirmation::decode)?;
        self.peers.on_confirmation(connections.now(), entry, &confirmation);
        self.end(connections, id, CloseCause::Local("the dial-back is complete"));
        Ok(())
    }

    /// Logs a rejection by another node and closes the connection. [`Peers::on_rejection`] decides
    /// on any further action.
    pub(crate) fn on_reject_frame(
        &mut self,
        connections: &mut Connections,
        inbox: &mut Inbox,
        id: ConnectionId,
        payload: Bytes,
    ) {
        let entry = match connections.kind(id) {
            Some(ConnectionKind::Dialled(entry)) => Some(entry),
            _ => None,
        };
        let (reason, message) = match decode_all("rejection", payload, Reject::decode) {
            Ok(mut rejection) => {
                if let Some(sender) = &mut rejection.sender {
                    self.add_proven(connections, id, sender);
                }
                if connections.identify_node(id, None).is_ok() {
                    let removal = self.peers.on_rejection(connections.now(), id, entry, &rejection);
                    inbox.extend(removal.map(Inbound::Removed));
                }
                let mut line = rejection.line();
                // Add our own advice, because an older build advises a rolling upgrade, which is
                // not possible from that build.
                if rejection.reason == RejectReason::ClusterVersion {
                    line += &format!(". {OLDER_BUILD_ADVICE}");
                }
                (Some(rejection.reason), line)
            }
            Err(unread) => (None, format!("the reason cannot be decoded ({})", unread.message)),
        };
        let line = match entry {
            Some(entry) => {
                let line = format!("{} rejected this node: {message}", self.peers.address(entry));
                self.peers.on_rejected(entry, &line);
                line
            }
            None => format!("another node closed its link to this node: {message}"),
        };
        connections.log_rejection(reason, line);
        self.end(connections, id, CloseCause::Rejected);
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

    /// Returns whether the link to `node` has unread input, or a frame that is still arriving.
    pub(crate) fn has_unread(&self, connections: &Connections, node: Member) -> bool {
        let link = self.peers.link(node).and_then(|id| connections.get(id));
        link.is_some_and(|link| {
            link.has_input() || link.may_end_soon(connections.now(), self.peers.heartbeat())
        })
    }

    /// Returns whether `node` has a link with neither unread input nor an incomplete frame. A frame
    /// that has stopped arriving is not [unread](Self::has_unread), but it is still incomplete.
    pub(crate) fn is_drained(&self, connections: &Connections, node: Member) -> bool {
        let link = self.peers.link(node).and_then(|id| connections.get(id));
        link.is_some_and(|link| !link.has_input() && link.awaits_input_since().is_none())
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
        if waiting.is_some() || self.peers.has_unnotified_member() {
            self.drive_bootstrap(connections);
        }
    }

    fn connect(
        &mut self,
        connections: &mut Connections,
        address: SocketAddr,
        kind: ConnectionKind,
    ) -> io::Result<()> {
        let id = connections.dial(address, kind)?;
        let now = connections.now();
        let round_trip = self.round_trips.on_connect(now, id, address);
        connections.set_timer(id, now + self.timeouts.allowing(round_trip).connect());
        Ok(())
    }

    fn become_peer(&self, connections: &mut Connections, id: ConnectionId) {
        let Some(connection) = connections.get(id) else { return };
        if connection.kind() == ConnectionKind::Peer {
            return;
        }
        let timeout = self.timeouts.acknowledgement();
        if let Err(error) = connection.stream.socket().set_user_timeout(timeout) {
            // This is not fatal, because the link still times out if its output makes no progress.
            debug!("cannot set the TCP user timeout of a link: {error}");
        }
        connections.recognise(id, ConnectionKind::Peer, Priority::First);
    }

    /// Starts the bootstrap timer, unless it is already running.
    fn drive_bootstrap(&mut self, connections: &mut Connections) {
        if !self.has_bootstrap_timer {
            self.has_bootstrap_timer = true;
            connections.timers.insert(connections.now() + MAX_PAUSE, ConnectionTimer::Bootstrap);
        }
    }
}

fn set_key_exchange(connections: &mut Connections, id: ConnectionId, state: KeyExchange) {
    if let Some(connection) = connections.get_mut(id) {
        connection.key_exchange = Some(Box::new(state));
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
