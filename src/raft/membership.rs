//! Who votes, and how that changes (thesis 4).
//!
//! The configuration is an entry of the log, and **takes effect when it is appended**, committed or not, on the leader
//! and on followers alike. The [log](super::log) has them all: if the last one is truncated, the one before
//! counts again. One configuration differs from the one before by **one voter at most**. So any majority of the one
//! shares a member with any majority of the other, and no two leaders can be elected side by side.
//!
//! That holds only between neighbours. So a leader begins a change when the last one is committed, and when an
//! entry of its own term is: otherwise two leaders in turn could each add a change to a common log that the other does
//! not know of (Ongaro's correction of 2015).
//!
//! Members without a vote (**learners**) get the log, too, but only what is committed: one with more could refuse its
//! vote, once it has one, to the only node that can win. They count for nothing.

use smallvec::SmallVec;
use thiserror::Error;

use super::core::Core;
use super::leader::Leader;
use super::node::{Raft, Role};
use super::progress::Progress;
use super::quorum::majority;
use crate::time::Instant;
use crate::types::LogIndex;
use crate::wire::entry::{Configuration, Member, Payload};

/// The members that vote, by one configuration. Ids are ascending.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Voters(SmallVec<[Member; 4]>);

impl Voters {
    /// Those of a configuration; none without one.
    #[must_use]
    pub fn of(configuration: Option<&Configuration>) -> Self {
        Self(configuration.into_iter().flat_map(Configuration::voters).collect())
    }

    /// Whether this member votes.
    #[must_use]
    pub fn contains(&self, member: Member) -> bool {
        self.0.contains(&member)
    }

    /// All of them.
    pub fn iter(&self) -> impl Iterator<Item = Member> {
        self.0.iter().copied()
    }

    /// How many of them are a majority.
    #[must_use]
    pub fn majority(&self) -> usize {
        majority(self.0.len())
    }

    /// How many there are.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there are none: before the first configuration.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether one step leads from here to `next`: one voter more, or one less.
    fn may_become(&self, next: &Voters) -> bool {
        let missing = |from: &Voters, of: &Voters| from.iter().filter(|voter| !of.contains(*voter)).count();
        missing(self, next) + missing(next, self) <= 1
    }
}

/// Whether a configuration may follow another one in a log.
#[must_use]
pub(super) fn may_follow(before: &Configuration, next: &Configuration) -> bool {
    before.cluster == next.cluster && Voters::of(Some(before)).may_become(&Voters::of(Some(next)))
}

/// Why a configuration is not appended now. Nothing has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum ChangeError {
    /// Only leaders can.
    #[error("this node does not lead")]
    NotLeader,
    /// Something else must be committed, or end, before; ask again in a moment.
    #[error("{0}")]
    NotYet(&'static str),
    /// No step leads there: more than one voter would change, or the leader would remove itself.
    #[error("no single step leads to this configuration")]
    NoStep,
}

impl Leader {
    /// Keeps progress of exactly those members to whom something is sent: all that have come by the last committed
    /// configuration or by a later one. Who is about to leave gets heartbeats until that is committed.
    pub(super) fn follow_configuration(&mut self, core: &Core, now: Instant) {
        let local = core.config.member;
        let members: Vec<Member> = core.log.members().into_iter().filter(|member| *member != local).collect();
        self.progress.retain(|member, _| members.contains(member));
        for member in members {
            let is_voter = core.log.voters().contains(member);
            let last_index = if is_voter { core.log.last_index() } else { core.log.committed() };
            let is_linked = core.links.contains(&member);
            let begin = || Progress::new(&core.config, last_index, !is_linked, now);
            self.progress.entry(member).or_insert_with(begin).is_voter = is_voter;
        }
        self.transfer = self.transfer.filter(|transfer| self.progress.contains_key(&transfer.to()));
    }
}

impl Raft {
    /// Appends a configuration, which counts from now on.
    ///
    /// # Errors
    /// If it may not be appended, or not yet.
    pub fn change_configuration(
        &mut self,
        now: Instant,
        configuration: Configuration,
    ) -> Result<LogIndex, ChangeError> {
        let core = &mut self.core;
        let Role::Leader(leader) = &mut self.role else { return Err(ChangeError::NotLeader) };
        if !leader.may_read(core) {
            return Err(ChangeError::NotYet("no entry of this leader is committed yet"));
        }
        if core.log.has_uncommitted_configuration() {
            return Err(ChangeError::NotYet("the last change of the members is not committed yet"));
        }
        if leader.transfer.is_some() {
            return Err(ChangeError::NotYet("leadership is being handed over"));
        }
        let before = core.log.configuration().expect("a leader has a configuration");
        let is_voter = configuration.voters().any(|voter| voter == core.config.member);
        if !is_voter || !may_follow(before, &configuration) {
            return Err(ChangeError::NoStep);
        }
        let timestamp = core.log.last_timestamp();
        let index = leader.append(core, timestamp, Payload::Configuration(configuration));
        leader.follow_configuration(core, now);
        Ok(index)
    }

    /// What a leader knows of how far another member has come with the log; none if this node does not lead, or
    /// sends it nothing.
    #[must_use]
    pub fn progress_of(&self, member: Member) -> Option<MemberProgress> {
        let progress = self.leading()?.progress.get(&member)?;
        let (match_index, heard_at) = (progress.match_index(), progress.seen_at);
        Some(MemberProgress { match_index, heard_at, is_ready: progress.is_ready() })
    }
}

/// How far a member has come, as its leader knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberProgress {
    /// Its log is known to match up to here.
    pub match_index: LogIndex,
    /// When it was last heard to follow.
    pub heard_at: Instant,
    /// It has had all that was committed a moment before, for three heartbeats in a row.
    pub is_ready: bool,
}
