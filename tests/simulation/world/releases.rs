//! Byte mode: nodes are upgraded and go back, in any order.
//!
//! The release before this one is this program, told that it supports level 0 only. So what is tried here is when the level
//! is raised and who is refused. Formats that differ are tried by `tests/faults/upgrades.rs`.

use kvstore::wire::cluster_version::Levels;

use super::{Event, World};
use crate::checker::violated;
use crate::plan::Fault;

const OLD: Levels = Levels { lowest: 0, highest: 0 };
pub(super) const NEW: Levels = Levels { lowest: 0, ..Levels::OWN };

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
        let levels = if self.streams.faults.chance(800_000) { NEW } else { OLD };
        self.install(node, levels);
    }

    /// All machines get the new release: then the cluster must go on to its level.
    pub(super) fn finish_upgrade(&mut self) {
        if self.plan.has(Fault::Install) {
            (0..self.plan.nodes).for_each(|node| self.install(node, NEW));
        }
    }

    fn install(&mut self, node: usize, levels: Levels) {
        if std::mem::replace(&mut self.nodes[node].installed, levels) != levels {
            self.trace.line(self.now, || format!("node {} gets release {}", node + 1, levels.highest));
            if let Some(process) = self.process_number(node) {
                self.queue.add(self.now, Event::Leave { node, process });
            }
        }
    }

    /// A program with these levels does not start, or ends, and says why. Only an old one may; the operator replaces it.
    pub(super) fn on_unfit(&mut self, node: usize, levels: Levels, why: &str) {
        if levels != OLD || !self.checker.membership.has_seen_level(NEW.highest) {
            violated!("only a program that is too old is refused", "node {}: {why}", node + 1);
        }
        self.trace.line(self.now, || format!("node {} is unfit: {why}", node + 1));
        self.checker.membership.counts.programs_refused += 1;
        self.nodes[node].installed = NEW;
    }

    /// No node has a configuration that its program could not read.
    pub(super) fn check_level(&self, node: usize) {
        let process = self.nodes[node].process.as_ref().expect("it runs");
        let level = process.replica().configuration().map(|known| known.level);
        if let Some(Err(error)) = level.map(|level| process.levels.check(level)) {
            violated!("nothing is sent to a program that is too old for it", "node {}: {error}", node + 1);
        }
    }
}
