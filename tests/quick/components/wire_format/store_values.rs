//! Proptest strategies for ranges, transactions, leases and watches.

use kvstore_core::types::account::{Account, Caller};
use kvstore_core::types::{LeaseId, Revision};
use kvstore_protocol::client::users::Proof;
use kvstore_protocol::client::*;
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;

use super::users;
use super::values::{bytes, key, socket_address, value};

pub(super) fn lease() -> impl Strategy<Value = LeaseId> {
    any::<i64>().prop_map(LeaseId)
}

fn lease_group() -> impl Strategy<Value = LeaseGroup> {
    let proof = select(vec![None, Some(Proof::Missing), Some(Proof::Certificate("app".into()))]);
    (proof, vec(lease(), 1..3)).prop_map(|(proof, ids)| LeaseGroup { proof, ids })
}

fn renewal_result() -> impl Strategy<Value = RenewalResult> {
    prop_oneof![
        any::<u64>().prop_map(|ttl_ms| RenewalResult::Renewed { ttl_ms }),
        select(vec![RenewalResult::NotFound, RenewalResult::Skipped]),
    ]
}

fn revision() -> impl Strategy<Value = Revision> {
    any::<u64>().prop_map(Revision)
}

fn keys() -> impl Strategy<Value = KeyRange> {
    let end = prop_oneof![
        Just(RangeEnd::Single),
        bytes(0..4).prop_map(RangeEnd::Before),
        Just(RangeEnd::Unbounded)
    ];
    (bytes(0..4), end).prop_map(|(start, end)| KeyRange { start, end })
}

fn range() -> BoxedStrategy<Range> {
    use SortTarget::{Create, Key, Mod, Value, Version};
    let bounds = || (revision(), revision()).prop_map(|(min, max)| RevisionBounds { min, max });
    let sort = select(vec![Key, Version, Create, Mod, Value]);
    (keys(), revision(), any::<(u64, [bool; 4])>(), sort, bounds(), bounds())
        .prop_map(|(keys, revision, (limit, flags), sort, create, modified)| {
            let [keys_only, count_only, descending, short_values] = flags;
            Range::new(keys)
                .with_revision(revision)
                .with_limit(limit)
                .with_keys_only(keys_only)
                .with_count_only(count_only)
                .with_sort(sort)
                .with_short_values(short_values)
                .with_descending(descending)
                .with_create(create)
                .with_modified(modified)
        })
        .boxed()
}

fn compare() -> impl Strategy<Value = Compare> {
    let relation =
        select(vec![Relation::Equal, Relation::NotEqual, Relation::Less, Relation::Greater]);
    let target = prop_oneof![
        value().prop_map(CompareTarget::Value),
        any::<u64>().prop_map(CompareTarget::Version),
        revision().prop_map(CompareTarget::Create),
        revision().prop_map(CompareTarget::Mod),
        lease().prop_map(CompareTarget::Lease),
        any::<i64>().prop_map(CompareTarget::Number),
        revision().prop_map(CompareTarget::Unchanged),
    ];
    (keys(), relation, target)
        .prop_map(|(keys, relation, target)| Compare::new(keys, relation, target))
}

/// Returns transactions with at most `levels` levels.
fn txn(levels: usize) -> BoxedStrategy<Txn> {
    let put = (bytes(0..4), option::of(value()), option::of(lease()), any::<(bool, Option<u64>)>())
        .prop_map(|(key, value, lease, (previous, ttl_ms))| {
            Op::Put({
                let mut put = Put::new(key, "").with_previous(previous);
                (put.value, put.lease, put.ttl_ms) = (value, lease, ttl_ms);
                put
            })
        });
    let delete = (keys(), any::<bool>())
        .prop_map(|(keys, previous)| Op::Delete(DeleteRange::new(keys).with_previous(previous)));
    let mut op = prop_oneof![range().prop_map(Op::Range), put, delete].boxed();
    if levels > 1 {
        op = prop_oneof![3 => op, 1 => txn(levels - 1).prop_map(Op::Txn)].boxed();
    }
    (vec(compare(), 0..2), vec(op.clone(), 0..3), vec(op, 0..2))
        .prop_map(|(compares, then, otherwise)| Txn::new(compares, then, otherwise))
        .boxed()
}

fn pair() -> impl Strategy<Value = KeyValue> {
    (key(), value(), revision(), revision(), any::<u64>(), lease()).prop_map(
        |(key, value, create_revision, mod_revision, version, lease)| {
            KeyValue::new(key, value)
                .with_create_revision(create_revision)
                .with_mod_revision(mod_revision)
                .with_version(version)
                .with_lease(lease)
        },
    )
}

fn range_result() -> impl Strategy<Value = RangeResult> {
    (vec(pair(), 0..3), any::<(bool, u64)>())
        .prop_map(|(pairs, (more, count))| RangeResult::new(pairs, more, count))
}

/// Returns results with at most `levels` levels.
fn txn_result(levels: usize) -> BoxedStrategy<TxnResult> {
    let mut result = prop_oneof![
        range_result().prop_map(OpResult::Range),
        option::of(pair()).prop_map(|previous| OpResult::Put { previous }),
        (any::<u64>(), vec(pair(), 0..2))
            .prop_map(|(deleted, previous)| OpResult::Delete { deleted, previous }),
    ]
    .boxed();
    if levels > 1 {
        result =
            prop_oneof![3 => result, 1 => txn_result(levels - 1).prop_map(OpResult::Txn)].boxed();
    }
    (any::<bool>(), vec(result, 0..3))
        .prop_map(|(succeeded, results)| TxnResult::new(succeeded, results))
        .boxed()
}

pub(super) fn store_error() -> impl Strategy<Value = StoreError> {
    (revision(), lease(), select(&users::ERRORS[..])).prop_flat_map(|(revision, lease, auth)| {
        select(vec![
            StoreError::Compacted { oldest: revision },
            StoreError::FutureRevision { current: revision },
            StoreError::LeaseNotFound(lease),
            StoreError::LeaseExists(lease),
            StoreError::KeyNotFound,
            StoreError::EmptyKey,
            StoreError::DuplicateKey,
            StoreError::TooManyOperations,
            StoreError::TooDeep,
            StoreError::TtlOutOfRange,
            StoreError::TooExpensive,
            StoreError::NotANumber,
            StoreError::KeyHasLease(lease),
            StoreError::TooManyLeases { limit: revision.0 },
            StoreError::TooManyWatches { limit: revision.0 },
            StoreError::ResultTooLarge,
            StoreError::QuotaExceeded { quota_bytes: revision.0 },
            StoreError::Auth(auth),
        ])
    })
}

fn lease_grant() -> impl Strategy<Value = Operation> {
    let caller = option::of(any::<[u64; 2]>()).prop_map(|accounts| match accounts {
        Some([client, connection]) => {
            Caller { client: Account(client), connection: Account(connection) }
        }
        None => Caller::NONE,
    });
    (lease(), any::<u64>(), caller, option::of(socket_address())).prop_map(
        |(id, ttl_ms, caller, caller_address)| Operation::GrantLease {
            id,
            ttl_ms,
            caller,
            caller_address,
        },
    )
}

pub(super) fn store_operation() -> BoxedStrategy<Operation> {
    prop_oneof![
        4 => txn(3).prop_map(Operation::Txn),
        2 => lease_grant(),
        1 => any::<u64>().prop_map(|max_leases| Operation::SetLeaseLimit { max_leases }),
        1 => (lease(), proptest::option::of(key()))
            .prop_map(|(id, held_key)| Operation::RevokeLease { id, held_key }),
        1 => revision().prop_map(|revision| Operation::Compact { revision }),
        1 => any::<u64>().prop_map(|max_age_ms| Operation::SetHistoryAge { max_age_ms }),
        1 => select(vec![Operation::SetAutomaticHistory, Operation::ForgetHistory]),
        1 => any::<u64>().prop_map(|max_bytes| Operation::SetHistoryLimit { max_bytes }),
    ]
    .boxed()
}

pub(super) fn store_outcome() -> BoxedStrategy<Outcome> {
    prop_oneof![
        txn_result(3).prop_map(Outcome::Txn),
        txn_result(3).prop_map(Outcome::Outline),
        (lease(), any::<u64>()).prop_map(|(id, ttl_ms)| Outcome::LeaseGranted { id, ttl_ms }),
        store_error().prop_map(Outcome::Failed),
        any::<i64>().prop_map(Outcome::Sum),
        Just(Outcome::NotANumber),
        Just(Outcome::Overflow),
    ]
    .boxed()
}

pub(super) fn store_request() -> BoxedStrategy<RequestBody> {
    prop_oneof![
        (range(), any::<bool>()).prop_map(|(range, stale)| RequestBody::Range { range, stale }),
        (txn(3), any::<bool>()).prop_map(|(txn, stale)| RequestBody::Read { txn, stale }),
        key().prop_map(|key| RequestBody::LeaseOf { key }),
        select(vec![RequestBody::History, RequestBody::ListLeases, RequestBody::WatchProgress]),
        lease().prop_map(|id| RequestBody::RenewLease { id }),
        vec(lease_group(), 0..3).prop_map(|groups| RequestBody::RenewLeases(LeaseBatch { groups })),
        (lease(), option::of(key()))
            .prop_map(|(id, keys_from)| RequestBody::LeaseInfo { id, keys_from }),
        (range(), any::<bool>())
            .prop_map(|(range, stale)| RequestBody::ResultPage { range, stale }),
        (keys(), revision(), any::<(bool, u32, bool, bool)>()).prop_map(
            |(keys, from, (previous, credit, resumed, attributed))| RequestBody::Watch {
                keys,
                from,
                previous,
                credit,
                resumed,
                attributed
            }
        ),
        any::<(u64, u32)>().prop_map(|(watch, bytes)| RequestBody::WatchCredit { watch, bytes }),
        any::<u64>().prop_map(|watch| RequestBody::CancelWatch { watch }),
    ]
    .boxed()
}

pub(super) fn history() -> impl Strategy<Value = ResponseBody> {
    (revision(), any::<[u64; 4]>()).prop_map(|(oldest, [bytes, max_bytes, age_ms, max_age_ms])| {
        let mut history = HistoryInfo::default();
        (history.oldest, history.bytes, history.max_bytes) = (oldest, bytes, max_bytes);
        (history.age_ms, history.max_age_ms) = (age_ms, max_age_ms);
        // The tests append unknown fields, so the last known one must be present.
        history.is_automatic = true;
        ResponseBody::History(history, QuotaStatus::default())
    })
}

pub(super) fn store_response() -> BoxedStrategy<ResponseBody> {
    let event = (select(vec![EventKind::Put, EventKind::Delete]), pair(), option::of(pair()))
        .prop_map(|(kind, pair, previous)| Event::new(kind, pair, previous));
    let info = (lease(), any::<[u64; 2]>(), vec(key(), 0..3), any::<bool>()).prop_map(
        |(id, [ttl_ms, remaining_ms], keys, more)| {
            LeaseInfo::new(id, ttl_ms, remaining_ms).with_keys(keys).with_more(more)
        },
    );
    prop_oneof![
        range_result().prop_map(ResponseBody::Range),
        txn_result(3).prop_map(ResponseBody::Txn),
        txn_result(3).prop_map(ResponseBody::Outline),
        history(),
        any::<u64>().prop_map(|ttl_ms| ResponseBody::LeaseRenewed { ttl_ms }),
        vec(renewal_result(), 0..3).prop_map(ResponseBody::LeasesRenewed),
        option::of(info).prop_map(ResponseBody::Lease),
        vec(lease(), 0..3).prop_map(ResponseBody::Leases),
        any::<u64>().prop_map(|oldest| ResponseBody::WatchCreated { oldest: Revision(oldest) }),
        (vec(event, 0..3), revision())
            .prop_map(|(events, complete)| ResponseBody::Events { events, complete }),
        revision().prop_map(|complete| ResponseBody::WatchProgress { complete }),
    ]
    .boxed()
}
