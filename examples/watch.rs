//! Keeps a cache of the settings under `config/`, and prints it after every change until
//! `config/stop` is set.
//!
//!     cargo run --example watch 127.0.0.1:9001

use std::collections::BTreeMap;

use kvstore::client::{
    Bytes, Client, Error, EventKind, KeyRange, Options, Range, StoreError, WatchOptions,
};

type Cache = BTreeMap<Bytes, Bytes>;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::connect(Options::new(std::env::args().skip(1)))?;
    Ok(run(&client, |cache| println!("{cache:?}"))?)
}

/// Calls `on_change` with the current settings, and again after they change.
pub(crate) fn run(client: &Client, mut on_change: impl FnMut(&Cache)) -> Result<(), Error> {
    loop {
        match load_and_follow(client, &mut on_change) {
            // The missed changes are lost and may include deletes, so the whole cache is replaced.
            Err(Error::Store(StoreError::Compacted { .. })) => eprintln!("compacted: reloading"),
            result => return result,
        }
    }
}

fn load_and_follow(client: &Client, on_change: &mut impl FnMut(&Cache)) -> Result<(), Error> {
    let keys = KeyRange::prefix("config/");
    let loaded = client.range(Range::new(keys.clone()))?;
    let mut cache = loaded.value.pairs.into_iter().map(|pair| (pair.key, pair.value)).collect();
    on_change(&cache);

    // Starting right after the revision that was read means that no change is missed or seen twice.
    let mut watcher =
        client.watch(keys, WatchOptions::default().with_from(loaded.revision.next()))?;
    while !cache.contains_key("config/stop".as_bytes())
        && let Some(changes) = watcher.next()
    {
        for event in changes?.events {
            match event.kind {
                EventKind::Put => cache.insert(event.pair.key, event.pair.value),
                EventKind::Delete => cache.remove(&event.pair.key),
            };
        }
        // Only whole revisions are reported, so `on_change` never sees half of a transaction.
        on_change(&cache);
    }
    Ok(())
}
