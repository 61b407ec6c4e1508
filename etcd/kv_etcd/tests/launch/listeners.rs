//! Tests the client and metrics URLs, and their TLS options.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;

use anyhow::{Context, Result};
use kv_gateway::api::StatusRequest;
use kvstore_etcd_testkit::grpc_client::{GrpcClient, TlsFiles};
use kvstore_local_cluster::{TIMEOUT, free_ports};

use crate::harness::{Ca, KV_ETCD, Member, http_get, output_of};

/// Requests `url` without verifying the server.
fn curl(url: &str, options: &[&str]) -> Result<String> {
    kvstore_testkit::require_program("curl");
    output_of(Command::new("curl").args(["-sSk", "--fail", "--noproxy", "*", url]).args(options))
}

fn is_served(url: &str, tls: Option<&TlsFiles>) -> bool {
    GrpcClient::connect(url, tls).is_ok_and(|mut client| client.call(&StatusRequest {}).is_ok())
}

#[test]
fn each_port_serves_exactly_the_schemes_of_its_urls() -> Result<()> {
    let ca = Ca::new()?;
    let mut member = Member::new("m")?;
    let ports = free_ports(4)?;
    let [secure, plain, both, json] =
        [0, 1, 2, 3].map(|index| format!("127.0.0.1:{}", ports[index].number()));
    ca.secure_clients(&mut member)?;
    let urls = format!("https://{secure},http://{plain},http://{both},https://{both}");
    member.add_options(&[
        "--listen-client-urls",
        &urls,
        "--listen-client-http-urls",
        &format!("http://{json}"),
    ]);
    member.start()?;
    let anonymous = TlsFiles { ca: ca.path().into(), certificate: None, key: None };
    for (address, has_plain, has_tls) in
        [(&secure, false, true), (&plain, true, false), (&both, true, true)]
    {
        assert_eq!(is_served(&format!("http://{address}"), None), has_plain, "{address}");
        assert_eq!(
            is_served(&format!("https://{address}"), member.tls.as_ref()),
            has_tls,
            "{address}"
        );
        assert!(!is_served(&format!("https://{address}"), Some(&anonymous)), "{address}");
        assert_eq!(member.log().contains(&format!("{address} needs no certificate")), has_plain);
    }
    assert!(
        curl(&format!("http://{json}/v3/kv/put"), &["-d", r#"{"key":"YQ=="}"#])?
            .contains("revision")
    );
    Ok(())
}

#[test]
fn https_metrics_url_requires_a_certificate_and_serves_no_calls() -> Result<()> {
    let ca = Ca::new()?;
    let mut member = Member::new("m")?;
    let port = free_ports(1)?.remove(0);
    let url = format!("https://127.0.0.1:{}", port.number());
    let certificate = ca.issue("prometheus", &[])?;
    ca.secure_clients(&mut member)?;
    member.add_options(&["--listen-metrics-urls", &url]).start()?;
    assert!(
        curl(&format!("{url}/metrics"), &["--cert", &certificate])?
            .contains("etcd_server_has_leader 1")
    );
    assert!(curl(&format!("{url}/metrics"), &[]).is_err());
    assert!(http_get(port.number(), "/metrics").is_err());
    assert!(
        curl(&format!("{url}/v3/kv/put"), &["--cert", &certificate, "-d", r#"{"key":"YQ=="}"#])
            .is_err()
    );
    Ok(())
}

#[test]
fn caller_that_prefers_http2_gets_the_live_view_over_http1() -> Result<()> {
    let ca = Ca::new()?;
    let mut member = Member::new("m")?;
    let certificate = ca.issue("browser", &[])?;
    ca.secure_clients(&mut member)?;
    member.start()?;
    for (path, version) in [("/version", "2"), ("/", "1.1")] {
        let options = ["--cert", &certificate, "-o", "/dev/null", "-w", "%{http_version}"];
        assert_eq!(curl(&format!("{}{path}", member.client_url()), &options)?.trim(), version);
    }
    Ok(())
}

#[test]
fn port_0_is_replaced_by_a_free_port_that_the_log_reports() -> Result<()> {
    let mut member = Member::new("m")?;
    member.add_options(&[
        "--listen-client-urls=http://127.0.0.1:0",
        "--listen-peer-urls=http://127.0.0.1:0",
    ]);
    member.start()?;
    let line = member.wait_for_log("--listen-client-urls: listening on ")?;
    let address =
        line.split([' ', '"']).find(|word| word.starts_with("127.0.0.1:")).context("no address")?;
    assert!(is_served(&format!("http://{address}"), None));
    Ok(())
}

#[test]
fn unix_sockets_serve_clients_and_metrics_as_in_etcd() -> Result<()> {
    kvstore_testkit::require_etcd();
    for program in ["etcd", KV_ETCD] {
        let mut member = Member::new("m")?;
        member.program = program.into();
        let directory = member.directory.path().to_owned();
        let path = |name: &str| directory.join(name).display().to_string();
        let ca = Ca::new()?;
        let file = ca.issue("m", &["localhost"])?;
        let absolute = format!("unix://{}", path("absolute"));
        member.add_options(&[
            "--listen-client-urls",
            &format!("unix://plain:0,unixs://localhost:1,{absolute}"),
        ]);
        member.add_options(&[
            "--advertise-client-urls=unix://plain:0",
            "--listen-metrics-urls=unix://metrics:0",
        ]);
        member.add_options(&[
            "--cert-file",
            &file,
            "--key-file",
            &file,
            "--trusted-ca-file",
            &ca.path(),
        ]);
        // The second start finds the sockets that the first has left.
        member.start()?;
        member.kill()?;
        member.start()?;

        let list_members = |url: &str, options: &[&str]| {
            let mut etcdctl = Command::new("etcdctl");
            etcdctl
                .current_dir(&directory)
                .args(["--dial-timeout=30s", "--command-timeout=30s"])
                .args(options);
            output_of(etcdctl.args(["--endpoints", url, "member", "list"]))
        };
        assert!(list_members("unix://plain:0", &[])?.contains("unix://plain:0"));
        list_members(&absolute, &[])?;
        list_members(
            "unixs://localhost:1",
            &["--cacert", &ca.path(), "--cert", &file, "--key", &file],
        )?;
        assert!(
            curl("https://localhost/version", &["--unix-socket", &path("localhost:1")]).is_err()
        );
        let metrics = curl("http://localhost/metrics", &["--unix-socket", &path("metrics:0")])?;
        assert!(metrics.contains("etcd_server_has_leader 1"));
        member.terminate()?;
        assert!(!fs::exists(path("plain:0"))?, "{program}");
    }
    Ok(())
}

#[test]
fn unix_socket_replaces_neither_a_file_nor_a_socket_in_use() -> Result<()> {
    let mut first = Member::new("first")?;
    let [socket, file] =
        ["socket", "file"].map(|name| first.directory.path().join(name).display().to_string());
    first.add_options(&["--listen-client-urls", &format!("unix://{socket}")]).start()?;
    fs::write(&file, "kept")?;
    for path in [&socket, &file] {
        let mut second = Member::new("second")?;
        let log = second
            .add_options(&["--listen-client-urls", &format!("unix://{path}")])
            .fail_to_start()?;
        assert!(log.contains(&format!("cannot listen on {path}")));
    }
    assert_eq!(fs::read_to_string(&file)?, "kept");
    curl("http://localhost/version", &["--unix-socket", &socket]).map(drop)
}

#[test]
fn stopping_member_leaves_the_unix_socket_of_its_successor() -> Result<()> {
    let mut first = Member::new("first")?;
    let mut successor = Member::new("successor")?;
    let socket = first.directory.path().join("socket").display().to_string();
    let options = ["--listen-client-urls", &format!("unix://{socket}")];
    first.add_options(&options).start()?;
    fs::remove_file(&socket)?;
    successor.add_options(&options).start()?;
    first.terminate()?;
    curl("http://localhost/version", &["--unix-socket", &socket])?;
    successor.terminate()?;
    assert!(!fs::exists(&socket)?);
    Ok(())
}

#[test]
fn allowed_hostname_rejects_other_certificates_of_the_same_ca() -> Result<()> {
    let ca = Ca::new()?;
    let mut member = Member::new("m")?;
    ca.secure_clients(&mut member)?;
    member.add_options(&["--client-cert-allowed-hostname", "api.example"]).start()?;
    let url = member.client_url();
    assert!(is_served(&url, Some(&ca.client("any", &["api.example"])?)));
    assert!(!is_served(&url, Some(&ca.client("api.example", &["other.example"])?)));
    member.wait_for_log("not valid for an allowed host")?;
    let other_ca = Ca::new()?;
    let foreign = TlsFiles { ca: ca.path().into(), ..other_ca.client("any", &["api.example"])? };
    assert!(!is_served(&url, Some(&foreign)));
    Ok(())
}

#[test]
fn versions_and_cipher_suites_are_enforced() -> Result<()> {
    let clients: [&[&str]; 3] = [
        &["--tlsv1.3"],
        &["--tls-max", "1.2", "--ciphers", "ECDHE-ECDSA-AES128-GCM-SHA256"],
        &["--tls-max", "1.2", "--ciphers", "ECDHE-ECDSA-CHACHA20-POLY1305"],
    ];
    for (option, expected) in [
        ("--tls-min-version=TLS1.2", [true, true, true]),
        ("--tls-min-version=TLS1.3", [true, false, false]),
        ("--tls-max-version=TLS1.2", [false, true, true]),
        ("--cipher-suites=TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305", [true, false, true]),
    ] {
        let mut member = Member::new("m")?;
        let url = member.client_url().replace("http:", "https:");
        member.add_options(&["--listen-client-urls", &url, "--auto-tls", option]).start()?;
        assert_eq!(
            clients.map(|client| curl(&format!("{url}/version"), client).is_ok()),
            expected,
            "{option}"
        );
    }
    Ok(())
}

#[test]
fn tls_options_that_cannot_take_effect_stop_the_start() -> Result<()> {
    let ca = Ca::new()?;
    let file = ca.issue("m", &[])?;
    let cases: [(&[&str], &str); 3] = [
        (&[], "--cert-file"),
        (&["--auto-tls", "--trusted-ca-file", &ca.path()], "--cert-file"),
        (
            &["--cert-file", &file, "--key-file", &file, "--client-cert-allowed-hostname=a"],
            "--trusted-ca-file",
        ),
    ];
    for (options, hint) in cases {
        let mut member = Member::new("m")?;
        let url = member.client_url().replace("http:", "https:");
        let log = member
            .add_options(&["--listen-client-urls", &url])
            .add_options(options)
            .fail_to_start()?;
        assert!(log.contains(hint) && !member.data_dir().exists(), "{options:?}");
    }
    Ok(())
}

#[test]
fn watches_without_credentials_do_not_use_up_the_limit_on_json_calls() -> Result<()> {
    let mut member = Member::new("m0")?;
    crate::users::set_root_password(&mut member)?;
    member.add_options(&["--max-concurrent-streams=1"]).start()?;
    let mut watches = Vec::new();
    for _ in 0..2 {
        let mut watch = TcpStream::connect(("127.0.0.1", member.client_port.number()))?;
        watch.set_read_timeout(Some(TIMEOUT))?;
        // The body is never completed, so the call stays open after its request is rejected.
        watch.write_all(
            b"POST /v3/watch HTTP/1.1\r\nHost: localhost\r\nContent-Length: 99\r\n\r\n",
        )?;
        watch.write_all(br#"{"create_request":{"key":"YQ=="}}"#)?;
        watch.read_exact(&mut [0]).context("the call waits for a slot")?;
        watches.push(watch);
    }
    Ok(())
}

#[test]
fn metrics_on_loopback_are_served_only_under_known_names() -> Result<()> {
    let mut member = Member::new("m")?;
    member.add_options(&["--advertise-client-urls=http://db.example:2379"]).start()?;
    let url = member.client_url();
    let is_served = |path: &str, host: &str| {
        curl(&format!("{url}{path}"), &["-H", &format!("Host: {host}")]).is_ok()
    };
    for host in ["localhost:2379", "127.0.0.1", "0.0.0.0:2379", "db.example:2379"] {
        assert!(is_served("/metrics", host), "{host}");
    }
    assert!(!is_served("/metrics", "other.example") && is_served("/livez", "other.example"));
    member.terminate()?;
    member.add_options(&["--host-whitelist=other.example"]).start()?;
    assert!(is_served("/metrics", "other.example"));
    Ok(())
}

#[test]
fn usage_errors_of_all_programs_hide_the_password_in_a_url() -> Result<()> {
    let directory = tempfile::tempdir()?;
    for line in [
        "kv_client --endpoints URL get a",
        "kv_client KVSTORE_ENDPOINTS=URL get a",
        "kv_client ETCDCTL_ENDPOINTS=URL get a",
        "kv_client --host URL --port 19001 get a",
        "kv_client --port 19001 member add 4 --address URL",
        "kv_client URL",
        "kvstore --id 1 --port 19001 --peers URL",
        "kvstore --id 1 --port 19001 KVSTORE_NODE_ADVERTISE=URL",
        "kvstore probe URL/readyz",
        "kv_gateway --endpoints URL",
        "kv_gateway --port 19001 --advertise URL",
        "kv_etcd --listen-peer-urls URL",
        "kv_etcd ETCD_INITIAL_CLUSTER=a=URL",
    ] {
        for password in ["sesame", "sesame,sesame@sesame"] {
            let line = line.replace("URL", &format!("http://root:{password}@127.0.0.1:19001"));
            let mut words = line.split(' ');
            let mut command = Command::new(kvstore_testkit::binary(words.next().unwrap()));
            for word in words {
                match word.split_once('=') {
                    Some((name, value)) => command.env(name, value),
                    None => command.arg(word),
                };
            }
            let error = output_of(command.current_dir(&directory)).unwrap_err().to_string();
            assert!(error.contains("root:***@") && !error.contains("sesame"), "{line}: {error}");
        }
    }
    Ok(())
}
