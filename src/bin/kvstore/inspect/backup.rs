//! Reads a backup, verifies all of it, and prints a summary.

use std::io::{self, IsTerminal, Read, Write};
use std::path::Path;

use kvstore::kv::{SessionLimits, SnapshotReader, StateMachine};
use kvstore::storage::{BackupError, FileDisk, OpenError, RestoreError, SnapshotCheck, read_backup};
use kvstore::terminal::{stdin, write_table};
use kvstore::wire::client::SessionInfo;
use kvstore::wire::entry::{Snapshot, SnapshotId};
use serde_json::{Value, json};

use super::progress::watch_reading;

/// The path that stands for standard input.
pub(crate) const STDIN_PATH: &str = "-";
/// The name of standard input in messages.
const STDIN_NAME: &str = "standard input";
/// The size of one read from standard input.
const READ_BYTES: usize = 256 << 10;

/// The contents of a complete, verified backup.
pub(crate) struct Backup {
    snapshot: Snapshot,
    id: SnapshotId,
    state: StateMachine,
}

impl Backup {
    /// Reads and verifies a whole file, or standard input if `path` is [`STDIN_PATH`].
    pub(crate) fn read(path: &Path) -> anyhow::Result<Self> {
        if path == Path::new(STDIN_PATH) {
            return Self::read_stdin();
        }
        let (disk, name) = FileDisk::of_file(path)?;
        let _progress = watch_reading();
        let mut reader = SnapshotReader::new(SessionLimits::STANDARD);
        let found = read_backup(&mut disk.for_reading(), &name, |_, parts| {
            parts.iter().try_for_each(|part| reader.feed(part)).map_err(anyhow::Error::from)
        })?;
        Self::of(found, reader)
    }

    fn read_stdin() -> anyhow::Result<Self> {
        anyhow::ensure!(!io::stdin().is_terminal(), "it is a terminal");
        anyhow::ensure!(!stdin().was_closed(), "it is closed or is /dev/null");
        let invalid = |cause| BackupError::Content { path: STDIN_NAME.to_owned(), cause };
        let (mut check, mut reader) =
            (SnapshotCheck::begin(None), SnapshotReader::new(SessionLimits::STANDARD));
        let _progress = watch_reading();
        let mut buffer = vec![0; READ_BYTES];
        loop {
            let count = stdin().read(&mut buffer)?;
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

    /// Returns the snapshot's metadata and the state machine.
    pub(crate) fn into_parts(self) -> (Snapshot, StateMachine) {
        (self.snapshot, self.state)
    }

    pub(super) fn json(&self, path: &Path) -> Value {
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

    pub(super) fn print(&self, path: &Path, out: &mut impl Write) -> io::Result<()> {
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
    match error.is::<BackupError>() || error.is::<OpenError>() || error.is::<RestoreError>() {
        true => error.to_string(),
        false if path == Path::new(STDIN_PATH) => format!("{STDIN_NAME} is not a complete backup: {error:#}"),
        false => format!("{} is not a complete backup: {error:#}", path.display()),
    }
}
