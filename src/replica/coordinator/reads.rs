//! Serves reads once their read index is applied, and starts watches.

use kvstore_core::time::Instant;
use kvstore_core::types::Revision;
use kvstore_core::types::account::Account;
use kvstore_protocol::client::properties::Timing;
use kvstore_protocol::client::users::Author;
use kvstore_protocol::client::{
    ITEM_BYTES, KeyRange, Range, RangeResult, RequestBody, RequestError, RequestResult,
    ResponseBody, StoreError, StoreResult, Txn,
};
use kvstore_wire::MAX_RESPONSE_BYTES;

use super::Replica;
use crate::replica::membership::is_joining;
use crate::replica::read_batch::ReadBatch;
use crate::replica::requests::PendingRequest;
use crate::replica::transport::{Progress, Waiter, busy};
use crate::replica::watches::NewWatch;

/// The maximum number of reads that one call to `respond_to_reads` serves. The rest wait for the
/// next call, which keeps each turn of the event loop short.
const MAX_ANSWERED_READS: usize = 4096;
/// One call to `respond_to_reads` stops after this much work: the bytes of its responses, plus a
/// fixed amount for each key that it examined. The remaining reads wait for the next call.
const MAX_READ_BYTES: u64 = 4 << 20;

impl Replica {
    /// Starts a linearizable read.
    pub(super) fn on_read(&mut self, now: Instant, mut pending: PendingRequest) -> RequestResult {
        if is_joining(&self.raft) {
            return Err(self.not_leader());
        }
        pending.trace.start(now, Progress::Waiting);
        self.requests.reads.push(self.with_estimate(pending))
    }

    /// Starts a read that needs no read index.
    pub(super) fn on_stale_read(
        &mut self,
        now: Instant,
        mut pending: PendingRequest,
    ) -> RequestResult {
        pending.trace.start(now, Progress::Confirmed(now));
        self.requests.reads.push_stale(self.raft.log().applied(), self.with_estimate(pending))
    }

    fn with_estimate(&self, mut read: PendingRequest) -> PendingRequest {
        read.work_bytes =
            if read.is_scan() { self.state.estimate_read(&read.request.body) } else { 0 };
        read
    }

    /// Collects the read indexes that Raft has confirmed. If the leader changed before a read got
    /// its index, the read is routed again like a new request.
    pub(super) fn take_read_indexes(&mut self, now: Instant) {
        for state in self.raft.take_reads() {
            let index = state.read_index;
            match ReadBatch::of(&state) {
                ReadBatch::CatchUp => self.catch_up.on_read_index(index),
                ReadBatch::Reads(batch) => {
                    for read in self.requests.reads.on_read_index(now, batch, index) {
                        self.serve(now, read);
                    }
                }
                ReadBatch::Renewals(batch) => self.leases.renewals.on_read_index(now, batch, index),
                ReadBatch::LeaderCheck => self.watches.leader_check.on_read_index(index),
            }
        }
    }

    /// Serves the reads whose read index has been applied, up to `MAX_ANSWERED_READS` and
    /// `MAX_READ_BYTES`. Scans come last, and only if `may_scan` is set. Returns the work that this
    /// took, in bytes.
    pub(super) fn respond_to_reads(&mut self, now: Instant, may_scan: bool) -> u64 {
        if self.state.is_busy() {
            return 0;
        }
        let applied = self.raft.log().applied();
        let mut work_bytes = 0;
        let mut has_scanned = false;
        for _ in 0..MAX_ANSWERED_READS {
            let Some(read) = self.requests.reads.next_answerable(applied, may_scan) else { break };
            has_scanned |= read.is_scan();
            work_bytes += self.respond_to_read(now, read);
            if work_bytes >= MAX_READ_BYTES {
                break;
            }
        }
        // Serve one waiting scan even if the limits were reached, so that other reads cannot starve
        // scans.
        if may_scan && !has_scanned {
            work_bytes += self.respond_to_scan(now);
        }
        work_bytes
    }

    /// Serves the next scan whose read index has been applied, if any. Returns the work that it
    /// took, in bytes.
    pub(super) fn respond_to_scan(&mut self, now: Instant) -> u64 {
        if self.state.is_busy() {
            return 0;
        }
        let scan = self.requests.reads.next_scan(self.raft.log().applied());
        scan.map_or(0, |scan| self.respond_to_read(now, scan))
    }

    /// Serves a read whose read index has been applied. Returns the work that it took, in bytes.
    fn respond_to_read(&mut self, now: Instant, mut pending: PendingRequest) -> u64 {
        // Identify the user again, because the login that created its token may have been applied
        // while the read waited.
        self.authentication.identify(&mut pending, self.state.users());
        let waiter = pending.waiter();
        let mut work_bytes = 0;
        let estimate = if pending.is_overdue(now) { 0 } else { pending.work_bytes };
        let rejection = if pending.is_abandoned_scan(now) {
            ResponseBody::Error(busy(
                "the deadline passed while the read waited for other expensive reads",
            ))
        } else if let Err(error) = self.authorizer().authorize(&pending) {
            // The users have changed since this stale read arrived, and this node may not have
            // applied its login yet. Route the read again, so that it waits for a read index and is
            // then checked again.
            if self.timing_of(&pending) == Timing::Stale && !pending.awaits_authorization {
                self.serve(now, pending);
                return estimate;
            }
            self.authorizer().rejection(&pending, error)
        } else if pending.awaits_authorization {
            self.serve(now, pending);
            return 0;
        } else if let RequestBody::Write(write) = &pending.request.body {
            // Any other write in the read queue is a retry that has already been applied.
            return self.respond_with_recorded(now, &write.clone(), pending);
        } else {
            if let Err(error) = self.execute(now, waiter, pending, &mut work_bytes) {
                self.reject(waiter, error);
            }
            return work_bytes;
        };
        self.respond(waiter, rejection);
        // Count the estimated work even for a rejection, because checking the permissions of a scan
        // can take as long as the scan itself.
        estimate.max(ITEM_BYTES as u64)
    }

    pub(super) fn value_response(&mut self, key: &[u8]) -> ResponseBody {
        self.observations.counters.operations.ranges += 1;
        ResponseBody::Value(self.state.get(key))
    }

    /// Reads the first page of `range`. Only this page counts as an operation in the metrics.
    pub(super) fn first_page(
        &mut self,
        now: Instant,
        author: &Author,
        range: &Range,
        max_bytes: usize,
        work_bytes: &mut u64,
    ) -> ResponseBody {
        let visible = self.state.check_visible(author, range.revision);
        let page = visible.and_then(|()| self.state.range_counted(range, max_bytes, work_bytes));
        self.observations.counters.operations.ranges += u64::from(page.is_ok());
        self.page_response(now, author, range, page)
    }

    /// Returns a further page of a large result, and keeps the history that the next page needs.
    pub(super) fn result_page(
        &mut self,
        now: Instant,
        author: &Author,
        range: &Range,
        max_bytes: usize,
        work_bytes: &mut u64,
    ) -> ResponseBody {
        let visible = self.check_still_visible(now, author, range.revision);
        let page = visible.and_then(|()| self.state.retained_range(range, max_bytes, work_bytes));
        if page.is_ok() {
            self.hold_revision_of(now, range);
        }
        self.page_response(now, author, range, page)
    }

    /// Returns a page of `keys` as they were after `revision`, and keeps what the next page needs.
    pub(super) fn past_page(
        &mut self,
        now: Instant,
        author: &Author,
        (keys, revision, continues): (&KeyRange, Revision, bool),
        work_bytes: &mut u64,
    ) -> StoreResult<ResponseBody> {
        let visible = if continues {
            self.check_still_visible(now, author, revision)
        } else {
            self.state.check_visible(author, revision)
        };
        visible.map_err(|error| match error {
            // That error overlooks the archive.
            StoreError::Compacted { .. } => StoreError::Compacted {
                oldest: self.state.oldest_past().max(self.state.hidden_before(author)),
            },
            other => other,
        })?;
        let page = self.state.past_page(keys, revision, continues, work_bytes)?;
        if page.next.is_some() {
            self.retention.hold_for_page(now, revision);
            self.keep_visible(now, author, revision);
        }
        Ok(ResponseBody::Past(page))
    }

    /// Checks that `author` may read a further page at `revision`.
    fn check_still_visible(
        &mut self,
        now: Instant,
        author: &Author,
        revision: Revision,
    ) -> StoreResult {
        let visible = self.state.check_visible(author, revision);
        let is_kept =
            visible.is_err() && self.retention.is_kept_visible(now, self.reader(author), revision);
        if is_kept { Ok(()) } else { visible }
    }

    fn keep_visible(&mut self, now: Instant, author: &Author, revision: Revision) {
        if self.state.require_root(author).is_err() {
            self.retention.keep_visible(now, self.reader(author), revision);
        }
    }

    /// Identifies a user with its current permissions, so that a hold reveals nothing to another user,
    /// or under a later grant.
    fn reader(&self, author: &Author) -> u128 {
        let users = self.state.users();
        let name = users.name_of(author).ok().flatten().unwrap_or_default();
        u128::from(Account::of_user(name).0) << 64 | u128::from(users.revision())
    }

    /// Runs a read-only transaction. If the client must read the results in pages, keeps the
    /// history that those pages need.
    pub(super) fn txn_response(
        &mut self,
        now: Instant,
        author: &Author,
        txn: &Txn,
        max_bytes: usize,
        work_bytes: &mut u64,
    ) -> RequestResult<ResponseBody> {
        let body = self
            .state
            .read_counted(author, txn, max_bytes, work_bytes)
            .unwrap_or_else(ResponseBody::Error);
        if let ResponseBody::Outline(_) = body {
            // An `Outline` replaces a result that is larger than `max_bytes` or than one response.
            // The client may read that result in pages only if its own limit is larger than one
            // response.
            if max_bytes <= MAX_RESPONSE_BYTES {
                return Err(RequestError::Store(StoreError::ResultTooLarge));
            }
            self.retention
                .hold_for_page(now, kvstore_store::oldest_read(txn, self.state.revision()));
        }
        if let ResponseBody::Txn(result) | ResponseBody::Outline(result) = &body {
            self.observations.counters.operations +=
                kvstore_store::OperationCounts::of_txn(txn, result);
        }
        Ok(body)
    }

    /// Returns the response for a page of `range`. If more pages may follow, keeps the range's
    /// revision in the history, and visible to `author`.
    fn page_response(
        &mut self,
        now: Instant,
        author: &Author,
        range: &Range,
        page: StoreResult<RangeResult>,
    ) -> ResponseBody {
        if page.as_ref().is_ok_and(|page| page.more && page.pairs.len() as u64 != range.limit) {
            self.hold_revision_of(now, range);
        }
        // The current revision stays visible for much longer than a page takes.
        if page.is_ok() && range.revision != Revision(0) {
            self.keep_visible(now, author, range.revision);
        }
        match page {
            Ok(page) => ResponseBody::Range(page),
            Err(error) => ResponseBody::Error(RequestError::Store(error)),
        }
    }

    fn hold_revision_of(&mut self, now: Instant, range: &Range) {
        let revision =
            if range.revision == Revision(0) { self.state.revision() } else { range.revision };
        self.retention.hold_for_page(now, revision);
    }

    /// Starts the watch that `pending` asks for, and returns its first response.
    pub(super) fn start_watch(
        &mut self,
        waiter: Waiter,
        PendingRequest { author, request, .. }: PendingRequest,
    ) -> RequestResult<ResponseBody> {
        let RequestBody::Watch { keys, from, previous, credit, resumed, attributed } = request.body
        else {
            unreachable!("the request is a watch")
        };
        let oldest = self.state.history_for(&author).oldest;
        let watch = NewWatch { keys, author, from, previous, credit, resumed, attributed };
        self.watches.start(waiter, watch, &self.state)?;
        // Only a read index from the leader shows that this node still receives commits, and a
        // local watch has none.
        if request.options.local_after.is_none() {
            self.watches.leader_check.on_read_served();
        }
        Ok(ResponseBody::WatchCreated { oldest })
    }

    /// Reports the revision up to which a connection's watches are complete. The report follows
    /// their pending events, or is sent immediately if the connection has no watches.
    pub(super) fn on_watch_progress(&mut self, waiter: Waiter) -> RequestResult {
        if self.watches.request_progress(waiter) {
            return Ok(());
        }
        if !self.has_state() {
            return Err(busy("this node is loading a snapshot"));
        }
        let complete = self.state.revision();
        self.respond(waiter, ResponseBody::WatchProgress { complete });
        Ok(())
    }
}
