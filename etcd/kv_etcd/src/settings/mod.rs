//! Reads etcd's flags, `ETCD_*` variables and YAML file into validated [`Settings`].
//!
//! `flags` and `effective` are the tables of all flags. `values` collects their texts from the
//! three sources, so that the rest of this module treats all sources alike. clap is not used,
//! because it cannot parse Go's long flags with a single dash.

mod effective;
mod flags;
mod security;
mod spelling;
#[cfg(test)]
mod tests;
mod treatment;
mod tuning;
mod unknown;
mod values;
mod yaml;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use kv_gateway::service::Tuning;
use kv_gateway::url::Url;
use kvstore::unstable::{Timing, UserOptions};
use kvstore_cli::ListenFlags;
use kvstore_process::log_writer::Format;
use kvstore_tls::CredentialFiles;
use log::LevelFilter;
use rustls::SupportedCipherSuite;

use self::values::{Values, items};
use crate::log_file::Rotation;

const DEFAULT_CLIENT_URL: &str = "http://localhost:2379";
const DEFAULT_PEER_URL: &str = "http://localhost:2380";

/// What the command line asks for.
pub enum Invocation {
    /// Write this text, the help or the version, to standard output and exit.
    Print(String),
    /// Run a member.
    Serve(Box<Settings>),
    /// Check whether a member with these settings could convert the data in this snapshot.
    Check(Box<Settings>, PathBuf),
}

/// The settings of a member, with all defaults filled in. The files that they name have not been
/// read yet.
#[derive(Debug)]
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
    /// Whether the operator has left `listen_client_urls` at its default.
    pub has_default_client_url: bool,
    /// Whether other Unix accounts may use the ports on loopback.
    pub insecure: bool,
    /// Where else to serve clients that use HTTP/1.1.
    pub listen_client_http_urls: Vec<Url>,
    /// Where to serve only probes and metrics.
    pub listen_metrics_urls: Vec<Url>,
    /// Whether the TCP listeners set `SO_REUSEPORT`.
    pub reuse_port: bool,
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
    /// Whether etcd served its v2 API with these settings, in which case a conversion must not drop
    /// its v2 keys.
    pub enable_v2: bool,
    /// The files for `https` client and metrics URLs. Each option has the others that it requires.
    pub client_tls: ListenFlags,
    /// Whether `https` client URLs use a self-signed certificate if `client_tls` has none.
    pub auto_tls: bool,
    /// Unless it is empty, a client's certificate must be valid for one of these hosts.
    pub client_allowed_hostnames: Vec<String>,
    /// The TLS settings for peers.
    pub peer_tls: PeerTlsSettings,
    /// The allowed cipher suites of the allowed TLS versions. It is never empty.
    pub cipher_suites: Vec<SupportedCipherSuite>,
    /// The settings for passwords and tokens.
    pub users: UserOptions,
    /// The names that an HTTP/1.1 request may use besides loopback names, or `None` to accept any
    /// name.
    pub hosts: Option<Vec<String>>,
    /// The same for a request for `/metrics` in plain text on loopback.
    pub metrics_hosts: Option<Vec<String>>,
    /// The heartbeat interval and election timeouts.
    pub timing: Timing,
    /// The memory that the node may use, in bytes.
    pub memory_bytes: u64,
    /// The value of `--max-concurrent-streams`, or `None` if it is 0 or not set.
    pub max_streams: Option<u32>,
    /// The most learners with which this member lets `MemberAdd` succeed, or `None` for no limit.
    pub max_learners: Option<usize>,
    /// The quota, in bytes. It fits `memory_bytes`.
    pub max_data_bytes: u64,
    /// How long to keep the history in milliseconds, or `u64::MAX` for no limit.
    pub history_age_ms: u64,
    /// How many earlier revisions each periodic compaction keeps, or `None` for no limit.
    pub history_revisions: Option<u64>,
    /// Whether writes are synced to disk.
    pub fsync: bool,
    /// The gateway's limits and intervals.
    pub tuning: Tuning,
    /// The number of the gateway's event loops. It is at least 1.
    pub gateway_loops: usize,
    /// The least severe level to log.
    pub log_level: LevelFilter,
    /// The form of a log line.
    pub log_format: Format,
    /// Where to log: `stderr`, `stdout`, or the paths of files. It is never empty.
    pub log_outputs: Vec<String>,
    /// The limits on the log files among `log_outputs`, or `None` if they are not rotated.
    pub(crate) log_rotation: Option<Rotation>,
    /// Lines to log once the logger exists, such as the list of ignored flags.
    pub warnings: Vec<String>,
}

/// The values of the `--peer-*` flags, which have not been checked against each other.
#[derive(Debug)]
pub struct PeerTlsSettings {
    /// The member's certificate and key, the CAs of the peers' certificates, and the revocation
    /// list.
    pub files: CredentialFiles,
    /// The certificate for outgoing connections, if it is not that in `files`.
    pub client_cert_file: Option<PathBuf>,
    /// The private key of `client_cert_file`.
    pub client_key_file: Option<PathBuf>,
    /// Whether incoming connections need a certificate.
    pub client_cert_auth: bool,
    /// Whether to use a self-signed certificate if `files` has none.
    pub auto_tls: bool,
    /// Unless it is empty, a peer's certificate must have one of these common names.
    pub allowed_cns: Vec<String>,
    /// Unless it is empty, a peer's certificate must be valid for one of these hosts.
    pub allowed_hostnames: Vec<String>,
}

/// Reads the `arguments` after the program's name, the environment and any configuration file, for
/// a node that may use `memory_bytes`.
///
/// # Errors
/// Describes the first setting that is unknown, invalid or unsupported, or that restricts access
/// but would not be enforced.
pub fn read(
    arguments: impl Iterator<Item = OsString>,
    variables: impl Iterator<Item = (OsString, OsString)>,
    memory_bytes: u64,
) -> Result<Invocation> {
    let mut values = Values::default();
    if let Some(text) = values.add_arguments(arguments)? {
        return Ok(Invocation::Print(text));
    }
    values.add_variables(variables)?;
    values.apply_file()?;
    values.check_support()?;
    let snapshot = values.snapshot_to_check.take();
    let settings = Box::new(Settings::new(values, memory_bytes)?);
    Ok(match snapshot {
        Some(snapshot) => Invocation::Check(settings, snapshot.into()),
        None => Invocation::Serve(settings),
    })
}

impl Settings {
    fn new(mut values: Values, memory_bytes: u64) -> Result<Self> {
        let name = values.text("name").unwrap_or("default").to_owned();
        let listen_peer_urls = values.urls("listen-peer-urls", DEFAULT_PEER_URL)?;
        let mut advertise_peer_urls =
            values.urls("initial-advertise-peer-urls", DEFAULT_PEER_URL)?;
        let initial_cluster =
            values.parse("initial-cluster", "a list of NAME=http[s]://HOST:PORT", members)?;
        // Keep the default URL if `--initial-cluster` lists it for this member. etcd would replace
        // it with the machine's address anyway, and then reject the list for not matching.
        if initial_cluster.as_ref().and_then(|members| members.get(&name))
            != Some(&advertise_peer_urls)
        {
            use_machine_address(&mut advertise_peer_urls, DEFAULT_PEER_URL, &listen_peer_urls[0]);
        }
        let state =
            values.choice("initial-cluster-state", &[("new", false), ("existing", true)])?;
        let listen_client_urls = values.urls("listen-client-urls", DEFAULT_CLIENT_URL)?;
        let mut advertise_client_urls = values.urls("advertise-client-urls", DEFAULT_CLIENT_URL)?;
        use_machine_address(&mut advertise_client_urls, DEFAULT_CLIENT_URL, &listen_client_urls[0]);
        let mut listen_client_http_urls = values.urls("listen-client-http-urls", "")?;
        let mut listen_metrics_urls = values.urls("listen-metrics-urls", "")?;
        // Serve only probes and metrics at the HTTP client URLs. With
        // `--enable-grpc-gateway=false`, etcd serves no keys at those URLs, so operators leave them
        // without TLS.
        if values.text("enable-grpc-gateway") == Some("false") {
            listen_metrics_urls.append(&mut listen_client_http_urls);
        }
        check_advertised(&values)?;
        let client_urls = || listen_client_urls.iter().chain(&listen_client_http_urls);
        let has_https = client_urls().any(Url::is_https);
        let has_https_metrics = listen_metrics_urls.iter().any(Url::is_https);
        let hosts = values.list("host-whitelist");
        // If all client URLs use TLS, the host needs no check, because a browser then checks the
        // name itself.
        let allows_any_host = hosts.is_empty()
            || hosts.iter().any(|host| host == "*")
            || client_urls().all(Url::is_https);
        let log_format =
            values.choice("log-format", &[("json", Format::Json), ("console", Format::Text)])?;
        Ok(Self {
            data_dir: values.path("data-dir").unwrap_or_else(|| format!("{name}.etcd").into()),
            wal_dir: values.path("wal-dir"),
            metrics_hosts: metrics_hosts(&hosts, &advertise_client_urls),
            listen_peer_urls,
            listen_client_urls,
            has_default_client_url: values.list("listen-client-urls").is_empty(),
            insecure: values.is_on("insecure"),
            listen_client_http_urls,
            listen_metrics_urls,
            reuse_port: values.is_on("socket-reuse-port"),
            initial_cluster: initial_cluster
                .unwrap_or_else(|| [(name.clone(), advertise_peer_urls.clone())].into()),
            name,
            advertise_peer_urls,
            advertise_client_urls,
            initial_cluster_token: values
                .raw("initial-cluster-token")
                .unwrap_or("etcd-cluster")
                .to_owned(),
            is_existing: state.unwrap_or(false),
            force_new_cluster: values.is_on("force-new-cluster"),
            enable_v2: values.is_on("enable-v2"),
            client_tls: security::client_tls(&values, has_https, has_https_metrics)?,
            auto_tls: values.is_on("auto-tls"),
            client_allowed_hostnames: values.list("client-cert-allowed-hostname"),
            peer_tls: security::peer_tls(&values),
            cipher_suites: security::cipher_suites(&values)?,
            users: security::users(&mut values)?,
            hosts: (!allows_any_host).then_some(hosts),
            timing: tuning::timing(&values)?,
            memory_bytes,
            max_streams: values.number("max-concurrent-streams")?.filter(|max| *max > 0),
            max_learners: values
                .number::<i64>("max-learners")?
                .map(|max| max.try_into().unwrap_or(0)),
            max_data_bytes: tuning::quota(&mut values, memory_bytes)?,
            history_age_ms: tuning::history_age_ms(&values)?,
            history_revisions: tuning::history_revisions(&values)?,
            fsync: !values.is_on("unsafe-no-fsync"),
            tuning: tuning::gateway(&mut values)?,
            gateway_loops: tuning::gateway_loops(&mut values)?,
            log_level: tuning::log_level(&values)?,
            log_format: log_format.unwrap_or(Format::Json),
            log_outputs: tuning::log_outputs(&values),
            log_rotation: tuning::log_rotation(&mut values)?,
            warnings: values.into_warnings(),
        })
    }

    /// Checks `--initial-cluster` for a member without data. On later starts the list is often
    /// outdated, and that is no error. This can block on DNS.
    ///
    /// # Errors
    /// Fails if the list has an address twice, or does not have this member at its advertised URLs.
    pub fn check_initial_cluster(&self) -> Result<()> {
        let mut addresses = BTreeSet::new();
        for url in self.initial_cluster.values().flatten() {
            ensure!(
                addresses.insert(url.address()),
                "--initial-cluster has {url} twice: give each member its own"
            );
        }
        let name = &self.name;
        let listed = self.initial_cluster.get(name);
        let listed = listed.with_context(|| {
            format!("--initial-cluster lacks {name:?}: add it, or correct --name")
        })?;
        for (urls, others) in
            [(listed, &self.advertise_peer_urls), (&self.advertise_peer_urls, listed)]
        {
            for url in urls {
                ensure!(
                    others.iter().any(|other| is_same_listener(url, other)),
                    "only one of --initial-cluster and --initial-advertise-peer-urls has {url} for \
                     {name:?}: make them equal"
                );
            }
        }
        Ok(())
    }
}

/// Fails if the client listener is set, but its advertised URL is not.
fn check_advertised(values: &Values) -> Result<()> {
    // With a custom listener, the default advertised URL would send clients to the wrong
    // address. Like etcd, do not apply this rule to a configuration file.
    let must_advertise = values.text("listen-client-urls").is_some() && !values.is_from_file;
    ensure!(
        !must_advertise || values.text("advertise-client-urls").is_some(),
        "--listen-client-urls requires --advertise-client-urls"
    );
    Ok(())
}

/// Returns the names in the `whitelist` and the `advertised` URLs, or `None` if the list allows any.
fn metrics_hosts(whitelist: &[String], advertised: &[Url]) -> Option<Vec<String>> {
    // A connection to a wildcard address arrives on loopback too.
    let others = advertised.iter().map(Url::host).chain(["0.0.0.0", "[::]"]).map(str::to_owned);
    let hosts = Vec::from_iter(whitelist.iter().cloned().chain(others));
    (!whitelist.iter().any(|host| host == "*")).then_some(hosts)
}

/// Replaces `advertised` with the machine's address if it is just the `default`, and the first
/// `listener` is on 0.0.0.0.
fn use_machine_address(advertised: &mut [Url], default: &str, listener: &Url) {
    if let [url] = advertised
        && url.to_string() == default
        && listener.host() == "0.0.0.0"
        && let Some(address) = machine_address()
        && let Ok(replacement) =
            format!("http://{}", SocketAddr::new(address, listener.port())).parse()
    {
        *url = replacement;
    }
}

/// Returns the source address of the default route, for IPv4 if there is one. This sends no packet.
fn machine_address() -> Option<IpAddr> {
    // These destinations are reserved for documentation, so only a default route leads to them.
    [("0.0.0.0:0", "198.51.100.1:9"), ("[::]:0", "[2001:db8::1]:9")].into_iter().find_map(
        |(any, destination)| {
            let socket = UdpSocket::bind(any).ok()?;
            socket.connect(destination).ok()?;
            Some(socket.local_addr().ok()?.ip())
        },
    )
}

/// Parses `--initial-cluster`, in which a member with several URLs appears several times.
fn members(text: &str) -> Option<BTreeMap<String, Vec<Url>>> {
    let mut members = BTreeMap::<_, Vec<Url>>::new();
    for item in items(text) {
        let (name, url) = item.split_once('=')?;
        let urls = members.entry(name.to_owned()).or_default();
        urls.push(url.parse().ok()?);
        urls.sort();
    }
    Some(members)
}

/// Returns whether two URLs lead to the same listener. etcd accepts a name in one flag and its
/// address in the other.
fn is_same_listener(one: &Url, other: &Url) -> bool {
    let resolve =
        |url: &Url| BTreeSet::from_iter(kvstore_net::resolve(&url.address()).unwrap_or_default());
    one.is_https() == other.is_https()
        && (one.address() == other.address() || !resolve(one).is_disjoint(&resolve(other)))
}
