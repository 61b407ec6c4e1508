//! Tests rolling upgrades from the previous release to this build, from this build to an imaginary
//! next release, and back. `.ci/fetch` builds those releases.

use std::path::Path;

use anyhow::Result;

use crate::harness::{GoProgram, KV_ETCD, Member, leader, new_cluster, start_all};

/// Upgrades a cluster from `old` to `new` and back, one member at a time, while etcd's Go client
/// writes, reads and renews leases. No call may fail, and no key or lease may be lost.
fn check_upgrade_and_downgrade(old: &Path, new: &Path) -> Result<()> {
    let mut members = new_cluster(3, |member| {
        member.program = old.to_owned();
        Ok(())
    })?;
    start_all(&mut members)?;
    let urls = Vec::from_iter(members.iter().map(Member::client_url));
    let mut callers = GoProgram::start("callers", urls.clone())?;
    let leases_and_ttl = ["3", "10"].map(String::from);
    let mut holders = GoProgram::start("holders", leases_and_ttl.into_iter().chain(urls))?;
    let leases = holders.report()?;

    let mut keys = Vec::new();
    for program in [new, old] {
        for index in 0..3 {
            members[index].terminate()?;
            let key = format!("key{}", keys.len());
            members[(index + 1) % 3].put(&key, "written while a member was down")?;
            keys.push(key);
            members[index].program = program.to_owned();
            members[index].start()?;
            for key in &keys {
                assert!(members[index].get(key)?.is_some(), "{program:?} lacks {key}");
            }
            // Each release leads the other one at some point.
            let id = format!("{:x}", members[index].id()?);
            members[leader(&members)?].etcdctl(&["move-leader", &id])?;
            assert_eq!(callers.report()?, "0", "calls failed as m{index} became {program:?}");
            assert_eq!(holders.report()?, leases);
        }
    }
    Ok(())
}

#[test]
fn previous_release_upgrades_and_goes_back_under_load_and_fails_no_call() -> Result<()> {
    check_upgrade_and_downgrade(&kvstore_testkit::previous_release("kv_etcd"), Path::new(KV_ETCD))
}

#[test]
fn members_upgrade_to_the_next_release_and_go_back_one_at_a_time() -> Result<()> {
    check_upgrade_and_downgrade(Path::new(KV_ETCD), &kvstore_testkit::next_release("kv_etcd"))
}
