//! `--standby`: a gateway that is started before the switch, and takes over an address of etcd after it.

use std::net::SocketAddr;
use std::time::Duration;
use std::{io, thread};

use kvstore_client::unstable::Admin;
use kvstore_client::{Client, Options};
use kvstore_net::Port;
use kvstore_support::terminal::{announce_ready, with_hint};

use crate::service::ServiceConfig;

/// The interval at which the cluster and the address are checked. etcd's Go client reconnects after a second.
const POLL_PERIOD: Duration = Duration::from_millis(50);

/// Returns once the cluster has replaced etcd.
///
/// A cluster that has never followed does not count. The gateway would otherwise serve an empty store as soon as a
/// member of etcd restarted.
pub(crate) fn wait_for_switch(config: &ServiceConfig, address: SocketAddr) -> anyhow::Result<()> {
    let cluster = Client::connect(Options::new(&config.endpoints).with_tls(config.tls.clone()))?;
    announce_ready(&format!("kv_gateway: standing by for {address}"));
    let mut logged = String::new();
    loop {
        let reason = match cluster.following().map(|reply| reply.value) {
            Ok(Some(following)) if !following.is_active() => return Ok(()),
            Ok(Some(following)) => format!("the move is in the stage \"{}\"", following.stage.as_str()),
            Ok(None) => {
                "the cluster has never followed etcd; remove --standby to serve it as it is".to_owned()
            }
            Err(error) => format!("cannot read the cluster's state: {}", with_hint(&error)),
        };
        if reason != logged {
            log::info!("standing by: {reason}");
            logged = reason;
        }
        thread::sleep(POLL_PERIOD);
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
