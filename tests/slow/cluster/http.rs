//! Tests the HTTP endpoints: probes, metrics, status and events, and the rejection of cross-origin
//! requests.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use kvstore_local_cluster::{Cluster, TIMEOUT, free_ports};
use kvstore_testkit::docs::check_generated;
use kvstore_testkit::setup::{
    PATIENT, bootstrapped, eventually, kv, prepared, prepared_with, run, stop,
};
use kvstore_testkit::slow_disks::SlowDisks;
use kvstore_testkit::{require_program, skip};
use rustix::process::Signal;

use crate::verdicts::{check_serves, check_without_cluster};

/// Sends `request`, and returns everything that the node sends until it closes the connection.
pub(crate) fn exchange(port: u16, request: &str) -> Result<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(request.as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}

/// Reads one HTTP response and returns its body.
pub(crate) fn read_response(stream: &mut impl BufRead) -> Result<Vec<u8>> {
    let mut line = String::new();
    let mut length = None;
    while stream.read_line(&mut line)? > 2 {
        length =
            line.strip_prefix("Content-Length:").map(|length| length.trim().parse()).or(length);
        line.clear();
    }
    let mut body = vec![0; length.context("no length")??];
    stream.read_exact(&mut body)?;
    Ok(body)
}

/// Gets `path`, and returns the status code and the body.
pub(crate) fn page(port: u16, path: &str) -> Result<(u16, String)> {
    let response = exchange(port, &format!("GET {path} HTTP/1.0\r\n\r\n"))?;
    let (head, body) =
        response.split_once("\r\n\r\n").with_context(|| format!("no head: {response:?}"))?;
    let status = head.split(' ').nth(1).context("no status")?.parse()?;
    Ok((status, body.trim_end().to_owned()))
}

fn wait_for(cluster: &Cluster, node: usize, path: &str, expected: (u16, &str)) -> Result<()> {
    let mut seen = None;
    eventually(&format!("{path} of node {} is {expected:?}", node + 1), || {
        seen = page(cluster.port(node), path).ok();
        seen.as_ref()
            .is_some_and(|(status, body)| (*status, body.as_str()) == expected)
            .then_some(())
    })
    .with_context(|| format!("it is {seen:?}"))
}

#[test]
fn node_is_ready_while_it_has_a_leader_and_alive_all_the_time() -> Result<()> {
    let mut cluster = prepared(3)?;
    let since = Instant::now();
    cluster.start(0)?;
    let advice = check_without_cluster(&mut cluster, 0, since, "start the missing nodes")?;
    ensure!((1..3).all(|node| advice.contains(&cluster.endpoint(node))), "{advice}");
    wait_for(&cluster, 0, "/readyz?leader", (503, "not leader"))?;
    cluster.start(1)?;
    cluster.start(2)?;
    cluster.client()?.put("key", "value")?;
    check_serves(&cluster, "value")?;
    eventually("one node says that it leads", || {
        let leads = (0..3).map(|node| page(cluster.port(node), "/readyz?leader").ok());
        let leads: Vec<u16> =
            leads.collect::<Option<Vec<_>>>()?.into_iter().map(|(status, _)| status).collect();
        (leads.iter().filter(|status| **status == 200).count() == 1).then_some(())
    })?;
    for node in [0, 1] {
        cluster.signal(node, Signal::KILL)?;
        cluster.wait_for_exit(node)?;
    }
    wait_for(&cluster, 2, "/readyz", (503, "no leader"))?;
    ensure!(page(cluster.port(2), "/livez")? == (200, "ok".to_owned()));
    Ok(())
}

#[test]
fn leader_that_is_shutting_down_without_a_majority_is_not_ready() -> Result<()> {
    // With its followers stopped, the node stays leader for a few seconds while it waits for a
    // successor.
    let cluster = bootstrapped(3)?;
    wait_for(&cluster, 0, "/readyz?leader", (200, "ok"))?;
    stop(&cluster, 1)?;
    stop(&cluster, 2)?;
    cluster.signal(0, Signal::TERM)?;
    wait_for(&cluster, 0, "/readyz", (503, "leaving"))?;
    ensure!(page(cluster.port(0), "/livez")?.0 == 200);
    wait_for(&cluster, 0, "/readyz?leader", (503, "not leader"))
}

#[test]
fn stopped_node_does_not_respond_to_the_liveness_probe() -> Result<()> {
    let cluster = bootstrapped(1)?;
    stop(&cluster, 0)?;
    // The kernel accepts the connection, but the stopped process never reads the request.
    let mut probe = TcpStream::connect(("127.0.0.1", cluster.port(0)))?;
    probe.write_all(b"GET /livez HTTP/1.0\r\n\r\n")?;
    probe.set_read_timeout(Some(Duration::from_millis(300)))?;
    let silence = probe.read(&mut [0]).map_err(|error| error.kind());
    ensure!(silence == Err(ErrorKind::WouldBlock), "{silence:?}");
    cluster.signal(0, Signal::CONT)?;
    probe.set_read_timeout(Some(TIMEOUT))?;
    let mut response = String::new();
    probe.read_to_string(&mut response)?;
    ensure!(response.starts_with("HTTP/1.1 200 OK"), "{response}");
    Ok(())
}

/// The samples of a node's metrics, and the type of each family.
pub(crate) struct Scrape {
    text: String,
    types: BTreeMap<String, String>,
    pub(crate) samples: BTreeMap<String, f64>,
}

impl Scrape {
    pub(crate) fn of(cluster: &Cluster, node: usize) -> Result<Self> {
        let (status, text) = page(cluster.port(node), "/metrics")?;
        ensure!(status == 200 && text.len() < 64 << 10, "status {status}, {} bytes", text.len());
        let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '));
        let types = types.map(|(name, kind)| (name.to_owned(), kind.to_owned())).collect();
        let samples = text.lines().filter(|line| !line.starts_with('#'));
        let samples = samples.map(|line| {
            let (name, value) = line.rsplit_once(' ').context("a line without a value")?;
            Ok((name.to_owned(), value.parse()?))
        });
        let samples = samples.collect::<Result<_>>()?;
        Ok(Self { text: text + "\n", types, samples })
    }

    /// Returns the table in the docs, with the name, label, type and help of each metric family.
    fn table(&self) -> String {
        let helps: BTreeMap<&str, &str> = self
            .text
            .lines()
            .filter_map(|line| line.strip_prefix("# HELP ")?.split_once(' '))
            .collect();
        let mut rows = vec!["| Metric | Type | Meaning |\n|---|---|---|\n".to_owned()];
        for (name, kind) in &self.types {
            let suffix = if kind == "histogram" { "_sum" } else { "" };
            let begin = format!("{name}{suffix}");
            let sample =
                self.samples.keys().find(|sample| sample.split('{').next() == Some(&begin));
            let label = sample.and_then(|sample| sample.split_once('{')?.1.split('=').next());
            let label = label.map_or_default(|label| format!("{{{label}}}"));
            rows.push(format!("| `{name}{label}` | {kind} | {} |\n", helps[name.as_str()]));
        }
        rows.concat()
    }
}

/// Runs `promtool` and checks that it succeeds. Does nothing if it is not installed.
fn promtool(arguments: &[&str], input: &str) -> Result<()> {
    require_program("promtool");
    let mut command = Command::new("promtool");
    command.args(arguments);
    let ended = run(command, input.as_bytes())?;
    ensure!(ended.status == 0, "{ended:?}");
    Ok(())
}

#[test]
fn metrics_match_the_docs_and_counters_never_decrease() -> Result<()> {
    let cluster = bootstrapped(3)?;
    kv(&cluster, 0, "put k v")?;
    let first = Scrape::of(&cluster, 0)?;
    check_generated("docs/reference/metrics.md", "metrics", &first.table());
    promtool(&["check", "metrics"], &first.text)?;

    kv(&cluster, 0, "put k w")?;
    kv(&cluster, 0, "get nothing")?;
    // Any two nodes are a majority, so node 2 may not have responded yet, or node 1 may still be
    // syncing its log.
    let received = "kvstore_peer_received_bytes_total{member=\"2\"}";
    let syncs = "kvstore_log_sync_duration_seconds_count";
    let later = eventually("updated metrics, a sync, and a message from node 2", || {
        let later = Scrape::of(&cluster, 0).ok()?;
        let is_updated = later.samples["kvstore_responses_total{result=\"no\"}"] == 1.0
            && later.samples[received] > first.samples[received]
            && later.samples[syncs] > first.samples[syncs];
        is_updated.then_some(later)
    })?;
    for (name, before) in &first.samples {
        let family = name.split('{').next().unwrap_or_default();
        let is_gauge = first.types.get(family).is_some_and(|kind| kind == "gauge");
        ensure!(is_gauge || later.samples[name] >= *before, "{name} fell from {before}");
    }
    let rose = |name: &str| later.samples[name] > first.samples[name];
    for name in [
        "kvstore_commit_duration_seconds_count",
        "kvstore_requests_total{kind=\"write\"}",
        "kvstore_commit_index",
        "kvstore_peer_sent_bytes_total{member=\"2\"}",
    ] {
        ensure!(rose(name), "{name} has not risen by a put");
    }
    ensure!(later.samples["kvstore_keys"] == 1.0 && later.samples["kvstore_data_bytes"] == 2.0);
    Ok(())
}

#[test]
fn only_a_backup_that_was_stored_is_reported() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let last_backup = || -> Result<Option<f64>> {
        Ok(Scrape::of(&cluster, 0)?.samples.get("kvstore_last_backup_timestamp_seconds").copied())
    };
    let unix_now = || SystemTime::UNIX_EPOCH.elapsed().map(|since| since.as_secs_f64());
    // The node sends this backup's first chunk, which the client then cannot write.
    let mut aborted = Command::new(env!("CARGO_BIN_EXE_kv_client"));
    aborted
        .args(["--port", &cluster.port(0).to_string(), "backup", "-"])
        .stdout(File::create("/dev/full")?);
    let error = String::from_utf8(aborted.output()?.stderr)?;
    ensure!(error.contains("No space left"), "{error}");
    ensure!(last_backup()?.is_none());

    let began = unix_now()?;
    kv(&cluster, 0, &format!("backup {}", cluster.directory().join("all.backup").display()))?;
    let reported = eventually("the time of the backup", || last_backup().ok()?)?;
    ensure!(
        (began - 2.0..unix_now()? + 1.0).contains(&reported),
        "{reported}, but it began at {began}"
    );
    Ok(())
}

#[test]
fn metrics_count_voters_and_the_failures_that_the_cluster_tolerates() -> Result<()> {
    let mut cluster = prepared_with(3, &PATIENT)?;
    let wait_for_quorum = |cluster: &Cluster, expected: [Option<f64>; 3]| {
        eventually(&format!("voters, tolerated failures and joining are {expected:?}"), || {
            let samples = Scrape::of(cluster, 0).ok()?.samples;
            let names = ["kvstore_voters", "kvstore_tolerated_failures", "kvstore_is_joining"];
            (names.map(|name| samples.get(name).copied()) == expected).then_some(())
        })
    };
    cluster.start(0)?;
    wait_for_quorum(&cluster, [Some(0.0), None, Some(1.0)])?;
    cluster.start(1)?;
    cluster.start(2)?;
    wait_for_quorum(&cluster, [3.0, 1.0, 0.0].map(Some))?;
    for (node, tolerated) in [(1, 0.0), (2, -1.0)] {
        cluster.signal(node, Signal::KILL)?;
        wait_for_quorum(&cluster, [3.0, tolerated, 0.0].map(Some))?;
    }
    let samples = Scrape::of(&cluster, 0)?.samples;
    let resident = samples["process_resident_memory_bytes"];
    ensure!(
        samples["kvstore_memory_limit_bytes"] > resident,
        "the node uses more memory than it may"
    );
    ensure!((1e6..1e9).contains(&resident), "{resident} bytes are resident");
    Ok(())
}

#[test]
fn status_page_matches_the_nodes_entry_in_json_status() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let (status, body) = page(cluster.port(0), "/status")?;
    let shown: serde_json::Value = serde_json::from_str(&body)?;
    let mut reported = kv(&cluster, 0, "--json status")?.json()["nodes"][0].clone();
    // These fields differ between the two requests: they use different kinds of connection, and
    // other tests share the disk.
    for changing in ["bounds", "free_bytes"] {
        reported[changing] = shown[changing].clone();
    }
    ensure!(status == 200 && shown == reported, "{shown} is not {reported}");
    Ok(())
}

#[test]
fn http_port_serves_only_probes_and_metrics() -> Result<()> {
    let ports = free_ports(1)?;
    let port = ports[0].number();
    let address = format!("0.0.0.0:{}", ports[0].number());
    let mut cluster = prepared_with(1, &["--http", &address])?;
    let since = Instant::now();
    cluster.start(0)?;
    cluster.wait_for_line(0, since, |line| {
        line.contains(&format!("--http: any client that can reach {address} "))
    })?;
    wait_for(&cluster, 0, "/readyz", (200, "ok"))?;
    let statuses = ["/livez", "/readyz", "/metrics", "/status"]
        .map(|path| page(port, path).map(|page| page.0));
    ensure!(matches!(statuses, [Ok(200), Ok(200), Ok(200), Ok(404)]), "{statuses:?}");
    // The second port does not speak the client protocol.
    let response = exchange(port, "KV\u{1}\u{1}\0\0\0\0\r\n\r\n")?;
    ensure!(response.starts_with("HTTP/1.1 400 "), "{response}");
    Ok(())
}

/// Returns a node's recorded election steps and its current state, which it sends to every new
/// viewer.
fn watch(cluster: &Cluster, node: usize) -> Result<(Vec<serde_json::Value>, serde_json::Value)> {
    let stream = TcpStream::connect(("127.0.0.1", cluster.port(node)))?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    (&stream).write_all(b"GET /events HTTP/1.1\r\nHost: localhost\r\n\r\n")?;
    let mut steps = Vec::new();
    let mut event = String::new();
    for line in BufReader::new(stream).lines() {
        let line = line?;
        if let Some(name) = line.strip_prefix("event: ") {
            name.clone_into(&mut event);
        } else if let Some(data) = line.strip_prefix("data: ") {
            let mut data: serde_json::Value = serde_json::from_str(data)?;
            // The state event follows all recorded steps.
            if event == "state" {
                return Ok((steps, data["state"].take()));
            }
            steps.push(data);
        }
    }
    anyhow::bail!("the events ended before a state")
}

#[test]
fn link_to_a_stopped_node_is_reported_as_down() -> Result<()> {
    let cluster = bootstrapped(3)?;
    let hears_node_1 = |node| Some(watch(&cluster, node).ok()?.1["members"][0]["link"] == true);
    ensure!((0..3).all(|node| hears_node_1(node) == Some(true)));
    stop(&cluster, 0)?;
    // Check both before and after the election.
    for node in [1, 2] {
        eventually("the leader's silence", || hears_node_1(node).filter(|hears| !hears))?;
    }
    let leads =
        |node: &usize| page(cluster.port(*node), "/readyz?leader").is_ok_and(|page| page.0 == 200);
    let leader = eventually("a new leader", || (1..3).find(leads))?;
    ensure!(hears_node_1(leader) == Some(false), "the new leader hears the old one");
    ensure!(
        page(cluster.port(leader), "/metrics")?.1.contains("\nkvstore_link_up{member=\"1\"} 0\n")
    );
    Ok(())
}

#[test]
fn view_is_small_self_contained_and_uses_only_existing_state_fields() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let (status, view) = page(cluster.port(0), "/")?;
    ensure!(status == 200 && view.len() <= 52 << 10, "status {status}, {} bytes", view.len());
    let is_name_of_svg = |rest: &str| rest.starts_with("www.w3.org/2000/svg\"");
    ensure!(view.split("://").skip(1).all(is_name_of_svg), "it names another server");
    for danger in ["innerHTML", "outerHTML", "insertAdjacentHTML", "document.write", "eval("] {
        ensure!(!view.contains(danger), "the view uses {danger}, which allows HTML injection");
    }
    let (_, state) = watch(&cluster, 0)?;
    let is_part = |sign: char| sign.is_ascii_lowercase() || sign == '_';
    let fields = view
        .split(" state.")
        .skip(1)
        .map(|rest| rest.split(|sign| !is_part(sign)).next().unwrap_or(""));
    // A comment that ends in " state." names no field.
    let fields: BTreeSet<&str> = fields.filter(|field| !field.is_empty()).collect();
    ensure!(fields.len() > 5, "{fields:?}");
    for field in fields {
        ensure!(
            state.get(field).is_some(),
            "the view reads {field}, which the state lacks: {state}"
        );
    }
    Ok(())
}

#[test]
fn surviving_nodes_report_the_election_steps_in_order() -> Result<()> {
    let mut cluster = bootstrapped(3)?;
    let killed = Instant::now();
    cluster.signal(0, Signal::KILL)?;
    // The new leader logs this line after its first commit, which is the last step.
    let line =
        cluster.wait_for(killed, |line| line.node != 0 && line.text.contains("elected leader"))?;
    let term = line.text.split(' ').find_map(|word| word.strip_prefix("term="));
    let term: u64 = term.context("no term")?.parse()?;
    let of_winner = [
        "presumed dead",
        "pre-vote asked out",
        "pre-vote answered in",
        "vote asked out",
        "vote answered in",
        "first commit",
    ];
    let of_voter =
        ["pre-vote asked in", "pre-vote answered out", "vote asked in", "vote answered out"];
    // Each node is checked alone. A step usually has the time at which its turn began, so a message
    // can seem to arrive before another node has sent it.
    for (node, expected) in [(line.node, &of_winner[..]), (3 - line.node, &of_voter[..])] {
        let mut reported = Vec::new();
        for step in watch(&cluster, node)?.0 {
            let what = step["what"].as_str().context("no name")?;
            let way = step["way"].as_str().map_or_default(|way| format!(" {way}"));
            // Skip the bootstrap election. The death of a peer belongs to no term.
            if step["term"] == term || what == "presumed dead" {
                reported.push((step["at_us"].as_u64().context("no time")?, format!("{what}{way}")));
            }
        }
        reported.sort_by_key(|(at, _)| *at); // a stable sort keeps the steps of one turn in order
        let mut rest = reported.iter();
        for expected in expected {
            ensure!(
                rest.any(|(_, step)| step == expected),
                "no {expected} in its place: {reported:#?}"
            );
        }
    }
    Ok(())
}

#[test]
fn events_reject_a_foreign_origin_and_a_seventeenth_viewer() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let request = |origin: &str| {
        format!(
            "GET /events HTTP/1.1\r\nHost: localhost\r\nOrigin: {origin}\r\nConnection: \
             close\r\n\r\n"
        )
    };
    let response = exchange(cluster.port(0), &request("http://evil.example"))?;
    ensure!(response.starts_with("HTTP/1.1 403 "), "{response}");
    let own = format!("http://{}", cluster.endpoint(0));
    let mut viewers = Vec::new();
    for _ in 0..16 {
        let mut viewer = TcpStream::connect(("127.0.0.1", cluster.port(0)))?;
        viewer.set_read_timeout(Some(TIMEOUT))?;
        viewer.write_all(request(&own).as_bytes())?;
        let mut begin = [0; 15];
        viewer.read_exact(&mut begin)?;
        ensure!(begin == *b"HTTP/1.1 200 OK");
        viewers.push(viewer);
    }
    let response = exchange(cluster.port(0), &request(&own))?;
    ensure!(response.starts_with("HTTP/1.1 503 "), "{response}");
    Ok(())
}

#[test]
fn probes_fail_while_the_disk_hangs_and_pass_after_a_restart() -> Result<()> {
    let mut cluster = prepared(1)?;
    let disks =
        SlowDisks::new(cluster.directory()).unwrap_or_else(|error| skip(&format!("{error:#}")));
    cluster.start_as(0, disks.wrap(0, &cluster.command(0)))?;
    wait_for(&cluster, 0, "/readyz", (200, "ok"))?;
    cluster.client()?.put("acknowledged", "value")?;
    disks.set_delay(0, TIMEOUT * 2)?;
    ensure!(kv(&cluster, 0, "put key value")?.status != 0);
    wait_for(&cluster, 0, "/livez", (503, "disk hangs"))?;
    wait_for(&cluster, 0, "/readyz", (503, "disk hangs"))?;

    // The restart that `/livez` asks for finds a working disk.
    cluster.signal(0, Signal::KILL)?;
    cluster.wait_for_exit(0)?;
    cluster.start(0)?;
    wait_for(&cluster, 0, "/readyz", (200, "ok"))?;
    wait_for(&cluster, 0, "/livez", (200, "ok"))?;
    ensure!(kv(&cluster, 0, "get acknowledged")?.text() == "value\n");
    ensure!(kv(&cluster, 0, "put key value")?.status == 0);
    Ok(())
}
