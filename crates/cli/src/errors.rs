//! What the command-line clients add to the client's errors: advice that names flags and commands.
//!
//! A client cannot know whether the nodes are `kvstore` or `kv_etcd`, so advice about a node's flag
//! names its program.

use kvstore_client::unstable::{DELETE_ALL_ADVICE, GRANT_ADVICE};
use kvstore_client::{AuthError, Error, StoreError};
use kvstore_protocol::client::{ADDRESS_ADVICE, FORCE_ADVICE, NAMED_SESSIONS_ADVICE};

/// The commands that follow [`NAMED_SESSIONS_ADVICE`].
pub(crate) const SESSIONS_HINT: &str = " (`kv_client session list`, `kv_client session close ID`)";

/// Returns the message of `error`, followed by the flags or commands that can fix it.
pub fn with_hint(error: &Error) -> String {
    format!("{error}{}", hint(error))
}

/// Formats `error` with its causes. If the last one is a client's error, adds its hint like
/// [`with_hint`].
pub fn chain_with_hint(error: &anyhow::Error) -> String {
    format!("{error:#}{}", error.root_cause().downcast_ref().map_or("", hint))
}

/// Returns the advice to append to the message of `error`, or an empty string if there is none.
fn hint(error: &Error) -> &'static str {
    match error {
        Error::NoLeader => {
            " (see `kv_client status`). If their addresses have changed, restart them with the new \
             addresses in kvstore's --peers"
        }
        Error::LeaderUnreachable { .. } => ", or correct its advertised address",
        // Other `NoCluster` rejections need no hint, because the node's message says what it is
        // waiting for.
        Error::Rejected { is_empty_node: true, .. } => {
            "; run `kv_client status` to see what it is waiting for"
        }
        Error::Rejected { message, .. } if message.contains(FORCE_ADVICE) => " (add --force)",
        Error::Rejected { message, .. } if message.contains(ADDRESS_ADVICE) => {
            " (--address HOST:PORT)"
        }
        Error::Rejected { message, .. } if message.contains(NAMED_SESSIONS_ADVICE) => SESSIONS_HINT,
        Error::Rejected { message, .. } if message.ends_with(DELETE_ALL_ADVICE) => {
            " (`delete --all`)"
        }
        Error::Rejected { message, .. } if message.ends_with(GRANT_ADVICE) => {
            " (`role add`, `role grant --prefix`, `user grant`)"
        }
        Error::DifferentClusters { .. } => " (see `kv_client status`)",
        Error::MembersMoved => {
            ": check `member list`, and repeat the command if you still want this change"
        }
        Error::Store(StoreError::TooManyLeases { .. }) => {
            " with `kv_client lease limit N` (leases may fill at most half of the quota)"
        }
        Error::Store(StoreError::TooManyWatches { .. }) => {
            " with kvstore's --max-watches, or with more memory"
        }
        Error::Store(StoreError::QuotaExceeded { .. }) => {
            ", start any voter that is down, or raise the quota on every voter with kvstore's \
             --max-data-bytes or kv_etcd's --quota-backend-bytes"
        }
        Error::Store(StoreError::Auth(AuthError::NoUser)) => " with --user NAME",
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hint_for_an_empty_node_does_not_depend_on_the_message() {
        let mut error = kvstore_client::Rejection::NoCluster.error("the node has no data");
        assert_eq!(hint(&error), "");
        if let Error::Rejected { is_empty_node, .. } = &mut error {
            *is_empty_node = true;
        }
        assert!(hint(&error).contains("kv_client status"));
    }

    #[test]
    fn only_the_hint_names_a_flag() {
        let error = Error::Store(StoreError::QuotaExceeded { quota_bytes: 9 });
        let plain = "the write would exceed the cluster's quota of 9 bytes; delete keys";
        let hinted = format!(
            "{plain}, start any voter that is down, or raise the quota on every voter with \
             kvstore's --max-data-bytes or kv_etcd's --quota-backend-bytes"
        );
        assert_eq!((error.to_string().as_str(), &with_hint(&error)), (plain, &hinted));
        assert_eq!(
            chain_with_hint(&anyhow::Error::new(error).context("put")),
            format!("put: {hinted}")
        );
    }
}
