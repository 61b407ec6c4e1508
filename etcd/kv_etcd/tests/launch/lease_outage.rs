//! Tests that an outage of the whole cluster ends no lease whose holder is waiting to redial. etcd is
//! the control.
//!
//! gRPC redials after 1 s, and each further delay is 1.6 times as long, with 20 % of jitter. The
//! fourth redial is therefore at most 10.9 s after the kill, and the fifth between 12.8 and 18.8 s.
//! The members restart after 12 s, so a whole TTL lasts until at least 22 s. A client whose calls fail
//! while it waits to redial can return even later. So the test also checks that an abandoned lease
//! lasts another second, as it does in etcd.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kv_gateway::api::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest, LeaseTimeToLiveRequest,
};
use kvstore_testkit::setup::{eventually, freeze};
use rustix::process::{Signal, kill_process};

use crate::harness::{GoProgram, KV_ETCD, Member, new_cluster, start_all};

const LEASES: usize = 40;
const TTL: Duration = Duration::from_secs(10);
const OUTAGE: Duration = Duration::from_secs(12);
/// The time after the kill from which the clients are frozen until the members serve. A slow start
/// could otherwise miss a fifth redial, and the sixth can come more than a TTL later.
const FREEZE_AFTER: Duration = Duration::from_secs(11);

fn check_that_an_outage_ends_no_lease(program: &str, size: usize) -> Result<()> {
    let mut members = new_cluster(size, |member| {
        member.program = program.into();
        // These are etcd's defaults. An election just before the kill would use up the whole TTL.
        member.add_options(&["--heartbeat-interval=100", "--election-timeout=1000"]);
        Ok(())
    })?;
    start_all(&mut members)?;
    let leases_and_ttl = [LEASES.to_string(), TTL.as_secs().to_string()];
    let urls = members.iter().map(Member::client_url);
    let mut holders = GoProgram::start("holders", leases_and_ttl.into_iter().chain(urls))?;
    let pid = holders.pid();
    let mut wait_for_renewals =
        || -> Result<Vec<i64>> { holders.report()?.split(' ').map(|id| Ok(id.parse()?)).collect() };
    let ids = wait_for_renewals()?;
    assert_eq!(ids.len(), LEASES);

    let mut client = members[0].client()?;
    let grant = LeaseGrantRequest { ttl: TTL.as_secs().cast_signed(), id: 0 };
    let abandoned = client.call(&grant)?.id;
    let mut renewals = client.open()?;
    client.send(&mut renewals, &LeaseKeepAliveRequest { id: abandoned })?;
    client.receive(&mut renewals)?.context("the stream has ended")?;

    let killed = Instant::now();
    members.iter_mut().try_for_each(Member::kill)?;
    thread::sleep(FREEZE_AFTER.saturating_sub(killed.elapsed()));
    freeze(pid)?;
    thread::sleep(OUTAGE.saturating_sub(killed.elapsed()));
    let restarted = Instant::now();
    start_all(&mut members)?;

    // Most clients redial in time even for a lease that only keeps what it had left, which is 6.7 s
    // or more. So check the TTLs before any client can renew.
    let mut client = members[0].client()?;
    let mut shortest = i64::MAX;
    for id in ids {
        let ttl = client.call(&LeaseTimeToLiveRequest { id, keys: false })?.ttl;
        let elapsed = restarted.elapsed();
        let least = TTL.saturating_sub(elapsed).as_secs().cast_signed();
        ensure!(ttl >= least, "lease {id} has {ttl} s left, {elapsed:?} after the restart");
        shortest = shortest.min(ttl);
    }
    let served = Instant::now();
    println!("{:.1?} after the restart, the shortest TTL is {shortest} s", served - restarted);
    kill_process(pid, Signal::CONT)?;
    eventually("the end of the abandoned lease", || {
        let leases = client.call(&LeaseLeasesRequest {}).ok()?.leases;
        leases.iter().all(|lease| lease.id != abandoned).then_some(())
    })?;
    let lasted = restarted.elapsed();
    println!("{lasted:.1?} after the restart, the abandoned lease has ended");
    ensure!(lasted >= TTL + Duration::from_secs(1), "the holder had no time to redial");
    wait_for_renewals()?;
    println!("{:.1?} after the restart, all {LEASES} leases are renewed", restarted.elapsed());
    while served.elapsed() < TTL * 3 / 2 {
        wait_for_renewals()?;
    }
    println!("{:.1?} after the restart, no lease has ended", restarted.elapsed());
    Ok(())
}

#[test]
fn forty_leases_survive_an_outage_of_one_member() -> Result<()> {
    check_that_an_outage_ends_no_lease(KV_ETCD, 1)
}

#[test]
fn forty_leases_survive_an_outage_of_three_members() -> Result<()> {
    check_that_an_outage_ends_no_lease(KV_ETCD, 3)
}

#[test]
fn forty_leases_survive_an_outage_of_one_etcd() -> Result<()> {
    kvstore_testkit::require_etcd();
    check_that_an_outage_ends_no_lease("etcd", 1)
}

#[test]
fn forty_leases_survive_an_outage_of_three_etcds() -> Result<()> {
    kvstore_testkit::require_etcd();
    check_that_an_outage_ends_no_lease("etcd", 3)
}
