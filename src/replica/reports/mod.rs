//! What operators see of a replica. Nothing here affects what the replica does.
//!
//! [`Observations`] has what the node records only in order to report it. [`Reports`] borrows that
//! and the other parts, and can only read them.
//!
//! | command | code |
//! |---|---|
//! | `status`, and the metrics | `status.rs` and `counters.rs` |
//! | `du` and `log` | [`Reports::respond`], which asks the store |
//! | `locks` | `locks.rs` |
//! | `top` | `top.rs`. The server counts the calls, because it has the connections. |
//! | `events` | `journal.rs`, which `event_log.rs` fills |

mod counters;
mod event_log;
mod journal;
mod locks;
mod slow_calls;
mod status;
mod top;

use kvstore_core::time::{Duration, Instant};
use kvstore_protocol::client::users::Author;
use kvstore_protocol::client::{
    MemberNames, RequestBody, RequestError, RequestResult, ResponseBody, Warning,
};
use kvstore_raft::Raft;
use kvstore_store::StateMachine;

pub use self::counters::Counters;
use self::event_log::EventLog;
pub(super) use self::journal::JournalFile;
use self::slow_calls::SlowCalls;
pub(crate) use self::top::{OpenWatch, TopRequest};
use super::integrity::{Divergence, Integrity};
use super::leadership::Slowness;
use super::leases::LeaseKeeper;
use super::membership::Membership;
use super::relay::Relay;
use super::requests::{Pacer, Requests};
use super::snapshots::Snapshots;
use super::space::Space;
use super::time::ClusterClock;
use super::watches::Watches;

/// What a node records only in order to report it.
pub(super) struct Observations {
    pub(super) counters: Counters,
    pub(super) event_log: EventLog,
    pub(super) slow_calls: SlowCalls,
    /// The warning of the verdict at the end of the last turn.
    pub(super) warning: Option<Warning>,
    /// The `Top` requests that have passed the permission check, until the server takes them.
    pub(super) top_requests: Vec<TopRequest>,
}

impl Observations {
    /// Creates the empty records of a process. Calls that take at least `slow_call` are logged,
    /// unless that is zero.
    pub(super) fn new(now: Instant, raft: &Raft, slow_call: Duration) -> Self {
        Self {
            counters: Counters::default(),
            event_log: EventLog::new(now, raft),
            slow_calls: SlowCalls::new(slow_call),
            warning: None,
            top_requests: Vec::new(),
        }
    }
}

/// A read-only view of a replica, from which the reports for operators are made.
#[derive(Clone, Copy)]
pub struct Reports<'a> {
    pub(super) raft: &'a Raft,
    pub(super) state: &'a StateMachine,
    pub(super) observations: &'a Observations,
    pub(super) clock: &'a ClusterClock,
    pub(super) integrity: &'a Integrity,
    pub(super) divergence: &'a Divergence,
    pub(super) leases: &'a LeaseKeeper,
    pub(super) membership: &'a Membership,
    pub(super) pacer: &'a Pacer,
    pub(super) relay: &'a Relay,
    pub(super) requests: &'a Requests,
    pub(super) slowness: &'a Slowness,
    pub(super) snapshots: &'a Snapshots,
    pub(super) space: &'a Space,
    pub(super) watches: &'a Watches,
}

impl<'a> Reports<'a> {
    /// Returns the report that `request` asks for, and adds its work to `work_bytes`. The request
    /// must have been routed, and its `author` checked.
    ///
    /// # Panics
    /// If `request` does not ask for a report.
    pub(super) fn respond(
        &self,
        now: Instant,
        author: &Author,
        request: &RequestBody,
        work_bytes: &mut u64,
    ) -> RequestResult<ResponseBody> {
        use RequestBody as R;
        let Self { raft, state, space, membership, .. } = *self;
        Ok(match request {
            R::Status => ResponseBody::Status(Box::new(self.status(now))),
            R::Usage { prefix, from } => {
                let mut page = state.usage(author, prefix, from, work_bytes);
                // The size of all leases says something about other prefixes.
                if state.require_root(author).is_err() {
                    page.lease_bytes = 0;
                }
                ResponseBody::Usage(page)
            }
            R::LeasedKeys { prefix, from } => {
                self.leased_keys(now, author, prefix, from, work_bytes)?
            }
            R::Log { keys, since_unix_ms, from } => {
                let page = state.log(author, keys, *since_unix_ms, *from, work_bytes);
                ResponseBody::Log(page.map_err(RequestError::Store)?)
            }
            R::Changes { keys, from, until } => {
                let page = state.change_page(author, keys, (*from, *until), work_bytes);
                ResponseBody::Changes(page.map_err(RequestError::Store)?)
            }
            R::History => ResponseBody::History(
                state.history_for(author),
                space.quota_status(raft, state, self.names()),
            ),
            R::Hash { revision, .. } => {
                let hash = state.hash_at(*revision, work_bytes).map_err(RequestError::Store)?;
                ResponseBody::Hash { hash, compacted: state.changes().compacted() }
            }
            R::Roster { stale } => {
                ResponseBody::Roster(membership.roster(now, *stale, raft, space)?)
            }
            R::ListSessions => ResponseBody::Sessions(state.sessions()),
            _ => unreachable!("the request does not ask for a report"),
        })
    }

    /// Returns the names of the current members and of recent former ones.
    pub(crate) fn names(&self) -> &'a MemberNames {
        &self.membership.members.names
    }
}
