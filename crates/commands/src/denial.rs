//! Explains a denial: which user has asked, and which permission the command needs.
//!
//! A node only says that it denies a request. The explanation therefore comes from the command line
//! alone, which also means that it reveals nothing about other users or keys.

use std::ffi::OsString;

use kvstore_cli::shell_word;
use kvstore_protocol::client::users::ROOT;
use kvstore_protocol::client::{KeyRange, Op, Txn};

use crate::ClientSettings;
use crate::arguments::coordination::LeaseCommand;
use crate::arguments::users::AuthCommand;
use crate::arguments::{ClientCommand, SessionCommand};

const ROOT_ROLE: &str = "the role root";

/// Returns the message for a denial of `command`.
pub(crate) fn explain(command: &ClientCommand, settings: &ClientSettings) -> String {
    let login = settings.login.as_ref().map(|(name, _)| name.clone());
    let Some(user) = login.or_else(|| settings.certified_name()) else {
        return "permission denied: the client has no user. Log in with --user NAME".to_owned();
    };
    let session = settings.write_id.as_ref().map(|(client, _)| {
        let key = KeyRange::key(client.as_encoded_bytes().to_vec());
        format!("write permission for {key}, which names a session that no other user has used")
    });
    let needed = Vec::from_iter(permission(command, settings).into_iter().chain(session));
    if user == ROOT || needed.is_empty() {
        // The command needs nothing that this user could lack.
        return format!(
            "permission denied: the node does not accept the user {user:?}. A certificate names a \
             user only if the nodes have --client-cert-auth"
        );
    }
    let needed = needed.join(", and ");
    let denial = format!("permission denied: the user {user:?} needs {needed}");
    if needed.starts_with(ROOT_ROLE) {
        // No grant can replace that role, so a list of the grants would not help.
        return denial;
    }
    format!("{denial}. `kv_client user show {}` lists its grants", shell_word(user.as_bytes()))
}

/// Describes what `command` needs, as in `docs/reference/users.md`, or returns `None` if any user
/// may run it.
fn permission(command: &ClientCommand, settings: &ClientSettings) -> Option<String> {
    use ClientCommand as C;
    const BOTH: &str = "read and write";
    const WHOLE_REVERT: &str = "all keys unless --prefix limits the revert, and write \
                                permission for those that it changes";
    // An argument that cannot be decoded fails before any request is sent.
    let name = |argument: &OsString| settings.name(argument).unwrap_or_default();
    let keys = |argument: &OsString, is_prefix: bool| {
        if is_prefix { KeyRange::prefix(name(argument)) } else { KeyRange::key(name(argument)) }
    };
    let queue = |lock: &OsString| KeyRange::prefix([name(lock), b"/".to_vec()].concat());
    let (access, keys) = match command {
        C::Put { key, lease, .. } => match lease.lease {
            Some(id) => ("write", format!("{} and all keys of lease {id}", keys(key, false))),
            None => ("write", keys(key, false).to_string()),
        },
        C::Get { key, prefix, .. } => ("read", keys(key, *prefix).to_string()),
        C::Delete { key, dry_run: true, .. } => {
            ("read", keys(&key.clone().unwrap_or_default(), true).to_string())
        }
        C::Delete { key: Some(key), prefix, .. } => ("write", keys(key, *prefix).to_string()),
        C::Delete { key: None, .. } => ("write", "all keys".to_owned()),
        C::Cas(cas) => (BOTH, keys(&cas.key, false).to_string()),
        C::Add { key, .. } => (BOTH, keys(key, false).to_string()),
        C::Scan(scan) => ("read", keys(&scan.prefix, true).to_string()),
        C::Export(export) => ("read", keys(&export.prefix, true).to_string()),
        C::Follow(follow) => ("read", keys(&follow.prefix, true).to_string()),
        C::Import(import) => (BOTH, keys(&import.prefix, true).to_string()),
        C::Revert(revert) => match &revert.prefix {
            Some(prefix) => (BOTH, keys(prefix, true).to_string()),
            None => ("read", WHOLE_REVERT.to_owned()),
        },
        C::Watch(watch) => ("read", keys(&watch.key, watch.prefix).to_string()),
        C::Log(log) => ("read", keys(&log.key, log.prefix).to_string()),
        C::Du { prefix, .. } | C::Locks { prefix: Some(prefix) } => {
            ("read", keys(prefix, true).to_string())
        }
        C::Locks { prefix: None } => ("read", "all keys".to_owned()),
        C::Lock(lock) => (BOTH, queue(&lock.name).to_string()),
        C::Elect(elect) if elect.program.is_empty() => ("read", queue(&elect.name).to_string()),
        C::Elect(elect) => (BOTH, queue(&elect.name).to_string()),
        C::Lease(LeaseCommand::KeepAlive { id, .. } | LeaseCommand::Revoke { id }) => {
            ("write", format!("all keys of lease {id}"))
        }
        C::Lease(LeaseCommand::List) => ("read", "the keys of all leases".to_owned()),
        C::Lease(LeaseCommand::Grant { .. } | LeaseCommand::Ttl { .. }) => return None,
        C::Session(SessionCommand::Close { id }) => {
            ("write", format!("{}, and to be the session's last writer", keys(id, false)))
        }
        C::Bench(_) => (BOTH, KeyRange::prefix("bench/").to_string()),
        C::Txn(txn) => return settings.transaction(txn).ok().map(|txn| permissions_of(&txn)),
        C::Whoami | C::Auth(AuthCommand::Status) => return None,
        _ => return Some(ROOT_ROLE.to_owned()),
    };
    Some(format!("{access} permission for {keys}"))
}

/// Lists what the conditions and both branches of `txn` need.
fn permissions_of(txn: &Txn) -> String {
    let reads = txn.compares.iter().map(|compare| format!("read permission for {}", compare.keys));
    let ops = txn.ops().map(|op| match op {
        Op::Range(range) => format!("read permission for {}", range.keys),
        Op::Put(put) => format!("write permission for {}", KeyRange::key(put.key.clone())),
        Op::Delete(delete) => format!("write permission for {}", delete.keys),
        Op::Txn(nested) => permissions_of(nested),
    });
    let mut all = Vec::from_iter(reads.chain(ops));
    all.sort();
    all.dedup();
    all.join(", ")
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use kvstore_client::Secret;

    use super::*;
    use crate::CommandArguments;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        arguments: CommandArguments,
    }

    #[test]
    fn denial_names_the_user_the_permission_and_the_keys_but_no_secret() {
        let login = Some(("app".to_owned(), Secret::new("secret")));
        let settings = ClientSettings { login, ..ClientSettings::default() };
        for (words, expected) in [
            ("put|a|secret", r#"write permission for the key "a""#),
            ("cas|a|secret|secret", r#"read and write permission for the key "a""#),
            ("get|a/|--prefix", r#"read permission for the prefix "a/""#),
            ("watch|a\n", r#"read permission for the key "a\n""#),
            ("import|a/|file", r#"read and write permission for the prefix "a/""#),
            ("revert|7|--prefix|a/", r#"read and write permission for the prefix "a/""#),
            (
                "revert|7",
                "read permission for all keys unless --prefix limits the revert, and write \
                 permission for those that it changes",
            ),
            ("follow|a/|--|true", r#"read permission for the prefix "a/""#),
            ("du", "read permission for all keys"),
            ("lock|job|--|true", r#"read and write permission for the prefix "job/""#),
            ("elect|job|--observe", r#"read permission for the prefix "job/""#),
            (
                "txn|--if|value(a) = secret|--then|put b secret|--else|get a",
                r#"read permission for the key "a", write permission for the key "b""#,
            ),
            ("snapshot", ROOT_ROLE),
            ("user|show|web", ROOT_ROLE),
        ] {
            let line = Line::try_parse_from(format!("kv_client|{words}").split('|')).unwrap();
            let message = explain(&line.arguments.command, &settings);
            let hint = if expected == ROOT_ROLE {
                ""
            } else {
                ". `kv_client user show app` lists its grants"
            };
            assert_eq!(
                message,
                format!("permission denied: the user \"app\" needs {expected}{hint}")
            );
        }
    }
}
