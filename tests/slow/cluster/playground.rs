//! Tests the playground of `kvstore demo --view`: its scenes, its controls and its HTTP server.
//!
//! A slow machine can add an election, so no test expects a certain leader or term. Election
//! timeouts of 3 to 5 s keep that from happening in the middle of a scene.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use kvstore_local_cluster::free_ports;
use kvstore_testkit::setup::{ChildGuard, eventually, program};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::browser::Browser;
use crate::http::exchange;

/// A running demo.
struct Demo {
    process: ChildGuard,
    port: u16,
    /// The demo's `TMPDIR`.
    place: TempDir,
}

impl Demo {
    fn start() -> Result<Self> {
        Self::start_with(&[])
    }

    fn start_with(options: &[&str]) -> Result<Self> {
        let place = TempDir::new()?;
        let mut demo = Command::new(program());
        demo.args(["demo", "--view", "--slow", "20"]).args(options).env("TMPDIR", place.path());
        let mut process = ChildGuard(demo.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?);
        let mut line = String::new();
        BufReader::new(process.0.stdout.as_mut().context("no stdout")?).read_line(&mut line)?;
        let port = line.split([':', '/']).find_map(|part| part.parse().ok());
        Ok(Self { process, port: port.with_context(|| format!("no port in {line:?}"))?, place })
    }

    /// Sends a request with these header lines, and returns the whole response.
    fn request(&self, line: &str, headers: &str, body: &str) -> Result<String> {
        let length = body.len();
        exchange(
            self.port,
            &format!("{line} HTTP/1.1\r\n{headers}Content-Length: {length}\r\n\r\n{body}"),
        )
    }

    /// Sends an action as the playground's page would.
    fn act(&self, body: &str) -> Result<String> {
        let host = format!("127.0.0.1:{}", self.port);
        self.request("POST /action", &format!("Host: {host}\r\nOrigin: http://{host}\r\n"), body)
    }

    /// Returns the process id of the node with the id `node`.
    fn pid(&self, node: usize) -> Result<i32> {
        let directory = fs::read_dir(self.place.path())?.next().context("no directory")??.path();
        Ok(fs::read_to_string(directory.join(format!("node-{node}/lock")))?.trim().parse()?)
    }

    /// Returns the state of each node's process as `ps` shows it, such as `T` for a stopped one.
    fn process_states(&self) -> Result<String> {
        let state = |node| {
            let stat = fs::read_to_string(format!("/proc/{}/stat", self.pid(node)?))?;
            stat.rsplit_once(") ").and_then(|(_, rest)| rest.chars().next()).context("no state")
        };
        (1..=3).map(state).collect()
    }
}

/// The playground in a browser.
struct Playground {
    browser: Browser,
    demo: Demo,
}

impl Playground {
    fn open() -> Result<Self> {
        Self::open_with(&[])
    }

    /// Opens a demo that has these further `options`.
    fn open_with(options: &[&str]) -> Result<Self> {
        let playground = Self { browser: Browser::open()?, demo: Demo::start_with(options)? };
        playground.browser.imitate("light", 1280, 720)?;
        playground.load()?;
        playground.wait_for("present && agreedLeader([1, 2, 3])")?;
        Ok(playground)
    }

    /// Loads the page, or loads it again.
    fn load(&self) -> Result<()> {
        self.browser.visit(&format!("http://127.0.0.1:{}/", self.demo.port))?;
        self.browser.run(include_str!("playground.js")).map(drop)
    }

    /// Waits until a JavaScript expression is truthy, and returns its value.
    fn wait_for(&self, expression: &str) -> Result<Value> {
        self.browser.wait_until(expression)
    }

    /// Waits for a usable button with this label, and clicks it.
    fn press(&self, label: &str) -> Result<()> {
        self.wait_for(&format!("press({label:?})")).map(drop)
    }

    /// Clicks a node, a link or a message in the picture.
    fn point_at(&self, target: &str) -> Result<()> {
        self.wait_for(&format!("pointAt({target:?})")).map(drop)
    }

    /// Presses each button in turn, and waits for a caption that contains `caption`. Fails if the
    /// page then needs to be scrolled, or if any moment so far shows an effect before its cause.
    fn play(&self, buttons: &[&str], caption: &str) -> Result<()> {
        buttons.iter().try_for_each(|label| self.press(label))?;
        self.wait_for(&format!("textOf('caption').includes({caption:?})"))?;
        // The panel finds the turn of a caption that has one, and shows none of the housekeeping.
        self.wait_for("Boolean(findSubject) === Boolean(subject())")?;
        self.wait_for("!textOf('loop').includes('DigestReport')")?;
        let hidden = self.browser.run("return hiddenPixels()")?;
        ensure!(hidden == 0, "{hidden} pixels are off the screen at {caption:?}");
        let faults = self.browser.run("return faultsOfHistory()")?;
        ensure!(faults == json!([]), "before {caption:?}: {faults:#}");
        Ok(())
    }
}

#[test]
fn every_scene_about_replication_reaches_its_outcome() -> Result<()> {
    let page = Playground::open()?;
    // A scene must not depend on what the class has left behind.
    page.play(&["8. Split vote", "Kill the leader"], "has no leader")?;
    page.press("Pause")?;

    page.play(&["1. Replicate", "Write a key", "Repeat the write"], "cached result, revision 2")?;
    page.wait_for("equalLogs() === 3 && count('#logs .match') === 2")?;
    page.wait_for("count('.client') === 1 && count('.call:not(.waiting)') === 1")?;
    page.wait_for("commandsOf(1).startsWith('config no-op') && commandsOf(3).endsWith('x=1')")?;

    page.play(&["2. Kill", "Kill the leader"], "has won term")?;
    page.wait_for("roles() === 'dead follower leader' && equalLogs() === 2")?;
    page.wait_for("textOf('turn').includes('sent RequestVoteResponse (granted)')")?;
    // The event-loop panel follows the selected node, and goes back with the history.
    let voter = page.wait_for("present.nodes.find((node) => roleOf(node) === 'follower').id")?;
    page.point_at(&format!("node {voter}"))?;
    page.wait_for("textOf('turn').includes('read AppendEntries from')")?;
    let latest = page.wait_for("shownTurn()")?;
    page.wait_for(&format!("press('◀') && shownTurn() < {latest}"))?;

    page.play(&["3. Restart"], "has missed an election")?;
    page.wait_for("roles() === 'dead follower leader' && equalLogs() === 2")?;
    page.play(&["Restart it"], "has caught up")?;
    page.wait_for("roles() === 'follower follower leader' && equalLogs() === 3")?;

    page.play(&["4. Freeze", "Freeze the leader"], "does not know that yet")?;
    page.wait_for("roles() === 'follower frozen leader'")?;
    let states = page.demo.process_states()?;
    ensure!(states.matches('T').count() == 1, "{states}");
    page.play(&["Unfreeze it"], "stepped down")?;
    page.wait_for("roles() === 'follower follower leader' && equalLogs() === 3")?;

    page.play(&["5. Cut off", "Cut off a follower"], "in vain")?;
    page.wait_for("roles() === 'follower leader pre-candidate' && count('.cross') === 2")?;
    // The pre-candidate is still in the term of its last entry.
    page.wait_for("present.nodes.every(({ state }) => state.term === state.terms.at(-1))")?;
    page.play(&["Heal its links"], "again, in term")?;
    page.wait_for("roles() === 'follower follower leader'")?;

    page.play(&["6. No majority", "Kill both followers"], "has stepped down")?;
    page.wait_for("textOf('sentence').startsWith('No majority') && uncommitted() === 1")?;
    // The turn that appended the write belongs to the previous caption.
    page.wait_for("!findSubject && !subject()")?;
    page.play(&["Restart a follower"], "the write is committed")?;
    page.wait_for("subject().includes('responded to a client')")?;
    page.wait_for("textOf('requests').includes('revision 2') && uncommitted() === 0")?;

    page.play(&["7. Uncommitted entry", "Write, and cut off the leader"], "is not committed")?;
    page.wait_for("equalLogs() === 2 && uncommitted() === 1")?;
    page.wait_for("[1, 2, 3].filter((id) => commandsOf(id).includes('x=1')).length === 1")?;
    page.play(&["Heal the links"], "has been overwritten")?;
    page.wait_for("equalLogs() === 3 && uncommitted() === 0")?;
    // The write has had no effect, so a retry applies it for the first time.
    page.press("Repeat")?;
    page.wait_for("textOf('requests').includes('applied as revision 2')")?;

    page.play(&["8. Split vote", "Kill the leader"], "has no leader")?;
    page.wait_for(r"textOf('caption').match(/Nodes \d and \d voted for/g).length === 2")?;
    page.wait_for(r"/^Term \d+( · \d, \d for node \d){2}Term/.test(textOf('votes'))")?;
    page.wait_for("!roles().includes('leader') && count('.ballot') >= 4")?;
    page.play(&["Let them retry"], "The split vote only cost time")?;
    page.wait_for("roles() === 'dead follower follower follower leader' && equalLogs() === 4")?;
    Ok(())
}

#[test]
fn caption_explains_a_split_vote_after_a_freeze() -> Result<()> {
    let page = Playground::open()?;
    page.play(&["4. Freeze"], "resets the followers' election timers")?;
    // While the requests for votes are held, both followers campaign in the same term.
    let hold = |kind| json!({ "fate": "hold", "where": { "kind": kind } });
    // The rules count as the scene's own, because it would otherwise end.
    let set_rules = |rules: Value| {
        let script =
            format!("Scene.current.changes += 1; return send('rules', {{ rules: {rules} }})");
        page.browser.run(&script)
    };
    set_rules(json!([hold("RequestVote"), hold("PreVoteResponse")]))?;
    page.press("Freeze the leader")?;
    page.wait_for("roles() === 'frozen pre-candidate pre-candidate'")?;
    set_rules(json!([hold("RequestVote")]))?;
    page.play(&[], "a split vote")?;
    // The same caption follows a kill, after which no timer has to run out.
    page.wait_for("!textOf('caption').includes('timers')")?;
    set_rules(json!([]))?;
    page.play(&[], "does not know that yet")
}

#[test]
fn caption_explains_a_split_vote_after_the_leader_is_cut_off() -> Result<()> {
    let page = Playground::open()?;
    page.play(&["7. Uncommitted entry"], "just after it has appended")?;
    // The votes of a split election reach the page as soon as the scene waits for the new leader.
    page.browser.run(
        "const scene = Scene.current, { act, explain } = scene;
         const followers = othersThan(leaderOf(present).id);
         const split = () => followers.forEach((node) => noteVote({ node, term: 99, voted_for: node }));
         scene.act = async (action, fields) => {
             await act.call(scene, action, fields);
             if (fields.rules?.length === 0) setTimeout(split);
         };
         window.captions = [];
         scene.explain = (text, subject) => (captions.push(text), explain.call(scene, text, subject))",
    )?;
    page.play(&["Write, and cut off the leader"], "is not committed")?;
    page.wait_for("captions.some((text) => text.includes('a split vote'))").map(drop)
}

#[test]
fn deposed_leader_has_a_stale_value_and_does_not_return_it() -> Result<()> {
    let page = Playground::open()?;
    let buttons = ["9. Stale read", "Freeze and cut off the leader", "Unfreeze it, and read x"];
    page.play(&buttons, "has stepped down")?;
    // The turn of the read belongs to the previous caption.
    page.wait_for("!findSubject && !subject()")?;
    let requests = page.wait_for("present.requests.slice(-2)")?;
    let (local, ordinary) = (&requests[0], &requests[1]);
    ensure!(local["title"] == "read x locally" && local["result"] == "the value is 1", "{local}");
    ensure!(ordinary["title"] == "read x" && ordinary["has_succeeded"] == false, "{ordinary}");
    page.play(&["Heal the links"], "the value is 2. No ordinary read")?;
    page.wait_for("subject().includes('responded to a client')").map(drop)
}

#[test]
fn client_that_stops_reading_is_paused_and_then_recovers_or_is_closed() -> Result<()> {
    let page = Playground::open()?;
    page.play(&["10. Slow client"], "stays empty")?;
    page.wait_for("textOf('sockets').includes('client') && count('#sockets .paused') === 0")?;
    // The page presses the button itself, so that no delay of the test uses up the node's 10 s.
    page.browser.run("window.presser = setInterval(() => press('Read again'), 50)")?;
    page.play(&["Stop reading"], "has caught up")?;
    page.wait_for("count('#sockets .paused') === 0")?;
    // The other client's write has succeeded while the socket was paused.
    page.wait_for(
        "cursor = moments.findLastIndex((moment) => !moment.downloader?.is_reading),
         drawPlayground(), textOf('requests').includes('applied as revision')",
    )?;
    let row = page.wait_for("cellsOf('#sockets .paused').slice(1).join()")?;
    let row = row.as_str().context("no row")?;
    ensure!(row.starts_with("read,paused,") && row.ends_with(" MiB"), "{row}");

    page.browser.run("clearInterval(presser)")?;
    page.play(&["10. Slow client", "Stop reading"], "has closed it")?;
    page.wait_for("!textOf('sockets').includes('client')").map(drop)
}

#[test]
fn controls_act_on_processes_links_and_history() -> Result<()> {
    let page = Playground::open()?;
    page.point_at("link 2 3")?;
    page.press("Cut")?;
    page.wait_for("count('.link.lost') === 1 && count('.cross') === 1")?;
    page.press("Heal")?;
    page.wait_for("count('.link.lost') === 0")?;

    page.point_at("node 3")?;
    page.press("Freeze")?;
    page.wait_for("roles().includes('frozen')")?;
    page.press("Pause")?;
    eventually("three stopped nodes", || {
        (page.demo.process_states().ok()? == "TTT").then_some(())
    })?;
    page.wait_for("present.is_paused && textOf('pause') === 'Resume'")?;
    page.browser.run("byId('pause').click()")?;
    eventually("only the frozen node is stopped", || {
        (page.demo.process_states().ok()?.find('T') == Some(2)).then_some(())
    })?;

    page.press("Kill")?;
    page.wait_for("roles().includes('dead')")?;
    page.press("Write to it")?;
    page.wait_for("textOf('requests').includes('node 3: connection refused')")?;

    // The history shows node 3 before it was killed, and offers no actions.
    page.wait_for("press('◀') && !roles().includes('dead')")?;
    page.wait_for("present.is_paused && byId('write').disabled && cursor !== null")?;
    page.press("Replay slowly")?;
    page.wait_for("cursor === null && roles().includes('dead')")?;
    page.browser.run("byId('pause').click()")?;
    page.press("Restart")?;
    page.wait_for("roles() === 'follower follower leader'")?;

    page.browser
        .run("byId('travel').value = 50; byId('travel').dispatchEvent(new Event('change'))")?;
    page.wait_for("textOf('travel-time') === 'Messages take 300 ms'")?;
    page.press("New: 5 nodes")?;
    page.wait_for("textOf('sentence').endsWith('reaches 5 of 5 nodes.')")?;
    page.wait_for("textOf('travel-time') === 'Messages take 300 ms'")?;

    // A scene ends when the class interferes, or when another page replaces its cluster.
    page.play(&["2. Kill"], "are connected to the leader")?;
    page.play(&["Kill"], "the scene has ended")?;
    page.play(&["2. Kill"], "are connected to the leader")?;
    page.demo.act(r#"{"action": "reset", "nodes": 3}"#)?;
    page.play(&[], "Another page")?;
    Ok(())
}

#[test]
fn scene_ends_when_another_page_or_a_terminal_kills_a_node() -> Result<()> {
    let page = Playground::open()?;
    page.play(&["1. Replicate"], "all three logs are equal")?;
    page.demo.act(r#"{"action": "kill", "node": 2}"#)?;
    page.play(&[], "changed outside this page")?;

    page.play(&["1. Replicate"], "all three logs are equal")?;
    let pid = Pid::from_raw(page.demo.pid(2)?).context("no process id")?;
    kill_process(pid, Signal::KILL)?;
    page.play(&[], "changed outside this page")
}

#[test]
fn caption_of_a_finished_scene_goes_when_the_cluster_changes() -> Result<()> {
    let page = Playground::open()?;
    page.play(&["2. Kill", "Kill the leader"], "has won term")?;
    page.play(&["Kill"], "Choose a scene")?;
    page.play(&["2. Kill", "Kill the leader"], "has won term")?;
    page.demo.act(r#"{"action": "reset", "nodes": 3}"#)?;
    page.play(&[], "Choose a scene")
}

#[test]
fn reloaded_page_shows_the_log_of_a_dead_node_and_the_earlier_votes() -> Result<()> {
    let page = Playground::open()?;
    page.play(&["2. Kill", "Kill the leader"], "has won term")?;
    let shown =
        "present && [[1, 2, 3].map(commandsOf), [1, 2, 3].map((id) => votersOf(present, id, 1))]";
    page.wait_for("roles() === 'dead follower leader' && equalLogs() === 2")?;
    let before = page.wait_for(shown)?;
    // The demo keeps 500 reports. Each read causes some, which shortens the wait.
    page.browser.run("countReports()")?;
    for count in (100..=600).step_by(100) {
        page.wait_for(&format!("press('Read') && reportCount > {count}"))?;
    }
    page.load()?;
    page.wait_for("roles() === 'dead follower leader'")?;
    assert_eq!(page.wait_for(shown)?, before);
    Ok(())
}

#[test]
fn open_page_forgets_the_cluster_of_a_demo_that_was_restarted() -> Result<()> {
    let port = free_ports(1)?;
    let option = format!("--port={}", port[0].number());
    let mut page = Playground::open_with(&[option.as_str()])?;
    page.press("Write")?;
    page.wait_for("commandsOf(1).includes('x=1')")?;
    let leader = page.wait_for("agreedLeader([1, 2, 3])")?;
    page.demo.act(&json!({ "action": "kill", "node": leader }).to_string())?;
    page.wait_for("textOf('votes').includes('Term 2')")?;

    page.demo.process.0.kill()?;
    page.demo.process.0.wait()?;
    page.wait_for("textOf('sentence').startsWith('Cannot reach the demo')")?;
    page.demo = Demo::start_with(&[option.as_str()])?;
    page.wait_for("roles() === 'follower follower leader' && agreedLeader([1, 2, 3])")?;
    page.wait_for("present.votes.every(({ term, voter }) => term <= stateNow(voter).term)")?;
    page.wait_for("![...commands.values()].includes('x=1')").map(drop)
}

#[test]
fn write_that_no_follower_receives_shows_its_command_and_its_outcome() -> Result<()> {
    let page = Playground::open()?;
    // The leader is frozen meanwhile, so that it cannot step down before the write has arrived.
    page.browser.run(
        "const node = window.survivor = leaderOf(present).id;
         send('freeze', { node });
         for (const other of othersThan(node)) send('kill', { node: other });
         send('write', { node, key: 'x' });
         for (const key of 'abc') send('read locally', { node, key });
         return send('thaw', { node })",
    )?;
    page.wait_for("commandsOf(survivor).endsWith('x=1') && uncommitted() === 1")?;
    page.browser.run("return send('kill', { node: survivor })")?;
    page.wait_for(r"/write x=1 at node \d: connection closed/.test(textOf('requests'))").map(drop)
}

#[test]
fn entry_after_a_repeated_write_shows_its_own_command() -> Result<()> {
    let page = Playground::open()?;
    page.press("Write")?;
    page.wait_for("present.requests[0]?.has_succeeded && agreedLeader([1, 2, 3])")?;
    // The first repeated write has been applied, so only the second gets an entry.
    page.browser.run(
        "const node = window.survivor = leaderOf(present).id;
         send('freeze', { node });
         for (const other of othersThan(node)) send('kill', { node: other });
         for (const action of ['repeat', 'write', 'repeat', 'write']) send(action, { node, key: 'x' });
         return send('thaw', { node })",
    )?;
    page.wait_for("commandsOf(survivor).endsWith('x=1 x=2 x=2 x=3') && uncommitted() === 3")
        .map(drop)
}

#[test]
fn double_click_on_kill_does_not_restart_and_a_restart_in_a_pause_keeps_the_log() -> Result<()> {
    let page = Playground::open()?;
    page.wait_for("equalLogs() === 3")?;
    page.press("Pause")?;
    page.point_at("node 3")?;
    page.press("Kill")?;
    let log = page.wait_for("present.is_paused && roles().includes('dead') && commandsOf(3)")?;
    page.browser.run(
        "byId('actions').firstChild.dispatchEvent(new MouseEvent('click', { detail: 2 }));
         return lastAction",
    )?;
    ensure_response(&page.demo.act(r#"{"action": "restart", "node": 3}"#)?, 200, "")?;
    page.wait_for("!roles().includes('dead')")?;
    assert_eq!(page.browser.run("return commandsOf(3)")?, log);
    Ok(())
}

#[test]
fn click_on_the_message_of_a_write_does_not_select_an_empty_one() -> Result<()> {
    let page = Playground::open()?;
    page.press("Pause")?;
    page.wait_for("byId('overlay').matches('.paused')")?;
    // The second message is at the same place as the first, or so close that its target covers it.
    for (entries, position) in [("[]", 0.5), ("[]", 0.45), ("[{ index: 5, term: 1 }]", 0.42)] {
        let selected = page.browser.run(&format!(
            "const message = (id, position, entries) =>
                 ({{ id, position, fields: {{ kind: 'AppendEntries', from: 1, to: 2, entries }} }});
             const write = message(1, .5, [{{ index: 4, term: 1 }}]);
             const messages = [write, message(2, {position}, {entries})];
             drawOverlay({{ ...present, network: {{ ...present.network, messages }} }}, null);
             const shape = document.querySelector('[data-target=\"message 1\"]');
             const {{ x, y, width, height }} = shape.getBoundingClientRect();
             const [clientX, clientY] = [x + width / 2, y + height / 2];
             document.elementFromPoint(clientX, clientY)
                 .dispatchEvent(new PointerEvent('pointerdown', {{ bubbles: true, clientX, clientY }}));
             return selected"
        ))?;
        assert_eq!(selected, "message 1", "{entries} at {position}");
    }
    Ok(())
}

#[test]
fn list_of_requests_keeps_an_acknowledged_write_beside_those_that_wait() -> Result<()> {
    let page = Playground::open()?;
    page.browser.run(
        "const [node] = othersThan(leaderOf(present).id);
         window.running = othersThan(node);
         send('freeze', { node });
         for (const key of 'abc') send('write', { node, key });
         Scene.current = new Scene();
         Scene.current.until(() => present.requests.length === 3)
             .then(() => Scene.current.write(running)).then(() => endScene('written'))",
    )?;
    page.play(&[], "written")?;
    page.press("Read")?;
    page.wait_for(
        r"/^read x.*write x=4 at node \d: [\w ,]+ revision 2.*a=1/.test(textOf('requests'))",
    )
    .map(drop)
}

#[test]
fn page_fits_a_screen_of_1024_by_768() -> Result<()> {
    let page = Playground::open()?;
    page.browser.imitate("light", 1024, 768)?;
    page.wait_for("commandsOf(1).startsWith('config no-op') && cutLabels().length === 0")?;
    page.play(&["8. Split vote", "Kill the leader"], "has no leader")?;
    page.wait_for("isOnScreen('pause') && cutLabels().length === 0")?;

    page.play(&["10. Slow client"], "stays empty")?;
    page.browser.run("byId('key').value = 'big'")?;
    page.press("Read")?;
    page.wait_for("textOf('requests').includes('the value has 32768 bytes')")?;
    page.wait_for("hiddenPixels() === 0 && isOnScreen('pause')").map(drop)
}

#[test]
fn dropped_message_never_reaches_its_node() -> Result<()> {
    let page = Playground::open()?;
    page.wait_for("equalLogs() === 3")?;
    // Holding the message leaves any amount of time to click it.
    let hold = json!({ "fate": "hold", "where": { "kind": "RequestVote" } });
    let leader = page.wait_for("agreedLeader([1, 2, 3])")?;
    page.demo.act(&json!({ "action": "rules", "rules": [hold] }).to_string())?;
    page.demo.act(&json!({ "action": "kill", "node": leader }).to_string())?;
    let message = page.wait_for(&format!(
        "present.network.messages.find((one) => one.is_held && one.fields.to !== {leader})"
    ))?;
    let Value::Object(fields) = &message["fields"] else { bail!("no fields: {message}") };

    let target = format!("message {}", message["id"]);
    page.wait_for(&format!("targetAt({target:?}).startsWith('link')"))?;
    page.press("Pause")?;
    page.wait_for(&format!("targetAt({target:?}).startsWith('message')"))?;
    page.point_at(&target)?;
    page.wait_for("present.is_paused && textOf('fields').includes('last_log_index')")?;
    page.press("Drop")?;
    page.wait_for("byId('choose').selectedOptions[0].text.endsWith('(gone)')")?;
    page.press("Leave the scene")?;
    page.press("Resume")?;

    // A candidate requests each vote only once per term, so a later term must elect the leader.
    let (from, to, term) = (&fields["from"], &fields["to"], &fields["term"]);
    page.wait_for(&format!("agreedLeader([{from}, {to}]) && stateNow({to}).term > {term}"))?;
    let requests = page.browser.run(&format!(
        "return [...feeds.get({to}).steps.values()].filter(({{ what, way }}) => what === 'vote \
         asked' && way === 'in').map(({{ term }}) => term)"
    ))?;
    ensure!(!requests.as_array().context("no list")?.contains(term), "{term} is in {requests}");
    Ok(())
}

fn ensure_response(response: &str, status: u16, text: &str) -> Result<()> {
    let is_expected = response.starts_with(&format!("HTTP/1.1 {status} "));
    ensure!(is_expected && response.contains(text), "expected {status} and {text:?}: {response}");
    Ok(())
}

#[test]
fn requests_from_other_origins_are_rejected() -> Result<()> {
    let demo = Demo::start()?;
    let (port, kill) = (demo.port, r#"{"action": "kill", "node": 1}"#);
    let local = format!("Host: 127.0.0.1:{port}\r\n");
    let rebound = format!("Host: evil.example:{port}\r\n");
    for headers in [
        format!("{local}Origin: http://evil.example\r\n"),
        format!("{local}Origin: http://127.0.0.1:1\r\n"),
        format!("{local}Origin: null\r\n"),
        format!("{rebound}Origin: http://evil.example:{port}\r\n"),
        rebound,
    ] {
        for line in ["POST /action", "GET /", "GET /snapshots"] {
            ensure_response(&demo.request(line, &headers, kill)?, 403, "header must")?;
        }
    }
    ensure_response(&demo.request("POST /action", &local, kill)?, 403, "Origin")?;
    // A link or an image on another site causes a GET without an Origin.
    ensure_response(&demo.request("GET /action", &local, kill)?, 404, "Not Found")?;
    let image = format!("{local}Sec-Fetch-Site: cross-site\r\n");
    ensure_response(&demo.request("GET /snapshots", &image, "")?, 403, "Origin")?;
    ensure_response(&demo.request("GET /", &local, "")?, 200, "X-Frame-Options: DENY")?;
    // This succeeds only because none of those requests has killed the node.
    ensure_response(&demo.act(kill)?, 200, "")?;
    ensure_response(&demo.act(kill)?, 400, "node 1 is dead")
}

#[test]
fn bad_requests_are_rejected_and_quit_cleans_up() -> Result<()> {
    let mut demo = Demo::start()?;
    for (body, error) in [
        ("", "not JSON"),
        (&"[".repeat(2000), "not JSON"),
        (&" ".repeat(100_000), "at most 2048 bytes"),
        ("[]", r#""action" must be a string"#),
        (r#"{"action": "dance"}"#, "there is no action"),
        (r#"{"action": "kill", "node": 0}"#, "must be from 1 to 5"),
        (r#"{"action": "restart", "node": 4}"#, "there is no node 4"),
        (r#"{"action": "restart", "node": 1}"#, "already running"),
        (r#"{"action": "cut", "node": 1, "other": 5}"#, "there is no node 5"),
        (r#"{"action": "write", "node": 1, "key": ""}"#, "the key is empty"),
        (r#"{"action": "read", "node": 1, "key": ""}"#, "the key is empty"),
        (r#"{"action": "stop reading"}"#, "no client is downloading"),
        (r#"{"action": "repeat", "node": 1}"#, "no write to repeat"),
        (r#"{"action": "reset", "nodes": 1000}"#, "must be from 3 to 5"),
        (r#"{"action": "travel", "percent": 0}"#, "must be from 10 to 80"),
        (r#"{"action": "drop", "message": 999999}"#, "no longer in flight"),
        (r#"{"action": "rules", "rules": [{"fate": "drop"}]}"#, "must be an object"),
    ] {
        ensure_response(&demo.act(body)?, 400, error)?;
    }
    let huge = format!("Host: localhost\r\nCookie: {}\r\n", "x".repeat(100_000));
    ensure_response(&demo.request("GET /", &huge, "")?, 431, "exceeds")?;
    ensure_response(&exchange(demo.port, "\0\r\n\r\n")?, 400, "")?;

    ensure_response(&demo.act(r#"{"action": "reset", "nodes": 5}"#)?, 200, "")?;
    ensure_response(&demo.act(r#"{"action": "pause"}"#)?, 200, "")?;
    writeln!(demo.process.0.stdin.as_ref().context("no stdin")?, "quit")?;
    ensure!(eventually("its exit", || demo.process.0.try_wait().ok().flatten())?.success());
    ensure!(fs::read_dir(demo.place.path())?.next().is_none(), "it left something behind");
    Ok(())
}
