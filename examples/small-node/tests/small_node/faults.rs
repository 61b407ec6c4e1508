//! Crashes and pauses of nodes.

use std::fs::File;
use std::io::Write;
use std::time::Instant;

use anyhow::{Result, ensure};
use kvstore_core::raft::{
    AppendEntries, ClusterTime, Entry, LinkEvent, LogIndex, Message, NodeId, Payload,
    ReadIndexResponse, RequestVote, Term,
};
use kvstore_core::wire::layout::to_bytes;
use kvstore_local_cluster::{Cluster, TIMEOUT, list_of_others};
use rustix::process::Signal;
use small_node::network::{Event, Network};
use small_node::protocol::{Request, Response};

use crate::setup::{client, kill, members, prepared, put, receive, running, send, start_limited};

#[test]
fn keys_and_sessions_survive_a_crash_of_all_nodes_with_torn_records() -> Result<()> {
    let mut cluster = running(3)?;
    let write = "--client-id alice --seq 1 put colour blue";
    client(&cluster, 0, write)?;
    for node in 0..3 {
        kill(&mut cluster, node)?;
        let path = cluster.data(node).join(format!("node-{}.log", cluster.port(node)));
        File::options().append(true).open(path)?.write_all(b"KV\x01\x05\x40\0\0\0torn")?;
    }
    (0..3).try_for_each(|node| cluster.start(node))?;
    assert_eq!(client(&cluster, 1, "get colour")?, "blue\n");
    assert_eq!(client(&cluster, 2, write)?, "OK (cached)\n");
    Ok(())
}

#[test]
fn leader_without_a_majority_serves_neither_a_write_nor_a_read() -> Result<()> {
    let mut cluster = running(3)?;
    client(&cluster, 0, "put colour blue")?;
    kill(&mut cluster, 1)?;
    kill(&mut cluster, 2)?;
    let write = send(&cluster, 0, &Request::Write(put("colour", "red")))?;
    let read = send(&cluster, 0, &Request::Get("colour".to_owned()))?;
    assert!(matches!(receive(&write)?, Response::Retry(None)));
    assert!(matches!(receive(&read)?, Response::Retry(None)));
    Ok(())
}

#[test]
fn frozen_leader_is_replaced_although_its_links_stay_open() -> Result<()> {
    // This test waits for an election timeout, so it keeps the short default.
    let mut cluster = Cluster::new(env!("CARGO_BIN_EXE_small_node").into(), 3, list_of_others)?;
    let since = Instant::now();
    (0..3).try_for_each(|node| cluster.start(node))?;
    let first = cluster.wait_for(since, |line| line.text.contains("elected leader"))?.node;
    cluster.signal(first, Signal::STOP)?;
    cluster.wait_for(since, |line| line.node != first && line.text.contains("elected leader"))?;
    Ok(())
}

#[test]
fn follower_that_is_far_behind_catches_up() -> Result<()> {
    let mut cluster = running(3)?;
    kill(&mut cluster, 2)?;
    // These entries need many frames, and more than fits in an output buffer.
    for round in 0..30 {
        let write = |key| Request::Write(put(&format!("{round:128}{key:128}"), &"x".repeat(256)));
        let sockets: Vec<_> = (0..64).map(|number| send(&cluster, 0, &write(number))).collect();
        for socket in sockets {
            assert!(matches!(receive(&socket?)?, Response::Written(_)));
        }
    }
    client(&cluster, 0, "put last write")?;
    cluster.start(2)?;
    assert_eq!(client(&cluster, 2, "get last")?, "write\n");
    Ok(())
}

/// Node 3, which is the only real node in the tests below. The tests pretend to be the others.
const REAL: NodeId = NodeId(3);

/// Runs `network` until `pick` returns a value for an event. Later events of that turn are lost.
fn wait_for<T>(network: &mut Network, pick: impl Fn(Event) -> Option<T>) -> Result<T> {
    let deadline = network.now() + TIMEOUT;
    loop {
        if let Some(picked) = network.wait(deadline)?.into_iter().find_map(&pick) {
            return Ok(picked);
        }
        ensure!(network.now() < deadline, "the event has not happened within {TIMEOUT:?}");
    }
}

/// Pretends to be `node`, and waits for its link to the real node.
fn pretend(cluster: &Cluster, node: usize) -> Result<Network> {
    let mut network = Network::listen(members(cluster, node), TIMEOUT)?;
    let is_up = |event| matches!(event, Event::Link(REAL, LinkEvent::Up)).then_some(());
    wait_for(&mut network, is_up)?;
    Ok(network)
}

#[test]
fn follower_serves_a_read_only_after_it_has_applied_the_read_index() -> Result<()> {
    let mut cluster = prepared(3)?;
    cluster.start(2)?;
    let mut leader = pretend(&cluster, 0)?;
    let append = |leader: &mut Network, index, prev_log_term, term, payload| {
        let message = Message::AppendEntries(AppendEntries {
            term: Term(1),
            prev_log_index: LogIndex(index - 1),
            prev_log_term,
            entries: vec![Entry::new(LogIndex(index), term, ClusterTime::ZERO, payload)],
            leader_commit: LogIndex(index),
        });
        leader.send(REAL, &message);
        wait_for(leader, |event| {
            matches!(event, Event::Message(_, Message::AppendEntriesResponse(_))).then_some(())
        })
    };
    let voters = Payload::Configuration(leader.members().voters());
    append(&mut leader, 1, Term::ZERO, Term::ZERO, voters)?;

    let read = send(&cluster, 2, &Request::Get("colour".to_owned()))?;
    let request = wait_for(&mut leader, |event| match event {
        Event::Message(_, Message::ReadIndex(asked)) => Some(asked.request),
        _ => None,
    })?;
    let response = ReadIndexResponse { term: Term(1), request, read_index: Some(LogIndex(3)) };
    leader.send(REAL, &Message::ReadIndexResponse(response));
    // The acknowledgement of entry 2 shows that the follower has run a turn with the read index.
    append(&mut leader, 2, Term::ZERO, Term(1), Payload::NoOp { leader: NodeId(1) })?;
    append(&mut leader, 3, Term(1), Term(1), Payload::Command(to_bytes(&put("colour", "red"))))?;
    assert!(matches!(receive(&read)?, Response::Value(Some(value)) if value == "red"));
    Ok(())
}

/// Asks the real node to vote for `node` in term 1. Returns `None` if it dies without a response.
fn ask_for_vote(cluster: &Cluster, node: usize) -> Result<Option<bool>> {
    let mut candidate = pretend(cluster, node)?;
    let request = RequestVote {
        term: Term(1),
        last_log_index: LogIndex(1),
        last_log_term: Term::ZERO,
        leadership_transfer: false,
    };
    candidate.send(REAL, &Message::RequestVote(request));
    wait_for(&mut candidate, |event| match event {
        Event::Link(REAL, LinkEvent::Down) => Some(None),
        Event::Message(_, Message::RequestVoteResponse(vote)) => Some(Some(vote.vote_granted)),
        _ => None,
    })
}

#[test]
fn vote_is_sent_only_after_it_is_stored() -> Result<()> {
    let mut cluster = prepared(3)?;
    // With this limit, the kernel kills the node when it first writes to a file.
    start_limited(&mut cluster, 2, "-f 0")?;
    assert_eq!(ask_for_vote(&cluster, 0)?, None);
    cluster.wait_for_exit(2)?;

    cluster.start(2)?;
    assert_eq!(ask_for_vote(&cluster, 1)?, Some(true));
    Ok(())
}

#[test]
fn vote_survives_a_crash() -> Result<()> {
    let mut cluster = prepared(3)?;
    cluster.start(2)?;
    assert_eq!(ask_for_vote(&cluster, 0)?, Some(true));
    kill(&mut cluster, 2)?;
    cluster.start(2)?;
    assert_eq!(ask_for_vote(&cluster, 1)?, Some(false));
    Ok(())
}
