//! Asks other members about their logs, through their peer ports.
//!
//! A start depends only on responses from addresses that this member has dialled, with the peers' TLS. Incoming
//! surveys change nothing.

use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use kvstore::server::PeerTls;
use kvstore_core::wire::frame::{self, FrameError, FrameKind};
use kvstore_core::wire::hello::Reject;
use kvstore_core::wire::survey::SurveyResponse;
use kvstore_core::wire::{MAX_PEER_FRAME_BYTES, Reader};
use kvstore_net::{Stream, TcpSocket, readiness, resolve};
use mio::{Events, Poll, Token};

use super::Start;

/// The time that one IP address has to respond.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between two surveys grows from the first value to the second.
const PAUSES: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(50));
/// A waiting member logs its reason after the first period, and then once in each second period.
const LOG_PERIODS: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(5));
/// The payload of a survey. etcd's peer port waits for the end of a line, and then responds with an HTTP error.
const LINE_END: &[u8] = b"\r\n";

/// The result of asking each of some members once.
#[derive(Default)]
pub(super) struct Survey {
    /// Each response, after the address that it came from.
    pub(super) responses: Vec<(String, SurveyResponse)>,
    /// Each address that gave no response, with the reason.
    pub(super) failures: Vec<String>,
}

impl Start<'_> {
    /// Asks all `addresses` in parallel. Fails if etcd responds at one of them.
    pub(super) fn survey(&self, addresses: &[String]) -> Result<Survey> {
        let tls = self.embedding.peer_tls.as_deref();
        // The member may be waiting because of a wrong certificate. It has no links to close yet.
        _ = tls.map(PeerTls::advance);
        thread::scope(|scope| {
            let threads =
                Vec::from_iter(addresses.iter().map(|address| scope.spawn(move || ask(address, tls))));
            let mut survey = Survey::default();
            for (address, thread) in addresses.iter().zip(threads) {
                match thread.join().expect("a survey does not panic") {
                    Ok(response) => survey.responses.push((address.clone(), response)),
                    Err(error) if is_http(&error) => bail!(
                        "etcd or another HTTP server is running at the peer address {address}. A cluster cannot be \
                         converted one member at a time: stop etcd on all members, then start kvstore on all"
                    ),
                    Err(error) => survey.failures.push(format!("{address} ({error})")),
                }
            }
            Ok(survey)
        })
    }

    /// Repeats a survey until `decide` fails or breaks. To continue, it returns a line that says what it waits for.
    pub(super) fn survey_until<T>(
        &self,
        addresses: &[String],
        mut decide: impl FnMut(Survey) -> Result<ControlFlow<T, String>>,
    ) -> Result<T> {
        let began = Instant::now();
        let mut log_at = began + LOG_PERIODS.0;
        loop {
            match decide(self.survey(addresses)?)? {
                ControlFlow::Break(decision) => return Ok(decision),
                ControlFlow::Continue(reason) if log_at <= Instant::now() => {
                    log::warn!("{reason}");
                    log_at = Instant::now() + LOG_PERIODS.1;
                }
                ControlFlow::Continue(_) => {}
            }
            thread::sleep((began.elapsed() / 20).clamp(PAUSES.0, PAUSES.1));
        }
    }
}

fn is_http(error: &anyhow::Error) -> bool {
    error.downcast_ref() == Some(&FrameError::Magic(b'H'))
}

/// Tries each IP address of `address` until one responds.
fn ask(address: &str, tls: Option<&dyn PeerTls>) -> Result<SurveyResponse> {
    let mut result = Err(anyhow!("the host has no address"));
    for target in resolve(address)? {
        if result.as_ref().is_err_and(|error| !is_http(error)) {
            result = exchange(target, address, tls);
        }
    }
    result
}

fn exchange(target: SocketAddr, address: &str, tls: Option<&dyn PeerTls>) -> Result<SurveyResponse> {
    let (mut poll, mut events, began) = (Poll::new()?, Events::with_capacity(1), Instant::now());
    let mut stream = Stream::dialled(TcpSocket::connect(poll.registry(), Token(0), target)?);
    if let Some(tls) = tls {
        stream.secure(tls.dial(address)?)?;
    }
    frame::encode(FrameKind::Survey, stream.output(), |out| out.put(LINE_END));
    loop {
        let remaining = TIMEOUT.checked_sub(began.elapsed()).context("no response")?;
        if !(stream.is_connected() && stream.is_readable()) {
            poll.poll(&mut events, Some(remaining))?;
            events.iter().for_each(|event| stream.on_event(readiness(event)));
        }
        if stream.is_connected() || stream.finish_connect()? {
            stream.read(&mut [0; 16 << 10])?;
            if let Some(frame) = frame::cut(&mut stream.input, MAX_PEER_FRAME_BYTES)? {
                let is_response = frame.kind == FrameKind::SurveyResponse;
                ensure!(is_response, Reject::decode(&mut Reader::new(frame.payload))?.line());
                return Ok(SurveyResponse::decode(frame.payload)?);
            }
            stream.flush()?;
        }
    }
}
