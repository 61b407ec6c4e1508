//! Reads a backup, and verifies all of it.
//!
//! A backup is a snapshot in etcd's format. The snapshot file of a data directory is accepted too,
//! because it may be all that is left of a node.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use kvstore_core::types::{ClusterId, LogIndex, Revision, Term};
use kvstore_storage::{BackupError, SnapshotCheck, SnapshotFileError};
use kvstore_store::{
    ETCD_MAGIC_END, EtcdSnapshot, EtcdSnapshotError, SessionLimits, SnapshotError, SnapshotReader,
    StateMachine, is_etcd_snapshot,
};

/// The size of one read from a node's snapshot file.
const READ_BYTES: usize = 256 << 10;

/// The contents of a complete, verified file.
#[derive(Debug)]
pub struct BackupFile {
    /// The cluster that the data comes from, or 0 if the file names none.
    pub cluster: ClusterId,
    /// The term of the last entry that `state` has applied.
    pub term: Term,
    /// The data.
    pub state: StateMachine,
    /// The revision at which the file was taken. See [`EtcdSnapshot::revision`].
    pub revision: Revision,
    /// The term and index of the last entry of `cluster` that the file includes, if it says so.
    pub last_entry: Option<(Term, LogIndex)>,
    /// Whether the file is in etcd's format, and not a node's snapshot.
    pub is_etcd_format: bool,
    /// The size of the file.
    pub file_bytes: u64,
    /// What the file has that a restored cluster will lack.
    pub warnings: Vec<String>,
}

impl BackupFile {
    /// Reads and verifies the file at `path`. A file in etcd's format must have a checksum, unless
    /// `skip_hash_check` is set.
    ///
    /// # Errors
    /// Fails if the file is unreadable, incomplete or not a backup. See [`describe_rejection`].
    pub fn open(path: &Path, skip_hash_check: bool) -> anyhow::Result<Self> {
        let failed =
            |cause| BackupError::File { action: "open", path: path.display().to_string(), cause };
        // Opening a named pipe would block.
        if !path.metadata().map_err(failed)?.is_file() {
            return Err(failed(io::Error::other("it is not a regular file")).into());
        }
        let open = || File::open(path).map_err(failed);
        Self::read(open()?, |_| open(), skip_hash_check)
    }

    /// Reads and verifies `input` like [`open`](Self::open). etcd's format needs random access, so
    /// `to_file` then gets the whole input, and returns a file with the same contents.
    ///
    /// # Errors
    /// Fails like `open`.
    pub fn read(
        mut input: impl Read,
        to_file: impl FnOnce(&mut dyn Read) -> Result<File, BackupError>,
        skip_hash_check: bool,
    ) -> anyhow::Result<Self> {
        let mut magic = Vec::new();
        input.by_ref().take(ETCD_MAGIC_END as u64).read_to_end(&mut magic)?;
        let mut input = magic.as_slice().chain(input);
        if !is_etcd_snapshot(&magic) {
            return Self::read_node_snapshot(input);
        }
        let snapshot = EtcdSnapshot::read(to_file(&mut input)?)?;
        let warnings = snapshot.warnings();
        let EtcdSnapshot { cluster, last_entry, state, revision, file_bytes, has_checksum, .. } =
            snapshot;
        anyhow::ensure!(has_checksum || skip_hash_check, EtcdSnapshotError::NoChecksum);
        Ok(Self {
            cluster,
            term: Term(1),
            state,
            revision,
            last_entry,
            is_etcd_format: true,
            file_bytes,
            warnings,
        })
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
        let state = reader.finish_at(snapshot.index)?;
        Ok(Self {
            cluster: snapshot.configuration.cluster,
            term: snapshot.term,
            revision: state.revision(),
            state,
            last_entry: Some((snapshot.term, snapshot.index)),
            is_etcd_format: false,
            file_bytes: id.bytes,
            warnings: Vec::new(),
        })
    }
}

/// Returns the message for an `error` from reading the backup called `name`.
pub fn describe_rejection(name: &str, error: &anyhow::Error) -> String {
    let is_other_version = matches!(error.downcast_ref(), Some(SnapshotError::UnknownVersion(_)))
        || matches!(error.downcast_ref(), Some(SnapshotFileError::UnknownVersion(_)));
    if error.is::<BackupError>() {
        error.to_string()
    } else if error.is::<EtcdSnapshotError>() {
        format!("cannot use the backup in {name}: {error}")
    } else if is_other_version {
        format!(
            "{name} was written by another version of kvstore: {error}. Use the version that wrote \
             it"
        )
    } else if let Some(SnapshotFileError::NotASnapshot) = error.downcast_ref() {
        format!("{name} is not a backup")
    } else {
        format!("{name} is not a complete backup: {error:#}")
    }
}
