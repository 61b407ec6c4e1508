//! `kvstore restore`: creates the data directory of a new single-node cluster from a backup or a
//! stopped node's data.

use std::fs;
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::SystemTime;

use anyhow::{Context, ensure};
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, CommandFactory};
use kvstore::replica::whole_state;
use kvstore::server::config::{Flags, ServerConfig};
use kvstore::server::{revision_at, write_restored};
use kvstore_cli::{ProgressReporter, ignore_broken_pipe, print_error, shell_word};
use kvstore_core::types::{ClusterId, Incarnation, Revision, Term};
use kvstore_core::wire::cluster_version::VersionRange;
use kvstore_core::wire::entry::{Configuration, Member, Snapshot};
use kvstore_process::{memory_limit, stdout};
use kvstore_storage::{
    BackupError, Damage, FileDisk, Loss, OpenError, RestoreError, Salvaged, inspect, salvage,
};
use kvstore_store::{SessionLimits, StateMachine};

use crate::advice::with_advice;
use crate::inspect::{BackupFile, STDIN_PATH, rejection, watch_reading};
use crate::{Cli, fail, wrong_usage};
use kvstore::etcd_layout::{describe_missing_data, node_directory};

/// The arguments of `kvstore restore`: the source, and the options of the new node.
#[derive(Debug, Args)]
pub(crate) struct RestoreFlags {
    /// A backup from `kv_client backup` or `etcdctl snapshot save`, etcd's member/snap/db, a
    /// snapshot file from a data directory, or the --data-dir of a stopped kvstore or kv_etcd. `-`
    /// reads a file from standard input.
    #[arg(value_name = "FILE|DIR")]
    file: PathBuf,
    /// If DIR is damaged, restores the data up to the damage and reports what is lost. Not needed
    /// if the damage costs no data.
    #[arg(long)]
    up_to_damage: bool,
    /// Accepts a file in etcd's format that has no checksum, such as member/snap/db.
    #[arg(long)]
    skip_hash_check: bool,
    /// The revision at which the new cluster starts. It must be above every revision that an
    /// earlier cluster has reached. By default it is derived from the clock.
    #[arg(long, value_name = "R", value_parser = clap::value_parser!(u64).range(..1 << 62))]
    revision: Option<u64>,
    #[command(flatten)]
    node: Flags,
}

/// A reason not to restore from a source that could be read.
#[derive(Debug, thiserror::Error)]
enum SourceError {
    #[error(
        "{}. Nothing was restored. Use the directory of another node or a newer backup if there is \
         one, or add --up-to-damage to restore up to log index {}",
        describe_loss(.0),
        .0.last_kept
    )]
    NeedsConsent(Loss),
    #[error(
        "{} is damaged at offset {}, and no data before the damage is left. Nothing was restored. \
         Use the directory of another node, or a backup",
        .0.path,
        .0.offset
    )]
    NothingLeft(Damage),
    /// The new cluster would start at a revision that the old one has already used.
    #[error(
        "the data is at revision {old}, so the new cluster cannot start at revision {new}. Nothing \
         was restored. Check this machine's clock, or pass --revision with a number above every \
         revision that the old cluster has reached"
    )]
    Revision { old: Revision, new: Revision },
}

/// Verifies the source, creates the data directory, and prints the commands to run next.
pub(crate) fn run(flags: RestoreFlags) -> ExitCode {
    let RestoreFlags { file, up_to_damage, skip_hash_check, revision, node } = flags;
    let config = match ServerConfig::check(node, memory_limit::measure_bytes()) {
        Ok(config) => config,
        Err(error) => return wrong_usage(&error.to_string()),
    };
    let found = if file != Path::new(STDIN_PATH) && file.is_dir() {
        read_directory(&node_directory(&file), up_to_damage)
    } else {
        BackupFile::read(&file, skip_hash_check).map(|backup| {
            let notes = backup.notes();
            (backup.cluster, backup.term, backup.state, notes)
        })
    };
    let typed = Cli::command().get_matches();
    let typed = typed.subcommand_matches("restore").expect("the subcommand is `restore`");
    let made = found.and_then(|(origin, term, state, notes)| {
        let old = state.revision();
        let new = revision.map_or_else(|| revision_at(SystemTime::now()), Revision);
        ensure!(old < new, SourceError::Revision { old, new });
        let cluster = origin.restored(rand::random());
        let state = state.into_restored(cluster, new);
        let report = summary(&state, &notes, &config, &start_command(typed, &config.data_dir));
        make(term, state, cluster, &config).map(|()| report)
    });
    match made {
        Ok(report) => {
            // The restore has succeeded, so exit with success even if printing fails. Otherwise a
            // script might repeat the restore, which would fail because the data directory is no
            // longer empty.
            if let Err(error) =
                ignore_broken_pipe(writeln!(stdout(), "{report}").and_then(|()| stdout().flush()))
            {
                print_error(format_args!(
                    "kvstore: cannot write to standard output: {error}\n{report}"
                ));
            }
            ExitCode::SUCCESS
        }
        Err(error) if error.is::<SourceError>() => fail(error),
        Err(error) if error.is::<OpenError>() => fail(with_advice(&*error)),
        Err(error) => fail(rejection(&file, &error)),
    }
}

/// Reads a stopped node's snapshot and log, including uncommitted entries. Returns its cluster, its
/// last term, its state, and text for the final report that says how complete the data is.
fn read_directory(
    directory: &Path,
    up_to_damage: bool,
) -> anyhow::Result<(ClusterId, Term, StateMachine, String)> {
    let _progress = watch_reading();
    let mut disk = FileDisk::read_only(directory)?;
    let inspection = inspect(&mut disk);
    let (salvaged, first_damage) = match inspection.verdict {
        Ok(_) => {
            let (snapshot, entries) = inspection
                .recovered
                .map(|found| (found.snapshot, found.entries))
                .unwrap_or_default();
            (Salvaged { snapshot, entries, loss: None }, None)
        }
        Err(OpenError::Damaged { path, offset, .. }) => {
            drop(inspection.recovered);
            (salvage(&mut disk)?, Some(Damage { path, offset }))
        }
        Err(error) => return Err(error.into()),
    };
    let Salvaged { snapshot, entries, loss } = salvaged;
    let Some((Snapshot { index, term, .. }, state)) =
        whole_state(snapshot, entries, SessionLimits::STANDARD)?
    else {
        let damage = first_damage.with_context(|| describe_missing_data(directory))?;
        return Err(SourceError::NothingLeft(damage).into());
    };
    let whole_log = format!(
        "\nThe whole log was restored, up to index {index} of term {term}. Writes that this node \
         had not received are missing,\nand the last entries may never have been acknowledged. If \
         several nodes survive, use the one with the latest term, then the highest index."
    );
    let notes = match (loss, first_damage) {
        (Some(loss), _) if up_to_damage && !state.users().is_enabled() => format!(
            "\nWARNING: {}.\nAuthentication is off in the remaining data. If a lost entry turned \
             it on, start once with --root-password-file and --reset-root-password.",
            describe_loss(&loss)
        ),
        (Some(loss), _) if up_to_damage => format!("\nWARNING: {}.", describe_loss(&loss)),
        (Some(loss), _) => return Err(SourceError::NeedsConsent(loss).into()),
        (None, Some(Damage { path, offset })) => {
            format!("\n{path} is damaged at offset {offset}, but no data is lost.{whole_log}")
        }
        (None, None) => whole_log,
    };
    Ok((state.cluster(), term, state, notes))
}

fn describe_loss(Loss { damage: Damage { path, offset }, last_kept, last_known }: &Loss) -> String {
    let lost = if last_known > last_kept {
        format!(
            "all writes after log index {last_kept} are lost (the log reached at least index \
             {last_known})"
        )
    } else {
        format!("any writes after log index {last_kept} are lost (their number is unknown)")
    };
    format!("{path} is damaged at offset {offset}, so {lost}")
}

/// Writes the new data directory from a source that has been fully verified. On failure, removes
/// the directory if this call created it, unless a concurrent restore filled it first.
fn make(
    term: Term,
    state: StateMachine,
    cluster: ClusterId,
    config: &ServerConfig,
) -> anyhow::Result<()> {
    reject_directories_in(&config.data_dir)?;
    let member = Member { id: config.node, incarnation: Incarnation(rand::random()) };
    let voter = (member, config.advertise.clone());
    let configuration = Configuration::bootstrap(cluster, VersionRange::SUPPORTED.highest, [voter]);
    let configuration = configuration.context("cannot create a single-member configuration")?;
    let _progress = ProgressReporter::begin("kvstore", || "writing the data directory".to_owned());
    let is_new = !config.data_dir.exists();
    let disk = FileDisk::open(&config.data_dir)?;
    let restored =
        write_restored(disk, config.storage_options(), member, configuration, term, state);
    let was_filled_concurrently =
        matches!(restored, Err(RestoreError::Place(BackupError::NotEmpty { .. })));
    if restored.is_err() && is_new && !was_filled_concurrently {
        _ = fs::remove_dir_all(&config.data_dir);
    }
    Ok(restored.map(drop)?)
}

/// Returns an error if the target data directory `place` contains a subdirectory. A node would
/// ignore the subdirectory, but it suggests that the user mistyped the path.
fn reject_directories_in(place: &Path) -> Result<(), BackupError> {
    // If the directory cannot be read, opening it reports the error later.
    for entry in fs::read_dir(place).into_iter().flatten().flatten() {
        let name = entry.file_name().display().to_string();
        if entry.path().is_dir() && name != "lost+found" {
            return Err(BackupError::NotEmpty { path: place.display().to_string(), holds: name });
        }
    }
    Ok(())
}

fn summary(state: &StateMachine, notes: &str, config: &ServerConfig, start: &str) -> String {
    let node = config.node;
    let directory = config.data_dir.display();
    let revision = state.revision();
    let keys = state.key_count();
    let sessions = state.session_count();
    let port = config.advertise.strip_prefix("127.0.0.1:").unwrap_or(&config.advertise);
    format!(
        "OK: {directory} is node {node}, the only member of a new cluster, with revision \
         {revision} (keys: {keys}, sessions: {sessions}){notes}\nStop all remaining nodes of the \
         old cluster. Then start this node and add the others, each with an empty data directory.\n\
         If you start nodes by hand, the commands are:\n    {start}\n    kv_client --port {port} \
         member add ID --address HOST:PORT"
    )
}

/// Returns the shell command that starts the restored node, with the options that `restore` was
/// given. The command always includes `--join`, because the cluster now exists and must not be
/// bootstrapped again.
fn start_command(typed: &ArgMatches, data_dir: &Path) -> String {
    let flags = Flags::augment_args(Command::new("kvstore"));
    let mut command = "kvstore".to_owned();
    for option in flags.get_arguments() {
        let id = option.get_id().as_str();
        let was_typed = typed.value_source(id) == Some(ValueSource::CommandLine);
        if id == "data_dir" || (id != "join" && !was_typed) {
            continue;
        }
        command += &format!(" --{}", option.get_long().unwrap_or_default());
        if option.get_action().takes_values() {
            for value in typed.get_raw(id).unwrap_or_default() {
                command.push(if option.is_require_equals_set() { '=' } else { ' ' });
                command += &shell_word(value.as_bytes());
            }
        }
    }
    format!("{command} --data-dir {}", shell_word(data_dir.as_os_str().as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_command_repeats_all_restore_options() {
        let line = "kvstore --id 2 --port 9002 --peers 9001 --host 10.0.0.2 --advertise db2:9002 \
             --heartbeat-ms 50 --election-ms 500-900 --snapshot-log-kib 64 --http 10.0.0.2:9102 \
             --upgrade-after-secs 86400 --cert-file a --key-file b --trusted-ca-file c \
             --client-cert-auth=true --unsafe-no-fsync --data-dir data/node-2";
        let reported = Cli::command().get_matches_from(line.split(' '));
        assert_eq!(
            start_command(&reported, Path::new("data/node-2")),
            line.replace("--host", "--join --host")
        );
    }
}
