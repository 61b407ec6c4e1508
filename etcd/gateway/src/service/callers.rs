//! Finds out which user a caller is, so that the gateway can share its limits among the users, and
//! can close the connections of unauthenticated callers first.
//!
//! No permission depends on this, and no call waits for it. Until the nodes have responded, a call
//! uses the share of its host or certificate.

use std::collections::BTreeMap;
use std::time::Duration;

use kvstore_client::nonblocking::{
    CallResult, Completion, Instant, Proof, RequestBody, Requester, ResponseBody,
};
use kvstore_client::{Error, StoreError};
use kvstore_core::types::account::{Account, Caller};
use kvstore_protocol::client::users::{Secret, UserQuery, UserReport};

use super::DEFAULT_TIMEOUT;
use super::cluster::{Cluster, NodeRequest, RequestId};
use super::verdicts::{User, Verdicts};
use crate::call::CallHead;
use crate::shares::{Limit, Limits};

/// The maximum number of requests in flight that ask the nodes which user a caller is.
const MAX_QUESTIONS: usize = 64;
/// How long the user of a `Proof` (a token or a certificate's name) is cached. The next use after
/// that asks the nodes again.
const REFRESH_AFTER: Duration = Duration::from_secs(10);

/// One loop's requests that ask the nodes which users its callers are.
#[derive(Default)]
pub(super) struct Callers {
    /// The maximum number of tokens and certificate names whose users are cached. At the limit, the
    /// cache is cleared.
    max_known: usize,
    /// For each token or certificate name that is being looked up: the request in flight, and the
    /// connections that have presented it, by their ids.
    questions: BTreeMap<Proof, (RequestId, BTreeMap<u64, Caller>)>,
    /// The connections that have turned out to be authenticated.
    pub(super) accepted: Vec<(u64, Caller)>,
}

impl Callers {
    /// Creates an empty `Callers`, whose cache has space for the user of every call that `limits`
    /// allow.
    pub(super) fn new(limits: &Limits) -> Self {
        Self { max_known: limits.get(Limit::Calls), ..Self::default() }
    }

    /// Charges a new call to its user, if that is known. Returns whether the caller counts as
    /// authenticated.
    pub(super) fn identify(
        &mut self,
        now: Instant,
        connection: u64,
        head: &mut CallHead,
        cluster: &mut Cluster,
    ) -> bool {
        // Charge a login to the caller's machine, which must not get more attempts at guessing
        // passwords by using several of its addresses.
        if head.method.is_public()
            && head.common_name.is_none()
            && let Some(address) = head.address
        {
            head.caller = head.caller.with_client(Account::of_machine(address));
        }
        let proof = head.proof();
        let (is_enabled, known) = {
            let Verdicts { is_enabled, known } = &cluster.known().verdicts;
            let account = |user: &Option<User>| user.as_ref().map(|user| user.account);
            (*is_enabled, known.get(&proof).map(|(since, user)| (*since, account(user))))
        };
        if head.is_public() || proof == Proof::Missing && !is_enabled {
            return !is_enabled && !head.method.is_probe();
        }
        if known.is_none_or(|(since, _)| now.since(since) >= REFRESH_AFTER) {
            self.ask(now, &proof, cluster);
            if let Some((_, connections)) = self.questions.get_mut(&proof) {
                connections.insert(connection, head.caller);
            }
        }
        if let Some((_, Some(user))) = known {
            head.caller = head.caller.with_client(user);
        }
        known.is_some() || !is_enabled
    }

    fn ask(&mut self, now: Instant, proof: &Proof, cluster: &mut Cluster) {
        if cluster.is_identified()
            && self.questions.len() < MAX_QUESTIONS
            && !self.questions.contains_key(proof)
        {
            let id = ask_for_user(now, now + DEFAULT_TIMEOUT, proof.clone(), cluster);
            self.questions.insert(proof.clone(), (id, BTreeMap::new()));
        }
    }

    /// Takes note of the result of any request to the nodes. Returns whether it was one of this
    /// module's requests for a caller's user.
    pub(super) fn on_finished(
        &mut self,
        now: Instant,
        id: RequestId,
        result: &CallResult,
        cluster: &Cluster,
    ) -> bool {
        if matches!(result, Err(Error::Store(StoreError::Auth(error))) if error.needs_login()) {
            cluster.known().verdicts.set_enabled(true);
        }
        let found = self.questions.extract_if(.., |_, (asked, _)| *asked == id).next();
        let Some((proof, (_, connections))) = found else { return false };
        let name = match result {
            Ok(Completion { value: ResponseBody::Users(UserReport::Names(names)), .. }) => {
                names.first().map(String::as_str)
            }
            Err(error) if error.is_transient() => return true,
            _ => {
                cluster.known().verdicts.known.remove(&proof);
                return true;
            }
        };
        self.remember(now, proof, name, cluster);
        let user = name.map(Account::of_user);
        for (connection, caller) in connections {
            self.accepted.push((connection, user.map_or(caller, |user| caller.with_client(user))));
        }
        true
    }

    /// Takes note of a successful login, so that even the first call with its token uses its user's
    /// share. That call may be a stream, which keeps its share until it ends.
    pub(super) fn on_login(&self, now: Instant, name: &str, token: &str, cluster: &Cluster) {
        self.remember(now, Proof::Token(Secret::new(token)), Some(name), cluster);
    }

    fn remember(&self, now: Instant, proof: Proof, name: Option<&str>, cluster: &Cluster) {
        let user = name.map(|name| User { name: name.into(), account: Account::of_user(name) });
        let verdicts = &mut cluster.known().verdicts;
        verdicts.set_enabled(user.is_some());
        if verdicts.known.len() == self.max_known {
            verdicts.known.clear();
        }
        verdicts.known.insert(proof, (now, user));
    }
}

/// Asks the nodes for the user of `proof`. They name none if authentication is off.
pub(super) fn ask_for_user(
    now: Instant,
    deadline: Instant,
    proof: Proof,
    cluster: &mut Cluster,
) -> RequestId {
    let request = NodeRequest::Other(RequestBody::Users(UserQuery::Caller));
    let started = cluster.start(now, deadline, Requester::user(proof), request);
    started.expect("the query has no payload").id
}
