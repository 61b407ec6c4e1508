//! The playground's cluster: its processes, their network and their clients.
//!
//! A node's messages and responses arrive on other sockets than its state, and earlier. Shown as
//! they arrive, an acknowledgement would precede its commit. The stage therefore withholds them
//! until their node has reported a later state, for which it asks immediately.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvstore_local_cluster::cleanup::{Cleaner, prepare};
use kvstore_local_cluster::proxy::Proxy;
use kvstore_local_cluster::{Cluster, Port, free_ports};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::action::Action;
use super::connection::Connection;
use super::downloader::Downloader;
use super::network::Network;
use super::reports::{self, Reports};
use super::requests::Requests;
use crate::{DefaultTiming, current_program};

/// A node that has not been killed.
struct Process {
    /// The node's proxy. It is dropped when the node is killed, so that connections to a dead node
    /// are refused.
    _proxy: Proxy,
    events: Connection,
    is_frozen: bool,
    /// The term and the last index in the node's latest state, if it is the leader there.
    leader_log: Option<(u64, u64)>,
}

/// Whether the cluster as a whole runs.
///
/// A node does not count the time in which it was stopped towards its election timeout, provided
/// that it had heard from its peers shortly before. After one pause, the nodes must therefore
/// exchange a heartbeat before the next pause. Otherwise, the second pause would cause an election.
#[derive(Clone, Copy, PartialEq)]
enum Playback {
    Running { may_pause_at: Instant },
    Pausing { at: Instant },
    Paused,
}

/// One cluster and everything that has been done to it. Only the main thread may use it, because
/// Linux kills a node when the thread that started it exits.
pub(super) struct Stage {
    /// The number of this cluster, which rises with each reset, so that the page notices a new
    /// cluster.
    number: u64,
    /// The number of changes to this cluster. A scene that has made fewer knows that another page,
    /// or the exit of a process, has interfered.
    changes: u64,
    slow: u32,
    timing: DefaultTiming,
    processes: Vec<Option<Process>>,
    cluster: Cluster,
    /// Declared after `cluster`, so that the nodes are killed before their directory is removed.
    _cleaner: Cleaner,
    proxy_ports: Vec<Port>,
    network: Network,
    requests: Requests,
    downloader: Option<Downloader>,
    reports: Reports,
    playback: Playback,
    ticked_at: Instant,
}

impl Stage {
    /// Starts a new cluster whose timeouts are `slow` times those in `timing`.
    pub(super) fn start(
        number: u64,
        nodes: usize,
        slow: u32,
        timing: DefaultTiming,
    ) -> Result<Self> {
        let proxy_ports = free_ports(nodes)?;
        let (cluster, cleaner) =
            prepare(&current_program()?, nodes, |node, _| flags(node, &proxy_ports, slow, timing))?;
        let mut stage = Self {
            number,
            changes: 0,
            slow,
            timing,
            processes: (0..nodes).map(|_| None).collect(),
            cluster,
            _cleaner: cleaner,
            proxy_ports,
            network: Network::new(timing.heartbeat * slow),
            requests: Requests::default(),
            downloader: None,
            reports: Reports::default(),
            playback: Playback::Running { may_pause_at: Instant::now() },
            ticked_at: Instant::now(),
        };
        (0..nodes).try_for_each(|node| stage.start_node(node))?;
        Ok(stage)
    }

    /// Returns the number of this cluster.
    pub(super) fn number(&self) -> u64 {
        self.number
    }

    /// Performs an action. Fails if it does not fit the current state.
    pub(super) fn act(&mut self, action: Action) -> Result<()> {
        let is_change = !matches!(
            action,
            Action::Reset(_) | Action::Travel(_) | Action::Pause | Action::Resume
        );
        match action {
            Action::Reset(nodes) => {
                let new = Self::start(self.number + 1, nodes, self.slow, self.timing)?;
                let old = std::mem::replace(self, new);
                self.network.travel_percent = old.network.travel_percent;
                self.reports = old.reports;
                self.reports.clear();
            }
            Action::Write { node, key } => self.requests.write(node, &self.address(node)?, key)?,
            Action::Repeat(node) => self.requests.repeat(node, &self.address(node)?)?,
            Action::Read { node, key, is_local } => {
                self.requests.read(node, &self.address(node)?, key, is_local)?;
            }
            Action::Download(node) => {
                self.downloader = Some(Downloader::start(node, &self.address(node)?)?);
            }
            Action::SetReading(is_reading) => {
                self.downloader.as_mut().context("no client is downloading")?.is_reading =
                    is_reading;
            }
            Action::Kill(node) => self.kill(node)?,
            Action::Restart(node) => self.start_node(node)?,
            Action::Freeze { node, is_frozen } => {
                self.process(node)?.is_frozen = is_frozen;
                self.stop_or_continue()?;
            }
            Action::Cut { ends, is_cut } => {
                ends.iter().try_for_each(|node| self.ensure_exists(*node))?;
                self.network.set_cut(ends, is_cut);
            }
            Action::Drop(id) => {
                ensure!(self.network.drop_message(id), "the message is no longer in flight");
            }
            Action::Rules(rules) => self.network.rules = rules,
            Action::Travel(percent) => self.network.travel_percent = percent,
            Action::Pause => {
                if let Playback::Running { may_pause_at } = self.playback {
                    self.playback = Playback::Pausing { at: may_pause_at };
                }
            }
            Action::Resume => {
                // Do not pause again until the nodes have exchanged a heartbeat, which takes a
                // round trip plus a margin.
                let may_pause_at = Instant::now() + self.network.travel_time() * 5 / 2;
                self.playback = Playback::Running { may_pause_at };
                self.stop_or_continue()?;
            }
        }
        self.changes += u64::from(is_change);
        Ok(())
    }

    /// Moves the messages, and reads what the nodes have sent to the playground.
    pub(super) fn tick(&mut self) -> Result<()> {
        if matches!(self.playback, Playback::Pausing { at } if at <= Instant::now()) {
            self.playback = Playback::Paused;
            self.stop_or_continue()?;
        }
        let elapsed = std::mem::replace(&mut self.ticked_at, Instant::now()).elapsed();
        let elapsed = if self.is_paused() { Duration::ZERO } else { elapsed };
        for node in 0..self.processes.len() {
            // A dead node reports nothing more, so its last output does not wait.
            if self.read_reports(node)? || self.processes[node].is_none() {
                self.release(node);
            }
        }
        self.network.advance(elapsed);
        self.requests.receive();
        if let Some(downloader) = &mut self.downloader {
            downloader.advance(elapsed);
        }
        for node in 0..self.processes.len() {
            // A state that is here already may be older than the output that was just read, so it
            // must not release that output in the next tick.
            self.read_reports(node)?;
            if let Some(process) = &mut self.processes[node]
                && (self.network.withholds(node) || self.requests.withholds(node))
            {
                reports::ask_for_state(&mut process.events);
            }
        }
        Ok(())
    }

    /// Reads all events that a node has sent. Returns whether they include a state.
    fn read_reports(&mut self, node: usize) -> Result<bool> {
        let Some(Process { events, leader_log, .. }) = &mut self.processes[node] else {
            return Ok(false);
        };
        if !events.receive_all() {
            if let Ok(again) = reports::subscribe(&self.cluster.endpoint(node)) {
                *events = again;
            } else {
                // The process has exited, for example because it was killed from a terminal.
                self.kill(node)?;
                self.changes += 1;
            }
            return Ok(false);
        }
        let Some(state) = self.reports.collect(node, &mut events.input) else { return Ok(false) };
        let log = state["term"].as_u64().zip(state["last"].as_u64());
        let before = std::mem::replace(leader_log, log.filter(|_| state["role"] == "leader"));
        if let Some(((term, known), (new_term, last))) = before.zip(log)
            && term == new_term
        {
            for index in known + 1..=last {
                let is_applied = |command: &str| {
                    let mut entries = self.network.entries_with(command);
                    entries.any(|entry| entry.0 < index && has_applied(&state, entry))
                };
                let Some(command) = self.requests.take_command(node, is_applied) else { break };
                self.network.note_unsent(index, term, &command);
            }
        }
        Ok(true)
    }

    /// Shows the messages and responses that a node has sent so far.
    fn release(&mut self, node: usize) {
        self.network.release(node);
        self.requests.release(node);
        if let Some(downloader) = &mut self.downloader {
            downloader.release(node);
        }
    }

    /// Returns the playground's state for a page, with the nodes' events from the number
    /// `next_report` on. Advances `next_report` past them.
    pub(super) fn snapshot(&self, next_report: &mut u64) -> Value {
        let conditions = self.processes.iter().map(|process| match process {
            None => "dead",
            Some(Process { is_frozen: true, .. }) => "frozen",
            Some(_) => "running",
        });
        json!({
            "cluster": self.number,
            "changes": self.changes,
            "is_paused": self.is_paused(),
            "conditions": conditions.collect::<Value>(),
            "network": self.network.describe(),
            "commands": self.network.commands(),
            "requests": self.requests.describe(),
            "downloader": self.downloader.as_ref().map(Downloader::describe),
            "reports": self.reports.since(next_report),
        })
    }

    fn start_node(&mut self, node: usize) -> Result<()> {
        let address = self.address(node)?;
        ensure!(self.processes[node].is_none(), "node {} is already running", node + 1);
        let packets = self.network.sender.clone();
        let proxy =
            Proxy::intercepting(node, self.proxy_ports[node].address(), address.clone(), packets)
                .context("cannot listen on a free port")?;
        self.cluster.start(node)?;
        let events = reports::subscribe(&address).context("cannot connect to a new node")?;
        self.processes[node] =
            Some(Process { _proxy: proxy, events, is_frozen: false, leader_log: None });
        self.stop_or_continue()
    }

    fn kill(&mut self, node: usize) -> Result<()> {
        self.process(node)?;
        // Close the proxy first, so that the first redial of the other nodes is refused.
        self.processes[node] = None;
        self.cluster.signal(node, Signal::KILL)?;
        self.cluster.wait_for_exit(node).map(drop)
    }

    /// Stops the processes that are frozen or paused, and continues the others.
    fn stop_or_continue(&self) -> Result<()> {
        for (node, process) in self.processes.iter().enumerate() {
            let Some(process) = process else { continue };
            let is_stopped = self.is_paused() || process.is_frozen;
            self.cluster.signal(node, if is_stopped { Signal::STOP } else { Signal::CONT })?;
        }
        Ok(())
    }

    fn is_paused(&self) -> bool {
        self.playback == Playback::Paused
    }

    fn ensure_exists(&self, node: usize) -> Result<()> {
        ensure!(node < self.processes.len(), "there is no node {}", node + 1);
        Ok(())
    }

    /// Returns the address at which a node itself listens, behind its proxy.
    fn address(&self, node: usize) -> Result<String> {
        self.ensure_exists(node)?;
        Ok(self.cluster.endpoint(node))
    }

    fn process(&mut self, node: usize) -> Result<&mut Process> {
        self.ensure_exists(node)?;
        self.processes[node].as_mut().with_context(|| format!("node {} is dead", node + 1))
    }
}

/// Returns whether the node with this `state` has applied the entry with this index and term.
fn has_applied(state: &Value, (index, term): (u64, u64)) -> bool {
    // A state has only the terms of the latest entries.
    let age = state["last"].as_u64().and_then(|last| last.checked_sub(index));
    let stored = state["terms"]
        .as_array()
        .zip(age)
        .and_then(|(terms, age)| terms.iter().nth_back(age as usize));
    Some(index) <= state["applied"].as_u64() && stored.is_none_or(|it| *it == term)
}

/// Returns the flags that route a node's traffic through `proxies`, and set its heartbeat and
/// election timeouts to `slow` times those in `timing`.
fn flags(node: usize, proxies: &[Port], slow: u32, timing: DefaultTiming) -> Vec<String> {
    let mut peers: Vec<String> = proxies.iter().map(Port::address).collect();
    let address = peers.remove(node);
    let DefaultTiming { heartbeat, election_min, election_max } = timing;
    let millis = |default: Duration| (default * slow).as_millis();
    vec![
        format!("--peers={}", peers.join(",")),
        format!("--advertise={address}"),
        format!("--heartbeat-ms={}", millis(heartbeat)),
        format!("--election-ms={}-{}", millis(election_min), millis(election_max)),
    ]
}
