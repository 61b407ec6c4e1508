//! `kv_client backup --keep`: adds a verified backup to a directory, and then removes the oldest ones.
//!
//! The order of the steps protects the existing backups:
//! 1. Lock the directory, so that concurrent runs cannot remove each other's files.
//! 2. Download the backup to the hidden file [`UNVERIFIED`].
//! 3. Read that file back from the disk, and load its state as a node would.
//! 4. Give the file its final [`Name`], and sync the directory.
//! 5. Remove the oldest backups of the same cluster.
//!
//! A run that is killed leaves only files with fixed names, which the next run removes.

use std::cmp::Reverse;
use std::fmt;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use kvstore::client::{Client, Reply};
use kvstore::kv::{SessionLimits, SnapshotReader};
use kvstore_core::types::ClusterId;
use kvstore_net::tls::day;
use kvstore_storage::{BackupError, Disk, FileDisk, read_backup};
use kvstore_support::terminal::print_error;

use super::{Summary, Target};
use crate::Failure;

/// The name of the lock file. It is a file because some file systems, such as NFS, cannot lock a directory.
const LOCK: &str = ".kvstore-backup.lock";
/// The name of a backup until it has been verified.
const UNVERIFIED: &str = ".kvstore-unverified";

/// The changes that a successful run made to the directory.
pub(crate) struct Rotation {
    /// The path of the new backup.
    pub(crate) file: PathBuf,
    /// The paths of the removed backups.
    pub(crate) removed: Vec<PathBuf>,
}

/// Adds a verified backup to `directory`, and removes all backups of the same cluster except the newest
/// `keep`. Returns a summary of the new backup, its path, and the paths of the removed ones.
pub(crate) fn rotate(
    client: &Client,
    directory: &Path,
    keep: NonZeroUsize,
) -> Result<(Reply<Summary>, Rotation), Failure> {
    let mut directory = Directory::lock(directory)?;
    let existing = directory.backups()?;
    let unverified = directory.path.join(UNVERIFIED);
    // Remove the file of a killed run before the download, which may need its space.
    _ = directory.disk.remove(UNVERIFIED);
    let timestamp = timestamp(SystemTime::now());
    let reply = super::make(client, &Target::File { path: &unverified, may_replace: true })?;
    let cluster = verify(&unverified).map_err(Failure::Unverified)?;

    let last_number = existing.iter().map(|name| name.number).max().unwrap_or(0);
    let name = Name { timestamp, cluster, number: last_number.saturating_add(1) };
    let file = directory.publish(&name)?;

    let (mut older, foreign): (Vec<_>, Vec<_>) = existing.into_iter().partition(|old| old.cluster == cluster);
    print_notes(&name, &older, &foreign);
    older.sort_by_key(|old| Reverse(old.number));
    let expired = older.iter().filter(|old| **old != name).skip(keep.get() - 1);
    let removed = directory.remove_all(expired, &file)?;
    Ok((reply, Rotation { file, removed }))
}

/// Reads the backup at `path` from the disk, checks all its checksums, and decodes its whole state. Returns the
/// id of its cluster.
fn verify(path: &Path) -> anyhow::Result<ClusterId> {
    // The file is synced, so the kernel can drop its cached pages. Otherwise the read would not reach the
    // disk. This is only advice, which a file system may reject, and macOS has no such call.
    #[cfg(target_os = "linux")]
    let _ = rustix::fs::fadvise(File::open(path)?, 0, None, rustix::fs::Advice::DontNeed);
    let (disk, name) = FileDisk::of_file(path)?;
    // Decode while reading, so that the file and the state are never both in memory.
    let mut reader = SnapshotReader::new(SessionLimits::STANDARD);
    let (snapshot, _) = read_backup(&mut disk.for_reading(), &name, |_, parts| {
        parts.iter().try_for_each(|part| reader.feed(part)).map_err(anyhow::Error::from)
    })?;
    reader.finish_at(snapshot.index)?;
    Ok(snapshot.configuration.cluster)
}

/// Prints a note if the clock has gone back since one of the `older` backups, and another if there are
/// `foreign` backups, which belong to other clusters.
fn print_notes(new: &Name, older: &[Name], foreign: &[Name]) {
    if let Some(later) = older.iter().find(|old| old.timestamp > new.timestamp) {
        print_error(format_args!(
            "kv_client: note: the time in {later} is in the future: check the clock. The newest backup is \
             the one whose name ends with the highest number"
        ));
    }
    if let Some(newest) = foreign.iter().max_by_key(|name| name.number) {
        print_error(format_args!(
            "kv_client: note: keeping {} backup(s) of other clusters, up to {newest}: remove them when you \
             no longer need them",
            foreign.len()
        ));
    }
}

/// A locked directory of backups. Dropping it removes the unverified backup, if any, and the lock file.
struct Directory<'a> {
    path: &'a Path,
    disk: FileDisk,
    _lock: File,
}

impl<'a> Directory<'a> {
    /// Locks the directory `path`. It is never created, because a missing directory usually means a missing
    /// volume, and backups on the wrong disk would go unnoticed.
    fn lock(path: &'a Path) -> Result<Self, Failure> {
        let opened = FileDisk::of_file(&path.join(LOCK));
        let (mut disk, _) = opened.map_err(|error| match error {
            BackupError::File { cause, .. } => unusable(path, cause),
            error => error.into(),
        })?;
        match disk.claim(LOCK).map_err(|cause| unusable(path, cause))? {
            Some(lock) => Ok(Self { path, disk, _lock: lock }),
            None => Err(Failure::DirectoryInUse(path.to_owned())),
        }
    }

    /// Returns the names of the regular files that earlier runs have created.
    fn backups(&mut self) -> Result<Vec<Name>, BackupError> {
        let names = self.disk.list().map_err(|cause| failed("list", self.path, cause))?;
        let is_file =
            |name: &&String| fs::symlink_metadata(self.path.join(name)).is_ok_and(|found| found.is_file());
        Ok(names.iter().filter(is_file).filter_map(|name| Name::parse(name)).collect())
    }

    /// Durably renames the verified backup to `name`, and returns its path.
    fn publish(&mut self, name: &Name) -> Result<PathBuf, BackupError> {
        let name = name.to_string();
        let path = self.path.join(&name);
        self.disk.rename(UNVERIFIED, &name).map_err(|cause| failed("create", &path, cause))?;
        self.disk.sync_dir().map_err(|cause| failed("sync", self.path, cause))?;
        Ok(path)
    }

    /// Removes the backups that the one at `saved` replaces, and returns their paths. It continues after an
    /// error, so that one file that cannot be removed does not make the directory grow.
    fn remove_all<'n>(
        &mut self,
        names: impl Iterator<Item = &'n Name>,
        saved: &Path,
    ) -> Result<Vec<PathBuf>, Failure> {
        let (mut removed, mut failure) = (Vec::new(), None);
        for name in names.map(Name::to_string) {
            let path = self.path.join(&name);
            match self.disk.remove(&name) {
                Ok(()) => removed.push(path),
                // Another program has moved the file, for example to an archive.
                Err(cause) if cause.kind() == ErrorKind::NotFound => {}
                Err(cause) => {
                    let error = failed("remove", &path, cause);
                    failure = Some(Failure::NotRemoved { saved: saved.to_owned(), error });
                }
            }
        }
        failure.map_or(Ok(removed), Err)
    }
}

impl Drop for Directory<'_> {
    fn drop(&mut self) {
        // Ignore errors, because the next run removes both files too.
        _ = self.disk.remove(UNVERIFIED);
        _ = self.disk.remove(LOCK);
    }
}

fn failed(action: &'static str, path: &Path, cause: io::Error) -> BackupError {
    BackupError::File { action, path: path.display().to_string(), cause }
}

/// Returns the failure for a `directory` that cannot be opened or locked.
fn unusable(directory: &Path, cause: io::Error) -> Failure {
    let user = rustix::process::geteuid().as_raw();
    let hint = match cause.kind() {
        ErrorKind::NotFound => "create the directory, or mount its volume".to_owned(),
        ErrorKind::NotADirectory => "with --keep, give a directory instead of a file".to_owned(),
        ErrorKind::PermissionDenied => {
            format!("make user {user} its owner (`chown -R {user}`), or run as the user who owns it")
        }
        _ => return failed("create a file in", directory, cause).into(),
    };
    Failure::Place(format!("cannot store backups in {}: {cause}; {hint}", directory.display()))
}

/// The file name of a verified backup: `kvstore-TIMESTAMP-CLUSTER-NUMBER.backup`.
#[derive(Debug, PartialEq, Eq)]
struct Name {
    /// The time at which the backup started, as returned by [`timestamp`].
    timestamp: String,
    cluster: ClusterId,
    /// One more than the highest number that was in the directory. This number alone decides which backups are
    /// the newest, because the clock can jump in either direction.
    number: u64,
}

impl Name {
    /// Parses `text`. Returns `None` unless it is exactly a name that this module creates.
    fn parse(text: &str) -> Option<Self> {
        let (timestamp, rest) = text.strip_prefix("kvstore-")?.split_once('-')?;
        let (cluster, number) = rest.strip_suffix(".backup")?.split_once('-')?;
        let name = Self {
            timestamp: timestamp.to_owned(),
            cluster: ClusterId(u128::from_str_radix(cluster, 16).ok()?),
            number: number.parse().ok()?,
        };
        let is_timestamp = timestamp.replace(|c: char| c.is_ascii_digit(), "0") == "00000000T000000Z";
        (is_timestamp && name.to_string() == text).then_some(name)
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "kvstore-{}-{}-{:06}.backup", self.timestamp, self.cluster, self.number)
    }
}

/// Formats `time` in UTC, as in `20261226T093000Z`. It is limited to the years 1970 to 9999, so that the result
/// always has this shape.
fn timestamp(time: SystemTime) -> String {
    const END_OF_9999: u64 = 253_402_300_799;
    let seconds = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs().min(END_OF_9999);
    let date = day(seconds.cast_signed()).replace('-', "");
    format!("{date}T{:02}{:02}{:02}Z", seconds / 3600 % 24, seconds / 60 % 60, seconds % 60)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn timestamp_has_the_same_shape_for_any_clock() {
        let after = |seconds| timestamp(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds));
        assert_eq!(after(1_234_567_890), "20090213T233130Z");
        assert_eq!(after(1 << 50), "99991231T235959Z");
        assert_eq!(timestamp(SystemTime::UNIX_EPOCH - Duration::from_secs(1)), "19700101T000000Z");
    }
}
