//! Gives each denial the same error, whether or not the node has explained it.

use kvstore_protocol::client::ResponseBody;
use kvstore_protocol::client::StoreError;
use kvstore_protocol::client::users::AuthError;

use super::error::{Error, Rejection, UnknownReason};

/// The text with which a node has explained a denial, if it has.
#[derive(Default)]
pub(super) struct Explanation(Option<String>);

impl Explanation {
    /// Takes the explanation out of `body`, and leaves the plain error in its place. The rules for
    /// retries then apply to it as to any other error.
    pub(super) fn take(body: &mut ResponseBody) -> Self {
        match body.without_explanation().map(|plain| std::mem::replace(body, plain)) {
            Some(ResponseBody::Denied(text)) => Self(Some(text)),
            _ => Self(None),
        }
    }

    /// Returns `error`, with any denial in it replaced by [`Rejection::Denied`].
    pub(super) fn add_to(self, mut error: Error) -> Error {
        let cause = match &mut error {
            Error::Unknown { reason: UnknownReason::LaterRejection(cause), .. } => cause,
            error => error,
        };
        if matches!(cause, Error::Store(StoreError::Auth(AuthError::DENIED))) {
            *cause = Rejection::Denied.error(self.0.as_deref().unwrap_or(AuthError::UNEXPLAINED));
        }
        error
    }
}
