//! How a node comes into a cluster, and how the leader changes who belongs to it.
//!
//! A node gets its first state in one way: it is **admitted**, and takes everything from the leader. One node founds: it
//! stores entry 1, which names all that were met, and admits the others. Whoever comes later was invited by a command,
//! and asks a member to come in; the leader fills in its directory, and when that is committed it is admitted like the
//! others.
//!
//! Who is admitted votes and takes entries at once, and stores to which cluster it belongs with the first of them. Until
//! then it has promised nothing that another cluster could break, and a founder that is lost may be replaced.

pub(super) mod goals;
pub(super) mod leadership_transfer;
pub(super) mod member_list;
pub(super) mod members;
pub(super) mod next_step;
pub(super) mod peer_status;
pub(super) mod upgrade;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use self::goals::{Plan, is_finished_replacement, plan};
use self::member_list::{so_already, what_comes};
use self::next_step::{Fact, Facts, Step, next_step};
use self::upgrade::{Program, Upgrade};
use super::requests::parking::Arrival;
use super::requests::writes::Waiter;
use super::{ClientConnection, Replica, Transport};
use crate::raft::ChangeError;
use crate::storage::{Batch, Disk, WriteError};
use crate::time::{Duration, Instant};
use crate::types::{LogIndex, NodeId};
use crate::wire::client::{MemberChange, MemberList, Refused, ResponseBody, SeenMembers};
use crate::wire::entry::{Admission, Configuration, Goal, Member, MemberRole, MemberRow};
use crate::wire::level::{Release, after};
use crate::wire::peer::{Admit, Knock, Message, RoomLevel};

/// Who lacks more than was written in this time is not up to date.
const CURRENT: Duration = Duration::from_secs(1);
/// Who asked to come in and does not ask again is forgotten.
const KNOCK_LIVES: Duration = Duration::from_secs(2);
/// How long a leader that is to leave waits after a hand-over that failed, at first.
const HAND_OVER_PAUSE: Duration = Duration::from_secs(1);
/// How many removed members a node remembers. Beyond this limit it forgets the earliest removal.
const MAX_REMOVED: usize = 256;

/// What this node knows of its own membership, and of who wants to come in.
#[derive(Debug, Default)]
pub(super) struct Membership {
    /// How long all members must have run a new release before the cluster uses what it brings.
    upgrade_after: Duration,
    /// To which cluster the directory belongs, as its disk has it.
    admission: Option<Admission>,
    /// This node was admitted by this member, with this configuration; or it was away, and was told the present one. That
    /// is of use until its log has come as far: a snapshot may be older, and name nobody who is still there.
    admitted: Option<(Admission, Configuration, Member)>,
    /// The members whose removal this process has applied, with its index. A restart rebuilds this from the entries
    /// after the snapshot.
    removed: BTreeMap<Member, LogIndex>,
    /// Rises whenever `admitted` or `removed` changes.
    version: u64,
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
    /// The list of the members, if somebody has asked for it in this turn.
    pub(super) listed: Option<MemberList>,
}

impl Membership {
    pub(super) fn new(admission: Option<Admission>, upgrade_after: Duration) -> Self {
        Self { admission, upgrade_after, ..Self::default() }
    }

    /// What is to be stored with the first entries.
    pub(super) fn unstored(&self) -> Option<Admission> {
        self.admitted.as_ref().filter(|_| self.admission.is_none()).map(|(admission, ..)| *admission)
    }

    /// That is stored.
    pub(super) fn on_stored(&mut self) {
        if let Some(admission) = self.unstored() {
            self.admission = Some(admission);
            self.version += 1;
        }
    }

    fn record_removal(&mut self, member: Member, index: LogIndex) {
        self.removed.insert(member, index);
        if self.removed.len() > MAX_REMOVED
            && let Some((&earliest, _)) = self.removed.iter().min_by_key(|(_, index)| **index)
        {
            self.removed.remove(&earliest);
        }
        self.version += 1;
    }

    /// Members have other links than before.
    pub(super) fn on_vouched(&mut self) {
        self.version += 1;
    }

    /// A client's connection is closed.
    pub(super) fn on_client_gone(&mut self, client: ClientConnection) {
        self.awaited.retain(|(waiter, _)| waiter.client != client);
    }

    /// A client's change is applied, or lost: what it is told if it is applied.
    pub(super) fn take_told(&mut self, waiter: Waiter) -> Option<String> {
        let at = self.awaited.iter().position(|(other, _)| *other == waiter)?;
        Some(self.awaited.swap_remove(at).1)
    }
}

impl<D: Disk> Replica<D> {
    /// Founds a cluster of these members: this node stores the configuration, and admits the others.
    ///
    /// # Panics
    /// If this node has entries already.
    pub fn found(&mut self, now: Instant, configuration: Configuration) {
        let ids: Vec<String> = configuration.members().map(|member| member.to_string()).collect();
        log::info!("founded cluster={} members={}", configuration.cluster, ids.join(","));
        self.admit(self.own.member, LogIndex(1), configuration.clone());
        self.raft.found(now, configuration);
    }

    fn admit(&mut self, by: Member, index: LogIndex, configuration: Configuration) {
        let admission = Admission { cluster: configuration.cluster, index, removed: None };
        let before = self.membership.admitted.as_ref();
        self.membership.version += u64::from(before.is_none_or(|(_, before, _)| *before != configuration));
        self.membership.admitted = Some((admission, configuration, by));
    }

    /// A member says that this node belongs to its cluster. If its log is older than that, it learns who is linked, and where.
    pub(super) fn on_admit(&mut self, from: Member, Admit { index, configuration }: Admit) {
        let is_in = |member: Member| configuration.member(member.id) == Some(member);
        let cluster = configuration.cluster;
        let (stored, known) = (self.membership.admission, &self.membership.admitted);
        let is_of_another = match (stored, known) {
            (Some(stored), _) => stored.cluster != cluster,
            // Whoever was let in by a founder that is lost, or lost its entry, may follow another one.
            (None, Some((known, _, by))) => {
                known.cluster != cluster && *by != from && self.members.is_linked(*by)
            }
            (None, None) => false,
        };
        let is_old =
            known.as_ref().is_some_and(|(known, ..)| known.cluster == cluster && known.index >= index);
        let has_it = self.raft.log().last_index() >= index;
        if has_it || is_of_another || is_old || !is_in(self.own.member) || !is_in(from) {
            return;
        }
        if stored.is_none() && known.as_ref().is_none_or(|(known, ..)| known.cluster != cluster) {
            log::info!("admitted to cluster={cluster} by node {from}");
        }
        self.admit(from, index, configuration);
    }

    /// A configuration is committed: what was noted of the members that it removes goes with their rows.
    fn forget_removed(&mut self, index: LogIndex, now: &Configuration) {
        let before = self.raft.log().configuration_at(index.prev()).into_iter();
        let removed =
            before.flat_map(Configuration::members).filter(|member| now.member(member.id) != Some(*member));
        for member in removed {
            self.members.forget(member);
            self.storage.forget(member);
            self.membership.record_removal(member, index);
        }
    }

    /// Returns the members whose removal this process has applied, each with the index of that removal.
    #[must_use]
    pub fn removed_members(&self) -> &BTreeMap<Member, LogIndex> {
        &self.membership.removed
    }

    /// Before its first entry, a node takes part only in the cluster that admitted it last.
    pub(super) fn is_heard(&self, from: Member) -> bool {
        let is_new = self.raft.log().last_index() == LogIndex::ZERO;
        let admitted = self.membership.admitted.as_ref().filter(|_| is_new);
        admitted.is_none_or(|(_, configuration, _)| configuration.member(from.id) == Some(from))
    }

    /// Whether this node is on its way in, as far as its log knows. It may take long until it has what a read needs, and
    /// others have that.
    pub(super) fn is_joining(&self) -> bool {
        let row = self.configuration().and_then(|all| all.row(self.own.member.id));
        row.is_none_or(|row| row.member() != Some(self.own.member) || row.role == MemberRole::Joining)
    }

    /// To which cluster this node belongs; none before it is admitted.
    #[must_use]
    pub fn admission(&self) -> Option<Admission> {
        self.membership.admission.or(self.membership.unstored())
    }

    /// Makes durable to which cluster this node belongs, where its first entry is a snapshot's.
    pub(super) fn store_admission(&mut self) -> Result<(), WriteError> {
        let admission = self.membership.unstored();
        self.storage.persist(&Batch { admission, ..Batch::default() })?;
        self.membership.on_stored();
        Ok(())
    }

    /// The configuration at this index lacks this node. If it was let in before, that is final: the process must end, and
    /// none starts from this directory any more. Gives the index then. A node that has nothing of the cluster yet may
    /// come into it again, or into another one.
    ///
    /// # Errors
    /// A failed write.
    pub fn on_removed(&mut self, index: LogIndex) -> Result<Option<LogIndex>, WriteError> {
        if self.admission().is_none_or(|admission| admission.index >= index) {
            return Ok(None);
        }
        let Some(admission) = self.membership.admission else {
            log::info!("removed from the cluster before anything of it was stored");
            self.membership.admitted = None;
            self.membership.version += 1;
            self.stop_snapshot();
            return Ok(None);
        };
        let admission = Some(Admission { removed: Some(index), ..admission });
        self.storage.persist(&Batch { admission, ..Batch::default() })?;
        self.storage.mark_synced()?;
        self.membership.admission = admission;
        Ok(Some(index))
    }

    /// The members, by the log or, before there is one, by what admitted this node.
    pub(super) fn known_members(&self) -> Option<&Configuration> {
        let admitted = self.membership.admitted.as_ref().map(|(_, configuration, _)| configuration);
        self.raft.configuration().or(admitted)
    }

    /// The configurations by which links are kept: the last that is known to be committed, and all later ones; among
    /// them that by which this node was admitted, as long as its log is older.
    #[must_use]
    pub fn configurations(&self) -> Vec<Configuration> {
        let log = self.raft.log();
        let admitted = self.membership.admitted.as_ref();
        let later =
            admitted.filter(|(admission, ..)| log.configured_at().max(log.committed()) < admission.index);
        log.configurations().chain(later.map(|(_, configuration, _)| configuration)).cloned().collect()
    }

    /// To whom others have links, as they say: the members of the last configuration, and whoever is linked.
    #[must_use]
    pub fn vouched(&self) -> BTreeSet<Member> {
        let members = self.configuration().into_iter().flat_map(Configuration::members);
        let members: Vec<Member> = members.chain(self.members.linked()).collect();
        self.members.vouched(&members)
    }

    /// Rises whenever [these](Replica::configurations) or [those](Replica::vouched) change.
    #[must_use]
    pub fn configuration_version(&self) -> u64 {
        self.raft.log().configuration_version() + self.membership.version
    }

    /// Somebody who was invited asks this node to be let in. The leader learns of it in this turn.
    pub fn on_knock(&mut self, now: Instant, knock: Knock) {
        self.membership.look_at = now;
        self.membership.knocks.insert(knock.member.id, (knock, now));
    }

    pub(super) fn forward_knocks(&mut self, transport: &mut impl Transport) {
        if let Some(leader) = self.leader().filter(|leader| *leader != self.own.member) {
            for (knock, _) in std::mem::take(&mut self.membership.knocks).into_values() {
                transport.send(leader, &Message::Knock(knock));
            }
        }
    }

    /// A leader takes the next step towards the goals of the configuration: once a heartbeat, and after each step.
    pub(super) fn step_members(&mut self, now: Instant) {
        if !self.leads() {
            (self.membership.leads_since, self.membership.hand_over) = (None, None);
            self.membership.lengths.clear();
            return;
        }
        let since = *self.membership.leads_since.get_or_insert(now);
        if now < self.membership.look_at {
            return;
        }
        self.membership.look_at = now + self.raft.config().heartbeat;
        self.membership.lengths.push_back((now, self.raft.log().last_index()));
        while self.membership.lengths.get(1).is_some_and(|(at, _)| now.since(*at) >= CURRENT) {
            self.membership.lengths.pop_front();
        }
        self.membership.knocks.retain(|_, (_, at)| now.since(*at) < KNOCK_LIVES);
        // Who voted was heard then, dead or alive: that says nothing after its election.
        if self.raft.log().has_uncommitted_configuration()
            || now.since(since) < self.raft.config().election_min
        {
            return;
        }
        let Some(configuration) = self.configuration() else { return };
        match next_step(configuration, &self.facts(now)) {
            Some(Step::Change(next)) => {
                let raised = Some(next.level).filter(|level| *level > configuration.level);
                let is_begun = self.raft.change_configuration(now, next).is_ok();
                if let Some(level) = raised.filter(|_| is_begun) {
                    log::info!("all members understand level {}: the cluster goes on to it", Release(level));
                }
                self.membership.look_at = if is_begun { now } else { self.membership.look_at };
            }
            Some(Step::HandOver) => self.hand_over_to_leave(now),
            None => {}
        }
    }

    /// This leader is to leave: the next one finds the goal in its log.
    fn hand_over_to_leave(&mut self, now: Instant) {
        let (not_before, pause) = self.membership.hand_over.unwrap_or((now, HAND_OVER_PAUSE));
        if now < not_before || self.raft.transferring_to().is_some() {
            return;
        }
        let configuration = self.configuration();
        // Whose place somebody is to take may lead until then, which may be long.
        let may_lead = |member: Member| {
            let row = configuration.and_then(|all| all.row(member.id));
            row.is_some_and(|row| row.goal != Some(Goal::Leave))
        };
        if let Some(to) = self.raft.successor(may_lead)
            && self.raft.transfer_leadership(now, to).is_ok()
        {
            log::info!("handing over to id={to} port={}: this node is to leave", self.port(to));
            self.membership.hand_over = Some((now + pause, pause * 2));
        }
    }

    pub(super) fn facts(&self, now: Instant) -> Facts {
        let log = self.raft.log();
        let program = |since, levels| Program { levels, runs_for: now.since(since) };
        let upgrade = Upgrade {
            own: program(self.own.started, self.own.levels),
            next: self.configuration().and_then(|known| after(known.level)),
            after: self.membership.upgrade_after,
        };
        let second_ago = self.membership.lengths.front().map_or(LogIndex::ZERO, |(_, length)| *length);
        let fact = |member: Member| {
            let progress = self.raft.progress_of(member)?;
            let has_room = self.members.room(member).level == RoomLevel::Enough;
            let was_heard = now.since(progress.heard_at) < self.raft.config().election_min;
            let fact = Fact {
                answers: was_heard && self.members.is_linked(member),
                is_current: progress.match_index >= second_ago.max(log.configured_at()),
                is_ready: progress.is_ready && has_room,
                links: self.members.links_of(member),
                address: self.members.found_address(member).cloned(),
                program: self.members.program_of(member).map(|(since, levels)| program(since, levels)),
            };
            Some((member, fact))
        };
        let members: BTreeMap<Member, Fact> = log.members().into_iter().filter_map(fact).collect();
        let knocks = self.membership.knocks.iter().map(|(id, (knock, _))| (*id, knock.clone()));
        let knocks: BTreeMap<NodeId, Knock> = knocks.collect();
        // Its own word counts only where nobody can be misled by it.
        let (own, address) = (self.own.member, self.members.found_address(self.own.member));
        let is_found = knocks.get(&own.id).is_some_and(|knock| Some(&knock.address) == address);
        let is_alone = members.values().all(|fact| !fact.answers);
        let own_address = address.filter(|_| is_found || is_alone).cloned();
        Facts { own, own_address, members, knocks, upgrade }
    }

    /// What whoever looks at the members now names when asking for others.
    #[must_use]
    pub fn seen_members(&self) -> SeenMembers {
        SeenMembers { term: self.raft.term(), index: self.raft.log().configured_at() }
    }

    /// A client asks for another membership. It is answered when the goal is committed.
    pub(super) fn on_change_members(
        &mut self,
        now: Instant,
        arrival: &Arrival,
        seen: SeenMembers,
        change: &MemberChange,
    ) {
        let waiter = arrival.waiter();
        let Some(configuration) = self.configuration() else { return };
        if seen != self.seen_members() {
            return self.refuse(waiter, Refused::MembersMoved);
        }
        let facts = self.facts(now);
        let planned = match is_finished_replacement(self.raft.log(), &facts, change) {
            true => Ok(Plan::Nothing),
            false => plan(configuration, &facts, change),
        };
        let (next, told) = match planned {
            Err(why) => return self.refuse(waiter, Refused::Members(why)),
            // That it is so must be committed, too: others may have elected another leader, and changed it.
            Ok(Plan::Nothing) => (configuration.clone(), so_already(configuration, &facts, change)),
            Ok(Plan::Change(next)) => {
                let told = what_comes(configuration, &facts, &next, change);
                (next, told)
            }
        };
        // Who asked to come in before this was not meant: it may be a directory that was removed.
        let unchanged: Vec<MemberRow> =
            next.rows().iter().filter(|row| configuration.row(row.id) == Some(row)).cloned().collect();
        self.membership.knocks.retain(|id, _| unchanged.iter().any(|row| row.id == *id));
        match self.raft.change_configuration(now, next) {
            Ok(index) => {
                self.membership.awaited.push((waiter, told));
                self.writes.wait_for(index, self.raft.term(), waiter);
            }
            Err(ChangeError::NotLeader | ChangeError::NotYet(_)) => {
                self.refuse(waiter, Refused::MembersMoved);
            }
            Err(error @ ChangeError::NoStep) => {
                self.refuse(waiter, Refused::Members(error.to_string()));
            }
        }
    }

    /// A configuration is applied: whoever asked for it is answered.
    pub(super) fn on_configuration_applied(
        &mut self,
        index: LogIndex,
        now: &Configuration,
        waiters: impl Iterator<Item = Waiter>,
    ) {
        self.forget_removed(index, now);
        for waiter in waiters {
            let told = self.membership.take_told(waiter).unwrap_or_default();
            self.answer(waiter, ResponseBody::MembersChanged(told));
        }
    }
}
