//! Tests of first starts, of imports of etcd's data, and of the directories that a member must
//! reject.

use kvstore_protocol::hello::{Reject, RejectReason};
use kvstore_protocol::survey::SurveyRequest;
use kvstore_wire::Writer;

use super::*;
use crate::peer_port::ask;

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

/// Promise: A single history.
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
fn new_cluster_does_not_form_while_an_earlier_caller_rejects_its_surveys() -> Result<()> {
    let rejection = Reject::new(RejectReason::Certificate, "");
    check_that_caller_prevents_a_new_cluster(FrameKind::Reject, |out| rejection.encode(out))
}

#[test]
fn new_cluster_does_not_form_while_an_earlier_caller_responds_in_another_format() -> Result<()> {
    check_that_caller_prevents_a_new_cluster(FrameKind::SurveyResponse, |out| out.put(&[0xff; 9]))
}

/// Checks that a first start fails if a caller responds to its surveys with this frame. The caller
/// may be a member of a cluster that has grown beyond the flags.
fn check_that_caller_prevents_a_new_cluster(
    kind: FrameKind,
    payload: impl Fn(&mut Writer),
) -> Result<()> {
    let mut members = new_cluster(2, |_| Ok(()))?;
    let caller = Member::new("caller")?;
    let sender = format!("127.0.0.1:{}", caller.peer_port.number());
    let listener = TcpListener::bind(&sender)?;
    listener.set_nonblocking(true)?;
    // Responds to the next survey, if one has arrived.
    let respond = || {
        let (mut stream, _) = listener.accept().ok()?;
        stream.set_nonblocking(false).ok()?;
        receive(&mut stream).ok()?;
        send(&mut stream, kind, &payload).ok()
    };
    members[0].spawn()?;
    // A member notes the sender of a survey only once it can respond to it.
    eventually("a response to a survey", || survey(&members[0]).ok())?;
    ask(&members[0], FrameKind::Survey, |out| SurveyRequest::new(sender, 1).encode(out))?;
    // The first survey gets no response, as if the caller were restarting.
    eventually("a survey of the caller", || listener.accept().ok().map(drop))?;
    eventually("another survey of the caller", respond)?;
    members[1].spawn()?;
    eventually("the first member's error", || {
        respond();
        members[0].log().contains(MAY_BE_RUNNING).then_some(())
    })?;
    assert_eq!(members[0].wait_for_exit()?.code(), Some(1));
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
fn restore_on_all_members_raises_the_revision_and_keeps_leases() -> Result<()> {
    let mut members = running(3)?;
    let granted = members[0].etcdctl(&["lease", "grant", "600"])?;
    let lease = granted.split(' ').nth(1).context("no lease")?;
    members[0].etcdctl(&["put", "leased", "1", "--lease", lease])?;
    members[0].put("key", "saved")?;
    let snapshot = save(&members[0], "snapshot")?;
    members[0].put("key", "later")?;

    members[0].terminate()?;
    restore(&members[0], &members, &snapshot, &[])?;
    fails_with(&mut members[0], "stop all members first")?;
    members[1..].iter_mut().try_for_each(Member::kill)?;
    members[1..].iter().try_for_each(|member| restore(member, &members, &snapshot, &[]))?;
    // The first member has already read the clock, so the members propose different revisions.
    let now = kvstore::internals::server::revision_at(std::time::SystemTime::now()).0 as i64;
    start_all(&mut members)?;
    all_have(&members, "key", "saved")?;
    let revision = header(&members[0])?.2;
    assert!(revision >= now, "revision {revision} is behind the clock's {now}");
    for member in &members {
        assert_eq!(header(member)?.2, revision);
    }
    assert_eq!(members[1].put("key", "new")?, revision + 1);

    members.iter_mut().try_for_each(Member::kill)?;
    start_all(&mut members)?;
    all_have(&members, "key", "new")?;
    assert!(members[2].etcdctl(&["lease", "timetolive", lease, "--keys"])?.contains("leased"));
    Ok(())
}

#[test]
fn restore_on_one_member_takes_a_bump_beyond_the_clock() -> Result<()> {
    let mut members = running(1)?;
    let revision = members[0].put("key", "saved")?;
    let snapshot = save(&members[0], "snapshot")?;
    members[0].kill()?;
    let bump = 1 << 55;
    let option = format!("--bump-revision={bump}");
    restore(&members[0], &members, &snapshot, &[&option, "--mark-compacted"])?;
    members[0].start()?;
    assert_eq!(header(&members[0])?.2, revision + bump);
    all_have(&members, "key", "saved")
}

/// Restores `snapshot` on all `members`, and starts each with its clock moved by one of `offsets`.
fn restore_with_clocks(members: &mut [Member], snapshot: &str, offsets: &[&str]) -> Result<()> {
    members.iter().try_for_each(|member| restore(member, members, snapshot, &[]))?;
    members.iter_mut().zip(offsets).try_for_each(|(member, offset)| {
        let mut command = member.command();
        member.spawn_command(command.envs(kvstore_testkit::setup::later(offset)))
    })
}

#[test]
fn one_wrong_clock_of_three_does_not_lower_the_revision_of_any_restore() -> Result<()> {
    let source = running(1)?.remove(0);
    let mut snapshot = save(&source, "first")?;
    let mut members = new_cluster(3, |_| Ok(()))?;
    let mut revision = 0;
    for offset in ["+5h", "-5h", "+0"] {
        restore_with_clocks(&mut members, &snapshot, &[offset, "+0", "+0"])?;
        members.iter().try_for_each(|member| member.wait_for_log(READY).map(drop))?;
        let before = std::mem::replace(&mut revision, members[1].put("key", offset)?);
        assert!(revision > before, "revision {revision} follows {before} with {offset}");
        snapshot = save(&members[1], offset)?;
        members.iter_mut().try_for_each(Member::kill)?;
    }
    Ok(())
}

#[test]
fn restore_with_all_clocks_five_hours_ahead_warns_once_they_are_corrected() -> Result<()> {
    let mut members = running(1)?;
    let snapshot = save(&members[0], "snapshot")?;
    members[0].kill()?;
    restore_with_clocks(&mut members, &snapshot, &["+5h"])?;
    members[0].wait_for_log(READY)?;
    members[0].kill()?;
    members[0].start()?;
    members[0].wait_for_log("minutes ahead of this machine's clock").map(drop)
}

const BEHIND: &str = "clocks are behind the snapshot's revision";

#[test]
fn restore_with_clocks_behind_the_snapshot_is_refused_until_they_are_corrected() -> Result<()> {
    let mut source = running(1)?;
    let first = save(&source[0], "first")?;
    source[0].kill()?;
    restore(&source[0], &source, &first, &[])?;
    source[0].start()?;
    let snapshot = save(&source[0], "second")?;
    let lost = source[0].put("key", "lost")?;

    let mut members = new_cluster(3, |_| Ok(()))?;
    restore_with_clocks(&mut members, &snapshot, &["-5h", "+0", "-5h"])?;
    for member in &mut members {
        assert_eq!(member.wait_for_exit()?.code(), Some(1));
        member.wait_for_log(BEHIND)?;
    }
    start_all(&mut members)?;
    assert!(header(&members[0])?.2 > lost);
    Ok(())
}

/// The snapshots of both programs end with the empty record of an earlier bump, or with one like it.
#[test]
fn snapshot_ahead_of_correct_clocks_needs_the_bump_that_the_refusal_prints() -> Result<()> {
    for program in [KV_ETCD, "etcd"] {
        let mut members = running(1)?;
        members[0].put("key", "saved")?;
        let first = save(&members[0], "first")?;
        members[0].kill()?;
        let far_ahead = format!("--bump-revision={}", 1_u64 << 55);
        restore(&members[0], &members, &first, &[&far_ahead, "--mark-compacted"])?;
        members[0].program = program.into();
        members[0].start()?;
        if program == "etcd" {
            members[0].wait_for_log("finished scheduled compaction")?;
        }
        let snapshot = save(&members[0], "second")?;
        let lost = members[0].put("key", "lost")?;
        members[0].kill()?;

        members[0].program = KV_ETCD.into();
        restore(&members[0], &members, &snapshot, &[])?;
        fails_with(&mut members[0], BEHIND)?;
        let log = members[0].log();
        let options = &log[log.find("--bump-revision").context("no bump is advised")?..];
        let options = options.split_once('`').context("the command has no end")?.0;
        restore(&members[0], &members, &snapshot, &Vec::from_iter(options.split(' ')))?;
        members[0].start()?;
        assert!(header(&members[0])?.2 > lost);
        all_have(&members, "key", "saved")?;
    }
    Ok(())
}

#[test]
fn second_restore_of_a_snapshot_repeats_no_revision() -> Result<()> {
    let mut members = running(1)?;
    let snapshot = save(&members[0], "snapshot")?;
    let term = |member: &Member| -> Result<u64> {
        Ok(member.client()?.call(&kv_gateway::api::StatusRequest {})?.raft_term)
    };
    let first_term = term(&members[0])?;
    for _ in 0..2 {
        let lost = members[0].put("key", "lost")?;
        members[0].kill()?;
        restore(&members[0], &members, &snapshot, &[])?;
        members[0].start()?;
        assert!(header(&members[0])?.2 > lost);
        assert!(term(&members[0])? > first_term + 1000);
    }
    Ok(())
}

#[test]
fn restored_member_proposes_the_same_revision_after_a_restart() -> Result<()> {
    let snapshot_source = running(1)?.remove(0);
    let snapshot = save(&snapshot_source, "snapshot")?;
    let mut members = new_cluster(2, |_| Ok(()))?;
    restore(&members[0], &members, &snapshot, &[])?;
    let mut propose = || -> Result<_> {
        members[0].spawn()?;
        eventually("a response to a survey", || survey(&members[0]).ok())?;
        members[0].kill()?;
        Ok(std::fs::read(members[0].data_dir().join("member/kvstore/min-revision"))?)
    };
    assert_eq!(propose()?, propose()?);
    Ok(())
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
    fails_with(&mut members[0], "the log is missing")?;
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

/// Promise: A node stops only on proof.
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
    ["id", "history"].iter().try_for_each(|name| fs::remove_file(data.join(name)))?;
    fails_with(&mut members[0], "has the files of a kvstore node")?;
    follow_advice(&mut members, 0, 0)?;
    members[0].start()?;
    all_have(&members, "key", "kept")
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
    members.iter().try_for_each(put_back_files_of_etcd)?;

    let database = file(&members[1], "snap");
    let aside = file(&members[1], "aside");
    start_etcd(&mut members)?;
    stop_etcd(&mut members)?;
    fs::rename(database, aside)?;
    members[1].spawn()?;
    fails_with(&mut members[0], "has none of its data")
}
