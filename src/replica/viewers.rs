//! Decides who may see the live view while authentication is on: any user.
//!
//! The page reads an event stream from every member, and matters most while there is no leader, so it cannot use a
//! token. A browser's login yields a *ticket* instead: the user's name, and an HMAC under the user's password hash. Each
//! member verifies a ticket alone. It opens only the live view, and is valid until the user's password changes.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kvstore_core::time::Instant;
use kvstore_core::types::account::Caller;
use kvstore_core::wire::client::users::Secret;
use kvstore_core::wire::client::{Request, RequestBody, RequestError};
use kvstore_storage::Disk;
use ring::hmac;

use super::requests::PendingRequest;
use super::{ClientConnection, Replica};

/// How long a browser's password may wait for its check, in milliseconds.
const LOGIN_TIMEOUT_MS: u32 = 10_000;
/// The message of each ticket's HMAC.
const PURPOSE: &[u8] = b"kvstore live view";

/// A browser's connection, and its ticket or the reason why its login has failed.
pub(crate) type ViewerLogin = (ClientConnection, Result<String, RequestError>);

impl<D: Disk> Replica<D> {
    /// Returns whether a browser may see the live view. `certified` is the user that its certificate names.
    pub(crate) fn admits_viewer(&self, certified: Option<&str>, ticket: Option<&str>) -> bool {
        let users = self.state.users();
        !users.is_enabled() && !self.awaits_root()
            || certified.is_some_and(|name| users.exists(name))
            || ticket.is_some_and(|ticket| self.verify_ticket(ticket).is_some())
    }

    fn verify_ticket(&self, ticket: &str) -> Option<()> {
        let (name, tag) = ticket.split_once('.')?;
        let name = String::from_utf8(URL_SAFE_NO_PAD.decode(name).ok()?).ok()?;
        let key = key_of(self.state.users().hash_of(&name)?);
        hmac::verify(&key, PURPOSE, &URL_SAFE_NO_PAD.decode(tag).ok()?).ok()
    }

    /// Queues the check of a browser's password, under the same limits as any login.
    pub(crate) fn log_in_viewer(
        &mut self,
        now: Instant,
        client: ClientConnection,
        caller: Caller,
        (name, password): (String, Secret),
    ) {
        let body = RequestBody::LogIn { name, password, token: Secret::default(), caller };
        let request = Request { id: 0, time_left_ms: LOGIN_TIMEOUT_MS, unresponsive_leader: None, body };
        let mut pending = self.requests.accept(now, client, request);
        pending.is_viewer = true;
        if let Err(error) = self.passwords.push(pending) {
            self.viewer_logins.push((client, Err(error)));
        }
    }

    /// Completes a browser's login. `verdict` has the user's hash if the password has matched it.
    pub(super) fn on_viewer_checked(
        &mut self,
        pending: &PendingRequest,
        verdict: Result<Secret, RequestError>,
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

    /// Takes the logins of browsers that have finished since the last call.
    pub(crate) fn take_viewer_logins(&mut self) -> Vec<ViewerLogin> {
        std::mem::take(&mut self.viewer_logins)
    }
}

fn key_of(hash: &Secret) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, hash.expose())
}
