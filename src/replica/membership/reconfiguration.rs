//! The leader's side of a membership change: it writes an operator's goal to the log, and then moves the
//! configuration towards that goal one step at a time.
//!
//! The decisions are pure functions in [`goals`](super::goals) and [`next_step`](super::next_step). This file collects
//! their inputs and carries out their results.

use std::collections::{BTreeMap, VecDeque};

use super::goals::{Plan, is_finished_replacement, plan};
use super::member_list::{so_already, what_comes};
use super::members::Members;
use super::next_step::{Fact, Facts, Step, next_step};
use super::upgrade::{Program, Upgrade};
use crate::raft::{ChangeError, Raft};
use crate::replica::space::Space;
use crate::replica::transport::{ClientConnection, Transport, Waiter};
use crate::time::{Duration, Instant};
use crate::types::{LogIndex, NodeId};
use crate::wire::client::{MemberChange, Refused};
use crate::wire::cluster_version::{Levels, Release, after};
use crate::wire::entry::{Goal, Member, MemberRow};
use crate::wire::peer::{Knock, Message, RoomLevel};

/// Who lacks more than was written in this time is not up to date.
const CURRENT: Duration = Duration::from_secs(1);
/// Who asked to come in and does not ask again is forgotten.
const KNOCK_LIVES: Duration = Duration::from_secs(2);
/// How long a leader that is to leave waits after a hand-over that failed, at first.
const HAND_OVER_PAUSE: Duration = Duration::from_secs(1);

/// The state that a leader needs to change the configuration.
#[derive(Debug)]
pub(super) struct Reconfiguration {
    /// When this process started.
    started: Instant,
    /// The cluster versions that this program supports.
    levels: Levels,
    /// How long all members must have run a new release before the cluster uses what it brings.
    upgrade_after: Duration,
    /// Those who were invited and ask to come in, and when they asked last.
    knocks: BTreeMap<NodeId, (Knock, Instant)>,
    /// Since when this node leads, if it does.
    leads_since: Option<Instant>,
    /// When the next step is looked for.
    look_at: Instant,
    /// The last index of the log at each look of the last second.
    lengths: VecDeque<(Instant, LogIndex)>,
    /// A hand-over of a leader that is to leave is not tried before this, and what the next pause is.
    hand_over: Option<(Instant, Duration)>,
    /// Clients whose changes are on their way, and what they are told then.
    awaited: Vec<(Waiter, String)>,
}

impl Reconfiguration {
    pub(super) fn new(started: Instant, levels: Levels, upgrade_after: Duration) -> Self {
        Self {
            started,
            levels,
            upgrade_after,
            knocks: BTreeMap::new(),
            leads_since: None,
            look_at: Instant::ZERO,
            lengths: VecDeque::new(),
            hand_over: None,
            awaited: Vec::new(),
        }
    }

    /// Proposes the configuration that contains a client's goal, and returns the index of that entry.
    pub(super) fn begin_change(
        &mut self,
        now: Instant,
        waiter: Waiter,
        change: &MemberChange,
        facts: &Facts,
        raft: &mut Raft,
    ) -> Result<LogIndex, Refused> {
        let configuration = raft.configuration().ok_or(Refused::MembersMoved)?;
        let planned = match is_finished_replacement(raft.log(), facts, change) {
            true => Plan::Nothing,
            false => plan(configuration, facts, change).map_err(Refused::Members)?,
        };
        let (next, told) = match planned {
            // That it is so must be committed, too: others may have elected another leader, and changed it.
            Plan::Nothing => (configuration.clone(), so_already(configuration, facts, change)),
            Plan::Change(next) => {
                let told = what_comes(configuration, facts, &next, change);
                (next, told)
            }
        };
        // Who asked to come in before this was not meant: it may be a directory that was removed.
        let unchanged: Vec<MemberRow> =
            next.rows().iter().filter(|row| configuration.row(row.id) == Some(row)).cloned().collect();
        self.knocks.retain(|id, _| unchanged.iter().any(|row| row.id == *id));
        let index = raft.change_configuration(now, next).map_err(|error| match error {
            ChangeError::NotLeader | ChangeError::NotYet(_) => Refused::MembersMoved,
            ChangeError::NoStep => Refused::Members(error.to_string()),
        })?;
        self.awaited.push((waiter, told));
        Ok(index)
    }

    /// A client's change is applied, or lost: what it is told if it is applied.
    pub(super) fn take_told(&mut self, waiter: Waiter) -> Option<String> {
        let at = self.awaited.iter().position(|(other, _)| *other == waiter)?;
        Some(self.awaited.swap_remove(at).1)
    }

    /// A client's connection is closed.
    pub(super) fn on_client_gone(&mut self, client: ClientConnection) {
        self.awaited.retain(|(waiter, _)| waiter.client != client);
    }

    /// Somebody who was invited asks this node to be let in. The leader learns of it in this turn.
    pub(super) fn on_knock(&mut self, now: Instant, knock: Knock) {
        self.look_at = now;
        self.knocks.insert(knock.member.id, (knock, now));
    }

    pub(super) fn forward_knocks(&mut self, raft: &Raft, transport: &mut impl Transport) {
        if let Some(leader) = raft.leader().filter(|leader| *leader != raft.member()) {
            for (knock, _) in std::mem::take(&mut self.knocks).into_values() {
                transport.send(leader, &Message::Knock(knock));
            }
        }
    }

    /// A leader takes the next step towards the goals of the configuration: once a heartbeat, and after each step.
    pub(super) fn step(&mut self, now: Instant, raft: &mut Raft, members: &Members, space: &Space) {
        if !raft.is_leader() {
            (self.leads_since, self.hand_over) = (None, None);
            self.lengths.clear();
            return;
        }
        let since = *self.leads_since.get_or_insert(now);
        if now < self.look_at {
            return;
        }
        self.look_at = now + raft.config().heartbeat;
        self.lengths.push_back((now, raft.log().last_index()));
        while self.lengths.get(1).is_some_and(|(at, _)| now.since(*at) >= CURRENT) {
            self.lengths.pop_front();
        }
        self.knocks.retain(|_, (_, at)| now.since(*at) < KNOCK_LIVES);
        // Who voted was heard then, dead or alive: that says nothing after its election.
        if raft.log().has_uncommitted_configuration() || now.since(since) < raft.config().election_min {
            return;
        }
        let Some(configuration) = raft.configuration() else { return };
        match next_step(configuration, &self.facts(now, raft, members, space)) {
            Some(Step::Change(next)) => {
                let raised = Some(next.level).filter(|level| *level > configuration.level);
                let is_begun = raft.change_configuration(now, next).is_ok();
                if let Some(level) = raised.filter(|_| is_begun) {
                    log::info!("all members understand level {}: the cluster goes on to it", Release(level));
                }
                self.look_at = if is_begun { now } else { self.look_at };
            }
            Some(Step::HandOver) => self.hand_over_to_leave(now, raft, members),
            None => {}
        }
    }

    /// This leader is to leave: the next one finds the goal in its log.
    fn hand_over_to_leave(&mut self, now: Instant, raft: &mut Raft, members: &Members) {
        let (not_before, pause) = self.hand_over.unwrap_or((now, HAND_OVER_PAUSE));
        if now < not_before || raft.transferring_to().is_some() {
            return;
        }
        let configuration = raft.configuration();
        // Whose place somebody is to take may lead until then, which may be long.
        let may_lead = |member: Member| {
            let row = configuration.and_then(|all| all.row(member.id));
            row.is_some_and(|row| row.goal != Some(Goal::Leave))
        };
        if let Some(to) = raft.successor(may_lead)
            && raft.transfer_leadership(now, to).is_ok()
        {
            log::info!("handing over to id={to} port={}: this node is to leave", members.port(to, raft));
            self.hand_over = Some((now + pause, pause * 2));
        }
    }

    pub(super) fn facts(&self, now: Instant, raft: &Raft, members: &Members, space: &Space) -> Facts {
        let log = raft.log();
        let program = |since, levels| Program { levels, runs_for: now.since(since) };
        let upgrade = Upgrade {
            own: program(self.started, self.levels),
            next: raft.configuration().and_then(|known| after(known.level)),
            after: self.upgrade_after,
        };
        let second_ago = self.lengths.front().map_or(LogIndex::ZERO, |(_, length)| *length);
        let fact = |member: Member| {
            let progress = raft.progress_of(member)?;
            let has_room = space.peer_room(member).level == RoomLevel::Enough;
            let was_heard = now.since(progress.heard_at) < raft.config().election_min;
            let fact = Fact {
                answers: was_heard && members.is_linked(member),
                is_current: progress.match_index >= second_ago.max(log.configured_at()),
                is_ready: progress.is_ready && has_room,
                links: members.links_of(member),
                address: members.found_address(member).cloned(),
                program: members.program_of(member).map(|(since, levels)| program(since, levels)),
            };
            Some((member, fact))
        };
        let others: BTreeMap<Member, Fact> = log.members().into_iter().filter_map(fact).collect();
        let knocks = self.knocks.iter().map(|(id, (knock, _))| (*id, knock.clone()));
        let knocks: BTreeMap<NodeId, Knock> = knocks.collect();
        // Its own word counts only where nobody can be misled by it.
        let (own, address) = (raft.member(), members.found_address(raft.member()));
        let is_found = knocks.get(&own.id).is_some_and(|knock| Some(&knock.address) == address);
        let is_alone = others.values().all(|fact| !fact.answers);
        let own_address = address.filter(|_| is_found || is_alone).cloned();
        Facts { own, own_address, members: others, knocks, upgrade }
    }
}
