//! Renders a node's status as JSON, so that its HTTP pages, `kv_client` and `kvstore inspect` use the same fields.

use kvstore_core::types::LogIndex;
use kvstore_core::wire::client::{NodeStatus, Warning, WarningKind};
use serde_json::{Map, Value, json};

/// Returns a node's status as an element of `nodes` in `kv_client status --json`. `address` is where the node
/// was reached, and its lag is measured against `commit`.
#[must_use]
pub fn node(status: &NodeStatus, warnings: &[Warning], address: &str, commit: LogIndex) -> Value {
    let resources = status.resources.iter();
    let resources = resources
        .map(|resource| (resource.name.clone(), json!({ "used": resource.used, "cap": resource.limit })));
    json!({
        "id": status.id.0,
        "addr": address,
        "reachable": true,
        "cluster": status.cluster.as_ref().ok().map(ToString::to_string),
        "role": status.cluster.is_ok().then(|| status.role.as_str()),
        "term": status.term.0,
        "leader": status.leader.map(|leader| leader.0),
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
        "warnings": warnings.iter().map(warning).collect::<Value>(),
        "insecure": status.security.insecure,
        "certificate_expires": status.security.certificate_expires,
        "expiring_ca": status.security.expiring_ca,
        "certificate_trouble": status.security.last_error,
        "version": status.version,
        "bounds": resources.collect::<Map<_, _>>(),
    })
}

/// Returns a warning as a JSON object.
#[must_use]
pub fn warning(warning: &Warning) -> Value {
    let kind = match warning.kind {
        WarningKind::Slow => "slow",
        WarningKind::Corrupt => "corrupt",
    };
    json!({ "kind": kind, "member": warning.member.0, "message": warning.message })
}
