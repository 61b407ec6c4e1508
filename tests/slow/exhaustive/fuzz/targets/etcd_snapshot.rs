//! Fuzz target: any bbolt file is read or rejected without a panic, and what is read can be written
//! and read again.

use std::io::Cursor;
use std::sync::OnceLock;

use kvstore_core::types::{LeaseId, Revision};
use kvstore_protocol::client::{ETCD_CHECKSUM_BYTES, KeyValue};
use kvstore_store::{EtcdSnapshot, EtcdSnapshotWriter, StateBuilder, StateMachine};

use super::snapshot_reader::with_users;
use super::source::Source;

const PAGE_BYTES: usize = 4096;

/// Runs the target. The input describes changes to a valid database. That has no checksum, which
/// would catch them all.
pub fn etcd_snapshot(data: &[u8]) {
    static DATABASE: OnceLock<Vec<u8>> = OnceLock::new();
    let mut file = DATABASE.get_or_init(database).clone();
    let mut source = Source::new(data);
    // The limit keeps most files close enough to valid for the later checks to be reached.
    for _ in 0..=source.choice(8) {
        // The header and the elements are at the start of a page.
        let page = PAGE_BYTES * source.choice(file.len() / PAGE_BYTES);
        let at = page
            + if source.flag() {
                source.choice(256)
            } else {
                usize::from(source.u16()) % PAGE_BYTES
            };
        let bytes = source.number(u64::from(file[at])).to_le_bytes();
        for (old, new) in file[at..].iter_mut().zip(bytes).take(1 << source.choice(4)) {
            *old = new;
        }
    }
    // The writer adds a revision, so a state at the highest one cannot be read again.
    if let Ok(EtcdSnapshot { state, .. }) = EtcdSnapshot::read(Cursor::new(file))
        && state.revision() != EtcdSnapshot::MAX_REVISION
    {
        let again = EtcdSnapshot::read(Cursor::new(write(state.clone())))
            .expect("a written snapshot is valid");
        let summary = |state: &StateMachine| {
            (state.data_bytes(), state.leases().len(), state.users().digest())
        };
        assert_eq!(summary(&again.state), summary(&state));
        assert_eq!(again.state.revision(), state.revision().next());
    }
}

/// Returns a database with a branch, a leaf that occupies two pages, leases and users.
fn database() -> Vec<u8> {
    let mut builder = StateBuilder::new(Revision(20));
    for id in [-1, 1] {
        builder.add_lease(LeaseId(id), 5000).expect("a valid lease");
    }
    for number in 0..9_u8 {
        let pair =
            KeyValue::new(vec![number].into(), vec![7; if number == 4 { 5000 } else { 3 }].into())
                .with_create_revision(Revision(2))
                .with_mod_revision(Revision(2 + u64::from(number / 2)))
                .with_version(1)
                .with_lease(LeaseId(i64::from(number % 3) - 1));
        builder.add_pair(&pair).expect("a valid pair");
    }
    let mut file = write(with_users(builder.finish()));
    file.truncate(file.len() - ETCD_CHECKSUM_BYTES as usize);
    file
}

fn write(state: StateMachine) -> Vec<u8> {
    let mut writer = EtcdSnapshotWriter::new(state);
    std::iter::from_fn(|| writer.next_slice(1 << 20)).collect::<Vec<_>>().concat()
}
