//! The in-memory log: `log[]`, `commitIndex` and `lastApplied` in Figure 2 of the Raft paper.

use std::collections::VecDeque;

use super::membership::{Voters, may_follow};
use crate::types::{ClusterTime, LogIndex, Term};
use crate::wire::entry::{Configuration, Entry, Member, Payload};

/// The log entries after `base`, which is either index 0 or an entry covered by a snapshot.
///
/// Invariants, asserted wherever they could break:
/// 1. Entries are contiguous, starting at the index after `base`.
/// 2. Terms and timestamps never decrease from one entry to the next.
/// 3. `base` ≤ `applied` ≤ `committed` ≤ last index.
/// 4. An entry at or below `committed` is never changed or truncated.
/// 5. `stable` ≤ last index, and all entries up to `stable` are on this node's disk.
/// 6. `held_bytes` is the size of all entries, and `uncommitted_bytes` that of the entries above `committed`.
/// 7. `configured_at` lists the index of every configuration entry, and `voters` matches the latest one.
#[derive(Clone, Debug)]
pub struct Log {
    entries: VecDeque<Entry>,
    base: Position,
    base_timestamp: ClusterTime,
    committed: LogIndex,
    applied: LogIndex,
    stable: LogIndex,
    held_bytes: usize,
    uncommitted_bytes: usize,
    /// The configuration in effect at `base`. `base_configured_at` is the index of its entry, or of the
    /// snapshot that it came from.
    base_configuration: Option<Configuration>,
    base_configured_at: LogIndex,
    configured_at: Vec<LogIndex>,
    voters: Voters,
    /// Incremented whenever a configuration is appended, truncated or committed.
    configuration_version: u64,
    /// Entries that were discarded when a snapshot replaced the log. They are freed gradually, so that the
    /// event loop does not stall.
    discarded: VecDeque<Entry>,
}

/// An entry's index and term. By the Log Matching Property (section 5.3), two logs that share a position are
/// identical up to that position.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// Index of the entry.
    pub index: LogIndex,
    /// Term of the entry.
    pub term: Term,
}

/// The reason that a leader's entries were not appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mismatch {
    /// The log has no entry that matches `prev`, the position just before the leader's new entries. The
    /// leader should retry from `hint` or earlier.
    Conflict {
        /// The highest local position that could match the leader's log.
        hint: Position,
    },
    /// The entries would change committed entries or break a log invariant, so the sender is violating the
    /// protocol.
    Contradiction,
}

impl Log {
    /// Builds a log from the entries that storage recovered. The commit index starts at 0.
    ///
    /// # Panics
    /// If the entries are not contiguous from index 1 or their terms decrease. Storage rules out both.
    #[must_use]
    pub fn recover(entries: Vec<Entry>) -> Self {
        Self::recover_after(Position::default(), ClusterTime::ZERO, None, entries)
    }

    /// Builds a log from a snapshot and the entries that follow it. `base` is the snapshot's last entry;
    /// everything up to it counts as committed and applied.
    ///
    /// # Panics
    /// If the entries are not contiguous after `base` or their terms decrease.
    #[must_use]
    pub fn recover_after(
        base: Position,
        base_timestamp: ClusterTime,
        base_configuration: Option<Configuration>,
        entries: Vec<Entry>,
    ) -> Self {
        let mut log = Self {
            entries: VecDeque::with_capacity(entries.len()),
            base,
            base_timestamp,
            committed: base.index,
            applied: base.index,
            stable: base.index,
            held_bytes: 0,
            uncommitted_bytes: 0,
            voters: Voters::of(base_configuration.as_ref()),
            base_configuration,
            base_configured_at: base.index,
            configured_at: Vec::new(),
            configuration_version: 0,
            discarded: VecDeque::new(),
        };
        for entry in entries {
            log.append(entry);
        }
        log.stable = log.last_index();
        log
    }

    /// Frees one entry and returns its size in bytes. Entries discarded by `reset` are freed first, then the
    /// oldest log entry if its index is at most `upto`. Returns `None` if there is nothing to free.
    ///
    /// # Panics
    /// If `upto` is beyond the applied index or the durable index.
    pub fn compact_one(&mut self, upto: LogIndex) -> Option<usize> {
        assert!(
            upto <= self.applied.min(self.stable),
            "cannot compact to {upto}, which is not both durable and applied (applied index {})",
            self.applied
        );
        if let Some(entry) = self.discarded.pop_front() {
            return Some(entry.encoded().len());
        }
        let entry = self.entries.pop_front_if(|entry| entry.index <= upto)?;
        let bytes = entry.encoded().len();
        self.held_bytes -= bytes;
        (self.base, self.base_timestamp) =
            (Position { index: entry.index, term: entry.term }, entry.timestamp);
        if let Payload::Configuration(configuration) = entry.payload {
            self.base_configuration = Some(configuration);
            self.base_configured_at = self.configured_at.remove(0);
        }
        Some(bytes)
    }

    /// Discards all entries and restarts the log after a snapshot whose last entry is `base`.
    ///
    /// # Panics
    /// If `base` is already committed, in which case the snapshot is not needed.
    pub fn reset(&mut self, base: Position, base_timestamp: ClusterTime, configuration: Configuration) {
        assert!(
            base.index > self.committed,
            "snapshot index {} is not beyond commit index {}",
            base.index,
            self.committed
        );
        let discarded = std::mem::take(&mut self.entries);
        let recovered = Self::recover_after(base, base_timestamp, Some(configuration), Vec::new());
        let before = std::mem::replace(self, recovered);
        self.configuration_version = before.configuration_version + 1;
        // Merge the two queues of discarded entries. There may be millions of entries, so move the shorter
        // queue into the longer one.
        let mut both = [before.discarded, discarded];
        both.sort_by_key(VecDeque::len);
        let [fewer, more] = both;
        self.discarded = more;
        self.discarded.extend(fewer);
    }

    /// Returns the latest configuration, which is in effect even if uncommitted. Returns `None` before the
    /// log has its first entry.
    #[must_use]
    pub fn configuration(&self) -> Option<&Configuration> {
        self.configuration_at(self.last_index())
    }

    /// Returns the configuration in effect at `index`, which must not be below the last compacted index.
    #[must_use]
    pub fn configuration_at(&self, index: LogIndex) -> Option<&Configuration> {
        let last = self.configured_at.iter().rev().find(|at| **at <= index);
        last.map_or(self.base_configuration.as_ref(), |at| self.configuration_of(*at))
    }

    fn configuration_of(&self, index: LogIndex) -> Option<&Configuration> {
        match &self.entry(index)?.payload {
            Payload::Configuration(configuration) => Some(configuration),
            _ => None,
        }
    }

    /// Returns the index of the latest configuration's entry, or of the snapshot that it came from.
    #[must_use]
    pub fn configured_at(&self) -> LogIndex {
        self.configured_by(self.last_index())
    }

    /// Returns the index of the entry or snapshot that holds the configuration in effect at `index`.
    #[must_use]
    pub fn configured_by(&self, index: LogIndex) -> LogIndex {
        self.configured_at.iter().rev().find(|at| **at <= index).copied().unwrap_or(self.base_configured_at)
    }

    /// Returns the voters of the latest configuration.
    #[must_use]
    pub fn voters(&self) -> &Voters {
        &self.voters
    }

    /// Returns whether the latest configuration is not yet known to be committed.
    #[must_use]
    pub fn has_uncommitted_configuration(&self) -> bool {
        self.configured_at.last().is_some_and(|at| *at > self.committed)
    }

    /// Returns the latest committed configuration, followed by all later ones.
    pub fn configurations(&self) -> impl Iterator<Item = &Configuration> {
        let later = self.configured_at.iter().filter(|at| **at > self.committed);
        self.configuration_at(self.committed)
            .into_iter()
            .chain(later.filter_map(|at| self.configuration_of(*at)))
    }

    /// Returns every configuration that is still in memory, oldest first. The history is complete if the log
    /// has never been compacted, that is, if its [base](Log::base) is at index 0.
    pub fn configuration_history(&self) -> impl Iterator<Item = &Configuration> {
        self.indexed_configurations().map(|(_, configuration)| configuration)
    }

    /// Returns every configuration that is [still in memory](Log::configuration_history), each with the index
    /// of its entry. A configuration whose entry has been compacted gets the last compacted index.
    pub fn indexed_configurations(&self) -> impl Iterator<Item = (LogIndex, &Configuration)> {
        let indexes = [self.base().index].into_iter().chain(self.configured_at.iter().copied());
        indexes.filter_map(|index| Some((index, self.configuration_at(index)?)))
    }

    /// Returns the members of the [committed and later configurations](Log::configurations), sorted and
    /// without duplicates.
    #[must_use]
    pub fn members(&self) -> Vec<Member> {
        let mut members: Vec<Member> = self.configurations().flat_map(Configuration::members).collect();
        members.sort_unstable();
        members.dedup();
        members
    }

    /// Returns a counter that increases whenever [`Log::configurations`] changes.
    #[must_use]
    pub fn configuration_version(&self) -> u64 {
        self.configuration_version
    }

    fn on_configured(&mut self) {
        self.voters = Voters::of(self.configuration());
        self.configuration_version += 1;
    }

    /// Returns whether entries that were discarded when a snapshot replaced the log are still waiting to be
    /// freed.
    #[must_use]
    pub fn has_discarded(&self) -> bool {
        !self.discarded.is_empty()
    }

    /// Returns the total encoded size of the entries in the log.
    #[must_use]
    pub fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    /// Returns the log's base: the position of the last compacted entry, or index 0 if nothing is compacted.
    #[must_use]
    pub fn base(&self) -> Position {
        self.base
    }

    /// Returns the timestamp of the entry at `index`, or `None` if `index` is below the last compacted entry
    /// or beyond the end of the log.
    #[must_use]
    pub fn timestamp_at(&self, index: LogIndex) -> Option<ClusterTime> {
        if index == self.base.index {
            return Some(self.base_timestamp);
        }
        self.entry(index).map(|entry| entry.timestamp)
    }

    /// Returns the position of the last entry, even if that entry has been compacted. It is index 0 for a new
    /// log.
    #[must_use]
    pub fn last(&self) -> Position {
        let last = self.entries.back();
        last.map_or(self.base, |entry| Position { index: entry.index, term: entry.term })
    }

    /// Returns the index of the last entry, even if that entry has been compacted. It is 0 for a new log.
    #[must_use]
    pub fn last_index(&self) -> LogIndex {
        self.last().index
    }

    /// Returns the index of the first entry in memory or, if there is none, of the next entry to be appended.
    #[must_use]
    pub fn first_index(&self) -> LogIndex {
        self.base.index.next()
    }

    /// Returns the timestamp of the last entry, even if that entry has been compacted.
    #[must_use]
    pub fn last_timestamp(&self) -> ClusterTime {
        self.entries.back().map_or(self.base_timestamp, |entry| entry.timestamp)
    }

    /// Returns the highest index known to be committed.
    #[must_use]
    pub fn committed(&self) -> LogIndex {
        self.committed
    }

    /// Returns the highest index handed to the state machine.
    #[must_use]
    pub fn applied(&self) -> LogIndex {
        self.applied
    }

    /// Returns the highest index that is durable on this node's disk.
    #[must_use]
    pub fn stable(&self) -> LogIndex {
        self.stable
    }

    /// Returns the total encoded size of the uncommitted entries.
    #[must_use]
    pub fn uncommitted_bytes(&self) -> usize {
        self.uncommitted_bytes
    }

    /// Returns the entry at `index`, if it is in memory.
    #[must_use]
    pub fn entry(&self, index: LogIndex) -> Option<&Entry> {
        let offset = index.0.checked_sub(self.first_index().0)?;
        self.entries.get(usize::try_from(offset).ok()?)
    }

    /// Returns the term of the entry at `index`, or `None` if `index` is below the last compacted entry or
    /// beyond the end of the log. Returning term 0 instead could make two missing entries appear to match.
    #[must_use]
    pub fn term_at(&self, index: LogIndex) -> Option<Term> {
        if index == self.base.index {
            return Some(self.base.term);
        }
        self.entry(index).map(|entry| entry.term)
    }

    /// Returns whether the "candidate's log is at least as up-to-date as receiver's log" (sections 5.2 and
    /// 5.4.1). The last terms are compared first, then the lengths.
    #[must_use]
    pub fn is_up_to_date(&self, candidate: Position) -> bool {
        let local = self.last();
        (candidate.term, candidate.index) >= (local.term, local.index)
    }

    /// Appends an entry to the end of the log.
    ///
    /// # Panics
    /// If the entry does not have the next index, or its term or timestamp is lower than the last entry's.
    pub fn append(&mut self, entry: Entry) {
        let last = self.last();
        assert_eq!(
            entry.index,
            last.index.next(),
            "entry {} cannot follow entry {}",
            entry.index,
            last.index
        );
        assert!(
            entry.term >= last.term,
            "an entry of term {} cannot follow one of term {}",
            entry.term,
            last.term
        );
        assert!(
            entry.timestamp >= self.last_timestamp(),
            "the timestamp of entry {} is lower than that of the previous entry",
            entry.index
        );
        self.held_bytes += entry.encoded().len();
        self.uncommitted_bytes += entry.encoded().len();
        let is_configuration = matches!(entry.payload, Payload::Configuration(_));
        self.entries.push_back(entry);
        if is_configuration {
            self.configured_at.push(self.last_index());
            self.on_configured();
        }
    }

    /// Performs receiver steps 2 to 4 of AppendEntries (Figure 2): checks that the log contains `prev`,
    /// truncates conflicting entries and appends the new ones. Returns the match index, which is the index of
    /// `prev` plus the number of entries.
    ///
    /// `entries` must be contiguous after `prev`, which the decoder guarantees.
    pub fn splice(&mut self, prev: Position, entries: Vec<Entry>) -> Result<LogIndex, Mismatch> {
        let match_index = prev.index.plus(entries.len() as u64);
        if prev.index >= self.base.index && self.term_at(prev.index) != Some(prev.term) {
            if prev.index <= self.committed {
                return Err(Mismatch::Contradiction);
            }
            return Err(Mismatch::Conflict { hint: self.last_possible_match(prev) });
        }
        // "If an existing entry conflicts with a new one (same index but different terms), delete the
        // existing entry and all that follow it". Truncate only on a conflict: a delayed or empty message
        // must not shorten the log.
        let is_new =
            |entry: &Entry| entry.index > self.base.index && self.term_at(entry.index) != Some(entry.term);
        let Some(first_new) = entries.iter().position(is_new) else { return Ok(match_index) };
        let new = &entries[first_new..];
        if !self.may_replace_from(new) {
            return Err(Mismatch::Contradiction);
        }
        self.truncate_from(new[0].index);
        entries.into_iter().skip(first_new).for_each(|entry| self.append(entry));
        Ok(match_index)
    }

    /// Returns whether `new` can replace the end of the log without changing a committed entry, lowering a
    /// term or timestamp, or making an invalid configuration change. This check keeps input from the network
    /// from triggering the assertions in `append`.
    fn may_replace_from(&self, new: &[Entry]) -> bool {
        let first = &new[0];
        let before = first.index.prev();
        let mut timestamp = self.timestamp_at(before).unwrap_or(ClusterTime::ZERO);
        let timestamps_rise = new.iter().all(|entry| {
            let rises = entry.timestamp >= timestamp;
            timestamp = entry.timestamp;
            rises
        });
        let mut configuration = self.configuration_at(before);
        let members_change_by_steps = new.iter().all(|entry| match &entry.payload {
            Payload::Configuration(next) => {
                let before = configuration.replace(next);
                before.is_none_or(|before| may_follow(before, next))
            }
            _ => entry.index != LogIndex(1),
        });
        let term_rises = self.term_at(before).is_some_and(|term| first.term >= term);
        first.index > self.committed && term_rises && timestamps_rise && members_change_by_steps
    }

    fn truncate_from(&mut self, index: LogIndex) {
        assert!(index > self.committed, "cannot truncate entry {index} with commit index {}", self.committed);
        while self.last_index() >= index {
            let removed = self.entries.pop_back().expect("entries above the base are in memory");
            self.held_bytes -= removed.encoded().len();
            self.uncommitted_bytes -= removed.encoded().len();
        }
        if self.configured_at.last().is_some_and(|at| *at >= index) {
            self.configured_at.retain(|at| *at < index);
            self.on_configured();
        }
        self.stable = self.stable.min(self.last_index());
    }

    /// Returns the highest local position whose index and term are both at most those of `other`. No later
    /// local entry can match the log that contains `other`: that entry is either beyond `other`, or has a
    /// higher term than any entry up to `other`. Skipping those entries lets the leader find the match with
    /// one round trip per term instead of one per entry (end of section 5.3).
    #[must_use]
    pub fn last_possible_match(&self, other: Position) -> Position {
        let mut index = other.index.min(self.last_index());
        while index > self.base.index {
            match self.term_at(index) {
                Some(term) if term <= other.term => return Position { index, term },
                _ => index = index.prev(),
            }
        }
        self.base
    }

    /// Returns the entries starting at `from`, up to `max_bytes` in total. The first entry is included even
    /// if it is larger.
    #[must_use]
    pub fn entries_from(&self, from: LogIndex, max_bytes: usize) -> Vec<Entry> {
        let start = from.0.saturating_sub(self.first_index().0);
        let start = usize::try_from(start).unwrap_or(usize::MAX).min(self.entries.len());
        let mut bytes = 0;
        let fits = |entry: &&Entry| {
            let first = bytes == 0;
            bytes += entry.encoded().len();
            first || bytes <= max_bytes
        };
        // Count first, so that the vector is allocated only once.
        let count = self.entries.range(start..).take_while(fits).count();
        self.entries.range(start..start + count).cloned().collect()
    }

    /// Raises the commit index to `index`. A lower `index` is ignored.
    ///
    /// # Panics
    /// If `index` is beyond the last entry.
    pub fn commit_to(&mut self, index: LogIndex) {
        assert!(
            index <= self.last_index(),
            "cannot commit {index}, which is beyond last index {}",
            self.last_index()
        );
        if self.configured_at.iter().any(|at| *at > self.committed && *at <= index) {
            self.configuration_version += 1;
        }
        if index <= self.committed {
            return;
        }
        // Update `uncommitted_bytes` by summing either the newly committed entries or the still uncommitted
        // ones, whichever are fewer. After a restart, millions of entries may be committed in one step.
        let (newly, above) = (index.distance_from(self.committed), self.last_index().distance_from(index));
        self.uncommitted_bytes = match newly <= above {
            true => self.uncommitted_bytes - self.bytes_between(self.committed, index),
            false => self.bytes_between(index, self.last_index()),
        };
        self.committed = index;
    }

    /// Returns the size of the entries after `from`, up to and including `to`.
    fn bytes_between(&self, from: LogIndex, to: LogIndex) -> usize {
        let entries = (from.0 + 1..=to.0).filter_map(|index| self.entry(LogIndex(index)));
        entries.map(|entry| entry.encoded().len()).sum()
    }

    /// Returns the next committed entry without marking it as applied.
    #[must_use]
    pub fn peek_to_apply(&self) -> Option<&Entry> {
        let index = Some(self.applied.next()).filter(|index| *index <= self.committed)?;
        Some(self.entry(index).expect("committed entries above the base are in memory"))
    }

    /// Returns the next committed entry and marks it as applied. "If commitIndex > lastApplied: increment
    /// lastApplied, apply `log[lastApplied]`" (Figure 2).
    pub fn next_to_apply(&mut self) -> Option<Entry> {
        let entry = self.peek_to_apply()?.clone();
        self.applied = entry.index;
        Some(entry)
    }

    /// Returns the entries that are not yet on disk.
    #[must_use]
    pub fn unstable(&self) -> Vec<Entry> {
        self.entries_from(self.stable.next(), usize::MAX)
    }

    /// Records that the log is durable up to `position`, unless that entry has since been truncated.
    pub fn stable_to(&mut self, position: Position) {
        if self.term_at(position.index) == Some(position.term) {
            self.stable = self.stable.max(position.index);
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::types::{ClusterId, Incarnation, NodeId};
    use crate::wire::entry::{Configuration, Member};

    fn entry(index: u64, term: u64) -> Entry {
        let payload = Payload::Command(Bytes::from(format!("{term}.{index}")));
        Entry::new(LogIndex(index), Term(term), ClusterTime::ZERO, payload)
    }

    fn position(index: u64, term: u64) -> Position {
        Position { index: LogIndex(index), term: Term(term) }
    }

    fn log(terms: &[u64]) -> Log {
        let entries = terms.iter().zip(1..).map(|(term, index)| entry(index, *term));
        Log::recover(entries.collect())
    }

    fn terms(log: &Log) -> Vec<u64> {
        log.entries.iter().map(|entry| entry.term.0).collect()
    }

    #[test]
    fn splice_of_existing_entries_changes_nothing() {
        let mut log = log(&[0, 1, 1, 2]);
        assert_eq!(log.splice(position(1, 0), vec![entry(2, 1), entry(3, 1)]), Ok(LogIndex(3)));
        assert_eq!(log.splice(position(2, 1), vec![]), Ok(LogIndex(2)), "an empty message matches at `prev`");
        assert_eq!(terms(&log), [0, 1, 1, 2]);
    }

    #[test]
    fn splice_truncates_from_the_first_conflict() {
        let mut log = log(&[0, 1, 1, 1]);
        assert_eq!(log.splice(position(2, 1), vec![entry(3, 2)]), Ok(LogIndex(3)));
        assert_eq!(terms(&log), [0, 1, 2]);
        assert_eq!(log.stable(), LogIndex(2), "the replacement entry is not durable yet");
    }

    #[test]
    fn splice_without_a_match_returns_a_hint() {
        let mut log = log(&[0, 1, 1, 4, 4]);
        let hint = |log: &mut Log, prev| match log.splice(prev, vec![]) {
            Err(Mismatch::Conflict { hint }) => hint,
            other => panic!("{other:?}"),
        };
        assert_eq!(hint(&mut log, position(9, 4)), position(5, 4), "`prev` is beyond the end of the log");
        assert_eq!(hint(&mut log, position(5, 2)), position(3, 1), "terms above 2 cannot match");
        assert_eq!(hint(&mut log, position(5, 0)), position(1, 0));
    }

    #[test]
    fn splice_that_would_change_a_committed_entry_is_a_contradiction() {
        let mut log = log(&[0, 1, 1]);
        log.commit_to(LogIndex(3));
        assert_eq!(log.splice(position(2, 1), vec![entry(3, 2)]), Err(Mismatch::Contradiction));
        assert_eq!(log.splice(position(3, 9), vec![]), Err(Mismatch::Contradiction));
        assert_eq!(terms(&log), [0, 1, 1]);
    }

    #[test]
    fn splice_of_invalid_entries_is_a_contradiction() {
        let timestamped =
            |index, timestamp, payload| Entry::new(LogIndex(index), Term(2), ClusterTime(timestamp), payload);
        let command = || Payload::Command(Bytes::from_static(b"x"));
        let of_cluster = |cluster, ids: &[u64]| {
            let voter = |id: &u64| (Member { id: NodeId(*id), incarnation: Incarnation(1) }, String::new());
            Configuration::bootstrap(ClusterId(cluster), 1, ids.iter().map(voter)).unwrap()
        };
        let members = Payload::Configuration(of_cluster(1, &[1, 2]));
        let bootstrap = Entry::new(LogIndex(1), Term(0), ClusterTime::ZERO, members);
        let mut log = Log::recover(vec![bootstrap, timestamped(2, 7, command())]);
        let rejected = [
            vec![timestamped(3, 6, command())],
            vec![timestamped(3, 8, command()), timestamped(4, 7, command())],
            vec![timestamped(3, 7, Payload::Configuration(of_cluster(2, &[1, 2])))],
            vec![timestamped(3, 7, Payload::Configuration(of_cluster(1, &[1, 3])))],
        ];
        for entries in rejected {
            assert_eq!(
                log.splice(position(2, 2), entries.clone()),
                Err(Mismatch::Contradiction),
                "{entries:?}"
            );
        }
        assert_eq!(log.splice(position(2, 2), vec![timestamped(3, 7, command())]), Ok(LogIndex(3)));
    }

    /// Returns a log with terms 0, 1, 1, 2 that is fully applied and compacted up to entry 3.
    fn compacted() -> Log {
        let mut log = log(&[0, 1, 1, 2]);
        log.commit_to(LogIndex(4));
        while log.next_to_apply().is_some() {}
        while log.compact_one(LogIndex(3)).is_some() {}
        log
    }

    #[test]
    fn compacted_log_has_no_terms_below_its_base() {
        let log = compacted();
        assert_eq!((log.first_index(), log.last_index()), (LogIndex(4), LogIndex(4)));
        let known: Vec<_> = (0..6).map(|index| log.term_at(LogIndex(index)).map(|term| term.0)).collect();
        assert_eq!(known, [None, None, None, Some(1), Some(2), None], "missing entries have no term");
        assert_eq!(log.held_bytes(), log.entry(LogIndex(4)).unwrap().encoded().len());
    }

    #[test]
    fn compacted_log_accepts_entries_that_overlap_its_base() {
        let mut log = compacted();
        assert_eq!(log.splice(position(1, 0), vec![entry(2, 1)]), Ok(LogIndex(2)));
        let overlapping = vec![entry(2, 1), entry(3, 1), entry(4, 2), entry(5, 2)];
        assert_eq!(log.splice(position(1, 0), overlapping), Ok(LogIndex(5)));
        assert_eq!(terms(&log), [2, 2]);
        assert_eq!(log.splice(position(3, 9), vec![entry(4, 9)]), Err(Mismatch::Contradiction));
    }

    #[test]
    fn fully_compacted_log_still_has_a_last_position() {
        let mut log = compacted();
        while log.compact_one(LogIndex(4)).is_some() {}
        assert_eq!(log.last(), position(4, 2));
        assert_eq!(log.splice(position(4, 2), vec![entry(5, 2)]), Ok(LogIndex(5)));
    }

    #[test]
    fn reset_discards_a_divergent_tail() {
        let mut log = log(&[0, 1, 1, 1, 1, 1]);
        let bootstrap = Configuration::bootstrap(ClusterId(1), 1, [(Member::default(), String::new())]);
        log.reset(position(4, 3), ClusterTime(7), bootstrap.unwrap());
        assert_eq!((log.last(), log.base()), (position(4, 3), position(4, 3)));
        assert_eq!((log.stable(), log.committed(), log.applied()), (LogIndex(4), LogIndex(4), LogIndex(4)));
        assert_eq!((log.held_bytes(), log.uncommitted_bytes(), log.last_timestamp()), (0, 0, ClusterTime(7)));
        assert!(log.next_to_apply().is_none(), "the snapshot's last entry is not applied again");
        let freed = (0..).find(|_| log.compact_one(LogIndex(4)).is_none()).unwrap();
        assert_eq!(freed, 6);
    }

    #[test]
    fn up_to_date_compares_terms_before_lengths() {
        let log = log(&[0, 1, 3]);
        assert!(log.is_up_to_date(position(2, 4)), "later term, shorter log");
        assert!(log.is_up_to_date(position(3, 3)), "equal");
        assert!(!log.is_up_to_date(position(2, 3)), "same term, shorter log");
        assert!(!log.is_up_to_date(position(9, 2)), "earlier term, longer log");
    }

    #[test]
    fn entries_from_returns_a_contiguous_nonempty_batch_for_any_limit() {
        let log = log(&[0, 1, 1, 1, 1]);
        for limit in 0..200 {
            let batch = log.entries_from(LogIndex(2), limit);
            assert!(!batch.is_empty());
            assert!(batch.iter().zip(2..).all(|(entry, index)| entry.index.0 == index));
        }
        assert!(log.entries_from(LogIndex(6), 100).is_empty());
        let two =
            log.entries_from(LogIndex(2), usize::MAX)[..2].iter().map(|entry| entry.encoded().len()).sum();
        assert_eq!(log.entries_from(LogIndex(2), two).len(), 2, "the batch has as many entries as fit");
    }

    #[test]
    fn uncommitted_bytes_are_zero_when_everything_is_committed() {
        let mut log = log(&[0, 1, 1]);
        assert!(log.uncommitted_bytes() > 0);
        log.splice(position(2, 1), vec![entry(3, 2), entry(4, 2)]).unwrap();
        log.commit_to(LogIndex(4));
        assert_eq!(log.uncommitted_bytes(), 0);
    }

    #[test]
    fn apply_returns_each_committed_entry_once_in_order() {
        let mut log = log(&[0, 1, 1]);
        log.commit_to(LogIndex(2));
        let mut applied = Vec::new();
        while let Some(entry) = log.next_to_apply() {
            applied.push(entry.index.0);
        }
        assert_eq!(applied, [1, 2]);
    }
}
