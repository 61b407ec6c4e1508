//! Runs one instance of the service with its own node inside, or one of the operator's commands. See
//! `README.md`.

mod health;
mod operations;

use std::error::Error;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;
use std::{env, thread};

use kvstore::EmbeddedNode;
use kvstore_client::Client;
use primary::Primary;

use self::operations::{add, backup, certificate, members, node_options, replace, restore};

type Result<T = ()> = std::result::Result<T, Box<dyn Error>>;

const USAGE: &str = "usage:
  primary ID DIRECTORY ADDRESS_OF_1 ADDRESS_OF_2 ...
  primary certificate NAME [HOST...]
  primary members ADDRESS
  primary add ADDRESS ID ADDRESS_OF_ID
  primary replace ADDRESS ID
  primary backup ADDRESS FILE
  primary restore SOURCE ID DIRECTORY ADDRESS_OF_1 ADDRESS_OF_2 ...";
/// How long a dead primary keeps its office.
const TTL: Duration = Duration::from_secs(2);
/// The pause between two invoices.
const PAUSE: Duration = Duration::from_secs(1);

fn main() -> std::process::ExitCode {
    let arguments = Vec::from_iter(env::args().skip(1));
    let result = match Vec::from_iter(arguments.iter().map(String::as_str))[..] {
        ["certificate", name, ref hosts @ ..] => certificate(name, hosts),
        ["members", at] => members(at),
        ["add", at, id, address] => add(at, id, address),
        ["replace", at, id] => replace(at, id),
        ["backup", at, file] => backup(at, file),
        ["restore", source, id, directory, ref addresses @ ..] => {
            restore(source, id, directory, addresses)
        }
        [id, directory, ref addresses @ ..] if id.parse::<u64>().is_ok() => {
            run(id, directory, addresses)
        }
        _ => Err(USAGE.into()),
    };
    result.inspect_err(|error| eprintln!("{error}")).map_or(1, |()| 0).into()
}

/// Runs an instance until its node ends.
fn run(id: &str, directory: &str, addresses: &[&str]) -> Result {
    let node = Arc::new(EmbeddedNode::start(node_options(id, directory, addresses)?)?);
    if let Ok(address) = env::var("PRIMARY_HTTP") {
        let (listener, node) = (TcpListener::bind(address)?, Arc::clone(&node));
        thread::spawn(move || health::serve(&listener, &node));
    }
    let (client, name) = (node.client()?, format!("instance {id}"));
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
    // can lose no further node. Exit instead, so that a supervisor restarts this instance.
    node.wait_until_ended()?;
    Ok(())
}

/// Waits to be elected, and then issues invoices until another instance may have taken over.
fn serve_one_term(client: &Client, name: &str) -> Result {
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
