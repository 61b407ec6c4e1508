//! A synthetic store that the cluster follows at the start of some runs: its history, the steps of its owners, and the
//! rules for them.
//!
//! Any client may claim the following state. Like a real owner, it has one step in flight, and gives up its number after
//! a step that fails or has an unknown outcome. So a step that is drawn from the committed state either still fits when
//! it is applied, or is from an earlier owner.

use std::collections::{BTreeMap, BTreeSet};

use kvstore::client::Error;
use kvstore::client::unstable::dispatcher::Completion;
use kvstore::kv::StateMachine;
use kvstore_core::types::{LeaseId, Revision};
use kvstore_core::wire::client::FollowStage::{self, Copying, Ended, Following, Sealed, Switching};
use kvstore_core::wire::client::{
    FollowStep, KeyRange, KeyValue, Operation, Outcome, Range, RequestBody, StoreError,
};

use super::checker::violated;
use super::coordination::Model;
use super::operations::Asked;
use super::rng::Rng;

/// The source's newest revision. Few runs get that far.
const NEWEST: Revision = Revision(2_000);
/// The source's keys. The workload's transactions, ranges and watches use them too.
const KEYS: [&str; 5] = ["t/a1", "t/a2", "t/a3", "t/b1", "t/b2"];
/// The source's leases. The workload grants only positive ids.
const LEASES: [LeaseId; 3] = [LeaseId(-1), LeaseId(-2), LeaseId(-3)];
/// The longest TTL in the source. The provisional TTL is longer, and would outlast the run.
const MAX_TTL_MS: u64 = 2_500;

/// A situation that the runs must reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Milestone {
    SecondCopy,
    ResentPart,
    SnapshotWithinRevision,
    ClaimWithinRevision,
    StaleOwner,
    RejectedWrite,
    OverdueLease,
    End,
}

pub(crate) const MILESTONES: [Milestone; 8] = [
    Milestone::SecondCopy,
    Milestone::ResentPart,
    Milestone::SnapshotWithinRevision,
    Milestone::ClaimWithinRevision,
    Milestone::StaleOwner,
    Milestone::RejectedWrite,
    Milestone::OverdueLease,
    Milestone::End,
];

/// The source, and how far the committed history has followed it. The default is for a run that does not follow.
///
/// Invariant: the [`Model`] has the source's keys and changes up to the store's revision, even during a copy.
#[derive(Default)]
pub(crate) struct Source {
    /// All changes, ordered by revision and then by key.
    changes: Vec<KeyValue>,
    stage: Option<FollowStage>,
    owner: u64,
    /// The number of pairs in the copy.
    copied: usize,
    /// The number of changes of the next revision that the store has.
    staged: usize,
    /// The leases that the store must have.
    leases: BTreeSet<LeaseId>,
    has_provisional_ttl: bool,
    /// The log indexes at which the copy was incomplete.
    copying_at: BTreeSet<u64>,
    /// The log indexes at which a revision was incomplete.
    staged_at: BTreeSet<u64>,
    pub(crate) reached: BTreeSet<Milestone>,
}

// The history, and the owners' steps.
impl Source {
    pub(crate) fn new(mut rng: Rng) -> Self {
        let (mut pairs, mut changes) = (BTreeMap::<&str, KeyValue>::new(), Vec::new());
        for mod_revision in (2..=NEWEST.0).map(Revision) {
            let mut keys = rng.shuffled(&KEYS);
            keys.truncate(rng.between(1, 4) as usize);
            for key in BTreeSet::from_iter(keys) {
                let mut pair = KeyValue::new(key.into(), "".into()).with_mod_revision(mod_revision);
                let old = pairs.remove(key);
                if old.is_none() || rng.chance(700_000) {
                    (pair.create_revision, pair.version) =
                        old.map_or((mod_revision, 1), |old| (old.create_revision, old.version + 1));
                    // Long values are shared, and snapshots omit their copies.
                    pair.value = format!("source {mod_revision}").repeat(rng.pick(&[1, 10])).into();
                    pair.lease = if rng.chance(400_000) { rng.pick(&LEASES) } else { LeaseId::NONE };
                    pairs.insert(key, pair.clone());
                }
                changes.push(pair);
            }
        }
        Self { changes, ..Self::default() }
    }

    /// Returns whether the store must stay empty, because its first claim is yet to come.
    pub(crate) fn awaits_claim(&self) -> bool {
        self.stage.is_none() && !self.changes.is_empty()
    }

    pub(crate) fn is_followed(&self) -> bool {
        self.stage.is_some_and(|stage| stage != Ended)
    }

    fn changes_after(&self, revision: Revision) -> &[KeyValue] {
        &self.changes[self.changes.partition_point(|change| change.mod_revision <= revision)..]
    }

    /// Draws a client's next step, or returns `None` if it should send an ordinary request. `owner` is its number if its
    /// last step succeeded.
    pub(crate) fn draw(
        &self,
        owner: Option<u64>,
        may_switch: bool,
        model: &Model,
        rng: &mut Rng,
    ) -> Option<Operation> {
        if let Some(owner) = owner.filter(|_| self.is_followed()) {
            return Some(Operation::Follow { owner, step: self.draw_step(may_switch, model, rng) });
        }
        (self.awaits_claim() || self.is_followed() && rng.chance(40_000)).then(|| Operation::Follow {
            owner: rng.u64(),
            step: FollowStep::Claim { source: 1, addresses: vec!["etcd:2379".into()], unless_after: Sealed },
        })
    }

    fn draw_step(&self, may_switch: bool, model: &Model, rng: &mut Rng) -> FollowStep {
        let (current, pairs) = (model.revision(), model.pairs());
        let restart = FollowStep::Restart { revision: Revision(current.0 + rng.below(8)).min(NEWEST) };
        match (self.stage.expect("the state has an owner"), rng.below(100)) {
            (Copying, _) if current == Revision::FIRST => restart,
            (Copying | Following, ..3) if !may_switch => restart,
            (Copying, _) if self.copied == pairs.len() => FollowStep::Enter(Following),
            (Copying, _) => {
                FollowStep::Copy(pairs[self.copied..].iter().take(1 + rng.index(3)).cloned().collect())
            }
            (Following, ..30) if may_switch => FollowStep::Enter(Switching),
            (Switching, ..40) if !self.has_provisional_ttl => FollowStep::Enter(Sealed),
            (Switching, 40..45) => FollowStep::Enter(Following),
            (Sealed, ..70) => FollowStep::Enter(Ended),
            (Sealed, _) => FollowStep::Enter(Switching),
            (Following, 97..) | (Switching, 70..) => {
                let mut ttl_ms = || if rng.chance(200_000) { 0 } else { rng.between(500, MAX_TTL_MS) };
                FollowStep::SetLeases(LEASES.map(|id| (id, ttl_ms())).into())
            }
            _ => self.draw_changes(current, rng),
        }
    }

    /// Draws the next few changes, which may repeat staged ones and may end within a revision.
    fn draw_changes(&self, after: Revision, rng: &mut Rng) -> FollowStep {
        let mut rest = self.changes_after(after);
        if self.staged > 0 {
            rest = &rest[..rest.partition_point(|change| change.mod_revision == after.next())];
        }
        let (start, end) = (rng.index(self.staged + 1), (self.staged + 1 + rng.index(6)).min(rest.len()));
        let is_partial = rest.get(end).is_some_and(|next| next.mod_revision == rest[end - 1].mod_revision);
        let oldest = Revision(after.0.saturating_sub(rng.below(200)));
        FollowStep::Apply { after, changes: rest[start..end].to_vec(), is_partial, newest: NEWEST, oldest }
    }
}

// The rules.
impl Source {
    /// Applies a committed step to the model, and returns its expected outcome.
    pub(crate) fn on_step(&mut self, owner: u64, step: &FollowStep, model: &mut Model) -> Outcome {
        let is_stale = owner != self.owner && !matches!(step, FollowStep::Claim { .. });
        self.reached.extend(is_stale.then_some(Milestone::StaleOwner));
        if is_stale || self.stage == Some(Ended) || self.staged > 0 && *step == FollowStep::Enter(Sealed) {
            return Outcome::Failed(StoreError::OutOfStep);
        }
        match step {
            FollowStep::Claim { .. } => {
                self.reached.extend((self.staged > 0).then_some(Milestone::ClaimWithinRevision));
                (self.stage, self.owner, self.staged) = (self.stage.or(Some(Copying)), owner, 0);
            }
            FollowStep::Restart { revision } => {
                self.reached.extend((self.stage == Some(Following)).then_some(Milestone::SecondCopy));
                (self.stage, self.copied, self.staged) = (Some(Copying), 0, 0);
                self.leases.clear();
                self.advance(model, *revision);
            }
            FollowStep::Copy(pairs) => self.copied += pairs.len(),
            FollowStep::Apply { after, changes, is_partial, .. } => {
                let Some(last) = changes.last() else { return Outcome::Done };
                let is_resent = self.changes_after(*after)[..self.staged].contains(&changes[0]);
                self.reached.extend(is_resent.then_some(Milestone::ResentPart));
                self.advance(model, Revision(last.mod_revision.0 - u64::from(*is_partial)));
                let sent =
                    |change: &KeyValue| (change.mod_revision, &change.key) <= (last.mod_revision, &last.key);
                self.staged = self.changes_after(model.revision()).partition_point(sent);
            }
            FollowStep::SetLeases(ttls) => {
                for (id, ttl_ms) in ttls {
                    match *ttl_ms > 0 {
                        true => self.leases.insert(*id),
                        false => self.leases.remove(id),
                    };
                }
            }
            FollowStep::Enter(stage) => self.stage = Some(*stage),
        }
        Outcome::Done
    }

    fn advance(&self, model: &mut Model, revision: Revision) {
        let changes = self.changes_after(model.revision()).iter();
        changes
            .take_while(|change| change.mod_revision <= revision)
            .for_each(|change| model.mirror_change(change.clone()));
    }

    /// Returns whether the store must reject an ordinary write.
    pub(crate) fn rejects(&mut self, operation: &Operation) -> bool {
        let is_setting =
            matches!(operation, Operation::CloseSession { .. } | Operation::SetHistoryLimit { .. });
        let is_rejected = self.is_followed() && !is_setting;
        self.reached.extend(is_rejected.then_some(Milestone::RejectedWrite));
        is_rejected
    }

    /// Checks the state after an entry that began, continued or ended the following, and gives its leases to `model`.
    pub(crate) fn check_state(&mut self, state: &StateMachine, model: &mut Model) {
        let (index, now) = (state.index().0, state.cluster_time());
        let pairs = state.range(&Range::new(KeyRange::prefix(""))).expect("the store is small").pairs;
        let mut expected = model.pairs();
        if self.stage == Some(Copying) {
            expected.truncate(self.copied);
            self.copying_at.insert(index);
        }
        self.staged_at.extend((self.staged > 0).then_some(index));
        if pairs != expected || state.following().map(|following| following.stage) != self.stage {
            violated!(
                "a following store equals its source",
                "{:?} has {pairs:?}, not {expected:?}",
                state.following()
            );
        }
        for id in LEASES {
            let attached = Vec::from_iter(state.leases().keys(id));
            let named = Vec::from_iter(pairs.iter().filter(|pair| pair.lease == id).map(|pair| &pair.key));
            if attached != named {
                violated!(
                    "a lease has exactly the keys that name it",
                    "lease {id} has {attached:?}, not {named:?}"
                );
            }
        }
        self.leases.extend(pairs.iter().map(|pair| pair.lease).filter(|id| *id != LeaseId::NONE));
        if let Some(id) = self.leases.iter().find(|id| !state.leases().contains(**id)) {
            violated!("a following store expires no lease", "lease {id} is missing at {index}");
        }
        self.leases = state.leases().ids().collect();
        model.mirror_leases(self.leases.clone());
        let leases: Vec<_> = self.leases.iter().filter_map(|id| state.leases().get(*id)).collect();
        self.has_provisional_ttl = leases.iter().any(|lease| lease.ttl_ms > MAX_TTL_MS);
        self.reached
            .extend(leases.iter().any(|lease| lease.deadline < now).then_some(Milestone::OverdueLease));
        if self.stage == Some(Ended) {
            self.reached.insert(Milestone::End);
            if let Some(lease) = leases.iter().find(|lease| lease.deadline.0 != now.0 + lease.ttl_ms) {
                violated!("the end of a move restarts every TTL", "{lease:?} at {now:?}");
            }
        }
    }

    /// Records that a node has taken or received a snapshot at `index`.
    pub(crate) fn on_snapshot(&mut self, index: u64) {
        self.reached.extend(self.staged_at.contains(&index).then_some(Milestone::SnapshotWithinRevision));
    }

    /// Returns `false` if a read has seen an incomplete copy, or was rejected although the copy was complete from the
    /// log index `floor` onwards.
    pub(crate) fn allows(&self, asked: &Asked, floor: u64, result: &Result<Completion, Error>) -> bool {
        let stale = match asked {
            Asked::Get { stale, .. }
            | Asked::Scan { stale, .. }
            | Asked::Other(RequestBody::Range { stale, .. } | RequestBody::Read { stale, .. }) => {
                Some(*stale)
            }
            _ => None,
        };
        match result {
            Ok(response) => stale.is_none() || !self.copying_at.contains(&response.index.0),
            Err(Error::Store(StoreError::Following)) => {
                self.copying_at.last().is_some_and(|last| stale == Some(true) || floor <= *last)
            }
            Err(_) => true,
        }
    }
}
