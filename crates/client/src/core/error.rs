//! The client's errors, each of which says whether the request may have taken effect.

use std::{fmt, io};

use bytes::Bytes;
use kvstore_core::types::{ClientId, ClusterId, NodeId, Revision, Sequence};
use kvstore_protocol::client::users::AuthError;
use kvstore_protocol::client::{StoreError, Txn};
use thiserror::Error;

use super::absence::Absence;

/// The unique id of a write. Any process that has it can retry the write without applying it twice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteId {
    /// The id of the session that the write belongs to.
    pub client: ClientId,
    /// The write's sequence number within that session, starting at 1.
    pub sequence: Sequence,
}

/// The reason a client call failed.
///
/// Every variant except [`Error::Unknown`] and [`Error::ResultsLost`] is *definite*: the request
/// had no effect and never will. If the caller has chosen the write's id, a rejection covers only
/// this call, and an outage is an unknown outcome.
///
/// Later versions may add variants, so handle the rest with [`is_definite`](Self::is_definite) and
/// [`is_transient`](Self::is_transient). The texts are for people, and may change. `{:?}`
/// prints the same text as `{}`, so that an error that `main` returns is readable.
#[derive(Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum Error {
    /// A node rejected the request, or the client did before sending it.
    #[error("{}{message}", .reason.prefix())]
    #[non_exhaustive]
    Rejected {
        /// The kind of rejection, which decides what the caller can do about it.
        reason: Rejection,
        /// The details, for people. The protocol carries them only as text.
        message: String,
        /// Whether the client's only endpoint is now a node without data, although the client has
        /// reached its cluster before. The reason is then [`Rejection::NoCluster`].
        is_empty_node: bool,
    },
    /// The request could not be delivered to any node.
    #[error(
        "no node reachable ({}): {}",
        .failures.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "),
        unreachable_hint(.failures)
    )]
    #[non_exhaustive]
    Unreachable {
        /// The latest failure at each address that the client knows.
        failures: Vec<ConnectFailure>,
    },
    /// Authentication failed: a certificate is missing or was rejected by either side, or only one
    /// side uses TLS. Retrying does not help. The cause says how to fix it.
    #[error("refused: {0}")]
    Unauthenticated(ConnectFailure),
    /// This process has run out of file descriptors, threads or memory. The cluster may be healthy.
    #[error("out of resources: {message}")]
    #[non_exhaustive]
    OutOfResources {
        /// The operating system's error number, such as `EMFILE`, if it reported one.
        os_error: Option<i32>,
        /// The action that failed and its cause, for people.
        message: String,
    },
    /// Nodes responded, but none of them knew a leader before the deadline.
    #[error(
        "no leader found: a majority of the nodes must be running with their data, and respond in \
         time"
    )]
    NoLeader,
    /// The cluster has a leader, but this client cannot reach it at its advertised address.
    #[error(
        "node {leader} is the leader, but cannot be reached at its advertised address {address} \
         ({cause}): add a reachable address for it to the endpoints"
    )]
    #[non_exhaustive]
    LeaderUnreachable {
        /// The leader's node id.
        leader: NodeId,
        /// The `HOST:PORT` that the leader advertises to clients.
        address: String,
        /// Why connecting to that address failed.
        cause: String,
    },
    /// The endpoints belong to different clusters. All later calls of this client fail
    /// in the same way, since it cannot know which cluster is meant.
    #[error(
        "the endpoints belong to different clusters: {}. Correct the endpoints, or stop the node \
         that started without its data or from an old copy, and then connect again",
        describe_clusters(.addresses, .clusters)
    )]
    #[non_exhaustive]
    DifferentClusters {
        /// The address that responded first, and one that contradicts it.
        addresses: [String; 2],
        /// The cluster at each of `addresses`. The ids are equal if the first node leads a cluster
        /// by itself, as happens when it starts from an outdated data directory.
        clusters: [ClusterId; 2],
    },
    /// The cluster that this client reached first no longer responds, and another one has taken
    /// over its addresses, as happens after `kvstore restore`.
    ///
    /// All watches and later calls of this client fail in the same way, because its revisions,
    /// leases and sessions do not carry over. Create a new client, and read the data again. A write
    /// that the old cluster may have applied fails with [`Error::Unknown`] instead.
    #[error(
        "the cluster was replaced, for example by a restore: no node of cluster {old} responds, \
         and {address} is now in cluster {new}. Restart this client, and read the data again"
    )]
    #[non_exhaustive]
    ClusterReplaced {
        /// The cluster that this client reached first.
        old: ClusterId,
        /// The cluster that has taken over.
        new: ClusterId,
        /// A `HOST:PORT` at which the new cluster responds.
        address: String,
    },
    /// No response arrived before the deadline. The request had no effect, so it is safe to retry.
    #[error("no response before the deadline: retry, or increase the timeout")]
    TimedOut,
    /// The client id and sequence number were already used for a different write. Choose a new
    /// sequence number.
    #[error(
        "seq reused: this client id already used this sequence number for a different write; \
         choose a new number"
    )]
    SequenceReused,
    /// The write was not applied, because its session has expired or its client id is too old to
    /// open a session.
    #[error("session expired, and this write was not applied: retry it with a new client id")]
    SessionExpired,
    /// The write was not applied, because its sequence number is lower than any for which the
    /// session keeps a result.
    #[error(
        "outcome forgotten: the sequence number is lower than any that the session keeps; choose a \
         higher one"
    )]
    OutcomeForgotten,
    /// Other membership changes kept conflicting with this one until the deadline. Check the
    /// members and retry.
    #[error("the members are changing")]
    MembersMoved,
    /// The store rejected the request, for example because of a compacted revision or an unknown
    /// lease.
    #[error("{0}")]
    Store(StoreError),
    /// The transaction **was applied**, but its results cannot be returned. This has two causes.
    /// The call may be a retry, whose results are recomputed from history that has been compacted.
    /// Or the results were too large for one response, and one of the requests that fetch them
    /// failed.
    #[error(
        "applied at revision {revision} (the {} branch ran), but the results are lost: read the \
         keys instead of repeating the transaction",
        if *.succeeded { "then" } else { "else" }
    )]
    #[non_exhaustive]
    ResultsLost {
        /// Whether all compares held, so that the `then` operations ran.
        succeeded: bool,
        /// The store revision after the transaction.
        revision: Revision,
    },
    /// The key that held a lock, or a position in its queue, was deleted or its lease ended.
    #[error("lock lost: its key was deleted, or its lease was revoked or not renewed in time")]
    LockLost,
    /// Another contender was still ahead in the lock's queue at the [deadline](crate::Deadline).
    #[error("the lock is held, and was not released in time")]
    LockTimedOut,
    /// A wait was [cancelled](crate::Deadline::cancel), or its client was
    /// [closed](crate::AsyncClient::close).
    #[error("the wait was cancelled, or its client was closed")]
    Cancelled,
    /// A value was [read as text](crate::AsyncClient::get_text), but is not UTF-8.
    #[error("the value of \"{}\" is not UTF-8: read it as bytes", .key.escape_ascii())]
    #[non_exhaustive]
    NotText {
        /// The key that has the value.
        key: Bytes,
    },
    /// The outcome is unknown: the request may have been applied, or may still be applied later.
    #[error("outcome unknown: {reason}{}", ask_again(.identity.as_ref()))]
    #[non_exhaustive]
    Unknown {
        /// The id of the write, or `None` for other requests. Retrying the write under this id
        /// returns its original result, or applies it if it was never applied. If the result is no
        /// longer cached, the retry fails with an error that says so. An ephemeral session keeps
        /// its results for ten minutes, unless a flood of other sessions evicts it.
        identity: Option<WriteId>,
        /// Why the outcome is unknown.
        reason: UnknownReason,
        /// If the call was an [`update`](crate::AsyncClient::update), the transaction to retry under
        /// that id. It has succeeded if the update's value was stored.
        update: Option<Box<Txn>>,
    },
}

impl fmt::Debug for Error {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, formatter)
    }
}

/// A failure to connect to one node, or to stay connected.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{address}: {cause}")]
#[non_exhaustive]
pub struct ConnectFailure {
    /// The node's `HOST:PORT`.
    pub address: String,
    /// Why the connection failed, for people.
    pub cause: String,
    /// Evidence that no node of the client's cluster runs at the address, if the failure gives any.
    pub(super) absence: Option<Absence>,
}

/// The reason for an [`Error::Rejected`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Rejection {
    /// The arguments are invalid.
    Invalid,
    /// The request or its result exceeds a size limit, such as 4 KiB for a key or 10 MiB for a
    /// value.
    TooLarge,
    /// The nodes that responded have not bootstrapped or joined a cluster yet.
    NoCluster,
    /// The cluster had reached a resource limit, and no retry succeeded before the deadline.
    Busy,
    /// A node's disk is nearly full, or the table of named sessions is full. The message says what
    /// to free. The client does not retry, because that would not help.
    NoSpace,
    /// A node could not decode the request, or found it invalid.
    Malformed,
    /// The request needs a later release on the nodes, or a later cluster version.
    Unsupported,
    /// The user's roles do not allow the request. The message names the user and a permission that it
    /// lacks.
    Denied,
    /// A leadership transfer was rejected or aborted.
    TransferFailed,
    /// A membership change was rejected.
    Members,
    /// The key of an addition has a value that is not a decimal number.
    NotANumber,
    /// The value or the sum of an addition does not fit into an `i64`.
    Overflow,
    /// A key of a [`Replacement`](crate::Replacement) has changed since it was planned, or since
    /// the revision to revert.
    Mismatch,
}

impl Rejection {
    /// Returns the text that precedes the message.
    fn prefix(self) -> &'static str {
        match self {
            Self::Invalid | Self::Members | Self::NotANumber | Self::Overflow => "",
            Self::Mismatch => "mismatch: ",
            Self::TooLarge => "too large: ",
            Self::NoCluster => "no cluster yet: ",
            Self::Busy => "busy: ",
            Self::NoSpace => "no space: ",
            Self::Malformed => "rejected as malformed: ",
            Self::Unsupported => "unsupported: ",
            Self::Denied => "permission denied: ",
            Self::TransferFailed => "leadership transfer failed: ",
        }
    }

    /// Returns an [`Error::Rejected`] with this reason and `message`.
    pub fn error(self, message: impl Into<String>) -> Error {
        Error::Rejected { reason: self, message: message.into(), is_empty_node: false }
    }
}

/// The reason for an [`Error::Unknown`].
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum UnknownReason {
    /// The deadline passed after a node may have received the request.
    #[error("no response before the deadline, and the request may still be applied")]
    Deadline,
    /// The write's session has ended, so the cluster no longer knows whether the write was applied.
    #[error("the session has ended, so read the data to see whether the write was applied")]
    SessionExpired,
    /// The write's session no longer keeps the result for such an old sequence number.
    #[error(
        "the session keeps no results that old, so read the data to see whether the write was \
         applied"
    )]
    OutcomeForgotten,
    /// A retry failed with the given error, but an earlier attempt may have been applied. Under an id
    /// from the caller, that attempt can belong to an earlier call.
    #[error("an earlier attempt may have been applied, and a later one failed ({0})")]
    LaterRejection(Box<Error>),
    /// A node reported success, but with a result that does not match the request.
    #[error("a node sent a result that does not match the request")]
    UnexpectedResult,
}

/// The result of anything that can fail with the client's [`enum@Error`].
pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    /// Returns the stable name of this error, such as `no_leader`, which `kv_client --json` also
    /// prints.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Self::Rejected { reason, .. } => match reason {
                Rejection::Invalid => "invalid",
                Rejection::TooLarge => "too_large",
                Rejection::NoCluster => "no_cluster",
                Rejection::Busy => "busy",
                Rejection::NoSpace => "no_space",
                Rejection::Malformed => "malformed",
                Rejection::Unsupported => "unsupported",
                Rejection::Denied => "forbidden",
                Rejection::TransferFailed => "transfer_failed",
                Rejection::Members => "members",
                Rejection::NotANumber => "not_a_number",
                Rejection::Overflow => "overflow",
                Rejection::Mismatch => "mismatch",
            },
            Self::Unreachable { .. } => "unreachable",
            Self::OutOfResources { .. } => "out_of_resources",
            Self::Unauthenticated(_) => "unauthenticated",
            Self::NoLeader => "no_leader",
            Self::LeaderUnreachable { .. } => "leader_unreachable",
            Self::DifferentClusters { .. } => "different_clusters",
            Self::ClusterReplaced { .. } => "cluster_replaced",
            Self::TimedOut => "timed_out",
            Self::SequenceReused => "seq_reused",
            Self::SessionExpired => "session_expired",
            Self::OutcomeForgotten => "outcome_forgotten",
            Self::MembersMoved => "members_moved",
            Self::Store(error) => match error {
                StoreError::Compacted { .. } => "compacted",
                StoreError::FutureRevision { .. } => "future_revision",
                StoreError::LeaseNotFound(_) => "lease_not_found",
                StoreError::LeaseExists(_) => "lease_exists",
                StoreError::KeyNotFound => "key_not_found",
                StoreError::EmptyKey => "empty_key",
                StoreError::DuplicateKey => "duplicate_key",
                StoreError::TooManyOperations => "too_many_operations",
                StoreError::TooExpensive => "too_expensive",
                StoreError::TooManyLeases { .. } => "too_many_leases",
                StoreError::TooManyWatches { .. } => "too_many_watches",
                StoreError::ResultTooLarge => "too_large",
                StoreError::QuotaExceeded { .. } => "quota_exceeded",
                StoreError::TooDeep => "too_deep",
                StoreError::TtlOutOfRange => "ttl_out_of_range",
                StoreError::Auth(error) => auth_code(*error),
                StoreError::NotANumber => "not_a_number",
                StoreError::KeyHasLease(_) => "key_has_lease",
            },
            Self::ResultsLost { .. } => "results_lost",
            Self::LockLost => "lock_lost",
            Self::LockTimedOut => "lock_timed_out",
            Self::Cancelled => "cancelled",
            Self::NotText { .. } => "not_text",
            Self::Unknown { .. } => "outcome_unknown",
        }
    }

    /// Returns `true` if the request certainly had no effect and never will. Only
    /// [`Error::Unknown`] and [`Error::ResultsLost`] return `false`.
    #[must_use]
    pub fn is_definite(&self) -> bool {
        !matches!(self, Error::Unknown { .. } | Error::ResultsLost { .. })
    }

    /// Returns `true` if the same call may succeed later, because the cluster was unavailable or
    /// overloaded, or this process was out of resources. Repeat a write only if the error is also
    /// [definite](Self::is_definite), or under the same id.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        if let Error::Unknown { reason: UnknownReason::LaterRejection(error), .. } = self {
            return error.is_transient();
        }
        matches!(
            self,
            Error::Unreachable { .. }
                | Error::NoLeader
                | Error::LeaderUnreachable { .. }
                | Error::OutOfResources { .. }
                | Error::TimedOut
                | Error::Rejected { reason: Rejection::NoCluster | Rejection::Busy, .. }
                | Error::Unknown { reason: UnknownReason::Deadline, .. }
        )
    }

    /// Returns the [`Error::OutOfResources`] for an `action`, such as "open a socket", that failed
    /// with `cause`.
    #[must_use]
    pub fn out_of_resources(action: &str, cause: &io::Error) -> Self {
        Error::OutOfResources {
            os_error: cause.raw_os_error(),
            message: format!("cannot {action}: {cause}"),
        }
    }

    /// Returns the error for the write `identity`, which an earlier call may have applied, after a
    /// call has failed with `cause`.
    pub(crate) fn in_doubt(identity: WriteId, cause: Self) -> Self {
        let reason = UnknownReason::LaterRejection(Box::new(cause.into_cause()));
        Error::Unknown { identity: Some(identity), reason, update: None }
    }

    /// Returns why a write has failed, for a caller that does not care whether it was applied.
    pub(crate) fn into_cause(self) -> Self {
        match self {
            Error::Unknown { reason: UnknownReason::LaterRejection(cause), .. } => *cause,
            Error::Unknown { .. } => Error::TimedOut,
            error => error,
        }
    }

    /// Returns the error for a successful response whose result does not have the shape of its
    /// request.
    #[must_use]
    pub fn unexpected_result() -> Self {
        Error::Unknown { identity: None, reason: UnknownReason::UnexpectedResult, update: None }
    }
}

fn auth_code(error: AuthError) -> &'static str {
    use AuthError::*;
    match error {
        UserNotFound | RoleNotFound | RoleNotGranted | RangeNotGranted | NotRevoked => "not_found",
        UserExists | RoleExists => "exists",
        EmptyRange | InvalidUserName | InvalidRoleName | PasswordTooLong => "invalid",
        _ => "forbidden",
    }
}

fn unreachable_hint(failures: &[ConnectFailure]) -> &'static str {
    let mut absences = failures.iter().filter_map(|failure| failure.absence);
    if absences.clone().any(|absence| absence.other_cluster().is_some()) {
        "if the other cluster is meant to replace the old one, restart this client"
    } else if absences.next().is_some() {
        "start a node, or correct the endpoints"
    } else {
        // No address refused the connection, so the nodes may well be running.
        "check the endpoints, the network and the nodes' machines"
    }
}

fn describe_clusters([first, second]: &[String; 2], [ours, theirs]: &[ClusterId; 2]) -> String {
    if ours == theirs {
        format!(
            "{first} leads a single-node cluster, but {second} has a different leader under the \
             same cluster id"
        )
    } else {
        format!("{first} is in cluster {ours}, and {second} is in cluster {theirs}")
    }
}

fn ask_again(identity: Option<&WriteId>) -> String {
    identity.map_or_else(String::new, |WriteId { client, sequence }| {
        format!("; retry the same write as client {client}, sequence {sequence}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_rejection_has_its_code_and_text_and_only_two_are_transient() {
        for (reason, code, text, is_transient) in [
            (Rejection::Invalid, "invalid", "why", false),
            (Rejection::TooLarge, "too_large", "too large: why", false),
            (Rejection::NoCluster, "no_cluster", "no cluster yet: why", true),
            (Rejection::Busy, "busy", "busy: why", true),
            (Rejection::NoSpace, "no_space", "no space: why", false),
            (Rejection::Malformed, "malformed", "rejected as malformed: why", false),
            (Rejection::Unsupported, "unsupported", "unsupported: why", false),
            (
                Rejection::TransferFailed,
                "transfer_failed",
                "leadership transfer failed: why",
                false,
            ),
            (Rejection::Denied, "forbidden", "permission denied: why", false),
            (Rejection::Members, "members", "why", false),
            (Rejection::Mismatch, "mismatch", "mismatch: why", false),
        ] {
            let error = reason.error("why");
            assert_eq!(
                (error.code(), &*error.to_string(), error.is_transient()),
                (code, text, is_transient)
            );
        }
    }

    #[test]
    fn only_a_vacant_address_suggests_starting_a_node() {
        let suggests_start = |absence| {
            let failure = ConnectFailure { address: String::new(), cause: String::new(), absence };
            unreachable_hint(&[failure]).contains("start a node")
        };
        assert_eq!([Some(Absence::Vacant), None].map(suggests_start), [true, false]);
    }

    #[test]
    fn unknown_error_includes_the_write_id_and_is_not_definite() {
        let identity = WriteId {
            client: ClientId::Named(kvstore_core::types::ClientName::new(b"billing").unwrap()),
            sequence: Sequence(7),
        };
        let unknown = Error::Unknown {
            identity: Some(identity),
            reason: UnknownReason::Deadline,
            update: None,
        };
        assert!(unknown.to_string().ends_with("as client billing, sequence 7"), "{unknown}");
        assert!(!unknown.is_definite() && Error::NoLeader.is_definite());
    }
}
