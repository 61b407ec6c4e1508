//! The hellos with which two nodes recognise each other.

use kvstore_core::raft::NodeId;
use small_node::protocol::Hello;

#[test]
fn hello_is_accepted_only_from_another_node_of_the_same_cluster() {
    let hello = |id, ports: &[u16]| Hello { from: NodeId(id), ports: ports.to_vec() };
    let local = hello(1, &[9001, 9002, 9003]);
    assert_eq!(local.check(&hello(3, &[9001, 9002, 9003])).unwrap(), NodeId(3));
    for (received, reason) in [
        (hello(1, &[9001, 9002, 9003]), "it has the id of this node"),
        (hello(0, &[9001, 9002, 9003]), "ids start at 1"),
        (hello(4, &[9001, 9002, 9003]), "there are only three nodes"),
        (hello(2, &[9001, 9002]), "it would count another majority"),
        (hello(2, &[9001, 9003, 9002]), "it gives the nodes other ids"),
    ] {
        assert!(local.check(&received).is_err(), "{received:?} must be rejected: {reason}");
    }
}
