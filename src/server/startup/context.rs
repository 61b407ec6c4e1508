//! The live objects that a program passes to one run of its node, beside the configuration.

use std::sync::Arc;

use kvstore_store::StateMachine;

use crate::server::control::Control;
use crate::server::handle::NodeHandle;
use crate::server::state::Monitor;

/// Connects one run of a node to its program. Each start needs a new one.
#[derive(Debug)]
pub struct NodeContext {
    /// Stops the node, and owns its background threads.
    pub control: Control,
    /// The handle through which other threads use the node, if there are any.
    pub handle: Option<NodeHandle>,
    /// Receives the node's state and its metrics, if another thread wants them.
    pub monitor: Option<Arc<dyn Monitor>>,
    /// The state in the node's snapshot, if the program has just written that. The node then need
    /// not load it.
    pub restored_state: Option<StateMachine>,
}

impl NodeContext {
    /// Creates the context of a node whose threads' names start with `thread_prefix`.
    pub fn new(thread_prefix: String) -> Self {
        let control = Control::new(thread_prefix);
        Self { control, handle: None, monitor: None, restored_state: None }
    }
}
