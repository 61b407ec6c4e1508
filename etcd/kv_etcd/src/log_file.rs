//! A log file whose size `--enable-log-rotation` limits. Full files get the names that etcd gives
//! them, such as `etcd-2026-01-31T23-59-59.999.log` for `etcd.log`, so the limits on their number
//! and age also cover files that etcd has left.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use jiff::civil::DateTime;
use jiff::tz::Offset;
use jiff::{SignedDuration, Timestamp};
use serde::Deserialize;

/// The form of the time in the name of a full file.
const TIME_FORMAT: &str = "%Y-%m-%dT%H-%M-%S%.3f";
/// The size of a full file in MiB, unless the operator sets one.
const DEFAULT_MAX_MIB: u64 = 100;

/// The value of `--log-rotation-config-json`. In each limit, 0 selects the default.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(default)]
pub(crate) struct Rotation {
    #[serde(rename = "maxsize")]
    max_mib: u64,
    #[serde(rename = "maxage")]
    max_days: u32,
    #[serde(rename = "maxbackups")]
    max_full_files: usize,
    pub(crate) compress: bool,
}

impl Default for Rotation {
    fn default() -> Self {
        Self { max_mib: DEFAULT_MAX_MIB, max_days: 0, max_full_files: 0, compress: false }
    }
}

/// Opens the log file at `path` for appending. Only a regular file is rotated, so that a path such
/// as `/dev/stdout` is never renamed.
pub(crate) fn open(path: &Path, rotation: Option<Rotation>) -> io::Result<Box<dyn Write + Send>> {
    let file = append_to(path)?;
    let metadata = fs::symlink_metadata(path)?;
    let Some(rotation) = rotation.filter(|_| metadata.is_file()) else { return Ok(Box::new(file)) };
    let path = std::path::absolute(path)?;
    Ok(Box::new(RotatingFile { path, rotation, file, bytes: metadata.len() }))
}

fn append_to(path: &Path) -> io::Result<File> {
    File::options().create(true).append(true).open(path)
}

struct RotatingFile {
    path: PathBuf,
    rotation: Rotation,
    file: File,
    /// The size of `file`.
    bytes: u64,
}

impl RotatingFile {
    /// Renames the current file, starts a new one, and deletes the full files beyond the limits.
    fn rotate(&mut self) -> io::Result<()> {
        let now = Offset::UTC.to_datetime(Timestamp::now());
        let stem = self.path.file_stem().unwrap_or_default().to_string_lossy();
        let prefix = format!("{stem}-");
        let suffix = self.path.extension().map(|it| format!(".{}", it.display()));
        let suffix = suffix.unwrap_or_default();
        let name = format!("{prefix}{}{suffix}", now.strftime(TIME_FORMAT));
        // If the operator has deleted the file, there is nothing to rename.
        _ = fs::rename(&self.path, self.path.with_file_name(name));
        self.file = append_to(&self.path)?;
        self.bytes = self.file.metadata()?.len();

        let with_time = |entry: fs::DirEntry| {
            let name = entry.file_name().into_string().ok()?;
            let rest = name.strip_prefix(&prefix)?;
            let time = rest.strip_suffix(&suffix).or(rest.strip_suffix(&format!("{suffix}.gz")))?;
            Some((DateTime::strptime(TIME_FORMAT, time).ok()?, entry.path()))
        };
        let entries = fs::read_dir(self.path.with_file_name("."))?.flatten();
        let mut full = Vec::from_iter(entries.filter_map(with_time));
        full.sort();
        let Rotation { max_days, max_full_files, .. } = self.rotation;
        let max_age = SignedDuration::from_hours(24 * i64::from(max_days));
        for (newer, (time, path)) in full.into_iter().rev().enumerate() {
            if max_full_files > 0 && newer >= max_full_files
                || max_days > 0 && now.duration_since(time) > max_age
            {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }
}

impl Write for RotatingFile {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let max_mib = Some(self.rotation.max_mib).filter(|max| *max > 0).unwrap_or(DEFAULT_MAX_MIB);
        if self.bytes + line.len() as u64 > max_mib.saturating_mul(1 << 20) {
            // A file that is too large is better than a lost line, and there is nowhere to report
            // the error.
            _ = self.rotate();
        }
        let written = self.file.write(line)?;
        self.bytes += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}
