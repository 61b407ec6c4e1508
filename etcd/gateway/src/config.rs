//! The gateway's command-line options, and their conversion to a [`Config`].

use std::env;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Args, value_parser};
use kvstore_cli::{DialFlags, ENDPOINTS_VARIABLE, ListenFlags, Nodes, find_nodes};
use kvstore_net::{self as net, ListenerKind, PortOptions};
use kvstore_process::memory_limit;
use kvstore_process::slow_log::DEFAULT_SLOW_CALL_MS;
use kvstore_protocol::address;
use kvstore_tls::{Credential, CredentialError, Policy, Role};
use kvstore_wire::MAX_REQUEST_BYTES;
use thiserror::Error;

use crate::server::{Config, Endpoint, ListenAddress, MAX_LOOPS, Security};
use crate::service::{ServiceConfig, Tuning};
use crate::shares::Limits;
use crate::url::Url;

const LOCAL_HOST: &str = "127.0.0.1";
const DEFAULT_LISTEN: &str = "127.0.0.1:2379";

/// The options of a gateway.
#[derive(Debug, Args)]
pub struct Flags {
    /// Ports of nodes on --host. One live node is enough; list more to tolerate failures
    #[arg(long, value_name = "P[,P...]", help_heading = "Connecting to the nodes")]
    port: Vec<String>,
    /// The host that --port refers to [default: 127.0.0.1]
    #[arg(long, help_heading = "Connecting to the nodes")]
    host: Option<String>,
    /// Node addresses or URLs, instead of or in addition to --port [default: $KVSTORE_ENDPOINTS]
    #[arg(long, value_name = "URL[,...]", help_heading = "Connecting to the nodes")]
    endpoints: Vec<String>,
    #[command(flatten, next_help_heading = "Connecting to the nodes")]
    dial: DialFlags,
    /// The address on which to serve etcd's clients. Without --trusted-ca-file, authentication or
    /// --insecure, only this Unix account and root are served, and only on loopback [default: 127.0.0.1:2379]
    #[arg(long, value_name = "[HOST:]PORT", help_heading = "Serving clients")]
    listen: Option<String>,
    #[command(flatten, next_help_heading = "TLS for clients")]
    listen_tls: ListenFlags,
    /// The URLs in the member list, which some clients use instead of their configured endpoints.
    /// List all gateways that those clients share [default: the URL of --listen]
    #[arg(long, value_name = "URL[,...]", help_heading = "Serving clients")]
    advertise: Vec<String>,
    /// Serve every caller while authentication is off, and allow plain text on an address other than
    /// loopback. Anyone who can connect can then read and write keys
    #[arg(long, conflicts_with = "trusted_ca_file", help_heading = "TLS for clients")]
    insecure: bool,
    /// An extra plain-text address for probes and Prometheus that serves only /health, /livez,
    /// /readyz and /metrics
    #[arg(long, value_name = "ADDR:PORT", help_heading = "Monitoring")]
    http: Option<String>,
    /// How often an idle watch that asks for progress notifications gets one, from 100ms to 24h
    /// [default: 5s]
    #[arg(long, alias = "experimental-watch-progress-notify-interval", value_name = "DURATION")]
    #[arg(value_parser = progress_interval, help_heading = "Serving clients")]
    watch_progress_notify_interval: Option<Duration>,
    /// Ping an HTTP/2 connection on which nothing has arrived for this long, at least 1s. Keep it
    /// below the idle timeout of a proxy. 0 pings none [default: 2h]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    #[arg(help_heading = "Serving clients")]
    grpc_keepalive_interval: Option<Duration>,
    /// Close a connection if nothing arrives for this long after a ping, unless the caller is reading
    /// a backlog. At least 1s. 0 pings none [default: 20s]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    #[arg(help_heading = "Serving clients")]
    grpc_keepalive_timeout: Option<Duration>,
    /// The most compares in a transaction, and operations in each of its branches, from 2. The
    /// nodes accept 12288 in total [default: 128]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(2..))]
    #[arg(help_heading = "Limits")]
    max_txn_ops: Option<u32>,
    /// The most bytes of keys and values in a write, up to 10485760 [default: 1572864]
    #[arg(long, value_name = "BYTES")]
    #[arg(value_parser = value_parser!(u32).range(1..=MAX_REQUEST_BYTES as i64))]
    #[arg(help_heading = "Limits")]
    max_request_bytes: Option<u32>,
    /// Log calls that take at least this many milliseconds, at most one per second. 0 logs none
    #[arg(long, value_name = "MS", default_value_t = DEFAULT_SLOW_CALL_MS)]
    #[arg(help_heading = "Monitoring")]
    slow_call_ms: u32,
    /// The memory that this gateway may use, from which its limits follow. Set it if other programs
    /// share the memory [default: the container's limit, or the machine's memory]
    #[arg(long, value_name = "BYTES")]
    #[arg(default_value_t = memory_limit::measure_bytes(), hide_default_value = true)]
    #[arg(help_heading = "Limits")]
    max_memory_bytes: u64,
    /// The number of event loops, each of which can use one core, up to 64
    #[arg(long, value_name = "N", default_value_t = 1)]
    #[arg(value_parser = value_parser!(u8).range(1..=MAX_LOOPS as i64), help_heading = "Limits")]
    loops: u8,
    /// Change limits that all callers share: connections, calls, request-bytes, result-bytes,
    /// watches, watch-key-bytes, event-bytes, keep-alive-streams, waiters, snapshots or
    /// buffer-bytes
    #[arg(long, value_name = "NAME=N[,...]", help_heading = "Limits")]
    limit: Vec<String>,
}

/// A file or host name in the options cannot be used. Unlike a usage error, this can end without a
/// change to the options, so a supervisor should start the gateway again.
#[derive(Debug, Error)]
#[error("{0}")]
pub struct Unavailable(String);

impl Flags {
    /// Checks the options, completes them from the environment, and reads the certificates.
    ///
    /// # Errors
    /// Returns a one-line description of the first option that is wrong, or an [`Unavailable`].
    pub fn into_config(self) -> Result<Config> {
        let variable = env::var_os(ENDPOINTS_VARIABLE);
        let nodes = find_nodes(
            &self.port,
            self.host.as_deref(),
            &self.endpoints,
            ENDPOINTS_VARIABLE,
            variable,
        );
        let Nodes { addresses: endpoints, scheme } = nodes.map_err(anyhow::Error::msg)?;
        let dial_files = self.dial.files(scheme).map_err(anyhow::Error::msg)?;
        let listen = self.listen_address()?;
        let is_loopback = listen.ip().to_canonical().is_loopback();
        let serves_tls = self.listen_tls.check().map_err(anyhow::Error::msg)?;
        ensure!(
            is_loopback || self.insecure || serves_tls,
            "--listen {listen} is not a loopback address, so anyone who can connect could read and \
             write keys: add --cert-file, --key-file and --trusted-ca-file, or --insecure to allow \
             that"
        );
        let http = self.http.as_deref().map(|text| http_endpoint(text, listen)).transpose()?;
        let advertise = self.advertised_urls(listen, serves_tls)?;
        let hosts: Vec<_> =
            advertise.iter().map(|url| host_of(url, serves_tls)).collect::<Result<_>>()?;
        let default = Tuning::default();
        let Self { max_request_bytes, watch_progress_notify_interval, .. } = self;
        let tuning = Tuning {
            max_txn_ops: self.max_txn_ops.map_or(default.max_txn_ops, |ops| ops as usize),
            max_write_bytes: max_request_bytes.map_or(default.max_write_bytes, |max| max as usize),
            progress_interval: watch_progress_notify_interval.unwrap_or(default.progress_interval),
            slow_call: Duration::from_millis(self.slow_call_ms.into()),
            ping_interval: self.grpc_keepalive_interval.unwrap_or(default.ping_interval),
            ping_timeout: self.grpc_keepalive_timeout.unwrap_or(default.ping_timeout),
        };
        let limits = Limits::for_memory(self.max_memory_bytes, tuning.max_write_bytes)
            .for_loops(self.loops.into())
            .with_settings(self.limit.iter().flat_map(|list| address::split_list(list)))
            .context("--limit")?;
        let unavailable = |error: CredentialError| Unavailable(error.to_string());
        let tls = dial_files.as_ref().map(Credential::read).transpose().map_err(unavailable)?;
        let policy = Policy { role: Role::Gateway, ..Policy::default() };
        let listen_tls = self.listen_tls.open(policy).map_err(unavailable)?;
        let service =
            ServiceConfig { endpoints, tls, listen_tls, advertise, member: None, limits, tuning };
        // Restrict the host names in requests only on a plain-text loopback listener, which a web
        // page could otherwise reach under its own name. With TLS, the browser checks the name
        // itself.
        let hosts = (is_loopback && !serves_tls).then_some(hosts);
        let security = if serves_tls { Security::Tls } else { Security::Plain };
        let address = ListenAddress::Tcp(listen);
        let is_private = self.listen_tls.trusted_ca_file.is_none() && !self.insecure;
        let listen = Endpoint {
            address,
            kind: ListenerKind::Main,
            security,
            is_private,
            option: "--listen",
        };
        Ok(Config {
            listen: [listen].into_iter().chain(http).collect(),
            port_options: PortOptions::default(),
            metrics_hosts: hosts.clone(),
            hosts,
            max_streams: None,
            service,
            node: None,
        })
    }

    fn listen_address(&self) -> Result<SocketAddr> {
        let text = self.listen.as_deref().unwrap_or(DEFAULT_LISTEN);
        let name = address::parse(text, LOCAL_HOST);
        let name =
            name.with_context(|| format!("--listen: {text:?} is neither PORT nor HOST:PORT"))?;
        resolve("--listen", &name)
    }

    fn advertised_urls(&self, listen: SocketAddr, serves_tls: bool) -> Result<Vec<String>> {
        let urls = self.advertise.iter().flat_map(|list| address::split_list(list));
        let urls: Vec<String> = urls.map(|url| url.trim_end_matches('/').to_owned()).collect();
        if !urls.is_empty() {
            return Ok(urls);
        }
        ensure!(
            !listen.ip().is_unspecified(),
            "clients cannot connect to the wildcard address {listen}: give this gateway's URL with \
             --advertise"
        );
        let scheme = if serves_tls { "https" } else { "http" };
        Ok(vec![format!("{scheme}://{listen}")])
    }
}

/// Parses a duration with a unit, or `0`.
fn duration(text: &str) -> Result<Duration, &'static str> {
    let duration = if text == "0" { Some(Duration::ZERO) } else { crate::duration::parse(text) };
    duration.ok_or("expected a duration, such as 30s or 2h")
}

/// Parses the value of `--watch-progress-notify-interval`. etcd has the same minimum.
fn progress_interval(text: &str) -> Result<Duration, &'static str> {
    let allowed = Duration::from_millis(100)..=Duration::from_hours(24);
    let interval = duration(text).ok().filter(|interval| allowed.contains(interval));
    interval.ok_or("expected a duration from 100ms to 24h, such as 5s or 10m")
}

/// Checks the value of `--http`. As on a node, the host is required.
fn http_endpoint(text: &str, listen: SocketAddr) -> Result<Endpoint> {
    let name =
        address::parse(text, "").with_context(|| format!("--http {text:?} is not ADDR:PORT"))?;
    let http = resolve("--http", &name)?;
    let shares_host =
        http.ip() == listen.ip() || http.ip().is_unspecified() || listen.ip().is_unspecified();
    ensure!(
        !shares_host || http.port() != listen.port(),
        "--http {text:?} is the port of --listen: choose another port"
    );
    let address = ListenAddress::Tcp(http);
    Ok(Endpoint {
        address,
        kind: ListenerKind::Http,
        security: Security::Plain,
        is_private: false,
        option: "--http",
    })
}

/// Returns the address on which to listen for `name`, which is the `HOST:PORT` of `flag`.
pub fn resolve(flag: &str, name: &str) -> Result<SocketAddr> {
    let addresses = net::resolve(name)
        .with_context(|| Unavailable(format!("{flag}: cannot resolve {name}")))?;
    // Prefer IPv4. `localhost` has both an IPv4 and an IPv6 address, and clients try IPv4 first or
    // only.
    addresses
        .into_iter()
        .min_by_key(SocketAddr::is_ipv6)
        .with_context(|| Unavailable(format!("{flag}: {name} has no address")))
}

/// Checks an advertised URL, and returns its host.
fn host_of(url: &str, serves_tls: bool) -> Result<String> {
    let parsed: Url = url.parse().context("--advertise")?;
    ensure!(
        !parsed.host().parse().is_ok_and(|address: IpAddr| address.is_unspecified()),
        "--advertise: clients cannot connect to the wildcard address in {url:?}: use the gateway's \
         name or address"
    );
    ensure!(
        !serves_tls || parsed.is_https(),
        "--advertise: {url:?} is plain text, but the gateway serves only TLS: use https://"
    );
    Ok(parsed.host)
}
