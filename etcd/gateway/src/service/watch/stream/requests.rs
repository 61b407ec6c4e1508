//! The requests of a stream, which create and end its watches.
//!
//! # Creating a watch
//!
//! The gateway's watch on a node first starts at the current revision, because the `created`
//! response must report that revision. If the caller asked for an earlier start, that watch is then
//! replaced with one from there. If it asked for a later start, the events before it are skipped.
//!
//! Consecutive create requests go to the nodes together, and are completed in order. Any other
//! request waits for them.

use std::collections::VecDeque;

use kvstore_client::{Error, Revision, StoreError};

use super::{
    Command, Context, NO_WATCH, Permits, Progress, ReaderId, Selection, Source, Stream, Watch,
    close_source,
};
use crate::api::{Code, Status, WatchResponse};
use crate::call::Encoding;
use crate::service::convert;

/// How many watches of a stream are created at a time. Each can buffer 1 MiB of events in the
/// gateway until its turn comes.
const MAX_CREATING: usize = 16;

/// The requests that have no response yet.
#[derive(Default)]
pub(super) struct Requests {
    /// The requests that wait for earlier ones or for capacity. The transport is paused while there
    /// are any.
    pub(super) queued: VecDeque<Command>,
    pub(super) is_paused: bool,
    /// The create requests that have started, oldest first.
    pub(super) creating: VecDeque<Create>,
    /// Whether a progress request has left `queued`, and has no response yet.
    pub(super) wants_progress: bool,
    next_id: i64,
}

/// A watch whose `created` response has not been sent.
pub(super) struct Create {
    id: i64,
    selection: Selection,
    permits: Permits,
    pub(super) source: ReaderId,
    /// The store's current revision. It is set once `source` has been replaced with a watch that
    /// starts in the past.
    current: Option<Revision>,
}

impl Stream {
    /// Starts or completes one request. Returns `false` if there is none that can start.
    pub(super) fn start_next_request(&mut self, context: &mut Context) -> bool {
        if self.progress != Progress::Idle || !context.out.has_own_capacity(self.call) {
            return false;
        }
        let needs_probe = self.requests.wants_progress && self.suspended.is_empty();
        if !self.requests.creating.is_empty() && (needs_probe || !self.may_create_ahead(context)) {
            return false;
        }
        if needs_probe {
            self.start_probe(context);
            return true;
        }
        match self.requests.queued.pop_front() {
            None => return false,
            Some(Command::Create(id, selection)) => self.start_create(id, selection, context),
            Some(Command::Reject(reason)) => self.reject(reason, context),
            Some(Command::Cancel(id)) => self.cancel(id, WatchResponse::default(), context),
            Some(Command::Progress) => self.requests.wants_progress = true,
        }
        true
    }

    /// Returns whether the next request may start while earlier watches are still being created.
    /// That request must itself create a watch, and must be valid. The response to any other
    /// request could overtake the responses to the earlier ones.
    fn may_create_ahead(&self, context: &Context) -> bool {
        self.requests.creating.len() < MAX_CREATING
            && matches!(self.requests.queued.front(), Some(Command::Create(id, selection))
                if self.take_permits(*id, selection, context).is_ok())
    }

    /// Returns the permits for a new watch, or the reason why its create request must be rejected.
    fn take_permits(
        &self,
        id: Option<i64>,
        selection: &Selection,
        context: &Context,
    ) -> Result<Permits, Status> {
        if id.is_some_and(|id| self.is_in_use(id)) {
            let message = "mvcc: duplicate watch ID provided on the WatchStream";
            return Err(Status::new(Code::INVALID_ARGUMENT, message));
        }
        let caller = self.head.caller;
        Ok([
            context.shared.watches.take(caller, 1)?,
            context.shared.key_bytes.take(caller, selection.filter.keys.payload_bytes())?,
        ])
    }

    fn start_create(&mut self, id: Option<i64>, selection: Selection, context: &mut Context) {
        let permits = match self.take_permits(id, &selection, context) {
            Ok(permits) => permits,
            // Another loop has taken the last permit since `may_create_ahead`. The rejection must
            // not overtake the responses to the earlier requests.
            Err(_) if !self.requests.creating.is_empty() => {
                return self.requests.queued.push_front(Command::Create(id, selection));
            }
            Err(reason) => return self.reject(reason, context),
        };
        let id = id.unwrap_or_else(|| self.take_free_id());
        let source = self.open_source(Some(id), &selection.filter, Revision(0), context);
        self.requests.creating.push_back(Create { id, selection, permits, source, current: None });
    }

    fn is_in_use(&self, id: i64) -> bool {
        self.watches.contains_key(&id)
            || self.requests.creating.iter().any(|create| create.id == id)
    }

    fn take_free_id(&mut self) -> i64 {
        while self.is_in_use(self.requests.next_id) {
            self.requests.next_id += 1;
        }
        self.requests.next_id += 1;
        self.requests.next_id - 1
    }

    /// Advances the oldest create request. Returns whether it has been responded to.
    pub(super) fn continue_create(&mut self, context: &mut Context) -> bool {
        let Some(mut create) = self.requests.creating.pop_front() else { return false };
        let Create { id, source, current, ref selection, .. } = create;
        let status = context.status(source);
        let revision = match (current, status.revision, status.error) {
            // If the start is compacted, `forward_changes` says so in a second response, as etcd
            // does.
            (Some(current), _, error) if status.is_created || error.is_some() => current,
            (None, Some(current), _) if (Revision(1)..=current).contains(&selection.start) => {
                close_source(source, context);
                create.source =
                    self.open_source(Some(id), &selection.filter, selection.start, context);
                create.current = Some(current);
                self.requests.creating.push_front(create);
                return false;
            }
            (None, Some(current), _) => current,
            (None, None, Some(error)) => {
                close_source(source, context);
                match convert::status(&error) {
                    status if status.code == Code::UNAVAILABLE => self.ending = Some(Err(status)),
                    status if convert::is_about_user(&error) => self.deny(status, context),
                    status => self.reject(status, context),
                }
                return true;
            }
            _ => {
                self.requests.creating.push_front(create);
                return false;
            }
        };
        let created = WatchResponse { watch_id: id, created: true, ..Default::default() };
        context.send(self.call, revision, created);
        let watch = Watch {
            selection: create.selection,
            _permits: create.permits,
            source: Source::Open(source),
            unread_bytes: 0,
            compacted: status.oldest,
            is_idle: false,
        };
        self.watches.insert(id, watch);
        self.on_changes(id, context);
        true
    }

    /// Rejects a create request because of its user. A gRPC stream stays open: Go's client logs in
    /// again only after a response with exactly this text, and deadlocks if the stream ends with
    /// it. A JSON stream ends, because Patroni ignores that response.
    fn deny(&mut self, status: Status, context: &mut Context) {
        let code = match status.code {
            Code::UNAUTHENTICATED => "Unauthenticated",
            Code::INVALID_ARGUMENT => "InvalidArgument",
            _ => "PermissionDenied",
        };
        let message = format!("rpc error: code = {code} desc = {}", status.message);
        self.reject(Status::new(status.code, message), context);
        if self.head.encoding == Encoding::Json {
            self.ending = Some(Err(status));
        }
    }

    /// Responds to a create request that has created no watch.
    fn reject(&mut self, reason: Status, context: &mut Context) {
        let reason = cancellation(reason, context);
        let response =
            WatchResponse { watch_id: NO_WATCH, created: true, canceled: true, ..reason };
        context.send(self.call, context.cluster.revision(), response);
        self.end_if_json();
    }

    /// Ends a watch because the gateway's watch on a node has failed with `error`.
    pub(super) fn fail(&mut self, id: i64, error: &Error, context: &mut Context) {
        self.remove_barrier(context);
        let response = match (error, convert::status(error)) {
            (Error::Store(StoreError::Compacted { oldest }), _) => WatchResponse {
                compact_revision: convert::signed(oldest.0),
                ..WatchResponse::default()
            },
            (Error::Store(StoreError::Auth(error)), _) if error.needs_login() => {
                self.ending = Some(Err(convert::LOG_IN_AGAIN));
                return;
            }
            // Clients resume their watches if the stream ends with this code, but not after a
            // `canceled` response.
            (_, status) if status.code == Code::UNAVAILABLE => {
                self.ending = Some(Err(status));
                return;
            }
            (_, status) => cancellation(status, context),
        };
        self.cancel(id, response, context);
        self.end_if_json();
    }

    /// Removes a watch if it exists, and sends a `canceled` response with the reason in `response`.
    fn cancel(&mut self, id: i64, response: WatchResponse, context: &mut Context) {
        let Some(watch) = self.watches.remove(&id) else { return };
        let revision = watch.position(context).max(context.cluster.revision());
        let response = WatchResponse { watch_id: id, canceled: true, ..response };
        context.send(self.call, revision, response);
        watch.source.close(context);
        self.suspended.reopening.remove(&id);
        self.backlog.bytes -= watch.unread_bytes;
        self.backlog.waiting.remove(id);
        self.suspended.ready.remove(id);
        self.suspended.awaiting_large.remove(id);
    }

    /// Ends a JSON stream after a cancellation that its caller did not ask for. Patroni 3.0.2 and
    /// etcd3gw ignore `canceled`, and would otherwise wait forever.
    fn end_if_json(&mut self) {
        if self.head.encoding == Encoding::Json {
            self.ending.get_or_insert(Ok(()));
        }
    }
}

/// Returns a response that gives `reason` for the rejection or the end of a watch, and records any
/// limit that has caused it.
fn cancellation(reason: Status, context: &Context) -> WatchResponse {
    context.shared.limits.record_error(Some(&reason));
    WatchResponse { cancel_reason: reason.message.into_owned(), ..WatchResponse::default() }
}
