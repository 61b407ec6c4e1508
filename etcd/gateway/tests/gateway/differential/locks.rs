//! Compares the Lock and Election services, in a fixed sequence of calls.

use anyhow::{Context, Result};
use kv_gateway::api::*;
use kvstore_testkit::setup::{self, eventually};
use serde::Serialize;
use serde_json::{Value, json};

use super::server::Server;
use super::{remove_identifiers, to_json};
use crate::harness::{Etcd, Gateway};

/// The responses of one server.
struct Transcript {
    server: Server,
    is_json: bool,
    responses: Vec<Value>,
}

impl Transcript {
    fn call<R: Rpc<Response: Serialize> + Serialize>(&mut self, request: R) -> Result<Value> {
        let mut response = self.server.call(&request, self.is_json)?;
        if let Some(status) = response.get("http_status") {
            response = json!([status, response["code"], response["message"]]);
        }
        self.record(&response);
        Ok(response)
    }

    fn record(&mut self, response: &impl Serialize) {
        let mut response = to_json(response);
        remove_identifiers(&mut response);
        self.responses.push(response);
    }
}

fn transcript(port: u16, is_json: bool) -> Result<Vec<Value>> {
    let mut log = Transcript { server: Server::connect(port)?, is_json, responses: Vec::new() };
    let mut other = Server::connect(port)?.grpc;
    let name = bytes::Bytes::from(format!("primary-{is_json}"));
    for id in [10, 11, -5] {
        log.call(LeaseGrantRequest { id, ttl: 600 })?;
    }
    for (name, lease) in [("job", 10), ("", -5), ("job", 99)] {
        log.call(LockRequest { name: name.into(), lease })?;
    }
    for key in ["job/a", "job/a", ""] {
        log.call(UnlockRequest { key: key.into() })?;
    }
    // The servers choose different ids.
    let key = other.call(&LockRequest { name: "job".into(), lease: 0 })?.key;
    let id = other.call(&RangeRequest { key: key.clone(), ..Default::default() })?.kvs[0].lease;
    assert_eq!(key, format!("job/{id:x}"));
    log.record(&other.call(&LeaseTimeToLiveRequest { id, keys: false })?.granted_ttl);
    log.call(LeaseRevokeRequest { id })?;

    let campaign = |lease, value: &'static str| CampaignRequest {
        name: name.clone(),
        lease,
        value: value.into(),
    };
    log.call(LeaderRequest { name: name.clone() })?;
    log.call(campaign(99, "unknown lease"))?;
    let leader: LeaderKey =
        serde_json::from_value(log.call(campaign(10, "first"))?["leader"].take())?;
    let mut observer = other.open()?;
    other.send(&mut observer, &ObserveRequest { name: name.clone() })?;
    log.record(&other.receive(&mut observer)?);
    let mut second = other.open()?;
    other.send(&mut second, &campaign(11, "second"))?;
    let queued = RangeRequest { key: [&name, &b"/b"[..]].concat().into(), ..Default::default() };
    eventually("the second candidate", || other.call(&queued).ok()?.kvs.pop())?;

    let earlier = LeaderKey { rev: leader.rev - 1, ..leader.clone() };
    for leader in [None, Some(LeaderKey::default()), Some(earlier)] {
        log.call(ProclaimRequest { leader: leader.clone(), value: "rejected".into() })?;
        log.call(ResignRequest { leader })?;
    }
    for lease in [99, 10] {
        log.call(ProclaimRequest {
            leader: Some(LeaderKey { lease, ..leader.clone() }),
            value: "new".into(),
        })?;
    }
    log.record(&other.receive(&mut observer)?);
    log.call(LeaderRequest { name: name.clone() })?;
    log.call(ResignRequest { leader: Some(leader) })?;
    log.record(&other.receive(&mut second)?.context("no response")?);
    log.record(&other.receive(&mut observer)?);

    // Only the header differs, which etcd takes from before the new value.
    log.record(&other.call(&campaign(11, "repeated"))?.leader);
    log.record(&other.receive(&mut observer)?);
    for id in [10, 11, -5] {
        log.call(LeaseRevokeRequest { id })?;
    }
    Ok(log.responses)
}

#[test]
fn locks_and_elections_get_the_same_responses_as_from_etcd() -> Result<()> {
    kvstore_testkit::require_etcd();
    let cluster = setup::bootstrapped(1)?;
    let gateway = Gateway::start(&cluster)?;
    let etcd = Etcd::start(1)?;
    for is_json in [false, true] {
        let ours = transcript(gateway.port(), is_json)?;
        let theirs = transcript(etcd.port(0), is_json)?;
        for (number, (ours, theirs)) in ours.iter().zip(&theirs).enumerate() {
            assert_eq!(ours, theirs, "response {number}, is_json: {is_json}");
        }
    }
    Ok(())
}
