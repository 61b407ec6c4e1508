//! Peer discovery before a cluster exists: which nodes this node has met, what it announces, and when it
//! bootstraps.

use std::collections::BTreeSet;

use rand::RngExt;
use rand::rngs::StdRng;

use super::address_book::AddressBook;
use super::bootstrap::{self, BootstrapNode, Decision, Veto, WaitReason};
use super::cluster_view::ClusterView;
use crate::types::{ClusterId, LogIndex};
use crate::wire::entry::{Configuration, Member};
use crate::wire::hello::PeerHello;

/// The bootstrap delay, as a multiple of the longest redial pause. A live cluster dials a missing member
/// within one pause; the rest allows for the handshake and a busy machine. Pauses are counted one by one, so
/// that a stall of this process cannot use up the delay while a dial waits unread.
pub(super) const BOOTSTRAP_DELAY_PAUSES: u32 = 3;

/// This node's progress towards a bootstrap. It applies the rules in [`bootstrap`] to the reports in the address book.
#[derive(Debug)]
pub(super) struct Discovery {
    /// The set of nodes met, as last announced in a hello.
    announced: BTreeSet<Member>,
    /// Whether this node has started a bootstrap. It starts at most one.
    has_bootstrapped: bool,
    veto: Option<Veto>,
}

impl Discovery {
    pub(super) fn new() -> Self {
        Self {
            announced: BTreeSet::new(),
            has_bootstrapped: false,
            veto: Some(Veto::Delay(BOOTSTRAP_DELAY_PAUSES)),
        }
    }

    pub(super) fn forbid_bootstrap(&mut self) {
        self.veto = Some(Veto::Join);
    }

    /// Counts one pause of the bootstrap delay. Returns whether the delay was still running.
    pub(super) fn advance_delay(&mut self) -> bool {
        let Some(Veto::Delay(pauses)) = self.veto else { return false };
        self.veto = (pauses > 1).then(|| Veto::Delay(pauses - 1));
        true
    }

    /// Vetoes a bootstrap if the hello of an incoming connection comes from a member of a cluster. Returns
    /// whether the veto is new.
    ///
    /// The hello cannot be verified, since an empty node may know no member's address. So the veto is kept in
    /// memory only, and the node can still join: a forged hello costs a restart at most.
    pub(super) fn veto_if_dialled_by_cluster(&mut self, view: &ClusterView, hello: &PeerHello) -> bool {
        // A node whose first entry is not durable yet may lose it, and must then be able to bootstrap again.
        let Some(cluster) = hello.cluster.filter(|_| hello.last_index > LogIndex::ZERO) else { return false };
        let is_new = !view.is_member() && matches!(self.veto, None | Some(Veto::Delay(_)));
        if is_new {
            self.veto = Some(Veto::Dialled(hello.node, cluster));
        }
        is_new
    }

    /// Returns the set of nodes that this node reports as met in its hello.
    ///
    /// The set includes this node only if every address in `--peers` has responded and there is no [`Veto`].
    /// Otherwise a node with a shorter `--peers` could bootstrap without the remaining nodes, which may
    /// already be in another cluster.
    pub(super) fn met(&self, view: &ClusterView, book: &AddressBook) -> BTreeSet<Member> {
        let (local, entries) = (view.local_member(), entries(book));
        let mut met = bootstrap::met(local, &entries);
        if self.veto.is_some() || entries.iter().any(|entry| entry.report.is_none()) {
            met.remove(&local);
        }
        met
    }

    /// Returns whether the result of [`Self::met`] has changed since the last call, so that other nodes need a new hello.
    pub(super) fn take_announcement(&mut self, view: &ClusterView, book: &AddressBook) -> bool {
        if view.is_member() {
            return false;
        }
        let met = self.met(view, book);
        let has_changed = met != self.announced;
        self.announced = met;
        has_changed
    }

    /// Returns the first configuration of a new cluster if this node must bootstrap it now.
    pub(super) fn try_bootstrap(
        &mut self,
        view: &ClusterView,
        book: &AddressBook,
        random: &mut StdRng,
    ) -> Option<Configuration> {
        if view.is_member() || self.has_bootstrapped {
            return None;
        }
        let Decision::Bootstrap(members) = self.decision(view, book) else { return None };
        self.has_bootstrapped = true;
        let voters = members.into_iter().map(|member| (member, advertised_by(view, book, member)));
        let configuration =
            Configuration::bootstrap(ClusterId(random.random()), common_cluster_version(view, book), voters);
        Some(configuration.expect("a list is bounded, its ids differ"))
    }

    /// Returns why this node has no cluster yet, or `None` if it has one or is about to bootstrap one.
    pub(super) fn waiting(&self, view: &ClusterView, book: &AddressBook) -> Option<WaitReason> {
        if view.is_member() {
            return None;
        }
        if view.has_joined() {
            return Some(WaitReason::Joined);
        }
        match self.decision(view, book) {
            Decision::Wait(waiting) => Some(waiting),
            Decision::Bootstrap(_) => None,
        }
    }

    fn decision(&self, view: &ClusterView, book: &AddressBook) -> Decision {
        let local = BootstrapNode { member: view.local_member(), address: view.local_address() };
        match (bootstrap::decide(local, &entries(book)), self.veto) {
            // A name that points to this node by mistake, perhaps temporarily, must not start a single-node
            // cluster. With more nodes, their differing reports reveal the mistake.
            (Decision::Bootstrap(members), _) if members.len() == 1 && !aliases(view, book).is_empty() => {
                Decision::Wait(WaitReason::Alone(aliases(view, book)))
            }
            // A veto blocks the bootstrap and replaces these two reasons to wait. The other reasons are kept,
            // because they are more specific and tell the operator what to fix.
            (
                Decision::Bootstrap(_)
                | Decision::Wait(WaitReason::Bootstrapper(_) | WaitReason::OtherSet(..)),
                Some(veto),
            ) => Decision::Wait(WaitReason::Veto(veto)),
            (decision, _) => decision,
        }
    }
}

fn entries(book: &AddressBook) -> Vec<bootstrap::PeerListEntry<'_>> {
    let others = book.iter().filter(|dialler| dialler.is_listed() && !dialler.is_local());
    others
        .map(|dialler| bootstrap::PeerListEntry {
            address: dialler.address(),
            report: dialler.report(),
            last_error: dialler.last_error(),
        })
        .collect()
}

/// Returns the addresses that lead back to this node but differ from its advertised address.
fn aliases(view: &ClusterView, book: &AddressBook) -> Vec<String> {
    let local = book.iter().filter(|dialler| dialler.is_local());
    let addresses = local.map(|dialler| dialler.address().to_owned());
    addresses.filter(|address| *address != view.local_address()).collect()
}

/// Returns the highest cluster version that this node and all nodes it has met support.
fn common_cluster_version(view: &ClusterView, book: &AddressBook) -> u32 {
    book.reports().map(|report| report.versions.highest).fold(view.identity().versions.highest, u32::min)
}

/// Returns the address that `member` advertises. `member` is this node or one that it has met.
fn advertised_by(view: &ClusterView, book: &AddressBook, member: Member) -> String {
    let report = book.reports().find(|report| report.member == member);
    report.map_or(view.local_address(), |report| &report.address).to_owned()
}
