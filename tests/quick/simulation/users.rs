//! Users whose permissions change during faults: the changes, a model of their effects, and the
//! rules for verdicts.
//!
//! Clients with an even index log in as `root`. They run the whole workload, and change the users.
//! The other clients are *limited*: they log in as `app`, whose access to the keys of the
//! single-key workload comes and goes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use kvstore::client::unstable::dispatcher::{Completion, Dispatcher};
use kvstore::client::{Error, Rejection};
use kvstore::internals::replica::{UserOptions, hash_password};
use kvstore_core::time::Duration;
use kvstore_protocol::client::users::{
    Access, AuthError, Grant, ROOT, Secret, TokenId, UserChange, UserCommand,
};
use kvstore_protocol::client::{Command, KeyRange, Operation, Outcome, StoreError};
use kvstore_wire::entry::{Entry, Payload};
use ring::digest::{SHA256, digest};

use super::checker::violated;
use super::operations::{Asked, Record};
use super::rng::Rng;

/// The lowest cost that bcrypt allows.
const BCRYPT_COST: u32 = 4;
/// The name of the limited clients' user, and of its role.
const APP: &str = "app";
const PASSWORD: &[u8] = b"secret";

/// The changes with which a run begins, each with the error that it gets if it is requested a
/// second time.
static SETUP: LazyLock<[(UserChange, Option<AuthError>); 5]> = LazyLock::new(|| {
    let hash = Some(hash_password(PASSWORD, BCRYPT_COST, 0).expect("a short password"));
    let session_names = Grant { keys: KeyRange::prefix("client "), access: Access::Write };
    [
        (UserChange::AddUser(ROOT.into(), hash.clone()), Some(AuthError::UserExists)),
        (UserChange::GrantRole { user: ROOT.into(), role: ROOT.into() }, None),
        (UserChange::AddUser(APP.into(), hash), Some(AuthError::UserExists)),
        (UserChange::AddRole(APP.into()), Some(AuthError::RoleExists)),
        (UserChange::Grant(APP.into(), session_names), None),
    ]
});

/// Returns a node's settings for passwords and tokens.
pub(crate) fn options(token_ttl: Duration) -> UserOptions {
    UserOptions { token_ttl, bcrypt_cost: BCRYPT_COST, ..UserOptions::default() }
}

/// Returns whether a client is limited, if its run has users.
pub(crate) fn is_limited(client: usize) -> bool {
    client % 2 == 1
}

/// Returns the keys to which the access of the limited clients changes.
pub(crate) fn granted_keys() -> KeyRange {
    KeyRange::prefix("k")
}

/// Gives a client's dispatcher its user.
pub(crate) fn set_user(client: usize, dispatcher: &mut Dispatcher, rng: &mut Rng) {
    let name = if is_limited(client) { APP } else { ROOT };
    dispatcher.set_user(
        name.into(),
        Secret::new(PASSWORD),
        std::array::from_fn(|_| rng.u64() as u8),
    );
}

/// The permissions of the limited clients at one log index.
#[derive(Clone, Copy, Debug, Default)]
struct Permissions {
    is_enabled: bool,
    has_role: bool,
    access: Option<Access>,
}

impl Permissions {
    fn include(self, needed: Access) -> bool {
        !self.is_enabled
            || self.has_role && [Some(needed), Some(Access::ReadWrite)].contains(&self.access)
    }

    fn allow(self, record: &Record) -> bool {
        match record.asked {
            _ if !is_limited(record.client) => true,
            Asked::Status | Asked::Write(Operation::CloseSession { .. }) => true,
            Asked::Get { .. } | Asked::Scan { .. } => self.include(Access::Read),
            Asked::Write(Operation::Put { .. } | Operation::Delete { .. }) => {
                self.include(Access::Write)
            }
            Asked::Write(Operation::CompareAndSet { .. } | Operation::Add { .. }) => {
                self.include(Access::ReadWrite)
            }
            _ => !self.is_enabled,
        }
    }
}

/// The permissions and the tokens that follow from the committed history.
pub(crate) struct UserModel {
    /// The number of changes in [`SETUP`] that have been applied.
    setup_steps: usize,
    current: Permissions,
    /// The permissions after each entry.
    history: Vec<Permissions>,
    /// The cluster time until which each token must stay valid, in milliseconds.
    deadlines: BTreeMap<TokenId, u64>,
    /// The tokens that may have been invalid at some time after their login.
    ended: BTreeSet<TokenId>,
}

impl UserModel {
    pub(crate) fn new() -> Self {
        let (current, deadlines, ended) = Default::default();
        Self { setup_steps: 0, current, history: vec![current], deadlines, ended }
    }

    /// Sometimes draws a change. Turning authentication off ends all tokens, so that every client
    /// logs in again.
    pub(crate) fn draw(&self, rng: &mut Rng) -> Option<UserChange> {
        if let Some((change, _)) = SETUP.get(self.setup_steps) {
            return Some(change.clone());
        }
        let user = APP.to_owned();
        let role = APP.to_owned();
        let keys = granted_keys();
        Some(match rng.weighted(&[1, 1, 1, 6, 4, 2, 15]) {
            _ if !self.current.is_enabled => UserChange::Enable,
            0 => UserChange::Disable,
            1 => UserChange::RevokeRole { user, role },
            2 => UserChange::Revoke(role, keys),
            3 => UserChange::GrantRole { user, role },
            4 => UserChange::Grant(role, Grant { keys, access: Access::ReadWrite }),
            5 => UserChange::Grant(
                role,
                Grant { keys, access: rng.pick(&[Access::Read, Access::Write]) },
            ),
            _ => return None,
        })
    }

    /// Applies a change, and returns the outcome that it must have.
    pub(crate) fn change(&mut self, change: &UserChange) -> Outcome {
        let failed = |error| Outcome::Failed(StoreError::Auth(error));
        let current = &mut self.current;
        match (SETUP.iter().position(|(step, _)| step == change), change) {
            (Some(step), _) if step < self.setup_steps => {
                return SETUP[step].1.map_or(Outcome::Done, failed);
            }
            (Some(_), _) => self.setup_steps += 1,
            (_, UserChange::Enable) => current.is_enabled = true,
            (_, UserChange::Disable) => current.is_enabled = false,
            (_, UserChange::GrantRole { .. }) => current.has_role = true,
            (_, UserChange::RevokeRole { .. }) if current.has_role => current.has_role = false,
            (_, UserChange::RevokeRole { .. }) => return failed(AuthError::RoleNotGranted),
            (_, UserChange::Grant(_, grant)) => current.access = Some(grant.access),
            (_, UserChange::Revoke(..)) if current.access.is_some() => current.access = None,
            (_, UserChange::Revoke(..)) => return failed(AuthError::RangeNotGranted),
            _ => unreachable!("the workload does not send {change:?}"),
        }
        Outcome::Done
    }

    /// Records the permissions and the tokens after the next committed entry.
    pub(crate) fn follow(&mut self, entry: &Entry) {
        let now_ms = entry.timestamp.0;
        let is_enabled = self.current.is_enabled;
        self.history.push(self.current);
        let ended = self.deadlines.extract_if(.., |_, deadline| !is_enabled || *deadline <= now_ms);
        self.ended.extend(ended.map(|(id, _)| id));
        let (true, Payload::Command(command)) = (is_enabled, &entry.payload) else { return };
        match Command::decode(command.clone()).expect("committed commands can be read") {
            Command::Users(UserCommand::LogIn { token, ttl_ms, .. }) => {
                self.deadlines.insert(token, now_ms + ttl_ms);
            }
            Command::Users(UserCommand::RenewTokens { tokens, ttl_ms }) => {
                for id in tokens {
                    self.deadlines.entry(id).and_modify(|deadline| *deadline = now_ms + ttl_ms);
                }
            }
            _ => {}
        }
    }

    /// Checks that a client which logs in again has a reason to give up `token`.
    pub(crate) fn check_token_has_ended(&self, client: usize, token: &Secret) {
        let hash = digest(&SHA256, token.expose());
        let id =
            TokenId::from_le_bytes(*hash.as_ref().first_chunk().expect("SHA-256 has 32 bytes"));
        if !self.ended.contains(&id) {
            violated!(
                "tokens survive faults",
                "a node has rejected the valid token {id} of client {client}"
            );
        }
    }

    /// Checks the verdict on an operation that began when clients had seen the index `floor`.
    ///
    /// Another rule checks that only a stale read is served before `floor`. Together they show that
    /// a revocation holds on every node once it has returned.
    pub(crate) fn check_verdict(
        &self,
        record: &Record,
        floor: u64,
        result: &Result<Completion, Error>,
    ) {
        match (result, &record.asked) {
            (Ok(response), Asked::Get { .. } | Asked::Scan { .. }) => {
                self.check_allowed(record, response.index.0)
            }
            (
                Err(
                    error @ (Error::Store(StoreError::Auth(_))
                    | Error::Rejected { reason: Rejection::Denied, .. }),
                ),
                asked,
            ) => {
                let may_be_stale = matches!(
                    asked,
                    Asked::Get { stale: true, .. }
                        | Asked::Scan { stale: true, .. }
                        | Asked::Backup(_)
                );
                let mut possible = self.since(if may_be_stale { 0 } else { floor });
                if matches!(error, Error::Store(_))
                    || possible.all(|permissions| permissions.allow(record))
                {
                    violated!("permitted calls are not denied", "{record:?} failed with {error:?}");
                }
            }
            _ => {}
        }
    }

    /// Checks that an operation which read or wrote at `index` was permitted there.
    pub(crate) fn check_allowed(&self, record: &Record, index: u64) {
        let permissions = self.history[index as usize];
        if !permissions.allow(record) {
            violated!(
                "revocations hold",
                "{record:?} was served at {index}, despite {permissions:?}"
            );
        }
    }

    /// Checks that a client may receive the event of the entry at `index`. A later grant includes
    /// the history.
    pub(crate) fn check_event(&self, client: usize, index: u64) {
        if is_limited(client)
            && !self.since(index).any(|permissions| permissions.include(Access::Read))
        {
            violated!("revocations end watches", "client {client} received the event at {index}");
        }
    }

    /// Checks the denial of a watch that was opened when clients had seen the index `floor`.
    pub(crate) fn check_denied_watch(&self, client: usize, floor: u64) {
        if !is_limited(client)
            || self.since(floor).all(|permissions| permissions.include(Access::Read))
        {
            violated!(
                "permitted calls are not denied",
                "client {client} lost a watch that it opened at {floor}"
            );
        }
    }

    fn since(&self, index: u64) -> impl Iterator<Item = &Permissions> {
        self.history[index as usize..].iter()
    }
}
