//! Checks and hashes passwords, one at a time, on a thread of their own.
//!
//! bcrypt is slow on purpose, so the clients' hosts take turns. After a wrong password, that host's
//! next login waits for [`FAILURE_PAUSE`], whichever user it names. Among that host's waiting
//! logins, those for other users and from other connections then go first. Nothing is counted
//! against a user, because anyone could then lock that user out.
//!
//! A password that has been checked once is remembered, and recognised without bcrypt and without a
//! pause. Many clients can therefore log in together, and clients that retry an old password delay
//! no other login. That does not speed up guessing, because a repeated guess reveals nothing new.
//! The remembered passwords are looked up only in the host's turn. Otherwise a caller could test
//! many passwords quickly, by abandoning each login that gets no immediate response.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hint::black_box;
use std::sync::mpsc::Receiver;

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::account::{Account, Caller};
use kvstore_protocol::client::journal::JournalRequest;
use kvstore_protocol::client::users::{AuthError, MAX_PASSWORD_BYTES, MAX_USERS_AND_ROLES, Secret};
use kvstore_protocol::client::{RequestBody, RequestResult};
use kvstore_storage::{JobKind, Storage};
use kvstore_store::Users;
use kvstore_wire::layout::to_bytes;

use crate::replica::requests::{PendingRequest, digest_of};
use crate::replica::transport::{ClientConnection, at_limit, busy};

/// How long a host's logins wait after one of them has failed.
const FAILURE_PAUSE: Duration = Duration::from_millis(250);
/// The number of waiting requests, or of hosts, at which further logins are rejected.
const MAX_WAITING: usize = 4_096;
/// The most waiting requests of one host. A login needs no user, so one host must not fill the
/// queue in which a follower keeps its relayed requests.
const MAX_PER_HOST: usize = 256;

/// Returns the bcrypt hash of `password`. `salt` must be random. This takes about 60 ms at a `cost`
/// of 10.
///
/// # Errors
/// Fails if the password exceeds 72 bytes.
///
/// # Panics
/// If `cost` is not between 4 and 31.
pub fn hash_password(password: &[u8], cost: u32, salt: u128) -> Result<Secret, AuthError> {
    if password.len() > MAX_PASSWORD_BYTES {
        return Err(AuthError::PasswordTooLong);
    }
    let parts =
        bcrypt::hash_with_salt(password, cost, salt.to_le_bytes()).expect("the cost is valid");
    Ok(Secret::new(parts.format_for_version(bcrypt::Version::TwoA)))
}

/// The hash that belongs to a request's password, or the reason why there is none.
type CheckResult = RequestResult<Secret>;

/// The inputs for checking or hashing the password of one request.
#[derive(Clone)]
struct Check {
    name: String,
    password: Secret,
    /// The user's current hash, if there is one.
    hash: Option<Secret>,
    /// The salt for a new hash, or `None` for a login.
    salt: Option<u128>,
}

impl Check {
    fn new(pending: &PendingRequest, users: &Users) -> Self {
        let (name, password, salt) = parts_of(pending);
        let hash = users.hash_of(name).cloned();
        Self { name: name.to_owned(), password: password.clone(), hash, salt }
    }

    /// Returns a digest of the inputs of a password check. It includes the name, so that
    /// unknown users, which all lack a hash, are remembered separately like real ones.
    fn fingerprint(&self) -> u128 {
        let secrets = (self.hash.clone().unwrap_or_default(), self.password.clone());
        digest_of(&to_bytes(&(self.name.clone(), secrets)))
    }

    fn run(self, cost: u32) -> CheckResult {
        let password = self.password.expose();
        let hash = self.hash.unwrap_or_default();
        match (bcrypt::verify(password, &String::from_utf8_lossy(hash.expose())), self.salt) {
            // Setting the same password again keeps the hash, and with it the user's tokens.
            (Ok(true), _) => return Ok(hash),
            (_, Some(salt)) => return Ok(hash_password(password, cost, salt)?),
            (Ok(false), None) => {}
            // The duration of a failure must not reveal whether the user exists.
            (Err(_), None) => {
                let _ = black_box(hash_password(b"", cost, 0));
            }
        }
        Err(AuthError::WrongPassword.into())
    }
}

/// The requests that wait for a password to be checked or hashed.
///
/// Invariants: each host in `waiting` is also in exactly one of `ready`, `running` and `paused`.
/// `count` is the number of requests in `waiting`.
#[derive(Default)]
pub(crate) struct Passwords {
    cost: u32,
    waiting: BTreeMap<Account, VecDeque<PendingRequest>>,
    count: usize,
    ready: VecDeque<Account>,
    running: Option<(PendingRequest, Check, Receiver<CheckResult>)>,
    /// The hosts whose last login has failed, with the end of their pause, earliest first.
    paused: VecDeque<(Instant, Account)>,
    /// The fingerprints of the checks that have succeeded.
    matched: BTreeSet<u128>,
    /// The fingerprints of the logins that have failed. They are kept apart from `matched`, so that
    /// wrong guesses cannot evict a correct password.
    wrong: BTreeSet<u128>,
}

impl Passwords {
    pub(crate) fn new(cost: u32) -> Self {
        Self { cost, ..Self::default() }
    }

    /// Queues a request that has a password, unless that would exceed a limit.
    pub(crate) fn push(&mut self, pending: PendingRequest) -> RequestResult {
        let caller = caller_of(&pending);
        if self.is_full_for(&pending) {
            return Err(at_limit("waiting_logins", "too many logins are waiting"));
        }
        if !self.waiting.contains_key(&caller.client) {
            self.ready.push_back(caller.client);
        }
        self.waiting.entry(caller.client).or_default().push_back(pending);
        self.count += 1;
        Ok(())
    }

    fn is_full_for(&self, pending: &PendingRequest) -> bool {
        let caller = caller_of(pending);
        let of_host = self.waiting.get(&caller.client).into_iter().flatten();
        let free = MAX_PER_HOST - of_host.clone().count();
        // Limit the share of the host's queue that one user or connection may hold. A waiting login
        // with both the same user and the same connection counts twice, which leaves capacity for
        // that user's other connections too.
        let held = of_host.map(|other| similarity(pending, other)).sum();
        !caller.client.may_take(1, held, free)
            || caller != Caller::NONE && self.count.max(self.waiting.len()) >= MAX_WAITING
    }

    pub(crate) fn on_client_gone(&mut self, client: ClientConnection) {
        for queue in self.waiting.values_mut() {
            queue.retain(|pending| pending.client != client);
        }
        self.count = self.waiting.values().map(VecDeque::len).sum();
    }

    /// Returns when the next host's pause ends. A running check needs no timer, because its thread
    /// wakes the event loop.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.paused.front().map(|(until, _)| *until)
    }

    /// Returns the next request that is finished, with its result. If there is none, starts the
    /// next check.
    pub(crate) fn next_finished(
        &mut self,
        now: Instant,
        users: &Users,
        storage: &mut Storage,
    ) -> Option<(PendingRequest, CheckResult)> {
        while let Some((_, host)) = self.paused.pop_front_if(|(until, _)| *until <= now) {
            self.ready.push_back(host);
        }
        while self.running.is_none() {
            let host = self.ready.pop_front()?;
            let Some(pending) = self.waiting.get_mut(&host).and_then(VecDeque::pop_front) else {
                self.waiting.remove(&host);
                continue;
            };
            self.count -= 1;
            let check = Check::new(&pending, users);
            let fingerprint = check.fingerprint();
            let result = match &check.hash {
                _ if pending.is_overdue(now) => {
                    Err(busy("the deadline passed while other passwords were checked"))
                }
                Some(hash) if self.matched.contains(&fingerprint) => Ok(hash.clone()),
                _ if check.salt.is_none() && self.wrong.contains(&fingerprint) => {
                    Err(AuthError::WrongPassword.into())
                }
                _ => {
                    let (job, cost) = (check.clone(), self.cost);
                    let result = storage.run_as(JobKind::Passwords, move || job.run(cost));
                    self.running = Some((pending, check, result));
                    break;
                }
            };
            self.ready.push_back(host);
            return Some((pending, result));
        }
        self.take_result(now)
    }

    fn take_result(&mut self, now: Instant) -> Option<(PendingRequest, CheckResult)> {
        let result = self.running.as_ref()?.2.try_recv().ok()?;
        let (pending, check, _) = self.running.take()?;
        let host = caller_of(&pending).client;
        if let Ok(hash) = &result {
            remember(&mut self.matched, &Check { hash: Some(hash.clone()), ..check });
            self.ready.push_back(host);
        } else {
            if check.salt.is_none() {
                // The time that bcrypt takes limits the rate of these lines. An unknown name is
                // left out, because it may be a password that was typed in the wrong place.
                match check.hash {
                    Some(_) => log::info!("wrong password user={:?}", check.name),
                    None => {
                        log::info!("login failed for a user that is unknown or has no password")
                    }
                }
                remember(&mut self.wrong, &check);
            }
            self.paused.push_back((now + FAILURE_PAUSE, host));
            let queue = self.waiting.get_mut(&host).expect("a running host has a queue");
            queue.make_contiguous().sort_by_key(|other| similarity(&pending, other));
        }
        Some((pending, result))
    }
}

/// Returns the caller in whose queue a request waits. All requests to hash a new password share one
/// queue of their own, so that logins cannot crowd them out.
fn caller_of(pending: &PendingRequest) -> Caller {
    match pending.request.body {
        RequestBody::LogIn { caller, .. }
        | RequestBody::ExportAs { caller, .. }
        | RequestBody::Journal(JournalRequest::ReadAs { caller, .. }) => caller,
        _ => pending.request.options.login.as_ref().map_or(Caller::NONE, |login| login.caller),
    }
}

/// Returns the user and the password of a request, and its salt unless it is a login.
fn parts_of(pending: &PendingRequest) -> (&str, &Secret, Option<u128>) {
    match &pending.request.body {
        RequestBody::LogIn { name, password, .. }
        | RequestBody::ExportAs { name, password, .. }
        | RequestBody::Journal(JournalRequest::ReadAs { name, password, .. }) => {
            (name, password, None)
        }
        RequestBody::HashPassword { name, password, salt } => (name, password, Some(*salt)),
        _ if let Some(login) = &pending.request.options.login => {
            (&login.name, &login.password, None)
        }
        _ => unreachable!("only requests with a password are queued"),
    }
}

/// Counts what two requests have in common: one for their user, and one for their connection.
fn similarity(first: &PendingRequest, second: &PendingRequest) -> usize {
    usize::from(parts_of(first).0 == parts_of(second).0)
        + usize::from(caller_of(first) == caller_of(second))
}

/// Adds the fingerprint of `check` to `known`, which has space for one password of every user.
fn remember(known: &mut BTreeSet<u128>, check: &Check) {
    if known.len() == MAX_USERS_AND_ROLES {
        known.clear();
    }
    known.insert(check.fingerprint());
}

impl Passwords {
    /// Asserts the invariants that are cheap to check.
    pub(crate) fn check_invariants(&self) {
        let count: usize = self.waiting.values().map(VecDeque::len).sum();
        assert_eq!(self.count, count, "the waiting logins are miscounted");
        let hosts = self.ready.len() + usize::from(self.running.is_some()) + self.paused.len();
        assert_eq!(self.waiting.len(), hosts, "each host must be ready, running or paused");
    }
}
