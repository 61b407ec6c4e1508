//! Tests that one member's lack of memory does not affect the cluster. etcd is the control.

use std::process::Command;
use std::thread;

use anyhow::{Context, Result, ensure};
use kv_gateway::api::{CompactionRequest, RangeRequest};
use kvstore_etcd_testkit::grpc_client::GrpcClient;
use kvstore_testkit::cgroup::Cgroup;
use kvstore_testkit::lxc::Meminfo;

use crate::harness::{KV_ETCD, Member, READY, leader, new_cluster, output_of};

const SMALL_BYTES: u64 = 256 << 20;
const VALUE_BYTES: usize = 100_000;
const DOES_NOT_FIT: &str = "probably does not fit";

/// Returns a cgroup of [`SMALL_BYTES`] with this number, or skips the test.
fn small_cgroup(number: usize) -> Cgroup {
    Cgroup::create(number, SMALL_BYTES)
        .unwrap_or_else(|| kvstore_testkit::skip("it needs to create a cgroup"))
}

/// Returns three members that are not running. Their files are on disk, because files in memory
/// would count towards their cgroups.
fn members_of(program: &str) -> Result<Vec<Member>> {
    new_cluster(3, |member| {
        member.program = program.into();
        member.directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
        member.add_options(&["--heartbeat-interval=200", "--election-timeout=4000"]);
        Ok(())
    })
}

fn wait_until_ready(members: &[Member]) -> Result<()> {
    members.iter().try_for_each(|member| member.wait_for_log(READY).map(drop))
}

/// Stores this many megabytes, and returns the number of keys.
fn fill(member: &Member, megabytes: usize) -> Result<usize> {
    let keys = megabytes * 1_000_000 / VALUE_BYTES;
    let value = "v".repeat(VALUE_BYTES);
    (0..keys).try_for_each(|key| member.put(&format!("data/{key}"), &value).map(drop))?;
    Ok(keys)
}

/// Returns how many of the lists have succeeded.
fn check_that_lists_on_a_follower_stop_no_put(program: &str, first_cgroup: usize) -> Result<usize> {
    let cgroups = [0, 1, 2].map(|index| small_cgroup(first_cgroup + index));
    let mut members = members_of(program)?;
    for (member, cgroup) in members.iter_mut().zip(&cgroups) {
        member.spawn_command(&mut cgroup.wrap(&member.command()))?;
    }
    wait_until_ready(&members)?;
    let leading = leader(&members)?;
    let (leader, follower) = (&members[leading], &members[(leading + 1) % 3]);
    let keys = fill(leader, 45)?;
    let first = leader.put("old", "first")?;
    for _ in 0..20 {
        leader.put("old", &"v".repeat(VALUE_BYTES))?;
    }

    let all = RangeRequest { key: "data/".into(), range_end: "data0".into(), ..Default::default() };
    let url = follower.client_url();
    let list = || -> Result<bool> {
        let mut client = GrpcClient::connect(&url, None)?;
        Ok(client.call(&all)?.kvs.len() == keys)
    };
    let lists = thread::scope(|scope| -> Result<usize> {
        let readers =
            [(); 8].map(|()| scope.spawn(|| (0..4).filter(|_| list().unwrap_or(false)).count()));
        while !readers.iter().all(|reader| reader.is_finished()) {
            leader.put("new", "value").context("a put has failed during the lists")?;
        }
        Ok(readers.into_iter().map(|reader| reader.join().unwrap()).sum())
    })?;
    let old = RangeRequest { key: "old".into(), revision: first, ..Default::default() };
    leader.client()?.call(&old).context("the history is gone")?;
    println!("{lists} of 32 lists have succeeded; the follower runs: {}", follower.is_running());
    Ok(if follower.is_running() { lists } else { 0 })
}

fn check_that_a_small_member_stops_no_put(program: &str, cgroup: usize) -> Result<String> {
    let cgroup = small_cgroup(cgroup);
    let mut members = members_of(program)?;
    members.iter_mut().try_for_each(Member::spawn)?;
    wait_until_ready(&members)?;
    let leading = leader(&members)?;
    fill(&members[leading], 80)?;

    let small = (leading + 1) % 3;
    members[small].terminate()?;
    let mut command = cgroup.wrap(&members[small].command());
    members[small].spawn_command(&mut command)?;
    members[small].wait_for_log(READY)?;
    members[small].put("through the small member", "value")?;
    members[leading].put("while it runs", "value")?;
    members[small].terminate()?;
    members[leading].put("after it has stopped", "value")?;
    Ok(members[small].log())
}

#[test]
fn lists_on_a_follower_stop_no_put_and_drop_no_history() -> Result<()> {
    let lists = check_that_lists_on_a_follower_stop_no_put(KV_ETCD, 10)?;
    ensure!(lists > 0, "the follower has died, or has served no list");
    Ok(())
}

/// The kernel may kill etcd's follower, which holds all results at the same time.
#[test]
fn lists_on_a_follower_of_etcd_stop_no_put_and_drop_no_history() -> Result<()> {
    kvstore_testkit::require_etcd();
    check_that_lists_on_a_follower_stop_no_put("etcd", 20).map(drop)
}

#[test]
fn member_that_restarts_with_too_little_memory_stops_no_put_and_says_what_it_needs() -> Result<()> {
    let log = check_that_a_small_member_stops_no_put(KV_ETCD, 30)?;
    ensure!(log.contains("this node can hold only 57.0 MiB of the quota"));
    Ok(())
}

#[test]
fn etcd_that_restarts_with_little_memory_stops_no_put() -> Result<()> {
    kvstore_testkit::require_etcd();
    check_that_a_small_member_stops_no_put("etcd", 40).map(drop)
}

/// Overwrites one key with more data than fits in the container, and restarts the member. etcd is
/// no control here, because it does not survive these puts in that container.
#[test]
fn member_in_lxc_keeps_a_history_that_fits() -> Result<()> {
    let (cgroup, meminfo) = (small_cgroup(50), Meminfo::create(SMALL_BYTES)?);
    let mut member = Member::new("m0")?;
    member.directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
    let start = |member: &mut Member| {
        member.spawn_command(&mut cgroup.wrap(&meminfo.wrap(&member.command())))?;
        member.wait_for_log(READY)
    };
    start(&mut member)?;
    let value = "v".repeat(VALUE_BYTES);
    (0..3_000).try_for_each(|_| member.put("key", &value).map(drop))?;
    member.kill()?;
    start(&mut member)?;
    ensure!(member.get("key")? == Some(value) && !member.log().contains(DOES_NOT_FIT));
    Ok(())
}

#[test]
fn member_follows_its_limit_and_warns_of_its_history_until_a_compaction() -> Result<()> {
    let meminfo = Meminfo::create(1 << 30)?;
    let mut member = Member::new("m0")?;
    let start = |member: &mut Member| {
        member.spawn_command(&mut meminfo.wrap(&member.command()))?;
        member.wait_for_log(READY)
    };
    start(&mut member)?;
    let value = "v".repeat(VALUE_BYTES);
    let revision = (0..500).try_fold(0, |_, _| member.put("key", &value))?;
    meminfo.set(64 << 20)?;
    member.wait_for_log("the memory limit has changed from 1024.0 MiB to 64.0 MiB")?;
    member.terminate()?;
    start(&mut member)?;
    ensure!(member.log().contains(DOES_NOT_FIT));

    member.client()?.call(&CompactionRequest { revision, physical: true })?;
    let mut snapshot = Command::new(kvstore_testkit::binary("kv_client"));
    output_of(snapshot.args(["--endpoints", &member.client_url(), "snapshot"]))?;
    member.terminate()?;
    start(&mut member)?;
    ensure!(member.get("key")? == Some(value) && !member.log().contains(DOES_NOT_FIT));
    Ok(())
}
