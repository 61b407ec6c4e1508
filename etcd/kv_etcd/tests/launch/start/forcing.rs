//! Tests of `--force-new-cluster`.

use kvstore_protocol::survey::SurveyRequest;

use super::*;
use crate::peer_port::{ask, signed_survey};

/// Promise: A cluster is forced only once.
#[test]
fn force_new_cluster_acts_only_once() -> Result<()> {
    let mut members = running(3)?;
    members[0].put("key", "kept")?;
    all_have(&members, "key", "kept")?;
    wait_until_stored(&members[1], &members[0])?;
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
        all_have(&members[..1], "key", "kept")?;
        wait_until_stored(&members[1], &members[0])?;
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
        // A member logs the conflict every few seconds. Until the clone has elected itself, that
        // line lacks the commands for joining it, so wait for a line that has them.
        let alert = member.wait_for_log("etcdctl member add")?;
        assert!(alert.contains(&format!(":{}", clone.peer_port.number())), "{alert}");
        assert!(alert.contains(CONFLICT), "{alert}");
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
fn running_member_returns_a_survey_without_inviting_another() -> Result<()> {
    let members = running(1)?;
    let port = Member::new("clone")?.peer_port.clone();
    let listener = TcpListener::bind(("127.0.0.1", port.number()))?;
    listener.set_nonblocking(true)?;
    let request = SurveyRequest::new(listener.local_addr()?.to_string(), 0);
    ask(&members[0], FrameKind::Survey, |out| request.encode(out))?;
    let (mut stream, _) = eventually("the member's survey", || listener.accept().ok())?;
    stream.set_nonblocking(false)?;
    assert_eq!(SurveyRequest::decode(receive(&mut stream)?.payload)?.sender, "");
    Ok(())
}

/// Promise: A node stops only on proof.
#[test]
fn replayed_response_of_a_forced_member_stops_no_member() -> Result<()> {
    let mut members = running(3)?;
    members[0].put("key", "kept")?;
    all_have(&members, "key", "kept")?;
    members.iter_mut().try_for_each(Member::kill)?;
    members[0].add_options(&["--force-new-cluster"]).start()?;
    let recorded = signed_survey(&members[0])?;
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
fn damaged_log_is_salvaged_or_replaced_as_advised() -> Result<()> {
    for size in [1, 3] {
        let mut members = running(size)?;
        for (key, value) in [("key", "kept"), ("other", "to be damaged"), ("last", "")] {
            members[0].put(key, value)?;
        }
        if let [member, observer, ..] = &members[..] {
            all_have(&members, "other", "to be damaged")?;
            wait_until_stored(observer, member)?;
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
fn force_new_cluster_imports_one_member_of_etcd() -> Result<()> {
    let mut members = running_etcd(2)?;
    stop_etcd(&mut members[..1])?;
    members.truncate(1);
    members[0].add_options(&["--force-new-cluster"]).start()?;
    all_have(&members, "key", "etcd")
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
