//! Tests that settings take effect in a running member. The parser's tests are beside it.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;

use anyhow::Result;
use kv_gateway::api::{PutRequest, RangeRequest, RequestOp, Status, TxnRequest};
use kvstore_local_cluster::{TIMEOUT, free_ports};
use kvstore_testkit::setup::eventually;

use crate::harness::{KV_ETCD, Member, READY, http_get, output_of};

/// Reads a key as JSON with the given `Host` header, and returns the response's status.
fn json_status(port: u16, host: &str) -> Result<u16> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let body = r#"{"key":"YQ=="}"#;
    let head =
        format!("POST /v3/kv/range HTTP/1.1\r\nHost: {host}\r\nContent-Length: {}", body.len());
    stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes())?;
    let mut start = [0; "HTTP/1.1 200".len()];
    stream.read_exact(&mut start)?;
    Ok(str::from_utf8(&start["HTTP/1.1 ".len()..])?.parse()?)
}

#[test]
fn help_and_version_have_what_launchers_look_for() -> Result<()> {
    let help = output_of(Command::new(KV_ETCD).arg("--help"))?;
    assert!(help.lines().any(|line| line.trim() == "--unsafe-no-fsync"), "{help}");
    let version = output_of(Command::new(KV_ETCD).arg("-version"))?;
    assert!(version.starts_with("etcd Version: 3.") && version.contains("kvstore"), "{version}");
    Ok(())
}

#[test]
fn every_flag_in_the_help_of_etcd_is_known() -> Result<()> {
    kvstore_testkit::require_etcd();
    let help = output_of(Command::new("etcd").arg("--help"))?;
    let mut arguments = Vec::new();
    for line in help.lines().filter(|line| line.starts_with("  --")) {
        let mut words = line.split_whitespace();
        match (words.next().unwrap(), words.next()) {
            (flag, Some("'true'" | "'false'")) => arguments.push(flag.to_owned()),
            (flag, Some(_)) => arguments.extend([flag, "value"].map(str::to_owned)),
            (flag, None) => arguments.push(format!("{flag}=1")),
        }
    }
    assert!(arguments.len() > 100, "{help}");
    output_of(Command::new(KV_ETCD).args(arguments).arg("--version")).map(drop)
}

#[test]
fn an_unknown_flag_gets_one_line_and_writes_nothing() -> Result<()> {
    let mut member = Member::new("m")?;
    let log = member.add_options(&["--client-cert-oauth"]).fail_to_start()?;
    assert_eq!(log, "kv_etcd: unknown flag --client-cert-oauth: correct or remove it\n");
    assert!(!member.data_dir().exists());
    Ok(())
}

#[test]
fn a_file_configures_the_member_and_its_log() -> Result<()> {
    let mut member = Member::new("m")?;
    // Many Compose files advertise a wildcard address.
    let client = member.client_url();
    let peer = format!("http://0.0.0.0:{}", member.peer_port.number());
    let yaml = format!(
        "listen-client-urls: {client}\nlisten-peer-urls: {peer}\ninitial-advertise-peer-urls: \
         {peer}\n\
         max-wals: 5\nlog-format: console\nlog-outputs: [stdout, member.log]"
    );
    fs::write(member.directory.path().join("etcd.yaml"), yaml)?;
    member.spawn_command(Command::new(KV_ETCD).env("ETCD_CONFIG_FILE", "etcd.yaml"))?;
    member.wait_for_log(READY)?;
    member.put("a", "1")?;
    let log = fs::read_to_string(member.directory.path().join("member.log"))?;
    assert!(log.starts_with('[') && log.contains("--max-wals"), "{log}");
    Ok(())
}

#[test]
fn members_in_these_tests_run_several_loops_on_any_machine() -> Result<()> {
    let mut member = Member::new("m")?;
    member.start()?;
    let loops = std::env::var("ETCD_GATEWAY_LOOPS").unwrap_or_else(|_| "3".to_owned());
    member.wait_for_log(&format!("--gateway-loops={loops}")).map(drop)
}

#[test]
fn limits_are_enforced() -> Result<()> {
    let mut member = Member::new("m")?;
    member.add_options(&["--max-request-bytes=40000", "--quota-backend-bytes=53248"]).start()?;
    let error = |key, bytes| format!("{:#}", member.put(key, &"v".repeat(bytes)).unwrap_err());
    assert!(error("a", 40_000).contains("request is too large"));
    member.put("a", &"v".repeat(39_999))?;
    assert!(error("b", 39_999).contains("database space exceeded"));
    Ok(())
}

#[test]
fn max_txn_ops_allows_any_transaction_that_fits_in_an_entry() -> Result<()> {
    let mut member = Member::new("m")?;
    member.add_options(&["--max-txn-ops=10000"]).start()?;
    let puts = |count: usize| -> Vec<RequestOp> {
        let put =
            |number: usize| PutRequest { key: number.to_string().into(), ..Default::default() };
        let op = |number| RequestOp { request_put: Some(put(number).into()), ..Default::default() };
        (0..count).map(op).collect()
    };
    let mut client = member.client()?;
    let mut call = |then, otherwise| {
        let txn = TxnRequest { success: puts(then), failure: puts(otherwise), compare: Vec::new() };
        client.call(&txn).map(|response| response.responses.len())
    };
    assert_eq!(call(5_000, 0), Ok(5_000));
    assert_eq!(call(10_000, 2_288), Ok(10_000));
    assert_eq!(call(10_001, 0), Err(Status::TOO_MANY_OPERATIONS));
    assert_eq!(call(10_000, 2_289), Err(Status::TOO_MANY_OPERATIONS));
    assert!(member.log().contains("at most 12288 compares and operations in total"));
    Ok(())
}

#[test]
fn json_is_served_only_at_the_allowed_hosts_and_urls() -> Result<()> {
    let mut member = Member::new("m")?;
    let ports = free_ports(1)?;
    let main = member.client_port.number();
    let http = ports[0].number();
    member.add_options(&["--listen-client-http-urls", &format!("http://127.0.0.1:{http}")]);
    member.add_options(&["--host-whitelist=db.example", "--enable-grpc-gateway=false"]).start()?;
    assert_eq!(json_status(main, "db.example:2379")?, 200);
    assert_eq!(json_status(main, "other.example")?, 403);
    assert_eq!(json_status(http, "localhost")?, 404);
    assert_eq!(http_get(http, "/health")?.0, 200);
    Ok(())
}

#[test]
fn retention_applies_until_its_flag_is_removed() -> Result<()> {
    let mut member = Member::new("m")?;
    member.add_options(&["--auto-compaction-retention=100ms"]).start()?;
    let old =
        RangeRequest { key: "a".into(), revision: member.put("a", "1")?, ..Default::default() };
    let error = eventually("a compaction", || {
        member.put("a", "2").unwrap();
        member.client().unwrap().call(&old).err()
    })?;
    assert!(error.to_string().contains("compacted"), "{error}");
    member.options.clear();
    for changes in [true, false] {
        member.terminate()?;
        member.start()?;
        assert_eq!(member.log().contains("age limit from 100 ms to none"), changes);
    }
    Ok(())
}
