//! Decides whose copy of etcd's data a new cluster imports. Every member reaches the same choice
//! from the same [`Summary`] of each member, without any I/O.
//!
//! The copy must be *confirmed* by a majority of the members, because etcd's database has no
//! checksums. It must also be *complete*, with every acknowledged write: etcd acknowledges a write
//! once that is in its log, but stores it in its database up to 100 ms later.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use kvstore_core::types::{NodeId, Revision};
use kvstore_wire::layout;

use super::etcd_files::{LogPositions, RERUN_ETCD, check_quota};

/// Describes one member's copy of etcd's data.
#[derive(Clone, Default)]
pub(super) struct Summary {
    pub(super) id: NodeId,
    pub(super) address: String,
    pub(super) is_voter: bool,
    pub(super) has_corrupt_alarm: bool,
    pub(super) log: LogPositions,
    pub(super) revision: Revision,
    /// The digest of this copy's key-value pairs at each revision that any member has reached, or
    /// `None` if this copy's history lacks that revision.
    pub(super) key_digests: BTreeMap<Revision, Option<u64>>,
    /// The digest of the leases and of the users' permissions.
    pub(super) table_digest: u64,
    /// The digest of all that this member would import, including the member list.
    pub(super) digest: u64,
    /// The quota that this copy needs, in bytes.
    pub(super) needed_bytes: u64,
    /// The quota that this member allows, in bytes.
    pub(super) quota_bytes: u64,
}

layout! {
    struct Summary {
        id, address, is_voter, has_corrupt_alarm, log, revision, key_digests, table_digest, digest,
        needed_bytes, quota_bytes
    }
}

/// The result of a successful comparison.
pub(super) struct Choice {
    /// The members that write the chosen data to their stores. All others receive it from the
    /// leader.
    pub(super) importers: Vec<NodeId>,
    /// The addresses of the members whose data is wrong, or too old to compare.
    pub(super) unconfirmed: Vec<String>,
}

/// Compares the summaries of `all` members. Returns `None` while one of them has yet to report its
/// digest for another member's revision.
///
/// # Errors
/// Fails if no copy is both confirmed and complete, or if the chosen one does not fit some member.
pub(super) fn compare(all: &[&Summary]) -> Result<Option<Choice>> {
    if !all.iter().all(|one| all.iter().all(|other| one.key_digests.contains_key(&other.revision)))
    {
        return Ok(None);
    }
    // Leave out the members whose data a majority contradicts. They must not dispute the later
    // writes that only some members have.
    let plausible = Vec::from_iter(all.iter().filter(|one| !one.is_overruled(all)));
    let (confirmed, unconfirmed): (Vec<&Summary>, _) = all.iter().partition(|one| {
        one.matches_majority(all)
            && plausible.iter().all(|other| one.agrees_with(other))
            && !one.is_overruled(all)
    });
    let unconfirmed = Vec::from_iter(unconfirmed.iter().map(|one| one.address.clone()));
    ensure!(
        all.iter().any(|one| one.is_complete(all)),
        "etcd's databases may lack acknowledged writes, for example because it was not stopped \
         cleanly. {RERUN_ETCD}"
    );
    let usable = confirmed.iter().filter(|one| one.is_complete(all));
    // The hashes of passwords were not compared, so prefer the copy that is identical, including
    // those hashes, on the most members.
    let copies = |one: &Summary| all.iter().filter(|other| other.digest == one.digest).count();
    let chosen = usable
        .max_by_key(|one| (copies(one), one.log.applied, Reverse(one.id)))
        .with_context(|| {
            format!(
                "etcd's members differ or lag far behind, and no majority confirms the data at {}. \
                 {RERUN_ETCD}. Alternatively, if that has not helped, start only the member whose \
                 data you trust, with `--force-new-cluster`",
                unconfirmed.join(" or ")
            )
        })?;
    for one in all {
        check_quota(chosen.needed_bytes, one.quota_bytes)
            .with_context(|| format!("on the member at {}", one.address))?;
    }
    // The voters that have the chosen data import it, and learners wait to receive it from the
    // leader. A learner imports it only if no voter has it, because only a voter can pass the data
    // on.
    let voters = all.iter().filter(|one| one.is_voter && one.digest == chosen.digest);
    let mut importers = Vec::from_iter(voters.map(|one| one.id));
    if importers.is_empty() {
        importers.push(chosen.id);
    }
    Ok(Some(Choice { importers, unconfirmed }))
}

impl Summary {
    /// Returns whether a majority has the same key-value pairs as this copy at some revision. If
    /// etcd has a `CORRUPT` alarm and no member is contradicted by a majority, the corruption may
    /// be in the last writes. Only this copy's latest revision counts then.
    fn matches_majority(&self, all: &[&Self]) -> bool {
        let has_alarm = all.iter().any(|one| one.has_corrupt_alarm)
            && !all.iter().any(|one| one.is_overruled(all));
        all.iter().map(|one| if has_alarm { self.revision } else { one.revision }).any(|revision| {
            let ours = self.key_digests[&revision];
            ours.is_some() && is_majority(all, |one| one.key_digests[&revision] == ours)
        })
    }

    /// Returns whether a majority contradicts this copy, and agrees on another one.
    fn is_overruled(&self, all: &[&Self]) -> bool {
        let mut opponents = all.iter().filter(|other| !other.agrees_with(self));
        opponents
            .any(|other| is_majority(all, |one| one.agrees_with(other) && !one.agrees_with(self)))
    }

    /// Returns whether the two copies are equal, as far as they can be compared.
    ///
    /// Members stop at different entries, so the key-value pairs are compared at the lower
    /// revision. Leases and users have no history, so they can be compared only if none has changed
    /// between the two members' applied indexes.
    fn agrees_with(&self, other: &Self) -> bool {
        let ours = self.log;
        let theirs = other.log;
        let revision = self.revision.min(other.revision);
        let index = ours.applied.min(theirs.applied);
        let key_digests = self.key_digests[&revision].zip(other.key_digests[&revision]);
        key_digests.is_none_or(|(ours, theirs)| ours == theirs)
            && (self.table_digest == other.table_digest
                || ours.last_table_change.max(theirs.last_table_change) > index)
            && (self.revision == other.revision
                || ours.last_committed_change.max(theirs.last_committed_change) > index)
    }

    /// Returns whether the logs of `all` members prove that this copy has every acknowledged write.
    ///
    /// A write is acknowledged only after a leader has committed it, and a leader that stops
    /// cleanly records its commit index. A commit can thus be unrecorded only if the entry is in
    /// the log of a killed member, and in the logs of a majority. Exactly half of the voters count
    /// as a majority here, because they may have been one before the last change of members.
    fn is_complete(&self, all: &[&Self]) -> bool {
        let voters = all.iter().filter(|one| one.is_voter);
        let ahead =
            Vec::from_iter(voters.clone().filter(|one| one.log.last_change > self.log.applied));
        let may_be_committed =
            2 * ahead.len() >= voters.count() && ahead.iter().any(|one| one.log.was_killed);
        !may_be_committed && all.iter().all(|one| one.log.last_committed_change <= self.log.applied)
    }
}

fn is_majority(all: &[&Summary], condition: impl Fn(&Summary) -> bool) -> bool {
    2 * all.iter().filter(|one| condition(one)).count() > all.len()
}
