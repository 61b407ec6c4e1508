//! The steps with which a test rehearses what an operator does.

use std::fs;
use std::path::PathBuf;

use kvstore::{NodeOptions, NodeState, Restore};
use kvstore_client::{Client, Deadline, MemberChange, NodeId};
use kvstore_local_cluster::TIMEOUT;

use crate::{TestCluster, expect, options_of, poll};

/// Operations. Each of these methods panics if there is no such node, or if its step fails.
impl TestCluster {
    /// Restores a cluster of one node, and waits until it serves. [Add](Self::add_node) further nodes
    /// to it. `configure` is the same as for [`start_with`](Self::start_with).
    #[must_use]
    #[track_caller]
    pub fn start_restored(
        restore: &Restore,
        configure: impl Fn(NodeOptions) -> NodeOptions,
    ) -> Self {
        let cluster = Self::prepare(1, configure);
        expect(restore.run(&options_of(&cluster.lock(), 0, None)), "restore a node");
        cluster.restart(NodeId(1));
        cluster.wait_for_state(NodeId(1), |state| state.is_serving);
        cluster
    }

    /// Returns the `HOST:PORT` at which the other nodes reach a node, as a [`MemberChange`] needs it.
    #[must_use]
    #[track_caller]
    pub fn address(&self, id: NodeId) -> String {
        let index = self.index_of(id);
        self.lock()[index].address()
    }

    /// Returns a node's data directory. Once the node is killed, a [`Restore`] can read it.
    #[must_use]
    #[track_caller]
    pub fn directory(&self, id: NodeId) -> PathBuf {
        let index = self.index_of(id);
        self.lock()[index].directory.clone()
    }

    /// Returns the state of a node, or `None` if it has been killed.
    #[must_use]
    #[track_caller]
    pub fn state(&self, id: NodeId) -> Option<NodeState> {
        let index = self.index_of(id);
        self.lock()[index].running.as_ref().map(kvstore::EmbeddedNode::state)
    }

    /// Waits up to a minute until a node has a state that `is_wanted` accepts, and returns that state.
    #[track_caller]
    pub fn wait_for_state(&self, id: NodeId, is_wanted: impl Fn(&NodeState) -> bool) -> NodeState {
        let found = poll(|| self.state(id).filter(&is_wanted));
        found.unwrap_or_else(|| panic!("the state of node {id} is still {:?}", self.state(id)))
    }

    /// Kills a node if it runs, and deletes its data, as if its disk were lost. After a
    /// [restart](Self::restart), it waits to be replaced.
    #[track_caller]
    pub fn wipe(&self, id: NodeId) {
        let index = self.index_of(id);
        let node = &mut self.lock()[index];
        node.kill();
        self.faults.set_silent(index, false);
        if node.directory.exists() {
            expect(fs::remove_dir_all(&node.directory), "delete a data directory");
        }
    }

    /// Starts a node with the next id, an empty directory and the options of node 1. It is not a member
    /// until your program or [`add_node`](Self::add_node) invites it.
    #[must_use]
    #[track_caller]
    pub fn start_new_node(&self) -> NodeId {
        let options = self.lock()[0].options.clone();
        let id = self.push_node(options);
        self.restart(id);
        id
    }

    /// Starts a [new node](Self::start_new_node), invites it through `client`, and waits until it is a
    /// voter. While authentication is on, `client` needs the role `root`.
    #[track_caller]
    pub fn add_node(&self, client: &Client) -> NodeId {
        let id = self.start_new_node();
        self.complete(id, &MemberChange::add(id, self.address(id)), client);
        id
    }

    /// [Wipes](Self::wipe) a node, restarts it, replaces its member through `client`, and waits until it
    /// has caught up. While authentication is on, `client` needs the role `root`.
    #[track_caller]
    pub fn replace_node(&self, id: NodeId, client: &Client) {
        self.wipe(id);
        self.restart(id);
        self.complete(id, &MemberChange::replace(id), client);
    }

    /// Carries out `change`, and waits until the node `id` serves.
    #[track_caller]
    fn complete(&self, id: NodeId, change: &MemberChange, client: &Client) {
        let pending = expect(client.change_members(change), "change the members").value;
        expect(client.wait_for_change(pending, &Deadline::after(TIMEOUT)), "change the members");
        self.wait_for_state(id, |state| state.is_serving);
    }
}
