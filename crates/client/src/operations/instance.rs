//! What all clones of a client share, and how the child of a fork gets its own.

use std::panic::RefUnwindSafe;
use std::process;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use kvstore_tls::Credential;

use super::update_queues::UpdateQueues;
use super::{Deadline, Options};
use crate::core::{Rejection, Result};
use crate::driver::system_random;
use crate::shared::{Handle, Mode};

/// One client with its connections, sessions and waits.
#[derive(Debug)]
pub(super) struct Instance {
    pub(super) handle: Handle,
    pub(super) updates: UpdateQueues,
    /// Closing the client cancels this deadline.
    pub(super) closing: Deadline,
    pub(super) options: Options,
    mode: Mode,
    /// The id of a child process, and the instance that replaces this one there.
    successor: Mutex<(u32, Weak<Self>)>,
}

// The options never change, so a panic cannot leave them inconsistent.
impl RefUnwindSafe for Instance {}

impl Instance {
    pub(super) fn new(options: Options, mode: Mode) -> Result<Arc<Self>> {
        let Options { endpoints, tls, user, local_node, .. } = options.clone();
        let handle = Handle::new(&endpoints, tls, local_node, mode)?;
        if let Some((name, password)) = user {
            handle.shared.lock().driver.dispatcher.set_user(name, password, system_random());
        }
        let (updates, successor) = Default::default();
        Ok(Arc::new(Self { handle, updates, closing: Deadline::never(), options, mode, successor }))
    }

    /// Returns the instance for a process that has inherited this one through a fork. It takes no
    /// lock that a thread of the parent may have held at the fork.
    pub(super) fn in_child(&self) -> Result<Arc<Self>> {
        let mut successor = self.successor.lock().unwrap_or_else(PoisonError::into_inner);
        if successor.0 == process::id()
            && let Some(instance) = successor.1.upgrade()
        {
            return Ok(instance);
        }
        let tls = self.options.tls.as_ref().map(Credential::in_child).transpose();
        let tls = tls.map_err(|error| Rejection::Invalid.error(error.to_string()))?;
        let instance =
            Self::new(Options { tls, local_node: None, ..self.options.clone() }, self.mode)?;
        if let Some(cluster) = self.handle.cluster.get() {
            let mut state = instance.handle.shared.lock();
            state.driver.dispatcher.use_cluster(cluster);
            state.publish_cluster();
        }
        *successor = (process::id(), Arc::downgrade(&instance));
        Ok(instance)
    }
}
