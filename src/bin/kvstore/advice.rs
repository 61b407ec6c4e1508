//! Extends the node's error messages, which name no options or commands, with those of `kvstore`
//! that can fix the error.

use std::error::Error;

use kvstore::internals::restore::SourceError;
use kvstore::internals::server::{RunError, StartError};
use kvstore_cli::shell_word;
use kvstore_storage::{Loss, OpenError};

/// Returns the message of `error`, followed by the options or commands that can fix it.
pub(crate) fn with_advice(error: &(dyn Error + 'static)) -> String {
    if let Some(RunError::Displaced { directory, .. }) = error.downcast_ref() {
        return format!(
            "{error}. To read those writes, run `kvstore restore {} --id 1 --port FREE_PORT \
             --data-dir NEW_DIR`, and start the node that it prints",
            shell_word(directory.as_bytes())
        );
    }
    match error.downcast_ref() {
        Some(SourceError::NeedsConsent(Loss { last_kept, .. })) => {
            return format!(
                "{error}, or add --up-to-damage to restore up to log index {last_kept}"
            );
        }
        Some(SourceError::Revision { .. }) => {
            return format!(
                "{error}, or pass --revision with a number above every revision that the old \
                 cluster has reached"
            );
        }
        _ => {}
    }
    match (error.downcast_ref(), error.downcast_ref()) {
        (Some(StartError::Resolve { .. }), _) => {
            format!("{error}; if this persists, check --host, --http and DNS")
        }
        (Some(StartError::NotHere { .. }), _) => {
            format!("{error}; if this persists, check --host and --http")
        }
        (Some(StartError::PortTaken { .. }), _) => format!("{error} with --port or --http"),
        (Some(StartError::Listen { .. }), _) => {
            format!("{error}; choose another --host, --port or --http")
        }
        (Some(StartError::Removed { node, .. }), _) => {
            format!(
                "{error}; to add it again, move the directory aside and run `kv_client member add \
                 {node} --address HOST:PORT`"
            )
        }
        (_, Some(OpenError::OtherNode { found, .. })) => {
            format!("{error} (--data-dir), or --id {found}")
        }
        (
            _,
            Some(
                OpenError::Locked { .. }
                | OpenError::Directory { .. }
                | OpenError::NoFile { .. }
                | OpenError::NameClash { .. },
            ),
        ) => format!("{error} (--data-dir)"),
        (_, Some(OpenError::Damaged { .. })) => {
            format!(
                "{error}. `kvstore restore` does that, with --up-to-damage if some data is lost. \
                 To replace the node instead, run `kv_client --endpoints HOST:PORT member replace \
                 ID` against another node, and start this one at the same address, on an \
                 empty --data-dir, with --join and that endpoint in --peers"
            )
        }
        _ => error.to_string(),
    }
}
