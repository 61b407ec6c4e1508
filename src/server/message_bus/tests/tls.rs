//! Tests for TLS connections, and for plain-text connections to a node that requires TLS.

use std::assert_matches;

use kvstore_net::Stream;
use kvstore_protocol::hello::Proof;
use kvstore_tls::{CredentialFiles, Policy, Role};
use kvstore_wire::cluster_version::VersionRange;
use kvstore_wire::frame::FrameError;
use tempfile::TempDir;

use super::*;
use crate::server::conn::EVICTIONS_PER_TURN;
use crate::server::metrics::HandshakeCounts;

const ALICE: &str = "alice";

fn secured() -> World {
    World { ca: Some(TestCa::new()), ..World::new() }
}

fn with_high_connection_limit() -> World {
    World { limits: Limits { unknown: 100, clients: 100, ..LIMITS }, ..secured() }.bootstrap(1)
}

/// The files that node 1 follows: `ca`, `pem` and `crl`.
struct Files {
    directory: TempDir,
    credential: Credential,
}

impl Files {
    /// Replaces a file, and lets the credential see the change.
    fn replace(&self, name: &str, text: &str) {
        std::fs::write(self.directory.path().join(name), text).unwrap();
        self.credential.reload();
        self.credential.reload();
    }
}

/// Returns a cluster whose node 1 follows its files, and trusts a second CA besides that of the
/// cluster.
fn with_files(nodes: u64) -> (World, Files) {
    let world = World { limits: Limits { unknown: 100, clients: 100, ..LIMITS }, ..secured() };
    let directory = TempDir::new().unwrap();
    let file = |name: &str, text: String| {
        std::fs::write(directory.path().join(name), text).unwrap();
        Some(directory.path().join(name))
    };
    let cert = file("pem", world.ca().issue("node", &["10.0.0.1"]));
    let ca = file("ca", world.ca().pem() + &TestCa::new().pem());
    let files = CredentialFiles {
        ca,
        key: cert.clone(),
        cert,
        crl: file("crl", world.ca().revocation_list(&[])),
    };
    let credential =
        Credential::open(&files, Policy { role: Role::Node, ..Policy::default() }).unwrap();
    let world = World { first_credential: Some(credential.clone()), ..world };
    (world.bootstrap(nodes), Files { directory, credential })
}

/// The client end of a TLS connection, driven by the test.
pub(super) struct TlsClient {
    pub(super) stream: Stream<MemorySocket>,
    end: Option<std::io::Error>,
}

impl World {
    fn ca(&self) -> &TestCa {
        self.ca.as_ref().unwrap()
    }

    fn credential(&self, name: &str) -> Credential {
        self.ca().client(name)
    }

    pub(super) fn tls_client(&self, node: u64, name: &str) -> TlsClient {
        self.begin_tls(node, &self.credential(name))
    }

    fn begin_tls(&self, node: u64, credential: &Credential) -> TlsClient {
        let mut stream = Stream::connected(self.network.connect(address(node)).unwrap());
        stream.secure(credential.dial(&address(node).to_string()).unwrap()).unwrap();
        stream.flush().unwrap();
        TlsClient { stream, end: None }
    }

    /// Returns `count` accepted clients whose TLS hello the node has not responded to yet.
    fn crowd(&mut self, count: usize) -> Vec<TlsClient> {
        let alice = self.credential(ALICE);
        let crowd = (0..count).map(|_| self.begin_tls(1, &alice)).collect();
        self.turn_of(0); // This turn accepts the connections.
        crowd
    }

    /// Runs the client and the nodes alternately, 20 times, which is enough to finish any exchange.
    pub(super) fn talk(&mut self, client: &mut TlsClient) {
        for _ in 0..20 {
            client.turn();
            self.settle();
        }
    }
}

impl TlsClient {
    fn turn(&mut self) {
        // The test client has no poll, so it assumes that the socket is ready.
        let ready = Readiness { readable: true, writable: true, ..Readiness::default() };
        self.stream.on_event(ready);
        let _ = self.stream.flush();
        while self.end.is_none() && self.stream.is_readable() {
            self.end = self.stream.read(&mut [0; 4096]).err();
        }
        let _ = self.stream.flush();
    }

    /// Returns whether the node has responded to this client's TLS hello.
    fn is_answered(&mut self) -> bool {
        self.turn();
        self.stream.tls().unwrap().may_seal()
    }

    pub(super) fn send(&mut self, kind: FrameKind, write: impl FnOnce(&mut Writer)) {
        frame::encode(kind, self.stream.output(), write);
    }

    /// Sends each byte in a separate TLS record.
    fn drip(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.stream.output().put(&[*byte]);
            self.stream.flush().unwrap();
        }
    }

    fn next_frame(&mut self) -> Result<Option<Frame>, FrameError> {
        frame::cut(&mut self.stream.input, MAX_CLIENT_FRAME_BYTES)
    }

    fn rejection(&mut self) -> Reject {
        let frame = self.next_frame().unwrap().expect("a frame has arrived");
        assert_eq!(frame.kind, FrameKind::Reject);
        Reject::decode(&mut Reader::new(frame.payload)).unwrap()
    }
}

#[test]
fn nodes_with_certificates_link_and_messages_pass() {
    let mut world = secured().bootstrap(3);
    for (from, to) in [(1, 2), (2, 3), (3, 1)] {
        assert!(world.node(from).bus.link(member(to)).is_some(), "from {from} to {to}");
        world.node(from).bus.send(
            member(to),
            &PeerMessage::Raft(Message::TimeoutNow(TimeoutNow { term: Term(7) })),
        );
        world.node(from).bus.flush();
        world.settle();
        assert_matches!(world.inbound(to)[..], [Inbound::Message(sender, _)] if sender == member(from));
    }
}

#[test]
fn cluster_gets_its_links_back_after_all_nodes_restart_with_tls() {
    let mut world = World::bootstrapped(3);
    world.ca = Some(TestCa::new());
    (1..=3).for_each(|id| world.kill(id));
    for id in 1..=3 {
        world.start(id, 2, &[1, 2, 3], Some(cluster_of(&[1, 2, 3])));
    }
    world.pass(1_000);
    for (from, to) in [(1, 2), (2, 3), (3, 1), (2, 1), (3, 2), (1, 3)] {
        assert!(world.node(from).bus.link(member(to)).is_some(), "{from} to {to}");
    }
}

#[test]
fn all_requests_in_one_tls_record_are_delivered() {
    let mut world = secured().bootstrap(1);
    let mut client = world.tls_client(1, ALICE);
    client.send(FrameKind::ClientHello, |out| ClientHello::CURRENT.encode(out));
    (1..=40).for_each(|id| client.send(FrameKind::Request, |out| request(id).encode(out)));
    world.talk(&mut client);
    let inbound = world.inbound(1);
    assert_matches!(inbound[0], Inbound::ClientHello(..));
    assert_eq!(inbound.len(), 41, "all frames in one TLS record are read without another event");
}

#[test]
fn incomplete_tls_record_is_counted_and_times_out_like_a_frame() {
    let mut world = secured().bootstrap(1);
    let mut client = world.tls_client(1, ALICE);
    client.send(FrameKind::ClientHello, |out| ClientHello::CURRENT.encode(out));
    world.talk(&mut client);
    let Some(Inbound::ClientHello(name, _)) = world.inbound(1).pop() else {
        panic!("expected a client hello")
    };
    let mut record = vec![23, 3, 3, 0x40, 0];
    record.resize(10_000, 0);
    world.network.arrive(address(1), ConnectionId::from_u64(name.0), &record);
    world.settle();
    let resources = world.node(1).bus.resources();
    assert!(
        resources
            .iter()
            .any(|resource| resource.name == "all_clients_input_bytes" && resource.used == 10_000)
    );
    world.pass(10_001);
    assert_eq!(world.inbound(1), [Inbound::ClientGone(name)]);
}

#[test]
fn request_sent_just_before_closing_tls_is_delivered_before_the_disconnect() {
    let mut world = secured().bootstrap(1);
    let mut client = world.tls_client(1, ALICE);
    client.send(FrameKind::ClientHello, |out| ClientHello::CURRENT.encode(out));
    world.talk(&mut client);
    world.inbound(1);
    client.send(FrameKind::Request, |out| request(1).encode(out));
    client.stream.flush().unwrap();
    drop(client.stream.into_socket());
    world.settle();
    assert_matches!(world.inbound(1)[..], [Inbound::Request(..), Inbound::ClientGone(_)]);
}

#[test]
fn plain_text_client_is_rejected() {
    let mut world = secured().bootstrap(1);
    let mut client = world.client(1);
    client.send(FrameKind::ClientHello, |out| ClientHello::CURRENT.encode(out));
    world.settle();
    assert!(!world.inbound(1).iter().any(|inbound| matches!(inbound, Inbound::ClientHello(..))));
    assert_eq!(client.rejection(), RejectReason::Certificate);
}

#[test]
fn node_without_tls_rejects_a_tls_client_in_plain_text() {
    let mut world = World::bootstrapped(1);
    world.ca = Some(TestCa::new());
    let mut client = world.tls_client(1, ALICE);
    world.talk(&mut client);
    assert!(client.end.unwrap().to_string().contains("does not use TLS: use it on both sides"));
    assert!(world.inbound(1).is_empty());
}

/// Promise: Certificates.
#[test]
fn peer_hello_with_the_certificate_of_a_client_or_of_another_host_is_rejected() {
    let mut world = secured().bootstrap(1);
    let ca = world.ca();
    let for_clients =
        ca.issue_with(ALICE, &["10.0.0.2"], |params| params.extended_key_usages.truncate(1));
    let anonymous = Credential::from_pem(Some(&ca.pem()), None).unwrap();
    for (credential, why) in [
        (ca.node("10.0.0.3"), "needs a certificate with serverAuth for that host"),
        (ca.client("10.0.0.2"), "needs a certificate with serverAuth for that host"),
        (
            ca.credential(Role::Client, &for_clients),
            "needs a certificate with serverAuth for that host",
        ),
        (anonymous, "certificate is required"),
    ] {
        let mut client = world.begin_tls(1, &credential);
        client.send(FrameKind::PeerHello, |out| {
            let hello = PeerHello {
                cluster: None,
                node: NodeId(2),
                incarnation: Incarnation(200),
                boot: BootNumber(1),
                last_index: LogIndex(1),
                dial: DialNumber(5),
                advertise: address(2).to_string(),
                met: Vec::new(),
                joined: LogIndex::ZERO,
                has_moved: false,
                committed_voters: None,
                versions: VersionRange::SUPPORTED,
                key: None,
                is_endorsed: false,
            };
            hello.encode(out);
        });
        world.talk(&mut client);
        let rejection = client.rejection();
        assert_eq!(rejection.reason, RejectReason::Certificate);
        assert!(rejection.message.contains(why), "{}", rejection.message);
    }
}

/// The attacker's certificate is valid for the host that it advertises, like that of a gateway.
#[test]
fn certificate_for_its_own_host_does_not_let_a_process_replace_a_member_that_is_down() {
    let mut world = secured().bootstrap(2);
    world.kill(2);
    world.pass(100);
    world.inbound(1);
    let credential = world.ca().node("10.0.0.6");
    let hello = PeerHello { advertise: address(6).to_string(), ..super::forged::hello_of(2, 2, 7) };
    // With the member's key, only the dial-back is missing.
    for (key, why) in
        [(key_of(66), "does not have the key"), (key_of(2), "cannot verify a connection")]
    {
        let mut attacker = world.begin_tls(1, &credential);
        attacker.send(FrameKind::PeerHello, |out| hello.encode(out));
        world.talk(&mut attacker);
        let challenge = attacker.next_frame().unwrap().expect("a proof has arrived");
        let challenge = Proof::decode(&mut Reader::new(challenge.payload)).unwrap();
        assert!(
            key.respond(&hello, &challenge, None).is_err(),
            "the proof is bound to the TLS session"
        );
        let response = key
            .respond(&hello, &challenge, attacker.stream.tls().unwrap().channel_binding())
            .unwrap();
        attacker.send(FrameKind::Proof, |out| response.encode(out));
        world.talk(&mut attacker);
        world.pass(1_001);
        world.talk(&mut attacker);
        let rejection = attacker.rejection();
        assert!(rejection.message.contains(why), "{}", rejection.message);
        assert_eq!(world.inbound(1), []);
    }
}

#[test]
fn tls_handshake_completes_without_application_data_and_then_times_out() {
    let mut world = secured().bootstrap(1);
    let mut client = world.tls_client(1, ALICE);
    world.talk(&mut client);
    assert!(client.stream.tls().unwrap().may_seal() && client.end.is_none());
    world.pass(3_000);
    world.talk(&mut client);
    assert!(client.end.is_some(), "the TLS handshake and the hello share one 2 s timeout");
}

#[test]
fn https_metrics_require_a_certificate() {
    let mut world = secured().bootstrap(1);
    let mut client = world.tls_client(1, ALICE);
    client.stream.output().put(b"GET /metrics HTTP/1.1\r\nHost: a\r\n\r\n");
    world.talk(&mut client);
    assert_matches!(
        world.inbound(1)[..],
        [Inbound::Http(_, crate::server::http::HttpRoute::Metrics)]
    );

    let mut client =
        world.begin_tls(1, &Credential::from_pem(Some(&world.ca().pem()), None).unwrap());
    client.stream.output().put(b"GET /metrics HTTP/1.1\r\nHost: a\r\n\r\n");
    world.talk(&mut client);
    let response = String::from_utf8_lossy(&client.stream.input);
    assert!(
        response.contains("403 Forbidden") && response.contains("certificate is required"),
        "{response}"
    );
}

#[test]
fn request_that_arrives_with_the_last_handshake_step_and_a_close_is_read() {
    let mut world = secured().bootstrap(1);
    let mut client = world.tls_client(1, ALICE);
    world.settle(); // The node responds to the TLS hello.
    client.stream.output().put(b"GET /metrics HTTP/1.0\r\n\r\n");
    client.turn();
    client.stream.socket().close_half();
    world.settle();
    assert_matches!(
        world.inbound(1)[..],
        [Inbound::Http(_, crate::server::http::HttpRoute::Metrics)]
    );
}

#[test]
fn revocation_closes_only_connections_with_that_certificate() {
    let (mut world, files) = with_files(2);
    let holders = [ALICE, "bob"].map(|name| world.credential(name));
    let mut clients = holders.each_ref().map(|holder| world.begin_tls(1, holder));
    for client in &mut clients {
        client.send(FrameKind::ClientHello, |out| ClientHello::CURRENT.encode(out));
        world.talk(client);
    }
    world.inbound(1);
    files.replace("crl", &world.ca().revocation_list(&[&holders[0].certificate().unwrap().serial]));
    let [mut alice, mut bob] = clients;
    world.turn_of(0);
    world.talk(&mut alice);
    world.talk(&mut bob);
    assert!(alice.end.is_some() && matches!(world.inbound(1)[..], [Inbound::ClientGone(_)]));
    assert!(bob.end.is_none() && world.node(1).bus.link(member(2)).is_some());

    let mut again = world.begin_tls(1, &holders[0]);
    world.talk(&mut again);
    assert!(again.end.unwrap().to_string().contains("this certificate was revoked"));
}

#[test]
fn revocation_of_a_node_closes_its_link_and_prevents_another() {
    let (mut world, files) = with_files(3);
    let stolen =
        world.node(2).bus.connections.encryption.credential().unwrap().certificate().unwrap();
    files.replace("crl", &world.ca().revocation_list(&[&stolen.serial]));
    world.pass(2_000);
    assert!(
        world.node(1).bus.link(member(2)).is_none() && world.node(2).bus.link(member(1)).is_none()
    );
    assert!(world.node(1).bus.link(member(3)).is_some());
}

#[test]
fn removing_a_ca_closes_existing_tls_connections() {
    let (mut world, files) = with_files(1);
    let mut connected = world.tls_client(1, ALICE);
    connected.send(FrameKind::ClientHello, |out| ClientHello::CURRENT.encode(out));
    world.talk(&mut connected);
    let mut shaking_hands = world.tls_client(1, ALICE);
    world.settle(); // The node responds to the TLS hello while it still trusts both CAs.
    world.inbound(1);
    let trust = |world: &mut World, cas: String| {
        files.replace("ca", &cas);
        world.turn_of(0); // A reload causes no event.
        world.settle();
        world.inbound(1).len()
    };
    let more =
        std::fs::read_to_string(files.directory.path().join("ca")).unwrap() + &TestCa::new().pem();
    assert_eq!(trust(&mut world, more), 0, "adding a CA closes no connection");
    let fewer = world.ca().pem();
    assert_eq!(trust(&mut world, fewer), 1);
    for client in [&mut connected, &mut shaking_hands] {
        world.talk(client);
        assert!(client.end.is_some());
    }
}

#[test]
fn evictions_after_removing_a_ca_are_spread_over_several_turns() {
    let (mut world, files) = with_files(1);
    let mut crowd: Vec<TlsClient> = (0..90).map(|_| world.tls_client(1, ALICE)).collect();
    for client in &mut crowd {
        client.send(FrameKind::ClientHello, |out| ClientHello::CURRENT.encode(out));
        world.talk(client);
    }
    assert_eq!(world.inbound(1).len(), 90);
    files.replace("ca", &world.ca().pem());
    for left in [90 - EVICTIONS_PER_TURN, 0] {
        world.turn_of(0);
        assert_eq!(world.node(1).bus.connections.len(), left);
        assert!(
            left == 0 || world.node(1).bus.has_work(),
            "the remaining evictions count as pending work"
        );
    }
    world.settle();
    assert!(world.inbound(1).iter().all(|inbound| matches!(inbound, Inbound::ClientGone(_))));
}

#[test]
fn tls_handshake_on_the_http_listener_times_out_after_two_seconds() {
    let mut world = secured().bootstrap(1);
    let mut client = world.tls_client(1, ALICE);
    world.turn_of(0); // This turn accepts the connection.
    let id = world.node(1).bus.connections.iter().next().unwrap().0;
    let bus = &mut world.node(1).bus;
    bus.http.begin(&mut bus.connections, id, ListenerKind::Http);
    world.pass(2_001);
    client.turn();
    assert!(client.end.is_some());
}

#[test]
fn turn_serves_the_newest_eight_handshakes_plus_those_of_nodes() {
    let mut world = with_high_connection_limit();
    let mut crowd = world.crowd(30);
    let mut node = world.begin_tls(1, &world.ca().node("10.0.0.2"));
    world.turn_of(0);
    let answered: Vec<bool> = crowd.iter_mut().map(TlsClient::is_answered).collect();
    assert!(
        answered[22..].iter().all(|answered| *answered)
            && answered[..22].iter().all(|answered| !answered)
    );
    assert!(!node.is_answered(), "the node was accepted too late in the turn for a handshake step");
    world.turn_of(0);
    assert!(node.is_answered());
    for _ in 0..20 {
        crowd.iter_mut().for_each(TlsClient::turn);
        world.turn_of(0);
    }
    assert!(crowd.iter_mut().all(|client| client.is_answered() && client.end.is_none()));
}

#[test]
fn handshakes_get_as_much_time_as_the_rest_of_the_turn() {
    for (others_ms, expected) in [(0, 1), (3, 3), (9, 8)] {
        let mut world = with_high_connection_limit();
        let mut crowd = world.crowd(30);
        let now = world.now;
        let mut passed = others_ms;
        let bus = &mut world.node(1).bus;
        (0..bus.ready_peers()).for_each(|_| bus.read_next_peer(now));
        // Simulate a clock on which each handshake step takes 1 ms.
        bus.shake_hands(now, || {
            passed += 1;
            now + Duration::from_millis(passed - 1)
        });
        assert_eq!(
            crowd.iter_mut().filter_map(|client| client.is_answered().then_some(())).count(),
            expected
        );
    }
}

#[test]
fn second_handshake_step_of_a_node_also_has_priority() {
    let mut world = with_high_connection_limit();
    let alice = world.credential(ALICE);
    let mut node = world.begin_tls(1, &world.ca().node("10.0.0.2"));
    world.settle();
    let mut crowd: Vec<_> = (0..20).map(|_| world.network.connect(address(1)).unwrap()).collect();
    world.settle();
    node.turn(); // The node sends its certificate just before the others send their TLS hellos.
    for unauthenticated in &mut crowd {
        let mut hello = Vec::new();
        alice.dial("10.0.0.1:9000").unwrap().seal(b"", &mut hello);
        unauthenticated.write(&hello).unwrap();
    }
    world.turn_of(0);
    assert_eq!(world.node(1).bus.connections.handshake_counts.ok, 1);
}

#[test]
fn idle_connections_do_not_evict_a_tls_handshake_in_progress() {
    let mut world = with_high_connection_limit();
    let mut client = world.tls_client(1, ALICE);
    world.settle();
    let crowd: Vec<_> = (0..300).map(|_| world.network.connect(address(1)).unwrap()).collect();
    world.settle();
    client.send(FrameKind::ClientHello, |out| ClientHello::CURRENT.encode(out));
    world.talk(&mut client);
    assert_matches!(world.inbound(1)[..], [Inbound::ClientHello(..)], "{:?}", client.end);
    drop(crowd);
}

#[test]
fn abandoned_handshakes_are_skipped_and_queued_ones_time_out_after_a_second() {
    let mut world = with_high_connection_limit();
    let unauthenticated = TestCa::new().client(ALICE);
    let mut crowd = world.crowd(30);
    crowd.truncate(20); // The ten newest clients disconnect.
    world.turn_of(0);
    assert_eq!(crowd.iter_mut().filter_map(|client| client.is_answered().then_some(())).count(), 8);
    world.now += Duration::from_millis(1_100);
    world.settle();
    let waited = crowd.iter_mut().filter_map(|client| {
        client.turn();
        client.end.is_some().then_some(())
    });
    assert_eq!(waited.count(), 12);
    let mut unauthenticated = world.begin_tls(1, &unauthenticated);
    world.talk(&mut unauthenticated);
    let HandshakeCounts { ok, failed, given_up } = world.node(1).bus.connections.handshake_counts;
    let ends = [("ok", ok), ("failed", failed), ("given up", given_up)];
    assert_eq!(ends, [("ok", 8), ("failed", 1), ("given up", 12)]);
}

/// Returns the total number of decrypted bytes in node 1's input buffers.
fn text_of(world: &mut World) -> usize {
    world.node(1).bus.connections.iter().map(|(_, connection)| connection.stream.input.len()).sum()
}

#[test]
fn https_request_in_one_byte_records_is_spread_over_several_turns() {
    let mut world = secured().bootstrap(1);
    let mut client = world.tls_client(1, ALICE);
    world.talk(&mut client);
    client.drip(&[b'G'; 4_000]);
    world.turn_of(0);
    assert!((100..2_000).contains(&text_of(&mut world)), "{}", text_of(&mut world));
    (0..50).for_each(|_| _ = world.turn_of(0));
    assert_eq!(text_of(&mut world), 4_000);
}

#[test]
fn unauthenticated_peers_sending_one_byte_records_share_one_read_budget() {
    let mut world = with_high_connection_limit();
    let mut crowd: Vec<TlsClient> = (0..60).map(|_| world.tls_client(1, ALICE)).collect();
    for _ in 0..30 {
        crowd.iter_mut().for_each(TlsClient::turn);
        world.turn_of(0);
    }
    let mut hello = Writer::new();
    frame::encode(FrameKind::ClientHello, &mut hello, |out| out.put(&[0; 600]));
    let first = &hello.as_slice()[..600];
    crowd.iter_mut().for_each(|client| client.drip(first));
    world.turn_of(0);
    let opened = text_of(&mut world);
    assert!(
        (UNAUTHENTICATED_BYTES / 512..UNAUTHENTICATED_BYTES / 512 + first.len()).contains(&opened),
        "{opened}"
    );
    world.settle();
    assert_eq!(text_of(&mut world), 60 * first.len());
}

#[test]
fn one_byte_tls_record_costs_more_than_one_byte_of_read_budget() {
    let mut world = secured().bootstrap(1);
    let mut client = world.tls_client(1, ALICE);
    client.send(FrameKind::ClientHello, |out| ClientHello::CURRENT.encode(out));
    world.talk(&mut client);
    client.drip(&frame::MAGIC[..1]);
    let (events, _) = world.network.take_events(address(1));
    let now = world.now;
    let bus = &mut world.node(1).bus;
    events.into_iter().for_each(|(id, readiness)| bus.on_event(id, readiness));
    assert_eq!(bus.read_next_client(now).bytes, 512);
}

/// Connects a client that sends a request in the same TLS record as its hello. The last handshake
/// step reads the hello while the connection is in the nodes' read queue.
fn identified_by_a_handshake_step(world: &mut World) -> (TlsClient, ClientConnection) {
    let mut client = world.tls_client(1, ALICE);
    client.send(FrameKind::ClientHello, |out| ClientHello::CURRENT.encode(out));
    client.send(FrameKind::Request, |out| request(7).encode(out));
    world.settle();
    client.turn();
    let now = world.now;
    let (events, _) = world.network.take_events(address(1));
    let (id, _) = events[0];
    let readable = Readiness { readable: true, ..Readiness::default() };
    let bus = &mut world.node(1).bus;
    bus.on_event(id, readable);
    bus.read_next_peer(now);
    // Another event arrives while the connection waits for its TLS handshake step.
    bus.on_event(id, readable);
    bus.shake_hands(now, || now);
    let hello = bus.next_inbound();
    let Some(Inbound::ClientHello(name, _)) = hello else { panic!("{hello:?}") };
    (client, name)
}

/// Asserts that `inbound` is the request of that client, to which the bus has added its certificate.
#[track_caller]
fn assert_certified_request(inbound: Option<Inbound>, name: ClientConnection) {
    let Some(Inbound::Request(from, mut read)) = inbound else { panic!("{inbound:?}") };
    assert!(read.options.certificate.take().is_some());
    assert_eq!((from, read), (name, request(7)));
}

#[test]
fn client_in_the_read_queue_of_nodes_moves_to_that_of_clients() {
    let mut world = secured().bootstrap(1);
    let (_client, name) = identified_by_a_handshake_step(&mut world);
    let now = world.now;
    let bus = &mut world.node(1).bus;
    skip_greetings(bus);
    assert_eq!(bus.ready_peers(), 1);
    bus.read_next_peer(now);
    assert_eq!(bus.next_inbound(), None);
    bus.read_next_client(now);
    assert_certified_request(bus.next_inbound(), name);
}

#[test]
fn request_behind_a_waiting_hello_is_read_after_the_greeting_without_a_new_event() {
    let mut world = secured().bootstrap(1);
    let (_client, name) = identified_by_a_handshake_step(&mut world);
    let now = world.now;
    let bus = &mut world.node(1).bus;
    bus.read_next_peer(now);
    assert_eq!(bus.ready_clients(), 1);
    bus.read_next_client(now);
    assert_eq!(bus.next_inbound(), None);
    assert_eq!(bus.ready_clients(), 0, "the waiting request causes no busy loop");

    let directory = TempDir::new().unwrap();
    let replica = first_sync::unsynced_replica(&directory, now);
    bus.greet_clients(|| replica.server_hello(now));
    bus.read_next_client(now);
    assert_certified_request(bus.next_inbound(), name);
}
