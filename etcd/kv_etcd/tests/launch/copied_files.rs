//! Tests that copying a member's files costs nothing, with etcd as the control, and that data which
//! was set aside is reported.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::Result;
use kv_gateway::api::RangeRequest;
use kvstore_testkit::setup::eventually;

use crate::harness::{KV_ETCD, Member, http_get, new_cluster, output_of, start_all};
use crate::start::{all_have, back_up};

/// Stops three members, and replaces the directories of the first `copied` by copies. Then starts
/// the first `started`, and checks that they continue as after an ordinary restart.
fn check_copies(copied: usize, started: usize) -> Result<()> {
    kvstore_testkit::require_etcd();
    for program in ["etcd", KV_ETCD] {
        let mut members = new_cluster(3, |member| {
            member.program = program.into();
            Ok(())
        })?;
        start_all(&mut members)?;
        let first = members[0].put("key", "first")?;
        members[0].put("key", "second")?;
        all_have(&members, "key", "second")?;
        members.iter_mut().try_for_each(Member::terminate)?;
        members[..copied].iter().try_for_each(|member| back_up(member)?())?;
        start_all(&mut members[..started])?;

        assert_eq!(members[0].put("key", "third")?, first + 2, "{program}");
        for member in &members[..started] {
            let old = RangeRequest { key: "key".into(), revision: first, ..Default::default() };
            assert_eq!(member.client()?.call(&old)?.kvs[0].value, "first", "{program}");
            // A second instance of the data could fill the volume.
            assert!(!member.data_dir().join("member/kvstore.old-1").exists());
        }
    }
    Ok(())
}

#[test]
fn all_members_move_to_new_disks_with_their_history_and_need_no_more_space() -> Result<()> {
    check_copies(3, 3)
}

#[test]
fn two_of_three_members_serve_after_a_restore_from_their_files() -> Result<()> {
    check_copies(2, 2)
}

#[test]
fn one_member_moves_while_another_is_down() -> Result<()> {
    check_copies(1, 2)
}

/// Starts `member` on a disk of 64 MiB, of which data that was set aside takes `mebibytes`.
fn spawn_on_small_disk(member: &mut Member, mebibytes: u32) -> Result<()> {
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--mount", "sh", "-c"]);
        command
    };
    if let Err(error) = output_of(unshare().arg("mount -t tmpfs tmpfs /tmp")) {
        kvstore_testkit::skip(&format!("no small file system can be mounted here: {error}"));
    }
    fs::create_dir_all(member.data_dir())?;
    let old = "data/member/kvstore.old-1";
    let script = format!(
        "mount -t tmpfs -o size=64m tmpfs data && mkdir -p {old} && \
         fallocate -l {mebibytes}MiB {old}/log && exec \"$@\""
    );
    let command = member.command();
    member.spawn_command(unshare().args([&script, "sh", KV_ETCD]).args(command.get_args()))
}

#[test]
fn size_of_the_data_that_was_set_aside_and_its_removal_are_reported_on_a_full_disk() -> Result<()> {
    let mut member = Member::new("m")?;
    let command = format!("rm -r {}/member/kvstore.old-1", member.data_dir().display());
    spawn_on_small_disk(&mut member, 64)?;
    member.wait_for_exit()?;
    let error = member.exit_reason().unwrap_or_default();
    assert!(
        error.contains("takes 64.0 MiB. If the cluster has") && error.ends_with(&command),
        "{error}"
    );

    spawn_on_small_disk(&mut member, 48)?;
    let warning = member.wait_for_log("is nearly full, and data that was set aside")?;
    assert!(warning.contains("48.0 MiB") && warning.contains(&command), "{warning}");
    let mut put = Command::new(Path::new(KV_ETCD).with_file_name("kv_client"));
    put.args(["--port", &member.client_port.number().to_string(), "put", "key", "value"]);
    eventually("a rejected put that names the command", || {
        output_of(&mut put).err().filter(|error| error.to_string().contains(&command))
    })?;
    let sample = format!("kvstore_set_aside_bytes{{command=\"{command}\"}} {}", 48 << 20);
    eventually("the metric", || {
        http_get(member.client_port.number(), "/metrics").ok()?.1.contains(&sample).then_some(())
    })
}
