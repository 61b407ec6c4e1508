//! Nodes: dials, introductions, and what the rules of [`Peers`] ask for.
//!
//! [`Peers`]: crate::server::peers::Peers

use std::io::{self, ErrorKind};
use std::net::SocketAddr;

use bytes::Bytes;
use log::{debug, info};

use super::dispatch::decode_all;
use super::{HANDSHAKE_TIMEOUT, Inbound, MessageBus, Party};
use crate::net::{ConnectionId, Socket};
use crate::replica::check_commands;
use crate::server::dialler::{DIAL_TIMEOUT, Failure};
use crate::server::hub::{CloseCause, Rank, Timer};
use crate::server::peers::Effect;
use crate::server::steps::{Way, What};
use crate::time::{Duration, Instant};
use crate::types::Term;
use crate::wire::DecodeError;
use crate::wire::frame::FrameKind;
use crate::wire::hello::{Confirmation, Inquiry, PeerHello, Refusal, RefusalReason};
use crate::wire::peer::Message;

/// How long a node that came in may remain unconfirmed. Less than it waits for an answer, so that it
/// learns why there was none.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(1);
/// After how long without an acknowledgement the system closes a link between nodes. A cable that is
/// mended finds TCP waiting for as long again as it was cut; a redial finds it at once, and proves
/// nothing but that the other process lives.
const PEER_USER_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a founding is looked after.
const FOUNDING_PERIOD: Duration = Duration::from_millis(250);
/// How often it is logged what it waits for.
const FOUNDING_LINE_PERIOD: Duration = Duration::from_secs(1);

impl<S: Socket> MessageBus<S> {
    pub(super) fn run_effect(&mut self, effect: Effect) {
        match effect {
            Effect::Dial(entry) => self.dial(entry),
            Effect::DialAfter(entry, pause) => self.dial_after(entry, pause),
            Effect::LookUp(address) => self.look_ups.push(address),
            Effect::Hello(id) => self.queue_hello(id),
            Effect::Inquire(entry) => self.inquire(entry),
            Effect::InquireAfter(entry, pause) => {
                self.hub.timers.insert(self.hub.now + pause, Timer::Inquiry(entry));
            }
            Effect::Admit(id) => self.become_peer(id),
            Effect::Close(id) => drop(self.dismiss(id)),
            Effect::Refuse(id, refusal) => self.refuse(id, refusal),
            Effect::TellAdmitted(id, admit) => {
                let message = Message::Admit(admit);
                self.queue(id, FrameKind::Message, |out| message.encode(out));
                self.look_after_founding();
            }
            Effect::Knock(knock) => self.inbox.push_back(Inbound::Knock(knock)),
            Effect::Up(node, boot, address, levels) => {
                debug!("there is a link to node {node}, boot {boot}");
                self.inbox.push_back(Inbound::LinkUp(node, boot, address, levels));
            }
            Effect::Down(node) => {
                debug!("the link to node {node} is lost");
                self.steps.note(self.hub.now, What::LinkLost, Some(node.id), Term::ZERO);
                self.inbox.push_back(Inbound::LinkDown(node));
            }
            Effect::Dead(node) => {
                self.steps.note(self.hub.now, What::KnownDead, Some(node.id), Term::ZERO);
                self.inbox.push_back(Inbound::PeerDead(node));
            }
            Effect::Found(configuration) => self.inbox.push_back(Inbound::Found(configuration)),
            Effect::End(cure) => self.inbox.push_back(Inbound::Unfit(cure)),
        }
    }

    fn dial(&mut self, entry: usize) {
        self.cancel_redial(entry);
        let id = self.hub.next_id();
        let address = self.peers.on_dial(entry, id);
        if let Err(error) = self.connect(address, Party::Dialled(entry)) {
            self.on_dial_failed(id, entry, &error.into());
        }
    }

    fn connect(&mut self, address: SocketAddr, party: Party) -> io::Result<()> {
        let id = self.hub.dial(address, party)?;
        self.hub.set_timer(id, self.hub.now + DIAL_TIMEOUT);
        Ok(())
    }

    /// It is logged once in a while: a member that cannot be reached is no secret, and a node that
    /// reaches nobody should say so. Before the founding its own line names who is missing.
    pub(super) fn on_dial_failed(&mut self, id: ConnectionId, entry: usize, cause: &CloseCause) {
        if let Some(advice) = self.peers.advice_on_silence()
            && let CloseCause::Io(error) = cause
            && error.kind() != ErrorKind::UnexpectedEof
        {
            let line = format!("no link to {}: {error}; {advice}", self.peers.address(entry));
            self.log.warn(self.hub.now, line);
        }
        self.encryption.on_dial_failed(entry, failure(cause));
        self.peers.on_dial_failed(self.hub.now, entry, id, failure(cause));
    }

    /// Asks at an entry about those who came in, on a connection of its own.
    fn inquire(&mut self, entry: usize) {
        let address = self.peers.on_inquire(entry);
        if self.connect(address, Party::Inquiring(entry)).is_err() {
            self.peers.on_inquiry_ended(self.hub.now, entry, false);
        }
    }

    /// The name service has told where an entry of the list is, or why it cannot. That is logged once in a
    /// while, as the name may be mistyped.
    pub fn on_looked_up(&mut self, now: Instant, address: &str, found: &Result<Vec<SocketAddr>, String>) {
        self.hub.now = now;
        if let Err(error) = found {
            let line = format!(
                "no address yet of {address}: {error}; trying again; correct the name or the name \
                 service if it is not about to appear"
            );
            match self.peers.is_address_of_cluster(address) {
                true => self.log.warn(now, line),
                false => self.log.warn_of_stranger(now, line),
            }
        }
        self.peers.on_looked_up(now, address, found);
        self.settle();
    }

    fn cancel_redial(&mut self, entry: usize) {
        if let Some(timer) = self.redials.get_mut(entry).and_then(Option::take) {
            self.hub.timers.cancel(timer);
        }
    }

    fn dial_after(&mut self, entry: usize, pause: Duration) {
        self.cancel_redial(entry);
        self.redials.resize(self.redials.len().max(entry + 1), None);
        self.redials[entry] = Some(self.hub.timers.insert(self.hub.now + pause, Timer::Redial(entry)));
    }

    pub(super) fn on_redial(&mut self, entry: usize) {
        self.redials[entry] = None;
        self.peers.on_dial_timer(self.hub.now, entry);
    }

    /// A dial has ended, perhaps; if well, this node introduces itself, or asks.
    pub(super) fn finish_connect(&mut self, id: ConnectionId) {
        let Some(connection) = self.hub.get_mut(id) else { return };
        match connection.stream.finish_connect() {
            Ok(false) => {}
            Ok(true) => {
                // TLS begins only now: its hello takes arithmetic, and a dead node refuses many dials.
                if let Party::Dialled(entry) | Party::Inquiring(entry) = connection.party
                    && let Some(tls) = self.encryption.dial(entry)
                    && let Err(error) = connection.stream.secure(tls)
                {
                    return self.close(id, &error.into());
                }
                if let Party::Inquiring(entry) = connection.party {
                    let inquiry = self.peers.inquiry(entry);
                    self.queue(id, FrameKind::Inquiry, |out| inquiry.encode(out));
                } else {
                    self.queue_hello(id);
                }
                self.hub.set_timer(id, self.hub.now + HANDSHAKE_TIMEOUT);
                self.hub.enlist(id);
            }
            Err(error) => self.close(id, &error.into()),
        }
    }

    fn queue_hello(&mut self, id: ConnectionId) {
        let hello = self.peers.hello(id);
        self.queue(id, FrameKind::PeerHello, |out| hello.encode(out));
    }

    /// A node introduces itself; `entry` is what was dialled, if this node did.
    pub(super) fn on_peer_hello(&mut self, id: ConnectionId, entry: Option<usize>, payload: Bytes) {
        let hello = match decode_all(payload, PeerHello::decode) {
            Ok(hello) => hello,
            Err(error) => return self.refuse_malformed(id, &format!("introduction: {error}")),
        };
        if let Err(refusal) = self.identify_node(id, Some(hello.node)) {
            return self.refuse(id, refusal);
        }
        match self.peers.on_hello(self.hub.now, id, entry, hello) {
            Err(refusal) => self.refuse(id, refusal),
            Ok(()) if self.peers.is_handshaken(id) => self.become_peer(id),
            Ok(()) if self.peers.is_claim(id) => self.become_claimant(id),
            // A duplicate, or this node itself: an effect will close it.
            Ok(()) => {}
        }
    }

    fn become_peer(&mut self, id: ConnectionId) {
        let Some(connection) = self.hub.get(id) else { return };
        if matches!(connection.party, Party::Peer) {
            return;
        }
        if let Err(error) = connection.stream.socket().set_user_timeout(PEER_USER_TIMEOUT) {
            debug!("a link has no timeout of its own: {error}"); // it has that of all connections
        }
        self.recognise(id, Party::Peer, Rank::First);
    }

    fn become_claimant(&mut self, id: ConnectionId) {
        let Some(connection) = self.hub.get_mut(id) else { return };
        (connection.party, connection.rank) = (Party::Claimant, Rank::Never);
        self.hub.set_timer(id, self.hub.now + CONFIRMATION_TIMEOUT);
        if let Some(oldest) = self.limits.on_claim(id) {
            self.close(oldest, &CloseCause::Own("not confirmed while others waited"));
        }
    }

    /// Somebody wants to know which dials are this node's.
    pub(super) fn on_inquiry(&mut self, id: ConnectionId, payload: Bytes) {
        match decode_all(payload, Inquiry::decode) {
            Ok(inquiry) => {
                if let Err(refusal) = self.identify_node(id, None) {
                    return self.refuse(id, refusal);
                }
                let confirmation = self.peers.confirmation(&inquiry);
                self.queue(id, FrameKind::Confirmation, |out| confirmation.encode(out));
                self.dismiss(id);
            }
            Err(error) => self.refuse_malformed(id, &format!("inquiry: {error}")),
        }
    }

    pub(super) fn on_confirmation(&mut self, id: ConnectionId, entry: usize, payload: Bytes) {
        match decode_all(payload, Confirmation::decode) {
            Ok(confirmation) => {
                self.peers.on_confirmation(self.hub.now, entry, &confirmation);
                self.close(id, &CloseCause::Own("it has answered"));
            }
            Err(error) => self.refuse_malformed(id, &format!("confirmation: {error}")),
        }
    }

    pub(super) fn on_refusal(&mut self, id: ConnectionId, payload: Bytes) {
        let mut as_old_copy = None;
        let (reason, message) = match decode_all(payload, Refusal::decode) {
            Ok(refusal) => {
                let party = self.hub.get(id).map(|connection| &connection.party);
                let (may_remove, is_of_cluster) = match party {
                    Some(Party::Dialled(entry)) => {
                        (self.peers.may_remove(*entry), self.peers.is_of_cluster(*entry))
                    }
                    _ => {
                        let node = self.peers.node_behind(id);
                        let is_member = node.is_some_and(|member| self.peers.has_in_log(member));
                        (is_member, is_member)
                    }
                };
                // These end this node: nobody else may say so.
                self.inbox.extend(refusal.removed.filter(|_| may_remove).map(Inbound::Removed));
                let is_unsupported = refusal.reason == RefusalReason::Level && is_of_cluster;
                self.inbox.extend(is_unsupported.then(|| Inbound::Unfit(refusal.line())));
                if matches!(refusal.reason, RefusalReason::OldBoot | RefusalReason::OldCopy) && may_remove {
                    as_old_copy = Some(refusal.line());
                }
                (Some(refusal.reason), refusal.line())
            }
            Err(error) => (None, format!("for a reason that cannot be read ({error})")),
        };
        let line = match self.hub.get(id).map(|connection| &connection.party) {
            Some(Party::Dialled(entry)) => {
                let line = format!("{} refuses this node: {message}", self.peers.address(*entry));
                self.peers.on_refusal(*entry, &line);
                line
            }
            _ => format!("a node ends its link to this node: {message}"),
        };
        self.log_refusal(reason, line);
        self.close(id, &CloseCause::Refusal);
        if let Some(line) = as_old_copy {
            self.peers.on_refused_as_old_copy(line);
        }
    }

    pub(super) fn on_message(&mut self, id: ConnectionId, payload: Bytes) {
        let decoded = Message::decode(payload);
        if let Some(cure) = newer_than_this_program(&decoded) {
            // To go on without it would be to skip an entry.
            if self.peers.node_behind(id).is_some() {
                self.inbox.push_back(Inbound::Unfit(cure.clone()));
            }
            return self.refuse_malformed(id, &cure);
        }
        let message = match decoded {
            Ok(message) => message,
            Err(error) => return self.refuse_malformed(id, &format!("message: {error}")),
        };
        // Before the founding a node may talk to us that we have not met ourselves. It is not
        // believed; once we have met it, it says the same again.
        let Some(from) = self.peers.node_behind(id) else { return };
        self.steps.on_message(self.hub.now, Way::In, from.id, &message);
        if let Message::HeartbeatResponse(answer) = &message {
            self.traffic.on_heartbeat_answered(self.hub.now, from.id, answer);
        }
        self.inbox.push_back(Inbound::Message(from, message));
    }

    pub(super) fn on_founding_timer(&mut self) {
        self.telling.is_timer_set = false;
        let waiting = self.peers.waiting();
        if let Some(waiting) = &waiting
            && self.hub.now.since(self.telling.logged_at) >= FOUNDING_LINE_PERIOD
        {
            info!("no cluster yet: {waiting}");
            self.telling.logged_at = self.hub.now;
        }
        if self.peers.is_member() {
            self.peers.admit_members_again();
        }
        if waiting.is_some() || self.peers.has_untold() {
            self.look_after_founding();
        }
    }

    /// Sets the founding's timer, if it is not set.
    pub(super) fn look_after_founding(&mut self) {
        if !self.telling.is_timer_set {
            self.telling.is_timer_set = true;
            self.hub.timers.insert(self.hub.now + FOUNDING_PERIOD, Timer::Founding);
        }
    }
}

/// What to install, if a message has an entry that this program cannot read. It is asked before anything is stored: when an
/// entry is applied, it is too late to refuse it.
fn newer_than_this_program(message: &Result<Message, DecodeError>) -> Option<String> {
    match message {
        Err(DecodeError::Level(error)) => Some(error.to_string()),
        Ok(Message::AppendEntries(append)) => {
            check_commands(&append.entries).err().map(|error| error.to_string())
        }
        _ => None,
    }
}

/// What the end of a dial, or of a connection before its handshake, proves.
pub(super) fn failure(cause: &CloseCause) -> Failure {
    use ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionRefused, ConnectionReset, UnexpectedEof};
    match cause {
        CloseCause::Io(error) => match error.kind() {
            ConnectionRefused => Failure::Refused,
            UnexpectedEof | ConnectionReset | ConnectionAborted | BrokenPipe => Failure::ClosedEarly,
            _ => Failure::Other,
        },
        CloseCause::Refusal => Failure::Refusal,
        _ => Failure::Other,
    }
}
