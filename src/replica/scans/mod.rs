//! Lets a scan of many pages finish at any write rate.
//!
//! Every page after the first names the revision of the first. Under load, the history may drop that revision
//! within seconds. So when a page is full, the node **pins** a clone of the keys and serves the remaining
//! pages from it. The clone is free at first, and grows as writes replace the tree nodes that it shares with
//! the current state. Pins are therefore limited in number and in time.
//!
//! A pin never changes what a page contains. A scan without a pin, for example after a failover, reads the same
//! pages from the history, and fails with "compacted" if its revision is gone.

mod results;

use self::results::{MAX_RESULT_PINS, PinnedResults};
use super::transport::{ClientConnection, Waiter};
use crate::kv::{PinnedKeys, StateMachine};
use crate::storage::{Disk, Storage};
use crate::time::{Duration, Instant};
use crate::types::Revision;
use crate::types::account::Account;
use crate::wire::client::{Range, RangeResult, StoreError};

/// The maximum number of pins for scans. Without one, pages come from the history.
const MAX_PINS: usize = 16;
/// A pin is released if its scan requests no page for this long.
const MAX_PAUSE: Duration = Duration::from_secs(30);
/// A pin is released after this long, even if its scan is still requesting pages.
const MAX_AGE: Duration = Duration::from_secs(600);

/// When a pin was created, and when it last served a page.
#[derive(Debug)]
struct Lifetime {
    pinned_at: Instant,
    used_at: Instant,
}

impl Lifetime {
    fn new(now: Instant) -> Self {
        Self { pinned_at: now, used_at: now }
    }

    fn has_expired(&self, now: Instant) -> bool {
        now.since(self.used_at) >= MAX_PAUSE || now.since(self.pinned_at) >= MAX_AGE
    }
}

/// The state from which one scan reads its remaining pages.
#[derive(Debug)]
struct PinnedScan {
    client: ClientConnection,
    account: Account,
    /// The request whose page was full.
    first: Range,
    keys: PinnedKeys,
    lifetime: Lifetime,
}

impl PinnedScan {
    /// Returns whether `range` asks for a later page of this scan. Such a request moves one end of the key
    /// range, or switches to key order so that the client can sort the pairs itself.
    fn is_continued_by(&self, client: ClientConnection, range: &Range) -> bool {
        let first = &self.first;
        client == self.client
            && range.revision == self.keys.revision()
            && (range.keys.start == first.keys.start || range.keys.end == first.keys.end)
            && (range.keys != first.keys || range.sort != first.sort)
    }
}

/// The scans and the transactions that have a pinned state.
///
/// Invariant: `pins` has at most [`MAX_PINS`] elements, and `released` is empty at the end of each turn.
#[derive(Debug, Default)]
pub(super) struct Scans {
    pins: Vec<PinnedScan>,
    results: PinnedResults,
    /// The pins that were released in this turn of the event loop, and still have to be freed.
    released: Vec<PinnedKeys>,
}

impl Scans {
    /// Reads one page of `range`, from its scan's pinned state if there is one and otherwise from `state`.
    /// Adds the work that this takes to `work_bytes`. Fails without a change to the pins if the page exceeds
    /// `max_bytes`.
    pub(super) fn read_page(
        &mut self,
        now: Instant,
        waiter: Waiter,
        range: Range,
        max_bytes: usize,
        state: &StateMachine,
        work_bytes: &mut u64,
    ) -> Result<RangeResult, StoreError> {
        if let Some(at) = self.pins.iter().position(|pin| pin.is_continued_by(waiter.client, &range)) {
            let page = self.pins[at].keys.range(&range, max_bytes, work_bytes)?;
            self.pins[at].lifetime.used_at = now;
            if !is_cut_short(&range, &page) {
                self.released.push(self.pins.swap_remove(at).keys);
            }
            return Ok(page);
        }
        let page = state.range_counted(&range, max_bytes, work_bytes)?;
        let Waiter { client, account, .. } = waiter;
        if is_cut_short(&range, &page)
            && [Revision(0), state.revision()].contains(&range.revision)
            && account.may_join(self.pins.iter().map(|pin| pin.account), MAX_PINS)
        {
            let keys = state.pin();
            self.pins.push(PinnedScan { client, account, first: range, keys, lifetime: Lifetime::new(now) });
        }
        Ok(page)
    }

    /// Pins `keys`, from which a client of `account` will read the results of a transaction.
    pub(super) fn pin_results(
        &mut self,
        now: Instant,
        account: Account,
        keys: PinnedKeys,
        state: &StateMachine,
    ) {
        self.released.extend(self.results.add(now, account, keys, state.changes()));
    }

    /// Reads one page of a transaction's results, and adds the work that this takes to `work_bytes`.
    pub(super) fn read_result_page(
        &mut self,
        now: Instant,
        range: &Range,
        state: &StateMachine,
        work_bytes: &mut u64,
    ) -> Result<RangeResult, StoreError> {
        self.results.read_page(now, range, state, work_bytes)
    }

    pub(super) fn on_client_gone(&mut self, client: ClientConnection) {
        self.released.extend(self.pins.extract_if(.., |pin| pin.client == client).map(|pin| pin.keys));
    }

    /// Releases the pins that have expired, and frees all released states on a background thread: a pin may
    /// be the last owner of a whole tree. Expiry needs no timer, because a pin grows only in turns that apply
    /// entries.
    pub(super) fn end_turn(&mut self, now: Instant, storage: &mut Storage<impl Disk>) {
        self.released
            .extend(self.pins.extract_if(.., |pin| pin.lifetime.has_expired(now)).map(|pin| pin.keys));
        self.released.extend(self.results.take_expired(now));
        if !self.released.is_empty() {
            storage.drop_in_background(std::mem::take(&mut self.released));
        }
    }

    /// Returns the name, current usage and maximum of each limit on pinned states.
    pub(super) fn limits(&self) -> [(&'static str, usize, usize); 2] {
        [("pinned_scans", self.pins.len(), MAX_PINS), ("pinned_results", self.results.len(), MAX_RESULT_PINS)]
    }
}

/// Returns whether `page` ended because the response was full, and not because of the client's limit.
fn is_cut_short(range: &Range, page: &RangeResult) -> bool {
    page.more && (range.limit == 0 || (page.pairs.len() as u64) < range.limit)
}
