//! The responses to `LeaseInfo`, `LeaseOf` and `ListLeases`.

use bytes::Bytes;
use kvstore_core::types::{ClusterTime, LeaseId};
use kvstore_protocol::client::{LeaseInfo, MAX_LISTED_LEASES, RequestError, ResponseBody};
use kvstore_store::Leases;
use kvstore_wire::MAX_RESPONSE_BYTES;

use super::LocalDeadlines;

/// Describes a lease at the cluster time `now`, with one page of its keys if `keys_from` is set.
/// Adds the size of the listed keys to `work_bytes`.
pub(crate) fn lease_info(
    leases: &Leases,
    local: &LocalDeadlines,
    id: LeaseId,
    keys_from: Option<Bytes>,
    now: ClusterTime,
    work_bytes: &mut u64,
) -> ResponseBody {
    let Some(lease) = leases.get(id) else { return ResponseBody::Lease(None) };
    // A node that has just lost leadership knows no local deadline. The next leader restarts the TTL.
    let deadline = leases.replicated_deadline(lease).or_else(|| local.get(id));
    let remaining_ms = deadline.map_or(lease.ttl_ms, |deadline| deadline.0.saturating_sub(now.0));
    let mut info =
        LeaseInfo { id, ttl_ms: lease.ttl_ms, remaining_ms, keys: Vec::new(), more: false };
    let Some(start) = keys_from else { return ResponseBody::Lease(Some(info)) };
    let mut bytes = 0;
    for key in leases.keys_from(id, start) {
        bytes += size_of::<Bytes>() + key.len();
        if bytes > MAX_RESPONSE_BYTES {
            info.more = true;
            break;
        }
        info.keys.push(key.clone());
    }
    *work_bytes += bytes as u64;
    ResponseBody::Lease(Some(info))
}

/// Lists the ids of the granted leases. They can exceed one response only if the operator has raised
/// the limit on their number.
pub(crate) fn list_leases(leases: &Leases) -> ResponseBody {
    if leases.count_granted() > MAX_LISTED_LEASES {
        let message = format!(
            "the ids of {} leases exceed {MAX_RESPONSE_BYTES} bytes",
            leases.count_granted()
        );
        return ResponseBody::Error(RequestError::TooLarge(message));
    }
    ResponseBody::Leases(leases.granted_ids().collect())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use kvstore_core::types::Revision;

    use super::*;
    use kvstore_store::StateBuilder;

    fn list(count: usize) -> ResponseBody {
        let mut state = StateBuilder::new(Revision::FIRST);
        (1..).take(count).for_each(|id| state.add_lease(LeaseId(id), 1_000).unwrap());
        list_leases(state.finish().leases())
    }

    #[test]
    fn leases_are_listed_only_if_their_ids_fit_one_response() {
        let most = MAX_RESPONSE_BYTES / size_of::<LeaseId>();
        assert_matches!(list(most), ResponseBody::Leases(ids) if ids.len() == most);
        assert_matches!(list(most + 1), ResponseBody::Error(RequestError::TooLarge(_)));
    }
}
