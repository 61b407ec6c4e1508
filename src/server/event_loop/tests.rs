use std::io::Write;
use std::net::TcpStream;

use kvstore_core::types::{Incarnation, NodeId};
use kvstore_protocol::client::{Request, RequestBody};
use kvstore_protocol::hello::ClientHello;
use kvstore_storage::{FileDisk, Storage, StorageOptions};
use kvstore_wire::Writer;
use kvstore_wire::frame::{self, FrameKind};
use tempfile::TempDir;

use super::*;
use crate::replica::Transport;
use crate::server::config::{ServerConfig, Timing};
use crate::server::{NodeContext, take_ports};

/// More clients than 1,024, a common limit on the number of events per poll.
const CLIENTS: usize = 1_100;

/// Starts a server on the first free port, in a new temporary directory. Returns it with its
/// address and directory.
fn open() -> (Server, String, TempDir) {
    let first = 15_000 + u16::try_from(std::process::id() % 10_000).unwrap();
    let [heartbeat, election_min, election_max] = [1, 5, 6].map(Duration::from_secs);
    let start = |port| {
        let config = ServerConfig {
            timing: Timing { heartbeat, election_min, election_max },
            slow_call: Duration::ZERO,
            fsync: false,
            ..ServerConfig::new(NodeId(1), format!("127.0.0.1:{port}"), "unused".into(), 8 << 30)
        };
        let context = NodeContext::new("kv1-".to_owned());
        let ports = take_ports(&config, &context).ok()?;
        let directory = TempDir::new().unwrap();
        let disk = FileDisk::open(directory.path()).unwrap();
        let options = StorageOptions { sync: false, ..StorageOptions::default() };
        let (storage, recovered) = Storage::open(disk, NodeId(1), options, Incarnation(1)).unwrap();
        let server = Server::open(&config, context, ports, storage, recovered, [7; 32]).ok()?;
        Some((server, config.listen, directory))
    };
    (first..30_000).find_map(start).expect("no free port was found")
}

impl Server {
    /// Polls and runs one turn. Returns how many clients were ready after the poll.
    fn step(&mut self) -> usize {
        let Self { clock, reactor, node, .. } = self;
        let now = reactor.poll(node, clock, Some(Duration::from_millis(10))).unwrap();
        let ready = node.bus.ready_clients();
        node.turn::<RunError>(now, |_| Ok(()), &mut || now).unwrap();
        ready
    }

    fn used(&self, name: &str) -> usize {
        let resources = self.node.bus.resources();
        resources.iter().find(|resource| resource.name == name).unwrap().used as usize
    }
}

/// Connects `count` clients and waits until the server has accepted each one's hello.
fn connect(server: &mut Server, address: &str, count: usize) -> Vec<TcpStream> {
    let mut hello = Writer::new();
    frame::encode(FrameKind::ClientHello, &mut hello, |out| ClientHello::CURRENT.encode(out));
    let hello = hello.into_bytes();
    let mut clients = Vec::new();
    while clients.len() < count {
        clients.push(TcpStream::connect(address).unwrap());
        clients.last_mut().unwrap().write_all(&hello).unwrap();
        let is_joined = (0..1_000).any(|_| {
            server.step();
            server.used("client_connections") == clients.len()
        });
        assert!(is_joined, "the server accepted only {} clients", clients.len() - 1);
    }
    clients
}

#[test]
fn turn_reads_at_most_the_shared_client_byte_budget() {
    const CLIENTS: usize = 200;
    const BYTES: usize = 80 << 10;
    let (mut server, address, _directory) = open();
    let mut clients = connect(&mut server, &address, CLIENTS);
    let mut begun = Writer::new();
    frame::encode(FrameKind::Request, &mut begun, |out| out.put(&[0; 2 * BYTES]));
    let begun = begun.into_bytes();
    clients.iter_mut().for_each(|client| client.write_all(&begun[..BYTES]).unwrap());
    let arrived = |server: &mut Server| {
        server
            .reactor
            .poll(&mut server.node, &server.clock, Some(Duration::from_millis(10)))
            .unwrap();
        server.node.bus.ready_clients() == CLIENTS
    };
    assert!((0..1_000).any(|_| arrived(&mut server)));
    server.step();
    let read = server.used("all_clients_input_bytes");
    assert!(read > 7 << 20 && read <= (8 << 20) + (64 << 10), "{read} bytes in one turn");
    assert!((0..1_000).any(|_| {
        server.step();
        server.used("all_clients_input_bytes") == CLIENTS * BYTES
    }));
}

/// Starts a server with `CLIENTS` connected clients. Skips the test if the limit on open files is
/// too low.
fn crowded() -> (Server, Vec<TcpStream>, TempDir) {
    let (mut server, address, directory) = open();
    // Both ends of each connection are in this process. The server has already raised the limit as
    // far as it can.
    let most = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    if most.is_some_and(|most| most < 2 * CLIENTS as u64 + 300) {
        kvstore_testkit::skip(&format!("the limit on open files is too low: {most:?}"));
    }
    let clients = connect(&mut server, &address, CLIENTS);
    (server, clients, directory)
}

#[test]
fn one_byte_reads_count_against_the_shared_client_frame_budget() {
    let (mut server, mut clients, _directory) = crowded();
    clients.iter_mut().for_each(|client| client.write_all(b"K").unwrap());
    assert!((0..1_000).any(|_| {
        server
            .reactor
            .poll(&mut server.node, &server.clock, Some(Duration::from_millis(10)))
            .unwrap();
        server.node.bus.ready_clients() == CLIENTS
    }));
    server.step();
    assert_eq!(server.used("all_clients_input_bytes"), 1_024);
    server.step();
    assert_eq!(server.used("all_clients_input_bytes"), CLIENTS);
}

#[test]
fn one_poll_reports_every_ready_connection() {
    let (mut server, mut clients, _directory) = crowded();
    let mut request = Writer::new();
    let body = RequestBody::Get { key: "key".into(), stale: true };
    let get = Request { id: 1, time_left_ms: 1_000, options: Default::default(), body };
    frame::encode(FrameKind::Request, &mut request, |out| get.encode(out));
    let request = request.into_bytes();
    // The kernel may deliver some requests slightly later, so retry until one poll reports them
    // all.
    let has_sent_all = (0..100).any(|_| {
        clients.iter_mut().for_each(|client| client.write_all(&request).unwrap());
        server.step() == CLIENTS
    });
    assert!(has_sent_all);
}
