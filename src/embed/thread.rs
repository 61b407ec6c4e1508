//! The thread that opens a node, runs its event loop, and then waits for its other threads.

use std::sync::{Arc, OnceLock};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use kvstore_core::types::NodeId;
use kvstore_core::worker::ThreadGroup;
use kvstore_storage::FileDisk;

use super::error::NodeError;
use super::progress::Progress;
use crate::server::config::ServerConfig;
use crate::server::{Control, Ending, NodeContext, RunError, Server, StartError, Stop};

/// The stack of a thread that runs a node, in bytes. It equals that of a main thread on Linux.
const STACK_BYTES: usize = 8 << 20;

/// The thread of a node's event loop, in any of the programs. Dropping it stops the node.
#[derive(Debug)]
pub struct NodeThread {
    id: NodeId,
    control: Control,
    pub(super) progress: Arc<Progress>,
    /// `None` once a caller has waited for the thread, whether or not it has ended.
    handle: Option<JoinHandle<()>>,
    /// The thread that carries out a shutdown for which no caller blocks.
    stopper: OnceLock<Option<JoinHandle<()>>>,
    /// `None` if the process exits after the node, so that only the event loop must end.
    shutdown_timeout: Option<Duration>,
}

impl NodeThread {
    /// Starts a thread that runs the node which `open` creates from `config` and `context`.
    ///
    /// `open` may store a handle that keeps the data directory locked until all of the node's threads
    /// have ended. The thread waits up to `shutdown_timeout` for those before it reports its result.
    ///
    /// # Errors
    /// Fails if the operating system cannot create the thread.
    pub fn spawn(
        config: ServerConfig,
        mut context: NodeContext,
        shutdown_timeout: Option<Duration>,
        open: impl FnOnce(ServerConfig, NodeContext, &mut Option<FileDisk>) -> Result<Server, NodeError>
        + Send
        + 'static,
    ) -> Result<Self, NodeError> {
        let (id, control) = (config.node, context.control.clone());
        let progress = Arc::<Progress>::default();
        context.monitor = Some(progress.clone());
        let reports = Arc::clone(&progress);
        let name = format!("{}loop", control.threads().prefix());
        let builder = thread::Builder::new().name(name).stack_size(STACK_BYTES);
        let handle =
            builder.spawn(move || supervise(config, context, open, &reports, shutdown_timeout));
        let handle = Some(handle.map_err(StartError::from)?);
        Ok(Self { id, control, progress, handle, stopper: OnceLock::new(), shutdown_timeout })
    }

    /// Returns whether the node was opened, so that its event loop has begun.
    pub fn has_started(&self) -> bool {
        self.progress.has_started()
    }

    /// Waits until the node has ended, and has released its port and its data directory.
    ///
    /// # Errors
    /// Returns the failure that stopped the node.
    pub async fn ended(&self) -> Result<Ending, NodeError> {
        self.progress.ended().await
    }

    /// Blocks until the node has [ended](Self::ended).
    ///
    /// # Errors
    /// Fails like `ended`.
    pub fn wait_until_ended(&self) -> Result<Ending, NodeError> {
        self.progress.wait_until_ended()
    }

    /// Starts a graceful shutdown without blocking, once `first` has returned on another thread.
    pub fn begin_shutdown(&self, first: impl FnOnce() + Send + 'static) {
        let (control, progress) = (self.control.clone(), Arc::clone(&self.progress));
        let stopper = self.stopper.get_or_init(|| {
            let timeout = self.shutdown_timeout?;
            let builder = thread::Builder::new().name(format!("kv{}-shutdown", self.id));
            let stop = move || {
                first();
                control.stop(Stop::Gracefully);
                progress.release_within(timeout, &control);
            };
            builder.spawn(stop).ok()
        });
        // Without that thread, the shutdown only lacks its first step and its time limit.
        if stopper.is_none() {
            self.control.stop(Stop::Gracefully);
        }
    }

    /// Stops the node, and waits up to the shutdown timeout for all its threads.
    pub(super) fn stop(&mut self, reason: Stop) -> Result<Ending, NodeError> {
        if let Some(handle) = self.handle.take() {
            self.control.stop(reason);
            let timeout = self.shutdown_timeout.unwrap_or(Duration::MAX);
            if self.progress.release_within(timeout, &self.control) {
                // The loop's thread has caught any panic of the node, so there is none to pass on.
                let threads = self.stopper.take().flatten().into_iter().chain([handle]);
                threads.for_each(|thread| _ = thread.join());
            }
        }
        self.progress.result().expect("the node is released or overdue")
    }
}

impl Drop for NodeThread {
    fn drop(&mut self) {
        // A process that exits after its node must not wait for one that is still being opened.
        if self.shutdown_timeout.is_some() {
            // The node logs its own failures, and a destructor has no caller to return one to.
            _ = self.stop(Stop::Immediately);
        }
    }
}

/// Runs the node, and releases what it has used, however it ends.
fn supervise(
    config: ServerConfig,
    context: NodeContext,
    open: impl FnOnce(ServerConfig, NodeContext, &mut Option<FileDisk>) -> Result<Server, NodeError>,
    progress: &Progress,
    shutdown_timeout: Option<Duration>,
) {
    let (id, control) = (config.node, context.control.clone());
    let mut directory_lock = None;
    let ran = ThreadGroup::catch_panic(|| {
        let server = open(config, context, &mut directory_lock)?;
        progress.start();
        match server.run() {
            Err(RunError::Aborted) => Ok(Ending::Stopped),
            result => Ok::<_, NodeError>(result?),
        }
    });
    // The sockets are closed by now, although a thread that hangs can delay the result.
    progress.on_loop_ended();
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
