//! Tests that the record of a live move has the effects that it has in release 0.2.0.

use kvstore_core::types::{ClusterId, ClusterTime, Revision};
use kvstore_core::wire::Writer;
use kvstore_core::wire::layout::take_whole;
use kvstore_protocol::client::Command;

use super::driver::Driver;
use crate::{DEFAULT_HISTORY_AGE_MS, SessionLimits, SnapshotError, SnapshotReader, SnapshotWriter};

const SEALED: u8 = 4;
const ENDED: u8 = 5;
const LAST_STEP_MS: u64 = 10 * DEFAULT_HISTORY_AGE_MS;

impl Driver {
    /// Returns a store whose move has reached `stage` at [`LAST_STEP_MS`].
    fn moved(stage: u8) -> Self {
        let mut record = Writer::new();
        let (source, address_count, owner, lag) = (0xE7CD, 0, 7, 0);
        record.u64(source);
        record.u32(address_count);
        record.u64(owner);
        record.u8(stage);
        record.u64(lag);
        record.u64(LAST_STEP_MS);
        let mut driver = Self::new();
        driver.state.move_record = Some(take_whole(record.into_bytes()).unwrap());
        driver
    }

    fn advance_to(&mut self, ms: u64) {
        self.state.apply_fully(self.state.index().next(), ClusterTime(ms), Command::ExpireLeases);
    }
}

#[test]
fn history_ages_only_one_whole_age_after_the_end_of_the_move() {
    let mut driver = Driver::moved(ENDED);
    driver.put("key", "old");
    let newest = driver.put("key", "new");
    driver.restart();
    driver.advance_to(LAST_STEP_MS + DEFAULT_HISTORY_AGE_MS - 1);
    assert_eq!(driver.state.oldest_revision(), Revision::FIRST);
    driver.advance_to(LAST_STEP_MS + DEFAULT_HISTORY_AGE_MS);
    assert_eq!(driver.state.oldest_revision(), newest);
}

#[test]
fn record_stays_in_the_digest_through_a_restore() {
    let restored = |driver: Driver| driver.state.into_restored(ClusterId(2), Revision(50)).digest();
    assert_ne!(restored(Driver::moved(ENDED)), restored(Driver::new()));
}

#[test]
fn snapshot_of_an_unfinished_move_is_rejected() {
    let bytes = SnapshotWriter::new(Driver::moved(SEALED).state).next_slice(usize::MAX).unwrap();
    let read = SnapshotReader::new(SessionLimits::STANDARD).feed(&bytes);
    assert_eq!(read, Err(SnapshotError::UnfinishedMove));
}
