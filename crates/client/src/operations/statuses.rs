//! Calls that query the status of one node, or of all nodes in parallel.

use std::collections::BTreeSet;
use std::io;

use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::{ClusterId, NodeId};
use kvstore_protocol::client::{NodeStatus, RequestBody, ResponseBody};
use litemap::LiteMap;

use super::{AsyncClient, Options, RunningCall};
use crate::core::dispatcher::{CallResult, GIVE_UP};
use crate::core::{Error, LastError, Result, none_reachable};

/// How long to wait for a node that makes no progress, once another has responded. It is long
/// enough for the longest supported round trip, but keeps a frozen node from using up the whole
/// timeout.
const MAX_SILENCE: Duration = Duration::from_secs(2);

/// One node's entry in the result of [`cluster_status`](crate::unstable::Admin::cluster_status).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeView {
    /// The node's id, or `None` if the node is unreachable and its address is in no other node's
    /// member list.
    pub id: Option<NodeId>,
    /// The address where the node responded, or else the address that was tried. Empty if no
    /// address is known.
    pub address: String,
    /// The status that the node reported, or the reason it could not be reached.
    pub status: Result<NodeStatus, String>,
    /// Set if the node responded at `address` but not at the address it advertises. Holds the
    /// advertised address and the reason it failed.
    pub misdirected: Option<(String, String)>,
}

impl NodeView {
    fn new(id: Option<NodeId>, address: &str, status: Result<NodeStatus, String>) -> Self {
        Self { id, address: address.to_owned(), status, misdirected: None }
    }
}

/// The status or the error from each address that was queried.
type StatusResults = LiteMap<String, Result<NodeStatus, LastError>>;

impl AsyncClient {
    /// Queries the endpoints, and then the members that their responses list.
    pub(crate) async fn cluster_status(&self) -> Result<Vec<NodeView>> {
        let deadline = self.now() + self.timeout;
        let mut responses = StatusResults::new();
        let mut unasked = self.shared().lock().driver.dispatcher.endpoints();
        let mut allowance = Duration::ZERO;
        while !unasked.is_empty() && self.now() < deadline {
            self.ask_for_statuses(unasked, deadline, &mut allowance, &mut responses).await;
            // Next, query the members that the responses list and that have not been queried yet.
            let members = responses.values().flatten().flat_map(|status| &status.members);
            let addresses = members.map(|member| &member.address);
            let new = addresses
                .filter(|address| !address.is_empty() && !responses.contains_key(*address));
            unasked = new.cloned().collect();
        }
        if responses.values().all(Result::is_err) {
            let errors = responses
                .iter()
                .filter_map(|(address, response)| Some((address, response.as_ref().err()?)));
            return Err(none_reachable(errors));
        }
        Ok(views(&responses))
    }

    /// Adds the status of the node at each address to `responses`.
    ///
    /// `allowance` is the minimum time that each call gets, even if it makes no progress. This
    /// function raises it if the first response was slow, because the cause may be one that all
    /// calls share, such as the name server.
    async fn ask_for_statuses(
        &self,
        addresses: BTreeSet<String>,
        deadline: Instant,
        allowance: &mut Duration,
        responses: &mut StatusResults,
    ) {
        let timeout = (self.timeout / 2).min(deadline.since(self.now()));
        let began = self.now();
        let tls = self.shared().lock().driver.tls().cloned();
        let connect = |address| {
            Self::connect(Options::new([address]).with_timeout(timeout).with_tls(tls.clone()))
        };
        let clients: Vec<_> = addresses.iter().map(connect).collect();
        // All calls start before the first wait, so they run in parallel.
        let calls: Vec<_> = clients.iter().map(begin_status_call).collect();
        let mut silent = Vec::new();
        for (address, call) in addresses.into_iter().zip(calls) {
            let response = match call {
                Ok(mut call) => match call.wait_while_progressing().await {
                    Some(result) => call.status_in(Some(result)),
                    None => {
                        silent.push((address, call));
                        continue;
                    }
                },
                Err(Error::OutOfResources { os_error: Some(number), .. }) => {
                    Err(LastError::from(&io::Error::from_raw_os_error(number)))
                }
                Err(error) => Err(LastError::from(error.to_string().as_str())),
            };
            responses.insert(address, response);
        }
        // Until some node responds there is nothing to report, so keep waiting for the slow calls
        // until they time out. Wait for each in turn, because any of them may be the one that
        // succeeds.
        while responses.values().all(Result::is_err) && !silent.is_empty() {
            let (address, mut call) = silent.remove(0);
            match call.wait(self.now() + MAX_SILENCE / 10).await {
                None => silent.push((address, call)),
                result => _ = responses.insert(address, call.status_in(result)),
            }
            *allowance = self.now().since(began) + MAX_SILENCE;
        }
        for (address, mut call) in silent {
            let result = call.wait(self.now().max(began + *allowance)).await;
            responses.insert(address, call.status_in(result));
        }
    }
}

/// Asks the only endpoint of `client` for its status.
fn begin_status_call(client: &Result<AsyncClient>) -> Result<RunningCall<'_>> {
    client.as_ref().map_err(Error::clone)?.begin_request(RequestBody::Status)
}

impl RunningCall<'_> {
    /// Waits for the result of a call to a client's only endpoint. Returns `None` once that node
    /// has made no progress for [`MAX_SILENCE`].
    async fn wait_while_progressing(&mut self) -> Option<CallResult> {
        let mut until = self.began + GIVE_UP;
        loop {
            if let Some(result) = self.wait(until).await {
                return Some(result);
            }
            let progress = self.client.shared().lock().driver.dispatcher.first_progress();
            match progress.map(|at| at.max(self.began) + MAX_SILENCE) {
                Some(later) if until < later => until = later,
                Some(_) => return None,
                None => return Some(Err(Error::TimedOut)),
            }
        }
    }

    /// Returns the status in the `result` of this call, or else the last error of its endpoint.
    fn status_in(&self, result: Option<CallResult>) -> Result<NodeStatus, LastError> {
        let status = part!(ResponseBody::Status(status) => *status);
        let reply = result.and_then(|result| result.and_then(|reply| reply.try_map(status)).ok());
        let error = || self.client.shared().lock().driver.dispatcher.first_error();
        reply.map(|reply| reply.value).ok_or_else(error)
    }
}

/// Merges the status responses into one `NodeView` per node, sorted by id. A second process with
/// the same node id gets a separate `NodeView`.
fn views(responses: &StatusResults) -> Vec<NodeView> {
    // Collect the advertised addresses of each member. The map key includes the cluster id, because
    // the endpoints may belong to several clusters.
    let mut reported: LiteMap<(ClusterId, NodeId), BTreeSet<&str>> = LiteMap::new();
    for status in responses.values().flatten() {
        let Ok(cluster) = status.cluster else { continue };
        reported.entry((cluster, status.id)).or_default();
        for member in &status.members {
            let addresses = reported.entry((cluster, member.id)).or_default();
            if !member.address.is_empty() {
                addresses.insert(&member.address);
            }
        }
    }
    let members = reported.iter().filter_map(|(id, listed)| member_view(responses, *id, listed));
    let is_of_member = |address: &str| reported.values().any(|reported| reported.contains(address));
    // List each node that is in no cluster by its address instead of merging by id, because two
    // such nodes may share an id by mistake.
    let others = responses.iter().filter_map(|(address, response)| match response {
        Ok(status) if status.cluster.is_ok() => None,
        Err(_) if is_of_member(address) => None,
        Ok(status) => Some(NodeView::new(Some(status.id), address, Ok(status.clone()))),
        Err(last_error) => Some(NodeView::new(None, address, Err(last_error.why.clone()))),
    });
    let mut views: Vec<NodeView> = members.chain(others).collect();
    for (address, response) in responses {
        let Ok(status) = response else { continue };
        let mut shown = views.iter().flat_map(|view| &view.status);
        if status.cluster.is_ok() && !shown.any(|shown| is_same_process(shown, status)) {
            views.push(NodeView::new(Some(status.id), address, Ok(status.clone())));
        }
    }
    views.sort_by_key(|view| (view.id.is_none(), view.id));
    views
}

/// Returns whether two statuses come from the same process. A node can be reachable under several
/// names, but it advertises only one address.
fn is_same_process(one: &NodeStatus, other: &NodeStatus) -> bool {
    let local =
        [one, other].map(|status| status.members.iter().find(|member| member.id == status.id));
    (&one.cluster, one.id) == (&other.cluster, other.id)
        && !matches!(local, [Some(a), Some(b)] if a != b)
}

/// Builds the `NodeView` of one member, given the addresses that the nodes list for it. Returns
/// `None` if the member did not respond but a node in no cluster has its id, because that node is
/// shown instead.
fn member_view(
    responses: &StatusResults,
    (cluster, id): (ClusterId, NodeId),
    reported: &BTreeSet<&str>,
) -> Option<NodeView> {
    let is_it = |status: &NodeStatus| (&status.cluster, status.id) == (&Ok(cluster), id);
    let local =
        responses.iter().filter_map(|(address, response)| Some((address, response.as_ref().ok()?)));
    let local = local.filter(|(_, status)| is_it(status));
    // Prefer a response from the advertised address.
    let preferred = local.min_by_key(|(address, _)| !reported.contains(address.as_str()));
    let elsewhere = reported.first().map(|address| {
        let why = match responses.get(*address) {
            Some(Ok(other)) if other.cluster.as_ref().is_ok_and(|theirs| *theirs != cluster) => {
                format!("node {} of another cluster responds at that address", other.id)
            }
            Some(Ok(other)) => format!("node {} responds at that address", other.id),
            Some(Err(last_error)) => last_error.why.clone(),
            None => "no response".to_owned(),
        };
        ((*address).to_owned(), why)
    });
    if let Some((address, status)) = preferred {
        let misdirected = if reported.contains(address.as_str()) { None } else { elsewhere };
        let view = NodeView::new(Some(id), address, Ok(status.clone()));
        return Some(NodeView { misdirected, ..view });
    }
    if responses.values().flatten().any(|status| status.cluster.is_err() && status.id == id) {
        return None;
    }
    let (address, why) =
        elsewhere.unwrap_or_else(|| (String::new(), "its address is unknown".to_owned()));
    Some(NodeView::new(Some(id), &address, Err(why)))
}
