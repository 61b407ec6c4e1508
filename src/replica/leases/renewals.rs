//! Lease renewals that wait for their log entry to be applied.

use std::collections::VecDeque;

use kvstore_core::raft::{Priority, Raft};
use kvstore_core::types::account::Usage;
use kvstore_core::types::{ClusterTime, LeaseId, LogIndex, Term};
use kvstore_protocol::client::{Command, RequestError, RequestResult, ResponseBody, StoreError};

use crate::replica::transport::{Responder, Waiter, busy};

/// The renewals in one log entry, in the order of the entry's lease ids.
type Batch = Vec<(Waiter, LeaseId)>;

/// The waiting renewals. Their limit is separate from the limit on writes, so writes cannot crowd
/// them out.
///
/// Invariants: `usage` counts `next` and `proposed`. `next` is empty between turns.
#[derive(Default)]
pub(crate) struct Renewals {
    next: Batch,
    /// The proposed entries with their index and term, oldest first.
    proposed: VecDeque<(LogIndex, Term, Batch)>,
    usage: Usage,
    /// The maximum number of waiting renewals. Renewals are proposed even if the uncommitted log is
    /// full, so this also limits how far they can overfill it.
    pub(super) max_waiting: usize,
}

impl Renewals {
    pub(super) fn new(max_waiting: usize) -> Self {
        Self { max_waiting, ..Self::default() }
    }

    pub(super) fn len(&self) -> usize {
        self.usage.total()
    }

    /// Adds a renewal to the next entry, unless its identity has used its share of `max_waiting`.
    pub(crate) fn add(&mut self, waiter: Waiter, id: LeaseId) -> RequestResult {
        if !self.usage.allows(waiter.account, 1, self.max_waiting) {
            return Err(busy("too many lease renewals are in progress"));
        }
        self.usage.add(waiter.account, 1);
        self.next.push((waiter, id));
        Ok(())
    }

    /// Proposes one entry with all renewals that were added since the last call.
    pub(super) fn propose(&mut self, timestamp: ClusterTime, raft: &mut Raft) {
        if self.next.is_empty() {
            return;
        }
        let command = Command::RenewLeases(self.next.iter().map(|(_, id)| *id).collect());
        let index = raft
            .propose(timestamp, command.to_bytes(), Priority::Reserved)
            .expect("renewals are added only on a leader that is not transferring leadership");
        self.proposed.push_back((index, raft.term(), std::mem::take(&mut self.next)));
    }

    /// Responds to the renewals in the entry that was just applied, if this node proposed it.
    /// `ttls_ms` has the TTL of each lease in the entry, or `None` for one that does not exist.
    pub(crate) fn on_applied(
        &mut self,
        index: LogIndex,
        term: Term,
        ttls_ms: Vec<Option<u64>>,
        responder: &mut Responder<'_>,
    ) {
        let at = self.proposed.iter().position(|entry| (entry.0, entry.1) == (index, term));
        let Some((_, _, batch)) = at.and_then(|at| self.proposed.remove(at)) else { return };
        for (waiter, _) in &batch {
            self.usage.remove(waiter.account, 1);
        }
        for ((waiter, id), ttl_ms) in batch.into_iter().zip(ttls_ms) {
            match ttl_ms {
                Some(ttl_ms) => responder.respond(waiter, ResponseBody::LeaseRenewed { ttl_ms }),
                None => {
                    responder.reject(waiter, RequestError::Store(StoreError::LeaseNotFound(id)))
                }
            }
        }
    }

    /// Takes the clients of the entries whose index and term satisfy `is_lost`. Lost entries are
    /// always the oldest or the newest, so only the two ends of the queue are checked.
    pub(crate) fn take_if(&mut self, is_lost: impl Fn(LogIndex, Term) -> bool) -> Vec<Waiter> {
        let is_lost = |entry: &mut (LogIndex, Term, Batch)| is_lost(entry.0, entry.1);
        let mut waiters = Vec::new();
        while let Some((_, _, batch)) =
            self.proposed.pop_front_if(is_lost).or_else(|| self.proposed.pop_back_if(is_lost))
        {
            for (waiter, _) in batch {
                self.usage.remove(waiter.account, 1);
                waiters.push(waiter);
            }
        }
        waiters
    }
}

impl Renewals {
    /// Counts the renewals whose entries are in the log.
    pub(crate) fn count_proposed(&self) -> usize {
        self.proposed.iter().map(|(_, _, batch)| batch.len()).sum()
    }
}
