//! Tests the calls that list and change the members.

use std::io::{self, Write};
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context, Result};
use kv_gateway::api::{
    self, DefragmentRequest, HashKvRequest, MemberAddRequest, MemberListRequest,
    MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest, MoveLeaderRequest, Rpc, Status,
    StatusRequest,
};
use kvstore_core::types::NodeId;
use kvstore_local_cluster::{Port, free_ports};
use kvstore_testkit::setup::{ProcessOutput, eventually, run};
use kvstore_testkit::slow_disks::SlowDisks;
use rustix::process::Signal;

use crate::harness::{
    Ca, Member, http_get, initial_cluster, leader, new_cluster, running, start_all,
};
use crate::start::wait_until_stored;
use crate::users::{add_user, set_root_password};

/// A peer URL at which nothing listens.
const UNUSED_URL: &str = "http://127.0.0.1:1";

fn call<R: Rpc>(at: &Member, request: &R) -> Result<R::Response, Status> {
    at.client().expect("the member is running").call(request)
}

fn list(at: &Member) -> Result<Vec<api::Member>> {
    Ok(call(at, &MemberListRequest { linearizable: true })?.members)
}

fn listed(at: &Member, id: u64) -> Result<api::Member> {
    list(at)?.into_iter().find(|member| member.id == id).context("the member is not listed")
}

fn add(at: &Member, url: &str, is_learner: bool) -> Result<u64, Status> {
    let response = call(at, &MemberAddRequest { peer_urls: vec![url.to_owned()], is_learner })?;
    let added = response.member.expect("the response has the new member");
    assert!(response.members.contains(&added));
    Ok(added.id)
}

fn promote(at: &Member, id: u64) -> Result<(), Status> {
    call(at, &MemberPromoteRequest { id }).map(drop)
}

fn update(at: &Member, id: u64, url: &str) -> Result<(), Status> {
    call(at, &MemberUpdateRequest { id, peer_urls: vec![url.to_owned()] }).map(drop)
}

fn remove(at: &Member, id: u64) -> Result<(), Status> {
    assert!(call(at, &MemberRemoveRequest { id })?.members.iter().all(|member| member.id != id));
    Ok(())
}

/// Runs `kv_client member` with `words` against the client URL of `at`.
fn kv_client_member(at: &Member, words: &str) -> Result<ProcessOutput> {
    let mut command = Command::new(kvstore_testkit::binary("kv_client"));
    command.args(["--port", &at.client_port.number().to_string(), "member"]).args(words.split(' '));
    run(command, b"")
}

/// Like [`kv_client_member`], but the command must succeed. Returns its output.
fn change(at: &Member, words: &str) -> Result<String> {
    let output = kv_client_member(at, words)?;
    anyhow::ensure!(output.status == 0, "{words}: {output:?}");
    Ok(output.text().to_owned())
}

/// Sets the options with which `new` joins `others`.
fn joining<'a>(new: &'a mut Member, others: &[Member]) -> &'a mut Member {
    let all = initial_cluster(others.iter().chain([&*new]));
    new.add_options(&["--initial-cluster", &all, "--initial-cluster-state", "existing"])
}

/// Gives a stopped member another peer URL.
fn change_peer_port(member: &mut Member, port: Port) {
    member.peer_port = port.into();
    member.options.clear();
}

#[test]
fn each_member_reports_itself_and_lists_all_even_without_a_leader() -> Result<()> {
    let mut members = running(3)?;
    for member in &members {
        let id = member.id()?;
        let name = member.name.clone();
        let peer_urls = vec![member.peer_url()];
        let client_urls = vec![member.client_url()];
        assert_eq!(
            listed(&members[0], id)?,
            api::Member { id, name, peer_urls, client_urls, is_learner: false }
        );
        assert_eq!(
            call(member, &HashKvRequest::default())?.header.context("no header")?.member_id,
            id
        );
    }
    let all = list(&members[0])?;
    let first = leader(&members)?;
    members.iter_mut().try_for_each(Member::kill)?;
    let alone = &mut members[first];
    alone.spawn()?;
    let status = eventually("a status", || alone.client().ok()?.call(&StatusRequest {}).ok())?;
    assert_eq!((status.leader, status.errors), (0, vec![Status::NO_LEADER.message.into_owned()]));
    assert_eq!(call(alone, &MemberListRequest::default())?.members, all);
    call(alone, &DefragmentRequest {})?;
    Ok(())
}

#[test]
fn learner_is_added_started_and_promoted() -> Result<()> {
    let members = running(1)?;
    let mut new = Member::new("new")?;
    let first = &members[0];
    let id = add(first, &new.peer_url(), true)?;
    let unstarted =
        api::Member { id, peer_urls: vec![new.peer_url()], is_learner: true, ..Default::default() };
    assert_eq!(listed(first, id)?, unstarted);
    assert_eq!(promote(first, id), Err(Status::LEARNER_NOT_READY));

    joining(&mut new, &members).start()?;
    assert_eq!((new.id()?, listed(first, id)?.name), (id, new.name.clone()));
    assert!(call(&new, &StatusRequest {})?.is_learner);
    let transfer = MoveLeaderRequest { target_id: id };
    assert_eq!(call(first, &transfer), Err(Status::BAD_LEADER_TRANSFEREE));

    promote(first, id)?;
    assert!(!call(&new, &StatusRequest {})?.is_learner);
    assert_eq!(promote(&new, id), Err(Status::MEMBER_NOT_LEARNER));
    assert_eq!(call(&new, &transfer), Err(Status::NOT_LEADER));
    call(first, &transfer)?;
    assert_eq!(call(&new, &StatusRequest {})?.leader, id);
    Ok(())
}

#[test]
fn learner_is_ready_but_fails_the_check_non_learner_until_its_promotion() -> Result<()> {
    let members = running(1)?;
    let mut new = Member::new("new")?;
    let id = add(&members[0], &new.peer_url(), true)?;
    joining(&mut new, &members).start()?;
    let await_status = |member: &Member, path: &str, status: u16| {
        let get = || http_get(member.client_port.number(), path).ok();
        eventually(path, || get().filter(|(found, _)| *found == status).map(drop))
    };
    await_status(&members[0], "/readyz/non_learner", 200)?;
    await_status(&new, "/readyz", 200)?;
    assert_eq!(http_get(new.client_port.number(), "/readyz/non_learner")?.0, 503);
    promote(&members[0], id)?;
    await_status(&new, "/readyz/non_learner", 200)
}

#[test]
fn invalid_changes_get_the_errors_of_etcd() -> Result<()> {
    let member = &running(1)?[0];
    let long = format!("http://{}:1", "a".repeat(600));
    for url in [
        "",
        "db:2380",
        "ftp://db:2380",
        "http://db",
        "http://db:2380/path",
        "http://0.0.0.0:1",
        &long,
    ] {
        assert_eq!(add(member, url, false), Err(Status::MEMBER_BAD_URLS), "{url}");
    }
    assert_eq!(call(member, &MemberAddRequest::default()), Err(Status::MEMBER_BAD_URLS));
    for result in [promote(member, 7), update(member, 7, UNUSED_URL), remove(member, 7)] {
        assert_eq!(result, Err(Status::MEMBER_NOT_FOUND));
    }
    assert!(
        add(member, "https://db:1", false).is_err_and(|error| error.message.contains("peer TLS"))
    );
    let unstarted = add(member, "http://[::1]:1", false)?;
    assert_eq!(add(member, "https://[0:0::1]:01", false), Err(Status::PEER_URL_EXISTS));
    assert_eq!(update(member, unstarted, &member.peer_url()), Err(Status::PEER_URL_EXISTS));
    assert_eq!(remove(member, member.id()?), Err(Status::NOT_ENOUGH_STARTED));
    // Unlike in etcd, the unstarted member has not cost the quorum.
    remove(member, unstarted)?;
    assert_eq!(list(member)?.len(), 1);
    Ok(())
}

#[test]
fn concurrent_calls_add_each_url_once() -> Result<()> {
    let members = running(3)?;
    let results: Vec<_> = thread::scope(|scope| {
        let start = |(index, at)| {
            scope.spawn(move || add(at, &format!("http://127.0.0.1:{}", 1 + index % 2), false))
        };
        let calls: Vec<_> = (0..6).zip(members.iter().cycle()).map(start).collect();
        calls.into_iter().map(|call| call.join().expect("the call does not panic")).collect()
    });
    assert_eq!(
        Vec::from_iter(results.into_iter().filter_map(Result::err)),
        [Status::PEER_URL_EXISTS; 4]
    );
    assert_eq!(list(&members[0])?.len(), 5);
    Ok(())
}

#[test]
fn leader_and_follower_remove_themselves_and_exit() -> Result<()> {
    let mut members = running(3)?;
    for offset in [0, 1] {
        let mut leaving = members.remove((leader(&members)? + offset) % members.len());
        remove(&leaving, leaving.id()?)?;
        assert_eq!(list(&members[0])?.len(), members.len());
        assert!(leaving.wait_for_exit()?.success());
    }
    members[0].put("key", "value").map(drop)
}

/// Some launchers set an election timeout that is as long as etcdctl's deadline. Here it exceeds
/// the call's.
#[test]
fn removal_of_the_leader_does_not_wait_for_an_election_timeout() -> Result<()> {
    let members = running(1)?;
    let mut new = Member::new("new")?;
    let id = add(&members[0], &new.peer_url(), true)?;
    joining(&mut new, &members)
        .add_options(&["--election-timeout=40000", "--heartbeat-interval=20"])
        .start()?;
    promote(&new, id)?;
    Ok(remove(&new, members[0].id()?)?)
}

#[test]
fn dead_member_is_replaced_at_the_same_url_with_etcdctl() -> Result<()> {
    let mut members = running(3)?;
    members[0].put("key", "value")?;
    let mut dead = members.remove(leader(&members)?);
    let old_id = dead.id()?;
    dead.kill()?;
    assert_eq!(remove(&members[0], members[1].id()?), Err(Status::UNHEALTHY));

    members[0].etcdctl(&["member", "remove", &format!("{old_id:x}")])?;
    let advice =
        members[1].etcdctl(&["member", "add", &dead.name, "--peer-urls", &dead.peer_url()])?;
    assert!(
        members.iter().chain([&dead]).all(|member| advice.contains(&initial_cluster([member]))),
        "{advice}"
    );
    fs::remove_dir_all(dead.data_dir())?;
    joining(&mut dead, &members).start()?;
    assert_ne!(dead.id()?, old_id);
    assert_eq!(dead.get("key")?.as_deref(), Some("value"));
    Ok(())
}

#[test]
fn new_member_with_a_slow_disk_gets_its_vote_and_outlasts_another_failure() -> Result<()> {
    let mut members = running(2)?;
    let mut new = Member::new("new")?;
    let disks = SlowDisks::new(new.directory.path());
    let disks = disks.unwrap_or_else(|error| kvstore_testkit::skip(&format!("{error:#}")));
    disks.set_delay(0, Duration::from_millis(600))?;
    let id = add(&members[0], &new.peer_url(), false)?;
    let mut command = disks.wrap(0, &joining(&mut new, &members).command());
    new.spawn_command(&mut command)?;
    new.wait_for_log("joined cluster")?;
    new.wait_for_log(&format!("member promoted id={id:x}"))?;
    members[1].kill()?;
    members[0].put("key", "value").map(drop)
}

#[test]
fn removal_that_timed_out_does_not_complete_when_a_dead_member_is_removed() -> Result<()> {
    let mut members = new_cluster(3, |member| {
        member.add_options(&["--election-timeout=1000"]);
        Ok(())
    })?;
    start_all(&mut members)?;
    let first = leader(&members)?;
    members.swap(0, first);
    let healthy = members[1].id()?;
    let dead = members[2].id()?;
    // The leader counts a frozen member as responsive for one election timeout, and so accepts the
    // removal.
    members[2].signal(Signal::STOP)?;
    members[0]
        .client()?
        .call_with(&MemberRemoveRequest { id: healthy }, &[("grpc-timeout", "500m")])
        .unwrap_err();
    remove(&members[0], dead)?;
    // A pending removal would make this call fail with `MEMBER_NOT_FOUND`.
    assert_eq!(promote(&members[0], healthy), Err(Status::MEMBER_NOT_LEARNER));
    assert_eq!(list(&members[1])?.len(), 2);
    Ok(())
}

#[test]
fn new_member_serves_and_votes_before_a_dead_one_is_removed() -> Result<()> {
    for is_learner in [false, true] {
        let mut members = running(3)?;
        let mut new = Member::new("new")?;
        members[2].kill()?;
        let id = add(&members[0], &new.peer_url(), is_learner)?;
        joining(&mut new, &members).start()?;
        if is_learner {
            promote(&members[0], id)?;
        }
        new.put("key", "value")?;
        call(&members[leader(&members[..2])?], &MoveLeaderRequest { target_id: id })?;
    }
    Ok(())
}

/// A member that was started without `--initial-advertise-peer-urls` is listed at localhost.
#[test]
fn only_member_corrects_its_url_and_grows_without_a_restart() -> Result<()> {
    let mut members = [Member::new("first")?];
    let mut new = Member::new("new")?;
    members[0]
        .add_options(&["--initial-advertise-peer-urls", UNUSED_URL, "--initial-cluster="])
        .start()?;
    update(&members[0], members[0].id()?, &members[0].peer_url())?;
    add(&members[0], &new.peer_url(), false)?;
    joining(&mut new, &members).start()?;
    members[0].kill()?;
    members[0].start()?;
    new.put("key", "value").map(drop)
}

#[test]
fn update_survives_a_typo_and_restarts_where_every_vote_is_needed() -> Result<()> {
    let mut members = running(2)?;
    let id = members[1].id()?;
    update(&members[0], id, UNUSED_URL)?;
    members[1].kill()?;
    members[1].client_port = free_ports(1)?.remove(0);
    members[1].start()?;
    let published = listed(&members[0], id)?;
    assert_eq!(
        (published.peer_urls, published.client_urls),
        (vec![UNUSED_URL.into()], vec![members[1].client_url()])
    );

    let old_url = members[1].peer_url();
    let port = free_ports(1)?.remove(0);
    update(&members[0], id, &format!("http://127.0.0.1:{}", port.number()))?;
    members[1].kill()?;
    change_peer_port(&mut members[1], port);
    members[1].start()?;
    members[1].put("key", "value")?;
    eventually("the old URL is free", || add(&members[0], &old_url, true).ok()).map(drop)
}

#[test]
fn updated_url_of_a_dead_member_serves_only_its_own_directory() -> Result<()> {
    let mut members = running(3)?;
    let mut moved = members.remove(2);
    let id = moved.id()?;
    moved.kill()?;
    change_peer_port(&mut moved, free_ports(1)?.remove(0));
    update(&members[0], id, &moved.peer_url())?;

    let log =
        joining(&mut moved, &members).add_options(&["--data-dir", "empty"]).fail_to_start()?;
    assert!(log.contains("member remove"), "{log}");
    moved.options.clear();
    moved.start()?;
    assert_eq!(moved.id()?, id);
    Ok(())
}

#[test]
fn kv_client_adds_replaces_and_removes_members() -> Result<()> {
    let mut members = running(3)?;
    let mut new = Member::new("new")?;
    members[0].put("key", "value")?;
    let old = NodeId(members[2].id()?);
    for words in ["add 4", &format!("replace {old} 4")] {
        let rejected = kv_client_member(&members[0], words)?;
        assert!(
            rejected.status == 2 && rejected.stderr.contains("with --address HOST:PORT"),
            "{rejected:?}"
        );
    }
    let ambiguous = kv_client_member(&members[0], "add 16 --address 127.0.0.1:1")?;
    assert!(ambiguous.status == 2 && ambiguous.stderr.contains("the id 16 as 10"), "{ambiguous:?}");
    change(
        &members[0],
        &format!("add 4 --address 127.0.0.1:{} --read-only", new.peer_port.number()),
    )?;
    assert_eq!(listed(&members[0], 4)?.peer_urls, [new.peer_url()]);
    let advice = change(&members[0], &format!("replace {old} 4"))?;
    assert!(advice.contains("--initial-cluster-state=existing"), "{advice}");
    joining(&mut new, &members).start()?;
    assert!(members[2].wait_for_exit()?.success());
    assert_eq!((new.id()?, new.get("key")?.as_deref()), (4, Some("value")));
    assert!(change(&new, "list")?.contains("3 voters"));

    let rejected = kv_client_member(&members[0], "remove 4")?;
    assert!(rejected.status == 4 && rejected.stderr.contains("--force"), "{rejected:?}");
    change(&new, "remove 4 --force")?;
    assert_eq!(list(&members[0])?.len(), 2);
    assert!(new.wait_for_exit()?.success());
    Ok(())
}

#[test]
fn wiped_member_rejoins_under_its_id_with_a_new_directory_once_kv_client_replaces_it() -> Result<()>
{
    let mut members = running(3)?;
    members[0].put("key", "value")?;
    let mut wiped = members.remove((leader(&members)? + 1) % 3);
    let id = NodeId(wiped.id()?);
    wiped.kill()?;
    let lost = wiped.directory.path().join("lost");
    fs::rename(wiped.data_dir(), &lost)?;
    wiped.fail_to_start()?;

    change(&members[0], &format!("replace {id}"))?;
    wiped.start()?;
    assert_eq!((wiped.id()?, wiped.get("key")?.as_deref()), (id.0, Some("value")));
    // The leader says this only if the id has had two directories.
    let repeated = change(&members[0], &format!("replace {id} --wait"))?;
    assert!(repeated.contains("responds from its new directory"), "{repeated}");

    wiped.kill()?;
    fs::remove_dir_all(wiped.data_dir())?;
    fs::rename(lost, wiped.data_dir())?;
    wiped.spawn()?;
    wiped.wait_for_exit()?;
    members[0].put("key", "later").map(drop)
}

#[test]
fn every_member_logs_each_change_once_even_across_a_restart() -> Result<()> {
    let mut members = running(3)?;
    let mut new = Member::new("new")?;
    let id = add(&members[0], UNUSED_URL, true)?;
    update(&members[0], id, &new.peer_url())?;
    joining(&mut new, &members).start()?;
    promote(&members[0], id)?;
    update(&members[0], id, UNUSED_URL)?;
    remove(&members[0], id)?;
    let member = format!("id={id:x} address=127.0.0.1:{}", new.peer_port.number());
    let expected = [
        format!("added id={id:x} address=127.0.0.1:1 read_only=true"),
        format!("moved {member} old_address=127.0.0.1:1"),
        format!("joined {member}"),
        format!("promoted {member}"),
        format!("may move {member} next_address=127.0.0.1:1"),
        format!("removed {member}"),
    ];
    let changes = |log: &str| -> Vec<String> {
        let lines = log
            .lines()
            .filter_map(|line| line.split_once("\"msg\":\"member ")?.1.split('"').next());
        // Whether a line has a name depends on when the new member has published it.
        let lines = lines.map(|line| line.trim_end_matches(r" name=\"));
        lines.filter(|line| line.contains(" address=")).map(str::to_owned).collect()
    };
    for member in &members {
        assert!(member.wait_for_log("member removed")?.contains(r#" name=\"new\""#));
        assert_eq!(changes(&member.log()), expected, "{}", member.name);
    }

    // A restarted member logs a change again if it had not stored that change.
    wait_until_stored(&members[0], &members[2])?;
    members[2].kill()?;
    let missed = add(&members[0], UNUSED_URL, false)?;
    members[2].start()?;
    let line = format!("added id={missed:x} address=127.0.0.1:1 read_only=false");
    members[2].wait_for_log(&line)?;
    assert_eq!(changes(&members[2].log()), [line]);
    Ok(())
}

#[test]
fn only_administrators_change_the_members() -> Result<()> {
    let ca = Ca::new()?;
    let mut members = new_cluster(1, |member| ca.secure_clients(member))?;
    set_root_password(&mut members[0])?;
    start_all(&mut members)?;
    let member = &mut members[0];
    add_user(member, "app")?;
    let id = add(member, UNUSED_URL, true)?;

    member.tls = Some(ca.client("app", &[])?);
    member.put("app", "value")?;
    for result in [
        add(member, "http://127.0.0.1:2", true).map(drop),
        promote(member, id),
        update(member, id, UNUSED_URL),
        remove(member, id),
    ] {
        assert_eq!(result, Err(Status::PERMISSION_DENIED));
    }
    assert_eq!(list(member)?.len(), 2);
    Ok(())
}

#[test]
fn members_are_changed_with_json() -> Result<()> {
    let member = &running(1)?[0];
    let post = |method: &str, body: &str| -> Result<serde_json::Value> {
        let mut socket = TcpStream::connect(("127.0.0.1", member.client_port.number()))?;
        write!(
            socket,
            "POST /v3/cluster/member/{method} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        )?;
        Ok(serde_json::from_str(
            io::read_to_string(socket)?.split_once("\r\n\r\n").context("no body")?.1,
        )?)
    };
    let added = post("add", r#"{"peerURLs": ["http://127.0.0.1:2"], "isLearner": true}"#)?;
    let body =
        serde_json::json!({"ID": added["member"]["ID"], "peerURLs": [UNUSED_URL]}).to_string();
    assert!(post("update", &body)?["members"].to_string().contains(&format!("{UNUSED_URL:?}")));
    assert_eq!(post("promote", &body)?["message"], *Status::LEARNER_NOT_READY.message);
    assert_eq!(post("remove", &body)?["members"].as_array().map(Vec::len), Some(1));
    Ok(())
}
