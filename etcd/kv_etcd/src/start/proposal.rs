//! What a member without a log reports about the cluster that it wants to form.

use anyhow::{Context, Result};
use kvstore_core::types::{NodeId, Revision, Term};
use kvstore_wire::entry::Member;
use kvstore_wire::layout;

use super::comparison::{self, Choice, Summary};

/// The summary of a [`Plan`](super::plan::Plan) that a member sends in its survey responses.
#[derive(Clone)]
pub(super) struct Proposal {
    pub(super) sender: Member,
    /// The cluster id in response headers.
    pub(super) cluster: u64,
    pub(super) ids: Vec<NodeId>,
    pub(super) addresses: Vec<String>,
    pub(super) source: String,
    pub(super) term: Term,
    /// The sender's [`Plan::min_revision`](super::plan::Plan::min_revision).
    pub(super) min_revision: Revision,
    pub(super) summary: Option<Summary>,
}

layout! { struct Proposal { sender, cluster, ids, addresses, source, term, min_revision, summary } }

impl Proposal {
    /// Returns whether the sender has the data of an etcd cluster that has run with a member at
    /// `address`.
    pub(super) fn converts(&self, address: &String) -> bool {
        // A restore writes term 1 and etcd's first election raises it, so a higher term shows that
        // etcd has run.
        self.term > Term(1) && self.addresses.contains(address)
    }
}

/// Compares the copies of etcd's data that `proposals` describe. See [`comparison::compare`].
pub(super) fn compare_data(proposals: &[Proposal]) -> Result<Option<Choice>> {
    let summaries: Option<Vec<_>> =
        proposals.iter().map(|proposal| proposal.summary.as_ref()).collect();
    comparison::compare(&summaries.context("a member has no data to import")?)
}
