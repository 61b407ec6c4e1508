//! Waiters of the Lock and Election services on real connections.

use anyhow::{Context, Result};
use kv_gateway::api::{Code, LeaseGrantRequest, LockRequest, RangeRequest, UnlockRequest};
use kvstore_testkit::setup::{self, eventually};

use super::json::Http;
use crate::harness::Gateway;

const WAITERS: usize = 256;

#[test]
fn waiters_let_their_connection_unlock_and_leave_when_it_closes() -> Result<()> {
    let cluster = setup::bootstrapped(1)?;
    let gateway = Gateway::start(&cluster)?;
    let mut client = gateway.client()?;
    let mut other = gateway.client()?;
    let mut wait_for_queue = |count: usize| {
        let queue = RangeRequest {
            key: "job/".into(),
            range_end: "job0".into(),
            count_only: true,
            ..Default::default()
        };
        eventually("the queue's length", || {
            other.call(&queue).ok().filter(|range| range.count == count as i64)
        })
    };
    let lock = LockRequest { name: "job".into(), lease: 0 };
    let held = client.call(&lock)?;

    let mut json = Http::connect(&gateway)?;
    json.send("POST /v3/lock/lock", "localhost", r#"{"name":"am9i"}"#)?;
    wait_for_queue(2)?;
    let mut waiters = Vec::new();
    for id in 1..=WAITERS as i64 {
        client.call(&LeaseGrantRequest { id, ttl: 600 })?;
        let mut waiter = client.open()?;
        client.send(&mut waiter, &LockRequest { lease: id, ..lock.clone() })?;
        waiters.push(waiter);
    }
    wait_for_queue(2 + WAITERS)?;
    let mut overdue = client.open_with(&[("grpc-timeout", "100m")])?;
    client.send(&mut overdue, &lock)?;
    assert_eq!(client.receive(&mut overdue).unwrap_err().code, Code::DEADLINE_EXCEEDED);

    drop(json);
    // Dropping a call resets its stream.
    waiters.pop();
    client.call(&UnlockRequest { key: held.key })?;
    assert_eq!(client.receive(&mut waiters[0])?.context("no response")?.key, "job/1");
    wait_for_queue(WAITERS - 1)?;
    drop((waiters, overdue, client));
    wait_for_queue(1).map(drop)
}
