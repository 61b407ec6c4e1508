//! What each node says of itself, asked of all of them at once.

use std::collections::{BTreeMap, BTreeSet};
use std::thread;

use super::{Client, Options};
use crate::client::core::{Error, LastError, Reply, none_reachable};
use crate::time::{Duration, Instant};
use crate::tls::Credential;
use crate::types::{ClusterId, NodeId};
use crate::wire::client::{NodeStatus, RequestBody, ResponseBody};

/// How long [`Client::cluster_status`] waits for one node.
const STATUS_LIMIT: Duration = Duration::from_secs(1);

/// One node, as it was found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeView {
    /// Its id; `None` if nobody answers at the address, and nobody says whose it is.
    pub id: Option<NodeId>,
    /// Where it answers, or else where it was looked for. Empty if nobody knows where it is.
    pub address: String,
    /// What it says of itself, or why it says nothing.
    pub status: Result<NodeStatus, String>,
    /// It answers at `address`, but not where clients are sent by the other nodes: that address, and why.
    pub misdirected: Option<(String, String)>,
}

/// What is answered at each address that was asked, or why nothing.
type Answers = BTreeMap<String, Result<NodeStatus, LastError>>;

impl Client {
    /// The view of the first endpoint that answers.
    pub fn status(&mut self) -> Result<Reply<NodeStatus>, Error> {
        self.call(RequestBody::Status, part!(ResponseBody::Status(status) => *status))
    }

    /// All nodes that are named, and all members of which any of them knows: each with what it says of itself,
    /// or why it says nothing within half the timeout, or a second.
    ///
    /// # Errors
    /// No node answers.
    pub fn cluster_status(&mut self) -> Result<Vec<NodeView>, Error> {
        let deadline = self.clock.now() + self.timeout;
        let mut responses = Answers::new();
        let mut unasked = self.session.endpoints();
        while !unasked.is_empty() && self.clock.now() < deadline {
            responses.extend(self.ask_for_statuses(unasked, deadline));
            // Who answers may know of others.
            let members = responses.values().flatten().flat_map(|status| &status.members);
            let addresses = members.map(|member| &member.address);
            let new = addresses.filter(|address| !address.is_empty() && !responses.contains_key(*address));
            unasked = new.cloned().collect();
        }
        if responses.values().all(Result::is_err) {
            let troubles =
                responses.iter().filter_map(|(address, response)| Some((address, response.as_ref().err()?)));
            return Err(none_reachable(troubles));
        }
        Ok(views(&responses))
    }

    fn ask_for_statuses(&self, addresses: BTreeSet<String>, deadline: Instant) -> Answers {
        let timeout = (self.timeout / 2).min(STATUS_LIMIT).min(deadline.since(self.clock.now()));
        thread::scope(|scope| {
            let ask = |address: String| {
                let tls = self.connections.tls.clone();
                scope.spawn(move || (status_at(address.clone(), timeout, tls), address))
            };
            let asked: Vec<_> = addresses.into_iter().map(ask).collect();
            let responses = asked.into_iter().map(|thread| thread.join().expect("asking does not panic"));
            responses.map(|(response, address)| (address, response)).collect()
        })
    }
}

fn status_at(address: String, timeout: Duration, tls: Option<Credential>) -> Result<NodeStatus, LastError> {
    let mut client = Client::connect(Options { endpoints: vec![address], timeout, tls })
        .map_err(|error| LastError::from(error.to_string().as_str()))?;
    client.status().map(|reply| reply.value).map_err(|_| client.session.first_error())
}

/// One view of each node, by id; and of each copy of one.
fn views(responses: &Answers) -> Vec<NodeView> {
    // Where each node of a cluster is said to be. There is more than one cluster if somebody mixed them up.
    let mut reported: BTreeMap<(ClusterId, NodeId), BTreeSet<&str>> = BTreeMap::new();
    for status in responses.values().flatten() {
        let Ok(cluster) = status.cluster else { continue };
        reported.entry((cluster, status.id)).or_default();
        for member in &status.members {
            let addresses = reported.entry((cluster, member.id)).or_default();
            addresses.extend(Some(member.address.as_str()).filter(|address| !address.is_empty()));
        }
    }
    let members = reported
        .iter()
        .filter_map(|((cluster, id), reported)| member_view(responses, (*cluster, *id), reported));
    let is_of_member = |address: &str| reported.values().any(|reported| reported.contains(address));
    // Two nodes that are in no cluster may have one id by mistake: each is shown.
    let others = responses.iter().filter_map(|(address, response)| match response {
        Ok(status) if status.cluster.is_ok() => None,
        Err(_) if is_of_member(address) => None,
        _ => Some(NodeView {
            id: response.as_ref().ok().map(|status| status.id),
            address: address.clone(),
            status: response.clone().map_err(|last_error| last_error.why),
            misdirected: None,
        }),
    });
    let mut views: Vec<NodeView> = members.chain(others).collect();
    for (address, response) in responses {
        let Some(status) = response.as_ref().ok().filter(|status| status.cluster.is_ok()) else { continue };
        if !views.iter().flat_map(|view| &view.status).any(|shown| is_same_process(shown, status)) {
            let (id, address) = (Some(status.id), address.clone());
            views.push(NodeView { id, address, status: Ok(status.clone()), misdirected: None });
        }
    }
    views.sort_by_key(|view| (view.id.is_none(), view.id));
    views
}

/// A node may answer under several names, but advertises one address.
fn is_same_process(one: &NodeStatus, other: &NodeStatus) -> bool {
    let local = [one, other].map(|status| status.members.iter().find(|member| member.id == status.id));
    (&one.cluster, one.id) == (&other.cluster, other.id) && !matches!(local, [Some(a), Some(b)] if a != b)
}

/// The view of a member that is `reported` to be at these addresses. `None` if a node in no cluster has taken its
/// place: that one is shown.
fn member_view(
    responses: &Answers,
    (cluster, id): (ClusterId, NodeId),
    reported: &BTreeSet<&str>,
) -> Option<NodeView> {
    let is_it = |status: &NodeStatus| (&status.cluster, status.id) == (&Ok(cluster), id);
    let local = responses.iter().filter_map(|(address, response)| Some((address, response.as_ref().ok()?)));
    let mut local = local.filter(|(_, status)| is_it(status)).collect::<Vec<_>>();
    // The address that others are told comes first.
    local.sort_by_key(|(address, _)| !reported.contains(address.as_str()));
    let elsewhere = reported.first().map(|address| {
        let why = match responses.get(*address) {
            Some(Ok(other)) if other.cluster.as_ref().is_ok_and(|theirs| *theirs != cluster) => {
                format!("node {} of another cluster answers there", other.id)
            }
            Some(Ok(other)) => format!("node {} answers there", other.id),
            Some(Err(last_error)) => last_error.why.clone(),
            None => "no answer".to_owned(),
        };
        ((*address).to_owned(), why)
    });
    if let Some((address, status)) = local.first() {
        let misdirected = elsewhere.filter(|_| !reported.contains(address.as_str()));
        let (address, status) = ((*address).clone(), Ok((*status).clone()));
        return Some(NodeView { id: Some(id), address, status, misdirected });
    }
    if responses.values().flatten().any(|status| status.cluster.is_err() && status.id == id) {
        return None;
    }
    let (address, why) = elsewhere.unwrap_or_else(|| (String::new(), "nobody knows its address".to_owned()));
    Some(NodeView { id: Some(id), address, status: Err(why), misdirected: None })
}
