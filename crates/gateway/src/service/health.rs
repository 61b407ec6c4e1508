//! Serves `grpc.health.v1.Health`, which reports the same readiness as `/readyz`.

use std::collections::{BTreeMap, BTreeSet};

use crate::api::{Code, HealthCheckResponse, Request, Response, ServingStatus, Status};
use crate::call::{CallKey, Input, Output};

/// The open health calls. The transport limits their number, like that of all calls.
///
/// Invariant: `watchers` holds only calls in `open`. Each has been sent the status for `is_ready`,
/// or waits for [`Input::Writable`].
#[derive(Default)]
pub(super) struct Health {
    is_ready: bool,
    /// The calls, and whether the request of each has arrived.
    open: BTreeMap<CallKey, bool>,
    /// The calls that watch the whole server.
    watchers: BTreeSet<CallKey>,
}

impl Health {
    pub(super) fn contains(&self, call: CallKey) -> bool {
        self.open.contains_key(&call)
    }

    pub(super) fn on_input(&mut self, call: CallKey, input: Input, out: &mut dyn Output) {
        match input {
            Input::Opened(_) => _ = self.open.insert(call, false),
            Input::Request(request) if self.open.get(&call) == Some(&false) => {
                self.on_request(call, request, out)
            }
            Input::RequestsEnded if self.open.get(&call) == Some(&false) => self.finish(
                call,
                Err(Status::new(Code::INTERNAL, "grpc: the stream ended without a request")),
                out,
            ),
            Input::Writable if self.watchers.contains(&call) => self.notify(call, out),
            Input::Cancelled => self.remove(call),
            Input::Request(_) | Input::RequestsEnded | Input::Writable => {}
        }
    }

    fn on_request(&mut self, call: CallKey, request: Request, out: &mut dyn Output) {
        self.open.insert(call, true);
        match request {
            Request::HealthCheck(check) if check.service.is_empty() => {
                out.send(call, self.response());
                self.finish(call, Ok(()), out);
            }
            Request::HealthCheck(_) => {
                self.finish(call, Err(Status::new(Code::NOT_FOUND, "unknown service")), out)
            }
            Request::HealthWatch(watch) if watch.service.is_empty() => {
                self.watchers.insert(call);
                self.notify(call, out);
            }
            // The specification keeps this stream open, because the service could appear later.
            _ => out.send(
                call,
                HealthCheckResponse { status: ServingStatus::ServiceUnknown as i32 }.into(),
            ),
        }
    }

    /// Records whether the gateway is ready, and reports a change to the watchers.
    pub(super) fn set_ready(&mut self, is_ready: bool, out: &mut dyn Output) {
        if std::mem::replace(&mut self.is_ready, is_ready) != is_ready {
            for call in &self.watchers {
                self.notify(*call, out);
            }
        }
    }

    /// Reports that the gateway is not serving, and ends the watches, which would delay its exit.
    pub(super) fn shut_down(&mut self, out: &mut dyn Output) {
        self.set_ready(false, out);
        self.watchers.clear();
        for (call, _) in self.open.extract_if(.., |_, has_request| *has_request) {
            out.finish(call, Err(Status::STOPPED));
        }
    }

    fn response(&self) -> Response {
        let status = if self.is_ready { ServingStatus::Serving } else { ServingStatus::NotServing };
        HealthCheckResponse { status: status as i32 }.into()
    }

    fn notify(&self, call: CallKey, out: &mut dyn Output) {
        if out.has_own_capacity(call) {
            out.send(call, self.response());
        }
    }

    fn finish(&mut self, call: CallKey, result: Result<(), Status>, out: &mut dyn Output) {
        self.remove(call);
        out.finish(call, result);
    }

    fn remove(&mut self, call: CallKey) {
        self.open.remove(&call);
        self.watchers.remove(&call);
    }
}
