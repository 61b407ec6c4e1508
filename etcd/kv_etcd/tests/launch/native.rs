//! Tests `kv_client`, the Rust client and a standalone gateway on the members' client URLs.

use std::net::TcpStream;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail};
use kv_gateway::api::{
    AuthenticateRequest, LeaseGrantRequest, LeaseKeepAliveRequest, MemberListRequest, PutRequest,
    RangeRequest, StatusRequest,
};
use kvstore_client::unstable::Admin;
use kvstore_client::{AuthError, Client, Error, Options, Rejection, StoreError};
use kvstore_etcd_testkit::grpc_client::GrpcClient;
use kvstore_local_cluster::{Port, TIMEOUT, free_ports};
use kvstore_protocol::client::users::{Proof, ROOT, Requester};
use kvstore_protocol::client::{
    Request, RequestBody, RequestError, RequestOptions, Response, ResponseBody,
};
use kvstore_protocol::hello::{Reject, RejectReason};
use kvstore_testkit::setup::{ChildGuard, eventually};
use kvstore_wire::Reader;
use kvstore_wire::frame::{Frame, FrameKind};
use rustix::process::Signal;

use crate::harness::{
    Member, READY, http_get, leader, new_cluster, output_of, running, running_with_long_timeouts,
    start_all,
};
use crate::peer_port::{first_payload, receive, send};
use crate::users::{PASSWORD, add_user, set_root_password};

fn address(member: &Member) -> String {
    format!("127.0.0.1:{}", member.client_port.number())
}

fn options(member: &Member) -> Options {
    Options::new([address(member)]).with_timeout(TIMEOUT)
}

/// Returns a member that does not lead.
fn follower(members: &[Member]) -> Result<&Member> {
    Ok(&members[(leader(members)? + 1) % members.len()])
}

/// Runs `kv_client` against the local `port`, and returns its standard output.
pub(crate) fn kv_client(port: u16, arguments: &[&str]) -> Result<String> {
    let mut command = Command::new(kvstore_testkit::binary("kv_client"));
    output_of(command.args(["--port", &port.to_string(), "--timeout-ms", "30000"]).args(arguments))
}

/// Opens a connection to the local `port`, sends a frame of this `kind`, and returns the connection
/// and the response.
fn greet(port: u16, kind: FrameKind) -> Result<(TcpStream, Frame)> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    send(&mut stream, kind, |out| first_payload(kind, out))?;
    let response = receive(&mut stream)?;
    Ok((stream, response))
}

fn rejection(frame: Frame) -> Result<Reject> {
    if frame.kind != FrameKind::Reject {
        bail!("the response is a {:?}", frame.kind);
    }
    Ok(Reject::decode(&mut Reader::new(frame.payload))?)
}

/// A standalone `kv_gateway`, which is killed on drop.
pub(crate) struct Gateway {
    _process: ChildGuard,
    pub(crate) port: Port,
}

impl Gateway {
    /// Starts a gateway with `arguments`, and waits until it is ready.
    pub(crate) fn start(arguments: &[&str]) -> Result<Self> {
        let port = free_ports(1)?.remove(0);
        let mut command = Command::new(kvstore_testkit::binary("kv_gateway"));
        command.args(arguments).args(["--listen", &format!("127.0.0.1:{}", port.number())]);
        let process = ChildGuard(command.stdout(Stdio::null()).spawn()?);
        eventually("a gateway that is ready", || {
            http_get(port.number(), "/readyz").ok().filter(|(status, _)| *status == 200)
        })?;
        Ok(Self { _process: process, port })
    }

    pub(crate) fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port.number())
    }

    pub(crate) fn client(&self) -> Result<GrpcClient> {
        GrpcClient::connect(&self.url(), None)
    }
}

#[test]
fn client_that_is_given_one_url_learns_only_client_addresses() -> Result<()> {
    let members = running(3)?;
    let port = follower(&members)?.client_port.number();
    kv_client(port, &["put", "colour", "blue"])?;
    assert_eq!(members[0].get("colour")?.as_deref(), Some("blue"));
    // A linearizable read makes the follower apply every member's publication.
    follower(&members)?.get("colour")?;
    eventually("the status shows every member's name", || {
        let table = kv_client(port, &["status"]).ok()?;
        members.iter().all(|member| table.contains(&format!("  {}  ", member.name))).then_some(())
    })?;
    for command in [&["status"][..], &["member", "list"]] {
        let output = kv_client(port, command)?;
        assert!(!output.contains("unreachable"), "{output}");
        for member in &members {
            assert!(output.contains(&address(member)), "{output}");
            assert!(!output.contains(&format!(":{}", member.peer_port.number())), "{output}");
        }
    }
    Ok(())
}

#[test]
fn client_outlives_the_member_that_it_was_given() -> Result<()> {
    for signal in [Signal::TERM, Signal::KILL] {
        let members = running(3)?;
        let leader = &members[leader(&members)?];
        let client = Client::connect(options(leader))?;
        client.put("colour", "blue")?;
        leader.signal(signal)?;
        for _ in 0..20 {
            client.put("colour", "red")?;
        }
        assert_eq!(client.get("colour")?.value.as_deref(), Some(&b"red"[..]));
    }
    Ok(())
}

#[test]
fn follower_relays_for_a_client_that_cannot_use_the_advertised_urls() -> Result<()> {
    let closed = free_ports(3)?;
    // The first leads nowhere, as behind a port forward. The second is no address. The third needs
    // TLS.
    for scheme_and_host in ["http://127.0.0.1", "http://0.0.0.0", "https://127.0.0.1"] {
        let mut ports = closed.iter();
        let mut members = new_cluster(3, |member| {
            let url = format!("{scheme_and_host}:{}", ports.next().context("no port")?.number());
            member.add_options(&["--advertise-client-urls", &url]);
            if url.starts_with("https") {
                member.add_options(&[
                    "--auto-tls",
                    "--listen-client-urls",
                    &format!("{url},{}", member.client_url()),
                ]);
            }
            Ok(())
        })?;
        start_all(&mut members)?;
        let follower = follower(&members)?;
        let client = Client::connect(options(follower))?;
        client.put("colour", "blue").context(scheme_and_host)?;
        assert_eq!(client.members().context(scheme_and_host)?.value.members.len(), 3);
        let gateway = Gateway::start(&["--port", &follower.client_port.number().to_string()])?;
        gateway.client()?.call(&PutRequest { key: "colour".into(), ..Default::default() })?;
    }
    Ok(())
}

#[test]
fn standalone_gateway_has_the_ids_of_the_members_and_passes_logins_on() -> Result<()> {
    let mut members = new_cluster(3, set_root_password)?;
    start_all(&mut members)?;
    add_user(&members[0], "app")?;
    let gateway = Gateway::start(&["--port", &members[0].client_port.number().to_string()])?;
    let mut client = gateway.client()?;
    let token =
        client.call(&AuthenticateRequest { name: "app".into(), password: PASSWORD.into() })?.token;
    let metadata = [("token", token.as_str())];
    let put = |key: &'static str| PutRequest { key: key.into(), ..Default::default() };
    client.call_with(&put("app/key"), &metadata)?;
    assert!(client.call_with(&put("other"), &metadata).is_err());
    assert!(client.call(&put("app/key")).is_err());

    let ids = |client: &mut GrpcClient| -> Result<_> {
        let list = client.call_with(&MemberListRequest::default(), &metadata)?;
        Ok((
            list.header.context("no header")?.cluster_id,
            Vec::from_iter(list.members.iter().map(|member| member.id)),
        ))
    };
    assert_eq!(ids(&mut client)?, ids(&mut members[1].client()?)?);
    Ok(())
}

#[test]
fn standalone_gateway_hides_the_kill_and_the_freeze_of_each_member() -> Result<()> {
    let mut members = running(3)?;
    let gateway = Gateway::start(&["--port", &members[0].client_port.number().to_string()])?;
    let mut client = gateway.client()?;
    let lease = client.call(&LeaseGrantRequest { ttl: 30, id: 0 })?.id;
    let mut renewals = client.open::<LeaseKeepAliveRequest>()?;
    let put = PutRequest { key: "key".into(), lease, ..Default::default() };
    let mut version = 0;
    for signal in [Signal::KILL, Signal::STOP] {
        for offset in [0, 1] {
            let victim = (leader(&members)? + offset) % members.len();
            let calls = (0..50).map(|_| client.start(&put, &[])).collect::<Result<Vec<_>, _>>()?;
            members[victim].signal(signal)?;
            for call in calls {
                client.finish(call)?;
            }
            client.call(&put)?;
            version += 51;
            client.send(&mut renewals, &LeaseKeepAliveRequest { id: lease })?;
            assert_eq!(client.receive(&mut renewals)?.context("no renewal")?.ttl, 30);
            let range = client.call(&RangeRequest { key: "key".into(), ..Default::default() })?;
            assert_eq!(range.kvs[0].version, version);
            if signal == Signal::KILL {
                members[victim].wait_for_exit()?;
                members[victim].start()?;
            } else {
                members[victim].signal(Signal::CONT)?;
            }
        }
    }
    Ok(())
}

#[test]
fn native_client_has_only_the_permissions_of_its_login() -> Result<()> {
    let mut member = Member::new("m")?;
    set_root_password(&mut member)?;
    member.start()?;
    add_user(&member, "app")?;
    let denied = |error| Some(Error::Store(StoreError::Auth(error)));
    assert_eq!(Client::connect(options(&member))?.get("app").err(), denied(AuthError::NoUser));
    let app = Client::connect(options(&member).with_user("app", PASSWORD))?;
    app.put("app", "value")?;
    let needs = |what| Some(Rejection::Denied.error(format!("the user \"app\" needs {what}")));
    assert_eq!(app.put("other", "value").err(), needs(r#"write permission for the key "other""#));
    assert_eq!(app.take_snapshot().err(), needs("the role root"));

    // The member's own gateway may name any user.
    let (mut stream, _) = greet(member.client_port.number(), FrameKind::ClientHello)?;
    let get = RequestBody::Get { key: "app".into(), stale: false };
    let requester = Requester::user(Proof::Certificate(ROOT.into()));
    let options = RequestOptions { requester, ..RequestOptions::default() };
    let request = Request { id: 1, time_left_ms: 30_000, options, body: get };
    send(&mut stream, FrameKind::Request, |out| request.encode(out))?;
    let response = Response::decode(receive(&mut stream)?.payload)?;
    let plain = response.body.without_explanation();
    assert_eq!(plain, Some(ResponseBody::Error(RequestError::from(AuthError::DENIED))));
    Ok(())
}

#[test]
fn client_url_serves_no_peer_and_metrics_url_serves_no_client() -> Result<()> {
    let mut member = Member::new("m")?;
    let metrics = free_ports(1)?.remove(0);
    member
        .add_options(&["--listen-metrics-urls", &format!("http://127.0.0.1:{}", metrics.number())])
        .start()?;
    for kind in [FrameKind::PeerHello, FrameKind::DialBack, FrameKind::Survey, FrameKind::Message] {
        let (_, response) = greet(member.client_port.number(), kind)?;
        assert!(rejection(response)?.message.contains("serves only clients"), "{kind:?}");

        let (mut stream, hello) = greet(member.client_port.number(), FrameKind::ClientHello)?;
        assert_eq!(hello.kind, FrameKind::ServerHello);
        send(&mut stream, kind, |_| {})?;
        assert_eq!(rejection(receive(&mut stream)?)?.reason, RejectReason::Malformed);
    }
    assert!(greet(metrics.number(), FrameKind::ClientHello).is_err());
    for path in ["/", "/events"] {
        assert_eq!(http_get(metrics.number(), path)?.0, 404);
    }
    Ok(())
}

#[test]
fn member_that_is_starting_sends_native_clients_elsewhere() -> Result<()> {
    let mut members = new_cluster(2, |_| Ok(()))?;
    members[0].spawn()?;
    members[0].wait_for_log("--listen-client-urls: listening on")?;
    let port = members[0].client_port.number();
    assert_eq!(rejection(greet(port, FrameKind::ClientHello)?.1)?.reason, RejectReason::Loading);
    assert_eq!(http_get(port, "/")?.0, 503);
    let client = Client::connect(options(&members[0]))?;
    members[1].spawn()?;
    client.put("colour", "blue")?;
    Ok(())
}

#[test]
fn native_clients_get_at_most_half_of_the_connections() -> Result<()> {
    // With 1,024 descriptors, the gateway allows 512 connections. One caller gets 15/16 of half of
    // them.
    const ALLOWED: usize = 240;
    kvstore_net::raise_descriptor_limit();
    let mut member = Member::new("m")?;
    let plain = member.command();
    let mut limited = Command::new("sh");
    limited
        .args(["-c", r#"ulimit -n 1024 && exec "$@""#, "sh"])
        .arg(plain.get_program())
        .args(plain.get_args());
    member.spawn_command(&mut limited)?;
    member.wait_for_log(READY)?;
    let port = member.client_port.number();
    let mut open =
        (0..ALLOWED).map(|_| greet(port, FrameKind::ClientHello)).collect::<Result<Vec<_>>>()?;
    assert!(open.iter().all(|(_, response)| response.kind == FrameKind::ServerHello));
    assert_eq!(rejection(greet(port, FrameKind::ClientHello)?.1)?.reason, RejectReason::Busy);
    member.client()?.call(&StatusRequest {})?;
    open.pop();
    eventually("a free slot", || {
        greet(port, FrameKind::ClientHello)
            .ok()
            .filter(|(_, response)| response.kind == FrameKind::ServerHello)
    })?;
    Ok(())
}

/// The test lowers the limit on open files after the start, so that no limit on connections applies
/// before the descriptors run out.
#[cfg(target_os = "linux")]
#[test]
fn connections_on_both_ports_cannot_take_the_descriptors_for_a_snapshot() -> Result<()> {
    use rustix::process::{Resource, Rlimit, prlimit};

    const OPEN_FILES: u64 = 80;
    let mut member = Member::new("m")?;
    member.spawn()?;
    member.wait_for_log(READY)?;
    let client = Client::connect(options(&member))?;
    client.put("colour", "blue")?;
    let limit = Rlimit { current: Some(OPEN_FILES), maximum: Some(OPEN_FILES) };
    prlimit(Some(member.pid()?), Resource::Nofile, limit)?;
    let mut idle = Vec::new();
    for port in [member.client_port.number(), member.peer_port.number()] {
        for _ in 0..OPEN_FILES {
            idle.push(TcpStream::connect(("127.0.0.1", port))?);
        }
    }
    member.wait_for_log("cannot accept callers")?;
    member.wait_for_log("cannot accept connections")?;
    client.take_snapshot()?;
    member.wait_for_log("snapshot saved")?;
    client.put("colour", "green")?;
    Ok(())
}

#[test]
fn leader_that_is_made_an_arbiter_by_its_name_gives_up_leadership() -> Result<()> {
    // With long timeouts, only the priority causes an election.
    let members = running_with_long_timeouts(3)?;
    let first = leader(&members)?;
    let (port, name) = (members[first].client_port.number(), &members[first].name);
    let error = kv_client(port, &["member", "priority", "nameless", "0"]).unwrap_err();
    assert!(format!("{error:#}").contains("nor the name of a member"), "{error:#}");
    kv_client(port, &["member", "priority", name, "0"])?;
    eventually("another leader", || leader(&members).ok().filter(|now| *now != first))?;
    let listed = kv_client(port, &["--json", "member", "list"])?;
    assert_eq!(listed.matches(r#""priority":0"#).count(), 1, "{listed}");
    assert_eq!(listed.matches(r#""priority":1"#).count(), 2, "{listed}");
    eventually("a line about the change", || {
        members[first].log().contains(" priority=0 old_priority=1").then_some(())
    })
}
