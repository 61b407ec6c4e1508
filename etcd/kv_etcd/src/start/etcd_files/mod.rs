//! Reads the files that etcd or `etcdutl snapshot restore` has left in a data directory.
//!
//! The keys and leases come from the database `snap/db`. The log provides the members, and shows
//! whether that database is complete. This module has the checks that one member can make alone,
//! and `comparison` has the others.

mod members;
mod replay;
mod wal;

use std::fs::{self, File};
use std::io::{ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{self, Path, PathBuf};

use anyhow::{Context, Result, anyhow, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use kvstore::unstable::memory_for_quota;
use kvstore_core::types::mebibytes;
use kvstore_storage::StorageOptions;
use kvstore_store::{EtcdSnapshot, EtcdSnapshotError};
use ring::digest::{SHA256, digest};

pub(super) use self::replay::{EtcdLog, LogPositions};
pub(super) use self::wal::Ending;
use super::progress::with_progress;
use crate::settings::Settings;

/// The highest term that can be imported. A member that starts empty rejects terms above 2^32 as
/// implausible.
pub(super) const MAX_TERM: u64 = 1 << 31;

const DATABASE: &str = "snap/db";
/// The number of bytes at the start of a database that hold its two meta pages, at the largest page
/// size.
const META_BYTES: u64 = 128 << 10;
/// A running etcd keeps a spare log file under one of these names, and deletes it only when it
/// stops cleanly.
const SPARE_FILES: [&str; 2] = ["0.tmp", "1.tmp"];
/// The number of log segments for which a new store needs disk space.
const NEEDED_SEGMENTS: u64 = 4;
/// The advice for files that cannot be imported.
const RESTORE: &str = "restore one snapshot on all members with etcdutl";
/// The advice for files that etcd can bring up to date.
pub(super) const RERUN_ETCD: &str = "Start etcd again on all members, disarm any alarm, write any \
     key once all serve, stop one after the other with SIGTERM, and convert again. If etcd has \
     lost its quorum, convert only the member with the newest data, with --force-new-cluster";
/// The advice for a member whose files are lost or unreadable, although the other members may have
/// the data.
const REPLACE_IN_ETCD: &str =
    "start etcd again on the other members, replace that member there, and convert again";

/// The content of etcd's data directory.
pub(super) struct EtcdFiles {
    pub(super) log: EtcdLog,
    pub(super) database: EtcdSnapshot,
    /// The quota that the data needs, in bytes.
    pub(super) needed_bytes: u64,
}

/// Returns a text that changes whenever etcd runs on `directory` or a snapshot is restored into it,
/// or `None` if it has no database. Fails if etcd is running there.
pub(super) fn fingerprint(directory: &Path) -> Result<Option<String>> {
    let path = directory.join(DATABASE);
    let file = match File::open(&path) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return Ok(None);
        }
        opened => opened.with_context(|| cannot_read(&path))?,
    };
    ensure!(
        file.try_lock_shared().is_ok(),
        "etcd is still using {}: stop it first",
        path.display()
    );
    let mut meta_pages = Vec::new();
    (&file).take(META_BYTES).read_to_end(&mut meta_pages).with_context(|| cannot_read(&path))?;
    // Include the modification time, because two restores of one snapshot can have the same bytes.
    // Use whole seconds, because archives preserve no more.
    Ok(Some(format!(
        "{} {}\n",
        file.metadata()?.mtime(),
        BASE64_STANDARD.encode(digest(&SHA256, &meta_pages))
    )))
}

/// Reads etcd's files, if there are any. Fails if they are damaged, or if this member could not
/// serve their data.
pub(super) fn read(settings: &Settings) -> Result<Option<EtcdFiles>> {
    let path = settings.data_dir.join("member").join(DATABASE);
    let wal_dir = wal_dir(settings);
    if !has_log(settings)? {
        ensure!(
            !path.exists(),
            "etcd's log is missing from {}. Check --wal-dir, or {RESTORE}",
            wal_dir.display()
        );
        return Ok(None);
    }
    let mut database =
        with_progress("import 1/3: reading etcd's database", || read_database(settings, &path))?;
    let was_killed = SPARE_FILES.iter().any(|name| wal_dir.join(name).exists());
    let ending = if was_killed { Ending::Killed } else { Ending::Stopped };
    let mut log =
        with_progress("import 2/3: reading etcd's log", || read_log(settings, &database, ending))?;
    if settings.force_new_cluster {
        adopt_whole_log(&mut log, &mut database)?;
    }
    // A restored snapshot needs no spare quota, because the snapshot of a full cluster could
    // otherwise never be restored.
    let live_bytes = database.state.live_bytes();
    let needed_bytes = if log.is_restored() { live_bytes } else { with_headroom(live_bytes) };
    for (_, result) in check_data(settings, &database, needed_bytes) {
        result?;
    }
    // The missing checksum needs no warning, because the members compare their copies.
    for warning in database.data_warnings.iter().map(String::as_str).chain(log.warning()) {
        log::warn!("{warning}");
    }
    Ok(Some(EtcdFiles { log, database, needed_bytes }))
}

/// Brings `database` up to the end of `log`. With `--force-new-cluster`, this node cannot ask the
/// other members which entries they have committed, so it has to keep all of them.
fn adopt_whole_log(log: &mut EtcdLog, database: &mut EtcdSnapshot) -> Result<()> {
    database.state = log.replayed.take().context(
        "etcd's log has writes that its database lacks, and only etcd can tell their effects. \
         Start etcd on all remaining members, remove the lost ones, disarm any alarm, write any \
         key, stop etcd with SIGTERM, and convert again. Without a quorum, etcd needs \
         --force-new-cluster, with which it can drop the last acknowledged writes",
    )?;
    // Any digest will do for the new revision, because a forced cluster has no other member to
    // compare it with.
    database.key_digests.insert(database.state.revision(), 0);
    log.positions.applied = log.positions.applied.max(log.positions.last_change);
    Ok(())
}

fn wal_dir(settings: &Settings) -> PathBuf {
    settings.wal_dir.clone().unwrap_or(settings.data_dir.join("member/wal"))
}

pub(super) fn has_log(settings: &Settings) -> Result<bool> {
    Ok(!numbered_files(&wal_dir(settings), ".wal")?.is_empty())
}

/// Reads the database or snapshot at `path`. Data that exceeds the quota is rejected before it can
/// exhaust the memory.
pub(super) fn read_database(settings: &Settings, path: &Path) -> Result<EtcdSnapshot> {
    let file = File::open(path).with_context(|| cannot_read(path))?;
    let database = EtcdSnapshot::read_within(file, settings.max_data_bytes);
    if let Err(EtcdSnapshotError::TooLarge { live_bytes }) = database {
        check_quota(with_headroom(live_bytes), settings.max_data_bytes)?;
    }
    database.map_err(|error| {
        anyhow!(
            "{}: {error}. If one member's file is damaged, {REPLACE_IN_ETCD}",
            cannot_read(path)
        )
    })
}

/// Reads the log that belongs to `database`, and checks that this member can take its place among
/// the members in it.
pub(super) fn read_log(
    settings: &Settings,
    database: &EtcdSnapshot,
    ending: Ending,
) -> Result<EtcdLog> {
    let log = EtcdLog::read(
        &settings.data_dir.join("member/snap"),
        &wal_dir(settings),
        ending,
        database,
    )
    .map_err(|error| {
        anyhow!(
            "{error:#}. {RERUN_ETCD}. Alternatively, if one log is damaged, {REPLACE_IN_ETCD}, or \
             {RESTORE}"
        )
    })?;
    ensure!(
        !(log.has_v2_keys && settings.enable_v2),
        "clients have written to etcd's v2 API, which kvstore neither serves nor imports. Move \
         them to the v3 API, and then start with `--enable-v2=false`"
    );
    if settings.force_new_cluster {
        return Ok(log);
    }
    if log.is_restored() || log.members.len() == 1 {
        ensure!(
            !database.has_corrupt_alarm,
            "etcd had a CORRUPT alarm, and there is no second copy of its data to compare. If you \
             trust the data, start etcd on it, run `etcdctl alarm disarm`, and convert again"
        );
    } else {
        ensure!(
            settings.advertise_peer_urls.iter().any(|url| url.address() == log.local.address),
            "etcd has this member at {}, which is not in --initial-advertise-peer-urls. Correct \
             the flag. Alternatively, if the member has moved, start etcd and run `etcdctl member \
             update {:x} --peer-urls={}`",
            log.local.address,
            log.local.id.0,
            settings.advertise_peer_urls[0]
        );
    }
    Ok(log)
}

/// Checks that this member can serve `database` with a quota of `needed_bytes`. Returns the name of
/// each check, with a description of its result.
pub(super) fn check_data(
    settings: &Settings,
    database: &EtcdSnapshot,
    needed_bytes: u64,
) -> [(&'static str, Result<String>); 3] {
    [
        ("users", Ok(database.state.users().to_string())),
        ("memory", check_quota(needed_bytes, settings.max_data_bytes)),
        ("disk", check_disk(&settings.data_dir, database.state.snapshot_bytes())),
    ]
}

/// Returns the smallest quota that holds `live_bytes`, and has an eighth left for new keys and the
/// history.
pub(super) fn with_headroom(live_bytes: u64) -> u64 {
    live_bytes + live_bytes.div_ceil(7)
}

/// Describes how `needed_bytes` fit in `quota_bytes`, or fails with the memory that they need.
pub(super) fn check_quota(needed_bytes: u64, quota_bytes: u64) -> Result<String> {
    let usage = format!(
        "the data needs a quota of {}, and has {}",
        mebibytes(needed_bytes),
        mebibytes(quota_bytes)
    );
    ensure!(
        needed_bytes <= quota_bytes,
        "{usage}. Give every member at least {} MiB of memory, and lift any smaller quota with \
         `--quota-backend-bytes=0`. Alternatively, delete keys in etcd, and compact it",
        memory_for_quota(needed_bytes) >> 20
    );
    Ok(usage)
}

/// Checks that two snapshots fit on the disk, because a node rejects puts unless it has the space
/// for its next one.
fn check_disk(data_dir: &Path, snapshot_bytes: u64) -> Result<String> {
    let needed_bytes =
        2 * snapshot_bytes + NEEDED_SEGMENTS * StorageOptions::default().segment_bytes;
    let disk =
        path::absolute(data_dir)?.ancestors().find_map(|path| rustix::fs::statvfs(path).ok());
    // Some file systems report no size.
    let Some(disk) = disk.filter(|disk| disk.f_blocks > 0) else {
        return Ok("its size is unknown".to_owned());
    };
    let free_bytes = disk.f_bavail.saturating_mul(disk.f_frsize);
    let usage = format!(
        "the data needs {} of disk space, and {} are free",
        mebibytes(needed_bytes),
        mebibytes(free_bytes)
    );
    ensure!(needed_bytes <= free_bytes, "{usage}. Free more space for {}", data_dir.display());
    Ok(usage)
}

/// Returns the files in `directory` that are named `NUMBER-INDEX` and `suffix`, in order, each with
/// its index.
fn numbered_files(directory: &Path, suffix: &str) -> Result<Vec<(PathBuf, u64)>> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.with_context(|| cannot_read(directory))?,
    };
    let index_of =
        |name: &str| u64::from_str_radix(name.strip_suffix(suffix)?.rsplit_once('-')?.1, 16).ok();
    let mut files = Vec::new();
    for entry in entries {
        let path = entry?.path();
        if let Some(index) = index_of(&path.to_string_lossy()) {
            files.push((path, index));
        }
    }
    files.sort();
    Ok(files)
}

fn cannot_read(path: &Path) -> String {
    format!("cannot read {}", path.display())
}
