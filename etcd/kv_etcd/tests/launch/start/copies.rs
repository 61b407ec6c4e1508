//! Tests of data directories that were rolled back or set aside.

use std::sync::mpsc::RecvTimeoutError::Timeout;
use std::time::Duration;

use kvstore_core::types::NodeId;

use super::*;

const SUSPENDED: &str = "checks its log against the others";

#[test]
fn newest_of_the_restored_volumes_leads() -> Result<()> {
    let mut members = running(3)?;
    let mut backups = Vec::new();
    for member in &members[..2] {
        member.put("key", &member.name)?;
        backups.push(back_up(member)?);
    }
    members[2].put("key", "m2")?;
    all_have(&members, "key", "m2")?;
    members[..2].iter().try_for_each(|member| wait_until_witnessed(&members[2], member))?;
    wait_until_stored(&members[0], &members[2])?;
    backups.push(back_up(&members[2])?);
    let lost = members[0].put("key", "lost")?;
    members.iter_mut().try_for_each(Member::kill)?;
    backups.into_iter().try_for_each(|copy_back| copy_back())?;
    members[2].spawn()?;
    members[0].spawn()?;
    members[0].wait_for_log(SUSPENDED)?;
    members[1].start()?;
    members[2].wait_for_log("later writes are gone")?;
    all_have(&members, "key", "m2")?;
    assert!(members[0].put("key", "new")? > lost + 1);
    Ok(())
}

#[test]
fn data_that_was_set_aside_does_not_vote_after_it_is_put_back() -> Result<()> {
    let mut members = running(3)?;
    members[0].put("key", "old")?;
    members.iter_mut().try_for_each(Member::kill)?;
    // No other member learns of this force, so only the store itself can tell what has happened.
    members[0].add_options(&["--force-new-cluster"]).start()?;
    members[0].add_options(&["--force-new-cluster=false"]).kill()?;
    let store = file(&members[0], "kvstore");
    let mut incarnations = Vec::new();
    members[1].spawn()?;
    for _ in 0..2 {
        if members[0].is_running() {
            members[0].kill()?;
        }
        fs::remove_dir_all(&store)?;
        copy(&file(&members[0], "kvstore.old-1"), &store)?;
        members[0].spawn()?;
        members[0].wait_for_log("the data directory is a copy")?;
        incarnations.push(fs::read(store.join("unverified"))?);
    }
    assert_ne!(incarnations[0], incarnations[1]);
    members[2].start()?;
    members[0].wait_for_log(READY)?;
    all_have(&members, "key", "old")
}

/// Promise: Old copies of a data directory.
#[test]
fn old_copies_rejoin_without_an_operator() -> Result<()> {
    let mut members = running(3)?;
    let id = members[0].id()?;
    let first = members[1].put("key", "first")?;
    members[0].terminate()?;
    let backup = members[0].directory.path().join("first backup");
    copy(&members[0].data_dir(), &backup)?;
    members[0].start()?;
    // The second time, the backup is from before the member's current store.
    for value in ["second", "third"] {
        members[0].put("key", value)?;
        members[1..].iter().try_for_each(|other| wait_until_stored(other, &members[0]))?;
        members[0].kill()?;
        fs::remove_dir_all(members[0].data_dir())?;
        copy(&backup, &members[0].data_dir())?;
        members[0].start()?;
        members[0].wait_for_log("sets its data aside")?;
        all_have(&members, "key", value)?;
        wait_until_all_vote(&members)?;
    }
    members[1].kill()?;
    assert_eq!((members[0].id()?, members[0].put("key", "last")?), (id, first + 3));
    Ok(())
}

/// The node's writes to a closed pipe raise that signal, at a moment that a test cannot choose.
#[test]
fn member_survives_sigpipe_while_it_restarts_to_rejoin() -> Result<()> {
    let mut members = running(3)?;
    let copy_back = back_up(&members[0])?;
    members[0].put("key", "new")?;
    members[1..].iter().try_for_each(|other| wait_until_witnessed(other, &members[0]))?;
    members.iter_mut().try_for_each(Member::kill)?;
    copy_back()?;
    // Only a member that has started alone learns too late that it is a copy.
    members[0].spawn()?;
    members[0].wait_for_log("no link to node")?;
    let pid = members[0].pid()?;
    let (_running, stopped) = std::sync::mpsc::channel::<()>();
    std::thread::spawn(move || {
        while stopped.recv_timeout(Duration::from_micros(100)).is_err_and(|it| it == Timeout) {
            _ = rustix::process::kill_process(pid, Signal::PIPE);
        }
    });
    members[1..].iter_mut().try_for_each(Member::spawn)?;
    members[0].wait_for_log("; restarting")?;
    members[0].wait_for_log("sets its data aside")?;
    all_have(&members, "key", "new")
}

#[test]
fn copy_at_another_address_needs_a_stopped_original_and_an_update() -> Result<()> {
    let mut members = running(3)?;
    members[0].put("key", "kept")?;
    let id = format!("{:x}", members[0].id()?);
    let mut clone = Member::new("m0")?;
    copy(&members[0].data_dir(), &clone.data_dir())?;
    mark_as_set_aside(&clone)?;
    fails_with(&mut clone, "a copy of the member that is running at")?;

    members[0].terminate()?;
    mark_as_set_aside(&members[0])?;
    members[0].change_peer_port()?;
    members[0].spawn()?;
    members[0].wait_for_log(&format!("etcdctl member update {id}"))?;
    members[1].etcdctl(&["member", "update", &id, "--peer-urls", &members[0].peer_url()])?;
    members[0].wait_for_log(READY)?;
    all_have(&members, "key", "kept")
}

#[test]
fn copy_that_moves_after_an_update_gives_up_its_old_address() -> Result<()> {
    let mut members = running(3)?;
    let id = members[0].id()?;
    // The running process keeps its old port.
    members[0].change_peer_port()?;
    let url = members[0].peer_url();
    members[1].etcdctl(&["member", "update", &format!("{id:x}"), "--peer-urls", &url])?;
    members[0].terminate()?;
    mark_as_set_aside(&members[0])?;
    members[0].start()?;
    eventually("the cluster records the new address", || {
        let configuration = survey(&members[1]).ok()?.configuration?;
        url.ends_with(&configuration.record(NodeId(id))?.address).then_some(())
    })
}

#[test]
fn copy_from_before_the_cluster_grew_or_was_resumed_rejoins() -> Result<()> {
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
            members.iter().try_for_each(mark_as_set_aside)?;
            start_all(&mut members)?;
        }
        members[0].kill()?;
        fs::remove_dir_all(members[0].data_dir())?;
        copy(&backup, &members[0].data_dir())?;
        mark_as_set_aside(&members[0])?;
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
    start_all(&mut members[..2])?;
    members[0].put("key", "since")?;

    members[2].spawn()?;
    yields(&mut members[2])?;
    all_have(&members[..2], "key", "since")?;
    follow_advice(&mut members, 2, 0)?;
    members[2].start()?;
    all_have(&members, "key", "since")
}

/// Promise: Old copies of a data directory.
#[test]
fn member_with_the_only_copy_of_writes_keeps_them_although_no_mark_shows_the_rollback() -> Result<()>
{
    let mut members = running(3)?;
    members[0].put("key", "old")?;
    all_have(&members, "key", "old")?;
    members[1..].iter_mut().try_for_each(Member::kill)?;
    let copy_back = back_up(&members[1])?;
    members[1].start()?;
    members[0].put("key", "lost")?;
    all_have(&members[..2], "key", "lost")?;
    members[..2].iter_mut().try_for_each(Member::kill)?;
    copy_back()?;
    // Each start raises the boot number and lengthens the log, until both have passed the marks.
    for _ in 0..5 {
        start_all(&mut members[1..])?;
        members[1].put("key", "since")?;
        members[1..].iter_mut().try_for_each(Member::kill)?;
    }
    start_all(&mut members[1..])?;

    members[0].spawn()?;
    yields(&mut members[0])?;
    members[0].wait_for_log("After a rollback")?;
    all_have(&members[1..], "key", "since")?;
    let mut inspect = Command::new(kvstore_testkit::binary("kvstore"));
    inspect.args(["inspect", "--entries", ".."]).arg(file(&members[0], "kvstore"));
    assert!(output_of(&mut inspect)?.contains("lost"));
    Ok(())
}

#[test]
fn copies_resume_although_one_log_is_longer() -> Result<()> {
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
        mark_as_set_aside(member)?;
    }
    start_all(&mut members)?;
    all_have(&members, "key", "kept")
}
