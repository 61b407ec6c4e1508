//! Metrics about network traffic: client requests, TLS handshakes, and the bytes and round trips
//! between nodes.

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::NodeId;
use kvstore_process::histogram::{Histogram, doubling_bounds};
use kvstore_protocol::client::properties::{Effect, Subject};
use kvstore_protocol::client::{
    Operation, Outcome, RangeEnd, RangeResult, RequestBody, RequestError, ResponseBody, StoreError,
    Write,
};
use kvstore_raft::{Heartbeat, HeartbeatResponse};
use litemap::LiteMap;

/// The values of the `kind` label on requests.
const KINDS: [&str; 7] = ["write", "get", "scan", "txn", "lease", "watch", "other"];
/// The values of the `result` label on responses.
const RESULTS: [&str; 7] = ["ok", "no", "busy", "no space", "not leader", "no leader", "refused"];
/// A round-trip measurement is abandoned if the heartbeat gets no response within this time.
const TIMEOUT: Duration = Duration::from_secs(1);
/// The buckets for round trips, from 0.1 ms to 3.2768 s.
const ROUND_TRIP_BOUNDS: &[u64] = &doubling_bounds(100_000);
/// The most nodes whose traffic is kept. Beyond that, all counts start again, which drops those of
/// former members.
const MAX_PEERS: usize = 256;

/// The kinds of request, in the order of their labels in [`KINDS`].
enum Kind {
    Write,
    Get,
    Scan,
    Txn,
    Lease,
    Watch,
    Other,
}

impl Kind {
    fn of(body: &RequestBody) -> Self {
        match body.properties().subject {
            Subject::Write(Write { operation: Operation::Txn(_), .. }) | Subject::Txn(_) => {
                Kind::Txn
            }
            Subject::Write(write) if write.operation.has(Effect::ManagesLease) => Kind::Lease,
            Subject::Write(_) => Kind::Write,
            Subject::Key(_) => Kind::Get,
            Subject::Range(range) if range.keys.end == RangeEnd::Single => Kind::Get,
            Subject::Range(_) | Subject::Page(_) | Subject::Inspection(..) | Subject::Log(_) => {
                Kind::Scan
            }
            Subject::Lease(..) | Subject::Leases | Subject::Renewal(_) | Subject::Renewals(_) => {
                Kind::Lease
            }
            Subject::Watch(_) => Kind::Watch,
            Subject::Status | Subject::Users(_) | Subject::Admin => Kind::Other,
        }
    }
}

/// Returns the label under which the metrics count a request.
pub(crate) fn request_kind(body: &RequestBody) -> &'static str {
    KINDS[Kind::of(body) as usize]
}

/// The results of a request, in the order of their labels in [`RESULTS`].
enum ResultLabel {
    Ok,
    No,
    Busy,
    NoSpace,
    NotLeader,
    NoLeader,
    Refused,
}

/// Client requests and responses since the process started.
#[derive(Debug, Default)]
pub(crate) struct RequestCounts {
    requests: [u64; KINDS.len()],
    responses: [u64; RESULTS.len()],
}

impl RequestCounts {
    /// Counts a client request by its kind.
    pub(crate) fn on_request(&mut self, body: &RequestBody) {
        self.requests[Kind::of(body) as usize] += 1;
    }

    /// Counts a response by its result.
    pub(crate) fn on_response(&mut self, body: &ResponseBody) {
        use ResponseBody::{Denied, Error, Lease, Outline, Range, Txn, Value, Written};
        let result = match body {
            Value(None)
            | Lease(None)
            | Range(RangeResult { count: 0, .. })
            | Written { outcome: Outcome::NotFound | Outcome::Mismatch { .. }, .. } => {
                ResultLabel::No
            }
            Txn(result)
            | Outline(result)
            | Written { outcome: Outcome::Txn(result) | Outcome::Outline(result), .. }
                if !result.succeeded =>
            {
                ResultLabel::No
            }
            Error(RequestError::Busy { .. }) => ResultLabel::Busy,
            Error(RequestError::NoSpace(_))
            | Written { outcome: Outcome::Failed(StoreError::QuotaExceeded { .. }), .. } => {
                ResultLabel::NoSpace
            }
            Error(RequestError::NotLeader { .. }) => ResultLabel::NotLeader,
            Error(
                RequestError::NoLeader | RequestError::NoCluster(_) | RequestError::LeadershipLost,
            ) => ResultLabel::NoLeader,
            Error(_)
            | Denied(_)
            | Written {
                outcome: Outcome::Failed(_) | Outcome::NotANumber | Outcome::Overflow,
                ..
            } => ResultLabel::Refused,
            _ => ResultLabel::Ok,
        };
        self.responses[result as usize] += 1;
    }

    /// Returns the number of writes that were rejected because of the quota, the disk or the memory.
    pub(crate) fn rejected_for_space(&self) -> u64 {
        self.responses[ResultLabel::NoSpace as usize]
    }

    /// Returns the number of requests of each kind.
    pub(super) fn requests(&self) -> impl Iterator<Item = (&'static str, u64)> {
        KINDS.into_iter().zip(self.requests)
    }

    /// Returns the number of responses with each result.
    pub(super) fn responses(&self) -> impl Iterator<Item = (&'static str, u64)> {
        RESULTS.into_iter().zip(self.responses)
    }
}

/// Incoming TLS handshakes since the process started.
#[derive(Debug, Default)]
pub(crate) struct HandshakeCounts {
    pub(crate) ok: u64,
    pub(crate) failed: u64,
    /// The handshakes that either side has abandoned.
    pub(crate) given_up: u64,
}

/// The traffic with each other node.
#[derive(Debug, Default)]
pub(crate) struct PeerTraffic {
    by_member: LiteMap<NodeId, PeerMetrics>,
}

/// The traffic with one other node since the process started.
#[derive(Clone, Debug)]
pub struct PeerMetrics {
    /// The size of all messages that were queued for the node, without frame headers and TLS.
    pub sent_bytes: u64,
    /// The size of all messages that were received from the node, without frame headers and TLS.
    pub received_bytes: u64,
    /// The number of messages that were dropped, because there was no link to the node.
    pub dropped_messages: u64,
    /// The round-trip times of the heartbeats that this node has sent as the leader.
    pub round_trips: Histogram,
    /// The round-trip time, smoothed as in TCP: each new sample has a weight of 1/8.
    pub smoothed_round_trip: Option<Duration>,
    /// The sequence number (round) of the heartbeat being timed, and when it was sent. Only one
    /// heartbeat is timed at a time.
    asked: Option<(u64, Instant)>,
}

impl Default for PeerMetrics {
    fn default() -> Self {
        Self {
            sent_bytes: 0,
            received_bytes: 0,
            dropped_messages: 0,
            round_trips: Histogram::with_bounds(ROUND_TRIP_BOUNDS),
            smoothed_round_trip: None,
            asked: None,
        }
    }
}

impl PeerTraffic {
    /// Returns a copy of the metrics of `node`, which are zero if there has been no traffic.
    pub(super) fn get(&self, node: NodeId) -> PeerMetrics {
        self.by_member.get(&node).cloned().unwrap_or_default()
    }

    /// Returns the metrics of `node` for an update.
    pub(crate) fn of(&mut self, node: NodeId) -> &mut PeerMetrics {
        if self.by_member.len() > MAX_PEERS {
            self.by_member.clear();
        }
        self.by_member.entry(node).or_default()
    }

    /// Starts timing a heartbeat sent to follower `to`, unless an earlier one is still being timed.
    pub(crate) fn on_heartbeat(&mut self, now: Instant, to: NodeId, heartbeat: &Heartbeat) {
        let trip = self.of(to);
        if heartbeat.round > 0 && trip.asked.is_none_or(|(_, then)| now.since(then) > TIMEOUT) {
            trip.asked = Some((heartbeat.round, now));
        }
    }

    /// Updates the round-trip time to `from` if `response` acknowledges the heartbeat being timed
    /// or a later one.
    pub(crate) fn on_heartbeat_answered(
        &mut self,
        now: Instant,
        from: NodeId,
        response: &HeartbeatResponse,
    ) {
        let trip = self.of(from);
        if let Some((_, then)) = trip.asked.take_if(|(round, _)| response.round >= *round) {
            let took = now.since(then);
            trip.round_trips.record(took, 1);
            trip.smoothed_round_trip =
                Some(trip.smoothed_round_trip.map_or(took, |before| (before * 7 + took) / 8));
        }
    }
}

#[cfg(test)]
mod tests {
    use kvstore_core::types::{LogIndex, Term};

    use super::*;

    #[test]
    fn traffic_of_ever_new_nodes_takes_limited_memory() {
        let mut traffic = PeerTraffic::default();
        for id in 1..2_000 {
            traffic.of(NodeId(id)).received_bytes += 1;
            assert!(traffic.by_member.len() <= MAX_PEERS + 1);
        }
    }

    #[test]
    fn round_trip_times_one_heartbeat_round_at_a_time() {
        let mut trips = PeerTraffic::default();
        let member = NodeId(2);
        let at = Instant::from_millis;
        let beat = |round| Heartbeat { term: Term(1), commit: LogIndex(1), round };
        let response = |round| HeartbeatResponse { term: Term(1), round };
        trips.on_heartbeat(at(0), member, &beat(5));
        trips.on_heartbeat(at(1), member, &beat(6));
        trips.on_heartbeat_answered(at(2), member, &response(4));
        assert_eq!(trips.get(member).smoothed_round_trip, None);
        trips.on_heartbeat_answered(at(8), member, &response(6));
        assert_eq!(trips.get(member).smoothed_round_trip, Some(Duration::from_millis(8)));
        trips.on_heartbeat_answered(at(9), member, &response(6));
        trips.on_heartbeat(at(10), member, &beat(7));
        trips.on_heartbeat(at(2_000), member, &beat(8));
        trips.on_heartbeat_answered(at(2_016), member, &response(8));
        assert_eq!(
            trips.get(member).smoothed_round_trip,
            Some(Duration::from_millis(9)),
            "round 7 was lost"
        );
        let samples = trips.get(member).round_trips;
        assert_eq!((samples.count(), samples.sum()), (2, Duration::from_millis(24)));
    }
}
