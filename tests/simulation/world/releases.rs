//! Byte mode: nodes are upgraded and go back, in any order.
//!
//! The release before this one is this program, told that it supports level 0 only. So what is tried here is when the level
//! is raised and who is refused. Formats that differ are tried by `tests/faults/upgrades.rs`.

use kvstore::wire::cluster_version::VersionRange;

use super::{SimEvent, World};
use crate::checker::violated;
use crate::plan::Fault;

const OLD: VersionRange = VersionRange { lowest: 0, highest: 0 };
pub(super) const NEW: VersionRange = VersionRange { lowest: 0, ..VersionRange::SUPPORTED };

impl World {
    /// Where releases change, the first machine has the old one and the others may.
    pub(super) fn install_first_releases(&mut self) {
        if self.plan.has(Fault::Install) {
            for node in &mut self.nodes {
                node.installed = if node.index == 0 { OLD } else { self.streams.starts.pick(&[OLD, NEW]) };
            }
        }
    }

    /// An operator installs a release, mostly the new one, without a look at the level of the cluster.
    pub(super) fn install_any(&mut self, node: usize) {
        let versions = if self.streams.faults.chance(800_000) { NEW } else { OLD };
        self.install(node, versions);
    }

    /// All machines get the new release: then the cluster must go on to its level.
    pub(super) fn finish_upgrade(&mut self) {
        if self.plan.has(Fault::Install) {
            (0..self.plan.nodes).for_each(|node| self.install(node, NEW));
        }
    }

    fn install(&mut self, node: usize, versions: VersionRange) {
        if std::mem::replace(&mut self.nodes[node].installed, versions) != versions {
            self.trace.line(self.now, || format!("node {} gets release {}", node + 1, versions.highest));
            if let Some(process) = self.process_number(node) {
                self.queue.add(self.now, SimEvent::Leave { node, process });
            }
        }
    }

    /// A program with these levels does not start, or ends, and says why. Only an old one may; the operator replaces it.
    pub(super) fn on_unfit(&mut self, node: usize, versions: VersionRange, why: &str) {
        if versions != OLD || !self.checker.membership.has_seen_cluster_version(NEW.highest) {
            violated!("only a program that is too old is refused", "node {}: {why}", node + 1);
        }
        self.trace.line(self.now, || format!("node {} is unfit: {why}", node + 1));
        self.checker.membership.counts.programs_rejected += 1;
        self.nodes[node].installed = NEW;
    }

    /// No node has a configuration that its program could not read.
    pub(super) fn check_cluster_version(&self, node: usize) {
        let process = self.nodes[node].process.as_ref().expect("it runs");
        let cluster_version = process.replica().configuration().map(|known| known.cluster_version);
        if let Some(Err(error)) =
            cluster_version.map(|cluster_version| process.versions.check(cluster_version))
        {
            violated!("nothing is sent to a program that is too old for it", "node {}: {error}", node + 1);
        }
    }
}
