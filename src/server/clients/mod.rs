//! Client connections: the handshake, requests, back-pressure and queued responses.
//!
//! [`Clients`] owns the state of each client connection and the memory limits that all clients
//! share. `input` rations the memory for requests, and `output` that for responses. `claims` limits
//! what a request may say about its caller, and `shares` tracks which client uses most of a limit.
//! `sampler` counts the load for `kv_client top`, and `listeners` has those that await a new leader.
//!
//! The limits are sized for frames of up to `USUAL_FRAME_BYTES`. One frame with a larger value
//! may exceed each of them, so that every node can take and serve the largest value.

mod claims;
mod input;
mod listeners;
mod output;
mod sampler;
mod shares;
mod stream_window;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;

use bytes::Bytes;
use kvstore_core::queue::Queue;
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::account::{Account, Certified};
use kvstore_core::types::{LogIndex, Revision, Term};
use kvstore_net::{ConnectionId, UntrustedOwner};
use kvstore_process::slow_log::describe_caller;
use kvstore_protocol::client::properties::Flag;
use kvstore_protocol::client::{Request, RequestBody, RequestDecodeError, Response, ResponseBody};
use kvstore_protocol::hello::{ClientHello, ConnectionResult};
use kvstore_tls::MAX_RECORD_BYTES;
use kvstore_wire::frame::HEADER_BYTES;
use kvstore_wire::{MAX_CLIENT_FRAME_BYTES, USUAL_FRAME_BYTES};

use self::input::{FINISHING_TIMEOUT, InputTurn};
use self::listeners::Listeners;
use self::sampler::Sampler;
use self::shares::AccountShares;
use self::stream_window::StreamWindow;
use super::conn::{
    CloseCause, ConnectionKind, ConnectionMap, ConnectionTimer, Connections, Limits, Priority,
    decode_all, malformed,
};
use super::inbound::{Inbound, Inbox};
use super::metrics::RequestCounts;
use crate::replica::{Budget, ClientConnection, reached_limit};

/// A client without watches that sends no request for this long is disconnected. The client library
/// reconnects for its next request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// When a client has more unsent output than this, the node stops reading from it until the output
/// drops to half.
pub(super) const SOFT_OUTPUT_BYTES: usize = 1 << 20;
/// The most requests that one client may have in flight. At the limit, the node stops reading from
/// the client until fewer than half that many are in flight. A proxy has no such limit: it limits
/// its own callers, and the slow writes of some callers must not keep the node from reading the
/// requests of others.
const MAX_UNANSWERED: usize = 1024;
/// The most input buffered for one client: an incomplete frame plus an incomplete TLS record.
const CLIENT_INPUT_BYTES: usize = MAX_CLIENT_FRAME_BYTES as usize + HEADER_BYTES + MAX_RECORD_BYTES;
/// The most clients in `Clients::departed`.
const MAX_DEPARTED: usize = 256;

/// The smallest possible connection id, used as the start of a range query.
const FIRST_ID: ConnectionId = ConnectionId { generation: 0, slot: 0 };

/// The state of a client connection that has completed the protocol handshake.
#[derive(Debug, Default)]
struct ClientState {
    /// What the client's certificate has proven.
    certified: Certified,
    address: Option<SocketAddr>,
    account: Account,
    /// Whether the client is a proxy that passes on the calls of this node's gateway or of a guest.
    /// Its connection, input and output count against no shared limit.
    is_proxy: bool,
    /// Whether the client can decode the explanation of a denial.
    wants_explanations: bool,
    /// Whether the client's latest request was `AnnounceLeaders`.
    is_spare: bool,
    /// When the client last sent a request or was sent a frame of a watch.
    active_at: Instant,
    /// The number of requests received whose response has not been encoded into the output buffer
    /// yet.
    unanswered: usize,
    /// Responses that are not encoded yet because the output buffer is full. They share their
    /// values with the store.
    withheld: VecDeque<Response>,
    /// The bytes that the responses in `withheld` keep alive.
    withheld_bytes: usize,
    /// The number of bytes received so far of an incomplete frame. `input_since` is when the first
    /// of them arrived.
    input_bytes: usize,
    input_since: Instant,
    /// The bytes of this client's unsent output that are currently counted towards
    /// `Budget::output_bytes`.
    output_bytes: usize,
    stream_window: StreamWindow,
}

impl ClientState {
    fn describe(&self) -> String {
        describe_caller(self.certified.user.as_deref(), self.address)
    }

    fn max_unanswered(&self) -> usize {
        if self.is_proxy { usize::MAX } else { MAX_UNANSWERED }
    }

    /// Counts the client's `unsent` bytes in `output`, the unsent output of all clients.
    fn count_output(&mut self, id: ConnectionId, output: &mut AccountShares, unsent: usize) {
        if !self.is_proxy {
            output.update(self.account, id, &mut self.output_bytes, unsent);
        }
    }

    /// Sets the size of this client's withheld responses to `bytes`, and updates its share in
    /// `withheld`, the total of all clients.
    fn count_withheld(&mut self, id: ConnectionId, withheld: &mut AccountShares, bytes: usize) {
        if self.is_proxy {
            self.withheld_bytes = bytes;
        } else {
            withheld.update(self.account, id, &mut self.withheld_bytes, bytes);
        }
    }
}

/// Counts clients by their number of requests in flight, so that the highest number can be found
/// without visiting every client. Proxies are not counted.
#[derive(Debug)]
struct InFlightHistogram {
    clients_by_count: Vec<u32>,
}

impl Default for InFlightHistogram {
    fn default() -> Self {
        Self { clients_by_count: vec![0; MAX_UNANSWERED + 1] }
    }
}

impl InFlightHistogram {
    /// Sets the number of requests that `client` has in flight.
    fn set(&mut self, client: &mut ClientState, count: usize) {
        if client.unanswered > 0 && !client.is_proxy {
            self.clients_by_count[client.unanswered] -= 1;
        }
        if count > 0 && !client.is_proxy {
            self.clients_by_count[count] += 1;
        }
        client.unanswered = count;
    }

    fn max(&self) -> usize {
        self.clients_by_count.iter().rposition(|clients| *clients > 0).unwrap_or(0)
    }
}

/// The state of all client connections, their combined memory use, and the queue of clients that
/// wait for a flush.
///
/// Invariant: `clients` has exactly the connections that are a `ConnectionKind::Client`, and
/// `ungreeted` and `untrusted` are subsets of them.
#[derive(Debug, Default)]
pub(super) struct Clients {
    clients: ConnectionMap<ClientState>,
    /// The clients whose hello the node has not responded to yet. Their requests are not read,
    /// because a response could overtake the server's hello.
    ungreeted: BTreeSet<ConnectionId>,
    /// The clients of other Unix accounts, which are served only while authentication is on.
    pub(super) untrusted: BTreeMap<ConnectionId, UntrustedOwner>,
    budget: Budget,
    /// The bytes buffered for incomplete frames, per connection and per account (certificate
    /// owner).
    input: AccountShares,
    /// The connections with an incomplete frame, ordered by account and then by when the frame
    /// began.
    slowest: BTreeSet<(Account, Instant, ConnectionId)>,
    input_turn: Option<InputTurn>,
    /// The clients that are not read until they get the `input_turn`, or the memory for input is no
    /// longer scarce.
    waiting_frames: Queue<ConnectionId>,
    /// The clients whose watches wait for half of the memory for output to be free.
    paused_streams: Queue<ConnectionId>,
    /// Whether a `ConnectionTimer::WaitingClients` is pending.
    is_timer_set: bool,
    /// The memory held by responses that wait for space in an output buffer, per connection and per
    /// account.
    withheld: AccountShares,
    /// The unsent bytes of clients that have a large response or a frame of a watch, or whose last
    /// socket write was partial or postponed. Above the limit, the account with the most loses its
    /// largest connection.
    output: AccountShares,
    in_flight: InFlightHistogram,
    /// Clients whose output waits for the next flush, so that no client takes too much of one event
    /// loop turn. A client is added when a flush has used up `FLUSH_BYTES`, or has just encoded
    /// more of that client's queued responses.
    postponed: VecDeque<ConnectionId>,
    /// The descriptions of the last clients that left with a request in flight, newest first. The
    /// log of slow calls needs them, because the slowest writes finish after their clients have
    /// given up.
    departed: VecDeque<(ConnectionId, String)>,
    pub(super) counts: RequestCounts,
    pub(super) sampler: Sampler,
    pub(super) listeners: Listeners,
}

impl Clients {
    /// Creates an empty set of clients.
    pub(super) fn new(budget: Budget) -> Self {
        Self { budget, ..Self::default() }
    }

    /// Returns whether any client is waiting for the next flush or an announcement, or the sampler
    /// needs a turn.
    pub(super) fn has_work(&self) -> bool {
        !self.postponed.is_empty() || self.listeners.has_work() || self.sampler.has_work()
    }

    /// Returns the name and address of a client that is connected or has recently left.
    pub(super) fn describe(&self, id: ConnectionId) -> Option<String> {
        let departed =
            || self.departed.iter().find(|(gone, _)| *gone == id).map(|(_, name)| name.clone());
        self.clients.get(id).map(ClientState::describe).or_else(departed)
    }

    /// Returns the `IP:PORT` of a client, unless it has gone or runs in this process.
    pub(super) fn address_of(&self, client: ClientConnection) -> Option<String> {
        Some(self.clients.get(ConnectionId::from_u64(client.0))?.address?.to_string())
    }

    /// Returns the account of a client's machine, if the client has no certificate and therefore
    /// counts towards that machine's limits.
    pub(super) fn machine_of(&self, client: ClientConnection) -> Option<Account> {
        let client = self.clients.get(ConnectionId::from_u64(client.0))?;
        (client.account != client.certified.account).then_some(client.account)
    }

    /// Returns how many more requests may be read from a client that has `unsent` bytes of output
    /// waiting. That is 0 until the client has been greeted.
    pub(super) fn available(&self, id: ConnectionId, unsent: usize) -> usize {
        match self.clients.get(id) {
            Some(client) if unsent <= SOFT_OUTPUT_BYTES && !self.ungreeted.contains(&id) => {
                client.max_unanswered() - client.unanswered
            }
            _ => 0,
        }
    }

    /// Returns the clients whose unsent output counts towards the shared limit, the largest first.
    pub(super) fn by_output(&self) -> impl Iterator<Item = ConnectionId> {
        self.output.largest_first()
    }

    /// Handles `ConnectionTimer::WaitingClients`.
    pub(super) fn on_timer(&mut self, connections: &mut Connections, inbox: &mut Inbox) {
        self.is_timer_set = false;
        self.resume_waiting(connections, inbox);
    }

    /// Resumes the clients that no longer have to wait for memory. Sets a timer if some still wait,
    /// because no event announces that the client which holds that memory has stalled.
    fn resume_waiting(&mut self, connections: &mut Connections, inbox: &mut Inbox) {
        let now = connections.now();
        let is_scarce = self.is_input_scarce();
        self.input_turn.take_if(|turn| !is_scarce || !turn.continues(connections));
        while self.input_turn.is_none()
            && let Some(id) = self.waiting_frames.pop_front()
        {
            connections.enlist(id);
            let earlier_bytes = self.clients.get(id).map_or(0, |client| client.input_bytes);
            self.input_turn = is_scarce.then_some(InputTurn { id, began_at: now, earlier_bytes });
        }
        while !self.paused_streams.is_empty()
            && self.is_output_scarce()
            && self.close_stalled(connections)
        {}
        while !self.is_output_scarce()
            && let Some(id) = self.paused_streams.pop_front()
        {
            inbox.push_back(Inbound::ClientDrained(ClientConnection(id.to_u64())));
        }
        let is_any_waiting = !(self.waiting_frames.is_empty() && self.paused_streams.is_empty());
        if is_any_waiting && !self.is_timer_set {
            self.is_timer_set = true;
            connections.timers.insert(now + FINISHING_TIMEOUT, ConnectionTimer::WaitingClients);
        }
    }

    /// Returns when a client will time out, either because its connection makes no progress or
    /// because it is idle.
    pub(super) fn due(&self, connections: &Connections, id: ConnectionId) -> Option<Instant> {
        let client = self.clients.get(id)?;
        // A client with a request in flight is never idle.
        let active_at = if client.unanswered > 0 { connections.now() } else { client.active_at };
        connections.get(id)?.stalls_at().into_iter().chain([active_at + IDLE_TIMEOUT]).min()
    }

    /// Handles a client's hello: checks its certificate, registers the client and notifies the node
    /// through `inbox`.
    pub(super) fn on_hello(
        &mut self,
        connections: &mut Connections,
        inbox: &mut Inbox,
        id: ConnectionId,
        payload: Bytes,
    ) -> ConnectionResult {
        // A proxy names the caller of each request, so its certificate and address do not count.
        let (certified, address) = if connections.is_proxy(id) {
            (Certified::default(), None)
        } else {
            (connections.identify(id)?, connections.peer_address(id))
        };
        let hello = decode_all("client hello", payload, ClientHello::decode)?;
        hello.check_version()?;
        let account = certified.account;
        let mut client = ClientState {
            certified,
            address,
            account,
            is_proxy: connections.is_proxy(id),
            wants_explanations: hello.wants_explanations,
            active_at: connections.now(),
            ..ClientState::default()
        };
        // A client without a certificate is limited to its host's share if it came through the
        // listener for etcd's API, as the callers of that API are.
        if let Some(address) = address
            && connections.is_adopted(id)
            && account == Account::ANONYMOUS
        {
            client.account = Account::of_machine(address);
        }

        if client.is_proxy {
            connections.recognise(id, ConnectionKind::Client, Priority::Later);
        } else {
            while !connections.limits.has_room_for(client.account)
                && let Some(spare) = self.listeners.spare_for(client.account)
            {
                self.on_gone(connections, inbox, spare);
                connections.fail(spare, CloseCause::Local("another client needs its place"));
            }
            connections.recognise_client(id, client.account)?;
        }
        connections.note_client(id);
        self.sampler.on_hello(id, address, client.certified.user.clone(), client.is_proxy);
        self.clients.insert(id, client);
        self.ungreeted.insert(id);
        self.untrusted.extend(connections.untrusted_owner(id).map(|owner| (id, owner)));
        inbox.push_back(Inbound::ClientHello(ClientConnection(id.to_u64()), account));
        Ok(())
    }

    /// Takes a client that waits for the server's hello, which the caller must then queue.
    pub(super) fn take_ungreeted(&mut self) -> Option<ConnectionId> {
        self.ungreeted.pop_first()
    }

    /// Decodes a request and queues it in `inbox`. Responds with an error if it is malformed.
    ///
    /// # Errors
    /// Fails if the request is so malformed that it has no id to respond to.
    pub(super) fn on_request(
        &mut self,
        connections: &mut Connections,
        inbox: &mut Inbox,
        id: ConnectionId,
        payload: Bytes,
    ) -> ConnectionResult {
        let Some(client) = self.clients.get_mut(id) else { return Ok(()) };
        client.active_at = connections.now();
        self.input_turn.take_if(|turn| turn.id == id);
        self.in_flight.set(client, client.unanswered + 1);
        if client.unanswered == client.max_unanswered() {
            connections.on_limit_reached("client_requests");
        }
        let (request, rejected) = match Request::decode(payload) {
            Ok(mut request) => {
                self.counts.on_request(&request.body);
                if request.body == RequestBody::AnnounceLeaders {
                    client.is_spare = !client.is_proxy;
                    self.listeners.add(client.account, id, client.is_spare);
                } else if std::mem::take(&mut client.is_spare) {
                    self.listeners.on_used(client.account, id);
                }
                if !client.is_proxy {
                    claims::restrict(&mut request, &client.certified, client.address);
                }
                if request.body.has(Flag::OneWay) {
                    // These requests get no response, so they are finished once they are read.
                    self.in_flight.set(client, client.unanswered - 1);
                }
                inbox.push_back(Inbound::Request(ClientConnection(id.to_u64()), request));
                return Ok(());
            }
            Err(error @ RequestDecodeError { id: Some(request), .. }) => {
                (request, error.rejection())
            }
            Err(RequestDecodeError { id: None, error }) => {
                return Err(malformed(format!("request: {error}")));
            }
        };
        // The response does not depend on the node's state, so its header is zero.
        let response = Response {
            id: request,
            revision: Revision(0),
            index: LogIndex::ZERO,
            term: Term::ZERO,
            body: ResponseBody::Error(rejected),
        };
        if let Some(name) = reached_limit(&response.body) {
            connections.on_limit_reached(name);
        }
        self.respond(connections, id, &response);
        Ok(())
    }

    /// Releases the state of a closed client connection and notifies the node through `inbox`.
    pub(super) fn on_gone(
        &mut self,
        connections: &mut Connections,
        inbox: &mut Inbox,
        id: ConnectionId,
    ) {
        if let Some(client) = self.clients.get(id).filter(|client| client.unanswered > 0) {
            self.departed.push_front((id, client.describe()));
            self.departed.truncate(MAX_DEPARTED);
        }
        self.forget(id);
        self.ungreeted.remove(&id);
        self.untrusted.remove(&id);
        self.sampler.on_gone(id);
        let Some(client) = self.clients.remove(id) else { return };
        self.listeners.remove(client.account, id);
        if !client.is_proxy {
            connections.limits.on_client_gone(client.account);
        }
        inbox.push_back(Inbound::ClientGone(ClientConnection(id.to_u64())));
    }

    /// Closes a client's connection at the `limit` with this name, and immediately subtracts its
    /// memory from the totals of all clients.
    fn give_up(&mut self, connections: &mut Connections, id: ConnectionId, limit: &'static str) {
        self.forget(id);
        connections.fail(id, CloseCause::Limit(limit));
    }

    /// Drops a client's queued responses, and subtracts its memory and requests from the totals of
    /// all clients.
    fn forget(&mut self, id: ConnectionId) {
        let Some(client) = self.clients.get_mut(id) else { return };
        self.slowest.remove(&(client.account, client.input_since, id));
        self.input.update(client.account, id, &mut client.input_bytes, 0);
        self.waiting_frames.remove(id);
        self.paused_streams.remove(id);
        client.withheld = VecDeque::new();
        client.count_withheld(id, &mut self.withheld, 0);
        client.count_output(id, &mut self.output, 0);
        self.in_flight.set(client, 0);
    }

    /// Returns the name, usage and maximum of each limit. A per-client limit reports the highest
    /// usage of any client. This does not iterate over the clients.
    pub(super) fn resources(&self, limits: &Limits) -> [(&'static str, usize, usize); 7] {
        [
            ("client_requests", self.in_flight.max(), MAX_UNANSWERED),
            ("client_input_bytes", self.input.largest_share(), CLIENT_INPUT_BYTES),
            ("all_clients_input_bytes", self.input.sum(), self.budget.input_bytes),
            (
                "client_withheld_bytes",
                self.withheld.largest_share(),
                self.budget.client_withheld_bytes(),
            ),
            ("all_clients_withheld_bytes", self.withheld.sum(), self.budget.withheld_bytes),
            ("client_output_bytes", self.output.largest_share(), limits.client_output_bytes),
            ("all_clients_output_bytes", self.output.sum(), self.budget.output_bytes),
        ]
    }
}

/// Returns the sum of `shares`, but counts at most `USUAL_FRAME_BYTES` for the largest connection.
fn usual_sum(shares: &AccountShares) -> usize {
    shares.sum() - shares.largest_share().saturating_sub(USUAL_FRAME_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Test access to the memory counters, so that tests can reach the limits without sending
    /// hundreds of megabytes.
    impl Clients {
        pub(crate) fn input_pool(&mut self) -> &mut AccountShares {
            &mut self.input
        }

        pub(crate) fn withheld_pool(&mut self) -> &mut AccountShares {
            &mut self.withheld
        }

        pub(crate) fn output_bytes(&self) -> usize {
            self.output.sum()
        }

        /// Returns when a client's incomplete frame began, and how many bytes of it have arrived.
        pub(crate) fn partial_frame(&self, id: ConnectionId) -> Option<(Instant, usize)> {
            self.clients.get(id).map(|client| (client.input_since, client.input_bytes))
        }
    }
}
