//! `kvstore inspect`: shows the contents of a backup or a data directory, and whether a node could
//! start from that directory. It never writes anything.

mod backup;
mod entries;
mod progress;
mod report;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

pub(crate) use backup::{STDIN_PATH, read_backup, rejection, warning_lines};
use clap::Args;
use entries::Span;
use kvstore::internals::replica::{check_commands, state_of};
use kvstore::internals::server::StartError;
use kvstore_process::stdout;
use kvstore_storage::{FileDisk, FileUse, Inspection, RecoveredSnapshot, inspect};
use kvstore_store::{SessionLimits, StateMachine};
pub(crate) use progress::watch_reading;
use serde_json::json;

use crate::advice::with_advice;
use crate::{after_printing, fail};
use kvstore::internals::etcd_layout::{describe_missing_data, node_directory};

/// The arguments of `kvstore inspect`.
#[derive(Debug, Args)]
pub(crate) struct InspectFlags {
    /// The --data-dir of a kvstore or kv_etcd, or a backup, which is a snapshot in etcd's format.
    /// `-` reads a backup from standard input.
    #[arg(value_name = "DIR|FILE")]
    path: PathBuf,
    /// Also prints the log entries in this inclusive range of indexes. Either end may be omitted.
    #[arg(long, value_name = "A..B", value_parser = entries::parse_span)]
    entries: Option<Span>,
    /// Accepts a file in etcd's format that has no checksum, such as member/snap/db.
    #[arg(long)]
    skip_hash_check: bool,
    /// Prints one JSON object instead of tables.
    #[arg(long)]
    json: bool,
}

/// Inspects a data directory or a backup, and prints the report. For a directory, succeeds only if
/// it has the data of a node, and that node could start from it.
pub(crate) fn run(flags: &InspectFlags) -> ExitCode {
    if flags.path == Path::new(STDIN_PATH)
        || flags.path.is_file()
        || backup::is_inherited_pipe(&flags.path)
    {
        return run_on_backup(flags);
    }
    if flags.path.exists() && !flags.path.is_dir() {
        return fail(format_args!(
            "{} is neither a directory nor a file: give a node's data directory or a backup",
            flags.path.display()
        ));
    }
    let directory = node_directory(&flags.path);
    let findings = match Findings::of_directory(&directory) {
        Ok(findings) => findings,
        Err(error) => {
            let message = with_advice(&*error);
            let status = fail(&message);
            if !flags.json {
                return status;
            }
            let object = json!({
                "directory": directory.to_string_lossy(),
                "would_start": null,
                "message": message,
            });
            return after_printing(writeln!(stdout(), "{object}"), status);
        }
    };
    let printed = if flags.json {
        writeln!(stdout(), "{}", findings.json(flags))
    } else {
        findings.print(flags, &mut stdout())
    };
    let status = if findings.rejection.is_none() { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    after_printing(printed, status)
}

/// Inspects a backup and prints the report. Succeeds only if the backup is complete and intact.
fn run_on_backup(flags: &InspectFlags) -> ExitCode {
    let path = &flags.path;
    let mut out = stdout();
    let (printed, status) = match read_backup(path, flags.skip_hash_check) {
        Ok(file) if flags.json => {
            (writeln!(out, "{}", backup::json(&file, path)), ExitCode::SUCCESS)
        }
        Ok(file) => (backup::print(&file, path, &mut out), ExitCode::SUCCESS),
        Err(error) => {
            let rejection = rejection(path, &error);
            let object =
                json!({ "file": path.display().to_string(), "whole": false, "message": rejection });
            let line = if flags.json { object.to_string() } else { rejection };
            (writeln!(out, "{line}"), ExitCode::FAILURE)
        }
    };
    after_printing(printed, status)
}

/// The results of inspecting a data directory.
struct Findings {
    directory: PathBuf,
    inspection: Inspection,
    /// The state machine decoded from the snapshot, or the decoding error. `None` if no snapshot
    /// was recovered.
    state: Option<Result<StateMachine, String>>,
    /// Why a node would fail to start from this directory, or `None` if it would start.
    rejection: Option<String>,
}

impl Findings {
    fn of_directory(path: &Path) -> anyhow::Result<Self> {
        let _progress = watch_reading();
        let inspection = inspect(&mut FileDisk::read_only(path)?);
        anyhow::ensure!(
            inspection.recovered.is_some() || inspection.verdict.is_err(),
            "{}: {}",
            path.display(),
            describe_missing_data(path)
        );
        let read = |found: &RecoveredSnapshot| {
            let state = state_of(&found.snapshot, found.state.clone(), SessionLimits::STANDARD);
            state.map_err(|error| error.to_string())
        };
        let recovered = inspection.recovered.as_ref();
        let state = recovered.and_then(|found| found.snapshot.as_ref()).map(read);
        let writable = FileDisk::check_writable(path, used_files(&inspection));
        let rejections = [
            inspection.verdict.as_ref().err().map(|error| with_advice(error)),
            recovered
                .and_then(|found| StartError::of_removed(found, path))
                .map(|error| with_advice(&error)),
            state.as_ref().and_then(|state| state.as_ref().err().cloned()),
            recovered
                .and_then(|found| check_commands(&found.entries).err())
                .map(|error| with_advice(&error)),
            writable.err().map(|error| with_advice(&error)),
        ];
        let rejection = rejections.into_iter().flatten().next();
        Ok(Self { directory: path.to_owned(), inspection, state, rejection })
    }
}

/// Returns the files that a node opens at startup, in the order it opens them.
fn used_files(inspection: &Inspection) -> impl Iterator<Item = &str> {
    let segments = inspection.segments.iter().flatten().map(|segment| segment.name.as_str());
    let of_use = |use_of: FileUse| {
        let files = inspection.files.iter().filter(move |file| file.used_as == use_of);
        files.map(|file| file.name.as_str())
    };
    let uses = [FileUse::Snapshot, FileUse::Spare, FileUse::Recycled, FileUse::Key];
    segments.chain(uses.into_iter().flat_map(of_use))
}
