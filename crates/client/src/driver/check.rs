//! Argument validation. It runs before anything is sent, so a request that fails here certainly had
//! no effect.

use kvstore_core::types::LeaseId;
use kvstore_protocol::address::parse_reachable;
use kvstore_protocol::client::journal::JournalRequest;
use kvstore_protocol::client::users::UserQuery;
use kvstore_protocol::client::{
    DeleteRange, KeyRange, MAX_BOUND_BYTES, MemberChange, Op, Operation, Range, RangeEnd,
    RequestBody, StoreError, Txn, UsageCursor,
};
use kvstore_wire::{
    MAX_ADDRESS_BYTES, MAX_KEY_BYTES, MAX_MEMBERS, MAX_REQUEST_BYTES, MAX_VALUE_BYTES,
};

use crate::core::{Error, Rejection, Result};

/// Checks that the key and values of `operation` are within the size limits.
pub(crate) fn check_operation(operation: &Operation) -> Result<()> {
    match operation {
        Operation::Delete { key } | Operation::Add { key, .. } | Operation::SetTtl { key, .. } => {
            check_key(key)
        }
        Operation::Put { key, value, .. } => check_key(key).and_then(|()| check_value(value)),
        Operation::CompareAndSet { key, expected, new, .. } => {
            check_key(key)?;
            if let Some(expected) = expected {
                check_value(expected)?;
            }
            check_value(new)
        }
        Operation::Txn(txn) => check_txn(txn),
        Operation::ChangeUsers(_) => {
            check_length("change", operation.payload_bytes(), MAX_REQUEST_BYTES)
        }
        Operation::CloseSession { .. }
        | Operation::GrantLease { .. }
        | Operation::RevokeLease { .. }
        | Operation::Compact { .. }
        | Operation::SetHistoryLimit { .. }
        | Operation::SetHistoryAge { .. }
        | Operation::SetAutomaticHistory
        | Operation::ForgetHistory
        | Operation::SetLeaseLimit { .. } => Ok(()),
    }
}

/// Checks that `body` can be sent as a single call, and is within the size limits.
pub(super) fn check_request(body: &RequestBody) -> Result<()> {
    match body {
        RequestBody::Get { key, .. } | RequestBody::LeaseOf { key } => check_key(key),
        RequestBody::Range { range, .. } | RequestBody::ResultPage { range, .. } => {
            check_keys(&range.keys)
        }
        RequestBody::LeaseInfo { keys_from: Some(start), .. } => {
            check_length("range bound", start.len(), MAX_BOUND_BYTES)
        }
        RequestBody::Log { keys, .. }
        | RequestBody::Changes { keys, .. }
        | RequestBody::Past { keys, .. } => check_keys(keys),
        RequestBody::Read { txn, .. } => check_txn(txn),
        RequestBody::Usage { prefix, from: UsageCursor { key: from, .. } }
        | RequestBody::LeasedKeys { prefix, from } => {
            check_length("prefix", prefix.len(), MAX_KEY_BYTES)?;
            check_length("range bound", from.len(), MAX_BOUND_BYTES)
        }
        RequestBody::ChangeMembers { change, .. } => check_change(change),
        RequestBody::Write(_) => invalid("a write must be started with Driver::write"),
        RequestBody::Gateway(_) => invalid("a gateway must report with Dispatcher::send_report"),
        RequestBody::Watch { .. }
        | RequestBody::AnnounceLeaders
        | RequestBody::WatchCredit { .. }
        | RequestBody::CancelWatch { .. }
        | RequestBody::WatchProgress => invalid("a watch must be started with Driver::watch"),
        RequestBody::LogIn { name, .. }
        | RequestBody::Journal(JournalRequest::ReadAs { name, .. })
        | RequestBody::ExportAs { name, .. }
        | RequestBody::HashPassword { name, .. }
        | RequestBody::Users(UserQuery::RolesOf(name) | UserQuery::GrantsOf(name)) => {
            check_length("name", name.len(), MAX_ADDRESS_BYTES)
        }
        RequestBody::Users(_)
        | RequestBody::Status
        | RequestBody::Roster { .. }
        | RequestBody::Transfer { .. }
        | RequestBody::ListSessions
        | RequestBody::Snapshot
        | RequestBody::Export(_)
        | RequestBody::RecordBackup
        | RequestBody::Top { .. }
        | RequestBody::Journal(_)
        | RequestBody::Members
        | RequestBody::History
        | RequestBody::Hash { .. }
        | RequestBody::RenewLease { .. }
        | RequestBody::RenewLeases(_)
        | RequestBody::LeaseInfo { .. }
        | RequestBody::ListLeases => Ok(()),
    }
}

/// Checks that a node can decode `txn`: its depth, its number of operations, and its sizes are
/// within the limits.
fn check_txn(txn: &Txn) -> Result<()> {
    txn.check_limits().map_err(Error::Store)?;
    check_txn_keys(txn)?;
    check_length("transaction", txn.payload_bytes(), MAX_REQUEST_BYTES)
}

fn check_txn_keys(txn: &Txn) -> Result<()> {
    for compare in &txn.compares {
        check_keys(&compare.keys)?;
    }
    for op in txn.ops() {
        match op {
            Op::Range(Range { keys, .. }) | Op::Delete(DeleteRange { keys, .. }) => {
                check_keys(keys)?
            }
            Op::Put(put) if put.ttl_ms.is_some() && put.lease != Some(LeaseId::NONE) => {
                invalid("a put has both a lease and a TTL: give only one")?
            }
            Op::Put(put) => check_length("key", put.key.len(), MAX_KEY_BYTES)?,
            Op::Txn(nested) => check_txn_keys(nested)?,
        }
    }
    Ok(())
}

/// Checks that the ends of `keys` are within the size limit.
pub(super) fn check_keys(keys: &KeyRange) -> Result<()> {
    match &keys.end {
        RangeEnd::Single => return check_length("key", keys.start.len(), MAX_KEY_BYTES),
        RangeEnd::Before(end) => check_length("range end", end.len(), MAX_BOUND_BYTES)?,
        RangeEnd::Unbounded => {}
    }
    check_length("range start", keys.start.len(), MAX_BOUND_BYTES)
}

/// Checks that a change names no more members than a cluster can have, and no invalid address.
pub(crate) fn check_change(change: &MemberChange) -> Result<()> {
    match change {
        MemberChange::Remove { ids, .. } if ids.len() > MAX_MEMBERS => {
            let all = ids.len();
            invalid(format!("{all} members were given, but a cluster has at most {MAX_MEMBERS}"))
        }
        MemberChange::Move { address, .. }
        | MemberChange::Add { address: Some(address), .. }
        | MemberChange::Replace { address: Some(address), .. }
            if parse_reachable(address).as_ref() != Some(address) =>
        {
            invalid(format!("{address:?} is not a HOST:PORT at which a node can be reached"))
        }
        _ => Ok(()),
    }
}

pub(crate) fn check_key(key: &[u8]) -> Result<()> {
    if key.is_empty() {
        return Err(Error::Store(StoreError::EmptyKey));
    }
    check_length("key", key.len(), MAX_KEY_BYTES)
}

fn invalid(message: impl Into<String>) -> Result<()> {
    Err(Rejection::Invalid.error(message))
}

fn check_value(value: &[u8]) -> Result<()> {
    check_length("value", value.len(), MAX_VALUE_BYTES)
}

fn check_length(what: &str, size: usize, limit: usize) -> Result<()> {
    if limit < size {
        return Err(Rejection::TooLarge
            .error(format!("{what} of {size} bytes exceeds the limit of {limit}: split it")));
    }
    Ok(())
}
