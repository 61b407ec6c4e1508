//! Reads a backup, verifies all of it, and prints a summary.
//!
//! A backup is a snapshot in etcd's format. The snapshot file of a data directory is accepted too,
//! because it may be all that is left of a node.

use std::fs::File;
use std::io::{self, IsTerminal, Read, Write};
use std::path::Path;

use kvstore_cli::write_table;
use kvstore_core::types::{ClusterId, LogIndex, Term};
use kvstore_process::stdin;
use kvstore_storage::{BackupError, OpenError, RestoreError, SnapshotCheck, SnapshotFileError};
use kvstore_store::{
    ETCD_MAGIC_END, EtcdSnapshot, EtcdSnapshotError, SessionLimits, SnapshotError, SnapshotReader,
    StateMachine, is_etcd_snapshot,
};
use serde_json::{Value, json};

use super::progress::watch_reading;

/// The path that stands for standard input.
pub(crate) const STDIN_PATH: &str = "-";
/// The size of one read from a node's snapshot file.
const READ_BYTES: usize = 256 << 10;
/// The name of etcd's format in a summary.
const ETCD: &str = "etcd";

/// The contents of a complete, verified file.
pub(crate) struct BackupFile {
    /// The cluster that the data comes from, or 0 if the file names none.
    pub(crate) cluster: ClusterId,
    /// The term of the last entry that `state` has applied.
    pub(crate) term: Term,
    pub(crate) state: StateMachine,
    /// The term and index of the last entry of `cluster` that the file includes, if it says so.
    last_entry: Option<(Term, LogIndex)>,
    format: &'static str,
    file_bytes: u64,
    warnings: Vec<String>,
}

impl BackupFile {
    /// Reads and verifies a whole file, or standard input if `path` is [`STDIN_PATH`]. A file in
    /// etcd's format must have a checksum, unless `skip_hash_check` is set.
    pub(crate) fn read(path: &Path, skip_hash_check: bool) -> anyhow::Result<Self> {
        let _progress = watch_reading();
        let mut input = open(path)?;
        let mut magic = Vec::new();
        input.by_ref().take(ETCD_MAGIC_END as u64).read_to_end(&mut magic)?;
        let input = magic.as_slice().chain(input);
        if !is_etcd_snapshot(&magic) {
            return Self::read_node_snapshot(input);
        }
        // etcd's format needs random access, so standard input is copied to a file first.
        let file =
            if path == Path::new(STDIN_PATH) { temporary_copy(input)? } else { File::open(path)? };
        let snapshot = EtcdSnapshot::read(file)?;
        let warnings = snapshot.warnings();
        let EtcdSnapshot { cluster, last_entry, state, file_bytes, has_checksum, .. } = snapshot;
        anyhow::ensure!(has_checksum || skip_hash_check, EtcdSnapshotError::NoChecksum);
        Ok(Self { cluster, term: Term(1), state, last_entry, format: ETCD, file_bytes, warnings })
    }

    fn read_node_snapshot(mut input: impl Read) -> anyhow::Result<Self> {
        let mut check = SnapshotCheck::default();
        let mut reader = SnapshotReader::new(SessionLimits::STANDARD);
        let mut buffer = vec![0; READ_BYTES];
        while let count @ 1.. = input.read(&mut buffer)? {
            for part in check.feed(&buffer[..count])?.iter() {
                reader.feed(part)?;
            }
        }
        let (snapshot, id) = check.finish()?;
        Ok(Self {
            cluster: snapshot.configuration.cluster,
            term: snapshot.term,
            state: reader.finish_at(snapshot.index)?,
            last_entry: Some((snapshot.term, snapshot.index)),
            format: "kvstore",
            file_bytes: id.bytes,
            warnings: Vec::new(),
        })
    }

    /// Returns the lines to add to the report of a restore, each after a line break.
    pub(crate) fn notes(&self) -> String {
        let lacking = "\netcd's format has no history limit or lease limit. Set \
             the limits again if you had changed them.";
        format!("{}{}", if self.format == ETCD { lacking } else { "" }, self.warning_lines())
    }

    fn warning_lines(&self) -> String {
        self.warnings.iter().map(|warning| format!("\nWARNING: {warning}.")).collect()
    }

    fn cluster_name(&self) -> Option<String> {
        (self.cluster != ClusterId(0)).then(|| self.cluster.to_string())
    }

    pub(super) fn json(&self, path: &Path) -> Value {
        json!({
            "file": path.display().to_string(),
            "whole": true,
            "format": self.format,
            "cluster": self.cluster_name(),
            "revision": self.state.revision().0,
            "last_term": self.last_entry.map(|(term, _)| term.0),
            "last_index": self.last_entry.map(|(_, index)| index.0),
            "size_bytes": self.file_bytes,
            "keys": self.state.key_count(),
            "leases": self.state.leases().len(),
            "authentication": self.state.users().is_enabled(),
            "warnings": self.warnings,
        })
    }

    pub(super) fn print(&self, path: &Path, out: &mut impl Write) -> io::Result<()> {
        let facts = [
            ("file", path.display().to_string()),
            ("format", self.format.to_owned()),
            ("revision", self.state.revision().to_string()),
            ("bytes", self.file_bytes.to_string()),
            ("keys", self.state.key_count().to_string()),
            ("leases", self.state.leases().len().to_string()),
            ("users", self.state.users().to_string()),
        ];
        let facts = facts.into_iter().chain(self.cluster_name().map(|name| ("cluster", name)));
        let last_entry =
            self.last_entry.map(|(term, index)| format!("index {index} of term {term}"));
        let facts = facts.chain(last_entry.map(|entry| ("last entry", entry)));
        write_table(out, &[], facts.map(|(name, value)| vec![name.to_owned(), value]))?;
        let warnings = self.warning_lines();
        writeln!(
            out,
            "{warnings}\nthe snapshot is complete: `kvstore restore` can create a new cluster from \
             it"
        )
    }
}

/// Opens the file at `path`, or standard input.
fn open(path: &Path) -> anyhow::Result<Box<dyn Read>> {
    if path != Path::new(STDIN_PATH) {
        let failed = |cause| BackupError::File { action: "open", path: name_of(path), cause };
        // Opening a named pipe would block.
        if !path.metadata().map_err(failed)?.is_file() {
            return Err(failed(io::Error::other("it is not a regular file")).into());
        }
        return Ok(Box::new(File::open(path).map_err(failed)?));
    }
    anyhow::ensure!(!io::stdin().is_terminal(), "it is a terminal");
    anyhow::ensure!(!stdin().was_closed(), "it is closed or is /dev/null");
    Ok(Box::new(stdin()))
}

/// Copies `input`, which is standard input, to an unnamed file in the temporary directory.
fn temporary_copy(mut input: impl Read) -> Result<File, BackupError> {
    let copy =
        tempfile::tempfile().and_then(|mut file| io::copy(&mut input, &mut file).map(|_| file));
    copy.map_err(|cause| {
        let path = format!(
            "standard input to {} (set TMPDIR to use another)",
            std::env::temp_dir().display()
        );
        BackupError::File { action: "copy", path, cause }
    })
}

fn name_of(path: &Path) -> String {
    if path == Path::new(STDIN_PATH) {
        "standard input".to_owned()
    } else {
        path.display().to_string()
    }
}

/// Returns the error message for an invalid backup or a failed restore.
pub(crate) fn rejection(path: &Path, error: &anyhow::Error) -> String {
    let name = name_of(path);
    let is_other_version = matches!(error.downcast_ref(), Some(SnapshotError::UnknownVersion(_)))
        || matches!(error.downcast_ref(), Some(SnapshotFileError::UnknownVersion(_)));
    if error.is::<BackupError>() || error.is::<OpenError>() || error.is::<RestoreError>() {
        error.to_string()
    } else if let Some(EtcdSnapshotError::NoChecksum) = error.downcast_ref() {
        format!("cannot use etcd's snapshot in {name}: {error}, or add --skip-hash-check")
    } else if error.is::<EtcdSnapshotError>() {
        format!("cannot use etcd's snapshot in {name}: {error}")
    } else if is_other_version {
        format!(
            "{name} was written by another version of kvstore: {error}. Use the version that wrote \
             it"
        )
    } else if let Some(SnapshotFileError::NotASnapshot) = error.downcast_ref() {
        format!(
            "{name} is not a backup. Use the output of `kv_client backup` or `etcdctl snapshot \
             save`, decompressed and decrypted"
        )
    } else {
        format!("{name} is not a complete backup: {error:#}")
    }
}
