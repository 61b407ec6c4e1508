//! Recognises a data directory that only release 0.2 can still read.
//!
//! Recovery runs this check before it writes anything, so the operator can go back to that release.

use bytes::Bytes;
use kvstore_core::wire::entry::{Entry, Payload};
use kvstore_core::wire::layout::take;
use kvstore_core::wire::{DecodeResult, Reader};
use kvstore_protocol::client::{Command, MoveRecord};

use crate::RecoveredSnapshot;

/// The record of a live move is the third item of a snapshot's state, after two small ones.
const ITEMS_BEFORE_MOVE: usize = 2;
/// Those three items have fewer bytes than this.
const FIRST_ITEMS_BYTES: usize = 1 << 20;

/// Returns whether `entry` has a command that only release 0.1 wrote.
pub(super) fn has_old_command(entry: &Entry) -> bool {
    let Payload::Command(command) = &entry.payload else { return false };
    Command::decode(command.clone()).is_err_and(|error| Command::is_of_release_0_1(&error))
}

/// Returns whether `snapshot` was saved during a live move. The store rejects such a state too, but
/// it reads the state only after recovery has written to the log.
pub(super) fn has_unfinished_move(snapshot: &RecoveredSnapshot) -> bool {
    let mut start = Vec::new();
    for slice in &snapshot.state {
        start.extend_from_slice(&slice[..slice.len().min(FIRST_ITEMS_BYTES - start.len())]);
    }
    matches!(move_record(start.into()), Ok(Some(record)) if !record.is_finished())
}

/// Returns the record of a live move from the `start` of a snapshot's state, if it has one.
fn move_record(start: Bytes) -> DecodeResult<Option<MoveRecord>> {
    let mut items = Reader::new(start);
    for _ in 0..ITEMS_BEFORE_MOVE {
        items.byte_string("item", FIRST_ITEMS_BYTES)?;
    }
    let mut item = Reader::new(items.byte_string("item", FIRST_ITEMS_BYTES)?);
    let is_record = item.u8()? == MoveRecord::SNAPSHOT_ITEM;
    is_record.then(|| take(&mut item, "live move")).transpose()
}
