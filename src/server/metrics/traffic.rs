//! What passes between this node and others, counted for those who watch it.

use std::collections::BTreeMap;

use crate::time::{Duration, Instant};
use crate::types::NodeId;
use crate::wire::client::{Outcome, RequestBody, RequestError, ResponseBody};
use crate::wire::peer::{Heartbeat, HeartbeatResponse};

/// The kinds of requests, as they are counted.
const KINDS: [&str; 4] = ["write", "get", "scan", "other"];
/// What answers come to.
const RESULTS: [&str; 7] = ["ok", "no", "busy", "no space", "not leader", "no leader", "refused"];
/// What became of TLS handshakes that others began. `given up` is by either end, for want of time.
const HANDSHAKES: [&str; 3] = ["ok", "failed", "given up"];
/// A heartbeat that was not answered within this time is not waited for any more.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Client requests and responses since the process started.
#[derive(Debug, Default)]
pub(crate) struct RequestCounts {
    requests: [u64; KINDS.len()],
    responses: [u64; RESULTS.len()],
}

impl RequestCounts {
    /// A client asks.
    pub(crate) fn on_request(&mut self, body: &RequestBody) {
        let kind = match body {
            RequestBody::Write(_) => 0,
            RequestBody::Get { .. } => 1,
            RequestBody::Scan { .. } => 2,
            _ => 3,
        };
        self.requests[kind] += 1;
    }

    /// A client is answered.
    pub(crate) fn on_response(&mut self, body: &ResponseBody) {
        use ResponseBody::{Error as No, Value, Written};
        let result = match body {
            Value(None) | Written { outcome: Outcome::NotFound | Outcome::Mismatch { .. }, .. } => 1,
            No(RequestError::Busy(_)) => 2,
            No(RequestError::NoSpace(_)) => 3,
            No(RequestError::NotLeader { .. }) => 4,
            No(RequestError::NoLeader | RequestError::NoCluster(_) | RequestError::LeadershipLost) => 5,
            No(_) => 6,
            _ => 0,
        };
        self.responses[result] += 1;
    }

    /// How many requests came, by kind.
    pub(super) fn requests(&self) -> impl Iterator<Item = (&'static str, u64)> {
        KINDS.into_iter().zip(self.requests)
    }

    /// How many answers were given, by what they came to.
    pub(super) fn responses(&self) -> impl Iterator<Item = (&'static str, u64)> {
        RESULTS.into_iter().zip(self.responses)
    }
}

/// What became of a TLS handshake, in the order of `HANDSHAKES`.
#[derive(Clone, Copy, Debug)]
pub(crate) enum HandshakeEnd {
    Ok,
    Failed,
    GivenUp,
}

/// Incoming TLS handshakes since the process started.
#[derive(Debug, Default)]
pub(crate) struct HandshakeCounts {
    handshakes: [u64; HANDSHAKES.len()],
}

impl HandshakeCounts {
    /// A TLS handshake that somebody else began has come to its end.
    pub(crate) fn record(&mut self, end: HandshakeEnd) {
        self.handshakes[end as usize] += 1;
    }

    /// How many TLS handshakes others began, by what became of them.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> {
        HANDSHAKES.into_iter().zip(self.handshakes)
    }
}

/// The heartbeat round-trip time to each follower.
#[derive(Debug, Default)]
pub(crate) struct RoundTrips {
    by_member: BTreeMap<NodeId, RoundTrip>,
}

/// How soon a follower answers heartbeats.
#[derive(Debug, Default)]
struct RoundTrip {
    /// The round that is waited for, and when it began. One at a time is enough.
    asked: Option<(u64, Instant)>,
    /// The last ones, smoothed as TCP does it.
    took: Option<Duration>,
}

impl RoundTrips {
    /// This leader asks a follower whether it follows.
    pub(crate) fn on_heartbeat(&mut self, now: Instant, to: NodeId, heartbeat: &Heartbeat) {
        let trip = self.by_member.entry(to).or_default();
        if heartbeat.round > 0 && trip.asked.is_none_or(|(_, then)| now.since(then) > TIMEOUT) {
            trip.asked = Some((heartbeat.round, now));
        }
    }

    /// A follower does.
    pub(crate) fn on_heartbeat_answered(&mut self, now: Instant, from: NodeId, response: &HeartbeatResponse) {
        let Some(trip) = self.by_member.get_mut(&from) else { return };
        if let Some((_, then)) = trip.asked.take_if(|(round, _)| response.round >= *round) {
            let took = now.since(then);
            trip.took = Some(trip.took.map_or(took, |before| (before * 7 + took) / 8));
        }
    }

    /// How soon a member answered this leader's heartbeats.
    pub(crate) fn get(&self, member: NodeId) -> Option<Duration> {
        self.by_member.get(&member)?.took
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{LogIndex, Term};

    #[test]
    fn round_trip_is_that_of_the_round_that_was_waited_for() {
        let mut trips = RoundTrips::default();
        let (member, at) = (NodeId(2), Instant::from_millis);
        let beat = |round| Heartbeat { term: Term(1), commit: LogIndex(1), round };
        let response = |round| HeartbeatResponse { term: Term(1), round };
        trips.on_heartbeat(at(0), member, &beat(5));
        trips.on_heartbeat(at(1), member, &beat(6));
        trips.on_heartbeat_answered(at(2), member, &response(4));
        assert_eq!(trips.get(member), None);
        trips.on_heartbeat_answered(at(8), member, &response(6));
        assert_eq!(trips.get(member), Some(Duration::from_millis(8)));
        trips.on_heartbeat_answered(at(9), member, &response(6));
        trips.on_heartbeat(at(10), member, &beat(7));
        trips.on_heartbeat(at(2_000), member, &beat(8));
        trips.on_heartbeat_answered(at(2_016), member, &response(8));
        assert_eq!(trips.get(member), Some(Duration::from_millis(9)), "round 7 was lost");
    }
}
