//! Lets another thread of the process pass client connections to the node, and observe the node.

use std::collections::{BTreeSet, VecDeque};
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::{fmt, io};

use bytes::Bytes;
use kvstore_core::time::{Clock, Duration, Instant};
use kvstore_core::types::{Incarnation, NodeId};
use kvstore_core::worker::Wake;
use kvstore_net::{PassedConnection, PipeSocket};
use kvstore_protocol::client::{Warning, WarningKind};
use kvstore_protocol::hello::{ConnectionResult, Reject, RejectReason};
use kvstore_protocol::survey::{SignedSurveyResponse, SurveyRequest, SurveyResponse};
use kvstore_wire::MAX_MEMBERS;
use kvstore_wire::cluster_version::{Release, VersionRange};
use kvstore_wire::entry::Member;

use super::peers::{Guest, NodeKey};
use super::{NodeMetrics, RunError};
use crate::verdict::State;

/// The event loop counts as hung if it has not published a report for this long. The same limit
/// applies to a disk write.
const HUNG_AFTER: Duration = Duration::from_secs(20);
/// The most pipes that may wait for the node to adopt them. At the limit, the oldest is closed, as
/// its dial has probably timed out. A gateway has up to 64 event loops, each of which opens two
/// pipes.
const MAX_WAITING: usize = 128;

/// Controls a node from any thread. All methods work before the node has started, and only
/// [`NodeHandle::observe`] waits for it.
#[derive(Clone, Default)]
pub struct NodeHandle(Arc<Mutex<Shared>>);

/// The state that the threads share. The lock is never held during blocking work.
#[derive(Default)]
struct Shared {
    /// Wakes the node's event loop, once that exists.
    wake: Option<Wake>,
    waiting: VecDeque<PipeSocket>,
    requests: Requests,
    survey_response: Option<(SurveyResponse, NodeKey)>,
    /// The addresses that `NodeHandle::take_callers` returns next. There are at most
    /// [`MAX_MEMBERS`].
    callers: BTreeSet<String>,
    /// The node's latest report, and a clock that started then.
    report: Option<(Report, Clock)>,
    guest: Option<Guest>,
    /// At most one warning of each kind.
    warnings: Vec<Warning>,
    displacement: Option<(String, RunError)>,
}

/// What other threads have asked of the node since its last turn.
#[derive(Default)]
pub(super) struct Requests {
    /// The arguments of each call to [`NodeHandle::adopt`]. Its caller limits their number.
    pub(super) passed: Vec<(PassedConnection, bool)>,
    /// The threads that wait in [`NodeHandle::observe`].
    pub(super) observers: Vec<Sender<Observation>>,
    /// The arguments of the latest [`NodeHandle::renew`].
    pub(super) renewal: Option<(Member, Incarnation)>,
    pub(super) should_close_pipes: bool,
}

/// A node's response to a survey, and the addresses of the members to which it has links.
type Observation = (SurveyResponse, Vec<String>);

/// The metrics and the health of a node, which it publishes here instead of serving them as HTTP
/// pages.
pub(super) struct Report {
    pub(super) metrics: Option<Arc<NodeMetrics>>,
    pub(super) restart_reason: Option<&'static str>,
    pub(super) state: State,
}

impl NodeHandle {
    /// Opens a client connection that may speak for any user, and whose requests are relayed to the
    /// leader. The node starts to read it once it is in a cluster.
    ///
    /// # Errors
    /// Fails if the process has no file descriptors left.
    pub fn connect(&self) -> io::Result<PipeSocket> {
        let (client_end, node_end) = PipeSocket::pair()?;
        let mut shared = self.lock();
        if shared.waiting.len() == MAX_WAITING {
            shared.waiting.pop_front();
        }
        shared.waiting.push_back(node_end);
        drop(shared);
        self.wake();
        Ok(client_end)
    }

    /// Makes the node close all connections from [`NodeHandle::connect`].
    pub fn close_connections(&self) {
        self.lock().requests.should_close_pipes = true;
        self.wake();
    }

    /// Returns what this process needs to pass its calls to another member as a guest. Returns
    /// `None` unless the node has no leader and other members reject its dials. The value is
    /// updated once per second.
    pub fn guest(&self) -> Option<Guest> {
        self.lock().guest.clone()
    }

    /// Lets the node serve a connection that a listener for clients has accepted. The client gets
    /// only the permissions of its certificate or its login. Set `is_confined` if the client cannot
    /// use the members' client addresses. The node then omits them from responses, and relays its
    /// requests.
    pub fn adopt(&self, connection: PassedConnection, is_confined: bool) {
        self.lock().requests.passed.push((connection, is_confined));
        self.wake();
    }

    /// Returns whether the node's event loop has started.
    pub fn is_running(&self) -> bool {
        self.lock().report.is_some()
    }

    /// Returns the node's metrics, which are updated once per second, or `None` until the node has
    /// started.
    pub fn metrics(&self) -> Option<Arc<NodeMetrics>> {
        self.lock().report.as_ref()?.0.metrics.clone()
    }

    /// Returns why a liveness probe should fail: the node's disk or event loop has been stuck for
    /// 20 seconds, or it has damaged memory and no intact leader. A node that is still starting
    /// counts as alive.
    pub fn restart_reason(&self) -> Option<&'static str> {
        match self.lock().report.as_ref()? {
            (_, age) if age.now() >= Instant::ZERO + HUNG_AFTER => Some("node hangs"),
            (report, _) => report.restart_reason,
        }
    }

    /// Returns the state that matters most, which is updated once per second, or `None` until the node
    /// has started.
    pub fn state(&self) -> Option<State> {
        Some(self.lock().report.as_ref()?.0.state)
    }

    /// Sets or clears the warning of this `kind` that the node adds to its status, about `member`.
    pub fn set_warning(&self, kind: WarningKind, member: NodeId, message: Option<String>) {
        let warnings = &mut self.lock().warnings;
        warnings.retain(|warning| warning.kind != kind);
        warnings.extend(message.map(|message| Warning { kind, member, message }));
    }

    pub(super) fn warnings(&self) -> Vec<Warning> {
        self.lock().warnings.clone()
    }

    /// Takes the [error](RunError::Displaced) with which the caller must stop the node, if there is
    /// one, together with the address of a member of the cluster that runs on.
    pub fn take_displacement(&self) -> Option<(String, RunError)> {
        self.lock().displacement.take()
    }

    pub(super) fn set_displacement(&self, displacement: (String, RunError)) {
        self.lock().displacement = Some(displacement);
    }

    /// Sets the response to surveys that arrive before the event loop starts. Until this call,
    /// surveys are rejected. Once it runs, the event loop keeps the response's `note`, and takes
    /// the other fields from its log. `key` signs all responses.
    pub fn set_survey_response(&self, response: SurveyResponse, key: NodeKey) {
        self.lock().survey_response = Some((response, key));
    }

    /// Makes the node, if it leads, give the unresponsive `member` an empty data directory with
    /// this `incarnation` and the same key. The member then votes only once it has caught up. The
    /// request may be dropped, so repeat it until the configuration has changed.
    pub fn renew(&self, member: Member, incarnation: Incarnation) {
        self.lock().requests.renewal = Some((member, incarnation));
        self.wake();
    }

    /// Returns the `HOST:PORT` of each process that has sent a survey since the last call, or a
    /// hello before the event loop started. These processes have passed the TLS handshake for
    /// peers, if TLS is on, but may have named any address.
    pub fn take_callers(&self) -> BTreeSet<String> {
        std::mem::take(&mut self.lock().callers)
    }

    /// Waits for the node's next turn. Returns its response to a survey, and the addresses of the
    /// members to which it has links. Never returns if the node has stopped.
    pub fn observe(&self) -> Observation {
        let (sender, receiver) = mpsc::channel();
        self.lock().requests.observers.push(sender);
        self.wake();
        receiver.recv().expect("the node responds to each observer that it takes")
    }

    /// Decodes a survey, and notes its sender.
    ///
    /// # Errors
    /// Fails with a rejection if the sender is too old to decode our response. Such a sender would
    /// take this member for dead, whereas a rejection shows that it is running.
    pub(super) fn on_survey(&self, payload: Bytes) -> ConnectionResult<SurveyRequest> {
        let request = SurveyRequest::decode(payload).ok();
        let lowest = VersionRange::SUPPORTED.lowest;
        let Some(request) = request.filter(|request| request.versions.highest >= lowest) else {
            let message = format!("the caller runs a build older than kvstore {}", Release(lowest));
            return Err(Reject::new(RejectReason::ClusterVersion, message));
        };
        self.on_caller(request.sender.clone());
        Ok(request)
    }

    pub(super) fn on_caller(&self, address: String) {
        let callers = &mut self.lock().callers;
        if !address.is_empty() && callers.len() < MAX_MEMBERS {
            callers.insert(address);
        }
    }

    pub(super) fn survey_response(&self) -> Option<SurveyResponse> {
        Some(self.lock().survey_response.as_ref()?.0.clone())
    }

    /// Signs the `response` to `request`. Returns `None` until a key has been set.
    pub(super) fn sign(
        &self,
        request: &SurveyRequest,
        response: SurveyResponse,
    ) -> Option<SignedSurveyResponse> {
        let key = self.lock().survey_response.as_ref()?.1.clone();
        Some(key.sign_survey(request, response))
    }

    pub(super) fn set_wake(&self, wake: Wake) {
        self.lock().wake = Some(wake);
    }

    pub(super) fn next_connection(&self) -> Option<PipeSocket> {
        self.lock().waiting.pop_front()
    }

    pub(super) fn publish(&self, report: Report) {
        self.lock().report = Some((report, Clock::start()));
    }

    pub(super) fn set_guest(&self, guest: Option<Guest>) {
        self.lock().guest = guest;
    }

    pub(super) fn take_requests(&self) -> Requests {
        std::mem::take(&mut self.lock().requests)
    }

    fn wake(&self) {
        if let Some(wake) = &self.lock().wake {
            wake();
        }
    }

    fn lock(&self) -> MutexGuard<'_, Shared> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for NodeHandle {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("NodeHandle").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use kvstore_net::Socket;

    use super::*;

    #[test]
    fn oldest_waiting_connection_is_closed_at_the_limit() {
        let handle = NodeHandle::default();
        let mut clients: Vec<_> = (0..=MAX_WAITING).map(|_| handle.connect().unwrap()).collect();
        assert_eq!(clients[0].read(&mut [0]).unwrap(), 0);
        assert_eq!(clients[1].read(&mut [0]).unwrap_err().kind(), io::ErrorKind::WouldBlock);
    }

    #[test]
    fn node_counts_as_alive_until_it_reports_a_hung_disk() {
        let handle = NodeHandle::default();
        assert_eq!(handle.restart_reason(), None);
        for restart_reason in [None, Some("disk hangs")] {
            handle.publish(Report { metrics: None, restart_reason, state: State::Serving });
            assert_eq!(handle.restart_reason(), restart_reason);
        }
    }
}
