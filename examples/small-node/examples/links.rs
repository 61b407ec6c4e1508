//! Step 1 of `docs/learning/small-node.md`: runs only the network, and shows each change of a link.
//! It takes the options of `small_node`.

use std::collections::BTreeMap;
use std::io;

use kvstore_core::time::Instant;
use log::info;
use small_node::network::{Event, IDLE_TIMEOUT, Network};
use small_node::options::Options;

fn main() -> io::Result<()> {
    let options = Options::from_command_line();
    let mut network = Network::listen(options.members, IDLE_TIMEOUT)?;
    let mut states = BTreeMap::new();
    loop {
        for event in network.wait(Instant::MAX)? {
            // Each refused attempt to dial a peer is reported, so show only the changes.
            if let Event::Link(peer, state) = event
                && states.insert(peer, state) != Some(state)
            {
                info!("node {peer}: {state:?}");
            }
        }
    }
}
