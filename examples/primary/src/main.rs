//! Runs one of three copies of the service, with its own node inside. See `README.md`.

use std::error::Error;
use std::time::Duration;
use std::{env, thread};

use kvstore::{EmbeddedNode, NodeOptions};
use kvstore_client::Client;
use primary::Primary;

const USAGE: &str = "usage: primary ID DIRECTORY ADDRESS_OF_1 ADDRESS_OF_2 ...";
/// How long a dead primary keeps its office.
const TTL: Duration = Duration::from_secs(2);
/// The pause between two invoices.
const PAUSE: Duration = Duration::from_secs(1);

fn main() -> Result<(), Box<dyn Error>> {
    let arguments = Vec::from_iter(env::args().skip(1));
    let [id, directory, addresses @ ..] = &arguments[..] else { return Err(USAGE.into()) };
    let id = id.parse().map_err(|_| USAGE)?;
    let options = NodeOptions::new(directory).with_members(id, (1..).zip(addresses));
    let node = EmbeddedNode::start(options)?;
    let (client, name) = (node.client()?, format!("copy {id}"));
    thread::spawn(move || {
        loop {
            match serve_one_term(&client, &name) {
                Ok(()) => println!("{name} is no longer the primary"),
                Err(error) => println!("{name} starts again: {error}"),
            }
            // Some errors are returned immediately, and must not make this loop spin.
            thread::sleep(PAUSE);
        }
    });
    // The client would go on with the other nodes if this one failed, and so hide that the cluster
    // can lose no further node. Exit instead, so that a supervisor restarts this copy.
    node.wait_until_ended()?;
    Ok(())
}

/// Waits to be elected, and then issues invoices until another copy may have taken over.
fn serve_one_term(client: &Client, name: &str) -> Result<(), Box<dyn Error>> {
    println!("{name} stands by");
    let mut primary = Primary::elect(client, name, TTL)?;
    while let Some(number) = primary.issue()? {
        println!("{name} issues invoice {number}");
        if primary.is_replaced_within(PAUSE) {
            break;
        }
    }
    Ok(())
}
