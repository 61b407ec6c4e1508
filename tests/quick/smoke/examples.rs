//! Runs the programs in `examples/` against a real cluster. They are included as modules, because
//! `cargo test --test cluster` does not build examples.

#[expect(dead_code, reason = "the test calls `run` instead of `main`")]
#[path = "../../../examples/keys.rs"]
mod keys;
#[expect(dead_code, reason = "the test calls `run` instead of `main`")]
#[path = "../../../examples/lock.rs"]
mod lock;
#[expect(dead_code, reason = "the test calls `run` instead of `main`")]
#[path = "../../../examples/transfer.rs"]
mod transfer;
#[expect(dead_code, reason = "the test calls `run` instead of `main`")]
#[path = "../../../examples/watch.rs"]
mod watch;

use std::error::Error;
use std::thread;

use anyhow::Result;
use kvstore::client::Client;
use kvstore_testkit::setup::bootstrapped;

/// Runs four instances of an example at the same time.
fn run_four(client: &Client, run: fn(&Client) -> Result<(), Box<dyn Error>>) {
    thread::scope(|scope| (0..4).for_each(|_| _ = scope.spawn(|| run(client).unwrap())));
}

#[test]
fn keys_example_counts_its_runs() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let client = cluster.client()?;
    assert_eq!([keys::run(&client)?, keys::run(&client)?], [1, 2]);
    Ok(())
}

#[test]
fn lock_example_loses_no_increment() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let client = cluster.client()?;
    run_four(&client, lock::run);
    assert_eq!(client.get("counter")?.value.unwrap(), "4");
    Ok(())
}

#[test]
fn transfer_example_moves_each_amount_once() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let client = cluster.client()?;
    run_four(&client, transfer::run);
    assert_eq!(client.get("accounts/alice")?.value.unwrap(), "60");
    assert_eq!(client.get("accounts/bob")?.value.unwrap(), "140");
    Ok(())
}

#[test]
fn watch_example_follows_the_changes() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let client = cluster.client()?;
    client.put("config/colour", "blue")?;
    let mut states = Vec::new();
    watch::run(&client, |settings| {
        states.push(Vec::from_iter(settings.pairs().map(|pair| pair.key.clone())));
        match states.len() {
            1 => _ = client.delete("config/colour").unwrap(),
            _ => _ = client.put("config/stop", "").unwrap(),
        }
    })?;
    assert_eq!(states, [&["config/colour"][..], &[], &["config/stop"]]);
    Ok(())
}
