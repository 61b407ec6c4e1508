//! Peer discovery before a cluster exists: which nodes this node has met, what it announces, and
//! when it bootstraps.

use std::collections::BTreeSet;

use kvstore_core::types::{ClusterId, LogIndex};
use kvstore_protocol::hello::PeerHello;
use kvstore_wire::entry::{ClusterSecret, Configuration, Member, MemberRecord, MemberRole};
use rand::RngExt;
use rand::rngs::StdRng;

use super::decision;
use super::decision::{Veto, WaitReason};
use super::dial_wait::dial_wait_pauses;
use crate::server::peers::addresses::{AddressBook, Dialler};
use crate::server::peers::identity::ClusterView;

/// What a program knows about whether its node may bootstrap a cluster.
#[derive(Clone, Copy, Debug, Default)]
pub struct BootstrapOptions {
    /// Whether the node must never bootstrap, alone or with others.
    pub join: bool,
    /// Whether the node listens on port 0, and so takes a free port at each start. It then rejects
    /// all other nodes, and does not wait for a dial from an existing cluster.
    pub takes_free_port: bool,
    /// A unique id for the cluster, if the program has ruled out that one exists already. The node
    /// then neither waits for a dial from an existing cluster, nor lets one prevent the bootstrap.
    /// With `None`, the id is random.
    pub new_cluster: Option<ClusterId>,
}

/// This node's progress towards bootstrapping a cluster. It applies the rules in [`decision`] to
/// what the nodes in `--peers` have reported.
#[derive(Debug)]
pub(crate) struct Discovery {
    /// The set of nodes that this node had reached when it last announced that set in a hello.
    announced: BTreeSet<Member>,
    /// Whether this node has started a bootstrap. It starts at most one.
    has_bootstrapped: bool,
    veto: Option<Veto>,
    pub(crate) options: BootstrapOptions,
}

impl Discovery {
    pub(crate) fn new() -> Self {
        Self {
            announced: BTreeSet::new(),
            has_bootstrapped: false,
            veto: Some(Veto::Delay(dial_wait_pauses(true))),
            options: BootstrapOptions::default(),
        }
    }

    pub(crate) fn configure(&mut self, options: BootstrapOptions, is_loopback: bool) {
        let may_exist = !options.takes_free_port && options.new_cluster.is_none();
        let delay = may_exist.then(|| Veto::Delay(dial_wait_pauses(is_loopback)));
        self.veto = if options.join { Some(Veto::Join) } else { delay };
        self.options = options;
    }

    /// Returns whether the wait for a dial from an existing cluster still lasts.
    pub(crate) fn awaits_dials(&self) -> bool {
        matches!(self.veto, Some(Veto::Delay(_)))
    }

    /// Shortens the remaining wait for a dial by one redial pause. Returns `false` if this node was
    /// not waiting for one.
    pub(crate) fn advance_delay(&mut self) -> bool {
        let Some(Veto::Delay(pauses)) = self.veto else { return false };
        self.veto = (pauses > 1).then(|| Veto::Delay(pauses - 1));
        true
    }

    /// Forbids a bootstrap if the hello of an incoming connection comes from a member of an
    /// existing cluster. Returns whether this call changed the [`Veto`] (the reason not to
    /// bootstrap).
    ///
    /// The hello cannot be verified, since a node with an empty data directory may know no member's
    /// address. The veto is therefore kept in memory only, and the node can still join a cluster.
    /// After a forged hello, the operator at worst has to restart the node.
    pub(crate) fn veto_if_dialled_by_cluster(
        &mut self,
        view: &ClusterView,
        hello: &PeerHello,
    ) -> bool {
        // A node that was given its cluster's id, as the node of `kv_etcd` is, has already looked
        // for an existing cluster. The sender must then belong to an unrelated cluster, one of
        // whose members used to have this address.
        let Some(cluster) = hello.cluster.filter(|_| self.options.new_cluster.is_none()) else {
            return false;
        };
        // Ignore a sender with no durable log entry. It may still lose its cluster in a crash, and
        // the nodes must then be able to bootstrap again.
        if hello.last_index == LogIndex::ZERO {
            return false;
        }
        let is_new = !view.is_member() && matches!(self.veto, None | Some(Veto::Delay(_)));
        if is_new {
            self.veto = Some(Veto::Dialled(hello.node, cluster));
        }
        is_new
    }

    /// Returns the set of nodes that this node reports as met in its hello.
    ///
    /// The set includes this node only if every address in `--peers` has responded and there is no
    /// [`Veto`]. Otherwise a node with a shorter `--peers` could bootstrap without the remaining
    /// nodes, which may already be in another cluster.
    pub(crate) fn met(&self, view: &ClusterView, book: &AddressBook) -> BTreeSet<Member> {
        let local = view.local_member();
        let diallers = diallers(book);
        let mut met = decision::met(local, &diallers);
        if self.veto.is_some() || diallers.iter().any(|dialler| dialler.report.is_none()) {
            met.remove(&local);
        }
        met
    }

    /// Returns whether the set of nodes reached ([`Self::met`]) has changed since the last call. If
    /// so, the other nodes need a new hello.
    pub(crate) fn take_announcement(&mut self, view: &ClusterView, book: &AddressBook) -> bool {
        if view.is_member() {
            return false;
        }
        let met = self.met(view, book);
        let has_changed = met != self.announced;
        self.announced = met;
        has_changed
    }

    /// Returns the first configuration of a new cluster if this node must bootstrap it now.
    pub(crate) fn try_bootstrap(
        &mut self,
        view: &ClusterView,
        book: &AddressBook,
        random: &mut StdRng,
    ) -> Option<Configuration> {
        if view.is_member() || self.has_bootstrapped {
            return None;
        }
        let members = self.decision(view, book).ok()?;
        self.has_bootstrapped = true;
        let cluster = self.options.new_cluster.unwrap_or_else(|| ClusterId(random.random()));
        let version = common_cluster_version(view, book);
        let voters =
            members.into_iter().map(|member| first_record(view, book, member, version)).collect();
        let configuration = Configuration::new(cluster, version, voters);
        let mut configuration = configuration
            .expect("the length of the peer list is limited, and the ids of its nodes differ");
        configuration.secret = Some(ClusterSecret(random.random()));
        Some(configuration)
    }

    /// Returns why this node has no cluster yet, or `None` if it has one or is about to bootstrap
    /// one.
    pub(crate) fn waiting(&self, view: &ClusterView, book: &AddressBook) -> Option<WaitReason> {
        if view.is_member() {
            return None;
        }
        if view.has_joined() {
            return Some(WaitReason::Joined);
        }
        self.decision(view, book).err()
    }

    /// Returns the members of the cluster that this node bootstraps now, or why it waits.
    fn decision(
        &self,
        view: &ClusterView,
        book: &AddressBook,
    ) -> Result<BTreeSet<Member>, WaitReason> {
        let decision = decision::decide(view.local_member(), view.local_address(), &diallers(book));
        match (decision, self.veto) {
            // A host name in `--peers` may point to this node by mistake, perhaps temporarily, and
            // that must not start a single-node cluster. With more nodes, their differing reports
            // reveal the mistake.
            (Ok(members), _) if members.len() == 1 && !aliases(view, book).is_empty() => {
                Err(WaitReason::Alone(aliases(view, book)))
            }
            // While a `Veto` forbids the bootstrap, report it in place of the wait reasons
            // `Bootstrapper`, `NotReady` and `OtherSet`. Keep any other wait reason, because it
            // shows the operator what to fix.
            (
                Ok(_)
                | Err(
                    WaitReason::Bootstrapper(_)
                    | WaitReason::NotReady(..)
                    | WaitReason::OtherSet(..),
                ),
                Some(veto),
            ) => Err(WaitReason::Veto(veto)),
            (decision, _) => decision,
        }
    }
}

/// Returns the entries of `--peers` that do not lead back to this node.
fn diallers(book: &AddressBook) -> Vec<&Dialler> {
    book.iter().filter(|dialler| dialler.is_listed && !dialler.is_local()).collect()
}

/// Returns the addresses that lead back to this node but differ from its advertised address.
fn aliases(view: &ClusterView, book: &AddressBook) -> Vec<String> {
    let local = book.iter().filter(|dialler| dialler.is_local());
    let addresses = local.map(|dialler| dialler.address().to_owned());
    addresses.filter(|address| *address != view.local_address()).collect()
}

/// Returns the highest cluster version that this node and all nodes it has met support.
fn common_cluster_version(view: &ClusterView, book: &AddressBook) -> u32 {
    book.reports()
        .map(|report| report.versions.highest)
        .fold(view.identity.versions.highest, u32::min)
}

/// Returns the record of `member` in the first configuration. `member` is this node or one that it
/// has met.
fn first_record(
    view: &ClusterView,
    book: &AddressBook,
    member: Member,
    cluster_version: u32,
) -> MemberRecord {
    let (address, key) = match book.reports().find(|report| report.member() == member) {
        Some(report) => (report.advertise.clone(), report.key),
        None => (view.local_address().to_owned(), Some(view.identity.key.public())),
    };
    MemberRecord {
        directory: Some(member.incarnation),
        cluster_version,
        key,
        ..MemberRecord::invited(member.id, MemberRole::Voter, address)
    }
}
