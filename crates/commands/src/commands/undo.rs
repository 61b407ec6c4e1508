//! Tells the user whether `revert` can undo the delete of a prefix.

use std::io::{self, IsTerminal};
use std::sync::atomic::AtomicU64;

use kvstore_cli::{print_error, shell_word};
use kvstore_client::unstable::Admin;
use kvstore_client::{Error, KeyRange, LeaseId, Range, Revision};

use super::Runner;
use crate::output::size;
use crate::usage::Level;

/// A history that exceeds its limit is cut to `1 / SLACK_DIVISOR` below it.
const SLACK_DIVISOR: u64 = 64;

impl Runner<'_> {
    /// Warns if the history has no space for a delete of the keys with `prefix`.
    pub(super) fn warn_of_final_delete(&self, prefix: Vec<u8>) -> Result<(), Error> {
        let level = Level { prefix, ..Level::default() };
        let bytes = self.break_down(level, 1, false, &AtomicU64::new(0))?.0.total.live_bytes;
        let (history, quota) = self.client.store_size()?.value;
        let free_bytes = quota.quota_bytes.saturating_sub(quota.live_bytes);
        if fills_history(bytes, history.max_bytes, free_bytes) {
            print_error(format_args!(
                "kv_client: warning: the history has no space for the {} of these keys, so a \
                 revert may not bring them back. Export them first",
                size(bytes)
            ));
        }
        Ok(())
    }

    /// Tells the user of a terminal how to undo `revision`, which has deleted the keys with
    /// `prefix`. Says nothing if a revert would restore no key.
    pub(super) fn suggest_revert(&self, revision: Revision, prefix: &[u8]) -> Result<(), Error> {
        if !io::stderr().is_terminal() {
            return Ok(());
        }
        let mut command = format!("kv_client revert {revision}");
        // A revert without a prefix reads all keys, which a user may not be allowed to do.
        let has_user = self.settings.login.is_some() || self.settings.certified_name().is_some();
        if has_user && !prefix.is_empty() {
            command += &format!(" --prefix={}", shell_word(prefix));
        }
        let history = self.client.history()?.value;
        if history.oldest >= revision {
            print_error(format_args!(
                "kv_client: warning: the history is limited to {}, so `{command}` may fail \
                 already, or after the next write",
                size(history.max_bytes)
            ));
            return Ok(());
        }
        let deleted = Range::new(KeyRange::prefix(prefix.to_vec())).with_keys_only(true);
        for page in self.client.scan(deleted.with_revision(Revision(revision.0 - 1))) {
            if page?.value.pairs.iter().any(|pair| pair.lease == LeaseId::NONE) {
                print_error(format_args!(
                    "kv_client: to undo this while it is in the history: {command}"
                ));
                break;
            }
        }
        Ok(())
    }
}

/// Returns whether a delete of `bytes` fills a history whose limit is `max_bytes` before it, when
/// the live data leaves `free_bytes` of the quota.
fn fills_history(bytes: u64, max_bytes: u64, free_bytes: u64) -> bool {
    // If only the quota limits the history, it also gets the space that the delete frees.
    let limit = if max_bytes < free_bytes {
        max_bytes
    } else {
        max_bytes.max(free_bytes.saturating_add(bytes))
    };
    bytes > limit - limit / SLACK_DIVISOR
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delete_fills_the_history_only_under_a_lower_limit_or_in_a_full_store() {
        assert!(!fills_history(900, 1_000, 50_000));
        assert!(fills_history(1_100, 1_000, 50_000));
        assert!(!fills_history(60_000, 40_000, 40_000));
        assert!(fills_history(99_000, 3_125, 1_000));
    }
}
