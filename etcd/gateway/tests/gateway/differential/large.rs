//! Compares results that exceed one response of a node, which random requests are too small to
//! reach.

use anyhow::{Result, ensure};
use bytes::Bytes;
use kv_gateway::api::*;
use kvstore_testkit::setup::{self, CALM};
use serde::Serialize;

use super::remove_identifiers;
use super::server::Server;
use crate::harness::{Etcd, Gateway};

/// Sends `request` to both servers, and requires equal responses that are not errors.
fn compare<R: Rpc<Response: Serialize> + Serialize>(
    servers: &mut [Server; 2],
    request: &R,
    is_json: bool,
) -> Result<()> {
    let [ours, theirs] = servers.each_mut().map(|server| server.call(request, is_json));
    let [ours, theirs] = [ours?, theirs?].map(|mut response| {
        remove_identifiers(&mut response);
        // etcd lists the keys of a lease in the order of a hash map.
        if let Some(keys) = response.get_mut("keys").and_then(|keys| keys.as_array_mut()) {
            keys.sort_by(|a, b| a.as_str().cmp(&b.as_str()));
        }
        response
    });
    ensure!(
        ours == theirs && ours["error"].is_null(),
        "gateway: {:.500}\netcd: {:.500}",
        ours.to_string(),
        theirs.to_string()
    );
    Ok(())
}

fn put(key: impl Into<Bytes>, value: impl Into<Bytes>, lease: i64) -> RequestOp {
    let put = PutRequest {
        key: key.into(),
        value: value.into(),
        lease,
        prev_kv: true,
        ..PutRequest::default()
    };
    RequestOp { request_put: Some(put.into()), ..RequestOp::default() }
}

fn txn(success: impl IntoIterator<Item = RequestOp>) -> TxnRequest {
    TxnRequest { success: success.into_iter().collect(), ..TxnRequest::default() }
}

#[test]
fn results_above_3_mib_are_the_same_as_from_etcd() -> Result<()> {
    kvstore_testkit::require_etcd();
    let cluster = setup::bootstrapped_with(1, &[&CALM[..], &["--unsafe-no-fsync"]].concat())?;
    let gateway = Gateway::start(&cluster)?;
    let etcd = Etcd::start(1)?;
    let servers = &mut [Server::connect(gateway.port())?, Server::connect(etcd.port(0))?];
    let all = RangeRequest { key: "a".into(), range_end: "z".into(), ..RangeRequest::default() };
    let read = |range: &RangeRequest| RequestOp {
        request_range: Some(range.clone().into()),
        ..RequestOp::default()
    };
    let newest = RangeRequest {
        sort_target: SortTarget::Mod as i32,
        sort_order: SortOrder::Descend as i32,
        limit: 1,
        ..all.clone()
    };
    let delete = DeleteRangeRequest { key: "c".into(), range_end: "z".into(), prev_kv: true };
    for is_json in [false, true] {
        for key in ["a", "b", "c", "d", "e", "f", "g"] {
            compare(servers, &txn([put(key, key.repeat(900_000), 0)]), false)?;
        }
        compare(servers, &txn([read(&all)]), is_json)?;
        let one_key = DeleteRangeRequest { key: "b".into(), range_end: "c".into(), prev_kv: true };
        let deletion =
            RequestOp { request_delete_range: Some(one_key.into()), ..RequestOp::default() };
        let nested = RequestOp {
            request_txn: Some(txn([deletion, read(&all)]).into()),
            ..RequestOp::default()
        };
        compare(
            servers,
            &txn([put("a", "new", 0), read(&newest), nested, put("h", "later", 0)]),
            is_json,
        )?;
        compare(servers, &delete, is_json)?;
    }

    compare(servers, &LeaseGrantRequest { id: 7, ttl: 600 }, false)?;
    for batch in 0..8 {
        compare(
            servers,
            &txn((0..100).map(|number| put(format!("{batch}{number:04000}"), "", 7))),
            false,
        )?;
    }
    compare(servers, &LeaseTimeToLiveRequest { id: 7, keys: true }, false)
}
