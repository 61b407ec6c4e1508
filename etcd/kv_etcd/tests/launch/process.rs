//! Tests the life of the process: its start, its probes, its log and its end.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixDatagram;
use std::process::Command;

use anyhow::Result;
use kv_gateway::api::{RangeRequest, StatusRequest};
use kv_gateway::server::protocol::HTTP2_PREFACE;
use kvstore_local_cluster::{TIMEOUT, free_ports};
use kvstore_testkit::setup::eventually;
use rustix::process::{Resource, Rlimit, Signal, prlimit};
use serde_json::Value;

use crate::harness::{
    GoProgram, KV_ETCD, Member, READY, http_get, leader, new_cluster, output_of, running,
};

/// The number of concurrent calls in `callers.go`.
const CALLERS: usize = 8;

#[test]
fn rolling_restart_fails_no_call_and_a_kill_fails_only_calls_in_flight() -> Result<()> {
    let mut members = running(3)?;
    let mut callers = GoProgram::start("callers", members.iter().map(Member::client_url))?;
    let mut failures = || -> Result<usize> { Ok(callers.report()?.parse()?) };

    assert_eq!(failures()?, 0);
    for member in &mut members {
        member.terminate()?;
        assert_eq!(failures()?, 0, "after the stop of {}", member.name);
        member.start()?;
        assert_eq!(failures()?, 0, "after the start of {}", member.name);
    }
    let killed = leader(&members)?;
    members[killed].kill()?;
    let failed = failures()?;
    assert!(failed <= CALLERS, "{failed} calls failed");
    members[killed].start()?;
    assert_eq!(failures()?, failed);
    Ok(())
}

#[test]
fn serves_on_the_default_port_as_pid_1_under_the_name_etcd_without_arguments() -> Result<()> {
    kvstore_testkit::require_etcd();
    kvstore_testkit::require_program("ip");
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--net", "--pid", "--kill-child", "sh", "-c"]);
        command
    };
    if let Err(error) = output_of(unshare().arg("true")) {
        kvstore_testkit::skip(&format!("cannot create namespaces: {error}"));
    }
    let mut member = Member::new("default")?;
    symlink(KV_ETCD, member.directory.path().join("etcd"))?;
    let script =
        "ip link set lo up; (etcdctl --command-timeout=30s put key value; kill 1) & exec ./etcd";
    member.spawn_command(unshare().arg(script))?;
    assert!(member.wait_for_exit()?.success());
    assert!(member.log().lines().any(|line| line == "OK"));
    assert!(member.directory.path().join("default.etcd/member").is_dir());
    Ok(())
}

#[test]
fn waiting_member_serves_probes_but_holds_grpc_and_systemd_until_it_is_ready() -> Result<()> {
    let mut members = new_cluster(2, |_| Ok(()))?;
    let metrics = free_ports(1)?.remove(0);
    let first = &mut members[0];
    let socket = first.directory.path().join("notify");
    let systemd = UnixDatagram::bind(&socket)?;
    first
        .add_options(&["--listen-metrics-urls", &format!("http://127.0.0.1:{}", metrics.number())]);
    first.spawn_command(first.command().env("NOTIFY_SOCKET", socket))?;

    let ports = [first.client_port.number(), metrics.number()];
    eventually("the last listener", || http_get(ports[1], "/livez").ok())?;
    let mut grpc = TcpStream::connect(("127.0.0.1", ports[0]))?;
    grpc.write_all(HTTP2_PREFACE)?;
    let statuses = |port| {
        ["/livez", "/health?serializable=true", "/readyz", "/health"]
            .map(|path| http_get(port, path).unwrap().0)
    };
    assert_eq!(ports.map(statuses), [[200, 200, 503, 503]; 2]);
    // The probes took several turns, so the member has read the preface.
    let mut buffer = [0; 64];
    grpc.set_nonblocking(true)?;
    systemd.set_nonblocking(true)?;
    assert_eq!(grpc.read(&mut buffer).unwrap_err().kind(), ErrorKind::WouldBlock);
    assert_eq!(systemd.recv(&mut buffer).unwrap_err().kind(), ErrorKind::WouldBlock);
    assert!(!first.log().contains(READY));

    members[1].start()?;
    eventually("the notification", || systemd.recv(&mut buffer).ok())?;
    assert!(buffer.starts_with(b"READY=1"));
    assert_eq!(ports.map(statuses), [[200; 4]; 2]);
    grpc.set_nonblocking(false)?;
    grpc.set_read_timeout(Some(TIMEOUT))?;
    assert!(grpc.read(&mut buffer)? > 0, "the held connection was closed");
    Ok(())
}

/// Promise: Linearizable reads.
#[test]
fn member_that_restarts_without_a_majority_serves_its_status_but_no_outdated_keys() -> Result<()> {
    let mut members = running(2)?;
    members[0].put("key", "value")?;
    let applied = members[0].client()?.call(&StatusRequest {})?.raft_applied_index;
    members.iter_mut().try_for_each(Member::terminate)?;
    members[0].spawn()?;
    let mut client = eventually("a connection", || members[0].client().ok())?;
    let read = RangeRequest { key: "key".into(), serializable: true, ..Default::default() };
    let read = client.start(&read, &[("grpc-timeout", "60S")])?;
    assert!(client.call(&StatusRequest {})?.raft_index >= applied);
    let log = members[0].log();
    assert!(!log.contains(READY) && !log.contains("kv_client status"));
    members[1].start()?;
    assert_eq!(client.finish(read)?.count, 1);
    Ok(())
}

#[test]
fn signal_while_waiting_for_the_other_members_exits_cleanly() -> Result<()> {
    let mut members = new_cluster(2, |_| Ok(()))?;
    members[0].spawn()?;
    eventually("the listener", || http_get(members[0].client_port.number(), "/livez").ok())?;
    members[0].terminate()
}

#[test]
fn second_signal_does_not_wait_for_a_call_in_flight() -> Result<()> {
    let mut member = running(1)?.remove(0);
    let mut caller = TcpStream::connect(("127.0.0.1", member.client_port.number()))?;
    caller
        .write_all(b"POST /v3/kv/put HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\n{")?;
    // This takes several turns, so the member has read the incomplete request.
    member.put("key", "value")?;
    member.signal(Signal::TERM)?;
    member.wait_for_log("shutting down")?;
    member.signal(Signal::TERM)?;
    assert_eq!(member.wait_for_exit()?.code(), Some(1));
    Ok(())
}

#[test]
fn port_in_use_stops_the_start_before_anything_is_written() -> Result<()> {
    let mut member = Member::new("m")?;
    for port in [member.client_port.number(), member.peer_port.number()] {
        let _other = TcpListener::bind(("127.0.0.1", port))?;
        let log = member.fail_to_start()?;
        assert!(log.lines().last().is_some_and(|line| line.contains(&port.to_string())));
        assert!(!member.data_dir().exists());
    }
    Ok(())
}

#[test]
fn failure_of_the_node_ends_the_process() -> Result<()> {
    let mut member = running(1)?.remove(0);
    // The limit is above the size of the process's log, and below that of the next entry.
    let limit = Rlimit { current: Some(64 << 10), maximum: Some(64 << 10) };
    prlimit(Some(member.pid()?), Resource::Fsize, limit)?;
    assert!(member.put("key", &"x".repeat(1 << 20)).is_err());
    assert_eq!(member.wait_for_exit()?.code(), Some(1));
    assert!(member.log().contains("File too large"));
    Ok(())
}

#[test]
fn metrics_include_the_node_and_declare_each_name_once() -> Result<()> {
    let member = running(1)?.remove(0);
    let (_, page) = http_get(member.client_port.number(), "/metrics")?;
    let mut names = BTreeSet::new();
    for name in page.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()) {
        assert!(names.insert(name), "{name} is declared twice");
    }
    assert!(
        names.contains("etcd_server_has_leader") && names.contains("kvstore_term"),
        "{names:?}"
    );
    Ok(())
}

#[test]
fn every_line_of_a_normal_run_is_json_and_none_is_an_error() -> Result<()> {
    let mut member = Member::new("m")?;
    member.add_options(&["--log-level", "debug"]).start()?;
    member.terminate()?;
    for line in member.log().lines() {
        let entry: Value = serde_json::from_str(line)?;
        assert!(
            ["level", "ts", "caller", "msg"].iter().all(|key| entry[key].is_string()),
            "{line}"
        );
        assert_ne!(entry["level"], "error", "{line}");
    }
    Ok(())
}

#[test]
fn wildcard_address_includes_ipv6_if_the_system_has_it() -> Result<()> {
    let mut member = Member::new("m")?;
    let ports = [member.client_port.number(), member.peer_port.number()];
    let [client, peer] = ports.map(|port| format!("http://0.0.0.0:{port}"));
    member.add_options(&["--listen-client-urls", &client, "--listen-peer-urls", &peer]).start()?;
    let has_ipv6 = TcpListener::bind("[::1]:0").is_ok();
    for port in ports {
        TcpStream::connect(("127.0.0.1", port))?;
        assert_eq!(TcpStream::connect(("::1", port)).is_ok(), has_ipv6);
    }
    Ok(())
}

#[cfg(target_os = "linux")]
#[test]
fn lone_member_with_a_flipped_bit_fails_its_liveness_probe_until_it_is_restarted() -> Result<()> {
    let mut member = Member::new("m0")?;
    let value = format!("{:-<100}", "a value with a separate allocation");
    member.start()?;
    member.put("key", &value)?;
    member.signal(Signal::STOP)?;
    let pid = member.pid()?.as_raw_nonzero().get().cast_unsigned();
    kvstore_testkit::bit_flips::flip_in_process(pid, &value.as_bytes()[..16], 16)?;
    member.signal(Signal::CONT)?;
    let port = member.client_port.number();
    let (_, body) = eventually("a failed probe", || {
        http_get(port, "/livez").ok().filter(|page| page.0 == 503)
    })?;
    assert!(body.contains("quarantined"), "{body}");
    member.terminate()?;
    member.start()?;
    assert_eq!((http_get(port, "/livez")?.0, member.get("key")?), (200, Some(value)));
    Ok(())
}
