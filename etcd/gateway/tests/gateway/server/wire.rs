//! Runs a protocol as the event loop does, but on plain bytes and a simulated clock.

use std::rc::Rc;

use kv_gateway::api::Request;
use kv_gateway::call::Input;
use kv_gateway::server::detect_protocol;
use kv_gateway::server::protocol::{Event, Protocol, Shared};
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::account::Caller;

use super::frames;

/// The server's side of a connection. The test plays both the caller and the service.
pub(super) struct Wire {
    pub(super) protocol: Box<dyn Protocol>,
    pub(super) now: Instant,
    /// What the service has been given.
    pub(super) inputs: Vec<(u64, Input)>,
}

impl Wire {
    pub(super) fn new(first_bytes: &[u8]) -> Self {
        Self::with_shared(first_bytes, &Rc::default())
    }

    /// Like [`new`](Self::new), for one of several connections to the same server.
    pub(super) fn with_shared(first_bytes: &[u8], shared: &Rc<Shared>) -> Self {
        let protocol =
            detect_protocol(first_bytes, shared, 0, Caller::NONE, Default::default(), false)
                .expect("enough bytes");
        let mut wire = Self { protocol, now: Instant::ZERO, inputs: Vec::new() };
        wire.write(first_bytes);
        wire
    }

    /// Returns an HTTP/2 connection that has exchanged its settings.
    pub(super) fn http2() -> Self {
        let mut wire = Self::new(&frames::preface());
        wire.read();
        wire
    }

    /// Passes bytes in as long as the protocol takes them, and returns their number. Nothing is
    /// read.
    pub(super) fn write(&mut self, bytes: &[u8]) -> usize {
        let mut written = 0;
        for piece in bytes.chunks(64 << 10) {
            if !self.protocol.wants_input() || self.protocol.is_closed() {
                break;
            }
            self.protocol.receive(self.now, piece.into());
            written += piece.len();
            self.deliver();
        }
        written
    }

    /// Returns all output.
    pub(super) fn read(&mut self) -> Vec<u8> {
        let mut all = Vec::new();
        loop {
            let output = self.protocol.take_output(self.now);
            if self.protocol.has_work() {
                self.deliver();
            } else if output.is_empty() {
                return all;
            }
            all.extend_from_slice(&output);
        }
    }

    /// Takes the protocol's events, as a turn of its connection does.
    pub(super) fn deliver(&mut self) {
        while let Some(event) = self.protocol.next_event(self.now) {
            let Event::Call(number, input) = event else { panic!("unexpected {event:?}") };
            self.inputs.push((number, input));
        }
    }

    /// Advances the clock.
    pub(super) fn wait(&mut self, duration: Duration) {
        self.now += duration;
        if self.protocol.deadline() <= self.now {
            self.protocol.on_deadline(self.now);
            self.deliver();
        }
    }

    /// Removes all inputs, and returns the requests among them.
    pub(super) fn take_requests(&mut self) -> Vec<(u64, Request)> {
        let request = |(number, input)| {
            if let Input::Request(request) = input { Some((number, request)) } else { None }
        };
        self.inputs.drain(..).filter_map(request).collect()
    }

    pub(super) fn count(&self, wanted: fn(&Input) -> bool) -> usize {
        self.inputs.iter().filter(|(_, input)| wanted(input)).count()
    }
}
