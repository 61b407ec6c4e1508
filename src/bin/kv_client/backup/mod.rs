//! `kv_client backup`: fetches a snapshot, chunk by chunk, into a file or to standard output.

mod partial_file;
pub(crate) mod retention;

use std::io::{self, IsTerminal, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use kvstore::client::unstable::{Admin, BackupChunk};
use kvstore::client::{Bytes, Client, Reply};
use kvstore_core::types::{NodeId, Revision};
use kvstore_core::wire::entry::{Snapshot, SnapshotId, revision_of_state};
use kvstore_storage::{BackupError, BackupWriter, FileDisk, SnapshotCheck};
use kvstore_support::terminal::{ProgressReporter, print_error, stdout, with_hint};
use partial_file::PartialFile;

use crate::Failure;

/// How many times a backup download may start over before it fails. A node cancels a download if several
/// together need too much memory.
const MAX_RESTARTS: usize = 20;
/// How long the report of a complete backup may delay the exit.
const RECORD_TIMEOUT: Duration = Duration::from_secs(5);

/// The destination of a backup.
pub(crate) enum Target<'a> {
    File { path: &'a Path, may_replace: bool },
    Stdout,
}

/// The snapshot metadata, store revision and size in bytes of a backup.
pub(crate) type Summary = (Snapshot, Revision, u64);

/// Downloads a backup, and returns its summary.
///
/// The download survives broken connections. It starts over if its node fails or cancels it, unless part of it
/// has already gone to standard output. The client's timeout applies to each chunk.
pub(crate) fn make(client: &Client, target: &Target<'_>) -> Result<Reply<Summary>, Failure> {
    target.check()?;
    let leftover = PartialFile::removed_if_killed().map_err(Failure::Signals)?;
    let mebibytes = Arc::new([AtomicU64::new(0), AtomicU64::new(0)]);
    let reported = Arc::clone(&mebibytes);
    let _progress = ProgressReporter::begin("kv_client", move || {
        match reported.each_ref().map(|known| known.load(Relaxed)) {
            [_, 0] => "waiting for a snapshot".to_owned(),
            [done, all] => format!("{done} of {all} MiB"),
        }
    });
    let mut draft: Option<PartialBackup> = None;
    let mut state = Vec::new();
    let mut beginnings = 0;
    let mut is_lost = false;
    loop {
        let known = draft.as_ref().filter(|_| !is_lost).map(PartialBackup::check);
        let fetched =
            client.backup(known.and_then(SnapshotCheck::id), known.map_or(0, SnapshotCheck::fed_bytes));
        // If the cause is not limited to this download or its node, the new first request fails too and reports it.
        is_lost = fetched.is_err() && known.is_some();
        match draft {
            Some(PartialBackup::Stdout(_)) if is_lost => return Err(Failure::Torn),
            _ if is_lost => continue,
            _ => {}
        }
        let written = fetched.map_err(Failure::from).and_then(|reply| {
            beginnings += usize::from(reply.value.offset == 0);
            if beginnings > MAX_RESTARTS {
                return Err(Failure::Overtaken);
            }
            // Update the progress counters before writing the chunk, because the write blocks if the output
            // is a pipe with a slow reader.
            mebibytes[0].store(reply.value.offset >> 20, Relaxed);
            mebibytes[1].store(reply.value.snapshot.bytes.div_ceil(1 << 20), Relaxed);
            Ok((write(&mut draft, &mut state, target, &leftover, &reply)?, reply))
        });
        let (is_whole, reply) = match written {
            Ok(written) => written,
            Err(failure) => {
                if let Some(PartialBackup::File(unfinished)) = draft {
                    // Ignore cleanup errors: the original failure is the one to report.
                    _ = unfinished.abandon();
                }
                return Err(failure);
            }
        };
        if is_whole && let Some(draft) = draft.take() {
            let (snapshot, SnapshotId { bytes, .. }) =
                draft.finish().map_err(|error| failure(error, reply.node))?;
            let revision = revision_of_state(&state).ok_or(Failure::NoState(reply.node))?;
            return Ok(reply.map(|_| (snapshot, revision, bytes)));
        }
    }
}

/// Reports a stored backup to the cluster, for its metrics. The backup is good even if that fails.
pub(crate) fn record(client: &Client) {
    if let Err(error) = client.with_timeout(RECORD_TIMEOUT).record_backup() {
        print_error(format_args!(
            "kv_client: note: the backup is complete, but the metrics will not show it: {}",
            with_hint(&error)
        ));
    }
}

/// Writes a chunk to the partial backup `draft`, and returns whether the backup is complete. Starts a new
/// partial backup if the chunk does not continue the current one. Collects the start of the snapshot's
/// state in `state`, until it contains the store revision.
fn write(
    draft: &mut Option<PartialBackup>,
    state: &mut Vec<u8>,
    target: &Target<'_>,
    leftover: &PartialFile,
    reply: &Reply<BackupChunk>,
) -> Result<bool, Failure> {
    let BackupChunk { snapshot, offset, chunk } = &reply.value;
    let goes_on = |draft: &PartialBackup| {
        let check = draft.check();
        check.id() == Some(*snapshot) && check.fed_bytes() == *offset && !chunk.is_empty()
    };
    if !draft.as_ref().is_some_and(goes_on) {
        match draft.take() {
            None => {}
            Some(PartialBackup::Stdout(_)) => return Err(Failure::Torn),
            Some(PartialBackup::File(before)) => print_error(format_args!(
                "kv_client: note: the snapshot at index {} is gone; restarting the backup with node \
                 {}'s snapshot at index {}",
                before.check().id().map_or(0, |id| id.index.0),
                reply.node,
                snapshot.index
            )),
        }
        *draft = Some(target.begin(*snapshot, leftover)?);
        state.clear();
    }
    let draft = draft.as_mut().expect("a draft exists or was just created");
    for part in draft.write(chunk).map_err(|error| failure(error, reply.node))? {
        if revision_of_state(state).is_none() {
            state.extend_from_slice(&part);
        }
    }
    Ok(draft.check().fed_bytes() == snapshot.bytes)
}

/// A partly written backup.
enum PartialBackup {
    File(BackupWriter<FileDisk>),
    Stdout(SnapshotCheck),
}

impl PartialBackup {
    fn check(&self) -> &SnapshotCheck {
        match self {
            PartialBackup::File(writer) => writer.check(),
            PartialBackup::Stdout(check) => check,
        }
    }

    /// Verifies and stores `chunk`. Returns the parts of the state that it completes.
    fn write(&mut self, chunk: &[u8]) -> Result<Vec<Bytes>, BackupError> {
        match self {
            PartialBackup::File(writer) => writer.write(chunk),
            PartialBackup::Stdout(check) => {
                let parts = check.feed(chunk).map_err(damaged)?;
                let mut out = stdout();
                out.write_all(chunk)
                    .and_then(|()| out.flush())
                    .map(|()| parts)
                    .map_err(|cause| BackupError::File { action: "write to", path: STDOUT.to_owned(), cause })
            }
        }
    }

    fn finish(self) -> Result<(Snapshot, SnapshotId), BackupError> {
        match self {
            PartialBackup::File(writer) => writer.finish(),
            PartialBackup::Stdout(check) => check.finish().map_err(damaged),
        }
    }
}

const STDOUT: &str = "standard output";

fn damaged(cause: kvstore_storage::SnapshotFileError) -> BackupError {
    BackupError::Content { path: STDOUT.to_owned(), cause }
}

impl Target<'_> {
    /// Checks that the target can receive a backup, before any node is contacted.
    fn check(&self) -> Result<(), Failure> {
        match self {
            Target::File { path, may_replace } => {
                let (mut disk, name) = place_of(path)?;
                Ok(BackupWriter::check_name(&mut disk, &name, *may_replace)?)
            }
            Target::Stdout if io::stdout().is_terminal() => {
                let message = "cannot write a binary backup to a terminal: redirect standard output, or give a \
                     file name";
                Err(Failure::Place(message.to_owned()))
            }
            Target::Stdout if stdout().was_closed() => Err(Failure::Place(
                "standard output is closed or is /dev/null: redirect it, or give a file name".to_owned(),
            )),
            Target::Stdout => Ok(()),
        }
    }

    fn begin(&self, id: SnapshotId, leftover: &PartialFile) -> Result<PartialBackup, Failure> {
        match self {
            Target::File { path, may_replace } => {
                let (disk, name) = place_of(path)?;
                let begin = || BackupWriter::begin(disk, &name, Some(id), *may_replace);
                Ok(PartialBackup::File(leftover.begin(begin, |writer| writer.path().into())?))
            }
            Target::Stdout => Ok(PartialBackup::Stdout(SnapshotCheck::begin(Some(id)))),
        }
    }
}

/// Splits `path` into its directory and its file name.
fn place_of(path: &Path) -> Result<(FileDisk, String), Failure> {
    let unusable = |why: &str| {
        let path = path.display();
        Failure::Place(format!(
            "cannot store a backup as {path}: {why}; give the path of a file in an existing directory"
        ))
    };
    // Never replace a device or a directory, even with `--force`.
    if path.symlink_metadata().is_ok_and(|found| !found.is_file()) {
        return Err(unusable("it exists and is not a regular file (use - for standard output)"));
    }
    FileDisk::of_file(path).map_err(|error| unusable(&error.to_string()))
}

/// Converts a backup error to a `Failure`, attributing corrupt data to the node that sent it.
fn failure(error: BackupError, node: NodeId) -> Failure {
    match error {
        BackupError::Content { cause, .. } => Failure::Damaged { node, cause },
        error => Failure::Backup(error),
    }
}
