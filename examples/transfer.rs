//! Moves 10 from Alice's account to Bob's, atomically and without a lock. Each account starts
//! with 100.
//!
//!     cargo run --example transfer 127.0.0.1:9001

use std::error::Error;

use kvstore_client::{Client, Compare, Options, Put, Relation, Revision, Txn};

const ALICE: &str = "accounts/alice";
const BOB: &str = "accounts/bob";
const AMOUNT: u64 = 10;

fn main() -> Result<(), Box<dyn Error>> {
    run(&Client::connect(Options::new(std::env::args().skip(1)))?)
}

pub(crate) fn run(client: &Client) -> Result<(), Box<dyn Error>> {
    loop {
        let (alice, alice_revision) = balance(client, ALICE)?;
        let (bob, bob_revision) = balance(client, BOB)?;
        let alice = alice.checked_sub(AMOUNT).ok_or("alice has too little money")?;
        let bob = bob + AMOUNT;
        // The writes happen only if neither account has changed since it was read. Otherwise, start
        // again.
        let transfer = Txn::default()
            .when(Compare::modified(ALICE, Relation::Equal, alice_revision))
            .when(Compare::modified(BOB, Relation::Equal, bob_revision))
            .then(Put::new(ALICE, alice.to_string()))
            .then(Put::new(BOB, bob.to_string()));
        if client.txn(transfer)?.value.succeeded {
            println!("alice has {alice}, bob has {bob}");
            return Ok(());
        }
    }
}

/// Returns an account's balance and the revision of its last change. A key that does not exist has
/// revision 0.
fn balance(client: &Client, account: &str) -> Result<(u64, Revision), Box<dyn Error>> {
    match client.get_pair(account)?.value {
        Some(pair) => Ok((str::from_utf8(&pair.value)?.parse()?, pair.mod_revision)),
        None => Ok((100, Revision(0))),
    }
}
