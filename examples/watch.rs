//! Keeps a local copy of the settings under `config/`, and prints it after every change until
//! `config/stop` is set.
//!
//!     cargo run --example watch 127.0.0.1:9001

use std::time::Duration;

use kvstore_client::{Client, Error, MirrorSnapshot, Options};

fn main() -> Result<(), Error> {
    let client = Client::connect(Options::new(std::env::args().skip(1)))?;
    run(&client, |settings| {
        println!("at revision {}:", settings.revision());
        for pair in settings.pairs() {
            println!("  {} = {}", pair.key.escape_ascii(), pair.value.escape_ascii());
        }
    })
}

/// Calls `on_change` with the current settings, and again after they change. It never sees half of
/// a transaction.
pub(crate) fn run(
    client: &Client,
    mut on_change: impl FnMut(&MirrorSnapshot),
) -> Result<(), Error> {
    // ANCHOR: mirror
    let mirror = client.mirror("config/")?;
    let mut latest = Some(mirror.snapshot()?);
    while let Some(settings) = latest {
        on_change(&settings);
        if settings.get("config/stop").is_some() {
            break;
        }
        latest = mirror.wait_for_change(&settings, Duration::MAX)?;
    }
    // ANCHOR_END: mirror
    Ok(())
}
