//! What each unary method asks of the nodes, and how it turns their response into its own.

use std::net::SocketAddr;
use std::ops::ControlFlow;

use kvstore_client::nonblocking::{
    CallResult, Completion, Instant, Operation, Outcome, Pager, RequestBody, ResponseBody,
};
use kvstore_client::{Error, LeaseId, NodeId, Op, OpResult, Range, Revision, Txn, TxnResult};
use kvstore_core::types::account::Caller;
use kvstore_protocol::client::journal::Action;

use super::auth::AuthCall;
use super::cluster::{Cluster, NodeRequest};
use super::local_member::Change;
use super::{convert, kv, lease, members};
use crate::api::{
    AlarmAction, AlarmResponse, Code, Confirmation, EmptyResponse, FixedLimit, LeaseLeasesResponse,
    LeaseResponse, LeaseStatus, MemberListResponse, Method, RangeResponse, RangeStreamRequest,
    RangeStreamResponse, Request, Response, ResponseHeader, Status,
};

/// The maximum size of the pairs in one response, in bytes. gRPC's libraries keep the length of a
/// message in a signed integer of 32 bits.
const MAX_RESULT_BYTES: usize = i32::MAX as usize;
const CANNOT_RAISE_ALARM: Status =
    Status::fixed(Code::UNIMPLEMENTED, "kvstore: alarms cannot be raised");

/// The state of a unary call whose request has passed all checks. It does no I/O.
///
/// Only [`on_result`](Self::on_result) advances the call. The scheduler can therefore discard
/// the result of a read, and send the same request again.
pub(super) enum Handler {
    /// A range or a read-only transaction.
    Read {
        pager: Pager,
        is_serializable: bool,
        /// Whether each page is a response of its own.
        is_streamed: bool,
        request_bytes: usize,
    },
    Write {
        method: Method,
        operation: Operation,
    },
    /// A write that has been applied, and whose results take further requests.
    Applied {
        method: Method,
        pager: Pager,
    },
    LeaseTimeToLive {
        id: LeaseId,
        pager: Pager,
    },
    LeaseLeases,
    MemberList {
        is_serializable: bool,
    },
    Status,
    ListAlarms,
    /// A `HashKV` call with its revision, or a `Hash` call, which has no revision.
    Hash(Option<Revision>),
    /// An alarm ends by itself, so there is nothing to disarm. The call makes a read, so that it
    /// fails if the cluster is unavailable.
    Disarm,
    /// kvstore has nothing to defragment. The call makes a read, like `Disarm`.
    Defragment,
    /// The first step of a leadership transfer, which tells a wrong target from a transfer that
    /// fails.
    CheckTransferee(NodeId),
    Transfer(NodeId),
    /// A change of the members, which only a gateway with a node in its process serves.
    ChangeMember(Box<Change>),
    Auth(Box<AuthCall>),
}

impl Handler {
    /// Checks and translates a request.
    pub(super) fn new(
        request: Request,
        caller: Caller,
        address: Option<SocketAddr>,
        max_txn_ops: usize,
    ) -> Result<Self, Status> {
        let method = request.method();
        let is_streamed = method == Method::RangeStream;
        let read = |is_serializable, range: Range| {
            let request_bytes = range.keys.payload_bytes();
            Self::Read { pager: Pager::range(range), is_serializable, is_streamed, request_bytes }
        };
        let write = |operation| Self::Write { method, operation };
        Ok(match request {
            Request::Range(request) => read(request.serializable, kv::range(request)?),
            Request::RangeStream(RangeStreamRequest(request)) => {
                read(request.serializable, kv::streamed_range(request)?)
            }
            Request::Put(request) => write(kv::put_operation(kv::put(&request)?)),
            Request::DeleteRange(request) => {
                write(Operation::Txn(Txn::default().then(kv::delete_range(request)?)))
            }
            Request::Txn(request) => {
                let is_serializable = kv::is_serializable(&request);
                match kv::txn(request, max_txn_ops)? {
                    txn if txn.is_read_only() => Self::Read {
                        request_bytes: txn_bytes(&txn),
                        pager: Pager::read_only(txn),
                        is_serializable,
                        is_streamed: false,
                    },
                    txn => write(Operation::Txn(txn)),
                }
            }
            Request::Compact(request) => {
                let revision =
                    Revision(u64::try_from(request.revision).map_err(|_| Status::COMPACTED)?);
                write(Operation::Compact { revision })
            }
            Request::LeaseGrant(request) => write(lease::grant(&request, caller, address)?),
            Request::LeaseRevoke(request) => write(Operation::revoke_lease(LeaseId(request.id))),
            Request::LeaseTimeToLive(request) => {
                let id = LeaseId(request.id);
                Self::LeaseTimeToLive { id, pager: Pager::lease(id, request.keys) }
            }
            Request::LeaseLeases(_) => Self::LeaseLeases,
            _ if method.is_auth() => Self::Auth(Box::new(AuthCall::new(request, caller)?)),
            _ => Self::for_administration(request)?,
        })
    }

    /// Checks and translates a request of the Cluster or Maintenance service.
    fn for_administration(request: Request) -> Result<Self, Status> {
        let change = |change| Self::ChangeMember(Box::new(change));
        Ok(match request {
            Request::MemberList(request) => {
                Self::MemberList { is_serializable: !request.linearizable }
            }
            Request::MemberAdd(request) => {
                change(Change::add(request.peer_urls, request.is_learner)?)
            }
            Request::MemberPromote(request) => change(Change::promote(NodeId(request.id))),
            Request::MemberUpdate(request) => {
                change(Change::update(NodeId(request.id), request.peer_urls)?)
            }
            Request::MemberRemove(request) => change(Change::remove(NodeId(request.id))),
            Request::Status(_) => Self::Status,
            Request::Hash(_) => Self::Hash(None),
            Request::HashKv(request) => {
                Self::Hash(Some(Revision(convert::unsigned(request.revision))))
            }
            Request::Alarm(request) => match AlarmAction::from_number(request.action) {
                Some(AlarmAction::Get) => Self::ListAlarms,
                Some(AlarmAction::Deactivate) => Self::Disarm,
                Some(AlarmAction::Activate) | None => return Err(CANNOT_RAISE_ALARM),
            },
            Request::Defragment(_) => Self::Defragment,
            Request::MoveLeader(request) => Self::CheckTransferee(NodeId(request.target_id)),
            other => unreachable!("another part of the service handles {:?}", other.method()),
        })
    }

    /// Returns the next request to the nodes. If `stale` is set, the request is one that a node can
    /// serve without a leader; that requires [`has_stale_fallback`](Self::has_stale_fallback).
    /// `is_member` says whether a node runs in the gateway's process.
    pub(super) fn request(&self, stale: bool, is_member: bool) -> NodeRequest {
        NodeRequest::Other(match self {
            Self::Write { operation, .. } => return NodeRequest::Write(operation.clone()),
            Self::Read { pager, is_serializable: true, .. } if is_member => pager.request(true),
            Self::Read { pager, .. }
            | Self::Applied { pager, .. }
            | Self::LeaseTimeToLive { pager, .. } => pager.request(stale),
            Self::Auth(call) => return call.request(),
            Self::LeaseLeases => RequestBody::ListLeases,
            Self::ChangeMember(change) => change.request(),
            Self::MemberList { .. } if is_member => RequestBody::Roster { stale },
            // etcd serves these calls from the local member's state, without a leader, so do the
            // same.
            Self::Status | Self::Defragment | Self::CheckTransferee(_) if is_member => {
                RequestBody::Roster { stale: true }
            }
            Self::MemberList { .. } | Self::Status | Self::ListAlarms if stale => {
                RequestBody::Status
            }
            Self::MemberList { .. } | Self::Status | Self::CheckTransferee(_) => {
                RequestBody::Members
            }
            Self::ListAlarms | Self::Disarm | Self::Defragment => RequestBody::History,
            Self::Hash(revision) => {
                RequestBody::Hash { revision: revision.unwrap_or(Revision(0)), stale }
            }
            &Self::Transfer(to) => RequestBody::Transfer { to },
        })
    }

    /// Returns whether the call may fall back on a stale read when a linearizable one fails,
    /// because its caller accepts a response that is out of date. With a node in the gateway's
    /// process, serializable reads need no fallback: that node decides whether they need the
    /// leader.
    pub(super) fn has_stale_fallback(&self, is_member: bool) -> bool {
        match self {
            Self::Read { is_serializable, .. } => *is_serializable && !is_member,
            Self::MemberList { is_serializable } => *is_serializable,
            Self::Status | Self::ListAlarms | Self::Hash(_) => true,
            _ => false,
        }
    }

    /// Returns whether the call has a response for each page of its result.
    pub(super) fn is_streamed(&self) -> bool {
        matches!(self, Self::Read { is_streamed: true, .. })
    }

    /// Takes the next partial response of a streamed range. Call this after
    /// [`on_result`](Self::on_result) has returned `None`, which means that more pages follow.
    pub(super) fn take_part(&mut self) -> Option<Response> {
        let Self::Read { pager, is_streamed: true, .. } = self else { return None };
        let kvs = pager.take_pairs()?.into_iter().map(convert::key_value).collect();
        let range_response = Some(RangeResponse { kvs, ..RangeResponse::default() });
        Some(RangeStreamResponse { range_response }.into())
    }

    /// Returns whether the next request changes the cluster, and so must not be repeated.
    pub(super) fn has_effect(&self) -> bool {
        matches!(self, Self::Write { .. } | Self::Transfer(_) | Self::ChangeMember(_))
            || matches!(self, Self::Auth(call) if !matches!(**call, AuthCall::Query(_)))
    }

    /// Returns the administrative action that `reply` confirms, if there is one.
    pub(super) fn action(&self, reply: &Completion) -> Option<Action> {
        match (self, &reply.value) {
            // Skip a cached result, because the response to a retry does not have the log index of
            // the change.
            (Self::Auth(_), ResponseBody::Written { cached: false, .. })
                if self.login().is_none() =>
            {
                Some(Action::ChangeUsers(reply.index))
            }
            (_, ResponseBody::MembersChanged(_)) => Some(Action::ChangeMembers(reply.index)),
            (Self::Transfer(to), ResponseBody::Transferred) => Some(Action::Transfer(*to)),
            _ => None,
        }
    }

    /// Returns the user and the new token, if this call is a login.
    pub(super) fn login(&self) -> Option<(&str, &str)> {
        match self {
            Self::Auth(call) if let AuthCall::LogIn { name, token, .. } = &**call => {
                Some((name, token))
            }
            _ => None,
        }
    }

    /// Returns whether this is a write that has been applied.
    pub(super) fn is_applied(&self) -> bool {
        matches!(self, Self::Applied { .. })
    }

    /// Returns whether this is a write whose response can be large.
    pub(super) fn is_write_with_pairs(&self) -> bool {
        matches!(self, Self::Write { operation: Operation::Txn(txn), .. } if kv::returns_pairs(txn))
    }

    /// Estimates the memory that the request of a new call takes, in bytes.
    pub(super) fn request_bytes(&self) -> usize {
        match self {
            Self::Read { request_bytes, .. } => *request_bytes,
            Self::Write { operation: Operation::Txn(txn), .. } => txn_bytes(txn),
            Self::Write { operation, .. } => operation.payload_bytes(),
            _ => 0,
        }
    }

    /// Returns the size of the part of the response that has been read so far, in bytes.
    pub(super) fn assembled_bytes(&self) -> usize {
        match self {
            Self::Read { pager, .. }
            | Self::Applied { pager, .. }
            | Self::LeaseTimeToLive { pager, .. } => pager.held_bytes(),
            _ => 0,
        }
    }

    /// Returns the status with which the call ends if it fails with `status`. If the write has been
    /// applied, the returned status says so, because a caller takes most errors to mean that it was
    /// not.
    pub(super) fn failure(&self, status: Status) -> Status {
        if status == Status::NO_LEADER
            && matches!(self, Self::ChangeMember(change) if change.may_be_applied())
        {
            return Status::TIMED_OUT;
        }
        let Self::Applied { pager, .. } = self else { return status };
        let Some(lost) = pager.results_lost().as_ref().map(convert::status) else { return status };
        Status::new(lost.code, format!("{}: {}", lost.message, status.message))
    }

    /// Handles the result of [`request`](Self::request). Returns the response, or `None` if the
    /// call needs another request.
    pub(super) fn on_result(
        &mut self,
        now: Instant,
        result: CallResult,
        cluster: &Cluster,
    ) -> Result<Option<Response>, Status> {
        if let (Self::ChangeMember(change), Some(local)) = (&mut *self, &cluster.local) {
            let is_complete = change.on_result(now, result.map(|reply| reply.value), local)?;
            return Ok(is_complete.then(|| change.response(cluster.header(cluster.revision()))));
        }
        let whole = self.assemble(result).map_err(|error| convert::status(&error))?;
        let Some(whole) = whole else {
            if self.assembled_bytes() <= MAX_RESULT_BYTES {
                return Ok(None);
            }
            let message = format!(
                "kvstore: the result exceeds {MAX_RESULT_BYTES} bytes; read it with a limit"
            );
            let status = self.failure(Status::new(Code::RESOURCE_EXHAUSTED, message));
            return Err(status.at(FixedLimit::ResultSize));
        };
        match self {
            Self::Auth(call) => call.on_result(cluster.header(whole.revision), whole.value),
            &mut Self::CheckTransferee(to) => {
                members::check_transfer(&whole, to)?;
                *self = Self::Transfer(to);
                Ok(None)
            }
            _ => self.response(whole, cluster).map(Some).ok_or_else(convert::unexpected_response),
        }
    }

    /// Translates the call's last result, or returns `None` if that does not match the request.
    fn response(
        &self,
        Completion { value, revision, index, node, .. }: Completion,
        cluster: &Cluster,
    ) -> Option<Response> {
        // Use the highest known revision for these calls. A restarted node serves them before it
        // has applied its log again, so the revision in its response may be too low.
        let is_status = matches!(self, Self::MemberList { .. } | Self::Status | Self::ListAlarms);
        let header = cluster.header(if is_status { cluster.revision() } else { revision });
        Some(match (self, value) {
            (Self::Read { is_streamed: true, .. }, ResponseBody::Range(result)) => {
                RangeStreamResponse { range_response: Some(kv::range_response(header, result)) }
                    .into()
            }
            (Self::Read { .. }, ResponseBody::Range(result)) => {
                kv::range_response(header, result).into()
            }
            (Self::Read { .. }, ResponseBody::Txn(result)) => {
                kv::txn_response(header, revision, result).into()
            }
            (
                Self::Write { method, .. } | Self::Applied { method, .. },
                ResponseBody::Written { outcome, .. },
            ) => write_response(*method, header, revision, outcome)?,
            (Self::LeaseTimeToLive { id, .. }, ResponseBody::Lease(info)) => {
                lease::time_to_live_response(header, *id, info).into()
            }
            (Self::LeaseLeases, ResponseBody::Leases(ids)) => {
                let leases = ids.into_iter().map(|id| LeaseStatus { id: id.0 }).collect();
                LeaseLeasesResponse { header, leases }.into()
            }
            (Self::MemberList { .. }, body) => {
                MemberListResponse { header, members: members::list(&body, cluster)? }.into()
            }
            (Self::Status, body) => {
                members::status_response(header, &body, node, index, &cluster.known())?.into()
            }
            (Self::ListAlarms, ResponseBody::History(..) | ResponseBody::Status(_)) => {
                AlarmResponse { alarms: members::alarms(&cluster.known()), header }.into()
            }
            (Self::Hash(requested), ResponseBody::Hash { hash, compacted }) => {
                members::hash_response(header, node, *requested, hash, compacted)
            }
            (Self::Disarm, ResponseBody::History(..)) => {
                AlarmResponse { header, alarms: Vec::new() }.into()
            }
            (Self::Defragment, ResponseBody::History(..) | ResponseBody::Roster(_))
            | (Self::Transfer(_), ResponseBody::Transferred) => EmptyResponse {}.into(),
            _ => return None,
        })
    }

    /// Returns the whole response that `result` completes, or `None` if it has further pages.
    fn assemble(&mut self, result: CallResult) -> Result<Option<Completion>, Error> {
        match self {
            Self::Read { pager, .. }
            | Self::Applied { pager, .. }
            | Self::LeaseTimeToLive { pager, .. } => pager.on_result(result),
            &mut Self::Write { method, ref operation } => {
                match Pager::after_write(operation, result?)? {
                    ControlFlow::Break(whole) => Ok(Some(whole)),
                    ControlFlow::Continue(pager) => {
                        *self = Self::Applied { method, pager };
                        Ok(None)
                    }
                }
            }
            _ => result.map(Some),
        }
    }
}

/// Estimates the memory that a transaction takes, in bytes.
fn txn_bytes(txn: &Txn) -> usize {
    txn.payload_bytes() + txn.item_count() * size_of::<Op>()
}

/// Translates the outcome of the write for `method`, or returns `None` if it belongs to another
/// kind of write.
fn write_response(
    method: Method,
    header: Option<ResponseHeader>,
    revision: Revision,
    outcome: Outcome,
) -> Option<Response> {
    Some(match (method, outcome) {
        (Method::Put, Outcome::Done) => kv::put_response(header, None).into(),
        (Method::Txn, Outcome::Txn(result)) => kv::txn_response(header, revision, result).into(),
        (_, Outcome::Txn(TxnResult { mut results, .. })) => match (method, results.pop()?) {
            (Method::Put, OpResult::Put { previous }) => kv::put_response(header, previous).into(),
            (Method::DeleteRange, OpResult::Delete { deleted, previous }) => {
                kv::delete_range_response(header, deleted, previous).into()
            }
            _ => return None,
        },
        (Method::Compact | Method::LeaseRevoke, Outcome::Done) => Confirmation { header }.into(),
        (Method::LeaseGrant, Outcome::LeaseGranted { id, ttl_ms }) => {
            LeaseResponse { header, id: id.0, ttl: lease::ttl_seconds(ttl_ms) }.into()
        }
        _ => return None,
    })
}
