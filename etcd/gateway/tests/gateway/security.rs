//! Tests a gateway that uses TLS on both sides, with the files that `kvstore certs` creates.

use std::fs;
use std::io::Write;
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use kv_gateway::api::{
    LockRequest, ObserveRequest, PutRequest, RangeRequest, Status, UnlockRequest,
    WatchCreateRequest, WatchRequest,
};
use kvstore_etcd_testkit::grpc_client::{GrpcClient, Stream, TlsFiles};
use kvstore_local_cluster::{Cluster, free_ports, list_of_others};
use kvstore_testkit::certificates::{
    certify, credential, dial_options, files, issue, listen_options, revoke,
};
use kvstore_testkit::require_program;
use kvstore_testkit::setup::{self, eventually, run};
use rustix::process::Signal;
use tempfile::TempDir;

use crate::certificates::words;
use crate::harness::Gateway;
use crate::session::{CHEAP_HASHES, Session};

/// A directory with the files of [`certify`].
pub(crate) struct Certificates(TempDir);

impl Certificates {
    pub(crate) fn new() -> Result<Self> {
        let directory = TempDir::new()?;
        certify(directory.path())?;
        Ok(Self(directory))
    }

    fn path(&self) -> &Path {
        self.0.path()
    }

    /// Issues a certificate. `words` is its name, followed by any hosts.
    pub(crate) fn issue(&self, words: &str) -> Result<()> {
        issue(self.path(), words)
    }

    /// Starts the cluster's only node, and waits until it leads.
    pub(crate) fn start_node(&self) -> Result<Cluster> {
        self.start_node_with(&[])
    }

    /// Like [`start_node`](Self::start_node), but with more options.
    pub(crate) fn start_node_with(&self, options: &[&str]) -> Result<Cluster> {
        let mut cluster = Cluster::new(setup::program(), 1, |index, ports| {
            setup::with_options(
                [list_of_others(index, ports), listen_options(self.path(), "node-1")].concat(),
                options,
            )
        })?;
        let since = Instant::now();
        cluster.start(0)?;
        cluster.wait_for(since, |line| line.text.contains("elected leader"))?;
        Ok(cluster)
    }

    /// Returns the options with which a gateway dials the node as `name`.
    pub(crate) fn dialling(&self, name: &str) -> Vec<String> {
        dial_options(self.path(), name)
    }
}

/// One node behind a gateway. The gateway dials as `root`, and so can pass on the names of its
/// callers.
struct Secured {
    gateway: Gateway,
    cluster: Cluster,
    certificates: Certificates,
    /// The files with which the gateway dials, under the name `root`.
    own_files: TempDir,
}

impl Secured {
    fn start() -> Result<Self> {
        Self::start_with(&[])
    }

    fn start_with(options: &[&str]) -> Result<Self> {
        let certificates = Certificates::new()?;
        let own_files = TempDir::new()?;
        for words in ["gateway 127.0.0.1", "alice", "reader"] {
            certificates.issue(words)?;
        }
        for name in ["ca.crt", "root.crt", "root.key"] {
            fs::copy(certificates.path().join(name), own_files.path().join(name))?;
        }
        let cluster = certificates.start_node_with(&CHEAP_HASHES)?;
        let tls = [
            listen_options(certificates.path(), "gateway"),
            dial_options(own_files.path(), "root"),
        ]
        .concat();
        let gateway = Gateway::start_with(&cluster, &[&words(&tls), options].concat())?;
        Ok(Self { gateway, cluster, certificates, own_files })
    }

    /// Also turns authentication on, with the users `alice` and `reader`.
    fn with_users() -> Result<Self> {
        let secured = Self::start()?;
        let mut root = Session::enable(secured.client("root")?)?;
        root.add_user("alice", &["readwrite app/alice/ app/alice0"])?;
        root.add_user("reader", &["read app/ app0"])?;
        Ok(secured)
    }

    fn url(&self) -> String {
        format!("https://127.0.0.1:{}", self.gateway.port())
    }

    fn client(&self, user: &str) -> Result<GrpcClient> {
        let own = files(self.certificates.path(), user);
        let files = TlsFiles { ca: own.ca.context("no CA")?, certificate: own.cert, key: own.key };
        GrpcClient::connect(&self.url(), Some(&files))
    }

    fn is_served(&self, user: &str) -> bool {
        self.client(user).is_ok_and(|mut client| get(&mut client, "a").is_ok())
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
    client.send(
        &mut stream,
        &WatchRequest { create_request: Some(create), ..WatchRequest::default() },
    )?;
    Ok(stream)
}

const DENIED: Result<(), Status> = Err(Status::PERMISSION_DENIED);

#[test]
fn etcdctl_has_the_permissions_of_the_user_in_its_certificate() -> Result<()> {
    require_program("etcdctl");
    let secured = Secured::with_users()?;
    for (user, words, is_allowed) in [
        ("alice", "put app/alice/a 1", true),
        ("alice", "put app/bob/a 1", false),
        ("reader", "get --prefix app/", true),
        ("reader", "put app/a 1", false),
        ("node-1", "get app/a", false),
        ("alice", "compaction 2", false),
        ("root", "compaction 2", true),
    ] {
        let mut command = Command::new("etcdctl");
        command.args([
            "--endpoints",
            &secured.url(),
            "--dial-timeout=30s",
            "--command-timeout=30s",
        ]);
        command
            .args(secured.certificates.dialling(user))
            .args(words.split(' '))
            .env("ETCDCTL_API", "3");
        let output = run(command, b"")?;
        let is_denied = output.stderr.contains("etcdserver: permission denied");
        assert_eq!(
            (output.status == 0, !is_denied),
            (is_allowed, is_allowed),
            "{user}: {words}: {output:?}"
        );
    }
    Ok(())
}

#[test]
fn locks_and_elections_need_the_callers_permissions() -> Result<()> {
    let secured = Secured::with_users()?;
    let mut alice = secured.client("alice")?;
    let mut reader = secured.client("reader")?;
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
    let mut secured = Secured::with_users()?;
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
fn http_listener_needs_no_certificate_and_reports_when_certificates_expire() -> Result<()> {
    let port = free_ports(1)?.remove(0);
    let http = format!("127.0.0.1:{}", port.number());
    let secured = Secured::start_with(&["--http", &http])?;
    let mut socket = TcpStream::connect(http)?;
    socket.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
    let metrics = std::io::read_to_string(socket)?;
    for (kind, name) in [("client", "root"), ("listener", "gateway"), ("ca", "ca")] {
        let at = credential(secured.certificates.path(), name)?
            .certificate()
            .context("no certificate")?
            .expires;
        assert!(
            metrics
                .contains(&format!("_expiry_timestamp_seconds{{certificate=\"{kind}\"}} {at}\n")),
            "{kind}"
        );
    }
    Ok(())
}

/// Promise: Certificates of callers.
#[test]
fn caller_without_a_certificate_from_the_ca_is_rejected() -> Result<()> {
    let secured = Secured::start()?;
    secured.certificates.issue("foreign")?;
    let other = Certificates::new()?;
    for extension in ["crt", "key"] {
        let name = |name| format!("{name}.{extension}");
        fs::rename(
            other.path().join(name("root")),
            secured.certificates.path().join(name("foreign")),
        )?;
    }
    let anonymous =
        TlsFiles { ca: secured.certificates.path().join("ca.crt"), certificate: None, key: None };
    for client in [GrpcClient::connect(&secured.url(), Some(&anonymous)), secured.gateway.client()]
    {
        assert!(!client.is_ok_and(|mut client| get(&mut client, "a").is_ok()));
    }
    assert!(!secured.is_served("foreign") && secured.is_served("root"));
    Ok(())
}

/// Promise: Certificates of callers.
#[test]
fn revocation_closes_open_connections_and_rejects_new_ones() -> Result<()> {
    let secured = Secured::start()?;
    let mut alice = secured.client("alice")?;
    let mut reader = secured.client("reader")?;
    let mut stream = watch(&mut alice, "app/alice/a")?;
    alice.receive(&mut stream)?;
    get(&mut reader, "app/a")?;

    revoke(secured.certificates.path(), &["alice"])?;
    eventually("a closed connection", || get(&mut alice, "app/alice/a").err())?;
    assert!(alice.receive(&mut stream).is_err() && !secured.is_served("alice"));
    assert_eq!(get(&mut reader, "app/a"), Ok(()));
    Ok(())
}

#[test]
fn gateway_follows_its_files_on_open_connections_to_the_nodes() -> Result<()> {
    let secured = Secured::with_users()?;
    let mut alice = secured.client("alice")?;
    let dial_as = |name: &str| {
        for extension in ["crt", "key"] {
            let own = secured.own_files.path().join(format!("root.{extension}"));
            fs::copy(secured.certificates.path().join(format!("{name}.{extension}")), own)?;
        }
        anyhow::Ok(())
    };
    put(&mut alice, "app/alice/a", 0)?;
    // No certificate is revoked, so the node has no reason to close the gateway's connections.
    dial_as("reader")?;
    eventually("a name that the gateway may not state", || {
        (put(&mut alice, "app/alice/a", 0) == DENIED).then_some(())
    })?;
    dial_as("root")?;
    eventually("the permission", || put(&mut alice, "app/alice/a", 0).ok())?;

    fs::copy(Certificates::new()?.path().join("ca.crt"), secured.own_files.path().join("ca.crt"))?;
    eventually("a failed put", || put(&mut alice, "app/alice/a", 0).err())?;
    ensure!(get(&mut alice, "app/alice/a").is_err());
    Ok(())
}
