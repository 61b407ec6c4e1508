//! The gateway's tests on real processes that `cargo test --workspace` runs: two etcd clients write
//! and read through a failover, and `etcdctl` compares the members.
//!
//! `tests/gateway` has all the others.

#[expect(dead_code, reason = "these tests need only a part of the harness")]
#[path = "gateway/harness.rs"]
mod harness;

use std::process::{Command, ExitCode};

use anyhow::{Result, ensure};
use kv_gateway::api::{PutRequest, RangeRequest};
use kvstore_testkit::setup::{run, running};
use libtest_mimic::{Arguments, Trial};

use crate::harness::{Gateway, kill_leader};

fn main() -> ExitCode {
    let trial = |name, test: fn() -> Result<()>| {
        Trial::test(name, move || test().map_err(|error| format!("{error:?}").into()))
    };
    let trials = vec![
        trial(
            "grpc_client_does_not_notice_a_leader_kill",
            grpc_client_does_not_notice_a_leader_kill,
        ),
        trial("etcdctl_does_not_notice_a_leader_kill", etcdctl_does_not_notice_a_leader_kill)
            .with_ignored_flag(kvstore_testkit::find_program("etcdctl").is_none()),
        trial("etcdctl_compares_the_hashes_of_members", etcdctl_compares_the_hashes_of_members)
            .with_ignored_flag(kvstore_testkit::find_program("etcdctl").is_none()),
    ];
    libtest_mimic::run(&Arguments::from_args(), trials).exit_code()
}

fn grpc_client_does_not_notice_a_leader_kill() -> Result<()> {
    let (mut cluster, _) = running(3)?;
    let gateway = Gateway::start(&cluster)?;
    let mut client = gateway.client()?;
    let put = |value: &'static str| PutRequest {
        key: "colour".into(),
        value: value.into(),
        ..PutRequest::default()
    };
    client.call(&put("blue"))?;
    kill_leader(&mut cluster)?;
    client.call(&put("red"))?;
    let pairs = client.call(&RangeRequest { key: "colour".into(), ..RangeRequest::default() })?.kvs;
    assert_eq!((&pairs[0].value[..], pairs[0].version), (&b"red"[..], 2));
    Ok(())
}

fn etcdctl_does_not_notice_a_leader_kill() -> Result<()> {
    kvstore_testkit::require_program("etcdctl");
    let (mut cluster, _) = running(3)?;
    let gateway = Gateway::start(&cluster)?;
    let etcdctl = |words| etcdctl(&gateway, words);
    assert_eq!(etcdctl("put colour blue")?, "OK\n");
    kill_leader(&mut cluster)?;
    assert_eq!(etcdctl("put colour red --prev-kv")?, "OK\ncolour\nblue\n");
    assert_eq!(etcdctl("get colour")?, "colour\nred\n");
    Ok(())
}

fn etcdctl_compares_the_hashes_of_members() -> Result<()> {
    kvstore_testkit::require_program("etcdctl");
    let (cluster, _) = running(2)?;
    let first = Gateway::start_for(&[cluster.endpoint(0)])?;
    let second = Gateway::start_for(&[cluster.endpoint(1)])?;
    let hash = |gateway, option| -> Result<serde_json::Value> {
        let output = etcdctl(gateway, &format!("endpoint hashkv -w json {option}"))?;
        Ok(serde_json::from_str::<serde_json::Value>(&output)?[0]["HashKV"].take())
    };
    etcdctl(&first, "put colour blue")?;
    let blue = hash(&first, "--cluster")?;
    etcdctl(&first, "put colour red")?;
    let past = hash(&second, "--rev=2")?;
    assert_eq!(past["hash"], blue["hash"]);
    assert_ne!(past["header"]["member_id"], blue["header"]["member_id"]);

    etcdctl(&first, "compact 3")?;
    let red = hash(&second, "--rev=0")?;
    assert_ne!(red["hash"], blue["hash"]);
    assert!(blue["compact_revision"] == -1 && red["compact_revision"] == 3, "{blue} {red}");
    for (option, expected) in
        [("--rev=2", "has been compacted"), ("--rev=4", "is a future revision")]
    {
        let error = hash(&first, option).expect_err(option).to_string();
        assert!(
            error.contains(&format!("etcdserver: mvcc: required revision {expected}")),
            "{error}"
        );
    }
    Ok(())
}

fn etcdctl(gateway: &Gateway, words: &str) -> Result<String> {
    let mut command = Command::new("etcdctl");
    command.args(["--endpoints", &gateway.url(), "--dial-timeout=50s", "--command-timeout=50s"]);
    command.env("ETCDCTL_API", "3").args(words.split(' '));
    let output = run(command, b"")?;
    ensure!(output.status == 0, "etcdctl {words}: {output:?}");
    Ok(output.text().to_owned())
}
