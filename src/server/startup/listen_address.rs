//! Loads a node's TLS credential and binds its ports, before the data directory is opened.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use kvstore_core::types::NodeId;
use kvstore_net::tls::{CredentialFiles, is_split_credential};
use kvstore_net::{self as net, ListenerKind, Port, resolve};

use super::config::ServerConfig;
use super::error::StartError;
use super::loading::LoadingResponder;
use crate::server::conn::Limits;
use crate::server::encryption::Encryption;

/// The node's bound ports (the main port and the optional `--http` port) and the TLS settings for them.
#[derive(Debug)]
pub struct Ports {
    pub(in crate::server) main: Port,
    /// Further ports, which are served like `main`.
    pub(in crate::server) further: Vec<Port>,
    pub(in crate::server) side: Option<Port>,
    pub(in crate::server) encryption: Encryption,
    /// The key and certificate files, kept so that they can be reloaded. `None` without TLS.
    pub(in crate::server) files: Option<CredentialFiles>,
    /// Serves both ports until the event loop takes over.
    pub(in crate::server) responder: LoadingResponder,
}

/// Listens on the node's ports. Until the event loop starts, they respond to probes and reject clients and
/// other nodes.
///
/// Call this before opening the data directory, so that a wrong flag does not leave a new directory behind.
///
/// # Errors
/// Fails if the credential is unusable, a port is in use, or an address cannot be bound.
/// [`StartError::may_pass`] returns whether a retry may succeed.
pub fn take_ports(config: &ServerConfig) -> Result<Ports, StartError> {
    let (encryption, files) = encryption(config)?;
    let encryption = encryption.with_exposure(config.is_exposed());
    let main = take(&config.listen)?;
    let side = config.http.as_deref().map(take).transpose()?;
    let mut listeners = vec![(ListenerKind::Main, main.try_clone()?)];
    let further = config.also_listen.iter().map(|address| take(address)).collect::<Result<Vec<_>, _>>()?;
    for port in &further {
        listeners.push((ListenerKind::Main, port.try_clone()?));
    }
    if let Some(side) = &side {
        listeners.push((ListenerKind::Http, side.try_clone()?));
    }
    let limits = Limits::for_descriptors(net::raise_descriptor_limit(), config.peers.len());
    let responder = LoadingResponder::start(
        listeners,
        encryption.clone(),
        limits.unknown,
        config.role,
        config.handle.clone(),
    )?;
    Ok(Ports { main, further, side, encryption, files, responder })
}

/// Loads this node's credential if `--tls` is given.
fn encryption(config: &ServerConfig) -> Result<(Encryption, Option<CredentialFiles>), StartError> {
    if let Some(peer_tls) = config.peer_tls.clone() {
        return Ok((Encryption::for_peers(peer_tls), None));
    }
    let Some(path) = &config.tls else { return Ok((Encryption::default(), None)) };
    let path = credential_path(path, config.node);
    let (files, credential) = CredentialFiles::open(path.clone(), config.node)
        .map_err(|cause| StartError::Tls { path: path.display().to_string(), cause })?;
    log::info!("{}", credential.trust_summary());
    Ok((Encryption::new(credential, config.insecure), Some(files)))
}

/// Returns the path of the credential that `--tls` selects. All pods of a StatefulSet mount the same Secret, so
/// a node picks its file from a directory by its id.
fn credential_path(path: &Path, node: NodeId) -> PathBuf {
    match path.is_dir() && !is_split_credential(path) {
        true => path.join(format!("node-{node}.pem")),
        false => path.to_owned(),
    }
}

fn take(address: &str) -> Result<Port, StartError> {
    let mut found =
        resolve(address).map_err(|cause| StartError::Resolve { address: address.to_owned(), cause })?;
    found.sort_by_key(preference);
    let is_elsewhere = |taken: &io::Result<Port>| {
        taken.as_ref().is_err_and(|cause| cause.kind() == io::ErrorKind::AddrNotAvailable)
    };
    let taken = found.into_iter().map(Port::take).find(|taken| !is_elsewhere(taken));
    let taken = taken.unwrap_or_else(|| Err(io::ErrorKind::AddrNotAvailable.into()));
    taken.map_err(|cause| StartError::of_port(address, cause))
}

/// Returns the sort key that picks one address to listen on when a name resolves to several. Non-loopback
/// addresses come first, then IPv4 before IPv6 because it is more widely reachable. Listening on one address
/// is enough, because peers try every address of the name.
fn preference(address: &SocketAddr) -> (bool, bool) {
    (address.ip().is_loopback(), address.is_ipv6())
}
