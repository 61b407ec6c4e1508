//! `kv_client backup`: fetches a snapshot in etcd's format, chunk by chunk, into a file or to
//! standard output.

mod partial_file;

use std::io::{self, IsTerminal};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use kvstore_cli::{ProgressReporter, print_error, with_hint};
use kvstore_client::unstable::Admin;
use kvstore_client::{BackupError, BackupOptions, BackupProgress, Client, Reply};
use kvstore_core::types::LogIndex;
use kvstore_process::stdout;
use partial_file::PartialFile;

use crate::Failure;

/// The destination of a backup.
pub(crate) enum Target<'a> {
    File { path: &'a Path, may_replace: bool },
    Stdout,
}

/// The last log entry that a backup includes, and the backup's size in bytes.
pub(crate) type Summary = (LogIndex, u64);

/// Downloads a backup while it shows the progress, and returns its summary.
pub(crate) fn make(
    client: &Client,
    target: &Target<'_>,
    is_last_copy: bool,
) -> Result<Reply<Summary>, Failure> {
    if let Target::Stdout = target {
        check_stdout()?;
    }
    let leftover = PartialFile::removed_if_killed().map_err(Failure::Signals)?;
    let latest = Arc::new(Mutex::new(None::<BackupProgress>));
    let reported = Arc::clone(&latest);
    let _reporter = ProgressReporter::begin("kv_client", move || {
        match &*reported.lock().unwrap_or_else(PoisonError::into_inner) {
            None => "waiting for a snapshot".to_owned(),
            Some(BackupProgress { received_bytes, total_bytes, .. }) => {
                format!("{} of {} MiB", received_bytes >> 20, total_bytes.div_ceil(1 << 20))
            }
        }
    });
    let options = BackupOptions::default().with_last_copy(is_last_copy);
    let options = options.with_progress(move |progress| {
        leftover.set(progress.partial_file.clone());
        let before =
            latest.lock().unwrap_or_else(PoisonError::into_inner).replace(progress.clone());
        if let Some(BackupProgress { node, .. }) = before.filter(|it| it.attempt < progress.attempt)
        {
            print_error(format_args!(
                "kv_client: note: node {node} stopped sending; restarting the backup"
            ));
        }
    });
    let reply = match *target {
        Target::File { path, may_replace } => {
            client.backup(path, options.with_replace(may_replace))
        }
        Target::Stdout => match client.stream_backup(&mut stdout(), &options) {
            Err(BackupError::Interrupted) => return Err(Failure::Torn),
            Err(BackupError::File(cause)) => return Err(Failure::BackupOutput(cause)),
            result => result,
        },
    };
    let reply = reply.map_err(|error| match error {
        BackupError::Cluster(error) => Failure::Client(error),
        BackupError::InvalidPath(_) => Failure::Place(format!("{error}, or - for standard output")),
        error => Failure::Backup(error),
    })?;
    if is_last_copy {
        print_error(format_args!(
            "kv_client: warning: this copy lacks any acknowledged write that node {} had not \
             received, and may have writes that were never acknowledged. If other copies or data \
             directories survive, compare them with `kvstore inspect`, and restore the one with \
             the highest term, and then the highest index",
            reply.node
        ));
    }
    if let Some(error) = &reply.value.report_error {
        print_error(format_args!(
            "kv_client: note: the backup is complete, but the metrics will not show it: {}",
            with_hint(error)
        ));
    }
    Ok(reply.map(|backup| (backup.index, backup.bytes)))
}

/// Checks that standard output can receive a backup, before any node is contacted.
fn check_stdout() -> Result<(), Failure> {
    let message = if io::stdout().is_terminal() {
        "cannot write a binary backup to a terminal: redirect standard output, or give a file name"
    } else if stdout().was_closed() {
        "standard output is closed or is /dev/null: redirect it, or give a file name"
    } else {
        return Ok(());
    };
    Err(Failure::Place(message.to_owned()))
}
