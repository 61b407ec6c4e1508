//! Attacks on a node's port.
//!
//! The node responds to input that it can parse, and closes the connection. The attack must have no
//! other effect: the leader and the term stay the same, other clients are served, and the memory is
//! released afterwards.

mod bytes;
mod http;
mod limits;
mod memory;
mod nodes;
mod overload;
mod slow;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use kvstore::client::Client;
use kvstore_local_cluster::{Cluster, TIMEOUT};
use kvstore_protocol::client::NodeStatus;
use kvstore_testkit::setup::{CALM, bootstrapped_with, client_of, eventually};

/// How much more memory a node may hold after an attack than before it, including warm caches.
const KEPT_BYTES: u64 = 24 << 20;
/// The longest that a well-behaved client may wait during an attack, allowing for other tests on
/// the same machine.
const LONGEST_WAIT: Duration = Duration::from_secs(5);

/// A cluster with long election timeouts, whose leader is attacked.
struct Target {
    cluster: Cluster,
    resident: u64,
}

impl Target {
    fn new() -> Result<Self> {
        Self::with(&CALM)
    }

    fn with(options: &[&str]) -> Result<Self> {
        let cluster = bootstrapped_with(3, options)?;
        // Warm the node up, so that the baseline includes the memory that normal requests keep
        // allocated.
        let client = cluster.client()?;
        for _ in 0..20 {
            client.put("bystander", vec![b'v'; 1 << 10])?;
            client.get("bystander")?;
        }
        let resident = resident_bytes(&cluster, 0)?;
        Ok(Self { cluster, resident })
    }

    fn port(&self) -> u16 {
        self.cluster.port(0)
    }

    /// Returns how many more bytes the leader has resident than before the attack.
    fn growth(&self) -> Result<u64> {
        Ok(resident_bytes(&self.cluster, 0)?.saturating_sub(self.resident))
    }

    /// Returns the current use and the limit of the resource `name` in the leader's status.
    fn resource(&self, name: &str) -> Result<(u64, u64)> {
        let resources = self.cluster.status(0)?.resources;
        let resource = resources.iter().find(|resource| resource.name == name);
        resource
            .map(|resource| (resource.used, resource.limit))
            .with_context(|| format!("no bound {name}"))
    }

    /// Runs `attack` while another client reads and writes, and checks that neither that client nor
    /// the cluster is affected.
    fn withstands(&self, attack: impl FnOnce() -> Result<()>) -> Result<()> {
        let is_over = AtomicBool::new(false);
        let client = self.cluster.client()?;
        thread::scope(|scope| {
            let bystander = scope.spawn(|| stand_by(client, &is_over));
            let attacked = attack();
            is_over.store(true, Ordering::SeqCst);
            let waited =
                bystander.join().expect("a bystander does not panic").context("the bystander")?;
            attacked?;
            ensure!(waited <= LONGEST_WAIT, "a bystander waited {waited:?}");
            Ok(())
        })?;
        self.check_calm()
    }

    fn check_calm(&self) -> Result<()> {
        for node in 0..3 {
            let NodeStatus { term, leader, .. } = self.cluster.status(node)?;
            let seen = (term.0, leader.map(|leader| leader.0));
            ensure!(seen == (1, Some(1)), "node {} sees term and leader {seen:?}", node + 1);
            let client = client_of(&self.cluster, &[node], TIMEOUT)?;
            client.put("after", "the attack")?;
            ensure!(client.get("after")?.value.as_deref() == Some(&b"the attack"[..]));
        }
        eventually("the attacker's connections are gone", || {
            // Allow two connections: the one for this status request, and one whose session has
            // just been closed.
            let clients = self.resource("client_connections").ok()?.0;
            (clients <= 2 && self.resource("unknown_connections").ok()?.0 == 0).then_some(())
        })?;
        let mut growth = u64::MAX;
        eventually("memory is given back", || {
            growth = self.growth().ok()?;
            (growth <= KEPT_BYTES).then_some(())
        })
        .with_context(|| format!("{growth} bytes were kept"))
    }
}

/// Reads and writes until `is_over` is set. Returns the longest time that a put and a get took
/// together.
fn stand_by(client: Client, is_over: &AtomicBool) -> Result<Duration> {
    let mut longest = Duration::ZERO;
    while !is_over.load(Ordering::SeqCst) {
        let began = Instant::now();
        client.put("bystander", "here")?;
        client.get("bystander")?;
        longest = longest.max(began.elapsed());
        // Pause, so that this client does not itself load the cluster.
        thread::sleep(Duration::from_millis(2));
    }
    Ok(longest)
}

/// Returns the resident memory of a node's process, in bytes.
pub(crate) fn resident_bytes(cluster: &Cluster, node: usize) -> Result<u64> {
    let pid = cluster.pid(node)?.as_raw_nonzero();
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).context("no VmRSS")?;
    let kilobytes: u64 = line.trim().trim_end_matches(" kB").parse()?;
    Ok(kilobytes << 10)
}

/// Returns the CPU time that a node's process has used.
pub(crate) fn processor_time(cluster: &Cluster, node: usize) -> Result<Duration> {
    let pid = cluster.pid(node)?.as_raw_nonzero();
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    // The process name may contain any character, so split after its closing parenthesis. Field 3
    // comes next.
    let fields: Vec<&str> = stat.rsplit(')').next().unwrap_or("").split_whitespace().collect();
    let ticks = |field: usize| fields.get(field - 3).and_then(|ticks| ticks.parse::<u64>().ok());
    let (user, system) = ticks(14).zip(ticks(15)).context("no times in stat")?;
    Ok(Duration::from_millis((user + system) * 10))
}
