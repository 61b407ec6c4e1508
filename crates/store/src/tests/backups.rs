//! Tests the writes that are retried in a cluster that was restored from a backup.

use std::io::Cursor;

use kvstore_protocol::client::{ETCD_CHECKSUM_BYTES, SESSION_LIFETIME};

use super::*;

/// A cluster time at which every id from time 0 is too old to open a session.
const LATER_MS: u64 = 2 * SESSION_LIFETIME.as_millis() as u64;

fn backup_of(state: &StateMachine) -> Vec<u8> {
    let mut writer = EtcdSnapshotWriter::new(state.clone());
    Vec::from_iter(std::iter::from_fn(|| writer.next_slice(1 << 20))).concat()
}

pub(super) fn through_etcd_snapshot(state: &StateMachine) -> StateMachine {
    EtcdSnapshot::read(Cursor::new(backup_of(state))).unwrap().state
}

fn standard() -> Applier {
    Applier { machine: StateMachine::new(SessionLimits::STANDARD), now_ms: 0 }
}

/// Returns a restored cluster, whose leader continues from the time in the backup.
fn restored(old: &Applier) -> Applier {
    let machine = through_etcd_snapshot(&old.machine)
        .into_restored(&super::configuration(2, 6), Revision(10_000));
    Applier { now_ms: machine.cluster_time().0, machine }
}

/// Promise: Exactly-once writes.
#[test]
fn retry_after_a_restore_does_not_undo_a_later_write() {
    for client in [named("job"), ephemeral(LATER_MS, 1)] {
        let mut old = standard();
        let first = put_of(&client, "key".into(), "first".into());
        assert_eq!(old.at(LATER_MS).write(first.clone()), done(1));
        assert_eq!(old.write(put_of(&named("other"), "key".into(), "later".into())), done(2));

        let mut new = restored(&old);
        assert_eq!(new.write(first), cached(1));
        assert_eq!(new.machine.get(b"key"), Some("later".into()));
        // The backup lacks this write, so it applies once.
        for cached in [false, true] {
            let revision = Revision(10_001);
            let written = Applied::Written { revision, outcome: Outcome::Done, cached };
            assert_eq!(new.put(&client, 2), written);
        }
    }
}

#[test]
fn retry_after_a_restore_is_rejected_if_its_result_or_its_session_had_been_discarded() {
    let mut old = standard();
    let [idle, closed, job] = [ephemeral(0, 1), ephemeral(LATER_MS, 2), named("job")];
    old.put(&idle, 1);
    assert_eq!(old.at(LATER_MS).expire(), 1);
    old.put(&closed, 1);
    old.close(&closed, 2, &closed);
    old.put(&job, 1);
    old.write(acknowledging(put(&job, 2), 2));

    let mut new = restored(&old);
    assert_eq!(new.put(&idle, 1), expired(LATER_MS, false));
    assert_eq!(new.put(&closed, 1), expired(LATER_MS, false));
    assert_eq!(new.put(&job, 1), FORGOTTEN);
}

#[test]
fn sessions_that_fill_many_pages_are_restored_and_their_damage_is_noticed() {
    let mut old = standard();
    for nonce in 0..600 {
        let client = ephemeral(0, nonce);
        old.put(&client, 1);
        if nonce % 2 == 0 {
            old.close(&client, 2, &client);
        }
    }
    old.write(put_of(&named("the last session"), "key".into(), "value".into()));
    assert_eq!(restored(&old).machine.sessions.digest(), old.machine.sessions.digest());

    let mut file = backup_of(&old.machine);
    file.truncate(file.len() - ETCD_CHECKSUM_BYTES as usize);
    let offset = file.windows(8).position(|bytes| bytes == b"the last").unwrap();
    file[offset] ^= 1;
    let error = EtcdSnapshot::read(Cursor::new(file)).unwrap_err().to_string();
    assert!(error.contains("the sessions are inconsistent"), "{error}");
}
