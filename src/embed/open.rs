//! Opens the node of an embedding program, or of `kvstore`.

use std::net::SocketAddr;

use kvstore_client::unstable::system_random;
use kvstore_core::types::Incarnation;
use kvstore_storage::{FileDisk, Storage};

use super::error::{NodeError, NodeErrorKind};
use crate::etcd_layout;
use crate::server::config::ServerConfig;
use crate::server::{NodeContext, Server, StartError, take_ports};

/// Takes the ports, and loads the data directory. Returns the node, the address that it advertises,
/// and one at which this machine reaches its listener. Stores a handle in `directory_lock` that keeps
/// the directory locked.
pub(super) fn open(
    mut config: ServerConfig,
    context: NodeContext,
    directory_lock: &mut Option<FileDisk>,
) -> Result<(Server, String, SocketAddr), NodeError> {
    if etcd_layout::is_data_dir(&config.data_dir) {
        let message = format!(
            "{} is a data directory of kv_etcd or etcd, on which this node would start empty. Start \
             kv_etcd instead, or choose another directory",
            config.data_dir.display()
        );
        return Err(NodeError::new(NodeErrorKind::InvalidOptions, message));
    }
    let ports = take_ports(&config, &context)?;
    let listener = ports.address().map_err(StartError::from)?;
    if config.bootstrap.takes_free_port {
        config.advertise = listener.to_string();
    }
    let disk = FileDisk::for_recovery(&config.data_dir)?;
    *directory_lock = Some(disk.share());
    let (storage, recovered) =
        Storage::open(disk, config.node, config.storage_options(), Incarnation(system_random()))?;
    let server = Server::open(&config, context, ports, storage, recovered, system_random())?;
    Ok((server, config.advertise, listener))
}
