//! Writes on their way: from their entry in the log to the answer.

use std::collections::{BTreeMap, VecDeque};

use smallvec::{SmallVec, smallvec};

use super::pending::Backlog;
use crate::raft::Log;
use crate::replica::transport::Waiter;
use crate::types::account::Account;
use crate::types::{ClientId, LogIndex, Term};
use crate::wire::client::{Command, Write};
use crate::wire::entry::{Entry, Payload};

/// Those of one entry: as a rule, the one client that sent it.
pub(crate) type Waiters = SmallVec<[Waiter; 1]>;

/// An entry that somebody waits for.
#[derive(Debug)]
struct AwaitedEntry {
    index: LogIndex,
    term: Term,
    waiters: Waiters,
}

impl AwaitedEntry {
    fn entry(&self) -> (LogIndex, Term) {
        (self.index, self.term)
    }
}

/// The clients that wait for entries, and the writes that are in the log but not applied.
///
/// Applying an entry is the law: it finds out by the session whether a write is a duplicate.
/// `in_flight` only spares the log a second copy, by letting a resend wait for the first; so it may
/// miss one, but whoever is told to wait must find the very same write in that entry. It is kept while this
/// node leads, and begins with the last entries of the log when it is elected.
///
/// Who waits names the entry by its term too: a leader that was deposed and elected again may give
/// an index a second time while clients still wait for what it held the first time.
///
/// Invariants: `awaited` ascends strictly by index and term, and `backlog` counts all in it. Entries come at its end
/// and leave at its beginning, but for a few after a change of leader.
#[derive(Debug, Default)]
pub(super) struct Writes {
    awaited: VecDeque<AwaitedEntry>,
    backlog: Backlog,
    /// The last write that was rejected because its identity held its share of the uncommitted log.
    throttled: Option<Waiter>,
    /// By `hint`.
    in_flight: BTreeMap<u64, LogIndex>,
}

impl Writes {
    /// More are refused as busy.
    pub(super) const MAX_WAITERS: usize = 1 << 16;
    /// So many entries does an elected node look through, before its first heartbeat: some milliseconds' work. After a
    /// restart of all nodes, none of what they hold is known to be applied, and that may be millions.
    const MAX_LOOKED_THROUGH: u64 = 1 << 12;

    pub(super) fn waiters(&self) -> usize {
        self.backlog.requests().total()
    }

    /// Returns whether the limit, and its identity's share of it, allow one more write to wait.
    pub(super) fn allows(&self, account: Account) -> bool {
        self.backlog.requests().allows(account, 1, Self::MAX_WAITERS)
    }

    /// Returns whether a write exceeds its identity's share of the uncommitted log, which has `free_bytes` left.
    /// Raft enforces the limit itself.
    pub(super) fn throttle(&mut self, waiter: Waiter, free_bytes: usize) -> bool {
        let held = self.backlog.bytes().held_by(waiter.account);
        let is_throttled = held > 0 && !waiter.account.may_take(waiter.bytes, held, free_bytes);
        if is_throttled {
            self.throttled = Some(waiter);
        }
        is_throttled
    }

    /// Returns whether the last write that was throttled would still be.
    pub(super) fn is_still_throttled(&mut self, free_bytes: usize) -> bool {
        self.throttled.take().is_some_and(|waiter| self.throttle(waiter, free_bytes))
    }

    /// By what a write is looked for: its client's random bits and its number. Others may share it, which costs
    /// a copy in the log and no more. Names have none: they may be used anew, so nobody waits for their writes
    /// but those who sent them.
    fn hint(write: &Write) -> Option<u64> {
        match write.client {
            ClientId::Ephemeral { nonce, .. } => Some(nonce.wrapping_add(write.sequence.0)),
            ClientId::Named(_) => None,
        }
    }

    /// `waiter` wants the answer of the entry at `index`, proposed in `term`.
    pub(super) fn wait_for(&mut self, index: LogIndex, term: Term, waiter: Waiter) {
        self.backlog.add(waiter);
        let at = match self.awaited.back() {
            Some(last) if last.entry() >= (index, term) => self.find(index, term),
            _ => Err(self.awaited.len()),
        };
        match at {
            Ok(at) => self.awaited[at].waiters.push(waiter),
            Err(at) => self.awaited.insert(at, AwaitedEntry { index, term, waiters: smallvec![waiter] }),
        }
    }

    /// A command of a client is in the log. Only writes are sent again under their old name.
    pub(super) fn on_proposed(&mut self, index: LogIndex, command: &Command) {
        if let Some(write) = command.as_write()
            && let Some(hint) = Self::hint(write)
        {
            self.in_flight.insert(hint, index);
        }
    }

    /// The entry that holds this very write already, if it is in the log and not applied.
    pub(super) fn find_in_flight(&self, log: &Log, write: &Write) -> Option<LogIndex> {
        let index = *self.in_flight.get(&Self::hint(write)?)?;
        let command = command_of(log.entry(index)?)?;
        let held = command.as_write()?;
        let is_same = held.client == write.client
            && held.sequence == write.sequence
            && held.operation == write.operation;
        is_same.then_some(index)
    }

    /// Takes those who wait for an entry that was applied.
    pub(super) fn on_applied(&mut self, index: LogIndex, term: Term) -> Waiters {
        let awaited = self.find(index, term).ok().and_then(|at| self.awaited.remove(at));
        let waiters = awaited.map(|awaited| awaited.waiters).unwrap_or_default();
        waiters.iter().for_each(|waiter| self.backlog.remove(*waiter));
        waiters
    }

    /// Where an entry is in `awaited`, or would be.
    fn find(&self, index: LogIndex, term: Term) -> Result<usize, usize> {
        self.awaited.binary_search_by_key(&(index, term), AwaitedEntry::entry)
    }

    /// Takes those who wait for entries up to `index`, all of which are applied by now: other
    /// entries took the place of theirs.
    pub(super) fn take_overwritten(&mut self, index: LogIndex) -> Vec<Waiter> {
        let mut waiters = Vec::new();
        while let Some(first) = self.awaited.pop_front_if(|first| first.index <= index) {
            waiters.extend(first.waiters);
        }
        waiters.iter().for_each(|waiter| self.backlog.remove(*waiter));
        waiters
    }

    /// Takes those at the end whose entries the log holds no more: a new leader's log ends before
    /// them, or has others in their place.
    pub(super) fn take_lost(&mut self, log: &Log) -> Vec<Waiter> {
        let mut waiters = Vec::new();
        while let Some(last) = self.awaited.pop_back_if(|last| log.term_at(last.index) != Some(last.term)) {
            waiters.extend(last.waiters);
        }
        waiters.iter().for_each(|waiter| self.backlog.remove(*waiter));
        waiters
    }

    /// A write was applied: it is recorded now, no longer in flight.
    pub(super) fn on_recorded(&mut self, write: &Write) {
        if let Some(hint) = Self::hint(write) {
            self.in_flight.remove(&hint);
        }
    }

    /// This node was elected: what its log holds and has not applied is in flight. Clients send again what they sent
    /// last, so the last entries will do.
    pub(super) fn on_elected(&mut self, log: &Log) {
        self.in_flight.clear();
        let last = log.last_index().0.saturating_sub(Self::MAX_LOOKED_THROUGH);
        for entry in log.entries_from(log.applied().max(LogIndex(last)).next(), usize::MAX) {
            if let Some(command) = command_of(&entry) {
                self.on_proposed(entry.index, &command);
            }
        }
    }

    /// This node leads no more. Who waits goes on waiting: the entries may yet be applied.
    pub(super) fn forget_in_flight(&mut self) {
        self.in_flight.clear();
    }
}

fn command_of(entry: &Entry) -> Option<Command> {
    let Payload::Command(command) = &entry.payload else { return None };
    Command::decode(command.clone()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{ClusterTime, Sequence};
    use crate::wire::client::Operation;

    #[test]
    fn elected_node_with_a_long_log_that_is_not_applied_looks_through_the_end_of_it() {
        let write = |index: u64| Write {
            client: ClientId::Ephemeral { born: ClusterTime::ZERO, nonce: index << 32 },
            sequence: Sequence(1),
            acknowledged: Sequence(0),
            operation: Operation::Delete { key: "key".into() },
        };
        let entry = |index| {
            let command = Command::Write(write(index)).to_bytes();
            Entry::new(LogIndex(index), Term(1), ClusterTime::ZERO, Payload::Command(command))
        };
        let log = Log::recover((1..=100_000).map(entry).collect());
        let mut writes = Writes::default();
        writes.on_elected(&log);
        assert_eq!(writes.in_flight.len() as u64, Writes::MAX_LOOKED_THROUGH);
        assert_eq!(writes.find_in_flight(&log, &write(100_000)), Some(LogIndex(100_000)));
        assert_eq!(
            writes.find_in_flight(&log, &write(1)),
            None,
            "it may get another copy, which does nothing"
        );
    }
}
