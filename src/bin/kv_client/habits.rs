//! Points the users of etcdctl and redis-cli to the commands and options of `kv_client`.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue};

/// Commands and options of other programs, each with what to use instead. In a name of two words,
/// the second is a subcommand or an option of the first.
const HABITS: &[(&[&str], &str)] = &[
    (&["set", "hset", "write"], "`put KEY VALUE`"),
    (&["setex", "psetex"], "`put KEY VALUE --ttl D`"),
    (&["expire", "pexpire"], "`ttl KEY D`"),
    (&["setnx"], "`cas --absent KEY NEW`"),
    (&["mset", "mget", "multi"], "`txn`"),
    (&["exists", "read", "cat"], "`get KEY`"),
    (&["rm", "remove", "unlink"], "`delete KEY`"),
    (&["keys", "ls", "list"], "`scan PREFIX --keys-only`"),
    (&["dbsize", "--count-only"], "`scan --count`"),
    (&["get --keys-only", "get --limit"], "`scan PREFIX` with that option"),
    (&["subscribe", "psubscribe"], "`watch`"),
    (&["monitor"], "`top`"),
    (&["ping", "info", "health", "endpoint", "alarm"], "`status`"),
    (&["members"], "`member list`"),
    (&["member update"], "`member move ID HOST:PORT`"),
    (&["--learner"], "`member add ID --read-only`"),
    (&["move-leader"], "`transfer ID`"),
    (&["compaction"], "`compact R`"),
    (&["defrag"], "`du` to see what fills the store: a node frees unused space by itself"),
    (&["check"], "`bench`"),
    (&["snapshot save", "save", "bgsave"], "`backup FILE`"),
    (&["snapshot restore", "restore"], "`kvstore restore`"),
    (&["snapshot status"], "`kvstore inspect FILE`"),
    (&["user get"], "`user show NAME`"),
    (&["role get"], "`role show ROLE`"),
    (&["user grant-role", "user revoke-role"], "`user grant` or `user revoke`"),
    (&["role grant-permission", "role revoke-permission"], "`role grant` or `role revoke`"),
    (
        &["user --password", "auth --password", "--new-user-password", "--interactive"],
        "`--password-stdin` for a new password",
    ),
    (&["version"], "`--version`"),
    (&["-w", "--write-out"], "`--json`"),
    (&["--rev"], "`--revision`, or `--from` for a watch"),
    (&["--consistency"], "`get --stale`"),
    (&["--print-value-only"], "`get KEY`, which prints only the value"),
    (&["--command-timeout", "--dial-timeout"], "`--timeout`"),
    (&["--password"], "`--user NAME`, which asks for it, or KVSTORE_USER=NAME:PASSWORD"),
    (&["-p"], "`--port`"),
];

/// Returns advice if `error` rejects one of `words` that another program would have accepted.
/// `command` is the definition of the command line.
pub(crate) fn advice(
    error: &clap::Error,
    words: &[OsString],
    command: &clap::Command,
) -> Option<String> {
    let kinds = [ContextKind::InvalidSubcommand, ContextKind::InvalidArg];
    let ContextValue::String(rejected) = kinds.iter().find_map(|kind| error.get(*kind))? else {
        return None;
    };
    let word = rejected.to_lowercase();
    let parent = words.iter().skip(1).take_while(|other| **other != **rejected);
    let parent = parent.filter_map(|other| command.find_subcommand(other)).next();
    let typed = parent.map_or(word.clone(), |parent| format!("{} {word}", parent.get_name()));
    let is_habit = |habit: &&str| *habit == typed || habit.starts_with('-') && *habit == word;
    let instead = match HABITS.iter().find(|(habits, _)| habits.iter().any(is_habit)) {
        Some((_, instead)) => (*instead).to_owned(),
        // redis-cli accepts commands in upper case, so suggest our lower-case command of the same
        // name.
        None => format!("`{}`", command.find_subcommand(&typed)?.get_name()),
    };
    let shown = parent.map_or(rejected.clone(), |it| format!("{} {rejected}", it.get_name()));
    Some(format!("there is no `{shown}`: use {instead}"))
}
