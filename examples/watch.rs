//! Prints the settings under `config/`, and then every change to them until `config/stop` is set.
//!
//!     cargo run --example watch 127.0.0.1:9001

use std::error::Error;
use std::io::{self, Write};

use kvstore::client::{Client, EventKind, KeyRange, KeyValue, Options, Range, WatchOptions};

fn main() -> Result<(), Box<dyn Error>> {
    run(&Client::connect(Options::new(std::env::args().skip(1)))?, &mut io::stdout())
}

pub(crate) fn run(client: &Client, out: &mut impl Write) -> Result<(), Box<dyn Error>> {
    let keys = KeyRange::prefix("config/");

    let settings = client.range(Range::new(keys.clone()))?;
    for pair in &settings.value.pairs {
        print(out, pair)?;
    }

    // Starting right after the revision that was read means that no change is missed or seen twice.
    let options = WatchOptions::default().with_from(settings.revision.next());
    for changes in client.watch(keys, options)? {
        for event in changes?.events {
            match event.kind {
                EventKind::Put if event.pair.key == "config/stop" => return Ok(()),
                EventKind::Put => print(out, &event.pair)?,
                EventKind::Delete => {
                    writeln!(out, "{} was deleted", event.pair.key.escape_ascii())?
                }
            }
        }
    }
    Ok(())
}

fn print(out: &mut impl Write, pair: &KeyValue) -> io::Result<()> {
    writeln!(out, "{} = {}", pair.key.escape_ascii(), pair.value.escape_ascii())
}
