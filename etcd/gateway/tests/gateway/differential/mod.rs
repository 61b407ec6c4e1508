//! Sends the same random requests to a gateway and to etcd, and requires equal responses.
//!
//! Both responses are compared in their JSON form, without cluster ids, member ids, terms and
//! remaining TTLs. `rules` lists every other difference that is allowed, and the test prints how
//! often each one occurred. `DIFFERENTIAL_REQUESTS` sets the number of requests, and
//! `DIFFERENTIAL_SEED` selects them.

pub(crate) mod generator;
mod large;
mod locks;
mod rules;
mod server;
mod spellings;
mod users;
mod watches;

use std::collections::BTreeMap;
use std::env;

use anyhow::{Context, Result, ensure};
use generator::Generator;
use kv_gateway::api::{
    LeaseGrantRequest, LeaseRevokeRequest, RangeRequest, Request, Rpc, TxnRequest,
};
use kvstore_testkit::setup::{self, CALM};
use serde::Serialize;
use serde_json::Value;
use server::Server;
use watches::Watches;

use crate::harness::{Etcd, Gateway};

const DEFAULT_REQUESTS: u64 = 3000;
/// The number of random requests during which one watch stream stays open.
const REQUESTS_PER_STREAM: usize = 250;

/// Promise: The same responses as etcd.
#[test]
fn random_requests_get_the_same_responses_as_from_etcd() -> Result<()> {
    kvstore_testkit::require_etcd();
    let requests = variable("DIFFERENTIAL_REQUESTS", DEFAULT_REQUESTS)?;
    let seed = variable("DIFFERENTIAL_SEED", 1)?;
    let cluster = setup::bootstrapped_with(1, &[&CALM[..], &["--unsafe-no-fsync"]].concat())?;
    let gateway = Gateway::start(&cluster)?;
    // The shortest TTL depends on the election timeout, so etcd gets that of `CALM`.
    let etcd = Etcd::start_with(1, &["--election-timeout=4000"], None)?;
    let mut run = Run {
        gateway: Server::connect(gateway.port())?,
        etcd: Server::connect(etcd.port(0))?,
        generator: Generator::new(seed),
        requests: 0,
        counts: BTreeMap::new(),
    };
    while run.requests < requests {
        run.round().with_context(|| {
            format!(
                "request {} failed. Replay it with:\nDIFFERENTIAL_SEED={seed} \
                 DIFFERENTIAL_REQUESTS={requests} cargo test --workspace --test gateway \
                 differential",
                run.requests
            )
        })?;
    }
    println!("seed {seed}: {} requests", run.requests);
    run.counts.iter().for_each(|(name, count)| println!("{count:>8}  {name}"));
    Ok(())
}

fn variable(name: &str, default: u64) -> Result<u64> {
    env::var(name)
        .map_or(Ok(default), |text| text.parse().with_context(|| format!("{name} is not a number")))
}

/// The two servers, which hold the same data between any two requests.
struct Run {
    gateway: Server,
    etcd: Server,
    generator: Generator,
    requests: u64,
    /// How often each method, error and rule occurred.
    counts: BTreeMap<String, u64>,
}

impl Run {
    /// Opens a watch stream, sends random requests, and compares the responses and the events.
    fn round(&mut self) -> Result<()> {
        let mut watches = Watches::open(self)?;
        for _ in 0..REQUESTS_PER_STREAM {
            match self.generator.request() {
                Request::Range(request) => {
                    let mut for_etcd = request.clone();
                    self.rewrite_range(&mut for_etcd, false);
                    self.exchange(&request, &for_etcd).map(drop)
                }
                Request::Put(request) => self.compare(request),
                Request::DeleteRange(request) => self.compare(request),
                Request::Txn(request) => {
                    let mut for_etcd = request.clone();
                    self.rewrite_txn(&mut for_etcd);
                    self.exchange(&request, &for_etcd).map(drop)
                }
                Request::Compact(request) => {
                    // etcd looks up `prev_kv` when it sends an event, so a compaction must not
                    // overtake that.
                    watches.compare_events(self)?;
                    if self.exchange(&request, &request)?[0]["error"].is_null() {
                        self.generator.compacted = request.revision;
                    }
                    Ok(())
                }
                Request::LeaseGrant(request) if generator::is_temporary(&request) => {
                    self.grant_and_revoke(request)
                }
                Request::LeaseGrant(request) => self.compare(request),
                Request::LeaseRevoke(request) => self.compare(request),
                Request::LeaseKeepAlive(request) => self.compare(request),
                Request::LeaseTimeToLive(request) => self.compare(request),
                Request::LeaseLeases(request) => self.compare(request),
                other => unreachable!("the generator does not make {other:?}"),
            }?;
        }
        watches.close(self)
    }

    fn rewrite_range(&mut self, range: &mut RangeRequest, is_in_txn: bool) {
        for rule in rules::REWRITES {
            if (rule.apply)(range, is_in_txn) {
                self.count(format!("rule: {}", rule.name), 1);
            }
        }
    }

    fn rewrite_txn(&mut self, txn: &mut TxnRequest) {
        for operation in txn.success.iter_mut().chain(&mut txn.failure) {
            if let Some(range) = &mut operation.request_range {
                self.rewrite_range(range, true);
            } else if let Some(nested) = &mut operation.request_txn {
                self.rewrite_txn(nested);
            }
        }
    }

    /// Compares a grant whose lease must not stay, because it would expire or has a different id in
    /// each server.
    fn grant_and_revoke(&mut self, request: LeaseGrantRequest) -> Result<()> {
        let responses = self.exchange(&request, &request)?;
        for (server, response) in [&mut self.gateway, &mut self.etcd].into_iter().zip(responses) {
            // The result does not matter, because the lease may have expired already.
            server.call(&LeaseRevokeRequest { id: number(&response["ID"]) }, false)?;
        }
        Ok(())
    }

    fn compare<R: Rpc<Response: Serialize> + Serialize + Clone>(
        &mut self,
        request: R,
    ) -> Result<()> {
        self.exchange(&request, &request).map(drop)
    }

    /// Sends a request to both servers and compares the responses. Returns the gateway's and then
    /// etcd's.
    fn exchange<R: Rpc<Response: Serialize> + Serialize + Clone>(
        &mut self,
        message: &R,
        for_etcd: &R,
    ) -> Result<[Value; 2]> {
        let is_json = self.generator.percent(15);
        self.requests += 1;
        self.count(format!("{}: {:?}", if is_json { "JSON" } else { "gRPC" }, R::METHOD), 1);
        let request = message.clone().into();
        let ours = self.gateway.call(message, is_json)?;
        if self.is_intended_rejection(&request, &ours) {
            return Ok([ours, Value::Null]);
        }
        let theirs = self.etcd.call(for_etcd, is_json)?;
        self.generator.revision =
            self.generator.revision.max(number(&theirs["header"]["revision"]));
        if let Some(error) = theirs["error"].as_str() {
            self.count(format!("error: {error}"), 1);
        }
        self.require_equal(&request, ours.clone(), theirs.clone()).with_context(|| {
            format!("{:?} (JSON: {is_json}) {:.3000}", R::METHOD, to_json(message).to_string())
        })?;
        Ok([ours, theirs])
    }

    /// Returns whether a rule allows the gateway to reject `request` with `response` although etcd
    /// would not.
    fn is_intended_rejection(&mut self, request: &Request, response: &Value) -> bool {
        let rule = rules::REJECTIONS.iter().find(|rule| (rule.applies)(request, response));
        rule.inspect(|rule| self.count(format!("rule: {}", rule.name), 1)).is_some()
    }

    /// Fails if two responses differ by more than the rules allow.
    fn require_equal(
        &mut self,
        request: &Request,
        mut ours: Value,
        mut theirs: Value,
    ) -> Result<()> {
        remove_identifiers(&mut ours);
        remove_identifiers(&mut theirs);
        for rule in rules::ADJUSTMENTS {
            if ours != theirs && (rule.apply)(request, &self.generator, &mut ours, &mut theirs) {
                self.count(format!("rule: {}", rule.name), 1);
            }
        }
        ensure!(ours == theirs, "the responses differ\ngateway: {ours}\netcd:    {theirs}");
        Ok(())
    }

    fn count(&mut self, name: String, count: u64) {
        *self.counts.entry(name).or_default() += count;
    }
}

fn to_json(message: &impl Serialize) -> Value {
    serde_json::to_value(message).expect("every message has a JSON form")
}

/// Reads a 64-bit field, which is a string in JSON, and is omitted if it is 0.
fn number(field: &Value) -> i64 {
    field.as_str().map_or(0, |text| text.parse().expect("a number"))
}

/// Removes the fields in which any two etcd clusters would differ too.
fn remove_identifiers(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(remove_identifiers),
        Value::Object(fields) => {
            fields.retain(|name, _| {
                !["cluster_id", "member_id", "raft_term"].contains(&name.as_str())
            });
            if let (Some(granted), Some(remaining)) = (fields.get("grantedTTL"), fields.get("TTL"))
                && (1..=number(granted)).contains(&number(remaining))
            {
                fields.remove("TTL");
            }
            fields.values_mut().for_each(remove_identifiers);
        }
        _ => {}
    }
}
