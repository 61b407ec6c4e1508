//! Clients that send garbage, disappear, or open too many connections. None may stop the node.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::Instant;

use anyhow::Result;
use kvstore_core::wire::frame::FrameKind;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use small_node::connection::encode;
use small_node::network::MAX_CONNECTIONS;
use small_node::protocol::Request;

use crate::setup::{
    client, connect, get, members, prepared, receive, running, send, start_limited,
};

/// Waits until the node has closed `socket`.
fn assert_closed(mut socket: TcpStream) {
    let result = socket.read_to_end(&mut Vec::new()).map_err(|error| error.kind());
    assert!(matches!(result, Ok(_) | Err(ErrorKind::ConnectionReset)), "{result:?}");
}

#[test]
fn garbage_closes_only_its_connection() -> Result<()> {
    let mut cluster = running(3)?;
    let mut inputs =
        vec![b"GET / HTTP/1.1\r\n\r\n".to_vec(), b"KV\x01\x06\xff\xff\xff\xff\0\0\0\0".to_vec()];
    // These frames have a correct checksum, so their payloads reach the decoders.
    let hello = encode(FrameKind::PeerHello, &members(&cluster, 1));
    let mut random = StdRng::seed_from_u64(1);
    for first_byte in 0..16 {
        for kind in [FrameKind::PeerHello, FrameKind::Message, FrameKind::Request] {
            let mut payload = [first_byte; 40];
            random.fill_bytes(&mut payload[1..]);
            let before = if kind == FrameKind::Message { &hello[..] } else { &[] };
            inputs.push([before, &encode(kind, &payload)].concat());
        }
    }
    for input in inputs {
        let sent = Instant::now();
        let mut socket = connect(cluster.port(0))?;
        socket.write_all(&input)?;
        cluster.wait_for_line(0, sent, |line| line.contains("closing a connection"))?;
        assert_closed(socket);
    }
    assert_eq!(client(&cluster, 0, "put key value")?, "OK\n");
    Ok(())
}

#[test]
fn client_that_resets_its_connection_does_not_stop_the_node() -> Result<()> {
    let cluster = running(1)?;
    let mut socket = connect(cluster.port(0))?;
    socket.write_all(&get("key").repeat(1_000))?;
    // Closing a socket that has unread input sends a reset.
    socket.read_exact(&mut [0])?;
    drop(socket);
    assert_eq!(client(&cluster, 0, "put key value")?, "OK\n");
    Ok(())
}

#[test]
fn connection_that_has_been_idle_longest_is_closed_at_the_limit() -> Result<()> {
    let cluster = running(1)?;
    let ask = |mut socket: &TcpStream| {
        socket.write_all(&get("key"))?;
        receive(socket)
    };
    let mut sockets = Vec::new();
    for _ in 0..MAX_CONNECTIONS {
        let socket = connect(cluster.port(0))?;
        ask(&socket)?;
        sockets.push(socket);
    }
    ask(&sockets[0])?;
    assert_eq!(client(&cluster, 0, "put key value")?, "OK\n");
    assert_closed(sockets.remove(1));
    // The others are still open, so the limit has closed that connection, and not a timeout.
    sockets.iter().try_for_each(|socket| ask(socket).map(drop))
}

#[test]
fn waiting_connection_is_accepted_once_a_file_descriptor_is_free() -> Result<()> {
    let mut cluster = prepared(1)?;
    let since = Instant::now();
    start_limited(&mut cluster, 0, "-n 32")?;
    let idle: Vec<_> = (0..40).map(|_| connect(cluster.port(0))).collect::<Result<_>>()?;
    let waiting = send(&cluster, 0, &Request::Get("key".to_owned()))?;
    cluster.wait_for_line(0, since, |line| line.contains("cannot accept a connection"))?;
    // No further connection arrives, so the listener raises no further event.
    drop(idle);
    receive(&waiting).map(drop)
}
