//! Serves `grpc.health.v1.Health`, which reports the same readiness as `/readyz`.

use std::collections::BTreeMap;

use crate::api::{Code, HealthCheckResponse, Request, Response, ServingStatus, Status};
use crate::call::{CallKey, Input, Output};

const NO_REQUEST: Status =
    Status::fixed(Code::INTERNAL, "grpc: the stream ended without a request");

/// The state of an open health call.
#[derive(PartialEq, Eq)]
enum Stage {
    /// Its request has not arrived yet.
    Opened,
    /// It watches the whole server.
    Watching,
    /// It watches a service that does not exist.
    UnknownService,
}

/// The open health calls. The transport limits their number, like that of all calls.
///
/// Invariant: each call that is [`Stage::Watching`] has been sent the status for `is_ready`, or
/// waits for [`Input::Writable`].
#[derive(Default)]
pub(super) struct Health {
    is_ready: bool,
    calls: BTreeMap<CallKey, Stage>,
}

impl Health {
    pub(super) fn contains(&self, call: CallKey) -> bool {
        self.calls.contains_key(&call)
    }

    pub(super) fn on_input(&mut self, call: CallKey, input: Input, out: &mut dyn Output) {
        match (input, self.calls.get(&call)) {
            (Input::Opened(_), _) => _ = self.calls.insert(call, Stage::Opened),
            (Input::Request(request), Some(Stage::Opened)) => self.on_request(call, request, out),
            (Input::RequestsEnded, Some(Stage::Opened)) => self.finish(call, Err(NO_REQUEST), out),
            (Input::Writable, Some(Stage::Watching)) => self.notify(call, out),
            (Input::Cancelled, _) => _ = self.calls.remove(&call),
            _ => {}
        }
    }

    fn on_request(&mut self, call: CallKey, request: Request, out: &mut dyn Output) {
        match request {
            Request::HealthCheck(check) if check.service.is_empty() => {
                out.send(call, self.response());
                self.finish(call, Ok(()), out);
            }
            Request::HealthCheck(_) => {
                self.finish(call, Err(Status::new(Code::NOT_FOUND, "unknown service")), out)
            }
            Request::HealthWatch(watch) if watch.service.is_empty() => {
                self.calls.insert(call, Stage::Watching);
                self.notify(call, out);
            }
            // The watched service is unknown. gRPC's specification keeps the stream open, because
            // the service could appear later.
            _ => {
                self.calls.insert(call, Stage::UnknownService);
                let status = ServingStatus::ServiceUnknown as i32;
                out.send(call, HealthCheckResponse { status }.into());
            }
        }
    }

    /// Records whether the gateway is ready, and reports a change to the watchers.
    pub(super) fn set_ready(&mut self, is_ready: bool, out: &mut dyn Output) {
        if std::mem::replace(&mut self.is_ready, is_ready) != is_ready {
            for (call, _) in self.calls.iter().filter(|(_, stage)| **stage == Stage::Watching) {
                self.notify(*call, out);
            }
        }
    }

    /// Reports that the gateway is not serving, and ends the watches, which would delay its exit.
    pub(super) fn shut_down(&mut self, out: &mut dyn Output) {
        self.set_ready(false, out);
        for (call, _) in self.calls.extract_if(.., |_, stage| *stage != Stage::Opened) {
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
        self.calls.remove(&call);
        out.finish(call, result);
    }
}
