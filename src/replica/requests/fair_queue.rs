//! A queue of requests whose costs differ by orders of magnitude.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};

use kvstore_protocol::client::RequestResult;

use super::pending::{EXPENSIVE_BYTES, PendingRequest};
use crate::replica::transport::{ClientConnection, at_limit};

/// The boundaries between the cost classes of `FairQueue`, in bytes of estimated work.
const CLASS_BOUNDARIES: [u64; 3] = [128 << 10, EXPENSIVE_BYTES, 16 << 20];
/// The maximum number of requests that one connection may have in one class of expensive requests.
/// The server stops reading from a connection at 1,024 unanswered requests, so this leaves space
/// for its cheap ones.
const MAX_EXPENSIVE_PER_CONNECTION: usize = 128;
/// Every request is charged at least this much work, so that no class is served for free.
const MIN_CHARGE_BYTES: u64 = 4 << 10;

/// Requests that wait for their turn, in classes of similar [work](PendingRequest::work_bytes).
///
/// The classes that have requests get equal amounts of work (start-time fair queueing: Goyal, Vin
/// and Cheng, 1996). So a cheap request waits for at most one request of each more expensive class,
/// even if they share a gateway's connection, and no class starves. Within a class, the connections
/// take turns.
///
/// Invariants: no connection's queue is empty, and every class that has requests has a `start` of
/// at least `virtual_time`.
#[derive(Default)]
pub(super) struct FairQueue {
    classes: [Class; CLASS_BOUNDARIES.len() + 1],
    /// The virtual time at which the last served request started. Virtual time is measured in bytes
    /// of work.
    virtual_time: u64,
}

#[derive(Default)]
struct Class {
    queues: BTreeMap<ClientConnection, VecDeque<PendingRequest>>,
    last_served: Option<ClientConnection>,
    /// The virtual time at which the next request starts. Each request advances it by its work.
    start: u64,
}

impl FairQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.classes.iter().all(|class| class.queues.is_empty())
    }

    /// Rejects `request` if its connection may not queue another request of that cost.
    pub(super) fn check_limit(&self, request: &PendingRequest) -> RequestResult {
        let queued = self.classes[class_of(request)].queues.get(&request.client);
        if request.work_bytes >= EXPENSIVE_BYTES
            && queued.is_some_and(|queued| queued.len() >= MAX_EXPENSIVE_PER_CONNECTION)
        {
            return Err(at_limit(
                "expensive_requests",
                "too many requests that examine or change many keys are waiting",
            ));
        }
        Ok(())
    }

    pub(super) fn push(&mut self, request: PendingRequest) {
        let class = &mut self.classes[class_of(&request)];
        class.start = class.start.max(self.virtual_time);
        class.queues.entry(request.client).or_default().push_back(request);
    }

    /// Removes and returns the request whose turn it is.
    pub(super) fn pop(&mut self) -> Option<PendingRequest> {
        let waiting = self.classes.iter_mut().filter(|class| !class.queues.is_empty());
        let Class { queues, last_served, start } = waiting.min_by_key(|class| class.start)?;
        let following = queues.range((last_served.map_or(Unbounded, Excluded), Unbounded)).next();
        let client = *following.or(queues.first_key_value())?.0;
        let queue = queues.get_mut(&client)?;
        let request = queue.pop_front()?;
        if queue.is_empty() {
            queues.remove(&client);
        }
        *last_served = Some(client);
        self.virtual_time = *start;
        *start += request.work_bytes.max(MIN_CHARGE_BYTES);
        // Reset an empty queue, so that a class is not charged later for work that delayed no other
        // request.
        if self.is_empty() {
            *self = Self::default();
        }
        Some(request)
    }

    /// Removes and returns the requests of one connection.
    pub(super) fn take_of(
        &mut self,
        client: ClientConnection,
    ) -> impl Iterator<Item = PendingRequest> {
        self.classes.iter_mut().filter_map(move |class| class.queues.remove(&client)).flatten()
    }

    /// Removes and returns the requests that satisfy `is_taken`. It visits every request.
    pub(super) fn take_if(
        &mut self,
        mut is_taken: impl FnMut(&PendingRequest) -> bool,
    ) -> Vec<PendingRequest> {
        let mut taken = Vec::new();
        for class in &mut self.classes {
            class.queues.retain(|_, queue| {
                let mut at = 0;
                while let Some(request) = queue.get(at) {
                    if is_taken(request) { taken.extend(queue.remove(at)) } else { at += 1 }
                }
                !queue.is_empty()
            });
        }
        taken
    }
}

fn class_of(request: &PendingRequest) -> usize {
    CLASS_BOUNDARIES.partition_point(|boundary| *boundary <= request.work_bytes)
}

impl FairQueue {
    /// Counts the queued requests.
    pub(super) fn count(&self) -> usize {
        self.classes.iter().flat_map(|class| class.queues.values()).map(VecDeque::len).sum()
    }
}
