//! Formats a node's metrics in the Prometheus text format, version 0.0.4.
//!
//! A test generates the table in `docs/reference/metrics.md` from the help texts. Every label value
//! creates a time series, so labels have few possible values and never contain a client name.

use std::collections::BTreeMap;

use kvstore_core::time::Duration;
use kvstore_core::types::{NodeId, Revision};
use kvstore_process::Exposition;
use kvstore_process::histogram::Histogram;
use kvstore_protocol::client::{NodeStatus, RoleName, WarningKind};
use kvstore_raft::TimerOnly;
use kvstore_store::OperationCounts;
use kvstore_tls::unix_now;
use kvstore_wire::entry::{Configuration, Member};

use super::{NodeRef, PeerMetrics};
use crate::replica::is_joining_in;
use crate::verdict::State;

/// The content type of `/metrics`. Prometheus 3 rejects a response without a known content type.
pub(crate) const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// A node's metrics at one moment. The fields beside `page` let a program, such as the gateway,
/// report some of them under other names too.
#[derive(Debug)]
pub struct NodeMetrics {
    /// All metrics of the node, without those of the process.
    pub page: Exposition,
    /// The node's role, log indexes and resources.
    pub status: NodeStatus,
    /// The duration of each log write, including its sync.
    pub syncs: Histogram,
    /// The traffic with each other member.
    pub peers: BTreeMap<NodeId, PeerMetrics>,
    /// The operations on keys since the process started.
    pub operations: OperationCounts,
    /// The number of stored keys.
    pub key_count: usize,
    /// The current revision of the store.
    pub revision: Revision,
    /// The oldest revision that can be read or watched.
    pub oldest_revision: Revision,
}

/// Returns all metrics of `node`.
pub(crate) fn collect(node: &NodeRef<'_>) -> NodeMetrics {
    let status = node.status();
    let mut out = Exposition::new("kvstore_");
    consensus(&mut out, node, &status);
    durations(&mut out, node);
    quorum(&mut out, node);
    let peers = members(&mut out, node);
    storage(&mut out, node, &status);
    operations(&mut out, node);
    leases(&mut out, node);
    history(&mut out, node);
    clients(&mut out, node);
    process(&mut out, node, &status);
    let (counters, state) = (node.replica.reports().counters(), node.replica.state());
    NodeMetrics {
        page: out,
        status,
        syncs: counters.syncs.clone(),
        peers,
        operations: counters.operations,
        key_count: state.key_count(),
        revision: state.revision(),
        oldest_revision: state.oldest_revision(),
    }
}

/// Writes the metrics of this process: its TLS, its limits and its version.
fn process(out: &mut Exposition, node: &NodeRef<'_>, status: &NodeStatus) {
    out.family("counter", "handshakes_total", "Incoming TLS handshakes, by result.");
    let handshakes = node.handshakes;
    out.sample_of("result", "ok", handshakes.ok);
    out.sample_of("result", "failed", handshakes.failed);
    out.sample_of("result", "given up", handshakes.given_up);
    out.family(
        "gauge",
        "bound_used",
        "Current usage of each resource limit in docs/reference/limits.md.",
    );
    for resource in &status.resources {
        out.sample_of("bound", &resource.name, resource.used);
    }
    out.family(
        "gauge",
        "bound_limit",
        "Maximum of each resource limit in docs/reference/limits.md.",
    );
    for resource in &status.resources {
        out.sample_of("bound", &resource.name, resource.limit);
    }
    let help = "Times each limit in docs/reference/limits.md was reached.";
    out.family("counter", "bound_reached_total", help);
    // List every limit from the start, with a count of 0, because Prometheus would otherwise miss a
    // counter's first increase.
    let mut reached = node.reached_limits.clone();
    for resource in &status.resources {
        reached.entry(resource.name.clone()).or_insert(0);
    }
    for (name, count) in reached {
        out.sample_of("bound", name, count);
    }
    let expires = status
        .security
        .certificate_expires
        .map_or("+Inf".to_owned(), |expires| expires.to_string());
    let help = "When the node's certificate or a CA in its chain expires, in seconds since 1970.";
    out.gauge("certificate_expiry_timestamp_seconds", help, expires);
    let help = "When the certificate of a recent client expires, if that is within 30 days.";
    out.family("gauge", "client_certificate_expiry_timestamp_seconds", help);
    for (expires, certificate) in node.network.expiring_clients() {
        out.sample_of("certificate", certificate, expires);
    }
    out.family("gauge", "build_info", "Always 1. The label gives the running version.");
    out.sample_of("version", &status.version, 1);
    let help =
        "Memory that this process may use: the machine's, its container's, or a configured limit.";
    out.gauge("memory_limit_bytes", help, node.replica.reports().memory_bytes());
    let help = "Memory that this node needs if it cannot hold the cluster's quota, else 0.";
    out.gauge(
        "memory_needed_bytes",
        help,
        node.replica.reports().needed_memory_bytes().unwrap_or(0),
    );
}

fn consensus(out: &mut Exposition, node: &NodeRef<'_>, status: &NodeStatus) {
    let is_leader = status.role == RoleName::Leader;
    let counters = node.replica.reports().counters();
    out.gauge(
        "has_leader",
        "1 if this node knows the leader, else 0.",
        u8::from(status.leader.is_some()),
    );
    out.gauge("is_leader", "1 if this node is the leader, else 0.", u8::from(is_leader));
    out.gauge("term", "Current Raft term of this node.", status.term);
    let help =
        "Times this node learned of a new leader, including a leader re-elected in a new term.";
    out.counter("leader_changes_total", help, counters.leader_changes);
    out.family("counter", "elections_total", "Elections that this node started, by cause.");
    for (cause, count) in &counters.elections {
        out.sample_of("cause", cause, count);
    }
    let wait = node.replica.raft().status().probe_wait();
    let help = "How long this follower waits for a frozen leader, or 0 if it sends no probes.";
    out.gauge(
        "probe_wait_seconds",
        help,
        wait.and_then(Result::ok).unwrap_or_default().as_secs_f64(),
    );
    let help = "1 for the reason why only this follower's election timer detects a frozen leader.";
    out.family("gauge", "timer_only", help);
    for reason in TimerOnly::ALL {
        out.sample_of("reason", reason.as_str(), u8::from(wait == Some(Err(reason))));
    }
    out.gauge("commit_index", "Index of the last log entry known to be committed.", status.commit);
    out.gauge("applied_index", "Index of the last applied log entry.", status.applied);
    let help =
        "1 while this node knows of a member that is quarantined or has different data, else 0.";
    out.gauge("corruption_alarm", help, u8::from(node.replica.reports().has_corruption_alarm()));
    out.counter(
        "quarantines_total",
        "Times this node found its data to be wrong.",
        counters.quarantines,
    );
    let help = "1 while this node's data directory is deleted, moved or replaced, else 0.";
    let is_lost = node.replica.verdict(node.now).holds(State::DirectoryLost);
    out.gauge("data_directory_lost", help, u8::from(is_lost));
    let help = "1 while this node finds an old copy, another history or another cluster, else 0.";
    let has_conflict = status.warnings.iter().any(|it| it.kind == WarningKind::Conflict);
    out.gauge("cluster_conflict", help, u8::from(has_conflict));
}

fn durations(out: &mut Exposition, node: &NodeRef<'_>) {
    let counters = node.replica.reports().counters();
    let help =
        "Time from the old leader's last message to each phase of a failover that this node won.";
    out.family("histogram", "failover_duration_seconds", help);
    for (phase, histogram) in &counters.failovers {
        out.histogram(&format!("phase=\"{phase}\""), histogram);
    }
    let help = "Time from proposing an entry to responding to the client, measured on the leader.";
    out.family("histogram", "commit_duration_seconds", help);
    out.histogram("", &counters.commits);
    out.family("histogram", "log_sync_duration_seconds", "Time to write and sync the log.");
    out.histogram("", &counters.syncs);
    out.family("histogram", "turn_duration_seconds", "Duration of each event loop turn.");
    out.histogram("", &node.turns.durations);
    out.counter(
        "long_turns_total",
        "Event loop turns longer than the heartbeat interval.",
        node.turns.long,
    );
}

fn quorum(out: &mut Exposition, node: &NodeRef<'_>) {
    let local = node.replica.raft().member();
    let configuration = node.replica.configuration();
    let voters: Vec<Member> = configuration.into_iter().flat_map(Configuration::voters).collect();
    out.gauge("voters", "Number of voting members.", voters.len());
    let help = "Additional voter failures the cluster can tolerate, as seen by this node. Negative \
         without a majority.";
    out.family("gauge", "tolerated_failures", help);
    if !voters.is_empty() {
        let connected =
            voters.iter().filter(|voter| **voter == local || node.network.hears(**voter)).count();
        out.sample("", connected as i64 - (voters.len() / 2 + 1) as i64);
    }
    let is_joining = configuration.is_none_or(|configuration| is_joining_in(configuration, local));
    out.gauge("is_joining", "1 while this node is still joining, else 0.", u8::from(is_joining));
}

/// Writes the metrics of the other members, and returns the traffic with each.
fn members(out: &mut Exposition, node: &NodeRef<'_>) -> BTreeMap<NodeId, PeerMetrics> {
    let local = node.replica.raft().member();
    let configuration = node.replica.configuration();
    let members = configuration.into_iter().flat_map(|configuration| configuration.members());
    let others: Vec<Member> = members.filter(|member| *member != local).collect();
    let help = "1 if the other member is connected and responsive, else 0.";
    out.family("gauge", "link_up", help);
    for member in &others {
        out.sample_of("member", member.id, u8::from(node.network.hears(*member)));
    }
    let help = "1 if the other member dials this node but does not respond at `address`, else 0.";
    out.family("gauge", "peer_port_blocked", help);
    let unreachable = BTreeMap::from_iter(node.network.unreachable_members());
    for Member { id, .. } in &others {
        match unreachable.get(id).map(|address| address.escape_default()) {
            Some(address) => {
                out.sample(format_args!("{{member=\"{id}\",address=\"{address}\"}}"), 1)
            }
            None => out.sample_of("member", id, 0),
        }
    }

    let mut peers = BTreeMap::new();
    peers.extend(others.iter().map(|member| (member.id, node.traffic.get(member.id))));
    let help = "Size of the messages to the other member.";
    out.counters("peer_sent_bytes_total", help, "member", &peers, |peer| peer.sent_bytes);
    let help = "Size of the messages from the other member.";
    out.counters("peer_received_bytes_total", help, "member", &peers, |peer| peer.received_bytes);
    out.family(
        "histogram",
        "peer_round_trip_time_seconds",
        "Heartbeat round trips while this node led.",
    );
    for (id, peer) in &peers {
        out.histogram(&format!("member=\"{id}\""), &peer.round_trips);
    }
    let acknowledged: Vec<_> = node.replica.raft().status().acknowledged().collect();
    let help = "Smoothed heartbeat round-trip time to the member, reported by the leader.";
    out.family("gauge", "round_trip_seconds", help);
    for (member, _) in &acknowledged {
        if let Some(took) = node.traffic.get(member.id).smoothed_round_trip {
            out.sample_of("member", member.id, took.as_secs_f64());
        }
    }
    let help = "Committed entries that the member has not acknowledged, reported by the leader.";
    out.family("gauge", "member_lag_entries", help);
    let committed = node.replica.raft().log().committed();
    for (member, index) in &acknowledged {
        out.sample_of("member", member.id, committed.0 - index.0);
    }
    peers
}

fn storage(out: &mut Exposition, node: &NodeRef<'_>, status: &NodeStatus) {
    let replica = node.replica;
    let state = replica.state();
    out.gauge(
        "log_bytes",
        "Size of the log since the latest snapshot.",
        replica.reports().log_bytes(),
    );
    out.gauge("snapshot_bytes", "Size of the latest snapshot.", replica.reports().snapshot_bytes());
    out.gauge("keys", "Number of stored keys.", state.key_count());
    out.gauge("data_bytes", "Total size of the stored keys and values.", state.data_bytes());
    let quota = &status.quota;
    out.gauge(
        "live_bytes",
        "What the keys, values and leases count towards the quota.",
        quota.live_bytes,
    );
    out.gauge("quota_bytes", "The cluster's limit on live data.", quota.quota_bytes);
    let help = "1 while the data is at the quota or the voters are nearly out of memory, else 0.";
    out.gauge("quota_alarm", help, u8::from(!quota.alarm.is_empty()));
    // The sample is omitted if the file system does not report its free space.
    out.family("gauge", "disk_free_bytes", "Free space on the data directory's disk.");
    if status.disk.free_bytes < u64::MAX {
        out.sample("", status.disk.free_bytes);
    }
    let help = "Free space needed for a snapshot and the log. With less, the node is low on space.";
    out.gauge("disk_reserve_bytes", help, status.disk.reserve_bytes);
    let help =
        "When a client last reported a complete backup to this process, in seconds since 1970.";
    out.family("gauge", "last_backup_timestamp_seconds", help);
    if let Some(at) = replica.reports().counters().last_backup {
        // Compute the timestamp from the backup's age, because the system clock may have been set
        // since the backup.
        out.sample("", unix_now() - node.now.since(at).as_secs().cast_signed());
    }
}

fn history(out: &mut Exposition, node: &NodeRef<'_>) {
    let state = node.replica.state();
    let history = state.history();
    out.gauge("revision", "Current revision of the store.", state.revision());
    out.gauge("oldest_revision", "Oldest revision that can be read or watched.", history.oldest);
    out.gauge("history_bytes", "Size of the history.", history.bytes);
    out.gauge(
        "history_max_bytes",
        "Size above which old revisions are dropped.",
        history.max_bytes,
    );
    let age = Duration::from_millis(history.age_ms).as_secs_f64();
    out.gauge("history_age_seconds", "Age of the oldest change in the history.", age);
}

fn operations(out: &mut Exposition, node: &NodeRef<'_>) {
    let OperationCounts { compares, ranges, puts, deletes, batches } =
        node.replica.reports().counters().operations;
    out.family("counter", "operations_total", "Operations on keys that this node performed.");
    for (kind, count) in
        [("compare", compares), ("range", ranges), ("put", puts), ("delete", deletes)]
    {
        out.sample_of("kind", kind, count);
    }
    let help = "Requests in which this node performed more than one range, put or delete.";
    out.counter("operation_batches_total", help, batches);
}

fn leases(out: &mut Exposition, node: &NodeRef<'_>) {
    let counters = node.replica.reports().counters();
    out.gauge("leases", "Number of leases.", node.replica.state().leases().len());
    let help = "Lease renewals that this node acknowledged as the leader.";
    out.counter("lease_renewals_total", help, counters.lease_renewals);
    out.counter(
        "leases_expired_total",
        "Lease expiries that this node applied.",
        counters.leases_expired,
    );
}

fn clients(out: &mut Exposition, node: &NodeRef<'_>) {
    out.family("counter", "requests_total", "Client requests, by kind.");
    for (kind, count) in node.requests.requests() {
        out.sample_of("kind", kind, count);
    }
    out.family("counter", "responses_total", "Responses to clients, by result.");
    for (result, count) in node.requests.responses() {
        out.sample_of("result", result, count);
    }
    let watches = node.replica.reports().watch_counters();
    out.counter("watch_events_total", "Events sent to watches.", watches.events);
    let help = "Watches ended by a compaction, a lost permission or a cut-off node.";
    out.counter("watches_ended_total", help, watches.ended);
}
