//! One loop's part of the memory budget: which responses wait, and when an eviction is due.
//!
//! An *eviction* ends calls to free memory. Its thresholds are shares of the budget:
//!
//! | memory held | what happens |
//! |---|---|
//! | 75 % | An eviction has reached its goal. |
//! | 100 % | Large responses wait. An eviction follows after [`OVER_BUDGET_GRACE`], and spares the callers that are reading. From then on, only their clients wait. |
//! | 150 % | All clients wait again. After [`READING_TIME`] of that, readers lose calls until less than 100 % is held. |
//! | 200 % | An eviction begins immediately, and readers lose calls until less than 150 % is held. |
//!
//! Each threshold applies to all loops together, and a [`Pool`] gives this loop's part of it. A
//! loop can end only its own calls. So a loop that is above its budget publishes a [`Survey`] of
//! its clients, from which the others see whether it should evict before them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use kvstore_core::time::Instant;
use kvstore_core::types::account::Account;

use crate::pool::{Pool, Pools, lock};
use crate::server::limits::{OVER_BUDGET_GRACE, READING_TIME};
use crate::server::protocol::{Shared, Survey};

/// The unit in which a loop publishes its memory to the others, in bytes. Small calls therefore
/// seldom write to memory that the loops share.
pub(super) const UNIT_BYTES: usize = 64 << 10;

/// What the budget needs to know about a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Holder {
    pub(super) id: u64,
    pub(super) client: Account,
    pub(super) bytes: usize,
    /// Whether the caller is reading its responses, so that the memory will be freed anyway.
    pub(super) is_reading: bool,
}

/// The memory that one loop's connections hold, and what the loop remembers between evictions.
///
/// Invariant: the loop has a survey, `survey_at` or `has_deferred` only while `eviction_at` is set.
pub(super) struct Budget {
    /// The index of the loop.
    index: usize,
    /// The budget of all loops together.
    total_bytes: usize,
    held_bytes: usize,
    /// The `held_bytes` of all loops, each rounded down to a multiple of [`UNIT_BYTES`].
    pool: Pool,
    pools: Pools,
    surveys: Arc<Mutex<BTreeMap<usize, Survey>>>,
    /// When the next eviction is due. It is set only while the loop is above its budget.
    eviction_at: Option<Instant>,
    /// When to publish this loop's survey. That happens before `eviction_at`.
    survey_at: Option<Instant>,
    /// Whether the last eviction stopped early, so that another loop could first end the calls of a
    /// client that holds more memory.
    has_deferred: bool,
    /// The clients whose connections the last eviction spared because they were reading. Their
    /// large responses wait while the loop is above its budget.
    spared: BTreeSet<Account>,
    /// The time since which [`all_must_wait`](Self::all_must_wait) has held in every eviction.
    all_waiting_since: Option<Instant>,
}

impl Budget {
    /// Creates the budget of the loop `index`.
    pub(super) fn new(index: usize, shared: &Shared) -> Self {
        Self {
            index,
            total_bytes: shared.budget_bytes(),
            held_bytes: 0,
            pool: shared.limits.pools.join("held bytes"),
            pools: shared.limits.pools.clone(),
            surveys: Arc::clone(&shared.surveys),
            eviction_at: None,
            survey_at: None,
            has_deferred: false,
            spared: BTreeSet::new(),
            all_waiting_since: None,
        }
    }

    pub(super) fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    /// Records that a connection holds `new` bytes instead of `old`.
    pub(super) fn replace(&mut self, old: usize, new: usize) {
        self.held_bytes = self.held_bytes - old + new;
    }

    /// Shows the other loops how much this loop holds.
    pub(super) fn publish(&mut self) {
        self.pool.set(self.held_bytes / UNIT_BYTES * UNIT_BYTES);
    }

    /// Returns the bytes that this loop may hold, if all loops together may hold `percent` of the
    /// budget.
    fn limit(&self, percent: u128) -> usize {
        let bytes = self.total_bytes as u128 * percent / 100;
        self.pool.limit(bytes.try_into().unwrap_or(usize::MAX))
    }

    /// Returns the bytes at which the large responses of every client wait.
    fn waiting_limit(&self) -> usize {
        self.limit(if self.spared.is_empty() { 100 } else { 150 })
    }

    pub(super) fn is_exceeded(&self) -> bool {
        self.held_bytes >= self.limit(100)
    }

    /// Returns whether an eviction must begin immediately.
    pub(super) fn is_far_exceeded(&self) -> bool {
        self.held_bytes >= self.limit(200)
    }

    /// Returns whether the large responses of every client must wait.
    pub(super) fn all_must_wait(&self) -> bool {
        self.held_bytes >= self.waiting_limit()
    }

    /// Returns whether the large responses of a connection must wait. `client` returns its client
    /// unless it is closed, and is called only above the budget.
    pub(super) fn must_wait(&self, client: impl FnOnce() -> Option<Account>) -> bool {
        self.all_must_wait()
            || self.is_exceeded() && client().is_some_and(|client| self.spared.contains(&client))
    }

    /// Starts or cancels the wait for an eviction, and publishes a survey of `holders` if one is
    /// due. Returns whether an eviction must begin now.
    pub(super) fn end_turn(&mut self, now: Instant, holders: impl Iterator<Item = Holder>) -> bool {
        if !self.is_exceeded() {
            self.cancel_eviction();
            self.all_waiting_since = None;
            self.spared.clear();
            return false;
        }
        if self.eviction_at.is_none() {
            self.schedule_eviction(now);
        }
        if self.survey_at.take_if(|at| *at <= now).is_some() {
            self.publish_survey(holders);
        }
        self.eviction_at <= Some(now) || self.is_far_exceeded()
    }

    /// Returns when [`end_turn`](Self::end_turn) is next due.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.eviction_at.into_iter().chain(self.survey_at).min()
    }

    /// Schedules an eviction after [`OVER_BUDGET_GRACE`], which gives the callers time to read. If
    /// there are other loops, it also schedules a survey for them. That visits all connections, so
    /// it is delayed briefly in case memory falls below the budget first.
    fn schedule_eviction(&mut self, now: Instant) {
        self.eviction_at = Some(now + OVER_BUDGET_GRACE);
        self.survey_at = self.pools.next_check(now);
    }

    fn cancel_eviction(&mut self) {
        if self.eviction_at.take().is_some() {
            (self.survey_at, self.has_deferred) = (None, false);
            // Publish the lower total before withdrawing the survey. Otherwise another loop could
            // see the memory as still in use, but find no client that holds it.
            self.publish();
            lock(&self.surveys).remove(&self.index);
        }
    }

    fn publish_survey(&self, holders: impl Iterator<Item = Holder>) {
        let mut survey = Survey::default();
        for holder in holders {
            if holder.is_reading {
                survey.reading += holder.bytes;
            } else {
                *survey.stalled.entry(holder.client).or_default() += holder.bytes;
            }
        }
        lock(&self.surveys).insert(self.index, survey);
    }

    /// Returns the sum of the other loops' surveys.
    pub(super) fn survey_of_others(&self) -> Survey {
        let mut sum = Survey::default();
        let surveys = lock(&self.surveys);
        for (_, survey) in surveys.iter().filter(|(index, _)| **index != self.index) {
            sum.reading += survey.reading;
            for (client, bytes) in &survey.stalled {
                *sum.stalled.entry(*client).or_default() += bytes;
            }
        }
        sum
    }

    /// Returns whether an eviction may stop early, so that another loop goes first. Two evictions
    /// in a row may not.
    pub(super) fn may_defer(&self) -> bool {
        !self.has_deferred && !self.is_far_exceeded()
    }

    /// Returns the bytes to which an eviction reduces this loop's memory, so that a quarter of the
    /// budget is free. Freeing less would let the callers fill the budget again immediately. The
    /// readers in the survey `elsewhere` do not count, because they free their memory anyway.
    pub(super) fn goal(&self, elsewhere: &Survey) -> usize {
        self.pool.limit_after(self.total_bytes / 4 * 3, elsewhere.reading)
    }

    /// Records the clients whose readers an eviction has spared so far, and whether it has
    /// deferred. Returns the bytes below which those readers must bring the loop's memory by losing
    /// calls, or `None` if they keep their calls. Fast readers free their memory well within
    /// [`READING_TIME`].
    pub(super) fn spare(
        &mut self,
        now: Instant,
        clients: BTreeSet<Account>,
        has_deferred: bool,
    ) -> Option<usize> {
        (self.spared, self.has_deferred) = (clients, has_deferred);
        self.all_waiting_since =
            self.all_must_wait().then(|| self.all_waiting_since.unwrap_or(now));
        if has_deferred {
            None
        } else if self.all_waiting_since.is_some_and(|since| now >= since + READING_TIME) {
            Some(self.limit(100))
        } else if self.is_far_exceeded() {
            Some(self.waiting_limit())
        } else {
            None
        }
    }

    /// Schedules another eviction if the one that has just ended has left the loop above its
    /// budget.
    pub(super) fn on_evicted(&mut self, now: Instant) {
        if self.is_exceeded() {
            self.schedule_eviction(now);
        } else {
            self.cancel_eviction();
        }
    }
}
