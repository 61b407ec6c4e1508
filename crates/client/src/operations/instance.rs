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
    /// The id of a child process, the instance that replaces this one there, and its `closing`, which
    /// outlives it.
    successor: Mutex<Option<(u32, Weak<Self>, Deadline)>>,
}

// The options never change, so a panic cannot leave them inconsistent.
impl RefUnwindSafe for Instance {}

impl Instance {
    pub(super) fn new(options: Options, mode: Mode) -> Result<Arc<Self>> {
        Self::with_closing(options, mode, Deadline::never())
    }

    fn with_closing(options: Options, mode: Mode, closing: Deadline) -> Result<Arc<Self>> {
        let Options { endpoints, tls, user, local_node, .. } = options.clone();
        let handle = Handle::new(&endpoints, tls, local_node, mode)?;
        if let Some((name, password)) = user {
            handle.shared.lock().driver.dispatcher.set_user(name, password, system_random());
        }
        let (updates, successor) = Default::default();
        Ok(Arc::new(Self { handle, updates, closing, options, mode, successor }))
    }

    /// Returns the instance for a process that has inherited this one through a fork. It takes no
    /// lock that a thread of the parent may have held at the fork.
    pub(super) fn in_child(&self) -> Result<Arc<Self>> {
        let mut successor = self.successor.lock().unwrap_or_else(PoisonError::into_inner);
        let closing = match successor.as_ref().filter(|(child, ..)| *child == process::id()) {
            Some((_, instance, _)) if let Some(instance) = instance.upgrade() => {
                return Ok(instance);
            }
            Some((.., closing)) => closing.clone(),
            None => Deadline::never(),
        };
        let tls = self.options.tls.as_ref().map(Credential::in_child).transpose();
        let tls = tls.map_err(|error| Rejection::Invalid.error(error.to_string()))?;
        let options = Options { tls, local_node: None, ..self.options.clone() };
        let instance = Self::with_closing(options, self.mode, closing.clone())?;
        if let Some(cluster) = self.handle.cluster.get() {
            let mut state = instance.handle.shared.lock();
            state.driver.dispatcher.use_cluster(cluster);
            state.publish_cluster();
        }
        *successor = Some((process::id(), Arc::downgrade(&instance), closing));
        Ok(instance)
    }
}
