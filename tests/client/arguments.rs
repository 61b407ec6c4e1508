//! The library never sends a request that a node cannot decode.

use kvstore::client::{Client, Error, MemberChange, Options};
use kvstore::types::NodeId;
use kvstore::wire::MAX_KEY_BYTES;

use crate::fake_node::Store;

#[test]
fn scan_after_the_empty_string_starts_at_the_first_key() {
    let node = Store::node();
    let mut client = Client::connect(Options::new([&node.address])).unwrap();
    client.put("key", "value").unwrap();
    assert_eq!(client.scan("", Some(b""), 10).unwrap().value.pairs, [("key".into(), "value".into())]);
}

#[test]
fn arguments_outside_the_protocol_are_rejected_before_sending() {
    let node = Store::node();
    let mut client = Client::connect(Options::new([&node.address])).unwrap();
    let scanned = client.scan("", Some(&[b'k'; MAX_KEY_BYTES + 1]), 10);
    assert!(matches!(scanned, Err(Error::TooLarge(_))), "{scanned:?}");
    for address in ["db1:9001\n".to_owned(), format!("{}:9001", "x".repeat(1_000))] {
        let moved = client.change_members(&MemberChange::Move { id: NodeId(1), address });
        assert!(matches!(moved, Err(Error::Invalid(_))), "{moved:?}");
    }
    assert_eq!(node.requests.try_iter().count(), 0);
}
