//! Tests etcd's TLS options, such as `--cert-file`, with the certificates that `issue.sh` creates.

mod handshakes;

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use kv_gateway::api::{AuthenticateRequest, RangeRequest, Status};
use kvstore_etcd_testkit::grpc_client::{GrpcClient, TlsFiles};
use kvstore_local_cluster::free_ports;
use kvstore_testkit::setup::{self, ChildGuard, run};
use kvstore_testkit::{require_etcd, require_program};
use tempfile::TempDir;

use crate::harness::{Etcd, GATEWAY, Gateway};

/// Returns the directory with the files that `issue.sh` writes. The script runs once for all tests.
fn issued() -> Result<PathBuf> {
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join("certificates");
    kvstore_testkit::fill_once_per_run(&directory, || {
        let mut command = Command::new("sh");
        command.args(["-c", include_str!("issue.sh")]).current_dir(&directory);
        let output = run(command, b"")?;
        assert_eq!(output.status, 0, "{output:?}");
        Ok(())
    })?;
    Ok(directory)
}

/// A directory with a copy of the issued files.
pub(crate) struct Files(TempDir);

impl Files {
    /// Copies the files. Skips the test if `openssl` is not installed.
    pub(crate) fn new() -> Self {
        require_program("openssl");
        let directory = TempDir::new().unwrap();
        for file in fs::read_dir(issued().unwrap()).unwrap().map(Result::unwrap) {
            fs::write(directory.path().join(file.file_name()), fs::read(file.path()).unwrap())
                .unwrap();
        }
        Self(directory)
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Splits `options` into words, and replaces `@` with the directory.
    pub(crate) fn options(&self, options: &str) -> Vec<String> {
        options
            .split_whitespace()
            .map(|word| word.replace('@', &self.path("").to_string_lossy()))
            .collect()
    }

    /// Returns the files of a client that trusts the main CA, and has the certificate `name`.
    pub(crate) fn of_client(&self, name: Option<&str>) -> TlsFiles {
        let file = |extension| name.map(|name| self.path(&format!("{name}.{extension}")));
        TlsFiles { ca: self.path("ca.crt"), certificate: file("crt"), key: file("key") }
    }

    pub(crate) fn client(&self, gateway: &Gateway, name: Option<&str>) -> Result<GrpcClient> {
        GrpcClient::connect(
            &format!("https://127.0.0.1:{}", gateway.port()),
            Some(&self.of_client(name)),
        )
    }

    /// Makes a JSON call with the certificate `name` and an empty request, and returns the body of
    /// the response.
    pub(crate) fn post(&self, port: u16, name: &str, path: &str) -> Result<String> {
        require_program("curl");
        let mut command = Command::new("curl");
        command.args(self.options(&format!(
            "-s --noproxy * --cacert @ca.crt --cert @{name}.crt --key @{name}.key"
        )));
        command.args(["-d", "{}", &format!("https://127.0.0.1:{port}/v3/{path}")]);
        Ok(run(command, b"")?.text().to_owned())
    }

    /// Returns whether curl can read `/version` with these options.
    fn is_served(&self, port: u16, options: &str) -> Result<bool> {
        let mut command = Command::new("curl");
        command.env("OPENSSL_CONF", self.path("weak.conf")).args(self.options(options)).args([
            "-sf",
            "--noproxy",
            "*",
        ]);
        command
            .arg("--cacert")
            .arg(self.path("ca.crt"))
            .arg(format!("https://127.0.0.1:{port}/version"));
        Ok(run(command, b"")?.text().contains("etcdserver"))
    }
}

pub(crate) fn words(options: &[String]) -> Vec<&str> {
    options.iter().map(String::as_str).collect()
}

fn get(client: &mut GrpcClient) -> Result<(), Status> {
    client.call(&RangeRequest { key: "a".into(), ..RangeRequest::default() }).map(drop)
}

/// The certificates that etcd and the gateway accept.
const ACCEPTED: [&str; 12] = [
    "alice",
    "bob",
    "rsa",
    "ed25519",
    "pkcs8",
    "nameless",
    "chained",
    "pinned",
    "v1",
    "of-last-ca",
    "of-below-short",
    "pinned-ca",
];
/// The certificates that only etcd accepts. etcd/docs/etcd.md lists these cases.
const UNSUPPORTED: [&str; 3] = ["p521", "chained-v1", "ca-as-leaf"];
/// The certificates that the gateway rejects, and the reason in its log.
const REJECTED: [(&str, &str); 19] = [
    ("", "it presented no certificate"),
    ("p521", "has an unsupported key type"),
    ("chained-v1", "is not X.509 version 3"),
    ("ca-as-leaf", "with CA:FALSE"),
    ("foreign", "was signed by an untrusted CA"),
    ("foreign-v1", "was signed by an untrusted CA"),
    ("sha1-v1", "has an unsupported signature"),
    ("expired", "expired on 2021-01-01"),
    ("expired-v1", "expired on 2021-01-01"),
    ("of-expired-ca", "which expired on 2021-01-01"),
    ("server-only", "lacks clientAuth"),
    ("server-only-ca", "lacks clientAuth"),
    ("of-pinned", "cannot sign for clients"),
    ("of-pinned-ca", "cannot sign for clients"),
    ("of-below-last", "than its pathlen allows"),
    ("of-no-signer", "lacks the key usage keyCertSign"),
    ("of-v1", "is not X.509 version 3"),
    ("revoked", "was revoked"),
    ("of-revoked-ca", "was revoked"),
];

#[test]
fn gateway_accepts_the_same_client_certificates_as_etcd() -> Result<()> {
    require_program("curl");
    require_etcd();
    let files = Files::new();
    let options = files.options(
        "--cert-file @nameless.crt --key-file @nameless.key --trusted-ca-file @trusted.crt \
         --client-crl-file @list.crl",
    );
    let etcd = Etcd::start_with(1, &words(&options), Some(files.of_client(Some("alice"))))?;
    let cluster = setup::bootstrapped(1)?;
    let mut gateway = Gateway::start_with(&cluster, &words(&options))?;
    for (name, reason) in ACCEPTED.map(|name| (name, "")).into_iter().chain(REJECTED) {
        let caller = if name.is_empty() {
            String::new()
        } else {
            format!("--cert @{name}.crt --key @{name}.key")
        };
        let is_accepted = reason.is_empty();
        assert_eq!(
            files.is_served(etcd.port(0), &caller)?,
            is_accepted || UNSUPPORTED.contains(&name),
            "{name}"
        );
        for version in ["--tls-max 1.2", "--tlsv1.3 --no-alpn"] {
            let is_served = files.is_served(gateway.port(), &format!("{caller} {version}"))?;
            assert_eq!(is_served, is_accepted, "{name} {version}");
        }
        gateway.wait_for_log(reason)?;
    }
    Ok(())
}

#[test]
fn callers_without_certificates_are_served_and_not_evicted_if_there_is_no_ca() -> Result<()> {
    let files = Files::new();
    let cluster = setup::bootstrapped(1)?;
    // Half of the connections may be ones that the listener has not accepted.
    let options = files.options("--cert-file @sec1.crt --key-file @sec1.key --limit connections=8");
    let gateway = Gateway::start_with(&cluster, &words(&options))?;
    let mut clients = Vec::new();
    for _ in 0..6 {
        clients.push(files.client(&gateway, None)?);
        clients.iter_mut().try_for_each(get)?;
    }
    Ok(())
}

#[test]
fn without_a_ca_callers_from_the_network_are_served_only_while_authentication_is_on() -> Result<()>
{
    let files = Files::new();
    let cluster = setup::bootstrapped(1)?;
    let port = free_ports(1)?.remove(0);
    let number = port.number();
    let mut command = Command::new(GATEWAY);
    command.args(files.options(&format!(
        "--port {} --cert-file @sec1.crt --key-file @sec1.key --listen 0.0.0.0:{number} \
         --advertise https://127.0.0.1:{number}",
        cluster.port(0)
    )));
    let _gateway = ChildGuard(command.spawn()?);
    let connect = || {
        GrpcClient::connect(&format!("https://127.0.0.1:{number}"), Some(&files.of_client(None)))
    };
    let mut client = setup::eventually("the gateway", || connect().ok())?;
    setup::eventually("the refusal", || {
        get(&mut client).err().filter(|status| status.message.contains("--trusted-ca-file"))
    })?;
    cluster.client()?.enable_auth(Some(b"secret"))?;
    assert!(get(&mut client).is_err());
    let token =
        client.call(&AuthenticateRequest { name: "root".into(), password: "secret".into() })?.token;
    client.call_with(
        &RangeRequest { key: "a".into(), ..RangeRequest::default() },
        &[("token", &token)],
    )?;
    Ok(())
}

#[test]
fn revocation_in_the_cluster_ends_connections_and_holds_from_a_gateways_first_call() -> Result<()> {
    let files = Files::new();
    let cluster = setup::bootstrapped(1)?;
    let options =
        files.options("--cert-file @sec1.crt --key-file @sec1.key --trusted-ca-file @trusted.crt");
    let mut gateway = Gateway::start_with(&cluster, &words(&options))?;
    let [mut alice, mut bob] =
        ["alice", "bob"].map(|name| files.client(&gateway, Some(name)).unwrap());
    [&mut alice, &mut bob].into_iter().try_for_each(get)?;
    let revoked = cluster.client()?.revoke_certificate(fs::read(files.path("alice.crt"))?)?.value;
    gateway.wait_for_log("closing 1 connections")?;
    assert!(get(&mut alice).is_err() && get(&mut bob).is_ok());

    let gateway = Gateway::start_with(&cluster, &words(&options))?;
    let is_served =
        |name| files.client(&gateway, Some(name)).is_ok_and(|mut it| get(&mut it).is_ok());
    assert!(!is_served("alice") && is_served("bob"));
    cluster.client()?.lift_revocation(&revoked.serial, None)?;
    setup::eventually("a call", || is_served("alice").then_some(()))
}

#[test]
fn changed_files_take_effect_and_a_bad_one_leaves_the_old_in_force() -> Result<()> {
    let files = Files::new();
    // Kubernetes updates a mounted Secret by replacing a symbolic link to a directory.
    let mount = |version: &str, contents: [&str; 3]| -> Result<()> {
        fs::create_dir(files.path(version))?;
        for (from, to) in contents.into_iter().zip(["tls.crt", "tls.key", "crl"]) {
            fs::copy(files.path(from), files.path(version).join(to))?;
        }
        symlink(version, files.path("new"))?;
        Ok(fs::rename(files.path("new"), files.path("data"))?)
    };
    mount("1", ["sec1.crt", "sec1.key", "empty.crl"])?;
    let cluster = setup::bootstrapped(1)?;
    let options = files.options(
        "--cert-file @data/tls.crt --key-file @data/tls.key --client-crl-file @data/crl \
         --trusted-ca-file @trusted.crt",
    );
    let mut gateway = Gateway::start_with(&cluster, &words(&options))?;
    let [mut alice, mut bob, mut revoked] =
        ["alice", "bob", "revoked"].map(|name| files.client(&gateway, Some(name)).unwrap());
    [&mut alice, &mut bob, &mut revoked].into_iter().try_for_each(get)?;

    let is_served = |gateway: &Gateway, name| {
        files.client(gateway, Some(name)).is_ok_and(|mut client| get(&mut client).is_ok())
    };

    // The new certificate arrives before its key. That delays neither the revocation nor the
    // removal of a CA.
    mount("2", ["elsewhere.crt", "sec1.key", "list.der"])?;
    let mut log = gateway.wait_for_log("closing 1 connections")?;
    assert!(get(&mut revoked).is_err() && get(&mut alice).is_ok());
    assert!(!is_served(&gateway, "revoked"));

    fs::copy(files.path("ca.crt"), files.path("trusted.crt"))?;
    while !log.contains("the previous contents stay in force") {
        log += &gateway.wait_for_log("\n")?;
    }
    assert!(log.contains("the private key does not match"), "{log}");
    setup::eventually("a closed connection", || get(&mut bob).err())?;
    assert!(is_served(&gateway, "alice") && !is_served(&gateway, "bob"));

    fs::copy(files.path("elsewhere.key"), files.path("data/tls.key"))?;
    gateway.wait_for_log(&format!("reloaded {}", files.path("data/tls.crt").display()))?;
    assert!(!is_served(&gateway, "alice"), "the new certificate is for another host");
    Ok(())
}

#[test]
fn unusable_file_stops_the_start_with_one_line() -> Result<()> {
    let files = Files::new();
    let mut list = fs::read(files.path("list.der"))?;
    fs::write(files.path("short.der"), &list[..list.len() - 1])?;
    // The last date in the list is that of a revocation. It becomes a boolean.
    let date =
        list.windows(3).rposition(|bytes| bytes[..2] == [0x17, 13] && bytes[2].is_ascii_digit());
    list[date.unwrap()] = 1;
    fs::write(files.path("damaged.der"), list)?;
    let text = fs::read_to_string(files.path("list.crl"))?;
    fs::write(files.path("short.crl"), text.clone() + &text[..100])?;
    fs::write(files.path("empty"), "")?;

    let server = |certificate, key| format!("--cert-file @{certificate} --key-file @{key}");
    let cas = |file| format!("{} --trusted-ca-file @{file}", server("sec1.crt", "sec1.key"));
    let list = |file| {
        (
            format!("{} --client-crl-file @{file}", cas("ca.crt")),
            "not a complete certificate revocation",
        )
    };
    for (options, expected) in [
        (
            server("sec1.crt", "rsa.key"),
            "the private key does not match the certificate \"CN=sec1\"",
        ),
        (server("sec1.key", "sec1.crt"), "it has no certificate"),
        (server("sec1.crt", "sec1.crt"), "has no private key"),
        (server("sec1.crt", "missing"), "missing: No such file"),
        (server("expired.crt", "expired.key"), "expired on 2021-01-01"),
        (server("alice.crt", "alice.key"), "lacks serverAuth"),
        (server("p521.crt", "p521.key"), "use P-256, P-384, Ed25519, or RSA"),
        (cas("empty"), "it has no certificate"),
        list("empty"),
        list("ca.crt"),
        list("short.der"),
        list("short.crl"),
        list("damaged.der"),
    ] {
        let mut command = Command::new(GATEWAY);
        // The address shows that TLS needs no `--insecure`, which would be a usage error with the
        // status 2.
        command.args(files.options(&format!("--port 1 --listen 192.0.2.1:1 {options}")));
        let output = run(command, b"")?;
        let is_explained = output.stderr.lines().count() == 1 && output.stderr.contains(expected);
        ensure!(output.status == 1 && is_explained, "{options}: {output:?}");
    }
    Ok(())
}

#[test]
fn caller_that_offers_both_protocols_gets_http2_with_the_same_json_and_pages() -> Result<()> {
    require_program("curl");
    let files = Files::new();
    let cluster = setup::bootstrapped(1)?;
    let options = files.options("--cert-file @sec1.crt --key-file @sec1.key");
    let gateway = Gateway::start_with(&cluster, &words(&options))?;
    let curl = |version: &str, request: &str, body: &str| -> Result<String> {
        let mut command = Command::new("curl");
        command
            .args(["-sk", "-m60", "--noproxy", "*", "-w", " %{http_code} %{http_version}"])
            .arg(version);
        command.args(format!("https://127.0.0.1:{}{request}", gateway.port()).split(' '));
        fs::write(files.path("body"), body)?;
        let output = command.current_dir(files.0.path()).output()?;
        Ok(String::from_utf8(output.stdout)?)
    };
    // Together, these pairs are encoded in pieces.
    for key in ["YQ==", "Yg==", "Yw==", "ZA==", "ZQ=="] {
        let put = format!(r#"{{"key":"{key}","value":"{}"}}"#, "A".repeat(1_200_000));
        assert!(curl("--http2", "/v3/kv/put -d@body", &put)?.ends_with(" 200 2"));
    }
    for (request, body, status) in [
        ("/version", "", 200),
        ("/health", "", 200),
        ("/metrics -o /dev/null", "", 200),
        ("/livez -I -o /dev/null", "", 200),
        ("/nothing", "", 404),
        ("/v3/kv/range -d@body", r#"{"key":"YQ==","range_end":"eg=="}"#, 200),
        ("/v3/kv/put -d@body", "", 400),
        ("/v3/kv/put -d@body", "{", 400),
        ("/v3/kv/put -d@body -HOrigin:null", "{}", 403),
        ("/v3/lease/keepalive -d@body", r#"{"ID":1} {"ID":1}"#, 200),
        ("/v3/watch -d@body", "[", 400),
    ] {
        let expected = curl("--http1.1", request, body)?;
        let expected = expected.strip_suffix(&format!("{status} 1.1")).expect(request);
        assert!(curl("--http2", request, body)? == format!("{expected}{status} 2"), "{request}");
    }
    Ok(())
}
