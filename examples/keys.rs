//! Reads and writes keys, and increments a counter. `docs/use.md` quotes this program.
//!
//!     KVSTORE_ENDPOINTS=127.0.0.1:9001 cargo run --example keys

use std::env;
use std::path::PathBuf;

use kvstore_client::{Client, Credential, CredentialFiles, Error, Options};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // ANCHOR: connect
    let mut options = Options::new(env::var("KVSTORE_ENDPOINTS")?.split(','));
    let [ca, cert, key] = ["KVSTORE_CACERT", "KVSTORE_CERT", "KVSTORE_KEY"]
        .map(|name| env::var_os(name).map(PathBuf::from));
    if ca.is_some() {
        let files = CredentialFiles { ca, cert, key, crl: None };
        options = options.with_tls(Credential::read(&files)?);
    }
    let client = Client::connect(options)?;
    // ANCHOR_END: connect
    println!("visit {}", run(&client)?);
    Ok(())
}

/// Returns the number of this visit.
pub(crate) fn run(client: &Client) -> Result<i64, Error> {
    // ANCHOR: keys
    client.put("shop/colour", "blue")?;
    assert_eq!(client.get_text("shop/colour")?.value.as_deref(), Some("blue"));
    client.delete("shop/colour")?;
    // ANCHOR_END: keys

    // ANCHOR: retry
    let reply = match client.add("visits", 1) {
        Err(Error::Unknown { identity: Some(id), .. }) => {
            client.with_write_id(id).add("visits", 1)?
        }
        result => result?,
    };
    // ANCHOR_END: retry
    Ok(reply.value)
}
