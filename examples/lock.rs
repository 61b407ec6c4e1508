//! Increments a counter under a lock. Run it in several terminals: no increment is lost.
//!
//!     cargo run --example lock 127.0.0.1:9001

use std::error::Error;
use std::time::Duration;

use kvstore_client::{Client, Deadline, Options, Put, Txn};

fn main() -> Result<(), Box<dyn Error>> {
    run(&Client::connect(Options::new(std::env::args().skip(1)))?)
}

pub(crate) fn run(client: &Client) -> Result<(), Box<dyn Error>> {
    // ANCHOR: lock
    let lock = client.lock("counter-lock", Duration::from_secs(10), &Deadline::never())?;
    // ANCHOR_END: lock
    let count: u64 = match client.get("counter")?.value {
        Some(text) => str::from_utf8(&text)?.parse()?,
        None => 0,
    };
    // This process could be paused here until its lease has expired and another process has the
    // lock. The condition makes the store reject the write in that case.
    // ANCHOR: fence
    let increment = Txn::default()
        .when(lock.held_condition())
        .then(Put::new("counter", (count + 1).to_string()));
    if !client.txn(increment)?.value.succeeded {
        return Err("the lock was lost, so the counter was not incremented".into());
    }
    // ANCHOR_END: fence
    println!("counter is {} (fencing token {})", count + 1, lock.token());
    Ok(lock.release()?)
}
