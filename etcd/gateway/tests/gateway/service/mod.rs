//! Tests the unary calls and keep-alive streams.

mod kv;
mod leases;
mod members;
mod outages;
mod range_stream;
mod scheduling;

use anyhow::Result;
use bytes::Bytes;
use kv_gateway::api::{
    KeyValue, LeaseGrantRequest, PutRequest, RangeRequest, RequestOp, ResponseHeader, TxnRequest,
};
use kvstore_etcd_testkit::grpc_client::GrpcClient;
use kvstore_local_cluster::Cluster;
use kvstore_testkit::setup::bootstrapped;
use rustix::process::Signal;

use crate::harness::Gateway;

/// Starts a cluster of `nodes` nodes that node 1 leads, a gateway, and a client of it.
fn start(nodes: usize) -> Result<(Cluster, Gateway, GrpcClient)> {
    let cluster = bootstrapped(nodes)?;
    let gateway = Gateway::start(&cluster)?;
    let client = gateway.client()?;
    Ok((cluster, gateway, client))
}

fn kill(cluster: &mut Cluster, node: usize) -> Result<()> {
    cluster.signal(node, Signal::KILL)?;
    cluster.wait_for_exit(node)?;
    Ok(())
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn put(key: &str, value: &str) -> PutRequest {
    PutRequest { key: bytes(key), value: bytes(value), ..PutRequest::default() }
}

fn get(key: &str) -> RangeRequest {
    RangeRequest { key: bytes(key), ..RangeRequest::default() }
}

fn get_all() -> RangeRequest {
    RangeRequest { range_end: bytes("\0"), ..get("\0") }
}

fn grant(id: i64, ttl: i64) -> LeaseGrantRequest {
    LeaseGrantRequest { id, ttl }
}

fn put_op(request: PutRequest) -> RequestOp {
    RequestOp { request_put: Some(request.into()), ..RequestOp::default() }
}

fn range_op(request: RangeRequest) -> RequestOp {
    RequestOp { request_range: Some(request.into()), ..RequestOp::default() }
}

fn txn(success: impl Into<Vec<RequestOp>>) -> TxnRequest {
    TxnRequest { success: success.into(), ..TxnRequest::default() }
}

fn revision(header: &Option<ResponseHeader>) -> i64 {
    header.as_ref().expect("every response has a header").revision
}

fn keys(pairs: &[KeyValue]) -> Vec<&str> {
    pairs.iter().map(|pair| std::str::from_utf8(&pair.key).expect("the keys are text")).collect()
}
