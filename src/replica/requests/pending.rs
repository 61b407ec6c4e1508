//! A request that has no response yet, and the counters that limit how many such requests can wait.

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::Revision;
use kvstore_core::types::account::{Account, Usage};
use kvstore_protocol::client::properties::Subject;
use kvstore_protocol::client::users::{Author, Proof};
use kvstore_protocol::client::{Operation, RangeEnd, Request, RequestBody, RequestResult};
use ring::digest::{SHA256, digest};

use crate::replica::memory::QueueLimit;
use crate::replica::transport::{ClientConnection, Trace, Waiter, at_limit};

/// A request is *expensive* from this much estimated work, which takes about half a millisecond.
pub(super) const EXPENSIVE_BYTES: u64 = 1 << 20;

/// The maximum time that a request waits for a leader. After that, the client is better off trying
/// another node.
const PARKING_TIME: Duration = Duration::from_millis(150);

/// The maximum time that a paced write waits for its turn. A client closes a connection that is
/// unresponsive for longer than a second.
const PACING_TIME: Duration = Duration::from_millis(750);

/// A request that has no response yet, with its sender and its time of arrival.
pub(crate) struct PendingRequest {
    pub(crate) client: ClientConnection,
    pub(crate) account: Account,
    /// The account of the request's connection, whichever user the request has.
    pub(crate) connection_account: Account,
    /// The user that the request claims to be from.
    pub(crate) author: Author,
    /// Whether the request waits for a read index only so that its user can be checked. It is then
    /// routed again.
    pub(crate) awaits_authorization: bool,
    /// Whether the request is the login of a browser, which gets a ticket instead of a token.
    pub(crate) is_viewer: bool,
    /// Whether the request must fail if it finds authentication off.
    pub(crate) needs_authentication: bool,
    pub(crate) request: Request,
    /// The request's timing. All timeouts count from the arrival time in it, so waiting a second
    /// time does not extend them.
    pub(crate) trace: Trace,
    /// The estimated work of a scan or a paced write, in the unit of `StateMachine::work_bytes`.
    /// Otherwise 0.
    pub(crate) work_bytes: u64,
}

impl PendingRequest {
    pub(crate) fn new(
        now: Instant,
        client: ClientConnection,
        account: Account,
        request: Request,
    ) -> Self {
        let author = request.options.requester.proof.as_ref().map_or(Author::Anonymous, author_of);
        let trace = Trace::new(now, &request.body);
        Self {
            client,
            account,
            connection_account: account,
            author,
            awaits_authorization: false,
            is_viewer: false,
            needs_authentication: false,
            request,
            trace,
            work_bytes: 0,
        }
    }

    /// Returns the time until which the request may wait for a leader.
    pub(super) fn parking_timeout(&self) -> Instant {
        self.timeout(PARKING_TIME)
    }

    /// Returns the time until which a paced write may wait for its turn.
    pub(super) fn pacing_timeout(&self) -> Instant {
        self.timeout(PACING_TIME)
    }

    fn timeout(&self, longest: Duration) -> Instant {
        // Wait for at most three quarters of the client's remaining timeout, so that a rejection
        // arrives in time. A client that times out cannot know that its request had no effect.
        self.trace.arrived_at + (self.time_left() - self.time_left() / 4).min(longest)
    }

    fn time_left(&self) -> Duration {
        Duration::from_millis(u64::from(self.request.time_left_ms))
    }

    /// Returns whether this is an expensive scan whose client has stopped waiting for it.
    pub(crate) fn is_abandoned_scan(&self, now: Instant) -> bool {
        self.work_bytes >= EXPENSIVE_BYTES && self.is_overdue(now)
    }

    /// Returns whether the client has stopped waiting.
    pub(crate) fn is_overdue(&self, now: Instant) -> bool {
        now.since(self.trace.arrived_at) > self.time_left()
    }

    /// Returns the size above which the result of a read is replaced with an error, in bytes.
    pub(crate) fn max_result_bytes(&self) -> usize {
        self.request.options.max_result_bytes.map_or(usize::MAX, |bytes| bytes as usize)
    }

    /// Returns whether serving this request as a read may examine many keys. A write is served as a
    /// read if it is a retry, and the results of a transaction are then computed again from the
    /// history.
    pub(crate) fn is_scan(&self) -> bool {
        match self.request.body.properties().subject {
            Subject::Range(range) | Subject::Page(range) => {
                range.keys.end != RangeEnd::Single || range.revision != Revision(0)
            }
            Subject::Write(write) => matches!(write.operation, Operation::Txn(_)),
            Subject::Lease(_, keys_from) => keys_from.is_some(),
            Subject::Leases | Subject::Txn(_) | Subject::Inspection(..) | Subject::Log(_) => true,
            // Computing the hash at a past revision reads a chunk of the history.
            Subject::Admin => matches!(self.request.body, RequestBody::Hash { .. }),
            Subject::Key(_)
            | Subject::Watch(_)
            | Subject::Renewal(_)
            | Subject::Renewals(_)
            | Subject::Users(_)
            | Subject::Status => false,
        }
    }

    /// Returns the information needed to respond to this request.
    pub(crate) fn waiter(&self) -> Waiter {
        let bytes = self.request.body.payload_bytes();
        Waiter {
            client: self.client,
            account: self.account,
            request: self.request.id,
            bytes,
            trace: self.trace,
        }
    }
}

/// Returns the user that `proof` names, in the form that a log entry may contain.
pub(crate) fn author_of(proof: &Proof) -> Author {
    match proof {
        Proof::Missing => Author::Anonymous,
        Proof::Token(token) => Author::Token(digest_of(token.expose())),
        Proof::Certificate(name) => Author::Name(name.clone()),
    }
}

/// Returns the first 128 bits of the SHA-256 of `bytes`.
pub(crate) fn digest_of(bytes: &[u8]) -> u128 {
    u128::from_le_bytes(
        *digest(&SHA256, bytes).as_ref().first_chunk().expect("SHA-256 has 32 bytes"),
    )
}

/// The number of waiting requests and the bytes of their keys and values, in total and by account.
#[derive(Default)]
pub(super) struct Backlog {
    pub(super) requests: Usage,
    pub(super) bytes: Usage,
}

impl Backlog {
    /// Rejects `waiter` if it would exceed its account's share of `limit`. The error has the
    /// message `cause`, and names the limit with `requests_name` or `bytes_name`.
    pub(super) fn check_limit(
        &self,
        waiter: Waiter,
        limit: QueueLimit,
        [requests_name, bytes_name]: [&'static str; 2],
        cause: &str,
    ) -> RequestResult {
        if !self.requests.allows(waiter.account, 1, limit.requests) {
            Err(at_limit(requests_name, cause))
        } else if waiter.bytes >= QueueLimit::SMALL_BYTES
            && !self.bytes.allows(waiter.account, waiter.bytes, limit.bytes)
        {
            Err(at_limit(bytes_name, cause))
        } else {
            Ok(())
        }
    }

    pub(super) fn add(&mut self, waiter: Waiter) {
        self.requests.add(waiter.account, 1);
        self.bytes.add(waiter.account, waiter.bytes);
    }

    pub(super) fn remove(&mut self, waiter: Waiter) {
        self.requests.remove(waiter.account, 1);
        self.bytes.remove(waiter.account, waiter.bytes);
    }
}

impl Backlog {
    /// Asserts that this backlog counts the `count` requests in the queue with this `name`.
    pub(super) fn check(&self, name: &str, count: usize) {
        assert_eq!(self.requests.total(), count, "the {name} are miscounted");
        assert!(count > 0 || self.bytes.total() == 0, "bytes of {name} have leaked");
    }
}
