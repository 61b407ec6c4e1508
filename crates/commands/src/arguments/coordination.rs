//! The arguments of the commands for transactions, watches, leases, registrations, locks and
//! elections.

use std::ffi::OsString;
use std::time::Duration;

use clap::{Args, Subcommand};
use jiff::{Span, SpanRelativeTo};
use kvstore_client::LockMode;
use kvstore_core::types::LeaseId;

/// The options of `put` that attach the key to a lease.
#[derive(Debug, Args)]
pub(crate) struct PutLease {
    /// Delete the key after this time, such as 10s; at least 500ms
    #[arg(long, value_name = "D", value_parser = parse_duration, conflicts_with = "lease")]
    pub(crate) ttl: Option<Duration>,
    /// Delete the key when this lease ends
    #[arg(long, value_name = "ID", value_parser = lease_id)]
    pub(crate) lease: Option<LeaseId>,
}

/// The arguments of `ttl`.
#[derive(Debug, Args)]
pub(crate) struct TtlArguments {
    /// The key
    #[arg(allow_negative_numbers = true)]
    pub(crate) key: OsString,
    /// Delete the key after this time from now, such as 10s
    #[arg(value_name = "D", value_parser = parse_duration)]
    pub(crate) ttl: Option<Duration>,
    /// Make the key permanent
    #[arg(long, conflicts_with = "ttl")]
    pub(crate) remove: bool,
}

impl TtlArguments {
    pub(crate) fn is_write(&self) -> bool {
        self.ttl.is_some() || self.remove
    }
}

/// The arguments of `register`.
#[derive(Debug, Args)]
pub(crate) struct RegisterArguments {
    /// The key, such as services/web/HOST. It must not be directly below the name of a lock
    #[arg(allow_negative_numbers = true)]
    pub(crate) key: OsString,
    /// The value, such as the service's address
    #[arg(allow_negative_numbers = true)]
    pub(crate) value: OsString,
    /// How long the key outlives a machine that has died or is cut off; at least 500ms
    #[arg(long, value_name = "D", value_parser = parse_duration, default_value = "10s")]
    pub(crate) ttl: Duration,
    /// Keep the key only while this shell command succeeds, such as 'curl -fs localhost:8000'
    #[arg(long, value_name = "CHECK", value_parser = check)]
    pub(crate) check: Option<String>,
    /// The time between the starts of two checks. A check that takes longer is killed, and has failed
    #[arg(long, value_name = "D", value_parser = interval, default_value = "2s", requires = "check")]
    pub(crate) check_interval: Duration,
    /// The program to run and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub(crate) program: Vec<OsString>,
}

/// The arguments of `txn`.
#[derive(Debug, Args)]
pub(crate) struct TxnArguments {
    /// A condition, such as 'value(KEY) = V'. Compare value, number, version, create or mod with =,
    /// !=, < or >. A missing key has number and version 0
    #[arg(long = "if", value_name = "COND")]
    pub(crate) conditions: Vec<OsString>,
    /// An operation that runs if all conditions hold: 'put KEY VALUE [--ttl D]', 'delete KEY' or
    /// 'get KEY'. Quote KEY and VALUE as in a shell
    #[arg(long, value_name = "OP")]
    pub(crate) then: Vec<OsString>,
    /// An operation that runs if any condition does not hold
    #[arg(long = "else", value_name = "OP")]
    pub(crate) otherwise: Vec<OsString>,
}

impl TxnArguments {
    pub(crate) fn is_empty(&self) -> bool {
        self.conditions.is_empty() && self.then.is_empty() && self.otherwise.is_empty()
    }
}

/// The arguments of `watch`.
#[derive(Debug, Args)]
pub(crate) struct WatchArguments {
    /// The key to watch
    #[arg(allow_negative_numbers = true)]
    pub(crate) key: OsString,
    /// Watch all keys that start with KEY
    #[arg(long)]
    pub(crate) prefix: bool,
    /// Start with the changes at revision R [default: the next change]
    #[arg(long, value_name = "R")]
    pub(crate) from: Option<u64>,
    /// Exit after N events
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) count: Option<u64>,
}

/// The subcommands of `kv_client lease`.
#[derive(Debug, Subcommand)]
pub(crate) enum LeaseCommand {
    /// Create a lease and print its id
    Grant {
        /// How long the lease lives without a renewal, such as 10s; at least 500ms
        #[arg(long, value_name = "D", value_parser = parse_duration)]
        ttl: Duration,
    },
    /// Renew a lease until interrupted, through any outage
    KeepAlive {
        /// The lease id, 16 hexadecimal digits
        #[arg(value_parser = lease_id)]
        id: LeaseId,
        /// Renew the lease once and exit
        #[arg(long)]
        once: bool,
    },
    /// Print the TTL of a lease and its remaining time
    Ttl {
        /// The lease id, 16 hexadecimal digits
        #[arg(value_parser = lease_id)]
        id: LeaseId,
    },
    /// End a lease and delete its keys
    Revoke {
        /// The lease id, 16 hexadecimal digits
        #[arg(value_parser = lease_id)]
        id: LeaseId,
    },
    /// Print the id of every lease, except those that --ttl has made for a key
    List,
    /// Set the maximum number of leases in the cluster, which is 262144 at first
    Limit {
        /// The new limit. Existing leases stay, even if there are more
        #[arg(value_name = "N")]
        max_leases: u64,
    },
}

/// The options that limit the wait of `lock` and `elect`.
#[derive(Debug, Args)]
pub(crate) struct LockWait {
    /// Exit with 1 instead of waiting if the lock is held
    #[arg(short, long)]
    no_wait: bool,
    /// Exit with 1 if the lock is still held after this time, such as 30s [default: no limit]
    ///
    /// The first attempt is always completed, so a free lock is taken even if that takes longer. After
    /// an outage, the exit status is 4. 0s is the same as --no-wait.
    #[arg(long, value_name = "D", value_parser = parse_duration, conflicts_with = "no_wait")]
    wait: Option<Duration>,
    /// Exit with N instead of 1 if the lock is held, to tell that from a failure of COMMAND
    #[arg(short = 'E', long, value_name = "N", default_value_t = 1, hide_default_value = true)]
    pub(crate) conflict_exit_code: u8,
}

impl LockWait {
    pub(crate) fn limit(&self) -> Option<Duration> {
        if self.no_wait { Some(Duration::ZERO) } else { self.wait }
    }
}

/// The arguments of `lock`.
#[derive(Debug, Args)]
pub(crate) struct LockArguments {
    /// The name of the lock. Its keys are NAME/LEASE_ID
    #[arg(allow_negative_numbers = true)]
    pub(crate) name: OsString,
    /// How long the lock outlives a holder that has died or is cut off; at least 500ms
    #[arg(long, value_name = "D", value_parser = parse_duration, default_value = "10s")]
    pub(crate) ttl: Duration,
    #[command(flatten)]
    pub(crate) wait: LockWait,
    /// Let up to N callers hold the lock together. All must give the same N
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    slots: Option<u32>,
    /// Hold the lock together with any number of other readers, but with no caller that omits this
    #[arg(short, long, conflicts_with = "slots")]
    shared: bool,
    /// Release the lock as soon as COMMAND exits, and leave its background processes running, like
    /// `flock --close`
    #[arg(long)]
    pub(crate) close: bool,
    /// The program to run and its arguments. $KVSTORE_LOCK_TOKEN is set to the fencing token
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub(crate) program: Vec<OsString>,
}

impl LockArguments {
    pub(crate) fn mode(&self) -> LockMode {
        match self.slots {
            Some(slots) => LockMode::Slots(slots),
            None if self.shared => LockMode::Shared,
            None => LockMode::Exclusive,
        }
    }
}

/// The arguments of `elect`.
#[derive(Debug, Args)]
pub(crate) struct ElectArguments {
    /// The name of the election. Its keys are NAME/LEASE_ID
    #[arg(allow_negative_numbers = true)]
    pub(crate) name: OsString,
    /// The value that observers see while this process is the leader, such as its address
    #[arg(required_unless_present = "observe", allow_negative_numbers = true)]
    pub(crate) value: Option<OsString>,
    /// How long the leadership outlives a leader that has died or is cut off; at least 500ms
    #[arg(long, value_name = "D", value_parser = parse_duration, default_value = "10s")]
    pub(crate) ttl: Duration,
    #[command(flatten)]
    pub(crate) wait: LockWait,
    /// Print the value of the current leader and of each later one, instead of campaigning
    #[arg(long, conflicts_with_all = ["value", "ttl", "no_wait", "wait", "conflict_exit_code", "program"])]
    observe: bool,
    /// The program to run and its arguments. $KVSTORE_LOCK_TOKEN is set to the fencing token
    #[arg(last = true, required_unless_present = "observe", value_name = "COMMAND")]
    pub(crate) program: Vec<OsString>,
}

/// Parses a duration such as `500ms`, `1.5s` or `1h30m`, and rounds it down to milliseconds.
///
/// # Errors
/// Returns a message for the user if `text` is negative or is not a duration.
pub fn parse_duration(text: &str) -> Result<Duration, &'static str> {
    // Reject a text such as `03:12:00`. jiff accepts it as a duration, but a user of
    // `events --since` means a time of day.
    let parsed = text.parse::<Span>().ok().filter(|_| !text.contains(':'));
    parsed
        .and_then(|span| span.to_duration(SpanRelativeTo::days_are_24_hours()).ok())
        .and_then(|duration| duration.as_millis().try_into().ok())
        .map(Duration::from_millis)
        .ok_or("a duration is a number and a unit, such as 500ms, 10s, 1m30s, 2h or 30d")
}

fn interval(text: &str) -> Result<Duration, &'static str> {
    Some(parse_duration(text)?).filter(|it| !it.is_zero()).ok_or("an interval is at least 1ms")
}

/// Rejects an empty check, which an unset variable produces, and which would always pass.
fn check(text: &str) -> Result<String, &'static str> {
    if text.trim().is_empty() { Err("the check is empty") } else { Ok(text.to_owned()) }
}

/// Parses a lease id. Rejects zero, which means "no lease" in the protocol: `put --lease` would
/// then write a key that never expires.
fn lease_id(text: &str) -> Result<LeaseId, &'static str> {
    let id = text.parse().ok().filter(|id| *id != LeaseId::NONE);
    id.ok_or("a lease id is 16 hexadecimal digits, not all zero, as `lease grant` prints it")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_has_a_unit_and_is_not_negative() {
        for (text, millis) in [
            ("500ms", 500),
            ("10s", 10_000),
            ("5m", 300_000),
            ("2h", 7_200_000),
            ("1m30s", 90_000),
            ("1h0m0.5s", 3_600_500),
            ("1.001s", 1_001),
            ("2000us", 2),
            ("10 sec", 10_000),
            ("30d", 2_592_000_000),
            ("1d12h", 129_600_000),
        ] {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(millis)));
        }
        for text in [
            "",
            "10",
            "s",
            "1.2.3s",
            ".s",
            "-1s",
            "1m30",
            "1e3s",
            "1mo",
            "03:12:00",
            "99999999999999999999h",
        ] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
    }
}
