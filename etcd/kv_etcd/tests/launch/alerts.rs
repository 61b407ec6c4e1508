//! Tests that etcd's standard alerts fire in a real Prometheus, and that its series have etcd's
//! shape.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use kv_gateway::api::{DeleteRangeRequest, MoveLeaderRequest, PutRequest, StatusRequest};
use kvstore_local_cluster::{Port, TIMEOUT, free_ports};
use kvstore_testkit::setup::{ChildGuard, eventually};
use kvstore_testkit::slow_disks::SlowDisks;
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::harness::{KV_ETCD, Member, READY, leader, new_cluster, start_all};

/// The conditions of etcd's standard alerts. Each has etcd's threshold, or the higher of two, but a
/// shorter window.
const ALERTS: [(&str, &str); 13] = [
    ("MembersDown", "sum without (instance) (up == bool 0) > 0"),
    // This is the second half of etcd's alert for members that are down.
    (
        "MemberUnreachable",
        "count without (To) (sum without (instance) \
         (rate(etcd_network_peer_sent_failures_total[6s])) > 0.01) > 0",
    ),
    (
        "InsufficientMembers",
        "sum without (instance) (up == bool 1) < (count without (instance) (up) + 1) / 2",
    ),
    ("NoLeader", "etcd_server_has_leader == 0"),
    (
        "HighNumberOfLeaderChanges",
        "increase((max without (instance) (etcd_server_leader_changes_seen_total))[1m:1s]) >= 4",
    ),
    (
        "HighNumberOfFailedGRPCRequests",
        r#"100 * sum without (grpc_type, grpc_code) (rate(grpc_server_handled_total{
            grpc_code=~"Unknown|FailedPrecondition|ResourceExhausted|Internal|Unavailable|DataLoss|DeadlineExceeded"
        }[6s])) / sum without (grpc_type, grpc_code) (rate(grpc_server_handled_total[6s])) > 5"#,
    ),
    (
        "GRPCRequestsSlow",
        r#"histogram_quantile(0.99, sum without (grpc_type) (
            rate(grpc_server_handling_seconds_bucket{grpc_method!="Defragment",
                grpc_type="unary"}[6s])
        )) > 0.15"#,
    ),
    (
        "MemberCommunicationSlow",
        "histogram_quantile(0.99, rate(etcd_network_peer_round_trip_time_seconds_bucket[6s])) > \
         0.15",
    ),
    ("HighNumberOfFailedProposals", "rate(etcd_server_proposals_failed_total[6s]) > 5"),
    (
        "HighFsyncDurations",
        "histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[6s])) > 1",
    ),
    (
        "HighCommitDurations",
        "histogram_quantile(0.99, rate(etcd_disk_backend_commit_duration_seconds_bucket[6s])) > \
         0.25",
    ),
    (
        "DatabaseQuotaLowSpace",
        "100 * last_over_time(etcd_mvcc_db_total_size_in_bytes[6s])
            / last_over_time(etcd_server_quota_backend_bytes[6s]) > 95",
    ),
    (
        "ExcessiveDatabaseGrowth",
        "predict_linear(etcd_mvcc_db_total_size_in_bytes[6s], 4 * 3600) > \
         etcd_server_quota_backend_bytes",
    ),
];

/// A Prometheus that scrapes the members and evaluates [`ALERTS`] once per second.
struct Prometheus {
    _process: ChildGuard,
    port: Port,
    _directory: TempDir,
}

impl Prometheus {
    fn start(members: &[Member]) -> Result<Self> {
        let directory = TempDir::new()?;
        let port = free_ports(1)?.remove(0);
        let targets = Vec::from_iter(members.iter().map(instance));
        let rules = ALERTS
            .map(|(name, condition)| json!({ "alert": name, "expr": condition, "for": "1s" }));
        // JSON is also YAML.
        let config = json!({
            "global": { "scrape_interval": "1s", "evaluation_interval": "1s" },
            "rule_files": ["rules.yml"],
            "scrape_configs": [{ "job_name": "etcd", "static_configs": [{ "targets": targets }] }],
        });
        fs::write(directory.path().join("prometheus.yml"), config.to_string())?;
        fs::write(
            directory.path().join("rules.yml"),
            json!({ "groups": [{ "name": "etcd", "rules": rules }] }).to_string(),
        )?;
        let process = Command::new("prometheus")
            .args(["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", "--log.level=error"])
            .arg(format!("--web.listen-address=127.0.0.1:{}", port.number()))
            .current_dir(&directory)
            .spawn()?;
        Ok(Self { _process: ChildGuard(process), port, _directory: directory })
    }

    /// Returns whether `query` has a result.
    fn finds(&self, query: &str) -> Result<bool> {
        let encoded: String = query.bytes().map(|byte| format!("%{byte:02X}")).collect();
        let body: Value = get(&self.port, &format!("/api/v1/query?query={encoded}"))?.parse()?;
        Ok(!body["data"]["result"].as_array().with_context(|| body.to_string())?.is_empty())
    }

    /// Calls `act` again and again, until `query` has a result.
    fn act_until(&self, query: &str, mut act: impl FnMut() -> Result<()>) -> Result<()> {
        eventually(query, || {
            if self.finds(query).is_ok_and(|is_found| is_found) {
                return Some(Ok(()));
            }
            // Prometheus has news only once per second.
            thread::sleep(Duration::from_millis(100));
            act().err().map(Err)
        })?
    }

    fn wait_for(&self, query: &str) -> Result<()> {
        self.act_until(query, || Ok(()))
    }

    /// Waits until none of `alerts` is pending or firing, so that only a later fault can make them
    /// fire.
    fn wait_for_silence(&self, alerts: &[&str]) -> Result<()> {
        self.wait_for(&format!(r#"absent(ALERTS{{alertname=~"{}"}})"#, alerts.join("|")))
    }

    /// Waits until `alerts` are silent, and then repeats `fault` until each has fired.
    fn expect(&self, alerts: &[&str], mut fault: impl FnMut() -> Result<()>) -> Result<()> {
        self.wait_for_silence(alerts)?;
        for alert in alerts {
            self.act_until(
                &format!(r#"ALERTS{{alertname="{alert}", alertstate="firing"}}"#),
                &mut fault,
            )?;
        }
        Ok(())
    }
}

/// Returns the body of a page. With HTTP/1.0, a server in Go does not split it into chunks.
fn get(port: &Port, path: &str) -> Result<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port.number()))?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n").as_bytes())?;
    Ok(io::read_to_string(stream)?.split_once("\r\n\r\n").context("no body")?.1.to_owned())
}

/// Returns the value of the label `instance` for `member`.
fn instance(member: &Member) -> String {
    format!("127.0.0.1:{}", member.client_port.number())
}

/// Checks that the gauges agree with what the members report to their clients.
fn check_gauges(prometheus: &Prometheus, members: &[Member]) -> Result<()> {
    members[0].put("key", "value")?;
    let index = members[0].client()?.call(&StatusRequest {})?.raft_index;
    for name in ["committed", "applied"] {
        prometheus
            .wait_for(&format!("count(etcd_server_proposals_{name}_total >= {index}) == 3"))?;
    }
    prometheus
        .wait_for("sum(etcd_server_is_leader) == 1 and sum(etcd_server_proposals_pending) == 0")?;
    eventually("the leader's gauge", || {
        let leader = instance(&members[leader(members).ok()?]);
        prometheus
            .finds(&format!(r#"etcd_server_is_leader{{instance="{leader}"}} == 1"#))
            .ok()?
            .then_some(())
    })?;
    let id = members[0].id()?;
    prometheus.wait_for(&format!(
        r#"count(etcd_network_peer_sent_bytes_total{{To="{id:x}"}} > 0) == 2"#
    ))?;
    prometheus.wait_for(&format!(
        r#"count(etcd_network_peer_received_bytes_total{{From="{id:x}"}} > 0) == 2"#
    ))
}

fn stall_a_follower(members: &[Member]) -> Result<()> {
    let follower = &members[(leader(members)? + 1) % members.len()];
    follower.signal(Signal::STOP)?;
    thread::sleep(Duration::from_millis(300));
    follower.signal(Signal::CONT)
}

fn fill_the_quota(prometheus: &Prometheus, member: &Member) -> Result<()> {
    let mut keys = 0..;
    prometheus.expect(&["ExcessiveDatabaseGrowth", "DatabaseQuotaLowSpace"], || {
        // The last puts exceed the quota.
        _ = member.put(&format!("large/{:?}", keys.next()), &"v".repeat(4_000));
        Ok(())
    })?;
    let all = DeleteRangeRequest {
        key: "large/".into(),
        range_end: "large0".into(),
        ..Default::default()
    };
    member.client()?.call(&all)?;
    // A delete frees its space immediately, so etcd's alert on fragmentation has no reason to fire.
    prometheus.wait_for(
        "count(etcd_mvcc_db_total_size_in_use_in_bytes == etcd_mvcc_db_total_size_in_bytes < 4000) \
         == 3",
    )
}

fn move_the_leadership(members: &[Member]) -> Result<()> {
    let leader = leader(members)?;
    let target_id = members[(leader + 1) % members.len()].id()?;
    // A transfer that times out is simply one change fewer.
    _ = members[leader].client()?.call(&MoveLeaderRequest { target_id });
    Ok(())
}

/// Sends writes that time out, because `member` has no leader.
fn fail_writes(member: &Member) -> Result<()> {
    let mut client = member.client()?;
    let put = PutRequest { key: "key".into(), ..Default::default() };
    let calls = (0..20)
        .map(|_| client.start(&put, &[("grpc-timeout", "200m")]))
        .collect::<Result<Vec<_>, _>>()?;
    for call in calls {
        ensure!(client.finish(call).is_err(), "a minority has confirmed a write");
    }
    Ok(())
}

#[test]
fn each_standard_alert_fires_under_its_fault() -> Result<()> {
    kvstore_testkit::require_program("prometheus");
    let directory = TempDir::new()?;
    let disks = SlowDisks::new(directory.path())?;
    let mut members = new_cluster(3, |_| Ok(()))?;
    let prometheus = Prometheus::start(&members)?;
    for (index, member) in members.iter_mut().enumerate() {
        let command = member.add_options(&["--quota-backend-bytes=131072"]).command();
        member.spawn_command(&mut disks.wrap(index, &command))?;
    }
    for member in &members {
        member.wait_for_log(READY)?;
    }
    check_gauges(&prometheus, &members)?;

    prometheus.expect(&["MemberCommunicationSlow"], || stall_a_follower(&members))?;
    prometheus.expect(&["HighNumberOfLeaderChanges"], || move_the_leadership(&members))?;
    fill_the_quota(&prometheus, &members[0])?;

    let set_delay =
        |millis| (0..3).try_for_each(|index| disks.set_delay(index, Duration::from_millis(millis)));
    prometheus.expect(
        &["HighFsyncDurations", "HighCommitDurations", "GRPCRequestsSlow"],
        || {
            set_delay(1_100)?;
            members[0].put("key", "value").map(drop)
        },
    )?;
    set_delay(0)?;

    let stop = |member: &mut Member| if member.is_running() { member.kill() } else { Ok(()) };
    prometheus.expect(&["MembersDown", "MemberUnreachable"], || stop(&mut members[2]))?;
    let outage = [
        "InsufficientMembers",
        "NoLeader",
        "HighNumberOfFailedGRPCRequests",
        "HighNumberOfFailedProposals",
    ];
    prometheus.expect(&outage, || stop(&mut members[1]).and_then(|()| fail_writes(&members[0])))?;

    prometheus.act_until("etcd_server_proposals_pending > 0", || fail_writes(&members[0]))
}

/// Returns the type and the labels of each family on a member's page whose name starts with
/// `etcd_`. The label `le` appears once with each of its values.
fn shapes(member: &Member) -> Result<BTreeMap<String, BTreeSet<String>>> {
    let page = get(&member.client_port, "/metrics")?;
    let mut shapes = BTreeMap::<_, BTreeSet<_>>::new();
    let mut family = "";
    for line in page.lines() {
        if let Some((name, kind)) =
            line.strip_prefix("# TYPE ").and_then(|rest| rest.split_once(' '))
        {
            family = name;
            shapes.entry(name.to_owned()).or_default().insert(kind.to_owned());
        } else if let Some((_, labels)) = line.split_once('{')
            && let Some((labels, _)) = labels.split_once('}')
            && line.starts_with(family)
        {
            for label in labels.split(',') {
                let name = label.split('=').next().unwrap_or_default();
                shapes
                    .entry(family.to_owned())
                    .or_default()
                    .insert(if name == "le" { label } else { name }.to_owned());
            }
        }
    }
    shapes.retain(|name, _| name.starts_with("etcd_"));
    Ok(shapes)
}

#[test]
fn series_have_the_types_labels_and_buckets_of_etcd() -> Result<()> {
    kvstore_testkit::require_etcd();
    let shapes_of = |program: &str| {
        let mut members = new_cluster(2, |member| {
            member.program = program.into();
            Ok(())
        })?;
        start_all(&mut members)?;
        members[0].put("key", "value")?;
        // etcd creates these series with their first samples, and measures a round trip only every
        // 5 seconds.
        let has = |name: &str| {
            shapes(&members[0])
                .ok()
                .filter(|shapes| shapes.get(name).is_some_and(|shape| shape.contains("To")))
        };
        eventually("a round trip", || has("etcd_network_peer_round_trip_time_seconds"))?;
        members[1].signal(Signal::KILL)?;
        eventually("a failed send", || has("etcd_network_peer_sent_failures_total"))
    };
    let mut ours = shapes_of(KV_ETCD)?;
    let theirs = shapes_of("etcd")?;
    assert_eq!(ours.len(), 28, "{:?}", ours.keys());
    for (name, shape) in &mut ours {
        // Fast disks have two further buckets.
        shape.retain(|part| part != r#"le="0.00025""# && part != r#"le="0.0005""#);
        assert_eq!(Some(&*shape), theirs.get(name), "{name}");
        assert!(include_str!("../../../docs/metrics.md").contains(&format!("`{name}")), "{name}");
    }
    Ok(())
}

/// The series that [`STORE_STEPS`] describes.
const STORE_SERIES: [&str; 6] = [
    "etcd_mvcc_range_total",
    "etcd_mvcc_put_total",
    "etcd_mvcc_delete_total",
    "etcd_mvcc_txn_total",
    "etcd_debugging_mvcc_keys_total",
    "etcd_debugging_mvcc_current_revision",
];

/// Calls of etcd's JSON API. Each has the change of [`STORE_SERIES`] on every member, and the
/// further ranges on the member that is called. The keys `YQ==` and `Yg==` are `a` and `b`.
const STORE_STEPS: [(&str, &str, [i64; 6], i64); 12] = [
    ("kv/put", r#"{"key":"YQ=="}"#, [0, 1, 0, 0, 1, 1], 0),
    ("kv/put", r#"{"key":"YQ==","prev_kv":true}"#, [1, 1, 0, 1, 0, 1], 0),
    ("kv/range", r#"{"key":"YQ=="}"#, [0; 6], 1),
    ("kv/txn", r#"{"success":[{"request_range":{"key":"YQ=="}}]}"#, [0; 6], 1),
    ("kv/deleterange", r#"{"key":"Yg=="}"#, [0, 0, 1, 0, 0, 0], 0),
    (
        "kv/txn",
        r#"{"compare":[{"key":"YQ==","target":"VERSION","version":9}],
            "failure":[{"request_put":{"key":"Yg=="}}]}"#,
        [1, 1, 0, 0, 1, 1],
        0,
    ),
    ("kv/deleterange", r#"{"key":"YQ==","range_end":"AA=="}"#, [0, 0, 1, 0, -2, 1], 0),
    // This put fails, because the lease does not exist yet.
    ("kv/put", r#"{"key":"YQ==","lease":7}"#, [0; 6], 0),
    ("lease/grant", r#"{"ID":7,"TTL":600}"#, [0; 6], 0),
    (
        "kv/txn",
        r#"{"success":[{"request_put":{"key":"YQ==","lease":7}},
            {"request_txn":{"success":[{"request_put":{"key":"Yg==","lease":7}}]}}]}"#,
        [0, 2, 0, 1, 2, 1],
        0,
    ),
    ("lease/revoke", r#"{"ID":7}"#, [0, 0, 2, 1, -2, 1], 0),
    ("kv/put", r#"{"key":"YQ=="}"#, [0, 1, 0, 0, 1, 1], 0),
];

/// Returns the values of [`STORE_SERIES`], or `None` if the member does not report them yet.
fn store_series(member: &Member) -> Option<Vec<i64>> {
    let page = get(&member.client_port, "/metrics").ok()?;
    let value =
        |name: &&str| page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
    STORE_SERIES.iter().map(value).collect()
}

/// Makes the calls of [`STORE_STEPS`] on a follower, and checks the series of both members.
fn check_store_series(program: &str) -> Result<()> {
    let mut members = new_cluster(2, |member| {
        member.program = program.into();
        Ok(())
    })?;
    start_all(&mut members)?;
    let called = 1 - leader(&members)?;
    let mut expected = Vec::new();
    for member in &members {
        expected.push(eventually("the series", || store_series(member))?);
    }
    for (path, body, changes, local_ranges) in STORE_STEPS {
        let mut stream = TcpStream::connect(("127.0.0.1", members[called].client_port.number()))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let head = format!("POST /v3/{path} HTTP/1.0\r\nContent-Length: {}", body.len());
        stream.write_all(format!("{head}\r\nHost: localhost\r\n\r\n{body}").as_bytes())?;
        let response = io::read_to_string(stream)?;
        expected[called][0] += local_ranges;
        for (member, values) in members.iter().zip(&mut expected) {
            values.iter_mut().zip(changes).for_each(|(value, change)| *value += change);
            let mut seen = None;
            eventually("the expected values", || {
                seen = store_series(member);
                (seen.as_ref() == Some(values)).then_some(())
            })
            .with_context(|| {
                format!("{program}: {seen:?}, not {values:?}, after {body}: {response}")
            })?;
        }
    }
    Ok(())
}

#[test]
fn series_of_the_store_change_as_in_etcd() -> Result<()> {
    kvstore_testkit::require_etcd();
    check_store_series("etcd")?;
    check_store_series(KV_ETCD)
}
