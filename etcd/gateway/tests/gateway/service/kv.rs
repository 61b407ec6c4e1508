//! Tests the KV service. A number such as #11990 is that of a bug in etcd.

use anyhow::Result;
use kv_gateway::api::{
    CompactionRequest, Compare, CompareResult, CompareTarget, DeleteRangeRequest, KeyValue,
    PutRequest, RangeRequest, RequestOp, ResponseHeader, SortOrder, SortTarget, Status, TxnRequest,
};

use super::{bytes, get, get_all, grant, keys, put, put_op, range_op, revision, start, txn};

fn delete(key: &str, range_end: &str) -> DeleteRangeRequest {
    DeleteRangeRequest { key: bytes(key), range_end: bytes(range_end), prev_kv: true }
}

fn delete_op(request: DeleteRangeRequest) -> RequestOp {
    RequestOp { request_delete_range: Some(request.into()), ..RequestOp::default() }
}

fn txn_op(request: TxnRequest) -> RequestOp {
    RequestOp { request_txn: Some(request.into()), ..RequestOp::default() }
}

fn version_is(key: &str, result: CompareResult, version: i64) -> Compare {
    let result = result as i32;
    let target = CompareTarget::Version as i32;
    Compare { key: bytes(key), result, target, version: Some(version), ..Compare::default() }
}

fn sorted(target: SortTarget, order: SortOrder) -> RangeRequest {
    RangeRequest { sort_target: target as i32, sort_order: order as i32, ..get_all() }
}

fn compact(revision: i64) -> CompactionRequest {
    CompactionRequest { revision, physical: false }
}

#[test]
fn put_and_delete_return_the_previous_pairs() -> Result<()> {
    let (_cluster, _gateway, mut client) = start(1)?;
    client.call(&grant(7, 600))?;
    assert_eq!(revision(&client.call(&PutRequest { lease: 7, ..put("a", "1") })?.header), 2);
    let keep_lease = PutRequest { prev_kv: true, ignore_lease: true, ..put("a", "2") };
    let first = KeyValue {
        key: bytes("a"),
        create_revision: 2,
        mod_revision: 2,
        version: 1,
        value: bytes("1"),
        lease: 7,
    };
    assert_eq!(client.call(&keep_lease)?.prev_kv.as_ref(), Some(&first));
    let second = KeyValue { mod_revision: 3, version: 2, value: bytes("2"), ..first };
    assert_eq!(client.call(&get("a"))?.kvs, std::slice::from_ref(&second));
    assert_eq!(client.call(&PutRequest { ignore_value: true, ..put("a", "") })?.prev_kv, None);
    client.call(&put("b", ""))?;

    let deleted = client.call(&delete("a", "c"))?;
    assert_eq!(
        (deleted.deleted, revision(&deleted.header), keys(&deleted.prev_kvs)),
        (2, 6, vec!["a", "b"])
    );
    assert_eq!(deleted.prev_kvs[0], KeyValue { mod_revision: 4, version: 3, lease: 0, ..second });
    let missed = client.call(&delete("a", ""))?;
    assert_eq!((missed.deleted, revision(&missed.header)), (0, 6));
    Ok(())
}

#[test]
fn range_counts_before_it_filters_sorts_and_limits() -> Result<()> {
    let (_cluster, _gateway, mut client) = start(1)?;
    for (key, value) in [("c", "2"), ("a", "0"), ("b", "1"), ("a", "3")] {
        client.call(&put(key, value))?;
    }
    let cases: [(RangeRequest, &[&str], i64, bool); 12] = [
        (RangeRequest { limit: 1, ..get_all() }, &["a"], 3, true), // #11990
        (
            RangeRequest { limit: -1, revision: -1, serializable: true, ..get_all() },
            &["a", "b", "c"],
            3,
            false,
        ),
        (RangeRequest { limit: 1, count_only: true, ..get_all() }, &[], 3, false),
        (RangeRequest { range_end: bytes("a"), ..get("b") }, &[], 0, false),
        (RangeRequest { revision: 3, ..get_all() }, &["a", "c"], 2, false),
        (RangeRequest { min_mod_revision: 4, limit: 2, ..get_all() }, &["a", "b"], 3, false),
        (
            RangeRequest { max_create_revision: 3, min_mod_revision: -1, ..get_all() },
            &["a", "c"],
            3,
            false,
        ),
        (RangeRequest { max_mod_revision: -1, ..get_all() }, &[], 3, false),
        (sorted(SortTarget::Key, SortOrder::Descend), &["c", "b", "a"], 3, false),
        (sorted(SortTarget::Value, SortOrder::None), &["b", "c", "a"], 3, false),
        (sorted(SortTarget::Mod, SortOrder::Ascend), &["c", "b", "a"], 3, false),
        (
            RangeRequest { limit: 1, ..sorted(SortTarget::Create, SortOrder::Descend) },
            &["b"],
            3,
            true,
        ),
    ];
    for (request, expected, count, more) in cases {
        let response = client.call(&request)?;
        let actual =
            (keys(&response.kvs), response.count, response.more, revision(&response.header));
        assert_eq!(actual, (expected.to_vec(), count, more, 5), "{request:?}");
    }
    assert_eq!(client.call(&RangeRequest { keys_only: true, ..get("a") })?.kvs[0].value, "");
    Ok(())
}

#[test]
fn range_of_several_pages_has_the_same_semantics() -> Result<()> {
    let (_cluster, _gateway, mut client) = start(1)?;
    // Two of these fill a page.
    for (key, letter) in [("d", "1"), ("b", "5"), ("f", "4"), ("a", "2"), ("e", "6"), ("c", "3")] {
        client.call(&put(key, &letter.repeat(400 << 10)))?;
    }
    let cases = [
        (get_all(), "abcdef", false),
        (RangeRequest { limit: 5, ..get_all() }, "abcde", true),
        (RangeRequest { limit: 6, ..get_all() }, "abcdef", false),
        (RangeRequest { limit: 4, ..sorted(SortTarget::Key, SortOrder::Descend) }, "fedc", true),
        (RangeRequest { min_mod_revision: 4, ..get_all() }, "acef", false),
        (
            RangeRequest { limit: 5, ..sorted(SortTarget::Create, SortOrder::Descend) },
            "ceafb",
            true,
        ),
        (sorted(SortTarget::Value, SortOrder::Ascend), "dacfbe", false),
        (sorted(SortTarget::Version, SortOrder::Descend), "abcdef", false),
    ];
    for (request, expected, more) in cases {
        let response = client.call(&request)?;
        let actual = (
            keys(&response.kvs).concat(),
            response.count,
            response.more,
            revision(&response.header),
        );
        assert_eq!(actual, (expected.to_owned(), 6, more, 7), "{request:?}");
        assert!(response.kvs.iter().all(|pair| pair.value.len() == 400 << 10));
    }
    let past = client.call(&RangeRequest { revision: 6, ..get_all() })?;
    assert_eq!(
        (keys(&past.kvs).concat(), past.count, revision(&past.header)),
        ("abdef".to_owned(), 5, 7)
    );
    Ok(())
}

#[test]
fn operations_see_earlier_writes_and_compares_do_not() -> Result<()> {
    let (_cluster, _gateway, mut client) = start(1)?;
    let is_absent = vec![version_is("k", CompareResult::Equal, 0)];
    let nested = TxnRequest { compare: is_absent, ..txn([range_op(get("k"))]) };
    let request = txn([
        range_op(get("k")),
        delete_op(delete("x", "")),
        put_op(put("k", "v")),
        txn_op(nested),
    ]);
    let response = client.call(&request)?;
    assert_eq!((response.succeeded, revision(&response.header)), (true, 2));

    let [before, missed, written, nested] = response.responses.try_into().expect("four responses");
    let only_revision = |revision| Some(ResponseHeader { revision, ..ResponseHeader::default() });
    let before = before.response_range.unwrap();
    let nested = nested.response_txn.unwrap();
    assert_eq!((before.count, before.header), (0, only_revision(1)));
    assert_eq!(missed.response_delete_range.unwrap().header, only_revision(1));
    assert_eq!(written.response_put.unwrap().header, only_revision(2));
    assert_eq!((nested.succeeded, nested.header), (true, only_revision(0)));
    let after = nested.responses[0].response_range.as_ref().unwrap();
    assert_eq!((&after.kvs[0].value, revision(&after.header)), (&bytes("v"), 2));
    Ok(())
}

#[test]
fn read_only_txn_compares_negative_operands_and_skips_the_log() -> Result<()> {
    use CompareResult::{Equal, Greater, Less, NotEqual};
    let (cluster, _gateway, mut client) = start(1)?;
    client.call(&put("k", "v"))?;
    let last_index = cluster.status(0)?.last_index;
    for key in ["k", "absent"] {
        for (result, holds) in [(Equal, false), (Less, false), (Greater, true), (NotEqual, true)] {
            let request = TxnRequest {
                compare: vec![version_is(key, result, -1)],
                ..txn([range_op(get("k"))])
            };
            let response = client.call(&request)?;
            assert_eq!((response.succeeded, response.responses.len()), (holds, usize::from(holds)));
        }
    }
    assert_eq!(cluster.status(0)?.last_index, last_index);
    Ok(())
}

#[test]
fn invalid_requests_get_the_errors_of_etcd_and_change_nothing() -> Result<()> {
    let (_cluster, _gateway, mut client) = start(1)?;
    let puts = [
        (PutRequest { ignore_value: true, ..put("", "v") }, Status::EMPTY_KEY),
        (
            PutRequest { ignore_value: true, ignore_lease: true, lease: 1, ..put("k", "v") },
            Status::VALUE_PROVIDED,
        ),
        (PutRequest { ignore_lease: true, lease: 1, ..put("k", "v") }, Status::LEASE_PROVIDED),
        (PutRequest { ignore_lease: true, ..put("k", "v") }, Status::KEY_NOT_FOUND),
        (PutRequest { lease: 1, ..put("k", "v") }, Status::LEASE_NOT_FOUND),
        (put("k", &"v".repeat((3 << 19) + 1)), Status::REQUEST_TOO_LARGE),
        (put(&"k".repeat(4097), ""), Status::REQUEST_TOO_LARGE),
    ];
    let write = || put_op(put("a", "1"));
    for (request, error) in puts {
        assert_eq!(client.call(&request), Err(error.clone()));
        assert_eq!(client.call(&txn([write(), put_op(request)])), Err(error)); // #18749
    }
    let ranges = [
        (RangeRequest { range_end: bytes("z"), sort_order: 9, ..get("") }, Status::EMPTY_KEY),
        (RangeRequest { sort_order: 9, ..get("k") }, Status::INVALID_SORT_OPTION),
        (RangeRequest { sort_target: 9, ..get("k") }, Status::INVALID_SORT_OPTION),
        (RangeRequest { revision: 9, ..get("k") }, Status::FUTURE_REVISION),
    ];
    for (request, error) in ranges {
        assert_eq!(client.call(&request), Err(error.clone()));
        assert_eq!(client.call(&txn([write(), range_op(request)])), Err(error));
    }
    let reads = |count| vec![range_op(get("k")); count];
    let txns = [
        (txn(vec![range_op(get("")); 129]), Status::TOO_MANY_OPERATIONS),
        (txn([txn_op(txn(reads(128)))]), Status::TOO_MANY_OPERATIONS),
        (
            TxnRequest { compare: vec![Compare::default()], ..txn([write(), write()]) },
            Status::EMPTY_KEY,
        ),
        (TxnRequest { failure: vec![write(), write()], ..txn([]) }, Status::DUPLICATE_KEY),
        (txn([delete_op(delete("a", "b")), write()]), Status::DUPLICATE_KEY),
        (txn([RequestOp::default()]), Status::KEY_NOT_FOUND),
    ];
    for (request, error) in txns {
        assert_eq!(client.call(&request), Err(error));
    }
    assert_eq!(client.call(&delete("", "\0")), Err(Status::EMPTY_KEY));
    assert_eq!(revision(&client.call(&txn(reads(128)))?.header), 1);
    Ok(())
}

#[test]
fn compaction_keeps_its_revision_and_drops_earlier_ones() -> Result<()> {
    let (_cluster, _gateway, mut client) = start(1)?;
    for value in ["2", "3", "4"] {
        client.call(&put("k", value))?;
    }
    assert_eq!(revision(&client.call(&compact(3))?.header), 4);
    let at = |revision| RangeRequest { revision, ..get("k") };
    assert_eq!(client.call(&at(3))?.kvs[0].value, "3");
    assert_eq!(client.call(&at(2)), Err(Status::COMPACTED));
    // See etcd's issue #18667.
    assert_eq!(client.call(&txn([put_op(put("k", "5")), range_op(at(2))])), Err(Status::COMPACTED));
    assert_eq!(client.call(&compact(3)), Err(Status::COMPACTED));
    assert_eq!(client.call(&compact(-1)), Err(Status::COMPACTED));
    assert_eq!(client.call(&compact(5)), Err(Status::FUTURE_REVISION));
    Ok(())
}

#[test]
fn delete_returns_previous_pairs_that_exceed_the_history() -> Result<()> {
    let (cluster, _gateway, mut client) = start(1)?;
    for key in ["a", "b", "c", "d", "e"] {
        client.call(&put(key, &key.repeat(1 << 20)))?;
    }
    cluster.client()?.set_history_limit(1 << 20)?;
    let before = client.call(&get_all())?;
    let response = client.call(&delete("a", "f"))?;
    assert_eq!((revision(&response.header), response.deleted), (7, 5));
    assert!(response.prev_kvs == before.kvs);
    assert_eq!(client.call(&RangeRequest { revision: 6, ..get_all() }), Err(Status::COMPACTED));
    Ok(())
}

#[test]
fn range_that_is_encoded_in_pieces_arrives_whole() -> Result<()> {
    let (_cluster, _gateway, mut client) = start(1)?;
    let sizes = [1 << 20, 0, 1, 1 << 20, 100_000, 1 << 20, (3 << 19) - 1, 1];
    let values: Vec<String> =
        sizes.iter().zip(0..).map(|(size, key)| format!("{key}").repeat(*size)).collect();
    for (key, value) in values.iter().enumerate() {
        client.call(&put(&key.to_string(), value))?;
    }
    let response = client.call(&RangeRequest { limit: 7, ..get_all() })?;
    assert_eq!((revision(&response.header), response.more, response.count), (9, true, 8));
    assert!(
        response
            .kvs
            .iter()
            .map(|pair| &pair.value[..])
            .eq(values[..7].iter().map(String::as_bytes))
    );
    Ok(())
}

#[test]
fn max_txn_ops_applies_to_each_of_the_three_lists() -> Result<()> {
    let cluster = kvstore_testkit::setup::bootstrapped(1)?;
    let gateway = crate::harness::Gateway::start_with(&cluster, &["--max-txn-ops=4096"])?;
    let mut client = gateway.client()?;
    let key = |number| format!("key-{number}");
    let request = |count| TxnRequest {
        compare: (0..4096)
            .map(|number| Compare { key: key(number).into(), ..Compare::default() })
            .collect(),
        success: (0..count).map(|number| put_op(put(&key(number), "value"))).collect(),
        failure: (0..4096).map(|number| range_op(get(&key(number)))).collect(),
    };
    assert_eq!(client.call(&request(4097)), Err(Status::TOO_MANY_OPERATIONS));
    let written = client.call(&request(4096))?;
    assert_eq!(
        (written.succeeded, written.responses.len(), revision(&written.header)),
        (true, 4096, 2)
    );
    let read = client.call(&request(4096))?;
    let pairs =
        read.responses.iter().flat_map(|op| &op.response_range).flat_map(|range| &range.kvs);
    assert_eq!((read.succeeded, pairs.count()), (false, 4096));
    Ok(())
}
