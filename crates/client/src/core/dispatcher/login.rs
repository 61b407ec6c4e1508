//! Logs the client in when a node asks for a user, and again whenever its token has ended.
//!
//! All calls that were rejected for lack of a user wait for a single login, and are then retried. A
//! write keeps its id, so it is still applied at most once.
//!
//! A node does not ask for a user if a request only [depends](Flag::PerUser) on one. A client that has
//! a user but no proof yet therefore sends it with [`Proof::Missing`]. A node rejects that only if
//! authentication is on.
//!
//! A login needs a leader, but a stale read does not. So if the login is slow, or the node cannot check
//! the token without a leader, that read carries the password instead.

use std::collections::BTreeSet;

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::account::Caller;
use kvstore_protocol::client::properties::{Flag, Subject};
use kvstore_protocol::client::users::{AuthError, Proof, Requester, Secret};
use kvstore_protocol::client::{LocalLogin, RequestBody, StoreError};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::call::{Call, CallId, Pending};
use super::calls::Wake;
use super::{DEFAULT_TIMEOUT, Dispatcher};
use crate::core::error::Error;

/// Each consecutive failed login delays the next login by this much more. With a wrong password,
/// lease renewals would otherwise cause many logins per second.
const FAILURE_PAUSE: Duration = Duration::from_millis(500);
/// The number of failed logins after which the pause between logins no longer grows.
const MAX_FAILURES: u32 = 20;
/// The minimum timeout of a login. A login needs a bcrypt check and a write, so the short timeout
/// of the read that triggered it might never be enough.
const MIN_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a stale read waits for a login.
const STALE_READ_WAIT: Duration = Duration::from_millis(300);

/// The client's credentials, and the state of its login.
///
/// Invariant: `waiting` is empty unless a login is `running`.
#[derive(Debug, Default)]
pub(super) struct Login {
    /// The user's name and password, and the random generator for its login tokens.
    user: Option<(String, Secret, StdRng)>,
    /// The name in the client's certificate, which identifies the user if there is no password.
    certified: Option<String>,
    proof: Option<Proof>,
    /// The id of the first request that was sent with `proof`.
    since: u64,
    /// The call of the login in progress, and the token that it creates.
    running: Option<(CallId, Secret)>,
    pub(super) waiting: BTreeSet<CallId>,
    /// The calls that continue without a user, because a node has not accepted the client's certificate
    /// as one.
    pub(super) anonymous: BTreeSet<CallId>,
    /// The number of logins that have failed since the last success.
    failures: u32,
    /// When the last login began.
    last_start: Instant,
    /// Whether a node has reported a cluster version that allows a [`LocalLogin`].
    pub(super) may_be_local: bool,
}

impl Login {
    pub(super) fn is_running(&self, call: CallId) -> bool {
        matches!(self.running, Some((running, _)) if running == call)
    }

    /// Returns when `pending` stops waiting for the login that is running.
    fn awaited_until(&self, pending: &Pending) -> Instant {
        if self.allows_local(pending) { self.last_start + STALE_READ_WAIT } else { Instant::MAX }
    }

    fn allows_local(&self, pending: &Pending) -> bool {
        self.may_be_local && matches!(&pending.asked, Call::Other(body) if body.is_stale_read())
    }

    /// Returns the password that the next attempt of `pending` must carry, if any.
    pub(super) fn local_for(&self, pending: &Pending, now: Instant) -> Option<Box<LocalLogin>> {
        let (name, password, _) = self.user.as_ref().filter(|_| self.allows_local(pending))?;
        let lacks_leader = pending.rejection == Some(Error::NoLeader)
            || self.running.is_some() && self.awaited_until(pending) <= now;
        let (name, password) = (name.clone(), password.clone());
        (lacks_leader && pending.requester == Requester::default())
            .then(|| Box::new(LocalLogin { name, password, caller: Caller::NONE }))
    }
}

impl Dispatcher {
    /// Makes the dispatcher log in as this user once the cluster asks for a user. `seed` must be
    /// random and secret, because the login tokens are derived from it.
    pub fn set_user(&mut self, name: String, password: Secret, seed: [u8; 32]) {
        self.login.user = Some((name, password, StdRng::from_seed(seed)));
    }

    /// Sets the common name in the client's certificate, if it has one.
    pub(crate) fn set_certified_name(&mut self, name: Option<String>) {
        if self.login.certified != name {
            self.login.certified = name;
            self.login.proof.take_if(|proof| matches!(proof, Proof::Certificate(_)));
        }
    }

    /// Returns the requester with which `pending` sends `body`: that of the call or, if that names no
    /// user, the client's user.
    pub(super) fn requester_for(&self, pending: &Pending, body: &RequestBody) -> Requester {
        let Login { user, certified, proof, anonymous, .. } = &self.login;
        let mut requester = pending.requester.clone();
        let has_user = !self.known.is_proxy && (user.is_some() || certified.is_some());
        if has_user && requester.proof.is_none() {
            requester.proof = match body.properties().subject {
                Subject::Status if body.has(Flag::PerUser) && !anonymous.contains(&pending.id) => {
                    Some(proof.clone().unwrap_or(Proof::Missing))
                }
                // The status needs no user, and must stay available while there is no leader to log in
                // with.
                Subject::Status => None,
                _ => proof.clone(),
            };
        }
        requester
    }

    /// Handles the denial of a call, and returns whether it is retried. Every user may make a request
    /// that only depends on one, so its denial means that the client's certificate names no user.
    pub(super) fn retry_without_user(&mut self, pending: &mut Pending, now: Instant) -> bool {
        let is_retried = matches!(&pending.asked, Call::Other(body) if body.has(Flag::PerUser))
            && matches!(self.login.proof, Some(Proof::Certificate(_)))
            && self.login.anonymous.insert(pending.id);
        if is_retried {
            pending.pause_until = Some(now);
        }
        is_retried
    }

    /// Handles the rejection of the attempt `request` for lack of a valid user. Returns whether the
    /// call is retried.
    pub(super) fn retry_with_user(
        &mut self,
        pending: &mut Pending,
        now: Instant,
        request: u64,
    ) -> bool {
        let login = &mut self.login;
        if request < login.since {
            // The attempt was sent before the client had its current credentials, so simply retry
            // it.
            pending.pause_until = Some(now);
        } else if self.known.is_proxy || pending.requester != Requester::default() {
            // A caller must never get the permissions of its proxy.
            return false;
        } else if let Some((name, password, rng)) = &mut login.user {
            login.waiting.insert(pending.id);
            self.pausing.remove(&pending.id);
            if login.running.is_none() {
                let token = Secret::new(rng.random::<[u8; 16]>());
                let body = RequestBody::LogIn {
                    name: name.clone(),
                    password: password.clone(),
                    token: token.clone(),
                    caller: Caller::NONE,
                };
                let start = now.max(login.last_start + FAILURE_PAUSE * login.failures);
                login.last_start = start;
                // A login whose response is lost must not hold up the calls that follow this one.
                let timeout = pending.deadline.since(now).clamp(MIN_TIMEOUT, DEFAULT_TIMEOUT);
                let call = self.begin(now, start + timeout, body);
                self.calls.wake(call, |login| login.pause_until = Some(start));
                self.login.running = Some((call, token));
            }
            pending.pause_until = Some(pending.deadline.min(self.login.awaited_until(pending)));
        } else if let (Some(name), None) = (&login.certified, &login.proof) {
            login.proof = Some(Proof::Certificate(name.clone()));
            login.since = self.next_request;
            pending.pause_until = Some(now);
        } else {
            return false;
        }
        true
    }

    /// Retries the calls that have waited for the login. If the login failed with an `error` that
    /// another login would also get, fails those calls instead.
    pub(super) fn on_login_finished(&mut self, error: Option<Error>) {
        let (_, token) = self.login.running.take().expect("a login was running");
        if error.is_none() {
            self.login.proof = Some(Proof::Token(token));
            self.login.since = self.next_request;
            self.login.failures = 0;
        }
        let is_final = |error: &Error| {
            !error.is_transient() && *error != Error::Store(StoreError::Auth(AuthError::NotEnabled))
        };
        let error = error.filter(is_final);
        if error.is_some() {
            self.login.failures = MAX_FAILURES.min(self.login.failures + 1);
        }
        for call in std::mem::take(&mut self.login.waiting) {
            let Some(mut pending) = self.calls.take(call) else { continue };
            if let Some(error) = &error {
                self.finish(&pending, Err(pending.early_error(error.clone())));
            } else {
                pending.pause_until = Some(Instant::ZERO);
                self.calls.put(pending, Wake::NOW);
            }
        }
    }
}
