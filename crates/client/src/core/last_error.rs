//! The most recent connection error of each node, and the error reported when no node is reachable.

use std::io::{self, ErrorKind};

use kvstore_core::types::{ClusterId, Revision};
use kvstore_net::{is_exhausted, tls_error};
use kvstore_protocol::hello::{Reject, RejectReason};

use super::absence::Absence;
use super::error::{ConnectFailure, Error};
/// The error text for a node that has an empty data directory.
pub(super) const NO_CLUSTER: &str = "in no cluster";

/// The reason a node could not be reached.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LastError {
    /// A short description for error messages.
    pub(crate) why: String,
    /// Whether authentication failed on either side. Redialling cannot fix that; an operator has
    /// to.
    pub(super) is_unauthenticated: bool,
    /// Whether the connection was refused, the node is still loading its data, or the host name
    /// does not resolve. A status request fails immediately after such an error instead of
    /// retrying.
    pub(super) is_refused: bool,
    /// Evidence that no node of the client's cluster runs at the address, if the failure gives any.
    pub(super) absence: Option<Absence>,
    /// The error number, if this process lacked the descriptors, threads or memory to connect.
    exhaustion: Option<i32>,
}

impl LastError {
    /// Returns the error for a node that belongs to `cluster` instead of the client's cluster.
    pub(super) fn in_other_cluster(cluster: ClusterId, revision: Revision) -> Self {
        Self {
            absence: Some(Absence::OtherCluster(cluster, revision)),
            ..Self::from("belongs to another cluster")
        }
    }

    /// Returns the error for a node that has no data.
    pub(super) fn in_no_cluster() -> Self {
        Self { absence: Some(Absence::Vacant), ..Self::from(NO_CLUSTER) }
    }

    /// Returns the error to report if the client failed to connect to `address` because of
    /// authentication or a lack of local resources. Returns `None` for any other cause.
    pub(super) fn local_error(&self, address: &str) -> Option<Error> {
        if self.is_unauthenticated {
            return Some(Error::Unauthenticated(self.at(address)));
        }
        let cause = io::Error::from_raw_os_error(self.exhaustion?);
        Some(Error::out_of_resources("open a connection", &cause))
    }

    fn at(&self, address: &str) -> ConnectFailure {
        ConnectFailure {
            address: address.to_owned(),
            cause: self.why.clone(),
            absence: self.absence,
        }
    }
}

/// Builds the error for a set of addresses that all failed. A [local error](LastError::local_error)
/// takes priority, because the user has to act on it.
pub(crate) fn none_reachable<'a>(
    errors: impl Iterator<Item = (&'a String, &'a LastError)> + Clone,
) -> Error {
    let local = errors.clone().filter_map(|(address, error)| error.local_error(address));
    let failures = errors.map(|(address, error)| error.at(address));
    // Prefer a permanent error, so that the caller does not retry in vain.
    local
        .min_by_key(Error::is_transient)
        .unwrap_or_else(|| Error::Unreachable { failures: failures.collect() })
}

impl From<&str> for LastError {
    fn from(why: &str) -> Self {
        Self { why: why.to_owned(), ..Self::default() }
    }
}

impl From<&io::Error> for LastError {
    fn from(error: &io::Error) -> Self {
        // `WouldBlock` means that the thread for a name lookup could not start.
        let is_exhausted = is_exhausted(error) || error.kind() == ErrorKind::WouldBlock;
        let exhaustion = if is_exhausted { error.raw_os_error() } else { None };
        let why = match error.kind() {
            ErrorKind::TimedOut => "no response".to_owned(),
            _ if is_exhausted || error.get_ref().is_some() => error.to_string(),
            // The error kind reads better than the OS message, which includes the errno.
            kind => kind.to_string(),
        };
        let rejection = error.get_ref().and_then(|inner| inner.downcast_ref::<Reject>());
        let reason = rejection.map(|rejection| rejection.reason);
        let is_refused = reason == Some(RejectReason::Loading)
            || matches!(error.kind(), ErrorKind::ConnectionRefused | ErrorKind::NotFound);
        Self {
            why,
            is_unauthenticated: reason == Some(RejectReason::Certificate)
                || tls_error(error).is_some(),
            is_refused,
            absence: (error.kind() == ErrorKind::ConnectionRefused).then_some(Absence::Vacant),
            exhaustion,
        }
    }
}
