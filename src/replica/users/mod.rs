//! The work on users that is not part of applying the log: checking requests and passwords, renewing the tokens
//! that are in use, and setting the root password that the operator has configured.

pub(super) mod audit;
mod authorization;
mod passwords;
mod switch;
mod viewers;

use std::collections::BTreeSet;

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::account::Account;
use kvstore_core::types::{LogIndex, Term};
use kvstore_protocol::client::users::{
    Author, MAX_TOKENS_PER_ENTRY, ROOT, Secret, TokenId, UserCommand,
};
use kvstore_protocol::client::{Command, Operation, RequestBody};
use kvstore_raft::Log;
use kvstore_wire::entry::Entry;

pub(super) use self::authorization::{Authorizer, is_checked_only_by_leader};
use self::passwords::Passwords;
pub use self::passwords::hash_password;
use self::switch::SwitchSearch;
pub(super) use self::viewers::ViewerLogin;
use super::requests::{PendingRequest, command_of};
use kvstore_store::{MAX_TOKENS, Users};

/// etcd's default for the TTL of a token.
const DEFAULT_TOKEN_TTL: Duration = Duration::from_secs(300);
/// A node reports the tokens that were used to the leader at most this many times per token TTL.
const REPORTS_PER_TTL: u32 = 16;
/// The pause before a node tries again to reach a leader, or to set the root password.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The most unapplied entries in which a new leader looks for changes of the users.
const MAX_EXAMINED_ENTRIES: u64 = 1_024;

/// A node's settings for passwords and tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UserOptions {
    /// How long a token stays valid without being used. It must be at least a second.
    pub token_ttl: Duration,
    /// The cost of new bcrypt hashes, from 4 to 31. Each step doubles the time of a check.
    pub bcrypt_cost: u32,
    /// The hash of the root password for a cluster that has never had users. The node serves no
    /// data until it is set.
    pub root_hash: Option<Secret>,
    /// Whether to set that password, and to turn authentication on, even if the cluster has users.
    pub resets_root: bool,
}

impl Default for UserOptions {
    fn default() -> Self {
        Self { token_ttl: DEFAULT_TOKEN_TTL, bcrypt_cost: 10, root_hash: None, resets_root: false }
    }
}

/// A node's state about users, apart from the replicated table of them.
pub(super) struct Authentication {
    pub(super) passwords: Passwords,
    pub(super) upkeep: UserUpkeep,
    pub(super) switch_search: SwitchSearch,
    /// The logins of browsers that have finished, until the server takes them.
    pub(super) viewer_logins: Vec<ViewerLogin>,
}

impl Authentication {
    /// Creates the state of a node that has recovered these log `entries`.
    pub(super) fn new(options: UserOptions, entries: &[Entry]) -> Self {
        Self {
            passwords: Passwords::new(options.bcrypt_cost),
            upkeep: UserUpkeep::new(options),
            switch_search: SwitchSearch::new(entries),
            viewer_logins: Vec::new(),
        }
    }

    /// Records that the request's token was used, and sets the account whose limits the request
    /// counts towards. A connection with a certificate keeps its own account. Otherwise a login
    /// counts towards its host, and any other request towards its user. Requests without a valid
    /// user share one account.
    pub(super) fn identify(&mut self, pending: &mut PendingRequest, users: &Users) {
        let name = match users.name_of(&pending.author) {
            Ok(None) => return,
            Ok(Some(name)) => {
                if let Author::Token(token) = pending.author {
                    self.upkeep.on_token_used(token);
                }
                name
            }
            Err(_) => "",
        };
        pending.account = match (pending.connection_account, &pending.request.body) {
            (Account::ANONYMOUS, RequestBody::LogIn { caller, .. }) => caller.client,
            (Account::ANONYMOUS, _) => Account::of_user(name),
            (account, _) => account,
        };
    }
}

/// Decides which [`UserCommand`]s this node sends to the leader. The leader acknowledges none of
/// them.
///
/// Invariants: `options.root_hash` is cleared once it has served its purpose. `used` has at most
/// [`MAX_TOKENS`] tokens.
#[derive(Default)]
pub(super) struct UserUpkeep {
    options: UserOptions,
    /// Whether the node was started with a root password, even one that is set by now.
    pub(super) was_given_root_password: bool,
    /// Whether the cluster has had users, but has authentication off. The root password then stays
    /// in `options`, so that the node serves no data until it has exited.
    pub(super) is_root_password_futile: bool,
    /// The tokens that were used since the last report.
    used: BTreeSet<TokenId>,
    next_report: Instant,
    /// The term in which this node last led, and the index of the last entry from earlier terms
    /// that may change the users.
    inherited_change: (Term, LogIndex),
}

impl UserUpkeep {
    pub(super) fn new(options: UserOptions) -> Self {
        Self { was_given_root_password: options.root_hash.is_some(), options, ..Self::default() }
    }

    /// Returns the token TTL to put in log entries, in milliseconds. It exceeds the configured TTL
    /// by the time that the use of a token may take to reach the log.
    pub(super) fn ttl_ms(&self) -> u64 {
        (self.options.token_ttl + self.max_report_delay()).as_millis() as u64
    }

    /// Returns how long the use of a token may take to reach the log.
    pub(super) fn max_report_delay(&self) -> Duration {
        2 * self.report_period()
    }

    /// Returns the time between two reports of used tokens. It does not grow with a TTL above the
    /// default, because unused tokens then fill the table of tokens, and only a recent report keeps
    /// a token from being evicted.
    fn report_period(&self) -> Duration {
        self.options.token_ttl.min(DEFAULT_TOKEN_TTL) / REPORTS_PER_TTL
    }

    /// Returns whether the configured root password has yet to be set.
    pub(super) fn has_root_password(&self) -> bool {
        self.options.root_hash.is_some()
    }

    pub(super) fn on_token_used(&mut self, token: TokenId) {
        if self.used.len() < MAX_TOKENS {
            self.used.insert(token);
        }
    }

    /// Returns when [`take_commands`](Self::take_commands) is due. `has_watches` says whether open
    /// watches may have tokens.
    pub(super) fn deadline(&self, has_watches: bool) -> Option<Instant> {
        (has_watches || !self.used.is_empty() || self.options.root_hash.is_some())
            .then_some(self.next_report)
    }

    /// Postpones the commands that are due, because they cannot be sent now.
    pub(super) fn postpone(&mut self, now: Instant) {
        self.next_report = now + RETRY_PAUSE;
    }

    /// Returns the commands to send to the leader. `users` must reflect every entry that was
    /// committed before this node started.
    pub(super) fn take_commands(&mut self, now: Instant, users: &Users) -> Vec<UserCommand> {
        let set_root = self
            .options
            .root_hash
            .clone()
            .filter(|_| !self.is_root_password_futile)
            .map(|hash| UserCommand::SetRoot { hash, revision: users.revision() });
        self.next_report =
            now + if set_root.is_some() { RETRY_PAUSE } else { self.report_period() };
        let used = Vec::from_iter(std::mem::take(&mut self.used));
        let renew = |tokens: &[TokenId]| UserCommand::RenewTokens {
            tokens: tokens.to_vec(),
            ttl_ms: self.ttl_ms(),
        };
        used.chunks(MAX_TOKENS_PER_ENTRY).map(renew).chain(set_root).collect()
    }

    /// Stops setting the root password once `users` show that it is set, or that it must not be.
    pub(super) fn observe(&mut self, users: &Users) {
        let Some(hash) = &self.options.root_hash else { return };
        let is_set = users.hash_of(ROOT) == Some(hash);
        if is_set && self.options.resets_root {
            log::warn!(
                "the root password has been reset. Remove --reset-root-password \
                 (`with_root_password_reset` if embedded), or every start resets it"
            );
        } else if is_set {
            log::info!("the root password is set, and authentication is on");
        } else if self.options.resets_root || users.revision() <= 1 {
            return;
        } else if !users.is_enabled() {
            // Setting the password would turn authentication on, and lock out running clients.
            self.is_root_password_futile = true;
            return;
        }
        self.options.root_hash = None;
    }

    /// Returns whether the leader of `term` has applied every change of the users that an earlier
    /// leader may have acknowledged. Waiting for all inherited entries instead would delay lease
    /// renewals after every election.
    pub(super) fn is_leader_current(&mut self, term: Term, log: &Log) -> bool {
        if log.term_at(log.applied()) == Some(term) {
            return true;
        }
        if self.inherited_change.0 != term {
            let last = log.last_index().0;
            let is_suspect = |index: &u64| {
                last - index >= MAX_EXAMINED_ENTRIES
                    || log.entry(LogIndex(*index)).is_none_or(may_change_users)
            };
            self.inherited_change =
                (term, LogIndex((log.applied().0 + 1..=last).rfind(is_suspect).unwrap_or(0)));
        }
        self.inherited_change.1 <= log.applied()
    }
}

fn may_change_users(entry: &Entry) -> bool {
    let Some(command) = command_of(entry) else { return false };
    matches!(command, Command::Users(UserCommand::SetRoot { .. }))
        || command
            .as_write()
            .is_some_and(|write| matches!(write.operation, Operation::ChangeUsers(_)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn use_of_a_token_with_a_long_ttl_is_reported_within_seconds() {
        let options = UserOptions { token_ttl: Duration::from_hours(24), ..UserOptions::default() };
        let mut upkeep = UserUpkeep::new(options);
        upkeep.take_commands(Instant::ZERO, &Users::default());
        upkeep.on_token_used(1);
        assert!(upkeep.deadline(false).unwrap() < Instant::ZERO + Duration::from_secs(20));
    }
}
