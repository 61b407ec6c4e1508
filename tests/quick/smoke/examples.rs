//! Runs the programs in `examples/` against a real cluster. They are included as modules, because
//! `cargo test --test cluster` does not build examples.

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
fn watch_example_reloads_after_a_compaction_and_then_follows_the_changes() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let client = cluster.client()?;
    client.put("config/colour", "blue")?;
    let mut states = Vec::new();
    watch::run(&client, |cache| {
        states.push(format!("{cache:?}"));
        match states.len() {
            // The example has read the keys, and has not started its watch yet.
            1 => {
                client.put("config/size", "3").unwrap();
                client.delete("config/colour").unwrap();
                client.compact(client.put("other", "ignored").unwrap().revision).unwrap();
            }
            2 => _ = client.delete("config/size").unwrap(),
            _ => _ = client.put("config/stop", "").unwrap(),
        }
    })?;
    // Without the compaction, the second state would have both the colour and the size.
    let expected = [
        r#"{b"config/colour": b"blue"}"#,
        r#"{b"config/size": b"3"}"#,
        "{}",
        r#"{b"config/stop": b""}"#,
    ];
    assert_eq!(states, expected);
    Ok(())
}
