//! Conversions of ids, keys, pairs and errors between etcd's API and the client's.

use std::fmt::Display;

use bytes::Bytes;
use kvstore_client::{self as client, AuthError, Error, Rejection, StoreError, UnknownReason};
use kvstore_core::types::ClusterId;

use crate::api::{Code, FixedLimit, KeyValue, Status};

/// Reduces a cluster id to the 64 bits that etcd's API has for it. The result is never 0, which
/// etcd's clients take to mean "no id".
pub fn short_id(id: ClusterId) -> u64 {
    ((id.0 >> 64) as u64 ^ id.0 as u64).max(1)
}

/// Copies a field out of its request. A slice would keep the whole message in memory, including
/// unknown fields that no limit counts.
pub(super) fn detached(field: &Bytes) -> Bytes {
    Bytes::copy_from_slice(field)
}

/// Converts a revision, version or count to the signed type that etcd's API uses for it.
pub(crate) fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

/// Converts a revision or limit for which etcd treats every negative number like 0.
pub(crate) fn unsigned(number: i64) -> u64 {
    u64::try_from(number).unwrap_or(0)
}

/// Converts a pair to etcd's form.
pub(super) fn key_value(pair: client::KeyValue) -> KeyValue {
    KeyValue {
        key: pair.key,
        create_revision: signed(pair.create_revision.0),
        mod_revision: signed(pair.mod_revision.0),
        version: signed(pair.version),
        value: pair.value,
        lease: pair.lease.0,
    }
}

/// Returns the status for an error of `kvstore_client`: etcd's equivalent error if there is one,
/// and otherwise the error's own text.
///
/// The code is never `Unknown`, after which Patroni may demote its primary.
pub(super) fn status(error: &Error) -> Status {
    match error {
        Error::Store(error) => store_status(*error),
        Error::NoLeader
        | Error::Unreachable { .. }
        | Error::OutOfResources { .. }
        | Error::LeaderUnreachable { .. }
        | Error::Rejected { reason: Rejection::NoCluster, .. } => Status::NO_LEADER,
        Error::TimedOut | Error::Unknown { reason: UnknownReason::Deadline, .. } => {
            Status::TIMED_OUT
        }
        Error::Rejected { reason: Rejection::Denied, .. } => Status::PERMISSION_DENIED,
        Error::Rejected { reason: Rejection::Busy, .. } => Status::TOO_MANY_REQUESTS,
        Error::Rejected { reason: Rejection::NoSpace, .. } => Status::NO_SPACE,
        Error::Rejected { reason: Rejection::Invalid | Rejection::Malformed, .. } => {
            with_text(Code::INVALID_ARGUMENT, error)
        }
        Error::Rejected { reason: Rejection::Unsupported, .. } => {
            with_text(Code::UNIMPLEMENTED, error)
        }
        Error::Rejected { reason: Rejection::TooLarge, .. } => {
            Status::REQUEST_TOO_LARGE.at(FixedLimit::ResultSize)
        }
        // Do not use the error's own text, which suggests a retry under the write's id. etcd's API
        // cannot express that.
        Error::Unknown { reason, .. } => {
            Status::new(Code::UNAVAILABLE, format!("kvstore: outcome unknown: {reason}"))
        }
        // Do not use the error's own text, which speaks of a transaction although the caller may
        // not have sent one.
        Error::ResultsLost { revision, .. } => Status::new(
            Code::UNAVAILABLE,
            format!(
                "kvstore: the write was applied at revision {revision}, but its results could not \
                 be read"
            ),
        ),
        Error::ClusterReplaced { .. } => CLUSTER_REPLACED,
        // `Unauthenticated` is about the gateway's certificate, not the caller's, so the caller
        // only sees the cluster as unavailable.
        Error::Unauthenticated(_)
        | Error::DifferentClusters { .. }
        | Error::SessionExpired
        | Error::OutcomeForgotten
        | Error::Rejected { reason: Rejection::TransferFailed, .. } => {
            with_text(Code::UNAVAILABLE, error)
        }
        // The gateway makes no call that can fail in any other way.
        _ => with_text(Code::INTERNAL, error),
    }
}

/// Returns whether `error` is about the caller's login or permissions.
pub(super) fn is_about_user(error: &Error) -> bool {
    matches!(
        error,
        Error::Store(StoreError::Auth(_)) | Error::Rejected { reason: Rejection::Denied, .. }
    )
}

/// Returns the status for a request that the client has rejected without sending it.
pub(super) fn unsent_status(error: &Error) -> Status {
    match error {
        // The gateway has already checked the size of the whole request, so `TooLarge` below can
        // only be about a key.
        Error::Rejected { reason: Rejection::Unsupported, .. } => {
            with_text(Code::UNIMPLEMENTED, error)
        }
        Error::Rejected { reason: Rejection::TooLarge, .. } => {
            Status::REQUEST_TOO_LARGE.at(FixedLimit::KeySize)
        }
        _ => status(error),
    }
}

/// Returns the status for a response of a node that does not have the shape of its request.
pub(super) fn unexpected_response() -> Status {
    status(&Error::unexpected_result())
}

/// The status with which all calls end when another cluster has taken the place of the gateway's.
pub(super) const CLUSTER_REPLACED: Status =
    Status::fixed(Code::UNAVAILABLE, "kvstore: the cluster was replaced, for example by a restore");

/// The status that ends a stream whose token is no longer valid. Its code is `Unavailable`, after
/// which clients log in again and resume the stream.
pub(super) const LOG_IN_AGAIN: Status =
    Status::fixed(Code::UNAVAILABLE, "kvstore: invalid auth token; log in again");

fn with_text(code: Code, error: impl Display) -> Status {
    Status::new(code, format!("kvstore: {error}"))
}

fn store_status(error: StoreError) -> Status {
    match error {
        StoreError::Compacted { .. } => Status::COMPACTED,
        StoreError::FutureRevision { .. } => Status::FUTURE_REVISION,
        StoreError::LeaseNotFound(_) => Status::LEASE_NOT_FOUND,
        StoreError::LeaseExists(_) => Status::LEASE_EXISTS,
        StoreError::KeyNotFound => Status::KEY_NOT_FOUND,
        StoreError::EmptyKey => Status::EMPTY_KEY,
        StoreError::DuplicateKey => Status::DUPLICATE_KEY,
        StoreError::TooManyOperations | StoreError::TooDeep => {
            Status::TOO_MANY_OPERATIONS.at(FixedLimit::TxnItems)
        }
        StoreError::TtlOutOfRange => Status::LEASE_TTL_TOO_LARGE,
        StoreError::Auth(error) => auth_status(error),
        StoreError::QuotaExceeded { .. } => Status::NO_SPACE,
        StoreError::TooExpensive
        | StoreError::TooManyLeases { .. }
        | StoreError::TooManyWatches { .. }
        | StoreError::ResultTooLarge => with_text(Code::RESOURCE_EXHAUSTED, Error::Store(error)),
        // etcd's API has no condition on a number.
        StoreError::NotANumber | StoreError::KeyHasLease(_) => {
            with_text(Code::INTERNAL, Error::Store(error))
        }
    }
}

/// Returns etcd's status for `error`. Clients compare its text, for example to know when to log in
/// again.
fn auth_status(error: AuthError) -> Status {
    match error {
        AuthError::NoUser | AuthError::InvalidUserName => Status::USER_EMPTY,
        AuthError::InvalidToken => Status::INVALID_AUTH_TOKEN,
        AuthError::DENIED => Status::PERMISSION_DENIED,
        AuthError::WrongPassword => Status::AUTH_FAILED,
        AuthError::NotEnabled => Status::AUTH_NOT_ENABLED,
        AuthError::UserExists => Status::USER_EXISTS,
        AuthError::UserNotFound => Status::USER_NOT_FOUND,
        AuthError::RoleExists => Status::ROLE_EXISTS,
        AuthError::RoleNotFound => Status::ROLE_NOT_FOUND,
        AuthError::RoleNotGranted => Status::ROLE_NOT_GRANTED,
        AuthError::RangeNotGranted => Status::PERMISSION_NOT_GRANTED,
        AuthError::NoRootUser => Status::NO_ROOT_USER,
        AuthError::NoRootRole => Status::NO_ROOT_ROLE,
        AuthError::RootRequired | AuthError::EmptyRange => Status::INVALID_AUTH_MANAGEMENT,
        AuthError::InvalidRoleName => Status::ROLE_EMPTY,
        AuthError::PasswordTooLong | AuthError::NotRevoked => {
            with_text(Code::INVALID_ARGUMENT, error)
        }
        AuthError::NotCaughtUp => with_text(Code::UNAVAILABLE, error),
        AuthError::TableFull => with_text(Code::RESOURCE_EXHAUSTED, error),
    }
}
