//! Lease renewals that wait for their log entry to be applied.

use std::collections::VecDeque;

use kvstore_core::raft::{Priority, Raft};
use kvstore_core::types::account::Usage;
use kvstore_core::types::{ClusterTime, LeaseId, LogIndex, Term};
use kvstore_protocol::client::{
    Command, LeaseBatch, RenewalResult, RequestError, RequestResult, ResponseBody, StoreError,
};

use crate::replica::transport::{Responder, Waiter, at_limit};

/// A request counts as one more for each this many leases in it, whose ids take as much memory in
/// the log and here as a waiting request does.
const LEASES_PER_WEIGHT: usize = 16;

/// The leases that one request renews.
pub(crate) enum Renewal {
    Single(LeaseId),
    /// The leases of a batch, with `None` for each that its user may not renew.
    Batch(Vec<Option<LeaseId>>),
}

impl Renewal {
    fn ids(&self) -> impl Iterator<Item = LeaseId> {
        let (single, batch) = match self {
            Self::Single(id) => (Some(*id), &[][..]),
            Self::Batch(ids) => (None, &ids[..]),
        };
        batch.iter().flatten().copied().chain(single)
    }

    /// Returns how many waiting requests this one counts as.
    fn weight(&self) -> usize {
        match self {
            Self::Single(_) => 1,
            Self::Batch(ids) => 1 + ids.len() / LEASES_PER_WEIGHT,
        }
    }

    /// Returns the response. Takes from `ttls_ms` the result for each of [`Self::ids`].
    fn response(self, ttls_ms: &mut impl Iterator<Item = Option<u64>>) -> ResponseBody {
        match self {
            Self::Single(id) => match ttls_ms.next().flatten() {
                Some(ttl_ms) => ResponseBody::LeaseRenewed { ttl_ms },
                None => ResponseBody::Error(RequestError::Store(StoreError::LeaseNotFound(id))),
            },
            Self::Batch(ids) => {
                let result = |id: Option<LeaseId>| match id.and_then(|_| ttls_ms.next()) {
                    Some(Some(ttl_ms)) => RenewalResult::Renewed { ttl_ms },
                    Some(None) => RenewalResult::NotFound,
                    None => RenewalResult::Skipped,
                };
                ResponseBody::LeasesRenewed(ids.into_iter().map(result).collect())
            }
        }
    }
}

/// The requests in one log entry, in the order of the entry's lease ids.
type Requests = Vec<(Waiter, Renewal)>;

/// The waiting renewals. Their limit is separate from the limit on writes, so writes cannot crowd
/// them out.
///
/// Invariants: `usage` sums the weights in `next` and `proposed`. `next` is empty between turns.
#[derive(Default)]
pub(crate) struct Renewals {
    next: Requests,
    /// The proposed entries with their index and term, oldest first.
    proposed: VecDeque<(LogIndex, Term, Requests)>,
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
    pub(crate) fn add(&mut self, waiter: Waiter, renewal: Renewal) -> RequestResult {
        if !self.usage.allows(waiter.account, renewal.weight(), self.max_waiting) {
            return Err(at_limit("waiting_renewals", "too many lease renewals are in progress"));
        }
        self.usage.add(waiter.account, renewal.weight());
        self.next.push((waiter, renewal));
        Ok(())
    }

    /// Proposes the renewals that were added since the last call. They share one entry unless they
    /// are more than a batch, because an entry is applied without a pause.
    pub(super) fn propose(&mut self, timestamp: ClusterTime, raft: &mut Raft) {
        let mut next = std::mem::take(&mut self.next).into_iter().peekable();
        while next.peek().is_some() {
            let mut requests = Requests::new();
            let mut ids = Vec::new();
            while ids.len() < LeaseBatch::MAX_LEASES
                && let Some(request) = next.next()
            {
                ids.extend(request.1.ids());
                requests.push(request);
            }
            let index = raft
                .propose(timestamp, Command::RenewLeases(ids).to_bytes(), Priority::Reserved)
                .expect("renewals are added only on a leader that is not transferring leadership");
            self.proposed.push_back((index, raft.term(), requests));
        }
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
        let Some((_, _, requests)) = at.and_then(|at| self.proposed.remove(at)) else { return };
        let mut ttls_ms = ttls_ms.into_iter();
        for (waiter, renewal) in requests {
            self.usage.remove(waiter.account, renewal.weight());
            responder.respond(waiter, renewal.response(&mut ttls_ms));
        }
    }

    /// Takes the clients of the entries whose index and term satisfy `is_lost`. Lost entries are
    /// always the oldest or the newest, so only the two ends of the queue are checked.
    pub(crate) fn take_if(&mut self, is_lost: impl Fn(LogIndex, Term) -> bool) -> Vec<Waiter> {
        let is_lost = |entry: &mut (LogIndex, Term, Requests)| is_lost(entry.0, entry.1);
        let mut waiters = Vec::new();
        while let Some((_, _, requests)) =
            self.proposed.pop_front_if(is_lost).or_else(|| self.proposed.pop_back_if(is_lost))
        {
            for (waiter, renewal) in requests {
                self.usage.remove(waiter.account, renewal.weight());
                waiters.push(waiter);
            }
        }
        waiters
    }
}

impl Renewals {
    /// Sums the weights of the renewals whose entries are in the log.
    pub(crate) fn count_proposed(&self) -> usize {
        self.proposed.iter().flat_map(|entry| &entry.2).map(|(_, renewal)| renewal.weight()).sum()
    }
}
