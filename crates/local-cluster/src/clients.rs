//! The methods of a [`Cluster`] that send requests to its nodes.

use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use kvstore_client::unstable::Admin;
use kvstore_client::{Client, Options};
use kvstore_protocol::client::{NodeStatus, RoleName};

use super::{Cluster, TIMEOUT, place_of};

impl Cluster {
    /// Connects a client that has all nodes as endpoints.
    pub fn client(&self) -> Result<Client> {
        let endpoints = self.nodes.iter().map(|node| node.port.address());
        Ok(Client::connect(Options::new(endpoints).with_timeout(TIMEOUT))?)
    }

    /// Connects a client whose only initial endpoint is `node`.
    pub fn client_of(&self, node: usize) -> Result<Client> {
        Ok(Client::connect(
            Options::new([self.endpoint(node)]).with_timeout(Duration::from_secs(5)),
        )?)
    }

    /// Requests a node's status.
    pub fn status(&self, node: usize) -> Result<NodeStatus> {
        Ok(self.client_of(node)?.status()?.value)
    }

    /// Waits until all running nodes agree on a leader and have applied everything that it has
    /// committed, which includes an entry of its term. Returns the leader's position among the
    /// nodes.
    pub fn wait_until_whole(&self) -> Result<usize> {
        let deadline = Instant::now() + TIMEOUT;
        let running = || (0..self.nodes.len()).filter(|node| self.nodes[*node].child.is_some());
        // A leader's last entry is from its current term. Record its index once per term, because
        // under load the last index may always be ahead of the commit index.
        let mut commit_targets = BTreeMap::new();
        loop {
            let views: Vec<NodeStatus> =
                running().filter_map(|node| self.status(node).ok()).collect();
            if let Some(leader) = views.iter().find(|view| view.role == RoleName::Leader)
                && leader.commit >= *commit_targets.entry(leader.term).or_insert(leader.last_index)
                && views.len() == running().count()
                && views
                    .iter()
                    .all(|view| view.leader == Some(leader.id) && view.applied == leader.commit)
            {
                return place_of(leader.id);
            }
            ensure!(
                Instant::now() < deadline,
                "the nodes did not converge on one leader and one log: {views:?}{}",
                self.last_lines()
            );
            // Poll, because no event signals that a follower has caught up.
            thread::sleep(Duration::from_millis(2));
        }
    }
}
