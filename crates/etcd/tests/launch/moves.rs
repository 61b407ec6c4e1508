//! Tests members whose peer addresses change, and processes that try to pass for such a member.

use std::fs;
use std::net::TcpListener;
use std::process::Command;

use anyhow::{Context, Result};
use kv_gateway::api::{MemberListRequest, MemberUpdateRequest};
use rustix::process::Signal;
use testkit::setup::eventually;

use crate::harness::{Member, READY, output_of, running};
use crate::peer_port::survey;

fn update(through: &Member, id: u64, url: String) -> Result<()> {
    through.client()?.call(&MemberUpdateRequest { id, peer_urls: vec![url] })?;
    Ok(())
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
        let _silence =
            is_silent.then(|| TcpListener::bind(("127.0.0.1", old.number()))).transpose()?;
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
fn copy_gets_no_vote_while_the_original_runs_or_is_frozen() -> Result<()> {
    let mut members = running(3)?;
    let mut copy = Member::new(&members[0].name)?;
    members[0].signal(Signal::STOP)?;
    output_of(Command::new("cp").arg("-a").args([members[0].data_dir(), copy.data_dir()]))?;
    copy.spawn()?;
    copy.wait_for_log("does not respond; if it has moved")?;
    members[0].signal(Signal::CONT)?;
    copy.wait_for_exit()?;
    assert!(!copy.log().contains(READY));
    members[1].terminate()?;
    members[0].put("key", "value").map(drop)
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
