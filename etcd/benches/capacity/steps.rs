//! The measurements. They share one deployment, so that the data is loaded only once.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use kvstore_etcd_api::{
    Code, CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
    RangeRequest, RangeStreamRequest, Status, WatchCreateRequest, WatchRequest,
};
use kvstore_etcd_testkit::grpc_client::{GrpcClient, Stream};
use kvstore_testkit::bench_report::{millis, quantile};

use super::data::{self, Data, EVENTS, LEASE, MAX_TXN_OPS, MIB, PODS, REGISTRY, SECRETS, SMALL};
use super::deployment::{Deployment, ETCD_LOG_ENTRIES, loopback_bytes};
use super::report::{self, Metric, Report};
use super::{Options, System};
use crate::gateway::servers::NODES;

const PAGE_KEYS: i64 = 500;
const WATCHERS: usize = 10;
const GRANT: LeaseGrantRequest = LeaseGrantRequest { id: LEASE, ttl: 24 * 3_600 };

/// A part of the benchmark. The order matters: a restart hides the fragmentation of a node's
/// memory, so the steady memory is measured before the first one. It also precedes the list, after
/// which a node retains compacted changes for 30 s. The deletes follow the steps that need all
/// data. The full history comes last, because it would slow down later restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Step {
    /// Elections during the bulk load. This step always runs
    Load,
    /// Memory under random updates, and the cost of old pages
    Updates,
    /// The gateway's memory for a streamed list
    List,
    /// The pause in writes when the leader is killed
    Failover,
    /// The bytes sent to a follower that missed 40 MiB and a snapshot
    LogCatchUp,
    /// Elections during restarts with a million keys
    ManyKeys,
    /// The memory of a follower that replaces its data with a snapshot
    SnapshotCatchUp,
    /// Pauses during a large delete and a large revocation, and the restart time and memory
    /// afterwards
    Deletes,
    /// Ten watchers of a large delete
    Watchers,
    /// The pause in writes when the leader is killed while the history is at its size limit
    FullHistory,
}

/// Everything that a step uses.
pub(super) struct Run<'a> {
    pub(super) system: System,
    pub(super) options: &'a Options,
    pub(super) data: &'a Data,
    pub(super) deployment: &'a mut Deployment,
    pub(super) report: &'a mut Report,
}

impl Run<'_> {
    /// Repairs what a failed step may have left, empties the history so that three nodes fit in
    /// memory, and runs `step`.
    pub(super) fn step(&mut self, step: Step) -> Result<()> {
        self.deployment.revive()?;
        self.compact()?;
        match step {
            Step::Load => self.load(),
            Step::Updates => self.updates(),
            Step::List => self.list(),
            Step::Failover => self.failover(),
            Step::LogCatchUp => self.log_catch_up(),
            Step::ManyKeys => self.many_keys(),
            Step::SnapshotCatchUp => self.snapshot_catch_up(),
            Step::Deletes => self.deletes(),
            Step::Watchers => self.watchers(),
            Step::FullHistory => self.full_history(),
        }?;
        self.deployment.ensure_running()
    }

    fn load(&mut self) -> Result<()> {
        let term = self.deployment.leader.1.term;
        self.deployment.connect()?.call(&GRANT)?;
        self.data.load(self.deployment, 0..self.data.keys)?;
        ensure!(self.count(REGISTRY)?.0 == self.data.keys, "keys are missing after the load");
        self.record_elections(&report::LOAD_ELECTIONS, term, "")
    }

    fn list(&mut self) -> Result<()> {
        let mut client = self.deployment.connect()?.client;
        let endpoint = self.deployment.endpoint();
        self.deployment.reset_peak(endpoint)?;
        let mut stream = client.open()?;
        let mut keys = 0;
        client.send(&mut stream, &RangeStreamRequest(data::range(REGISTRY)))?;
        loop {
            ensure!(Instant::now() < self.deployment.deadline, "the list exceeded --step-seconds");
            match client.receive(&mut stream) {
                Ok(Some(part)) => keys += part.range_response.map_or(0, |range| range.kvs.len()),
                Ok(None) => break,
                Err(status)
                    if status.code == Code::UNIMPLEMENTED && self.system == System::Etcd =>
                {
                    self.report.omit(self.system, &report::LIST_MEMORY, "has no RangeStream");
                    return Ok(());
                }
                Err(status) => return Err(status.into()),
            }
        }
        ensure!(keys == self.count(REGISTRY)?.0, "the list had {keys} keys");
        self.record(&report::LIST_MEMORY, self.deployment.peak_mib(endpoint)?, "");
        Ok(())
    }

    fn updates(&mut self) -> Result<()> {
        let data = self.data;
        let term = self.deployment.leader.1.term;
        // The second round shows whether the memory of the first round's history is used again.
        data.update(self.deployment)?;
        let revision = self.compact()?;
        data.change_randomly(self.deployment, data.changes, data.txn_puts, |key| {
            match rand::random_range(0..10) {
                0 => data::delete(key),
                1 => data.put(key + "-new"),
                _ => data.put(key),
            }
        })?;
        self.record_memory(&report::STEADY_MEMORY, self.deployment.node_mib()?);

        self.wait_until_idle()?;
        let mut current = Pages::default();
        let mut old = Pages::default();
        for _ in 0..2 {
            self.read_pages(0, &mut current)?;
            self.read_pages(revision, &mut old)?;
        }
        if let Some(status) = current.last_error {
            return Err(status).context("a current page failed");
        }
        let note = old
            .last_error
            .as_ref()
            .map_or(format!("of {}", old.count), |status| status.message.to_string());
        self.record(&report::FAILED_PAGES, old.failed as f64, &note);
        let note = format!("{:.1} / {:.1} ms", old.cpu_ms(), current.cpu_ms());
        self.record(&report::OLD_PAGE_CPU, old.cpu_ms() / current.cpu_ms(), &note);
        self.record_elections(&report::PAGE_ELECTIONS, term, "")?;
        ensure!(self.system == System::Etcd || old.failed == 0, "{} old pages failed", old.failed);
        Ok(())
    }

    /// Reads pages at `revision` for a while. Like those of Kubernetes, each extends to the end of
    /// the prefix.
    fn read_pages(&self, revision: i64, pages: &mut Pages) -> Result<()> {
        let mut client = self.deployment.connect()?.client;
        let end = Instant::now() + Duration::from_millis(self.options.size(2_000, 50));
        let cpu_before = self.deployment.cpu_seconds()?;
        loop {
            let key = self.data.random_key().into();
            pages.count += 1;
            if let Err(status) = client.call(&RangeRequest {
                key,
                limit: PAGE_KEYS,
                revision,
                ..data::range(REGISTRY)
            }) {
                pages.failed += 1;
                pages.last_error = Some(status);
            }
            if Instant::now() >= end {
                pages.cpu_seconds += self.deployment.cpu_seconds()? - cpu_before;
                return Ok(());
            }
        }
    }

    fn failover(&mut self) -> Result<()> {
        let (median, note) = self.kill_leaders(10)?;
        self.record(&report::FAILOVER_PAUSE, median, &note);
        Ok(())
    }

    fn full_history(&mut self) -> Result<()> {
        let Some(client) = self.deployment.native_client()? else {
            self.report.omit(self.system, &report::FULL_HISTORY_PAUSE, "has no history limit");
            return Ok(());
        };
        let data = self.data;
        if self.count(REGISTRY)?.0 < data.keys {
            // Earlier steps have deleted keys, and may have revoked the lease.
            allow(Code::FAILED_PRECONDITION, self.deployment.connect()?.call(&GRANT))?;
            data.load(self.deployment, 0..data.keys)?;
        }
        // By default, the history may fill the quota. That is 30% of the machine's memory, which
        // three nodes on one machine cannot all use.
        let limit_mib = self.options.history_mib.map_or(data.mib(data.keys), f64::from).max(1.0);
        client.set_history_limit((limit_mib * MIB) as u64)?;
        // The history is full once it drops revisions near its limit. Dropping alone does not
        // show that, because revisions also expire.
        let oldest = client.history()?.value.oldest;
        loop {
            let history = client.history()?.value;
            if history.oldest != oldest && history.bytes as f64 / MIB >= 0.9 * limit_mib {
                break;
            }
            let count = data.keys / 20;
            data.change_randomly(self.deployment, count, data.txn_puts, |key| data.put(key))?;
        }
        let (median, note) = self.kill_leaders(5)?;
        // A full history drops a batch of revisions at a time, so it stays a little below its
        // limit. It is much smaller only if revisions have expired or memory has run low.
        let mib = client.history()?.value.bytes as f64 / MIB;
        ensure!(mib >= 0.9 * limit_mib, "the history has only {mib:.1} of {limit_mib:.1} MiB");
        let note = format!("{note}; history of {mib:.0} MiB");
        self.record(&report::FULL_HISTORY_PAUSE, median, &note);
        Ok(())
    }

    /// Kills the leader repeatedly. Returns the median pause in writes in milliseconds, and a note
    /// with the longest.
    fn kill_leaders(&mut self, default_kills: u8) -> Result<(f64, String)> {
        let mut pauses = Vec::new();
        for _ in 0..self.options.kills.unwrap_or(self.options.size(default_kills, 1)) {
            self.wait_until_idle()?;
            self.deployment.settle()?;
            let pause = self.longest_pause(self.deployment.follower(), || {
                self.deployment.kill(self.deployment.leader.0)
            })?;
            pauses.push(pause);
            println!("  pause {pause:.0} ms, restart {:.1?}", self.deployment.revive()?);
        }
        let note = format!("longest of {}: {:.0}", pauses.len(), quantile(&pauses, 1.0));
        Ok((quantile(&pauses, 0.5), note))
    }

    fn log_catch_up(&mut self) -> Result<()> {
        // These are 40 MiB of values at full size. They are single puts, because etcd keeps its log
        // by entries.
        let data = self.data;
        let count = self.data.changes * 1_024 / 10_000;
        self.deployment.kill(self.deployment.follower())?;
        data.change_randomly(self.deployment, count, 1, |key| data.put(key))?;
        self.deployment.take_snapshot(self.deployment.leader.0)?;
        let before = loopback_bytes()?;
        self.deployment.revive()?;
        let sent_mib = (loopback_bytes()? - before) as f64 / MIB;
        self.record(&report::CATCH_UP_BYTES, sent_mib, &format!("missed {:.0}", data.mib(count)));
        Ok(())
    }

    fn many_keys(&mut self) -> Result<()> {
        let term = self.deployment.leader.1.term;
        let put = |number| {
            data::put(PutRequest {
                key: format!("{SMALL}{number:010}").into(),
                ..PutRequest::default()
            })
        };
        let count = self.data.many_keys.saturating_sub(self.count(REGISTRY)?.0);
        data::write(self.deployment, count, MAX_TXN_OPS, |numbers| numbers.map(put).collect())?;
        self.restart_follower()?;
        for node in 0..NODES {
            self.deployment.kill(node)?;
        }
        println!("  all nodes restarted in {:.1?}", self.deployment.revive()?);
        self.wait_until_idle()?;
        // A restart of all nodes needs one election.
        self.record_elections(
            &report::RESTART_ELECTIONS,
            term + 1,
            &format!("{} keys", self.data.many_keys),
        )?;
        self.delete(SMALL)
    }

    fn snapshot_catch_up(&mut self) -> Result<()> {
        // Without the snapshot, the follower would begin by rebuilding a history that is no longer
        // stored.
        let follower = self.deployment.follower();
        let applied = self.deployment.settle()?.applied;
        self.deployment.take_snapshot(follower)?;
        self.deployment.kill(follower)?;
        let data = self.data;
        let mut missed = 0;
        let txn_ops = match self.system {
            System::Kvstore => data.txn_puts,
            // etcd keeps its log by entries, so smaller transactions replace it sooner.
            System::Etcd => (data.changes / ETCD_LOG_ENTRIES as usize).clamp(1, data.txn_puts),
        };
        while self.deployment.settle()?.first_index <= applied + 1 {
            data.change_randomly(self.deployment, data.changes, txn_ops, |key| data.put(key))?;
            self.compact()?;
            missed += data.changes;
            // A snapshot takes long, and drops no entries until the log has half its size.
            if missed > data.keys * 3 / 5 {
                self.deployment.take_snapshot(self.deployment.leader.0)?;
            }
        }
        println!("  the follower has missed {:.0} MiB", data.mib(missed));
        let before = loopback_bytes()?;
        let time = self.deployment.revive()?;
        println!(
            "  caught up in {time:.1?} with {:.0} MiB",
            (loopback_bytes()? - before) as f64 / MIB
        );
        self.record_memory(&report::CATCH_UP_MEMORY, self.deployment.peak_mib(follower)?);
        Ok(())
    }

    fn deletes(&mut self) -> Result<()> {
        // This scatters the surviving values over the nodes' memory, even if the nodes have just
        // restarted.
        self.data.update(self.deployment)?;
        self.compact()?;
        let before = self.restart_follower()?;

        self.record_pause(&report::DELETE_PAUSE, PODS, |run| run.delete(PODS))?;
        self.record_pause(&report::REVOKE_PAUSE, EVENTS, |run| {
            allow(
                Code::NOT_FOUND,
                run.deployment.connect()?.call(&LeaseRevokeRequest { id: LEASE }),
            )
        })?;
        self.delete(SECRETS)?;
        // Only this follower restarts, so the largest memory below is that of a node that has held
        // all the data.
        let after = self.restart_follower()?;
        self.record(&report::RESTART_TIME, after / before, &format!("{after:.1} / {before:.1} s"));

        self.compact()?;
        println!("  waiting for the memory to be returned");
        thread::sleep(Duration::from_secs(self.options.size(60, 0)));
        self.record(&report::EMPTY_MEMORY, self.deployment.node_mib()?, "");
        Ok(())
    }

    /// Repeats the large delete, because watchers on the same cores would distort the pause in
    /// writes.
    fn watchers(&mut self) -> Result<()> {
        // Each watcher holds the whole revision in this process, so the other keys must make space.
        for prefix in [PODS, SECRETS] {
            self.delete(prefix)?;
        }
        self.compact()?;
        self.data.load(self.deployment, self.data.pods())?;
        self.wait_until_idle()?;
        let watchers =
            (0..WATCHERS).map(|_| Watcher::start(self.deployment)).collect::<Result<Vec<_>>>()?;
        let endpoint = self.deployment.endpoint();
        let events = self.data.changes;
        let deadline = self.deployment.deadline;
        self.deployment.reset_peak(endpoint)?;
        let complete = thread::scope(|scope| {
            let threads: Vec<_> = watchers
                .into_iter()
                .map(|watcher| scope.spawn(move || watcher.receive(events, deadline)))
                .collect();
            self.delete(PODS)?;
            let results =
                threads.into_iter().map(|thread| thread.join().expect("a watcher does not panic"));
            anyhow::Ok(
                results
                    .filter_map(|result| {
                        result.inspect_err(|error| println!("  lost a watch: {error}")).ok()
                    })
                    .count(),
            )
        })?;
        self.record(&report::COMPLETE_WATCHERS, complete as f64, "");
        let note = if self.system == System::Etcd { "the member" } else { "" };
        self.record(&report::WATCH_MEMORY, self.deployment.peak_mib(endpoint)?, note);
        ensure!(
            self.system == System::Etcd || complete == WATCHERS,
            "only {complete} of {WATCHERS} watchers got the whole delete"
        );
        Ok(())
    }

    /// Returns the number of keys with `prefix`, and the current revision.
    fn count(&self, prefix: &'static str) -> Result<(usize, i64)> {
        let response = self
            .deployment
            .connect()?
            .call(&RangeRequest { count_only: true, ..data::range(prefix) })?;
        Ok((
            response.count.try_into()?,
            response.header.context("a response has no header")?.revision,
        ))
    }

    fn delete(&self, prefix: &'static str) -> Result<()> {
        let RangeRequest { key, range_end, .. } = data::range(prefix);
        self.deployment.connect()?.call(&DeleteRangeRequest { key, range_end, prev_kv: false })?;
        Ok(())
    }

    /// Drops the whole history, and returns the revision from which it begins again.
    fn compact(&mut self) -> Result<i64> {
        // A compaction keeps the changes of its own revision, and that must not be a large one.
        let mut caller = self.deployment.connect()?;
        caller.call(&PutRequest { key: "compaction".into(), ..PutRequest::default() })?;
        let (keys, revision) = self.count(REGISTRY)?;
        allow(Code::OUT_OF_RANGE, caller.call(&CompactionRequest { revision, physical: true }))?;
        self.deployment.stored_values = keys;
        self.deployment.settle()?;
        Ok(revision)
    }

    fn wait_until_idle(&self) -> Result<()> {
        self.deployment.wait_until_idle(Duration::from_secs(self.options.size(20, 0)))
    }

    /// Kills a follower that has caught up, and returns the seconds from its start until it has
    /// caught up again.
    fn restart_follower(&mut self) -> Result<f64> {
        self.deployment.settle()?;
        self.wait_until_idle()?;
        self.deployment.kill(self.deployment.follower())?;
        let time = self.deployment.revive()?;
        println!("  a follower restarted in {time:.1?}");
        Ok(time.as_secs_f64())
    }

    /// Returns the longest pause in the writes through `node` that `action` causes, in
    /// milliseconds.
    fn longest_pause(&self, node: usize, action: impl FnOnce() -> Result<()>) -> Result<f64> {
        let margin = Duration::from_millis(self.options.size(500, 0));
        self.deployment.longest_pause(node, margin, action).map(millis)
    }

    fn record(&mut self, metric: &Metric, value: f64, note: &str) {
        self.report.record(self.system, metric, value, note);
    }

    /// Records the pause in writes while `remove` removes all keys with `prefix`.
    fn record_pause(
        &mut self,
        metric: &Metric,
        prefix: &'static str,
        remove: fn(&Self) -> Result<()>,
    ) -> Result<()> {
        self.deployment.settle()?;
        self.wait_until_idle()?;
        let keys = self.count(prefix)?.0;
        let pause = self.longest_pause(self.deployment.leader.0, || remove(self))?;
        ensure!(self.count(prefix)?.0 == 0, "keys remain in {prefix}");
        self.record(metric, pause, &format!("{keys} keys"));
        Ok(())
    }

    fn record_memory(&mut self, metric: &Metric, mib: f64) {
        let stored_mib = self.data.mib(self.deployment.stored_values);
        self.record(metric, mib / stored_mib, &format!("{mib:.0} / {stored_mib:.0} MiB"));
    }

    /// Records the number of terms after `term`.
    fn record_elections(&mut self, metric: &Metric, term: u64, note: &str) -> Result<()> {
        let elections = self.deployment.settle()?.term.saturating_sub(term);
        self.record(metric, elections as f64, note);
        Ok(())
    }
}

/// Accepts the error `code`, which a repeated call returns if its first attempt has been applied.
fn allow<T>(code: Code, result: Result<T, Status>) -> Result<()> {
    match result {
        Err(status) if status.code != code => Err(status.into()),
        _ => Ok(()),
    }
}

/// The totals of the pages at one revision.
#[derive(Default)]
struct Pages {
    count: usize,
    failed: usize,
    last_error: Option<Status>,
    cpu_seconds: f64,
}

impl Pages {
    /// Returns the CPU time per page that succeeded, in milliseconds.
    fn cpu_ms(&self) -> f64 {
        self.cpu_seconds * 1e3 / (self.count - self.failed) as f64
    }
}

/// A watch of [`PODS`] on a connection of its own. Like that of Kubernetes, it asks for `prev_kv`
/// and not for `fragment`.
struct Watcher {
    client: GrpcClient,
    stream: Stream<WatchRequest>,
}

impl Watcher {
    fn start(deployment: &Deployment) -> Result<Self> {
        let RangeRequest { key, range_end, .. } = data::range(PODS);
        let create =
            WatchCreateRequest { key, range_end, prev_kv: true, ..WatchCreateRequest::default() };
        let mut client = deployment.connect()?.client;
        let mut stream = client.open()?;
        client.send(
            &mut stream,
            &WatchRequest { create_request: Some(create), ..WatchRequest::default() },
        )?;
        let response = client.receive(&mut stream)?;
        ensure!(
            response.is_some_and(|response| response.created && !response.canceled),
            "a watch was rejected"
        );
        Ok(Self { client, stream })
    }

    /// Waits for `expected` events with their previous pairs.
    fn receive(mut self, expected: usize, deadline: Instant) -> Result<()> {
        let mut events = 0;
        while events < expected {
            ensure!(Instant::now() < deadline, "it had {events} events after --step-seconds");
            let response = self.client.receive(&mut self.stream)?.context("its stream ended")?;
            ensure!(!response.canceled, "it was cancelled: {}", response.cancel_reason);
            ensure!(
                response.events.iter().all(|event| event.prev_kv.is_some()),
                "an event lacks prev_kv"
            );
            events += response.events.len();
        }
        ensure!(events == expected, "it had {events} events instead of {expected}");
        Ok(())
    }
}
