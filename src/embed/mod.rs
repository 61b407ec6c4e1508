//! Runs a node on a thread of the caller's process.
//!
//! [`EmbeddedNode`] is the handle. `options` turns the caller's settings into the configuration that
//! the program `kvstore` gets from its flags. `run` is the node's thread, which reports to the
//! handle through `progress`.

mod error;
mod options;
mod progress;
mod run;

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use kvstore_client::{self as client, AsyncClient, Client, Credential, CredentialFiles, Rejection};
use kvstore_core::types::NodeId;

pub use self::error::{NodeError, NodeErrorKind};
pub use self::options::{NodeOptions, NodeTls};
use self::progress::{Progress, block_on};
use crate::server::config::ServerConfig;
use crate::server::{Control, Ending, Stop};

/// A node that runs on threads of this process. It is the same node as the program `kvstore`, so
/// both can be members of one cluster, and a data directory can move between them.
///
/// ```
/// use kvstore::{EmbeddedNode, NodeOptions};
///
/// # let temporary = tempfile::tempdir()?;
/// # let directory = temporary.path();
/// let node = EmbeddedNode::start(NodeOptions::new(directory))?;
/// let client = node.client()?;
/// client.put("colour", "blue")?;
/// assert_eq!(client.get_text("colour")?.value.as_deref(), Some("blue"));
/// node.shutdown()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// Use `kv_client` with the node's [address](Self::address) to take a backup, change the members or
/// manage users.
///
/// # Access
///
/// The node serves TCP, and its [client](Self::client) is an ordinary one, with the ordinary
/// permissions. Without users or TLS, it serves only this process's Unix account and root, unless
/// it has [`NodeOptions::with_insecure`]. That check needs Linux. On other systems, the node serves
/// every account, and logs a warning.
///
/// # The process
///
/// The node installs no signal handler, logger, allocator or panic hook. It raises no limit, prints
/// nothing, and never exits the process. It logs through the crate `log`, partly from its event
/// loop, so a logger that blocks stalls the node. The names of its threads start with `kv` and its
/// id, as in `kv1-loop`. Its listener gets a high file descriptor, up to 65,000 if the limit allows
/// that, because the other nodes then notice a killed process sooner.
///
/// # Failures
///
/// After a failed sync, or a panic on any of its threads, the node closes its sockets and
/// acknowledges nothing more. It logs the failure, and [`ended`](Self::ended) returns it. The node
/// never restarts itself: call [`start`](Self::start) again, which runs the whole recovery. A lone
/// node then has another port, and needs new clients. A failed allocation
/// ends the whole process, and so does a panic with `panic = "abort"`.
///
/// A node whose data directory is deleted or moved does not end, because its memory may hold the last
/// copy of the data. It stops serving, which [`wait_until_serving`](Self::wait_until_serving) reports.
///
/// Dropping the handle stops the node in the same way, without a leadership transfer. It blocks
/// until the node's threads have ended, for at most the
/// [shutdown timeout](NodeOptions::with_shutdown_timeout).
#[must_use = "dropping the handle stops the node"]
pub struct EmbeddedNode {
    id: NodeId,
    /// The node's own address, followed by those of its peers.
    endpoints: Vec<String>,
    /// The files with which the node's clients connect, if it uses TLS.
    tls: Option<CredentialFiles>,
    thread: NodeThread,
}

/// The thread of a node's event loop. Dropping it stops the node.
struct NodeThread {
    control: Control,
    progress: Arc<Progress>,
    /// `None` once a caller has waited for the thread, whether or not it has ended.
    handle: Option<JoinHandle<()>>,
    /// The thread that enforces the timeout of a shutdown for which no caller blocks.
    timer: OnceLock<Option<JoinHandle<()>>>,
    /// `None` if the process exits after the node, so that only the event loop must end.
    shutdown_timeout: Option<Duration>,
}

impl EmbeddedNode {
    /// Starts a node, and returns once it listens and has loaded its data. It does not wait for
    /// other nodes or for a leader. Loading takes a few seconds for each gigabyte, so async code
    /// should call this where it may block.
    ///
    /// # Errors
    /// Fails if the options are invalid, the address is not available, or the data directory is in
    /// use or unusable. [`NodeError::kind`] says which. Nothing keeps running after an error.
    pub fn start(options: NodeOptions) -> Result<Self, NodeError> {
        let shutdown_timeout = options.shutdown_timeout;
        Self::from_config(options.into_config()?, Some(shutdown_timeout))
    }

    /// Starts a node like [`start`](Self::start), from the flags of the program `kvstore`. This is
    /// not part of the stable API.
    #[doc(hidden)]
    pub fn from_config(
        config: ServerConfig,
        shutdown_timeout: Option<Duration>,
    ) -> Result<Self, NodeError> {
        let (id, control) = (config.node, config.control.clone());
        let peers = Vec::from_iter(config.peers.iter().map(|peer| peer.address.clone()));
        let tls = config.tls.cert_file.clone().map(|cert| CredentialFiles {
            ca: config.tls.trusted_ca_file.clone(),
            cert: Some(cert),
            key: config.tls.key_file.clone(),
            crl: config.tls.client_crl_file.clone(),
        });
        let progress = Arc::<Progress>::default();
        let handle = Some(run::spawn(config, Arc::clone(&progress), shutdown_timeout)?);
        let thread =
            NodeThread { control, progress, handle, timer: OnceLock::new(), shutdown_timeout };
        let started = block_on(thread.progress.started(), Duration::MAX);
        let address = started.expect("the wait has no time limit")?;
        Ok(Self { id, endpoints: [vec![address], peers].concat(), tls, thread })
    }

    /// Returns the node's id.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// Returns the `HOST:PORT` at which clients and other nodes reach this node. For a node without
    /// a fixed address, it has the port that the node took at this start.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.endpoints[0]
    }

    /// Creates a blocking client for this node's cluster. It prefers this node for reads, and
    /// continues with the other members if this one stops. Clone it instead of creating many.
    ///
    /// # Errors
    /// Fails like [`client_options`](Self::client_options) and [`Client::connect`].
    pub fn client(&self) -> Result<Client, client::Error> {
        Client::connect(self.client_options()?)
    }

    /// Creates a client like [`client`](Self::client), for async code on any executor.
    ///
    /// # Errors
    /// Fails like [`client_options`](Self::client_options) and [`AsyncClient::connect`].
    pub fn async_client(&self) -> Result<AsyncClient, client::Error> {
        AsyncClient::connect(self.client_options()?)
    }

    /// Returns the options of this node's clients, to which you can add a user or a timeout. With
    /// TLS, they present the node's own certificate.
    ///
    /// # Errors
    /// Fails with [`Rejection::Invalid`] if the files for TLS can no longer be read.
    pub fn client_options(&self) -> Result<client::Options, client::Error> {
        let credential = self.tls.as_ref().map(Credential::read).transpose();
        let credential = credential.map_err(|error| Rejection::Invalid.error(error.to_string()))?;
        Ok(client::Options::new(&self.endpoints).with_tls(credential))
    }

    /// Waits until the node serves: it is in a cluster, knows the leader and has caught up. A
    /// client's calls wait for that by themselves, up to their timeout. The future runs on any
    /// executor, and may be dropped at any time.
    ///
    /// # Errors
    /// If the node ends first, returns its failure, or else [`NodeErrorKind::Stopped`] or
    /// [`NodeErrorKind::Removed`].
    pub async fn serving(&self) -> Result<(), NodeError> {
        self.thread.progress.serving(&self.thread.control).await
    }

    /// Blocks until the node [serves](Self::serving), for at most `timeout`.
    ///
    /// # Errors
    /// Fails like `serving`, or with [`NodeErrorKind::TimedOut`]. The node then keeps running.
    pub fn wait_until_serving(&self, timeout: Duration) -> Result<(), NodeError> {
        block_on(self.serving(), timeout).unwrap_or_else(|| {
            let message = format!(
                "node {} does not serve after {timeout:?} ({}): see its log. A new cluster needs all \
                 its nodes, and an existing one a majority",
                self.id,
                self.thread.control.not_ready_reason().unwrap_or("busy")
            );
            Err(NodeError::new(NodeErrorKind::TimedOut, message))
        })
    }

    /// Waits until the node has ended, and has released its port and its data directory. It does not
    /// stop the node. The future runs on any executor, and may be dropped at any time. Each call
    /// returns the same result.
    ///
    /// # Errors
    /// Returns the failure that stopped the node. Without one, fails with
    /// [`NodeErrorKind::TimedOut`] if a thread outlasts the
    /// [shutdown timeout](NodeOptions::with_shutdown_timeout). In either case, the directory stays
    /// locked for as long as a thread hangs.
    pub async fn ended(&self) -> Result<Ending, NodeError> {
        self.thread.progress.ended().await
    }

    /// Blocks until the node has [ended](Self::ended).
    ///
    /// # Errors
    /// Fails like `ended`.
    pub fn wait_until_ended(&self) -> Result<Ending, NodeError> {
        block_on(self.ended(), Duration::MAX).expect("the wait has no time limit")
    }

    /// Starts a [shutdown](Self::shutdown) without blocking. Async code then awaits
    /// [`ended`](Self::ended).
    pub fn begin_shutdown(&self) {
        let NodeThread { control, progress, timer, shutdown_timeout, .. } = &self.thread;
        control.stop(Stop::Gracefully);
        timer.get_or_init(|| {
            let (timeout, control, progress) =
                ((*shutdown_timeout)?, control.clone(), Arc::clone(progress));
            let builder = thread::Builder::new().name(format!("kv{}-shutdown", self.id));
            // Without this thread, the shutdown only lacks its time limit.
            builder.spawn(move || _ = progress.release_within(timeout, &control)).ok()
        });
    }

    /// Transfers the leadership if this node has it, finishes the waiting requests, and stops the
    /// node. Blocks until every thread, file descriptor and port is released.
    ///
    /// # Errors
    /// Returns the node's failure, even if that came before this call. Fails with
    /// [`NodeErrorKind::TimedOut`] if a thread is still running after the
    /// [shutdown timeout](NodeOptions::with_shutdown_timeout). The node then acknowledges nothing
    /// more, and its directory stays locked until that thread ends.
    pub fn shutdown(mut self) -> Result<Ending, NodeError> {
        self.thread.stop(Stop::Gracefully)
    }
}

impl NodeThread {
    /// Stops the node, and waits up to the shutdown timeout for all its threads.
    fn stop(&mut self, reason: Stop) -> Result<Ending, NodeError> {
        let handle = self.handle.take().expect("a node is stopped only once");
        self.control.stop(reason);
        let timeout = self.shutdown_timeout.unwrap_or(Duration::MAX);
        if self.progress.release_within(timeout, &self.control) {
            // The loop's thread has caught any panic of the node, so there is none to pass on.
            self.timer.take().flatten().into_iter().chain([handle]).for_each(|it| _ = it.join());
        }
        self.progress.result().expect("the node is released or overdue")
    }
}

impl Drop for NodeThread {
    fn drop(&mut self) {
        if self.handle.is_some() {
            // The node logs its own failures, and a destructor has no caller to return one to.
            _ = self.stop(Stop::Immediately);
        }
    }
}

impl fmt::Debug for EmbeddedNode {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = formatter.debug_struct("EmbeddedNode");
        fields.field("id", &self.id).field("address", &self.address()).finish_non_exhaustive()
    }
}
