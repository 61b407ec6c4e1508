//! Linearizable reads without a log entry (ReadIndex, thesis 6.4).
//!
//! The leader records its commit index as the read index and *then* starts a round of heartbeats.
//! Once a majority has acknowledged that round, the leader knows that it was still the leader when
//! the round started. Every write committed before the read is therefore at or below the read
//! index.
//!
//! Rounds are numbered within a term, so a late response to an older round cannot confirm a newer
//! read. A response to a heartbeat from an earlier term carries round 0 and confirms nothing. All
//! reads in a turn share one round, and every periodic heartbeat starts a round.
//!
//! # A follower's read in one round trip
//!
//! A follower sends its ReadIndex request after its reads have arrived, and the leader receives it
//! later still. If the request has the leader's term, neither node had voted in a later term when
//! the reads arrived. If the two are a majority, no later leader existed then, so the leader
//! responds with its commit index immediately. That requires:
//!
//! - at most three voters, of which the follower is one;
//! - a committed entry of the leader's term, as for every read;
//! - no uncommitted change of members, so that only one set of voters matters.
//!
//! Any other request waits for a round. The leader cannot tell how old a request is, so a request
//! confirms only the reads that it was sent for ([`ForwardedReads`]). It acknowledges no round, and
//! does not count for check-quorum.

use std::collections::VecDeque;

use kvstore_core::time::Instant;
use kvstore_core::types::LogIndex;
use kvstore_wire::entry::Member;

/// The origin of a request for a read index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReadOrigin {
    /// A batch of reads on the leader itself.
    Local {
        /// The number that the caller of `Raft::read_index` gave the batch.
        batch: u64,
    },
    /// A follower's ReadIndex request.
    Remote {
        /// The follower that sent the request.
        follower: Member,
        /// The request number that the follower chose, which the response repeats.
        request: u64,
    },
}

/// A leader's heartbeat rounds in its current term, and the reads that wait for them. A round is
/// one numbered heartbeat to every follower, and is confirmed once a majority has responded.
///
/// Invariants: `confirmed` ≤ `current`; `open` holds the rounds above `confirmed`, in order; each
/// in-flight read waits for a round above `confirmed`.
#[derive(Debug, Default)]
pub(super) struct Rounds {
    current: u64,
    confirmed: u64,
    /// When the latest heartbeat round that a majority acknowledged was started. This node was
    /// certainly the leader at that time.
    confirmed_at: Instant,
    /// The start time of each heartbeat round that a majority has not acknowledged yet, oldest
    /// first.
    open: VecDeque<Instant>,
    waiting: Vec<ReadOrigin>,
    in_flight: VecDeque<(u64, LogIndex, ReadOrigin)>,
}

impl Rounds {
    /// Creates the heartbeat round state of a newly elected leader, with no rounds started.
    pub(super) fn new(now: Instant) -> Self {
        Self { confirmed_at: now, ..Self::default() }
    }

    /// Returns the number of the most recently started heartbeat round.
    pub(super) fn current(&self) -> u64 {
        self.current
    }

    /// Returns when heartbeat round `round` started, or `None` if it has not started or is older
    /// than the latest round that a majority acknowledged.
    pub(super) fn begun_at(&self, round: u64) -> Option<Instant> {
        match round.checked_sub(self.confirmed)? {
            0 => Some(self.confirmed_at),
            later => self.open.get(usize::try_from(later - 1).ok()?).copied(),
        }
    }

    /// Returns when the oldest unconfirmed round started, if there is one.
    pub(super) fn unconfirmed_since(&self) -> Option<Instant> {
        self.open.front().copied()
    }

    /// Returns when the oldest unconfirmed round started, if confirming `round` would confirm it.
    pub(super) fn awaited_since(&self, round: u64) -> Option<Instant> {
        self.unconfirmed_since().filter(|_| round > self.confirmed)
    }

    /// Queues a read to be confirmed by the next round of heartbeats.
    pub(super) fn register(&mut self, reader: ReadOrigin) {
        self.waiting.push(reader);
    }

    /// Returns whether any reads are waiting for a round of heartbeats to start.
    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Starts a heartbeat round and returns its number. `read_index` is the commit index, or `None`
    /// if no entry of this term is committed yet, in which case the queued reads wait for a later
    /// round.
    pub(super) fn begin(&mut self, now: Instant, read_index: Option<LogIndex>) -> u64 {
        self.current += 1;
        self.open.push_back(now);
        if let Some(index) = read_index {
            let round = self.current;
            self.in_flight.extend(self.waiting.drain(..).map(|reader| (round, index, reader)));
        }
        self.current
    }

    /// Records that a majority has acknowledged heartbeat round `round` or a later one. Returns the
    /// reads that are now confirmed, each with its read index.
    pub(super) fn confirm(&mut self, round: u64) -> Vec<(LogIndex, ReadOrigin)> {
        assert!(
            round <= self.current,
            "cannot confirm round {round}: the latest round is {}",
            self.current
        );
        while self.confirmed < round {
            self.confirmed += 1;
            self.confirmed_at =
                self.open.pop_front().expect("every unconfirmed round has a start time");
        }
        let open = self.open.len() as u64;
        assert_eq!(
            self.confirmed + open,
            self.current,
            "the number of unconfirmed rounds, {open}, is inconsistent"
        );
        let count = self.in_flight.iter().take_while(|(needed, ..)| *needed <= round).count();
        self.in_flight.drain(..count).map(|(_, index, reader)| (index, reader)).collect()
    }

    /// Returns all unconfirmed reads when the leader steps down, so that they can be retried.
    pub(super) fn abandon(self) -> impl Iterator<Item = ReadOrigin> {
        let in_flight = self.in_flight.into_iter().map(|(_, _, reader)| reader);
        in_flight.chain(self.waiting)
    }
}

/// A follower's reads that are waiting for a read index from the leader.
///
/// Request numbers keep increasing across leader changes, so a late response is never mistaken for
/// a newer one. The response to request `r` serves every batch first sent in `r` or earlier,
/// because that request was sent, and its read index chosen, after those reads arrived.
#[derive(Debug, Default)]
pub(super) struct ForwardedReads {
    /// The waiting batches of reads, as `(request, batch)` pairs. `request` is the number of the
    /// first ReadIndex request sent for the batch, or 0 if none has been sent yet.
    batches: Vec<(u64, u64)>,
    /// ReadIndex requests up to this number were sent to an earlier leader or in an earlier term,
    /// so responses to them are ignored.
    before: u64,
    last_request: u64,
    asked_at: Instant,
    /// Since when there have been batches whose request has no response.
    since: Option<Instant>,
}

impl ForwardedReads {
    /// Records that a new leader is known. `requests` is the sequence number of the last ReadIndex
    /// request sent so far. Responses to that request and to earlier ones are ignored from now on.
    pub(super) fn begin(&mut self, requests: u64) {
        self.before = requests;
    }

    /// Returns whether `request` was sent to the current leader in its current term.
    pub(super) fn was_asked(&self, request: u64) -> bool {
        self.before < request && request <= self.last_request
    }

    /// Adds a batch of reads to the ReadIndex request that is sent at the end of this event loop
    /// iteration.
    pub(super) fn register(&mut self, batch: u64) {
        self.batches.push((0, batch));
    }

    /// Returns whether to send a ReadIndex request: there are new batches of reads, or batches are
    /// waiting and the last request was sent before `retry_before`.
    pub(super) fn wants_request(&self, retry_before: Instant) -> bool {
        let is_new = self.batches.iter().any(|(request, _)| *request == 0);
        is_new || (!self.batches.is_empty() && self.asked_at < retry_before)
    }

    /// Returns when the latest ReadIndex request was sent, or `None` if no reads are waiting.
    pub(super) fn asked_at(&self) -> Option<Instant> {
        (!self.batches.is_empty()).then_some(self.asked_at)
    }

    /// Returns since when reads have been waiting for a response without interruption.
    pub(super) fn since(&self) -> Option<Instant> {
        self.since
    }

    /// Records that ReadIndex request number `request` was sent for all waiting batches of reads.
    pub(super) fn on_asked(&mut self, now: Instant, request: u64) {
        assert!(request > self.last_request, "request numbers must increase");
        self.last_request = request;
        self.asked_at = now;
        for (first_request, _) in
            self.batches.iter_mut().filter(|(first_request, _)| *first_request == 0)
        {
            *first_request = request;
            self.since.get_or_insert(now);
        }
    }

    /// Removes and returns the batches of reads that may use the read index in the response to
    /// `request`: those first sent in that request or an earlier one.
    pub(super) fn answered(&mut self, request: u64) -> Vec<u64> {
        let serves = |asked: u64| asked != 0 && asked <= request && request <= self.last_request;
        let served = self.batches.extract_if(.., |(asked, _)| serves(*asked));
        let served = served.map(|(_, batch)| batch).collect();
        self.since.take_if(|_| self.batches.is_empty());
        served
    }

    /// Removes and returns all waiting batches of reads, so that they can be retried when the
    /// leader changes.
    pub(super) fn abandon(&mut self) -> Vec<u64> {
        self.since = None;
        std::mem::take(&mut self.batches).into_iter().map(|(_, batch)| batch).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCAL: ReadOrigin = ReadOrigin::Local { batch: 7 };

    #[test]
    fn round_begun_before_a_read_does_not_confirm_it() {
        let mut rounds = Rounds::new(Instant::ZERO);
        let before = rounds.begin(Instant::ZERO, Some(LogIndex(3)));
        rounds.register(LOCAL);
        let after = rounds.begin(Instant::from_millis(1), Some(LogIndex(4)));
        assert_eq!(rounds.confirm(before), []);
        assert_eq!(rounds.confirm(after), [(LogIndex(4), LOCAL)]);
        assert_eq!(rounds.begun_at(before), None, "the round is older than the confirmed one");
        assert_eq!(rounds.begun_at(after), Some(Instant::from_millis(1)));
        let next = rounds.begin(Instant::from_millis(2), None);
        assert_eq!(rounds.begun_at(next), Some(Instant::from_millis(2)));
        assert_eq!(rounds.begun_at(next + 1), None, "the round has not started");
    }

    #[test]
    fn round_without_a_read_index_leaves_reads_waiting() {
        let mut rounds = Rounds::new(Instant::ZERO);
        rounds.register(LOCAL);
        let round = rounds.begin(Instant::ZERO, None);
        assert_eq!(rounds.confirm(round), []);
        assert!(rounds.has_waiting());
        assert_eq!(rounds.abandon().collect::<Vec<_>>(), [LOCAL]);
    }

    #[test]
    fn forwarded_read_is_served_by_its_own_or_a_later_request_only() {
        let mut reads = ForwardedReads::default();
        reads.register(1);
        reads.on_asked(Instant::ZERO, 10);
        reads.register(2);
        reads.on_asked(Instant::ZERO, 11);
        assert!(reads.answered(9).is_empty(), "a response to an older request serves nothing");
        assert_eq!(reads.answered(10), [1]);
        assert!(
            reads.answered(99).is_empty(),
            "a response to a request that was never sent serves nothing"
        );
        reads.register(3);
        assert_eq!(reads.answered(11), [2], "batch 3 has not been requested yet");
        assert_eq!(reads.abandon(), [3]);
    }
}
