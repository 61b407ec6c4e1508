//! Checks the user of each request.
//!
//! A node's table of users may lag behind the cluster's, so it matters *when* a request is checked:
//!
//! | request | the check that can allow it |
//! |---|---|
//! | a write | when its entry is applied, on every node |
//! | a read or a new watch | when it is served, which is after its read index if it needs one |
//! | an open watch | after each change of the users, before any further event |
//! | any other request for the leader | on arrival, once inherited user changes are applied |
//! | a batch of renewals | likewise, but separately for each lease |
//! | a stale read, the journal or an export, with a password | after bcrypt, against the applied users |
//! | an export without a leader | after the node has replayed its whole log |
//!
//! Writes are also checked on arrival, so that a client without permission cannot fill the log. A
//! request that fails on arrival is checked again after a read index, because this node may not
//! have applied its login or its grant yet.
//!
//! A node that cannot tell how much of its log is committed acts as if authentication were on as
//! soon as its log has an entry that turns it on.

use kvstore_protocol::client::journal::JournalRequest;
use kvstore_protocol::client::properties::{Flag, Subject, Timing};
use kvstore_protocol::client::users::{AuthError, Author, UserQuery, UserReport};
use kvstore_protocol::client::{RequestBody, RequestError, RequestResult, ResponseBody};
use kvstore_raft::Raft;
use kvstore_store::StateMachine;

use super::Authentication;
use crate::replica::requests::PendingRequest;
use crate::replica::transport::busy;

/// What the check of a user depends on.
#[derive(Clone, Copy)]
pub(crate) struct Authorizer<'a> {
    pub(in crate::replica) authentication: &'a Authentication,
    pub(crate) raft: &'a Raft,
    pub(crate) state: &'a StateMachine,
    /// Whether this node has applied every entry that was committed before it started.
    pub(crate) has_caught_up: bool,
}

impl Authorizer<'_> {
    /// Returns whether authentication is still off, although the operator has configured a root
    /// password that will turn it on.
    pub(crate) fn awaits_root(&self) -> bool {
        self.authentication.upkeep.has_root_password() && !self.state.users().is_enabled()
    }

    /// Returns whether the node must exit, because its root password cannot turn authentication on.
    pub(crate) fn is_root_password_futile(&self) -> bool {
        self.authentication.upkeep.is_root_password_futile
    }

    /// Returns whether this node may have committed entries in its log without knowing it.
    pub(crate) fn may_miss_commits(&self) -> bool {
        self.raft.leader().is_none() || !self.has_caught_up
    }

    /// Returns whether authentication is off in the applied state, although the log has an entry
    /// that turns it on and that may have been acknowledged.
    pub(crate) fn is_closed_only_in_log(&self) -> bool {
        !self.state.users().is_enabled()
            && self.may_miss_commits()
            && self.authentication.switch_search.is_unapplied(self.raft.log())
    }

    /// Returns whether authentication is off, and nothing suggests that it is about to be on.
    pub(crate) fn is_open(&self) -> bool {
        !self.state.users().is_enabled() && !self.awaits_root() && !self.is_closed_only_in_log()
    }

    /// Fails unless the applied users are recent enough to check a password against. After a start
    /// they may be as old as the last snapshot, and would then accept passwords that this node has
    /// already seen replaced.
    pub(crate) fn check_users_are_known(&self) -> RequestResult {
        let is_known = self.has_caught_up
            && self.state.users().is_enabled()
            && !self.raft.status().is_quarantined();
        if is_known { Ok(()) } else { Err(AuthError::NotCaughtUp.into()) }
    }

    /// Checks a request as if authentication were on, when only an unapplied entry turns it on. The
    /// node then knows neither the tokens nor the roles, so it rejects most requests.
    fn authorize_by_log(&self, pending: &PendingRequest) -> RequestResult {
        let body = &pending.request.body;
        // An export checks its author against the whole log.
        if !self.is_closed_only_in_log()
            || needs_no_user(pending)
            || matches!(body, RequestBody::Export(_))
        {
            return Ok(());
        }
        match &pending.author {
            Author::Anonymous => Err(AuthError::NoUser.into()),
            // Every name in a certificate may read the status, even that of an unknown user.
            Author::Name(name) if !name.is_empty() && needs_no_role(pending) => Ok(()),
            _ => Err(RequestError::NoLeader),
        }
    }

    /// Checks a request against the users that this node has applied.
    pub(crate) fn authorize(&self, pending: &PendingRequest) -> RequestResult {
        let PendingRequest { author, request, .. } = pending;
        // The client's own node may not know of the revocation yet. Once it does, it closes the
        // connection, which ends the client's retries.
        if request.options.certificate.is_some_and(|id| self.state.users().has_revoked(id)) {
            return Err(busy("the certificate was revoked: request a new one"));
        }
        let awaits_root = self.awaits_root();
        if !self.state.users().is_enabled() && !awaits_root {
            let is_denied = pending.needs_authentication && self.is_open();
            return if is_denied { Err(AuthError::DENIED.into()) } else { Ok(()) };
        }
        let body = &request.body;
        if needs_no_user(pending) {
            return Ok(());
        }
        // The applied users may be far older than the log. The export checks its author itself, and
        // only that author can continue it.
        if matches!(body, RequestBody::Export(_))
            && body.properties().timing == Timing::Now
            && !self.has_caught_up
        {
            return Ok(());
        }
        if awaits_root && !(needs_no_role(pending) && self.raft.leader().is_none()) {
            return Err(busy(
                "this node serves no data until the cluster has stored its root password",
            ));
        }
        if request.options.requester.needs_root {
            self.state.require_root(author)?;
        }
        if matches!(body, RequestBody::RenewLeases(_)) {
            // Each lease of the batch is checked for its own user.
            return Ok(());
        }
        Ok(self.state.authorize(author, body)?)
    }

    /// Checks the user of a request whose result needs no read index. Returns `true` if the check
    /// has failed but should be repeated after a read index, because this node's users may be
    /// outdated.
    pub(crate) fn authorize_on_arrival(&self, pending: &PendingRequest) -> RequestResult<bool> {
        match self.authorize(pending).and_then(|()| self.authorize_by_log(pending)) {
            Err(_) if self.raft.leader().is_some() && !self.raft.status().is_quarantined() => {
                Ok(true)
            }
            // The token may be from a login that this node has not applied yet. Report the missing
            // leader instead, because a new login would need a leader too.
            Err(error) if error == AuthError::InvalidToken.into() => Err(RequestError::NoLeader),
            Err(error) => Err(error),
            Ok(()) => Ok(false),
        }
    }

    /// Returns the response to a request whose check has just failed with `error`. It explains a
    /// denial.
    pub(crate) fn rejection(&self, pending: &PendingRequest, error: RequestError) -> ResponseBody {
        if error == AuthError::DENIED.into()
            && let Some(why) = self.state.explain_denial(&pending.author, &pending.request.body)
        {
            return ResponseBody::Denied(why);
        }
        ResponseBody::Error(error)
    }

    /// Responds to the `query` of a request that has been authorized.
    pub(crate) fn report(
        &self,
        pending: &PendingRequest,
        query: &UserQuery,
    ) -> Result<UserReport, AuthError> {
        let needs_root = pending.request.options.requester.needs_root;
        match (query, &pending.author) {
            // This shows a client, before it turns authentication on, whether it would be root.
            (UserQuery::Caller, Author::Name(name)) if needs_root => {
                Ok(UserReport::Names(vec![name.clone()]))
            }
            (_, author) => self.state.users().report(author, query),
        }
    }
}

/// Returns whether a request's user is checked only when it arrives at the leader. The leader must
/// then have applied all changes of users from earlier terms.
pub(crate) fn is_checked_only_by_leader(body: &RequestBody) -> bool {
    body.is_for_leader() && !matches!(body, RequestBody::Write(_)) && !is_status(body)
}

/// Returns whether a request is served without a user. Clients need the status to find the leader,
/// before they can log in. A one-way request cannot be rejected. A request with a password of
/// its own is checked when it is served.
fn needs_no_user(pending: &PendingRequest) -> bool {
    let body = &pending.request.body;
    is_status(body) && pending.request.options.requester.proof.is_none()
        || body.has(Flag::OneWay)
        || matches!(
            body,
            RequestBody::Journal(JournalRequest::ReadAs { .. }) | RequestBody::ExportAs { .. }
        )
}

/// Returns whether every user may make a request.
fn needs_no_role(pending: &PendingRequest) -> bool {
    is_status(&pending.request.body) && !pending.request.options.requester.needs_root
}

/// Returns whether a request only asks for the state of the cluster.
fn is_status(body: &RequestBody) -> bool {
    matches!(body.properties().subject, Subject::Status) && !body.has(Flag::Login)
}
