//! A node: its replica, its connections, and the order in which they run in one turn of the event
//! loop.
//!
//! The [`MessageBus`] turns bytes from the sockets into events, and the [`Replica`] handles those
//! events in memory. At the end of the turn, the replica writes its log and sends its messages
//! through the bus. Start reading at [`Node::turn`], whose steps follow it in order.
//!
//! Polling and the clock are left to the caller, so that the simulator can run the same
//! node with simulated sockets, disk and time.

mod monitoring;

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::LogIndex;
use kvstore_core::types::account::Account;
use kvstore_net::ConnectionId;
use kvstore_protocol::client::{Request, ResponseBody};
use kvstore_protocol::hello::VotersAt;
use kvstore_storage::{WriteError, WriteResult};

use super::http::Pages;
use super::message_bus::{Inbound, MessageBus, ReadBudget};
use super::metrics::{Activity, Turns};
use super::peers::MembershipView;
use crate::replica::{ClientConnection, Replica, TopRequest, Transport};

/// The read budget that all clients share in one turn. The last read may exceed it, and remaining
/// input waits for the next turn. Under heavy load, this budget determines how long a turn takes,
/// and so how long a heartbeat can be delayed.
const CLIENTS_BUDGET: ReadBudget = ReadBudget { bytes: 8 << 20, frames: 1024 };

/// A replica and the message bus that serves it.
pub struct Node {
    /// The node's connections. The caller passes readiness events and DNS results to it.
    pub bus: MessageBus,
    pub(super) replica: Replica,
    pub(super) turns: Turns,
    pub(super) pages: Pages,
    /// The configuration version that was last passed to the message bus.
    configuration_version: u64,
    /// The log index of the configuration that removed this node from the cluster, once that is
    /// known.
    removed_at: Option<LogIndex>,
}

impl Node {
    /// Creates a node from its message bus and replica. Turns that take longer than `heartbeat` are
    /// logged.
    pub fn new(bus: MessageBus, replica: Replica, heartbeat: Duration, now: Instant) -> Self {
        Self {
            configuration_version: replica.configuration_version(),
            bus,
            replica,
            turns: Turns::new(heartbeat, now),
            pages: Pages::default(),
            removed_at: None,
        }
    }

    /// Runs one turn, after the caller has passed in the events from a poll.
    ///
    /// The turn reads the input that has arrived, fires timers, and carries out the resulting
    /// effects. After a stall, `poll_again` is called to collect new events without blocking.
    /// `clock` returns the current time, and is called after slow operations.
    ///
    /// # Errors
    /// Fails if a disk write or the poll fails. The node must then stop.
    pub fn turn<E: From<WriteError>>(
        &mut self,
        now: Instant,
        poll_again: impl FnOnce(&mut Self) -> Result<(), E>,
        clock: &mut dyn FnMut() -> Instant,
    ) -> Result<(), E> {
        // ANCHOR: turn
        self.bus.begin_step("read_sockets", &mut || now);
        if let Some(began) = self.turns.paused_since(now) {
            self.replica.on_stalled(began, now);
        }
        self.read_sockets(now);
        if self.turns.is_late(now) {
            // Heartbeats may have arrived during the stall. Read them before a timer can fire.
            poll_again(self)?;
            self.read_sockets(now);
        }
        self.fire_timers(now, clock);
        self.process_ready(now, clock)?;
        // Setting up and releasing connections comes last, so that it delays no response.
        self.bus.shake_hands(now, clock);
        self.bus.reap();
        // ANCHOR_END: turn
        Ok(())
    }

    /// Reads once from each connection that may have input, within the budgets: nodes first, then
    /// clients. Then accepts new connections.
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

    /// Returns whether a client may have input that the node can handle now.
    fn may_read_clients(&self, now: Instant) -> bool {
        self.bus.ready_clients() > 0 && self.replica.takes_requests(now)
    }

    /// Passes the events that the bus has queued to the replica, in order.
    fn deliver(&mut self, now: Instant) {
        while let Some(inbound) = self.bus.next_inbound() {
            match inbound {
                Inbound::Message(from, message) => self.replica.on_message(now, from, message),
                Inbound::Request(client, request) => self.on_request(now, client, request),
                Inbound::ClientHello(client, account) => self.on_client_hello(now, client, account),
                Inbound::ClientDrained(client) => self.replica.on_client_drained(client),
                Inbound::ClientGone(client) => self.replica.on_client_gone(client),
                Inbound::Http(id, page) => self.serve_page(now, id, page),
                Inbound::Survey(id, request) => {
                    self.bus.respond_to_survey(id, &request, self.replica.raft())
                }
                Inbound::LinkUp(node, boot, address, versions) => {
                    self.replica.on_link_up(now, node, boot, &address, versions);
                }
                Inbound::UnrecordedKeys(keys, secret) => {
                    self.replica.set_unrecorded_keys(now, keys, secret)
                }
                Inbound::Diverged(node, history) => self.replica.on_diverged(now, node, history),
                Inbound::LinkDown(node) => self.replica.on_link_down(now, node),
                Inbound::PeerDead(node) => self.replica.on_peer_dead(now, node),
                Inbound::JoinRequest(join_request) => {
                    self.replica.on_join_request(now, join_request)
                }
                Inbound::Removed(index) => self.removed_at = self.removed_at.max(Some(index)),
                Inbound::Unfit(hint) => self.replica.on_unfit(hint),
                Inbound::Bootstrap(configuration) => {
                    if self.replica.join_record().is_none() {
                        self.replica.bootstrap(now, configuration);
                        // The other nodes must receive the configuration before they are asked for
                        // their votes.
                        self.follow_membership();
                    }
                }
            }
        }
    }

    /// Passes a request to the replica, and to the sampler that counts the load for
    /// `kv_client top`.
    fn on_request(&mut self, now: Instant, client: ClientConnection, request: Request) {
        let (sampler, id) = (&mut self.bus.clients.sampler, ConnectionId::from_u64(client.0));
        self.replica.on_observed_request(now, client, request, |replica, request, author| {
            sampler.on_request(id, request, author, replica.reports());
        });
    }

    /// Registers a new client with the replica, and responds to its hello.
    ///
    /// This also greets the clients whose hellos are next in the queue. The replica still learns of
    /// them before their requests, which enter the same queue.
    fn on_client_hello(&mut self, now: Instant, client: ClientConnection, account: Account) {
        self.replica.on_client_hello(client, account);
        if let Some(machine) = self.bus.clients.machine_of(client) {
            self.replica.charge_to_machine(client, machine);
        }
        if self.bus.is_confined(client) {
            self.replica.confine(client);
        }
        if self.bus.clients.untrusted.contains_key(&ConnectionId::from_u64(client.0)) {
            self.replica.require_authentication(client);
        }
        self.greet_clients(now);
    }

    /// Sends this node's hello to the clients that wait for it. While authentication is off, first
    /// rejects the clients of other Unix accounts, even those that were greeted earlier.
    ///
    /// A client takes the cluster's id from the hello, and rejects any other id from then on. The
    /// hello therefore waits while a crash could still erase the log entry that holds the id.
    fn greet_clients(&mut self, now: Instant) {
        if !self.bus.clients.untrusted.is_empty() && self.replica.authorizer().is_open() {
            self.bus.reject_untrusted_clients(self.replica.has_caught_up());
        }
        if !self.replica.may_forget_cluster() {
            self.bus.greet_clients(|| self.replica.server_hello(now));
        }
    }

    /// Fires the timers that are due. An election is postponed while the connection from the leader
    /// has unread input, which suggests that the leader is alive. Raft is also notified once that
    /// input has all been read, so that input without a heartbeat does not keep postponing the
    /// election.
    fn fire_timers(&mut self, now: Instant, clock: &mut dyn FnMut() -> Instant) {
        self.bus.begin_step("fire_timers", clock);
        self.bus.fire_timers(now);
        self.deliver(now);
        self.replica.set_peer_evidence(now, self.bus.links.peers.evidence(now));
        match self.replica.leader() {
            Some(leader) if self.bus.has_unread(leader) => self.replica.on_unread(now, leader),
            Some(leader) if self.bus.is_drained(leader) => self.replica.on_drained(now, leader),
            _ => {}
        }
        if self.replica.next_wake().is_some_and(|wake| wake <= now) {
            self.note_arriving_messages(now);
            self.replica.tick(now, |timer| self.bus.trace.note(|| Activity::Fired(timer)));
        }
    }

    /// On a leader, notes which members are still sending a large message. Their heartbeat
    /// responses may be queued behind it, so they must not count as unresponsive.
    fn note_arriving_messages(&mut self, now: Instant) {
        if !self.replica.raft().is_leader() {
            return;
        }
        let members = self.replica.configuration().into_iter().flat_map(|latest| latest.members());
        for member in Vec::from_iter(members.filter(|member| self.bus.has_unread(*member))) {
            self.replica.on_unread(now, member);
        }
    }

    /// Carries out the replica's effects for this turn, then passes its new state and membership to
    /// the message bus and flushes the output.
    fn process_ready(&mut self, now: Instant, clock: &mut dyn FnMut() -> Instant) -> WriteResult {
        self.replica.process_ready(now, clock, &mut self.bus)?;
        self.bus.links.peers.set_history_has_split(self.replica.has_history_split());
        self.bus.links.peers.set_lineage(self.replica.raft().log().lineage());
        self.bus.set_peer_status(
            self.replica.durable_index(),
            self.replica.raft().log().committed(),
            self.replica.leader().is_some(),
            self.replica.take_high_water_marks(),
        );
        self.follow_membership();
        self.greet_clients(now);
        self.announce_leader();
        self.serve_top(now);
        self.update_viewers(now, clock);
        self.bus.flush();
        Ok(())
    }

    /// Tells some of the clients that have asked for it of a new leader.
    fn announce_leader(&mut self) {
        let Self { bus, replica, .. } = self;
        let leader = replica.leader();
        let ids = bus.clients.listeners.take_uninformed(leader.map(|_| replica.raft().term()));
        let Some(leader) = leader else { return };
        for id in ids {
            let announcement = replica.response(0, ResponseBody::NewLeader(leader.id));
            bus.stream(ClientConnection(id.to_u64()), &announcement);
        }
    }

    /// Responds to the requests of `kv_client top`, and asks the gateways for their next reports.
    fn serve_top(&mut self, now: Instant) {
        let Self { bus, replica, .. } = self;
        bus.clients.sampler.end_turn(now, replica.reports());
        for TopRequest { client, id, after } in replica.take_top_requests() {
            let (reports, gateways) = bus.clients.sampler.on_top(now, after, replica.reports());
            bus.reply(client, &replica.response(id, ResponseBody::Top(reports)));
            for gateway in gateways {
                let question = replica.response(0, ResponseBody::ReportWanted);
                bus.stream(ClientConnection(gateway.to_u64()), &question);
            }
        }
    }

    /// Passes the membership to the message bus if the configuration has changed.
    fn follow_membership(&mut self) {
        let version = self.replica.configuration_version();
        if version != self.configuration_version {
            self.configuration_version = version;
            self.bus.set_membership(membership(&self.replica));
        }
    }

    /// Ends the current turn and returns the deadline for the next one: `now` if work is pending,
    /// otherwise the next timer, or `None` if there is no timer.
    pub fn end_turn(&mut self, now: Instant) -> Option<Instant> {
        let wake = if self.has_work(now) { Some(now) } else { self.next_wake(now) };
        if let Some(began) = self.turns.end(now, wake) {
            self.replica.on_stalled(began, now);
        }
        self.replica.on_turn_end(now);
        self.bus.trace.end_turn(now, self.bus.has_viewers(), self.replica.reports().names());
        wake
    }

    /// Returns whether work is left that no poll event will announce.
    fn has_work(&self, now: Instant) -> bool {
        self.bus.has_work() || self.may_read_clients(now) || self.replica.has_work(now)
    }

    /// Returns the deadline of the earliest timer.
    fn next_wake(&self, now: Instant) -> Option<Instant> {
        let view_update = self.bus.has_viewers().then_some(self.pages.next_look);
        // Wake up after two heartbeat intervals at the latest, because a process notices a pause
        // only if it wakes up late. On a healthy cluster, a heartbeat always comes before this
        // time.
        let pause_check =
            self.replica.leader().map(|_| now + self.replica.raft().config().heartbeat * 2);
        let wakes = [
            self.bus.next_wake(),
            self.replica.next_wake(),
            self.replica.exit_at(),
            view_update,
            pause_check,
        ];
        wakes.into_iter().flatten().min()
    }

    /// Records that a poll was interrupted and may have missed events, so that the next turn polls
    /// again.
    pub fn on_interrupted(&mut self) {
        self.turns.on_interrupted();
    }

    /// Starts a graceful shutdown. If this node is the leader, it transfers its leadership first.
    pub fn begin_leadership_transfer(&mut self, now: Instant) {
        self.replica.begin_leadership_transfer(now);
    }

    /// Returns whether the graceful shutdown has finished, so that the process may exit.
    pub fn may_exit(&self, now: Instant) -> bool {
        self.replica.may_exit(now)
    }

    /// Records a reported removal of this node in its data directory, once the log is synced, and then
    /// rejects the requests that wait for the log or the leader.
    ///
    /// # Errors
    /// Fails if the removal cannot be written to disk.
    pub fn store_removal(&mut self) -> WriteResult {
        if let Some(index) = self.removed_at.take_if(|_| !self.replica.has_unsynced())
            && self.replica.on_removed(index)?.is_some()
        {
            self.replica.dismiss_clients(&mut self.bus);
        }
        Ok(())
    }

    /// Returns the replica, which owns the Raft state and the store.
    pub fn replica(&self) -> &Replica {
        &self.replica
    }
}

/// Builds a [`MembershipView`] from a replica's log. The `peers` module uses it to decide which
/// nodes may connect.
pub fn membership(replica: &Replica) -> MembershipView {
    let log = replica.raft().log();
    MembershipView {
        // Report no cluster while the log is empty, because the node may then still join a
        // different one.
        join_record: if log.last_index() > LogIndex::ZERO { replica.join_record() } else { None },
        configurations: replica.configurations(),
        committed: log.committed(),
        since: log.configured_by(log.committed()),
        voter_history: log
            .indexed_configurations()
            .map(|(index, configuration)| VotersAt {
                index,
                voters: configuration.voters().collect(),
            })
            .collect(),
        vouched: replica.vouched(),
        removed: replica.removed_members().clone(),
        names: replica.reports().names().clone(),
    }
}
