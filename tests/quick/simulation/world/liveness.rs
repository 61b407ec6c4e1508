//! Liveness checks after the fault phase: first with only a majority healthy, then with all nodes
//! healthy.

use std::collections::BTreeSet;

use kvstore::client::unstable::dispatcher::Completion;
use kvstore::client::{Error, Rejection, StoreError};
use kvstore::internals::replica::{ClientConnection, Replica};
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::{LogIndex, NodeId, Term};
use kvstore_protocol::client::{Request, RequestBody, ResponseBody, RoleName};
use kvstore_raft::Raft;
use kvstore_testkit::sim_disk::{self, End};

use super::{Phase, SimEvent, World};
use crate::checker::violated;
use crate::linear_order;
use crate::node::{Engine, id_of};
use crate::operations::Asked;

/// The permanent defect of a node outside the healthy majority (the core).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Defect {
    /// The node does not run.
    Dead,
    /// The node receives no messages.
    Deaf,
    /// The node's outgoing messages are lost.
    Mute,
    /// The node can reach only one node of the core.
    HalfConnected,
    /// The node's links are reset repeatedly.
    Flapping,
    /// The node's process is killed repeatedly.
    Restarting,
    /// The node is paused most of the time.
    Sleepy,
    /// Its syncs take longer than an election timeout.
    SlowDisk,
    /// Other programs keep the node's disk full.
    FullDisk,
}

const DEFECTS: [Defect; 9] = [
    Defect::Dead,
    Defect::Deaf,
    Defect::Mute,
    Defect::HalfConnected,
    Defect::Flapping,
    Defect::Restarting,
    Defect::Sleepy,
    Defect::SlowDisk,
    Defect::FullDisk,
];

/// The time allowed for electing a leader, in maximum election timeouts.
const SETTLING_TIMEOUTS: u32 = 20;
/// How long the term must then stay the same, with every request served. It is longer than any
/// client's timeout.
const STABLE: Duration = Duration::from_secs(6);

impl World {
    /// Heals a random majority and makes the other nodes permanently faulty. Checks that a leader
    /// is elected within 20 election timeouts, and that afterwards the term is stable and every
    /// request is served.
    pub(crate) fn check_liveness(&mut self) {
        if !self.is_bootstrapped() {
            return; // bootstrapping needs all nodes
        }
        let core = self.choose_core();
        self.trace.line(self.now, || format!("liveness: the core is {:?}", shown(&core)));
        self.settled_at = self.now + self.plan.timing.election_max * SETTLING_TIMEOUTS;
        self.phase = Phase::Liveness { core: core.clone() };
        self.heal();
        let mut may_lead = None;
        let mut sleepy = Vec::new();
        for node in (0..self.plan.nodes).filter(|node| !core.contains(node)) {
            let how = self.streams.faults.pick(&DEFECTS);
            self.trace
                .line(self.now, || format!("node {} is permanently faulty: {how:?}", node + 1));
            self.break_permanently(node, how, &core);
            if how == Defect::Sleepy {
                sleepy.push(node);
            }
            // A node with a full disk transfers leadership away whenever it is made leader.
            may_lead = may_lead.or((how != Defect::FullDisk).then_some(node));
        }
        if let Some(node) = may_lead {
            self.request_leadership_transfer(&core, id_of(node));
        }
        self.run_until(self.now + self.plan.timing.election_max * SETTLING_TIMEOUTS);
        if self.is_transferring() {
            while self.is_transferring() {
                self.run_until(self.now + Duration::from_millis(100));
            }
            // The new leader may be a faulty node.
            self.run_until(self.now + self.plan.timing.election_max * SETTLING_TIMEOUTS);
        }
        self.check_term_is_stable(&core, self.may_replace_leader_late(&core, &sleepy));
    }

    /// Returns whether the leader has a defect that a correct cluster may react to only after it
    /// has settled.
    fn may_replace_leader_late(&self, core: &[usize], sleepy: &[usize]) -> bool {
        // A slow disk shows only after some writes, which may come late.
        let is_slow = |node: usize| self.nodes[node].slow_until.0 == Instant::MAX;
        // Extended timeouts, whatever caused them, can outlast many pauses before a longer one
        // exceeds them.
        let has_core_adapted = core.iter().all(|node| {
            let process = self.nodes[*node].process.as_ref();
            process.is_some_and(|process| {
                process.replica().raft().status().recurring_stall().is_some()
            })
        });
        let may_be_replaced =
            |node: usize| is_slow(node) || (sleepy.contains(&node) && has_core_adapted);
        match self.leader() {
            Some(leader) => may_be_replaced(leader),
            // The replacement may be happening right now.
            None => (0..self.plan.nodes).any(may_be_replaced),
        }
    }

    /// Checks that there is a leader, and that it stays for [`STABLE`]. If `may_change`, a cluster
    /// that fails gets time to settle again, and must then pass.
    fn check_term_is_stable(&mut self, core: &[usize], may_change: bool) {
        let terms = (self.led_term(), self.highest_term(core));
        if terms.0.is_none() && !may_change {
            violated!("a healed majority elects", "no leader for {:?}: {terms:?}", shown(core));
        }
        self.run_until(self.now + STABLE);
        let after = (self.led_term(), self.highest_term(core));
        if may_change && (after != terms || terms.0.is_none()) {
            self.run_until(self.now + self.plan.timing.election_max * SETTLING_TIMEOUTS);
            self.check_term_is_stable(core, false);
        } else if after != terms {
            violated!(
                "terms stabilize",
                "led and highest term {terms:?}, after {STABLE:?} {after:?}"
            );
        }
    }

    /// Repeatedly asks the core to transfer leadership to a faulty node, as a mistaken operator
    /// might.
    fn request_leadership_transfer(&mut self, core: &[usize], to: NodeId) {
        let request = Request {
            id: 1,
            time_left_ms: 1,
            options: Default::default(),
            body: RequestBody::Transfer { to },
        };
        for step in 1..SETTLING_TIMEOUTS / 2 {
            let at = self.now + self.plan.timing.election_max * step;
            for node in core {
                self.queue.add(at, SimEvent::Operator { node: *node, request: request.clone() });
            }
        }
    }

    /// Returns whether any client is waiting for a leadership transfer.
    fn is_transferring(&self) -> bool {
        let numbers = self.clients.all.iter().filter_map(|client| client.operation);
        let mut asked = numbers.map(|number| &self.operations.record(number).asked);
        asked.any(|asked| matches!(asked, Asked::Transfer { .. }))
    }

    fn choose_core(&mut self) -> Vec<usize> {
        let all = self.voters();
        let size = all.len() / 2 + 1;
        let mut core: Vec<usize> =
            self.streams.faults.shuffled(&all).into_iter().take(size).collect();
        core.sort_unstable();
        core
    }

    /// Ends all faults and restarts all stopped nodes.
    pub(super) fn heal(&mut self) {
        self.network.heal();
        self.plan.disk.slow_per_million = 0;
        self.plan.disk.sync = (Duration::from_micros(50), Duration::from_micros(500));
        self.clients.workload.be_patient(Duration::from_secs(4));
        for node in 0..self.plan.nodes {
            self.spare_disk(node);
            self.nodes[node].slow_until = (Instant::ZERO, Duration::ZERO);
            self.nodes[node].disk.set_capacity(u64::MAX);
            if let Some(process) = &mut self.nodes[node].process {
                let was_paused = process.schedule.paused_until > self.now;
                process.schedule.paused_until = self.now;
                self.nodes[node].disk.set_fault(sim_disk::Fault::None);
                if was_paused {
                    // Its next turn is still scheduled for the former end of the pause.
                    self.schedule_turn_when_free(node);
                }
            }
            self.queue.add(self.now, SimEvent::Start { node });
            let to_dial = if self.is_bytes() { 0 } else { node };
            for other in 0..to_dial {
                self.queue
                    .add(self.now + Duration::from_millis(1), SimEvent::Dial { one: node, other });
            }
        }
        self.heal_pipes();
    }

    fn break_permanently(&mut self, node: usize, how: Defect, core: &[usize]) {
        let sites = self.plan.nodes + self.plan.clients.count;
        let others = (0..sites).filter(|other| *other != node);
        let outwards: Vec<(usize, usize)> = others.map(|other| (node, other)).collect();
        let inwards: Vec<(usize, usize)> = outwards.iter().map(|(from, to)| (*to, *from)).collect();
        match how {
            Defect::Dead => self.end_process(node, End::PowerCut),
            Defect::Deaf => self.block(&inwards),
            Defect::Mute => self.block(&outwards),
            Defect::HalfConnected => {
                let friend = core[0];
                let ways = outwards.into_iter().chain(inwards);
                let ways =
                    ways.filter(|(from, to)| *from < self.plan.nodes && *to < self.plan.nodes);
                let ways: Vec<_> =
                    ways.filter(|(from, to)| *from != friend && *to != friend).collect();
                self.block(&ways);
            }
            Defect::SlowDisk => {
                self.nodes[node].slow_until = (Instant::MAX, self.plan.timing.election_max * 4);
            }
            Defect::Flapping | Defect::Restarting | Defect::Sleepy | Defect::FullDisk => {}
        }
        self.limp(node, how);
    }

    /// Applies a faulty node's defect and schedules its next occurrence.
    pub(super) fn limp(&mut self, node: usize, how: Defect) {
        if !matches!(self.phase, Phase::Liveness { .. }) {
            return;
        }
        let next = self.streams.faults.around(self.plan.timing.election_max);
        match how {
            Defect::Dead => self.end_process(node, End::PowerCut),
            Defect::Flapping => {
                for other in (0..self.plan.nodes).filter(|other| *other != node) {
                    self.reset_link(node, other);
                }
            }
            Defect::Restarting => self.end_process(node, End::Kill),
            Defect::Sleepy => self.pause(node, self.now + next * 9 / 10),
            // Leave less space than any snapshot needs, so that a leader transfers leadership
            // immediately. Also take any space that the node frees, or it could recover and run low
            // again later.
            Defect::FullDisk => {
                let left = self.streams.faults.below(8 << 10);
                self.nodes[node].disk.leave_free(left);
            }
            _ => return,
        }
        let next = if how == Defect::Dead { Duration::from_millis(1) } else { next };
        self.queue.add(self.now + next, SimEvent::Limp { node, how });
    }

    /// Returns the term of a leader that a majority follows. That majority may differ from the
    /// core: a half-connected node can lead part of the core while the rest of the core is in a
    /// higher term and is ignored.
    fn led_term(&self) -> Option<Term> {
        let rafts: Vec<&Raft> = self
            .nodes
            .iter()
            .filter_map(|node| Some(node.process.as_ref()?.replica().raft()))
            .collect();
        let leaders = rafts.iter().filter(|raft| raft.status().role() == RoleName::Leader);
        let voters = self.voters();
        let voters: Vec<&Raft> = voters
            .iter()
            .filter_map(|node| Some(self.nodes[*node].process.as_ref()?.replica().raft()))
            .collect();
        let is_of_majority = |term: &Term| {
            voters.iter().filter(|raft| raft.term() == *term).count() > self.voters().len() / 2
        };
        leaders.map(|raft| raft.term()).find(is_of_majority)
    }

    fn highest_term(&self, core: &[usize]) -> Option<Term> {
        let term = |node: &usize| Some(self.nodes[*node].process.as_ref()?.replica().raft().term());
        core.iter().filter_map(term).max()
    }

    /// Returns whether a client knows a healthy node. If it does not, its requests may fail.
    pub(super) fn knows_core(&self, client: usize) -> bool {
        let Phase::Liveness { core } = &self.phase else { return true };
        // A half-connected node may lead without a part of the core, which an embedding client
        // cannot avoid.
        let leader = self.leader().filter(|_| self.plan.clients.embeds_node);
        let is_usable =
            |node: &usize| leader.is_none_or(|leader| self.network.is_open(*node, leader));
        self.knows_any(client, &Vec::from_iter(core.iter().copied().filter(is_usable)))
    }

    /// Whether a client has the present address of one of these nodes.
    pub(super) fn knows_any(&self, client: usize, nodes: &[usize]) -> bool {
        let members = self.clients.all[client].dispatcher.members();
        members
            .iter()
            .any(|member| nodes.iter().any(|node| self.advertise(*node) == member.address))
    }

    /// Returns whether the leader is one of the permanently faulty nodes.
    fn has_faulty_leader(&self) -> bool {
        let Phase::Liveness { core } = &self.phase else { return false };
        self.leader().is_some_and(|leader| !core.contains(&leader))
    }

    /// Checks that a request that began after the cluster had settled was served.
    pub(super) fn check_liveness_of(&self, number: usize, result: &Result<Completion, Error>) {
        let record = self.operations.record(number);
        let is_served = matches!(
            result,
            Ok(_)
                | Err(Error::Rejected { reason: Rejection::Busy | Rejection::Denied, .. }
                    | Error::Store(StoreError::Auth(_))
                    | Error::SessionExpired
                    | Error::OutcomeForgotten)
        ) || matches!(
            result,
            Err(Error::Unknown { reason, .. })
                if !matches!(reason, kvstore::client::UnknownReason::Deadline)
        );
        // Only one node can continue a backup, and it may be faulty or have cancelled the download.
        let is_lost_backup = matches!(record.asked, Asked::Backup(step) if step.node().is_some());
        // Stale reads and status requests go to one specific node, which may be faulty. Requests
        // may also fail when a session limit is reached.
        let may_fail = self.checker.reference.is_near_limits()
            || !self.clients.all[record.client].knew_core
            || matches!(
                record.asked,
                Asked::Get { stale: true, .. } | Asked::Scan { stale: true, .. } | Asked::Status
            );
        // A write that is rejected until its deadline normally ends as `Busy`. A faulty leader may
        // be paused during the last retry, however, and the outcome is then unknown.
        let halfway = record.began + self.now.since(record.began) / 2;
        let was_retrying = self.clients.all[record.client].busy_at > Some(halfway)
            && matches!(result, Err(Error::Unknown { .. }));
        let is_excused = may_fail || is_lost_backup || was_retrying && self.has_faulty_leader();
        if record.began > self.settled_at && !is_served && !is_excused {
            violated!(
                "every request is answered",
                "operation {number}: {record:?} ended as {result:?}"
            );
        }
    }

    /// Heals all nodes, then checks that they reach the same state and leak no resources.
    pub(crate) fn check_rest(&mut self) {
        self.phase = Phase::Calm;
        self.heal();
        // Wait for the longest deadline, and for all nodes to catch up.
        self.run_until(self.now + Duration::from_secs(11));
        self.run_until(self.now + self.time_for_tiny_chunks());
        // The leader proposes to expire sessions every now and then, perhaps just now.
        for _ in 0..20 {
            if !self.is_all_equal() {
                self.run_until(self.now + Duration::from_millis(10));
            }
        }
        let unanswered =
            self.clients.all.iter().filter(|client| client.operation.is_some()).count();
        if unanswered > 0 {
            violated!("every request is answered", "{unanswered} clients never got a response");
        }
        self.check_coordination_at_rest();
        self.check_all_equal();
        for node in self.members() {
            self.check_tables_empty(node);
            self.check_disk(node);
        }
        self.operations.check_effects(&self.checker.reference);
        if !linear_order::check(&self.operations) {
            self.stats.undecided += 1;
        }
    }

    /// Returns the extra time for a snapshot that is still being sent. Each chunk costs a disk
    /// read, and some plans cut megabytes into chunks of 200 bytes.
    fn time_for_tiny_chunks(&self) -> Duration {
        const LARGEST_SNAPSHOT_BYTES: u32 = 8 << 20;
        const CHUNK_TIME: Duration = Duration::from_millis(1);
        let mut processes = self.nodes.iter().filter_map(|node| node.process.as_ref());
        let is_sending = processes.any(|process| {
            process
                .replica()
                .raft()
                .status()
                .snapshot_receivers()
                .any(|receiver| receiver.is_linked)
        });
        let chunks = LARGEST_SNAPSHOT_BYTES / self.plan.snapshots.slice_bytes as u32;
        if is_sending { CHUNK_TIME * chunks } else { Duration::ZERO }
    }

    fn is_all_equal(&self) -> bool {
        let committed = LogIndex(self.checker.committed_index());
        let logs = self.members().into_iter().filter_map(|node| self.nodes[node].process.as_ref());
        let mut logs = logs.map(|process| process.replica().raft().log());
        logs.all(|log| (log.applied(), log.last_index()) == (committed, committed))
    }

    fn check_all_equal(&self) {
        let committed = LogIndex(self.checker.committed_index());
        self.check_others_know();
        for node in self.members() {
            let Some(process) = &self.nodes[node].process else {
                violated!("every member restarts", "node {} does not run", node + 1);
            };
            let log = process.replica().raft().log();
            if (log.committed(), log.applied(), log.last_index())
                != (committed, committed, committed)
            {
                violated!(
                    "every member catches up",
                    "node {}: committed {}, applied {}, last {} of {committed}",
                    node + 1,
                    log.committed(),
                    log.applied(),
                    log.last_index()
                );
            }
        }
        let leads = |node: &usize| {
            self.nodes[*node]
                .process
                .as_ref()
                .map(|process| process.replica().raft().status().role())
                == Some(RoleName::Leader)
        };
        let leaders: BTreeSet<usize> = (0..self.plan.nodes).filter(leads).collect();
        if leaders.len() != 1 {
            violated!("a healed cluster has one leader", "{leaders:?} lead");
        }
    }

    /// Checks that an idle node has no waiting requests or uncommitted entries. It retries, because
    /// a session expiry may have just been proposed.
    fn check_tables_empty(&mut self, node: usize) {
        let mut left = self.left_over(node);
        for _ in 0..20 {
            if left.is_empty() {
                return;
            }
            self.run_until(self.now + Duration::from_millis(10));
            left = self.left_over(node);
        }
        violated!("nothing is left over", "node {} at rest has {left:?}", node + 1);
    }

    fn left_over(&mut self, node: usize) -> Vec<String> {
        let request = Request {
            id: 1,
            time_left_ms: 1,
            options: Default::default(),
            body: RequestBody::Status,
        };
        let process = self.nodes[node].process.as_mut().expect("the process is running");
        let local = process.clock.at(self.now);
        let reply = match &mut process.engine {
            Engine::Messages(messages) => ask_replica(&mut messages.replica, local, request),
            Engine::Bytes(_) => self.ask_node(node, &request).map(|response| response.body),
        };
        let Some(ResponseBody::Status(status)) = reply else {
            violated!(
                "status is answered",
                "node {} did not respond to a status request",
                node + 1
            );
        };
        let tables = [
            "uncommitted_bytes",
            "waiting_writes",
            "waiting_reads",
            "parked_requests",
            "unknown_connections",
        ];
        let used = status
            .resources
            .iter()
            .filter(|resource| tables.contains(&resource.name.as_str()) && resource.used > 0);
        used.map(|resource| format!("{} {}", resource.used, resource.name)).collect()
    }
}

/// A transport that keeps the response for connection 0 and discards everything else.
#[derive(Default)]
struct ResponseSink(Option<ResponseBody>);

fn ask_replica(replica: &mut Replica, now: Instant, request: Request) -> Option<ResponseBody> {
    let mut responses = ResponseSink::default();
    replica.on_request(now, ClientConnection(0), request);
    replica
        .process_ready(now, &mut || now, &mut responses)
        .expect("a sound disk takes what is written");
    responses.0
}

impl kvstore::internals::replica::Transport for ResponseSink {
    fn send(&mut self, _: kvstore_wire::entry::Member, _: &kvstore_protocol::peer::PeerMessage) {}

    fn reply(&mut self, client: ClientConnection, response: &kvstore_protocol::client::Response) {
        if client == ClientConnection(0) {
            self.0 = Some(response.body.clone());
        }
    }

    fn flush(&mut self) {}
}

fn shown(nodes: &[usize]) -> Vec<usize> {
    nodes.iter().map(|node| node + 1).collect()
}
