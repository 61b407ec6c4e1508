//! `kv_client backup`: fetches a snapshot in etcd's format, chunk by chunk, into a file or to
//! standard output.

mod partial_file;

use std::io::{self, IsTerminal, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use kvstore_cli::{ProgressReporter, print_error, with_hint};
use kvstore_client::unstable::{Admin, ExportChunk};
use kvstore_client::{Client, Reply};
use kvstore_core::types::LogIndex;
use kvstore_process::stdout;
use kvstore_storage::{BackupError, BackupWriter, FileDisk};
use partial_file::PartialFile;
use ring::digest::{Context, SHA256};

use crate::Failure;

/// How many times a download may begin. A node cancels a download if all its downloads together
/// need too much memory.
const MAX_ATTEMPTS: usize = 20;
/// How long each request after the download may delay the exit.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// The destination of a backup.
pub(crate) enum Target<'a> {
    File { path: &'a Path, may_replace: bool },
    Stdout,
}

/// The last log entry that a backup includes, and the backup's size in bytes.
pub(crate) type Summary = (LogIndex, u64);

/// The progress of a download, in bytes. `total` is 0 until the first chunk has arrived.
#[derive(Default)]
struct Progress {
    received: AtomicU64,
    total: AtomicU64,
}

/// Downloads a backup, reports it to the cluster for its metrics, and returns its summary.
///
/// The download survives broken connections. It starts over if its node fails or cancels the
/// export, unless the target is standard output. The client's timeout applies to each chunk.
pub(crate) fn make(client: &Client, target: &Target<'_>) -> Result<Reply<Summary>, Failure> {
    target.check()?;
    let leftover = PartialFile::removed_if_killed().map_err(Failure::Signals)?;
    let progress = Arc::new(Progress::default());
    let reported = Arc::clone(&progress);
    let _reporter =
        ProgressReporter::begin("kv_client", move || match reported.total.load(Relaxed) {
            0 => "waiting for a snapshot".to_owned(),
            total => format!(
                "{} of {} MiB",
                reported.received.load(Relaxed) >> 20,
                total.div_ceil(1 << 20)
            ),
        });
    for _ in 0..MAX_ATTEMPTS {
        // If an earlier attempt failed because of a problem of the whole cluster, this request
        // fails too and reports the cause.
        let first = client.export(None)?;
        let export = first.value.export;
        let saved =
            target.save(&leftover, |write| download(client, first.value.clone(), &progress, write));
        if let Err(Failure::Torn) = saved
            && let Target::File { .. } = target
        {
            print_error(format_args!(
                "kv_client: note: node {} stopped sending; restarting the backup",
                export.node
            ));
            continue;
        }
        // Ignore a failure, because the node then lets the export expire.
        _ = client.with_timeout(REPORT_TIMEOUT).end_export(export);
        saved?;
        if let Err(error) = client.with_timeout(REPORT_TIMEOUT).record_backup() {
            print_error(format_args!(
                "kv_client: note: the backup is complete, but the metrics will not show it: {}",
                with_hint(&error)
            ));
        }
        return Ok(first.map(|_| (export.index, progress.total.load(Relaxed))));
    }
    Err(Failure::Overtaken)
}

/// Receives the bytes of a backup, in order.
type Sink<'a> = &'a mut dyn FnMut(&[u8]) -> Result<(), BackupError>;

/// Passes the `first` chunk of an export and all later ones to `write`.
///
/// The last chunk is the checksum. It is withheld unless it matches, so that a damaged output
/// cannot be restored.
fn download(
    client: &Client,
    first: ExportChunk,
    progress: &Progress,
    write: Sink<'_>,
) -> Result<(), Failure> {
    let ExportChunk { export, mut remaining_bytes, mut chunk } = first;
    let total_bytes = remaining_bytes.saturating_add(chunk.len() as u64);
    progress.total.store(total_bytes, Relaxed);
    let mut checksum = Context::new(&SHA256);
    while remaining_bytes > 0 {
        let offset = total_bytes - remaining_bytes;
        // The write blocks if the output is a pipe with a slow reader, so update the progress
        // first.
        progress.received.store(offset, Relaxed);
        checksum.update(&chunk);
        write(&chunk)?;
        let next = client.export(Some((export, offset))).map_err(|_| Failure::Torn)?.value;
        if next.chunk.is_empty()
            || remaining_bytes.checked_sub(next.chunk.len() as u64) != Some(next.remaining_bytes)
        {
            return Err(Failure::Damaged(export.node));
        }
        remaining_bytes = next.remaining_bytes;
        chunk = next.chunk;
    }
    if checksum.finish().as_ref() != chunk {
        return Err(Failure::Damaged(export.node));
    }
    Ok(write(&chunk)?)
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
                let message = "cannot write a binary backup to a terminal: redirect standard \
                     output, or give a file name";
                Err(Failure::Place(message.to_owned()))
            }
            Target::Stdout if stdout().was_closed() => Err(Failure::Place(
                "standard output is closed or is /dev/null: redirect it, or give a file name"
                    .to_owned(),
            )),
            Target::Stdout => Ok(()),
        }
    }

    /// Stores the bytes that `fill` writes. A file gets its name only if `fill` succeeds.
    fn save(
        &self,
        leftover: &PartialFile,
        fill: impl FnOnce(Sink<'_>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let Target::File { path, may_replace } = *self else {
            return fill(&mut |chunk| {
                let mut out = stdout();
                let written = out.write_all(chunk).and_then(|()| out.flush());
                written.map_err(|cause| BackupError::File {
                    action: "write to",
                    path: "standard output".to_owned(),
                    cause,
                })
            });
        };
        let (disk, name) = place_of(path)?;
        let mut writer = leftover.begin(disk, &name, may_replace)?;
        match fill(&mut |chunk| writer.write(chunk)) {
            Ok(()) => Ok(writer.finish()?),
            Err(failure) => {
                writer.abandon();
                Err(failure)
            }
        }
    }
}

/// Splits `path` into its directory and its file name.
fn place_of(path: &Path) -> Result<(FileDisk, String), Failure> {
    let unusable = |why: &str| {
        let path = path.display();
        Failure::Place(format!(
            "cannot store a backup as {path}: {why}; give the path of a file in an existing \
             directory"
        ))
    };
    // Never replace a device or a directory, even with `--force`.
    if path.symlink_metadata().is_ok_and(|found| !found.is_file()) {
        return Err(unusable("it exists and is not a regular file (use - for standard output)"));
    }
    FileDisk::of_file(path).map_err(|error| unusable(&error.to_string()))
}
