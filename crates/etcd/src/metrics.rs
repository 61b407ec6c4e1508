//! Reports the node's measurements under etcd's names and labels, so that etcd's alerts and
//! dashboards apply.
//!
//! The gateway reports what concerns its callers. `docs/reference/metrics.md` describes both parts.

use std::sync::atomic::{AtomicBool, Ordering};

use kvstore::server::NodeMetrics;
use kvstore_process::Exposition;
use kvstore_protocol::client::RoleName;

/// Whether the watchdog's latest survey has found a conflict that only the operator can settle.
pub(super) static HAS_CONFLICT: AtomicBool = AtomicBool::new(false);

/// Writes the node's metrics, and then those that etcd also has under etcd's names.
pub(super) fn write(
    out: &mut Exposition,
    NodeMetrics { page, status, syncs, peers }: &NodeMetrics,
) {
    out.append(page);
    out.gauge(
        "kvstore_cluster_conflict",
        "1 while this member's cluster and another one claim the same address, else 0.",
        u8::from(HAS_CONFLICT.load(Ordering::Relaxed)),
    );
    out.family("gauge", "etcd_server_id", "Always 1. The label gives this member's id.");
    out.sample_of("server_id", status.id, 1);
    let is_leader = u8::from(status.role == RoleName::Leader);
    out.gauge("etcd_server_is_leader", "1 if this member is the leader, else 0.", is_leader);
    out.gauge(
        "etcd_server_proposals_committed_total",
        "Index of the last committed entry.",
        status.commit,
    );
    out.gauge(
        "etcd_server_proposals_applied_total",
        "Index of the last applied entry.",
        status.applied,
    );
    // etcd commits a write to its log and to a database file. Here, one sync of the log has both
    // roles.
    for name in
        ["etcd_disk_wal_fsync_duration_seconds", "etcd_disk_backend_commit_duration_seconds"]
    {
        out.family("histogram", name, "Time to write and sync the log.");
        out.histogram("", syncs);
    }
    let help = "Size of the messages to the other member.";
    out.counters("etcd_network_peer_sent_bytes_total", help, "To", peers, |peer| peer.sent_bytes);
    let help = "Size of the messages from the other member.";
    out.counters("etcd_network_peer_received_bytes_total", help, "From", peers, |peer| {
        peer.received_bytes
    });
    let help = "Messages that were dropped, because there was no link to the other member.";
    out.counters("etcd_network_peer_sent_failures_total", help, "To", peers, |peer| {
        peer.dropped_messages
    });
    let help = "Heartbeat round trips while this member led.";
    out.family("histogram", "etcd_network_peer_round_trip_time_seconds", help);
    for (id, peer) in peers {
        out.histogram(&format!("To=\"{id}\""), &peer.round_trips);
    }
}
