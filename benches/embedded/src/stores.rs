//! Starts each store in the current directory, and makes the same calls on it.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use hiqlite::{CacheVariants, LogSync, Node, NodeConfig};
use kvstore::client::{AsyncClient, Consistency, Deadline};
use kvstore::{EmbeddedNode, NodeOptions};
use tokio::task::JoinSet;

const VALUE: [u8; 64] = [b'x'; 64];
const TIMEOUT: Duration = Duration::from_secs(60);
const LOCK_TTL: Duration = Duration::from_secs(10);

#[derive(Clone, Copy)]
pub(crate) enum Call {
    Put,
    /// Reads a key that `Put` has written, without asking the leader.
    StaleGet,
    Add,
    Update,
    /// Takes a lock, and drops it.
    Lock,
}

/// The client of a follower in a cluster of three.
pub(crate) trait Store: Clone + Send + Sync + 'static {
    /// Makes one call. `key` belongs to the calling task, while all tasks share a counter or a lock.
    fn call(&self, call: Call, key: &str) -> impl Future<Output = Result<()>> + Send;
}

fn address(id: u64, first_port: u64) -> String {
    format!("127.0.0.1:{}", first_port + id)
}

#[derive(Clone)]
pub(crate) struct Kvstore {
    client: AsyncClient,
    stale: AsyncClient,
    _nodes: Arc<Vec<EmbeddedNode>>,
}

impl Kvstore {
    pub(crate) fn start() -> Result<Self> {
        let members = [1, 2, 3].map(|id| (id, address(id, 28_100)));
        let options = |id| NodeOptions::new(format!("node-{id}")).with_members(id, members.clone());
        let nodes = (1..=3).map(options).map(EmbeddedNode::start).collect::<Result<Vec<_>, _>>()?;
        nodes.iter().try_for_each(|node| node.wait_until_serving(TIMEOUT))?;
        let follower = nodes.iter().find(|node| node.state().leader != Some(node.id()));
        let client = follower.context("no follower")?.async_client()?;
        let stale = client.with_consistency(Consistency::Stale);
        Ok(Self { client, stale, _nodes: Arc::new(nodes) })
    }
}

impl Store for Kvstore {
    async fn call(&self, call: Call, key: &str) -> Result<()> {
        let add_one = |old: Option<&[u8]>| {
            let count: u64 = str::from_utf8(old.unwrap_or(b"0")).ok()?.parse().ok()?;
            Some((count + 1).to_string())
        };
        match call {
            Call::Put => _ = self.client.put(key, VALUE).await?,
            Call::StaleGet => ensure!(self.stale.get(key).await?.value.is_some()),
            Call::Add => _ = self.client.add("counter", 1).await?,
            Call::Update => ensure!(self.client.update("counter", add_one).await?.value.is_some()),
            Call::Lock => {
                drop(self.client.lock("lock", LOCK_TTL, &Deadline::after(TIMEOUT)).await?)
            }
        }
        Ok(())
    }
}

#[derive(Clone)]
pub(crate) struct Hiqlite {
    client: hiqlite::Client,
    _nodes: Arc<Vec<hiqlite::Client>>,
}

#[derive(Debug)]
struct Cache;

impl CacheVariants for Cache {
    fn hiqlite_cache_index(&self) -> usize {
        0
    }

    fn hiqlite_cache_variants() -> &'static [(usize, &'static str)] {
        &[(0, "Cache")]
    }
}

impl Hiqlite {
    /// Starts the nodes with `sync`, or else with their default.
    pub(crate) async fn start(sync: Option<LogSync>) -> Result<Self> {
        let member =
            |id| Node { id, addr_raft: address(id, 28_110), addr_api: address(id, 28_120) };
        let mut starts = JoinSet::new();
        for id in 1..=3 {
            let default = NodeConfig::default();
            starts.spawn(hiqlite::start_node_with_cache::<Cache>(NodeConfig {
                node_id: id,
                nodes: (1..=3).map(member).collect(),
                listen_addr_api: "127.0.0.1".into(),
                listen_addr_raft: "127.0.0.1".into(),
                data_dir: format!("node-{id}").into(),
                wal_sync: sync.clone().unwrap_or(default.wal_sync.clone()),
                secret_raft: "the secret of the nodes".to_owned(),
                secret_api: "the secret of the clients".to_owned(),
                ..default
            }));
        }
        let nodes = starts.join_all().await.into_iter().collect::<Result<Vec<_>, _>>()?;
        let mut follower = None;
        for node in &nodes {
            node.wait_until_healthy_cache_timeout(TIMEOUT).await?;
            if !node.is_leader_cache().await {
                follower = Some(node.clone());
            }
        }
        Ok(Self { client: follower.context("no follower")?, _nodes: Arc::new(nodes) })
    }
}

impl Store for Hiqlite {
    async fn call(&self, call: Call, key: &str) -> Result<()> {
        match call {
            Call::Put => self.client.put_bytes(Cache, key.to_owned(), VALUE.to_vec(), None).await?,
            Call::StaleGet => ensure!(self.client.get_bytes(Cache, key).await?.is_some()),
            Call::Add | Call::Update => _ = self.client.counter_add(Cache, "counter", 1).await?,
            Call::Lock => drop(self.client.lock("lock").await?),
        }
        Ok(())
    }
}
