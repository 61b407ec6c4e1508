//! Reports the node's measurements under etcd's names and labels, so that etcd's alerts and
//! dashboards apply.
//!
//! The gateway reports what concerns its callers. `etcd/docs/metrics.md` describes both parts.

use std::sync::{Mutex, PoisonError};

use kvstore::unstable::NodeMetrics;
use kvstore_process::Exposition;
use kvstore_protocol::client::RoleName;
use kvstore_store::OperationCounts;

/// The size in bytes of the data that was set aside, and the command that removes it.
pub(super) static SET_ASIDE: Mutex<Option<(u64, String)>> = Mutex::new(None);

/// Writes the node's metrics, and then those that etcd also has under etcd's names.
pub(super) fn write(out: &mut Exposition, metrics: &NodeMetrics) {
    let NodeMetrics { page, status, syncs, peers, .. } = metrics;
    out.append(page);
    let help = "Disk space of the data that was set aside. The label's command removes it.";
    out.family("gauge", "kvstore_set_aside_bytes", help);
    if let Some((bytes, command)) = &*SET_ASIDE.lock().unwrap_or_else(PoisonError::into_inner) {
        let command = command.replace('\\', r"\\").replace('"', r#"\""#).replace('\n', r"\n");
        out.sample_of("command", command, bytes);
    }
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
    write_store(out, metrics);
}

/// Writes the metrics that etcd reports about its `mvcc` store.
fn write_store(out: &mut Exposition, metrics: &NodeMetrics) {
    let OperationCounts { compares, ranges, puts, deletes, batches } = metrics.operations;
    out.counter("etcd_mvcc_put_total", "Puts that this member applied.", puts);
    out.counter("etcd_mvcc_delete_total", "Deletes that this member applied.", deletes);
    // etcd evaluates a compare by reading a range.
    let help = "Ranges that this member read, including those of compares.";
    out.counter("etcd_mvcc_range_total", help, ranges + compares);
    // Despite its name, this counter omits a `Txn` call that performs only one operation, as it
    // does in etcd.
    let help = "Requests in which this member performed more than one range, put or delete.";
    out.counter("etcd_mvcc_txn_total", help, batches);
    out.gauge("etcd_debugging_mvcc_keys_total", "Number of stored keys.", metrics.key_count);
    let help = "Current revision of the store.";
    out.gauge("etcd_debugging_mvcc_current_revision", help, metrics.revision);
    let help = "Oldest revision that can be read or watched.";
    out.gauge("etcd_debugging_mvcc_compact_revision", help, metrics.oldest_revision);
}
