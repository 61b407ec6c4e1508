//! Runs one of three copies that are their own cluster. `docs/use.md` quotes this program.
//!
//!     cargo run --example embedded 1   # and 2 and 3, in other terminals

use std::error::Error;
use std::time::Duration;

use kvstore::{EmbeddedNode, NodeOptions};

fn main() -> Result<(), Box<dyn Error>> {
    let id: u64 = std::env::args().nth(1).ok_or("give this copy's id: 1, 2 or 3")?.parse()?;
    // ANCHOR: start
    let members = [(1, "127.0.0.1:9001"), (2, "127.0.0.1:9002"), (3, "127.0.0.1:9003")];
    let options = NodeOptions::new(format!("data/node-{id}")).with_members(id, members);
    let node = EmbeddedNode::start(options)?;
    node.wait_until_serving(Duration::from_secs(60))?;
    let client = node.client()?;
    // ANCHOR_END: start
    println!("this is start number {}", client.add("starts", 1)?.value);
    node.wait_until_ended()?;
    Ok(())
}
