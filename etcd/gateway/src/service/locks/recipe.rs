//! What each method of the Lock and Election services asks of the KV, Lease and Watch services. It
//! does no I/O.
//!
//! The queue has the layout of etcd's clients and of [`kvstore_client::Client::lock`]: one key for
//! each lease under `NAME/`, of which the oldest holds the lock. A waiter watches the newest older
//! key and its own. It is granted the lock only by a transaction that finds both that its key
//! exists and that no older one does.
//!
//! # Calls with the same lease
//!
//! Calls with the same lease share a key, so a call that is cancelled must not simply delete it:
//! the caller may have retried through another gateway, and been granted the lock there. Every call
//! therefore writes the key when it joins, even if the key exists, and a cancelled call deletes it
//! only if
//!
//! - its write is still the last one, so that no later call has joined, and
//! - it created the key, or an older key still exists, so that no earlier call can have been
//!   granted the lock.
//!
//! An earlier call with the same lease may still be waiting when the key is deleted. It sees that
//! another call wrote the key last. If an older key existed at the deletion, that other call was
//! only cancelled, so the earlier call joins again. Otherwise the other call was granted the lock,
//! and the caller has released it.

use bytes::Bytes;
use kvstore_client::{Error, StoreError};

use crate::api::{
    CampaignResponse, Code, Compare, CompareResult, CompareTarget, Confirmation,
    DeleteRangeRequest, Event, EventType, FilterType, KeyValue, LeaderKey, LeaderResponse,
    LeaseGrantRequest, LockResponse, Method, PutRequest, RangeRequest, Request, RequestOp,
    Response, ResponseHeader, SortOrder, SortTarget, Status, TxnRequest, TxnResponse,
    WatchCreateRequest, WatchRequest,
};
use crate::service::convert::{self, detached};

/// The TTL of the lease that is granted for a request without one, in seconds. As in etcd, it is
/// never renewed.
const DEFAULT_TTL: i64 = 60;

/// Sends a response to the caller.
pub(super) type Responder<'a> = &'a mut dyn FnMut(Response);

/// The step that a [`Recipe`] is at.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Step {
    GrantLease,
    /// Writes the caller's key. If the key is new, also finds its predecessor: the newest older key
    /// in the queue.
    Join,
    /// Reads whether the caller's key exists, and its predecessor.
    ReadPosition,
    /// Waits for the deletion of the caller's key or its predecessor. `after` is a revision at
    /// which both existed.
    Wait {
        predecessor: Bytes,
        after: i64,
    },
    /// Reads from the history how the caller's key was deleted, after a read has found it missing.
    FindDeletion,
    /// Reads whether the caller's key had a predecessor at the revision that `deleted` it. This
    /// step runs only if another call wrote that key last.
    ReadPastPosition {
        deleted: i64,
    },
    Leave,
    Unlock,
    Proclaim,
    Resign,
    ReadLeader,
    /// Waits for an election's first candidate. `after` is a revision at which there was none.
    AwaitLeader {
        after: i64,
    },
    /// Reports the values of the leader's key, until it is deleted.
    FollowLeader {
        after: i64,
    },
    Done,
}

/// What follows a response or an error.
pub(super) enum Next {
    /// The current step continues.
    Continue,
    /// A new step starts.
    Step,
    /// A new step starts after a pause.
    Retry,
    /// The call ends with this result. The owner must then call [`Recipe::abandon`].
    End(Result<(), Status>),
}

/// The state of one call. Fields that its method has no use for are empty.
pub(super) struct Recipe {
    method: Method,
    step: Step,
    name: Bytes,
    value: Bytes,
    lease: i64,
    /// The caller's key, or the leader's key that an observer was sent last.
    pub(super) key: Bytes,
    /// The `create_revision` of the caller's key. A later key with the same name has a different
    /// one.
    token: i64,
    /// The `mod_revision` of `key` when this call wrote or reported it.
    written: i64,
    /// Whether the call has ended. If its write to join the queue is still in flight, it must leave
    /// the queue once that write completes.
    is_abandoned: bool,
    /// Whether the gateway deletes the waiter's key as the user `root`, because the caller has lost
    /// its token or its permission.
    pub(super) leaves_as_root: bool,
}

impl Recipe {
    /// Checks a request to the Lock or Election service.
    pub(super) fn new(request: Request) -> Result<Self, Status> {
        let method = request.method();
        let of = |name, lease| LeaderKey { name, lease, ..LeaderKey::default() };
        let given =
            |leader: Option<LeaderKey>| leader.ok_or(error("\"leader\" field must be provided"));
        let (step, LeaderKey { name, key, rev, lease }, value) = match request {
            Request::Lock(lock) => (Step::Join, of(lock.name, lock.lease), Bytes::new()),
            Request::Campaign(campaign) => {
                (Step::Join, of(campaign.name, campaign.lease), campaign.value)
            }
            Request::Unlock(unlock) => {
                (Step::Unlock, LeaderKey { key: unlock.key, ..LeaderKey::default() }, Bytes::new())
            }
            Request::Proclaim(proclaim) => {
                (Step::Proclaim, given(proclaim.leader)?, proclaim.value)
            }
            Request::Resign(resign) => (Step::Resign, given(resign.leader)?, Bytes::new()),
            Request::Leader(leader) => (Step::ReadLeader, of(leader.name, 0), Bytes::new()),
            Request::Observe(observe) => (Step::ReadLeader, of(observe.name, 0), Bytes::new()),
            _ => unreachable!("the transport decodes a request by the method of its call"),
        };
        let needs_lease = lease == 0 && matches!(step, Step::Join | Step::Proclaim);
        let mut recipe = Self {
            method,
            step,
            name: detached(&name),
            value,
            lease,
            key,
            token: rev,
            written: 0,
            is_abandoned: false,
            leaves_as_root: false,
        };
        if needs_lease {
            recipe.step = Step::GrantLease;
        } else if recipe.step == Step::Join {
            recipe.key = recipe.key_of_lease();
        }
        Ok(recipe)
    }

    /// Returns `NAME/<lease id in hex>`. As in etcd, the id has a sign and no leading zeros.
    fn key_of_lease(&self) -> Bytes {
        let sign = if self.lease < 0 { "-" } else { "" };
        [&self.name, format!("/{sign}{:x}", self.lease.unsigned_abs()).as_bytes()].concat().into()
    }

    /// Returns the requests of the current step, which all have the same method, or `None` if no
    /// step is left.
    pub(super) fn requests(&self) -> Option<Vec<Request>> {
        let key = self.key.clone();
        let token = self.token;
        let exists = || created_at(&key, token);
        let txn = |compare, success, failure| {
            vec![TxnRequest { compare: vec![compare], success, failure }.into()]
        };
        let (value, lease) = (self.value.clone(), self.lease);
        let put = PutRequest { key: key.clone(), value, lease, ..Default::default() };
        let delete = DeleteRangeRequest { key: key.clone(), ..Default::default() };
        let deletion = |key: &Bytes, after| {
            let filters = vec![FilterType::Noput as i32];
            let prev_kv = *key == self.key;
            let create =
                WatchCreateRequest { key: key.clone(), filters, prev_kv, ..Default::default() };
            watch(after, create)
        };
        Some(match &self.step {
            Step::GrantLease => vec![LeaseGrantRequest { ttl: DEFAULT_TTL, id: 0 }.into()],
            Step::Join => {
                let get = RangeRequest { key: key.clone(), keys_only: true, ..Default::default() };
                let touch = PutRequest { ignore_value: self.method == Method::Lock, ..put.clone() };
                let create = vec![range_op(self.newest(0)), put_op(put)];
                txn(created_at(&key, 0), create, vec![range_op(get), put_op(touch)])
            }
            // No key is created at revision 1, so `token - 1` is never 0, which would mean "no
            // bound".
            Step::ReadPosition => txn(exists(), vec![range_op(self.newest(token - 1))], vec![]),
            Step::Wait { predecessor, after } => {
                vec![deletion(&key, *after), deletion(predecessor, *after)]
            }
            Step::FindDeletion => vec![deletion(&key, self.written)],
            &Step::ReadPastPosition { deleted } => {
                vec![RangeRequest { revision: deleted, ..self.newest(token - 1) }.into()]
            }
            Step::Leave => {
                let is_last_write = modified_at(&key, self.written);
                txn(is_last_write, vec![self.unless_granted(delete_op(delete))], vec![])
            }
            Step::Unlock => vec![delete.into()],
            Step::Proclaim => txn(exists(), vec![put_op(put)], vec![]),
            Step::Resign => txn(exists(), vec![delete_op(delete)], vec![]),
            Step::ReadLeader => {
                let sort_order = SortOrder::Ascend as i32;
                vec![RangeRequest { sort_order, keys_only: false, ..self.newest(0) }.into()]
            }
            Step::AwaitLeader { after } => {
                let (key, range_end) = self.queue();
                let queue = WatchCreateRequest { key, range_end, ..Default::default() };
                vec![watch(*after, queue)]
            }
            Step::FollowLeader { after } => {
                vec![watch(*after, WatchCreateRequest { key, ..Default::default() })]
            }
            Step::Done => return None,
        })
    }

    /// Wraps `op`, so that it runs only if no earlier call with the same lease can have been
    /// granted the lock.
    fn unless_granted(&self, op: RequestOp) -> RequestOp {
        if self.written == self.token {
            return op;
        }
        let (start, range_end) = self.queue();
        let result = CompareResult::Greater as i32;
        let none_is_older = Compare { result, range_end, ..created_at(&start, self.token - 1) };
        let nested =
            TxnRequest { compare: vec![none_is_older], success: vec![], failure: vec![op] };
        RequestOp { request_txn: Some(nested.into()), ..RequestOp::default() }
    }

    /// Returns the start and the end of the keys that start with `NAME/`.
    fn queue(&self) -> (Bytes, Bytes) {
        ([&self.name, &b"/"[..]].concat().into(), [&self.name, &b"0"[..]].concat().into())
    }

    /// Returns a range that selects the newest key in the queue, up to `max_create_revision` unless
    /// that is 0.
    fn newest(&self, max_create_revision: i64) -> RangeRequest {
        let (key, range_end) = self.queue();
        let sort_target = SortTarget::Create as i32;
        let sort_order = SortOrder::Descend as i32;
        let all = RangeRequest { key, range_end, sort_target, sort_order, ..Default::default() };
        RangeRequest { limit: 1, keys_only: true, max_create_revision, ..all }
    }

    /// Handles a response to the current step, and passes any responses for the caller to `send`.
    pub(super) fn on_response(&mut self, response: Response, send: Responder) -> Next {
        let response = match (&self.step, response) {
            (Step::GrantLease, Response::LeaseGrant(granted)) => {
                self.lease = granted.id;
                if self.method == Method::Proclaim {
                    return self.go_to(Step::Proclaim);
                }
                self.key = self.key_of_lease();
                return self.go_to(Step::Join);
            }
            (Step::Join | Step::ReadPosition, Response::Txn(result)) => {
                return self.on_position(result, send);
            }
            (Step::ReadPastPosition { .. }, Response::Range(older)) => {
                return if older.kvs.is_empty() { self.expired() } else { self.go_to(Step::Join) };
            }
            (Step::Leave, Response::Txn(_)) => return self.go_to(Step::Done),
            (Step::FindDeletion, Response::Watch(watch)) if watch.canceled => {
                return self.expired();
            }
            // The watch was cancelled because the history was compacted, or the caller has used up
            // its share of watches. Retry with a read, which works in both cases.
            (_, Response::Watch(watch)) if watch.canceled => return self.retry(),
            (_, Response::Watch(watch)) => {
                let mut events = watch.events.into_iter();
                let next =
                    events.find_map(|event| self.on_event(watch.header.clone(), event, send));
                return next.unwrap_or(Next::Continue);
            }
            (Step::ReadLeader, Response::Range(mut range)) if self.method == Method::Observe => {
                let after = revision(&range.header);
                let Some(leader) = range.kvs.pop() else {
                    return self.go_to(Step::AwaitLeader { after });
                };
                self.report(range.header, leader, send);
                return self.go_to(Step::FollowLeader { after });
            }
            (Step::ReadLeader, Response::Range(mut range)) => match range.kvs.pop() {
                None => return fail(error("election: no leader")),
                kv => LeaderResponse { header: range.header, kv }.into(),
            },
            (Step::Unlock, Response::DeleteRange(deleted)) => {
                Confirmation { header: deleted.header }.into()
            }
            (Step::Proclaim, Response::Txn(result)) if !result.succeeded => {
                return fail(error("election: not leader"));
            }
            (Step::Proclaim | Step::Resign, Response::Txn(result)) => {
                Confirmation { header: result.header }.into()
            }
            _ => return fail(convert::unexpected_response()),
        };
        send(response);
        Next::End(Ok(()))
    }

    /// Handles the result of [`Step::Join`] or [`Step::ReadPosition`].
    fn on_position(&mut self, result: TxnResponse, send: Responder) -> Next {
        let after = revision(&result.header);
        let is_join = self.step == Step::Join;
        if !is_join && !result.succeeded {
            return self.go_to(Step::FindDeletion);
        }
        // A missing result must not be read as an empty queue, which would grant the lock.
        let Some(range) = result.responses.first().and_then(|first| first.response_range.as_ref())
        else {
            self.step = Step::Done;
            return fail(convert::unexpected_response());
        };
        let found = range.kvs.first();
        if is_join {
            self.written = after;
            self.token = match found {
                Some(existing) if !result.succeeded => existing.create_revision,
                _ => after,
            };
            if self.is_abandoned {
                return self.go_to(Step::Leave);
            } else if !result.succeeded {
                return self.go_to(Step::ReadPosition);
            }
        }
        if let Some(predecessor) = found {
            return self.go_to(Step::Wait { predecessor: detached(&predecessor.key), after });
        }
        let header = result.header;
        let key = self.key.clone();
        send(if self.method == Method::Lock {
            LockResponse { header, key }.into()
        } else {
            let leader =
                LeaderKey { name: self.name.clone(), key, rev: self.token, lease: self.lease };
            CampaignResponse { header: at_revision(header, self.written), leader: Some(leader) }
                .into()
        });
        self.step = Step::Done;
        Next::End(Ok(()))
    }

    /// Handles an event of the current step's watches. Returns `None` if that step continues.
    fn on_event(
        &mut self,
        header: Option<ResponseHeader>,
        event: Event,
        send: Responder,
    ) -> Option<Next> {
        let pair = event.kv?;
        let is_put = event.r#type == EventType::Put as i32;
        let after = pair.mod_revision;
        match self.step {
            Step::Wait { .. } if pair.key != self.key => Some(self.go_to(Step::ReadPosition)),
            Step::Wait { .. } | Step::FindDeletion => {
                let was_shared =
                    event.prev_kv.is_some_and(|last| last.mod_revision != self.written);
                Some(if was_shared {
                    self.go_to(Step::ReadPastPosition { deleted: after })
                } else {
                    self.expired()
                })
            }
            _ if is_put => {
                self.report(at_revision(header, after), pair, send);
                matches!(self.step, Step::AwaitLeader { .. })
                    .then(|| self.go_to(Step::FollowLeader { after }))
            }
            _ => Some(self.go_to(Step::ReadLeader)),
        }
    }

    /// Sends `leader` to an observer, unless the previous response already reported the same key
    /// with the same `mod_revision`.
    fn report(&mut self, header: Option<ResponseHeader>, leader: KeyValue, send: Responder) {
        if (&leader.key, leader.mod_revision) != (&self.key, self.written) {
            self.key = detached(&leader.key);
            self.written = leader.mod_revision;
            send(LeaderResponse { header, kv: Some(leader) }.into());
        }
    }

    /// Handles the failure of the current step.
    pub(super) fn on_error(&mut self, status: Status) -> Next {
        let is_queued = matches!(
            self.step,
            Step::ReadPosition | Step::Wait { .. } | Step::ReadPastPosition { .. } | Step::Leave
        );
        let is_too_expensive = status == convert::status(&Error::Store(StoreError::TooExpensive));
        match status.code {
            // Retry, so that a call that is already in the lock's queue keeps its place even if the
            // caller's other calls use up a share.
            Code::UNAVAILABLE | Code::RESOURCE_EXHAUSTED if is_queued && !is_too_expensive => {
                return self.retry();
            }
            // Retry the write that joins the queue. It may have been applied, and only its result
            // tells which key to wait for or delete.
            Code::UNAVAILABLE if self.step == Step::Join && !self.is_abandoned => {
                return self.retry();
            }
            _ if matches!(self.step, Step::ReadPastPosition { .. }) => return self.expired(),
            Code::UNAVAILABLE if self.method == Method::Observe => return self.retry(),
            // The caller may no longer delete its key, so delete it as root. The key would
            // otherwise acquire the lock for a caller that knows nothing of it.
            _ if self.step == Step::Leave && status.is_denial() && !self.leaves_as_root => {
                self.leaves_as_root = true;
                return self.retry();
            }
            _ if matches!(self.step, Step::Join | Step::Leave) => self.step = Step::Done,
            _ => {}
        }
        // etcd's Lock and Election services report the errors that they pass on with the code
        // `Unknown`. Do so only for these two. All other errors keep their codes, because callers
        // need them to decide on a retry.
        let loses_code = status == Status::LEASE_NOT_FOUND || status == Status::EMPTY_KEY;
        fail(if loses_code { Status { code: Code::UNKNOWN, ..status } } else { status })
    }

    /// Repeats the current step after a pause. A step that watches may have missed an event, so the
    /// recipe goes back to the read that preceded it.
    fn retry(&mut self) -> Next {
        match self.step {
            Step::Wait { .. } => self.step = Step::ReadPosition,
            Step::AwaitLeader { .. } | Step::FollowLeader { .. } => self.step = Step::ReadLeader,
            _ => {}
        }
        Next::Retry
    }

    /// Handles the end of the call, after which the only steps are those that leave the queue.
    /// `is_sent` says whether the current step may have reached a node. Returns whether that step
    /// must continue.
    pub(super) fn abandon(&mut self, is_sent: bool) -> bool {
        self.is_abandoned = true;
        self.value = Bytes::new();
        self.step = match self.step {
            // Wait for the write that joins the queue. Only its result tells what to delete, and a
            // delete that was sent now could overtake it.
            Step::Join if is_sent => return true,
            Step::ReadPosition | Step::Wait { .. } | Step::Leave => Step::Leave,
            _ => Step::Done,
        };
        false
    }

    /// Returns whether the current step writes the caller's key to join the queue.
    pub(super) fn is_joining(&self) -> bool {
        self.step == Step::Join
    }

    /// Omits all further steps.
    pub(super) fn stop(&mut self) {
        self.step = Step::Done;
    }

    fn go_to(&mut self, step: Step) -> Next {
        self.step = step;
        Next::Step
    }

    /// Fails a waiting call whose key has been deleted. It is no longer in the queue, so no further
    /// step is needed.
    fn expired(&mut self) -> Next {
        self.step = Step::Done;
        fail(error(if self.method == Method::Lock {
            "mutex: session is expired"
        } else {
            "election: session is expired"
        }))
    }
}

/// Returns an error of these services, which all have the same code in etcd.
fn error(text: &'static str) -> Status {
    Status::new(Code::UNKNOWN, text)
}

fn fail(status: Status) -> Next {
    Next::End(Err(status))
}

fn revision(header: &Option<ResponseHeader>) -> i64 {
    header.as_ref().map_or(0, |header| header.revision)
}

fn at_revision(header: Option<ResponseHeader>, revision: i64) -> Option<ResponseHeader> {
    header.map(|header| ResponseHeader { revision, ..header })
}

/// Returns a test that the `create_revision` of `key` equals `revision`.
fn created_at(key: &Bytes, revision: i64) -> Compare {
    let target = CompareTarget::Create as i32;
    Compare { key: key.clone(), target, create_revision: Some(revision), ..Compare::default() }
}

/// Returns a test that the `mod_revision` of `key` equals `revision`.
fn modified_at(key: &Bytes, revision: i64) -> Compare {
    let target = CompareTarget::Mod as i32;
    Compare { key: key.clone(), target, mod_revision: Some(revision), ..Compare::default() }
}

fn watch(after: i64, create: WatchCreateRequest) -> Request {
    let create_request = Some(WatchCreateRequest { start_revision: after + 1, ..create });
    WatchRequest { create_request, ..WatchRequest::default() }.into()
}

fn range_op(request: RangeRequest) -> RequestOp {
    RequestOp { request_range: Some(request.into()), ..RequestOp::default() }
}

fn put_op(request: PutRequest) -> RequestOp {
    RequestOp { request_put: Some(request.into()), ..RequestOp::default() }
}

fn delete_op(request: DeleteRangeRequest) -> RequestOp {
    RequestOp { request_delete_range: Some(request.into()), ..RequestOp::default() }
}

#[cfg(test)]
mod tests;
