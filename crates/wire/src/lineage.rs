//! Lineages, which show whether two logs belong to the same history.
//!
//! Raft identifies an entry by its index and term, because each term has only one leader. That
//! fails if a voter is put back from an old copy of its data directory. It then forgets its votes
//! and its entries, and can help a second majority to use the same terms for other entries. A log
//! that lacks committed entries can also overwrite them, and a snapshot does not show which entries
//! it was made from.
//!
//! Each leader therefore puts a random *nonce* into its first entry, and each log remembers where
//! its terms began and with which nonces, even after a compaction.
//!
//! ```text
//! lineage: list of (index u64 | term u64 | nonce u64)
//! ```

use super::layout::{UpTo, layout};
use kvstore_core::types::{LogIndex, Term};

/// The first cluster version in which nodes store and exchange their lineages and commit indexes.
pub const LINEAGE_VERSION: u32 = 5;

/// The number of terms that a lineage remembers. A node that has missed more elections than this
/// cannot be compared.
const MAX_TERMS: usize = 1024;

/// The first known entry of a term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TermStart {
    /// The index of the entry.
    pub index: LogIndex,
    /// The term of the entry.
    pub term: Term,
    /// The nonce of the term's leader, or 0 if it is unknown.
    pub nonce: u64,
}

/// The starts of the latest terms in a log, oldest first.
///
/// Invariant: the indexes and the terms both increase.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lineage {
    starts: Vec<TermStart>,
}

impl Lineage {
    /// Appends `start`, unless the lineage already reaches its term or its index. At the limit,
    /// forgets the oldest term.
    pub fn push(&mut self, start: TermStart) {
        if self.starts.last().is_some_and(|last| !precedes(last, &start)) {
            return;
        }
        if self.starts.len() == MAX_TERMS {
            self.starts.remove(0);
        }
        self.starts.push(start);
    }

    /// Forgets the terms that began after `index`.
    pub fn truncate_after(&mut self, index: LogIndex) {
        self.starts.retain(|start| start.index <= index);
    }

    /// Returns the start of the last term, or `None` if there is none.
    #[must_use]
    pub fn last(&self) -> Option<TermStart> {
        self.starts.last().copied()
    }

    /// Returns the lineage of only the last `terms` terms.
    #[must_use]
    pub fn latest(&self, terms: usize) -> Self {
        Self { starts: self.starts[self.starts.len().saturating_sub(terms)..].to_vec() }
    }

    /// Returns whether this log and `other` cannot both be part of one history, given that both are
    /// committed up to `committed`. A log that only lags, or that has other uncommitted entries from
    /// a deposed leader, has not diverged.
    pub fn has_diverged_from(&self, other: &Self, committed: LogIndex) -> bool {
        let had_two_leaders = |ours: &TermStart| {
            let theirs = other.starts.binary_search_by_key(&ours.term, |start| start.term);
            theirs.is_ok_and(|at| {
                let nonces = [ours.nonce, other.starts[at].nonce];
                !nonces.contains(&0) && nonces[0] != nonces[1]
            })
        };
        let terms = self.term_at(committed).zip(other.term_at(committed));
        terms.is_some_and(|(ours, theirs)| ours != theirs)
            || self.starts.iter().any(had_two_leaders)
    }

    /// Returns the term of the entry at `index`, or `None` if the lineage begins later.
    fn term_at(&self, index: LogIndex) -> Option<Term> {
        self.starts.iter().rfind(|start| start.index <= index).map(|start| start.term)
    }

    fn is_sound(&self) -> bool {
        self.starts.is_sorted_by(precedes)
    }
}

fn precedes(one: &TermStart, next: &TermStart) -> bool {
    one.index < next.index && one.term < next.term
}

layout! { struct TermStart { index, term, nonce } }
layout! { struct Lineage { starts: UpTo<MAX_TERMS> } if Lineage::is_sound, "lineage" }

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a lineage from the index, the term and the nonce of each start.
    fn lineage(starts: impl IntoIterator<Item = (u64, u64, u64)>) -> Lineage {
        let mut lineage = Lineage::default();
        for (index, term, nonce) in starts {
            lineage.push(TermStart { index: LogIndex(index), term: Term(term), nonce });
        }
        lineage
    }

    fn have_diverged(one: &Lineage, other: &Lineage, committed: u64) -> bool {
        let result = one.has_diverged_from(other, LogIndex(committed));
        assert_eq!(result, other.has_diverged_from(one, LogIndex(committed)));
        result
    }

    #[test]
    fn other_terms_count_only_where_both_logs_are_committed() {
        let deposed = lineage([(2, 1, 11), (7, 2, 22)]);
        let current = lineage([(2, 1, 11), (5, 3, 33)]);
        assert!(!have_diverged(&deposed, &current, 4));
        assert!(have_diverged(&deposed, &current, 5));
    }

    #[test]
    fn term_with_two_nonces_is_a_divergence_unless_one_is_unknown() {
        let first = lineage([(2, 1, 11), (5, 2, 22)]);
        assert!(have_diverged(&first, &lineage([(2, 1, 11), (5, 2, 23)]), 0));
        assert!(!have_diverged(&first, &lineage([(9, 2, 0)]), 20));
    }

    #[test]
    fn lineage_keeps_the_latest_terms_and_proves_nothing_about_earlier_ones() {
        let long = lineage((1..=2000).map(|term| (term * 10, term, term)));
        assert_eq!((long.starts.len(), long.term_at(LogIndex(20_000))), (1024, Some(Term(2000))));
        assert!(!have_diverged(&long, &lineage([(10, 1, 1)]), 500));
    }
}
