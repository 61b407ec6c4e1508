//! Reads on their way: from a read index to the state that reflects it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::pending::{Backlog, PendingRequest};
use crate::raft::ReadState;
use crate::replica::transport::ClientConnection;
use crate::types::LogIndex;
use crate::wire::client::RequestBody;

/// Reads that are not answered yet, and writes whose recorded results wait for a read round.
///
/// A linearizable read (thesis 6.4) passes through three places: `turn`, until the turn ends and all its
/// reads are asked for as one batch; `asked`, until the leader has confirmed a read index for the batch;
/// `confirmed`, until that index is applied here. A stale one begins at the last of them. There, scans stand apart:
/// each may take as long as thousands of others, which go first.
///
/// Invariants: `backlog` counts all three, and stays below `MAX_BYTES` except for the
/// last one that came.
#[derive(Debug, Default)]
pub(super) struct Reads {
    turn: Vec<PendingRequest>,
    asked: BTreeMap<u64, Vec<PendingRequest>>,
    /// All others first, then the scans.
    confirmed: [BTreeMap<LogIndex, VecDeque<PendingRequest>>; 2],
    /// Whose connections were closed in this turn.
    gone: BTreeSet<ClientConnection>,
    last_batch: u64,
    backlog: Backlog,
}

impl Reads {
    /// More are refused as busy.
    pub(super) const MAX_READS: usize = 1 << 16;
    /// Keys and prefixes (and the values of writes that are looked up) beyond this are refused as busy too.
    pub(super) const MAX_BYTES: usize = 32 << 20;

    pub(super) fn len(&self) -> usize {
        self.backlog.requests().total()
    }

    /// Bytes of keys, prefixes and values in all of them.
    pub(super) fn bytes(&self) -> usize {
        self.backlog.bytes().total()
    }

    /// Returns whether the limits, and its identity's share of them, allow this read to wait.
    pub(super) fn allows(&self, read: &PendingRequest) -> bool {
        self.backlog.allows(read.waiter(), Self::MAX_READS, Self::MAX_BYTES)
    }

    pub(super) fn push(&mut self, mut read: PendingRequest) {
        self.count_in(&mut read);
        self.turn.push(read);
    }

    /// A read for which the state at `applied`, or any later one, will do.
    pub(super) fn push_stale(&mut self, applied: LogIndex, mut read: PendingRequest) {
        self.count_in(&mut read);
        self.confirm(applied, read);
    }

    fn confirm(&mut self, index: LogIndex, read: PendingRequest) {
        let is_scan = matches!(read.request.body, RequestBody::Scan { .. });
        self.confirmed[usize::from(is_scan)].entry(index).or_default().push_back(read);
    }

    /// Whether a batch is to be asked for.
    pub(super) fn has_turn(&self) -> bool {
        !self.turn.is_empty()
    }

    /// The turn ends: gives the number of the batch to ask for, if there are reads.
    pub(super) fn begin_batch(&mut self) -> Option<u64> {
        if self.turn.is_empty() {
            return None;
        }
        self.last_batch += 1;
        self.asked.insert(self.last_batch, std::mem::take(&mut self.turn));
        Some(self.last_batch)
    }

    /// A batch got its read index; gives its reads back if they must be asked for again.
    pub(super) fn on_read_state(&mut self, state: ReadState) -> Vec<PendingRequest> {
        let batch = self.asked.remove(&state.batch).unwrap_or_default();
        match state.read_index {
            Some(index) => {
                batch.into_iter().for_each(|read| self.confirm(index, read));
                Vec::new()
            }
            None => {
                batch.iter().for_each(|read| self.count_out(read));
                batch
            }
        }
    }

    /// A connection is closed.
    pub(super) fn on_client_gone(&mut self, client: ClientConnection) {
        self.gone.insert(client);
    }

    /// Forgets the reads of those that are gone. One look at all of them does for all clients of a turn, of whom
    /// thousands may leave at once.
    pub(super) fn forget_gone(&mut self) {
        let clients = std::mem::take(&mut self.gone);
        if clients.is_empty() {
            return;
        }
        let mut stays = |read: &PendingRequest| {
            let is_gone = clients.contains(&read.client);
            if is_gone {
                self.backlog.remove(read.waiter());
            }
            !is_gone
        };
        for batch in self.asked.values_mut().chain([&mut self.turn]) {
            batch.retain(&mut stays);
        }
        for confirmed in &mut self.confirmed {
            confirmed.retain(|_, reads| {
                reads.retain(&mut stays);
                !reads.is_empty()
            });
        }
    }

    /// Whether the state at `applied` answers some read.
    pub(super) fn has_answerable(&self, applied: LogIndex) -> bool {
        let mut first = self.confirmed.iter().filter_map(BTreeMap::first_key_value);
        first.any(|(index, _)| *index <= applied)
    }

    /// Takes the next read that the state at `applied` answers.
    pub(super) fn next_answerable(&mut self, applied: LogIndex) -> Option<PendingRequest> {
        (0..self.confirmed.len()).find_map(|kind| self.next_of(kind, applied))
    }

    /// The same, if it is a scan.
    pub(super) fn next_scan(&mut self, applied: LogIndex) -> Option<PendingRequest> {
        self.next_of(1, applied)
    }

    fn next_of(&mut self, kind: usize, applied: LogIndex) -> Option<PendingRequest> {
        let mut first = self.confirmed[kind].first_entry().filter(|first| *first.key() <= applied)?;
        let read = first.get_mut().pop_front();
        if first.get().is_empty() {
            first.remove();
        }
        read.iter().for_each(|read| self.count_out(read));
        read
    }

    /// Takes all, wherever they are.
    pub(super) fn take_all(&mut self) -> Vec<PendingRequest> {
        let Self { turn, asked, confirmed, .. } = std::mem::take(self);
        let asked = asked.into_values().flatten();
        turn.into_iter()
            .chain(asked)
            .chain(confirmed.into_iter().flat_map(BTreeMap::into_values).flatten())
            .collect()
    }

    fn count_in(&mut self, read: &mut PendingRequest) {
        read.request.body.detach();
        self.backlog.add(read.waiter());
    }

    fn count_out(&mut self, read: &PendingRequest) {
        self.backlog.remove(read.waiter());
    }
}
