//! Tests `--listen-tls`, and that a caller may do only what both its certificate and the gateway's permit.

use std::fs;
use std::io::Write;
use std::net::TcpStream;
use std::process::Command;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use kv_gateway::api::{
    Code, HealthCheckRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest,
    LeaseTimeToLiveRequest, LockRequest, ObserveRequest, PutRequest, RangeRequest, SnapshotRequest, Status,
    UnlockRequest, WatchCreateRequest, WatchRequest,
};
use kv_gateway::server::limits::MAX_UNAUTHENTICATED;
use kvstore_client::Credential;
use kvstore_client::nonblocking::RequestBody;
use kvstore_core::wire::Writer;
use kvstore_core::wire::client::Request;
use kvstore_support::local_cluster::{Cluster, list_of_others};
use rustix::process::Signal;
use tempfile::TempDir;
use testkit::grpc_client::{GrpcClient, Stream, TlsFiles};
use testkit::require_program;
use testkit::setup::{self, ProcessOutput, eventually, run};

use crate::harness::{GATEWAY, Gateway};
use crate::session::Session;

/// The certificates of the cluster `prod`. The permissions of the gateway and of `alice` overlap, and each has
/// one that the other lacks.
pub(crate) struct Certificates(TempDir);

impl Certificates {
    pub(crate) fn new() -> Result<Self> {
        let certificates = Self(TempDir::new()?);
        for command in [
            "init prod 127.0.0.1",
            "gateway 127.0.0.1 localhost --can write:app/,write:shared/,read:conf/",
            "user alice --can write:app/alice/,write:conf/,write:private/",
            "user reader --can read:app/",
            "user observer",
        ] {
            certificates.issue(command)?;
        }
        Ok(certificates)
    }

    /// Runs `kvstore certs`.
    fn run(&self, words: &str) -> Result<ProcessOutput> {
        let mut command = Command::new(setup::program());
        command.arg("certs").args(words.split(' ')).arg("--dir").arg(self.0.path());
        run(command, b"")
    }

    pub(crate) fn issue(&self, words: &str) -> Result<()> {
        let output = self.run(words)?;
        ensure!(output.status == 0, "{output:?}");
        Ok(())
    }

    /// Starts the cluster's only node, and waits until it leads.
    pub(crate) fn start_node(&self) -> Result<Cluster> {
        self.start_node_with(&[])
    }

    /// Like [`start_node`](Self::start_node), but with more options.
    pub(crate) fn start_node_with(&self, options: &[&str]) -> Result<Cluster> {
        let mut cluster = Cluster::new(setup::program(), 1, |index, ports| {
            setup::with_options(
                list_of_others(index, ports),
                &[&["--tls", &self.pem("node-1")], options].concat(),
            )
        })?;
        let since = Instant::now();
        cluster.start(0)?;
        cluster.wait_for(since, |line| line.text.contains("elected leader"))?;
        Ok(cluster)
    }

    fn file(&self, name: &str) -> String {
        self.0.path().join(name).display().to_string()
    }

    pub(crate) fn pem(&self, user: &str) -> String {
        self.file(&format!("{user}.pem"))
    }
}

/// One node behind a gateway that listens with TLS.
struct Secured {
    gateway: Gateway,
    cluster: Cluster,
    certificates: Certificates,
    /// The directory of the gateway's `--tls` file.
    own_files: TempDir,
}

impl Secured {
    fn start() -> Result<Self> {
        let certificates = Certificates::new()?;
        let (cluster, file) = (certificates.start_node()?, certificates.pem("gateway"));
        let own_files = TempDir::new()?;
        let own = own_files.path().join("gateway.pem").display().to_string();
        fs::copy(&file, &own)?;
        let gateway = Gateway::start_with(&cluster, &["--listen-tls", &file, "--tls", &own])?;
        Ok(Self { gateway, cluster, certificates, own_files })
    }

    fn with_plain_text_node() -> Result<Self> {
        let (certificates, cluster) = (Certificates::new()?, setup::bootstrapped(1)?);
        let gateway = Gateway::start_with(&cluster, &["--listen-tls", &certificates.pem("gateway")])?;
        Ok(Self { gateway, cluster, certificates, own_files: TempDir::new()? })
    }

    fn url(&self) -> String {
        format!("https://localhost:{}", self.gateway.port())
    }

    fn client(&self, user: &str) -> Result<GrpcClient> {
        self.client_with(Some(self.certificates.pem(user)))
    }

    fn client_with(&self, certificate: Option<String>) -> Result<GrpcClient> {
        let ca = self.certificates.file("ca.crt").into();
        let files = TlsFiles { ca, certificate: certificate.map(Into::into), key: None };
        GrpcClient::connect(&format!("https://127.0.0.1:{}", self.gateway.port()), Some(&files))
    }

    fn etcdctl(&self, user: &str, words: &str, input: &str) -> Result<ProcessOutput> {
        let (file, mut command) = (self.certificates.pem(user), Command::new("sh"));
        // etcdctl cannot read the non-blocking stdin that `run` provides, so a shell redirects it.
        let input_file = self.certificates.file("input");
        fs::write(&input_file, input)?;
        command.args(["-c", "exec etcdctl \"$@\" < \"$0\"", &input_file]);
        command.args(["--endpoints", &self.url(), "--cacert", &self.certificates.file("ca.crt")]);
        command.args(["--cert", &file, "--key", &file, "--dial-timeout=30s", "--command-timeout=30s"]);
        command.args(words.split(' ')).env("ETCDCTL_API", "3");
        run(command, b"")
    }

    /// Returns the body of the response, followed by its HTTP status.
    fn curl(&self, user: Option<&str>, path: &str, body: Option<&str>) -> Result<String> {
        let mut command = Command::new("curl");
        command.args([
            "-sS",
            "--noproxy",
            "*",
            "-w",
            " %{http_code}",
            "--cacert",
            &self.certificates.file("ca.crt"),
        ]);
        command.args(user.iter().flat_map(|user| ["--cert".to_owned(), self.certificates.pem(user)]));
        command.args(body.iter().flat_map(|body| ["-d", body])).arg(self.url() + path);
        // curl fails if the non-blocking output that `run` provides is full, and the metrics fill it.
        let page = self.certificates.file("page");
        command.args(["-o", &page]);
        let output = run(command, b"")?;
        ensure!(output.status == 0, "{output:?}");
        Ok(fs::read_to_string(page)? + output.text())
    }
}

fn put(client: &mut GrpcClient, key: &'static str, lease: i64) -> Result<(), Status> {
    client.call(&PutRequest { key: key.into(), lease, ..PutRequest::default() }).map(drop)
}

fn get(client: &mut GrpcClient, key: &'static str) -> Result<(), Status> {
    client.call(&RangeRequest { key: key.into(), ..RangeRequest::default() }).map(drop)
}

fn watch(client: &mut GrpcClient, key: &'static str) -> Result<Stream<WatchRequest>> {
    let create = WatchCreateRequest { key: key.into(), ..WatchCreateRequest::default() };
    let mut stream = client.open()?;
    client.send(&mut stream, &WatchRequest { create_request: Some(create), ..WatchRequest::default() })?;
    Ok(stream)
}

const DENIED: Result<(), Status> = Err(Status::PERMISSION_DENIED);

#[test]
fn each_etcdctl_command_needs_the_permission_of_both_certificates() -> Result<()> {
    require_program("etcdctl");
    let secured = Secured::start()?;
    secured.client("admin")?.call(&LeaseGrantRequest { ttl: 600, id: 7 })?;
    let txn = "txn --interactive=false";
    for (user, words, input, is_allowed) in [
        ("alice", "put app/alice/a 1", "", true),
        ("alice", "put app/bob/a 1", "", false),
        ("alice", "put private/a 1", "", false),
        ("alice", "put conf/a 1", "", false),
        ("alice", "get conf/a", "", true),
        ("alice", "get --prefix app/alice/", "", true),
        ("alice", "get --prefix app/", "", false),
        ("alice", "get --consistency=s shared/a", "", false),
        ("alice", "del --prefix app/", "", false),
        ("alice", "del app/alice/b", "", true),
        ("alice", txn, "ver(\"conf/a\") = \"0\"\n\nput app/alice/a 2\n\n\n", true),
        ("alice", txn, "ver(\"shared/a\") = \"0\"\n\nput app/alice/a 2\n\n\n", false),
        ("alice", txn, "\nput app/alice/a 2\n\nput shared/a 2\n\n", false),
        ("alice", txn, "\nget shared/a\n\n\n", false),
        ("alice", "lease grant 600", "", true),
        ("reader", "get app/alice/a", "", true),
        ("reader", "put app/a 1", "", false),
        ("reader", "lease grant 600", "", false),
        ("reader", "lease revoke 7", "", false),
        ("reader", "lease timetolive 7", "", true),
        ("reader", "lease list", "", true),
        ("observer", "lease timetolive 7", "", false),
        ("observer", "lease list", "", false),
        ("observer", "member list", "", true),
        ("observer", "endpoint status", "", true),
        ("admin", "put shared/a 1", "", true),
        ("admin", "get private/a", "", false),
        ("admin", "compaction 2", "", false),
    ] {
        let output = secured.etcdctl(user, words, input)?;
        let is_denied = output.stderr.contains("etcdserver: permission denied");
        assert_eq!((output.status == 0, !is_denied), (is_allowed, is_allowed), "{user}: {words}: {output:?}");
    }
    Ok(())
}

#[test]
fn keys_of_a_lease_need_the_permission_of_both_certificates() -> Result<()> {
    let secured = Secured::start()?;
    let (mut alice, mut admin) = (secured.client("alice")?, secured.client("admin")?);
    for id in 1..=3 {
        alice.call(&LeaseGrantRequest { ttl: 600, id })?;
    }
    // Only the gateway may access the key of lease 1, and only Alice that of lease 2.
    put(&mut admin, "shared/a", 1)?;
    let direct = ["--tls", &secured.certificates.pem("alice"), "put", "private/a", "1", "--lease", "2"];
    let output = setup::kv_client(&secured.cluster, 0, &direct)?;
    assert_eq!(output.status, 0, "{output:?}");
    put(&mut alice, "app/alice/a", 3)?;
    for (id, expected) in [(1, DENIED), (2, DENIED), (3, Ok(()))] {
        assert_eq!(put(&mut alice, "app/alice/b", id), expected, "lease {id}");
        assert_eq!(alice.call(&LeaseTimeToLiveRequest { id, keys: true }).map(drop), expected, "lease {id}");
        assert_eq!(alice.call(&LeaseRevokeRequest { id }).map(drop), expected, "lease {id}");
    }
    let mut reader = secured.client("reader")?;
    let mut renewals = reader.open()?;
    reader.send(&mut renewals, &LeaseKeepAliveRequest { id: 1 })?;
    assert_eq!(reader.receive(&mut renewals).map(drop), DENIED);
    Ok(())
}

#[test]
fn caller_needs_the_permission_of_its_user_and_of_both_certificates() -> Result<()> {
    let mut secured = Secured::start()?;
    let (cluster, certificates) = (&secured.cluster, &secured.certificates);
    let for_admin = Gateway::start_with(cluster, &["--tls", &certificates.pem("admin")])?;
    Session::enable(for_admin.client()?)?
        .add_user("alice", &["read app/ app0", "write app/alice/x", "write shared/a"])?;
    // Only a gateway with the name `root` may state the names of all its callers.
    assert_eq!(get(&mut secured.client("alice")?, "app/alice/x"), DENIED);
    certificates.issue("user root --can write:app/,write:shared/")?;
    let options = ["--listen-tls", &certificates.pem("gateway"), "--tls", &certificates.pem("root")];
    secured.gateway = Gateway::start_with(cluster, &options)?;

    let mut alice = secured.client("alice")?;
    assert_eq!([put(&mut alice, "app/alice/x", 0), get(&mut alice, "app/alice/y")], [Ok(()), Ok(())]);
    assert_eq!(
        [put(&mut alice, "app/alice/y", 0), put(&mut alice, "shared/a", 0), get(&mut alice, "app/a")],
        [DENIED; 3]
    );
    assert_eq!(get(&mut secured.client("admin")?, "app/a"), DENIED, "no user has that name");
    assert!(Session::log_in(secured.client_with(None)?, "root").is_err());

    let mut root = Session::log_in(alice, "root")?;
    assert_eq!(
        [root.run("put app/alice/y"), root.run("put shared/a"), root.run("get private/a")],
        [Ok(()), DENIED, DENIED]
    );
    assert_eq!(root.run("user list"), DENIED, "the certificates lack `admin`");
    root.token = Some("forged".to_owned());
    assert_eq!(
        root.run("get app/alice/x"),
        Err(Status::INVALID_AUTH_TOKEN),
        "it must not fall back to the certificate"
    );
    Ok(())
}

#[test]
fn callers_are_limited_even_if_the_nodes_use_plain_text() -> Result<()> {
    let secured = Secured::with_plain_text_node()?;
    let (mut alice, mut admin) = (secured.client("alice")?, secured.client("admin")?);
    assert_eq!((put(&mut alice, "private/a", 0), put(&mut alice, "shared/a", 0)), (Ok(()), DENIED));
    admin.call(&LeaseGrantRequest { ttl: 600, id: 1 })?;
    put(&mut admin, "shared/a", 1)?;
    assert_eq!(alice.call(&LeaseTimeToLiveRequest { id: 1, keys: true }).map(drop), DENIED);
    assert_eq!(alice.call(&LeaseRevokeRequest { id: 1 }).map(drop), DENIED);
    let snapshot = |client: &mut GrpcClient| client.call(&SnapshotRequest {}).map(drop);
    assert_eq!((snapshot(&mut alice), snapshot(&mut admin)), (DENIED, Ok(())));
    Ok(())
}

#[test]
fn locks_and_elections_need_the_callers_permissions() -> Result<()> {
    let secured = Secured::start()?;
    let (mut alice, mut reader) = (secured.client("alice")?, secured.client("reader")?);
    let lock = |name: &'static str| LockRequest { name: name.into(), lease: 0 };
    let key = alice.call(&lock("app/alice/job"))?.key;
    assert_eq!(alice.call(&lock("app/bob/job")).map(drop), DENIED);
    assert_eq!(alice.call(&ObserveRequest { name: "app/bob/job".into() }).map(drop), DENIED);
    assert_eq!(reader.call(&UnlockRequest { key: key.clone() }).map(drop), DENIED);
    let leader = reader.call(&ObserveRequest { name: "app/alice/job".into() })?;
    assert_eq!(leader.kv.map(|pair| pair.key), Some(key));
    Ok(())
}

#[test]
fn forbidden_watch_is_cancelled_even_if_it_was_requested_during_an_outage() -> Result<()> {
    let mut secured = Secured::start()?;
    let mut alice = secured.client("alice")?;
    let mut allowed = watch(&mut alice, "app/alice/a")?;
    let created = alice.receive(&mut allowed)?.context("no response")?;
    assert!(created.created && !created.canceled, "{created:?}");

    secured.cluster.signal(0, Signal::KILL)?;
    secured.cluster.wait_for_exit(0)?;
    let forbidden = [watch(&mut alice, "shared/a")?, watch(&mut alice, "private/a")?];
    secured.cluster.start(0)?;
    for mut stream in forbidden {
        let response = alice.receive(&mut stream)?.context("no response")?;
        assert!(response.created && response.canceled, "{response:?}");
        assert!(response.cancel_reason.ends_with("etcdserver: permission denied"), "{response:?}");
    }
    put(&mut alice, "app/alice/a", 0)?;
    assert_eq!(alice.receive(&mut allowed)?.context("no response")?.events.len(), 1);
    Ok(())
}

#[test]
fn curl_needs_a_certificate_for_everything_except_probes() -> Result<()> {
    require_program("curl");
    let secured = Secured::start()?;
    let body = Some(r#"{"key": "YXBwL2FsaWNlL2E="}"#); // app/alice/a
    for (user, status) in [(Some("alice"), "200"), (Some("reader"), "403"), (None, "401")] {
        let response = secured.curl(user, "/v3/kv/put", body)?;
        assert!(response.ends_with(status), "{user:?}: {response}");
    }
    for probe in ["/livez", "/readyz", "/health"] {
        eventually(probe, || secured.curl(None, probe, None).ok().filter(|page| page.ends_with("200")))?;
    }
    assert!(secured.curl(None, "/metrics", None)?.ends_with("401"));
    let metrics = secured.curl(Some("observer"), "/metrics", None)?;
    let credential = kvstore_client::Credential::read(secured.certificates.pem("gateway").as_ref())?;
    let (own, ca) = (credential.expiry().at, credential.ca_expiries().next().context("no CA")?.1);
    for (kind, at) in [("client", own), ("listener", own), ("ca", ca)] {
        assert!(
            metrics.contains(&format!("_expiry_timestamp_seconds{{certificate=\"{kind}\"}} {at}\n")),
            "{kind}"
        );
    }
    Ok(())
}

#[test]
fn the_http_listener_of_a_tls_gateway_needs_no_certificate() -> Result<()> {
    let (certificates, cluster, port) = (
        Certificates::new()?,
        setup::bootstrapped(1)?,
        kvstore_support::local_cluster::free_ports(1)?.remove(0),
    );
    let http = format!("127.0.0.1:{}", port.number());
    let _gateway =
        Gateway::start_with(&cluster, &["--listen-tls", &certificates.pem("gateway"), "--http", &http])?;
    let mut socket = TcpStream::connect(http)?;
    socket.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
    assert!(std::io::read_to_string(socket)?.contains("\nkv_gateway_build_info{"));
    Ok(())
}

#[test]
fn caller_without_a_user_certificate_of_the_cluster_is_rejected() -> Result<()> {
    let secured = Secured::with_plain_text_node()?;
    let code =
        |certificate| get(&mut secured.client_with(certificate).ok()?, "a").err().map(|error| error.code);
    assert_eq!(code(None), Some(Code::UNAUTHENTICATED));
    secured
        .client_with(None)?
        .call(&HealthCheckRequest::default())
        .context("a probe needs no certificate")?;
    assert_eq!(code(Some(secured.certificates.pem("node-1"))), Some(Code::UNAUTHENTICATED));
    assert_eq!(code(Some(secured.certificates.pem("admin"))), None);

    let is_served = |client: Result<GrpcClient>| client.is_ok_and(|mut client| get(&mut client, "a").is_ok());
    let foreign = Certificates::new()?;
    assert!(!is_served(secured.client_with(Some(foreign.pem("admin")))), "another CA");
    assert!(!is_served(secured.gateway.client()), "plain text");
    assert!(is_served(secured.client("admin")));
    Ok(())
}

#[test]
fn revocation_closes_open_connections_and_rejects_new_ones() -> Result<()> {
    let secured = Secured::start()?;
    let kept = secured.certificates.file("kept");
    fs::copy(secured.certificates.pem("alice"), &kept)?;
    let (mut alice, mut reader) = (secured.client("alice")?, secured.client("reader")?);
    let mut stream = watch(&mut alice, "app/alice/a")?;
    alice.receive(&mut stream)?;
    get(&mut reader, "app/a")?;

    secured.certificates.issue("revoke alice")?;
    eventually("a closed connection", || get(&mut alice, "app/alice/a").err())?;
    assert!(alice.receive(&mut stream).is_err());
    let error = get(&mut secured.client_with(Some(kept))?, "app/alice/a").expect_err("it is revoked");
    assert!(error.code == Code::UNAUTHENTICATED && error.message.contains("was revoked"), "{error}");
    assert_eq!(get(&mut reader, "app/a"), Ok(()));
    Ok(())
}

#[test]
fn replaced_certificate_is_used_without_a_restart() -> Result<()> {
    let secured = Secured::with_plain_text_node()?;
    let is_served = || secured.client("admin").is_ok_and(|mut client| get(&mut client, "a").is_ok());
    let certificates = &secured.certificates;
    certificates.issue("gateway elsewhere.example --name moved")?;
    fs::rename(certificates.pem("moved"), certificates.pem("gateway"))?;
    eventually("a certificate for another host", || (!is_served()).then_some(()))?;
    // A renewal keeps the hosts of the certificate that was issued under this name.
    certificates.issue("renew gateway")?;
    eventually("the renewed certificate", || is_served().then_some(()))
}

#[test]
fn gateway_follows_its_files_on_open_connections_to_the_nodes() -> Result<()> {
    let secured = Secured::start()?;
    let mut alice = secured.client("alice")?;
    ensure!(put(&mut alice, "private/a", 0).is_err_and(|status| status.code == Code::PERMISSION_DENIED));
    // The old certificate is not revoked, so the node has no reason to close the gateway's connections.
    secured.certificates.issue("user wider --can write:private/")?;
    fs::rename(secured.certificates.pem("wider"), secured.own_files.path().join("gateway.pem"))?;
    eventually("the new permission", || put(&mut alice, "private/a", 0).ok())?;

    // Only the gateway gets the list, as the holder of a stolen key would not install it.
    let serial = Credential::read(secured.certificates.pem("node-1").as_ref())?.certificate().serial.clone();
    fs::write(secured.own_files.path().join("revoked"), format!("{serial}\n"))?;
    eventually("a failed put", || put(&mut alice, "private/a", 0).err())?;
    eventually("a failed get", || get(&mut alice, "private/a").err())?;
    ensure!(put(&mut alice, "private/a", 0).is_err());
    Ok(())
}

#[test]
fn stalled_handshakes_do_not_block_other_callers() -> Result<()> {
    let secured = Secured::with_plain_text_node()?;
    kvstore_net::raise_descriptor_limit();
    let mut earlier = secured.client("admin")?;
    get(&mut earlier, "a")?;
    let mut stalled = Vec::new();
    for _ in 0..=MAX_UNAUTHENTICATED {
        let mut socket = TcpStream::connect(("127.0.0.1", secured.gateway.port()))?;
        socket.write_all(&[0x16, 3, 1, 2, 0])?; // the header of a handshake record that never arrives
        stalled.push(socket);
    }
    get(&mut secured.client("admin")?, "a")?;
    Ok(get(&mut earlier, "a")?)
}

#[test]
fn gateway_and_node_certificates_are_not_interchangeable() -> Result<()> {
    let certificates = Certificates::new()?;
    let output = certificates.run("gateway Node.kvstore --name impostor")?;
    assert!(output.status != 0 && output.stderr.contains("reserved for nodes"), "{output:?}");

    let cluster = setup::prepared_with(1, &["--tls", &certificates.pem("gateway")])?;
    let output = run(cluster.command(0), b"")?;
    assert!(output.status != 0 && output.stderr.contains("belongs to the user"), "{output:?}");

    let mut command = Command::new(GATEWAY);
    command.args([
        "--port",
        "9001",
        "--listen",
        "127.0.0.1:2379",
        "--listen-tls",
        &certificates.pem("alice"),
    ]);
    let output = run(command, b"")?;
    assert!(output.status != 0 && output.stderr.contains("kvstore certs gateway"), "{output:?}");
    Ok(())
}

#[test]
fn forwarded_request_cannot_contain_another() -> Result<()> {
    let caller = Arc::new("kvstore://prod/user/alice?can=read".parse()?);
    let forward = |body| RequestBody::Forwarded { caller: Arc::clone(&caller), body: Box::new(body) };
    let round_trip = |body| {
        let (request, mut out) =
            (Request { id: 1, time_left_ms: 1, unresponsive_leader: None, body }, Writer::new());
        request.encode(&mut out);
        Request::decode(out.into_bytes()).is_ok_and(|decoded| decoded == request)
    };
    assert!(round_trip(forward(RequestBody::History)));
    assert!(!round_trip(forward(forward(RequestBody::History))));
    Ok(())
}
