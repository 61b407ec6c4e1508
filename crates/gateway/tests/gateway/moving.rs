//! Tests `kv_gateway move` and `--standby` against a real etcd.

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Result, ensure};
use kv_gateway::api::*;
use kv_gateway::grpc_client::{ClientLimits, GrpcClient};
use kvstore_client::unstable::Admin;
use kvstore_client::{Error, StoreError};
use kvstore_core::wire::client::FollowStage;
use kvstore_core::wire::{MAX_KEY_BYTES, MAX_VALUE_BYTES};
use kvstore_support::local_cluster::{Cluster, free_ports};
use rustix::process::Signal;
use tempfile::TempDir;
use testkit::setup::{CALM, bootstrapped, bootstrapped_with, eventually, running};
use testkit::{require_etcd, skip_for_missing};

use crate::access::{AccessFile, Session, user};
use crate::certificates::{Files, words};
use crate::clients::Process;
use crate::differential::generator::{Generator, is_temporary};
use crate::harness::{Etcd, GATEWAY, Gateway, endpoints, kill_leader};
use crate::security::Certificates;
use crate::snapshots::{Contents, delete, put, restore_kvstore, resume_watch, revision, run, save};

/// Debian's etcd, which is older than the one in `PATH`.
const OLD_ETCD: &str = "/usr/bin/etcd";
const GUIDE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/operating/moving.md");
const CAUGHT_UP: &str = "caught up at revision";
const ETCD_IN_CHARGE: &str = "\netcd is in charge.";
const NEITHER: &str = "\nNeither store accepts writes";
const UNDONE: &str = "The switch is undone";

/// Starts `kv_gateway move STEP`.
fn start(step: &str, etcd: &Etcd, cluster: &Cluster, options: &[&str]) -> Result<Process> {
    let mut command = Command::new(GATEWAY);
    command.args([
        "move",
        step,
        "--from",
        &etcd.urls().join(","),
        "--endpoints",
        &endpoints(cluster).join(","),
    ]);
    command.args(options);
    Process::start(command)
}

/// Starts `move follow`, and waits until it has caught up.
fn follow(etcd: &Etcd, cluster: &Cluster, options: &[&str]) -> Result<Process> {
    let mut follower = start("follow", etcd, cluster, options)?;
    follower.wait_for(CAUGHT_UP)?;
    Ok(follower)
}

/// Starts `move switch`, with enough time for `command` on a busy machine.
fn switch(etcd: &Etcd, cluster: &Cluster, command: &str) -> Result<Process> {
    start("switch", etcd, cluster, &["--stop-etcd", command, "--stop-timeout", "60"])
}

/// Requires the process to fail with an output that has each of `texts`.
fn fails(process: Result<Process>, texts: &[&str]) -> Result<()> {
    let (status, output) = process?.wait_for_exit()?;
    ensure!(status.code() == Some(1) && texts.iter().all(|text| output.contains(text)), "{status}: {output}");
    Ok(())
}

fn stage(cluster: &Cluster) -> Result<Option<FollowStage>> {
    Ok(cluster.client()?.following()?.value.map(|following| following.stage))
}

fn connect(url: &str) -> Result<GrpcClient> {
    eventually("a gateway that listens", || GrpcClient::connect(url, None).ok())
}

fn all_keys(revision: i64) -> RangeRequest {
    RangeRequest { key: "\0".into(), range_end: "\0".into(), revision, ..Default::default() }
}

/// Sends those of `count` random requests that can change the store, except compactions.
fn write_randomly(client: &mut GrpcClient, generator: &mut Generator, count: usize) {
    for _ in 0..count {
        let header = match generator.request() {
            Request::Put(put) => client.call(&put).map(|response| response.header),
            Request::DeleteRange(delete) => client.call(&delete).map(|response| response.header),
            Request::Txn(txn) => client.call(&txn).map(|response| response.header),
            Request::LeaseRevoke(revoke) => client.call(&revoke).map(|response| response.header),
            Request::LeaseGrant(grant) if !is_temporary(&grant) => {
                client.call(&grant).map(|response| response.header)
            }
            _ => continue,
        };
        // Many of the requests are invalid on purpose.
        generator.revision = header.map_or(generator.revision, revision);
    }
}

/// Creates revisions that exceed a step in their number of changes, or in their size.
fn write_large_revisions(client: &mut GrpcClient) -> Result<()> {
    let nested = |group: usize| {
        let operation = |number| RequestOp {
            request_put: Some(
                put(format!("large/{number}/{group}"), "x", 99 * (group % 10).min(1) as i64).into(),
            ),
            ..Default::default()
        };
        let txn = TxnRequest { success: (0..64).map(operation).collect(), ..Default::default() };
        RequestOp { request_txn: Some(txn.into()), ..Default::default() }
    };
    client.call(&LeaseGrantRequest { id: 99, ttl: 3600 })?;
    client.call(&TxnRequest { success: (0..80).map(nested).collect(), ..Default::default() })?;
    client.call(&LeaseRevokeRequest { id: 99 })?;
    let value = |key| RequestOp {
        request_put: Some(put(key, vec![7; MAX_VALUE_BYTES], 0).into()),
        ..Default::default()
    };
    client.call(&TxnRequest {
        success: ["large/a", "large/b", "large/c"].map(value).into(),
        ..Default::default()
    })?;
    client.call(&delete("large/", "large0"))?;
    Ok(())
}

fn move_random_workload(program: &str, seed: u64) -> Result<()> {
    let options = ["--max-txn-ops=1000", "--max-request-bytes=5000000"];
    let (etcd, cluster) = (Etcd::start_program(program, 1, &options, None)?, bootstrapped(1)?);
    let (mut client, mut generator) = (etcd.client()?, Generator::new(seed));
    write_randomly(&mut client, &mut generator, 100);
    let oldest = revision(client.call(&delete("\0", "b"))?.header);
    client.call(&CompactionRequest { revision: oldest, physical: true })?;
    write_randomly(&mut client, &mut generator, 100);
    for _ in 0..2 {
        // It is killed while it applies the large revisions.
        let _follower = follow(&etcd, &cluster, &[])?;
        write_randomly(&mut client, &mut generator, 150);
        write_large_revisions(&mut client)?;
    }
    write_randomly(&mut client, &mut generator, 100);
    let mut follower = follow(&etcd, &cluster, &[])?;

    let gateway = Gateway::start(&cluster)?;
    let mut mirror = gateway.client()?;
    let newest = revision(client.call(&all_keys(0))?.header);
    assert!(newest > oldest + 100, "only {newest} revisions");
    for revision in oldest..=newest {
        let [theirs, ours] = [&mut client, &mut mirror].map(|client| client.call(&all_keys(revision)));
        ensure!(theirs?.kvs == ours?.kvs, "the stores differ at revision {revision}");
    }
    // The copy lacks the deletes of its own revision.
    assert!(resume_watch(&mut mirror, oldest)?.canceled);
    assert_eq!(mirror.call(&all_keys(oldest - 1)), Err(Status::COMPACTED));
    assert_eq!(mirror.call(&put("a", "", 0)).unwrap_err().code, Code::FAILED_PRECONDITION);

    // No event announces this lease.
    client.call(&LeaseGrantRequest { id: 77, ttl: 777 })?;
    let contents = Contents::read(&mut client)?;
    let _standby = Gateway::stand_by(&cluster, &etcd, &[])?;
    switch(&etcd, &cluster, &etcd.kill_command(&[0]))?.finish()?;
    follower.finish()?;
    assert!(Contents::read(&mut mirror)? == contents);
    assert_eq!(revision(mirror.call(&put("a", "", 77))?.header), newest + 1);
    fails(start("follow", &etcd, &cluster, &[]), &["follows only once", "kvstore is in charge"])
}

#[test]
fn stores_are_equal_at_every_revision_after_a_random_workload() -> Result<()> {
    require_etcd();
    move_random_workload("etcd", 1)
}

#[test]
fn older_etcd_moves_in_the_same_way() -> Result<()> {
    if !Path::new(OLD_ETCD).exists() {
        skip_for_missing(OLD_ETCD);
    }
    move_random_workload(OLD_ETCD, 2)
}

#[test]
fn etcd_that_was_restored_with_a_bumped_revision_can_be_followed_and_restored() -> Result<()> {
    require_etcd();
    let (original, cluster) = (Etcd::start(1)?, bootstrapped(1)?);
    let file = cluster.directory().join("etcd.db");
    let data = file.with_extension("etcd").display().to_string();
    original.client()?.call(&put("before", "", 0))?;
    save(&original.url(0), &file)?;
    let bump = "--bump-revision 1000 --mark-compacted";
    run("etcdutl", &format!("snapshot restore {} --data-dir {data} {bump}", file.display()))?;
    let etcd = Etcd::start_with(1, &["--data-dir", &data], None)?;

    let _follower = follow(&etcd, &cluster, &[])?;
    assert_eq!(revision(etcd.client()?.call(&put("after", "", 0))?.header), 1003);
    let ours = cluster.client()?;
    eventually("the follower", || ours.get("after").ok()?.value)?;
    save(&etcd.url(0), &file)?;
    for cluster in [&cluster, &restore_kvstore(&file, &[])?.0] {
        assert!(
            Contents::read(&mut Gateway::start(cluster)?.client()?)? == Contents::read(&mut etcd.client()?)?
        );
    }
    Ok(())
}

#[test]
fn changes_that_do_not_grow_the_data_are_followed_near_the_quota() -> Result<()> {
    require_etcd();
    let etcd = Etcd::start(1)?;
    let cluster = bootstrapped_with(1, &[&CALM[..], &["--max-data-bytes", "1048576"]].concat())?;
    let mut client = etcd.client()?;
    client.call(&put("large", vec![0; 900_000], 0))?;
    for round in 0..10 {
        client.call(&put("updated", vec![round; 50_000], 0))?;
        client.call(&put(format!("temporary/{round}"), vec![round; 50_000], 0))?;
        client.call(&delete("t", "u"))?;
    }
    follow(&etcd, &cluster, &[])?;
    assert_eq!(cluster.client()?.get("updated")?.value, Some(vec![9; 50_000].into()));
    Ok(())
}

/// Threads that put new keys through etcd's public addresses, whichever store serves them.
struct Writers {
    shared: Arc<Written>,
    threads: Vec<JoinHandle<()>>,
}

#[derive(Default)]
struct Written {
    acknowledged: Mutex<Vec<(String, i64)>>,
    attempts: AtomicUsize,
    is_stopped: AtomicBool,
}

impl Writers {
    fn start(etcd: &Etcd) -> Self {
        let shared = Arc::<Written>::default();
        let spawn = |url: String| {
            let shared = Arc::clone(&shared);
            thread::spawn(move || {
                let (limits, mut client) =
                    (ClientLimits { timeout: Duration::from_secs(2), ..Default::default() }, None);
                while !shared.is_stopped.load(Ordering::Relaxed) {
                    let key = shared.attempts.fetch_add(1, Ordering::Relaxed).to_string();
                    client = client.or_else(|| GrpcClient::connect_with(&url, None, limits).ok());
                    match client.as_mut().map(|client| client.call(&put(key.clone(), "", 0))) {
                        Some(Ok(response)) => {
                            shared.acknowledged.lock().unwrap().push((key, revision(response.header)))
                        }
                        _ => client = None,
                    }
                    // Leave most of the processor to the servers.
                    thread::sleep(Duration::from_millis(10));
                }
            })
        };
        Self { threads: etcd.urls().into_iter().map(spawn).collect(), shared }
    }

    /// Waits for more writes than can have been in flight.
    fn wait_for_writes(&self) -> Result<()> {
        let count = || self.shared.acknowledged.lock().unwrap().len();
        let target = count() + 2 * self.threads.len();
        eventually("acknowledged writes", || (count() >= target).then_some(()))
    }

    /// Requires `cluster` to have every acknowledged write, with its revision.
    fn check(mut self, cluster: &Cluster) -> Result<()> {
        self.wait_for_writes()?;
        self.shared.is_stopped.store(true, Ordering::Relaxed);
        self.threads.drain(..).for_each(|thread| thread.join().unwrap());
        let pairs = Gateway::start(cluster)?.client()?.call(&all_keys(0))?.kvs;
        for (key, revision) in &*self.shared.acknowledged.lock().unwrap() {
            let stored = pairs
                .binary_search_by(|pair| pair.key[..].cmp(key.as_bytes()))
                .map(|at| pairs[at].mod_revision);
            ensure!(stored == Ok(*revision), "the put of {key} at revision {revision} is lost");
        }
        Ok(())
    }
}

impl Drop for Writers {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
    }
}

#[test]
fn no_write_is_lost_when_a_process_is_killed_at_any_step_of_a_move() -> Result<()> {
    require_etcd();
    let mut etcd = Etcd::start_with(3, &["--heartbeat-interval=50", "--election-timeout=500"], None)?;
    let (mut cluster, _) = running(3)?;
    let _gateways = Gateway::stand_by(&cluster, &etcd, &[])?;
    let writers = Writers::start(&etcd);
    writers.wait_for_writes()?;
    // A gateway must not take the address of a member that restarts.
    etcd.restart(&[0])?;
    start("follow", &etcd, &cluster, &[])?.wait_for("copying")?;
    let mut follower = follow(&etcd, &cluster, &[])?;
    kill_leader(&mut cluster)?;
    etcd.restart(&[etcd.leader()?])?;
    writers.wait_for_writes()?;
    let (newest, client) = (revision(etcd.client()?.call(&all_keys(0))?.header), cluster.client()?);
    eventually("the follower", || {
        client.history().ok().filter(|reply| reply.revision.0.cast_signed() >= newest)
    })?;

    for step in ["both stores have the same", "etcd rejects writes", "the cluster has all writes"] {
        for victim in ["switch", "kvstore's leader", "etcd's leader"] {
            println!("killing the {victim} after {step:?}");
            let etcd_leader = etcd.leader()?;
            let mut first = switch(&etcd, &cluster, "false")?;
            first.wait_for(step)?;
            match victim {
                "switch" => first.signal(Signal::KILL)?,
                "kvstore's leader" => kill_leader(&mut cluster)?,
                _ => etcd.restart(&[etcd_leader])?,
            }
            first.wait_for_exit()?;
            if stage(&cluster)? != Some(FollowStage::Following) {
                fails(switch(&etcd, &cluster, "false"), &[UNDONE, ETCD_IN_CHARGE])?;
            }
            assert_eq!(client.put("a", "").unwrap_err(), Error::Store(StoreError::Following));
            writers.wait_for_writes()?;
        }
    }
    follower.finish()?;

    // The switch is killed while it is sealed, first before etcd is stopped and then after.
    let (_, output) = switch(&etcd, &cluster, "kill -KILL $PPID")?.wait_for_exit()?;
    assert_eq!(stage(&cluster)?, Some(FollowStage::Sealed), "{output}");
    // etcd raises this alarm by itself if a put exceeds its quota. It must not let deletes through the fence.
    let mut no_space =
        AlarmRequest { action: AlarmAction::Activate as i32, member_id: 7, alarm: AlarmType::NoSpace as i32 };
    etcd.client()?.call(&no_space)?;
    assert_eq!(etcd.client()?.call(&delete("\0", "\0")).unwrap_err().code, Code::DATA_LOSS);
    no_space.action = AlarmAction::Deactivate as i32;
    etcd.client()?.call(&no_space)?;
    fails(start("follow", &etcd, &cluster, &[]), &["a switch has begun", NEITHER])?;
    start("switch", &etcd, &cluster, &["--undo"])?.finish()?;
    writers.wait_for_writes()?;
    assert_eq!(etcd.client()?.call(&AlarmRequest::default())?.alarms, []);
    switch(&etcd, &cluster, &format!("{} $PPID", etcd.kill_command(&[0, 1, 2])))?.wait_for_exit()?;
    assert_eq!(stage(&cluster)?, Some(FollowStage::Sealed));
    let mut last = switch(&etcd, &cluster, "false")?;
    last.wait_for("etcd has left")?;
    kill_leader(&mut cluster)?;
    last.finish()?;
    switch(&etcd, &cluster, "false")?.finish()?;
    writers.check(&cluster)
}

#[test]
fn command_that_hangs_or_stops_only_some_members_leaves_one_store_in_charge() -> Result<()> {
    require_etcd();
    let mut etcd = Etcd::start_with(3, &["--heartbeat-interval=50", "--election-timeout=500"], None)?;
    let cluster = bootstrapped(1)?;
    let _gateways = Gateway::stand_by(&cluster, &etcd, &[])?;
    let writers = Writers::start(&etcd);
    fails(switch(&etcd, &cluster, "true"), &["Run `move follow` first", ETCD_IN_CHARGE])?;
    follow(&etcd, &cluster, &[])?;
    let impatient = |etcd: &Etcd, command: &str| {
        start("switch", etcd, &cluster, &["--stop-etcd", command, "--stop-timeout=1"])
    };
    fails(impatient(&etcd, "sleep 60"), &["did not exit within 1 s", UNDONE, ETCD_IN_CHARGE])?;
    writers.wait_for_writes()?;

    let follower = (etcd.leader()? + 1) % 3;
    // The undo must find the other members by itself.
    let mut command = Command::new(GATEWAY);
    command.args(["move", "switch", "--from", &etcd.url(follower), "--endpoints", &cluster.endpoint(0)]);
    command.args(["--stop-timeout=1", "--stop-etcd", &etcd.kill_command(&[follower])]);
    fails(Process::start(command), &["--stop-etcd", UNDONE, ETCD_IN_CHARGE])?;
    writers.wait_for_writes()?;
    etcd.restart(&[follower])?;

    fails(impatient(&etcd, &etcd.kill_command(&[0, 1])), &["--stop-etcd", "could not be undone", NEITHER])?;
    switch(&etcd, &cluster, &etcd.kill_command(&[2]))?.finish()?;
    writers.check(&cluster)
}

#[test]
fn member_that_has_closed_its_port_but_still_renews_leases_is_not_replaced() -> Result<()> {
    require_etcd();
    // With a separate port for HTTP, a member that gets SIGTERM serves its open streams for 5 s and two election timeouts.
    let port = free_ports(1)?.remove(0);
    let http = format!("--listen-client-http-urls=http://127.0.0.1:{}", port.number());
    let (etcd, cluster) = (Etcd::start_with(1, &[&http], None)?, bootstrapped(1)?);
    let _gateways = Gateway::stand_by(&cluster, &etcd, &[])?;
    let mut holder = etcd.client()?;
    holder.call(&LeaseGrantRequest { id: 7, ttl: 3600 })?;
    let mut stream = holder.open()?;
    let mut renews = move || {
        let sent = holder.send(&mut stream, &LeaseKeepAliveRequest { id: 7 });
        matches!(sent.and_then(|()| holder.receive(&mut stream)), Ok(Some(_)))
    };
    assert!(renews());
    follow(&etcd, &cluster, &[])?;

    // The second switch cannot ask etcd for its addresses.
    let terminate = etcd.kill_command(&[0]).replace("KILL", "TERM");
    switch(&etcd, &cluster, &format!("{terminate}; kill -KILL $PPID"))?.wait_for_exit()?;
    eventually("a closed client port", || etcd.client().err())?;
    let mut second = switch(&etcd, &cluster, "true")?;
    let ours = cluster.client()?;
    eventually("the end of the switch", || ours.put("lock", "").ok())?;
    assert!(!renews(), "etcd renews a lease although kvstore accepts writes");
    second.finish()
}

#[test]
fn standby_with_the_address_of_another_machine_does_not_start() -> Result<()> {
    let mut command = Command::new(GATEWAY);
    command.args(["--standby", "--port=1", "--insecure", "--listen=203.0.113.1:2379"]);
    let mut standby = Process::start(command)?;
    assert!(standby.wait_for("203.0.113.1:2379")?.contains("cannot listen"));
    fails(Ok(standby), &[])
}

#[test]
fn switch_needs_a_running_standby_that_may_save_snapshots() -> Result<()> {
    require_etcd();
    let (mut etcd, certificates) = (Etcd::start(1)?, Certificates::new()?);
    certificates.issue("gateway 127.0.0.1 --name writer --can write")?;
    certificates.issue("gateway 127.0.0.1 --name member --can admin")?;
    let cluster = certificates.start_node()?;
    let [admin, writer, member] =
        ["admin", "writer", "member"].map(|name| format!("--tls={}", certificates.pem(name)));
    let mut follower = follow(&etcd, &cluster, &[&admin])?;
    let stop = etcd.kill_command(&[0]);
    let switch = || start("switch", &etcd, &cluster, &[&admin, "--stop-etcd", &stop, "--stop-timeout=60"]);

    let mut gateways = Gateway::stand_by(&cluster, &etcd, &[&writer])?;
    gateways[0].wait_for_log("the move is in the stage")?;
    fails(start("check", &etcd, &cluster, &[&admin]), &["OBSTACLE", "--can admin"])?;
    fails(switch(), &["--can admin", ETCD_IN_CHARGE])?;
    // The leader still has the announcement of this gateway.
    drop(gateways);
    fails(switch(), &["no gateway stands by for", ETCD_IN_CHARGE])?;
    etcd.client()?.call(&put("a", "", 0))?;

    let gateways = Gateway::stand_by(&cluster, &etcd, &[&member])?;
    switch()?.finish()?;
    follower.finish()?;
    save(&etcd.url(0), &cluster.directory().join("backup.db"))?;

    // An etcd that its supervisor has restarted must not pass for a gateway.
    drop(gateways);
    etcd.restart(&[0])?;
    fails(start("switch", &etcd, &cluster, &[&admin, "--stop-etcd=true"]), &["etcd has started again"])
}

#[test]
fn standby_takes_over_with_its_current_users_although_its_http_address_is_in_use() -> Result<()> {
    require_etcd();
    let (etcd, cluster, port) = (Etcd::start(1)?, bootstrapped(1)?, free_ports(1)?.remove(0));
    let (access, http) = (AccessFile::new(&user("removed", ""))?, format!("127.0.0.1:{}", port.number()));
    let occupant = TcpListener::bind(&http)?;
    let mut gateway =
        Gateway::stand_by(&cluster, &etcd, &["--access", &access.path(), "--http", &http])?.remove(0);
    access.write(&user("added", ""))?;
    follow(&etcd, &cluster, &[])?;
    gateway.wait_for_log("reloaded --access")?;
    switch(&etcd, &cluster, &etcd.kill_command(&[0]))?.finish()?;
    Session::log_in(gateway.client()?, "added")?;
    assert!(Session::log_in(gateway.client()?, "removed").is_err());
    drop(occupant);
    eventually("the listener for probes", || TcpStream::connect(&http).ok()).map(drop)
}

#[test]
fn second_cluster_neither_removes_the_fence_of_the_first_nor_switches_beside_it() -> Result<()> {
    require_etcd();
    let (etcd, first, second) = (Etcd::start(1)?, bootstrapped(1)?, bootstrapped(1)?);
    let _gateways = Gateway::stand_by(&first, &etcd, &[])?;
    follow(&etcd, &first, &[])?;
    follow(&etcd, &second, &[])?;
    switch(&etcd, &first, "kill -KILL $PPID")?.wait_for_exit()?;
    fails(start("switch", &etcd, &second, &["--undo"]), &["another kvstore cluster"])?;
    fails(switch(&etcd, &second, "true"), &["another kvstore cluster"])?;
    assert_eq!(etcd.client()?.call(&put("a", "", 0)).unwrap_err().code, Code::DATA_LOSS);
    Ok(())
}

#[test]
fn each_obstacle_is_explained_and_leaves_etcd_in_charge() -> Result<()> {
    require_etcd();
    let (etcd, other) = (Etcd::start(1)?, Etcd::start(1)?);
    let cluster = bootstrapped_with(1, &[&CALM[..], &["--max-data-bytes", "1048576"]].concat())?;
    let (mut client, ours) = (etcd.client()?, cluster.client()?);
    let _gateways = Gateway::stand_by(&cluster, &etcd, &[])?;
    let both_fail = |texts: [&str; 2]| {
        fails(start("check", &etcd, &cluster, &[]), &["OBSTACLE", texts[0], ETCD_IN_CHARGE])?;
        fails(start("follow", &etcd, &cluster, &["--copy-again", "--history=0"]), &[texts[1], ETCD_IN_CHARGE])
    };
    ours.put("a", "")?;
    both_fail(["not empty"; 2])?;
    ours.delete("a")?;
    // The cluster's revision never goes back, so it must not be ahead of etcd's.
    fails(start("follow", &etcd, &cluster, &[]), &["already at 3", ETCD_IN_CHARGE])?;
    (0..2).try_for_each(|_| client.call(&put("a", "", 0)).map(drop))?;

    client.call(&put(vec![b'k'; MAX_KEY_BYTES + 1], "", 0))?;
    both_fail(["has 4097 bytes"; 2])?;
    client.call(&delete("k", "l"))?;
    client.call(&put("large", vec![0; 1_200_000], 0))?;
    both_fail(["raise --max-data-bytes", "Raise --max-data-bytes"])?;
    fails(switch(&etcd, &cluster, "true"), &["not complete", ETCD_IN_CHARGE])?;
    client.call(&delete("large", ""))?;
    start("check", &etcd, &cluster, &[])?.finish()?;

    let first = follow(&etcd, &cluster, &["--history=0"]);
    fails(switch(&etcd, &cluster, "true"), &["--short-history", ETCD_IN_CHARGE])?;
    fails(start("follow", &other, &cluster, &[]), &["belongs to the cluster", ETCD_IN_CHARGE])?;
    let second = follow(&etcd, &cluster, &[])?;
    fails(first, &["another `move follow` has taken over", ETCD_IN_CHARGE])?;
    drop(second);

    client.call(&delete("a", ""))?;
    let newest = revision(client.call(&put("b", "", 0))?.header);
    client.call(&CompactionRequest { revision: newest, physical: true })?;
    fails(switch(&etcd, &cluster, "true"), &["etcd has compacted", ETCD_IN_CHARGE])?;
    let mut follower = start("follow", &etcd, &cluster, &[])?;
    follower.wait_for("the copy starts again")?;
    follower.wait_for(CAUGHT_UP)?;
    assert_eq!((ours.get("a")?.value, ours.get("b")?.revision.0), (None, newest.cast_unsigned()));

    let corrupt =
        AlarmRequest { action: AlarmAction::Activate as i32, member_id: 7, alarm: AlarmType::Corrupt as i32 };
    client.call(&corrupt)?;
    fails(switch(&etcd, &cluster, "true"), &["member 7 has a CORRUPT alarm", ETCD_IN_CHARGE])
}

#[test]
fn etcd_with_certificates_and_passwords_is_fenced_only_on_a_private_port() -> Result<()> {
    require_etcd();
    let files = Files::new();
    let tls = files.options("--cert-file @sec1.crt --key-file @sec1.key --trusted-ca-file @ca.crt");
    let mut etcd = Etcd::start_with(
        1,
        &[&words(&tls)[..], &["--bcrypt-cost=4"]].concat(),
        Some(files.of_client(Some("alice"))),
    )?;
    let certificates = files.options("--cacert @ca.crt --cert @alice.crt --key @alice.key");
    let commands = "put /service/a 1;user add root:root-secret;user grant-role root root;user add app:app-secret;\
        role add app;role grant-permission app --prefix readwrite /service/;role grant-permission app read single;\
        user grant-role app app;auth enable";
    for words in commands.split(';') {
        let mut command = Command::new("etcdctl");
        command.args(["--endpoints", &etcd.url(0)]).args(&certificates).args(words.split(' '));
        Process::start(command)?.finish()?;
    }
    let cluster = bootstrapped(1)?;
    let as_user = |user| [&words(&certificates)[..], &["--user", user]].concat();
    fails(
        start("follow", &etcd, &cluster, &as_user("root:wrong")),
        &["authentication failed", ETCD_IN_CHARGE],
    )?;
    fails(
        start("follow", &etcd, &cluster, &as_user("app:app-secret")),
        &["permission denied", ETCD_IN_CHARGE],
    )?;
    let root = as_user("root:root-secret");
    let (status, report) = start("check", &etcd, &cluster, &root)?.wait_for_exit()?;
    ensure!(
        status.success() && report.contains("--client-cert-auth") && report.contains("the range at single"),
        "{report}"
    );
    let draft = &report[report.find("[[user]]").unwrap()..];
    let hash = user("app", "").lines().nth(2).unwrap().to_owned();
    let access = AccessFile::new(&draft.replacen("# password_hash = \"\"", &hash, 1))?;
    for (options, obstacle) in [
        ("", "Give it the member's --cert-file"),
        ("--cert-file @elsewhere.crt --key-file @elsewhere.key", "would reject its --cert-file"),
        ("--cert-file @sec1.crt --key-file @sec1.key", "Give it --access"),
    ] {
        let mut wrong = Gateway::stand_by(&cluster, &etcd, &words(&files.options(options)))?;
        wrong[0].wait_for_log("never followed")?;
        fails(start("check", &etcd, &cluster, &root), &[obstacle])?;
    }
    let gateways =
        Gateway::stand_by(&cluster, &etcd, &[&words(&tls)[..], &["--access", &access.path()]].concat())?;

    follow(&etcd, &cluster, &root)?;
    fails(
        start("switch", &etcd, &cluster, &[&root[..], &["--stop-etcd=true"]].concat()),
        &["--private", ETCD_IN_CHARGE],
    )?;
    let (port, moved) = (free_ports(1)?.remove(0), files.path("moved"));
    let private = format!("--private=https://127.0.0.1:{}", port.number());
    let command = format!("--stop-etcd=echo waiting; until [ -e {} ]; do sleep 0.05; done", moved.display());
    let mut switch = start("switch", &etcd, &cluster, &[&root[..], &[&private, &command]].concat())?;
    switch.wait_for("waiting")?;
    let token = Session::log_in(etcd.client()?, "app")?.token;
    etcd.client()?.call_with(&put("/service/b", "", 0), &[("token", &token)])?;
    etcd.move_to(0, port)?;
    fs::write(moved, "")?;
    switch.finish()?;

    let client = eventually("a gateway that listens", || files.client(&gateways[0], Some("alice")).ok())?;
    let Session { mut client, token } = Session::log_in(client, "app")?;
    assert_eq!(revision(client.call_with(&put("/service/c", "", 0), &[("token", &token)])?.header), 4);
    assert_eq!(client.call_with(&put("single", "", 0), &[("token", &token)]), Err(Status::PERMISSION_DENIED));
    Ok(())
}

#[test]
fn stop_commands_of_the_guide_fail_if_ssh_fails() -> Result<()> {
    let guide = fs::read_to_string(GUIDE)?;
    for (ssh, succeeds) in [("/bin/true", true), ("/bin/false", false)] {
        let directory = TempDir::new()?;
        symlink(ssh, directory.path().join("ssh"))?;
        for name in ["STOP_ETCD", "STOP_GATEWAYS"] {
            let values: Vec<_> = guide.split(&format!("{name}='")).skip(1).collect();
            assert!(!values.is_empty(), "the guide does not set {name}");
            for command in values.iter().filter_map(|rest| rest.split('\'').next()) {
                let script = format!("PATH={}:$PATH; {command}", directory.path().display());
                assert_eq!(
                    Command::new("sh").args(["-c", &script]).status()?.success(),
                    succeeds,
                    "{command}"
                );
            }
        }
    }
    Ok(())
}

/// Runs the `sh` blocks of the guide in one shell, with settings for this machine.
#[test]
fn commands_of_the_guide_move_to_kvstore_and_back() -> Result<()> {
    require_etcd();
    let guide = fs::read_to_string(GUIDE)?;
    // The later sections need machines.
    let steps = guide.split("\n## Patroni").next().unwrap();
    let blocks: Vec<_> = steps.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next()).collect();
    let (etcd, cluster, directory, ports) =
        (Etcd::start(1)?, bootstrapped(1)?, TempDir::new()?, free_ports(2)?);
    let mut client = etcd.client()?;
    client.call(&LeaseGrantRequest { id: 7, ttl: 3600 })?;
    (0..3).try_for_each(|_| client.call(&put("colour", "blue", 7)).map(drop))?;

    let programs = Path::new(GATEWAY).parent().unwrap().display();
    let mut shell = Command::new("bash");
    // Each block waits for the test, and the shell takes its background jobs with it when the test ends.
    let script = blocks
        .join("echo 'end of block'; read -r\n")
        .replace("$GATEWAY &", "$GATEWAY & echo $! >standby.pid");
    shell.args(["-ec", &format!("PATH={programs}:$PATH; trap 'kill -KILL $(jobs -p) || :' EXIT\n{script}")]);
    shell.current_dir(directory.path()).envs([
        ("ETCD", etcd.url(0)),
        ("CLUSTER", format!("--endpoints {}", cluster.endpoint(0))),
        ("STOP_ETCD", etcd.kill_command(&[0])),
        ("STOP_GATEWAYS", "kill -KILL $(cat standby.pid)".to_owned()),
        ("GATEWAY", format!("--listen {}", etcd.port(0))),
        ("SPARE", ports[0].number().to_string()),
        ("SPARE_NODE", ports[1].number().to_string()),
        ("MEMBER", "--data-dir restored".to_owned()),
    ]);
    let (mut shell, mut contents) = (Process::start(shell)?, None);
    for block in &blocks[..blocks.len() - 1] {
        shell.wait_for("end of block")?;
        if block.contains("move switch") {
            client = connect(&etcd.url(0))?;
            assert_eq!(client.call(&StatusRequest {})?.version, API_VERSION);
            assert_eq!(revision(client.call(&put("colour", "green", 7))?.header), 5);
            contents = Some(Contents::read(&mut client)?);
        }
        shell.send_line("")?;
    }
    shell.finish()?;
    let restored =
        Etcd::start_with(1, &["--data-dir", &directory.path().join("restored").display().to_string()], None)?;
    assert!(Some(Contents::read(&mut restored.client()?)?) == contents);
    Ok(())
}
