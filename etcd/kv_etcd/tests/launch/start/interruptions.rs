//! Tests that kill a member at each step of a start that changes its data directory.

use super::*;

/// The system calls that separate the steps in which a store is written and installed.
const STEPS: [&str; 2] = ["fsync", "/^rename"];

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
    members.iter().try_for_each(mark_as_set_aside)?;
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
