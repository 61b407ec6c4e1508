//! Crashes and pauses of nodes.

use std::fs::File;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::time::Instant;

use anyhow::Result;
use kvstore_core::raft::{LinkEvent, LogIndex, Message, NodeId, RequestVote, Term};
use kvstore_core::wire::BytesMut;
use kvstore_core::wire::frame::{self, FrameKind};
use kvstore_core::wire::layout::take_whole;
use kvstore_local_cluster::{Cluster, TIMEOUT};
use rustix::process::Signal;
use small_node::connection::{MAX_FRAME_BYTES, encode};
use small_node::network::{Event, Network};
use small_node::protocol::{Request, Response};
use small_node::store::{self, Command::Put};

use crate::setup::{client, prepared, running};

fn kill(cluster: &mut Cluster, node: usize) -> Result<()> {
    cluster.signal(node, Signal::KILL)?;
    cluster.wait_for_exit(node).map(drop)
}

/// Sends a request without waiting for the response.
fn send(cluster: &Cluster, node: usize, request: &Request) -> Result<TcpStream> {
    let mut socket = TcpStream::connect(cluster.endpoint(node))?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.write_all(&encode(FrameKind::Request, request))?;
    Ok(socket)
}

fn receive(mut socket: TcpStream) -> Result<Response> {
    let mut input = BytesMut::new();
    loop {
        if let Some(frame) = frame::cut(&mut input, MAX_FRAME_BYTES)? {
            return Ok(take_whole(frame.payload)?);
        }
        let mut byte = [0];
        socket.read_exact(&mut byte)?;
        input.extend_from_slice(&byte);
    }
}

fn put(key: &str, value: &str) -> Request {
    let command = Put { key: key.to_owned(), value: value.to_owned() };
    Request::Write(store::Write { client: key.to_owned(), sequence: 1, command })
}

#[test]
fn keys_and_sessions_survive_a_crash_of_all_nodes_with_torn_records() -> Result<()> {
    let mut cluster = running(3)?;
    let write = "--client-id alice --seq 1 put colour blue";
    client(&cluster, 0, write)?;
    for node in 0..3 {
        kill(&mut cluster, node)?;
        let path = cluster.data(node).join(format!("node-{}.log", node + 1));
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
    let write = send(&cluster, 0, &put("colour", "red"))?;
    let read = send(&cluster, 0, &Request::Get("colour".to_owned()))?;
    assert!(matches!(receive(write)?, Response::Retry(None)));
    assert!(matches!(receive(read)?, Response::Retry(None)));
    Ok(())
}

#[test]
fn follower_that_is_far_behind_catches_up_before_it_serves_a_read() -> Result<()> {
    let mut cluster = running(3)?;
    kill(&mut cluster, 2)?;
    // These entries need many frames, and more than fits in an output buffer.
    for round in 0..30 {
        let write = |number| put(&format!("{round:128}{number:128}"), &"x".repeat(256));
        let sockets: Vec<_> = (0..64).map(|number| send(&cluster, 0, &write(number))).collect();
        for socket in sockets {
            assert!(matches!(receive(socket?)?, Response::Written(_)));
        }
    }
    client(&cluster, 0, "put last write")?;
    let since = Instant::now();
    cluster.start(2)?;
    cluster.wait_for_line(2, since, |line| line.contains("new leader"))?;
    assert_eq!(client(&cluster, 2, "get last")?, "write\n");
    Ok(())
}

/// Pretends to be the candidate `id` in term 1, and asks the only running node for its vote. Returns
/// `None` if that node dies without a response.
fn ask_for_vote(cluster: &Cluster, id: u64) -> Result<Option<bool>> {
    let mut network = Network::listen(NodeId(id), (0..3).map(|node| cluster.port(node)).collect())?;
    let request = Message::RequestVote(RequestVote {
        term: Term(1),
        last_log_index: LogIndex(1),
        last_log_term: Term::ZERO,
        leadership_transfer: false,
    });
    let deadline = network.now() + TIMEOUT;
    while network.now() < deadline {
        for event in network.wait(deadline)? {
            match event {
                Event::Link(peer @ NodeId(3), LinkEvent::Up) => network.send(peer, &request),
                Event::Link(NodeId(3), LinkEvent::Down) => return Ok(None),
                Event::Message(_, Message::RequestVoteResponse(response)) => {
                    return Ok(Some(response.vote_granted));
                }
                _ => {}
            }
        }
    }
    anyhow::bail!("node 3 has neither responded nor died")
}

#[test]
fn vote_is_sent_only_after_it_is_stored() -> Result<()> {
    let mut cluster = prepared(3)?;
    // With this limit, the kernel kills the node when it first writes to a file.
    let node = cluster.command(2);
    let mut limited = Command::new("sh");
    limited.args(["-c", r#"ulimit -c 0; ulimit -f 0; exec "$0" "$@""#]);
    limited.arg(node.get_program()).args(node.get_args()).env("RUST_LOG", "info");
    cluster.start_as(2, limited)?;
    assert_eq!(ask_for_vote(&cluster, 1)?, None);
    cluster.wait_for_exit(2)?;

    cluster.start(2)?;
    assert_eq!(ask_for_vote(&cluster, 2)?, Some(true));
    kill(&mut cluster, 2)?;
    cluster.start(2)?;
    assert_eq!(ask_for_vote(&cluster, 1)?, Some(false));
    Ok(())
}
