//! Byte mode: nodes change names and addresses, and operators react as
//! `docs/run.md#change-an-address` advises.

use std::net::SocketAddr;

use kvstore_core::time::{Duration, Instant};
use kvstore_protocol::client::MemberChange;
use kvstore_testkit::sim_disk::End;
use kvstore_wire::entry::{Configuration, MemberRecord};

use super::pipes::FaultEnd;
use super::{Phase, SimEvent, World};
use crate::addresses::refuses_when_vacant;
use crate::node::index_of;
use crate::open_tls;
use crate::plan::Fault;

/// The probability that a node restarts at a new address under the same name.
const RELOCATIONS_PER_MILLION: u64 = 200_000;
/// After this time without a leader, operators correct every node's `--peers`.
const TIMEOUT: Duration = Duration::from_secs(3);

impl World {
    /// Returns the `--advertise` value of a node.
    pub fn advertise(&self, node: usize) -> String {
        self.network.pipes.book().advertise(node)
    }

    /// Sometimes moves a starting node to a new address under the same name.
    pub(super) fn draw_relocation(&mut self, node: usize) {
        // A member that still has an old address of an empty node cannot stop it from
        // bootstrapping.
        if self.streams.faults.chance(RELOCATIONS_PER_MILLION)
            && !self.plan.has(Fault::EmptyDirectories)
        {
            let address = self.free_address();
            self.network.pipes.book().relocate(node, address);
        }
    }

    /// Returns a free address. In runs with moves, it may be a node's former address.
    fn free_address(&mut self) -> SocketAddr {
        let book = self.network.pipes.book();
        let mut free = vec![book.unused()];
        if self.plan.has(Fault::Move) && self.is_bootstrapped() {
            free.extend(
                book.used_by(&self.members()).into_iter().filter(|used| book.is_vacant(*used)),
            );
        }
        self.streams.faults.pick(&free)
    }

    /// Moves one node or all nodes, or swaps the addresses of two nodes.
    pub(super) fn move_nodes(&mut self, node: usize) {
        if !self.is_bootstrapped() {
            return;
        }
        match self.streams.faults.weighted(&[60, 15, 25]) {
            0 => self.rename(node),
            1 => (0..self.plan.nodes).for_each(|node| self.rename(node)),
            _ => {
                let other = self.streams.faults.index(self.plan.nodes);
                self.stop_to_move(node);
                self.stop_to_move(other);
                self.network.pipes.book().exchange(node, other);
                self.trace.line(self.now, || {
                    format!("nodes {} and {} exchange places", node + 1, other + 1)
                });
            }
        }
    }

    fn stop_to_move(&mut self, node: usize) {
        let how = self.streams.faults.pick(&[End::Kill, End::PowerCut]);
        self.end_process(node, how);
        self.checker.membership.counts.moves += 1;
    }

    fn rename(&mut self, node: usize) {
        self.stop_to_move(node);
        let old = self.advertise(node);
        let address = self.free_address();
        let new = match self.streams.faults.chance(500_000) {
            true => format!("host{}:{}", self.take_number(), node + 1),
            false => address.to_string(),
        };
        self.trace
            .line(self.now, || format!("node {} moves from {old} to {new} ({address})", node + 1));
        let mut book = self.network.pipes.book();
        if self.streams.faults.chance(500_000) {
            book.forget(&old);
        }
        book.rename(node, new, address);
    }

    /// Temporarily makes a node's name fail to resolve, or resolve to a member's current or former
    /// address.
    pub(super) fn mislead(&mut self, node: usize) {
        if !self.is_bootstrapped() {
            return;
        }
        let used = self.network.pipes.book().used_by(&self.members());
        let to = self.streams.faults.chance(700_000).then(|| self.streams.faults.pick(&used));
        self.trace.line(self.now, || format!("{} leads to {to:?}", self.advertise(node)));
        self.network.pipes.book().mislead(node, to);
        let until = self.now + self.how_long();
        self.queue.add(until, SimEvent::Relief(FaultEnd::Names));
    }

    /// Acts as the operator where nodes cannot detect a move: when the old address does not
    /// respond, when the member's key is not recorded yet, or when there is no leader to record the
    /// new address.
    pub(super) fn look_after_moves(&mut self, now: &Configuration, led_at: Instant) {
        if !self.plan.has(Fault::Move) {
            return;
        }
        for record in now.records().iter().filter(|record| record.directory.is_some()) {
            let node = index_of(record.id);
            if self.needs_move(record) {
                self.ask_leader(MemberChange::Move {
                    id: record.id,
                    address: self.advertise(node),
                });
            }
        }
        if self.now.since(led_at) > TIMEOUT && now.records().len() > 1 {
            self.correct_start_lines();
        }
    }

    fn needs_move(&self, record: &MemberRecord) -> bool {
        let book = self.network.pipes.book();
        // With TLS, a node that has taken over the address cannot respond to a dial-back unless its
        // certificate is valid for the recorded host.
        let is_unresponsive = |old| match book.is_vacant(old) {
            true => !refuses_when_vacant(old),
            false => {
                let holder = book.holder(old);
                self.plan.pipes.is_secured
                    && self.nodes[holder].process.is_some()
                    && !open_tls::is_valid_for(&book.advertise(holder), &record.address)
            }
        };
        if record.key.is_none() {
            return record.address != book.advertise(index_of(record.id));
        }
        let is_wrong =
            !record.address.is_empty() && record.address != book.advertise(index_of(record.id));
        is_wrong
            && (book.resolve(&record.address).is_none_or(is_unresponsive)
                || self.phase == Phase::Faults)
    }

    fn correct_start_lines(&mut self) {
        let members = self.members();
        let peers = self.with_addresses(members.clone());
        for node in members {
            let machine = &mut self.nodes[node];
            if machine.peers != peers && self.checker.membership.was_joined(machine.member()) {
                machine.peers.clone_from(&peers);
                self.end_process(node, End::Kill);
            }
        }
    }
}
