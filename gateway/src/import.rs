//! `kv_gateway import`: copies the keys and leases of a running etcd into a backup for `kvstore restore`.
//!
//! It reads all keys at one revision, and holds them in memory as a node would. The backup gets its name only after
//! it has been read back and compared, and after etcd has shown that no client wrote in the meantime.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use kvstore::client::{KeyRange, KeyValue, LeaseId, Range, RangeEnd, Revision};
use kvstore::kv::{BuildError, SessionLimits, SnapshotReader, SnapshotWriter, StateBuilder, StateMachine};
use kvstore::storage::{BackupError, BackupWriter, FileDisk, encode_backup, read_backup};
use kvstore::terminal::{ProgressReporter, shell_word};
use kvstore::types::{ClusterId, Incarnation, NodeId, Term};
use kvstore::wire::MAX_SNAPSHOT_CHUNK_BYTES;
use kvstore::wire::cluster_version::VersionRange;
use kvstore::wire::entry::{Configuration, Member, Snapshot};

use crate::api::{
    self, EventType, LeaseLeasesRequest, LeaseTimeToLiveRequest, RangeRequest, RangeResponse, Status,
    WatchCreateRequest, WatchRequest,
};
use crate::grpc_client::{GrpcClient, TlsFiles};

/// The number of keys in one request. With etcd's largest values, a page stays below gRPC's limit of 2 GiB.
const PAGE_KEYS: i64 = 1000;
/// The number of bytes of a key that an error message shows.
const SHOWN_KEY_BYTES: usize = 100;
/// As a key, this is the lowest one. As the end of a range, it means that there is no end.
const ZERO_BYTE: Bytes = Bytes::from_static(b"\0");
const STOP_WRITERS: &str = "Stop all of etcd's clients, and import again";

/// The arguments of `kv_gateway import`.
#[derive(Debug, clap::Args)]
pub struct ImportFlags {
    /// The client URL of one etcd member, such as `http://127.0.0.1:2379`.
    #[arg(long, value_name = "URL")]
    from: String,
    /// The CA certificates that verify etcd. Required with an https URL.
    #[arg(long, value_name = "FILE")]
    cacert: Option<PathBuf>,
    /// The client certificate to show to etcd.
    #[arg(long, value_name = "FILE", requires = "cacert")]
    cert: Option<PathBuf>,
    /// The private key of the client certificate, unless it is in the same file.
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
    /// The backup to create. It must not exist.
    file: PathBuf,
}

/// Runs the import, and returns a report for the user. Progress goes to standard error.
///
/// # Errors
/// Fails if etcd cannot be read, has data that kvstore cannot hold or is still being written to, or if the file
/// exists or cannot be written. No backup is left in that case.
pub fn run(flags: ImportFlags) -> Result<String> {
    let ImportFlags { from, cacert, cert, key, file } = flags;
    let (mut disk, name) = FileDisk::of_file(&file)?;
    BackupWriter::check_name(&mut disk, &name, false).map_err(explain)?;
    let tls = cacert.map(|ca| TlsFiles { ca, certificate: cert, key });
    let mut etcd = GrpcClient::connect(&from, tls.as_ref())?;

    let progress = Arc::new(Progress::default());
    let reported = Arc::clone(&progress);
    let _reporter = ProgressReporter::begin("kv_gateway", move || reported.describe());
    let (state, checksum) =
        read(&mut etcd, &progress).with_context(|| format!("cannot import from {from}"))?;
    let (revision, keys, leases) = (state.revision(), state.key_count(), state.leases().len());

    let mut writer = BackupWriter::begin(disk, &name, None, false)?;
    let checked = write(state, &mut writer)
        .and_then(|()| verify(Path::new(&writer.path()), checksum))
        .and_then(|()| check_for_writers(&mut etcd, revision));
    if let Err(error) = checked {
        // The first error is the one to report.
        _ = writer.abandon();
        return Err(error);
    }
    writer.finish().map_err(explain)?;
    let file = shell_word(file.as_os_str().as_encoded_bytes());
    Ok(format!(
        "OK: {file} is a verified backup of etcd at revision {revision} (keys: {keys}, leases: {leases})\n\
         Create the first node of the new cluster from it:\n    kvstore restore {file} --id 1 --port PORT --data-dir DIR"
    ))
}

/// Replaces the advice to use `--force`, which the import does not have.
fn explain(error: BackupError) -> anyhow::Error {
    match error {
        BackupError::Exists { path } => anyhow::anyhow!("{path} exists: choose another name, or remove it"),
        error => error.into(),
    }
}

/// The counts that the progress messages show.
#[derive(Default)]
struct Progress {
    leases: AtomicU64,
    keys: AtomicU64,
    /// The number of keys in etcd, or 0 until the first page has arrived.
    all_keys: AtomicU64,
}

impl Progress {
    fn describe(&self) -> String {
        match [&self.leases, &self.keys, &self.all_keys].map(|count| count.load(Relaxed)) {
            [leases, _, 0] => format!("read {leases} leases"),
            [_, keys, all] if keys < all => format!("read {keys} of {all} keys"),
            [_, _, all] => format!("writing and verifying {all} keys"),
        }
    }
}

/// Reads all leases and keys. Also returns a checksum of them, which does not depend on the built state.
fn read(etcd: &mut GrpcClient, progress: &Progress) -> Result<(StateMachine, u64)> {
    // Leases have no revisions. Reading them first finds the lease of every key, even if it expires soon after.
    let mut leases = Vec::new();
    for lease in etcd.call(&LeaseLeasesRequest {})?.leases {
        leases.extend(ttl_ms(etcd, lease.id)?.map(|ttl_ms| (LeaseId(lease.id), ttl_ms)));
        progress.leases.fetch_add(1, Relaxed);
    }
    leases.sort_unstable();

    let mut request =
        RangeRequest { key: ZERO_BYTE, range_end: ZERO_BYTE, limit: PAGE_KEYS, ..Default::default() };
    let mut page = etcd.call(&request)?;
    request.revision = revision_of(&page)?;
    let all_keys = u64::try_from(page.count)?;
    progress.all_keys.store(all_keys, Relaxed);
    let (mut builder, mut checksum) =
        (StateBuilder::new(Revision(request.revision.try_into()?)), DefaultHasher::new());
    for (id, ttl_ms) in leases {
        builder.add_lease(id, ttl_ms).with_context(|| format!("lease {id} cannot be stored"))?;
        (id.0, ttl_ms).hash(&mut checksum);
    }
    while let Some(last) = page.kvs.last() {
        request.key = successor(&last.key);
        for pair in page.kvs {
            add_pair(&mut builder, &mut checksum, pair)?;
            progress.keys.fetch_add(1, Relaxed);
        }
        page = match etcd.call(&request) {
            Err(status) if status == Status::COMPACTED => {
                bail!("etcd compacted revision {} while it was being read. {STOP_WRITERS}", request.revision)
            }
            result => result?,
        };
    }
    let state = builder.finish();
    ensure!(
        state.key_count() as u64 == all_keys,
        "etcd counted {all_keys} keys, but sent {}",
        state.key_count()
    );
    Ok((state, checksum.finish()))
}

/// Returns the TTL with which a lease was granted, or `None` if the lease has ended.
fn ttl_ms(etcd: &mut GrpcClient, id: i64) -> Result<Option<u64>> {
    let seconds = etcd.call(&LeaseTimeToLiveRequest { id, keys: false })?.granted_ttl;
    Ok((seconds > 0).then(|| seconds.unsigned_abs().saturating_mul(1000)))
}

fn revision_of(response: &RangeResponse) -> Result<i64> {
    Ok(response.header.as_ref().context("etcd sent a response without a header")?.revision)
}

/// Returns the lowest key that is above `key`.
fn successor(key: &[u8]) -> Bytes {
    [key, b"\0"].concat().into()
}

fn add_pair(builder: &mut StateBuilder, checksum: &mut DefaultHasher, pair: api::KeyValue) -> Result<()> {
    let pair = KeyValue {
        key: pair.key,
        value: pair.value,
        create_revision: Revision(pair.create_revision.try_into()?),
        mod_revision: Revision(pair.mod_revision.try_into()?),
        version: pair.version.try_into()?,
        lease: LeaseId(pair.lease),
    };
    hash_pair(&pair, checksum);
    builder.add_pair(&pair).or_else(|error| {
        let advice = match error {
            BuildError::LeaseNotFound(_) => STOP_WRITERS,
            _ => "Change or delete the key in etcd, and import again",
        };
        bail!("key {} cannot be stored: {error}. {advice}", describe_key(&pair.key))
    })
}

fn hash_pair(pair: &KeyValue, checksum: &mut DefaultHasher) {
    let KeyValue { key, value, create_revision, mod_revision, version, lease } = pair;
    (key, value, create_revision.0, mod_revision.0, version, lease.0).hash(checksum);
}

fn describe_key(key: &[u8]) -> String {
    let (shown, rest) = key.split_at(key.len().min(SHOWN_KEY_BYTES));
    format!("\"{}\"{}", shown.escape_ascii(), if rest.is_empty() { "" } else { "..." })
}

fn write(state: StateMachine, writer: &mut BackupWriter<FileDisk>) -> Result<()> {
    // A backup must name a cluster and a member. A restore replaces both.
    let voter =
        (Member { id: NodeId(1), incarnation: Incarnation(rand::random()) }, "localhost:1".to_owned());
    let configuration =
        Configuration::bootstrap(ClusterId(rand::random()), VersionRange::SUPPORTED.highest, [voter])
            .expect("one voter is a valid configuration");
    let snapshot =
        Snapshot { index: state.index(), term: Term(1), timestamp: state.cluster_time(), configuration };
    let mut state = SnapshotWriter::new(state);
    let slices = std::iter::from_fn(move || state.next_slice(MAX_SNAPSHOT_CHUNK_BYTES));
    Ok(encode_backup(&snapshot, slices).try_for_each(|bytes| writer.write(&bytes).map(drop))?)
}

/// Loads the file as a restore would, and checks that its leases and keys have the checksum `expected`.
fn verify(path: &Path, expected: u64) -> Result<()> {
    let (disk, name) = FileDisk::of_file(path)?;
    let mut reader = SnapshotReader::new(SessionLimits::STANDARD);
    read_backup(&mut disk.for_reading(), &name, |_, parts| {
        parts.iter().try_for_each(|part| reader.feed(part)).map_err(anyhow::Error::from)
    })?;
    let state = reader.finish()?;

    let mut checksum = DefaultHasher::new();
    for lease in state.leases().ids().filter_map(|id| state.leases().get(id)) {
        (lease.id.0, lease.ttl_ms).hash(&mut checksum);
    }
    let mut start = ZERO_BYTE;
    loop {
        let pairs = state.range(&Range::new(KeyRange { start, end: RangeEnd::Unbounded }))?.pairs;
        pairs.iter().for_each(|pair| hash_pair(pair, &mut checksum));
        let Some(last) = pairs.last() else { break };
        start = successor(&last.key);
    }
    ensure!(
        checksum.finish() == expected,
        "the backup differs from the data that etcd sent, so it was removed"
    );
    Ok(())
}

/// Fails if a key has changed after `imported`, unless it was deleted with its lease. Leases expire even when all
/// clients are stopped, and they will expire in the new cluster too.
fn check_for_writers(etcd: &mut GrpcClient, imported: Revision) -> Result<()> {
    let current =
        revision_of(&etcd.call(&RangeRequest { key: ZERO_BYTE, count_only: true, ..Default::default() })?)?;
    let mut checked = i64::try_from(imported.0)?;
    let create = WatchCreateRequest {
        key: ZERO_BYTE,
        range_end: ZERO_BYTE,
        start_revision: checked.saturating_add(1),
        prev_kv: true,
        ..Default::default()
    };
    let mut changes = etcd.open()?;
    etcd.send(&mut changes, &WatchRequest { create_request: Some(create), ..Default::default() })?;
    while checked < current {
        let response = etcd.receive(&mut changes)?.filter(|response| !response.canceled);
        let response = response.with_context(|| format!("etcd changed during the import. {STOP_WRITERS}"))?;
        for event in response.events {
            let pair = event.kv.context("etcd sent an event without a key")?;
            let lease = event.prev_kv.map_or(0, |previous| previous.lease);
            ensure!(
                event.r#type == EventType::Delete as i32 && lease != 0 && ttl_ms(etcd, lease)?.is_none(),
                "a client changed key {} during the import, so the backup would lack that write. {STOP_WRITERS}",
                describe_key(&pair.key)
            );
            checked = pair.mod_revision;
        }
    }
    Ok(())
}
