//! Operators change the members, machines take places, and disks are lost for good.

use kvstore::server::node::membership;
use kvstore::time::{Duration, Instant};
use kvstore::types::NodeId;
use kvstore::wire::client::{MemberChange, Request, RequestBody};
use kvstore::wire::cluster_version::VersionRange;
use kvstore::wire::entry::{Configuration, MemberRecord, MemberRole};
use testkit::sim_disk::{End, SimDisk};

use super::{Phase, SimEvent, World};
use crate::checker::violated;
use crate::node::{Purpose, SimNode, id_of, index_of};

/// What a process has said may arrive so long after its end, and it is taken for alive.
const LATEST_WORDS: Duration = Duration::from_secs(2);
/// With all nodes well and linked, everything that was asked for of the members has come about by then.
const LONGEST_CHANGE: Duration = Duration::from_secs(60);

impl World {
    /// Who is not to found the cluster waits to be invited.
    pub(super) fn set_spares_aside(&mut self) {
        let initial_members = self.plan.nodes - self.plan.spares;
        self.nodes[initial_members..].iter_mut().for_each(|node| node.purpose = Purpose::Spare);
        if self.plan.spares > 0 {
            self.clients.workload.known.truncate(initial_members);
            self.queue.add(self.now, SimEvent::LookAfterMembers { led_at: self.now });
        }
    }

    /// The machines of all members; before the founding, of those that are to found.
    pub(super) fn members(&self) -> Vec<usize> {
        let now = self.checker.membership.configuration().filter(|_| self.plan.spares > 0);
        let initial_members = || (0..self.plan.nodes - self.plan.spares).collect();
        now.map_or_else(initial_members, |now| {
            now.records().iter().map(|record| index_of(record.id)).collect()
        })
    }

    /// The same of those that vote.
    pub(super) fn voters(&self) -> Vec<usize> {
        let now = self.checker.membership.configuration().filter(|_| self.plan.spares > 0);
        now.map_or_else(|| self.members(), |now| now.voters().map(|voter| index_of(voter.id)).collect())
    }

    /// The nodes of `--peers`. The start line of a member stays as it was, however old it is. Who is to come is told
    /// of some of the voters.
    pub(super) fn peers_of(&mut self, node: usize) -> Vec<(usize, String)> {
        let machine = &self.nodes[node];
        // A list that names only the node itself would make a cluster of one.
        let names_others = machine.peers.iter().any(|(_, address)| *address != self.advertise(node));
        if names_others && self.checker.membership.was_joined(machine.member()) {
            return machine.peers.clone();
        }
        let mut all = self.members();
        if let Some(now) = self.checker.membership.configuration().filter(|_| self.plan.spares > 0) {
            // Nobody whose disk is lost: two with empty ones that know only each other would found a cluster.
            let is_there = |other: &usize| now.voters().any(|voter| voter == self.nodes[*other].member());
            all.retain(|other| *other != node && is_there(other));
            let count = self.streams.starts.between(1, all.len().max(1) as u64) as usize;
            all = self.streams.starts.shuffled(&all).into_iter().take(count).collect();
        }
        self.with_addresses(all)
    }

    /// These nodes, as somebody would list them now.
    pub(super) fn with_addresses(&self, nodes: Vec<usize>) -> Vec<(usize, String)> {
        nodes.into_iter().map(|node| (node, self.advertise(node))).collect()
    }

    /// An operator looks who the members are, and wants others; at times two do so at once, and at times one asks
    /// again later, as no answer came.
    pub(super) fn command_members(&mut self) {
        let Some(leader) = self.leader() else { return };
        let replica = self.nodes[leader].process.as_ref().expect("it leads").replica();
        let (Some(now), seen) = (replica.configuration().cloned(), replica.seen_members()) else { return };
        self.take_image(leader);
        for _ in 0..=u64::from(self.streams.faults.chance(200_000)) {
            let change = self.draw_change(&now);
            self.trace.line(self.now, || format!("an operator, who saw {}, wants {change:?}", seen.index));
            let body = RequestBody::ChangeMembers { seen, change };
            let request = Request { id: 1, time_left_ms: 500, unresponsive_leader: None, body };
            self.queue.add(self.now, SimEvent::Operator { node: leader, request: request.clone() });
            if self.streams.faults.chance(300_000) {
                let (node, pause) = (self.streams.faults.index(self.plan.nodes), self.how_long());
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
        let (all, readers) = (of(&|_| true), of(&|record| record.role == MemberRole::Reader));
        let id = rng.pick(&all);
        match rng.weighted(&[30, 10, 10, 20, 5, 25]) {
            0 if !outside.is_empty() => {
                MemberChange::Add { id: rng.pick(&outside), read_only: rng.chance(300_000) }
            }
            1 if !readers.is_empty() => MemberChange::Promote { id: rng.pick(&readers) },
            2 => MemberChange::Replace { old: id, new: None },
            3 => {
                let new = if outside.is_empty() { rng.pick(&all) } else { rng.pick(&outside) };
                MemberChange::Replace { old: id, new: Some(new) }
            }
            4 => MemberChange::Move { id, address: self.advertise(index_of(id)) },
            _ => {
                let count = if rng.chance(800_000) { 1 } else { 2 };
                let ids = rng.shuffled(&all).into_iter().take(count).collect();
                MemberChange::Remove { ids, force: rng.chance(800_000) }
            }
        }
    }

    /// A machine goes down for good, with its disk. It is off for a while before that counts: a leader that has not
    /// noticed yet could take a step that needs it, and people who lose two disks at once lose data by right.
    pub(super) fn lose_disk(&mut self, node: usize) {
        let machine = &self.nodes[node];
        let member = machine.member();
        let membership = &self.checker.membership;
        if machine.purpose != Purpose::Node || !membership.was_joined(member) || !membership.may_lose(member)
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
            return; // all was healed meanwhile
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

    /// A disk that was taken for lost is back, while its place may have been given away. Where another directory has
    /// taken that, it stays: it counts now.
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

    /// A disk that was about to be lost is sound after all.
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

    /// A directory says that it was removed from the cluster: its machine has nothing to do.
    pub(super) fn retire(&mut self, node: usize) {
        self.nodes[node].purpose = Purpose::Spare;
        self.trace.line(self.now, || format!("node {} does not start: it was removed", node + 1));
    }

    /// Operators do what commands ask of them: they start who was invited, and say what shall become of members whose
    /// disks are lost.
    pub(super) fn look_after_members(&mut self, led_at: Instant) {
        let is_turmoil = self.phase == Phase::Faults;
        if !is_turmoil && self.phase != Phase::Settling {
            return;
        }
        let led_at = if self.leader().is_some() { self.now } else { led_at };
        if let Some(now) = self.checker.membership.configuration().cloned() {
            self.clients.workload.known =
                self.members().into_iter().map(|node| self.advertise(node)).collect();
            now.records().iter().for_each(|record| self.look_after(record));
            self.restart_the_lost(&now);
            self.look_after_moves(&now, led_at);
        }
        let pause = self.streams.faults.duration(Duration::from_millis(20), Duration::from_millis(400));
        self.queue.add(self.now + pause, SimEvent::LookAfterMembers { led_at });
    }

    fn look_after(&mut self, record: &MemberRecord) {
        let node = index_of(record.id);
        let present = self.nodes[node].member();
        if self.nodes[node].purpose == Purpose::Doomed {
            return;
        }
        let is_retired = self.nodes[node].purpose == Purpose::Spare;
        let is_over = is_retired || record.directory.is_none();
        if record.is_awaited() && is_over && self.checker.membership.was_joined(present) {
            self.end_process(node, End::Kill);
            self.empty_disk(node);
        }
        if record.is_awaited() {
            self.nodes[node].purpose = Purpose::Node;
            self.queue.add(self.now, SimEvent::Start { node });
        } else if record.goal.is_none() && (is_retired || record.member() != Some(present)) {
            let change = match self.streams.faults.chance(700_000) || self.phase == Phase::Settling {
                true => MemberChange::Replace { old: record.id, new: None },
                false => MemberChange::Remove { ids: vec![record.id], force: true },
            };
            self.ask_leader(change);
        }
    }

    pub(super) fn ask_leader(&mut self, change: MemberChange) {
        let Some(leader) = self.leader() else { return };
        let seen = self.nodes[leader].process.as_ref().expect("it leads").replica().seen_members();
        let body = RequestBody::ChangeMembers { seen, change };
        let request = Request { id: 1, time_left_ms: 500, unresponsive_leader: None, body };
        self.queue.add(self.now, SimEvent::Operator { node: leader, request });
    }

    /// Whoever knows only nodes that have moved or are members no more is told of others.
    fn restart_the_lost(&mut self, now: &Configuration) {
        for node in (0..self.plan.nodes).filter(|node| self.is_lost(*node, now)).collect::<Vec<_>>() {
            self.nodes[node].peers.clear();
            self.end_process(node, End::Kill);
        }
    }

    /// Whether a process knows only nodes that have moved or are members no more, by its start line and its log.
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

    /// After the turmoil, with all nodes up and linked, the members become what was asked for.
    pub(crate) fn reach_goals(&mut self) {
        if self.plan.spares == 0 {
            return;
        }
        self.phase = Phase::Settling;
        self.heal();
        self.finish_upgrade();
        let began = self.now;
        // A command of the turmoil's last moment may wait at a leader that was paused.
        self.run_until(self.now + Duration::from_secs(1));
        while !self.is_settled() {
            if self.now.since(began) > LONGEST_CHANGE {
                let now = self.checker.membership.configuration().map(Configuration::records);
                violated!(
                    "what is asked for of the members comes about",
                    "after {LONGEST_CHANGE:?}: {now:?}"
                );
            }
            self.run_until(self.now + Duration::from_millis(20));
        }
        self.checker.membership.counts.settled_within = self.now.since(began);
        // Clients that know no address of any member are started anew.
        let members = self.members();
        self.clients.workload.known = members.iter().map(|node| self.advertise(*node)).collect();
        for client in 0..self.plan.clients.count {
            if !self.knows_any(client, &members) {
                self.end_client(client);
            }
        }
    }

    fn is_settled(&self) -> bool {
        let is_reached = |record: &MemberRecord| {
            let machine = &self.nodes[index_of(record.id)];
            let known = machine.process.as_ref().and_then(|process| process.replica().configuration());
            let is_here =
                record.member() == Some(machine.member()) && known == self.checker.membership.configuration();
            is_here
                && record.address == self.advertise(machine.index)
                && record.goal.is_none()
                && record.role != MemberRole::Joining
        };
        let leader = self.leader().and_then(|leader| self.nodes[leader].process.as_ref());
        let last = leader.and_then(|process| process.replica().configuration());
        let now = self.checker.membership.configuration();
        // Who belongs to the cluster no more has started, too, and knows whom to ask.
        let is_well = |node: &SimNode, now: &Configuration| {
            (node.purpose != Purpose::Node || node.process.is_some()) && !self.is_lost(node.index, now)
        };
        let is_whole = |now: &Configuration| {
            now.cluster_version == VersionRange::SUPPORTED.highest
                && now.records().iter().all(is_reached)
                && self.nodes.iter().all(|node| is_well(node, now))
        };
        last == now && now.is_some_and(is_whole)
    }

    /// Checks that a removed node has exited if a member can establish its removal: one that has applied the removal, and
    /// runs where the removed node's latest configuration has it. A node without entries waits for another invitation.
    pub(super) fn check_others_know(&self) {
        let members = self.members();
        for node in (0..self.plan.nodes).filter(|node| !members.contains(node)) {
            let Some(process) = &self.nodes[node].process else { continue };
            let known = membership(process.replica());
            let can_report_removal = |other: &usize| {
                let (machine, member) = (&self.nodes[*other], self.nodes[*other].member());
                let record = known.configurations.last().and_then(|latest| latest.record(member.id));
                let removed = machine.process.as_ref().map(|process| process.replica().removed_members());
                let index = removed.and_then(|removed| removed.get(&self.nodes[node].member()));
                record.is_some_and(|record| {
                    record.member() == Some(member) && record.address == self.advertise(*other)
                }) && index.zip(known.join_record).is_some_and(|(index, joined)| *index > joined.index)
            };
            if members.iter().any(can_report_removal) {
                violated!("who was removed learns it", "node {} takes itself for a member", node + 1);
            }
        }
    }
}
