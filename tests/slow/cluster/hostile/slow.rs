//! Tests for clients that are deliberately slow to send their hello, to finish a frame, or to read
//! responses.

use std::collections::BTreeSet;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvstore_protocol::client::{Response, ResponseBody};
use kvstore_testkit::setup::{CALM, eventually};
use kvstore_wire::MAX_CLIENT_FRAME_BYTES;
use kvstore_wire::frame::FrameKind;

use super::{Target, processor_time};
use crate::raw::{Raw, client_hello, get, header, put, request};

/// The node must close a slow sender's connection within this time.
const SLOW_SENDER_DEADLINE: Duration = Duration::from_secs(20);
/// The pause between two bytes of a slow sender.
const PAUSE: Duration = Duration::from_millis(50);

/// Sends one byte at a time until the node closes the connection.
fn dribble(raw: &mut Raw, bytes: impl Iterator<Item = u8>) -> Result<()> {
    let began = Instant::now();
    for byte in bytes {
        if raw.is_closed()? {
            return Ok(());
        }
        raw.send(&[byte])?;
        ensure!(
            began.elapsed() < SLOW_SENDER_DEADLINE,
            "the node did not close a slow sender's connection in time"
        );
        // The slowness is the attack.
        thread::sleep(PAUSE);
    }
    raw.rest().map(|_| ())
}

/// Promise: Protection from invalid connections.
#[test]
fn idle_and_slow_handshakes_are_closed() -> Result<()> {
    let target = Target::new()?;
    target.withstands(|| {
        let mut idle: Vec<Raw> =
            (0..20).map(|_| Raw::connect(target.port())).collect::<Result<_>>()?;
        let mut begun = Raw::connect(target.port())?;
        begun.send(&client_hello()[..5])?;
        let mut slow = Raw::connect(target.port())?;
        // A frame with an allowed length that arrives too slowly to finish.
        let endless =
            header(FrameKind::ClientHello, 1 << 10).into_iter().chain(std::iter::repeat(0));
        dribble(&mut slow, endless).context("a slow introduction")?;
        for raw in idle.iter_mut().chain([&mut begun]) {
            raw.rest().context("a silent connection")?;
        }
        Ok(())
    })
}

#[test]
fn unfinished_frame_is_closed_and_buffers_only_the_received_bytes() -> Result<()> {
    const SENDERS: usize = 24;
    const SENT: usize = 64 << 10;
    let target = Target::new()?;
    target.withstands(|| {
        let mut senders = Vec::new();
        for _ in 0..SENDERS {
            let (mut raw, _) = Raw::client(target.port())?;
            raw.send(&header(FrameKind::Request, MAX_CLIENT_FRAME_BYTES))?;
            raw.send(&[0; SENT])?;
            senders.push(raw);
        }
        eventually("the bytes arrive", || {
            (target.resource("client_input_bytes").ok()?.0 as usize > SENT).then_some(())
        })?;
        let growth = target.growth()? as usize;
        ensure!(
            growth < SENDERS * 5 * SENT,
            "{growth} bytes for {} that were sent",
            SENDERS * SENT
        );
        let mut slow = senders.pop().context("there are some")?;
        dribble(&mut slow, std::iter::repeat(0)).context("a slow sender")?;
        senders.iter_mut().try_for_each(|raw| raw.rest().map(|_| ()))
    })
}

#[test]
fn client_that_never_reads_is_throttled_and_closed() -> Result<()> {
    const VALUE_BYTES: usize = 1 << 20;
    let target = Target::new()?;
    target.cluster.client()?.put("large", vec![b'v'; VALUE_BYTES])?;
    target.withstands(|| {
        let gets: Vec<u8> = (0..200_000).flat_map(|id| get(id, "large")).collect();
        let began = Instant::now();
        let mut greedy: Vec<Raw> = Vec::new();
        for _ in 0..3 {
            let (mut raw, _) = Raw::client(target.port())?;
            let taken = raw.send_for(&gets, Duration::from_millis(300))?;
            ensure!(taken < gets.len(), "the node took all {taken} bytes of requests");
            greedy.push(raw);
        }
        let mut most = 0;
        let mut all_are_closed = || {
            most = target.growth().ok()?.max(most);
            (target.resource("client_connections").ok()?.0 <= 2).then_some(())
        };
        // The node's timeout restarts once if the first responses were sent while it was running,
        // so wait twice.
        eventually("the clients that do not read are closed", &mut all_are_closed)
            .or_else(|_| {
                eventually(
                    "the clients that do not read are closed, after all",
                    &mut all_are_closed,
                )
            })
            .with_context(|| format!("after {:?}", began.elapsed()))?;
        // The allowance covers the output limit per client, the output limit for all clients, and
        // allocator overhead.
        ensure!(most < 48 << 20, "{most} bytes for three clients");
        Ok(())
    })
}

/// The client sends three times the limit of pending requests before it reads anything. It must
/// still get exactly one response to each.
#[test]
fn client_that_reads_late_gets_all_responses_within_the_request_limit() -> Result<()> {
    const WRITES: u64 = 3000;
    let target = Target::new()?;
    let (_, limit) = target.resource("client_requests")?;
    ensure!(limit < WRITES, "the limit of {limit} pending requests is too high for this test");
    target.withstands(|| {
        let (mut raw, server_hello) = Raw::client(target.port())?;
        let client = |nonce| kvstore_core::types::ClientId::Ephemeral {
            born: server_hello.cluster_time,
            nonce,
        };
        let puts: Vec<u8> = (0..WRITES).flat_map(|id| put(id, client(id), "k", b"v")).collect();
        raw.send(&puts)?;
        let (waiting, _) = target.resource("client_requests")?;
        ensure!(waiting <= limit, "{waiting} requests wait, at most {limit} may");
        let mut answered = BTreeSet::new();
        for _ in 0..WRITES {
            let Response { id, body, .. } = raw.response()?;
            ensure!(matches!(body, ResponseBody::Written { .. }), "{id}: {body:?}");
            answered.insert(id);
        }
        ensure!(answered.len() as u64 == WRITES, "{} of {WRITES} were answered", answered.len());
        Ok(())
    })
}

#[test]
fn half_close_ends_the_connection_without_spinning() -> Result<()> {
    let target = Target::new()?;
    target.withstands(|| {
        for said in [Vec::new(), client_hello(), client_hello()[..7].to_vec()] {
            let mut raw = Raw::connect(target.port())?;
            raw.send(&said)?;
            raw.close_half()?;
            raw.rest().context("half closed")?;
        }
        let (mut raw, _) = Raw::client(target.port())?;
        raw.send(&request(1, kvstore_protocol::client::RequestBody::Status))?;
        raw.close_half()?;
        raw.rest().context("half closed after a request")?;
        Ok(())
    })?;
    let before = processor_time(&target.cluster, 0)?;
    thread::sleep(Duration::from_secs(1)); // the measurement period
    let spent = processor_time(&target.cluster, 0)? - before;
    ensure!(spent < Duration::from_millis(500), "an idle node spent {spent:?} of a second");
    Ok(())
}

#[test]
fn reset_in_each_state_of_the_protocol_is_cleaned_up() -> Result<()> {
    let target = Target::new()?;
    target.cluster.client()?.put("large", vec![b'v'; 1 << 20])?;
    target.withstands(|| {
        for round in 0..20 {
            Raw::connect(target.port())?.reset()?;
            for said in [client_hello(), client_hello()[..6].to_vec()] {
                let mut raw = Raw::connect(target.port())?;
                raw.send(&said)?;
                raw.reset()?;
            }
            let (raw, _) = Raw::client(target.port())?;
            raw.reset()?;
            let (mut raw, server_hello) = Raw::client(target.port())?;
            let client = kvstore_core::types::ClientId::Ephemeral {
                born: server_hello.cluster_time,
                nonce: round,
            };
            let write = put(1, client, "reset", b"v");
            raw.send(&write[..20])?;
            raw.reset()?;
            for asked in [write, (0..20).flat_map(|id| get(id, "large")).collect()] {
                let (mut raw, _) = Raw::client(target.port())?;
                raw.send(&asked)?;
                raw.reset()?;
            }
        }
        Ok(())
    })
}

/// Many clients each send most of a frame. At the memory limit, the node closes the connection
/// whose frame started first.
///
/// Promise: Resource limits.
#[test]
fn unfinished_frames_stay_within_the_total_input_limit() -> Result<()> {
    const SENT: usize = 2 << 20;
    let target = Target::with(&[&CALM[..], &["--max-memory-bytes", "8589934592"]].concat())?;
    let (_, limit) = target.resource("all_clients_input_bytes")?;
    let crowd = limit as usize / SENT + 40;
    target.withstands(|| {
        let mut senders = Vec::new();
        for _ in 0..crowd {
            let (mut raw, _) = Raw::client(target.port())?;
            raw.send(&header(FrameKind::Request, MAX_CLIENT_FRAME_BYTES))?;
            raw.send(&vec![0; SENT])?;
            senders.push(raw);
        }
        let (used, _) = target.resource("all_clients_input_bytes")?;
        ensure!(used <= limit, "{used} bytes of at most {limit}");
        eventually("the first one is closed", || senders[0].is_closed().ok()?.then_some(()))?;
        ensure!(!senders[crowd - 1].is_closed()?, "the newest connection was closed too");
        Ok(())
    })
}
