//! Asks other members about their logs, through their peer ports.
//!
//! The rules depend only on responses from addresses that this member has dialled, with the peers'
//! TLS. Each response is signed with its sender's key. An incoming survey or hello can only suggest
//! a further address to ask.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use kvstore::server::NodeHandle;
use kvstore::server::config::ServerConfig;
use kvstore::server::peers::{NodeKey, SurveySignature};
use kvstore_core::wire::frame::{self, FrameError, FrameKind};
use kvstore_core::wire::layout::to_bytes;
use kvstore_core::wire::{MAX_MEMBERS, MAX_PEER_FRAME_BYTES, Reader};
use kvstore_net::{Stream, TcpSocket, is_exhausted, readiness, resolve, tls_error};
use kvstore_protocol::hello::{Reject, RejectReason};
use kvstore_protocol::survey::{SurveyRequest, SurveyResponse};
use kvstore_tls::Credential;
use mio::{Events, Poll, Token};

use super::report::{Cluster, Report};
use super::rules::Local;

/// The time that one IP address has to respond.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The most addresses that are asked at a time, each on a thread of its own.
const MAX_ADDRESSES: usize = 4 * MAX_MEMBERS;
/// Follows each request. etcd's peer port waits for the end of a line, and then responds with an
/// HTTP error.
const LINE_END: &[u8] = b"\r\n";

/// The result of asking each of some members once.
#[derive(Default)]
pub(super) struct Survey {
    /// The responses of other processes.
    pub(super) reports: Vec<Report>,
    /// Each address that gave no such response, with the reason.
    pub(super) failures: Vec<(String, String)>,
    /// An address at which a member is still reading its data directory.
    pub(super) loading: Option<String>,
    /// An address with any other [inconclusive](is_inconclusive) failure, and that failure.
    pub(super) inconclusive: Option<(String, anyhow::Error)>,
    /// An address at which etcd or another HTTP server has responded.
    pub(super) http: Option<String>,
}

impl Survey {
    /// Records that asking `address` has failed with `error`.
    pub(super) fn add_failure(&mut self, address: String, error: anyhow::Error) {
        self.failures.push((address.clone(), error.to_string()));
        if is_http(&error) {
            self.http = Some(address);
        } else if let Some(Reject { reason: RejectReason::Loading, .. }) = error.downcast_ref() {
            self.loading = Some(address);
        } else if is_inconclusive(&error) {
            self.inconclusive = Some((address, error));
        }
    }

    pub(super) fn with_logs(&self) -> impl Iterator<Item = &Report> {
        self.reports.iter().filter(|report| report.configuration.is_some())
    }

    pub(super) fn cluster_of<'a>(&'a self, member: &'a Report) -> Cluster<'a> {
        Cluster::of(member, &self.reports)
    }

    /// Returns the addresses that have responded.
    pub(super) fn addresses(&self) -> Vec<String> {
        self.reports.iter().map(|report| report.address.clone()).collect()
    }
}

/// Sends the surveys of the local member, and sets its responses to those of others.
pub(super) struct Surveyor {
    pub(super) node: NodeHandle,
    /// The random number that identifies this process.
    pub(super) process: u64,
    /// The private key of the store. It is random until a store has been opened.
    pub(super) private_key: [u8; 32],
    tls: Option<Credential>,
}

impl Surveyor {
    pub(super) fn new(config: &ServerConfig) -> Self {
        let node = config.handle.clone().expect("the gateway has a handle of the node");
        Self {
            node,
            process: rand::random(),
            private_key: rand::random(),
            tls: config.peer_tls.clone(),
        }
    }

    /// Sets the response to surveys. A running node does that itself.
    pub(super) fn prepare(&self, local: &Local) {
        // The others must not count on a log that the node cannot use.
        let response = (local.defect.is_none() && local.yielded_to.is_none())
            .then(|| local.report.to_response());
        self.node.set_survey_response(response.unwrap_or_default(), NodeKey::new(self.private_key));
    }

    /// Asks all addresses that concern `local` except the linked ones, and then the members that
    /// the responses list. Each of the two rounds ends after `timeout`, or once every attempt has
    /// ended.
    pub(super) fn survey(&self, local: &Local, timeout: Duration) -> Survey {
        let Local { report, peers, linked, yielded_to, earlier, .. } = local;
        let mut addresses = BTreeSet::from_iter(report.member_addresses().map(str::to_owned));
        addresses.extend(report.note.history.left_out.iter().chain(yielded_to).cloned());
        // The log of a larger cluster lists every address that matters, unless it is a copy.
        if report.voters().len() <= 1
            || report.is_copy()
            || report.note.is_forcing
            || yielded_to.is_some()
        {
            addresses.extend(self.node.take_callers());
            addresses.extend(peers.iter().chain(earlier).cloned());
        }
        addresses.retain(|address| !linked.contains(address));
        let mut survey = Survey::default();
        self.ask_all(report, &addresses, timeout, &mut survey);
        if survey.reports.is_empty() {
            return survey;
        }
        // To judge a response, the rules also need the reports of the linked members.
        let listed = survey
            .reports
            .iter()
            .chain([report])
            .flat_map(Report::member_addresses)
            .map(str::to_owned);
        let further = listed.filter(|address| !addresses.contains(address)).collect();
        self.ask_all(report, &further, timeout, &mut survey);
        survey
    }

    /// Asks `addresses` in parallel, in the name of the member `local`, and adds the results to
    /// `survey`.
    fn ask_all(
        &self,
        local: &Report,
        addresses: &BTreeSet<String>,
        timeout: Duration,
        survey: &mut Survey,
    ) {
        let (sender, results) = mpsc::channel();
        let began = Instant::now();
        let others = addresses.iter().filter(|address| **address != local.address);
        for address in others.take(MAX_ADDRESSES) {
            let sender = sender.clone();
            let tls = self.tls.clone();
            let request = SurveyRequest { sender: local.address.clone() };
            let nonce: [u8; 16] = rand::random();
            let request = [&to_bytes(&request), &nonce[..], LINE_END].concat();
            let secret = local.secret();
            let target = address.clone();
            let work = move || {
                let report = ask(&target, &request, tls.as_ref()).map(|mut response| {
                    let signed = SurveySignature::take_from(&mut response, &request);
                    let key = signed.as_ref().map(|signed| signed.key);
                    let is_endorsed = signed
                        .is_some_and(|signed| secret.is_none_or(|ours| signed.is_endorsed(ours)));
                    Report { is_endorsed, ..Report::new(target.clone(), key, response) }
                });
                // Sending fails if the survey has timed out.
                _ = sender.send((report, target));
            };
            if let Err(error) = thread::Builder::new().spawn(work) {
                survey.add_failure(address.clone(), error.into());
            }
        }
        drop(sender);
        while let Ok((result, address)) =
            results.recv_timeout(timeout.saturating_sub(began.elapsed()))
        {
            match result {
                Ok(report) if report.note.process != self.process => survey.reports.push(report),
                Ok(_) => survey.add_failure(address, anyhow!("it leads to this member itself")),
                Err(error) => survey.add_failure(address, error),
            }
        }
    }
}

fn is_http(error: &anyhow::Error) -> bool {
    error.downcast_ref() == Some(&FrameError::Magic(b'H'))
}

/// Returns whether the attempt failed although the member may be running and reachable: a server
/// has rejected the survey or failed the TLS handshake, or the cause is in this process.
///
/// A closed connection does not count, because a proxy in front of a dead member also closes it.
fn is_inconclusive(error: &anyhow::Error) -> bool {
    let Some(error) = error.downcast_ref::<io::Error>() else { return error.is::<Reject>() };
    // `WouldBlock` means the limit on threads, and `StorageFull` epoll's limit on sockets.
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::StorageFull)
        || is_exhausted(error)
        || tls_error(error).is_some()
}

/// Tries each IP address of `address` until one responds.
fn ask(address: &str, request: &[u8], tls: Option<&Credential>) -> Result<SurveyResponse> {
    first_response(resolve(address)?.into_iter().map(|ip| exchange(ip, address, request, tls)))
}

/// Returns the first response among `attempts`, or else the error that matters most to the rules.
fn first_response(
    attempts: impl IntoIterator<Item = Result<SurveyResponse>>,
) -> Result<SurveyResponse> {
    let mut failure = anyhow!("the host has no address");
    for attempt in attempts {
        match attempt {
            Err(error) if is_http(&error) => return Err(error),
            // An unreachable IP address must not hide that the member may be running at another.
            Err(_) if is_inconclusive(&failure) => {}
            Err(error) => failure = error,
            response => return response,
        }
    }
    Err(failure)
}

fn exchange(
    target: SocketAddr,
    address: &str,
    request: &[u8],
    tls: Option<&Credential>,
) -> Result<SurveyResponse> {
    let mut poll = Poll::new()?;
    let mut events = Events::with_capacity(1);
    let mut began = Instant::now();
    let mut stream = Stream::dialled(TcpSocket::connect(poll.registry(), Token(0), target)?);
    if let Some(tls) = tls {
        stream.secure(tls.dial(address)?)?;
    }
    frame::encode(FrameKind::Survey, stream.output(), |out| out.put(request));
    loop {
        let remaining = TIMEOUT.checked_sub(began.elapsed()).context("no response")?;
        if !(stream.is_connected() && stream.is_readable()) {
            match poll.poll(&mut events, Some(remaining)) {
                // This process may have been stopped, which must not count against the member.
                Err(error) if error.kind() == ErrorKind::Interrupted => began = Instant::now(),
                result => result?,
            }
            for event in &events {
                stream.on_event(readiness(event));
            }
        }
        if stream.is_connected() || stream.finish_connect()? {
            stream.read(&mut [0; 16 << 10])?;
            if let Some(frame) = frame::cut(&mut stream.input, MAX_PEER_FRAME_BYTES)? {
                let is_response = frame.kind == FrameKind::SurveyResponse;
                ensure!(is_response, Reject::decode(&mut Reader::new(frame.payload))?);
                return Ok(SurveyResponse::decode(frame.payload)?);
            }
            stream.flush()?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreachable_ip_address_does_not_hide_the_result_of_another() {
        let refused = || io::Error::from(ErrorKind::ConnectionRefused).into();
        let loading = || Reject::new(RejectReason::Loading, "").into();
        let among_refused =
            |error| first_response([refused(), error, refused()].map(Err)).unwrap_err();
        assert!(is_http(&among_refused(FrameError::Magic(b'H').into())));
        assert!(is_inconclusive(&among_refused(loading())));
        assert!(!is_inconclusive(&among_refused(refused())));
        assert!(first_response([Err(loading()), Ok(SurveyResponse::default())]).is_ok());
    }
}
