//! Starts nodes and acts as their client.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::time::Instant;

use anyhow::{Result, ensure};
use kvstore_core::wire::BytesMut;
use kvstore_core::wire::frame::{self, FrameKind};
use kvstore_core::wire::layout::take_whole;
use kvstore_local_cluster::{Cluster, TIMEOUT, list_of_others};
use rustix::process::Signal;
use small_node::connection::{MAX_FRAME_BYTES, encode};
use small_node::members::{Members, address};
use small_node::protocol::{Request, Response};
use small_node::store::{Command::Put, WriteRequest};

/// Prepares a cluster without starting it. Its election timeouts are 3 to 5 s, so that a pause of
/// the machine does not cause an election.
pub(crate) fn prepared(nodes: usize) -> Result<Cluster> {
    Cluster::new(env!("CARGO_BIN_EXE_small_node").into(), nodes, |node, ports| {
        [list_of_others(node, ports), vec!["--slow=20".to_owned()]].concat()
    })
}

/// Starts a cluster, and waits until node 1, at index 0, leads it.
pub(crate) fn running(nodes: usize) -> Result<Cluster> {
    let mut cluster = prepared(nodes)?;
    let since = Instant::now();
    (0..nodes).try_for_each(|node| cluster.start(node))?;
    cluster.wait_for_line(0, since, |line| line.contains("elected leader"))?;
    Ok(cluster)
}

/// Starts a node with `limit`, which is an option of the shell's `ulimit` and its value.
pub(crate) fn start_limited(cluster: &mut Cluster, node: usize, limit: &str) -> Result<()> {
    let plain = cluster.command(node);
    let mut limited = Command::new("sh");
    limited.args(["-c", &format!(r#"ulimit -c 0; ulimit {limit}; exec "$0" "$@""#)]);
    limited.arg(plain.get_program()).args(plain.get_args()).env("RUST_LOG", "info");
    cluster.start_as(node, limited)
}

/// Opens a blocking connection, on which no call waits for longer than [`TIMEOUT`].
pub(crate) fn connect(port: u16) -> Result<TcpStream> {
    let socket = TcpStream::connect(address(port))?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.set_write_timeout(Some(TIMEOUT))?;
    Ok(socket)
}

/// Sends a request on a new connection, without waiting for the response.
pub(crate) fn send(cluster: &Cluster, node: usize, request: &Request) -> Result<TcpStream> {
    let mut socket = connect(cluster.port(node))?;
    socket.write_all(&encode(FrameKind::Request, request))?;
    Ok(socket)
}

/// Waits for the next response, and reads nothing beyond it.
pub(crate) fn receive(mut socket: &TcpStream) -> Result<Response> {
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

/// Returns the frame of a request to read `key`.
pub(crate) fn get(key: &str) -> Vec<u8> {
    encode(FrameKind::Request, &Request::Get(key.to_owned())).to_vec()
}

/// Returns the first write of a client whose id is `key`.
pub(crate) fn put(key: &str, value: &str) -> WriteRequest {
    let command = Put { key: key.to_owned(), value: value.to_owned() };
    WriteRequest { client: key.to_owned(), sequence: 1, command }
}

/// Runs the client with the port of `node` and these arguments, and returns what it prints. The
/// timeout is long, so that a pause of the machine does not cause a retry.
pub(crate) fn client(cluster: &Cluster, node: usize, words: &str) -> Result<String> {
    let output = Command::new(env!("CARGO_BIN_EXE_small_client"))
        .args(["--timeout=100", &format!("--port={}", cluster.port(node))])
        .args(words.split(' '))
        .output()?;
    ensure!(output.status.success(), "{words}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

/// Kills a node, and waits until it has exited.
pub(crate) fn kill(cluster: &mut Cluster, node: usize) -> Result<()> {
    cluster.signal(node, Signal::KILL)?;
    cluster.wait_for_exit(node).map(drop)
}

/// Returns the view that one of three nodes has, so that a test can pretend to be that node.
pub(crate) fn members(cluster: &Cluster, node: usize) -> Members {
    let peers = (0..3).filter(|other| *other != node).map(|other| cluster.port(other));
    Members::new(node + 1, cluster.port(node), &Vec::from_iter(peers)).expect("valid ports")
}
