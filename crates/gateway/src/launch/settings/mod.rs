//! Reads etcd's flags, `ETCD_*` variables and YAML file into validated [`Settings`].

use std::collections::BTreeMap;
use std::path::PathBuf;

use kvstore::server::Timing;
use log::LevelFilter;
use rustls::SupportedCipherSuite;

use crate::server::{AccessConfig, EtcdTlsFlags};
use crate::service::Tuning;
use crate::url::Url;

/// The settings of a member, with all defaults filled in. The files that they name have not been read yet.
pub struct Settings {
    /// The member's name.
    pub name: String,
    /// The data directory, which may not exist yet.
    pub data_dir: PathBuf,
    /// Where etcd kept its log, if not in the data directory.
    pub wal_dir: Option<PathBuf>,
    /// Where to serve peers. It is never empty.
    pub listen_peer_urls: Vec<Url>,
    /// Where to serve clients. It is never empty.
    pub listen_client_urls: Vec<Url>,
    /// Where else to serve clients that use HTTP/1.1.
    pub listen_client_http_urls: Vec<Url>,
    /// Where to serve only probes and metrics.
    pub listen_metrics_urls: Vec<Url>,
    /// Where peers reach this member at its first start. It is sorted, and never empty.
    pub advertise_peer_urls: Vec<Url>,
    /// Where clients reach this member. It is sorted, and never empty.
    pub advertise_client_urls: Vec<Url>,
    /// The sorted peer URLs of each member at the first start, by name.
    pub initial_cluster: BTreeMap<String, Vec<Url>>,
    /// The text that distinguishes new clusters with the same peer URLs.
    pub initial_cluster_token: String,
    /// Whether a member without data joins a cluster instead of bootstrapping one.
    pub is_existing: bool,
    /// Whether to continue with the stored data as the only member.
    pub force_new_cluster: bool,
    /// The files for `https` client and metrics URLs. Each option has the others that it requires.
    pub client_tls: EtcdTlsFlags,
    /// Whether `https` client URLs use a self-signed certificate if `client_tls` has none.
    pub auto_tls: bool,
    /// Unless it is empty, a client's certificate must be valid for one of these hosts.
    pub client_allowed_hostnames: Vec<String>,
    /// The TLS settings for peers.
    pub peer_tls: PeerTlsSettings,
    /// The allowed cipher suites of the allowed TLS versions. It is never empty.
    pub cipher_suites: Vec<SupportedCipherSuite>,
    /// The users, or `None` if callers need not be users.
    pub access: Option<AccessConfig>,
    /// The names that an HTTP/1.1 request may use besides loopback names, or `None` to accept any name.
    pub hosts: Option<Vec<String>>,
    /// The heartbeat interval and election timeouts.
    pub timing: Timing,
    /// The memory that the node may use, in bytes.
    pub memory_bytes: u64,
    /// The quota, in bytes. It fits `memory_bytes`.
    pub max_data_bytes: u64,
    /// Whether writes are synced to disk.
    pub fsync: bool,
    /// The gateway's limits and intervals.
    pub tuning: Tuning,
    /// The least severe level to log.
    pub log_level: LevelFilter,
    /// Where to log: `stderr`, `stdout`, or the paths of files. It is never empty.
    pub log_outputs: Vec<String>,
    /// Lines to log once the logger exists, such as the list of ignored flags.
    pub warnings: Vec<String>,
}

/// The values of the `--peer-*` flags, which have not been checked against each other.
#[derive(Debug, Default)]
pub struct PeerTlsSettings {
    /// The member's certificate.
    pub cert_file: Option<PathBuf>,
    /// The private key of `cert_file`.
    pub key_file: Option<PathBuf>,
    /// The certificate for outgoing connections, if it is not `cert_file`.
    pub client_cert_file: Option<PathBuf>,
    /// The private key of `client_cert_file`.
    pub client_key_file: Option<PathBuf>,
    /// The CAs of the peers' certificates.
    pub trusted_ca_file: Option<PathBuf>,
    /// The certificate revocation list.
    pub crl_file: Option<PathBuf>,
    /// Whether incoming connections need a certificate.
    pub client_cert_auth: bool,
    /// Whether to use a self-signed certificate if there is no `cert_file`.
    pub auto_tls: bool,
    /// Unless it is empty, a peer's certificate must have one of these common names.
    pub allowed_cns: Vec<String>,
    /// Unless it is empty, a peer's certificate must be valid for one of these hosts.
    pub allowed_hostnames: Vec<String>,
}
