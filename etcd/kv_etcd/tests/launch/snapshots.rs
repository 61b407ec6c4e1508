//! Tests the snapshots that an operator saves around an outage.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use kv_gateway::api::{CompactionRequest, RangeRequest, StatusRequest};
use kvstore_testkit::setup::{eventually, program};

use crate::harness::{KV_ETCD, Member, initial_cluster, output_of, running};

/// Saves a snapshot of `member`, and returns its path.
pub(crate) fn save(member: &Member) -> Result<String> {
    let path = member.directory.path().join("snapshot").display().to_string();
    member.etcdctl(&["snapshot", "save", &path]).map(|_| path)
}

/// Replaces the data of a stopped member by `snapshot`, and starts it as a cluster of one.
pub(crate) fn start_from(member: &mut Member, snapshot: &str, options: &[&str]) -> Result<()> {
    _ = fs::remove_dir_all(member.data_dir());
    let mut command = Command::new("etcdutl");
    command
        .args(["snapshot", "restore", snapshot, "--name", &member.name, "--data-dir"])
        .arg(member.data_dir());
    command.args(["--initial-cluster", &initial_cluster([&*member])]);
    output_of(command.args(["--initial-advertise-peer-urls", &member.peer_url()]).args(options))?;
    member.start()
}

fn revision(member: &Member) -> Result<i64> {
    Ok(member.client()?.call(&StatusRequest {})?.header.context("no header")?.revision)
}

#[test]
fn bumped_revision_rises_through_a_chain_of_restores_in_both_directions() -> Result<()> {
    let mut member = Member::new("m0")?;
    member.add_options(&["--heartbeat-interval=10", "--election-timeout=50"]).start()?;
    member.put("key", "saved")?;
    for next in [KV_ETCD, KV_ETCD, "etcd", "etcd", KV_ETCD, "etcd"] {
        let snapshot = save(&member)?;
        let saved = revision(&member)?;
        let seen = member.put("key", "lost")?;
        member.client()?.call(&CompactionRequest { revision: seen, physical: true })?;
        member.kill()?;
        member.program = next.into();
        start_from(&mut member, &snapshot, &["--bump-revision=1000", "--mark-compacted"])?;
        assert!(revision(&member)? >= saved + 1000, "{next} did not count from revision {saved}");
        let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        let pairs = member.client()?.call(&all)?.kvs;
        assert_eq!(Vec::from_iter(pairs.into_iter().map(|pair| pair.value)), ["saved"]);
    }
    Ok(())
}

#[test]
fn retry_is_recognised_after_a_restore_with_etcdutl_even_if_etcd_has_run_in_between() -> Result<()>
{
    let mut member = running(1)?.remove(0);
    let put = |member: &Member| {
        let mut command = Command::new(kvstore_testkit::binary("kv_client"));
        command.args(["--endpoints", &member.client_url(), "put", "key", "first"]);
        output_of(command.args(["--client-id", "job", "--seq", "1"]))
    };
    assert_eq!(put(&member)?.trim(), "OK");
    member.put("key", "later")?;
    for next in [KV_ETCD, "etcd", KV_ETCD] {
        let snapshot = save(&member)?;
        member.kill()?;
        member.program = next.into();
        start_from(&mut member, &snapshot, &[])?;
        if next == KV_ETCD {
            assert_eq!(put(&member)?.trim(), "OK (cached)");
        }
        assert_eq!(member.get("key")?.as_deref(), Some("later"));
    }
    Ok(())
}

#[test]
fn member_without_a_leader_saves_no_snapshot_and_names_the_ways_to_keep_its_data() -> Result<()> {
    let mut members = running(2)?;
    members[0].put("key", "saved")?;
    members[1].kill()?;
    let survivor = &mut members[0];
    let assert_refused = |member: &Member| {
        let error = format!("{:#}", save(member).expect_err("the member has no leader"));
        assert!(error.contains("copy its data directory"), "{error}");
        assert!(error.contains("force a new cluster"), "{error}");
        assert!(!member.directory.path().join("snapshot").exists());
    };
    assert_refused(survivor);
    survivor.kill()?;
    survivor.spawn()?;
    assert_eq!(eventually("a status", || revision(survivor).ok())?, 0, "the revision is unknown");
    assert_refused(survivor);

    survivor.kill()?;
    survivor.add_options(&["--force-new-cluster"]).start()?;
    assert_eq!(survivor.get("key")?.as_deref(), Some("saved"));
    Ok(())
}

#[test]
fn directory_that_kvstore_restores_from_a_snapshot_starts_and_grows() -> Result<()> {
    let mut members = running(1)?;
    let written = members[0].put("key", "saved")?;
    let snapshot = save(&members[0])?;
    let restored = &mut members[0];
    restored.kill()?;
    fs::remove_dir_all(restored.data_dir())?;
    let mut restore = Command::new(program());
    restore.args([
        "restore",
        &snapshot,
        "--id",
        "1",
        "--port",
        &restored.peer_port.number().to_string(),
    ]);
    output_of(restore.arg("--data-dir").arg(restored.data_dir().join("member/kvstore")))?;
    restored.start()?;
    assert!(revision(restored)? > written + (1 << 30), "the revision comes from the clock");

    let mut new = Member::new("new")?;
    restored.etcdctl(&["member", "add", "new", "--peer-urls", &new.peer_url()])?;
    let all = initial_cluster([&*restored, &new]);
    new.add_options(&["--initial-cluster", &all, "--initial-cluster-state", "existing"]).start()?;
    assert_eq!(new.get("key")?.as_deref(), Some("saved"));
    Ok(())
}

#[test]
fn kvstore_inspects_and_restores_the_data_directory_of_a_member() -> Result<()> {
    let mut members = running(1)?;
    members[0].put("key", "saved")?;
    members[0].kill()?;
    let data = members[0].data_dir();
    let inspect = |path: &Path| output_of(Command::new(program()).arg("inspect").arg(path));
    let restore = |path: &Path, target: &Member| {
        let mut command = Command::new(program());
        command.arg("restore").arg(path).args(["--id", "1", "--port"]);
        command.arg(target.peer_port.number().to_string());
        output_of(command.arg("--data-dir").arg(target.data_dir().join("member/kvstore")))
    };
    let report = inspect(&data.join("member/kvstore"))?;
    for path in [data.clone(), data.join("member")] {
        assert_eq!(inspect(&path)?, report);
        let mut restored = Member::new("restored")?;
        restore(&path, &restored)?;
        restored.start()?;
        assert_eq!(restored.get("key")?.as_deref(), Some("saved"));
    }

    let assert_both_fail_with = |advice: &str| {
        for result in [inspect(&data), restore(&data, &Member::new("unused")?)] {
            let error = format!("{:#}", result.expect_err("there is no data of a node"));
            assert!(error.contains("no cluster data") && error.contains(advice), "{error}");
        }
        Ok(())
    };
    fs::remove_dir_all(data.join("member"))?;
    assert_both_fail_with("its disk is mounted")?;
    fs::create_dir_all(data.join("member/snap"))?;
    fs::write(data.join("member/snap/db"), "")?;
    assert_both_fail_with("member/snap/db instead")
}
