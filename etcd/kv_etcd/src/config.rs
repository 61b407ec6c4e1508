//! Turns the settings into the configurations of the node and the gateway.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use anyhow::{Result, anyhow};
use kv_gateway::config::resolve;
use kv_gateway::server::{Config, Endpoint, ListenAddress, Security};
use kv_gateway::service::{Attributes, LocalMember, ServiceConfig};
use kv_gateway::shares::Limits;
use kv_gateway::url::Url;
use kvstore::unstable::{Budget, ListenerRole, RollbackPolicy, ServerConfig};
use kvstore_core::types::NodeId;
use kvstore_net::{ListenerKind, PortOptions};
use kvstore_tls::{Credential, Policy, Role};
use socket2::{Domain, Socket, Type};

use super::relay::Relay;
use super::settings::Settings;
use super::{contact, local_node, peer_tls};

/// Reads the peer certificates, and returns the node's configuration.
/// [`start::open`](super::start::open) completes it with what depends on the data directory: the
/// id, the advertised address and the peers.
pub(super) fn node(settings: &Settings) -> Result<ServerConfig> {
    let mut addresses = Vec::new();
    for address in settings.listen_peer_urls.iter().map(listen_address) {
        if !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    let (listen, data_dir) = (addresses.remove(0), settings.data_dir.clone());
    let config = ServerConfig {
        also_listen: addresses,
        port_options: port_options(settings),
        role: ListenerRole::Peers,
        advertise: settings.advertise_peer_urls[0].address(),
        contact_of: Some(contact::of_member),
        replacement_advice,
        timing: settings.timing,
        slow_call: settings.tuning.slow_call,
        users: settings.users.clone(),
        rollback_policy: RollbackPolicy::ProgramResolves,
        max_data_bytes: settings.max_data_bytes,
        insecure: settings.insecure,
        fsync: settings.fsync,
        peer_tls: peer_tls::open(settings)?,
        ..ServerConfig::new(NodeId::MIN, listen, data_dir, settings.memory_bytes)
    };
    // The flags have stricter rules, with messages that name them.
    config.check().map_err(|error| anyhow!("invalid configuration of the node: {error:?}"))?;
    Ok(config)
}

/// Returns the commands that replace the member `id`. They name no endpoint, because etcdctl cannot
/// use the members' peer addresses.
fn replacement_advice(NodeId(id): NodeId, _peer_addresses: &str) -> String {
    format!(
        "To replace it, stop it, run etcdctl member remove {id:x} and etcdctl member add NAME \
         --peer-urls=URL, and start it on an empty --data-dir with --initial-cluster-state=existing"
    )
}

/// Reads the certificates for clients, and returns the configuration of a gateway for the node
/// behind `relay`.
pub(super) fn gateway(settings: &Settings, relay: Relay) -> Result<Config> {
    let member = local_member(settings);
    let peer_address = settings.advertise_peer_urls[0].address();
    let client_url = contact::client_url(&settings.advertise_client_urls, &peer_address).cloned();
    let listen_tls = listener_tls(settings)?;
    let budget = Budget::for_memory(settings.memory_bytes);
    let max_clients = if listen_tls.is_some() { budget.tls_clients } else { budget.plain_clients };
    Ok(Config {
        listen: endpoints(settings)?,
        port_options: port_options(settings),
        hosts: settings.hosts.clone(),
        metrics_hosts: settings.metrics_hosts.clone(),
        max_streams: settings.max_streams,
        service: ServiceConfig {
            endpoints: vec![local_node::ENDPOINT.to_owned()],
            tls: None,
            listen_tls,
            advertise: member.attributes.client_urls.clone(),
            member: Some(member),
            limits: Limits::for_memory(settings.memory_bytes, settings.tuning.max_write_bytes)
                .for_loops(settings.gateway_loops)
                .for_local_node(settings.memory_bytes, budget.watches, budget.waiting_writes),
            tuning: settings.tuning,
        },
        node: Some(Arc::new(local_node::Node { relay, client_url, max_clients })),
    })
}

fn local_member(settings: &Settings) -> LocalMember {
    let describe = |name: &str, peer_urls: &[Url], client_urls: &[Url]| Attributes {
        name: name.to_owned(),
        peer_urls: peer_urls.iter().map(Url::to_string).collect(),
        client_urls: client_urls.iter().map(Url::to_string).collect(),
    };
    LocalMember {
        attributes: describe(
            &settings.name,
            &settings.advertise_peer_urls,
            &settings.advertise_client_urls,
        ),
        initial: settings
            .initial_cluster
            .iter()
            .map(|(name, urls)| describe(name, urls, &[]))
            .collect(),
        has_peer_tls: settings.listen_peer_urls[0].is_https(),
        max_learners: settings.max_learners,
        history_age_ms: settings.history_age_ms,
        history_revisions: settings.history_revisions,
    }
}

/// Resolves the client and metrics URLs. Client URLs with the same address share one endpoint, and
/// so do metrics URLs with the same address and scheme.
fn endpoints(settings: &Settings) -> Result<Vec<Endpoint>> {
    let mut endpoints: Vec<Endpoint> = Vec::new();
    for (option, urls, kind) in [
        ("--listen-client-urls", &settings.listen_client_urls, ListenerKind::Main),
        ("--listen-client-http-urls", &settings.listen_client_http_urls, ListenerKind::Main),
        ("--listen-metrics-urls", &settings.listen_metrics_urls, ListenerKind::Http),
    ] {
        for url in urls {
            let address = match url.socket_path() {
                Some(path) => ListenAddress::Unix(path.to_owned()),
                None => ListenAddress::Tcp(resolve(option, &listen_address(url))?),
            };
            let security = if url.is_https() { Security::Tls } else { Security::Plain };
            // A metrics URL never shares an endpoint with a client URL. If it were plain text, that
            // would open a client port that is meant to require certificates.
            let can_share = |other: &Endpoint| {
                other.kind == kind && (kind == ListenerKind::Main || other.security == security)
            };
            match endpoints.iter_mut().find(|other| other.address == address && can_share(other)) {
                Some(other) if other.security != security => other.security = Security::Either,
                Some(_) => {}
                None => {
                    let is_private = settings.has_default_client_url
                        && settings.listen_client_urls.contains(url)
                        && !settings.insecure;
                    endpoints.push(Endpoint { address, kind, security, is_private, option });
                }
            }
        }
    }
    Ok(endpoints)
}

/// Returns the `HOST:PORT` to bind for `url`. As in every Go program, both `0.0.0.0` and `[::]`
/// mean both IP versions, or IPv4 on a system without IPv6. Manifests rely on that to work in any
/// cluster.
fn listen_address(url: &Url) -> String {
    match url.host() {
        "0.0.0.0" | "::" if check_dual_stack().is_ok() => format!("[::]:{}", url.port()),
        "::" => format!("0.0.0.0:{}", url.port()),
        _ => url.address(),
    }
}

/// Checks that the system has sockets that serve both IPv4 and IPv6. Only those can bind an
/// IPv4-mapped address.
fn check_dual_stack() -> io::Result<()> {
    let socket = Socket::new(Domain::IPV6, Type::STREAM, None)?;
    socket.set_only_v6(false)?;
    socket.bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED.to_ipv6_mapped(), 0)).into())
}

fn port_options(settings: &Settings) -> PortOptions {
    PortOptions { dual_stack: true, reuse_port: settings.reuse_port }
}

fn listener_tls(settings: &Settings) -> Result<Option<Credential>> {
    if let Some(tls) = settings.client_tls.open(Policy {
        role: Role::Gateway,
        allowed_hosts: settings.client_allowed_hostnames.clone(),
        ..Policy::default()
    })? {
        return Ok(Some(tls));
    }
    if !settings.auto_tls {
        return Ok(None);
    }
    let hosts = settings.advertise_client_urls.iter().map(|url| url.host().to_owned());
    peer_tls::self_signed(hosts.collect(), Policy { role: Role::Gateway, ..Policy::default() })
        .map(Some)
}
