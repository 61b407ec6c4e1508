//! The embedded node and the test cluster. `kvstore._node` and `kvstore.testing` document them.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use kvstore::client::NodeId;
use kvstore::{EmbeddedNode, NodeOptions, NodeTls};
use kvstore_test_cluster::{TestClient, TestCluster};
use pyo3::prelude::*;

use crate::call::{Call, NONE};
use crate::client::{Client, Login};
use crate::errors::{Failure, Result};
use crate::owned::Owned;
use crate::values::Seconds;

#[pyclass(frozen, module = "kvstore._native")]
pub(crate) struct Node(Owned<Arc<EmbeddedNode>>);

#[pymethods]
impl Node {
    #[staticmethod]
    fn start(
        directory: PathBuf,
        members: Option<(u64, BTreeMap<u64, String>)>,
        listen: Option<String>,
        join: bool,
        tls: Option<(PathBuf, PathBuf, PathBuf)>,
        access: (Option<PathBuf>, bool, bool),
        memory_budget: Option<u64>,
    ) -> Call {
        let (root_password_file, reset_root_password, insecure) = access;
        let mut options = NodeOptions::new(directory);
        if let Some((id, members)) = members {
            options = options.with_members(id, members);
        }
        if let Some(address) = listen {
            options = options.with_listen_address(address);
        }
        if join {
            options = options.with_join();
        }
        if let Some((ca, cert, key)) = tls {
            options = options.with_tls(NodeTls::new(ca, cert, key));
        }
        if let Some(path) = root_password_file {
            options = options.with_root_password_file(path);
        }
        if reset_root_password {
            options = options.with_root_password_reset();
        }
        if let Some(bytes) = memory_budget {
            options = options.with_memory_budget(bytes);
        }
        if insecure {
            options = options.with_insecure();
        }
        Call::on_thread(|| Ok(Self(Owned::new(Arc::new(EmbeddedNode::start(options)?)))))
    }

    fn address(&self) -> Result<String> {
        Ok(self.0.get()?.address().to_owned())
    }

    fn bound_address(&self) -> Result<String> {
        Ok(self.0.get()?.bound_address())
    }

    fn is_serving(&self) -> Result<bool> {
        Ok(self.0.get()?.state().is_serving)
    }

    fn leader(&self) -> Result<Option<u64>> {
        Ok(self.0.get()?.state().leader.map(|id| id.0))
    }

    fn metrics(&self) -> Result<String> {
        Ok(self.0.get()?.metrics())
    }

    fn client(&self, login: Login) -> Result<Client> {
        Client::connect(self.0.get()?.client_options()?, login)
    }

    fn wait_until_serving(&self, timeout: Seconds) -> Result<Call> {
        let node = self.0.get()?;
        Ok(Call::on_thread(move || Ok(node.wait_until_serving(timeout.0).map(|()| NONE)?)))
    }

    fn close(&self) -> Result<Call> {
        let Some(node) = self.0.take()? else { return Ok(Call::done()) };
        Ok(Call::on_thread(move || {
            node.begin_shutdown();
            node.wait_until_ended()?;
            Ok(NONE)
        }))
    }
}

/// A test cluster, and the route by which all its clients reach it.
#[pyclass(frozen, module = "kvstore._native")]
pub(crate) struct Cluster(Owned<Arc<(TestClient, TestCluster)>>);

#[pymethods]
impl Cluster {
    #[staticmethod]
    fn start(size: usize) -> Call {
        Call::on_thread(move || {
            let cluster = TestCluster::start(size);
            Ok(Self(Owned::new(Arc::new((cluster.client(), cluster)))))
        })
    }

    fn endpoints(&self) -> Result<String> {
        Ok(self.0.get()?.0.options().endpoints.join(","))
    }

    fn directories(&self) -> Result<Vec<PathBuf>> {
        let (_, cluster) = &*self.0.get()?;
        Ok(cluster.node_ids().into_iter().map(|id| cluster.directory(id)).collect())
    }

    fn leader(&self) -> Result<Call> {
        let shared = self.0.get()?;
        Ok(Call::on_thread(move || Ok(shared.1.leader().0)))
    }

    fn act(&self, action: String, node: u64) -> Result<Call> {
        let shared = self.0.get()?;
        Ok(Call::on_thread(move || {
            let ((clients, cluster), node) = (&*shared, NodeId(node));
            match action.as_str() {
                "kill" => cluster.kill(node),
                "restart" => cluster.restart(node),
                "silence" => cluster.silence(node),
                "heal" => cluster.heal(node),
                "cut_off_clients" => clients.cut_off(),
                "lose_next_write_response" => clients.lose_next_write_response(),
                "heal_clients" => clients.heal(),
                _ => return Err(Failure::invalid(format!("there is no action {action:?}"))),
            }
            Ok(NONE)
        }))
    }

    fn close(&self) -> Result<Call> {
        let shared = self.0.take()?;
        Ok(Call::on_thread(move || {
            drop(shared);
            Ok(NONE)
        }))
    }
}
