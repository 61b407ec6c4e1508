//! Tests the live view in a real browser, driven through WebDriver.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use kvstore_local_cluster::{Cluster, TIMEOUT, free_ports};
use kvstore_testkit::certificates::dial_options;
use kvstore_testkit::setup::{ChildGuard, bootstrapped, eventually, kv, stop};
use kvstore_testkit::{binary, require_program};
use rustix::process::{Signal, geteuid};
use serde_json::{Value, json};

use crate::config_examples::start_nginx;
use crate::http::read_response;
use crate::permissions::{kv_as, secured, view_proxy};
use crate::restores::kill;

/// Chrome flags for a headless browser that makes no background requests, such as update checks.
const QUIET: [&str; 7] = [
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
];

/// A headless browser with one window.
pub(crate) struct Browser {
    port: u16,
    session: String,
    _driver: ChildGuard,
}

/// Sends one WebDriver command and returns its result.
fn command(port: u16, method: &str, path: &str, body: &Value) -> Result<Value> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let length = body.len();
    write!(
        stream,
        "{method} {path} HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\nContent-Length: \
         {length}\r\n\r\n{body}"
    )?;
    let mut response: Value = serde_json::from_slice(&read_response(&mut BufReader::new(stream))?)?;
    ensure!(response["value"]["error"].is_null(), "{path}: {response}");
    Ok(response["value"].take())
}

impl Browser {
    /// Starts a browser. Skips the test if `chromedriver` is not installed.
    pub(crate) fn open() -> Result<Self> {
        require_program("chromedriver");
        let claimed = free_ports(1)?;
        let port = claimed[0].number();
        let driver = Command::new("chromedriver")
            .arg(format!("--port={port}"))
            .stdout(Stdio::null())
            .spawn()?;
        let driver = ChildGuard(driver);
        eventually("a driver that listens", || command(port, "GET", "/status", &Value::Null).ok())?;
        // Chrome does not start as root unless its sandbox is disabled.
        let sandbox = geteuid().is_root().then_some("--no-sandbox");
        let arguments: Vec<&str> = QUIET.into_iter().chain(sandbox).collect();
        let wanted = json!({ "alwaysMatch": { "goog:chromeOptions": { "args": arguments } } });
        let session = command(port, "POST", "/session", &json!({ "capabilities": wanted }))?;
        let session = session["sessionId"].as_str().context("no session")?.to_owned();
        Ok(Self { port, session, _driver: driver })
    }

    fn post(&self, path: &str, body: &Value) -> Result<Value> {
        command(self.port, "POST", &format!("/session/{}/{path}", self.session), body)
    }

    /// Loads a page.
    pub(crate) fn visit(&self, url: &str) -> Result<Value> {
        self.post("url", &json!({ "url": url }))
    }

    /// Runs JavaScript on the page and returns its result.
    pub(crate) fn run(&self, script: &str) -> Result<Value> {
        self.post("execute/sync", &json!({ "script": script, "args": [] }))
    }

    /// Waits until a JavaScript expression is truthy, and returns its value.
    pub(crate) fn wait_until(&self, expression: &str) -> Result<Value> {
        // Without the delay, the driver and the browser would keep two cores busy.
        let delay = "new Promise((resolve) => setTimeout(resolve, 50))";
        let script = format!("return {delay}.then(() => ({expression}) || null)");
        eventually(expression, || self.run(&script).ok().filter(|value| !value.is_null()))
            .with_context(|| format!("{:?}", self.run("return document.body.innerText")))
    }

    /// Emulates a screen with this colour scheme and size.
    pub(crate) fn imitate(&self, scheme: &str, width: u32, height: u32) -> Result<()> {
        let colours = json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] });
        let metrics =
            json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        for (command, params) in [
            ("Emulation.setEmulatedMedia", colours),
            ("Emulation.setDeviceMetricsOverride", metrics),
        ] {
            self.post("goog/cdp/execute", &json!({ "cmd": command, "params": params }))?;
        }
        Ok(())
    }

    /// Fails if any text is illegible on a wide or narrow screen, in the light or dark colour
    /// scheme.
    fn ensure_legible(&self) -> Result<()> {
        for (scheme, width) in [("light", 1280), ("light", 400), ("dark", 1280), ("dark", 400)] {
            self.imitate(scheme, width, 16_000)?; // tall enough to show the whole page
            self.run("drawElections()")?; // the page would redraw only after half a second
            let illegible = self.run(include_str!("illegible.js"))?;
            ensure!(illegible == json!([]), "{scheme}, {width} pixels wide: {illegible}");
        }
        Ok(())
    }

    /// Waits until the element with this `id` contains `expected`, and returns its text.
    fn wait_for_text(&self, id: &str, expected: &str) -> Result<String> {
        let mut seen = String::new();
        eventually(expected, || {
            let text = self.run(&format!("return byId('{id}').textContent")).ok()?;
            seen = text.as_str()?.to_owned();
            seen.contains(expected).then(|| seen.clone())
        })
        .with_context(|| format!("it says {seen}"))
    }

    /// Waits until the summary sentence at the top of the page starts with `expected`.
    fn wait_for(&self, expected: &str) -> Result<()> {
        let mut seen = Value::Null;
        eventually(expected, || {
            seen = self.run("return document.getElementById('sentence').textContent").ok()?;
            seen.as_str()?.starts_with(expected).then_some(())
        })
        .with_context(|| format!("it says {seen}"))
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Deleting the session closes the browser. Killing the driver would not.
        _ = command(self.port, "DELETE", &format!("/session/{}", self.session), &Value::Null);
    }
}

#[test]
fn view_outlives_the_node_that_served_it_and_shows_an_election() -> Result<()> {
    let browser = Browser::open()?;
    let mut cluster = bootstrapped(3)?;
    browser.visit(&format!("http://{}/", cluster.endpoint(2)))?;
    browser.wait_for("Node 1 leads term 1. 3 of 3 nodes are connected; one may fail.")?;
    cluster.signal(2, Signal::KILL)?;
    cluster.wait_for_exit(2)?;
    browser.wait_for("Node 1 leads term 1. 2 of 3 nodes are connected; no other may fail.")?;
    cluster.start(2)?;
    cluster.wait_until_whole()?;
    browser.wait_for("Node 1 leads term 1. 3 of 3 nodes are connected; one may fail.")?;

    cluster.signal(0, Signal::KILL)?;
    cluster.wait_for_exit(0)?;
    let leader = cluster.wait_until_whole()? + 1;
    browser.wait_for(&format!("Node {leader} leads term 2. 2 of 3 nodes are connected;"))?;
    for reported in [
        format!("Node {leader} presumes that node 1 is dead"),
        format!("votes for node {leader}."),
        format!("Node {leader} wins a majority and leads term 2."),
    ] {
        browser.wait_for_text("steps", &reported)?;
    }
    browser.ensure_legible()?;
    browser.run("document.querySelector('button.play').click()")?;
    let hidden = browser.run("return document.querySelectorAll('.step.later').length")?;
    ensure!(hidden.as_u64() > Some(3), "{hidden} steps are still to come");

    let follower = 5 - leader;
    cluster.signal(follower - 1, Signal::KILL)?;
    browser.wait_for(&format!("No majority: writes are waiting for node 1 or {follower}."))
}

#[test]
fn view_shows_the_data_against_the_quota() -> Result<()> {
    let browser = Browser::open()?;
    let cluster = bootstrapped(1)?;
    cluster.client()?.put("key", vec![b'v'; 512 << 10])?;
    browser.visit(&format!("http://{}/", cluster.endpoint(0)))?;
    browser.wait_for_text("quota", " KiB of ")?;
    // A real warning, such as one about a slow disk, would change the label of the quota's warning.
    let draw = |quota: Value| {
        browser.run(&format!(
            "Object.assign(stateOf(1), {{ quota: {quota}, warnings: [] }});
             drawQuota(); drawWarnings();
             return ['#quota span', '#quota .full b', '#warnings .quota']
                 .map((selector) => document.querySelector(selector)?.textContent)"
        ))
    };
    let quota = |limit: Option<u64>, alarm| json!({ "live_bytes": 3 << 20, "history_bytes": 0, "limit_bytes": limit, "alarm": alarm });
    for (quota, expected) in [
        (quota(Some(4 << 20), ""), json!(["3.0 MiB of 4.0 MiB (75%)", null, null])),
        (
            quota(Some(3 << 20), "full"),
            json!(["3.0 MiB of 3.0 MiB (100%)", "data quota", "Warning: full"]),
        ),
        (quota(None, ""), json!(["3.0 MiB, no quota yet", null, null])),
    ] {
        assert_eq!(draw(quota)?, expected);
    }
    Ok(())
}

#[test]
fn view_describes_stopped_partitioned_and_non_voting_nodes() -> Result<()> {
    let browser = Browser::open()?;
    let cluster = bootstrapped(3)?;
    browser.visit(&format!("http://{}/", cluster.endpoint(0)))?;
    browser.wait_for("Node 1 leads term 1. 3 of 3 nodes are connected; one may fail.")?;
    stop(&cluster, 1)?;
    stop(&cluster, 2)?;
    browser.wait_for("No majority: writes are waiting for node 2 or 3.")?;
    // The summary must stay the same after the leader has stepped down.
    let reported = eventually("the leader gives up", || {
        let reported = browser.run("return [stateOf(1)?.role ?? 'leader', overview()[1]]").ok()?;
        (reported[0] != "leader").then_some(reported)
    })?;
    ensure!(reported[1] == "No majority: writes are waiting for node 2 or 3.", "{reported}");
    // Without a majority of pre-votes, the node never becomes a candidate.
    browser.wait_for_text("ring", "pre-candidate")?;
    let wrong = browser.run(include_str!("sentences.js"))?;
    ensure!(wrong == json!([]), "{wrong:#}");
    Ok(())
}

#[test]
fn failover_of_a_frozen_leader_takes_as_long_in_the_view_as_in_the_log() -> Result<()> {
    let browser = Browser::open()?;
    let mut cluster = bootstrapped(3)?;
    let since = Instant::now();
    stop(&cluster, 0)?;
    let line =
        cluster.wait_for(since, |line| line.node != 0 && line.text.contains("elected leader"))?;
    let logged =
        |name| line.text.split(name).nth(1).and_then(|rest| rest.split(' ').next()).context(name);
    browser.visit(&format!("http://{}/", cluster.endpoint(line.node)))?;
    let (term, took) = (logged("term=")?, logged(": serving ")?);
    browser.wait_for_text("choice", &format!("Term {term}: node {}, {took} ms", line.node + 1))?;
    browser.run(&format!("chosen = 'term {term}'"))?;
    browser.wait_for_text("steps", &format!("timer expired after {} ms", logged("began at ")?))?;
    Ok(())
}

#[test]
fn election_after_a_restart_of_all_nodes_is_not_shown_as_a_failover() -> Result<()> {
    let browser = Browser::open()?;
    let mut cluster = bootstrapped(3)?;
    // Stopped followers cannot elect a leader while the others are killed.
    (1..3).try_for_each(|node| stop(&cluster, node))?;
    (0..3).try_for_each(|node| kill(&mut cluster, node))?;
    let since = Instant::now();
    (0..3).try_for_each(|node| cluster.start(node))?;
    let line = cluster.wait_for(since, |line| line.text.contains("after this node started"))?;
    let term = line
        .text
        .split("term=")
        .nth(1)
        .and_then(|rest| rest.split(' ').next())
        .context("no term")?;
    browser.visit(&format!("http://{}/", cluster.endpoint(line.node)))?;
    browser.run(&format!("chosen = 'term {term}'"))?;
    browser.wait_for_text("choice", " ms after its start")?;
    let steps = browser.wait_for_text("steps", &format!("Node {} starts. ", line.node + 1))?;
    ensure!(!steps.contains("hears nothing") && !steps.contains("has failed"), "{steps}");
    Ok(())
}

#[test]
fn transfers_in_quick_succession_are_separate_elections() -> Result<()> {
    let browser = Browser::open()?;
    let cluster = bootstrapped(3)?;
    for node in [2, 3] {
        let transfer = kv(&cluster, 0, &format!("transfer {node}"))?;
        ensure!(transfer.status == 0, "{transfer:?}");
    }
    browser.visit(&format!("http://{}/", cluster.endpoint(0)))?;
    browser.wait_until("fresh().length === 3")?;
    // The script shortens each long gap between the steps, so the machine's speed does not matter.
    let shown = browser.run(
        "const steps = [...feeds.values()].flatMap(({ steps }) => [...steps.values()]);
         steps.sort((a, b) => a.at_us - b.at_us);
         const gaps = steps.map(({ at_us }, place) => at_us - (steps[place - 1]?.at_us ?? at_us));
         gaps.forEach((gap, place) => {
             if (place) steps[place].at_us = steps[place - 1].at_us + Math.min(gap, 5e5);
         });
         for (const feed of feeds.values()) feed.offset = 0;
         const transfers = elections().filter(({ cause }) => cause === 'leadership transfer');
         return transfers.map(({ rows, begin }) => ({
             winners: rows.filter(({ what }) => what === 'elected').map(({ node }) => node),
             is_negative: rows.some(({ at }) => at < begin),
         }))",
    )?;
    let election = |winner: u64| json!({ "winners": [winner], "is_negative": false });
    assert_eq!(shown, json!([election(3), election(2)]));
    Ok(())
}

#[test]
fn late_first_commit_belongs_to_the_election_of_its_term() -> Result<()> {
    let browser = Browser::open()?;
    let cluster = bootstrapped(1)?;
    browser.visit(&format!("http://{}/", cluster.endpoint(0)))?;
    browser.wait_for_text("choice", "Term 1: node 1")?;
    // These are the steps of an election whose voter stalls for two seconds after its vote.
    let title = browser.run(
        "const feed = [...feeds.values()].find((feed) => feed.state);
         const steps = [['elected', 0], ['new leader', 2000], ['first commit', 2001]];
         feed.steps = new Map(steps.map(([what, ms]) => [what, { what, term: 7, at_us: ms * 1000 }]));
         return elections()[0].title",
    )?;
    ensure!(title == "Term 7: node 1, 2001.0 ms", "{title}");
    Ok(())
}

#[test]
fn request_that_a_restarted_node_has_granted_is_not_shown_as_lost() -> Result<()> {
    let browser = Browser::open()?;
    let cluster = bootstrapped(3)?;
    browser.visit(&format!("http://{}/", cluster.endpoint(0)))?;
    eventually("events from all three nodes", || {
        (browser.run("return fresh().length").ok()? == 3).then_some(())
    })?;
    // Node 2 asks both others for their votes. Node 1 grants it and exits before it reports that.
    let rows = |node_3_has_restarted: bool| {
        browser.run(&format!(
            "for (const [node, feed] of feeds) {{
                 const at_us = node === 3 && {node_3_has_restarted} ? 9e6 : -9e6;
                 feed.steps = new Map([['other', {{ what: 'snapshot', at_us }}]]);
                 feed.offset = 0;
             }}
             const steps = [['vote asked', 'out', 1], ['vote asked', 'out', 3], ['vote answered', 'in', 1]];
             steps.forEach(([what, way, member], at_us) =>
                 feeds.get(2).steps.set(at_us, {{ what, way, member, term: 7, granted: true, at_us }}));
             return elections()[0].rows.map((row) => drawStep(row, 0).lastChild.textContent)"
        ))
    };
    let expected = json!([
        "Node 2 asks node 1 for its vote.",
        "Node 2 asks node 3 for its vote. The message does not arrive in time.",
        "Node 1 votes for node 2. The vote is saved to disk.",
    ]);
    assert_eq!(rows(false)?, expected);
    assert_eq!(rows(true)?[1], "Node 2 asks node 3 for its vote.");
    Ok(())
}

#[test]
fn warnings_leave_the_picture_and_play_on_the_screen_of_a_projector() -> Result<()> {
    let browser = Browser::open()?;
    let cluster = bootstrapped(5)?;
    browser.imitate("light", 1280, 720)?;
    browser.visit(&format!("http://{}/", cluster.endpoint(0)))?;
    browser.wait_for_text("choice", "Play")?;
    browser.wait_for("Node 1 leads term 1. 5 of 5 nodes are connected; two may fail.")?;
    let bottom = browser.run(
        "for (const stream of streams.values()) stream.close();
         for (const feed of feeds.values()) feed.updatedAt = Infinity;
         const warning = (_, count) => ({ kind: 'slow', message: 'is slow '.repeat(30 + count) });
         for (const state of fresh()) state.warnings = Array.from({ length: 12 }, warning);
         drawWarnings();
         const shown = [...document.querySelectorAll('#ring, #logs, button.play')];
         return Math.max(...shown.map((element) => element.getBoundingClientRect().bottom))",
    )?;
    ensure!(bottom.as_f64().is_some_and(|bottom| bottom <= 720.0), "they end at {bottom}");
    browser.wait_for_text("warnings", "Warning 12 of 12")?;
    browser.ensure_legible()
}

#[test]
fn event_loop_panel_shows_the_turn_of_a_write_on_the_chosen_node() -> Result<()> {
    let browser = Browser::open()?;
    // A node that reads an entry during a sync writes it in a later turn, so no other write may
    // overlap the one that the panel shows. With two voters, the first put returns only when both
    // have synced their logs. The client stays open, because closing its session appends an entry.
    let cluster = bootstrapped(2)?;
    let client = cluster.client()?;
    client.put("colour", "red")?;
    browser.visit(&format!("http://{}/", cluster.endpoint(0)))?;
    eventually("turns of all nodes", || {
        let script = "return [1, 2].every((id) => feeds.get(id)?.turns.length)";
        (browser.run(script).ok()? == true).then_some(())
    })?;
    client.put("colour", "blue")?;
    let turn = browser.wait_for_text("turn", "read a client's write request")?;
    for expected in ["sent AppendEntries to node 2", "passed 1 entry to the log's thread"] {
        ensure!(turn.contains(expected), "{turn}");
    }
    browser.wait_for_text("sockets", "node 2")?;
    browser.wait_for_text("sockets", "client")?;
    browser.wait_for_text("timers", "Raft")?;
    browser.ensure_legible()?;

    browser.run("byId('loop-choice').children[1].click()")?;
    browser.wait_for_text("turn", "read AppendEntries from node 1")?;
    browser.run("byId('loop-choice').lastChild.click()")?;
    browser.wait_for_text("turns", "read Heartbeat from node 1")?;
    browser.run("byId('turns').firstChild.click()")?;
    browser.wait_for_text("turn", "click it again to resume").map(drop)
}

#[test]
fn view_is_legible_with_one_to_five_nodes() -> Result<()> {
    let browser = Browser::open()?;
    let cluster = bootstrapped(5)?;
    browser.visit(&format!("http://{}/", cluster.endpoint(0)))?;
    browser.wait_for("Node 1 leads term 1. 5 of 5 nodes are connected; two may fail.")?;
    browser.ensure_legible()?;
    browser.run("for (const stream of streams.values()) stream.close()")?;
    for count in 1..5 {
        browser.run(&format!(
            "members = [1, 2, 3, 4].slice(0, {count}).map((id) => ({{ id }})); drawRing()"
        ))?;
        browser.ensure_legible().with_context(|| format!("{count} nodes"))?;
    }
    Ok(())
}

#[test]
fn view_proxy_gets_events_from_every_node_of_a_tls_cluster() -> Result<()> {
    let browser = Browser::open()?;
    let (cluster, files) = secured(3)?;
    let (_view, port) = view_proxy(&cluster, files.path())?;
    browser.visit(&format!("http://127.0.0.1:{port}/?proxy"))?;
    browser.wait_for("Node 1 leads term 1. 3 of 3 nodes are connected; one may fail.")?;
    let heard = "return [...feeds.values()].filter((feed) => feed.isFresh).length";
    eventually("news of all three", || (browser.run(heard).ok()? == 3).then_some(()))?;
    // Open the event streams of three more windows. A browser allows only six connections per port.
    browser.run(
        "window.more = [1, 2, 3].flatMap(() => [...feeds.values()].map((feed) => new \
         EventSource(feed.stream.url)))",
    )?;
    let open = "return more.filter((source) => source.readyState === EventSource.OPEN).length";
    eventually("news in four windows", || (browser.run(open).ok()? == 9).then_some(()))
}

/// Starts `kv_client view` for these `ports`, with the observer's certificate and further
/// `options`, and opens its page.
fn visit_proxy(
    browser: &Browser,
    ports: &str,
    files: &Path,
    options: &[&str],
) -> Result<ChildGuard> {
    let mut command = Command::new(binary("kv_client"));
    command.args(["view", "--port", ports]).args(dial_options(files, "observer")).args(options);
    let mut view = ChildGuard(command.stdout(Stdio::piped()).spawn()?);
    let mut url = String::new();
    BufReader::new(view.0.stdout.take().context("no stdout")?).read_line(&mut url)?;
    browser.visit(url.trim_end())?;
    Ok(view)
}

#[test]
fn stream_that_reconnects_to_another_node_does_not_revive_the_dead_one() -> Result<()> {
    const ROLES: &str = "[...document.querySelectorAll('#ring .label')]
        .map((label) => label.textContent).sort().join(' ')";
    let browser = Browser::open()?;
    let (mut cluster, files) = secured(3)?;
    let ports = [0, 1, 2].map(|node| cluster.port(node).to_string()).join(",");
    let _view = visit_proxy(&browser, &ports, files.path(), &[])?;
    browser.wait_until("fresh().length === 3 && feeds.get(1).stream.url === HOME_URL")?;
    browser.run(
        "const home = streams.get(HOME_URL), { onState } = home;
         home.onState = (report, steps) => {
             window.homeNode = report.state.node;
             onState.call(home, report, steps);
         }",
    )?;
    kill(&mut cluster, 0)?;
    browser.wait_until(&format!("homeNode === 2 && {ROLES} === 'follower leader unreachable'"))?;
    cluster.start(0)?;
    browser
        .wait_until(&format!("stateOf(1)?.node === 1 && {ROLES} === 'follower follower leader'"))?;
    Ok(())
}

#[test]
fn view_proxy_passes_over_a_frozen_endpoint_and_the_page_waits_for_it() -> Result<()> {
    let browser = Browser::open()?;
    let (cluster, files) = secured(3)?;
    stop(&cluster, 0)?;
    let ports = [0, 1].map(|node| cluster.port(node).to_string()).join(",");
    let _view = visit_proxy(&browser, &ports, files.path(), &[])?;
    browser.wait_until("stateOf(2)")?;
    // Node 1 could respond again, so the stream would lead to it if it were still asked first.
    cluster.signal(0, Signal::CONT)?;
    let sentence = browser.run(
        "for (const stream of streams.values()) stream.close();
         feeds.clear();
         Stream.follow(HOME_URL);
         return overview()[1]",
    )?;
    assert_eq!(sentence, "Connecting …");
    browser.wait_until("feeds.get(2)?.stream.url === HOME_URL").map(drop)
}

/// Restarts the only node of `cluster` so that it sets the root password, and waits until it has.
fn set_root_password(cluster: &mut Cluster, password: &str) -> Result<()> {
    kill(cluster, 0)?;
    let file = cluster.directory().join("password");
    fs::write(&file, password)?;
    let mut command = cluster.command(0);
    command.args(["--bcrypt-cost", "4", "--reset-root-password", "--root-password-file"]).arg(file);
    let since = Instant::now();
    cluster.start_as(0, command)?;
    cluster.wait_for_line(0, since, |line| line.contains("root password has been reset")).map(drop)
}

#[test]
fn view_logs_in_as_the_given_user_and_asks_for_a_login_after_a_new_password() -> Result<()> {
    let browser = Browser::open()?;
    let (mut cluster, files) = secured(1)?;
    set_root_password(&mut cluster, "first")?;
    // Only the second certificate names a user.
    for certificate in ["observer", "root"] {
        let rejected = kv_as(&cluster, files.path(), certificate, "view --user root:wrong")?;
        ensure!(rejected.status != 0 && rejected.stderr.contains("password"), "{rejected:?}");
    }

    let port = cluster.port(0).to_string();
    let _view = visit_proxy(&browser, &port, files.path(), &["--user", "root:first"])?;
    browser.wait_for("Node 1 leads term")?;
    set_root_password(&mut cluster, "second")?;
    browser.wait_for("This page has no valid login. Reload it to log in.")?;
    kill(&mut cluster, 0)?;
    browser.wait_for("Cannot reach any node.")
}

#[test]
fn view_forgets_the_elections_of_a_cluster_that_another_has_replaced() -> Result<()> {
    let browser = Browser::open()?;
    let mut cluster = bootstrapped(3)?;
    browser.visit(&format!("http://{}/", cluster.endpoint(1)))?;
    browser.wait_for_text("choice", "Term 1: node 1")?;
    kill(&mut cluster, 0)?;
    browser.wait_until("elections()[0].title.match(/^Term \\d+: node [23]/)")?;
    browser
        .run("window.oldSteps = [...feeds.values()].flatMap(({ steps }) => [...steps.values()])")?;
    (1..3).try_for_each(|node| kill(&mut cluster, node))?;
    (0..3).try_for_each(|node| fs::remove_dir_all(cluster.data(node)))?;
    browser.wait_for("Cannot reach any node.")?;
    (0..3).try_for_each(|node| cluster.start(node))?;
    browser
        .wait_until("fresh().filter(({ leader }) => leader).length === 3 && elections().length")?;
    let kept = browser.run(
        "return [...feeds.values()].flatMap(({ steps }) => [...steps.values()])
             .filter((step) => oldSteps.some(({ at_us }) => at_us === step.at_us))",
    )?;
    ensure!(kept == json!([]), "{kept}");
    Ok(())
}

#[test]
fn view_of_a_restarted_node_does_not_deny_the_earlier_elections() -> Result<()> {
    let browser = Browser::open()?;
    let mut cluster = bootstrapped(3)?;
    (0..3).try_for_each(|node| kill(&mut cluster, node))?;
    cluster.start(0)?;
    browser.visit(&format!("http://{}/", cluster.endpoint(0)))?;
    browser.wait_until("stateOf(1)?.term > 0")?;
    browser.wait_for_text("choice", "No election is known").map(drop)
}

#[test]
fn rate_counts_log_entries_and_says_so() -> Result<()> {
    let browser = Browser::open()?;
    let cluster = bootstrapped(1)?;
    browser.visit(&format!("http://{}/", cluster.endpoint(0)))?;
    browser.wait_until(
        "(window.before = stateOf(1)).quota.limit_bytes && before.applied === before.last",
    )?;
    ensure!(kv(&cluster, 0, "put colour red")?.status == 0);
    // The put and the end of its session are two entries. The script places them in one second.
    let shown = browser.wait_until(
        "stateOf(1).applied === before.last + 2 && (
             samples = [], sample(before), samples[0].at -= 1000, sample(stateOf(1)),
             samples[0].at = samples[1].at - 1000, drawMetrics(), byId('metrics').firstChild.innerText)",
    )?;
    assert_eq!(shown, "2.0\nentries per second");
    Ok(())
}

#[test]
fn view_behind_the_documented_nginx_proxy_gets_events_from_every_node() -> Result<()> {
    let browser = Browser::open()?;
    let (cluster, files) = secured(3)?;
    let (_nginx, port) = start_nginx(&cluster, files.path())?;
    browser.visit(&format!("http://127.0.0.1:{}/kvstore/", port.number()))?;
    browser.wait_for("Node 1 leads term 1. 3 of 3 nodes are connected; one may fail.")?;
    let heard = "return [...feeds.values()].filter((feed) => feed.isFresh).map((feed) => \
         feed.state.node).sort()";
    eventually("events from all three nodes", || {
        (browser.run(heard).ok()? == json!([1, 2, 3])).then_some(())
    })
}
