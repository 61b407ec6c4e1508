//! Tests members whose peer addresses change, and processes that try to pass for such a member.

use std::fs;
use std::net::TcpListener;
use std::process::Command;

use anyhow::{Context, Result};
use kv_gateway::api::{
    MemberListRequest, MemberUpdateRequest, PutRequest, Status, WatchCreateRequest, WatchRequest,
};
use kvstore_local_cluster::{Port, free_ports};
use kvstore_testkit::setup::eventually;
use rustix::process::Signal;

use crate::harness::{Ca, Member, http_get, new_cluster, output_of, running, start_all};
use crate::peer_port::survey;
use crate::users::{add_user, log_in, set_root_password};

const RELAYING: &str = "relaying calls to the member at";

/// Makes `port` as silent as that of a machine that is gone, until the result is dropped.
fn silence(port: &Port) -> Result<TcpListener> {
    Ok(TcpListener::bind(("127.0.0.1", port.number()))?)
}

/// Returns the client URLs that `observer` lists for the member `id`.
fn client_urls(observer: &Member, id: u64) -> Result<Vec<String>> {
    let listed = observer.client()?.call(&MemberListRequest { linearizable: true })?.members;
    Ok(listed.into_iter().find(|member| member.id == id).context("not listed")?.client_urls)
}

fn update(through: &Member, id: u64, url: String) -> Result<()> {
    through.client()?.call(&MemberUpdateRequest { id, peer_urls: vec![url] })?;
    Ok(())
}

/// Freezes `original`, and starts a clone of it at another address.
fn freeze_and_clone(original: &Member) -> Result<Member> {
    let mut clone = Member::new(&original.name)?;
    original.signal(Signal::STOP)?;
    output_of(Command::new("cp").arg("-a").args([original.data_dir(), clone.data_dir()]))?;
    clone.start()?;
    Ok(clone)
}

/// Waits until the log of `observer` has only the current address of `moved`.
fn wait_until_recorded(observer: &Member, moved: &Member) -> Result<()> {
    eventually("the new address is in the log", || {
        let configuration = survey(observer).ok()?.configuration?;
        configuration
            .records()
            .iter()
            .any(|record| moved.peer_url().ends_with(&record.address))
            .then_some(())
    })
}

/// The old address either refuses connections, or is silent like that of a machine that is gone.
#[test]
fn majority_serves_although_one_of_it_has_missed_the_move_of_the_other() -> Result<()> {
    for is_silent in [false, true] {
        let mut members = running(3)?;
        let id = members[0].id()?;
        members[2].terminate()?;
        let old = members[0].change_peer_port()?;
        update(&members[1], id, members[0].peer_url())?;
        members[0].terminate()?;
        let _silence = is_silent.then(|| silence(&old)).transpose()?;
        members[0].start()?;
        members[0].put("key", "before")?;

        members[1].kill()?;
        members[2].start()?;
        assert_eq!(members[2].get("key")?.as_deref(), Some("before"));
        members[2].put("key", "after")?;
        assert_eq!(members[0].get("key")?.as_deref(), Some("after"));
    }
    Ok(())
}

#[test]
fn member_whose_address_has_changed_serves_and_updates_its_own_url() -> Result<()> {
    let mut members = running(3)?;
    let id = members[0].id()?;
    members[0].terminate()?;
    members[0].change_peer_port()?;
    members[0].start()?;
    members[0].put("key", "value")?;
    update(&members[0], id, members[0].peer_url())?;
    let listed = members[1].client()?.call(&MemberListRequest { linearizable: true })?.members;
    assert_eq!(
        listed.iter().find(|member| member.id == id).context("not listed")?.peer_urls,
        [members[0].peer_url()]
    );

    // It votes too.
    wait_until_recorded(&members[2], &members[0])?;
    members[1].terminate()?;
    members[2].put("key", "later").map(drop)
}

#[test]
fn member_whose_old_address_is_silent_relays_calls_until_it_has_updated_its_url() -> Result<()> {
    let ca = Ca::new()?;
    let mut members = new_cluster(3, |member| ca.secure_peers(member))?;
    start_all(&mut members)?;
    let id = members[0].id()?;
    members[0].terminate()?;
    let _silence = silence(&*members[0].change_peer_port()?)?;
    members[0].client_port = free_ports(1)?.remove(0);
    members[0].start()?;
    assert_eq!(members[0].id()?, id);

    let mut client = members[0].client()?;
    let mut watch = client.open::<WatchRequest>()?;
    let create = WatchCreateRequest { key: "key".into(), ..Default::default() };
    client
        .send(&mut watch, &WatchRequest { create_request: Some(create), ..Default::default() })?;
    assert!(client.receive(&mut watch)?.context("the watch has ended")?.created);
    let mut count_events =
        || anyhow::Ok(client.receive(&mut watch)?.context("ended")?.events.len());
    let large = "x".repeat(1 << 20);
    members[0].put("key", &large)?;
    assert!(members[0].get("key")? == Some(large));
    assert_eq!(count_events()?, 1);

    update(&members[0], id, members[0].peer_url())?;
    eventually("the new client URL is published", || {
        (client_urls(&members[1], id).ok()? == [members[0].client_url()]).then_some(())
    })?;
    members[1].terminate()?;
    members[0].put("key", "with its vote")?;
    assert_eq!(count_events()?, 1);
    Ok(())
}

#[test]
fn member_that_still_advertises_its_silent_address_relays_but_is_not_ready() -> Result<()> {
    let mut members = running(3)?;
    let (id, old_url) = (members[0].id()?, members[0].peer_url());
    members[0].terminate()?;
    let _silence = silence(&*members[0].change_peer_port()?)?;
    let list = format!("--initial-cluster=m0={old_url}");
    members[0].add_options(&["--initial-advertise-peer-urls", &old_url, &list]).start()?;
    members[0].put("key", "relayed")?;
    let port = members[0].client_port.number();
    assert_eq!(http_get(port, "/readyz")?.0, 503);

    update(&members[0], id, members[0].peer_url())?;
    eventually("readiness", || (http_get(port, "/readyz").ok()?.0 == 200).then_some(()))?;
    members[1].terminate()?;
    members[0].put("key", "with its vote").map(drop)
}

#[test]
fn relayed_calls_have_only_the_permissions_of_their_caller() -> Result<()> {
    let mut members = new_cluster(3, set_root_password)?;
    start_all(&mut members)?;
    add_user(&members[0], "app")?;
    members[0].terminate()?;
    let _silence = silence(&*members[0].change_peer_port()?)?;
    members[0].start()?;
    members[0].wait_for_log(RELAYING)?;

    let token = log_in(&members[0], "app")?;
    let mut client = members[0].client()?;
    let put = |key: &'static str| PutRequest { key: key.into(), ..Default::default() };
    let as_app = [("token", token.as_str())];
    client.call_with(&put("app"), &as_app)?;
    assert_eq!(client.call_with(&put("other"), &as_app), Err(Status::PERMISSION_DENIED));
    assert_eq!(client.call(&put("app")), Err(Status::USER_EMPTY));
    Ok(())
}

#[test]
fn copy_gets_no_vote_while_the_original_runs_or_is_frozen() -> Result<()> {
    let mut members = running(3)?;
    let id = members[0].id()?;
    let mut copy = freeze_and_clone(&members[0])?;
    copy.put("key", "relayed")?;
    assert_eq!(client_urls(&members[1], id)?, [members[0].client_url()]);

    members[1].terminate()?;
    assert!(members[2].etcdctl(&["put", "key", "no majority", "--command-timeout=3s"]).is_err());
    members[0].signal(Signal::CONT)?;
    assert_eq!(copy.wait_for_exit()?.code(), Some(1));
    eventually("the original votes", || members[0].put("key", "value").ok()).map(drop)
}

#[test]
fn update_moves_a_member_whose_frozen_process_still_has_its_links() -> Result<()> {
    let mut members = running(3)?;
    let id = members[0].id()?;
    let moved = freeze_and_clone(&members[0])?;
    update(&moved, id, moved.peer_url())?;
    wait_until_recorded(&moved, &moved)?;
    members[1].terminate()?;
    moved.put("key", "value").map(drop)
}

/// The member's flag names its old or its new address.
#[test]
fn mistyped_update_of_a_member_that_has_moved_does_not_cost_its_vote() -> Result<()> {
    for has_stale_flag in [true, false] {
        let mut members = running(3)?;
        let id = members[0].id()?;
        let old_url = members[0].peer_url();
        members[0].change_peer_port()?;
        if has_stale_flag {
            let list = format!("--initial-cluster=m0={old_url}");
            members[0].add_options(&["--initial-advertise-peer-urls", &old_url, &list]);
        }
        update(&members[1], id, members[0].peer_url())?;
        members[0].terminate()?;
        members[0].start()?;
        wait_until_recorded(&members[0], &members[0])?;

        let typo = free_ports(1)?.remove(0);
        let _silence = silence(&typo)?;
        update(&members[1], id, format!("http://127.0.0.1:{}", typo.number()))?;
        members[0].terminate()?;
        members[2].terminate()?;
        members[0].start()?;
        members[0].put("key", "value")?;
        for member in &mut members[..2] {
            member.terminate()?;
            member.start()?;
            member.put("key", "later")?;
        }
    }
    Ok(())
}

#[test]
fn member_that_has_lost_its_key_starts_only_once_that_is_restored() -> Result<()> {
    let mut members = running(3)?;
    members[2].terminate()?;
    let file = members[2].data_dir().join("member/kvstore/key");
    let key = fs::read(&file)?;
    fs::remove_file(&file)?;
    assert!(members[2].fail_to_start()?.contains("the file `key`"));
    members[0].put("key", "value")?;

    fs::write(&file, key)?;
    members[2].start()?;
    assert!(members[2].get("key")?.is_some());
    Ok(())
}
