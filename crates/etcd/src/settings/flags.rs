//! Every flag of etcd 3.5 and 3.6, and what `kv_etcd` does with it. The few flags that only older
//! versions have are included, because they remain in old configuration files.

use self::Treatment::{Ignored, Rejected, Security, Used};
use kv_gateway::api::API_VERSION;

/// What `kv_etcd` does with a flag.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Treatment {
    /// The flag takes effect.
    Used,
    /// The flag restricts access, so it either takes effect or stops the start.
    Security,
    /// The flag is only named in the log. Ignoring it grants no access that etcd would deny.
    Ignored,
    /// Any value but `off` stops the start, with this advice.
    Rejected(&'static str),
}

/// One flag of the table.
#[derive(Clone, Copy)]
pub(super) struct Flag {
    /// The name without dashes, and without an optional `experimental-`.
    pub(super) name: &'static str,
    /// Whether the flag is a boolean, which never takes the next argument as its value.
    pub(super) is_switch: bool,
    pub(super) treatment: Treatment,
}

/// The groups of flags, each with its heading in `--help`. A flag without `=` is a boolean. A
/// leading `?` means that the flag is also accepted with the prefix `experimental-`, which etcd 3.6
/// has dropped.
const TABLE: &[(&str, Treatment, &str)] = &[
    ("Member", Used, "config-file=FILE name=NAME data-dir=DIR wal-dir=DIR"),
    ("Log", Used, "log-level=LEVEL log-format=json|console log-outputs=LIST"),
    (
        "Listeners",
        Used,
        "listen-client-urls=URLS advertise-client-urls=URLS listen-client-http-urls=URLS
         listen-metrics-urls=URLS listen-peer-urls=URLS",
    ),
    (
        "First start",
        Used,
        "initial-advertise-peer-urls=URLS initial-cluster=NAME=URL,...
         initial-cluster-state=new|existing initial-cluster-token=TEXT",
    ),
    (
        "Timeouts and limits",
        Used,
        "heartbeat-interval=MS election-timeout=MS quota-backend-bytes=BYTES max-request-bytes=BYTES
         max-txn-ops=N max-concurrent-streams=N
         auto-compaction-mode=periodic|revision auto-compaction-retention=HOURS|DURATION
         ?watch-progress-notify-interval=DURATION ?warning-unary-request-duration=DURATION",
    ),
    ("Threads (etcd has no such flag)", Used, "gateway-loops=N"),
    (
        "Client security",
        Security,
        "cert-file=FILE key-file=FILE trusted-ca-file=FILE client-cert-auth client-crl-file=FILE
         client-cert-allowed-hostname=LIST auto-tls host-whitelist=LIST enable-grpc-gateway",
    ),
    (
        "Peer security",
        Security,
        "peer-cert-file=FILE peer-key-file=FILE peer-trusted-ca-file=FILE peer-client-cert-auth
         peer-client-cert-file=FILE peer-client-key-file=FILE peer-crl-file=FILE
         peer-cert-allowed-cn=LIST peer-cert-allowed-hostname=LIST peer-auto-tls",
    ),
    (
        "All TLS",
        Security,
        "tls-min-version=TLS1.2|TLS1.3 tls-max-version=TLS1.2|TLS1.3 cipher-suites=LIST",
    ),
    ("Users", Security, "root-password=TEXT root-password-file=FILE reset-root-password"),
    ("Logins", Used, "auth-token=simple auth-token-ttl=SECONDS bcrypt-cost=N"),
    ("Unsafe: these can lose acknowledged writes", Used, "force-new-cluster unsafe-no-fsync"),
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
        "pre-vote strict-reconfig-check initial-election-tick-advance ?max-learners=
         ?downgrade-check-time= experimental-initial-corrupt-check ?corrupt-check-time=
         experimental-compact-hash-check-enabled ?compact-hash-check-time=
         experimental-enable-lease-checkpoint experimental-enable-lease-checkpoint-persist
         feature-gates=",
    ),
    (
        "Connections",
        Ignored,
        "grpc-keepalive-min-time= grpc-keepalive-interval= grpc-keepalive-timeout=
         socket-reuse-port socket-reuse-address raft-read-timeout= raft-write-timeout=
         experimental-set-member-localaddr",
    ),
    // The gateway rejects every request from a web page, and does not dial itself.
    (
        "Security features that need no setting",
        Ignored,
        "cors= client-cert-file= client-key-file= self-signed-cert-validity=
         ?peer-skip-client-san-verification",
    ),
    (
        "Diagnostics",
        Ignored,
        "logger= log-output= log-package-levels= debug enable-log-rotation
         log-rotation-config-json= metrics= enable-pprof ?warning-apply-duration=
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
             then create the users with etcdctl. See docs/reference/users.md",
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

/// Returns the flag that is spelled `given`, without dashes.
pub(super) fn find(given: &str) -> Option<Flag> {
    TABLE.iter().find_map(|&(_, treatment, entries)| {
        entries.split_whitespace().find_map(|entry| {
            let name = entry.trim_start_matches('?').split('=').next()?;
            let is_alias =
                entry.starts_with('?') && given.strip_prefix("experimental-") == Some(name);
            (given == name || is_alias).then_some(Flag {
                name,
                is_switch: !entry.contains('='),
                treatment,
            })
        })
    })
}

/// Returns the output of `--help`. Each flag starts a line, because envtest looks there for
/// `--unsafe-no-fsync`.
pub(super) fn help() -> String {
    let mut text =
        "Runs a member of a kvstore cluster with etcd's settings, by default on localhost:2379.\n\n\
         Usage: kv_etcd [FLAGS] [--check-conversion SNAPSHOT] | --version | --help\n\n\
         --check-conversion only reports whether these flags can convert etcd's data, and how \
         fast.\n\n\
         The flags have etcd's meanings; docs/reference/kv-etcd.md lists the differences.\n\
         Each is also a variable, such as ETCD_DATA_DIR, and a key of the YAML in --config-file.\n"
            .to_owned();
    for (heading, treatment, entries) in TABLE {
        let note = match treatment {
            Used | Security => "",
            Ignored => " (ignored)",
            Rejected(_) => " (not supported)",
        };
        text.extend(["\n", heading, note, ":\n"]);
        for entry in entries.split_whitespace() {
            text.extend(["  --", &entry.trim_matches(['?', '=']).replacen('=', " ", 1), "\n"]);
        }
    }
    text
}

/// Returns the output of `--version`. Launchers parse its first line.
pub(super) fn version() -> String {
    let release = env!("CARGO_PKG_VERSION");
    format!(
        "etcd Version: {API_VERSION}\nThis is not etcd, but kvstore {release}, which serves etcd's \
         API.\n"
    )
}
