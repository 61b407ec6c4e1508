//! Executes writes. Every write, from a plain put to a nested transaction, goes through three
//! phases:
//!
//! 1. [`Plan`] reads the state before the write. It evaluates all compares, finds every error, and
//!    lists the changes. It depends only on replicated state, so every node decides alike.
//! 2. The state machine performs the [`Step`]s, which cannot fail. So a write is never applied in
//!    part.
//! 3. [`results`] reads the response from the history. A retry repeats only this phase. If there
//!    are too many key-value pairs, the response omits them (`Outcome::Outline`), and the client
//!    reads them in pages.

mod plan;
mod results;

use kvstore_core::types::Revision;
use kvstore_protocol::client::{Op, Txn};
pub(super) use plan::{Plan, Step, compared_bytes};
pub(super) use results::{outcome, results};

use super::store::PAIR_WORK_BYTES;

/// Returns the work of validating `txn` and looking up its ranges, in the unit of
/// `StateMachine::work_bytes`. This work is done even if the transaction is rejected or finds no
/// key.
pub(super) fn fixed_work_bytes(txn: &Txn) -> u64 {
    txn.item_count() as u64 * PAIR_WORK_BYTES
}

/// Returns the oldest revision that a range of `txn` names, or `current` if no range names an older
/// one.
pub fn oldest_read(txn: &Txn, current: Revision) -> Revision {
    txn.ops().fold(current, |oldest, op| match op {
        Op::Range(range) if range.revision != Revision(0) => oldest.min(range.revision),
        Op::Txn(nested) => oldest_read(nested, oldest),
        _ => oldest,
    })
}
