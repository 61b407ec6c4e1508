//! First starts, imports of etcd's data, `--force-new-cluster`, and the directories that a member
//! must reject.

use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;

use anyhow::{Context, Result, ensure};
use kv_gateway::api::StatusRequest;
use kvstore_core::wire::frame::FrameKind;
use rustix::process::Signal;
use testkit::setup::eventually;

use crate::harness::{
    Ca, KV_ETCD, Member, READY, http_get, initial_cluster, leader, new_cluster, output_of, running,
    start_all,
};
use crate::peer_port::{receive, send, survey};

const WAITING: &str = "a first start needs all members";
const YIELDED: &str = "this member would serve other data";
const IGNORED: &str = "ignoring --force-new-cluster";
const CONFLICT: &str = "conflict: ";
const MAY_BE_RUNNING: &str = "a member may be running at";

pub(crate) fn file(member: &Member, name: &str) -> PathBuf {
    member.data_dir().join("member").join(name)
}

pub(crate) fn copy(from: &Path, to: &Path) -> Result<()> {
    output_of(Command::new("cp").arg("-a").args([from, to])).map(drop)
}

/// Copies the data directory of a stopped or idle member, and returns a function that replaces the
/// directory by the copy.
pub(crate) fn back_up(member: &Member) -> Result<impl FnOnce() -> Result<()> + use<>> {
    let data = member.data_dir();
    let backup = member.directory.path().join("backup");
    copy(&data, &backup)?;
    Ok(move || {
        fs::remove_dir_all(&data)?;
        Ok(fs::rename(backup, data)?)
    })
}

pub(crate) fn fails_with(member: &mut Member, text: &str) -> Result<()> {
    let log = member.fail_to_start()?;
    ensure!(log.contains(text) && !log.contains(READY), "expected {text:?} in {log}");
    Ok(())
}

fn yields(member: &mut Member) -> Result<()> {
    assert_eq!(member.wait_for_exit()?.code(), Some(1));
    member.wait_for_log(YIELDED).map(drop)
}

/// Starts `member`, and checks that it ignores `--force-new-cluster` for `reason`.
fn ignores_flag(member: &mut Member, reason: &str) -> Result<()> {
    member.spawn()?;
    let line = member.wait_for_log(IGNORED)?;
    ensure!(line.contains(reason), "expected {reason:?} in {line}");
    Ok(())
}

/// Kills `member`, and lets `--force-new-cluster` act again.
fn rearm_flag(member: &mut Member) -> Result<()> {
    member.kill()?;
    Ok(fs::remove_file(file(member, "kvstore/forced"))?)
}

/// Makes the next start of `member` overlook that its directory is a copy, as after the rollback of
/// a whole disk.
fn hide_copy(member: &Member) -> Result<()> {
    Ok(fs::remove_file(file(member, "kvstore/origin"))?)
}

/// Waits until `observer` knows that `member` has stored its whole log, and has stored that too.
fn wait_until_witnessed(observer: &Member, member: &Member) -> Result<()> {
    let (id, (_, stored)) = (member.id()?, survey(member)?.last_entry);
    eventually("a member knows how much another has stored", || {
        let marks = survey(observer).ok()?.high_water_marks;
        marks.into_iter().find(|(member, mark)| member.id.0 == id && mark.index >= stored)
    })?;
    // A member writes what it knows about the others to disk only together with a log entry.
    observer.put("witness", "").map(drop)
}

/// Waits until all of `members` are voters in the log of each.
fn wait_until_all_vote(members: &[Member]) -> Result<()> {
    members.iter().try_for_each(|member| {
        eventually("all members vote", || {
            (survey(member).ok()?.configuration?.voters().count() == members.len()).then_some(())
        })
    })
}

/// Runs the commands with which the member at `failed` has exited, against the one at `serving`,
/// and sets the flags.
pub(crate) fn follow_advice(members: &mut [Member], failed: usize, serving: usize) -> Result<()> {
    let message = eventually("the reason for the exit", || members[failed].exit_reason())?;
    for command in
        message.split("Alternatively").next().unwrap_or_default().split('`').skip(1).step_by(2)
    {
        match &Vec::from_iter(command.split(' '))[..] {
            ["etcdctl", arguments @ ..] => _ = members[serving].etcdctl(arguments)?,
            flags if command.starts_with("--") => _ = members[failed].add_options(flags),
            _ => _ = output_of(Command::new("sh").args(["-c", command]))?,
        }
    }
    Ok(())
}

fn put_back_files_of_etcd(member: &Member) -> Result<()> {
    fs::remove_file(file(member, "snap"))?;
    let aside = file(member, "etcd-before-conversion");
    Ok(["snap", "wal"]
        .iter()
        .try_for_each(|name| fs::rename(aside.join(name), file(member, name)))?)
}

/// Starts two members whose plans conflict, and checks that the first to notice exits with `text`.
pub(crate) fn conflict(members: &mut [Member], text: &str) -> Result<()> {
    members.iter_mut().try_for_each(Member::spawn)?;
    let first = eventually("an exit", || members.iter().position(|member| !member.is_running()))?;
    assert_eq!(members[first].wait_for_exit()?.code(), Some(1));
    assert!(members.iter().all(|member| !member.log().contains(READY)));
    members[first].wait_for_log(text).map(drop)
}

/// Returns the cluster id, the member id and the revision.
pub(crate) fn header(member: &Member) -> Result<(u64, u64, i64)> {
    let header = member.client()?.call(&StatusRequest {})?.header.context("no header")?;
    Ok((header.cluster_id, header.member_id, header.revision))
}

pub(crate) fn all_have(members: &[Member], key: &str, value: &str) -> Result<()> {
    for member in members {
        assert_eq!(member.get(key)?.as_deref(), Some(value), "on {}", member.name);
    }
    Ok(())
}

/// Starts etcd on all of `members`, and writes `key`.
pub(crate) fn start_etcd(members: &mut [Member]) -> Result<()> {
    testkit::require_etcd();
    members.iter_mut().for_each(|member| member.program = "etcd".into());
    start_all(members)?;
    members[0].put("key", "etcd").map(drop)
}

pub(crate) fn running_etcd(size: usize) -> Result<Vec<Member>> {
    let mut members = new_cluster(size, |_| Ok(()))?;
    start_etcd(&mut members)?;
    Ok(members)
}

/// Stops etcd cleanly on all of `members`, and selects `kv_etcd` for their next start.
pub(crate) fn stop_etcd(members: &mut [Member]) -> Result<()> {
    // etcd installs its signal handler shortly after it starts to serve.
    members.iter().try_for_each(|member| member.wait_for_log("notifying init daemon").map(drop))?;
    for member in members {
        member.terminate()?;
        member.program = KV_ETCD.into();
    }
    Ok(())
}

pub(crate) fn save(member: &Member, name: &str) -> Result<String> {
    let path = member.directory.path().join(name).display().to_string();
    member.etcdctl(&["snapshot", "save", &path])?;
    Ok(path)
}

/// Replaces the data directory of `member`, which is one of `all`, by a restored one.
pub(crate) fn restore(
    member: &Member,
    all: &[Member],
    snapshot: &str,
    options: &[&str],
) -> Result<()> {
    _ = fs::remove_dir_all(member.data_dir());
    let mut command = Command::new("etcdutl");
    command
        .args(["snapshot", "restore", snapshot, "--name", &member.name, "--data-dir"])
        .arg(member.data_dir());
    command.args([
        "--initial-cluster",
        &initial_cluster(all),
        "--initial-advertise-peer-urls",
        &member.peer_url(),
    ]);
    output_of(command.args(options)).map(drop)
}

/// Adds the last of `members` through the first, and starts it with an empty directory.
pub(crate) fn add_last(members: &mut [Member]) -> Result<()> {
    let list = initial_cluster(&*members);
    let (new, old) = members.split_last_mut().context("no members")?;
    old[0].etcdctl(&["member", "add", &new.name, "--peer-urls", &new.peer_url()])?;
    _ = fs::remove_dir_all(new.data_dir());
    new.add_options(&["--initial-cluster", &list, "--initial-cluster-state=existing"]).start()
}

#[test]
fn import_distinguishes_a_learner_from_one_that_etcd_has_promoted() -> Result<()> {
    let mut members = new_cluster(1, |_| Ok(()))?;
    // By default, etcd rejects a change until its members have been connected for 5 seconds.
    members[0].add_options(&["--strict-reconfig-check=false"]);
    start_etcd(&mut members)?;
    for name in ["promoted", "learner"] {
        let mut new = Member::new(name)?;
        members[0].etcdctl(&[
            "member",
            "add",
            name,
            "--learner",
            "--peer-urls",
            &new.peer_url(),
        ])?;
        let list = initial_cluster(members.iter().chain([&new]));
        new.program = "etcd".into();
        new.add_options(&["--initial-cluster", &list, "--initial-cluster-state=existing"])
            .start()?;
        if name == "promoted" {
            let id = format!("{:x}", new.id()?);
            eventually("a promotion", || members[0].etcdctl(&["member", "promote", &id]).ok())?;
        }
        members.push(new);
    }
    stop_etcd(&mut members)?;
    start_all(&mut members)?;
    for member in &members {
        let status = member.client()?.call(&StatusRequest {})?;
        assert_eq!(status.is_learner, member.name == "learner", "on {}", member.name);
    }
    Ok(())
}

#[test]
fn first_member_that_was_wiped_before_a_conversion_yields_to_the_data_of_etcd() -> Result<()> {
    let mut members = running_etcd(1)?;
    let mut new = Member::new("second")?;
    members[0].etcdctl(&[
        "member",
        "add",
        "second",
        "--learner",
        "--peer-urls",
        &new.peer_url(),
    ])?;
    let list = initial_cluster([&members[0], &new]);
    new.program = "etcd".into();
    new.add_options(&["--initial-cluster", &list, "--initial-cluster-state=existing"]).start()?;
    members.push(new);
    stop_etcd(&mut members)?;
    fs::remove_dir_all(members[0].data_dir())?;
    members[0].start()?;
    members[1].spawn()?;
    members[1].wait_for_log("go back to etcd")?;
    yields(&mut members[0])?;
    fs::remove_dir_all(members[0].data_dir())?;
    let list = initial_cluster(&members);
    fails_with(members[0].add_options(&["--initial-cluster", &list]), "is converting etcd's data")
}

#[test]
fn new_cluster_names_the_missing_member_and_gets_the_ids_of_etcd() -> Result<()> {
    let mut members = running_etcd(3)?;
    let (cluster, id, _) = header(&members[1])?;
    stop_etcd(&mut members)?;
    members.iter().try_for_each(|member| fs::remove_dir_all(member.data_dir()))?;
    members[..2].iter_mut().try_for_each(Member::spawn)?;
    assert!(
        members[0].wait_for_log(WAITING)?.contains(&format!(":{}", members[2].peer_port.number()))
    );
    members[2].start()?;
    members[1].wait_for_log(READY)?;
    assert_eq!(header(&members[1])?, (cluster, id, 1));
    Ok(())
}

#[test]
fn different_tokens_are_rejected_and_can_be_corrected() -> Result<()> {
    let mut members = new_cluster(2, |_| Ok(()))?;
    members[1].add_options(&["--initial-cluster-token=other"]);
    conflict(&mut members, "another cluster token")?;
    members.iter_mut().filter(|member| member.pid().is_ok()).try_for_each(Member::kill)?;
    members[0].add_options(&["--initial-cluster-token=other"]);
    start_all(&mut members)
}

#[test]
fn wiped_member_is_rejected_until_it_is_added_again() -> Result<()> {
    let mut members = running(3)?;
    members[0].put("key", "kept")?;
    let id = members[2].id()?;
    members[2].terminate()?;
    fs::remove_dir_all(file(&members[2], ""))?;
    fails_with(&mut members[2], "has none of its data")?;
    fails_with(
        members[2].add_options(&["--initial-cluster-state=existing"]),
        "has none of its data",
    )?;
    members[0].etcdctl(&["member", "remove", &format!("{id:x}")])?;
    add_last(&mut members)?;
    all_have(&members, "key", "kept")
}

#[test]
fn wiped_or_restored_first_member_forms_no_second_cluster() -> Result<()> {
    for case in ["wiped", "restored"] {
        let mut members = running(1)?;
        let snapshot = save(&members[0], "snapshot")?;
        members.push(Member::new("second")?);
        add_last(&mut members)?;
        members[0].kill()?;
        match case {
            "wiped" => fs::remove_dir_all(members[0].data_dir())?,
            _ => restore(&members[0], &members[..1], &snapshot, &[])?,
        }
        fails_with(&mut members[0], YIELDED)?;
        members[1].kill()?;
        fails_with(&mut members[0], YIELDED)?;
        fs::remove_file(file(&members[0], "kvstore/yielded"))?;
        members[0].start()?;
    }
    Ok(())
}

#[test]
fn frozen_peer_does_not_block_a_restart() -> Result<()> {
    let mut members = running(3)?;
    members[0].terminate()?;
    members[2].signal(Signal::STOP)?;
    members[0].start()
}

#[test]
fn restore_on_all_members_keeps_revision_and_leases() -> Result<()> {
    let mut members = running(3)?;
    let granted = members[0].etcdctl(&["lease", "grant", "600"])?;
    let lease = granted.split(' ').nth(1).context("no lease")?;
    members[0].etcdctl(&["put", "leased", "1", "--lease", lease])?;
    let revision = members[0].put("key", "saved")?;
    let snapshot = save(&members[0], "snapshot")?;
    members[0].put("key", "later")?;

    members[0].terminate()?;
    restore(&members[0], &members, &snapshot, &[])?;
    fails_with(&mut members[0], "stop all members first")?;
    members[1..].iter_mut().try_for_each(Member::kill)?;
    members[1..].iter().try_for_each(|member| restore(member, &members, &snapshot, &[]))?;
    start_all(&mut members)?;
    all_have(&members, "key", "saved")?;
    // A snapshot that kvstore saves ends with one empty revision.
    assert_eq!(members[1].put("key", "new")?, revision + 2);

    members.iter_mut().try_for_each(Member::kill)?;
    start_all(&mut members)?;
    all_have(&members, "key", "new")?;
    assert!(members[2].etcdctl(&["lease", "timetolive", lease, "--keys"])?.contains("leased"));
    Ok(())
}

#[test]
fn restore_on_one_member_takes_a_bumped_revision() -> Result<()> {
    let mut members = running(1)?;
    let revision = members[0].put("key", "saved")?;
    let snapshot = save(&members[0], "snapshot")?;
    members[0].kill()?;
    restore(&members[0], &members, &snapshot, &["--bump-revision=1000", "--mark-compacted"])?;
    members[0].start()?;
    assert_eq!(header(&members[0])?.2, revision + 1000);
    all_have(&members, "key", "saved")
}

#[test]
fn members_that_were_each_restored_alone_form_only_one_cluster() -> Result<()> {
    let source = running(1)?.remove(0);
    let snapshot = save(&source, "snapshot")?;
    let mut members = new_cluster(2, |_| Ok(()))?;
    members.chunks(1).try_for_each(|alone| restore(&alone[0], alone, &snapshot, &[]))?;
    members[0].start()?;
    fails_with(&mut members[1], "restored for a cluster of one")
}

#[test]
fn members_with_different_data_form_no_cluster() -> Result<()> {
    let source = running(1)?.remove(0);
    let older = save(&source, "older")?;
    source.put("key", "value")?;
    for other in [Some(save(&source, "newer")?), None] {
        let mut members = new_cluster(2, |_| Ok(()))?;
        restore(&members[0], &members, &older, &[])?;
        other.iter().try_for_each(|snapshot| restore(&members[1], &members, snapshot, &[]))?;
        conflict(&mut members, "use the same snapshot")?;
    }
    Ok(())
}

#[test]
fn conversion_takes_the_latest_data_and_the_members_from_etcd() -> Result<()> {
    let mut members = running_etcd(3)?;
    // The member with the lowest id would win a tie, so it is the one that lags.
    members.sort_by_cached_key(|member| member.id().ok());
    let (cluster, id, _) = header(&members[0])?;
    stop_etcd(&mut members[..1])?;
    let mut client = members[1].client()?;
    let acknowledged = Mutex::new(0);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let put = kv_gateway::api::PutRequest { key: "load".into(), ..Default::default() };
            while let Ok(response) = client.call(&put) {
                *acknowledged.lock().unwrap() = response.header.unwrap().revision;
            }
        });
        let loaded = eventually("writes", || {
            (*acknowledged.lock().unwrap() > 20 || writer.is_finished()).then_some(())
        });
        stop_etcd(&mut members[1..]).and(loaded)
    })?;
    let database = fs::read(file(&members[1], "snap/db"))?;
    // As under kubeadm, the flags do not list the other members.
    members.iter_mut().for_each(|member| member.options.clear());
    start_all(&mut members)?;
    all_have(&members, "load", "")?;
    let converted = header(&members[0])?;
    assert_eq!((converted.0, converted.1), (cluster, id));
    assert!(converted.2 >= acknowledged.into_inner()?);
    assert!(fs::read(file(&members[1], "etcd-before-conversion/snap/db"))? == database);
    Ok(())
}

#[test]
fn conversion_says_what_to_do_about_a_dead_or_moved_member() -> Result<()> {
    let mut members = running_etcd(3)?;
    let dead = format!("{:x}", members[2].id()?);
    stop_etcd(&mut members)?;
    members[2].add_options(&["--initial-advertise-peer-urls=http://192.0.2.1:2380"]);
    fails_with(&mut members[2], "if the member has moved")?;
    let members = &mut members[..2];
    for member in members.iter_mut() {
        member.add_options(&["--strict-reconfig-check=false"]).spawn()?;
        member.wait_for_log("go back to etcd and remove it there")?;
    }
    members.iter_mut().try_for_each(Member::terminate)?;
    start_etcd(members)?;
    members[0].etcdctl(&["member", "remove", &dead])?;
    all_have(members, "key", "etcd")?;
    stop_etcd(members)?;
    start_all(members)?;
    all_have(members, "key", "etcd")
}

#[test]
fn live_etcd_peers_are_detected_with_and_without_tls() -> Result<()> {
    for ca in [None, Some(Ca::new()?)] {
        let mut members =
            new_cluster(2, |member| ca.iter().try_for_each(|ca| ca.secure_peers(member)))?;
        start_etcd(&mut members)?;
        stop_etcd(&mut members[..1])?;
        fails_with(&mut members[0], "one member at a time")?;
    }
    Ok(())
}

#[test]
fn imported_files_are_never_served_again() -> Result<()> {
    let mut members = running_etcd(1)?;
    stop_etcd(&mut members)?;
    members[0].start()?;
    members[0].put("key", "kvstore")?;
    members[0].kill()?;
    let store = file(&members[0], "kvstore");
    let aside = members[0].directory.path().join("aside");
    fs::rename(&store, &aside)?;
    fails_with(&mut members[0], "is missing, and with it")?;
    fs::rename(aside, store)?;

    assert!(!file(&members[0], "snap/db").exists());
    members[0].program = "etcd".into();
    fails_with(&mut members[0], "not a directory")?;

    put_back_files_of_etcd(&members[0])?;
    start_etcd(&mut members)?;
    stop_etcd(&mut members)?;
    fails_with(&mut members[0], "two versions of the data")?;
    follow_advice(&mut members, 0, 0)?;
    members[0].start()?;
    all_have(&members, "key", "kvstore")
}

#[test]
fn force_new_cluster_acts_only_once() -> Result<()> {
    let mut members = running(3)?;
    members[0].put("key", "kept")?;
    all_have(&members, "key", "kept")?;
    let (cluster, id, _) = header(&members[0])?;
    members[0].terminate()?;
    let missed = members[1].put("missed", "")?;
    members[2].kill()?;
    members[1].kill()?;
    members.truncate(1);
    members[0].add_options(&["--force-new-cluster"]);
    members[0].start()?;
    let forced = header(&members[0])?;
    assert_eq!((forced.0, forced.1), (cluster, id));
    assert!(forced.2 > missed && file(&members[0], "kvstore.old-1").exists());

    members.push(Member::new("second")?);
    add_last(&mut members)?;
    members.iter_mut().try_for_each(Member::kill)?;
    start_all(&mut members)?;
    members[0].put("shared", "yes")?;
    all_have(&members, "shared", "yes")?;

    members.iter_mut().try_for_each(Member::kill)?;
    ignores_flag(&mut members[0], "at the last start too")?;
    members[1].start()?;
    all_have(&members, "shared", "yes")?;

    members[1].kill()?;
    rearm_flag(&mut members[0])?;
    members[0].start()?;
    all_have(&members[..1], "key", "kept")
}

#[test]
fn rejected_flag_never_acts_although_the_others_are_down_at_a_later_start() -> Result<()> {
    for (running_others, reason) in [(2, "still has a quorum"), (1, "has a newer log")] {
        let mut members = running(3)?;
        members[2].terminate()?;
        members[0].put("key", "missed")?;
        if running_others == 1 {
            members[..2].iter_mut().try_for_each(Member::kill)?;
            members[1].spawn()?;
            eventually("a response", || survey(&members[1]).ok())?;
        }
        ignores_flag(members[2].add_options(&["--force-new-cluster"]), reason)?;
        members[2].wait_for_log(READY)?;
        members[1].put("later", "kept")?;

        members.iter_mut().filter(|member| member.is_running()).try_for_each(Member::kill)?;
        ignores_flag(&mut members[2], "at the last start too")?;
        start_all(&mut members[..2])?;
        all_have(&members, "key", "missed")?;
        all_have(&members, "later", "kept")?;
    }
    Ok(())
}

#[test]
fn old_members_yield_to_a_forced_member_in_either_order() -> Result<()> {
    for old_start_first in [false, true] {
        let mut members = running(3)?;
        members[0].put("key", "kept")?;
        members.iter_mut().try_for_each(Member::kill)?;
        members[0].add_options(&["--force-new-cluster"]).start()?;
        if old_start_first {
            members[0].kill()?;
            start_all(&mut members[1..])?;
            members[0].start()?;
        } else {
            members[1..].iter_mut().try_for_each(Member::spawn)?;
        }
        members[1..].iter_mut().try_for_each(yields)?;
        follow_advice(&mut members, 1, 0)?;
        members[1].start()?;
        all_have(&members[..2], "key", "kept")?;
        members[..2].iter_mut().try_for_each(Member::kill)?;
        fails_with(&mut members[2], YIELDED)?;
    }
    Ok(())
}

#[test]
fn forced_clone_at_the_address_of_a_dead_member_only_raises_an_alert() -> Result<()> {
    let mut members = running(3)?;
    let mut clone = Member::new("m0")?;
    members.iter_mut().try_for_each(Member::kill)?;
    copy(&members[0].data_dir(), &clone.data_dir())?;
    clone.add_options(&["--force-new-cluster"]).start()?;
    start_all(&mut members[..2])?;
    clone.kill()?;
    clone.peer_port = members[2].peer_port.clone();
    clone.start()?;
    for member in [&members[0], &members[1], &clone] {
        let alert = member.wait_for_log(CONFLICT)?;
        assert!(alert.contains(&format!(":{}", clone.peer_port.number())), "{alert}");
        assert!(alert.contains("etcdctl member add"), "{alert}");
        eventually("the metric", || {
            let (_, metrics) = http_get(member.client_port.number(), "/metrics").ok()?;
            metrics.contains("kvstore_cluster_conflict 1").then_some(())
        })?;
    }
    clone.put("key", "staging")?;
    members[1].put("key", "served")?;
    all_have(&members[..2], "key", "served")
}

#[test]
fn replayed_response_of_a_forced_member_stops_no_member() -> Result<()> {
    let mut members = running(3)?;
    members[0].put("key", "kept")?;
    all_have(&members, "key", "kept")?;
    members.iter_mut().try_for_each(Member::kill)?;
    members[0].add_options(&["--force-new-cluster"]).start()?;
    let recorded = survey(&members[0])?;
    members[0].kill()?;
    let listener = TcpListener::bind(("127.0.0.1", members[0].peer_port.number()))?;
    listener.set_nonblocking(true)?;
    members[1..].iter_mut().try_for_each(Member::spawn)?;
    // The alert shows that a member has judged the response.
    eventually("an alert on both members", || {
        while let Ok((mut stream, _)) = listener.accept() {
            _ = stream.set_nonblocking(false);
            if receive(&mut stream).is_ok_and(|frame| frame.kind == FrameKind::Survey) {
                _ = send(&mut stream, FrameKind::SurveyResponse, |out| recorded.encode(out));
            }
        }
        members[1..].iter().all(|member| member.log().contains(CONFLICT)).then_some(())
    })?;
    drop(listener);
    all_have(&members[1..], "key", "kept")
}

#[test]
fn first_member_that_starts_early_without_its_data_yields() -> Result<()> {
    for is_wiped in [true, false] {
        let mut members = running(1)?;
        let copy_back = back_up(&members[0])?;
        for name in ["m1", "m2"] {
            members.push(Member::new(name)?);
            add_last(&mut members)?;
        }
        members[0].put("key", "kept")?;
        members.iter_mut().try_for_each(Member::kill)?;
        if is_wiped {
            fs::remove_dir_all(members[0].data_dir())?
        } else {
            copy_back()?
        }
        members[0].start()?;
        start_all(&mut members[1..])?;
        yields(&mut members[0])?;
        fails_with(&mut members[0], YIELDED)?;
        follow_advice(&mut members, 0, 1)?;
        members[0].start()?;
        all_have(&members, "key", "kept")?;
    }
    Ok(())
}

#[test]
fn newest_of_the_restored_volumes_leads() -> Result<()> {
    for leaves_trace in [true, false] {
        let mut members = running(3)?;
        let mut backups = Vec::new();
        for member in &members {
            member.put("key", &member.name)?;
            backups.push(back_up(member)?);
        }
        let lost = members[0].put("key", "lost")?;
        members.iter_mut().try_for_each(Member::kill)?;
        backups.into_iter().try_for_each(|copy_back| copy_back())?;
        if !leaves_trace {
            hide_copy(&members[2])?;
        }
        members[2].spawn()?;
        eventually("a response", || survey(&members[2]).ok())?;
        start_all(&mut members[..2])?;
        members[2].wait_for_log("later writes are gone")?;
        all_have(&members, "key", "m2")?;
        assert!(members[0].put("key", "new")? > lost + 1);
    }
    Ok(())
}

#[test]
fn damaged_log_is_salvaged_or_replaced_as_advised() -> Result<()> {
    for size in [1, 3] {
        let mut members = running(size)?;
        for (key, value) in [("key", "kept"), ("other", "to be damaged"), ("last", "")] {
            members[0].put(key, value)?;
        }
        members[0].terminate()?;
        for entry in fs::read_dir(file(&members[0], "kvstore"))? {
            let path = entry?.path();
            let mut bytes = fs::read(&path)?;
            if let Some(offset) =
                bytes.windows(13).take(1 << 20).position(|text| text == b"to be damaged")
            {
                bytes[offset] ^= 1;
                fs::write(path, bytes)?;
            }
        }
        fails_with(&mut members[0], "is damaged at offset")?;
        follow_advice(&mut members, 0, size - 1)?;
        members[0].start()?;
        all_have(&members, "key", "kept")?;
    }
    Ok(())
}

#[test]
fn deleted_log_is_not_taken_for_an_empty_directory() -> Result<()> {
    let mut member = running(1)?.remove(0);
    member.terminate()?;
    fs::remove_file(file(&member, "kvstore/0000000001.wal"))?;
    (0..2).try_for_each(|_| fails_with(&mut member, "the log is missing"))
}

#[test]
fn files_in_the_wrong_place_are_not_taken_for_an_empty_directory() -> Result<()> {
    let mut members = running(1)?;
    members[0].put("key", "kept")?;
    members[0].terminate()?;
    let data = members[0].data_dir();
    let aside = members[0].directory.path().join("aside");
    fs::rename(&data, &aside)?;
    fs::rename(aside.join("member"), &data)?;
    fails_with(&mut members[0], "Pass its parent as --data-dir")?;
    // This is the layout that `kvstore restore` writes.
    fs::rename(&data, &aside)?;
    fs::rename(aside.join("kvstore"), &data)?;
    ["id", "origin", "history"].iter().try_for_each(|name| fs::remove_file(data.join(name)))?;
    fails_with(&mut members[0], "has the files of a kvstore node")?;
    follow_advice(&mut members, 0, 0)?;
    members[0].start()?;
    all_have(&members, "key", "kept")
}

#[test]
fn force_new_cluster_imports_one_member_of_etcd() -> Result<()> {
    let mut members = running_etcd(2)?;
    stop_etcd(&mut members[..1])?;
    members.truncate(1);
    members[0].add_options(&["--force-new-cluster"]).start()?;
    all_have(&members, "key", "etcd")
}

#[test]
fn copied_back_directory_cannot_lose_a_write() -> Result<()> {
    let mut members = running(3)?;
    members[2].terminate()?;
    members[0].kill()?;
    let copy_back = back_up(&members[0])?;
    members[0].start()?;
    members[0].put("key", "acknowledged")?;
    members[..2].iter_mut().try_for_each(Member::kill)?;
    copy_back()?;
    // These two are a majority, and neither has the write.
    members[2].spawn()?;
    members[0].spawn()?;
    members[0].wait_for_log("the data directory is a copy")?;
    members[1].start()?;
    members[2].wait_for_log(READY)?;
    all_have(&members[1..], "key", "acknowledged")
}

#[test]
fn moved_directory_and_old_copies_rejoin_without_an_operator() -> Result<()> {
    for leaves_trace in [true, false] {
        let mut members = running(3)?;
        let id = members[0].id()?;
        let first = members[1].put("key", "first")?;
        members[0].terminate()?;
        let backup = members[0].directory.path().join("first backup");
        copy(&members[0].data_dir(), &backup)?;
        back_up(&members[0])?()?;
        members[0].start()?;
        // Each time, the backup is from before the member's current store.
        for value in ["second", "third"] {
            wait_until_all_vote(&members)?;
            members[0].put("key", value)?;
            members[0].kill()?;
            fs::remove_dir_all(members[0].data_dir())?;
            copy(&backup, &members[0].data_dir())?;
            if !leaves_trace {
                hide_copy(&members[0])?;
            }
            members[0].start()?;
            all_have(&members, "key", value)?;
        }
        wait_until_all_vote(&members)?;
        members[1].kill()?;
        assert_eq!((members[0].id()?, members[0].put("key", "last")?), (id, first + 3));
    }
    Ok(())
}

#[test]
fn copy_at_another_address_needs_a_stopped_original_and_an_update() -> Result<()> {
    let mut members = running(3)?;
    members[0].put("key", "kept")?;
    let id = format!("{:x}", members[0].id()?);
    let mut clone = Member::new("m0")?;
    copy(&members[0].data_dir(), &clone.data_dir())?;
    fails_with(&mut clone, "a copy of the member that is running at")?;

    members[0].terminate()?;
    back_up(&members[0])?()?;
    members[0].change_peer_port()?;
    members[0].spawn()?;
    members[0].wait_for_log(&format!("etcdctl member update {id}"))?;
    members[1].etcdctl(&["member", "update", &id, "--peer-urls", &members[0].peer_url()])?;
    members[0].wait_for_log(READY)?;
    all_have(&members, "key", "kept")
}

#[test]
fn backup_from_before_the_cluster_grew_or_was_resumed_rejoins() -> Result<()> {
    let mut members = running(1)?;
    members[0].put("key", "old")?;
    let backup = members[0].directory.path().join("first backup");
    copy(&members[0].data_dir(), &backup)?;
    for name in ["m1", "m2"] {
        members.push(Member::new(name)?);
        add_last(&mut members)?;
    }
    for resumes in [false, true] {
        wait_until_all_vote(&members)?;
        members[1].put("key", "kept")?;
        if resumes {
            members.iter_mut().try_for_each(Member::kill)?;
            members.iter().try_for_each(|member| back_up(member)?())?;
            start_all(&mut members)?;
        }
        members[0].kill()?;
        fs::remove_dir_all(members[0].data_dir())?;
        copy(&backup, &members[0].data_dir())?;
        members[0].start()?;
        all_have(&members, "key", "kept")?;
    }
    Ok(())
}

#[test]
fn member_that_arrives_after_an_unnoticed_rollback_undoes_nothing() -> Result<()> {
    let mut members = running(3)?;
    members[0].put("key", "old")?;
    members[..2].iter_mut().try_for_each(Member::kill)?;
    let backups = members[..2].iter().map(back_up).collect::<Result<Vec<_>>>()?;
    start_all(&mut members[..2])?;
    (0..20).try_for_each(|_| members[0].put("key", "rolled back").map(drop))?;
    all_have(&members, "key", "rolled back")?;
    wait_until_witnessed(&members[2], &members[0])?;
    members[2].terminate()?;
    members[..2].iter_mut().try_for_each(Member::kill)?;
    backups.into_iter().try_for_each(|copy_back| copy_back())?;
    members[..2].iter().try_for_each(hide_copy)?;
    start_all(&mut members[..2])?;
    members[0].put("key", "since")?;

    members[2].spawn()?;
    yields(&mut members[2])?;
    all_have(&members[..2], "key", "since")?;
    follow_advice(&mut members, 2, 0)?;
    members[2].start()?;
    all_have(&members, "key", "since")
}

#[test]
fn all_directories_can_move_although_one_log_is_longer() -> Result<()> {
    // The long timeout keeps the leader in office after its followers have stopped.
    let mut members = new_cluster(3, |member| {
        member.add_options(&["--election-timeout=2000"]);
        Ok(())
    })?;
    start_all(&mut members)?;
    members[0].put("key", "kept")?;
    let first = leader(&members)?;
    members.swap(0, first);
    members[1..].iter().try_for_each(|member| member.signal(Signal::STOP))?;
    assert!(members[0].etcdctl(&["put", "uncommitted", "1", "--command-timeout=500ms"]).is_err());
    for member in &mut members {
        member.kill()?;
        member.options.clear();
        back_up(member)?()?;
    }
    start_all(&mut members)?;
    all_have(&members, "key", "kept")
}

#[test]
fn copy_over_the_existing_files_is_noticed() -> Result<()> {
    let mut members = running(2)?;
    let backup = members[0].directory.path().join("backup");
    members[0].kill()?;
    copy(&members[0].data_dir(), &backup)?;
    members[0].start()?;
    members.iter_mut().try_for_each(Member::kill)?;
    copy(&backup.join("."), &members[0].data_dir())?;
    members[0].spawn()?;
    members[0].wait_for_log("the data directory is a copy").map(drop)
}

#[test]
fn force_new_cluster_is_rejected_while_a_majority_has_yet_to_elect() -> Result<()> {
    let mut members = running(3)?;
    members.iter_mut().try_for_each(Member::kill)?;
    for member in &mut members[1..] {
        member.add_options(&["--election-timeout=50000"]).spawn()?;
    }
    for member in &members[1..] {
        eventually("a status", || member.id().ok())?;
    }
    ignores_flag(members[0].add_options(&["--force-new-cluster"]), "still has a quorum")
}

#[test]
fn force_new_cluster_is_rejected_if_its_survey_fails_locally() -> Result<()> {
    let mut members = running(3)?;
    let forced = members[0].add_options(&["--force-new-cluster"]);
    forced.terminate()?;
    for (fault, message) in [
        ("connect:error=ENOBUFS", MAY_BE_RUNNING),
        // Each address is asked on a new thread, so every attempt is interrupted once.
        ("/^epoll_p?wait:error=EINTR:when=1", "still has a quorum"),
    ] {
        spawn_with_fault(forced, fault)?;
        assert!(forced.wait_for_log(IGNORED)?.contains(message));
        rearm_flag(forced)?;
    }
    Ok(())
}

#[test]
fn force_new_cluster_is_rejected_if_either_side_distrusts_a_certificate() -> Result<()> {
    let ca = Ca::new()?;
    let mut members = new_cluster(3, |member| ca.secure_peers(member))?;
    start_all(&mut members)?;
    members[0].put("key", "kept")?;
    all_have(&members, "key", "kept")?;
    members[0].terminate()?;
    let other_ca = Ca::new()?;
    other_ca.secure_peers(&mut members[0])?;
    for options in [&["--force-new-cluster"][..], &["--peer-trusted-ca-file", &ca.path()]] {
        ignores_flag(members[0].add_options(options), MAY_BE_RUNNING)?;
        rearm_flag(&mut members[0])?;
    }
    members.truncate(1);
    members[0].start()?;
    all_have(&members, "key", "kept")
}

#[test]
fn forced_import_is_rejected_if_its_survey_fails_locally() -> Result<()> {
    let mut members = running_etcd(2)?;
    stop_etcd(&mut members[..1])?;
    let forced = members[0].add_options(&["--force-new-cluster"]);
    spawn_with_fault(forced, "connect:error=ENOBUFS")?;
    assert_eq!(forced.wait_for_exit()?.code(), Some(1));
    forced.wait_for_log(MAY_BE_RUNNING).map(drop)
}

#[test]
fn member_survives_a_survey_that_cannot_start_its_threads() -> Result<()> {
    let mut members = new_cluster(3, |_| Ok(()))?;
    // strace counts per thread, and only the surveying thread starts 30 threads.
    spawn_with_fault(&mut members[0], "/^clone:error=EAGAIN:when=30+")?;
    members[0].wait_for_log("(Resource temporarily unavailable").map(drop)
}

#[test]
fn member_that_ran_etcd_again_gives_up_its_place_in_an_earlier_import() -> Result<()> {
    let mut members = running_etcd(2)?;
    stop_etcd(&mut members)?;
    members[0].spawn()?;
    members[0].wait_for_log(WAITING)?;
    members[0].kill()?;
    let store = file(&members[0], "kvstore");
    let empty = members[0].directory.path().join("empty");
    copy(&store, &empty)?;
    start_all(&mut members)?;
    members.iter_mut().try_for_each(Member::kill)?;
    // This is the state of a member that was killed before it received the imported data.
    fs::remove_dir_all(&store)?;
    fs::rename(empty, &store)?;
    fs::remove_file(store.join("origin"))?;
    members.iter().try_for_each(put_back_files_of_etcd)?;

    let database = file(&members[1], "snap");
    let aside = file(&members[1], "aside");
    start_etcd(&mut members)?;
    stop_etcd(&mut members)?;
    fs::rename(database, aside)?;
    members[1].spawn()?;
    fails_with(&mut members[0], "has none of its data")
}

/// The system calls that separate the steps in which a store is written and installed.
const STEPS: [&str; 2] = ["fsync", "/^rename"];

/// Starts `member` under `strace`, which injects `fault` into the system calls of each thread.
fn spawn_with_fault(member: &mut Member, fault: &str) -> Result<()> {
    if output_of(Command::new("strace").arg("true")).is_err() {
        testkit::skip("strace is missing, or is not permitted to trace processes");
    }
    let mut strace = Command::new("strace");
    // With `-D`, the member is the child process.
    strace.args(["-D", "-f", "-o/dev/null", &format!("--inject={fault}"), KV_ETCD]);
    member.spawn_command(strace.args(member.command().get_args()))
}

/// Starts `members` under `strace`, which kills each at its `count`th use of `call`, and restarts
/// the killed ones. Once all have served, restarts them without `strace`. Returns whether `strace`
/// killed any before it served.
fn start_with_kill(members: &mut [Member], call: &str, count: u32) -> Result<bool> {
    for member in members.iter_mut() {
        spawn_with_fault(member, &format!("{call}:signal=KILL:when={count}"))?;
    }
    let mut was_killed = false;
    while let Some(index) = eventually("a kill or a cluster", || {
        let killed = members.iter().position(|member| !member.is_running());
        (killed.is_some() || members.iter().all(|member| member.log().contains(READY)))
            .then_some(killed)
    })? {
        assert_eq!(members[index].wait_for_exit()?.code(), None, "after {call} number {count}");
        members[index].spawn()?;
        was_killed = true;
    }
    assert!(was_killed || count > 2, "strace has missed {call}");
    members.iter_mut().try_for_each(Member::kill)?;
    start_all(members).map(|()| was_killed)
}

/// Kills `members` at each step of their start, each time from the current directories, and checks
/// that `key` survives.
fn kill_at_each_step(members: &mut [Member]) -> Result<()> {
    for call in STEPS {
        for count in 1.. {
            let backups = members.iter().map(back_up).collect::<Result<Vec<_>>>()?;
            let was_killed = start_with_kill(members, call, count)?;
            members[0].put("shared", "yes")?;
            all_have(members, "shared", "yes")?;
            all_have(members, "key", "kept")?;
            members.iter_mut().try_for_each(Member::kill)?;
            backups.into_iter().try_for_each(|copy_back| copy_back())?;
            if !was_killed {
                break;
            }
        }
    }
    Ok(())
}

#[test]
fn import_survives_a_kill_at_each_step() -> Result<()> {
    let mut members = running(3)?;
    members[0].put("key", "kept")?;
    let snapshot = save(&members[0], "snapshot")?;
    members.iter_mut().try_for_each(Member::kill)?;
    members.iter().try_for_each(|member| restore(member, &members, &snapshot, &[]))?;
    // etcdutl fills the WAL file up to 64 MB, which would be slow to copy.
    for member in &members {
        let wal = file(member, "wal/0000000000000000-0000000000000000.wal");
        fs::File::options().write(true).open(wal)?.set_len(64 << 10)?;
    }
    kill_at_each_step(&mut members)
}

#[test]
fn recovery_from_copies_survives_a_kill_at_each_step() -> Result<()> {
    let mut members = running(2)?;
    members[0].put("key", "kept")?;
    members.iter_mut().try_for_each(Member::kill)?;
    members.iter().try_for_each(|member| back_up(member)?())?;
    kill_at_each_step(&mut members)
}

#[test]
fn force_new_cluster_survives_a_kill_at_each_step() -> Result<()> {
    let mut members = running(2)?;
    members[0].put("key", "kept")?;
    members.iter_mut().try_for_each(Member::kill)?;
    members[0].add_options(&["--force-new-cluster"]);
    kill_at_each_step(&mut members[..1])
}
