//! Tests what the operator and the clients of a member read when something fails.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::process::Command;
use std::thread;

use anyhow::{Context, Result};
use kv_gateway::api::MemberRemoveRequest;
use kvstore_testkit::setup::eventually;

use crate::harness::{KV_ETCD, Member, http_get, new_cluster, output_of, running, start_all};

/// Checks that `text` names no other program, and only flags that `kv_etcd --help` lists.
fn check_advice(text: &str) -> Result<()> {
    let help = output_of(Command::new(KV_ETCD).arg("--help"))?;
    let words = |text: &str| {
        let words = text.split(|character: char| !character.is_alphanumeric() && character != '-');
        Vec::from_iter(words.map(str::to_owned))
    };
    let known = words(&help);
    for flag in words(text).iter().filter(|word| word.starts_with("--")) {
        assert!(known.contains(flag), "kv_etcd has no flag {flag}: {text}");
    }
    assert!(
        !["kv_client", "kv_gateway ", "kv_gateway: ", "`kvstore"]
            .iter()
            .any(|name| text.contains(name)),
        "{text}"
    );
    Ok(())
}

#[test]
fn full_quota_is_reported_without_the_flags_of_kvstore() -> Result<()> {
    let mut member = Member::new("m")?;
    member.add_options(&["--quota-backend-bytes=65536"]).start()?;
    let rejection = (0..100).find_map(|key| member.put(&key.to_string(), &"v".repeat(1_000)).err());
    check_advice(&rejection.context("the quota was not reached")?.to_string())?;
    member.wait_for_log("has reached the quota")?;
    check_advice(&member.log())
}

#[test]
fn unusable_peer_address_is_reported_with_the_flag_of_etcd() -> Result<()> {
    let mut member = Member::new("m")?;
    // This network is reserved for documentation.
    let log = member.add_options(&["--listen-peer-urls=http://192.0.2.1:2380"]).fail_to_start()?;
    assert!(log.contains("--listen-peer-urls: cannot listen on 192.0.2.1:2380"), "{log}");
    check_advice(&log)
}

#[test]
fn http_proxy_at_a_peer_address_is_named_as_a_possible_cause() -> Result<()> {
    let mut members = new_cluster(2, |_| Ok(()))?;
    let proxy = TcpListener::bind(("127.0.0.1", members[1].peer_port.number()))?;
    thread::spawn(move || {
        for mut stream in proxy.incoming().map_while(Result::ok) {
            _ = stream.write_all(b"HTTP/1.1 400 Bad request\r\nConnection: close\r\n\r\n");
            _ = stream.read_to_end(&mut Vec::new());
        }
    });
    let log = members[0].fail_to_start()?;
    assert!(log.contains("If it is an HTTP proxy, use a TCP proxy"), "{log}");
    Ok(())
}

#[test]
fn removed_member_is_advised_to_use_etcdctl() -> Result<()> {
    let mut members = running(2)?;
    let id = members[1].id()?;
    members[0].client()?.call(&MemberRemoveRequest { id })?;
    assert!(members[1].wait_for_exit()?.success());
    let log = members[1].fail_to_start()?;
    assert!(log.contains("was removed") && log.contains("etcdctl member add"), "{log}");
    // This flag belongs to that command.
    check_advice(&log.replace("--peer-urls", ""))
}

#[test]
fn ids_in_the_log_the_metrics_and_commands_are_those_of_etcdctl() -> Result<()> {
    let members = running(2)?;
    let list = members[0].etcdctl(&["member", "list"])?;
    let (other, _) = list
        .lines()
        .find_map(|line| line.split_once(", started, m1,"))
        .context("m1 is not listed")?;
    let label = format!("kvstore_link_up{{member=\"{other}\"}} 1");
    eventually(&label, || {
        let (_, page) = http_get(members[0].client_port.number(), "/metrics").ok()?;
        page.contains(&label).then_some(())
    })?;
    members[0].wait_for_log(other)?;
    assert!(!members[0].log().contains(&members[1].id()?.to_string()));

    let port = members[0].client_port.number().to_string();
    output_of(
        Command::new(kvstore_testkit::binary("kv_client"))
            .args(["--port", &port, "transfer", other]),
    )?;
    Ok(())
}

#[test]
fn reason_for_a_failure_reaches_the_log_file_and_stderr_once() -> Result<()> {
    for (outputs, format, start) in [
        ("file.log", "json", "{"),
        ("stderr,file.log", "json", "{"),
        ("stderr,file.log", "console", "["),
    ] {
        let mut member = Member::new("m")?;
        let _other = TcpListener::bind(("127.0.0.1", member.peer_port.number()))?;
        let printed = member
            .add_options(&["--log-outputs", outputs, "--log-format", format])
            .fail_to_start()?;
        assert_eq!(printed.matches("port taken").count(), 1, "{printed}");
        let logged = fs::read_to_string(member.directory.path().join("file.log"))?;
        let last = logged.lines().last().unwrap_or_default();
        assert!(last.starts_with(start) && last.contains("port taken"), "{logged}");
    }
    Ok(())
}

#[test]
fn removal_reaches_the_log_file() -> Result<()> {
    let mut members = new_cluster(2, |_| Ok(()))?;
    members[1].add_options(&["--log-outputs", "stderr,file.log"]);
    start_all(&mut members)?;
    members[0].client()?.call(&MemberRemoveRequest { id: members[1].id()? })?;
    assert!(members[1].wait_for_exit()?.success());
    let logged = fs::read_to_string(members[1].directory.path().join("file.log"))?;
    assert!(logged.contains("this node was removed from the cluster"), "{logged}");
    assert_eq!(members[1].log(), logged);
    Ok(())
}
