//! Translates the requests and results of the Lease service. etcd counts seconds, and the nodes
//! milliseconds.

use std::net::SocketAddr;
use std::time::Duration;

use kvstore_client::nonblocking::Operation;
use kvstore_client::{LeaseId, LeaseInfo};
use kvstore_core::time::millis;
use kvstore_core::types::account::Caller;
use kvstore_protocol::client::MAX_LEASE_TTL_MS;

use super::convert::{signed, unsigned};
use crate::api::{LeaseGrantRequest, LeaseTimeToLiveResponse, ResponseHeader, Status};

/// The shortest TTL with any election timeout, in seconds. As in etcd, a shorter one is raised
/// without an error.
const MIN_TTL: i64 = 2;

/// Checks and translates a grant. The nodes count the lease towards the share of `caller`, and
/// keep its `address` for `kv_client locks`.
pub fn grant(
    request: &LeaseGrantRequest,
    caller: Caller,
    address: Option<SocketAddr>,
) -> Result<Operation, Status> {
    if request.ttl > signed(MAX_LEASE_TTL_MS / 1000) {
        return Err(Status::LEASE_TTL_TOO_LARGE);
    }
    let ttl_ms = unsigned(request.ttl.max(MIN_TTL)) * 1000;
    // A listener on `::` reports an IPv4 caller with a mapped address.
    let caller_address = address.map(|it| SocketAddr::new(it.ip().to_canonical(), it.port()));
    Ok(Operation::GrantLease { id: LeaseId(request.id), ttl_ms, caller, caller_address })
}

/// Returns the shortest TTL in milliseconds that suits the nodes' minimum `election_timeout`: one
/// and a half times that, rounded up to a second.
///
/// A client of etcd gives its lease up if it gets no response for a TTL. With a shorter one, that
/// would happen during a pause of the leader that is too short to cause an election.
pub(super) fn shortest_ttl_ms(election_timeout: Duration) -> u64 {
    millis(election_timeout * 3 / 2).next_multiple_of(1000)
}

/// Converts a lease's TTL to seconds. It rounds down, so that a caller never relies on a lease for
/// too long. But 0 means that the lease has ended, so a TTL below a second, which only a native
/// client can grant, becomes 1.
pub(super) fn ttl_seconds(ttl_ms: u64) -> i64 {
    signed(ttl_ms / 1000).max(1)
}

/// Translates the state of lease `id`. A lease that does not exist is not an error, but has the TTL
/// -1.
pub(super) fn time_to_live_response(
    header: Option<ResponseHeader>,
    id: LeaseId,
    lease: Option<LeaseInfo>,
) -> LeaseTimeToLiveResponse {
    let (ttl, granted_ttl, keys) = match lease {
        Some(lease) => (signed(lease.remaining_ms / 1000), ttl_seconds(lease.ttl_ms), lease.keys),
        None => (-1, 0, Vec::new()),
    };
    LeaseTimeToLiveResponse { header, id: id.0, ttl, granted_ttl, keys }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortest_ttl_is_one_and_a_half_election_timeouts_rounded_up() {
        let shortest = |ms| shortest_ttl_ms(Duration::from_millis(ms));
        assert_eq!(
            [0, 2_000, 2_001, 5_000, 60_000].map(shortest),
            [0, 3_000, 4_000, 8_000, 90_000]
        );
    }

    #[test]
    fn grant_keeps_the_address_of_its_caller() {
        for (address, kept) in [
            ("10.0.0.7:51234", "10.0.0.7:51234"),
            ("[::ffff:10.0.0.7]:1", "10.0.0.7:1"),
            ("[2001:db8::7]:1", "[2001:db8::7]:1"),
        ] {
            let granted = grant(&LeaseGrantRequest::default(), Caller::NONE, address.parse().ok());
            let Ok(Operation::GrantLease { caller_address, .. }) = granted else {
                panic!("{granted:?}")
            };
            assert_eq!(caller_address, Some(kept.parse().unwrap()));
        }
    }
}
