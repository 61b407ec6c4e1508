//! The life cycle of simulated processes: starting, running turns and exiting.

use kvstore::internals::verdict::State;
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::ClusterId;
use kvstore_storage::{JobKind, OpenError};
use kvstore_testkit::sim_disk::End;
use kvstore_wire::entry::Configuration;

use super::{Phase, SimEvent, ToClient, World};
use crate::checker::violated;
use crate::clock::LocalClock;
use crate::message_node::Input;
use crate::node::{
    Accusation, Connection, Engine, LOG_WAIT, Purpose, Sent, Start, TurnEffects, address, id_of,
    index_of,
};
use crate::pipe_plan::SocketFault;
use crate::plan::Fault;

impl World {
    /// Starts a node's process, unless one is running.
    pub(super) fn start(&mut self, node: usize) {
        if self.nodes[node].purpose != Purpose::Node || !self.impostors.let_start(node) {
            return;
        }
        self.nodes[node].is_on = true;
        if self.nodes[node].process.is_some() {
            return;
        }
        self.nodes[node].peers = self.peers_of(node);
        self.overtake_rolled_back_boot(node);
        let start = self.draw_start(node);
        self.network.pipes.set_power(node, true);
        self.trace.speaker(Some((self.now, node)));
        let result = self.nodes[node].start(self.now, start);
        match result {
            Ok(recovered) => {
                let boot = recovered.boot;
                let entries = recovered.entries.len();
                self.trace.line(self.now, || {
                    format!(
                        "node {} starts, boot {boot}, {entries} entries, {:?}",
                        node + 1,
                        recovered.hard_state
                    )
                });
                self.trace.note(self.now, &[1, node as u64, boot.0, entries as u64]);
                self.checker.on_start(self.nodes[node].member(), &recovered);
                if self.nodes[node].process.is_none() {
                    return self.retire(node);
                }
                self.schedule_turn(node, self.now);
                if self.is_bytes() {
                    self.open_listener(node);
                } else {
                    self.dial_others(node);
                }
            }
            Err(error @ (OpenError::Read { .. } | OpenError::Write(_))) => {
                self.trace.line(self.now, || format!("node {} does not start: {error}", node + 1));
                self.nodes[node].disk.end_process(End::PowerCut);
                self.queue.add(self.now + Duration::from_millis(50), SimEvent::Start { node });
            }
            Err(error @ OpenError::ClusterVersion { .. }) => {
                self.on_unfit(node, self.nodes[node].installed, &error.to_string());
                self.nodes[node].disk.end_process(End::Kill);
                self.queue.add(self.now + Duration::from_millis(50), SimEvent::Start { node });
            }
            Err(error) => violated!("an intact disk is accepted", "node {}: {error}", node + 1),
        }
    }

    /// Draws the startup parameters of a node's next process.
    pub(super) fn draw_start(&mut self, node: usize) -> Start {
        let ppm = self.plan.clock_error_ppm;
        let rate = 1_000_000 - ppm + self.streams.starts.between(0, 2 * ppm);
        let origin = Instant::from_millis(self.streams.starts.pick(&[0, 0, 1 << 31, 1 << 42]));
        let max_data_bytes = match self.plan.quota_bytes {
            None => u64::MAX,
            // A learner that is smaller than the voters might never be promoted.
            Some(bytes) if self.plan.spares > 0 => bytes,
            Some(bytes) => self.streams.starts.between(bytes, 2 * bytes),
        };
        Start {
            number: self.take_number(),
            site: node,
            advertise: self.advertise(node),
            timing: self.plan.timing,
            limits: self.plan.limits,
            max_data_bytes,
            always_relays: self.plan.clients.embeds_node,
            token_ttl: self.plan.token_ttl,
            snapshots: self.plan.snapshots,
            segment_bytes: self.plan.disk.segment_bytes,
            seed: self.streams.starts.u64(),
            clock: LocalClock::new(self.now, origin, rate),
            pipes: self.is_bytes().then(|| {
                let limits = self.plan.pipes.limits(&self.plan.limits, &self.plan.snapshots);
                (self.network.pipes.clone(), limits)
            }),
        }
    }

    /// Queues an input for a process. For a new link, `other` is the id of the peer's process.
    pub(super) fn on_arrival(&mut self, node: usize, number: u64, input: Input, other: u64) {
        let Some(process) =
            self.nodes[node].process.as_mut().filter(|process| process.number == number)
        else {
            return;
        };
        let link = match input {
            Input::LinkUp { ref hello, connection } => {
                Some((index_of(hello.member.id), connection))
            }
            _ => None,
        };
        let Engine::Messages(messages) = &mut process.engine else { return };
        messages.inbox.push(input);
        self.schedule_turn_when_free(node);
        if let Some((peer, connection)) = link
            && self.process_number(peer) != Some(other)
        {
            self.lose_link_end(node, peer, connection, Duration::from_millis(300));
        }
    }

    /// Starts the graceful shutdown of a process, if it still runs.
    pub(super) fn on_leave(&mut self, node: usize, number: u64) {
        if let Some(process) =
            self.nodes[node].process.as_mut().filter(|process| process.number == number)
        {
            process.leave(process.clock.at(self.now));
            self.schedule_turn_when_free(node);
        }
    }

    /// Schedules a turn for as soon as the process is neither busy nor paused.
    pub(super) fn schedule_turn_when_free(&mut self, node: usize) {
        let Some(process) = &self.nodes[node].process else { return };
        let at = self.now.max(process.schedule.busy_until).max(process.schedule.paused_until);
        self.schedule_turn(node, at);
    }

    /// Schedules a turn at `at`, unless an earlier one is scheduled.
    pub(super) fn schedule_turn(&mut self, node: usize, at: Instant) {
        let Some(process) = &mut self.nodes[node].process else { return };
        if process.schedule.turn_at.is_none_or(|scheduled| at < scheduled) {
            process.schedule.turn_at = Some(at);
            self.queue.add(at, SimEvent::Turn { node });
        }
    }

    pub(super) fn on_turn_due(&mut self, node: usize) {
        let Some(process) = &mut self.nodes[node].process else { return };
        if process.schedule.turn_at != Some(self.now) {
            return; // the turn was rescheduled
        }
        process.schedule.turn_at = None;
        let free_at = process.schedule.busy_until.max(process.schedule.paused_until);
        if free_at > self.now {
            return self.schedule_turn(node, free_at);
        }
        self.take_turn(node);
    }

    fn take_turn(&mut self, node: usize) {
        self.interrupt_poll(node);
        let before = self.before_turn(node);
        let began = self.draw_turn_start(node);
        self.trace.speaker(Some((self.now, node)));
        let sync_time = self.sync_time(node) + self.nodes[node].sync_delay.of(1, self.now);
        let was_writing = self.nodes[node].disk.is_writing_log();
        let effects = self.nodes[node].turn(began, self.now, sync_time);
        self.trace.speaker(None);
        let replica = self.nodes[node].process.as_ref().expect("the process is running").replica();
        let raft = replica.raft();
        let words =
            [2, node as u64, raft.term().0, raft.log().last_index().0, raft.log().committed().0];
        self.trace.note(self.now, &words);
        self.trace.note(self.now, &[replica.state().digest()]);
        let member = self.nodes[node].member();
        // Only impostors run on old copies.
        for state in [State::OldCopy, State::Superseded, State::Displaced] {
            assert!(!replica.verdict(began).holds(state), "the healthy node {member} is {state:?}");
        }
        if self.checker.on_turn(member, replica, &effects) && effects.failed.is_none() {
            self.on_snapshot(node);
        }
        self.check_accusations(node, &effects);
        self.check_cluster_version(node);
        self.check_leader_of(node, &before, &effects);
        let departures = self.departures(&effects, sync_time);
        self.dispatch(node, &effects, &departures);
        self.launch(&departures);
        self.stats.faults.late_messages += effects.late;
        let waited = if effects.is_writing_log && !was_writing { LOG_WAIT } else { Duration::ZERO };
        let end = *departures.last().expect("the turn ends after its last sync") + waited;
        let removal =
            if effects.failed.is_none() { self.nodes[node].take_removal() } else { Ok(false) };
        let process = self.nodes[node].process.as_mut().expect("the process is running");
        process.schedule.busy_until = end;
        if let Some(error) = effects.failed.as_ref().or(removal.as_ref().err()) {
            self.trace.line(self.now, || format!("node {} fails: {error}", node + 1));
            self.stats.on_fault(Fault::DiskError);
            let how = if self.streams.faults.chance(500_000) { End::PowerCut } else { End::Kill };
            self.end_process(node, how);
        } else if removal.is_ok_and(|is_removed| is_removed) {
            self.checker.membership.on_removal_stored(member);
            self.trace.line(self.now, || format!("node {} learns that it was removed", node + 1));
            self.end_process(node, End::Kill);
        } else if let Some(why) = process.misfit() {
            let versions = process.versions;
            self.on_unfit(node, versions, &why);
            self.end_process(node, End::Kill);
        } else if process.may_exit(process.clock.at(self.now)) {
            self.trace.line(self.now, || format!("node {} has left", node + 1));
            self.end_process(node, End::Kill);
        } else {
            if let Some(wake) = process.end_turn(process.clock.at(end)) {
                let at = end.max(process.clock.when(wake));
                self.schedule_turn(node, at);
            }
            self.begin_jobs(node, sync_time);
            self.bootstrap_if_all_met();
        }
    }

    /// Checks that `node` has called no peer an old copy, in a run that has none.
    ///
    /// The exception is the handshake of a process that has exited. If its hello arrives after that
    /// of the next boot, the receiver cannot tell it from that of a copy.
    fn check_accusations(&self, node: usize, effects: &TurnEffects) {
        if self.plan.has(Fault::Clone) || self.plan.has(Fault::Rollback) {
            return;
        }
        for &Accusation { process: (member, boot), is_link } in &effects.accusations {
            let machine = &self.nodes[index_of(member.id)];
            let is_running = machine.member() == member
                && machine.process.as_ref().is_some_and(|process| process.boot == boot);
            if is_link || is_running {
                violated!(
                    "no healthy node is called an old copy",
                    "node {} rejects boot {boot} of node {member}",
                    node + 1
                );
            }
        }
    }

    /// Returns when the process read its clock for the turn that reads its inputs now. Sometimes it
    /// was descheduled in between, so that the turn's time is older than the requests that it
    /// reads.
    fn draw_turn_start(&mut self, node: usize) -> Instant {
        let rng = &mut self.clients.requests.rng;
        if !self.plan.clients.coordinates || self.phase != Phase::Faults || !rng.chance(100_000) {
            return self.now;
        }
        let idle_since =
            self.nodes[node].process.as_ref().expect("the process is running").schedule.busy_until;
        idle_since + rng.duration(Duration::ZERO, self.now.since(idle_since))
    }

    /// Sometimes interrupts the first poll of a process after a pause.
    fn interrupt_poll(&mut self, node: usize) {
        let process = self.nodes[node].process.as_mut().expect("the process is running");
        if let Engine::Bytes(bytes) = &mut process.engine
            && process.schedule.paused_until == self.now
            && self.streams.faults.chance(500_000)
        {
            bytes.is_interrupted = true;
            self.network.pipes.on_fault(SocketFault::InterruptedPoll);
        }
    }

    /// Schedules the completion of the background disk jobs that this turn started. A log write
    /// takes `sync_time`.
    fn begin_jobs(&mut self, node: usize, sync_time: Duration) {
        let process = self.process_number(node).expect("the process is running");
        for (kind, syncs) in self.nodes[node].disk.take_begun() {
            let took = if kind == JobKind::Log { sync_time } else { self.job_time(node, syncs) };
            self.queue.add(self.now + took, SimEvent::JobDone { node, process, kind });
        }
    }

    /// Draws the duration of a background job with this number of syncs.
    fn job_time(&mut self, node: usize, syncs: u64) -> Duration {
        let mut took = (0..=syncs).map(|_| self.sync_time(node)).sum::<Duration>();
        if syncs == 0 && self.nodes[node].slow_until.0 == Instant::MAX {
            // The permanent defect affects only syncs. With equally slow reads, a snapshot transfer
            // would never finish.
            took = took.min(self.plan.disk.sync.1);
        }
        took + self.nodes[node].sync_delay.of(syncs, self.now)
    }

    /// Completes a background disk job, unless its process has exited.
    pub(super) fn on_job_done(&mut self, node: usize, number: u64, kind: JobKind) {
        if self.process_number(node) == Some(number) {
            self.nodes[node].disk.end_job(kind);
            self.schedule_turn_when_free(node);
        }
    }

    /// Draws the duration of a node's next sync.
    fn sync_time(&mut self, node: usize) -> Duration {
        let disk = &self.plan.disk;
        let rng = &mut self.streams.disks;
        let mut took = rng.duration(disk.sync.0, disk.sync.1);
        if disk.slow_per_million > 0 && rng.chance(disk.slow_per_million) {
            took += rng.duration(Duration::ZERO, disk.slow);
        }
        let (slow_until, slow) = self.nodes[node].slow_until;
        if self.now < slow_until {
            took += rng.duration(Duration::ZERO, slow);
        }
        took
    }

    /// Returns the departure times of a turn's output. Element n applies to output that followed n
    /// syncs.
    fn departures(&self, effects: &TurnEffects, sync_time: Duration) -> Vec<Instant> {
        let work = 20 + 2 * (effects.sends.len() + effects.replies.len()) as u64;
        let mut at = self.now + Duration::from_micros(work);
        let mut departures = vec![at];
        for _ in 0..effects.syncs {
            at += sync_time;
            departures.push(at);
        }
        departures
    }

    fn dispatch(&mut self, node: usize, effects: &TurnEffects, departures: &[Instant]) {
        for (connection, server_hello) in &effects.server_hellos {
            let Some(end) = self.clients.ends.get(connection).copied() else { continue };
            let site = self.site_of(end.client);
            for at in self.network.send(node, site, departures[0]).into_iter().flatten() {
                let what = ToClient::ServerHello(*connection, Box::new(server_hello.clone()));
                self.queue.add(
                    at,
                    SimEvent::ToClient { client: end.client, life: end.life, link: end.link, what },
                );
            }
        }
        for Sent { what: (to, message), syncs, bytes, .. } in &effects.sends {
            self.stats.on_message(bytes);
            self.trace.note_bytes(bytes);
            let depart = departures[*syncs as usize];
            self.trace.line(self.now, || {
                format!(
                    "node {} -> {to}: {}",
                    node + 1,
                    crate::message_summary::of_message(message)
                )
            });
            if self.is_bytes() {
                continue;
            }
            if let Some(bytes) = self.network.trim(message) {
                self.send_to_peer(node, *to, message, bytes, depart);
            }
            self.send_to_peer(node, *to, message, bytes.clone(), depart);
        }
        for Sent { what: (connection, response), syncs, bytes, .. } in &effects.replies {
            self.trace.note_bytes(bytes);
            let Some(end) = self.clients.ends.get(connection).copied() else { continue };
            self.trace.line(self.now, || {
                format!("node {} -> client {}: {response:?}", node + 1, end.client)
            });
            let depart = departures[*syncs as usize];
            let first_part = self.split_events(response);
            for at in self.send_response(*connection, depart).into_iter().flatten() {
                let what = ToClient::Response(first_part.as_ref().unwrap_or(bytes).clone());
                self.queue.add(
                    at,
                    SimEvent::ToClient { client: end.client, life: end.life, link: end.link, what },
                );
            }
            if first_part.is_some() {
                self.drop_connection(*connection);
            }
        }
        if effects.is_joined {
            self.introduce_again(node);
        }
        for rejection in &effects.rejected {
            self.reject_link(node, *rejection);
        }
        for peer in &effects.lost {
            let pause = self.network.latency() * 2;
            self.queue.add(self.now + pause, SimEvent::Dial { one: node, other: *peer });
        }
    }

    /// Makes the node with the lowest id bootstrap once all initial nodes are linked and none
    /// belongs to a cluster.
    fn bootstrap_if_all_met(&mut self) {
        let initial_members = self.plan.nodes - self.plan.spares;
        let is_ready = |node: &crate::node::SimNode| {
            let process = node.process.as_ref();
            let links = process.filter(|process| process.replica().configuration().is_none());
            let links =
                links.and_then(crate::node::Process::messages).map(|messages| &messages.links);
            let is_met = |other: usize| {
                other == node.index || links.is_some_and(|links| links.contains_key(&other))
            };
            links.is_some() && (0..initial_members).all(is_met)
        };
        // A node whose disk was emptied later must join instead.
        let is_bootstrapped =
            self.plan.spares > 0 && self.checker.membership.configuration().is_some();
        if is_bootstrapped || !self.nodes[..initial_members].iter().all(is_ready) {
            return;
        }
        let voters =
            self.nodes[..initial_members].iter().map(|node| (node.member(), address(node.index)));
        // The id stays the same if the first bootstrap reached no disk and is retried.
        let cluster = ClusterId(7);
        let configuration = Configuration::bootstrap(cluster, super::releases::NEW.highest, voters)
            .expect("distinct ids");
        let number = self.process_number(0).expect("the process is running");
        self.queue.add(
            self.now,
            SimEvent::Arrive {
                node: 0,
                process: number,
                input: Input::Bootstrap(configuration),
                other: 0,
            },
        );
    }

    /// Stops a process by a kill or a power cut, and schedules its restart.
    pub fn end_process(&mut self, node: usize, how: End) {
        let Some(process) = self.nodes[node].process.take() else { return };
        self.end_clone_of(node);
        let has_power = how == End::Kill;
        self.nodes[node].disk.end_process(how);
        self.nodes[node].is_on = has_power;
        self.network.pipes.set_power(node, has_power);
        self.trace.line(self.now, || format!("node {} ends ({how:?})", node + 1));
        self.trace.note(self.now, &[3, node as u64, u64::from(how == End::Kill)]);
        let number = process.number;
        drop(process); // its sockets are closed
        if self.is_bytes() {
            self.close_listener(node, has_power);
        } else {
            self.lose_connections_of(node, number, how);
        }
        // A crash can undo a bootstrap. A client in the node's process does not survive to remember
        // that cluster.
        if self.plan.clients.embeds_node && !self.is_bootstrapped() {
            for client in 0..self.plan.clients.count {
                if self.clients.all[client]
                    .dispatcher
                    .members()
                    .iter()
                    .any(|used| used.id == id_of(node))
                {
                    self.end_client(client);
                }
            }
        }
        let longest = match self.phase {
            Phase::Faults => self.plan.longest_fault,
            Phase::Settling | Phase::Liveness { .. } | Phase::Calm => Duration::from_millis(100),
        };
        let downtime = self.streams.faults.duration(Duration::from_millis(5), longest);
        self.queue.add(self.now + downtime, SimEvent::Start { node });
    }

    /// Message mode: notifies the peers and clients of a process that it has exited.
    fn lose_connections_of(&mut self, node: usize, number: u64, how: End) {
        for other in 0..self.plan.nodes {
            if let Some(connection) = self.link_between(other, node) {
                let pause = self.notice_of_end(node, other, how);
                self.lose_link_end(other, node, connection, pause);
            }
        }
        let ends = self.clients.ends.iter().filter(|(_, end)| end.process == number);
        let connections: Vec<Connection> = ends.map(|(connection, _)| *connection).collect();
        for connection in connections {
            let end = self.clients.ends.remove(&connection).expect("it was just seen");
            let pause = self.notice_of_end(node, self.site_of(end.client), how);
            let what = ToClient::Lost("reset");
            let event =
                SimEvent::ToClient { client: end.client, life: end.life, link: end.link, what };
            self.queue.add(self.now + pause, event);
        }
    }

    /// Returns how long `site` takes to notice that a process has exited: one latency if the
    /// machine can send a reset, and otherwise a timeout.
    fn notice_of_end(&mut self, node: usize, site: usize, how: End) -> Duration {
        if how == End::Kill && self.network.is_open(node, site) {
            self.network.latency()
        } else {
            self.streams.faults.duration(Duration::from_millis(300), Duration::from_secs(4))
        }
    }
}
