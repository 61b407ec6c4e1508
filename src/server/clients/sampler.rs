//! Counts the load of this node's clients while `kv_client top` asks for it, and collects the
//! reports of the gateways. [`kvstore_protocol::client::load`] describes the exchange.
//!
//! Any client can claim to be a gateway, because a gateway whose callers use passwords has no
//! identity of its own. A false claim gains little. The client's requests are still counted under
//! its address, its reports carry that address, and they cannot displace this member's own reports.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use kvstore_core::time::Instant;
use kvstore_net::ConnectionId;
use kvstore_protocol::address::octets;
use kvstore_protocol::client::load::{
    Census, GatewayMessage, Labels, Load, LoadReport, LoadReports, MIN_REPORT_INTERVAL, Name,
    SAMPLING_TIMEOUT, StoredReport, Tally, prefix_of,
};
use kvstore_protocol::client::properties::{Flag, Subject};
use kvstore_protocol::client::users::Author;
use kvstore_protocol::client::{
    ExportStep, Operation, Request, RequestBody, RequestError, Response, ResponseBody, StoreError,
};
use kvstore_wire::layout::to_bytes;

use crate::replica::{ClientConnection, OpenWatch, Reports, WatchId, kind_and_key};
use crate::server::conn::ConnectionMap;

/// The most bytes in one [`ReportQueue`].
const MAX_QUEUE_BYTES: usize = 1 << 20;
/// The least that a report counts towards [`MAX_QUEUE_BYTES`], which limits their number.
const MIN_REPORT_BYTES: usize = 512;
/// The number of [`OpenCall`]s that all connections together may have memory for, which is about 10
/// MB. Beyond that, a request is counted when it arrives, and its response is counted without a
/// user or a prefix.
const MAX_OPEN_CALLS: usize = 1 << 15;
/// The most gateways whose work in the store is broken down by caller in one report. The work of
/// further gateways appears only under the gateway's address.
const MAX_GATEWAYS: usize = 64;

/// The part of a client connection that the sampler knows.
#[derive(Debug)]
struct Client {
    address: [u8; 16],
    /// The user that the client's certificate names.
    certified: Option<Arc<str>>,
    /// Whether the connection is from the gateway of this member or of a guest.
    is_proxy: bool,
    /// Whether the client has declared that it is a gateway.
    is_gateway: bool,
}

impl Client {
    /// Returns whether the node counts the client's requests. It does not count those of a proxy,
    /// whose own reports it trusts instead.
    fn is_counted(&self) -> bool {
        !(self.is_gateway && self.is_proxy)
    }

    /// Adds `load` to `tally`. An empty `user` stands for the one in the client's certificate.
    fn count(&self, tally: &mut Tally, user: &[u8], prefix: &[u8], load: Load) {
        if !self.is_gateway {
            let certified = self.certified.as_deref().unwrap_or_default().as_bytes();
            let user = if user.is_empty() { certified } else { user };
            tally.add(Labels { user, address: self.address, prefix }, load);
        } else if self.is_counted() {
            tally.add_gateway(self.address, load);
        }
    }

    /// Adds the `load` of a watch to `tally`. `watch` is `None` if the watch has ended.
    fn count_watch(&self, tally: &mut Tally, watch: Option<OpenWatch>, load: Load) {
        let user = watch.and_then(|watch| watch.user).unwrap_or_default();
        let prefix = watch.map_or_default(|watch| prefix_of(watch.first_key));
        self.count(tally, user.as_bytes(), prefix, load);
    }
}

/// A request that has no response yet. It is counted only later, because only the response shows
/// whether the client will retry it.
#[derive(Debug)]
struct OpenCall {
    id: u64,
    user: Name,
    /// The address of the caller, if a gateway has named one.
    caller_address: Option<[u8; 16]>,
    prefix: Name,
    load: Load,
}

/// The latest reports of each sender.
///
/// Invariant: `bytes` is the sum over `senders`, and is at most [`MAX_QUEUE_BYTES`]. Every sender
/// has a report.
#[derive(Debug, Default)]
struct ReportQueue {
    senders: BTreeMap<Option<[u8; 16]>, SenderReports>,
    bytes: usize,
    /// The highest number of a report that was dropped.
    dropped: u64,
}

/// The reports from one address.
#[derive(Debug, Default)]
struct SenderReports {
    /// The reports, oldest first, each with its number.
    reports: VecDeque<(u64, StoredReport)>,
    /// The sum of [`size_of_report`] over `reports`.
    bytes: usize,
}

impl ReportQueue {
    /// Adds a report. At the limit, the sender with the most bytes loses its oldest reports, so
    /// that a flood from one address cannot displace the reports of the others.
    fn push(&mut self, number: u64, report: StoredReport) {
        let sender = self.senders.entry(report.sender).or_default();
        sender.bytes += size_of_report(&report);
        self.bytes += size_of_report(&report);
        sender.reports.push_back((number, report));
        while self.bytes > MAX_QUEUE_BYTES
            && let Some(largest) = self.senders.values_mut().max_by_key(|sender| sender.bytes)
            && let Some((number, oldest)) = largest.reports.pop_front()
        {
            largest.bytes -= size_of_report(&oldest);
            self.bytes -= size_of_report(&oldest);
            self.dropped = self.dropped.max(number);
            if largest.reports.is_empty() {
                self.senders.remove(&oldest.sender);
            }
        }
    }

    fn after(&self, last: u64) -> impl Iterator<Item = StoredReport> {
        self.senders.values().flat_map(move |SenderReports { reports, .. }| {
            let start = reports.partition_point(|(number, _)| *number <= last);
            reports.range(start..).map(|(_, report)| report.clone())
        })
    }
}

fn size_of_report(report: &StoredReport) -> usize {
    report.encoded.len().max(MIN_REPORT_BYTES)
}

/// The state that exists only while the node counts.
#[derive(Debug, Default)]
struct Sampling {
    /// The number of this node's first report.
    first_report: u64,
    /// When this node made its latest report.
    reported_at: Instant,
    tally: Tally,
    /// The work in the store for the callers of each standalone gateway, by the gateway's address.
    /// The callers' addresses are only the gateway's claims, so this work is reported as
    /// unverified, like the gateway's own reports.
    gateway_work: BTreeMap<[u8; 16], Tally>,
    census: Census<WatchId>,
    open_calls: ConnectionMap<VecDeque<OpenCall>>,
    /// The sum of the capacities in `open_calls`.
    open_capacity: usize,
    /// The watch and the size of each frame of events in this turn. Only the replica knows the user
    /// and the keys of a watch, and it cannot be asked while it sends the frame.
    frames: Vec<(WatchId, usize)>,
    /// The reports of this node and of the gateway in its process. Those of other gateways are in
    /// `unverified`.
    trusted: ReportQueue,
    unverified: ReportQueue,
}

/// Counts the load on one node. Without a recent `Top` request, it only keeps track of the
/// connections, and it never sets a timer.
///
/// Invariant: every connection in `reporters` is in `clients`.
#[derive(Debug, Default)]
pub(crate) struct Sampler {
    clients: ConnectionMap<Client>,
    /// The connections on which gateways report, and whether each has been asked for a report.
    reporters: BTreeMap<ConnectionId, bool>,
    /// The number of the latest report.
    last_report: u64,
    sampling: Option<Box<Sampling>>,
}

impl Sampler {
    /// Registers a client with its `address` and the user in its certificate. `is_proxy` says
    /// whether it is the gateway of this member or of a guest.
    pub(crate) fn on_hello(
        &mut self,
        id: ConnectionId,
        address: Option<SocketAddr>,
        certified: Option<Arc<str>>,
        is_proxy: bool,
    ) {
        let address = octets(address);
        self.clients.insert(id, Client { address, certified, is_proxy, is_gateway: false });
    }

    /// Forgets a client, and counts the calls whose responses it has not waited for.
    pub(crate) fn on_gone(&mut self, id: ConnectionId) {
        self.reporters.remove(&id);
        if let Some((client, sampling)) = self.clients.remove(id).zip(self.sampling.as_mut())
            && let Some(calls) = sampling.open_calls.remove(id)
        {
            sampling.open_capacity -= calls.capacity();
            calls.iter().for_each(|call| sampling.count_call(&client, call));
        }
    }

    /// Notes a request that claims to be from `author`.
    pub(crate) fn on_request(
        &mut self,
        id: ConnectionId,
        request: &Request,
        author: &Author,
        replica: Reports,
    ) {
        let body = &request.body;
        if let RequestBody::Gateway(message) = body {
            return self.on_gateway_message(id, message);
        }
        let Some(sampling) = &mut self.sampling else { return };
        let Some(client) = self.clients.get(id) else { return };
        let store_work = replica.estimate(body);
        let is_counted = client.is_counted() || store_work > 0;
        if !is_counted || body.has(Flag::OneWay) || matches!(body, RequestBody::Top { .. }) {
            return;
        }
        let subject = body.properties().subject;
        let key = kind_and_key(subject).and_then(|(_, key)| {
            // Only a range can start at the empty key. Otherwise the request has no key.
            let is_range = matches!(
                subject,
                Subject::Range(_) | Subject::Page(_) | Subject::Watch(_) | Subject::Log(_)
            );
            (is_range || !key.is_empty()).then_some(key)
        });
        let bytes_in = subject.payload_bytes() as u64;
        // While authentication is off, a gateway counts a caller under the name in its certificate.
        let user = match author {
            Author::Name(name) if client.is_gateway => name.as_str(),
            _ => replica.user_name(author).unwrap_or_default(),
        };
        let call = OpenCall {
            id: request.id,
            user: Name::new(user.as_bytes()),
            caller_address: request.options.caller_address,
            prefix: Name::new(key.map_or_default(prefix_of)),
            load: Load { calls: calls_in(body), bytes_in, store_work, ..Load::default() },
        };
        if sampling.open_calls.get(id).is_none() {
            sampling.open_calls.insert(id, VecDeque::new());
        }
        let calls = sampling.open_calls.get_mut(id).expect("it has just been inserted");
        let capacity = calls.capacity();
        if calls.len() == capacity && sampling.open_capacity >= MAX_OPEN_CALLS {
            return sampling.count_call(client, &call);
        }
        calls.push_back(call);
        sampling.open_capacity += calls.capacity() - capacity;
    }

    fn on_gateway_message(&mut self, id: ConnectionId, message: &GatewayMessage) {
        let Some(client) = self.clients.get_mut(id) else { return };
        match message {
            GatewayMessage::Hello { sends_reports } => {
                client.is_gateway = true;
                if *sends_reports {
                    self.reporters.entry(id).or_default();
                }
            }
            GatewayMessage::Report(encoded) => {
                let was_asked = self.reporters.get_mut(&id).is_some_and(std::mem::take);
                let Some(sampling) = self.sampling.as_mut().filter(|_| was_asked) else { return };
                let (queue, sender) = if client.is_proxy {
                    (&mut sampling.trusted, None)
                } else {
                    (&mut sampling.unverified, Some(client.address))
                };
                self.last_report += 1;
                // Copy the report, because a slice would keep the connection's whole input buffer
                // allocated.
                let encoded = Bytes::copy_from_slice(encoded);
                queue.push(self.last_report, StoredReport { sender, encoded });
            }
        }
    }

    /// Counts the request that `response` finishes.
    pub(crate) fn on_response(&mut self, id: ConnectionId, response: &Response) {
        let Some(sampling) = &mut self.sampling else { return };
        let Some(client) = self.clients.get(id) else { return };
        let sent = Load::sent(response.body.payload_bytes());
        let call = sampling.open_calls.get_mut(id).and_then(|calls| {
            calls.iter().position(|call| call.id == response.id).and_then(|at| calls.remove(at))
        });
        if let Some(mut call) = call {
            call.load.add(sent);
            if is_extra_attempt(&response.body) {
                call.load.calls = 0;
            }
            if is_extra_attempt(&response.body) || is_rejected_unread(&response.body) {
                call.load.store_work = 0;
            }
            sampling.count_call(client, &call);
        } else if !matches!(response.body, ResponseBody::Top(_)) {
            client.count(&mut sampling.tally, b"", b"", sent);
        }
    }

    /// Notes a frame of a watch, for [`end_turn`](Self::end_turn).
    pub(crate) fn on_frame(&mut self, client: ClientConnection, frame: &Response) {
        if let Some(sampling) = &mut self.sampling
            && matches!(&frame.body, ResponseBody::Events { events, .. }
                | ResponseBody::AttributedEvents { events, .. } if !events.is_empty())
        {
            sampling.frames.push(((client, frame.id), frame.body.payload_bytes()));
        }
    }

    /// Counts the events of this turn, and stops counting if `top` has stopped asking.
    pub(crate) fn end_turn(&mut self, now: Instant, replica: Reports) {
        self.sampling.take_if(|sampling| now.since(sampling.reported_at) > SAMPLING_TIMEOUT);
        let Some(sampling) = &mut self.sampling else { return };
        for (watch, bytes) in sampling.frames.drain(..) {
            if let Some(client) = self.clients.get(connection_of(watch)) {
                client.count_watch(&mut sampling.tally, replica.watch(watch), Load::sent(bytes));
            }
        }
        if sampling.census.rows().is_none() {
            sampling.count_watches(&self.clients, replica);
        }
    }

    /// Returns whether the first count of the watches needs another turn.
    pub(crate) fn has_work(&self) -> bool {
        self.sampling.as_ref().is_some_and(|sampling| sampling.census.rows().is_none())
    }

    /// Serves a `Top` request, which starts or prolongs the counting. Returns the reports after the
    /// number `after`, and the connections of the gateways that must now be asked for theirs.
    pub(crate) fn on_top(
        &mut self,
        now: Instant,
        after: Option<u64>,
        replica: Reports,
    ) -> (LoadReports, Vec<ConnectionId>) {
        let is_due = (self.sampling.as_ref())
            .is_none_or(|sampling| now.since(sampling.reported_at) >= MIN_REPORT_INTERVAL);
        let first_report = self.last_report + 1;
        let sampling = (self.sampling)
            .get_or_insert_with(|| Box::new(Sampling { first_report, ..Sampling::default() }));
        let mut gateways = Vec::new();
        if is_due {
            sampling.reported_at = now;
            sampling.count_watches(&self.clients, replica);
            let watches = sampling.census.rows().unwrap_or_default().to_vec();
            let report = LoadReport { gateway: 0, traffic: sampling.tally.take_rows(), watches };
            self.last_report += 1;
            let stored = StoredReport { sender: None, encoded: to_bytes(&report) };
            sampling.trusted.push(self.last_report, stored);
            for (address, mut tally) in std::mem::take(&mut sampling.gateway_work) {
                let report = LoadReport { gateway: 0, traffic: tally.take_rows(), watches: vec![] };
                self.last_report += 1;
                let stored = StoredReport { sender: Some(address), encoded: to_bytes(&report) };
                sampling.unverified.push(self.last_report, stored);
            }
            self.reporters.values_mut().for_each(|is_asked| *is_asked = true);
            gateways.extend(self.reporters.keys());
        }
        let Sampling { trusted, unverified, first_report, .. } = &**sampling;
        let last = self.last_report;
        let after = after.unwrap_or(last);
        // An `after` above the last report's number is from before this node restarted, and counts
        // as a gap too.
        let complete_after = trusted.dropped.max(unverified.dropped).max(*first_report)..=last;
        let reports = trusted.after(after).chain(unverified.after(after)).collect();
        (LoadReports { last, has_gap: !complete_after.contains(&after), reports }, gateways)
    }
}

impl Sampling {
    /// Counts a request of `client`. A gateway reports its callers itself, except for their work in
    /// the store.
    fn count_call(&mut self, client: &Client, call: &OpenCall) {
        let (user, prefix) = (call.user.as_bytes(), call.prefix.as_bytes());
        client.count(&mut self.tally, user, prefix, call.load);
        if !client.is_gateway || call.load.store_work == 0 {
            return;
        }
        let tally = if client.is_proxy {
            &mut self.tally
        } else if self.gateway_work.len() < MAX_GATEWAYS
            || self.gateway_work.contains_key(&client.address)
        {
            self.gateway_work.entry(client.address).or_default()
        } else {
            return;
        };
        let address = call.caller_address.unwrap_or(client.address);
        let load = Load { store_work: call.load.store_work, ..Load::default() };
        tally.add(Labels { user, address, prefix }, load);
    }

    fn count_watches(&mut self, clients: &ConnectionMap<Client>, replica: Reports) {
        self.census.step(
            |last| replica.watches_after(last),
            |tally, id, watch, load| {
                if let Some(client) = clients.get(connection_of(id)) {
                    client.count_watch(tally, Some(watch), load);
                }
            },
        );
    }
}

fn connection_of((client, _): WatchId) -> ConnectionId {
    ConnectionId::from_u64(client.0)
}

/// Returns the number of calls that a request stands for. That is 0 if it only continues or cleans
/// up after an earlier call.
fn calls_in(body: &RequestBody) -> u64 {
    match body {
        RequestBody::RenewLeases(batch) => batch.ids().count() as u64,
        RequestBody::ResultPage { .. }
        | RequestBody::Watch { resumed: true, .. }
        | RequestBody::Export(ExportStep::Read { .. } | ExportStep::End { .. }) => 0,
        RequestBody::LeaseInfo { keys_from: Some(start), .. } if !start.is_empty() => 0,
        RequestBody::Write(write) if matches!(write.operation, Operation::CloseSession { .. }) => 0,
        _ => 1,
    }
}

/// Returns whether `response` belongs to an attempt that must not be counted, because another
/// attempt of the same call is. That is a later attempt if the client retries after this response,
/// or an earlier one if that has already applied the write.
fn is_extra_attempt(response: &ResponseBody) -> bool {
    use RequestError::*;
    match response {
        ResponseBody::Written { cached, .. } => *cached,
        ResponseBody::Error(Store(StoreError::Auth(error))) => error.needs_login(),
        ResponseBody::Error(error) => {
            matches!(error, NotLeader { .. } | NoLeader | NoCluster(_) | Busy { .. })
        }
        _ => false,
    }
}

/// Returns whether `response` rejects a request before the store has done any work for it.
fn is_rejected_unread(response: &ResponseBody) -> bool {
    use RequestError::{Malformed, Store};
    matches!(response, ResponseBody::Error(Malformed(_) | Store(StoreError::Auth(_))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_of_reports_displaces_only_those_of_its_sender() {
        let report =
            |host, bytes| StoredReport { sender: Some([host; 16]), encoded: vec![0; bytes].into() };
        let mut queue = ReportQueue::default();
        queue.push(1, report(1, 1_000));
        for number in 2..100 {
            queue.push(number, report(2, 100_000));
        }
        assert!(queue.bytes <= MAX_QUEUE_BYTES);
        assert!(queue.after(0).any(|kept| kept == report(1, 1_000)));
    }
}
