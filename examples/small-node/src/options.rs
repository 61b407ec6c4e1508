//! The node's command line and logging, and the settings for Raft.

use std::path::PathBuf;

use clap::error::ErrorKind;
use clap::{CommandFactory, Parser, value_parser};
use kvstore_core::raft::{ClusterId, Config, Configuration, Incarnation, Member, NodeId};

use crate::connection::{MAX_FRAME_BYTES, MAX_UNSENT_BYTES};
use crate::protocol::address;

/// Returns Raft's name for the node `id`. The real node also names its data directory in the
/// `incarnation`, so that a node that has lost its disk counts as another member.
pub fn member(id: NodeId) -> Member {
    Member { id, incarnation: Incarnation(0) }
}

/// Sends the lines that are logged at the level `info` or above to standard error.
pub fn start_logging() {
    let levels = env_logger::Env::default().default_filter_or("info");
    env_logger::Builder::from_env(levels).format_timestamp_millis().format_target(false).init();
}

/// Runs one node of a small replicated key-value store.
#[derive(Debug, Parser)]
#[command(name = "small_node")]
pub struct Options {
    /// The id of this node. The nodes of a cluster are numbered from 1.
    #[arg(long)]
    id: u8,
    /// The port on which this node listens.
    #[arg(long)]
    pub port: u16,
    /// The ports of the other nodes, in the order of their ids.
    #[arg(long, value_name = "PORT,...", value_delimiter = ',')]
    peers: Vec<u16>,
    /// The directory for the log file. Nodes may share it.
    #[arg(long, value_name = "DIR", default_value = "small-data")]
    pub data_dir: PathBuf,
    /// Makes heartbeats and election timeouts N times as long.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = value_parser!(u32).range(1..))]
    slow: u32,
}

impl Options {
    /// Parses the command line. Prints an error and exits if it is invalid.
    pub fn from_command_line() -> Self {
        let options = Self::parse();
        let nodes = options.peers.len() + 1;
        if !(1..=nodes).contains(&options.id.into()) {
            let message = format!("--id must be from 1 to {nodes}, the number of nodes");
            Self::command().error(ErrorKind::ValueValidation, message).exit();
        }
        options
    }

    /// Returns the id of this node.
    pub fn id(&self) -> NodeId {
        NodeId(self.id.into())
    }

    /// Returns the ports of all nodes, in the order of their ids.
    pub fn ports(&self) -> Vec<u16> {
        let (before, after) = self.peers.split_at(usize::from(self.id) - 1);
        [before, &[self.port], after].concat()
    }

    /// Returns the list of voters, which becomes the first entry of the log. Returns `None` if
    /// there are more than Raft supports.
    pub fn voters(&self) -> Option<Configuration> {
        let voter = |(id, port)| (member(NodeId(id)), address(port).to_string());
        Configuration::bootstrap(ClusterId(1), 1, (1..).zip(self.ports()).map(voter))
    }

    /// Returns the settings for Raft.
    pub fn raft_config(&self) -> Config {
        // The random seed gives each node different election timeouts.
        let defaults = Config::new(member(self.id()), rand::random());
        Config {
            heartbeat: defaults.heartbeat * self.slow,
            election_min: defaults.election_min * self.slow,
            election_max: defaults.election_max * self.slow,
            // A message must fit in a frame, and those for one follower in its output buffer.
            max_append_bytes: MAX_FRAME_BYTES as usize / 2,
            window_bytes: MAX_UNSENT_BYTES / 2,
            // The whole log stays in memory, so Raft never asks to read an entry from the disk.
            cached_bytes: usize::MAX,
            ..defaults
        }
    }
}
