//! Step 12: a replicated key-value store that applies a retried write once.
//!
//! The course's page 12-retries.md explains it. Start to read at `Node::turn`.

#[path = "../step11/codec.rs"]
mod codec;
#[path = "../step9/connection.rs"]
mod connection;
#[path = "../step9/frame.rs"]
mod frame;
#[path = "../step9/log_file.rs"]
mod log_file;
#[path = "../step9/members.rs"]
mod members;
#[path = "../step9/network.rs"]
mod network;
#[path = "../step11/node.rs"]
mod node;
#[path = "../step11/raft.rs"]
mod raft;
#[path = "../step0/settings.rs"]
mod settings;
mod store;
#[path = "../step5/wheel.rs"]
mod wheel;

use std::{io, process};

use node::Node;

/// Serves until the poll or the disk fails. A signal ends the process like a crash.
pub(crate) fn main() -> io::Result<()> {
    let mut node = Node::start()?;
    println!("listening, pid {}", process::id());
    loop {
        node.turn()?;
    }
}
