//! Tests the files in `docs/monitoring` with promtool, and with a real Prometheus that scrapes
//! nodes and a gateway.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, BufRead, BufReader, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvstore_client::unstable::Admin;
use kvstore_deploy_tests::json::{list, text};
use kvstore_deploy_tests::sandbox::repository_path;
use kvstore_local_cluster::{Cluster, Port, TIMEOUT, free_ports};
use kvstore_testkit::require_program;
use kvstore_testkit::setup::{ChildGuard, bootstrapped, eventually, program};
use rustix::process::Signal;
use serde_json::Value;

const ALERTS: &str = include_str!("../../../docs/monitoring/alerts.yml");
const CASES: &str = concat!(include_str!("alerts.yml"), include_str!("backup_alert.yml"));
const CONFIG: &str = include_str!("../../../docs/monitoring/prometheus.yml");
const DASHBOARD: &str = include_str!("../../../docs/monitoring/dashboard.json");
/// The width of Grafana's grid, in columns.
const GRID_WIDTH: u64 = 24;

fn dashboard() -> Value {
    serde_json::from_str(DASHBOARD).expect("the dashboard is JSON")
}

fn alert_names() -> BTreeSet<&'static str> {
    ALERTS.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).collect()
}

/// Returns the series selectors of a PromQL expression, such as `up{job="a"}`.
fn selectors(mut rest: &str) -> Vec<&str> {
    let is_name = |sign: char| sign.is_ascii_alphanumeric() || sign == '_';
    let mut found = Vec::new();
    while let Some(start) = rest.find(|sign| is_name(sign) || sign == '$') {
        rest = &rest[start..];
        let (word, after) =
            rest.split_at(rest[1..].find(|sign| !is_name(sign)).map_or(rest.len(), |end| end + 1));
        let next = after.trim_start();
        let is_function = ["(", "by ", "without "].iter().any(|start| next.starts_with(start));
        let is_operator = ["and", "or", "unless", "offset"].contains(&word);
        let length = if ["by", "without", "on", "ignoring"].contains(&word) {
            rest.find(')').expect("a list of labels")
        } else if is_function || is_operator || !word.starts_with(char::is_alphabetic) {
            word.len()
        } else {
            // Every matcher ends with a quote, whereas a variable such as `${job}` does not.
            let length = if next.starts_with('{') {
                rest.find("\"}").expect("matchers") + 2
            } else {
                word.len()
            };
            found.push(&rest[..length]);
            length
        };
        rest = &rest[length..];
    }
    found
}

#[test]
fn selectors_are_distinguished_from_functions_labels_and_durations() {
    let query =
        r#"sum by (le) (rate(a{b="${c}-d"}[$__rate_interval] offset 5m)) > 0.1 unless on (e) f"#;
    assert_eq!(selectors(query), [r#"a{b="${c}-d"}"#, "f"]);
    assert_eq!(selectors("a > ignoring (b) 0.8 * c"), ["a", "c"]);
}

#[test]
fn each_alert_fires_when_it_should_and_not_otherwise() -> Result<()> {
    for alert in alert_names() {
        ensure!(
            CASES.contains(&format!("alertname=\"{alert}\"")),
            "no case expects {alert} to fire"
        );
    }
    require_program("promtool");
    for arguments in [
        "check config docs/monitoring/prometheus.yml",
        "test rules deploy/tests/suite/alerts.yml deploy/tests/suite/backup_alert.yml",
    ] {
        let mut command = Command::new("promtool");
        let output =
            command.args(arguments.split(' ')).current_dir(repository_path(".")).output()?;
        ensure!(
            output.status.success(),
            "{arguments}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
    }
    Ok(())
}

#[test]
fn panels_fill_the_grid_without_overlapping() {
    let dashboard = dashboard();
    let mut cells = BTreeSet::new();
    let mut ids = BTreeSet::new();
    for panel in list(&dashboard["panels"]) {
        let [x, y, width, height] =
            ["x", "y", "w", "h"].map(|key| panel["gridPos"][key].as_u64().expect(key));
        assert!(x + width <= GRID_WIDTH && ids.insert(panel["id"].as_u64()), "{panel}");
        for cell in (y..y + height)
            .flat_map(|row| (x..x + width).map(move |column| row * GRID_WIDTH + column))
        {
            assert!(cells.insert(cell), "{} overlaps another panel", panel["title"]);
        }
    }
    assert_eq!(cells.last().map(|last| last + 1), Some(cells.len() as u64), "the grid has a gap");
}

#[test]
fn each_panel_has_a_description_and_a_unit_and_shows_one_cluster() {
    for panel in list(&dashboard()["panels"]).iter().filter(|panel| panel["type"] != "row") {
        let is_complete = !text(&panel["description"]).is_empty()
            && !text(&panel["fieldConfig"]["defaults"]["unit"]).is_empty()
            && panel["datasource"]["uid"] == "${datasource}"
            && !list(&panel["targets"]).is_empty();
        assert!(is_complete, "{panel}");
        for target in list(&panel["targets"]) {
            assert!(!text(&target["legendFormat"]).is_empty(), "{target}");
            for selector in selectors(text(&target["expr"])) {
                assert!(
                    selector.contains("{job=") && selector.contains("namespace=\"$namespace\""),
                    "{selector}"
                );
            }
        }
    }
}

/// Sends a request whose response ends with the connection.
fn send(port: &Port, start: &str, headers: &str, body: &str) -> Result<TcpStream> {
    let mut stream = TcpStream::connect(("127.0.0.1", port.number()))?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(format!("{start} HTTP/1.0\r\n{headers}\r\n{body}").as_bytes())?;
    Ok(stream)
}

/// Three nodes, a gateway and a Prometheus that runs the example configuration.
struct Site {
    _processes: [ChildGuard; 2],
    cluster: Cluster,
    gateway: Port,
    _gateway_http: Port,
    prometheus: Port,
}

impl Site {
    fn start() -> Result<Self> {
        let cluster = bootstrapped(3)?;
        let [gateway, gateway_http, prometheus] =
            free_ports(3)?.try_into().ok().context("three ports")?;
        let address = |port: &Port| format!("127.0.0.1:{}", port.number());
        let nodes = [0, 1, 2].map(|node| cluster.endpoint(node));
        let gateway_process = Command::new(program().with_file_name("kv_gateway"))
            .args([
                "--endpoints",
                &nodes.join(","),
                "--listen",
                &address(&gateway),
                "--http",
                &address(&gateway_http),
            ])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map(ChildGuard)
            .context("cannot start kv_gateway: run `cargo build --workspace` first")?;

        let mut config =
            CONFIG.replace("15s", "1s").replace("10.0.0.5:2381", &address(&gateway_http));
        for (id, endpoint) in (1..).zip(&nodes) {
            config = config.replace(&format!("10.0.0.{id}:2381"), endpoint);
        }
        fs::write(cluster.directory().join("prometheus.yml"), config)?;
        fs::write(cluster.directory().join("alerts.yml"), ALERTS)?;
        let prometheus_process = Command::new("prometheus")
            .args(["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", "--log.level=error"])
            .arg(format!("--web.listen-address={}", address(&prometheus)))
            .current_dir(cluster.directory())
            .spawn()
            .map(ChildGuard)?;
        let _processes = [prometheus_process, gateway_process];
        Ok(Self { _processes, cluster, gateway, _gateway_http: gateway_http, prometheus })
    }

    /// Calls Prometheus's API, and returns the `data` of its response.
    fn api(&self, path: &str) -> Result<Value> {
        let response =
            io::read_to_string(send(&self.prometheus, &format!("GET /api/v1/{path}"), "", "")?)?;
        let mut body: Value =
            serde_json::from_str(response.split_once("\r\n\r\n").context("no body")?.1)?;
        ensure!(body["status"] == "success", "{body}");
        Ok(body["data"].take())
    }

    /// Evaluates a query after replacing Grafana's variables. Returns the series whose value is a
    /// number.
    fn query(&self, query: &str) -> Result<Vec<Value>> {
        // The rate interval covers the whole test.
        let variables = [
            ("${job}", "kvstore"),
            ("$job", "kvstore"),
            ("$namespace", "prod"),
            ("$instance", ".*"),
            ("$gateway", ".*"),
            ("$__rate_interval", "1h"),
        ];
        let query = variables
            .iter()
            .fold(query.to_owned(), |query, (name, value)| query.replace(name, value));
        ensure!(!query.contains('$'), "unknown variable in {query}");
        let encoded: String = query.bytes().map(|byte| format!("%{byte:02X}")).collect();
        let data = self.api(&format!("query?query={encoded}"))?;
        Ok(list(&data["result"])
            .iter()
            .filter(|series| series["value"][1] != "NaN")
            .cloned()
            .collect())
    }

    /// Waits until a query returns data, and returns that.
    fn await_data(&self, query: &str) -> Result<Vec<Value>> {
        let mut last = Ok(Vec::new());
        let waited = eventually(query, || {
            last = self.query(query);
            last.as_ref().ok().filter(|series| !series.is_empty()).cloned()
        });
        waited.with_context(|| format!("the last result was {last:?}"))
    }

    /// Waits until the panels in the first row that have these titles meet these conditions.
    fn await_health(&self, expected: &[(&str, &str)]) -> Result<()> {
        let dashboard = dashboard();
        for (title, condition) in expected {
            let is_wanted = |panel: &&Value| panel["type"] == "stat" && panel["title"] == *title;
            let panel =
                list(&dashboard["panels"]).iter().find(is_wanted).context("no such panel")?;
            self.await_data(&format!("({}) {condition}", text(&panel["targets"][0]["expr"])))?;
        }
        Ok(())
    }

    /// Returns the rules of the groups whose name begins with `prefix`.
    fn rules(&self, prefix: &str) -> Result<Vec<Value>> {
        let data = self.api("rules")?;
        let groups =
            list(&data["groups"]).iter().filter(|group| text(&group["name"]).starts_with(prefix));
        Ok(groups.flat_map(|group| list(&group["rules"])).cloned().collect())
    }

    fn call_gateway(&self, path: &str, body: &str) -> Result<TcpStream> {
        send(
            &self.gateway,
            &format!("POST /v3/{path}"),
            &format!("Content-Length: {}\r\n", body.len()),
            body,
        )
    }

    /// Writes a key through the gateway, and returns the response.
    fn put(&self) -> Result<String> {
        Ok(io::read_to_string(self.call_gateway("kv/put", r#"{"key":"YQ==","value":"Yg=="}"#)?)?)
    }

    /// Checks that a selector has matched a series, and that so has each label value that it
    /// mentions.
    fn check_selector(&self, selector: &str) -> Result<()> {
        let (name, matchers) = selector.split_once('{').unwrap_or((selector, ""));
        let mut wanted = vec![selector.to_owned()];
        for matcher in
            matchers.trim_end_matches("\"}").split("\",").filter(|matcher| !matcher.is_empty())
        {
            let (label, values) = matcher.split_once('"').context("no value")?;
            let label = label.trim_start().trim_end_matches(['=', '!', '~']);
            wanted.extend(values.split('|').map(|value| format!("{name}{{{label}=~\"{value}\"}}")));
        }
        wanted.iter().try_for_each(|selector| {
            self.await_data(&format!("last_over_time({selector}[1h])")).map(drop)
        })
    }
}

/// Kills the leader and a follower, and restarts them once the outage is visible.
fn lose_the_majority(site: &mut Site) -> Result<()> {
    for node in [0, 1] {
        site.cluster.signal(node, Signal::KILL)?;
        site.cluster.wait_for_exit(node)?;
    }
    ensure!(site.put()?.starts_with("HTTP/1.1 503 "));
    site.await_health(&[
        ("Leader", "== 0"),
        ("Nodes up", "== 1/3"),
        ("Failures tolerated", "== -1"),
        ("Gateways ready", "== 0"),
        ("Alerts firing", "> 0"),
    ])?;
    site.await_data(r#"ALERTS{alertname="KvstoreNoLeader", alertstate="firing"}"#)?;
    // This takes a minute to fire, but the dashboard selects the alerts of both jobs.
    site.await_data(r#"ALERTS{alertname="KvstoreGatewayNoLeader"}"#)?;
    for node in [0, 1] {
        site.cluster.start(node)?;
    }
    Ok(())
}

/// Causes events for a watch, a lease renewal, an expiry and the report of a backup.
fn run_workload(site: &Site) -> Result<()> {
    let mut watch =
        BufReader::new(site.call_gateway("watch", r#"{"create_request":{"key":"YQ=="}}"#)?).lines();
    watch
        .by_ref()
        .map_while(Result::ok)
        .find(|line| line.contains("created"))
        .context("no watch")?;
    site.await_data(r#"kv_gateway_watches{namespace="prod"} == 1"#)?;
    eventually("a put", || {
        site.put().ok().filter(|response| response.starts_with("HTTP/1.1 200 "))
    })?;

    let client = site.cluster.client()?;
    client.request(kvstore_protocol::client::RequestBody::RecordBackup)?;
    client.renew_lease(client.grant_lease(Duration::from_secs(600))?.value)?;
    client.grant_lease(Duration::from_secs(1))?;
    for counter in ["lease_renewals", "leases_expired", "watch_events"] {
        site.await_data(&format!("kvstore_{counter}_total > 0"))?;
    }
    Ok(())
}

fn check_queries(site: &Site) -> Result<()> {
    let dashboard = dashboard();
    let rules = site.rules("kvstore")?;
    let mut all_selectors = BTreeSet::new();
    for target in list(&dashboard["panels"]).iter().flat_map(|panel| list(&panel["targets"])) {
        let series = site.await_data(text(&target["expr"]))?;
        let legend = text(&target["legendFormat"]).split("{{").skip(1);
        let in_legend: BTreeSet<&str> = legend.filter_map(|part| part.split("}}").next()).collect();
        let names: BTreeSet<Option<Vec<&str>>> = series
            .iter()
            .map(|series| in_legend.iter().map(|label| series["metric"][label].as_str()).collect())
            .collect();
        ensure!(
            names.len() == series.len() && !names.contains(&None),
            "{target} does not name each of {series:?}"
        );
        all_selectors.extend(selectors(text(&target["expr"])));
    }
    for variable in
        list(&dashboard["templating"]["list"]).iter().filter(|variable| variable["type"] == "query")
    {
        let arguments = text(&variable["query"])
            .strip_prefix("label_values(")
            .and_then(|rest| rest.strip_suffix(')'));
        let (selector, label) =
            arguments.and_then(|both| both.rsplit_once(", ")).context("not label_values")?;
        ensure!(site.await_data(selector)?[0]["metric"][label].is_string(), "{variable}");
    }
    ensure!(rules.len() == alert_names().len());
    for rule in &rules {
        ensure!(rule["health"] == "ok", "{rule}");
        all_selectors.extend(selectors(text(&rule["query"])));
    }
    // Only `kv_etcd` exports this series, so its tests check it instead.
    ensure!(all_selectors.remove("kvstore_set_aside_bytes"));
    // This one exists only while a client's certificate is about to expire.
    ensure!(all_selectors.remove("kvstore_client_certificate_expiry_timestamp_seconds"));
    for selector in all_selectors {
        site.check_selector(selector)?;
    }
    Ok(())
}

#[test]
fn dashboard_and_alerts_find_their_data_through_an_outage_and_a_failover() -> Result<()> {
    require_program("prometheus");
    let healthy = [
        ("Leader", "== 1"),
        ("Nodes up", "== 1"),
        ("Failures tolerated", "== 1"),
        ("Gateways ready", "== 1"),
        ("Quota used", "< 0.01"),
    ];
    let mut site = Site::start()?;
    site.await_health(&healthy)?;
    lose_the_majority(&mut site)?;
    site.await_health(&healthy)?;

    let leader = site.cluster.wait_until_whole()?;
    site.cluster.signal(leader, Signal::KILL)?;
    site.await_health(&[
        ("Nodes up", "== 2/3"),
        ("Failures tolerated", "== 0"),
        ("Leader", "== 1"),
        ("Elections, 1 h", "> 0"),
    ])?;
    run_workload(&site)?;
    check_queries(&site)?;

    // The gateway's job alone must report that every node is dead.
    site.await_data("etcd_server_has_leader == 1")?;
    for node in (0..3).filter(|node| *node != leader) {
        site.cluster.signal(node, Signal::KILL)?;
    }
    site.await_data(r#"etcd_server_has_leader == 0 and on (job) up{job="kvstore-gateway"} == 1"#)?;
    Ok(())
}
