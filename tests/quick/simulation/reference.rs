//! The reference state: the committed history applied to both a state machine and a simple model.
//!
//! The model is only a list of versions for each key, without sessions, trees or digests. The state
//! machine decides which writes took effect, and the model computes their expected outcomes. A
//! second model ([`Model`]) adds key metadata, transactions and leases.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvstore_core::types::{ClientId, Revision, Sequence};
use kvstore_protocol::client::{
    Command, MAX_MISMATCH_BYTES, Operation, Outcome, StoreError, Write,
};
use kvstore_store::{Applied, SessionLimits, StateMachine};
use kvstore_wire::entry::{Entry, Payload};

use super::checker::violated;
use super::coordination::Model;
use super::users::UserModel;

/// A write that was applied. This includes a compare-and-set that did not match.
#[derive(Clone, Debug)]
pub(crate) struct Effect {
    pub(crate) index: u64,
    pub(crate) outcome: Outcome,
    pub(crate) operation: Operation,
}

/// The state at every index of the committed history.
pub(crate) struct Reference {
    state: StateMachine,
    digests: Vec<u64>,
    /// The [`backup_digest`] after each entry.
    backup_digests: Vec<u64>,
    /// The model's store revision after each entry.
    revisions: Vec<Revision>,
    versions: BTreeMap<Bytes, Vec<(u64, Option<Bytes>)>>,
    effects: BTreeMap<(ClientId, Sequence), Effect>,
    model: Model,
    users: UserModel,
    /// The number of writes that the quota has rejected.
    pub(crate) quota_rejections: u64,
}

impl Reference {
    pub(crate) fn new(limits: SessionLimits) -> Self {
        let state = StateMachine::new(limits);
        let digests = vec![state.digest()];
        Self {
            backup_digests: vec![backup_digest(&state)],
            state,
            digests,
            revisions: vec![Revision::FIRST],
            versions: BTreeMap::new(),
            effects: BTreeMap::new(),
            model: Model::default(),
            users: UserModel::new(),
            quota_rejections: 0,
        }
    }

    /// Returns the digest of the state after the entry at `index`.
    pub(crate) fn digest_at(&self, index: u64) -> u64 {
        self.digests[index as usize]
    }

    /// Returns the [`backup_digest`] of the state after the entry at `index`.
    pub(crate) fn backup_digest_at(&self, index: u64) -> u64 {
        self.backup_digests[index as usize]
    }

    /// Returns the store revision after the entry at `index`.
    pub(crate) fn revision_at(&self, index: u64) -> Revision {
        self.revisions[index as usize]
    }

    /// Returns the index of the entry that created `revision`, or 0 for the first revision.
    pub(crate) fn index_of(&self, revision: Revision) -> u64 {
        self.revisions.partition_point(|earlier| *earlier < revision) as u64
    }

    /// Returns whether any session limit is reached or nearly reached.
    pub(crate) fn is_near_limits(&self) -> bool {
        let slack = |name: &str| if name.ends_with("_bytes") { 4_096 } else { 8 };
        self.state
            .resources()
            .iter()
            .any(|resource| resource.used + slack(&resource.name) >= resource.limit)
    }

    /// Returns the latest committed index.
    pub(crate) fn index(&self) -> u64 {
        self.state.index().0
    }

    pub(crate) fn model(&self) -> &Model {
        &self.model
    }

    pub(crate) fn users(&self) -> &UserModel {
        &self.users
    }

    /// Returns all applied writes by id.
    pub(crate) fn effects(&self) -> &BTreeMap<(ClientId, Sequence), Effect> {
        &self.effects
    }

    /// Applies the next committed entry and checks its outcome against the model.
    pub(crate) fn apply(&mut self, entry: &Entry) {
        let live_bytes = self.state.live_bytes();
        if let Some((write, outcome)) = apply(&mut self.state, entry) {
            self.take_effect(entry.index.0, write, outcome);
        }
        if self.state.live_bytes() > live_bytes.max(self.state.max_live_bytes()) {
            violated!(
                "data never grows beyond the quota",
                "it has {} bytes",
                self.state.live_bytes()
            );
        }
        self.model.follow(&self.state, entry);
        self.users.follow(entry);
        let revision = self.model.revision();
        if self.state.revision() != revision {
            violated!(
                "each change adds one revision",
                "expected revision {revision}: {:?}",
                self.state
            );
        }
        self.revisions.push(revision);
        self.digests.push(self.state.digest());
        self.backup_digests.push(backup_digest(&self.state));
    }

    /// Applies a write to the model.
    fn take_effect(&mut self, index: u64, write: Write, outcome: Outcome) {
        let Write { client, sequence, operation, .. } = write;
        let current = operation.key().and_then(|key| self.value_at(key, index)).cloned();
        let (expected, new) = match &operation {
            _ if self.is_rightly_rejected_for_space(&operation, &outcome) => {
                self.quota_rejections += 1;
                (outcome.clone(), None)
            }
            Operation::Put { value, .. } => (Outcome::Done, Some(Some(value.clone()))),
            Operation::Delete { .. } if current.is_none() => (Outcome::NotFound, None),
            Operation::Delete { .. } => (Outcome::Done, Some(None)),
            Operation::CompareAndSet { expected, new, .. } if current == *expected => {
                (Outcome::Done, Some(Some(new.clone())))
            }
            Operation::CompareAndSet { .. } => (mismatch(current), None),
            Operation::Add { amount, .. } => {
                let text = String::from_utf8_lossy(current.as_deref().unwrap_or(b"0"));
                let sum = text.parse::<i64>().expect("only additions write the counter") + amount;
                (Outcome::Sum(sum), Some(Some(sum.to_string().into())))
            }
            // Clients of this workload close their own sessions only.
            Operation::CloseSession { .. } => (Outcome::Done, None),
            Operation::ChangeUsers(change) => (self.users.change(change), None),
            other => (self.model.write(other, &outcome, &self.state), None),
        };
        if outcome != expected {
            violated!(
                "write outcomes match the model",
                "{operation:?} at {index} had the outcome {outcome:?}, not {expected:?}"
            );
        }
        if let (Some(key), Some(value)) = (operation.key(), new) {
            self.model.set(key.clone(), value.clone());
            self.versions.entry(key.clone()).or_default().push((index, value));
        }
        let effect = Effect { index, outcome, operation };
        if let Some(first) = self.effects.insert((client.clone(), sequence), effect) {
            violated!(
                "a write is applied once",
                "{client} {sequence} at {} and again at {index}",
                first.index
            );
        }
    }

    /// Returns whether `outcome` is a rejection because of the quota, and `operation` may indeed
    /// not have fitted.
    fn is_rightly_rejected_for_space(&self, operation: &Operation, outcome: &Outcome) -> bool {
        /// More than a key or a lease counts besides its bytes.
        const OVERHEAD_BYTES: usize = 256;
        let count = match operation {
            Operation::Put { .. }
            | Operation::CompareAndSet { .. }
            | Operation::Add { .. }
            | Operation::GrantLease { .. } => 1,
            // A key with a TTL also has a lease.
            Operation::SetTtl { .. } => 2,
            Operation::Txn(txn) => 2 * txn.item_count(),
            _ => return false,
        };
        // A lease keeps a second copy of its keys.
        let most_bytes = (2 * operation.payload_bytes() + OVERHEAD_BYTES * count) as u64;
        let quota_bytes = self.state.quota_bytes();
        match outcome {
            Outcome::Failed(StoreError::QuotaExceeded { .. }) => {
                self.state.live_bytes() + most_bytes > self.state.max_live_bytes()
            }
            // A client that has a lease may not take the last free one.
            Outcome::Failed(StoreError::TooManyLeases { .. }) => {
                ((self.state.leases().len() + 2) * OVERHEAD_BYTES) as u64 > quota_bytes / 2
            }
            _ => false,
        }
    }

    /// Returns the value of a key after the entry at `index`.
    pub(crate) fn value_at(&self, key: &Bytes, index: u64) -> Option<&Bytes> {
        let versions = self.versions.get(key)?;
        let count = versions.partition_point(|(since, _)| *since <= index);
        versions[..count].last().and_then(|(_, value)| value.as_ref())
    }

    /// Returns the first `limit` pairs with `prefix` at `index`, and whether there are more.
    pub(crate) fn pairs_at(
        &self,
        prefix: &Bytes,
        limit: u32,
        index: u64,
    ) -> (Vec<(Bytes, Bytes)>, bool) {
        let of_prefix = self.versions.keys().filter(|key| key.starts_with(prefix));
        let pair = |key: &Bytes| Some((key.clone(), self.value_at(key, index)?.clone()));
        let mut pairs: Vec<_> = of_prefix.filter_map(pair).collect();
        let more = pairs.len() > limit as usize;
        pairs.truncate(limit as usize);
        (pairs, more)
    }
}

/// Returns a digest of the pairs, of the ids of the leases, and of whether authentication is on.
pub(crate) fn backup_digest(state: &StateMachine) -> u64 {
    let pairs = state.hash_at(Revision(0), &mut 0).expect("the current revision can be read");
    let leases = state.leases().ids().fold(0, |sum, id| id.0.wrapping_add(sum));
    pairs ^ leases.cast_unsigned() ^ u64::from(state.users().is_enabled())
}

/// Applies an entry. Returns its write and outcome, unless it is not a write, a duplicate, or
/// rejected.
pub(crate) fn apply(state: &mut StateMachine, entry: &Entry) -> Option<(Write, Outcome)> {
    let index = entry.index;
    let Payload::Command(command) = &entry.payload else {
        match &entry.payload {
            Payload::Configuration(next) => state.apply_configuration(index, entry.timestamp, next),
            _ => state.begin_term(index, entry.timestamp, entry.term),
        }
        return None;
    };
    let command = Command::decode(command.clone()).expect("committed commands can be read");
    match (command.as_write().cloned(), state.apply_fully(index, entry.timestamp, command)) {
        (Some(write), Applied::Written { outcome, cached: false, .. }) => Some((write, outcome)),
        _ => None,
    }
}

fn mismatch(current: Option<Bytes>) -> Outcome {
    let truncated = current.as_ref().is_some_and(|value| value.len() > MAX_MISMATCH_BYTES);
    let current = current.map(|value| value.slice(..value.len().min(MAX_MISMATCH_BYTES)));
    Outcome::Mismatch { current, truncated }
}
