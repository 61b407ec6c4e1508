//! The gateway's tests on real processes that `cargo test` runs: two etcd clients write and read through a failover.
//!
//! `tests/gateway` has all the others.

#[expect(dead_code, reason = "these tests need only a part of the harness")]
#[path = "gateway/harness.rs"]
mod harness;

use std::process::{Command, ExitCode};

use anyhow::{Result, ensure};
use kv_gateway::api::{PutRequest, RangeRequest};
use libtest_mimic::{Arguments, Trial};
use testkit::setup::{run, running};

use crate::harness::{Gateway, kill_leader};

fn main() -> ExitCode {
    let trial = |name, test: fn() -> Result<()>| {
        Trial::test(name, move || test().map_err(|error| format!("{error:?}").into()))
    };
    let trials = vec![
        trial("grpc_client_does_not_notice_a_leader_kill", grpc_client_does_not_notice_a_leader_kill),
        trial("etcdctl_does_not_notice_a_leader_kill", etcdctl_does_not_notice_a_leader_kill)
            .with_ignored_flag(testkit::find_program("etcdctl").is_none()),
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
    testkit::require_program("etcdctl");
    let (mut cluster, _) = running(3)?;
    let gateway = Gateway::start(&cluster)?;
    let etcdctl = |words: &str| {
        let mut command = Command::new("etcdctl");
        command.args(["--endpoints", &gateway.url(), "--dial-timeout=50s", "--command-timeout=50s"]);
        command.env("ETCDCTL_API", "3").args(words.split(' '));
        let output = run(command, b"")?;
        ensure!(output.status == 0, "etcdctl {words}: {output:?}");
        Ok(output.text().to_owned())
    };
    assert_eq!(etcdctl("put colour blue")?, "OK\n");
    kill_leader(&mut cluster)?;
    assert_eq!(etcdctl("put colour red --prev-kv")?, "OK\ncolour\nblue\n");
    assert_eq!(etcdctl("get colour")?, "colour\nred\n");
    Ok(())
}
