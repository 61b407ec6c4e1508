//! Simulated membership changes: operator commands, replacement machines and permanently lost
//! disks.

use kvstore::internals::server::node::membership;
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::NodeId;
use kvstore_protocol::client::{MemberChange, Request, RequestBody};
use kvstore_testkit::sim_disk::{End, SimDisk};
use kvstore_wire::cluster_version::VersionRange;
use kvstore_wire::entry::{Configuration, MemberRecord, MemberRole};

use super::{Phase, SimEvent, World};
use crate::checker::violated;
use crate::node::{Engine, Process, Purpose, SimNode, id_of, index_of};

/// How long after a process exits its messages may still arrive and make it look alive.
const LATEST_WORDS: Duration = Duration::from_secs(2);
/// The time within which a healthy cluster must complete all requested member changes.
const LONGEST_CHANGE: Duration = Duration::from_secs(60);

impl World {
    /// Marks the machines that are not initial members as spares.
    pub(super) fn set_spares_aside(&mut self) {
        let initial_members = self.plan.nodes - self.plan.spares;
        for node in self.nodes[initial_members..].iter_mut() {
            node.purpose = Purpose::Spare;
        }
        if self.plan.spares > 0 {
            self.clients.workload.known.truncate(initial_members);
            self.queue.add(self.now, SimEvent::LookAfterMembers { led_at: self.now });
        }
    }

    /// Returns the machines of all members or, before the bootstrap, of the initial members.
    pub(super) fn members(&self) -> Vec<usize> {
        let now = self.checker.membership.configuration().filter(|_| self.plan.spares > 0);
        let initial_members = || (0..self.plan.nodes - self.plan.spares).collect();
        now.map_or_else(initial_members, |now| {
            now.records().iter().map(|record| index_of(record.id)).collect()
        })
    }

    /// Returns the machines of all voters or, before the bootstrap, of the initial members.
    pub(super) fn voters(&self) -> Vec<usize> {
        let now = self.checker.membership.configuration().filter(|_| self.plan.spares > 0);
        now.map_or_else(
            || self.members(),
            |now| now.voters().map(|voter| index_of(voter.id)).collect(),
        )
    }

    /// Returns a node's `--peers` list. A member keeps its old list, however outdated. A joining
    /// node gets some of the current voters.
    pub(super) fn peers_of(&mut self, node: usize) -> Vec<(usize, String)> {
        let machine = &self.nodes[node];
        // A list that names only the node itself would make a cluster of one.
        let names_others =
            machine.peers.iter().any(|(_, address)| *address != self.advertise(node));
        if names_others && self.checker.membership.was_joined(machine.member()) {
            return machine.peers.clone();
        }
        let mut all = self.members();
        if let Some(now) = self.checker.membership.configuration().filter(|_| self.plan.spares > 0)
        {
            // Exclude lost disks: two empty nodes that know only each other would bootstrap a
            // cluster.
            let is_there =
                |other: &usize| now.voters().any(|voter| voter == self.nodes[*other].member());
            all.retain(|other| *other != node && is_there(other));
            let count = self.streams.starts.between(1, all.len().max(1) as u64) as usize;
            all = self.streams.starts.shuffled(&all).into_iter().take(count).collect();
        }
        self.with_addresses(all)
    }

    /// Pairs each node with the address that it currently advertises.
    pub(super) fn with_addresses(&self, nodes: Vec<usize>) -> Vec<(usize, String)> {
        nodes.into_iter().map(|node| (node, self.advertise(node))).collect()
    }

    /// Sends a random member change to the leader. Sometimes two changes race, and sometimes one is
    /// retried later.
    pub(super) fn command_members(&mut self) {
        let Some(leader) = self.leader() else { return };
        let replica = self.nodes[leader].process.as_ref().expect("the leader is running").replica();
        let (Some(now), seen) = (replica.configuration().cloned(), replica.seen_members()) else {
            return;
        };
        self.take_image(leader);
        for _ in 0..=u64::from(self.streams.faults.chance(200_000)) {
            let mut change = self.draw_change(&now);
            if let MemberChange::Add { id, address, .. }
            | MemberChange::Replace { new: Some(id), address, .. } = &mut change
                && self.plan.clients.has_users
            {
                *address = Some(self.advertise(index_of(*id)));
            }
            self.trace.line(self.now, || {
                format!("an operator, who saw {}, wants {change:?}", seen.index)
            });
            let body = RequestBody::ChangeMembers { seen, change };
            let request = Request { id: 1, time_left_ms: 500, options: Default::default(), body };
            self.queue.add(self.now, SimEvent::Operator { node: leader, request: request.clone() });
            if self.streams.faults.chance(300_000) {
                let node = self.streams.faults.index(self.plan.nodes);
                let pause = self.how_long();
                let at = self.now + pause;
                if at < Instant::ZERO + self.plan.turmoil {
                    self.queue.add(at, SimEvent::Operator { node, request });
                }
            }
        }
    }

    fn draw_change(&mut self, now: &Configuration) -> MemberChange {
        let rng = &mut self.streams.faults;
        let outside: Vec<NodeId> =
            (0..self.plan.nodes).map(id_of).filter(|id| now.record(*id).is_none()).collect();
        let of = |is_meant: &dyn Fn(&&MemberRecord) -> bool| -> Vec<NodeId> {
            now.records().iter().filter(is_meant).map(|record| record.id).collect()
        };
        let all = of(&|_| true);
        let readers = of(&|record| record.role == MemberRole::Reader);
        let id = rng.pick(&all);
        match rng.weighted(&[30, 10, 10, 20, 5, 25]) {
            0 if !outside.is_empty() => MemberChange::add(rng.pick(&outside), rng.chance(300_000)),
            1 if !readers.is_empty() => MemberChange::Promote { id: rng.pick(&readers) },
            2 => MemberChange::replace(id, None),
            3 => {
                let new = if outside.is_empty() { rng.pick(&all) } else { rng.pick(&outside) };
                MemberChange::replace(id, Some(new))
            }
            4 => MemberChange::Move { id, address: self.advertise(index_of(id)) },
            _ => {
                let count = if rng.chance(800_000) { 1 } else { 2 };
                let ids = rng.shuffled(&all).into_iter().take(count).collect();
                MemberChange::Remove { ids, force: rng.chance(800_000) }
            }
        }
    }

    /// Turns a machine off and schedules the loss of its disk. The delay is needed because a leader
    /// that has not noticed the failure could make a change that relies on this disk, and losing
    /// data would then be legitimate.
    pub(super) fn lose_disk(&mut self, node: usize) {
        let machine = &self.nodes[node];
        let member = machine.member();
        let membership = &self.checker.membership;
        if machine.purpose != Purpose::Node
            || !membership.was_joined(member)
            || !membership.may_lose(member)
        {
            return;
        }
        self.end_process(node, End::PowerCut);
        self.nodes[node].purpose = Purpose::Doomed;
        let pause = self.plan.timing.election_max * 3 + LATEST_WORDS;
        let at = self.now + pause + self.how_long();
        self.queue.add(at, SimEvent::DiskLost { node });
    }

    pub(super) fn on_disk_lost(&mut self, node: usize) {
        if self.nodes[node].purpose != Purpose::Doomed {
            return; // the cluster was healed meanwhile
        }
        let member = self.nodes[node].member();
        self.nodes[node].purpose = Purpose::Node;
        if self.checker.membership.may_lose(member) {
            self.checker.membership.on_disk_lost(member);
            self.empty_disk(node);
            if self.streams.starts.chance(300_000) {
                let pause = self.streams.starts.duration(Duration::ZERO, Duration::from_secs(2));
                self.queue.add(self.now + pause, SimEvent::DiskBack { node });
            }
        }
        self.queue.add(self.now, SimEvent::Start { node });
    }

    /// Puts a lost disk back, unless the directory that replaced it has already joined the cluster.
    pub(super) fn on_disk_back(&mut self, node: usize) {
        let is_idle = !self.checker.membership.was_joined(self.nodes[node].member());
        if self.phase != Phase::Faults || self.nodes[node].purpose != Purpose::Node || !is_idle {
            return;
        }
        self.end_process(node, End::Kill);
        if self.nodes[node].mount_last() {
            self.checker.membership.on_disk_back(self.nodes[node].member());
            self.trace.line(self.now, || format!("node {} has its old disk again", node + 1));
        }
    }

    /// Cancels the pending loss of a node's disk.
    pub(super) fn spare_disk(&mut self, node: usize) {
        let purpose = &mut self.nodes[node].purpose;
        *purpose = if *purpose == Purpose::Doomed { Purpose::Node } else { *purpose };
    }

    fn empty_disk(&mut self, node: usize) {
        let disk = SimDisk::new(self.streams.disks.u64());
        disk.set_short_counts(self.plan.disk.short_counts);
        self.nodes[node].empty(disk);
        self.trace.line(self.now, || format!("node {} has an empty disk", node + 1));
    }

    /// Makes a machine a spare because its directory records that it was removed.
    pub(super) fn retire(&mut self, node: usize) {
        self.nodes[node].purpose = Purpose::Spare;
        self.trace.line(self.now, || format!("node {} does not start: it was removed", node + 1));
    }

    /// Acts as the operator: starts invited nodes, and replaces or removes members whose disks are
    /// lost.
    pub(super) fn look_after_members(&mut self, led_at: Instant) {
        let is_turmoil = self.phase == Phase::Faults;
        if !is_turmoil && self.phase != Phase::Settling {
            return;
        }
        let led_at = if self.leader().is_some() { self.now } else { led_at };
        if let Some(now) = self.checker.membership.configuration().cloned() {
            self.clients.workload.known =
                self.members().into_iter().map(|node| self.advertise(node)).collect();
            for record in now.records().iter() {
                self.look_after(record);
            }
            self.restart_the_lost(&now);
            self.look_after_moves(&now, led_at);
        }
        let pause =
            self.streams.faults.duration(Duration::from_millis(20), Duration::from_millis(400));
        self.queue.add(self.now + pause, SimEvent::LookAfterMembers { led_at });
    }

    fn look_after(&mut self, record: &MemberRecord) {
        let node = index_of(record.id);
        let present = self.nodes[node].member();
        if self.nodes[node].purpose == Purpose::Doomed {
            return;
        }
        // With authentication, a node cannot join or be replaced until it has an address.
        let lacks_address = self.plan.clients.has_users && record.address.is_empty();
        let is_retired = self.nodes[node].purpose == Purpose::Spare;
        let is_over = is_retired || record.directory.is_none();
        if record.is_awaited() && is_over && self.checker.membership.was_joined(present) {
            self.end_process(node, End::Kill);
            self.empty_disk(node);
        }
        if record.is_awaited() {
            self.nodes[node].purpose = Purpose::Node;
            self.queue.add(self.now, SimEvent::Start { node });
            // A node can join only at the address of its invitation, and the members' logs say so.
            let address = self.advertise(node);
            let is_elsewhere = record.invited_at().is_some_and(|invited| invited != address);
            if lacks_address || self.phase == Phase::Settling && is_elsewhere {
                self.ask_leader(MemberChange::Move { id: record.id, address });
            }
        } else if record.goal.is_none() && (is_retired || record.member() != Some(present)) {
            let change = match self.streams.faults.chance(700_000) || self.phase == Phase::Settling
            {
                true if lacks_address => {
                    MemberChange::Move { id: record.id, address: self.advertise(node) }
                }
                true => MemberChange::replace(record.id, None),
                false => MemberChange::Remove { ids: vec![record.id], force: true },
            };
            self.ask_leader(change);
        }
    }

    pub(super) fn ask_leader(&mut self, change: MemberChange) {
        let Some(leader) = self.leader() else { return };
        let seen = self.nodes[leader]
            .process
            .as_ref()
            .expect("the leader is running")
            .replica()
            .seen_members();
        let body = RequestBody::ChangeMembers { seen, change };
        let request = Request { id: 1, time_left_ms: 500, options: Default::default(), body };
        self.queue.add(self.now, SimEvent::Operator { node: leader, request });
    }

    /// Restarts, with a new `--peers` list, each node whose known peers have all moved or left.
    fn restart_the_lost(&mut self, now: &Configuration) {
        for node in (0..self.plan.nodes).filter(|node| self.is_lost(*node, now)).collect::<Vec<_>>()
        {
            self.nodes[node].peers.clear();
            self.end_process(node, End::Kill);
        }
    }

    /// Returns whether every voter in a process's `--peers` list and log has moved or left.
    fn is_lost(&self, node: usize, now: &Configuration) -> bool {
        let machine = &self.nodes[node];
        let Some(process) = &machine.process else { return false };
        let is_there = |(other, address): (usize, &String)| {
            let votes = now.voters().any(|voter| voter == self.nodes[other].member());
            other != node && votes && *address == self.advertise(other)
        };
        let configurations = process.replica().configurations();
        let records = configurations.iter().flat_map(Configuration::records);
        let records = records.filter(|record| record.member() == now.member(record.id));
        let listed = machine.peers.iter().map(|(other, address)| (*other, address));
        let mut known = records.map(|record| (index_of(record.id), &record.address)).chain(listed);
        let is_last = now.voters().all(|voter| index_of(voter.id) == node);
        !is_last && !known.any(is_there)
    }

    /// Heals the cluster after the fault phase, and checks that all requested member changes
    /// complete.
    pub(crate) fn reach_goals(&mut self) {
        if self.plan.spares == 0 {
            return;
        }
        self.phase = Phase::Settling;
        self.heal();
        self.finish_upgrade();
        let began = self.now;
        // A command from the end of the fault phase may still be waiting at a paused leader.
        self.run_until(self.now + Duration::from_secs(1));
        while let Some(obstacle) = self.obstacle_to_settling() {
            if self.now.since(began) > LONGEST_CHANGE {
                let now = self.checker.membership.configuration().map(Configuration::records);
                violated!(
                    "member changes complete",
                    "after {LONGEST_CHANGE:?}, {obstacle}: {now:?}"
                );
            }
            self.run_until(self.now + Duration::from_millis(20));
        }
        self.checker.membership.counts.settled_within = self.now.since(began);
        // Restart the clients that know no member's address.
        let members = self.members();
        self.clients.workload.known = members.iter().map(|node| self.advertise(*node)).collect();
        for client in 0..self.plan.clients.count {
            if !self.knows_any(client, &members) {
                self.end_client(client);
            }
        }
    }

    /// Returns the first reason why the member changes are not complete, or `None` if they are.
    fn obstacle_to_settling(&self) -> Option<String> {
        let Some(now) = self.checker.membership.configuration() else {
            return Some("no configuration is committed".into());
        };
        let has_latest = |node: &SimNode| {
            node.process.as_ref().and_then(|process| process.replica().configuration()) == Some(now)
        };
        if !self.leader().is_some_and(|leader| has_latest(&self.nodes[leader])) {
            return Some("no leader has the committed configuration as its latest".into());
        }
        if now.cluster_version != VersionRange::SUPPORTED.highest {
            return Some("the cluster version has not risen".into());
        }
        let obstacle_of = |node: &SimNode| {
            let record = now.record(id_of(node.index));
            let has_key = matches!(node.process, Some(Process { engine: Engine::Bytes(_), .. }));
            // A former member must also be running and know a current voter.
            let problem = match record {
                _ if node.purpose == Purpose::Node && node.process.is_none() => "does not run",
                _ if self.is_lost(node.index, now) => "knows no current voter",
                None => return None,
                Some(record) if record.directory.is_none() => "has not joined",
                Some(record) if record.member() != Some(node.member()) => "has another directory",
                Some(record) if record.address != self.advertise(node.index) => {
                    "is not at its recorded address"
                }
                Some(_) if !has_latest(node) => "lacks the latest configuration",
                Some(record) if record.key.is_some() != has_key => "has no recorded key",
                Some(record) if record.goal.is_some() => "has not reached its goal",
                Some(record) if record.role == MemberRole::Joining => "is still joining",
                Some(_) => return None,
            };
            Some(format!("node {} {problem}", node.index + 1))
        };
        self.nodes.iter().find_map(obstacle_of)
    }

    /// Checks that a removed node has exited if a member can establish its removal: one that has
    /// applied the removal, and runs where the removed node's latest configuration has it. A node
    /// without entries waits for another invitation.
    pub(super) fn check_others_know(&self) {
        let members = self.members();
        for node in (0..self.plan.nodes).filter(|node| !members.contains(node)) {
            let Some(process) = &self.nodes[node].process else { continue };
            let known = membership(process.replica());
            let can_report_removal = |other: &usize| {
                let machine = &self.nodes[*other];
                let member = self.nodes[*other].member();
                let record =
                    known.configurations.last().and_then(|latest| latest.record(member.id));
                let removed =
                    machine.process.as_ref().map(|process| process.replica().removed_members());
                let index = removed.and_then(|removed| removed.get(&self.nodes[node].member()));
                record.is_some_and(|record| {
                    record.member() == Some(member) && record.address == self.advertise(*other)
                }) && index
                    .zip(known.join_record)
                    .is_some_and(|(index, joined)| *index > joined.index)
            };
            if members.iter().any(can_report_removal) {
                violated!(
                    "a removed node learns of its removal",
                    "node {} still considers itself a member",
                    node + 1
                );
            }
        }
    }
}
