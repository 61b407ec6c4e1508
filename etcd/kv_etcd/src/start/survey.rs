//! Asks other members about their logs, through their peer ports.
//!
//! The start rules depend only on responses from addresses that this member has dialled itself,
//! using the TLS settings for peers. Each response is signed with its sender's key. An incoming
//! survey or hello can only suggest a further address to ask.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Error, Result, anyhow};
use kvstore::unstable::{NodeContext, NodeHandle, NodeKey, ServerConfig, SurveySigner};
use kvstore_protocol::survey::{SignedSurveyResponse, SurveyRequest};
use kvstore_tls::Credential;
use kvstore_wire::MAX_MEMBERS;
use kvstore_wire::entry::ClusterSecret;
use kvstore_wire::frame::{self, FrameKind};

use super::local::Local;
use super::report::{Cluster, Report, newest_of};
use crate::peer_port::{self, is_inconclusive, is_loading, receive};

/// The time without a response after which a member counts as dead.
pub(super) const TIMEOUT: Duration = Duration::from_secs(2);
/// The most addresses that are asked at a time, each on a thread of its own.
const MAX_ADDRESSES: usize = 4 * MAX_MEMBERS;

/// The result of asking several members once each.
#[derive(Default)]
pub(super) struct Survey {
    /// The responses of other processes.
    pub(super) reports: Vec<Report>,
    /// Each address that gave no report from another process, with the reason.
    pub(super) failures: Vec<(String, Error)>,
}

impl Survey {
    /// Returns an address whose error meets `condition`, with that error.
    pub(super) fn find_failure(&self, condition: fn(&Error) -> bool) -> Option<&(String, Error)> {
        self.failures.iter().find(|(_, error)| condition(error))
    }

    pub(super) fn with_logs(&self) -> impl Iterator<Item = &Report> {
        self.reports.iter().filter(|report| report.configuration.is_some())
    }

    /// Returns the reports that claim, without any proof, to be from the cluster of `member`. If
    /// there are none, `member` serves as the cluster's newest report.
    pub(super) fn cluster_of<'a>(&'a self, member: &'a Report) -> Cluster<'a> {
        let reports = self.reports.iter().filter(|other| other.cluster() == member.cluster());
        Cluster { newest: newest_of(reports.clone()).unwrap_or(member), reports: reports.collect() }
    }

    /// Returns the addresses that have responded to `local`, each with the current time. A rejected
    /// survey counts as a response if the other member is loading. If `local` plans a new cluster,
    /// every failure that may hide a running member counts too, because it must prevent that plan.
    pub(super) fn heard_by(&self, local: &Local) -> BTreeMap<String, Instant> {
        let counts = if local.plan.is_some() { is_inconclusive } else { is_loading };
        let rejecting = self.failures.iter().filter(|(_, why)| counts(why)).map(|(at, _)| at);
        let addresses = self.reports.iter().map(|report| &report.address).chain(rejecting);
        addresses.map(|at| (at.clone(), Instant::now())).collect()
    }
}

/// Sends the local member's surveys, and sets the response that it gives to the surveys of other
/// members.
pub(super) struct Surveyor {
    pub(super) node: NodeHandle,
    /// The random number that identifies this process.
    pub(super) process: u64,
    /// The private key of the store. It is random until a store has been opened.
    pub(super) private_key: [u8; 32],
    tls: Option<Credential>,
}

impl Surveyor {
    pub(super) fn new(config: &ServerConfig, context: &NodeContext) -> Self {
        let node = context.handle.clone().expect("the gateway has a handle of the node");
        let (process, private_key) = rand::random();
        Self { node, process, private_key, tls: config.peer_tls.clone() }
    }

    /// Sets the response that this member gives to surveys. A running node keeps its response up to
    /// date itself.
    pub(super) fn prepare(&self, local: &Local) {
        // The others must not count on a log that the node cannot use.
        let response = (local.defect.is_none() && local.yielded_to.is_none())
            .then(|| local.report.to_response());
        self.node.set_survey_response(response.unwrap_or_default(), NodeKey::new(self.private_key));
    }

    /// Adds the addresses of members that have recently dialled this one to `local.earlier`, if
    /// `local` [remembers its callers](remembers_callers).
    pub(super) fn add_callers(&self, local: &mut Local) {
        if remembers_callers(local) {
            let callers = self.node.take_callers().into_iter();
            local.earlier.extend(callers.map(|at| (at, Instant::now())));
        }
    }

    /// Surveys in two rounds. The first asks the addresses that `local` knows, except those to
    /// which it has links. The second asks the further members that the responses list. Each round
    /// ends after `timeout`, or once every attempt has ended.
    pub(super) fn survey(&self, local: &Local, timeout: Duration) -> Survey {
        let Local { report, peers, linked, yielded_to, earlier, .. } = local;
        let mut known = BTreeSet::from_iter(report.member_addresses().map(str::to_owned));
        known.extend(report.note.history.left_out.iter().chain(yielded_to).cloned());
        let mut addresses = BTreeSet::new();
        // With several voters, the log lists every address that matters. Ask further addresses only
        // if the log may be outdated, for example because the running member has no links to a
        // majority.
        if report.voters().len() <= 1
            || report.note.is_running && !local.is_linked_to_majority()
            || report.is_copy()
            || report.note.is_forcing
            || yielded_to.is_some()
        {
            // Leave a caller that must be remembered to `add_callers`. If it were taken here and
            // failed to respond once, the start would continue as if it had never called.
            if !remembers_callers(local) {
                addresses = self.node.take_callers();
            }
            known.extend(peers.iter().chain(earlier.keys()).cloned());
        }
        addresses.extend(known.iter().cloned());
        addresses.retain(|address| !linked.contains(address));
        let mut survey = Survey::default();
        self.ask_all(report, &addresses, &known, timeout, &mut survey);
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
        self.ask_all(report, &further, &known, timeout, &mut survey);
        survey
    }

    /// Asks `addresses` in parallel for the member `local`, and adds the results to `survey`.
    ///
    /// A running member names its own address only to the addresses in `known`. If it also did so
    /// when it returns a call, two unrelated members would return each other's calls forever. A
    /// clone that was forced elsewhere would then keep appearing in the original's surveys, as a
    /// cluster to join and as a reason to reject `--force-new-cluster`.
    fn ask_all(
        &self,
        local: &Report,
        addresses: &BTreeSet<String>,
        known: &BTreeSet<String>,
        timeout: Duration,
        survey: &mut Survey,
    ) {
        let (sender, results) = mpsc::channel();
        let began = Instant::now();
        let others = addresses.iter().filter(|address| **address != local.address);
        for address in others.take(MAX_ADDRESSES) {
            let sender = sender.clone();
            let tls = self.tls.clone();
            let invites_call = known.contains(address) || !local.note.is_running;
            let reply_to = if invites_call { local.address.clone() } else { String::new() };
            let request = SurveyRequest::new(reply_to, rand::random());
            let secret = local.configuration.as_ref().and_then(|ours| ours.secret);
            let target = address.clone();
            // Sending fails if the survey has timed out.
            let work =
                move || _ = sender.send((ask(&target, &request, tls.as_ref(), secret), target));
            if let Err(error) = thread::Builder::new().spawn(work) {
                survey.failures.push((address.clone(), error.into()));
            }
        }
        drop(sender);
        while let Ok((result, address)) =
            results.recv_timeout(timeout.saturating_sub(began.elapsed()))
        {
            match result {
                Ok(report) if report.note.process != self.process => survey.reports.push(report),
                Ok(_) => survey.failures.push((address, anyhow!("it leads to this member itself"))),
                Err(error) => survey.failures.push((address, error)),
            }
        }
    }
}

/// Returns whether `local` keeps asking a caller that fails to respond. It does so only early in a
/// start, because callers may be unreachable and would otherwise delay the start forever.
fn remembers_callers(local: &Local) -> bool {
    !local.report.note.is_running && local.waited < 2 * TIMEOUT
}

/// Sends the survey `request` to `address`, and verifies the response. `secret` is the cluster's
/// secret from the local log, if the log has one.
fn ask(
    address: &str,
    request: &SurveyRequest,
    tls: Option<&Credential>,
    secret: Option<ClusterSecret>,
) -> Result<Report> {
    let incompatible = || "it is running, but with an incompatible release of kvstore".to_owned();
    let signed = peer_port::dial(address, tls, |mut poll, mut stream| {
        frame::encode(FrameKind::Survey, stream.output(), |out| request.encode(out));
        let payload = receive(&mut poll, &mut stream, FrameKind::SurveyResponse, TIMEOUT)?;
        SignedSurveyResponse::decode(payload).with_context(incompatible)
    })?;
    let signer = SurveySigner::of(&signed, request);
    let report = Report::new(address.to_owned(), signer.as_ref().map(|it| it.key), signed.response)
        .with_context(incompatible)?;
    let is_endorsed = signer.is_some_and(|it| secret.is_none_or(|ours| it.is_endorsed(ours)));
    Ok(Report { is_endorsed, ..report })
}
