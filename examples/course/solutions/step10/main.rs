//! Step 10: three nodes that elect a leader.
//!
//! The course's page 10-election.md explains it. Start to read at `Node::turn`.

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
mod node;
mod raft;
#[path = "../step0/settings.rs"]
mod settings;
#[path = "../step9/store.rs"]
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
