//! Clients that send garbage, do not read, or send nothing. None may stop the node.

use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Instant;

use anyhow::Result;
use kvstore_core::wire::frame::FrameKind;
use kvstore_local_cluster::{Cluster, TIMEOUT};
use mio::{Poll, Token};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use small_node::connection::{Connection, encode};
use small_node::members::address;
use small_node::network::MAX_CONNECTIONS;
use small_node::protocol::Request;

use crate::setup::{client, members, running};

fn connect(cluster: &Cluster) -> Result<TcpStream> {
    let socket = TcpStream::connect(cluster.endpoint(0))?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.set_write_timeout(Some(TIMEOUT))?;
    Ok(socket)
}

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
        let mut socket = connect(&cluster)?;
        socket.write_all(&input)?;
        cluster.wait_for_line(0, sent, |line| line.contains("closing a connection"))?;
        assert_closed(socket);
    }
    assert_eq!(client(&cluster, 0, "put key value")?, "OK\n");
    Ok(())
}

#[test]
fn client_that_does_not_read_is_closed_at_its_second_request() -> Result<()> {
    let cluster = running(3)?;
    client(&cluster, 0, &format!("put key {}", "x".repeat(256)))?;
    let requests = encode(FrameKind::Request, &Request::Get("key".to_owned())).repeat(1 << 16);
    let mut socket = connect(&cluster)?;
    let error = (0..100).try_for_each(|_| socket.write_all(&requests)).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset), "{error}");
    assert_eq!(client(&cluster, 0, "put key value")?, "OK\n");
    Ok(())
}

#[test]
fn output_for_a_receiver_that_does_not_read_is_limited() -> Result<()> {
    let listener = TcpListener::bind(address(0))?;
    let socket = TcpStream::connect(listener.local_addr()?)?;
    socket.set_nonblocking(true)?;
    let poll = Poll::new()?;
    let socket = mio::net::TcpStream::from_std(socket);
    let mut connection = Connection::new(socket, poll.registry(), Token(1))?;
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
fn idle_connections_do_not_lock_out_a_client() -> Result<()> {
    let cluster = running(3)?;
    let mut idle: Vec<_> =
        (0..MAX_CONNECTIONS).map(|_| connect(&cluster)).collect::<Result<_>>()?;
    assert_eq!(client(&cluster, 0, "put key value")?, "OK\n");
    assert_closed(idle.remove(0));
    // The newest is still open, so the limit has closed the oldest, and not a timeout.
    let mut newest = idle.pop().expect("there are many");
    newest.write_all(&encode(FrameKind::Request, &Request::Get("key".to_owned())))?;
    newest.read_exact(&mut [0])?;
    Ok(())
}
