//! Overloads a cluster with valid requests.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvstore_core::types::{ClientId, ClientName};
use kvstore_protocol::client::{RequestBody, RequestError, ResponseBody};
use kvstore_testkit::setup::{PATIENT, eventually, kv, stop};
use rustix::process::Signal;

use super::Target;
use crate::raw::{Raw, get, put, request};

/// The node reads each value only when it can send it, so a client can request far more data than
/// the node could buffer. Requests that cannot even be queued get `Busy`, and the test retries
/// them.
#[test]
fn pipelined_gets_of_a_large_value_all_succeed() -> Result<()> {
    const GETS: u64 = 200;
    let target = Target::new()?;
    target.cluster.client()?.put("large", vec![b'v'; 1 << 20])?;
    target.withstands(|| {
        let (mut raw, _) = Raw::client(target.port())?;
        let gets: Vec<u8> = (0..GETS).flat_map(|id| get(id, "large")).collect();
        raw.send(&gets)?;
        let (withheld, limit) = target.resource("client_withheld_bytes")?;
        ensure!(withheld <= limit, "{withheld} bytes are withheld, {limit} may be");
        let mut answered = 0;
        while answered < GETS {
            let response = raw.response().with_context(|| format!("after {answered} answers"))?;
            match response.body {
                ResponseBody::Value(Some(value)) if value.len() == 1 << 20 => answered += 1,
                ResponseBody::Error(RequestError::Busy { .. }) => {
                    raw.send(&get(response.id, "large"))?
                }
                other => anyhow::bail!("{other:?}"),
            }
        }
        Ok(())
    })
}

/// Opens more named sessions than the limit allows. The excess must get `NoSpace` with a hint.
#[test]
fn named_sessions_over_the_limit_are_rejected() -> Result<()> {
    const BEYOND: u64 = 100;
    let target = Target::new()?;
    let (_, limit) = target.resource("named_sessions")?;
    target.withstands(|| {
        let (mut raw, _) = Raw::client(target.port())?;
        let mut written = 0;
        let mut rejected = 0;
        for first in (0..limit + BEYOND).step_by(512) {
            let numbers = first..(first + 512).min(limit + BEYOND);
            let name = |number: u64| {
                ClientName::new(format!("flood-{number}").as_bytes()).expect("a name")
            };
            let puts = numbers
                .clone()
                .flat_map(|number| put(number, ClientId::Named(name(number)), "k", b"v"));
            raw.send(&puts.collect::<Vec<u8>>())?;
            for _ in numbers {
                match raw.response()?.body {
                    ResponseBody::Written { .. } => written += 1,
                    ResponseBody::Error(RequestError::NoSpace(message))
                        if message.contains("close those") =>
                    {
                        rejected += 1
                    }
                    other => anyhow::bail!("{other:?}"),
                }
            }
        }
        ensure!((written, rejected) == (limit, BEYOND), "{written} written, {rejected} rejected");
        Ok(())
    })
}

/// The followers are stopped, so nothing commits. The leader appends writes up to its limit, and
/// then responds with `Busy`.
///
/// Promise: Resource limits.
#[test]
fn uncommitted_writes_over_the_limit_are_rejected_as_busy() -> Result<()> {
    let target = Target::with(&PATIENT)?;
    let cluster = &target.cluster;
    for node in [1, 2] {
        stop(cluster, node)?;
    }
    let (mut raw, server_hello) = Raw::client(target.port())?;
    let client = |nonce| ClientId::Ephemeral { born: server_hello.cluster_time, nonce };
    let value = vec![b'v'; 1 << 20];
    let puts: Vec<u8> = (0..48).flat_map(|id| put(id, client(id), "flood", &value)).collect();
    let sent = raw.send_for(&puts, Duration::from_secs(1))?;

    let (used, limit) = eventually("the log is full", || {
        target.resource("uncommitted_bytes").ok().filter(|(used, limit)| used >= limit)
    })?;
    ensure!(used < limit + (2 << 20), "{used} uncommitted bytes, at most {limit} are allowed");
    let status = kv(cluster, 0, "--json status --timeout-ms 5000")?.json();
    ensure!(status["nodes"][0]["role"] == "leader", "{status}");
    // On a busy machine the last response may miss the deadline, which makes the outcome unknown,
    // so retry.
    let rejected = eventually("a definite no", || {
        kv(cluster, 0, "--json put k v --timeout-ms 2000")
            .ok()
            .filter(|rejected| rejected.status == 4)
    })?;
    ensure!(rejected.json()["error"] == "busy", "{rejected:?}");
    ensure!(target.growth()? < 160 << 20, "{} bytes", target.growth()?);

    for node in [1, 2] {
        cluster.signal(node, Signal::CONT)?;
    }
    raw.send(&puts[sent..])?;
    raw.send(&request(1000, RequestBody::Status))?;
    let mut written = 0;
    let mut busy = 0;
    for _ in 0..49 {
        match raw.response()?.body {
            ResponseBody::Written { .. } => written += 1,
            ResponseBody::Error(RequestError::Busy { .. }) => busy += 1,
            ResponseBody::Status(_) => {}
            other => anyhow::bail!("{other:?}"),
        }
    }
    ensure!(written >= 15 && written + busy == 48, "{written} written, {busy} busy");
    // Accepted writes stay in the in-memory log. Rejected writes must have been freed.
    let growth = target.growth()?;
    ensure!(growth < (written << 20) + (64 << 20), "{growth} bytes for {written} MiB");
    ensure!(kv(cluster, 1, "put after flood")?.status == 0);
    let view = cluster.status(1)?;
    ensure!(view.term.0 == 1, "the term is {}", view.term);
    Ok(())
}
