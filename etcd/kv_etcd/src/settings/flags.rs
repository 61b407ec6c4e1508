//! Every flag of etcd 3.5 and 3.6, and what `kv_etcd` does with it. The few flags that only older
//! versions have are included, because they remain in old configuration files.
//!
//! [`effective`] describes the flags that have an effect, and this module lists the rest. In both,
//! an entry without `=` is a boolean. A leading `?` means that the flag is also accepted with the
//! prefix `experimental-`, which etcd 3.6 has dropped.

use super::effective::{self, Description};
use super::treatment::Treatment::{self, Ignored, Rejected};
use kv_gateway::api::API_VERSION;

/// One flag of the table.
#[derive(Clone, Copy)]
pub(super) struct Flag {
    /// The name without dashes, and without an optional `experimental-`.
    pub(super) name: &'static str,
    /// Whether the flag is a boolean, which never takes the next argument as its value.
    pub(super) is_switch: bool,
    pub(super) treatment: Treatment,
}

/// The most columns in a line of `--help`.
const HELP_WIDTH: usize = 80;

/// The groups of flags that are ignored or rejected, each with its heading in `--help`.
const WITHOUT_EFFECT: &[(&str, Treatment, &str)] = &[
    (
        "Storage",
        Ignored,
        "snapshot-count= ?snapshot-catchup-entries= experimental-snapshot-catch-up-entries=
         max-snapshots= max-wals= backend-batch-interval= backend-batch-limit=
         ?backend-bbolt-freelist-type= ?memory-mlock ?compaction-batch-limit=
         ?compaction-sleep-interval= ?bootstrap-defrag-threshold-megabytes=
         experimental-stop-grpc-service-on-defrag experimental-txn-mode-write-with-shared-buffer",
    ),
    (
        "Consensus and integrity",
        Ignored,
        "pre-vote strict-reconfig-check initial-election-tick-advance
         ?downgrade-check-time= experimental-initial-corrupt-check ?corrupt-check-time=
         experimental-compact-hash-check-enabled ?compact-hash-check-time=
         experimental-enable-lease-checkpoint experimental-enable-lease-checkpoint-persist
         feature-gates=",
    ),
    (
        "Connections",
        Ignored,
        "grpc-keepalive-min-time= socket-reuse-address raft-read-timeout= raft-write-timeout=
         experimental-set-member-localaddr",
    ),
    // These are not needed, because the gateway rejects every request from a web page, and does not
    // dial its own listener as etcd's does.
    (
        "Security features that need no setting",
        Ignored,
        "cors= client-cert-file= client-key-file= self-signed-cert-validity=
         ?peer-skip-client-san-verification",
    ),
    (
        "Diagnostics",
        Ignored,
        "logger= log-output= log-package-levels= debug metrics= enable-pprof
         ?enable-distributed-tracing ?distributed-tracing-address=
         ?distributed-tracing-service-name= ?distributed-tracing-instance-id=
         ?distributed-tracing-sampling-rate=",
    ),
    (
        "The v2 API, and details of discovery and proxies",
        Ignored,
        "enable-v2 experimental-enable-v2v3= v2-deprecation= proxy-failure-wait=
         proxy-refresh-interval= proxy-dial-timeout= proxy-write-timeout= proxy-read-timeout=
         discovery-fallback= discovery-proxy= discovery-srv-name= discovery-dial-timeout=
         discovery-request-timeout= discovery-keepalive-time= discovery-keepalive-timeout=
         discovery-insecure-transport discovery-insecure-skip-tls-verify discovery-cert=
         discovery-key= discovery-cacert= discovery-user= discovery-password=",
    ),
    (
        "Discovery",
        Rejected("list the members in --initial-cluster"),
        "discovery= discovery-srv= discovery-token= discovery-endpoints=",
    ),
    (
        "The former access file",
        Rejected(
            "the cluster now keeps its users. Set ETCD_ROOT_PASSWORD instead on all members, and \
             then create the users with etcdctl. See etcd/docs/users.md",
        ),
        "access=",
    ),
    ("Proxies", Rejected("give the clients the members' URLs"), "proxy="),
    (
        "Removed from etcd",
        Rejected("use --trusted-ca-file or --peer-trusted-ca-file"),
        "ca-file= peer-ca-file=",
    ),
];

/// Returns the name in an entry of a table.
pub(super) fn name_of(entry: &str) -> &str {
    let entry = entry.trim_start_matches('?');
    entry.split_once('=').map_or(entry, |(name, _)| name)
}

/// Returns the entries of both tables, each with its flag.
fn entries() -> impl Iterator<Item = (&'static str, Flag)> {
    let effective = effective::GROUPS
        .iter()
        .flat_map(|&(_, treatment, flags)| flags.iter().map(move |flag| (flag.entry, treatment)));
    let others = WITHOUT_EFFECT.iter().flat_map(|&(_, treatment, entries)| {
        entries.split_whitespace().map(move |entry| (entry, treatment))
    });
    effective.chain(others).map(|(entry, treatment)| {
        (entry, Flag { name: name_of(entry), is_switch: !entry.contains('='), treatment })
    })
}

/// Returns every flag, including those that are ignored or rejected.
pub(super) fn all() -> impl Iterator<Item = Flag> {
    entries().map(|(_, flag)| flag)
}

/// Returns the flag that is spelled `given`, without dashes.
pub(super) fn find(given: &str) -> Option<Flag> {
    entries().find_map(|(entry, flag)| {
        let is_alias =
            entry.starts_with('?') && given.strip_prefix("experimental-") == Some(flag.name);
        (given == flag.name || is_alias).then_some(flag)
    })
}

/// Returns the output of `--help`. Each flag that has an effect starts a line, because envtest
/// looks there for `--unsafe-no-fsync`.
pub(super) fn help() -> String {
    let mut text = "\
Runs a member of a kvstore cluster with etcd's settings.

Usage: kv_etcd [FLAGS] [--check-conversion SNAPSHOT] | --version | --help

--check-conversion only reports whether these flags can convert etcd's data, and
how fast.

Each flag is also a variable, such as ETCD_DATA_DIR, and a key of the YAML in
--config-file. Commas separate the items of a LIST and of URLS. A DURATION is
written like 500ms or 1h30m. To turn a flag off, write --FLAG=false.
etcd/docs/kv-etcd.md lists the differences from etcd.
"
    .to_owned();
    for (heading, _, flags) in effective::GROUPS {
        text.extend(["\n", heading, ":\n"]);
        for Description { entry, default, meaning } in *flags {
            text.extend(["  --", &entry.trim_start_matches('?').replacen('=', " ", 1), "\n"]);
            let default = format!("[default: {default}]");
            text += &wrap("      ", meaning.split(' ').chain([default.as_str()]));
        }
    }
    text += "\nThe remaining flags have no effect. An ignored one is named in the log, and one\n\
             that is not supported stops the start.\n";
    for (heading, treatment, entries) in WITHOUT_EFFECT {
        let note = if *treatment == Ignored { "ignored" } else { "not supported" };
        text.extend(["\n", heading, " (", note, "):\n"]);
        text +=
            &wrap("  ", entries.split_whitespace().map(|entry| format!("--{}", name_of(entry))));
    }
    text
}

/// Joins `words` into lines of at most [`HELP_WIDTH`] columns, each of which starts with `indent`.
fn wrap(indent: &str, words: impl Iterator<Item = impl AsRef<str>>) -> String {
    let mut lines = Vec::<String>::new();
    for word in words {
        let word = word.as_ref();
        match lines.last_mut() {
            Some(line) if line.len() + 1 + word.len() <= HELP_WIDTH => line.extend([" ", word]),
            _ => lines.push(format!("{indent}{word}")),
        }
    }
    lines.join("\n") + "\n"
}

/// Returns the output of `--version`. Launchers parse its first line.
pub(super) fn version() -> String {
    let release = env!("CARGO_PKG_VERSION");
    format!(
        "etcd Version: {API_VERSION}\nThis is not etcd, but kvstore {release}, which serves etcd's \
         API.\n"
    )
}
