//! Responses that are ready to be sent.

use kvstore_core::types::account::Account;
use kvstore_core::types::{LogIndex, Revision, Term};
use kvstore_protocol::client::users::AuthError;
use kvstore_protocol::client::{Outcome, RequestError, Response, ResponseBody, StoreError};

use super::{ClientConnection, Trace, Transport};

/// Identifies a request that is waiting for its response, and the account (client identity) whose
/// limits it counts towards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Waiter {
    pub(crate) client: ClientConnection,
    pub(crate) account: Account,
    pub(crate) request: u64,
    /// The total size of the keys and values in the request, in bytes.
    pub(crate) bytes: usize,
    pub(crate) trace: Trace,
}

/// A request that has its response, and may have been slow.
pub(crate) struct FinishedCall {
    pub(crate) waiter: Waiter,
    pub(crate) kind: &'static str,
    pub(crate) result_bytes: usize,
    pub(crate) has_failed: bool,
}

/// The state of the node that a response reports. See the fields of [`Response`].
#[derive(Clone, Copy)]
pub(crate) struct Header {
    pub(crate) revision: Revision,
    pub(crate) index: LogIndex,
    pub(crate) term: Term,
}

impl Header {
    pub(crate) fn response(self, id: u64, body: ResponseBody) -> Response {
        let Self { revision, index, term } = self;
        Response { id, revision, index, term, body }
    }
}

/// The responses produced in the current turn of the event loop. They are queued so that only
/// `process_ready` decides when they are sent.
#[derive(Default)]
pub(crate) struct Responses {
    queue: Vec<(ClientConnection, Response)>,
    /// The finished calls that `SlowCalls` has not examined yet. It empties this list in every
    /// turn.
    pub(crate) finished: Vec<FinishedCall>,
    /// The name of a limit for each time that it has been reached since the last `send`.
    reached_limits: Vec<String>,
}

impl Responses {
    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Returns a handle for queueing responses that carry `header`.
    pub(crate) fn at(&mut self, header: Header) -> Responder<'_> {
        Responder { responses: self, header }
    }

    /// Queues a complete response, such as one that another node produced.
    pub(crate) fn push(&mut self, client: ClientConnection, response: Response) {
        self.queue.push((client, response));
    }

    /// Removes and returns the queued responses of one connection.
    pub(crate) fn take_of(&mut self, client: ClientConnection) -> impl Iterator<Item = Response> {
        self.queue.extract_if(.., move |(to, _)| *to == client).map(|(_, response)| response)
    }

    /// Sends all queued responses. Fills in the parts of status and no-cluster responses that only
    /// the transport knows.
    pub(crate) fn send(&mut self, transport: &mut dyn Transport) {
        for name in self.reached_limits.drain(..) {
            transport.on_limit_reached(&name);
        }
        // Compute the transport's limits at most once per call, because the cost grows with the
        // number of connections.
        let mut resources = None;
        for (client, mut response) in self.queue.drain(..) {
            match &mut response.body {
                ResponseBody::Status(status) => {
                    status
                        .resources
                        .extend_from_slice(resources.get_or_insert_with(|| transport.resources()));
                    status.security = transport.security();
                    status.revocation_file = transport.revocation_file();
                    status.warnings.extend(transport.warnings());
                    if let Err(waiting_for) = &mut status.cluster {
                        *waiting_for = transport.waiting_for();
                    }
                }
                ResponseBody::Error(RequestError::NoCluster(why)) => *why = transport.waiting_for(),
                _ => {}
            }
            transport.reply(client, &response);
        }
        transport.flush();
    }
}

/// Queues responses that all carry the same header.
pub(crate) struct Responder<'a> {
    responses: &'a mut Responses,
    header: Header,
}

impl Responder<'_> {
    /// Returns a responder for responses that show the store as it was after the entry `index`.
    pub(crate) fn as_of(&mut self, index: LogIndex, revision: Revision) -> Responder<'_> {
        self.responses.at(Header { revision, index, ..self.header })
    }

    pub(crate) fn respond(&mut self, waiter: Waiter, body: ResponseBody) {
        if let Some(kind) = waiter.trace.kind {
            let result_bytes = body.payload_bytes();
            let has_failed = body.is_error();
            self.responses.finished.push(FinishedCall { waiter, kind, result_bytes, has_failed });
        }
        self.responses.reached_limits.extend(reached_limit(&body).map(str::to_owned));
        self.responses.push(waiter.client, self.header.response(waiter.request, body));
    }

    pub(crate) fn reject(&mut self, waiter: Waiter, error: RequestError) {
        self.respond(waiter, ResponseBody::Error(error));
    }
}

/// Returns the error for a request that can be retried shortly. At a limit, use [`at_limit`].
pub(crate) fn busy(cause: &str) -> RequestError {
    RequestError::busy(format!("{cause}; try again in a moment"))
}

/// Returns the error for a request that exceeds the limit with this `name` in
/// `docs/reference/limits.md`, and can be retried shortly. Sending it logs and counts the name.
pub(crate) fn at_limit(name: &'static str, cause: &str) -> RequestError {
    RequestError::at_limit(
        name,
        format!("reached the limit {name}: {cause}; try again in a moment"),
    )
}

/// Returns the name of the limit because of which `body` reports a failure, if there is one.
pub(crate) fn reached_limit(body: &ResponseBody) -> Option<&str> {
    match body {
        ResponseBody::Error(RequestError::Busy { limit, .. }) => limit.as_deref(),
        ResponseBody::Error(RequestError::TooLarge(_)) => Some("sizes"),
        ResponseBody::Error(RequestError::Store(error))
        | ResponseBody::Written { outcome: Outcome::Failed(error), .. } => match error {
            StoreError::TooManyWatches { .. } => Some("watches"),
            StoreError::TooManyLeases { .. } => Some("leases"),
            StoreError::TooManyOperations | StoreError::TooDeep => Some("sizes"),
            StoreError::TooExpensive => Some("examined_keys"),
            StoreError::Auth(AuthError::TableFull) => Some("users"),
            _ => None,
        },
        _ => None,
    }
}
