//! The flags that have an effect, with their defaults and meanings. The parser and `--help` both
//! use this table.

use super::treatment::Treatment::{self, Security, Used};

/// A flag that has an effect.
pub(super) struct Description {
    /// The flag's name, followed by `=VALUE` unless it is a boolean. A leading `?` means that the
    /// flag is also accepted with the prefix `experimental-`.
    pub(super) entry: &'static str,
    /// What applies if the flag is not set. A test compares it with the real settings.
    pub(super) default: &'static str,
    /// What the flag does, in whole sentences.
    pub(super) meaning: &'static str,
}

const fn flag(entry: &'static str, default: &'static str, meaning: &'static str) -> Description {
    Description { entry, default, meaning }
}

/// The groups of flags, each with its heading in `--help`.
pub(super) const GROUPS: &[(&str, Treatment, &[Description])] = &[
    ("Member", Used, MEMBER),
    ("Log", Used, LOG),
    ("Listeners", Used, LISTENERS),
    ("First start", Used, FIRST_START),
    ("Timeouts and limits", Used, LIMITS),
    ("Threads (etcd has no such flag)", Used, THREADS),
    ("Client security", Security, CLIENT_SECURITY),
    ("Peer security", Security, PEER_SECURITY),
    ("All TLS", Security, ALL_TLS),
    ("Users (etcd has no such flags)", Security, USERS),
    ("Unix accounts (etcd has no such flag)", Used, ACCOUNTS),
    ("Logins", Used, LOGINS),
    ("Unsafe: these can lose acknowledged writes", Used, UNSAFE),
];

const MEMBER: &[Description] = &[
    flag(
        "config-file=FILE",
        "none",
        "Read all settings from this YAML file instead of from flags and variables.",
    ),
    flag("name=NAME", "default", "This member's name, as --initial-cluster spells it."),
    flag(
        "data-dir=DIR",
        "NAME.etcd",
        "The directory for this member's data. If it holds the data of a stopped etcd, the first \
         start converts that.",
    ),
    flag(
        "wal-dir=DIR",
        "none",
        "Where etcd kept its log, if not in the data directory. Only a conversion reads it.",
    ),
];

const LOG: &[Description] = &[
    flag("log-level=LEVEL", "info", "The least severe level to log: debug, info, warn or error."),
    flag(
        "log-format=json|console",
        "json",
        "Whether each line of the log is a JSON object or plain text.",
    ),
    flag("log-outputs=LIST", "stderr", "Where to log: stderr, stdout, or files to append to."),
    flag("enable-log-rotation", "false", "Start a new log file when the current one is full."),
    flag(
        "log-rotation-config-json=JSON",
        r#"{"maxsize":100}"#,
        "The size of a full log file in MiB (maxsize), and how many of them to keep (maxbackups) \
         for how many days (maxage). By default, all are kept.",
    ),
];

const LISTENERS: &[Description] = &[
    flag(
        "listen-client-urls=URLS",
        "http://localhost:2379",
        "Where to serve clients, probes, metrics and the live view. A URL may also be \
         unix://PATH. Requires --advertise-client-urls.",
    ),
    flag(
        "advertise-client-urls=URLS",
        "http://localhost:2379",
        "Where clients reach this member, as the member list reports it. If the first client \
         listener is on 0.0.0.0, the machine's address replaces the default.",
    ),
    flag("listen-client-http-urls=URLS", "none", "Further URLs at which to serve clients."),
    flag("listen-metrics-urls=URLS", "none", "Where to serve only probes and metrics."),
    flag(
        "listen-peer-urls=URLS",
        "http://localhost:2380",
        "Where to serve the other members. The scheme selects TLS or plain text for all \
         connections between members.",
    ),
    flag(
        "socket-reuse-port",
        "false",
        "Set SO_REUSEPORT on the listeners, so that they can bind a port that another socket with \
         that option holds.",
    ),
    flag(
        "grpc-keepalive-interval=DURATION",
        "2h",
        "Ping an HTTP/2 connection on which nothing has arrived for this long, at least 1s. Keep \
         it below the idle timeout of a proxy. With 0, no connection is pinged.",
    ),
    flag(
        "grpc-keepalive-timeout=DURATION",
        "20s",
        "Close a connection if nothing arrives and no output is sent for this long after a ping, \
         at least 1s. With 0, no connection is pinged.",
    ),
];

const FIRST_START: &[Description] = &[
    flag(
        "initial-advertise-peer-urls=URLS",
        "http://localhost:2380",
        "Where the other members reach this one. If the first peer listener is on 0.0.0.0, the \
         machine's address replaces the default.",
    ),
    flag(
        "initial-cluster=NAME=URL,...",
        "only this member",
        "The name and peer URL of each member, including this one. A new cluster forms once all \
         of them run.",
    ),
    flag(
        "initial-cluster-state=new|existing",
        "new",
        "Whether a member without data may form a cluster, or only joins one after `etcdctl \
         member add`.",
    ),
    flag(
        "initial-cluster-token=TEXT",
        "etcd-cluster",
        "A text from which a new cluster derives its ids, so that they differ from those of an \
         earlier cluster at the same URLs. It is not a secret.",
    ),
];

const LIMITS: &[Description] = &[
    flag(
        "heartbeat-interval=MS",
        "30, or 100 if --election-timeout is set",
        "The time between the leader's heartbeats. It may be at most a fifth of \
         --election-timeout.",
    ),
    flag(
        "election-timeout=MS",
        "150, or 1000 if --heartbeat-interval is set",
        "The shortest time without a heartbeat after which a follower starts an election. It may \
         be at most 50000.",
    ),
    flag(
        "quota-backend-bytes=BYTES",
        "30% of the memory beyond 64 MiB",
        "The limit on the keys, values and leases, beyond which writes are rejected. The largest \
         value that a majority of the voters allow applies. The default is also the maximum.",
    ),
    flag(
        "max-request-bytes=BYTES",
        "1572864",
        "The most bytes of keys and values in one write of etcd's API, up to 10 MiB.",
    ),
    flag(
        "max-txn-ops=N",
        "128",
        "The most compares in a transaction of etcd's API, and the most operations in each of its \
         branches.",
    ),
    flag(
        "max-concurrent-streams=N",
        "0",
        "The most open calls on each HTTP/2 connection, and the most JSON calls in total. With 0, \
         only the memory limits them.",
    ),
    flag(
        "?max-learners=N",
        "none",
        "Reject a call to this member that would raise the number of learners above N.",
    ),
    flag(
        "auto-compaction-mode=periodic|revision",
        "periodic",
        "With periodic, --auto-compaction-retention limits the age of the history. With revision, \
         it is the number of revisions that a compaction every five minutes keeps.",
    ),
    flag(
        "auto-compaction-retention=HOURS|DURATION|N",
        "0",
        "How much of the history to keep. With 0, old revisions stay until a client compacts them, \
         or the quota, the memory or a disk is nearly full.",
    ),
    flag(
        "?watch-progress-notify-interval=DURATION",
        "5s",
        "How often an idle watch with progress_notify is sent the current revision.",
    ),
    flag(
        "?warning-unary-request-duration=DURATION",
        "300ms",
        "Log calls that take at least this long.",
    ),
    flag(
        "?warning-apply-duration=DURATION",
        "none",
        "The same as --warning-unary-request-duration, unless that is set too.",
    ),
];

const THREADS: &[Description] = &[flag(
    "gateway-loops=N",
    "one less than the available cores, from 1 to 8",
    "The number of threads that serve clients, up to 64.",
)];

const CLIENT_SECURITY: &[Description] = &[
    flag(
        "cert-file=FILE",
        "none",
        "The certificate for https client and metrics URLs, followed by any intermediate CAs.",
    ),
    flag("key-file=FILE", "none", "The private key of --cert-file."),
    flag(
        "trusted-ca-file=FILE",
        "none",
        "Require a certificate from one of these CAs on https client and metrics URLs. An http \
         URL requires none.",
    ),
    flag(
        "client-cert-auth",
        "false",
        "Take the common name in a client's certificate as its user name. Requires \
         --trusted-ca-file.",
    ),
    flag("client-crl-file=FILE", "none", "Reject the client certificates in this revocation list."),
    flag(
        "client-cert-allowed-hostname=LIST",
        "none",
        "Accept only client certificates that are valid for one of these hosts.",
    ),
    flag(
        "auto-tls",
        "false",
        "Without --cert-file, generate a self-signed certificate at each start.",
    ),
    flag(
        "host-whitelist=LIST",
        "none",
        "If a client URL is http, accept only HTTP/1.1 requests for these hosts or for a loopback \
         name. A * allows every host. Without a list, only /metrics on loopback is restricted, to \
         the advertised hosts.",
    ),
    flag(
        "enable-grpc-gateway",
        "true",
        "With false, --listen-client-http-urls serve only probes and metrics. \
         --listen-client-urls always serve JSON.",
    ),
];

const PEER_SECURITY: &[Description] = &[
    flag(
        "peer-cert-file=FILE",
        "none",
        "The certificate for https peer URLs. It must name the host of this member's peer URL.",
    ),
    flag("peer-key-file=FILE", "none", "The private key of --peer-cert-file."),
    flag(
        "peer-trusted-ca-file=FILE",
        "none",
        "Require a certificate from one of these CAs from every peer. Without it, the system's \
         CAs verify the members that this one dials.",
    ),
    flag(
        "peer-client-cert-auth",
        "false",
        "Do not start without --peer-trusted-ca-file, which makes peers present a certificate.",
    ),
    flag(
        "peer-client-cert-file=FILE",
        "none",
        "The certificate with which to dial peers, instead of --peer-cert-file.",
    ),
    flag("peer-client-key-file=FILE", "none", "The private key of --peer-client-cert-file."),
    flag("peer-crl-file=FILE", "none", "Reject the peer certificates in this revocation list."),
    flag(
        "peer-cert-allowed-cn=LIST",
        "none",
        "Accept only peer certificates with one of these common names.",
    ),
    flag(
        "peer-cert-allowed-hostname=LIST",
        "none",
        "Accept only peer certificates that are valid for one of these hosts.",
    ),
    flag(
        "peer-auto-tls",
        "false",
        "Without --peer-cert-file, generate a self-signed certificate at each start, and accept \
         any certificate. This encrypts, but does not authenticate peers.",
    ),
];

const ALL_TLS: &[Description] = &[
    flag(
        "tls-min-version=TLS1.2|TLS1.3",
        "TLS1.2",
        "The oldest version of TLS for clients and peers.",
    ),
    flag(
        "tls-max-version=TLS1.2|TLS1.3",
        "TLS1.3",
        "The newest version of TLS for clients and peers.",
    ),
    flag(
        "cipher-suites=LIST",
        "none",
        "Allow only these cipher suites in TLS 1.2. Without a list, all suites with ECDHE and \
         either AES-GCM or ChaCha20 are allowed.",
    ),
];

const USERS: &[Description] = &[
    flag(
        "root-password=TEXT",
        "none",
        "Turn authentication on in a cluster that has never had users, with this password for \
         root. Prefer the file or the variable, because other users of the machine can read \
         flags.",
    ),
    flag(
        "root-password-file=FILE",
        "none",
        "The same as --root-password, with the password in this file.",
    ),
    flag(
        "reset-root-password",
        "false",
        "Set that password and turn authentication on even if the cluster has users. Use it for \
         one start of each member that has the password.",
    ),
];

const ACCOUNTS: &[Description] = &[flag(
    "insecure",
    "false",
    "Let every Unix account use the peer URLs on loopback and the default client URL. Otherwise \
     only this account and root may, and clients while authentication is on.",
)];

const LOGINS: &[Description] = &[
    flag(
        "auth-token=simple",
        "simple",
        "kvstore always issues its own tokens. With jwt,ttl=DURATION, that duration replaces \
         --auth-token-ttl.",
    ),
    flag(
        "auth-token-ttl=SECONDS",
        "300",
        "How long the token of a login stays valid without being used.",
    ),
    flag(
        "bcrypt-cost=N",
        "10",
        "The cost of new password hashes, from 4 to 31. Each step doubles the time of a login.",
    ),
];

const UNSAFE: &[Description] = &[
    flag(
        "force-new-cluster",
        "false",
        "Continue with this member's data as the only member, after a majority is lost \
         permanently. It acts once, and not if a responding member has a quorum or a newer log.",
    ),
    flag("unsafe-no-fsync", "false", "Acknowledge writes without syncing them to disk."),
];
