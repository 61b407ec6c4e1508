//! Reads a backup from a file or from standard input, and prints a summary.

use std::fs::File;
use std::io::{self, IsTerminal, Read, Write};
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

use kvstore::internals::restore::{BackupFile, describe_rejection};
use kvstore_cli::write_table;
use kvstore_core::types::ClusterId;
use kvstore_process::stdin;
use kvstore_storage::{BackupError, SnapshotFileError};
use kvstore_store::EtcdSnapshotError;
use serde_json::{Value, json};

use super::progress::watch_reading;

/// The path that stands for standard input.
pub(crate) const STDIN_PATH: &str = "-";

/// Returns whether `path` names a pipe that this process has inherited, as from a shell's `<(...)`.
/// Opening any other pipe would block until it has a writer.
pub(super) fn is_inherited_pipe(path: &Path) -> bool {
    ["/dev/fd", "/dev/stdin", "/proc/self/fd"].iter().any(|prefix| path.starts_with(prefix))
        && path.metadata().is_ok_and(|found| found.file_type().is_fifo())
}

/// Reads and verifies a whole file or pipe, or standard input if `path` is [`STDIN_PATH`].
pub(crate) fn read_backup(path: &Path, skip_hash_check: bool) -> anyhow::Result<BackupFile> {
    let _progress = watch_reading();
    if is_inherited_pipe(path) {
        let failed =
            |cause| BackupError::File { action: "open", path: path.display().to_string(), cause };
        let pipe = File::open(path).map_err(failed)?;
        return BackupFile::read(pipe, temporary_copy, skip_hash_check);
    }
    if path != Path::new(STDIN_PATH) {
        return BackupFile::open(path, skip_hash_check);
    }
    anyhow::ensure!(!io::stdin().is_terminal(), "it is a terminal");
    anyhow::ensure!(!stdin().was_closed(), "it is closed or is /dev/null");
    BackupFile::read(stdin(), temporary_copy, skip_hash_check)
}

/// Returns a line for each of `warnings`, after a line break.
pub(crate) fn warning_lines(warnings: &[String]) -> String {
    warnings.iter().map(|warning| format!("\nWARNING: {warning}.")).collect()
}

fn cluster_name(backup: &BackupFile) -> Option<String> {
    (backup.cluster != ClusterId(0)).then(|| backup.cluster.to_string())
}

fn format_name(backup: &BackupFile) -> &'static str {
    if backup.is_etcd_format { "etcd" } else { "kvstore" }
}

pub(super) fn json(backup: &BackupFile, path: &Path) -> Value {
    json!({
        "file": path.display().to_string(),
        "whole": true,
        "format": format_name(backup),
        "cluster": cluster_name(backup),
        "revision": backup.revision.0,
        "last_term": backup.last_entry.map(|(term, _)| term.0),
        "last_index": backup.last_entry.map(|(_, index)| index.0),
        "size_bytes": backup.file_bytes,
        "keys": backup.state.key_count(),
        "leases": backup.state.leases().len(),
        "authentication": backup.state.users().is_enabled(),
        "warnings": backup.warnings,
    })
}

pub(super) fn print(backup: &BackupFile, path: &Path, out: &mut impl Write) -> io::Result<()> {
    let facts = [
        ("file", path.display().to_string()),
        ("format", format_name(backup).to_owned()),
        ("revision", backup.revision.to_string()),
        ("bytes", backup.file_bytes.to_string()),
        ("keys", backup.state.key_count().to_string()),
        ("leases", backup.state.leases().len().to_string()),
        ("users", backup.state.users().to_string()),
    ];
    let facts = facts.into_iter().chain(cluster_name(backup).map(|name| ("cluster", name)));
    let last_entry = backup.last_entry.map(|(term, index)| format!("index {index} of term {term}"));
    let facts = facts.chain(last_entry.map(|entry| ("last entry", entry)));
    write_table(out, &[], facts.map(|(name, value)| vec![name.to_owned(), value]))?;
    let warnings = warning_lines(&backup.warnings);
    writeln!(
        out,
        "{warnings}\nthe snapshot is complete: `kvstore restore` can create a new cluster from \
             it"
    )
}

/// Copies `input`, which can be read only once, to an unnamed file in the temporary directory.
fn temporary_copy(input: &mut dyn Read) -> Result<File, BackupError> {
    let copy = tempfile::tempfile().and_then(|mut file| io::copy(input, &mut file).map(|_| file));
    copy.map_err(|cause| {
        let path =
            format!("the backup to {} (set TMPDIR to use another)", std::env::temp_dir().display());
        BackupError::File { action: "copy", path, cause }
    })
}

/// Returns the error message for an invalid backup.
pub(crate) fn rejection(path: &Path, error: &anyhow::Error) -> String {
    let is_stdin = path == Path::new(STDIN_PATH);
    let name = if is_stdin { "standard input".to_owned() } else { path.display().to_string() };
    let advice = match (error.downcast_ref(), error.downcast_ref()) {
        (Some(EtcdSnapshotError::NoChecksum), _) => ", or add --skip-hash-check",
        (_, Some(SnapshotFileError::NotASnapshot)) => {
            ". Use the output of `kv_client backup` or `etcdctl snapshot save`, decompressed and \
             decrypted"
        }
        _ => "",
    };
    describe_rejection(&name, error) + advice
}
