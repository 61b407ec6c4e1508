//! Builds the response for each HTTP route from the node's state.

use bytes::Bytes;
use kvstore_cli::status_json;
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::LogIndex;
use kvstore_protocol::hello::MemberAddress;

use super::overview;
use super::overview::STATE_CHECK_PERIOD;
use super::protocol::{HttpResponse, HttpRoute, Viewer};
use crate::server::metrics::{NodeRef, prometheus};

/// The HTML page of the live cluster view. It contacts only cluster members and never interprets
/// their data as HTML.
const VIEW: &str = concat!(
    include_str!("view/page.html"),
    "<style>\n",
    include_str!("view/view.css"),
    "</style>\n<script>\n",
    include_str!("view/view.js"),
    "</script>\n",
);
/// How long the rendered metrics are cached. This keeps frequent scrapes cheap.
const METRICS_PERIOD: Duration = Duration::from_millis(100);
/// How often the node sends its state to the live view even if the state has not changed.
const VIEWER_UPDATE_PERIOD: Duration = Duration::from_secs(1);
/// The shortest time between two updates that viewers ask for, which limits the work that they cause.
const MIN_UPDATE_INTERVAL: Duration = Duration::from_millis(10);

/// The state that the HTTP pages keep between requests.
#[derive(Debug, Default)]
pub(crate) struct Pages {
    metrics: Option<(Instant, Bytes)>,
    /// The snapshot index at the last call of `has_new_snapshot`.
    snapshot: LogIndex,
    /// The node state last sent to the live view, and when it was sent.
    last_sent: Option<(Instant, serde_json::Value)>,
    /// When to check next whether the node state shown in the live view has changed.
    pub(crate) next_look: Instant,
    /// When the latest update that a viewer has asked for was or is due.
    hastened_at: Instant,
}

impl Pages {
    /// Returns the response for `page`. `may_watch` returns whether the node can accept one more
    /// `/events` stream.
    pub(crate) fn show(
        &mut self,
        now: Instant,
        page: HttpRoute,
        node: &NodeRef<'_>,
        may_watch: impl FnOnce() -> bool,
    ) -> HttpResponse {
        match page {
            HttpRoute::View(_) => view_page(""),
            HttpRoute::Alive => yes_or_no(node.replica.verdict(now).restart_reason()),
            HttpRoute::Ready => yes_or_no(node.replica.verdict(now).not_ready_reason()),
            HttpRoute::Leading => {
                // A leader that has not heard from a majority recently may already have been
                // replaced.
                let raft = node.replica.raft();
                let is_leader = raft.is_leader()
                    && raft.status().is_sticky(now)
                    && !node.replica.verdict(now).redirects_reads();
                yes_or_no((!is_leader).then_some("not leader"))
            }
            HttpRoute::Metrics => {
                HttpResponse::ok(prometheus::CONTENT_TYPE, self.metrics(now, node))
            }
            HttpRoute::Events(Viewer { origin, seen, .. }) => {
                let members = node.replica.reports().status(now).members;
                if origin.as_ref().is_some_and(|origin| !is_of_member(origin, &members)) {
                    return HttpResponse::line(
                        403,
                        "the Origin is not a cluster member: open the live view at a member's \
                         address",
                    );
                }
                if !may_watch() {
                    return HttpResponse::line(503, "too many viewers are connected to this node");
                }
                self.hasten_news(now);
                HttpResponse::Events { from: node.steps.after(seen), reader: origin }
            }
            HttpRoute::Status => {
                let status = node.status();
                let local = status.members.iter().find(|member| member.id == status.id);
                let address = local.map_or("", |local| local.address.as_str());
                let json = status_json::node(&status, address, status.commit);
                HttpResponse::ok("application/json", format!("{json}\n"))
            }
        }
    }

    /// Makes an update of the live view due, even if nothing has changed. It is due at `now`, unless
    /// the previous one that a viewer has asked for is too recent.
    pub(crate) fn hasten_news(&mut self, now: Instant) {
        self.last_sent = None;
        if self.hastened_at <= now {
            self.hastened_at = now.max(self.hastened_at + MIN_UPDATE_INTERVAL);
        }
        self.next_look = self.next_look.min(self.hastened_at);
    }

    /// Returns the node's state, event loop and latest turns as JSON if the live view is due an
    /// update, and otherwise `None`. Updates are due at most every 100 ms while something changes,
    /// and otherwise once a second, unless [`Pages::hasten_news`] is called.
    pub(crate) fn news(&mut self, now: Instant, node: &NodeRef<'_>) -> Option<String> {
        if now < self.next_look {
            return None;
        }
        // Align updates to the wall clock, so that the view compares states that all nodes sampled
        // at about the same time.
        let since_look = Duration::from_micros(node.steps.micros_at(now)).as_nanos()
            % STATE_CHECK_PERIOD.as_nanos();
        self.next_look = now + (STATE_CHECK_PERIOD - Duration::from_nanos(since_look as u64));
        let state = overview::state(node);
        let is_reported = |(then, reported): &(Instant, _)| {
            *reported == state && now.since(*then) < VIEWER_UPDATE_PERIOD
        };
        let has_news = node.trace.has_news(overview::is_slowed_down(node));
        if !has_news && self.last_sent.as_ref().is_some_and(is_reported) {
            return None;
        }
        let (_, state) = self.last_sent.insert((now, state));
        // The browser uses the timestamp `at_us` to estimate this node's clock offset. The
        // timestamp and the event loop are kept outside `state`, because `state` would otherwise
        // differ at every check.
        let at_us = node.steps.micros_at(node.now);
        let turns = serde_json::Value::from(node.trace.unsent(node.replica.reports().names()));
        let sample = overview::event_loop(node);
        Some(format!("{{\"at_us\":{at_us},\"state\":{state},\"loop\":{sample},\"turns\":{turns}}}"))
    }

    /// Returns whether the snapshot `index` has changed since the previous call.
    pub(crate) fn has_new_snapshot(&mut self, index: LogIndex) -> bool {
        std::mem::replace(&mut self.snapshot, index) != index
    }

    fn metrics(&mut self, now: Instant, node: &NodeRef<'_>) -> Bytes {
        self.metrics.take_if(|(made, _)| now.since(*made) >= METRICS_PERIOD);
        let (_, text) = self
            .metrics
            .get_or_insert_with(|| (now, prometheus::collect(node).page.finish().into()));
        text.clone()
    }
}

/// Returns the live view as one self-contained HTML page, which presents `ticket` to each member.
/// The ticket is empty if the cluster needs no login.
///
/// The page has no closing tags, so a caller can append a style and a script that extend it.
pub fn view_html(ticket: &str) -> String {
    VIEW.replacen("{ticket of the login}", ticket, 1)
}

/// Returns the response that carries [`view_html`].
pub(crate) fn view_page(ticket: &str) -> HttpResponse {
    HttpResponse::ok("text/html; charset=utf-8", view_html(ticket))
}

/// Returns whether an `Origin` header names a cluster member. For a loopback origin, only the port
/// has to match.
fn is_of_member(origin: &str, members: &[MemberAddress]) -> bool {
    let address = origin.strip_prefix("https://").or(origin.strip_prefix("http://"));
    let Some(address) = address else { return false };
    let port = address.rsplit(':').next();
    let is_local = kvstore_http::is_loopback(address);
    members.iter().any(|member| {
        member.address == address || is_local && member.address.rsplit(':').next() == port
    })
}

/// Returns the response to a probe: 200, or 503 with the reason.
pub(crate) fn yes_or_no(why_not: Option<&str>) -> HttpResponse {
    match why_not {
        None => HttpResponse::line(200, "ok"),
        Some(reason) => HttpResponse::line(503, reason),
    }
}

#[cfg(test)]
mod tests {
    use kvstore_core::types::{ClusterId, ClusterTime, Incarnation, NodeId, Term};
    use kvstore_protocol::client::Response;
    use kvstore_protocol::peer::{JoinAccept, PeerMessage};
    use kvstore_raft::{AppendEntries, Config, Message, ReadIndexResponse};
    use kvstore_storage::{FileDisk, Storage};
    use kvstore_wire::entry::{
        Configuration, Entry, Goal, Member, MemberRecord, MemberRole, Payload,
    };
    use tempfile::TempDir;

    use super::*;
    use crate::replica::{
        ClientConnection, Replica, ReplicaOptions, SnapshotOptions, Transport, is_joining_in,
    };
    use kvstore_store::SessionLimits;

    const NOW: Instant = Instant::ZERO;

    struct Outbox(Vec<(Member, PeerMessage)>);

    impl Transport for Outbox {
        fn send(&mut self, to: Member, message: &PeerMessage) {
            self.0.push((to, message.clone()));
        }
        fn reply(&mut self, _: ClientConnection, _: &Response) {}
        fn flush(&mut self) {}
    }

    /// Runs a turn, and grants read index 1 if the node asks for one.
    fn turn(replica: &mut Replica) {
        let mut outbox = Outbox(Vec::new());
        replica.process_ready(NOW, &mut || NOW, &mut outbox).unwrap();
        for (leader, message) in outbox.0 {
            let PeerMessage::Raft(Message::ReadIndex(asked)) = message else { continue };
            let response = ReadIndexResponse {
                term: asked.term,
                request: asked.request,
                read_index: Some(LogIndex(1)),
            };
            replica.on_message(
                NOW,
                leader,
                PeerMessage::Raft(Message::ReadIndexResponse(response)),
            );
            turn(replica);
        }
    }

    /// Returns node 2 of a two-node cluster that has not been bootstrapped.
    fn follower(directory: &TempDir) -> Replica {
        let disk = FileDisk::open(directory.path()).unwrap();
        let options = kvstore_storage::StorageOptions {
            sync: false,
            ..kvstore_storage::StorageOptions::default()
        };
        let (storage, recovered) = Storage::open(disk, NodeId(2), options, Incarnation(2)).unwrap();
        let options = ReplicaOptions {
            address: "b:2".to_owned(),
            raft: Config::new(Member::default(), 1),
            sessions: SessionLimits::STANDARD,
            versions: kvstore_wire::cluster_version::VersionRange::SUPPORTED,
            upgrade_after: Duration::ZERO,
            slow_call: Duration::from_millis(300),
            users: Default::default(),
            max_watches: 1 << 16,
            memory_bytes: 8 << 30,
            max_data_bytes: u64::MAX,
            fsync: false,
            contact_of: None,
            snapshots: SnapshotOptions::default(),
        };
        Replica::new(options, storage, recovered, None, &mut || NOW).unwrap()
    }

    fn append(prev_log_index: LogIndex, prev_log_term: Term, entries: Vec<Entry>) -> PeerMessage {
        let term = Term(1);
        let leader_commit = LogIndex(2);
        PeerMessage::Raft(Message::AppendEntries(AppendEntries {
            term,
            prev_log_index,
            prev_log_term,
            entries,
            leader_commit,
        }))
    }

    #[test]
    fn only_member_origins_may_read_events() {
        let member =
            |id, address: &str| MemberAddress { id: NodeId(id), address: address.to_owned() };
        let members = [member(1, "127.0.0.1:9001"), member(2, "db2:9002")];
        for (origin, expected) in [
            ("http://db2:9002", true),
            ("http://localhost:9001", true),
            ("http://[::1]:9002", true),
            ("http://db2:9003", false),
            ("http://localhost:8080", false),
            ("http://evil.example:9001", false),
            ("https://db2:9002", true),
            ("ftp://db2:9002", false),
            ("null", false),
        ] {
            assert_eq!(is_of_member(origin, &members), expected, "{origin}");
        }
    }

    #[test]
    fn node_is_ready_after_applying_its_first_read_index() {
        let directory = TempDir::new().unwrap();
        let mut replica = follower(&directory);
        assert_eq!(replica.verdict(NOW).not_ready_reason(), Some("not bootstrapped"));
        let member = |id| Member { id: NodeId(id), incarnation: Incarnation(id) };
        let voters = [(member(1), "a:1".to_owned()), (member(2), "b:2".to_owned())];
        let configuration = Configuration::bootstrap(ClusterId(1), 0, voters).unwrap();
        let join_accept = JoinAccept { index: LogIndex(1), configuration: configuration.clone() };
        replica.on_message(NOW, member(1), PeerMessage::JoinAccept(join_accept));
        turn(&mut replica);
        assert_eq!(replica.verdict(NOW).not_ready_reason(), Some("no leader"));
        let entry = |index, term, payload| {
            Entry::new(LogIndex(index), Term(term), ClusterTime::ZERO, payload)
        };
        let entries = vec![
            entry(1, 0, Payload::Configuration(configuration)),
            entry(2, 1, Payload::NoOp { leader: NodeId(1), nonce: 0 }),
        ];
        let late = append(LogIndex(2), Term(1), Vec::new());
        let all = append(LogIndex::ZERO, Term::ZERO, entries);
        for (message, missing) in [(late, Some("catching up")), (all, None)] {
            replica.on_message(NOW, member(1), message);
            turn(&mut replica);
            assert_eq!(replica.verdict(NOW).not_ready_reason(), missing);
        }
        replica.begin_leadership_transfer(NOW);
        assert_eq!(replica.verdict(NOW).not_ready_reason(), Some("leaving"));
    }

    #[test]
    fn joining_node_is_ready_once_its_vote_and_the_removal_of_its_predecessor_are_committed() {
        use MemberRole::{Joining, Reader, Voter};
        let directory = TempDir::new().unwrap();
        let mut replica = follower(&directory);
        let leader = Member { id: NodeId(1), incarnation: Incarnation(1) };
        let member = |id, role, goal| {
            let directory = Some(Incarnation(id));
            let address = format!("db{id}:1");
            MemberRecord {
                directory,
                goal,
                cluster_version: 1,
                ..MemberRecord::invited(NodeId(id), role, address)
            }
        };
        let configuration = |role, has_predecessor: bool| {
            let mut members = vec![member(1, Voter, None), member(2, role, None)];
            members.extend(
                has_predecessor.then(|| member(3, Voter, Some(Goal::ReplacedBy(NodeId(2))))),
            );
            Configuration::new(ClusterId(1), 0, members).unwrap()
        };
        let join_accept =
            JoinAccept { index: LogIndex(1), configuration: configuration(Joining, true) };
        replica.on_message(NOW, leader, PeerMessage::JoinAccept(join_accept));
        let steps = [
            (Some(configuration(Joining, true)), 1, Some("joining")),
            (Some(configuration(Voter, true)), 2, Some("joining")),
            (Some(configuration(Voter, false)), 2, Some("joining")),
            (None, 3, None),
        ];
        for (last, (next, committed, expected)) in (0..).zip(steps) {
            let payload =
                next.map_or(Payload::NoOp { leader: leader.id, nonce: 0 }, Payload::Configuration);
            let message = PeerMessage::Raft(Message::AppendEntries(AppendEntries {
                term: Term(1),
                prev_log_index: LogIndex(last),
                prev_log_term: Term(last.min(1)),
                entries: vec![Entry::new(LogIndex(last + 1), Term(1), ClusterTime::ZERO, payload)],
                leader_commit: LogIndex(committed),
            }));
            replica.on_message(NOW, leader, message);
            turn(&mut replica);
            assert_eq!(
                replica.verdict(NOW).not_ready_reason(),
                expected,
                "after entry {}",
                last + 1
            );
        }
        let local = replica.raft().member();
        assert!(is_joining_in(&configuration(Joining, false), local));
        assert!(!is_joining_in(&configuration(Reader, false), local));
    }
}
