//! A gateway's process: its service on simulated sockets. The transports are left out, so callers
//! pass it decoded requests, and read every response immediately.

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use kv_gateway::api::{Response, Status};
use kv_gateway::call::{self, CallKey, Input, Payload};
use kv_gateway::service::{Service, ServiceConfig, Tuning};
use kv_gateway::shares::Limits;
use kvstore_client::nonblocking::{Network, Registration};
use kvstore_core::time::Instant;
use kvstore_net::{ConnectionId, Socket};
use kvstore_simulator::gateway::{Connection, Pipes, operator_credential};
use mio::Token;
use mio::net::UnixStream;

thread_local! {
    /// The network of this thread's run. A driver's sockets must be `Send`, so they cannot hold it
    /// themselves.
    static PIPES: RefCell<Option<Pipes>> = const { RefCell::new(None) };
}

/// Makes `pipes` the network of all gateways on this thread.
pub(crate) fn attach(pipes: &Pipes) {
    PIPES.set(Some(pipes.clone()));
}

fn pipes() -> Pipes {
    PIPES.with_borrow(|pipes| pipes.clone().expect("the run has attached its network"))
}

/// The network, as seen from the site with this number.
#[derive(Debug)]
struct Site(usize);

impl Network for Site {
    fn connect(
        &self,
        Token(token): Token,
        address: SocketAddr,
    ) -> io::Result<Box<dyn Socket + Send>> {
        let id = ConnectionId::from_u64(token as u64);
        Ok(Box::new(GatewaySocket(pipes().state().dial(self.0, address, Some(id)))))
    }

    fn register_lookup(&self, _: Token, _: &mut UnixStream) -> io::Result<()> {
        unreachable!("the nodes advertise IP addresses")
    }
}

/// The end of a pipe that dialled.
#[derive(Debug)]
struct GatewaySocket(Connection);

impl Socket for GatewaySocket {
    fn finish_connect(&mut self) -> io::Result<bool> {
        Ok(pipes().state().finish_connect(self.0)?)
    }

    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        Ok(pipes().state().read(self.0, 0, buffer)?)
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(pipes().state().write(self.0, 0, bytes)?)
    }
}

impl Drop for GatewaySocket {
    fn drop(&mut self) {
        pipes().state().leave(self.0, 0);
    }
}

/// Something that the service sends to a caller.
pub(crate) enum Output {
    Response(Response),
    Finished(Result<(), Status>),
}

#[derive(Default)]
struct Outputs(Vec<(CallKey, Output)>);

impl call::Output for Outputs {
    fn send_payload(&mut self, call: CallKey, payload: Payload) {
        payload.for_each(|response| self.0.push((call, Output::Response(response))));
    }

    fn finish(&mut self, call: CallKey, result: Result<(), Status>) {
        self.0.push((call, Output::Finished(result)));
    }

    fn has_capacity(&mut self, _: CallKey) -> bool {
        true
    }

    fn has_own_capacity(&mut self, _: CallKey) -> bool {
        true
    }

    fn is_full(&mut self, _: CallKey) -> bool {
        false
    }

    fn is_reading(&mut self, _: CallKey) -> bool {
        false
    }

    fn pause_requests(&mut self, _: CallKey, is_paused: bool) {
        assert!(!is_paused, "no stream has more than one request at a time");
    }
}

/// A running gateway.
pub(crate) struct Gateway {
    service: Service,
    site: usize,
    outputs: Outputs,
    /// The time of the next scheduled turn.
    pub(crate) turn_at: Instant,
    /// Whether the process has received SIGTERM, and so accepts no connections.
    pub(crate) is_shutting_down: bool,
}

impl Gateway {
    pub(crate) fn start(
        now: Instant,
        site: usize,
        endpoints: Vec<String>,
        is_secured: bool,
        seed: u64,
    ) -> Self {
        pipes().set_polled(site);
        let tls = is_secured.then(|| operator_credential().clone());
        let config = ServiceConfig {
            listen_tls: None,
            endpoints,
            tls,
            advertise: Vec::new(),
            member: None,
            limits: Limits::for_memory(6 << 30, Tuning::default().max_write_bytes),
            tuning: Tuning::default(),
        };
        let registration = Registration { registry: Arc::new(Site(site)), first_token: Token(0) };
        let service =
            Service::new(config, registration, seed, now).expect("the endpoints are addresses");
        Self {
            service,
            site,
            outputs: Outputs::default(),
            turn_at: Instant::MAX,
            is_shutting_down: false,
        }
    }

    pub(crate) fn on_input(&mut self, now: Instant, call: CallKey, input: Input) {
        self.service.on_input(now, call, input, &mut self.outputs);
    }

    /// Polls the sockets and runs a turn. Returns when the next is due, and the output since the
    /// last.
    pub(crate) fn turn(&mut self, now: Instant) -> (Instant, Vec<(CallKey, Output)>) {
        self.turn_at = Instant::MAX;
        let (events, _) = pipes().take_events(self.site);
        for (id, readiness) in events {
            self.service.on_event(Token(id.to_u64() as usize), readiness);
        }
        (self.service.turn(now, &mut self.outputs), std::mem::take(&mut self.outputs.0))
    }

    pub(crate) fn unsent_bytes(&self) -> usize {
        self.service.unsent_bytes()
    }

    pub(crate) fn shut_down(&mut self, now: Instant) {
        self.is_shutting_down = true;
        self.service.shut_down(now, &mut self.outputs);
    }

    /// Finishes a graceful shutdown if no call is open. Returns whether the process has exited.
    pub(crate) fn try_exit(&mut self, now: Instant) -> bool {
        let is_drained = self.is_shutting_down && self.service.is_idle();
        if is_drained {
            self.service.close(now);
        }
        is_drained
    }
}
