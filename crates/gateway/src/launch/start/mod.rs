//! Decides how a member starts, from its settings, its data directory and a survey of the other members.
//!
//! | The data directory has | The member |
//! |---|---|
//! | our log | restarts, and ignores the settings for a first start (`restart`) |
//! | only etcd's files | imports them, together with the other members that those files list (`first`) |
//! | nothing | bootstraps with the other members of `--initial-cluster`, or joins a cluster that awaits it (`first`) |
//!
//! All of this blocks, and happens before the node's event loop starts. The process may be killed at any point.

mod directory;
mod etcd_files;
mod first;
mod restart;
mod survey;

use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use kvstore::server::config::ServerConfig;
use kvstore::server::peers::PeerEntry;
use kvstore::server::{Embedding, Server, StartError, take_ports};
use kvstore_core::types::ClusterId;
use kvstore_core::wire::entry::MemberRecord;

use self::directory::{Directory, Store};
use super::settings::Settings;
use crate::url::Url;

/// The advice for a member whose data is lost or unusable.
const REPLACE: &str = "run `etcdctl member remove` and `etcdctl member add` for it, and start it with an empty data \
                       directory and --initial-cluster-state=existing";

/// The longest pause between a cluster's dials to a missing member.
const REDIAL_PAUSE: Duration = Duration::from_millis(80);

/// The inputs of a start, and the node's settings as far as they are decided.
struct Start<'a> {
    settings: &'a Settings,
    directory: Directory,
    config: ServerConfig,
    embedding: Embedding,
}

/// Binds the peer ports, prepares the data directory and creates the node. Blocks for as long as that needs other
/// members, and logs which. Overwrites the node's id, advertised address, peers and directory in `config`.
///
/// # Errors
/// Fails if a port or the directory is unusable, or if starting could lose data or create a second cluster.
pub(super) fn open(settings: &Settings, config: ServerConfig) -> Result<Server> {
    let ports = take_ports(&config).map_err(|error| match error {
        // The node's advice names the options of `kvstore`.
        StartError::PortTaken { address } => {
            anyhow!("--listen-peer-urls: another process is using {address}")
        }
        StartError::NotHere { address } => anyhow!("--listen-peer-urls: no network interface has {address}"),
        error => error.into(),
    })?;
    let embedding = config.embedded.clone().context("the node is not embedded")?;
    let directory = Directory::lock(&settings.data_dir, config.storage_options())?;
    let mut start = Start { settings, directory, config, embedding };
    let Store { storage, recovered } = match start.directory.open()? {
        Some(store) if store.configuration().is_some() => start.restart(store)?,
        empty => start.first(empty)?,
    };
    let Start { directory, config, embedding, .. } = start;
    directory.finish_start(settings.force_new_cluster)?;
    let (node, data_dir) = (recovered.node, directory.store_path());
    let config = ServerConfig { node, data_dir, embedded: Some(embedding), ..config };
    Ok(Server::open(&config, ports, storage, recovered, rand::random())?)
}

impl Start<'_> {
    /// Returns whether `address` is the `HOST:PORT` of one of this member's advertised peer URLs.
    fn advertises(&self, address: &str) -> bool {
        self.settings.advertise_peer_urls.iter().any(|url| url.address() == address)
    }

    /// Returns the addresses of the other members in `--initial-cluster`.
    fn listed_peers(&self) -> Vec<String> {
        let others = self.settings.initial_cluster.iter().filter(|(name, _)| **name != self.settings.name);
        others.map(|(_, urls)| main_address(urls)).filter(|address| !self.advertises(address)).collect()
    }

    /// Waits 240 ms, and fails if a member with a longer log than that of `store` has dialled this one. Such a dial is
    /// the only sign of members that neither the settings nor the directory list.
    ///
    /// The failure is stored, because a supervisor repeats the start until one happens to get no dial.
    fn check_not_dialled(&self, store: &Store) -> Result<()> {
        // A stall of the process could use up a single sleep before the port is read.
        (0..3).for_each(|_| thread::sleep(REDIAL_PAUSE));
        let hello = self.embedding.handle.early_hello();
        if let Some(hello) = hello.filter(|hello| hello.last_index > store.last_entry().1) {
            self.directory.mark_as_dialled(&hello.advertise)?;
        }
        self.directory.check_never_dialled()
    }

    /// Sets the address that the node advertises, and those that it dials in addition to the ones in its log.
    fn set_addresses(&mut self, advertise: String, peers: Vec<String>) {
        self.config.advertise = advertise;
        self.config.peers = peers.into_iter().map(|address| PeerEntry { node: None, address }).collect();
    }
}

/// Returns the `HOST:PORT` at which the other members dial a member that has the peer URLs `urls`.
fn main_address(urls: &[Url]) -> String {
    urls.iter().min().map(Url::address).unwrap_or_default()
}

/// Returns the addresses of all `members` except the one that owns `store`.
fn other_addresses(members: &[MemberRecord], store: &Store) -> Vec<String> {
    let others = members.iter().filter(|record| record.id != store.member().id);
    others.map(|record| record.address.clone()).collect()
}

/// Returns a new cluster id that response headers show as `short_id`.
///
/// etcd derives its cluster id from the settings, so a restored cluster has the id of the old one. Our nodes compare
/// 64 more bits, which are random, so that members of the two never exchange entries.
fn new_cluster_id(short_id: u64) -> ClusterId {
    let random: u64 = rand::random();
    ClusterId(u128::from(random ^ short_id) << 64 | u128::from(random))
}
