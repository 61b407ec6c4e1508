//! Tests how much memory clients can make a node use.

use std::time::Duration;

use anyhow::{Result, ensure};
use kvstore_protocol::client::{KeyRange, Range, RequestBody, Txn};
use kvstore_testkit::setup::{CALM, eventually};

use super::Target;
use crate::raw::{Raw, request};

#[test]
fn connections_that_never_read_share_the_value_that_they_request() -> Result<()> {
    const CONNECTIONS: u64 = 8;
    const VALUE_BYTES: u64 = 100_000;
    /// The requests of each connection. Their responses would take 240 MB if each had a copy of the
    /// value.
    const REQUESTS: u64 = 300;
    let range = Range::new(KeyRange::key("large"));
    for body in [
        RequestBody::Get { key: "large".into(), stale: false },
        RequestBody::Range { range: range.clone(), stale: false },
        RequestBody::Read { txn: Txn::default().then(range), stale: false },
    ] {
        let target = Target::with(&[&CALM[..], &["--max-memory-bytes", "17179869184"]].concat())?;
        target.cluster.client()?.put("large", vec![b'v'; VALUE_BYTES as usize])?;
        let requests: Vec<u8> = (0..REQUESTS).flat_map(|id| request(id, body.clone())).collect();
        let mut greedy = Vec::new();
        for _ in 0..CONNECTIONS {
            let (mut raw, _) = Raw::client(target.port())?;
            raw.send_for(&requests, Duration::from_secs(1))?;
            greedy.push(raw);
        }
        eventually("the responses are withheld", || {
            let (withheld, _) = target.resource("all_clients_withheld_bytes").ok()?;
            let is_served = target.resource("waiting_reads").ok()?.0 == 0;
            (is_served && withheld > CONNECTIONS * 50 * VALUE_BYTES).then_some(())
        })?;
        let growth = target.growth()?;
        // The output buffers and the waiting responses take 10 to 18 MiB, which varies by whole
        // huge pages.
        ensure!(growth <= CONNECTIONS * REQUESTS * VALUE_BYTES / 8, "{growth} bytes for {body:?}");
    }
    Ok(())
}
