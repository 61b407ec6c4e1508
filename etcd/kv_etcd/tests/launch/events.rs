//! Tests `kv_client events`, and the members' names in messages.

use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use kvstore_testkit::setup::eventually;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::harness::{Member, leader, new_cluster, start_all};
use crate::native::kv_client;
use crate::users::{PASSWORD, set_root_password};

/// Starts three members whose timeouts are long, so that a busy machine causes no election. Returns
/// once each knows all names.
fn calm_cluster(prepare: fn(&mut Member) -> Result<()>) -> Result<Vec<Member>> {
    let mut members = new_cluster(3, |member| {
        prepare(member.add_options(&["--election-timeout=2000", "--heartbeat-interval=100"]))
    })?;
    start_all(&mut members)?;
    for member in &members {
        eventually("all names", || {
            let nodes = run_json(member, &["status"]).ok()?["nodes"].take();
            nodes.as_array()?.iter().all(|node| node["name"].is_string()).then_some(())
        })?;
    }
    Ok(members)
}

/// Runs `kv_client` against `member`, as the user of its etcdctl.
fn run(member: &Member, arguments: &[&str]) -> Result<String> {
    let user = member.user.iter().flat_map(|user| ["--user", user]);
    kv_client(member.client_port.number(), &Vec::from_iter(user.chain(arguments.iter().copied())))
}

fn run_json(member: &Member, arguments: &[&str]) -> Result<Value> {
    Ok(run(member, &[&["--json"], arguments].concat())?.parse()?)
}

/// Returns the events that `member` leads to, except starts, shutdowns and warnings.
fn events(member: &Member) -> Result<Vec<Value>> {
    let report = run_json(member, &["events"])?;
    let events = report["events"].as_array().context("no events")?.iter();
    let omitted = ["start", "shutdown", "warning", "warning_ended"];
    Ok(events.filter(|it| omitted.iter().all(|kind| it["kind"] != *kind)).cloned().collect())
}

/// Waits for the only event whose message contains `text` and for which `is_complete` holds.
fn wait_for(member: &Member, text: &str, is_complete: fn(&Value) -> bool) -> Result<Value> {
    let has_text = |event: &Value| event["message"].as_str().is_some_and(|it| it.contains(text));
    let mut found = eventually(&format!("the event {text:?}"), || {
        let found = Vec::from_iter(events(member).ok()?.into_iter().filter(has_text));
        found.iter().any(is_complete).then_some(found)
    })?;
    assert_eq!(found.len(), 1, "{found:?}");
    Ok(found.remove(0))
}

/// Waits for the election whose cause contains `text`, and returns the winner's index.
fn winner(members: &[Member], asked: usize, text: &str) -> Result<usize> {
    let event = wait_for(&members[asked], text, |event| event["kind"] == "election")?;
    members.iter().position(|member| event["name"] == member.name).context("an unknown winner")
}

fn has_address(event: &Value) -> bool {
    event["address"].as_str().is_some_and(|address| address.starts_with("127.0.0.1:"))
}

#[test]
fn each_election_appears_once_with_its_cause_and_survives_a_restart_of_all_members() -> Result<()> {
    let mut members = calm_cluster(|_| Ok(()))?;
    let next = |index: usize| (index + 1) % 3;
    let killed = leader(&members)?;
    members[killed].kill()?;
    let frozen = winner(&members, next(killed), &format!("node m{killed} crashed"))?;
    members[frozen].wait_for_log(&format!("no link to node m{killed} at "))?;
    let table = run(&members[frozen], &["events"])?;
    assert!(
        table.contains(&format!("WARNING: the record of node m{killed} is missing")),
        "{table}"
    );
    assert!(table.contains("the cluster was bootstrapped"), "{table}");
    members[killed].start()?;

    members[frozen].signal(Signal::STOP)?;
    let stopped = winner(&members, next(frozen), &format!("node m{frozen} was unresponsive for"))?;
    members[frozen].signal(Signal::CONT)?;
    winner(&members, stopped, "its process stalled")?;

    members[stopped].terminate()?;
    winner(&members, next(stopped), &format!("node m{stopped} transferred leadership and exited"))?;
    members[stopped].start()?;
    let asked = winner(&members, stopped, &format!("node m{stopped} shut down"))?;

    let target = format!("m{}", next(asked));
    run(&members[asked], &["transfer", &target])?;
    let text = format!("node m{asked} transferred leadership on request");
    assert_eq!(wait_for(&members[asked], &text, has_address)?["name"], target);
    members[asked].wait_for_log(&format!("transfer to node {target}"))?;
    members[asked].wait_for_log(&format!(" name=\\\"m{asked}\\\""))?;

    // A member without a quorum still reports what it knows.
    let before = events(&members[0])?;
    let last = next(asked);
    members[next(last)].terminate()?;
    members[asked].terminate()?;
    let text = format!("no later election is recorded: node {target} lost its quorum");
    wait_for(&members[last], &text, |_| true)?;
    members[last].terminate()?;
    start_all(&mut members)?;
    winner(&members, 0, &format!("node {target} lost its quorum"))?;
    assert_eq!(events(&members[0])?[..before.len()], before);
    // A warning is shown for any later time too, until the members have recorded its end.
    eventually("the end of all warnings", || {
        let report = run_json(&members[0], &["events", "--since=2999-01-01"]).ok()?;
        (report["events"] == json!([])).then_some(())
    })
}

#[test]
fn changes_by_etcdctl_have_their_user_and_address_and_are_not_repeated_by_a_restart() -> Result<()>
{
    let mut members = calm_cluster(set_root_password)?;
    let leading = winner(&members, 0, "bootstrapped")?;
    let (leader, follower) = (&members[leading], &members[(leading + 1) % 3]);
    follower.etcdctl(&["user", "add", &format!("app:{PASSWORD}")])?;
    follower.etcdctl(&["role", "add", "reader"])?;
    for _ in 0..2 {
        follower.etcdctl(&["user", "grant-role", "app", "reader"])?;
    }
    let file = follower.directory.path().join("snapshot").display().to_string();
    follower.etcdctl(&["snapshot", "save", &file])?;
    let newcomer = Member::new("m3")?;
    let peer_urls = format!("--peer-urls={}", newcomer.peer_url());
    let added = follower.etcdctl(&["member", "add", "m3", "--learner", &peer_urls])?;
    let id = added.split_whitespace().nth(1).context("no id")?;
    follower.etcdctl(&["member", "remove", id])?;
    let list = run(follower, &["member", "list"])?;
    let row = list.lines().find(|row| row.ends_with(&format!("  {}", follower.name)));
    let (id, _) = row.and_then(|row| row.split_once(' ')).context("no row with the name")?;
    leader.etcdctl(&["move-leader", id])?;
    for text in [
        "user added",
        "role granted",
        "download",
        "member added",
        "removal requested",
        "on request",
    ] {
        assert_eq!(wait_for(follower, text, has_address)?["user"], "root", "{text}");
    }

    let as_app = ["--user", &format!("app:{PASSWORD}"), "events"];
    let error = kv_client(follower.client_port.number(), &as_app).unwrap_err().to_string();
    assert!(error.contains("permission denied"), "{error}");
    kv_client(follower.client_port.number(), &["--user", "app:guess", "events"]).unwrap_err();
    follower.wait_for_log("wrong password user=\\\"app\\\"")?;
    let error = run(follower, &["transfer", "m7"]).unwrap_err().to_string();
    assert!(error.contains("neither a node id nor the name of a member"), "{error}");

    let changes = |member: &Member| {
        let is_change = |event: &Value| event["cause"].is_null();
        events(member).map(|events| Vec::from_iter(events.into_iter().filter(is_change)))
    };
    let before = changes(follower)?;
    members.iter_mut().try_for_each(Member::terminate)?;
    start_all(&mut members)?;
    assert_eq!(changes(&members[0])?, before);

    let status = run_json(&members[0], &["status"])?;
    let nodes = status["nodes"].as_array().context("no nodes")?;
    let leader = nodes.iter().find(|node| node["role"] == "leader").context("no leader")?;
    let name = leader["name"].as_str().context("no name")?;
    let other = members.iter().find(|member| member.name != name).context("no follower")?;
    run(other, &["member", "remove", name, "--force"])?;
    wait_for(other, &format!("node {name} transferred leadership because it was being"), |_| true)?;
    Ok(())
}

#[test]
fn long_stall_is_recorded_while_the_warning_about_a_short_one_lasts() -> Result<()> {
    let mut member = Member::new("m1")?;
    member.add_options(&["--unsafe-no-fsync"]).start()?;
    let messages = || {
        let events = run_json(&member, &["events"]).ok()?["events"].take();
        let messages = events.as_array()?.iter().filter_map(|it| it["message"].as_str());
        Some(Vec::from_iter(messages.map(str::to_owned)))
    };
    let stall_ms = |message: &String| {
        message.split_once("stalled for ")?.1.split_once(' ')?.0.parse::<u64>().ok()
    };
    // A stall is measured from the moment at which the idle node should have woken.
    let idle_ms = 1_000;
    let mut longest_ms = 0;
    for _ in 0..2 {
        let wanted_ms = 2 * longest_ms;
        member.signal(Signal::STOP)?;
        // This sleep is the stall itself, so there is no event to wait for.
        thread::sleep(Duration::from_millis(wanted_ms + idle_ms + 300));
        member.signal(Signal::CONT)?;
        longest_ms = eventually("the stall", || {
            messages()?.iter().filter_map(stall_ms).max().filter(|ms| *ms >= wanted_ms)
        })?;
    }
    // The node raised this warning before it had published its name.
    let text = "warning: node m1 runs with --unsafe-no-fsync";
    eventually("the member's name", || messages()?.into_iter().find(|it| it.starts_with(text)))?;
    Ok(())
}

#[test]
fn single_write_beyond_the_quota_is_recorded() -> Result<()> {
    let mut member = Member::new("m1")?;
    member.add_options(&["--quota-backend-bytes=67108864"]).start()?;
    let value = "x".repeat(1_400_000);
    let rejected = (0..100).find(|key| member.put(&format!("big{key}"), &value).is_err());
    rejected.context("no write was rejected")?;
    member.etcdctl(&["del", "--prefix", "big"])?;
    eventually("the end of a warning about the full store", || {
        let events = run_json(&member, &["events"]).ok()?["events"].take();
        let has_ended = |it: &Value| it["kind"] == "warning_ended" && it["cause"] == "full";
        events.as_array()?.iter().any(has_ended).then_some(())
    })
}
