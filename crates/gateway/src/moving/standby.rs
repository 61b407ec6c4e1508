//! `--standby`: a gateway that is started before the switch, and takes over an address of etcd after it.

use std::net::{SocketAddr, ToSocketAddrs};
use std::time::Duration;
use std::{io, thread};

use anyhow::{Context, Result};
use kvstore_client::unstable::Admin;
use kvstore_client::{Client, Options};
use kvstore_core::time::{Clock, Instant};
use kvstore_core::types::identity::Permission;
use kvstore_core::wire::client::{FollowStage, Topic};
use kvstore_net::Port;
use kvstore_support::terminal::{announce_ready, with_hint};
use prost::Message;

use super::readiness::Readiness;
use crate::config::Config;
use crate::grpc_client::address_of;

/// The interval at which the cluster and the address are checked. etcd's Go client reconnects after a second.
pub(super) const POLL_PERIOD: Duration = Duration::from_millis(50);

/// Announces this gateway until the cluster has replaced etcd. Meanwhile, it reloads the listener's certificates and
/// calls `reload_users`, so that the first caller is checked against the current files.
///
/// A cluster that has never followed does not count. The gateway would otherwise serve an empty store as soon as a
/// member of etcd restarted.
///
/// # Errors
/// Fails if this process could not listen on its addresses even if they were free.
pub(crate) fn wait_for_switch(
    config: &mut Config,
    clock: &Clock,
    mut reload_users: impl FnMut(Instant),
) -> Result<()> {
    for address in config.listen.iter().map(|endpoint| endpoint.address) {
        check_local(address).with_context(|| format!("cannot listen on {address}"))?;
    }
    let listen = config.listen[0].address;
    let (id, addresses) = (rand::random(), reachable_addresses(listen, &config.service.advertise));
    let cluster =
        Client::connect(Options::new(&config.service.endpoints).with_tls(config.service.tls.clone()))?;
    announce_ready(&format!("kv_gateway: standing by for {listen}"));
    let mut logged = String::new();
    loop {
        reload_users(clock.now());
        if let Some(tls) = &mut config.listen_tls {
            tls.advance(clock.now());
        }
        let stage = cluster.following().map(|reply| reply.value.map(|following| following.stage));
        let mut reason = match &stage {
            Ok(Some(FollowStage::Ended)) => return Ok(()),
            Ok(Some(stage)) => format!("the move is in the stage \"{}\"", stage.as_str()),
            Ok(None) => {
                "the cluster has never followed etcd; remove --standby to serve it as it is".to_owned()
            }
            Err(error) => format!("cannot read the cluster's state: {}", with_hint(error)),
        };
        let payload = readiness(config, addresses.clone()).encode_to_vec();
        if stage.is_ok()
            && let Err(error) = cluster.announce(Topic::Standbys, id, payload.into())
        {
            reason = format!("the switch will not find this gateway: {}", with_hint(&error));
        }
        if reason != logged {
            log::info!("standing by: {reason}");
            logged = reason;
        }
        thread::sleep(POLL_PERIOD);
    }
}

fn readiness(config: &Config, addresses: Vec<String>) -> Readiness {
    let (listener, credential) = (config.listen_tls.as_ref(), config.service.tls.as_ref());
    Readiness {
        addresses,
        serves_tls: listener.is_some(),
        chain: listener.iter().flat_map(|tls| tls.cert_file_chain()).map(|der| der.to_vec()).collect(),
        has_users: config.access.is_some(),
        is_admin: credential.is_none_or(|tls| tls.latest().certificate().identity.may(&Permission::Admin)),
    }
}

/// Returns `HOST:PORT` addresses that reach a listener on `listen`. For a wildcard, they are those of the
/// `advertised` URLs that name this machine.
fn reachable_addresses(listen: SocketAddr, advertised: &[String]) -> Vec<String> {
    if !listen.ip().is_unspecified() {
        return vec![listen.to_string()];
    }
    let mut addresses = Vec::new();
    for name in advertised.iter().filter_map(|url| address_of(url).ok()) {
        for address in name.to_socket_addrs().into_iter().flatten() {
            let is_covered = address.port() == listen.port() && (address.is_ipv4() || listen.is_ipv6());
            if is_covered && check_local(address).is_ok() {
                addresses.extend([name.clone(), address.to_string()]);
            }
        }
    }
    addresses
}

/// Fails if `address` belongs to another machine, or needs a privilege that this process lacks.
fn check_local(address: SocketAddr) -> io::Result<()> {
    match Port::take(address) {
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => Err(error),
        _ => Ok(()),
    }
}

/// Listens on `address` as soon as no other process does.
pub(crate) fn take_when_free(address: SocketAddr) -> io::Result<Port> {
    let mut has_logged = false;
    loop {
        match Port::take(address) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                if !std::mem::replace(&mut has_logged, true) {
                    log::warn!("the cluster is in charge, but {address} is in use; waiting until it is free");
                }
            }
            result => return result,
        }
        thread::sleep(POLL_PERIOD);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_covers_only_the_advertised_addresses_of_this_machine_and_port() {
        let advertised =
            ["http://127.0.0.1:0", "http://127.0.0.1:15000", "http://203.0.113.1:0"].map(String::from);
        let mut addresses = reachable_addresses("0.0.0.0:0".parse().unwrap(), &advertised);
        addresses.dedup();
        assert_eq!(addresses, ["127.0.0.1:0"]);
    }
}
