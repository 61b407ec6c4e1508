//! Tests that the gateway hides the older part of an automatic history from a newer user.

use std::fs;

use anyhow::{Context, Result, ensure};
use kv_gateway::api::{
    RangeRequest, RequestOp, Status, TxnRequest, WatchCreateRequest, WatchRequest, WatchResponse,
};
use kvstore_local_cluster::Cluster;
use kvstore_testkit::setup::{bootstrapped, eventually, kv};
use kvstore_wire::layout::to_bytes;

use super::Protected;
use crate::session::Session;
use crate::snapshots::{put, restore_kvstore, revision};

/// The size of the checksum that ends a backup, in bytes.
const CHECKSUM_BYTES: usize = 32;

/// Starts a node whose revisions move into the older part after a millisecond instead of ten
/// minutes. No command sets that age, so this edits the limits of the history in a backup.
fn start_with_short_recent_part() -> Result<Cluster> {
    let cluster = bootstrapped(1)?;
    let file = cluster.directory().join("backup");
    ensure!(kv(&cluster, 0, &format!("backup {}", file.display()))?.status == 0);
    let mut bytes = fs::read(&file)?;
    let [usual, short] = [600_000_u64, 1].map(|age_ms| to_bytes(&(u64::MAX, age_ms)));
    let at = bytes.windows(usual.len()).position(|it| *it == usual[..]).context("no limits")?;
    bytes[at..at + short.len()].copy_from_slice(&short);
    fs::write(&file, &bytes[..bytes.len() - CHECKSUM_BYTES])?;
    Ok(restore_kvstore(&file, &["--skip-hash-check"])?.0)
}

/// Watches the key `k`, and returns the first response that has events or ends the watch.
fn watch_from(session: &mut Session, start_revision: i64) -> Result<WatchResponse> {
    let create = WatchCreateRequest { key: "k".into(), start_revision, ..Default::default() };
    let request = WatchRequest { create_request: Some(create), ..Default::default() };
    let mut stream = session.start(&request)?;
    loop {
        let response = session.client.receive(&mut stream)?.context("the stream has ended")?;
        if response.canceled || !response.events.is_empty() {
            return Ok(response);
        }
    }
}

#[test]
fn older_part_of_the_history_is_compacted_for_a_newer_user() -> Result<()> {
    let mut protected = Protected::new(start_with_short_recent_part()?, &[])?;
    let old = revision(protected.root.call(&put("k", "secret", 0))?.header);
    protected.root.call(&put("k", "public", 0))?;
    let mut app = protected.user("app", &["readwrite a z"])?;
    let root = &mut protected.root;
    let read = RangeRequest { key: "k".into(), revision: old, ..Default::default() };
    // Only a log entry moves revisions into the older part.
    let error = eventually("a revision in the older part", || {
        root.run("put other value").ok()?;
        app.call(&read).err()
    })?;
    assert_eq!(error, Status::COMPACTED);
    assert_eq!(root.call(&read)?.kvs[0].value, "secret");

    let reading = RequestOp { request_range: Some(read.into()), ..Default::default() };
    let writing = RequestOp { request_put: Some(put("copy", "", 0).into()), ..Default::default() };
    for success in [vec![reading.clone()], vec![reading, writing]] {
        let txn = TxnRequest { success, ..Default::default() };
        assert_eq!(app.call(&txn).err(), Some(Status::COMPACTED));
        root.call(&txn)?;
    }

    assert!(!watch_from(root, old)?.events.is_empty());
    let ended = watch_from(&mut app, old)?;
    assert!(ended.events.is_empty() && ended.compact_revision > old, "{ended:?}");
    Ok(())
}
