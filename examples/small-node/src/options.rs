//! The command line of the node and of the tutorial's steps, and the settings that follow from it.

use std::path::PathBuf;

use clap::error::ErrorKind;
use clap::{CommandFactory, Parser, value_parser};
use kvstore_core::raft::Config;

use crate::connection::{MAX_FRAME_BYTES, MAX_UNSENT_BYTES};
use crate::members::{Members, member};

/// Runs one node of a small replicated key-value store.
#[derive(Parser)]
#[command(name = "small_node")]
struct Flags {
    /// The id of this node. The nodes of a cluster are numbered from 1.
    #[arg(long)]
    id: usize,
    /// The port on which this node listens.
    #[arg(long)]
    port: u16,
    /// The ports of the other nodes, in the order of their ids.
    #[arg(long, value_name = "PORT,...", value_delimiter = ',')]
    peers: Vec<u16>,
    /// The directory for the log file. Nodes may share it.
    #[arg(long, value_name = "DIR", default_value = "small-data")]
    data_dir: PathBuf,
    /// Makes heartbeats and election timeouts N times as long.
    #[arg(long, value_name = "N", default_value_t = 1)]
    #[arg(value_parser = value_parser!(u32).range(1..))]
    slow: u32,
}

/// The settings of one node.
pub struct Options {
    /// The nodes of the cluster, and which of them this is.
    pub members: Members,
    /// The log file. Its name has the node's port, which only one process can listen on, so two
    /// processes never write to the same file.
    pub log_path: PathBuf,
    /// The settings for Raft.
    pub raft: Config,
}

impl Options {
    /// Parses the command line, and starts logging to standard error at the level in `RUST_LOG`.
    /// Prints an error and exits if the command line is invalid.
    pub fn from_command_line() -> Self {
        let level = env_logger::Env::default().default_filter_or("info");
        env_logger::Builder::from_env(level).format_timestamp_millis().format_target(false).init();

        let Flags { id, port, peers, data_dir, slow } = Flags::parse();
        let members = Members::new(id, port, &peers)
            .unwrap_or_else(|why| Flags::command().error(ErrorKind::ValueValidation, why).exit());
        // The random seed gives each node different election timeouts.
        let defaults = Config::new(member(members.id()), rand::random());
        let raft = Config {
            heartbeat: defaults.heartbeat * slow,
            election_min: defaults.election_min * slow,
            election_max: defaults.election_max * slow,
            // One message must fit in a frame. All unacknowledged messages for a follower must fit
            // in the output buffer of its connection.
            max_append_bytes: MAX_FRAME_BYTES as usize / 2,
            window_bytes: MAX_UNSENT_BYTES / 2,
            // The whole log stays in memory, so Raft never asks to read an entry from the disk.
            cached_bytes: usize::MAX,
            ..defaults
        };
        Self { members, log_path: data_dir.join(format!("node-{port}.log")), raft }
    }
}
