//! Starts this build on the files that each release has written. `tests/golden/README.md`
//! describes them.

use anyhow::Result;
use kvstore_testkit::released::{check_transcript, for_each_release, unpack};

use crate::harness::Member;

#[test]
fn data_directory_keeps_its_keys_leases_users_history_and_sessions() -> Result<()> {
    for_each_release("kv_etcd", |folder| {
        let mut member = Member::new("golden")?;
        unpack(folder, &member.data_dir())?;
        member.start()?;
        check_transcript(member.client_port.number(), &folder.join("keys.txt"))?;
        check_transcript(member.client_port.number(), &folder.join("history.txt"))
    })
}
