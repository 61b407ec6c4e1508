//! Tests the limit on watches of a member with little memory.

use anyhow::{Context, Result};
use kv_gateway::api::{WatchCreateRequest, WatchRequest};
use kvstore_etcd_testkit::grpc_client::{GrpcClient, Stream};
use kvstore_testkit::cgroup::Cgroup;
use kvstore_testkit::footprint::Footprint;

use crate::harness::{Member, READY};

const MEMORY_BYTES: u64 = 256 << 20;
/// More watches than a member with [`MEMORY_BYTES`] allows.
/// A member without a cgroup may allow millions.
const MAX_WATCHES: usize = 15_000;
const KEY: &str = "/registry/configmaps/default/settings";
const VALUE_BYTES: usize = 16 << 10;

/// One connection with as many watches of [`KEY`] as the member allows it.
struct Watcher {
    client: GrpcClient,
    stream: Stream<WatchRequest>,
    watches: usize,
}

impl Watcher {
    fn take_all(member: &Member) -> Result<Self> {
        const BATCH: usize = 100;
        let mut client = member.client()?;
        let mut stream = client.open::<WatchRequest>()?;
        let create = WatchCreateRequest { key: KEY.into(), ..Default::default() };
        let create = WatchRequest { create_request: Some(create), ..Default::default() };
        let mut watches = 0;
        let mut is_rejected = false;
        while !is_rejected && watches < MAX_WATCHES {
            for _ in 0..BATCH {
                client.send(&mut stream, &create)?;
            }
            for _ in 0..BATCH {
                match client.receive(&mut stream)?.context("the stream has ended")?.canceled {
                    true => is_rejected = true,
                    false => watches += 1,
                }
            }
        }
        Ok(Self { client, stream, watches })
    }

    /// Reads until each watch has had one event.
    fn catch_up(&mut self) -> Result<()> {
        let mut has_event = vec![false; self.watches];
        let mut missing = self.watches;
        while missing > 0 {
            let response =
                self.client.receive(&mut self.stream)?.context("the stream has ended")?;
            assert!(!response.canceled, "{}", response.cancel_reason);
            for _ in &response.events {
                assert!(!std::mem::replace(
                    &mut has_event[usize::try_from(response.watch_id)?],
                    true
                ));
                missing -= 1;
            }
        }
        Ok(())
    }
}

/// Where no cgroup can be created, the member allows more watches, and the same must hold for
/// those.
#[test]
fn one_client_gets_10_000_watches_but_neither_locks_out_nor_delays_another() -> Result<()> {
    let cgroup = Cgroup::create(0, MEMORY_BYTES);
    let mut member = Member::new("m")?;
    let mut command =
        cgroup.as_ref().map_or(member.command(), |cgroup| cgroup.wrap(&member.command()));
    member.spawn_command(&mut command)?;
    member.wait_for_log(READY)?;

    let mut greedy = Watcher::take_all(&member)?;
    let mut newcomer = Watcher::take_all(&member)?;
    assert!(
        greedy.watches >= 10_000 && newcomer.watches >= 500,
        "{} and {}",
        greedy.watches,
        newcomer.watches
    );

    let before = Footprint::of_process(member.pid()?)?.resident_mib();
    member.put(KEY, &"v".repeat(VALUE_BYTES))?;
    newcomer.catch_up()?;
    greedy.catch_up()?;
    let peak = Footprint::of_process(member.pid()?)?.peak_mib();
    println!(
        "{} and {} watches: {before} MiB, and at most {peak} MiB",
        greedy.watches, newcomer.watches
    );
    // The events add up to more than 160 MiB.
    assert!(peak < before + 96, "the memory rose from {before} to {peak} MiB");
    Ok(())
}
