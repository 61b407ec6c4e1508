//! Tests members whose data directories are deleted or moved while they run.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use kvstore_testkit::setup::{eventually, program};

use crate::harness::{Member, http_get, leader, output_of, running};
use crate::snapshots::{save, start_from};

fn wait_for_page(member: &Member, path: &str, status: u16, text: &str) -> Result<()> {
    eventually(&format!("{path} of {} has {status} and {text:?}", member.name), || {
        let page = http_get(member.client_port.number(), path).ok()?;
        (page.0 == status && page.1.contains(text)).then_some(())
    })
}

fn wait_until_lost(member: &Member) -> Result<()> {
    member.wait_for_log("were deleted, moved or replaced")?;
    wait_for_page(member, "/metrics", 200, "\nkvstore_data_directory_lost 1\n")?;
    wait_for_page(member, "/readyz", 503, "")?;
    wait_for_page(member, "/livez", 200, "")
}

#[test]
fn members_without_directories_stop_serving_and_save_their_data() -> Result<()> {
    for size in [1, 3] {
        let members = running(size)?;
        let survivor = &members[size - 1];
        survivor.put("key", "kept")?;
        members.iter().try_for_each(|member| fs::remove_dir_all(member.data_dir()))?;
        members.iter().try_for_each(wait_until_lost)?;
        let put = survivor.etcdctl(&["--command-timeout=1s", "put", "key", "forgotten"]);
        ensure!(put.is_err(), "a put was acknowledged");
        let mut restored = Member::new("restored")?;
        start_from(&mut restored, &save(survivor)?, &[])?;
        assert_eq!(restored.get("key")?.as_deref(), Some("kept"));
    }
    Ok(())
}

/// Returns the term and index of the last entry, as `kvstore inspect` prints them for `path`.
fn last_entry(path: &Path) -> Result<(u64, u64)> {
    let report = output_of(Command::new(program()).arg("inspect").arg(path))?;
    let (before, after) = report.rsplit_once(" of term ").context("no last entry")?;
    let term = after.split(|it: char| !it.is_ascii_digit()).next().context("no term")?;
    Ok((term.parse()?, before.rsplit(' ').next().context("no index")?.parse()?))
}

/// The runbook compares the snapshots of members without a directory with the other directories.
#[test]
fn inspection_shows_whether_a_snapshot_or_a_surviving_directory_is_the_newest_copy() -> Result<()> {
    let mut members = running(3)?;
    members[0].put("key", "old")?;
    assert_eq!(members[2].get("key")?.as_deref(), Some("old"));
    members[2].terminate()?;
    members[0].put("key", "new")?;
    fs::remove_dir_all(members[0].data_dir())?;
    wait_until_lost(&members[0])?;
    let snapshot = save(&members[0])?;
    members[1].kill()?;
    let stale = last_entry(&members[2].data_dir())?;
    let saved = last_entry(Path::new(&snapshot))?;
    assert!(stale < saved, "{stale:?} is not older than {saved:?}");
    assert_eq!(saved, last_entry(&members[1].data_dir())?);
    Ok(())
}

/// etcd notices the loss when it next looks for old files, which it does every 30 s, and exits.
#[test]
fn etcd_without_its_directory_stops_serving() -> Result<()> {
    kvstore_testkit::require_etcd();
    let mut member = Member::new("m0")?;
    member.program = "etcd".into();
    member.start()?;
    fs::remove_dir_all(member.data_dir())?;
    ensure!(!member.wait_for_exit()?.success());
    Ok(())
}

#[test]
fn leader_whose_directory_is_moved_is_replaced_and_serves_again_once_it_is_back() -> Result<()> {
    let members = running(3)?;
    let index = leader(&members)?;
    let (moved, other) = (&members[index], &members[(index + 1) % 3]);
    let aside = moved.directory.path().join("aside");
    fs::rename(moved.data_dir(), &aside)?;
    wait_until_lost(moved)?;
    other.put("key", "meanwhile")?;
    fs::rename(&aside, moved.data_dir())?;
    wait_for_page(moved, "/readyz", 200, "")?;
    assert_eq!(moved.get("key")?.as_deref(), Some("meanwhile"));
    Ok(())
}
