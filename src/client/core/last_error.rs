//! Why nodes cannot be asked.

use std::io::{self, ErrorKind};

use super::error::Error;
use crate::net::tls_error;
use crate::wire::hello::{Reject, RejectReason};

/// Why a node could not be asked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LastError {
    /// In a few words for people.
    pub(in crate::client) why: String,
    /// One end does not accept what the other has shown of itself: that needs somebody who acts, and no more dials.
    pub(super) is_unauthenticated: bool,
    /// The connection was refused, the node is still loading, or the name does not resolve. A status request does not retry.
    pub(super) is_refused: bool,
}

/// What to say if none of these addresses answers: who is barred has something to do, whoever else is silent.
pub(in crate::client) fn none_reachable<'a>(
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
        Self { why: why.to_owned(), is_unauthenticated: false, is_refused: false }
    }
}

impl From<&io::Error> for LastError {
    fn from(error: &io::Error) -> Self {
        let why = match error.kind() {
            ErrorKind::TimedOut => "no answer".to_owned(),
            _ if error.get_ref().is_some() => error.to_string(),
            // The kind reads better than the system's text with its number.
            kind => kind.to_string(),
        };
        let rejection = error.get_ref().and_then(|inner| inner.downcast_ref::<Reject>());
        let is_unauthenticated =
            rejection.is_some_and(|rejection| rejection.reason == RejectReason::Certificate);
        let is_loading = rejection.is_some_and(|rejection| rejection.reason == RejectReason::Loading);
        let is_refused =
            is_loading || matches!(error.kind(), ErrorKind::ConnectionRefused | ErrorKind::NotFound);
        Self { why, is_unauthenticated: is_unauthenticated || tls_error(error).is_some(), is_refused }
    }
}
