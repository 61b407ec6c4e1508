//! Judges from a request alone how much work it can cause at the nodes.
//!
//! Only a node knows how many keys a range holds, and it serves cheap requests first. The gateway
//! only has to keep requests that may be expensive from using up the capacity for requests that are
//! certainly cheap.

use crate::api::{RangeRequest, RangeStreamRequest, Request, TxnRequest};

/// A transaction with more compares and operations than this counts as one scan (see `scans`).
const MAX_SMALL_ITEMS: usize = 16;

/// Counts the *scans* of `request`: the parts that may touch far more data than they send or
/// return.
pub(super) fn scans(request: &Request) -> usize {
    match request {
        Request::Range(range) | Request::RangeStream(RangeStreamRequest(range)) => {
            usize::from(examines_more_than_it_returns(range))
        }
        Request::DeleteRange(delete) => usize::from(!delete.range_end.is_empty()),
        Request::LeaseRevoke(_) => 1,
        Request::Txn(txn) => {
            let (scans, items) = scans_and_items(txn);
            scans.max(usize::from(items > MAX_SMALL_ITEMS))
        }
        _ => 0,
    }
}

/// Returns whether `range` reads the past, or sorts or filters several keys.
fn examines_more_than_it_returns(range: &RangeRequest) -> bool {
    range.revision > 0
        || !range.range_end.is_empty() && (range.sort_target != 0 || range.has_filters())
}

/// Counts the scans, and all compares and operations, in both branches of `txn` and at every level.
fn scans_and_items(txn: &TxnRequest) -> (usize, usize) {
    let mut scans = txn.compare.iter().filter(|compare| !compare.range_end.is_empty()).count();
    let mut items = txn.compare.len();
    for op in txn.success.iter().chain(&txn.failure) {
        let (range, delete) = (op.request_range.as_ref(), op.request_delete_range.as_ref());
        let is_scan = range.is_some_and(|range| !range.range_end.is_empty() || range.revision > 0)
            || delete.is_some_and(|delete| !delete.range_end.is_empty());
        let (nested_scans, nested_items) =
            op.request_txn.as_deref().map_or((0, 0), scans_and_items);
        scans += usize::from(is_scan) + nested_scans;
        items += 1 + nested_items;
    }
    (scans, items)
}
