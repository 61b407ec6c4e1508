//! `kvstore restore`: makes the directory of a cluster of one, of a backup or of what a stopped node has.

use std::fs;
use std::io::{self, IsTerminal, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args, Command, CommandFactory};
use kvstore::kv::{Limits, SnapshotReader, SnapshotWriter, StateMachine};
use kvstore::replica::whole_state;
use kvstore::server::config::{Config, Flags};
use kvstore::storage::{
    BackupError, FileDisk, OpenError, Options, RestoreError, SnapshotCheck, inspect, restore,
};
use kvstore::types::{ClusterId, Incarnation};
use kvstore::wire::MAX_SNAPSHOT_CHUNK_BYTES;
use kvstore::wire::entry::{Configuration, Member, Snapshot};
use kvstore::wire::level::Levels;

use crate::inspect::{Backup, refusal, watch_reading};
use crate::terminal::{complain, shell_word, stdin, stdout};
use crate::{Cli, after_printing, wrong_usage};

/// What is read of a pipe at once.
const READ_BYTES: usize = 256 << 10;

/// What is restored, and which node is made of it.
#[derive(Debug, Args)]
pub(crate) struct RestoreFlags {
    /// A backup, a snapshot out of a node's directory, or the whole directory of a stopped node. `-` reads a backup from
    /// standard input.
    #[arg(value_name = "FILE|DIR")]
    file: PathBuf,
    #[command(flatten)]
    node: Flags,
}

/// What a state stands for, and the state.
type Found = (Snapshot, StateMachine);

/// Checks what there is, makes the directory, and says what to type next.
pub(crate) fn run(flags: RestoreFlags) -> ExitCode {
    let RestoreFlags { file, node } = flags;
    let config = match Config::check(node) {
        Ok(config) => config,
        Err(error) => return wrong_usage(&error.to_string()),
    };
    let is_pipe = file == Path::new("-");
    // Then it is all that a stopped node has, and not what a majority had acknowledged at some moment.
    let is_of_node = !is_pipe && file.is_dir();
    let (file, found) = match is_pipe {
        true => (PathBuf::from("standard input"), read_pipe()),
        false if is_of_node => (file.clone(), read_directory(&file)),
        false => (file.clone(), Backup::read(&file).map(Backup::into_parts)),
    };
    let typed = Cli::command().get_matches();
    let typed = typed.subcommand_matches("restore").expect("this is `kvstore restore`");
    let made = found.and_then(|found| {
        let told = tell(&found, is_of_node, &config, &start_command(typed, &config.data_dir));
        make(found, &config).map(|()| told)
    });
    match made {
        Ok(told) => after_printing(writeln!(stdout(), "{told}"), ExitCode::SUCCESS),
        Err(error) => {
            let why = match error.downcast_ref() {
                // The cure that a start names is of no use here: there is no majority that goes on.
                Some(OpenError::Damaged { path, offset, what }) => format!(
                    "{path} is damaged at offset {offset}: {what}. Nothing was restored. Take the directory of another node \
                     or a backup. If only the log is damaged, a .snap file of this directory will do, but lacks later writes"
                ),
                _ => refusal(&file, &error),
            };
            complain(format_args!("kvstore: {why}"));
            ExitCode::FAILURE
        }
    }
}

/// All that a node has: its snapshot, and its whole log, whether a majority had it or not.
fn read_directory(directory: &Path) -> anyhow::Result<Found> {
    let _progress = watch_reading();
    let inspection = inspect(&mut FileDisk::read_only(directory)?);
    inspection.verdict?;
    let whole = inspection.recovered.map(|found| whole_state(found, Limits::STANDARD)).transpose()?.flatten();
    whole.context("no cluster's data are in this directory")
}

fn read_pipe() -> anyhow::Result<Found> {
    anyhow::ensure!(!io::stdin().is_terminal(), "it is a terminal");
    anyhow::ensure!(!stdin().was_closed(), "it is closed, or /dev/null");
    let (mut check, mut reader) = (SnapshotCheck::begin(None), SnapshotReader::new(Limits::STANDARD));
    let _progress = watch_reading();
    let mut buffer = vec![0; READ_BYTES];
    loop {
        match stdin().read(&mut buffer)? {
            0 => break,
            count => check.feed(&buffer[..count])?.iter().try_for_each(|part| reader.feed(part))?,
        }
    }
    Ok(Backup::of(check.finish()?, reader)?.into_parts())
}

/// Only when all was read and found intact is anything written. A directory that was made for a restore which fails is
/// removed again, unless another restore was quicker there.
fn make((snapshot, state): Found, config: &Config) -> anyhow::Result<()> {
    refuse_directories_in(&config.data_dir)?;
    let member = Member { id: config.node, incarnation: Incarnation(rand::random()) };
    let voter = (member, config.advertise.clone());
    let configuration = Configuration::founding(ClusterId(rand::random()), Levels::OWN.highest, [voter]);
    let configuration = configuration.context("one member is a cluster")?;
    let snapshot = Snapshot { configuration, ..snapshot };
    let is_new = !config.data_dir.exists();
    let disk = FileDisk::open(&config.data_dir)?;
    let options = Options { sync: config.fsync, ..Options::for_log(config.snapshot_log_bytes) };
    let mut writer = SnapshotWriter::new(state);
    let slices = std::iter::from_fn(move || writer.next_slice(MAX_SNAPSHOT_CHUNK_BYTES));
    let restored = restore(disk, config.node, options, member.incarnation, snapshot, slices);
    let is_anothers = matches!(restored, Err(RestoreError::Place(BackupError::NotEmpty { .. })));
    if restored.is_err() && is_new && !is_anothers {
        _ = fs::remove_dir_all(&config.data_dir);
    }
    Ok(restored?)
}

/// A node would leave a directory in its own alone. But who restores into a place with directories in it
/// has mistyped the place.
fn refuse_directories_in(place: &Path) -> Result<(), BackupError> {
    // A place that cannot be read is refused when it is opened.
    let mut found = fs::read_dir(place).into_iter().flatten().flatten();
    let is_foreign = |entry: &fs::DirEntry| entry.path().is_dir() && entry.file_name() != "lost+found";
    match found.find(is_foreign) {
        Some(entry) => Err(BackupError::NotEmpty {
            path: place.display().to_string(),
            holds: entry.file_name().display().to_string(),
        }),
        None => Ok(()),
    }
}

fn tell((snapshot, state): &Found, is_of_node: bool, config: &Config, start: &str) -> String {
    let (node, directory) = (config.node, config.data_dir.display());
    let Snapshot { index, term, .. } = *snapshot;
    let (keys, sessions) = (state.key_count(), state.session_count());
    let survivors = match is_of_node {
        true => format!(
            "\nIts whole log was taken, up to index {index} of term {term}. What it had not received is missing, and some of \
             the end\nmay never have been acknowledged. Of several survivors take the one with the later term, then the \
             higher index."
        ),
        false => String::new(),
    };
    let port = config.advertise.strip_prefix("127.0.0.1:").unwrap_or(&config.advertise);
    format!(
        "OK: {directory} is node {node}, the only member of a new cluster, with revision {index} (keys: {keys}, \
         sessions: {sessions}){survivors}\nStop what still runs of the old cluster. Then start this node, and let the others \
         in, each with an empty directory:\n    {start}\n    kv_client --port {port} member add ID"
    )
}

/// Returns the shell command that starts the node, with the options that `restore` was given. It always
/// has `--join`, since the cluster now exists.
fn start_command(told: &ArgMatches, data_dir: &Path) -> String {
    let flags = Flags::augment_args(Command::new("kvstore"));
    let is_wanted = |option: &&Arg| {
        let id = option.get_id().as_str();
        id == "join" || id != "data_dir" && told.value_source(id) == Some(ValueSource::CommandLine)
    };
    let words = flags.get_arguments().filter(is_wanted).map(|option| {
        let name = format!(" --{}", option.get_long().unwrap_or_default());
        let values = told.get_raw(option.get_id().as_str()).into_iter().flatten();
        let values = values.filter(|_| option.get_action().takes_values()).map(|value| value.as_bytes());
        name + &values.map(|value| format!(" {}", shell_word(value))).collect::<String>()
    });
    let data_dir = shell_word(data_dir.as_os_str().as_bytes());
    format!("kvstore{} --data-dir {data_dir}", words.collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_line_has_all_that_the_restore_was_told() {
        let line = "kvstore --id 2 --port 9002 --peers 9001 --host 10.0.0.2 --advertise db2:9002 --heartbeat-ms 50 \
                    --election-ms 500-900 --snapshot-log-kib 64 --http 10.0.0.2:9102 --upgrade-after-secs 86400 \
                    --tls certs --insecure --unsafe-no-fsync --data-dir data/node-2";
        let told = Cli::command().get_matches_from(line.split(' '));
        assert_eq!(start_command(&told, Path::new("data/node-2")), line.replace("--host", "--join --host"));
    }
}
