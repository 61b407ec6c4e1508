//! Byte mode: impostors, which are processes that run under a node's id without its current data
//! directory.
//!
//! An impostor is a clone beside its original, a forger that has all of a node's files except its
//! key, a node that was rolled back to an older image of its directory, or a node that starts with
//! an empty directory and the command line that bootstrapped the cluster. It runs the real server
//! code, but the checker keeps no record of it. The members stay under all rules, so any effect
//! that an impostor has on their logs, votes or lives is a violation.
//!
//! Three things are not promised, and the simulator keeps them out of the run:
//!
//! * An impostor may serve old data to a client. So the workload's clients cannot connect to it.
//! * A node that has no record of what an image has forgotten accepts it ("Rollback detection" in
//!   `docs/internals/formats.md`). So an impostor loses power just before it sends a Raft message
//!   to such a node. Its handshakes and rejections are delivered.
//! * A member obeys a removal that a verified member has applied. So an impostor also loses power
//!   when it removes a current member, which it can do if it is the only voter in its image and
//!   that member is a learner there.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use kvstore_core::time::Duration;
use kvstore_core::types::{BootNumber, ClientId, ClientName, Sequence};
use kvstore_protocol::client::{MemberChange, Operation, Request, RequestBody, Write};
use kvstore_testkit::sim_disk::{End, SimDisk};
use kvstore_wire::entry::{Configuration, Member, MemberRecord};

use super::{SimEvent, World};
use crate::checker::violated;
use crate::node::{Engine, Process, SimNode, Start, TurnEffects, id_of, index_of};
use crate::pipes::ListenerState;
use crate::plan::Fault;

/// The number of directory images that a run keeps.
const MAX_IMAGES: usize = 8;
/// The most writes that an operator sends to an impostor before each member change.
const MAX_WRITES: u64 = 60;
/// How long empty nodes are watched in a healed cluster: several times their wait before a
/// bootstrap.
const BOOTSTRAP_WATCH: Duration = Duration::from_secs(2);

/// The impostors of a run, and the images that they start from.
///
/// Invariants: every machine in `running` has a process. A node has no process while an impostor
/// runs at its site.
#[derive(Default)]
pub(super) struct Impostors {
    /// The running impostors, by site.
    running: BTreeMap<usize, Impostor>,
    /// Sites whose nodes stay down because impostors are about to start there.
    reserved: Range<usize>,
    /// Stopped machines with earlier states of data directories.
    images: Vec<SimNode>,
    /// The highest boot number with which each directory ran rolled back, until its node has
    /// started again.
    boots: BTreeMap<Member, BootNumber>,
}

struct Impostor {
    kind: Kind,
    machine: SimNode,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Clone,
    Forger,
    RolledBack,
    Empty,
    /// A node after a rollback that has split the history, which the checker cannot follow. The
    /// scenarios in `rollback.rs` judge such nodes themselves.
    Unchecked,
}

impl Impostors {
    /// Returns whether an impostor runs at `site`.
    pub(super) fn occupy(&self, site: usize) -> bool {
        self.running.contains_key(&site)
    }

    /// Returns whether an impostor that clients must not reach runs at `site`.
    pub(super) fn hide(&self, site: usize) -> bool {
        self.running.get(&site).is_some_and(|impostor| impostor.kind != Kind::Unchecked)
    }

    /// Returns whether `node` may start: no impostor runs at its site, or is about to.
    pub(super) fn let_start(&self, node: usize) -> bool {
        !self.occupy(node) && !self.reserved.contains(&node)
    }

    pub(super) fn process(&self, site: usize) -> Option<&Process> {
        self.running.get(&site)?.machine.process.as_ref()
    }

    /// Returns whether an impostor runs in the place of a node.
    fn displace_any(&self) -> bool {
        self.running
            .values()
            .any(|impostor| matches!(impostor.kind, Kind::RolledBack | Kind::Empty))
    }
}

impl World {
    /// Returns the site at which clones run. No partition cuts it off.
    pub(super) fn site_of_clone(&self) -> usize {
        self.site_of(self.plan.clients.count)
    }

    /// Keeps an image of a running member's directory, if this run has rollbacks.
    pub(super) fn take_image(&mut self, node: usize) {
        let machine = &self.nodes[node];
        let is_member =
            machine.process.is_some() && self.checker.membership.was_joined(machine.member());
        if !self.plan.has(Fault::Rollback) || !self.is_bootstrapped() || !is_member {
            return;
        }
        let images = &mut self.impostors.images;
        if images.len() == MAX_IMAGES {
            // The first image stays: it has missed the most member changes.
            images.remove(1 + self.streams.disks.index(MAX_IMAGES - 1));
        }
        images.push(machine.fork(self.streams.disks.u64()));
    }

    /// Starts a clone of a node's directory, or of an image of it, in place of the previous clone.
    /// The clone advertises either its own address or the original's. One in three is a forger,
    /// which outlives the original.
    pub(super) fn start_clone(&mut self, node: usize) {
        let site = self.site_of_clone();
        self.end_impostor(site, End::Kill);
        let original = &self.nodes[node];
        let known = original.process.as_ref().and_then(|process| process.replica().configuration());
        // No other voter could reject a clone of the only voter.
        if !self.is_bootstrapped() || known.is_none_or(|known| known.voters().count() < 2) {
            return;
        }
        let images =
            self.impostors.images.iter().filter(|image| image.member() == original.member());
        let sources: Vec<&SimNode> = images.chain([original]).collect();
        let clone = self.streams.faults.pick(&sources).fork(self.streams.disks.u64());
        let advertised = self.streams.faults.pick(&[site, node]);
        let start = Start { site, advertise: self.advertise(advertised), ..self.draw_start(node) };
        if self.streams.faults.chance(333_000) {
            clone.lose_key();
            self.checker.membership.counts.forgers += 1;
            return self.start_impostor(Kind::Forger, clone, start);
        }
        self.checker.membership.counts.clones += 1;
        self.start_impostor(Kind::Clone, clone, start);
    }

    /// Stops the clone of `node`. Without its original, a clone is the node itself at a new
    /// address.
    pub(super) fn end_clone_of(&mut self, node: usize) {
        let site = self.site_of_clone();
        if self
            .impostors
            .running
            .get(&site)
            .is_some_and(|clone| clone.kind == Kind::Clone && clone.machine.index == node)
        {
            self.end_impostor(site, End::Kill);
        }
    }

    /// Restarts a node from an image of its directory. In half of the cases all other nodes are
    /// stopped first, so that an image in which the node was the only voter starts to lead.
    pub(super) fn roll_back(&mut self) {
        if self.impostors.displace_any() || self.impostors.images.is_empty() {
            return;
        }
        let rng = &mut self.streams.faults;
        let image = if rng.chance(400_000) { 0 } else { rng.index(self.impostors.images.len()) };
        let mut machine = self.impostors.images[image].fork(self.streams.disks.u64());
        let node = machine.index;
        // A real boot number rises by a random step, so the image may get a lower or a higher one
        // than its node had.
        if rng.chance(500_000) {
            machine
                .raise_boot(self.checker.last_boot(machine.member()), self.plan.disk.segment_bytes);
        }
        let has_current_peers = rng.chance(700_000);
        let stops_all = rng.chance(500_000);
        if has_current_peers {
            machine.peers = self.with_addresses(self.members());
        }
        for stopped in (0..self.plan.nodes).filter(|other| stops_all || *other == node) {
            self.end_process(stopped, End::Kill);
        }
        self.checker.membership.counts.rollbacks += 1;
        let longest = self.plan.longest_fault * 2;
        let lasts = self.streams.faults.duration(Duration::ZERO, longest);
        self.displace(Kind::RolledBack, machine, lasts);
    }

    /// Restarts all nodes that bootstrapped the cluster with empty directories and their first
    /// command lines.
    pub(super) fn start_empty(&mut self, lasts: Duration) {
        if self.impostors.displace_any() || !self.is_bootstrapped() {
            return;
        }
        let first: Vec<usize> = (0..self.plan.nodes - self.plan.spares).collect();
        for node in first.iter() {
            self.end_process(*node, End::Kill);
        }
        self.checker.membership.counts.empty_starts += 1;
        for node in first.clone() {
            let mut machine =
                self.nodes[node].with_new_directory(SimDisk::new(self.streams.disks.u64()));
            machine.peers = self.with_addresses(first.clone());
            self.displace(Kind::Empty, machine, lasts);
        }
    }

    /// Checks that empty nodes do not bootstrap a second cluster while a member can dial them. This
    /// holds only if the dial arrives in time, so it is checked once all faults are healed.
    pub(crate) fn check_no_second_bootstrap(&mut self) {
        if !self.plan.has(Fault::EmptyDirectories) {
            return;
        }
        // The lowest id bootstraps. A member that has a link to it also knows its address.
        let first = self.nodes[0].member();
        let members = self.members();
        let is_linked = |process: &Process| match &process.engine {
            Engine::Bytes(bytes) => !process.leaving && bytes.node.bus.link(first).is_some(),
            Engine::Messages(_) => false,
        };
        let mut later = members.iter().filter(|node| **node >= self.plan.nodes - self.plan.spares);
        let witness = later.find(|node| self.nodes[**node].process.as_ref().is_some_and(is_linked));
        let Some(witness) = witness.filter(|_| members.contains(&0)) else { return };
        // The nodes stay down for a while, so that the pauses between the member's dials grow to
        // their limit.
        let stopped = 0..self.plan.nodes - self.plan.spares;
        for node in stopped.clone() {
            self.end_process(node, End::Kill);
        }
        self.impostors.reserved = stopped;
        let downtime = self.streams.faults.duration(Duration::ZERO, Duration::from_secs(1));
        self.run_until(self.now + downtime);
        self.impostors.reserved = 0..0;
        self.start_empty(BOOTSTRAP_WATCH * 2);
        self.run_until(self.now + BOOTSTRAP_WATCH);
        if self
            .impostors
            .process(0)
            .is_some_and(|process| process.replica().configuration().is_some())
        {
            violated!(
                "no second cluster is bootstrapped",
                "node 1 bootstrapped although node {} could dial it",
                witness + 1
            );
        }
        self.checker.membership.counts.bootstraps_prevented += 1;
        self.end_impostors();
    }

    /// Runs `machine` at the site of its stopped node, until the operator notices the mistake after
    /// `lasts`.
    fn displace(&mut self, kind: Kind, machine: SimNode, lasts: Duration) {
        let site = machine.index;
        let start = self.draw_start(site);
        self.queue.add(self.now + lasts, SimEvent::ImpostorNoticed { site, process: start.number });
        self.start_impostor(kind, machine, start);
    }

    /// Runs the stopped `machine` at the site of its node, outside the checker's records.
    pub(super) fn start_unchecked(&mut self, machine: SimNode) {
        let start = self.draw_start(machine.index);
        self.start_impostor(Kind::Unchecked, machine, start);
    }

    /// Kills the process that `start_unchecked` has started at `site`, and returns its machine.
    pub(super) fn stop_unchecked(&mut self, site: usize) -> SimNode {
        let machine = self.impostors.running[&site].machine.fork(self.streams.disks.u64());
        self.end_impostor(site, End::Kill);
        machine
    }

    fn start_impostor(&mut self, kind: Kind, mut machine: SimNode, start: Start) {
        let site = start.site;
        let process = start.number;
        let member = machine.member();
        self.trace.line(self.now, || {
            format!("impostor of node {member} ({kind:?}) starts as {}", start.advertise)
        });
        self.trace.speaker(Some((self.now, site)));
        self.network.pipes.set_power(site, true);
        self.network.pipes.set_exhausted(site, false);
        let recovered = machine
            .start(self.now, start)
            .expect("a process ran with the same directory and program");
        if kind == Kind::RolledBack {
            let boot = self.impostors.boots.entry(member).or_default();
            *boot = recovered.boot.max(*boot);
        }
        self.impostors.running.insert(site, Impostor { kind, machine });
        self.network.pipes.set_listener(site, ListenerState::Open);
        if kind != Kind::Unchecked {
            self.queue.add(self.now, SimEvent::UseImpostor { site, process });
        }
        self.take_turn_of_impostor(site);
        self.release_held(false);
    }

    /// Stops an impostor. The operator then starts the node with its current directory, or treats
    /// that as lost.
    pub(super) fn on_impostor_noticed(&mut self, site: usize, number: u64) {
        if self.impostors.process(site).is_some_and(|process| process.number == number) {
            self.end_impostor(site, End::Kill);
            if self.streams.faults.chance(200_000) {
                self.lose_disk(site);
            }
        }
    }

    /// Stops all impostors.
    pub(super) fn end_impostors(&mut self) {
        while let Some(site) = self.impostors.running.keys().next().copied() {
            self.end_impostor(site, End::Kill);
        }
    }

    fn end_impostor(&mut self, site: usize, how: End) {
        let Some(impostor) = self.impostors.running.remove(&site) else { return };
        self.trace.line(self.now, || {
            format!("impostor of node {} stops ({how:?})", impostor.machine.index + 1)
        });
        self.network.pipes.set_power(site, how == End::Kill);
        drop(impostor); // closes its sockets
        self.network.pipes.set_listener(site, ListenerState::Closed);
        self.launch(&[self.now]);
        self.disconnect_operators_of_impostor(site);
        if let Some(node) = self.nodes.get(site) {
            self.network.pipes.set_power(site, node.is_on);
            self.queue.add(self.now, SimEvent::Start { node: site });
        }
    }

    /// Prepares a node's start after a rollback. Members that accepted the image reject lower boot
    /// numbers, so an operator would have to replace the member. Raising its number instead keeps the
    /// plan's members, and the directory with their acknowledged writes.
    pub(super) fn overtake_rolled_back_boot(&mut self, node: usize) {
        if let Some(boot) = self.impostors.boots.remove(&self.nodes[node].member()) {
            self.nodes[node].raise_boot(boot, self.plan.disk.segment_bytes);
        }
    }

    /// Sends writes and a member change to an impostor that leads, so that its history diverges
    /// from the cluster's.
    pub(super) fn use_impostor(&mut self, site: usize, number: u64) {
        let Some(process) = self.impostors.process(site).filter(|process| process.number == number)
        else {
            return;
        };
        let replica = process.replica();
        let rng = &mut self.streams.faults;
        let pause = rng.duration(Duration::from_millis(20), Duration::from_millis(300));
        self.queue.add(self.now + pause, SimEvent::UseImpostor { site, process: number });
        let leads = replica.leader() == Some(replica.raft().config().member);
        let Some(configuration) = replica.configuration().filter(|_| leads) else { return };
        let id = id_of(rng.index(self.plan.nodes + 1));
        let change = match configuration.record(id) {
            None => MemberChange::add(id, false),
            Some(_) => MemberChange::Remove { ids: vec![id], force: true },
        };
        let next = replica.raft().log().last_index().0 + 1;
        let writes = (next..next + rng.below(MAX_WRITES)).map(put);
        let bodies =
            writes.chain([RequestBody::ChangeMembers { seen: replica.seen_members(), change }]);
        let request =
            |(id, body)| Request { id, time_left_ms: 500, options: Default::default(), body };
        self.operate_impostor(site, (1..).zip(bodies).map(request).collect());
    }

    pub(super) fn take_turn_of_impostor(&mut self, site: usize) {
        if self.is_invited(site) {
            return self.end_impostor(site, End::Kill);
        }
        let Some(Impostor { machine, .. }) = self.impostors.running.get_mut(&site) else { return };
        self.trace.speaker(Some((self.now, site)));
        let changes = |machine: &SimNode| {
            let replica = machine.process.as_ref().expect("the process is running").replica();
            (replica.leader() == Some(machine.member()))
                .then(|| replica.raft().log().configured_at())
        };
        let before = changes(machine);
        let effects = machine.turn(self.now, self.now, Duration::ZERO);
        self.trace.speaker(None);
        if before.zip(changes(machine)).is_some_and(|(before, after)| before < after) {
            self.checker.membership.counts.changes_by_impostors += 1;
        }
        if self.has_removed_member(site) || !self.may_deliver(site, &effects) {
            self.checker.membership.counts.undetectable_impostors += 1;
            self.network.pipes.take_actions();
            return self.end_impostor(site, End::PowerCut);
        }
        self.launch(&vec![self.now; effects.syncs as usize + 1]);
        self.end_turn_of_impostor(site);
    }

    /// Stops an impostor that wants to exit, or schedules its next turn.
    fn end_turn_of_impostor(&mut self, site: usize) {
        let machine = &mut self.impostors.running.get_mut(&site).expect("it took a turn").machine;
        let is_removed = machine.take_removal().expect("its disk has no faults");
        let process = machine.process.as_mut().expect("the process is running");
        if is_removed || process.misfit().is_some() {
            return self.end_impostor(site, End::Kill);
        }
        let mut wake =
            process.end_turn(process.clock.at(self.now)).map(|wake| process.clock.when(wake));
        for (job, _) in machine.disk.take_begun() {
            machine.disk.end_job(job);
            wake = Some(self.now);
        }
        let scheduled = process.schedule.turn_at.filter(|at| *at > self.now);
        if let Some(at) = wake.filter(|wake| scheduled.is_none_or(|at| *wake < at)) {
            let at = at.max(self.now + self.network.conditions.latency.0);
            process.schedule.turn_at = Some(at);
            self.queue.add(at, SimEvent::TurnOfImpostor { site });
        }
    }

    /// Returns whether the empty directory at `site` may join the cluster. Then it is no impostor,
    /// but a new member.
    fn is_invited(&self, site: usize) -> bool {
        let awaits =
            |all: &Configuration| all.record(id_of(site)).is_some_and(MemberRecord::is_awaited);
        let mut processes = self.nodes.iter().filter_map(|node| node.process.as_ref());
        self.impostors.running.get(&site).is_some_and(|impostor| impostor.kind == Kind::Empty)
            && processes.any(|process| process.replica().configuration().is_some_and(awaits))
    }

    /// Returns whether a rolled-back impostor has applied the removal of a current member.
    fn has_removed_member(&self, site: usize) -> bool {
        let removed = self
            .impostors
            .process(site)
            .expect("the process is running")
            .replica()
            .removed_members();
        let mut members =
            self.checker.membership.configuration().into_iter().flat_map(Configuration::members);
        self.impostors.running[&site].kind == Kind::RolledBack
            && members.any(|member| removed.contains_key(&member))
    }

    /// Returns whether the cluster must withstand all Raft messages that an impostor sent in a
    /// turn.
    fn may_deliver(&self, site: usize, effects: &TurnEffects) -> bool {
        let Impostor { kind, machine } = &self.impostors.running[&site];
        let member = machine.member();
        let process = machine.process.as_ref().expect("the process is running");
        // The index in its handshake was at most this one.
        let boot = process.boot;
        let last_index = process.replica().durable_index();
        let mut sends = effects.sends.iter().map(|sent| &sent.what).chain(&effects.late_sends);
        match kind {
            Kind::Clone => sends.next().is_none_or(|(to, message)| {
                violated!(
                    "a clone is rejected",
                    "the clone of node {member} sends {message:?} to node {to}"
                )
            }),
            Kind::Forger => sends.next().is_none_or(|(to, message)| {
                violated!(
                    "a forger is rejected",
                    "a forger of node {member} sends {message:?} to node {to}"
                )
            }),
            Kind::Unchecked => true,
            Kind::Empty => sends.all(|(to, _)| self.impostors.occupy(index_of(to.id))),
            Kind::RolledBack => sends.all(|(to, _)| {
                let recipient = &self.nodes[index_of(to.id)];
                let stored = recipient.stored_progress_of(member, self.plan.disk.segment_bytes);
                let stored = stored.filter(|_| recipient.member() == *to);
                stored.is_some_and(|high_water_mark| {
                    high_water_mark.forgotten_by(boot, last_index).is_some()
                })
            }),
        }
    }
}

fn put(sequence: u64) -> RequestBody {
    let client = ClientId::Named(ClientName::new(b"impostor").expect("a valid name"));
    let operation =
        Operation::Put { key: Bytes::from_static(b"impostor"), value: Bytes::new(), ttl_ms: None };
    let (sequence, acknowledged) = (Sequence(sequence), Sequence(sequence - 1));
    RequestBody::Write(Write { client, sequence, acknowledged, operation })
}
