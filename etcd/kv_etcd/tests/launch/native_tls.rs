//! Tests the certificates of native clients and browsers, and tries to get in through each
//! listener.

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::process::Command;

use anyhow::{Context, Result};
use kv_gateway::api::{AuthenticateRequest, PutRequest};
use kvstore_client::{Client, Error, Options, Rejection};
use kvstore_local_cluster::{TIMEOUT, free_ports};
use kvstore_tls::{BlockingTls, Credential};
use kvstore_wire::Writer;
use kvstore_wire::frame::{self, FrameKind, MAGIC};

use crate::harness::{Ca, Member, leader, new_cluster, output_of, start_all};
use crate::native::Gateway;
use crate::peer_port::first_payload;
use crate::peers::revocation_list;
use crate::users::{PASSWORD, add_user, set_root_password};

const VIEW: &[u8] = b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n";

/// Returns a credential that trusts `ca`, and presents the certificate in `file` if there is one.
fn credential(ca: &Ca, file: Option<&str>) -> Result<Credential> {
    let pem = file.map(fs::read_to_string).transpose()?;
    let certificate = pem.as_deref().map(|pem| (pem, pem));
    Ok(Credential::from_pem(Some(&fs::read_to_string(ca.path())?), certificate)?)
}

fn connect(port: u16) -> Result<TcpStream> {
    let stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    Ok(stream)
}

fn dial(port: u16, credential: &Credential) -> Result<BlockingTls<TcpStream>> {
    Ok(BlockingTls::new(connect(port)?, credential.dial(&format!("127.0.0.1:{port}"))?)?)
}

/// Sends `request`, and returns the first 12 bytes of the response: a frame's header, or an HTTP
/// version and status.
fn exchange(stream: &mut (impl Read + Write), request: &[u8]) -> Result<[u8; 12]> {
    stream.write_all(request)?;
    let mut start = [0; 12];
    stream.read_exact(&mut start)?;
    Ok(start)
}

/// Sends a frame of this `kind`, and returns the kind of the response, if that is a frame.
fn ask(stream: &mut (impl Read + Write), kind: FrameKind) -> Option<u8> {
    let mut out = Writer::default();
    frame::encode(kind, &mut out, |out| first_payload(kind, out));
    let header = exchange(stream, out.as_slice()).ok()?;
    header.starts_with(&MAGIC).then_some(header[3])
}

fn serves_client(stream: &mut (impl Read + Write)) -> bool {
    ask(stream, FrameKind::ClientHello) == Some(FrameKind::ServerHello as u8)
}

fn serves_view(stream: &mut (impl Read + Write)) -> bool {
    exchange(stream, VIEW).is_ok_and(|start| &start == b"HTTP/1.1 200")
}

fn serves_peer(stream: &mut (impl Read + Write)) -> bool {
    ask(stream, FrameKind::Survey) == Some(FrameKind::SurveyResponse as u8)
}

/// Promise: Certificates.
#[test]
fn each_listener_serves_only_its_role_and_its_ca() -> Result<()> {
    let clients = Ca::new()?;
    let peers = Ca::new()?;
    let mut member = Member::new("m")?;
    let metrics = free_ports(1)?.remove(0);
    clients.secure_clients(&mut member)?;
    peers.secure_peers(&mut member)?;
    member
        .add_options(&["--listen-metrics-urls", &format!("https://127.0.0.1:{}", metrics.number())])
        .start()?;
    let of_clients = clients.issue("root", &["127.0.0.1"])?;
    let of_peers = peers.issue("root", &["127.0.0.1"])?;
    // For each port: its CA, the one certificate that it accepts, and whether it then serves
    // clients, pages and peers.
    for (port, ca, accepted, roles) in [
        (member.client_port.number(), &clients, &of_clients, [true, true, false]),
        (member.peer_port.number(), &peers, &of_peers, [false, false, true]),
        (metrics.number(), &clients, &of_clients, [false, false, false]),
    ] {
        for file in [None, Some(&of_clients), Some(&of_peers)] {
            let credential = credential(ca, file.map(String::as_str))?;
            let served = [serves_client, serves_view, serves_peer]
                .map(|serves| dial(port, &credential).is_ok_and(|mut stream| serves(&mut stream)));
            assert_eq!(
                served,
                if file == Some(accepted) { roles } else { [false; 3] },
                "{port} {file:?}"
            );
        }
        for serves in [serves_client, serves_view, serves_peer] {
            assert!(!serves(&mut connect(port)?), "{port} in plain text");
        }
    }
    Ok(())
}

#[test]
fn certificates_and_logins_give_the_same_permissions_as_in_etcds_api() -> Result<()> {
    let ca = Ca::new()?;
    let mut members = new_cluster(3, |member| {
        ca.secure_clients(member)?;
        ca.secure_peers(member)?;
        set_root_password(member)
    })?;
    start_all(&mut members)?;
    add_user(&members[0], "app")?;
    let follower = &members[(leader(&members)? + 1) % 3];
    let url = follower.client_url();
    let ca_file = ca.path();
    let app = ca.issue("app", &[])?;
    let unknown_user = ca.issue("unknown-user", &[])?;

    let put = |file: &str, arguments: &[&str]| {
        let mut command = Command::new(kvstore_testkit::binary("kv_client"));
        command.env_clear();
        command.args(["--endpoints", &url, "--cacert", &ca_file, "--cert", file, "--key", file]);
        output_of(command.args(["--timeout-ms", "30000"]).args(arguments).arg("value"))
    };
    put(&app, &["put", "app/key"])?;
    put(&unknown_user, &["--user", &format!("app:{PASSWORD}"), "put", "app/key"])?;
    for (file, key) in [(&app, "other"), (&unknown_user, "app/key")] {
        let error = put(file, &["put", key]).err().context("the put was allowed")?;
        assert!(error.to_string().contains("permission denied"), "{error}");
    }

    follower.etcdctl(&["get", "key"])?;
    for (file, status) in [(&app, b"HTTP/1.1 200"), (&unknown_user, b"HTTP/1.1 401")] {
        let mut browser = dial(follower.client_port.number(), &credential(&ca, Some(file))?)?;
        assert_eq!(&exchange(&mut browser, VIEW)?, status);
    }

    let gateway = Gateway::start(&[
        "--endpoints",
        &url,
        "--cacert",
        &ca_file,
        "--cert",
        &app,
        "--key",
        &app,
    ])?;
    let mut client = gateway.client()?;
    let put = PutRequest { key: "app/key".into(), ..Default::default() };
    assert!(client.call(&put).is_err(), "a caller must not get the permissions of its gateway");
    let token =
        client.call(&AuthenticateRequest { name: "app".into(), password: PASSWORD.into() })?.token;
    client.call_with(&put, &[("token", &token)])?;
    Ok(())
}

#[test]
fn certificate_names_no_user_without_client_cert_auth() -> Result<()> {
    let ca = Ca::new()?;
    let mut member = Member::new("m")?;
    ca.secure_clients(&mut member)?;
    member.options.retain(|option| option != "--client-cert-auth");
    set_root_password(&mut member)?;
    member.start()?;
    let options =
        Options::new([format!("127.0.0.1:{}", member.client_port.number())]).with_timeout(TIMEOUT);
    let client =
        Client::connect(options.with_tls(credential(&ca, Some(&ca.issue("root", &[])?))?))?;
    let error = client.put("key", "value").unwrap_err();
    assert!(matches!(error, Error::Rejected { reason: Rejection::Denied, .. }), "{error}");
    Ok(())
}

#[test]
fn revocation_and_the_removal_of_a_ca_close_open_connections() -> Result<()> {
    let ca = Ca::new()?;
    let retired = Ca::new()?;
    let mut member = Member::new("m")?;
    let list = ca.path() + ".crl";
    let cas = ca.path() + ".all";
    fs::write(&list, revocation_list(None)?)?;
    fs::write(&cas, fs::read_to_string(ca.path())? + &fs::read_to_string(retired.path())?)?;
    ca.secure_clients(&mut member)?;
    member.add_options(&["--client-crl-file", &list, "--trusted-ca-file", &cas]).start()?;
    let port = member.client_port.number();

    let stolen = ca.issue("stolen", &[])?;
    for (file, path, contents) in [
        (stolen.clone(), &list, revocation_list(Some(&stolen))?),
        (retired.issue("retired", &[])?, &cas, fs::read_to_string(ca.path())?),
    ] {
        let credential = credential(&ca, Some(&file))?;
        let mut client = dial(port, &credential)?;
        let mut browser = dial(port, &credential)?;
        assert!(serves_client(&mut client));
        let status = exchange(&mut browser, b"GET /events HTTP/1.1\r\nHost: localhost\r\n\r\n")?;
        assert_eq!(&status, b"HTTP/1.1 200");
        fs::write(path, contents)?;
        // The client goes first, because its read times out if it stays open. The browser keeps
        // receiving events.
        for mut stream in [client, browser] {
            let end = stream.read_to_end(&mut Vec::new());
            assert!(
                !end.is_err_and(|error| error.kind() == ErrorKind::WouldBlock),
                "it is still open"
            );
        }
        assert!(!dial(port, &credential).is_ok_and(|mut stream| serves_client(&mut stream)));
    }
    member.put("key", "value").map(drop)
}

#[test]
fn revocation_in_the_cluster_closes_the_client_port_of_every_member() -> Result<()> {
    let ca = Ca::new()?;
    let mut members = new_cluster(3, |member| ca.secure_clients(member).map(drop))?;
    start_all(&mut members)?;
    let stolen = ca.issue("stolen", &[])?;
    let thief = credential(&ca, Some(&stolen))?;
    let ports = Vec::from_iter(members.iter().map(|member| member.client_port.number()));
    let mut streams = ports.iter().map(|port| dial(*port, &thief)).collect::<Result<Vec<_>>>()?;
    assert!(streams.iter_mut().all(serves_client));
    let options = Options::new([format!("127.0.0.1:{}", ports[0])]).with_timeout(TIMEOUT);
    let admin =
        Client::connect(options.with_tls(credential(&ca, Some(&ca.issue("admin", &[])?))?))?;
    admin.revoke_certificate(fs::read(&stolen)?)?;
    for (port, mut stream) in ports.into_iter().zip(streams) {
        let end = stream.read_to_end(&mut Vec::new());
        assert!(!end.is_err_and(|error| error.kind() == ErrorKind::WouldBlock), "it is still open");
        assert!(!dial(port, &thief).is_ok_and(|mut stream| serves_client(&mut stream)));
    }
    members[0].put("key", "value").map(drop)
}
