//! Translates the requests and results of the KV service.
//!
//! The checks run in etcd's order, so that a request with several faults gets the same error. The
//! nodes check for duplicate keys, which etcd also does last.

use kvstore_client::nonblocking::Operation;
use kvstore_client::{
    Compare, CompareTarget, DeleteRange, KeyRange, LeaseId, Op, OpResult, Put, Range, RangeResult,
    Relation, Revision, RevisionBounds, SortTarget, Txn, TxnResult,
};

use super::convert::{detached, key_value, signed, unsigned};
use crate::api::{
    self, Code, CompareResult, DeleteRangeRequest, DeleteRangeResponse, FixedLimit, PutRequest,
    PutResponse, RangeRequest, RangeResponse, RequestOp, ResponseHeader, ResponseOp, SortOrder,
    Status, TxnRequest, TxnResponse,
};

/// Checks and translates a range.
pub(super) fn range(request: RangeRequest) -> Result<Range, Status> {
    let keys = keys(request.key, request.range_end)?;
    let order = SortOrder::from_number(request.sort_order).ok_or(Status::INVALID_SORT_OPTION)?;
    let target = api::SortTarget::from_number(request.sort_target);
    let sort = match target.ok_or(Status::INVALID_SORT_OPTION)? {
        api::SortTarget::Key => SortTarget::Key,
        api::SortTarget::Version => SortTarget::Version,
        api::SortTarget::Create => SortTarget::Create,
        api::SortTarget::Mod => SortTarget::Mod,
        api::SortTarget::Value => SortTarget::Value,
    };
    Ok(Range::new(keys)
        .with_revision(Revision(unsigned(request.revision)))
        .with_limit(unsigned(request.limit))
        .with_keys_only(request.keys_only)
        .with_count_only(request.count_only)
        .with_sort(sort)
        .with_descending(order == SortOrder::Descend)
        .with_create(bounds(request.min_create_revision, request.max_create_revision))
        .with_modified(bounds(request.min_mod_revision, request.max_mod_revision)))
}

/// Checks and translates a range that is to be streamed. etcd 3.7 accepts a sort target without an
/// order, but then repeats and omits keys, so that is rejected too.
pub(super) fn streamed_range(request: RangeRequest) -> Result<Range, Status> {
    let has_filters = request.has_filters();
    let range = range(request)?;
    let unsupported = |what| {
        Err(Status::new(Code::UNIMPLEMENTED, format!("RangeStream does not support {what}")))
    };
    if range.sort != SortTarget::Key || range.descending {
        unsupported("custom sort orders")
    } else if has_filters {
        unsupported("revision filters")
    } else {
        Ok(range)
    }
}

/// Checks and translates a put.
pub fn put(request: &PutRequest) -> Result<Put, Status> {
    if request.key.is_empty() {
        return Err(Status::EMPTY_KEY);
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(Status::VALUE_PROVIDED);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(Status::LEASE_PROVIDED);
    }
    let mut put = Put::new(&request.key, detached(&request.value)).with_previous(request.prev_kv);
    if request.ignore_value {
        put.value = None;
    }
    put.lease = (!request.ignore_lease).then_some(LeaseId(request.lease));
    Ok(put)
}

/// Returns the cheapest operation that performs `put`.
pub(super) fn put_operation(put: Put) -> Operation {
    match put {
        Put { key, value: Some(value), lease: Some(LeaseId::NONE), previous: false, .. } => {
            Operation::Put { key, value, ttl_ms: None }
        }
        put => Operation::Txn(Txn::default().then(put)),
    }
}

/// Checks and translates a delete.
pub fn delete_range(request: DeleteRangeRequest) -> Result<DeleteRange, Status> {
    Ok(DeleteRange::new(keys(request.key, request.range_end)?).with_previous(request.prev_kv))
}

/// Returns whether a transaction consists of serializable ranges. Unlike in etcd, a transaction
/// without any operation is not serializable, because its caller has not asked for stale compares.
pub(super) fn is_serializable(request: &TxnRequest) -> bool {
    let mut ops = request.success.iter().chain(&request.failure).peekable();
    ops.peek().is_some()
        && ops.all(|op| op.request_range.as_ref().is_some_and(|range| range.serializable))
}

/// Returns whether the result of a transaction can contain pairs, and so can be large.
pub(super) fn returns_pairs(txn: &Txn) -> bool {
    txn.ops().any(|op| match op {
        Op::Range(range) => !range.count_only,
        Op::Put(Put { previous, .. }) | Op::Delete(DeleteRange { previous, .. }) => *previous,
        Op::Txn(nested) => returns_pairs(nested),
    })
}

fn keys(key: bytes::Bytes, range_end: bytes::Bytes) -> Result<KeyRange, Status> {
    if key.is_empty() { Err(Status::EMPTY_KEY) } else { Ok(KeyRange::from_etcd(&key, &range_end)) }
}

fn bounds(min: i64, max: i64) -> RevisionBounds {
    // Only 0 means "no bound", so a negative maximum excludes every pair.
    let min = if max < 0 { u64::MAX } else { unsigned(min) };
    RevisionBounds { min: Revision(min), max: Revision(unsigned(max)) }
}

/// Checks and translates a transaction whose lists may have `max_ops` items each. As in etcd, the
/// limit for a nested transaction is `max_ops` minus the length of its parent's longest list.
pub fn txn(request: TxnRequest, max_ops: usize) -> Result<Txn, Status> {
    let longest = request.compare.len().max(request.success.len()).max(request.failure.len());
    let ops_left =
        max_ops.checked_sub(longest).ok_or(Status::TOO_MANY_OPERATIONS.at(FixedLimit::TxnOps))?;
    let branch = |ops: Vec<RequestOp>| {
        ops.into_iter().map(|each| op(each, ops_left)).collect::<Result<_, _>>()
    };
    Ok(Txn::new(
        request.compare.into_iter().map(compare).collect::<Result<_, _>>()?,
        branch(request.success)?,
        branch(request.failure)?,
    ))
}

fn op(request: RequestOp, max_ops: usize) -> Result<Op, Status> {
    let RequestOp { request_range, request_put, request_delete_range, request_txn } = request;
    match (request_range, request_put, request_delete_range, request_txn) {
        (Some(request), None, None, None) => range(*request).map(Op::Range),
        (None, Some(request), None, None) => put(&request).map(Op::Put),
        (None, None, Some(request), None) => delete_range(*request).map(Op::Delete),
        (None, None, None, Some(request)) => txn(*request, max_ops).map(Op::Txn),
        // This is what etcd reports for an empty operation.
        (None, None, None, None) => Err(Status::KEY_NOT_FOUND),
        _ => Err(Status::new(
            Code::INVALID_ARGUMENT,
            "kvstore: an operation has more than one request",
        )),
    }
}

fn compare(request: api::Compare) -> Result<Compare, Status> {
    let keys = keys(request.key, request.range_end)?;
    let unknown = |field: &str, number: i32| {
        let message = format!("kvstore: a compare has the unknown {field} {number}");
        Status::new(Code::INVALID_ARGUMENT, message)
    };
    let result = CompareResult::from_number(request.result);
    let relation = match result.ok_or_else(|| unknown("result", request.result))? {
        CompareResult::Equal => Relation::Equal,
        CompareResult::Greater => Relation::Greater,
        CompareResult::Less => Relation::Less,
        CompareResult::NotEqual => Relation::NotEqual,
    };
    let target = api::CompareTarget::from_number(request.target);
    let (relation, target) = match target.ok_or_else(|| unknown("target", request.target))? {
        api::CompareTarget::Version => {
            unsigned_compare(relation, request.version, CompareTarget::Version)
        }
        api::CompareTarget::Create => unsigned_compare(relation, request.create_revision, |at| {
            CompareTarget::Create(Revision(at))
        }),
        api::CompareTarget::Mod => {
            unsigned_compare(relation, request.mod_revision, |at| CompareTarget::Mod(Revision(at)))
        }
        api::CompareTarget::Value => {
            (relation, CompareTarget::Value(detached(&request.value.unwrap_or_default())))
        }
        api::CompareTarget::Lease => {
            (relation, CompareTarget::Lease(LeaseId(request.lease.unwrap_or(0))))
        }
    };
    Ok(Compare::new(keys, relation, target))
}

/// Translates a compare of a field that is never negative. With a negative operand, it becomes a
/// compare that always holds or one that never does.
fn unsigned_compare(
    relation: Relation,
    operand: Option<i64>,
    target: fn(u64) -> CompareTarget,
) -> (Relation, CompareTarget) {
    match (u64::try_from(operand.unwrap_or(0)), relation) {
        (Ok(operand), _) => (relation, target(operand)),
        (Err(_), Relation::Greater | Relation::NotEqual) => (Relation::Less, target(u64::MAX)),
        (Err(_), _) => (Relation::Less, target(0)),
    }
}

/// Translates the result of a range.
pub(super) fn range_response(header: Option<ResponseHeader>, result: RangeResult) -> RangeResponse {
    let kvs = result.pairs.into_iter().map(key_value).collect();
    RangeResponse { header, kvs, more: result.more, count: signed(result.count) }
}

/// Translates the result of a put, given the pair that it replaced if the caller asked for that.
pub(super) fn put_response(
    header: Option<ResponseHeader>,
    previous: Option<kvstore_client::KeyValue>,
) -> PutResponse {
    PutResponse { header, prev_kv: previous.map(key_value) }
}

/// Translates the result of a delete.
pub(super) fn delete_range_response(
    header: Option<ResponseHeader>,
    deleted: u64,
    previous: Vec<kvstore_client::KeyValue>,
) -> DeleteRangeResponse {
    let prev_kvs = previous.into_iter().map(key_value).collect();
    DeleteRangeResponse { header, deleted: signed(deleted), prev_kvs }
}

/// Translates the result of a transaction that left the store at `revision`.
pub(super) fn txn_response(
    header: Option<ResponseHeader>,
    revision: Revision,
    result: TxnResult,
) -> TxnResponse {
    let after = signed(revision.0);
    let mut revisions = InnerRevisions { current: after - i64::from(result.changed_key()), after };
    revisions.txn_response(header, result)
}

/// Tracks the revision in the headers of a transaction's operations, which rises with the first
/// change.
struct InnerRevisions {
    current: i64,
    after: i64,
}

impl InnerRevisions {
    fn txn_response(&mut self, header: Option<ResponseHeader>, result: TxnResult) -> TxnResponse {
        let responses = result.results.into_iter().map(|result| self.op_response(result)).collect();
        TxnResponse { header, succeeded: result.succeeded, responses }
    }

    fn op_response(&mut self, result: OpResult) -> ResponseOp {
        if matches!(result, OpResult::Put { .. } | OpResult::Delete { deleted: 1.., .. }) {
            self.current = self.after;
        }
        let header = Some(ResponseHeader { revision: self.current, ..ResponseHeader::default() });
        let mut response = ResponseOp::default();
        match result {
            OpResult::Range(result) => {
                response.response_range = Some(range_response(header, result).into())
            }
            OpResult::Put { previous } => {
                response.response_put = Some(put_response(header, previous).into())
            }
            OpResult::Delete { deleted, previous } => {
                response.response_delete_range =
                    Some(delete_range_response(header, deleted, previous).into());
            }
            OpResult::Txn(nested) => {
                response.response_txn =
                    Some(self.txn_response(Some(ResponseHeader::default()), nested).into());
            }
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transaction_is_serializable_only_if_it_has_ranges_and_all_of_them_are() {
        let range = |serializable| RequestOp {
            request_range: Some(RangeRequest { serializable, ..RangeRequest::default() }.into()),
            ..RequestOp::default()
        };
        for (success, failure, expected) in [
            (vec![], vec![], false),
            (vec![range(true)], vec![range(true)], true),
            (vec![range(true)], vec![range(false)], false),
        ] {
            assert_eq!(
                is_serializable(&TxnRequest { success, failure, ..TxnRequest::default() }),
                expected
            );
        }
    }

    #[test]
    fn transaction_returns_pairs_only_if_an_operation_asks_for_them() {
        for expected in [false, true] {
            let range = Range::new(KeyRange::key("k")).with_count_only(!expected);
            let put = Put::new("k", "").with_previous(expected);
            let nested = Txn::default().otherwise(range);
            assert_eq!(returns_pairs(&Txn::default().then(put)), expected);
            assert_eq!(returns_pairs(&Txn::default().then(nested)), expected);
        }
    }
}
