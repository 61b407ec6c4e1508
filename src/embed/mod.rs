//! Runs a node on a thread of the caller's process.
//!
//! [`EmbeddedNode`] is the handle. `options` turns the caller's settings into the node's
//! configuration, and `advice` words the errors. `thread` runs the node that `open` has loaded, and
//! reports to the handle through `progress`. `restore` and `certificates` prepare a node's files.

mod advice;
#[cfg(feature = "certificates")]
mod certificates;
mod error;
mod open;
mod options;
mod progress;
mod restore;
mod thread;

use std::fmt;
use std::sync::mpsc;
use std::time::Duration;

use kvstore_client::unstable::{LocalNode, with_local_node};
use kvstore_client::{self as client, AsyncClient, Client, Credential, Rejection};
use kvstore_core::types::NodeId;
use kvstore_net::is_exhausted;

#[cfg(feature = "certificates")]
pub use self::certificates::{CertificateError, CertificateRequest};
pub use self::error::{NodeError, NodeErrorKind};
pub use self::options::NodeOptions;
pub use self::restore::{Restore, Restored};
pub use self::thread::NodeThread;
use crate::server::config::{NodeTls, ServerConfig};
use crate::server::{Ending, NodeContext, NodeState, Stop};

/// How long a node that stops waits for its clients to revoke the leases that they have dropped.
const REVOCATION_WAIT: Duration = Duration::from_secs(1);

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
/// Its [client](Self::client) takes backups and changes the members. [`Restore`] creates a new
/// cluster from a backup, and [`state`](Self::state) says what the node needs.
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
/// copy of the data. It stops serving, which its [`state`](Self::state) reports.
///
/// Dropping the handle stops the node in the same way, without a leadership transfer. It blocks
/// until the node's threads have ended, for at most the
/// [shutdown timeout](NodeOptions::with_shutdown_timeout). Before that, it waits up to a second
/// until the node's own clients have released the locks and leases that were dropped. So drop those
/// first, as Rust does if they are declared after the node.
#[must_use = "dropping the handle stops the node"]
pub struct EmbeddedNode {
    id: NodeId,
    /// The node's own address, followed by those of its peers.
    endpoints: Vec<String>,
    /// The files with which the node's clients connect, if it uses TLS.
    tls: Option<NodeTls>,
    local: LocalNode,
    thread: NodeThread,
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
        let config = options.into_config()?;
        if config.is_exposed() {
            log::warn!("any client that can reach {} may read and write everything", config.listen);
        }
        Self::from_config(config, Some(shutdown_timeout))
    }

    /// Starts a node like [`start`](Self::start), from the flags of the program `kvstore`. This is
    /// not part of the stable API.
    #[doc(hidden)]
    pub fn from_config(
        config: ServerConfig,
        shutdown_timeout: Option<Duration>,
    ) -> Result<Self, NodeError> {
        let (id, tls) = (config.node, config.tls.clone());
        let peers = Vec::from_iter(config.peers.iter().map(|peer| peer.address.clone()));
        let (sender, addresses) = mpsc::channel();
        let context = NodeContext::new(format!("kv{id}-"));
        let thread =
            NodeThread::spawn(config, context, shutdown_timeout, move |config, context, lock| {
                let (server, advertised, listener) = open::open(config, context, lock)?;
                _ = sender.send((advertised, listener));
                Ok(server)
            })?;
        thread.progress.wait_until_started()?;
        let (advertised, listener) =
            addresses.recv().expect("a node that has started has sent them");
        let local = LocalNode::new(advertised.clone(), listener);
        Ok(Self { id, endpoints: [vec![advertised], peers].concat(), tls, local, thread })
    }

    /// Returns the address to which the node's port is bound. This is not part of the stable API.
    #[doc(hidden)]
    #[must_use]
    pub fn bound_address(&self) -> String {
        self.local.listener.to_string()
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
        let credential = self.tls.as_ref().map(|tls| Credential::read(&tls.files)).transpose();
        let credential =
            credential.map_err(|error| match error.os_error().filter(is_exhausted) {
                Some(cause) => client::Error::out_of_resources("read the files for TLS", &cause),
                None => Rejection::Invalid.error(error.to_string()),
            })?;
        let options = client::Options::new(&self.endpoints).with_tls(credential);
        Ok(with_local_node(options, self.local.clone()))
    }

    /// Returns what the node knew about itself at the end of its latest turn. This never waits, and
    /// needs neither the network nor a leader, so it suits a health check.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use kvstore::{Condition, EmbeddedNode, NodeOptions};
    /// # let directory = tempfile::tempdir()?;
    /// # let node = EmbeddedNode::start(NodeOptions::new(directory.path()))?;
    /// node.wait_until_serving(Duration::from_secs(60))?;
    /// assert_eq!(node.state().condition, Condition::Serving);
    /// assert_eq!(node.state().leader, Some(node.id()));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn state(&self) -> NodeState {
        self.thread.progress.state()
    }

    /// Returns the node's metrics in Prometheus's text format, as they were at most a second ago. This
    /// never waits. The text is empty before the node's first turn, after its end, and while it is
    /// [stuck](crate::Condition::Stuck).
    #[must_use]
    pub fn metrics(&self) -> String {
        self.thread.progress.metrics()
    }

    /// Waits until the node serves: it is in a cluster, knows the leader and has caught up. A
    /// client's calls wait for that by themselves, up to their timeout. The future runs on any
    /// executor, and may be dropped at any time.
    ///
    /// # Errors
    /// If the node ends first, returns its failure, or else [`NodeErrorKind::Stopped`] or
    /// [`NodeErrorKind::Removed`].
    pub async fn serving(&self) -> Result<(), NodeError> {
        self.thread.progress.serving().await
    }

    /// Blocks until the node [serves](Self::serving), for at most `timeout`.
    ///
    /// # Errors
    /// Fails like `serving`, or with [`NodeErrorKind::TimedOut`] and a text that describes the
    /// node's [state](Self::state). The node then keeps running.
    pub fn wait_until_serving(&self, timeout: Duration) -> Result<(), NodeError> {
        self.thread.progress.wait_until_serving(timeout).unwrap_or_else(|| {
            let message =
                format!("node {} does not serve after {timeout:?}: {}", self.id, self.state());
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
        self.thread.ended().await
    }

    /// Blocks until the node has [ended](Self::ended).
    ///
    /// # Errors
    /// Fails like `ended`.
    pub fn wait_until_ended(&self) -> Result<Ending, NodeError> {
        self.thread.wait_until_ended()
    }

    /// Starts a [shutdown](Self::shutdown) without blocking. Async code then awaits
    /// [`ended`](Self::ended).
    pub fn begin_shutdown(&self) {
        self.thread.begin_shutdown(self.finish_revocations());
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
        self.finish_revocations()();
        self.thread.stop(Stop::Gracefully)
    }

    /// Returns a function that waits for the revocations of this node's clients, unless they cannot
    /// succeed. Their locks would otherwise stay held for a whole TTL after the process has exited.
    fn finish_revocations(&self) -> impl FnOnce() + Send + use<> {
        let can_succeed = self.state().leader.is_some() && !std::thread::panicking();
        let local = can_succeed.then(|| self.local.clone());
        move || local.into_iter().for_each(|local| local.wait_for_revocations(REVOCATION_WAIT))
    }

    /// Stops the node as if its process had been killed, and waits for its threads. This is not part
    /// of the stable API.
    #[doc(hidden)]
    pub fn kill(mut self) -> Result<Ending, NodeError> {
        self.thread.stop(Stop::Immediately)
    }
}

impl Drop for EmbeddedNode {
    fn drop(&mut self) {
        self.finish_revocations()();
    }
}

impl fmt::Debug for EmbeddedNode {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = formatter.debug_struct("EmbeddedNode");
        fields.field("id", &self.id).field("address", &self.address()).finish_non_exhaustive()
    }
}
