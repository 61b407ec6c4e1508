//! The thread that opens a node, runs its event loop, and then waits for its other threads.

use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use kvstore_core::types::Incarnation;
use kvstore_core::worker::ThreadGroup;
use kvstore_storage::{FileDisk, Storage};

use super::error::{NodeError, NodeErrorKind};
use super::progress::Progress;
use crate::etcd_layout;
use crate::server::config::ServerConfig;
use crate::server::{Ending, NODE_STACK_BYTES, RunError, Server, StartError, Stop, take_ports};

/// Starts the thread of a node, which reports each step to `progress`. Once the event loop has
/// ended, it waits up to `shutdown_timeout` for the other threads before it reports the result.
pub(super) fn spawn(
    config: ServerConfig,
    progress: Arc<Progress>,
    shutdown_timeout: Option<Duration>,
) -> Result<JoinHandle<()>, StartError> {
    let name = format!("kv{}-loop", config.node);
    let builder = thread::Builder::new().name(name).stack_size(NODE_STACK_BYTES);
    Ok(builder.spawn(move || supervise(config, &progress, shutdown_timeout))?)
}

/// Runs the node, and releases what it has used, however it ends.
fn supervise(config: ServerConfig, progress: &Progress, shutdown_timeout: Option<Duration>) {
    let (id, control) = (config.node, config.control.clone());
    let mut directory_lock = None;
    let ran = ThreadGroup::catch_panic(|| open_and_run(config, progress, &mut directory_lock));
    let Some(timeout) = shutdown_timeout else {
        let result = ran.unwrap_or_else(|message| Err(RunError::Panic(message).into()));
        drop(directory_lock);
        return progress.release(result);
    };
    let has_joined = control.threads().join(timeout).is_ok();
    // A worker's panic is the cause of any panic of the loop, and can also follow its last turn.
    let result = match (control.requested_stop(), ran) {
        (_, Ok(Err(error))) => Err(error),
        (Some(Stop::AfterPanic(message)), _) | (_, Err(message)) => {
            Err(RunError::Panic(message).into())
        }
        (_, Ok(Ok(ending))) if has_joined => Ok(ending),
        (_, Ok(Ok(_))) => Err(NodeError::of_hung_thread(timeout)),
    };
    let result = result.map_err(NodeError::without_flags);
    if let Err(error) = &result {
        // The logger itself may be what has panicked.
        _ = ThreadGroup::catch_panic(|| log::error!("node {id} has stopped: {error}"));
    }
    if !has_joined {
        progress.end(result.clone());
        _ = control.threads().join(Duration::MAX);
    }
    drop(directory_lock);
    progress.release(result);
}

/// Opens the node and runs its event loop. Stores a handle in `directory_lock` that keeps the data
/// directory locked after this returns.
#[expect(clippy::disallowed_methods, reason = "draws the seed for the deterministic node")]
fn open_and_run(
    mut config: ServerConfig,
    progress: &Progress,
    directory_lock: &mut Option<FileDisk>,
) -> Result<Ending, NodeError> {
    if etcd_layout::is_data_dir(&config.data_dir) {
        let message = format!(
            "{} is a data directory of kv_etcd or etcd, on which this node would start empty. Start \
             kv_etcd instead, or choose another --data-dir",
            config.data_dir.display()
        );
        return Err(NodeError::new(NodeErrorKind::InvalidOptions, message));
    }
    let ports = take_ports(&config)?;
    if config.takes_free_port {
        config.advertise = ports.address().map_err(StartError::from)?.to_string();
    }
    let disk = FileDisk::for_recovery(&config.data_dir)?;
    *directory_lock = Some(disk.share());
    let (storage, recovered) =
        Storage::open(disk, config.node, config.storage_options(), Incarnation(rand::random()))?;
    let server = Server::open(&config, ports, storage, recovered, rand::random())?;
    progress.start(config.advertise);
    match server.run() {
        Err(RunError::Aborted) => Ok(Ending::Stopped),
        result => Ok(result?),
    }
}
