//! Reports on stderr when a long-running command loses and regains contact with the cluster.

use std::time::{Duration, Instant};

use kvstore_cli::print_error;

/// How often an idle command checks whether a node is serving its watch.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long a command may be without contact before it says so. An ordinary failover is much
/// shorter.
pub(super) const REPORT_AFTER: Duration = Duration::from_secs(3);

/// The state of a command's contact with the cluster. Each outage prints at most two lines.
#[derive(Debug, Default)]
pub(super) struct Contact {
    lost_at: Option<Instant>,
    is_reported: bool,
}

impl Contact {
    /// Records whether the cluster has responded to a check or request that began at `began`.
    pub(super) fn update(&mut self, began: Instant, has_contact: bool) {
        if has_contact {
            self.lost_at = None;
        } else {
            self.lost_at.get_or_insert(began);
        }
        let is_lost = self.lost_at.is_some_and(|at| REPORT_AFTER <= at.elapsed());
        if is_lost != std::mem::replace(&mut self.is_reported, is_lost) {
            print_error(if is_lost {
                "kv_client: no contact with the cluster; still trying (see `kv_client status`)"
            } else {
                "kv_client: contact with the cluster is back"
            });
        }
    }
}
