//! The thread that opens a node, runs its event loop, and then waits for its other threads.

use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use kvstore_core::types::Incarnation;
use kvstore_core::worker::ThreadGroup;
use kvstore_storage::{FileDisk, Storage};

use super::error::NodeError;
use super::progress::Progress;
use crate::server::config::{ServerConfig, Tenancy};
use crate::server::{Ending, NODE_STACK_BYTES, RunError, Server, StartError, take_ports};

/// Starts the thread of a node, which reports each step to `progress`. Once the event loop has
/// ended, it reports the result after at most `shutdown_timeout`.
pub(super) fn spawn(
    config: ServerConfig,
    progress: Arc<Progress>,
    shutdown_timeout: Duration,
) -> Result<JoinHandle<()>, StartError> {
    let name = format!("kv{}-loop", config.node);
    let builder = thread::Builder::new().name(name).stack_size(NODE_STACK_BYTES);
    Ok(builder.spawn(move || supervise(config, &progress, shutdown_timeout))?)
}

/// Runs the node, and releases what it has used, however it ends.
fn supervise(config: ServerConfig, progress: &Progress, shutdown_timeout: Duration) {
    let (id, threads) = (config.node, config.control.threads().clone());
    // The program `kvstore` prints the failure itself.
    let should_log = config.tenancy != Tenancy::OwnProcess;
    let mut directory_lock = None;
    let result = ThreadGroup::catch_panic(|| open_and_run(config, progress, &mut directory_lock))
        .unwrap_or_else(|message| Err(RunError::Panic(message).into()));
    if should_log && let Err(error) = &result {
        // The logger itself may be what has panicked.
        _ = ThreadGroup::catch_panic(|| log::error!("node {id} has stopped: {error}"));
    }
    if threads.join(shutdown_timeout).is_err() {
        let overdue = result.clone().and(Err(NodeError::of_hung_thread(shutdown_timeout)));
        progress.report(|reports| reports.result = Some(overdue));
        _ = threads.join(Duration::MAX);
    }
    drop(directory_lock);
    progress.report(|reports| {
        reports.result.get_or_insert(result);
        reports.is_released = true;
    });
}

/// Opens the node and runs its event loop. Stores a handle in `directory_lock` that keeps the data
/// directory locked after this returns.
#[expect(clippy::disallowed_methods, reason = "draws the seed for the deterministic node")]
fn open_and_run(
    mut config: ServerConfig,
    progress: &Progress,
    directory_lock: &mut Option<FileDisk>,
) -> Result<Ending, NodeError> {
    let ports = take_ports(&config)?;
    if config.takes_free_port {
        config.advertise = ports.address().map_err(StartError::from)?.to_string();
    }
    let disk = FileDisk::for_recovery(&config.data_dir)?;
    *directory_lock = Some(disk.share());
    let (storage, recovered) =
        Storage::open(disk, config.node, config.storage_options(), Incarnation(rand::random()))?;
    let server = Server::open(&config, ports, storage, recovered, rand::random())?;
    progress.report(|reports| reports.address = Some(config.advertise));
    match server.run() {
        Err(RunError::Aborted) => Ok(Ending::Stopped),
        result => Ok(result?),
    }
}
