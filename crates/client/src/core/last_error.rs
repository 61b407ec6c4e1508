//! The most recent connection error of each node, and the error reported when no node is reachable.

use std::io::{self, ErrorKind};

use kvstore_core::types::ClusterId;
use kvstore_core::wire::hello::{Reject, RejectReason};
use kvstore_net::tls_error;

use super::error::Error;

/// The reason a node could not be reached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LastError {
    /// A short description for error messages.
    pub(crate) why: String,
    /// Whether authentication failed on either side. Redialling cannot fix that; an operator has to.
    pub(super) is_unauthenticated: bool,
    /// Whether the connection was refused, the node is still loading its data, or the host name does not
    /// resolve. A status request fails immediately after such an error instead of retrying.
    pub(super) is_refused: bool,
    /// The node's cluster, if the node responded but is not in the client's cluster.
    pub(super) other_cluster: Option<ClusterId>,
}

impl LastError {
    /// Returns the error for a node that belongs to `cluster` instead of the client's cluster.
    pub(super) fn in_other_cluster(cluster: ClusterId) -> Self {
        Self { other_cluster: Some(cluster), ..Self::from("belongs to another cluster") }
    }
}

/// Builds the error for a set of addresses that all failed. An authentication failure takes priority, because
/// the user has to act on it.
pub(crate) fn none_reachable<'a>(
    troubles: impl Iterator<Item = (&'a String, &'a LastError)> + Clone,
) -> Error {
    let line = |(address, last_error): (&String, &LastError)| format!("{address}: {}", last_error.why);
    match troubles.clone().find(|(_, last_error)| last_error.is_unauthenticated) {
        Some(unauthenticated) => Error::Unauthenticated(line(unauthenticated)),
        None => Error::Unreachable(troubles.map(line).collect::<Vec<_>>().join(", ")),
    }
}

impl From<&str> for LastError {
    fn from(why: &str) -> Self {
        Self { why: why.to_owned(), is_unauthenticated: false, is_refused: false, other_cluster: None }
    }
}

impl From<&io::Error> for LastError {
    fn from(error: &io::Error) -> Self {
        let why = match error.kind() {
            ErrorKind::TimedOut => "no response".to_owned(),
            _ if error.get_ref().is_some() => error.to_string(),
            // The error kind reads better than the OS message, which includes the errno.
            kind => kind.to_string(),
        };
        let rejection = error.get_ref().and_then(|inner| inner.downcast_ref::<Reject>());
        let is_unauthenticated =
            rejection.is_some_and(|rejection| rejection.reason == RejectReason::Certificate);
        let is_loading = rejection.is_some_and(|rejection| rejection.reason == RejectReason::Loading);
        let is_refused =
            is_loading || matches!(error.kind(), ErrorKind::ConnectionRefused | ErrorKind::NotFound);
        Self {
            why,
            is_unauthenticated: is_unauthenticated || tls_error(error).is_some(),
            is_refused,
            other_cluster: None,
        }
    }
}
