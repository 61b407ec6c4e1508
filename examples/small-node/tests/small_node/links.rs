//! The list of members, and the hellos with which two nodes recognise each other.

use std::time::Instant;

use anyhow::Result;
use kvstore_core::raft::NodeId;
use kvstore_core::wire::layout::{take_whole, to_bytes};
use small_node::members::Members;

use crate::setup::{client, kill, running};

#[test]
fn hello_is_accepted_only_from_another_node_of_the_same_cluster() {
    // A hello arrives as bytes, so it can have an id that `Members::new` would reject.
    let hello = |id, ports: &[u16]| take_whole(to_bytes(&(NodeId(id), ports.to_vec()))).unwrap();
    let local = Members::new(1, 9001, &[9002, 9003]).unwrap();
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

#[test]
fn impossible_ids_and_ports_are_rejected() {
    let many = Vec::from_iter(2..100);
    let cases: [(_, _, &[u16]); 5] =
        [(0, 1, &[2]), (3, 1, &[2]), (1, 0, &[2]), (1, 1, &[2, 1]), (1, 1, &many)];
    for (id, port, peers) in cases {
        assert!(Members::new(id, port, peers).is_err(), "{id} {port} {peers:?}");
    }
}

/// The node would otherwise acknowledge writes alone, as the only voter in its log.
#[test]
fn node_does_not_start_with_the_log_of_a_smaller_cluster() -> Result<()> {
    let mut cluster = running(1)?;
    kill(&mut cluster, 0)?;
    let mut command = cluster.command(0);
    command.arg("--peers=1,2");
    let error = cluster.start_as(0, command).unwrap_err();
    assert!(error.to_string().contains("--id or --peers has changed"), "{error}");
    Ok(())
}

#[test]
fn followers_do_not_wait_for_their_timers_if_the_leader_has_died() -> Result<()> {
    let mut cluster = running(3)?;
    client(&cluster, 1, "put key value")?;
    client(&cluster, 2, "get key")?;
    let killed = Instant::now();
    kill(&mut cluster, 0)?;
    let line = cluster.wait_for(killed, |line| line.text.contains("election started"))?;
    assert!(line.text.ends_with(r#"cause="lost connection""#), "{}", line.text);
    Ok(())
}
