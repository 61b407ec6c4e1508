//! Clients: their introductions and requests, what they may ask and leave unread, and the answers that wait for them.
//!
//! [`Clients`] owns the state of each client connection and the memory limits that all clients share. `permissions` decides
//! what a certificate allows, and `shares` tracks which client uses most of a limit.
//!
//! A client may ask for more in one breath than could ever wait as bytes: a thousand gets of large
//! values are a few kilobytes. Its answers are values that the store holds anyway; bytes are made of
//! them one after the other, as the client takes those before. So it is never closed for having
//! asked, only for not reading. But the store may not hold these values any longer, so what waits in
//! this way is bounded too: a read beyond that is refused as busy. What was done is not undone by a
//! lack of room, and "busy" would say that it was not: with that answer its client is closed.

mod permissions;
mod shares;

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;

use self::shares::AccountShares;
use super::conn::{
    CloseCause, ConnectionMap, ConnectionSlot, Connections, Limits, Priority, decode_all, malformed,
};
use super::inbound::{Inbound, Inbox};
use super::metrics::RequestCounts;
use crate::net::{ConnectionId, Socket};
use crate::replica::ClientConnection;
use crate::time::{Duration, Instant};
use crate::tls::MAX_RECORD_BYTES;
use crate::types::Revision;
use crate::types::account::Account;
use crate::types::identity::Identity;
use crate::wire::client::{Outcome, Request, RequestDecodeError, RequestError, Response, ResponseBody};
use crate::wire::frame::{self, FrameKind, HEADER_BYTES};
use crate::wire::hello::{ClientHello, Reject};
use crate::wire::{DecodeError, MAX_CLIENT_FRAME_BYTES, Writer};

/// How long a client may ask nothing. Its library connects again when it has something to ask.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// A client with more output than this waiting is not read until half of it has left.
pub(super) const SOFT_OUTPUT_BYTES: usize = 1 << 20;
/// A client that waits for so many answers is not read until it has half of them.
const MAX_UNANSWERED: usize = 1024;
/// All output that clients have not taken, together. Beyond it, the identity that has left most loses the
/// connection that has left most.
const ALL_OUTPUT_BYTES: usize = 256 << 20;
/// What one client may have sent of a frame that is not complete, the last of it in a record that is not, either.
const CLIENT_INPUT_BYTES: usize = MAX_CLIENT_FRAME_BYTES as usize + HEADER_BYTES + MAX_RECORD_BYTES;
/// All that clients have sent of frames that are not complete, together. Beyond it, the identity that has sent most
/// loses the connection whose frame has taken longest: others complete theirs within milliseconds.
pub(super) const ALL_INPUT_BYTES: usize = 256 << 20;
/// What the withheld answers of one client hold on to. A read beyond it is refused as busy.
pub(super) const WITHHELD_BYTES: usize = 64 << 20;
/// The same, of all clients together.
pub(super) const ALL_WITHHELD_BYTES: usize = 256 << 20;
/// What one flush writes to clients, but for the last one's; the rest waits for the next, behind what
/// nodes are sent.
const FLUSH_BYTES: u64 = 4 << 20;
/// A write counts as so much at least: a thousand small answers take their time, too.
const LEAST_WRITE_BYTES: u64 = 4 << 10;

/// Sorts before every other connection id.
const FIRST_ID: ConnectionId = ConnectionId { generation: 0, slot: 0 };

/// A client that was welcomed.
#[derive(Debug)]
struct ClientState {
    /// Whose certificate it has shown; nobody's in plain text.
    identity: Option<Identity>,
    account: Account,
    /// When it asked last.
    asked_at: Instant,
    /// Requests that were passed on and have no answer yet.
    unanswered: usize,
    /// Answers behind more output than it may have waiting. Their values are the store's own; bytes of them are
    /// made once the client has taken those before.
    withheld: VecDeque<Response>,
    /// What these hold on to.
    withheld_bytes: usize,
    /// What has come of a frame that is not complete, and since when.
    input_bytes: usize,
    input_since: Instant,
    /// Output that it did not take, as it was counted last.
    output_bytes: usize,
}

impl ClientState {
    /// It was let in at this time.
    fn new(identity: Option<Identity>, now: Instant) -> Self {
        Self {
            account: Account::of(identity.as_ref()),
            identity,
            asked_at: now,
            unanswered: 0,
            withheld: VecDeque::new(),
            withheld_bytes: 0,
            input_bytes: 0,
            input_since: now,
            output_bytes: 0,
        }
    }

    /// How many requests it may still ask now; none if it must take answers first.
    fn available(&self, unsent: usize) -> usize {
        if unsent > SOFT_OUTPUT_BYTES { 0 } else { MAX_UNANSWERED - self.unanswered }
    }

    /// Until when it may ask nothing.
    fn idle_at(&self, now: Instant) -> Instant {
        if self.unanswered > 0 { now + IDLE_TIMEOUT } else { self.asked_at + IDLE_TIMEOUT }
    }
}

/// How many clients have each number of requests in flight, so that the maximum is known without visiting every client.
#[derive(Debug)]
struct InFlight {
    clients_by_count: Box<[u32]>,
}

impl InFlight {
    fn new() -> Self {
        Self { clients_by_count: vec![0; MAX_UNANSWERED + 1].into_boxed_slice() }
    }

    /// Sets the number of requests that `client` has in flight.
    fn set(&mut self, client: &mut ClientState, count: usize) {
        if client.unanswered > 0 {
            self.clients_by_count[client.unanswered] -= 1;
        }
        if count > 0 {
            self.clients_by_count[count] += 1;
        }
        client.unanswered = count;
    }

    fn max(&self) -> usize {
        self.clients_by_count.iter().rposition(|clients| *clients > 0).unwrap_or(0)
    }
}

/// All clients, the memory that they use together, and those that wait for a flush.
///
/// Invariant: `clients` has exactly the connections that are a `ConnectionKind::Client`.
#[derive(Debug)]
pub(super) struct Clients {
    clients: ConnectionMap<ClientState>,
    /// Of frames that are not complete.
    input: AccountShares,
    /// Whose these are, by account and by when the frame began.
    slowest: BTreeSet<(Account, Instant, ConnectionId)>,
    /// What withheld answers hold on to.
    withheld: AccountShares,
    /// Of those that did not take all of it when they were last written to, or could not be written to in their turn.
    output: AccountShares,
    in_flight: InFlight,
    /// Who has output for the next flush, so that none takes more than its share of a turn: withheld answers that were
    /// released, and what is more than one flush may write.
    postponed: VecDeque<ConnectionId>,
    counts: RequestCounts,
}

impl Clients {
    /// None.
    pub(super) fn new() -> Self {
        Self {
            clients: ConnectionMap::default(),
            input: AccountShares::default(),
            slowest: BTreeSet::new(),
            withheld: AccountShares::default(),
            output: AccountShares::default(),
            in_flight: InFlight::new(),
            postponed: VecDeque::new(),
            counts: RequestCounts::default(),
        }
    }

    /// Whether somebody waits for the next flush.
    pub(super) fn has_work(&self) -> bool {
        !self.postponed.is_empty()
    }

    pub(super) fn counts(&self) -> &RequestCounts {
        &self.counts
    }

    /// Returns how many more requests may be read from a client that has `unsent` bytes of output waiting.
    pub(super) fn available(&self, id: ConnectionId, unsent: usize) -> usize {
        self.clients.get(id).map_or(0, |client| client.available(unsent))
    }

    /// Returns when a client times out, because it has stalled or is idle.
    pub(super) fn due<S: Socket>(&self, connections: &Connections<S>, id: ConnectionId) -> Option<Instant> {
        let idle_at = self.clients.get(id)?.idle_at(connections.now());
        connections.get(id)?.stalls_at().into_iter().chain([idle_at]).min()
    }

    /// Somebody introduces itself as a client.
    pub(super) fn on_hello<S: Socket>(
        &mut self,
        connections: &mut Connections<S>,
        inbox: &mut Inbox,
        id: ConnectionId,
        payload: Bytes,
    ) -> Result<(), Reject> {
        let identity = connections.identify(id)?;
        decode_all("introduction", payload, ClientHello::decode)?;
        let client = ClientState::new(identity, connections.now());
        let account = client.account;
        connections.recognise_client(id, account)?;
        self.clients.insert(id, client);
        inbox.push_back(Inbound::ClientHello(ClientConnection(id.to_u64()), account));
        Ok(())
    }

    /// Passes a request on if its client has the right to it, and answers it otherwise.
    ///
    /// # Errors
    /// The request has no id to respond to, or the client's certificate is that of a removed node.
    pub(super) fn on_request<S: Socket>(
        &mut self,
        connections: &mut Connections<S>,
        inbox: &mut Inbox,
        id: ConnectionId,
        payload: Bytes,
    ) -> Result<(), Reject> {
        let Some(client) = self.clients.get_mut(id) else { return Ok(()) };
        // The connections of a removed node are closed over several turns.
        connections.encryption().check_client(client.identity.as_ref())?;
        client.asked_at = connections.now();
        self.in_flight.set(client, client.unanswered + 1);
        let (request, rejected) = match Request::decode(payload) {
            Ok(request) => {
                self.counts.on_request(&request.body);
                // Before anybody looks whether it has a result already: that may hold a value.
                let Err(rejected) = permissions::check(client.identity.as_ref(), &request.body) else {
                    inbox.push_back(Inbound::Request(ClientConnection(id.to_u64()), request));
                    return Ok(());
                };
                (request.id, rejected)
            }
            Err(RequestDecodeError { id: Some(request), error: error @ DecodeError::TooLong { .. } }) => {
                (request, RequestError::TooLarge(error.to_string()))
            }
            Err(RequestDecodeError { id: Some(request), error }) => (
                request,
                RequestError::Malformed(format!("{error}: use a client and a node of the same version")),
            ),
            Err(RequestDecodeError { id: None, error }) => {
                return Err(malformed(format!("request: {error}")));
            }
        };
        // The answer reflects no state at all.
        let response = Response { id: request, revision: Revision(0), body: ResponseBody::Error(rejected) };
        self.respond(connections, id, &response);
        Ok(())
    }

    /// A client's connection has ended.
    pub(super) fn on_gone<S: Socket>(
        &mut self,
        connections: &mut Connections<S>,
        inbox: &mut Inbox,
        id: ConnectionId,
    ) {
        self.forget(id);
        let Some(client) = self.clients.remove(id) else { return };
        connections.release_client(client.account);
        inbox.push_back(Inbound::ClientGone(ClientConnection(id.to_u64())));
    }

    /// A client was read from. Keeps what clients have sent of incomplete frames within its bound.
    pub(super) fn on_read<S: Socket>(&mut self, connections: &mut Connections<S>, id: ConnectionId) {
        let Some((connection, client)) = connections.get(id).zip(self.clients.get_mut(id)) else { return };
        let bytes = connection.stream.arriving();
        if bytes == 0 && client.input_bytes == 0 {
            return;
        }
        self.slowest.remove(&(client.account, client.input_since, id));
        if let Some(since) = connection.input_since() {
            client.input_since = since;
            self.slowest.insert((client.account, since, id));
        }
        self.input.update(client.account, id, &mut client.input_bytes, bytes);
        while self.input.sum() > ALL_INPUT_BYTES
            && let Some((account, _)) = self.input.largest_holder()
            && let Some(&(_, _, slowest)) = self.slowest.range((account, Instant::ZERO, FIRST_ID)..).next()
        {
            self.give_up(connections, slowest, "its frame took longest while memory was short");
        }
    }

    /// Answers a client: now, or once it has taken the answers before.
    pub(super) fn respond<S: Socket>(
        &mut self,
        connections: &mut Connections<S>,
        id: ConnectionId,
        response: &Response,
    ) {
        self.counts.on_response(&response.body);
        let Some((ConnectionSlot { stream, .. }, client)) =
            connections.get_mut(id).zip(self.clients.get_mut(id))
        else {
            return;
        };
        if stream.unsent() <= SOFT_OUTPUT_BYTES && client.withheld.is_empty() {
            frame::encode(FrameKind::Response, stream.output(), |out| response.encode(out));
            let unsent = stream.unsent();
            if client.output_bytes > 0 {
                self.output.update(client.account, id, &mut client.output_bytes, unsent);
            }
            self.in_flight.set(client, client.unanswered.saturating_sub(1));
            if unsent > connections.limits().client_output_bytes {
                return self.give_up(connections, id, "it does not read its answers");
            }
            return connections.note_output(id);
        }
        let bytes = held_bytes(response);
        let (held, free) = (self.withheld.held_by(client.account), ALL_WITHHELD_BYTES - self.withheld.sum());
        let is_too_much = client.withheld_bytes + bytes > WITHHELD_BYTES
            || bytes as u64 > client.account.allowance(held as u64, free as u64);
        if bytes == 0 || !is_too_much {
            let now = client.withheld_bytes + bytes;
            self.withheld.update(client.account, id, &mut client.withheld_bytes, now);
            client.withheld.push_back(response.clone());
        } else if is_of_a_read(response) {
            client.withheld.push_back(busy(response));
        } else {
            self.give_up(connections, id, "it does not read its answers");
        }
    }

    /// Writes out what is queued, as much as one flush may: to those first who have waited since the last one.
    pub(super) fn flush<S: Socket>(&mut self, connections: &mut Connections<S>) {
        let mut left_bytes = FLUSH_BYTES;
        // No more than there are now: a client whose withheld answers this releases waits for the next flush.
        for _ in 0..self.postponed.len() {
            if left_bytes > 0
                && let Some(id) = self.postponed.pop_front()
            {
                left_bytes = left_bytes.saturating_sub(self.write(connections, id));
            }
        }
        for id in connections.take_dirty(Priority::Later) {
            if left_bytes > 0 {
                left_bytes = left_bytes.saturating_sub(self.write(connections, id));
            } else {
                self.postpone(connections, id);
            }
        }
        while self.output.sum() > ALL_OUTPUT_BYTES
            && let Some((_, slowest)) = self.output.largest_holder()
        {
            self.give_up(connections, slowest, "it left more unread than any other");
        }
    }

    /// Writes to a client, which then has room again: for answers that were withheld, or for requests.
    fn write<S: Socket>(&mut self, connections: &mut Connections<S>, id: ConnectionId) -> u64 {
        let written = connections.flush(id).max(LEAST_WRITE_BYTES);
        let Some((ConnectionSlot { stream, .. }, client)) =
            connections.get_mut(id).zip(self.clients.get_mut(id))
        else {
            // Who speaks HTTP is read again once its answer has left.
            connections.enlist(id);
            return written;
        };
        self.output.update(client.account, id, &mut client.output_bytes, stream.unsent());
        if stream.unsent() > SOFT_OUTPUT_BYTES / 2 {
            return written;
        }
        let before = client.withheld.len();
        while stream.unsent() <= SOFT_OUTPUT_BYTES
            && let Some(response) = client.withheld.pop_front()
        {
            let now = client.withheld_bytes - held_bytes(&response);
            self.withheld.update(client.account, id, &mut client.withheld_bytes, now);
            frame::encode(FrameKind::Response, stream.output(), |out| response.encode(out));
            self.in_flight.set(client, client.unanswered.saturating_sub(1));
        }
        if client.withheld.is_empty() {
            client.withheld.shrink_to_fit(); // no limit counts spare capacity
        }
        if client.withheld.len() < before {
            self.postpone(connections, id);
        } else if client.unanswered < MAX_UNANSWERED / 2 {
            connections.enlist(id);
        }
        written
    }

    /// A client is written to by the next flush. What waits for it counts from now on.
    fn postpone<S: Socket>(&mut self, connections: &mut Connections<S>, id: ConnectionId) {
        let Some(connection) = connections.get_mut(id) else { return };
        connection.defer_flush();
        if let Some(client) = self.clients.get_mut(id) {
            self.output.update(client.account, id, &mut client.output_bytes, connection.stream.unsent());
        }
        self.postponed.push_back(id);
    }

    /// A client must go: what it holds is not counted any more.
    fn give_up<S: Socket>(&mut self, connections: &mut Connections<S>, id: ConnectionId, why: &'static str) {
        self.forget(id);
        connections.fail(id, CloseCause::Local(why));
    }

    /// What a client has sent or has not taken is dropped with it.
    fn forget(&mut self, id: ConnectionId) {
        let Some(client) = self.clients.get_mut(id) else { return };
        self.slowest.remove(&(client.account, client.input_since, id));
        self.input.update(client.account, id, &mut client.input_bytes, 0);
        client.withheld.clear();
        self.withheld.update(client.account, id, &mut client.withheld_bytes, 0);
        self.output.update(client.account, id, &mut client.output_bytes, 0);
        self.in_flight.set(client, 0);
    }

    /// Each bound, with the largest use of any one client where it holds for each. It takes no longer the more
    /// clients there are.
    pub(super) fn resources(&self, limits: &Limits) -> [(&'static str, usize, usize); 7] {
        [
            ("client_requests", self.in_flight.max(), MAX_UNANSWERED),
            ("client_input_bytes", self.input.largest_share(), CLIENT_INPUT_BYTES),
            ("all_clients_input_bytes", self.input.sum(), ALL_INPUT_BYTES),
            ("client_withheld_bytes", self.withheld.largest_share(), WITHHELD_BYTES),
            ("all_clients_withheld_bytes", self.withheld.sum(), ALL_WITHHELD_BYTES),
            ("client_output_bytes", self.output.largest_share(), limits.client_output_bytes),
            ("all_clients_output_bytes", self.output.sum(), ALL_OUTPUT_BYTES),
        ]
    }
}

/// Whether the answer tells what was found, not what was done: then it can be asked for again.
fn is_of_a_read(response: &Response) -> bool {
    use ResponseBody::{BackupChunk, Members, Pairs, Sessions, Status, Value};
    matches!(
        response.body,
        Value(_) | Pairs { .. } | Status(_) | Members(_) | Sessions(_) | BackupChunk { .. }
    )
}

/// What an answer holds on to while it is withheld.
fn held_bytes(response: &Response) -> usize {
    match &response.body {
        // These may quote a key. Other errors are short, and `MAX_UNANSWERED` limits their number.
        ResponseBody::Error(
            RequestError::Forbidden(message)
            | RequestError::Malformed(message)
            | RequestError::TooLarge(message),
        ) => message.len(),
        ResponseBody::Error(_) => 0,
        ResponseBody::Written { outcome: Outcome::Mismatch { current: Some(value), .. }, .. } => {
            response.body.payload_bytes() + value.len()
        }
        ResponseBody::Status(_) | ResponseBody::Members(_) => {
            let mut encoded = Writer::new();
            response.encode(&mut encoded);
            encoded.len()
        }
        body => body.payload_bytes(),
    }
}

/// Instead of the answer to a read that would hold on to too much.
fn busy(response: &Response) -> Response {
    let hint = "too many answers are unread: read them, then ask again".to_owned();
    Response { body: ResponseBody::Error(RequestError::Busy(hint)), ..*response }
}

/// Lets tests reach the shared limits without hundreds of megabytes of traffic.
#[cfg(test)]
impl Clients {
    pub(super) fn input_pool(&mut self) -> &mut AccountShares {
        &mut self.input
    }

    pub(super) fn withheld_pool(&mut self) -> &mut AccountShares {
        &mut self.withheld
    }

    pub(super) fn output_bytes(&self) -> usize {
        self.output.sum()
    }

    /// Returns when a client's incomplete frame began, and how many bytes of it have arrived.
    pub(super) fn partial_frame(&self, id: ConnectionId) -> Option<(Instant, usize)> {
        self.clients.get(id).map(|client| (client.input_since, client.input_bytes))
    }
}
