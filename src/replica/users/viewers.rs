//! Decides who may see the live view while authentication is on: any user.
//!
//! The page reads an event stream from every member, and matters most while there is no leader. So
//! it cannot use a token, which only a leader can store. A browser's login yields a *ticket*
//! instead: the user's name, and an HMAC under the user's password hash. Each member verifies a
//! ticket on its own. A ticket opens only the live view, and is valid until the user's password
//! changes.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kvstore_core::time::Instant;
use kvstore_core::types::account::Caller;
use kvstore_protocol::client::users::Secret;
use kvstore_protocol::client::{Request, RequestBody, RequestOptions, RequestResult};
use ring::hmac;

use super::Authentication;
use super::authorization::Authorizer;
use crate::replica::requests::{PendingRequest, Requests};
use crate::replica::transport::ClientConnection;

/// How long a browser's password may wait for its check, in milliseconds.
const LOGIN_TIMEOUT_MS: u32 = 10_000;
/// The message of each ticket's HMAC.
const PURPOSE: &[u8] = b"kvstore live view";
/// The size of the salt and the digest in a bcrypt hash. No password matches a shorter hash.
const MIN_HASH_BYTES: usize = 53;

/// A browser's connection, and its ticket or the reason why its login has failed.
pub(crate) type ViewerLogin = (ClientConnection, RequestResult<String>);

impl Authorizer<'_> {
    /// Returns whether a browser may see the live view. `certified` is the user that its
    /// certificate names.
    pub(crate) fn admits_viewer(&self, certified: Option<&str>, ticket: Option<&str>) -> bool {
        let users = self.state.users();
        self.is_open()
            || certified.is_some_and(|name| users.exists(name))
            || ticket.is_some_and(|ticket| self.verify_ticket(ticket).is_some())
    }

    fn verify_ticket(&self, ticket: &str) -> Option<()> {
        let (name, tag) = ticket.split_once('.')?;
        let name = String::from_utf8(URL_SAFE_NO_PAD.decode(name).ok()?).ok()?;
        verify_tag(self.state.users().hash_of(&name)?, &URL_SAFE_NO_PAD.decode(tag).ok()?)
    }
}

impl Authentication {
    /// Queues the check of a browser's password, under the same limits as any login.
    pub(crate) fn log_in_viewer(
        &mut self,
        now: Instant,
        client: ClientConnection,
        caller: Caller,
        (name, password): (String, Secret),
        requests: &mut Requests,
    ) {
        let body = RequestBody::LogIn { name, password, token: Secret::default(), caller };
        let request = Request {
            id: 0,
            time_left_ms: LOGIN_TIMEOUT_MS,
            options: RequestOptions::default(),
            body,
        };
        let mut pending = requests.accept(now, client, request);
        pending.is_viewer = true;
        if let Err(error) = self.passwords.push(pending) {
            self.viewer_logins.push((client, Err(error)));
        }
    }

    /// Completes a browser's login. `verdict` has the user's hash if the password has matched it.
    pub(crate) fn on_viewer_checked(
        &mut self,
        pending: &PendingRequest,
        verdict: RequestResult<Secret>,
    ) {
        let RequestBody::LogIn { name, .. } = &pending.request.body else {
            unreachable!("a viewer only logs in")
        };
        let ticket = verdict.map(|hash| {
            let tag = hmac::sign(&key_of(&hash), PURPOSE);
            format!("{}.{}", URL_SAFE_NO_PAD.encode(name), URL_SAFE_NO_PAD.encode(tag))
        });
        self.viewer_logins.push((pending.client, ticket));
    }
}

fn verify_tag(hash: &Secret, tag: &[u8]) -> Option<()> {
    // Clearing a password leaves an empty hash, under which any client could compute the tag.
    if hash.expose().len() < MIN_HASH_BYTES {
        return None;
    }
    hmac::verify(&key_of(hash), PURPOSE, tag).ok()
}

fn key_of(hash: &Secret) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, hash.expose())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::users::hash_password;

    #[test]
    fn user_whose_password_is_cleared_has_no_valid_ticket() {
        let verify = |hash| verify_tag(&hash, hmac::sign(&key_of(&hash), PURPOSE).as_ref());
        assert!(verify(hash_password(b"secret", 4, 1).unwrap()).is_some());
        assert!(verify(Secret::default()).is_none());
        assert!(verify(Secret::new("!")).is_none());
    }
}
