//! Keeps many leases alive through failovers, and measures how late a lease expires.

use std::collections::{BTreeSet, HashMap};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use kvstore::client::nonblocking::CallId;
use kvstore::client::{Error, EventKind, KeyRange, LeaseId, Operation, Outcome, StoreError, WatchOptions};
use kvstore_core::time::Instant;
use kvstore_core::wire::client::{RequestBody, ResponseBody};
use kvstore_support::local_cluster::{TIMEOUT, place_of};

use super::drivers::Drivers;
use super::{Plan, VALUE};
use crate::deployment::Deployment;
use crate::rounds::{millis, quantile};
use crate::table::{Row, Target};

const TTL: Duration = Duration::from_secs(10);
const IN_FLIGHT: usize = 1_000;
/// The longest time between two checks of whether the run is over.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The difference between the TTLs of consecutive leases that are left to expire. It is not a divisor of the
/// heartbeat interval, so that the deadlines fall on all of its phases.
const EXPIRY_SPACING: Duration = Duration::from_millis(17);

/// One client that grants leases with the ids 1 and up, and renews them.
struct Keeper {
    drivers: Drivers,
    client: usize,
    /// The time between two renewals of a lease.
    interval: Duration,
    /// The number of grants that have not been sent yet.
    to_grant: i64,
    /// The leases that have no call in flight, by the time of their next renewal.
    waiting: BTreeSet<(Instant, LeaseId)>,
    /// The lease of each call in flight, and the time at which the call began.
    in_flight: HashMap<CallId, (LeaseId, Instant)>,
    granted: i64,
    renewals: u64,
    longest_call: Duration,
}

/// Counts the leases that are lost although they are renewed. The kills are spread over three times the TTL.
pub(super) fn keep_alive(plan: &Plan) -> Result<Vec<Row>> {
    let (count, kills, pause) = plan.size((100_000, 20, TTL * 3 / 20), (500, 2, Duration::ZERO));
    let mut deployment = Deployment::start()?;
    // `kvstore::client::Lease` renews three times per TTL. A quick run is too short for that.
    let mut keeper = Keeper::new(&deployment, count, plan.size(TTL / 3, TTL / 100))?;
    println!("  granting {count} leases of {TTL:?}");
    while keeper.granted < count {
        keeper.turn()?;
    }
    let began = keeper.drivers.now();
    thread::scope(|scope| {
        let killer = scope.spawn(|| kill_leaders(&mut deployment, kills, pause));
        while !killer.is_finished() {
            keeper.turn()?;
        }
        killer.join().expect("the killer does not panic")
    })?;
    let seconds = keeper.drivers.now().since(began).as_secs_f64();
    // An expired lease never returns, so the final list reveals every loss.
    let alive = deployment.cluster.client()?.leases()?.value.len();
    Ok(vec![
        Row::new(format!("duration of {kills} leader kills"), seconds, 1, "s"),
        Row::new("renewals", keeper.renewals as f64, 0, "calls"),
        Row::new("longest grant or renewal", millis(keeper.longest_call), 1, "ms"),
        Row::none(format!("lost, of {count}"), usize::try_from(count)? - alive, "leases"),
    ])
}

/// Kills and restarts the leader `kills` times, with at least `pause` between two kills.
fn kill_leaders(deployment: &mut Deployment, kills: u32, pause: Duration) -> Result<()> {
    let client = deployment.cluster.client()?;
    for kill in 1..=kills {
        let began = std::time::Instant::now();
        // The cluster never settles under this load, but only the leader acknowledges a write.
        let leader = client.put("leader", VALUE)?.node;
        let node = place_of(leader)?;
        deployment.kill(node)?;
        let index = client.put("leader", VALUE)?.index;
        deployment.cluster.start(node)?;
        let restarted = deployment.client_of(node)?;
        // Poll, because no event signals that a follower has caught up.
        while restarted.status()?.value.applied < index {
            ensure!(began.elapsed() < TIMEOUT, "node {leader} has not caught up within {TIMEOUT:?}");
            thread::sleep(CHECK_INTERVAL);
        }
        println!("  kill {kill} of {kills}: node {leader}");
        // Spread the kills out, so that the run lasts longer than a lease's TTL.
        thread::sleep(pause.saturating_sub(began.elapsed()));
    }
    Ok(())
}

impl Keeper {
    fn new(deployment: &Deployment, count: i64, interval: Duration) -> Result<Self> {
        let mut drivers = Drivers::new()?;
        let client = drivers.add(&deployment.ports_from(0));
        let (waiting, in_flight, longest_call) = Default::default();
        Ok(Self {
            drivers,
            client,
            interval,
            to_grant: count,
            waiting,
            in_flight,
            granted: 0,
            renewals: 0,
            longest_call,
        })
    }

    /// Begins the calls that are due, and handles those that finish.
    fn turn(&mut self) -> Result<()> {
        let now = self.drivers.now();
        while self.in_flight.len() < IN_FLIGHT
            && let Some((call, id)) = self.begin_next(now)
        {
            self.in_flight.insert(call, (id, now));
        }
        let next_due = self.waiting.first().filter(|_| self.in_flight.len() < IN_FLIGHT);
        self.drivers.turn(next_due.map_or(Instant::MAX, |(due, _)| *due).min(now + CHECK_INTERVAL))?;
        while let Some((call, result)) = self.drivers.next_finished(self.client) {
            let (id, began) = self.in_flight.remove(&call).context("a call finished twice")?;
            self.longest_call = self.longest_call.max(self.drivers.now().since(began));
            match result.map(|reply| reply.value) {
                Ok(ResponseBody::LeaseRenewed { .. }) => self.renewals += 1,
                Ok(ResponseBody::Written { outcome: Outcome::LeaseGranted { .. }, .. }) => self.granted += 1,
                Err(Error::Store(StoreError::LeaseNotFound(_))) => continue,
                other => bail!("unexpected result for lease {id}: {other:?}"),
            }
            self.waiting.insert((began + self.interval, id));
        }
        Ok(())
    }

    /// Begins a renewal that is due, or else a grant.
    fn begin_next(&mut self, now: Instant) -> Option<(CallId, LeaseId)> {
        if self.waiting.first().is_some_and(|(due, _)| *due <= now) {
            let (_, id) = self.waiting.pop_first()?;
            let renewal = RequestBody::RenewLease { id };
            return Some((self.drivers.dispatcher(self.client).begin(now, now + TIMEOUT, renewal), id));
        }
        let id = (self.to_grant > 0).then_some(LeaseId(self.to_grant))?;
        self.to_grant -= 1;
        let grant = Operation::grant_lease(id, TTL.as_millis() as u64);
        Some((self.drivers.dispatcher(self.client).begin_write(now, now + TIMEOUT, grant, None), id))
    }
}

/// Measures the time from a lease's deadline to the event that deletes its key. The deadline is counted from
/// sending the grant, so the result is an upper limit. The shortest TTL outlasts the grants, which leaves
/// the cluster idle while the leases expire.
pub(super) fn expiry(plan: &Plan) -> Result<Vec<Row>> {
    let (count, shortest) = plan.size((300, Duration::from_secs(2)), (5, Duration::from_millis(500)));
    let deployment = Deployment::start()?;
    let client = deployment.client_of(deployment.settle()?)?;
    client.put("connected", VALUE)?;
    let mut watcher = client.watch(KeyRange::prefix("lease/"), WatchOptions::default())?;
    println!("  {count} leases that expire about {EXPIRY_SPACING:?} apart");
    let mut deadlines = HashMap::new();
    for number in 0..count {
        let (key, ttl) = (format!("lease/{number}"), shortest + EXPIRY_SPACING * number);
        let deadline = std::time::Instant::now() + ttl;
        match client.put_with_lease(&key, VALUE, client.grant_lease(ttl)?.value) {
            Ok(_) => _ = deadlines.insert(key.into_bytes(), deadline),
            // The machine stalled for a whole TTL. The table shows how many leases were measured.
            Err(Error::Store(StoreError::LeaseNotFound(_))) => {}
            Err(error) => return Err(error.into()),
        }
    }
    let (mut delays, mut early) = (Vec::new(), 0);
    while delays.len() < deadlines.len() {
        let changes = watcher.next_timeout(TIMEOUT)?.context("a lease did not expire")?;
        let now = std::time::Instant::now();
        for event in changes.events.iter().filter(|event| event.kind == EventKind::Delete) {
            let deadline = *deadlines.get(&event.pair.key[..]).context("an unknown key was deleted")?;
            early += usize::from(now < deadline);
            delays.push(millis(now.saturating_duration_since(deadline)));
        }
    }
    if delays.is_empty() {
        return Ok(vec![Row::skipped("deadline to event", "every lease expired before it had a key")]);
    }
    Ok(vec![
        Row::none(format!("expired early, of {}", delays.len()), early, "leases"),
        Row::new("deadline to event, p50", quantile(&delays, 0.5), 1, "ms"),
        Row::judged("deadline to event, p99", quantile(&delays, 0.99), 1, "ms", Target::Under(20.0)),
    ])
}
