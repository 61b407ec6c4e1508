//! The responses to `LeaseInfo` and `ListLeases`.

use bytes::Bytes;

use crate::kv::Leases;
use crate::types::identity::Identity;
use crate::types::{ClusterTime, LeaseId};
use crate::wire::MAX_RESPONSE_BYTES;
use crate::wire::client::{LeaseInfo, RequestError, ResponseBody, StoreError};

/// The size of a key's length prefix in a response.
const KEY_OVERHEAD_BYTES: usize = 4;

/// Describes a lease at the cluster time `now`, with its keys if `with_keys` is set. Each identity in `caller`
/// must be permitted to read them. Adds the size of the examined keys to `work_bytes`.
pub(crate) fn lease_info<'a>(
    leases: &Leases,
    id: LeaseId,
    with_keys: bool,
    caller: impl Iterator<Item = &'a Identity>,
    now: ClusterTime,
    work_bytes: &mut u64,
) -> ResponseBody {
    let Some(lease) = leases.get(id) else { return ResponseBody::Lease(None) };
    let remaining_ms = lease.deadline.0.saturating_sub(now.0);
    match if with_keys { keys(leases, id, caller, work_bytes) } else { Ok(Vec::new()) } {
        Ok(keys) => ResponseBody::Lease(Some(LeaseInfo { id, ttl_ms: lease.ttl_ms, remaining_ms, keys })),
        Err(error) => ResponseBody::Error(error),
    }
}

/// Returns all keys of a lease, or an error if the caller may not read one or they exceed one response.
fn keys<'a>(
    leases: &Leases,
    id: LeaseId,
    caller: impl Iterator<Item = &'a Identity>,
    work_bytes: &mut u64,
) -> Result<Vec<Bytes>, RequestError> {
    if !caller
        .filter_map(Identity::readable_prefixes)
        .all(|readable| leases.has_keys_only_within(id, &readable))
    {
        return Err(RequestError::Store(StoreError::LeaseForbidden(id)));
    }
    let (mut keys, mut bytes) = (Vec::new(), 0);
    for key in leases.keys(id) {
        bytes += KEY_OVERHEAD_BYTES + key.len();
        *work_bytes += (size_of::<Bytes>() + key.len()) as u64;
        if bytes > MAX_RESPONSE_BYTES {
            return Err(RequestError::TooLarge(format!(
                "the keys of lease {id} exceed {MAX_RESPONSE_BYTES} bytes; scan the keys to see their leases"
            )));
        }
        keys.push(key.clone());
    }
    Ok(keys)
}

/// Lists the ids of all leases. The limit on their number ensures that they fit in one response.
pub(crate) fn list_leases(leases: &Leases) -> ResponseBody {
    ResponseBody::Leases(leases.ids().collect())
}
