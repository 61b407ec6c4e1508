//! Reads a backup or a snapshot of etcd, verifies all of it, and prints a summary.

use std::fs::File;
use std::io::{self, IsTerminal, Read, Write};
use std::path::Path;

use kvstore::kv::{
    ETCD_MAGIC_END, EtcdSnapshot, EtcdSnapshotError, SessionLimits, SnapshotError, SnapshotReader,
    StateMachine, is_etcd_snapshot,
};
use kvstore_core::types::Term;
use kvstore_core::wire::client::SessionInfo;
use kvstore_core::wire::entry::{Snapshot, SnapshotId};
use kvstore_storage::{BackupError, FileDisk, OpenError, RestoreError, SnapshotCheck, read_backup};
use kvstore_support::terminal::{stdin, write_table};
use serde_json::{Value, json};

use super::etcd_snapshot;
use super::progress::watch_reading;

/// The line of a restore's report that lists what only a backup preserves.
const ETCD_FORMAT_NOTE: &str = "etcd's format has no history limit, lease limit or named sessions. Set the \
                                limits again if you had changed them.";

/// The path that stands for standard input.
pub(crate) const STDIN_PATH: &str = "-";
/// The name of standard input in messages.
const STDIN_NAME: &str = "standard input";
/// The size of one read from standard input.
const READ_BYTES: usize = 256 << 10;

/// The contents of a complete, verified file in either format.
pub(crate) enum BackupFile {
    Kvstore(Box<Backup>),
    Etcd(Box<EtcdSnapshot>),
}

impl BackupFile {
    /// Reads and verifies a whole file, or standard input if `path` is [`STDIN_PATH`]. A file in etcd's format
    /// must have a checksum, unless `skip_hash_check` is set.
    pub(crate) fn read(path: &Path, skip_hash_check: bool) -> anyhow::Result<Self> {
        match Self::read_any(path)? {
            Self::Etcd(file) if !file.has_checksum && !skip_hash_check => {
                Err(EtcdSnapshotError::NoChecksum.into())
            }
            file => Ok(file),
        }
    }

    fn read_any(path: &Path) -> anyhow::Result<Self> {
        if path == Path::new(STDIN_PATH) {
            return Self::read_stdin();
        }
        let _progress = watch_reading();
        // If the file cannot be read, `Backup::read` reports why.
        if path.is_file()
            && let Ok(file) = File::open(path)
            && read_magic(&file).is_ok_and(|magic| is_etcd_snapshot(&magic))
        {
            return Ok(Self::Etcd(EtcdSnapshot::read(file)?.into()));
        }
        Ok(Self::Kvstore(Backup::read(path)?.into()))
    }

    fn read_stdin() -> anyhow::Result<Self> {
        anyhow::ensure!(!io::stdin().is_terminal(), "it is a terminal");
        anyhow::ensure!(!stdin().was_closed(), "it is closed or is /dev/null");
        let _progress = watch_reading();
        let magic = read_magic(stdin())?;
        let mut input = magic.as_slice().chain(stdin());
        if !is_etcd_snapshot(&magic) {
            return Ok(Self::Kvstore(Backup::read_stream(input)?.into()));
        }
        // etcd's format cannot be read from front to back.
        let copy = tempfile::tempfile().and_then(|mut file| io::copy(&mut input, &mut file).map(|_| file));
        let copy = copy.map_err(|cause| BackupError::File {
            action: "copy",
            path: format!("{STDIN_NAME} to {}", std::env::temp_dir().display()),
            cause,
        })?;
        Ok(Self::Etcd(EtcdSnapshot::read(copy)?.into()))
    }

    /// Returns the term of the last entry and the state machine, and the lines to add to the report of a restore.
    pub(crate) fn into_parts(self) -> ((Term, StateMachine), String) {
        match self {
            Self::Kvstore(backup) => ((backup.snapshot.term, backup.state), String::new()),
            Self::Etcd(snapshot) => {
                let warnings = etcd_snapshot::warning_lines(&snapshot);
                ((Term(1), snapshot.state), format!("\n{ETCD_FORMAT_NOTE}{warnings}"))
            }
        }
    }

    pub(super) fn json(&self, path: &Path) -> Value {
        match self {
            Self::Kvstore(backup) => backup.json(path),
            Self::Etcd(snapshot) => etcd_snapshot::json(snapshot, path),
        }
    }

    pub(super) fn print(&self, path: &Path, out: &mut impl Write) -> io::Result<()> {
        match self {
            Self::Kvstore(backup) => backup.print(path, out),
            Self::Etcd(snapshot) => etcd_snapshot::print(snapshot, path, out),
        }
    }
}

/// Reads the bytes at the start of `input` that identify its format.
fn read_magic(input: impl Read) -> io::Result<Vec<u8>> {
    let mut magic = Vec::new();
    input.take(ETCD_MAGIC_END as u64).read_to_end(&mut magic)?;
    Ok(magic)
}

/// The contents of a backup in kvstore's format.
pub(crate) struct Backup {
    snapshot: Snapshot,
    id: SnapshotId,
    state: StateMachine,
}

impl Backup {
    fn read(path: &Path) -> anyhow::Result<Self> {
        let (disk, name) = FileDisk::of_file(path)?;
        let mut reader = SnapshotReader::new(SessionLimits::STANDARD);
        let found = read_backup(&mut disk.for_reading(), &name, |_, parts| {
            parts.iter().try_for_each(|part| reader.feed(part)).map_err(anyhow::Error::from)
        })?;
        Self::of(found, reader)
    }

    fn read_stream(mut input: impl Read) -> anyhow::Result<Self> {
        let invalid = |cause| BackupError::Content { path: STDIN_NAME.to_owned(), cause };
        let (mut check, mut reader) =
            (SnapshotCheck::begin(None), SnapshotReader::new(SessionLimits::STANDARD));
        let mut buffer = vec![0; READ_BYTES];
        loop {
            let count = input.read(&mut buffer)?;
            if count == 0 {
                return Self::of(check.finish().map_err(invalid)?, reader);
            }
            check.feed(&buffer[..count]).map_err(invalid)?.iter().try_for_each(|part| reader.feed(part))?;
        }
    }

    /// Builds a `Backup` from the snapshot data fed to `reader`. Returns an error if the decoded state's
    /// index differs from the one in the snapshot's header.
    fn of((snapshot, id): (Snapshot, SnapshotId), reader: SnapshotReader) -> anyhow::Result<Self> {
        let state = reader.finish_at(snapshot.index)?;
        Ok(Self { snapshot, id, state })
    }

    fn json(&self, path: &Path) -> Value {
        let configuration = &self.snapshot.configuration;
        let members: Vec<u64> = configuration.members().map(|member| member.id.0).collect();
        let sessions = self.state.sessions();
        let named = sessions
            .iter()
            .map(|session| json!({ "name": session.name.to_string(), "last_seq": session.last_sequence.0 }));
        json!({
            "file": path.display().to_string(),
            "whole": true,
            "revision": self.state.revision().0,
            "index": self.id.index.0,
            "term": self.id.term.0,
            "size_bytes": self.id.bytes,
            "keys": self.state.key_count(),
            "oldest_revision": self.state.oldest_revision().0,
            "history_bytes": self.state.history().bytes,
            "sessions": self.state.session_count(),
            "named_sessions": named.collect::<Vec<_>>(),
            "cluster": configuration.cluster.to_string(),
            "members": members,
        })
    }

    fn print(&self, path: &Path, out: &mut impl Write) -> io::Result<()> {
        let Self { snapshot, id, state } = self;
        let members = snapshot.configuration.members().map(|member| member.id.to_string());
        let facts = [
            ("file", path.display().to_string()),
            ("revision", state.revision().to_string()),
            ("index", id.index.to_string()),
            ("term", id.term.to_string()),
            ("bytes", id.bytes.to_string()),
            ("keys", state.key_count().to_string()),
            ("oldest revision", state.oldest_revision().to_string()),
            ("history bytes", state.history().bytes.to_string()),
            ("sessions", state.session_count().to_string()),
            ("cluster", snapshot.configuration.cluster.to_string()),
            ("members", members.collect::<Vec<_>>().join(", ")),
        ];
        write_table(out, &[], facts.map(|(name, value)| vec![name.to_owned(), value]))?;
        let sessions = state.sessions();
        if !sessions.is_empty() {
            let row =
                |session: &SessionInfo| vec![session.name.to_string(), session.last_sequence.to_string()];
            writeln!(out)?;
            write_table(out, &["NAMED SESSION", "LAST SEQ"], sessions.iter().map(row))?;
        }
        writeln!(out, "\nthe backup is complete: `kvstore restore` can create a new cluster from it")
    }
}

/// Returns the error message for an invalid backup or a failed restore.
pub(crate) fn rejection(path: &Path, error: &anyhow::Error) -> String {
    let name = if path == Path::new(STDIN_PATH) { STDIN_NAME.to_owned() } else { path.display().to_string() };
    if error.is::<BackupError>() || error.is::<OpenError>() || error.is::<RestoreError>() {
        error.to_string()
    } else if let Some(EtcdSnapshotError::NoChecksum) = error.downcast_ref() {
        format!("cannot use etcd's snapshot in {name}: {error}, or add --skip-hash-check")
    } else if error.is::<EtcdSnapshotError>() {
        format!("cannot use etcd's snapshot in {name}: {error}")
    } else if let Some(SnapshotError::UnknownVersion(_)) = error.downcast_ref() {
        format!("{name} was written by another version of kvstore: {error}. Use the version that wrote it")
    } else {
        format!("{name} is not a complete backup: {error:#}")
    }
}
