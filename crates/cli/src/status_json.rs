//! Renders a node's status as JSON, so that its HTTP pages, `kv_client` and `kvstore inspect` use
//! the same fields.

use kvstore_core::types::{LogIndex, NodeId};
use kvstore_protocol::client::{NodeStatus, Warning, WarningKind};
use serde_json::{Map, Value, json};

/// Returns a node's status as an element of `nodes` in `kv_client status --json`. `address` is
/// where the node was reached. The node's lag is how far its applied index is behind `commit`.
#[must_use]
pub fn node(status: &NodeStatus, address: &str, commit: LogIndex) -> Value {
    let resources = status.resources.iter();
    let resources = resources.map(|resource| {
        (resource.name.clone(), json!({ "used": resource.used, "cap": resource.limit }))
    });
    json!({
        "id": id(status.id),
        "addr": address,
        "reachable": true,
        "cluster": status.cluster.as_ref().ok().map(ToString::to_string),
        "role": status.cluster.is_ok().then(|| status.role.as_str()),
        "term": status.term.0,
        "leader": status.leader.map(id),
        "commit": status.commit.0,
        "applied": status.applied.0,
        "first_index": status.first_index.0,
        "last_index": status.last_index.0,
        "lag": commit.0.saturating_sub(status.applied.0),
        "fsync": status.disk.fsync,
        "free_bytes": status.disk.free_bytes,
        "reserve_bytes": status.disk.reserve_bytes,
        "live_bytes": status.quota.live_bytes,
        "stored_bytes": status.quota.stored_bytes,
        "quota_bytes": status.quota.quota_bytes,
        "alarm": status.quota.alarm,
        "warnings": status.warnings.iter().map(warning).collect::<Value>(),
        "insecure": status.security.insecure,
        "certificate_expires": status.security.certificate_expires,
        "expiring_ca": status.security.expiring_ca,
        "certificate_trouble": status.security.last_error,
        "version": status.version,
        "probe_wait_us": status.probe_wait_us.clone().and_then(Result::ok),
        "timer_only": status.probe_wait_us.clone().and_then(Result::err),
        "bounds": resources.collect::<Map<_, _>>(),
    })
}

/// Returns a node's id as a JSON number, or as a string if the id is one that is displayed in
/// hexadecimal. Such ids are so large that JavaScript would round them.
#[must_use]
pub fn id(id: NodeId) -> Value {
    if id.is_decimal() { id.0.into() } else { id.to_string().into() }
}

/// Returns a warning as a JSON object.
#[must_use]
pub fn warning(warning: &Warning) -> Value {
    let kind = warning_kind(warning.kind);
    json!({ "kind": kind, "member": id(warning.member), "message": warning.message })
}

/// Returns the name of a kind of warning in JSON.
#[must_use]
pub fn warning_kind(kind: WarningKind) -> &'static str {
    match kind {
        WarningKind::Slow => "slow",
        WarningKind::Corrupt => "corrupt",
        WarningKind::LostDirectory => "lost_directory",
        WarningKind::Conflict => "conflict",
        WarningKind::Small => "small",
        WarningKind::UnusedFiles => "unused_files",
        WarningKind::NoLeader => "no_leader",
        WarningKind::Full => "full",
        WarningKind::Sessions => "sessions",
        WarningKind::LowDisk => "low_disk",
        WarningKind::Unreachable => "unreachable",
        WarningKind::Certificate => "certificate",
        WarningKind::Unsafe => "unsafe",
    }
}
