//! Detects that this node runs on a clone of another node's data directory.
//!
//! Other nodes detect most clones, but the only voter can lead without them. So it checks for itself: it does not lead
//! until it knows that no node with its identity runs at an address in `--peers`, or at its previous address in the log.

use super::address_book::AddressBook;
use super::addresses::ProbeResult;
use super::cluster_view::ClusterView;
use super::dialler::Dialler;
use crate::time::{Duration, Instant};

/// How long the only voter waits for an answer from where it was before.
const DOUBT: Duration = Duration::from_secs(2);

/// Whether this node itself is a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CloneSuspicion {
    /// Nothing says so.
    None,
    /// It may be, and asks about that until then at most.
    Until(Instant),
    /// A member has refused it as an old copy.
    Confirmed,
}

/// The state of the check. While this node may be a clone, it must not lead.
#[derive(Debug)]
pub(super) struct CloneCheck {
    doubt: CloneSuspicion,
}

impl CloneCheck {
    pub(super) fn new() -> Self {
        Self { doubt: CloneSuspicion::None }
    }

    /// Starts the check if this node is the only voter. If the node has moved, adds its previous address to `book`.
    pub(super) fn start(&mut self, now: Instant, view: &ClusterView, book: &mut AddressBook) {
        let (node, advertise) = (view.local_id(), view.local_address());
        let Some(record) = view.membership().record(node).filter(|_| view.is_only_voter()) else { return };
        let address = &record.address;
        if !address.is_empty() && address != advertise {
            log::info!(
                "node {node} was at {address}, and is started at {advertise}: asking first whether it still runs there"
            );
            book.find_or_list(address);
        }
        self.doubt = CloneSuspicion::Until(now + DOUBT);
    }

    /// Returns whether this node may be a clone. Ends the check once it has timed out or every listed address is settled.
    pub(super) fn may_be_clone(&mut self, now: Instant, book: &AddressBook) -> bool {
        let is_open = |dialler: &Dialler| {
            dialler.is_listed() && matches!(dialler.seen(), ProbeResult::Unknown | ProbeResult::NoResponse)
        };
        if matches!(self.doubt, CloneSuspicion::Until(until) if until <= now || !book.iter().any(is_open)) {
            self.doubt = CloneSuspicion::None;
        }
        self.doubt != CloneSuspicion::None
    }

    /// Whether this node is still asking if it is a copy.
    pub(super) fn is_in_doubt(&self) -> bool {
        matches!(self.doubt, CloneSuspicion::Until(_))
    }

    /// Returns whether a member has rejected this node as an old clone.
    pub(super) fn is_confirmed(&self) -> bool {
        self.doubt == CloneSuspicion::Confirmed
    }

    pub(super) fn confirm(&mut self) {
        self.doubt = CloneSuspicion::Confirmed;
    }

    /// Delays the only voter's first election while a node that its log lacks rejects it as an old copy. A copy from
    /// before the cluster grew cannot verify such a node, so the delay ends [`DOUBT`] after the last rejection.
    pub(super) fn extend_doubt(&mut self, now: Instant, dialler: &mut Dialler) {
        if self.is_in_doubt() && dialler.is_listed() {
            dialler.replace_seen(ProbeResult::Unknown);
            self.doubt = CloneSuspicion::Until(now + DOUBT);
        }
    }

    /// Judges a dial that reached a node with this node's identity. Returns the message to exit with if the check is
    /// running and that node is another process.
    pub(super) fn twin_error(&self, view: &ClusterView, dialler: &Dialler) -> Option<String> {
        let is_other = dialler.dial().is_some_and(|dial| !dial.leads_here);
        let (node, address) = (view.local_id(), dialler.address());
        (is_other && self.is_in_doubt()).then(|| {
            format!(
                "node {node} runs at {address} with the same data directory, so this is a copy, or what that was copied from, \
                 and lacks what was written there since. If node {node} is to move here, stop it there, and copy its \
                 directory anew. One more node begins with an empty directory and an id of its own"
            )
        })
    }
}
