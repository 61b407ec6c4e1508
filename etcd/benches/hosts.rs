//! The simulated machines on which the nodes of either system run.

use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use kvstore_testkit::mesh::{LinkConditions, Mesh};
use kvstore_testkit::slow_disks::SlowDisks;

use crate::gateway::servers::NODES;

/// The number of nodes, their disks and their network. The default is three nodes, with nothing
/// intercepted.
#[derive(Clone)]
pub(crate) struct Hosts {
    pub(crate) nodes: usize,
    pub(crate) disks: Option<SlowDisks>,
    /// The delay between any two nodes, in each direction.
    pub(crate) link_delay: Duration,
    /// The node of kvstore that gets priority 0. If there is one, only its links are delayed.
    pub(crate) arbiter: Option<usize>,
}

impl Default for Hosts {
    fn default() -> Self {
        Self { nodes: NODES, disks: None, link_delay: Duration::ZERO, arbiter: None }
    }
}

impl Hosts {
    /// Returns a command that runs `command` on the host of `node`.
    pub(crate) fn command(&self, node: usize, command: Command) -> Command {
        self.disks.as_ref().map(|disks| disks.wrap(node, &command)).unwrap_or(command)
    }

    /// Reserves the proxies through which the nodes must connect, or returns `None` if no link
    /// needs one.
    pub(crate) fn mesh(&self) -> Result<Option<Mesh>> {
        (!self.link_delay.is_zero() || self.arbiter.is_some())
            .then(|| Mesh::new(self.nodes))
            .transpose()
    }

    /// Returns the conditions that the proxies must apply between two nodes.
    pub(crate) fn link(&self) -> LinkConditions {
        LinkConditions { delay: self.link_delay, ..LinkConditions::default() }
    }
}
