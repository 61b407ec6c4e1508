//! Loads a node's TLS credential and binds its ports, before the data directory is opened.

use std::io::{self, ErrorKind};
use std::net::{Ipv6Addr, SocketAddr};

use kvstore_net::{ListenerKind, Port, PortOptions, resolve};
use kvstore_protocol::address;
use kvstore_tls::{Credential, Policy, Role};

use super::config::{NodeTls, ServerConfig};
use super::context::NodeContext;
use super::error::StartError;
use super::loading::LoadingResponder;
use crate::server::conn::Encryption;

/// The node's bound ports (the main port and the optional `--http` port) and the TLS settings for
/// them.
#[derive(Debug)]
pub struct Ports {
    pub(super) listeners: Listeners,
    /// Serves all these ports until the event loop takes over.
    pub(super) responder: LoadingResponder,
}

/// What the event loop takes over.
#[derive(Debug)]
pub(super) struct Listeners {
    pub(super) main: Port,
    /// Further ports, which are served like `main`.
    pub(super) further: Vec<Port>,
    pub(super) side: Option<Port>,
    pub(super) encryption: Encryption,
}

impl Ports {
    /// Returns the address to which the main port is bound.
    ///
    /// # Errors
    /// Fails if the operating system does not report it.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.listeners.main.local_address()
    }
}

/// Listens on the node's ports. Until the event loop starts, they respond to probes and reject
/// clients and other nodes.
///
/// Call this before opening the data directory, so that a wrong flag does not leave a new directory
/// behind.
///
/// # Errors
/// Fails if the credential is unusable, a port is in use, or an address cannot be bound.
/// [`StartError::may_pass`] returns whether a retry may succeed.
pub fn take_ports(config: &ServerConfig, context: &NodeContext) -> Result<Ports, StartError> {
    let encryption = encryption(config, context)?.with_exposure(config.is_exposed());
    let take = |address: &str| take(address, config.port_options);
    let take_main = |address: &str| -> Result<Port, StartError> {
        let mut port = take(address)?;
        if config.insecure {
            return Ok(port);
        }
        match port.make_private() {
            Ok(()) => {}
            Err(error) if error.kind() != ErrorKind::PermissionDenied => return Err(error.into()),
            Err(_) if encryption.rejects_plain() => log::warn!(
                "a sandbox denies AF_NETLINK, so any Unix account that has a node's certificate can \
                 use an invitation to join at {address}. Allow AF_NETLINK to prevent that"
            ),
            Err(cause) => return Err(StartError::Sandbox { address: address.to_owned(), cause }),
        }
        Ok(port)
    };
    let main = take_main(&config.listen)?;
    warn_of_loopback_name(config, main.local_address()?);
    let side = config.http.as_deref().map(take).transpose()?;
    let further = config
        .also_listen
        .iter()
        .map(|address| take_main(address))
        .collect::<Result<Vec<_>, _>>()?;
    let bound = [&main].into_iter().chain(&further).map(Port::local_address);
    warn_of_family(&config.advertise, &bound.collect::<Result<Vec<_>, _>>()?);
    let mut listeners = Vec::new();
    for port in [&main].into_iter().chain(&further) {
        listeners.push((ListenerKind::Main, port.try_clone()?));
    }
    if let Some(side) = &side {
        listeners.push((ListenerKind::Http, side.try_clone()?));
    }
    let limits = config.tenancy.limits(config.peers.len());
    let responder = LoadingResponder::start(
        listeners,
        encryption.clone(),
        limits.unknown,
        config.role,
        context,
    )?;
    Ok(Ports { listeners: Listeners { main, further, side, encryption }, responder })
}

/// Logs a warning if the node's name has led it to listen on loopback, although a peer is on another
/// machine. Debian and Ubuntu map a machine's own name to 127.0.1.1.
fn warn_of_loopback_name(config: &ServerConfig, bound: SocketAddr) {
    let host = config.listen.rsplit_once(':').map_or("", |(host, _)| host);
    if !bound.ip().is_loopback() || address::is_loopback(host) {
        return;
    }
    let is_remote = |peer: &&str| {
        resolve(peer).is_ok_and(|found| found.iter().all(|address| !address.ip().is_loopback()))
    };
    if let Some(peer) = config.peers.iter().map(|peer| peer.address.as_str()).find(is_remote) {
        log::warn!(
            "{host} is the loopback address {} on this machine, so {peer} cannot reach this node. \
             Give {host} the machine's network address in /etc/hosts, and restart the node",
            bound.ip()
        );
    }
}

/// Logs a warning if the node advertises only addresses of an IP version on which it does not listen.
/// That is no error, because a proxy may translate between them.
fn warn_of_family(advertise: &str, bound: &[SocketAddr]) {
    let Ok(advertised) = resolve(advertise) else { return };
    let serves = |bound: &SocketAddr, address: &SocketAddr| {
        let [bound, address] = [bound, address].map(|it| it.ip().to_canonical());
        bound.is_ipv6() == address.is_ipv6() || bound == Ipv6Addr::UNSPECIFIED
    };
    if !advertised.iter().any(|address| bound.iter().any(|bound| serves(bound, address))) {
        let [listened, needed] = if bound[0].is_ipv6() { [6, 4] } else { [4, 6] };
        log::warn!(
            "this node advertises {advertise}, which is IPv{needed}, but listens only on IPv{listened} \
             ({}), so nothing can reach it: listen on the host ::, which covers both",
            bound[0]
        );
    }
}

/// Loads this node's credential, if it uses TLS.
fn encryption(config: &ServerConfig, context: &NodeContext) -> Result<Encryption, StartError> {
    let credential = match (&config.peer_tls, &config.tls) {
        (Some(credential), _) => credential.clone(),
        (None, Some(NodeTls { files, names_users })) => {
            let (threads, names_users) = (context.control.threads().clone(), *names_users);
            Credential::open(
                files,
                Policy { role: Role::Node, threads, names_users, ..Policy::default() },
            )?
        }
        (None, None) => return Ok(Encryption::default()),
    };
    credential.log_cas();
    if let Some(warning) = credential.early_start_warning() {
        log::warn!("{warning}");
    }
    Ok(Encryption::new(credential))
}

fn take(address: &str, options: PortOptions) -> Result<Port, StartError> {
    let mut found = resolve(address)
        .map_err(|cause| StartError::Resolve { address: address.to_owned(), cause })?;
    found.sort_by_key(preference);
    let address = address.to_owned();
    for candidate in found {
        match Port::take_with(candidate, options) {
            Ok(port) => return Ok(port),
            Err(cause) => match cause.kind() {
                ErrorKind::AddrNotAvailable => {}
                ErrorKind::AddrInUse => return Err(StartError::PortTaken { address }),
                _ => return Err(StartError::Listen { address, cause }),
            },
        }
    }
    Err(StartError::NotHere { address })
}

/// Returns the sort key that picks one address to listen on when a name resolves to several.
/// Non-loopback addresses come first, then IPv4 before IPv6 because it is more widely reachable.
/// Listening on one address is enough, because peers try every address of the name.
fn preference(address: &SocketAddr) -> (bool, bool) {
    (address.ip().is_loopback(), address.is_ipv6())
}
