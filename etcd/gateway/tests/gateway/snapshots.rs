//! Moves data from a real etcd to kvstore and back, through etcd's snapshot file.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::{env, fs};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use kv_gateway::api::*;
use kvstore_etcd_testkit::grpc_client::GrpcClient;
use kvstore_local_cluster::Cluster;
use kvstore_testkit::require_etcd;
use kvstore_testkit::setup::{self, ProcessOutput, bootstrapped};
use kvstore_wire::{MAX_KEY_BYTES, USUAL_REQUEST_BYTES};
use rustix::process::Signal;
use tempfile::TempDir;

use crate::harness::{Etcd, Gateway, kill_leader};
use crate::session::Session;

/// The number of keys in the round trip, unless `SNAPSHOT_KEYS` is set. It needs two levels of
/// branches.
const DEFAULT_KEYS: usize = 4000;

/// Runs a program with the space-separated arguments in `words`, and requires it to succeed.
pub(crate) fn run(program: &str, words: &str) -> Result<ProcessOutput> {
    let mut command = Command::new(program);
    command.args(words.split(' '));
    let output = setup::run(command, b"")?;
    ensure!(output.status == 0, "{program} {words}: {output:?}");
    Ok(output)
}

pub(crate) fn save(url: &str, file: &Path) -> Result<()> {
    run("etcdctl", &format!("--endpoints {url} snapshot save {}", file.display())).map(drop)
}

fn inspect(file: &Path, stdin: &[u8]) -> Result<ProcessOutput> {
    let mut command = Command::new(setup::program());
    command.args(["inspect", "--json"]).arg(file);
    setup::run(command, stdin)
}

/// Restores a single node from `file`, and starts it. Also returns the report of the restore.
pub(crate) fn restore_kvstore(file: &Path, options: &[&str]) -> Result<(Cluster, String)> {
    let mut cluster = setup::prepared(1)?;
    let mut command = Command::new(setup::program());
    command.arg("restore").arg(file).args(options).args(cluster.command(0).get_args());
    let output = setup::run(command, b"")?;
    ensure!(output.status == 0, "{output:?}");
    cluster.start(0)?;
    Ok((cluster, output.text().to_owned()))
}

/// Checks `file` with etcd's tool, restores it into a directory next to it, and starts etcd there.
fn restore_etcd(file: &Path) -> Result<Etcd> {
    let (file, directory) = (file.display(), file.with_extension("etcd").display().to_string());
    run("etcdutl", &format!("snapshot status {file}"))?;
    run("etcdutl", &format!("snapshot restore {file} --data-dir {directory}"))?;
    Etcd::start_with(1, &["--data-dir", &directory], None)
}

pub(crate) fn put(key: impl Into<Bytes>, value: impl Into<Bytes>, lease: i64) -> PutRequest {
    PutRequest { key: key.into(), value: value.into(), lease, ..Default::default() }
}

pub(crate) fn delete(key: &'static str, range_end: &'static str) -> DeleteRangeRequest {
    DeleteRangeRequest { key: key.into(), range_end: range_end.into(), ..Default::default() }
}

pub(crate) fn revision(header: Option<ResponseHeader>) -> i64 {
    header.expect("every response has a header").revision
}

/// Watches all keys from `start_revision`, and returns the first response that has events or ends
/// the watch.
pub(crate) fn resume_watch(client: &mut GrpcClient, start_revision: i64) -> Result<WatchResponse> {
    let create = WatchCreateRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        start_revision,
        ..Default::default()
    };
    let mut stream = client.open()?;
    client
        .send(&mut stream, &WatchRequest { create_request: Some(create), ..Default::default() })?;
    loop {
        let response = client.receive(&mut stream)?.context("the stream has ended")?;
        if response.canceled || !response.events.is_empty() {
            return Ok(response);
        }
    }
}

/// All pairs, and the id and TTL of all leases.
#[derive(PartialEq)]
pub(crate) struct Contents {
    pub(crate) pairs: Vec<KeyValue>,
    leases: Vec<(i64, i64)>,
}

impl Contents {
    pub(crate) fn read(client: &mut GrpcClient) -> Result<Self> {
        let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        let mut leases = Vec::new();
        for LeaseStatus { id } in client.call(&LeaseLeasesRequest {})?.leases {
            leases
                .push((id, client.call(&LeaseTimeToLiveRequest { id, keys: false })?.granted_ttl));
        }
        leases.sort_unstable();
        Ok(Self { pairs: client.call(&all)?.kvs, leases })
    }
}

/// Writes `keys` keys, 100 in each revision and with one lease. Every third revision is then
/// written again.
fn fill(client: &mut GrpcClient, keys: usize) -> Result<()> {
    let batches = 0..keys.div_ceil(100);
    for (step, batch) in batches.clone().chain(batches.step_by(3)).enumerate() {
        let lease = (batch as i64 + 1) * if batch % 2 == 0 { 1 } else { -1 };
        if step == batch {
            client.call(&LeaseGrantRequest { id: lease, ttl: 7200 + lease.abs() })?;
        }
        // The order of the keys differs from that of their revisions.
        let put =
            |number| put(format!("key/{}/{batch}", number % 100), format!("{step:100}"), lease);
        let operation =
            |number| RequestOp { request_put: Some(put(number).into()), ..Default::default() };
        let success = (100 * batch..keys.min(100 * batch + 100)).map(operation).collect();
        client.call(&TxnRequest { success, ..Default::default() })?;
    }
    Ok(())
}

/// Promise: Snapshots move between etcd and kvstore.
#[test]
fn pairs_and_leases_are_equal_after_a_move_from_etcd_and_back() -> Result<()> {
    require_etcd();
    let keys = env::var("SNAPSHOT_KEYS").map_or(Ok(DEFAULT_KEYS), |keys| keys.parse())?;
    let etcd = Etcd::start(1)?;
    let directory = TempDir::new()?;
    let from_etcd = directory.path().join("in.db");
    let from_kvstore = directory.path().join("out.db");
    let mut client = etcd.client()?;
    fill(&mut client, keys)?;
    for (id, ttl) in [(i64::MIN, 9_000_000_000), (i64::MAX, 7200)] {
        client.call(&LeaseGrantRequest { id, ttl })?;
    }
    client.call(&put("\0", vec![0xFF; 1_500_000], i64::MIN))?;
    client.call(&put(vec![0xFF; MAX_KEY_BYTES], "", 0))?;
    let compacted = revision(client.call(&put("deleted", "", 0))?.header);
    client.call(&CompactionRequest { revision: compacted - 3, physical: true })?;
    client.call(&delete("deleted", ""))?;
    let original = Contents::read(&mut client)?;
    assert_eq!((original.pairs.len(), original.leases.len()), (keys + 2, keys.div_ceil(100) + 2));
    save(&etcd.url(0), &from_etcd)?;
    drop(etcd);

    let (cluster, report) = restore_kvstore(&from_etcd, &[])?;
    assert!(!report.contains("WARNING") && report.contains("no history limit"), "{report}");
    let gateway = Gateway::start(&cluster)?;
    let mut client = gateway.client()?;
    assert!(Contents::read(&mut client)? == original);

    // Add what etcd cannot have: its default limit on a value is lower, and its revisions are
    // small.
    cluster.client()?.put("l", vec![1; USUAL_REQUEST_BYTES - 1])?;
    client.call(&put("last", "", 0))?;
    let last_revision = revision(client.call(&delete("last", ""))?.header);
    let changed = Contents::read(&mut client)?;
    assert!(changed.pairs.iter().filter(|pair| pair.key != "l").eq(&original.pairs));
    save(&gateway.url(), &from_kvstore)?;
    let summary = inspect(&from_kvstore, b"")?.json();
    assert_eq!(
        (&summary["revision"], &summary["keys"]),
        (&last_revision.into(), &(keys + 3).into())
    );

    let etcd = restore_etcd(&from_kvstore)?;
    let mut client = etcd.client()?;
    assert!(Contents::read(&mut client)? == changed);
    assert_eq!(revision(client.call(&put("next", "", 0))?.header), last_revision + 2);
    // The snapshot lacks the last delete, so only a watch that has seen it may resume.
    assert_eq!(resume_watch(&mut client, last_revision)?.compact_revision, last_revision + 1);
    assert_eq!(resume_watch(&mut client, last_revision + 1)?.events.len(), 1);
    // etcd can also take the trees apart, and it knows which keys each lease has.
    client.call(&delete("key/", "key0"))?;
    let revision = revision(client.call(&LeaseRevokeRequest { id: i64::MIN })?.header);
    client.call(&CompactionRequest { revision, physical: true })?;
    assert_eq!(Contents::read(&mut client)?.pairs.len(), 3);
    Ok(())
}

#[test]
fn empty_store_moves_to_etcd_and_its_data_directory_moves_back_with_its_users() -> Result<()> {
    require_etcd();
    let cluster = bootstrapped(1)?;
    let file = cluster.directory().join("empty.db");
    save(&Gateway::start(&cluster)?.url(), &file)?;
    let etcd = restore_etcd(&file)?;
    assert_eq!(revision(etcd.client()?.call(&put("key", "value", 0))?.header), 3);
    for words in ["user add root:root-secret", "user grant-role root root", "auth enable"] {
        run("etcdctl", &format!("--endpoints {} {words}", etcd.url(0)))?;
    }
    drop(etcd);

    let database = file.with_extension("etcd").join("member/snap/db");
    let rejection = restore_kvstore(&database, &[]).err().expect("the file has no checksum");
    assert!(rejection.to_string().contains("add --skip-hash-check"), "{rejection}");
    let (restored, report) = restore_kvstore(&database, &["--skip-hash-check"])?;
    assert!(report.contains("the file has no checksum"), "{report}");
    let gateway = Gateway::start(&restored)?;
    assert_eq!(Session::anonymous(gateway.client()?).run("get key"), Err(Status::USER_EMPTY));
    let read = RangeRequest { key: "key".into(), ..Default::default() };
    assert_eq!(Session::log_in(gateway.client()?, "root")?.call(&read)?.kvs[0].value, "value");

    let whole = fs::read(&file)?;
    assert_eq!(inspect(Path::new("-"), &whole)?.json()["format"], "etcd");
    let truncated = inspect(Path::new("-"), &whole[..whole.len() / 2])?;
    let message = "cannot use the backup in standard input: it is truncated";
    assert!(truncated.status == 1 && truncated.text().contains(message), "{truncated:?}");
    assert_eq!(inspect(Path::new("-"), &whole[..whole.len() - 32])?.status, 1);
    Ok(())
}

/// Returns whether one of the three nodes exports the time of a backup.
fn is_backup_reported(cluster: &Cluster) -> Result<bool> {
    let mut pages = String::new();
    for node in 0..3 {
        let mut socket = TcpStream::connect(cluster.endpoint(node))?;
        socket.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
        socket.read_to_string(&mut pages)?;
    }
    Ok(pages.contains("\nkvstore_last_backup_timestamp_seconds "))
}

#[test]
fn snapshot_outlives_a_leader_and_later_writes_but_fails_clearly_without_its_node() -> Result<()> {
    let mut cluster = bootstrapped(3)?;
    let native = cluster.client()?;
    // Node 1 leads, and the gateway prefers its first endpoint for reads.
    let gateway = Gateway::start_for(&[1, 2, 0].map(|node| cluster.endpoint(node)))?;
    // The file is larger than all buffers between the node and this test.
    for key in 0..4 {
        native.put(key.to_string(), vec![1; 1 << 20])?;
    }
    let begin = || -> Result<_> {
        let mut client = gateway.client()?;
        let mut stream = client.open()?;
        client.send(&mut stream, &SnapshotRequest {})?;
        let first = client.receive(&mut stream)?.context("no response")?;
        Ok((client, stream, first))
    };
    let serving = |cluster: &Cluster| {
        let has_export = |node: &usize| {
            let resources = cluster.status(*node).map_or_default(|status| status.resources);
            resources.iter().any(|resource| resource.name == "exports" && resource.used > 0)
        };
        (0..3).find(has_export)
    };

    drop(begin()?);
    setup::eventually("the release of an aborted export", || {
        serving(&cluster).is_none().then_some(())
    })?;
    assert!(!is_backup_reported(&cluster)?);

    let (mut client, mut stream, first) = begin()?;
    let node = serving(&cluster).context("no node has the export")?;
    native.transfer_leadership(cluster.status((node + 1) % 3)?.id)?;
    native.put("late", "")?;
    kill_leader(&mut cluster)?;
    let database_bytes = first.blob.len() + first.remaining_bytes as usize;
    let mut file = first.blob.to_vec();
    while let Some(response) = client.receive(&mut stream)? {
        file.extend_from_slice(&response.blob);
        assert_eq!(response.remaining_bytes as usize, database_bytes.saturating_sub(file.len()));
    }
    assert_eq!(file.len(), database_bytes + 32);
    let summary = inspect(Path::new("-"), &file)?.json();
    assert_eq!((&summary["keys"], &summary["warnings"]), (&4.into(), &serde_json::json!([])));
    setup::eventually("the release of the export", || serving(&cluster).is_none().then_some(()))?;
    setup::eventually("the report of the backup", || {
        is_backup_reported(&cluster).ok()?.then_some(())
    })?;

    let (mut client, mut stream, _) = begin()?;
    let node = serving(&cluster).context("no node has the export")?;
    cluster.signal(node, Signal::KILL)?;
    cluster.wait_for_exit(node)?;
    cluster.start(node)?;
    let status =
        std::iter::from_fn(|| client.receive(&mut stream).transpose()).find_map(Result::err);
    let status = status.context("the snapshot succeeded")?;
    assert!(
        status.code == Code::UNAVAILABLE && status.message.ends_with("Save it again"),
        "{status}"
    );
    Ok(())
}
