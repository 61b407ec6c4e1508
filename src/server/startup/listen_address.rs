//! What a node takes before it opens its directory: the addresses on which it listens, and what it shows there.

use std::io;
use std::net::SocketAddr;

use super::config::ServerConfig;
use super::error::StartError;
use super::loading::LoadingResponder;
use crate::net::{self, ListenerKind, Port, resolve};
use crate::server::conn::Limits;
use crate::server::tls::Encryption;
use crate::tls::CredentialFiles;

/// Ports that this process has taken: the node's own, and perhaps one for HTTP alone. With what it shows of itself there.
#[derive(Debug)]
pub struct Ports {
    pub(in crate::server) main: Port,
    pub(in crate::server) side: Option<Port>,
    pub(in crate::server) encryption: Encryption,
    /// To be read again.
    pub(in crate::server) files: Option<CredentialFiles>,
    /// Serves both ports until the event loop takes over.
    pub(in crate::server) responder: LoadingResponder,
}

/// Listens on the node's ports. Until the server opens, they respond to probes and reject clients and other nodes.
///
/// A start does this before it opens its directory, so that one that fails for the command line's sake
/// leaves no directory behind.
///
/// # Errors
/// The credential is not this node's, a port is taken, or an address cannot be listened on (yet: see [`StartError::may_pass`]).
pub fn take_ports(config: &ServerConfig) -> Result<Ports, StartError> {
    let (encryption, files) = encryption(config)?;
    let encryption = encryption.with_exposure(config.is_exposed());
    let main = take(&config.listen)?;
    let side = config.http.as_deref().map(take).transpose()?;
    let mut listeners = vec![(ListenerKind::Main, main.try_clone()?)];
    if let Some(side) = &side {
        listeners.push((ListenerKind::Http, side.try_clone()?));
    }
    let limits = Limits::for_descriptors(net::raise_descriptor_limit(), config.peers.len());
    let responder = LoadingResponder::start(listeners, encryption.clone(), limits.unknown)?;
    Ok(Ports { main, side, encryption, files, responder })
}

/// Reads what this node shows of itself, if it has that.
fn encryption(config: &ServerConfig) -> Result<(Encryption, Option<CredentialFiles>), StartError> {
    let Some(path) = &config.tls else { return Ok((Encryption::default(), None)) };
    let (files, credential) = CredentialFiles::open(path.clone(), config.node)
        .map_err(|cause| StartError::Tls { path: path.display().to_string(), cause })?;
    log::info!("{}", credential.trust_summary());
    Ok((Encryption::new(credential, config.insecure), Some(files)))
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

/// Of several addresses of a name, a node listens on one: on one that other machines reach, if there is
/// any, and rather on the older kind, which everybody speaks. The others try them all.
fn preference(address: &SocketAddr) -> (bool, bool) {
    (address.ip().is_loopback(), address.is_ipv6())
}
