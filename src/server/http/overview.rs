//! Builds the summary of a node's state that is sent periodically to the live view in the browser.

use kvstore_cli::status_json;
use kvstore_core::time::Duration;
use kvstore_core::time::Instant;
use kvstore_core::types::LogIndex;
use kvstore_protocol::client::{NodeStatus, QuotaStatus, ResourceUsage, RoleName};
use kvstore_protocol::hello::MemberAddress;
use kvstore_wire::entry::{MemberRecord, MemberRole};
use serde_json::{Value, json};

use crate::server::metrics::{LoopState, NodeRef, PendingTimer, SAMPLED_TIMERS, SocketState};

/// How often the node checks whether its state, as shown in the live view, has changed.
pub(super) const STATE_CHECK_PERIOD: Duration = Duration::from_millis(100);

/// The number of most recent log entries whose terms are sent to the view.
const LAST_ENTRIES: u64 = 12;
/// The number of resource limits that the live view shows. Those closest to being reached are
/// chosen.
const FULLEST_RESOURCES: usize = 5;

/// Returns whether the node's heartbeats are rare enough for the view to show each of them.
pub(super) fn is_slowed_down(node: &NodeRef<'_>) -> bool {
    node.replica.raft().config().heartbeat >= STATE_CHECK_PERIOD
}

/// Returns what the live view shows about a node as JSON, except its elections and its event loop.
pub(super) fn state(node: &NodeRef<'_>) -> Value {
    let status = node.status();
    let raft = node.replica.raft();
    let first = status.last_index.0.saturating_sub(LAST_ENTRIES) + 1;
    let terms =
        (first..=status.last_index.0).filter_map(|index| raft.log().term_at(LogIndex(index)));
    // The election timer is not shown if it resets faster than the view is updated.
    let is_timed = status.role != RoleName::Leader && is_slowed_down(node);
    let deadline = Some(raft.next_deadline()).filter(|at| is_timed && *at < Instant::MAX);
    let warnings = node.replica.reports().warnings(node.now);
    let commits = &node.replica.reports().counters().commits;
    let classes =
        commits.cumulative_buckets().map(|(bound, count)| json!([bound.as_micros(), count]));
    json!({
        "node": status_json::id(status.id),
        "cluster": status.cluster.is_ok(),
        "cluster_id": status.cluster.as_ref().ok().map(ToString::to_string),
        "waiting_for": status.cluster.as_ref().err(),
        "role": status.role.as_str(),
        "term": status.term.0,
        "leader": status.leader.map(status_json::id),
        "voted_for": raft.status().hard_state().voted_for.map(|member| status_json::id(member.id)),
        "snapshot": node.replica.snapshot_index().0,
        "applied": status.applied.0,
        "commit": status.commit.0,
        "last": status.last_index.0,
        "terms": terms.map(|term| term.0).collect::<Vec<_>>(),
        "deadline_us": deadline.map(|at| node.steps.micros_at(at)),
        "patience_us": raft.status().election_max().as_micros(),
        "commits": commits.count(),
        "commits_up_to_us": classes.collect::<Vec<_>>(),
        "members": members(node, &status),
        "warnings": warnings.iter().map(status_json::warning).collect::<Value>(),
        "quota": quota(&status.quota),
        "bounds": fullest(status.resources),
    })
}

/// Returns a sample of the node's sockets and pending timers as JSON.
pub(super) fn event_loop(node: &NodeRef<'_>) -> Value {
    let LoopState { open, sockets, mut timers } = node.network.loop_state();
    let of_replica = node.replica.pending_timers().take(SAMPLED_TIMERS);
    timers.extend(of_replica.map(|(due, name)| PendingTimer { name, slot: None, due }));
    timers.retain(|timer| timer.due < Instant::MAX);
    timers.sort_by_key(|timer| timer.due);
    let timer = |PendingTimer { name, slot, due }| {
        let due_us = node.steps.micros_at(due);
        json!({ "name": name, "slot": slot, "due_us": due_us })
    };
    let takes_requests = node.replica.takes_requests(node.now);
    let socket = |socket: SocketState| {
        json!({
            "slot": socket.slot,
            "kind": socket.kind,
            "node": socket.node.map(status_json::id),
            "readable": socket.is_readable,
            "writable": socket.is_writable,
            "paused": socket.is_paused || socket.kind == "client" && !takes_requests,
            "input_bytes": socket.input_bytes,
            "output_bytes": socket.output_bytes,
        })
    };
    json!({
        "open": open,
        "sockets": sockets.into_iter().map(socket).collect::<Value>(),
        "timers": timers.into_iter().map(timer).collect::<Value>(),
    })
}

fn members(node: &NodeRef<'_>, status: &NodeStatus) -> Vec<Value> {
    let acknowledged: Vec<_> = node.replica.raft().status().acknowledged().collect();
    let member = |known: &MemberAddress| {
        let record =
            node.replica.configuration().and_then(|configuration| configuration.record(known.id));
        let has_link =
            record.and_then(MemberRecord::member).is_some_and(|member| node.network.hears(member));
        let acknowledged = acknowledged.iter().find(|(member, _)| member.id == known.id);
        json!({
            "id": status_json::id(known.id),
            "name": node.replica.reports().names().label(known.id),
            "address": known.address,
            "votes": record.is_none_or(|record| record.role == MemberRole::Voter),
            "link": known.id == status.id || has_link,
            "match": acknowledged.map(|(_, index)| index.0),
        })
    };
    status.members.iter().map(member).collect()
}

/// Returns the use of the quota. The limit is `null` until the cluster's first leader has set it.
fn quota(quota: &QuotaStatus) -> Value {
    json!({
        "live_bytes": quota.live_bytes,
        "history_bytes": quota.stored_bytes.saturating_sub(quota.live_bytes),
        "limit_bytes": (quota.quota_bytes < u64::MAX).then_some(quota.quota_bytes),
        "alarm": quota.alarm,
    })
}

fn fullest(mut resources: Vec<ResourceUsage>) -> Vec<Value> {
    // Sort by usage in parts per million, because floats are not `Ord`.
    resources.sort_by_key(|resource| {
        std::cmp::Reverse(resource.used.saturating_mul(1_000_000) / resource.limit.max(1))
    });
    resources
        .iter()
        .take(FULLEST_RESOURCES)
        .map(|usage| json!({ "name": usage.name, "used": usage.used, "cap": usage.limit }))
        .collect()
}
