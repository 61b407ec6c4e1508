//! Adds the options and commands of `kvstore` to the node's errors, which name none.

use std::error::Error;

use kvstore::server::StartError;
use kvstore_storage::OpenError;

/// Returns the message of `error`, followed by the options or commands that can fix it.
pub(crate) fn with_advice(error: &(dyn Error + 'static)) -> String {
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
                 {node}`"
            )
        }
        (_, Some(OpenError::OtherNode { found, .. })) => format!("{error} or --id {found}"),
        (_, Some(OpenError::Damaged { .. })) => {
            format!(
                "{error}. `kvstore restore` does that, with --up-to-damage if some data is lost"
            )
        }
        (_, Some(OpenError::OldFormats { .. })) => {
            format!(
                "{error}. `kv_client member list` shows the version, and `kv_client snapshot` \
                 takes the snapshot. If the cluster is gone, use `kvstore restore` of release 0.2"
            )
        }
        (_, Some(OpenError::UnfinishedMove { .. })) => {
            format!("{error}. If etcd is lost, use `kvstore restore` of release 0.2")
        }
        _ => error.to_string(),
    }
}
