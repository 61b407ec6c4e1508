//! The sockets without Raft. Each test runs the turns itself, so it sees what each one takes.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use kvstore_core::raft::{Message, ReadIndex, Term};
use kvstore_core::wire::frame::FrameKind;
use kvstore_local_cluster::{Cluster, TIMEOUT};
use mio::{Poll, Token};
use small_node::connection::{Connection, encode};
use small_node::members::address;
use small_node::network::{Event, Network, TURN_LIMIT};
use small_node::protocol::{Request, Response};

use crate::setup::{connect, get, members, prepared};

/// Returns the network of node 1, and a cluster that only reserves the ports.
fn listen(idle_timeout: Duration) -> Result<(Network, Cluster)> {
    let cluster = prepared(3)?;
    Ok((Network::listen(members(&cluster, 0), idle_timeout)?, cluster))
}

/// Runs one turn, responds to each read with the value for its key, and returns the keys.
fn serve(network: &mut Network, value: impl Fn(&str) -> Response) -> Result<Vec<String>> {
    let mut keys = Vec::new();
    for event in network.wait(network.now() + Duration::from_millis(10))? {
        if let Event::Request(client, Request::Get(key)) = event {
            network.respond(client, &value(&key));
            keys.push(key);
        }
    }
    Ok(keys)
}

fn missing(_key: &str) -> Response {
    Response::Value(None)
}

/// Runs turns until the network has closed `socket`, which must have no unread input.
fn serve_until_closed(network: &mut Network, mut socket: TcpStream) -> Result<()> {
    socket.set_nonblocking(true)?;
    let deadline = network.now() + TIMEOUT;
    while socket.read(&mut [0]).map_err(|error| error.kind()) != Ok(0) {
        ensure!(network.now() < deadline, "the connection is still open");
        serve(network, missing)?;
    }
    Ok(())
}

#[test]
fn slow_reader_is_not_read_until_it_catches_up_and_loses_nothing() -> Result<()> {
    // The responses add up to 32 MiB, which is far more than the kernel buffers.
    let keys = Vec::from_iter((0..1 << 10).map(|number| format!("{number:4}")));
    let large = |key: &str| Response::Value(Some(key.repeat(8 << 10)));
    let (mut network, cluster) = listen(TIMEOUT)?;
    let mut socket = connect(cluster.port(0))?;
    socket.write_all(&Vec::from_iter(keys.iter().flat_map(|key| get(key))))?;

    // A turn that sleeps for its whole 10 ms shows that the loop does not spin meanwhile.
    let deadline = network.now() + TIMEOUT;
    let mut served = 0;
    loop {
        let began = network.now();
        ensure!(began < deadline, "the loop never sleeps; it has taken {served} requests");
        let count = serve(&mut network, large)?.len();
        served += count;
        if served > 0 && count == 0 && network.now().since(began) >= Duration::from_millis(10) {
            break;
        }
    }
    assert!(served < keys.len(), "all responses are in memory");

    let reader = thread::spawn(move || {
        for key in keys {
            let expected = encode(FrameKind::Response, &large(&key));
            let mut received = vec![0; expected.len()];
            socket.read_exact(&mut received)?;
            ensure!(received == expected, "the response to request {key} is wrong");
        }
        Ok(())
    });
    while !reader.is_finished() {
        serve(&mut network, large)?;
    }
    reader.join().expect("the reader does not panic")
}

#[test]
fn busy_client_gets_one_request_per_turn_like_any_other() -> Result<()> {
    let (mut network, cluster) = listen(TIMEOUT)?;
    let (mut busy, mut other) = (connect(cluster.port(0))?, connect(cluster.port(0))?);
    busy.write_all(&get("busy").repeat(1_000))?;
    other.write_all(&get("other").repeat(10))?;
    let deadline = network.now() + TIMEOUT;
    let mut left = 10;
    while left > 0 {
        ensure!(network.now() < deadline, "{left} requests of the other client were never taken");
        let keys = serve(&mut network, missing)?;
        let taken = |client: &str| keys.iter().filter(|key| *key == client).count();
        assert!(taken("busy") <= 1, "one turn has taken {keys:?}");
        left -= taken("other");
    }
    Ok(())
}

#[test]
fn busy_link_gets_a_limited_share_of_each_turn() -> Result<()> {
    let (mut network, cluster) = listen(TIMEOUT)?;
    let message = Message::ReadIndex(ReadIndex { term: Term(1), request: 1 });
    let mut peer = connect(cluster.port(0))?;
    peer.write_all(&encode(FrameKind::PeerHello, &members(&cluster, 1)))?;
    let mut left = 10 * TURN_LIMIT;
    peer.write_all(&encode(FrameKind::Message, &message).repeat(left))?;
    let deadline = network.now() + TIMEOUT;
    while left > 0 {
        ensure!(network.now() < deadline, "{left} messages were never taken");
        let events = network.wait(deadline)?;
        let taken = events.iter().filter(|event| matches!(event, Event::Message(..))).count();
        assert!(taken <= TURN_LIMIT, "one turn has taken {taken} messages");
        left -= taken;
    }
    Ok(())
}

#[test]
fn client_that_never_completes_its_frame_is_closed() -> Result<()> {
    let (mut network, cluster) = listen(Duration::from_millis(50))?;
    let mut socket = connect(cluster.port(0))?;
    socket.write_all(get("key").split_last().expect("a frame is not empty").1)?;
    serve_until_closed(&mut network, socket)
}

#[test]
fn client_is_closed_only_once_it_is_idle() -> Result<()> {
    const REQUESTS: usize = 20;
    let idle_timeout = Duration::from_millis(50);
    let (mut network, cluster) = listen(idle_timeout)?;
    let mut socket = connect(cluster.port(0))?;
    socket.write_all(&get("key").repeat(REQUESTS))?;
    let deadline = network.now() + TIMEOUT;
    let mut served = 0;
    while served < REQUESTS {
        ensure!(network.now() < deadline, "the connection was closed after {served} requests");
        served += serve(&mut network, missing)?.len();
        // The requests take four timeouts in all. A longer pause changes nothing, because a turn
        // takes the next request before it fires the timers.
        thread::sleep(idle_timeout / 5);
    }
    network.flush();
    socket.read_exact(&mut encode(FrameKind::Response, &missing("key")).repeat(REQUESTS))?;
    serve_until_closed(&mut network, socket)
}

/// Returns a connection, a second handle of its socket, and the listener that never accepts it.
fn connection() -> Result<(Connection, TcpStream, TcpListener)> {
    let listener = TcpListener::bind(address(0))?;
    let socket = TcpStream::connect(listener.local_addr()?)?;
    socket.set_nonblocking(true)?;
    let handle = mio::net::TcpStream::from_std(socket.try_clone()?);
    Ok((Connection::new(handle, Poll::new()?.registry(), Token(1))?, socket, listener))
}

#[test]
fn small_messages_are_not_delayed_by_nagles_algorithm() -> Result<()> {
    let (_connection, socket, _listener) = connection()?;
    assert!(socket.nodelay()?);
    Ok(())
}

#[test]
fn output_for_a_peer_that_does_not_read_is_limited() -> Result<()> {
    let (mut connection, _, _listener) = connection()?;
    connection.mark_ready();
    // 256 MiB is far more than the kernel buffers.
    let flushed = (0..8 << 10).try_for_each(|_| {
        connection.send(FrameKind::Message, &[0; 32 << 10]);
        connection.flush()
    });
    assert_eq!(flushed.unwrap_err().to_string(), "the receiver does not read");
    Ok(())
}

#[test]
fn slow_reader_is_noticed_without_a_writable_event() -> Result<()> {
    let (mut connection, _, listener) = connection()?;
    let (mut reader, _) = listener.accept()?;
    loop {
        connection.send(FrameKind::Message, &[0; 32 << 10]);
        if !connection.is_draining() {
            break;
        }
    }
    reader.set_read_timeout(Some(TIMEOUT))?;
    while !connection.is_draining() {
        reader.read_exact(&mut [0; 1 << 10])?;
    }
    Ok(())
}
