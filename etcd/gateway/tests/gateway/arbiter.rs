//! Tests two good machines and a cheap third. The simulator checks the speed of the same cluster,
//! in `puts_are_as_fast_with_a_slow_and_distant_arbiter_as_without_it`.

use std::time::Duration;

use anyhow::{Result, ensure};
use kv_gateway::api::{PutRequest, RangeRequest};
use kvstore_core::types::NodeId;
use kvstore_local_cluster::{Cluster, TIMEOUT};
use kvstore_testkit::mesh::{LinkConditions, Mesh};
use kvstore_testkit::setup::{client_of, eventually, kv, program};
use kvstore_testkit::slow_disks::SlowDisks;
use rustix::process::Signal;

use crate::harness::Gateway;

/// The arbiter has the lowest id, so it campaigns first, and is the first member in every list.
const ARBITER: usize = 0;
const GOOD: [usize; 2] = [1, 2];

#[test]
fn loss_of_either_good_machine_fails_no_call_beside_a_slow_and_distant_arbiter() -> Result<()> {
    let mesh = Mesh::new(3)?;
    let mut cluster = Cluster::new(program(), 3, |node, _| mesh.options(node))?;
    mesh.connect(|node| cluster.endpoint(node))?;
    let disks = SlowDisks::new(cluster.directory())?;
    cluster.start_as(ARBITER, disks.wrap(ARBITER, &cluster.command(ARBITER)))?;
    GOOD.into_iter().try_for_each(|node| cluster.start(node))?;
    cluster.wait_until_whole()?;
    let set = kv(&cluster, GOOD[0], "member priority 1 0")?;
    ensure!(set.status == 0, "{set:?}");
    disks.set_delay(ARBITER, Duration::from_millis(200))?;
    let far = LinkConditions { delay: Duration::from_millis(100), ..LinkConditions::default() };
    mesh.set_around(ARBITER, far);
    mesh.set_for_clients(ARBITER, far, far);

    let gateway = Gateway::start_for(&GOOD.map(|node| mesh.listener(node)))?;
    let mut sidecar = gateway.client()?;
    let reader = client_of(&cluster, &GOOD, TIMEOUT)?;
    let mut count = 0;
    let mut put_and_get = || {
        count += 1;
        let value = count.to_string();
        let put = PutRequest { key: "k".into(), value: value.clone().into(), ..Default::default() };
        sidecar.call(&put).expect("no put fails");
        let read = sidecar.call(&RangeRequest { key: "k".into(), ..Default::default() });
        assert_eq!(read.expect("no get fails").kvs[0].value, value);
    };
    let good_leader = |cluster: &Cluster| {
        let leads = |node: &usize| cluster.status(*node).is_ok_and(|it| it.leader == Some(it.id));
        GOOD.into_iter().find(leads)
    };
    for _ in GOOD {
        let lost = eventually("a good leader", || {
            put_and_get();
            good_leader(&cluster)
        })?;
        cluster.signal(lost, Signal::KILL)?;
        cluster.wait_for_exit(lost)?;
        eventually("the other good machine to lead and to serve reads", || {
            put_and_get();
            good_leader(&cluster).filter(|_| reader.get("k").is_ok_and(|it| it.node != NodeId(1)))
        })?;
        cluster.start(lost)?;
        cluster.wait_until_whole()?;
    }
    ensure!(disks.delayed_syncs(ARBITER) > 0, "no sync of the arbiter was delayed");
    Ok(())
}
