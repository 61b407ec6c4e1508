//! Compacts the history to a number of revisions, for `--auto-compaction-mode revision`.

use std::time::Duration;

use kvstore_client::Revision;
use kvstore_client::nonblocking::{
    CallResult, DEFAULT_TIMEOUT, Instant, Proof, RequestBody, Requester, ResponseBody,
};
use kvstore_protocol::client::Operation;
use kvstore_protocol::client::users::ROOT;

use super::cluster::{Cluster, NodeRequest, RequestId};

/// The time between two compactions, which is the same as in etcd. Each compaction ends the watches
/// and paged lists that are further behind than the kept revisions, so a shorter period would fail
/// clients that etcd serves.
const PERIOD: Duration = Duration::from_mins(5);

/// Asks the local node once in each [`PERIOD`] whether it leads, and compacts if so.
pub(super) struct Compaction {
    /// How many revisions before the current one stay readable.
    kept_revisions: u64,
    due: Instant,
    /// The revision to compact at `due`, once the local node has turned out to lead.
    revision: Option<Revision>,
    started: Option<RequestId>,
}

impl Compaction {
    pub(super) fn new(now: Instant, kept_revisions: u64) -> Self {
        Self { kept_revisions, due: now + PERIOD, revision: None, started: None }
    }

    /// Returns when [`start_if_due`](Self::start_if_due) has something to do.
    pub(super) fn due(&self) -> Instant {
        self.due
    }

    pub(super) fn start_if_due(&mut self, now: Instant, cluster: &mut Cluster) {
        if now < self.due {
            return;
        }
        self.due = now + PERIOD;
        let request = match self.revision.take() {
            Some(revision) => NodeRequest::Write(Operation::Compact { revision }),
            None => NodeRequest::Other(RequestBody::Roster { stale: true }),
        };
        // Act as root. The node accepts this claim without a certificate, because it comes from its
        // own process.
        let root = Requester::user(Proof::Certificate(ROOT.to_owned()));
        let started = cluster.start(now, now + DEFAULT_TIMEOUT, root, request);
        self.started = Some(started.expect("the request has no keys or values").id);
    }

    /// Returns whether the request `id` belongs to this compaction.
    pub(super) fn has_started(&self, id: RequestId) -> bool {
        self.started == Some(id)
    }

    /// Handles the result of the started request. After a failure, the next period tries again.
    pub(super) fn on_finished(&mut self, now: Instant, result: CallResult) {
        self.started = None;
        match result {
            Ok(reply) => {
                let revision = Revision(reply.revision.0.saturating_sub(self.kept_revisions));
                if let ResponseBody::Roster(roster) = reply.value
                    && roster.leader == Some(reply.node)
                    && revision > Revision::FIRST
                {
                    (self.revision, self.due) = (Some(revision), now);
                }
            }
            // The error may only mean that the history is already compacted that far, which is
            // normal in an idle cluster.
            Err(error) => log::debug!("the history was not compacted: {error}"),
        }
    }
}
