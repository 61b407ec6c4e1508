//! Keeps the results of large transactions readable until their clients have read them.
//!
//! A client that receives only the outline of a result reads the pairs at the revisions before and after the
//! transaction. A large delete can push the earlier one out of the history by itself. So every node that applies
//! such a transaction pins those revisions, and the client can read from any node, also after a failover. A
//! read-only transaction is pinned only on the node that served it.
//!
//! A node cannot tell when a client has finished, so a pin lasts until it expires or its place is needed. It
//! grants nothing: each page needs the permission to read its keys.

use std::cmp::Reverse;

use super::Lifetime;
use crate::kv::{History, PinnedKeys, StateMachine};
use crate::time::Instant;
use crate::types::account::Account;
use crate::wire::client::{Range, RangeResult, StoreError};

/// The maximum number of pins. A gateway can have 128 such transactions in flight, and all of them may be applied
/// before the first page is read. Pins that follow each other closely share almost all of their memory.
pub(super) const MAX_RESULT_PINS: usize = 256;

#[derive(Debug)]
struct Pin {
    account: Account,
    keys: PinnedKeys,
    lifetime: Lifetime,
}

/// The pinned revisions of transactions.
///
/// Invariant: `pins` has at most [`MAX_RESULT_PINS`] elements, in the order of their creation.
#[derive(Debug, Default)]
pub(super) struct PinnedResults {
    pins: Vec<Pin>,
}

impl PinnedResults {
    pub(super) fn len(&self) -> usize {
        self.pins.len()
    }

    /// Adds a pin. At the limit, removes and returns one of the account that has the most: preferably one that
    /// `history` can replace, and among those the least recently used.
    pub(super) fn add(
        &mut self,
        now: Instant,
        account: Account,
        keys: PinnedKeys,
        history: &History,
    ) -> Option<PinnedKeys> {
        self.pins.push(Pin { account, keys, lifetime: Lifetime::new(now) });
        if self.pins.len() <= MAX_RESULT_PINS {
            return None;
        }
        let (at, _) = self.pins.iter().enumerate().max_by_key(|(at, pin)| {
            let held = self.pins.iter().filter(|other| other.account == pin.account).count();
            (held, !pin.keys.is_needed_beside(history), Reverse((pin.lifetime.used_at, *at)))
        })?;
        Some(self.pins.remove(at).keys)
    }

    /// Reads one page of `range`, from a pin of its revision if there is one and otherwise from `state`. Adds the
    /// work that this takes to `work_bytes`.
    pub(super) fn read_page(
        &mut self,
        now: Instant,
        range: &Range,
        state: &StateMachine,
        work_bytes: &mut u64,
    ) -> Result<RangeResult, StoreError> {
        // The first pin has the fewest changes to undo.
        let Some(pin) = self.pins.iter_mut().find(|pin| pin.keys.contains(range.revision)) else {
            return state.range_counted(range, usize::MAX, work_bytes);
        };
        pin.lifetime.used_at = now;
        pin.keys.range(range, usize::MAX, work_bytes)
    }

    /// Removes and returns the pins that have expired.
    pub(super) fn take_expired(&mut self, now: Instant) -> impl Iterator<Item = PinnedKeys> {
        self.pins.extract_if(.., move |pin| pin.lifetime.has_expired(now)).map(|pin| pin.keys)
    }
}
