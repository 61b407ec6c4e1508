//! Checks that `kv_client bench` reports what really happened on a cluster.

use std::io::{self, BufRead, BufReader, Read};
use std::process::{Child, ChildStderr, Command, Stdio};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvstore::client::{KeyRange, Range};
use kvstore_local_cluster::Cluster;
use kvstore_testkit::setup::{bootstrapped, kv, run, stop};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

/// A `kv_client bench` process that runs in the background.
struct Running {
    process: Child,
    progress: BufReader<ChildStderr>,
}

impl Running {
    /// Starts the benchmark against all nodes, and waits for its first progress line, which shows
    /// that it is at full speed.
    fn start(cluster: &Cluster, words: &str) -> Result<Self> {
        let ports = [0, 1, 2].map(|node| cluster.port(node).to_string()).join(",");
        let mut command = Command::new(env!("CARGO_BIN_EXE_kv_client"));
        command
            .args(["--timeout-ms", "20000", "--json", "--port", &ports, "bench"])
            .args(words.split(' '));
        let mut process = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        let mut progress = BufReader::new(process.stderr.take().context("no stderr")?);
        for _ in ["what it does", "heading", "first interval"] {
            ensure!(progress.read_line(&mut String::new())? > 0, "it ended before it ran");
        }
        Ok(Self { process, progress })
    }

    /// Waits for the benchmark to exit, and returns its exit code and JSON summary.
    fn end(mut self) -> Result<(i32, Value)> {
        let mut summary = self.process.stdout.take().context("no stdout")?;
        let mut stdout = String::new();
        // Drain stdout and stderr concurrently. The process blocks if either pipe fills up, and a
        // slow machine produces more progress lines.
        thread::scope(|scope| {
            scope.spawn(|| io::copy(&mut self.progress, &mut io::sink()));
            summary.read_to_string(&mut stdout)
        })?;
        let status = self.process.wait()?.code().context("ended by a signal")?;
        Ok((status, serde_json::from_str(&stdout).with_context(|| stdout)?))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // The process has already exited, unless the test failed early.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn number(summary: &Value, name: &str) -> Result<f64> {
    summary[name].as_f64().with_context(|| format!("no {name} in {summary}"))
}

fn applied_index(cluster: &Cluster) -> Result<u64> {
    kv(cluster, 0, "--json put mark now")?.json()["index"].as_u64().context("an index")
}

#[test]
fn bench_counts_as_many_writes_as_the_log_has() -> Result<()> {
    let cluster = bootstrapped(3)?;
    let before = applied_index(&cluster)?;
    let words = "--count 500 --clients 4 --pipeline 5 --idle 30 --keys 400 --distribution latest";
    let (status, summary) =
        Running::start(&cluster, &format!("{words} --keep --interval-ms 1"))?.end()?;
    ensure!(status == 0 && summary["ok"] == true && summary["idle_connections"] == 30, "{summary}");
    ensure!(
        summary["answers"] == 500 && summary["errors"] == 0 && summary["unknown"] == 0,
        "{summary}"
    );
    ensure!(number(&summary, "p50_us")? > 0.0, "{summary}");
    ensure!(number(&summary, "p50_us")? <= number(&summary, "p99_us")?, "{summary}");
    ensure!(number(&summary, "p99_us")? <= number(&summary, "max_us")?, "{summary}");
    // Besides the 500 puts, the log has the first write and the close of each of the 20 sessions,
    // the put in this `applied_index` call, and the session close of the previous call.
    let entries = applied_index(&cluster)? - before;
    ensure!((521..=542).contains(&entries), "{entries} entries: {summary}");
    let keys = kv(&cluster, 1, "scan bench/")?.text().lines().count();
    ensure!(keys == 400, "{keys} keys");
    Ok(())
}

#[test]
fn bench_changes_no_existing_key_and_leaves_none_behind() -> Result<()> {
    let cluster = bootstrapped(1)?;
    kv(&cluster, 0, "put bench/0000000000 precious")?;
    let kept = kv(&cluster, 0, "bench --count 5 --keys 1 --keep")?;
    let client = cluster.client()?;
    let _lock = client.try_lock("bench/lock", Duration::from_secs(600))?.context("it is free")?;
    let pairs = || client.range(Range::new(KeyRange::prefix(""))).map(|reply| reply.value.pairs);
    let before = pairs()?;
    ensure!(before.len() == 3 && before.iter().any(|pair| pair.value == "precious"), "{before:?}");
    let prefix = kept.stderr.split_whitespace().last().context("no note")?;
    ensure!(client.get(format!("{prefix}0000000000"))?.value.is_some(), "{kept:?}");
    for words in ["--keys 1 --op txn", "--op cas", "--keys 1001 --fill --pipeline 64", "--op lock"]
    {
        let bench = kv(&cluster, 0, &format!("bench --count 5 {words}"))?;
        ensure!(bench.status == 0 && pairs()? == before, "{words}: {bench:?}");
    }
    Ok(())
}

#[test]
fn bench_finds_its_prefilled_keys_with_every_operation() -> Result<()> {
    let cluster = bootstrapped(3)?;
    for operation in ["get", "stale-get", "mixed", "cas"] {
        let words =
            format!("--op {operation} --fill --keys 50 --count 300 --clients 3 --interval-ms 1");
        let (status, summary) = Running::start(&cluster, &words)?.end()?;
        ensure!(
            status == 0 && summary["answers"] == 300 && summary["op"] == operation,
            "{summary}"
        );
        // A stale read may reach a follower before the write does.
        ensure!(summary["not_found"] == 0 || operation == "stale-get", "{summary}");
        // A compare-and-set fails at most once per key because the value is not known yet. Races
        // between the three clients add a few more.
        ensure!(number(&summary, "mismatches")? < 150.0, "{summary}");
    }
    Ok(())
}

#[test]
fn bench_counts_transactions_events_and_lock_acquisitions_exactly() -> Result<()> {
    let cluster = bootstrapped(3)?;
    let bench = |words: &str| -> Result<Value> {
        let (status, summary) =
            Running::start(&cluster, &format!("{words} --count 40 --interval-ms 1"))?.end()?;
        ensure!(status == 0 && summary["answers"] == 40, "{summary}");
        Ok(summary)
    };
    bench("--op txn --keys 1 --keep")?;
    // The warm-up adds one transaction.
    let keys = kv(&cluster, 0, "scan --keys-only")?;
    let second = keys.text().lines().nth(1).context("no second key")?;
    let second = kv(&cluster, 0, &format!("--json get {second}"))?.json();
    ensure!(second["version"] == 41 && second["revision"] == 42, "{second}");
    let watch = bench("--op watch --watchers 5 --clients 2")?;
    ensure!(watch["events"] == 200 && number(&watch, "event_p50_us")? > 0.0, "{watch}");
    let revision =
        || cluster.client()?.get("any").map(|reply| reply.revision.0).map_err(anyhow::Error::from);
    let before = revision()?;
    bench("--op lock --clients 3")?;
    // Each acquisition, including that of the warm-up, creates and deletes a key.
    ensure!(revision()? == before + 2 * 41);
    Ok(())
}

#[test]
fn bench_across_a_failover_shows_a_gap_and_no_error() -> Result<()> {
    let mut cluster = bootstrapped(3)?;
    let words = "--seconds 3 --clients 8 --pipeline 2 --op mixed --interval-ms 50";
    let load = Running::start(&cluster, words)?;
    cluster.signal(0, Signal::KILL)?;
    cluster.wait_for_exit(0)?;
    let (status, summary) = load.end()?;
    ensure!(status == 0 && summary["errors"] == 0 && summary["unknown"] == 0, "{summary}");
    // The requests that were in flight at the dead leader were retried and had to wait for the new
    // leader.
    ensure!(number(&summary, "sent_again")? >= 1.0, "{summary}");
    ensure!(number(&summary, "longest_gap_ms")? > 0.0, "{summary}");
    ensure!(cluster.wait_until_whole()? != 0, "another node leads");
    Ok(())
}

#[test]
fn interrupted_bench_prints_its_summary() -> Result<()> {
    let cluster = bootstrapped(3)?;
    let load = Running::start(&cluster, "--seconds 86400 --clients 3 --interval-ms 50")?;
    kill_process(Pid::from_child(&load.process), Signal::INT)?;
    let (status, summary) = load.end()?;
    ensure!(status == 0 && summary["ok"] == true, "{summary}");
    ensure!(
        number(&summary, "answers")? >= 1.0 && number(&summary, "seconds")? < 3_600.0,
        "{summary}"
    );
    Ok(())
}

#[test]
fn bench_in_an_open_loop_counts_the_wait_for_a_stopped_leader() -> Result<()> {
    const STALL: Duration = Duration::from_secs(1);
    let cluster = bootstrapped(3)?;
    // With a single client, every request that is due during the stall queues up behind the stalled
    // one.
    let load = Running::start(&cluster, "--rate 200 --seconds 3 --interval-ms 100")?;
    stop(&cluster, 0)?;
    // This is the stall that the benchmark must report. Earlier responses may be read late and
    // shorten the measured gap.
    thread::sleep(STALL);
    cluster.signal(0, Signal::CONT)?;
    let (status, summary) = load.end()?;
    ensure!(status == 0, "{summary}");
    ensure!(number(&summary, "longest_gap_ms")? >= 500.0, "{summary}");
    // 200 of the 600 requests were due during the stall. A closed loop would have recorded only one
    // slow response.
    ensure!(number(&summary, "p99_us")? >= 500_000.0, "{summary}");
    Ok(())
}

#[test]
fn bench_that_is_given_nodes_of_two_clusters_writes_to_neither() -> Result<()> {
    let clusters = [bootstrapped(1)?, bootstrapped(1)?];
    let mut command = Command::new(env!("CARGO_BIN_EXE_kv_client"));
    command.args(["--port", &format!("{},{}", clusters[0].port(0), clusters[1].port(0))]);
    command.args("--timeout-ms 20000 bench --clients 4 --count 40".split(' '));
    let ended = run(command, b"")?;
    ensure!(ended.status == 4 && ended.stderr.contains("different clusters"), "{ended:?}");
    let first = kv(&clusters[0], 0, "scan")?;
    let second = kv(&clusters[1], 0, "scan")?;
    ensure!(first.stdout.is_empty() && second.stdout.is_empty(), "{first:?}, {second:?}");
    Ok(())
}
