//! `kvstore restore`: creates the data directory of a new single-node cluster from a backup or a
//! stopped node's data.

use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command};
use kvstore::internals::restore::{Origin, Source, SourceError, describe_loss};
use kvstore::internals::server::config::ServerConfig;
use kvstore_cli::{Invocation, ProgressReporter, ignore_broken_pipe, print_error, shell_word};
use kvstore_core::types::Revision;
use kvstore_process::{memory_limit, stdout};
use kvstore_storage::{Damage, OpenError, RestoreError};

use crate::advice::with_advice;
use crate::flags::Flags;
use crate::inspect::{STDIN_PATH, read_backup, rejection, warning_lines, watch_reading};
use crate::{fail, wrong_usage};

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

/// Verifies the source, creates the data directory, and prints the commands to run next.
pub(crate) fn run(flags: RestoreFlags, matches: &ArgMatches, invocation: &Invocation) -> ExitCode {
    let RestoreFlags { file, up_to_damage, skip_hash_check, revision, node } = flags;
    let config = match node.without_serving().into_config(memory_limit::measure_bytes()) {
        Ok(config) => config,
        Err(error) => return wrong_usage(&invocation.explain(&error.to_string())),
    };
    let found = if file != Path::new(STDIN_PATH) && file.is_dir() {
        let _progress = watch_reading();
        Source::of_directory(&file, up_to_damage)
    } else {
        read_backup(&file, skip_hash_check).map(Source::from)
    };
    let typed = matches.subcommand_matches("restore").expect("the subcommand is `restore`");
    let made = found.and_then(|source| {
        let contents = contents(&source);
        let _progress =
            ProgressReporter::begin("kvstore", || "writing the data directory".to_owned());
        let revision = source.restore(&config, revision.map(Revision))?;
        Ok(summary(revision, &contents, &config, &start_command(typed, &config.data_dir)))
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
        Err(error) if error.is::<RestoreError>() => fail(error),
        Err(error) if error.is::<OpenError>() || error.is::<SourceError>() => {
            fail(with_advice(&*error))
        }
        Err(error) => fail(rejection(&file, &error)),
    }
}

/// Returns the part of the report that says how much data `source` has, and how complete it is.
fn contents(source: &Source) -> String {
    let state = source.state();
    let notes = match &source.origin {
        Origin::File { is_etcd_format, warnings } => {
            let lacking = "\nA backup has no lease limit, and no history limit if it is from \
                 before cluster version 0.6. Set those again if you had changed them.";
            format!("{}{}", if *is_etcd_format { lacking } else { "" }, warning_lines(warnings))
        }
        Origin::PartOfLog(loss) => format!("\nWARNING: {}.", describe_loss(loss)),
        Origin::WholeLog { last_entry: (term, index), damage } => {
            let harmless = damage.as_ref().map(|Damage { path, offset }| {
                format!("\n{path} is damaged at offset {offset}, but no data is lost.")
            });
            format!(
                "{}\nThe whole log was restored, up to index {index} of term {term}. Writes that \
                 this node had not received are missing,\nand the last entries may never have been \
                 acknowledged. If several nodes survive, use the one with the latest term, then the \
                 highest index.",
                harmless.unwrap_or_default()
            )
        }
    };
    let access = if state.users().is_enabled() {
        ""
    } else {
        "\nAuthentication is off in this data. If the old cluster turned it on later, start once \
         with --root-password-file and --reset-root-password."
    };
    format!(
        "(keys: {}, sessions: {}){notes}{access}\nThis data has {} revoked certificates. Repeat any \
         later `kv_client certificate revoke`, and any later change of a user.",
        state.key_count(),
        state.session_count(),
        state.users().revocations().len()
    )
}

fn summary(revision: Revision, contents: &str, config: &ServerConfig, start: &str) -> String {
    let node = config.node;
    let directory = config.data_dir.display();
    let port = config.advertise.trim_prefix("127.0.0.1:");
    format!(
        "OK: {directory} is node {node}, the only member of a new cluster, with revision \
         {revision} {contents}\n\
         To replace the old cluster, stop all its remaining nodes. Then start this node and add the \
         others, each with an empty data directory.\n\
         To only read the restored data, leave the old cluster running, and start this node at an \
         address that none of its members or clients use.\n\
         If you start nodes by hand, add your usual options, such as those for TLS, to these commands:\n    {start}\n    kv_client --port {port} \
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
    use clap::CommandFactory;
    use kvstore_core::types::NodeId;

    use super::*;
    use crate::Cli;

    #[test]
    fn summary_advises_stopping_the_old_cluster_only_to_replace_it() {
        let listen = "127.0.0.1:9101".to_owned();
        let config = ServerConfig::new(NodeId(1), listen, "rescued".into(), 1 << 30);
        let text = summary(Revision(1), "", &config, "kvstore");
        assert!(text.contains("\nTo replace the old cluster, stop all"), "{text}");
        assert!(text.contains("restored data, leave the old cluster running"), "{text}");
    }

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
