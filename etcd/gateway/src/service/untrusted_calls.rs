//! Serves untrusted callers on a private listener, but only while authentication is on. They
//! are other Unix accounts or, without an `UntrustedOwner`, callers from the network.
//!
//! While it is off, the nodes let every request through, so a cached copy of that switch would
//! open the store for as long as it is outdated. Each call therefore waits until the nodes have
//! confirmed, by a linearizable read, that its caller is a user. A call that stays open ends soon
//! after authentication is turned off.

use std::collections::BTreeMap;
use std::time::Duration;

use kvstore_client::nonblocking::{CallResult, Completion, Instant, Proof, ResponseBody};
use kvstore_client::{Error, StoreError};
use kvstore_core::queue::Queue;
use kvstore_net::UntrustedOwner;
use kvstore_protocol::client::users::UserReport;

use super::callers::ask_for_user;
use super::cluster::RequestId;
use super::{DEFAULT_TIMEOUT, Turn, convert};
use crate::api::{Code, Status};
use crate::call::{CallHead, CallKey, Input, Output};

/// The maximum number of requests in flight for waiting calls. Further calls wait for their turn.
const MAX_QUESTIONS: usize = 64;
/// The pause between two checks that authentication is still on, while an admitted call is open.
const RECHECK_PAUSE: Duration = Duration::from_millis(100);

/// A call that waits for the nodes to confirm its user.
struct Waiting {
    head: CallHead,
    owner: Option<UntrustedOwner>,
    deadline: Instant,
    /// The inputs that the transport had already taken when the call was paused.
    inputs: Vec<Input>,
}

/// One loop's calls from untrusted callers.
///
/// Invariant: every call in `queue` is in `waiting`.
#[derive(Default)]
pub(super) struct UntrustedCalls {
    waiting: BTreeMap<CallKey, Waiting>,
    /// The waiting calls for which the nodes have not been asked yet.
    queue: Queue<CallKey>,
    questions: BTreeMap<RequestId, CallKey>,
    /// The calls that were admitted, and may still be open.
    admitted: BTreeMap<CallKey, (Proof, Option<UntrustedOwner>)>,
    /// The request in flight that checks whether authentication is still on.
    recheck: Option<RequestId>,
    recheck_at: Instant,
    /// The inputs that the service must pass to the handlers of their calls.
    pub(super) released: Vec<(CallKey, Input)>,
}

impl UntrustedCalls {
    /// Makes a new call wait.
    pub(super) fn hold(
        &mut self,
        call: CallKey,
        head: CallHead,
        owner: Option<UntrustedOwner>,
        turn: &mut Turn,
    ) {
        let deadline = head.deadline.unwrap_or(Instant::MAX).min(turn.now + DEFAULT_TIMEOUT);
        turn.out.pause_requests(call, true);
        self.waiting.insert(call, Waiting { head, owner, deadline, inputs: Vec::new() });
        self.queue.push_back(call);
    }

    /// Takes the input of a waiting call. Returns that of any other call.
    pub(super) fn intercept(&mut self, call: CallKey, input: Input) -> Option<Input> {
        let Some(waiting) = self.waiting.get_mut(&call) else { return Some(input) };
        if let Input::Cancelled = input {
            self.waiting.remove(&call);
            self.queue.remove(call);
        } else {
            waiting.inputs.push(input);
        }
        None
    }

    /// Forgets the admitted calls that have ended, if the next check is due.
    pub(super) fn prune(&mut self, now: Instant, is_open: impl Fn(CallKey) -> bool) {
        if self.recheck.is_none() && self.recheck_at <= now {
            self.admitted.retain(|call, _| is_open(*call));
        }
    }

    /// Sends the questions that are due to the nodes.
    pub(super) fn ask(&mut self, turn: &mut Turn) {
        while self.questions.len() < MAX_QUESTIONS
            && let Some(call) = self.queue.pop_front()
        {
            if turn.cluster.is_identified() {
                let Waiting { head, deadline, .. } = &self.waiting[&call];
                let id = ask_for_user(turn.now, *deadline, head.proof(), turn.cluster);
                self.questions.insert(id, call);
            } else {
                self.waiting.remove(&call);
                turn.out.finish(call, Err(Status::NO_LEADER));
            }
        }
        if self.recheck.is_none()
            && self.recheck_at <= turn.now
            && let Some((proof, _)) = self.admitted.values().next_back()
        {
            let deadline = turn.now + DEFAULT_TIMEOUT;
            self.recheck = Some(ask_for_user(turn.now, deadline, proof.clone(), turn.cluster));
        }
    }

    /// Returns when [`ask`](Self::ask) is due.
    pub(super) fn due(&self) -> Instant {
        if !self.queue.is_empty() && self.questions.len() < MAX_QUESTIONS {
            Instant::ZERO
        } else if self.recheck.is_none() && !self.admitted.is_empty() {
            self.recheck_at
        } else {
            Instant::MAX
        }
    }

    /// Handles the result of any request to the nodes. Returns whether it was one of this module's.
    pub(super) fn on_finished(
        &mut self,
        id: RequestId,
        result: &CallResult,
        turn: &mut Turn,
    ) -> bool {
        let is_off = matches!(
            result,
            Ok(Completion { value: ResponseBody::Users(UserReport::Names(names)), .. })
                if names.is_empty()
        );
        if self.recheck.take_if(|recheck| *recheck == id).is_some() {
            self.recheck_at = turn.now + RECHECK_PAUSE;
            for (call, (_, owner)) in self.admitted.extract_if(.., |_, _| is_off) {
                turn.out.finish(call, Err(rejection(owner)));
                self.released.push((call, Input::Cancelled));
            }
            return true;
        }
        let Some(call) = self.questions.remove(&id) else { return false };
        let Some(Waiting { head, owner, inputs, .. }) = self.waiting.remove(&call) else {
            return true;
        };
        let verdict = match result {
            _ if is_off => Err(rejection(owner)),
            Ok(_) => Ok(()),
            // This error shows that authentication is on, and the call needs no user.
            Err(Error::Store(StoreError::Auth(error)))
                if error.needs_login() && head.is_public() =>
            {
                Ok(())
            }
            Err(error) => Err(convert::status(error)),
        };
        if verdict.is_ok() {
            turn.out.pause_requests(call, false);
            self.admitted.insert(call, (head.proof(), owner));
            let inputs = [Input::Opened(head)].into_iter().chain(inputs);
            self.released.extend(inputs.map(|input| (call, input)));
        } else {
            turn.out.finish(call, verdict);
        }
        true
    }

    /// Ends the calls that no handler has yet with `status`.
    pub(super) fn end(self, status: &Status, out: &mut dyn Output) {
        let released = self.released.into_iter().map(|(call, _)| call);
        for call in self.waiting.into_keys().chain(released) {
            out.finish(call, Err(status.clone()));
        }
    }
}

fn rejection(owner: Option<UntrustedOwner>) -> Status {
    let remedy = "turn authentication on, or start the server with --insecure";
    let message = match owner {
        Some(owner) => owner.rejection(remedy),
        None => format!(
            "the gateway has no CA for its callers, so it cannot tell who may use the store. Give \
             it --trusted-ca-file, {remedy}"
        ),
    };
    Status::new(Code::PERMISSION_DENIED, format!("kvstore: {message}"))
}
