//! Detects that this node runs on a clone of another node's data directory.
//!
//! Other nodes detect most clones, but a cluster's only voter can become leader without contacting
//! them. Before it leads, the only voter therefore checks that no node with its identity is running
//! at an address in `--peers` or at its previous address in the log.

use kvstore_core::time::{Duration, Instant};

use crate::server::peers::addresses::{AddressBook, Dialler, ProbeResult};
use crate::server::peers::identity::ClusterView;

/// How long a cluster's only voter waits before it may lead, if its previous address or an address
/// in `--peers` does not respond. A node with the same identity could be running there.
const CLONE_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// The state of the check for whether this node runs on a clone of another node's data directory.
/// The node must not become leader until that is ruled out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CloneCheck {
    /// There is no sign that this node's data directory is a clone.
    Clear,
    /// This node's data directory may be a clone. The check continues until this deadline at the
    /// latest.
    Until(Instant),
    /// A member has rejected this node because its data directory is an outdated clone.
    Confirmed,
}

impl CloneCheck {
    /// Starts the clone check if this node is the only voter. If the node has moved, adds its
    /// previous address to `book`, so that the original is found if it is still running there.
    pub(crate) fn start(&mut self, now: Instant, view: &ClusterView, book: &mut AddressBook) {
        if !view.is_only_voter() {
            return;
        }
        let node = view.local_id();
        let advertise = view.local_address();
        let Some(record) = view.membership.record(node) else {
            return;
        };
        let address = &record.address;
        if !address.is_empty() && address != advertise {
            log::info!(
                "node {} has moved from {address} to {advertise}; checking that it is not \
                 still running at the old address",
                view.label(node)
            );
            book.find_or_list(address);
        }
        *self = Self::Until(now + CLONE_CHECK_TIMEOUT);
    }

    /// Returns whether the check still runs. Stops it once it has timed out, or every
    /// address in `--peers` has responded or refused the connection.
    pub(crate) fn is_open(&mut self, now: Instant, book: &AddressBook) -> bool {
        let is_pending = |dialler: &Dialler| {
            dialler.is_listed
                && matches!(dialler.seen, ProbeResult::Unknown | ProbeResult::NoResponse)
        };
        if let Self::Until(until) = *self
            && (until <= now || !book.iter().any(is_pending))
        {
            *self = Self::Clear;
        }
        self.is_in_doubt()
    }

    /// Returns whether this node is still checking that its data directory is not a clone.
    pub(crate) fn is_in_doubt(&self) -> bool {
        matches!(self, Self::Until(_))
    }

    /// Extends the clone check after an unverified node has rejected this node's data directory as
    /// outdated.
    ///
    /// A clone made before the cluster grew does not know the newer members, so it cannot verify
    /// their rejections. Instead of exiting, it delays its first election until
    /// [`CLONE_CHECK_TIMEOUT`] after the last rejection.
    pub(crate) fn extend_doubt(&mut self, now: Instant, dialler: &mut Dialler) {
        if self.is_in_doubt() && dialler.is_listed {
            dialler.seen = ProbeResult::Unknown;
            *self = Self::Until(now + CLONE_CHECK_TIMEOUT);
        }
    }

    /// Handles a dial that reached a node with this node's identity. If that node is another
    /// process and the clone check is still running, returns the error message with which this node
    /// must exit.
    pub(crate) fn twin_error(&self, view: &ClusterView, dialler: &Dialler) -> Option<String> {
        let is_other = dialler.dial().is_some_and(|dial| !dial.leads_here);
        let node = view.local_id();
        let address = dialler.address();
        (is_other && self.is_in_doubt()).then(|| {
            format!(
                "node {node} is already running at {address} with the same data directory, so one \
                 of the two is a clone and this one may lack recent writes. To move node {node} \
                 here, stop it there and copy its directory again; to add a node, start it with an \
                 empty directory and a new id",
                node = view.label(node)
            )
        })
    }
}
