//! From bytes to what they mean.

use bytes::Bytes;

use super::{Inbound, MessageBus, Party, ReadBudget};
use crate::net::{ConnectionId, Door, Socket};
use crate::replica::{ClientConnection, Transport};
use crate::server::clients::Client;
use crate::server::http;
use crate::server::hub::{CloseCause, Connection, Rank};
use crate::server::rights;
use crate::types::Revision;
use crate::wire::client::{Refused, Request, RequestError, Response, ResponseBody};
use crate::wire::frame::{self, Frame, FrameKind};
use crate::wire::hello::{ClientHello, Refusal, RefusalReason};
use crate::wire::{DecodeError, MAX_CLIENT_FRAME_BYTES, MAX_HELLO_BYTES, MAX_PEER_FRAME_BYTES, Reader};

impl<S: Socket> MessageBus<S> {
    /// One connection's turn. How much it gave.
    pub(super) fn read(&mut self, id: ConnectionId, budget: ReadBudget) -> ReadBudget {
        let used = if self.is_costly(id) { ReadBudget::NONE } else { self.read_now(id, budget) };
        if self.is_costly(id) && self.wants_step(id) {
            self.postpone_handshake(id);
        }
        used
    }

    /// The same, whatever it takes.
    pub(super) fn read_now(&mut self, id: ConnectionId, mut budget: ReadBudget) -> ReadBudget {
        let Some(connection) = self.hub.get_mut(id) else { return ReadBudget::NONE };
        if !connection.stream.is_connected() {
            self.finish_connect(id);
            return ReadBudget::NONE;
        }
        if matches!(connection.party, Party::Http(_)) {
            return self.read_http(id);
        }
        if let Party::Client(client) = &connection.party {
            budget.frames = budget.frames.min(client.room(connection.stream.unsent()));
            if budget.frames == 0 {
                // It is read again once its answers have left; unless it can never take them.
                if connection.stream.is_write_closed() {
                    self.close(id, &CloseCause::Own("it takes no answers any more"));
                }
                return ReadBudget::NONE;
            }
        }
        let mut used = ReadBudget::NONE;
        let result = self.read_frames(id, budget, &mut used);
        self.hub.on_read(id, used.frames > 0);
        self.clients.on_read(&mut self.hub, id);
        match result {
            Ok(()) => {}
            Err(CloseCause::Frame(error)) if error.header_was_sound() => {
                let is_too_large = matches!(error, frame::FrameError::TooLarge { .. });
                let reason =
                    if is_too_large { RefusalReason::FrameTooLarge } else { RefusalReason::Malformed };
                self.refuse(id, Refusal::new(reason, error.to_string()));
            }
            Err(cause) => self.on_read_failed(id, &cause),
        }
        used
    }

    /// Reads within the budget, and takes in each whole frame.
    fn read_frames(
        &mut self,
        id: ConnectionId,
        budget: ReadBudget,
        used: &mut ReadBudget,
    ) -> Result<(), CloseCause> {
        // It may have ended by its last frame.
        loop {
            let is_unknown = |connection: &Connection<S, Party>| matches!(connection.party, Party::Unknown);
            if self.hub.get(id).is_some_and(is_unknown) && !self.on_first_bytes(id)? {
                break;
            }
            let Some(Connection { stream, party, has_more, .. }) = self.hub.get_mut(id) else { break };
            let limit = match party {
                Party::Client(_) => MAX_CLIENT_FRAME_BYTES,
                Party::Peer => MAX_PEER_FRAME_BYTES,
                _ => MAX_HELLO_BYTES,
            };
            if matches!(party, Party::Closing) {
                stream.input.clear();
            }
            let is_http = stream.input.first().is_some_and(|byte| http::is_first_byte(*byte));
            if is_http && matches!(party, Party::Unknown) {
                self.become_http(id, Door::Main);
                break;
            }
            *has_more = used.frames == budget.frames && !stream.input.is_empty();
            if *has_more {
                break;
            }
            if let Some(frame) = frame::cut(&mut stream.input, limit)? {
                used.frames += 1;
                self.on_frame(id, frame);
            } else if stream.is_readable() && used.bytes < budget.bytes {
                used.bytes += self.hub.read(id, budget.bytes - used.bytes)?;
            } else {
                break;
            }
        }
        Ok(())
    }

    fn on_frame(&mut self, id: ConnectionId, Frame { kind, payload }: Frame) {
        let now = self.hub.now;
        let Some(connection) = self.hub.get_mut(id) else { return };
        match (&mut connection.party, kind) {
            (Party::Client(client), FrameKind::Request) => {
                self.clients.on_request(client, now);
                self.on_request(id, payload);
            }
            (Party::Peer, FrameKind::Message) => self.on_message(id, payload),
            (Party::Unknown, FrameKind::ClientHello) => self.on_client_hello(id, payload),
            (Party::Unknown | Party::Peer, FrameKind::PeerHello) => self.on_peer_hello(id, None, payload),
            (Party::Dialled(entry), FrameKind::PeerHello) => {
                let entry = *entry;
                self.on_peer_hello(id, Some(entry), payload);
            }
            (Party::Dialled(_) | Party::Peer, FrameKind::Refusal) => self.on_refusal(id, payload),
            // The dial of the same address is refused, too, and logs why.
            (Party::Inquiring(_), FrameKind::Refusal) => self.close(id, &CloseCause::Refusal),
            (Party::Unknown, FrameKind::Inquiry) => self.on_inquiry(id, payload),
            (Party::Inquiring(entry), FrameKind::Confirmation) => {
                let entry = *entry;
                self.on_confirmation(id, entry, payload);
            }
            (Party::Closing, _) => {}
            (_, kind) => self.refuse_malformed(id, &format!("no frame of kind {kind:?} is expected here")),
        }
    }

    fn on_client_hello(&mut self, id: ConnectionId, payload: Bytes) {
        let identity = match self.identify(id) {
            Ok(identity) => identity,
            Err(refusal) => return self.refuse(id, refusal),
        };
        if let Err(error) = decode_all(payload, ClientHello::decode) {
            return self.refuse_malformed(id, &format!("introduction: {error}"));
        }
        if !self.limits.admit_client() {
            let most = self.limits.limits.clients;
            let message = format!("{most} clients are connected, and no more are allowed: try again later");
            return self.refuse(id, Refusal::new(RefusalReason::Busy, message));
        }
        let client = Client::new(identity, self.hub.now);
        self.recognise(id, Party::Client(client), Rank::Later);
        self.inbox.push_back(Inbound::ClientHello(ClientConnection(id.to_u64())));
    }

    /// It is known who is behind a connection: from now on its larger frames are taken.
    pub(super) fn recognise(&mut self, id: ConnectionId, party: Party, rank: Rank) {
        let Some(connection) = self.hub.get_mut(id) else { return };
        (connection.party, connection.rank) = (party, rank);
        self.limits.forget(id);
        self.hub.enlist(id);
    }

    fn on_request(&mut self, id: ConnectionId, payload: Bytes) {
        let Some(Connection { party: Party::Client(Client { identity, .. }), .. }) = self.hub.get(id) else {
            return;
        };
        match Request::decode(payload) {
            Ok(request) => {
                self.traffic.on_request(&request.body);
                // Before anybody looks whether it has a result already: that may hold a value.
                match rights::check(identity.as_ref(), &request.body) {
                    Ok(()) => self.inbox.push_back(Inbound::Request(ClientConnection(id.to_u64()), request)),
                    Err(refused) => self.refuse_request(id, request.id, refused),
                }
            }
            Err(RequestError { id: Some(request), error }) => {
                let refused = match error {
                    DecodeError::TooLong { .. } => Refused::TooLarge(error.to_string()),
                    _ => Refused::Malformed(error.to_string()),
                };
                self.refuse_request(id, request, refused);
            }
            Err(RequestError { id: None, error }) => {
                self.refuse_malformed(id, &format!("request: {error}"));
            }
        }
    }

    /// The answer reflects no state at all.
    fn refuse_request(&mut self, id: ConnectionId, request: u64, refused: Refused) {
        let body = ResponseBody::Refused(refused);
        self.reply(ClientConnection(id.to_u64()), &Response { id: request, revision: Revision(0), body });
    }

    pub(super) fn refuse_malformed(&mut self, id: ConnectionId, message: &str) {
        self.refuse(id, Refusal::new(RefusalReason::Malformed, message));
    }
}

pub(super) fn decode_all<T>(
    payload: Bytes,
    decode: impl FnOnce(&mut Reader) -> Result<T, DecodeError>,
) -> Result<T, DecodeError> {
    let mut bytes = Reader::new(payload);
    let value = decode(&mut bytes)?;
    bytes.finish()?;
    Ok(value)
}
