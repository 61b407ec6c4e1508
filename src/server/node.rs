//! One node: its replica and its connections, and what passes between them in a turn.
//!
//! Everything is here but the sleep, the clock and the signals, so that a simulator can run the
//! very same node over its own sockets, disk and time.

use super::http::Pages;
use super::message_bus::{Inbound, MessageBus, ReadBudget};
use super::metrics::{NetworkMetrics, NodeRef, StepKind};
use super::peers::MembershipView;
use super::turns::Turns;
use crate::net::Socket;
use crate::replica::{Replica, Transport};
use crate::storage::{Disk, WriteError};
use crate::time::{Duration, Instant};
use crate::types::LogIndex;
use crate::wire::hello::VotersAt;

/// What is read of all clients in one turn, but for the last one's; the rest waits for the next turn. With
/// many thousands of requests in flight, turns are as long as this allows, and heartbeats wait for their end.
const CLIENTS_BUDGET: ReadBudget = ReadBudget { bytes: 8 << 20, frames: 1024 };

/// A replica and the message bus that serves it.
pub struct Node<D: Disk, S: Socket> {
    bus: MessageBus<S>,
    replica: Replica<D>,
    turns: Turns,
    pages: Pages,
    /// The version of the membership by which links are kept.
    configured: u64,
    /// The cluster has removed this node, by the configuration at this index.
    removed_at: Option<LogIndex>,
    /// This node's program does not support what its cluster uses, or it is a copy: the cure.
    unfit: Option<String>,
}

impl<D: Disk, S: Socket> Node<D, S> {
    /// Puts the two together. Turns shall be shorter than `heartbeat`.
    pub fn new(bus: MessageBus<S>, replica: Replica<D>, heartbeat: Duration, now: Instant) -> Self {
        let configured = replica.configuration_version();
        let (turns, pages) = (Turns::new(heartbeat, now), Pages::default());
        Self { bus, replica, turns, pages, configured, removed_at: None, unfit: None }
    }

    /// Where events go.
    pub fn bus_mut(&mut self) -> &mut MessageBus<S> {
        &mut self.bus
    }

    /// The message bus, to look at.
    #[must_use]
    pub fn bus(&self) -> &MessageBus<S> {
        &self.bus
    }

    /// The replica, to look at.
    #[must_use]
    pub fn replica(&self) -> &Replica<D> {
        &self.replica
    }

    /// A poll was interrupted: it told of no event, though there may be some.
    pub fn on_interrupted(&mut self) {
        self.turns.on_interrupted();
    }

    /// The turn before has ended by `now`. When the next must begin at the latest: at once, if it
    /// would find something to do without any event; else at the next timer.
    pub fn end_turn(&mut self, now: Instant) -> Option<Instant> {
        let wake = if self.has_work(now) { Some(now) } else { self.next_wake() };
        self.turns.end(now, wake);
        self.replica.on_turn_end(now);
        wake
    }

    /// A turn, once the events of a poll were told: everything that has arrived is read, then timers
    /// are fired, then the effects of both leave. Handshakes come last, when all
    /// answers have left. `poll_again` tells of the events that came meanwhile, without waiting; it is asked
    /// after a stall. `clock` tells the time once more; it is asked where something has taken some.
    ///
    /// # Errors
    /// A failed write or poll: the process must end.
    pub fn turn<E: From<WriteError>>(
        &mut self,
        now: Instant,
        poll_again: impl FnOnce(&mut Self) -> Result<(), E>,
        mut clock: impl FnMut() -> Instant,
    ) -> Result<(), E> {
        self.read_sockets(now);
        if self.turns.is_late(now) {
            poll_again(self)?;
            self.read_sockets(now);
        }
        self.fire_timers(now);
        self.process_ready(now, &mut clock)?;
        self.bus.shake_hands(now, clock);
        self.bus.reap();
        Ok(())
    }

    fn has_work(&self, now: Instant) -> bool {
        self.bus.has_work() || self.may_read_clients(now) || self.replica.has_work(now)
    }

    fn next_wake(&self) -> Option<Instant> {
        let look = self.bus.has_viewers().then(|| self.pages.next_look());
        let wakes = [self.bus.next_wake(), self.replica.next_wake(), self.replica.exit_at(), look];
        wakes.into_iter().flatten().min()
    }

    /// Reads every connection that may have input, once and within its budget: nodes before
    /// clients, and who wants to connect last.
    fn read_sockets(&mut self, now: Instant) {
        self.deliver(now);
        for _ in 0..self.bus.ready_peers() {
            self.bus.read_next_peer(now);
            self.deliver(now);
        }
        let mut left = CLIENTS_BUDGET;
        for _ in 0..self.bus.ready_clients() {
            if left.is_spent() || !self.may_read_clients(now) {
                break;
            }
            left.spend(self.bus.read_next_client(now));
            self.deliver(now);
        }
        self.bus.accept(now);
        self.deliver(now);
    }

    /// Fires what is due, sockets first: a leader of whom something is still to be read is alive. So may be the node of which
    /// this is a copy.
    fn fire_timers(&mut self, now: Instant) {
        self.bus.fire_timers(now);
        self.deliver(now);
        let leader = self.replica.leader();
        let is_awaited = match leader {
            Some(leader) => self.bus.has_unread(leader),
            None => self.bus.may_be_clone(now),
        };
        if is_awaited {
            self.replica.on_unread(now, leader);
        }
        if self.replica.next_wake().is_some_and(|wake| wake <= now) {
            self.replica.tick(now);
        }
    }

    /// Lets the replica's effects of this turn happen, in its order. What they make durable about
    /// the cluster decides from then on who is a member.
    fn process_ready(&mut self, now: Instant, clock: impl FnMut() -> Instant) -> Result<(), WriteError> {
        self.replica.process_ready(now, clock, &mut self.bus)?;
        let committed = self.replica.raft().log().committed();
        let has_leader = self.replica.leader().is_some();
        let high_water_mark = self.replica.take_high_water_marks();
        self.bus.set_peer_status(self.replica.durable_index(), committed, has_leader, high_water_mark);
        self.follow_membership();
        self.update_viewers(now);
        self.bus.flush();
        Ok(())
    }

    /// Notes the steps of this turn, and tells those who watch.
    fn update_viewers(&mut self, now: Instant) {
        // Later than `now` if the disk has taken some time.
        let (at, steps) = (self.bus.now(), self.bus.steps_mut());
        for event in self.replica.events() {
            steps.on_role_event(at, self.replica.raft().config().member.id, *event);
        }
        if self.pages.has_new_snapshot(self.replica.snapshot_index()) {
            steps.note(at, StepKind::Snapshot, None, self.replica.raft().term());
        }
        if self.bus.has_viewers() {
            let node = view(&self.replica, &self.bus, &self.turns);
            let news = self.pages.news(now, &node);
            self.bus.update_viewers(news.as_deref());
        }
    }

    /// Links go by what the log says of the members.
    fn follow_membership(&mut self) {
        let version = self.replica.configuration_version();
        if version != self.configured {
            self.configured = version;
            self.bus.set_membership(membership(&self.replica));
        }
    }

    /// Begins to leave: a leader hands over.
    pub fn begin_leadership_transfer(&mut self, now: Instant) {
        self.replica.begin_leadership_transfer(now);
    }

    /// The index of the configuration by which the cluster has removed this node, if it has. From then on its directory
    /// says so, all clients have their answers, and the process must end.
    ///
    /// # Errors
    /// A failed write.
    pub fn take_removal(&mut self) -> Result<Option<LogIndex>, WriteError> {
        let Some(index) = self.removed_at.take() else { return Ok(None) };
        let removal = self.replica.on_removed(index)?;
        if removal.is_some() {
            self.replica.dismiss_clients(&mut self.bus);
        }
        Ok(removal)
    }

    /// The cure, if this node's program does not support what its cluster uses, or if it is a copy. The process must end.
    pub fn take_unfit(&mut self) -> Option<String> {
        self.unfit.take()
    }

    /// Whether it has left.
    #[must_use]
    pub fn may_exit(&self, now: Instant) -> bool {
        self.replica.may_exit(now)
    }

    fn may_read_clients(&self, now: Instant) -> bool {
        self.bus.ready_clients() > 0 && self.replica.takes_requests(now)
    }

    fn deliver(&mut self, now: Instant) {
        while let Some(inbound) = self.bus.next_inbound() {
            match inbound {
                Inbound::Message(from, message) => {
                    self.pages.on_message(&message);
                    self.replica.on_message(now, from, message);
                }
                Inbound::Request(client, request) => self.replica.on_request(now, client, request),
                Inbound::ClientHello(client, account) => {
                    self.replica.on_client_hello(client, account);
                    self.bus.server_hello(client, &self.replica.server_hello(now));
                }
                Inbound::ClientGone(client) => self.replica.on_client_gone(client),
                Inbound::Http(id, page) => {
                    let node = view(&self.replica, &self.bus, &self.turns);
                    let response = self.pages.show(now, page, &node, || self.bus.may_watch(id));
                    self.bus.respond_http(id, &response);
                }
                Inbound::LinkUp(node, boot, address, versions) => {
                    self.replica.on_link_up(now, node, boot, &address, versions);
                }
                Inbound::LinkDown(node) => self.replica.on_link_down(now, node),
                Inbound::PeerDead(node) => self.replica.on_peer_dead(now, node),
                Inbound::JoinRequest(join_request) => self.replica.on_join_request(now, join_request),
                Inbound::Removed(index) => self.removed_at = self.removed_at.max(Some(index)),
                Inbound::Unfit(hint) => self.unfit = Some(hint),
                Inbound::Bootstrap(configuration) => {
                    if self.replica.join_record().is_none() {
                        self.replica.bootstrap(now, configuration);
                        // The others are admitted before they are asked for their votes.
                        self.follow_membership();
                    }
                }
            }
        }
    }
}

/// Borrows the parts of a node that its pages report.
fn view<'a, D: Disk, S: Socket>(
    replica: &'a Replica<D>,
    bus: &'a MessageBus<S>,
    turns: &'a Turns,
) -> NodeRef<'a, D> {
    NodeRef { replica, network: bus, turn_durations: turns.durations(), long_turns: turns.long() }
}

/// What a replica's log says of the members, for its links.
pub fn membership<D: Disk>(replica: &Replica<D>) -> MembershipView {
    let log = replica.raft().log();
    MembershipView {
        // Without an entry it may yet come into another cluster.
        join_record: replica.join_record().filter(|_| log.last_index() > LogIndex::ZERO),
        configurations: replica.configurations(),
        committed: log.committed(),
        since: log.configured_by(log.committed()),
        voter_history: log
            .indexed_configurations()
            .map(|(index, configuration)| VotersAt { index, voters: configuration.voters().collect() })
            .collect(),
        vouched: replica.vouched(),
        removed: replica.removed_members().clone(),
    }
}
