//! `kv_client status`: prints each node's status and a summary of the cluster's health.

use std::collections::BTreeSet;
use std::io::{self, Write};

use kvstore_cli::{print_error, status_json, warnings, write_table};
use kvstore_client::unstable::NodeView;
use kvstore_core::types::{ClusterId, LogIndex, NodeId, in_words};
use kvstore_protocol::client::{MemberNames, NodeStatus, RoleName, Warning, WarningKind};
use serde_json::{Value, json};

use crate::fields::no_fields;

const HEAD: [&str; 11] = [
    "ID", "ADDRESS", "ROLE", "TERM", "LEADER", "COMMIT", "APPLIED", "LAST", "LAG", "FREE",
    "VERSION",
];
/// The JSON fields that are null for an unreachable node.
const FIELDS: [&str; 9] = [
    "cluster",
    "role",
    "term",
    "leader",
    "commit",
    "applied",
    "last_index",
    "first_index",
    "version",
];

/// The state of the cluster, derived from the statuses of its nodes.
pub(crate) struct ClusterStatus<'a> {
    nodes: &'a [NodeView],
    clusters: BTreeSet<ClusterId>,
    /// The leader of the newest term. `None` if no node knows it, if the nodes belong to several
    /// clusters, or if two nodes both act as leader and neither will step down.
    leader: Option<NodeId>,
    names: MemberNames,
}

impl<'a> ClusterStatus<'a> {
    pub(crate) fn of(nodes: &'a [NodeView], names: MemberNames) -> Self {
        let statuses = || nodes.iter().flat_map(|node| &node.status);
        let clusters: BTreeSet<ClusterId> =
            statuses().filter_map(|status| status.cluster.clone().ok()).collect();
        let leader = if clusters.len() == 1 && rivals(nodes).is_none() {
            newest_leader(statuses())
        } else {
            None
        };
        Self { nodes, clusters, leader, names }
    }

    fn statuses(&self) -> impl Iterator<Item = &'a NodeStatus> {
        self.nodes.iter().flat_map(|node| &node.status)
    }

    pub(crate) fn has_leader(&self) -> bool {
        self.leader.is_some()
    }

    /// Prints a summary line, a table of the nodes, and any warnings. Without a leader, the summary
    /// is an error and goes to stderr.
    pub(crate) fn print(&self, out: &mut impl Write) -> io::Result<()> {
        if self.has_leader() {
            writeln!(out, "{}", self.sentence())?;
        } else {
            print_error(format_args!("kv_client: {}", self.sentence()));
        }
        let mut head = HEAD.to_vec();
        if !self.names.is_empty() {
            head.push("NAME");
        }
        if self.statuses().any(|status| status.probe_wait_us.is_some()) {
            head.push("PROBE");
        }
        write_table(out, &head, self.nodes.iter().map(|node| self.row(node)))?;
        // The node that has applied the most knows best whether the store is full.
        let newest =
            self.statuses().max_by_key(|status| (status.applied, status.role == RoleName::Leader));
        let is_current = |warning: &Warning| {
            !warning.kind.is_of_cluster() || newest.is_some_and(|it| it.id == warning.member)
        };
        for line in warning_lines(self.statuses().flat_map(warnings::of).filter(is_current)) {
            writeln!(out, "{line}")?;
        }
        Ok(())
    }

    /// Returns a remark if two nodes have different revocation files.
    fn revocation_remark(&self) -> Option<String> {
        let mut files = self.statuses().filter_map(|it| Some((it.id, it.revocation_file?)));
        let (one, digest) = files.next()?;
        let (other, _) = files.find(|(_, other)| *other != digest)?;
        let [one, other] = [one, other].map(|id| self.names.label(id));
        Some(format!(
            "nodes {one} and {other} have different revocation lists, so a revoked certificate \
             works on one of them: give every node the same file"
        ))
    }

    pub(crate) fn json(&self) -> Value {
        let nodes: Value = self.nodes.iter().map(|node| self.node_json(node)).collect();
        let leader = self.leader.map(status_json::id);
        let term = self.statuses().map(|status| status.term.0).max().unwrap_or(0);
        let message = self.sentence();
        let object = json!({
            "ok": true,
            "leader": leader,
            "term": term,
            "message": message,
            "nodes": nodes,
        });
        if self.has_leader() { object } else { no_fields(object, "no_leader", &message) }
    }

    /// Returns the summary line, which names the leader and any problems.
    fn sentence(&self) -> String {
        let remarks = self.nodes.iter().filter_map(|node| self.remark(node));
        let remarks = remarks.chain(self.revocation_remark());
        let sentence = [self.headline()].into_iter().chain(remarks).collect::<Vec<_>>().join("; ");
        // Nodes supply part of the text, so remove terminal escapes.
        sentence.replace(char::is_control, " ")
    }

    fn headline(&self) -> String {
        let mut waits =
            self.statuses().filter_map(|status| Some((status.id, status.cluster.as_ref().err()?)));
        match (self.clusters.len(), self.leader) {
            (0, _) => waits.next().map_or_else(String::new, |(id, why)| {
                format!("node {} is in no cluster: {why}", self.names.label(id))
            }),
            (1, Some(leader)) => format!("node {} leads", self.names.label(leader)),
            (1, None) => match rivals(self.nodes) {
                Some([one, other]) => format!(
                    "the nodes at {one} and {other} are both leaders: immediately stop every node \
                     that runs from a copied data directory"
                ),
                None if self
                    .statuses()
                    .flat_map(|it| &it.warnings)
                    .any(|it| it.kind == WarningKind::Conflict) =>
                {
                    "no leader is known: follow the advice in the warnings".to_owned()
                }
                None if self.statuses().any(|status| status.cluster.is_err()) => {
                    "no leader is known: a majority of the nodes must be running with their data. If \
                     that data is lost, no member can be replaced, so restore a surviving directory \
                     (docs/run.md#restore)"
                        .to_owned()
                }
                None => {
                    "no leader is known: a majority of the nodes must be running and able to reach \
                     each other"
                        .to_owned()
                }
            },
            (count, _) => {
                let each: Vec<String> =
                    self.clusters.iter().map(|cluster| self.describe(*cluster)).collect();
                format!(
                    "these nodes belong to {count} clusters, {}: list only the nodes of one \
                     cluster",
                    in_words(&each)
                )
            }
        }
    }

    /// Describes one of several clusters by its node addresses, leader and id.
    fn describe(&self, cluster: ClusterId) -> String {
        let is_of_it = |status: &NodeStatus| status.cluster == Ok(cluster);
        let nodes = self.nodes.iter().filter(|node| node.status.iter().any(is_of_it));
        let addresses: Vec<&str> = nodes.map(|node| node.address.as_str()).collect();
        let leader = newest_leader(self.statuses().filter(|status| is_of_it(status)));
        let leader = leader.map_or_else(
            || "no leader".to_owned(),
            |leader| format!("node {} leads", self.names.label(leader)),
        );
        format!("one at {} ({leader}) with id {cluster}", addresses.join(","))
    }

    /// Returns a description of the node's problem, or `None` if it has none.
    fn remark(&self, node: &NodeView) -> Option<String> {
        let NodeView { id, address, status, misdirected, .. } = node;
        let seat =
            |node: &NodeView| Some((node.status.as_ref().ok()?.cluster.clone().ok()?, node.id?));
        if let Some((cluster, id)) = seat(node)
            && let Some(first) = self.nodes.iter().find(|other| seat(other) == Some((cluster, id)))
            && first.address != *address
        {
            return Some(format!(
                "node {} runs twice, at {} and {address}: stop the clone",
                self.names.label(id),
                first.address
            ));
        }
        let status = match (id, status) {
            (_, Ok(status)) => status,
            (Some(id), Err(why)) => {
                return Some(format!("node {} is unreachable ({why})", self.names.label(*id)));
            }
            (None, Err(why)) => return Some(format!("{address} is unreachable ({why})")),
        };
        let problem = if status.cluster.is_err() && !self.clusters.is_empty() {
            // A node without a cluster lists itself and its peers.
            let in_cluster = self.statuses().filter(|other| other.cluster.is_ok());
            let mut members = in_cluster.flat_map(|other| &other.members);
            if members.any(|member| member.id == status.id) {
                "has an empty data directory: mount its disk, or run `kv_client member replace` and \
                 start it with --peers"
            } else {
                "is not a member: `kv_client member add` invites it"
            }
        } else if let Some((advertised, why)) = misdirected {
            &format!(
                "responds at {address}, but cannot be reached at its advertised address \
                 {advertised} ({why}): correct that address"
            )
        } else if self.has_leader() && status.leader.is_none() {
            "has no leader: see its log for the reason"
        } else {
            return None;
        };
        Some(format!("node {} {problem}", self.names.label(status.id)))
    }

    /// Returns the leader's commit index in the cluster that node `of` belongs to. If the leader
    /// did not respond, returns the highest commit index that any node of that cluster reported.
    fn commit(&self, of: &NodeStatus) -> LogIndex {
        let statuses = || self.statuses().filter(|status| status.cluster == of.cluster);
        let term = statuses().map(|status| status.term).max();
        let leads =
            statuses().find(|status| status.role == RoleName::Leader && Some(status.term) == term);
        leads
            .or(statuses().max_by_key(|status| status.commit))
            .map_or(of.commit, |status| status.commit)
    }

    fn row(&self, node: &NodeView) -> Vec<String> {
        let mut row = vec![node.id.map_or_default(|id| id.to_string()), node.address.clone()];
        match &node.status {
            Err(_) => row.push("unreachable".into()),
            Ok(status) if status.cluster.is_err() => row.push("no-cluster".into()),
            Ok(status) => row.extend([
                status.role.as_str().into(),
                status.term.to_string(),
                status.leader.map_or_default(|id| self.names.label(id)),
                status.commit.to_string(),
                status.applied.to_string(),
                status.last_index.to_string(),
                self.commit(status).0.saturating_sub(status.applied.0).to_string(),
            ]),
        }
        if let Ok(status) = &node.status {
            row.resize(HEAD.len() - 2, String::new());
            row.extend([free_space(status), status.version.clone()]);
        }
        row.resize(HEAD.len(), String::new());
        if !self.names.is_empty() {
            row.push(node.id.and_then(|id| self.names.get(id)).unwrap_or_default().to_owned());
        }
        if self.statuses().any(|status| status.probe_wait_us.is_some()) {
            let wait = node.status.as_ref().ok().and_then(|status| status.probe_wait_us.as_ref());
            row.push(wait.map_or_default(|wait| match wait {
                Ok(micros) => format!("{} ms", micros / 1_000),
                Err(why) => format!("off ({})", why.escape_debug()),
            }));
        }
        row
    }

    fn node_json(&self, node: &NodeView) -> Value {
        let NodeView { id, address, status, .. } = node;
        let mut object = match status {
            Ok(status) => status_json::node(status, address, self.commit(status)),
            Err(why) => {
                let id = id.map(status_json::id);
                let mut object =
                    json!({ "id": id, "addr": address, "reachable": false, "message": why });
                for field in FIELDS {
                    object[field] = Value::Null;
                }
                object
            }
        };
        if let Some(name) = id.and_then(|id| self.names.get(id)) {
            object["name"] = name.into();
        }
        object
    }
}

/// Returns one line for each different warning, the most severe first. Nodes supply part of the
/// text, so terminal escapes are removed.
pub(crate) fn warning_lines(warnings: impl Iterator<Item = Warning>) -> Vec<String> {
    let line = |it: Warning| format!("WARNING: {}", it.message.replace(char::is_control, " "));
    let mut lines = Vec::from_iter(BTreeSet::from_iter(warnings).into_iter().map(line));
    // Several members can report the same problem of their cluster.
    lines.dedup();
    lines
}

/// Returns the leader of the newest term, if any of these nodes knows it.
fn newest_leader<'a>(statuses: impl Iterator<Item = &'a NodeStatus>) -> Option<NodeId> {
    statuses.max_by_key(|status| (status.term, status.leader))?.leader
}

/// Returns the addresses of two nodes that both act as leader, if neither will step down. That
/// happens if they have the same term, or if one of them knows no other member.
fn rivals(nodes: &[NodeView]) -> Option<[&str; 2]> {
    let responses =
        nodes.iter().filter_map(|node| Some((node.address.as_str(), node.status.as_ref().ok()?)));
    let mut leaders = responses.filter(|(_, status)| status.role == RoleName::Leader);
    let (here, one) = leaders.next()?;
    let (there, other) = leaders.next()?;
    (one.term == other.term || one.members.len() == 1 || other.members.len() == 1)
        .then_some([here, there])
}

/// Formats a node's free disk space, marked "(low)" if it is less than the space that the node
/// keeps in reserve.
fn free_space(status: &NodeStatus) -> String {
    if status.disk.free_bytes == u64::MAX {
        return "?".into();
    }
    let (size, unit) = match status.disk.free_bytes {
        bytes if bytes < 10 << 30 => (bytes >> 20, "MiB"),
        bytes => (bytes >> 30, "GiB"),
    };
    let mark = if status.disk.free_bytes < status.disk.reserve_bytes { " (low)" } else { "" };
    format!("{size} {unit}{mark}")
}
