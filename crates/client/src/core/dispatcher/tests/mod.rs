//! Scripted dispatcher tests: each feeds events to a dispatcher and checks its actions. Nodes `a`,
//! `b` and `c` have ids 1, 2 and 3.

use bytes::Bytes;
use kvstore_core::types::{
    ClientId, ClientName, ClusterId, ClusterTime, LogIndex, NodeId, Sequence, Term,
};
use kvstore_protocol::client::Outcome;
use kvstore_protocol::hello::{PROTOCOL_VERSION, Reject, RejectReason};

use super::*;
use crate::core::error::UnknownReason;

mod cut_off;
mod detour;
mod endpoint_check;
mod hedge_delay;
mod idle;
mod leader;
mod locks;
mod login;
mod lookout;
mod many_calls;
mod nodes;
mod outcomes;
mod relay;
mod replacement;
mod slow_commits;
mod slow_link;

/// Drives a dispatcher step by step and renders its actions as text. Times are in milliseconds
/// since the start.
struct Script {
    dispatcher: Dispatcher,
    now: Instant,
    revision: u64,
    leader: Option<u64>,
    /// The members that a server hello lists.
    members: &'static [usize],
    term: u64,
    cluster: Option<u128>,
    cluster_time: u64,
    cluster_version: u32,
    election_timeout_ms: u32,
    /// The id of the latest connection to each node. `sent` holds the latest request sent to each
    /// node.
    links: [LinkId; 3],
    sent: [Option<Request>; 3],
    result: Option<Result<Completion, Error>>,
}

const NAMES: [&str; 3] = ["a:1", "b:1", "c:1"];
const A: usize = 0;
const B: usize = 1;
const C: usize = 2;

impl Script {
    fn new(endpoints: &[usize]) -> Self {
        let endpoints: Vec<String> = endpoints.iter().map(|node| NAMES[*node].to_owned()).collect();
        Self {
            dispatcher: Dispatcher::new(&endpoints, 7),
            now: Instant::ZERO,
            revision: 10,
            leader: Some(1),
            members: &[A, B, C],
            term: 5,
            cluster: Some(1),
            cluster_time: 1_000_000,
            cluster_version: 1,
            // With a raised timeout, the hedge delay is 100 ms however quick a script is.
            election_timeout_ms: 1_000,
            links: [LinkId(0); 3],
            sent: [None, None, None],
            result: None,
        }
    }

    /// Returns a dispatcher that has sent a put to the leader, node `a`.
    fn with_put_at_leader() -> Self {
        let mut script = Self::new(&[A, B, C]);
        script.put();
        assert_eq!(script.pull(), "dial a, wait 12");
        script.server_hello(A);
        assert_eq!(script.pull(), "put a seq 1 ack 1, wait 100");
        script
    }

    /// Returns a dispatcher whose only endpoint is node `a`, after one successful read.
    fn with_get_served_by_the_only_endpoint() -> Self {
        let mut script = Self::new(&[A]);
        script.get(false);
        script.pull();
        script.server_hello(A);
        script.pull();
        script.respond(A, 10, ResponseBody::Value(None));
        script.done();
        script
    }

    /// Returns a dispatcher whose put succeeded on node `a`, but so late that a second attempt was
    /// sent to `b`. That attempt is still in flight.
    fn with_put_done_and_an_attempt_in_flight() -> Self {
        let mut script = Self::with_put_at_leader();
        script.advance(100);
        script.pull();
        script.server_hello(B);
        script.pull();
        script.written(A, 11, false);
        script.done();
        script
    }

    fn operation() -> Operation {
        Operation::Put {
            key: Bytes::from_static(b"k"),
            value: Bytes::from_static(b"v"),
            ttl_ms: None,
        }
    }

    fn put(&mut self) {
        let deadline = self.now + Duration::from_secs(5);
        self.dispatcher.begin_write(self.now, deadline, Self::operation(), None);
    }

    fn put_as(&mut self, name: &str, sequence: u64) {
        let client = ClientId::Named(ClientName::new(name.as_bytes()).unwrap());
        self.put_under(WriteId { client, sequence: Sequence(sequence) });
    }

    fn put_under(&mut self, identity: WriteId) {
        let deadline = self.now + Duration::from_secs(5);
        self.dispatcher.begin_write(self.now, deadline, Self::operation(), Some(identity));
    }

    fn get(&mut self, stale: bool) {
        let body = RequestBody::Get { key: Bytes::from_static(b"k"), stale };
        self.dispatcher.begin(self.now, self.now + Duration::from_secs(5), body);
    }

    fn advance(&mut self, millis: u64) {
        self.now += Duration::from_millis(millis);
    }

    /// Pulls actions until the dispatcher waits or the request finishes, and returns them as text.
    fn pull(&mut self) -> String {
        let mut words = Vec::new();
        loop {
            assert!(words.len() < 20, "the dispatcher is stuck in a loop: {words:?}");
            match self.dispatcher.pull(self.now) {
                Action::Dial { link, address } => {
                    let node = NAMES.iter().position(|name| *name == address).unwrap();
                    self.links[node] = link;
                    words.push(format!("dial {}", &address[..1]));
                }
                Action::Send { link, request } => words.push(self.on_send(link, request)),
                Action::Close { link } => {
                    words.push(format!("close {}", &NAMES[self.node_of(link)][..1]));
                }
                Action::Wait { until } => {
                    words.push(format!("wait {}", until.as_millis()));
                    return words.join(", ");
                }
                Action::Finished { result, .. } => {
                    words.push(if result.is_ok() { "done".into() } else { "failed".into() });
                    self.result = Some(result);
                    return words.join(", ");
                }
            }
        }
    }

    fn on_send(&mut self, link: LinkId, request: Request) -> String {
        let node = self.node_of(link);
        let words = match &request.body {
            RequestBody::Write(write) => {
                format!(
                    "put {} seq {} ack {}",
                    &NAMES[node][..1],
                    write.sequence,
                    write.acknowledged
                )
            }
            _ => format!("ask {}", &NAMES[node][..1]),
        };
        let unresponsive = request.options.unresponsive_leader.map(|leader| {
            format!(
                " {} {}@{}",
                if leader.relay { "relay" } else { "silent" },
                leader.id,
                leader.term
            )
        });
        self.sent[node] = Some(request);
        words + &unresponsive.unwrap_or_default()
    }

    fn node_of(&self, link: LinkId) -> usize {
        self.links.iter().position(|known| *known == link).expect("the link was dialled")
    }

    fn server_hello(&mut self, node: usize) {
        self.server_hello_of(node, &[A, B, C]);
    }

    /// Delivers a server hello from `node` that lists all members, but gives addresses only for
    /// those in `known`.
    fn server_hello_of(&mut self, node: usize, known: &[usize]) {
        self.server_hello_from(id(node), node, known);
    }

    /// Delivers a server hello from node `who` over the connection to the address of `node`.
    fn server_hello_from(&mut self, who: NodeId, node: usize, known: &[usize]) {
        let address = |index: usize| if known.contains(&index) { NAMES[index] } else { "" };
        let member = |index: usize| MemberAddress { id: id(index), address: address(index).into() };
        let server_hello = ServerHello {
            cluster: self.cluster.map(ClusterId),
            node: who,
            cluster_time: ClusterTime(self.cluster_time),
            revision: Revision(self.revision),
            index: LogIndex(50),
            term: Term(self.term),
            leader: self.leader.map(NodeId),
            members: self.members.iter().copied().map(member).collect(),
            cluster_version: self.cluster_version,
            protocol_version: PROTOCOL_VERSION,
            election_timeout_ms: self.election_timeout_ms,
        };
        self.dispatcher.on_connected(self.now, self.links[node], &server_hello);
    }

    fn lost(&mut self, node: usize) {
        self.dispatcher.on_lost(self.now, self.links[node], "connection refused");
    }

    /// Fails the connection to `node` with a certificate error.
    fn unauthenticated(&mut self, node: usize) {
        let error = std::io::Error::other(Reject::new(
            RejectReason::Certificate,
            "revoked: ask for another",
        ));
        self.dispatcher.on_lost(self.now, self.links[node], &error);
    }

    /// Reports that the latest request to `node` was not completely written.
    fn not_sent(&mut self, node: usize) {
        let request = self.sent[node].as_ref().expect("a request was sent to the node").id;
        self.dispatcher.on_not_sent(self.now, self.links[node], request);
    }

    fn transfer(&mut self, to: usize) {
        let body = RequestBody::Transfer { to: id(to) };
        self.dispatcher.begin(self.now, self.now + Duration::from_secs(5), body);
    }

    fn respond(&mut self, node: usize, revision: u64, body: ResponseBody) {
        let id = self.sent[node].as_ref().expect("a request was sent to the node").id;
        let response =
            Response { id, revision: Revision(revision), index: LogIndex(50), term: Term(3), body };
        self.dispatcher.on_response(self.now, self.links[node], response);
    }

    fn written(&mut self, node: usize, revision: u64, cached: bool) {
        self.respond(node, revision, ResponseBody::Written { outcome: Outcome::Done, cached });
    }

    fn rejected(&mut self, node: usize, error: RequestError) {
        self.respond(node, 10, ResponseBody::Error(error));
    }

    /// Makes `node` reject the write with `SessionExpired`. `unused` says that the client id was
    /// never used.
    fn expired(&mut self, node: usize, cluster_time: u64, unused: bool) {
        self.rejected(
            node,
            RequestError::SessionExpired { cluster_time: ClusterTime(cluster_time), unused },
        );
    }

    fn redirect(&mut self, node: usize, term: u64, leader: Option<usize>) {
        let leader =
            leader.map(|leader| MemberAddress { id: id(leader), address: NAMES[leader].into() });
        self.rejected(node, RequestError::NotLeader { term: Term(term), leader });
    }

    fn identity(&self, node: usize) -> (ClientId, Sequence) {
        match &self.sent[node].as_ref().expect("a request was sent to the node").body {
            RequestBody::Write(write) => (write.client.clone(), write.sequence),
            other => panic!("not a write: {other:?}"),
        }
    }

    /// Advances the clock past the deadline, and returns the resulting error.
    fn error_at_deadline(&mut self) -> Error {
        self.advance(10_000);
        assert!(self.pull().ends_with("failed"));
        self.error()
    }

    fn error(&mut self) -> Error {
        self.result.take().expect("the request has finished").expect_err("the request has failed")
    }

    fn done(&mut self) -> Completion {
        assert!(self.pull().ends_with("done"));
        self.result.take().unwrap().unwrap()
    }
}

fn id(node: usize) -> NodeId {
    NodeId(node as u64 + 1)
}
