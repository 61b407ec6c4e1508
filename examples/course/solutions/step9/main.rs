//! Step 9: a server that keeps a link to each other node.
//!
//! The course's page 9-links.md explains it. Start to read at `Node::turn`.

mod connection;
mod frame;
mod log_file;
mod members;
mod network;
mod node;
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
