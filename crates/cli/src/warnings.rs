//! Derives all warnings from a node's status. `kv_client status` prints them, and the node records
//! in its journal when each of them begins and ends.

use kvstore_protocol::client::{
    NAMED_SESSIONS_ADVICE, NodeStatus, SecurityStatus, Warning, WarningKind,
};
use kvstore_tls::{NOTICE_SECONDS, day, unix_now};

use crate::errors::SESSIONS_HINT;

/// Returns the warnings that `status` lists, and those that follow from its other fields.
#[must_use]
pub fn of(status: &NodeStatus) -> Vec<Warning> {
    let NodeStatus { id, disk, quota, security, .. } = status;
    let node = status.names.label(*id);
    let mut warnings = status.warnings.clone();
    let mut warn = |kind, message| warnings.push(Warning { kind, member: *id, message });
    if !quota.alarm.is_empty() {
        warn(WarningKind::Full, quota.alarm.clone());
    }
    // An identity may use only its share of a table, so warn well before the table is full.
    for (name, unit) in [("named_sessions", "sessions"), ("named_kept_bytes", "bytes")] {
        let usage = status.resources.iter().find(|usage| usage.name == name);
        if let Some(usage) = usage.filter(|usage| usage.used >= usage.limit - usage.limit / 4) {
            let share = if usage.used >= usage.limit { "all" } else { "over three quarters" };
            let message = format!(
                "the named sessions use {share} of their limit of {} {unit}: \
                 {NAMED_SESSIONS_ADVICE}{SESSIONS_HINT}",
                usage.limit
            );
            warn(WarningKind::Sessions, message);
        }
    }
    if disk.free_bytes < disk.reserve_bytes {
        let reserve = disk.reserve_bytes.div_ceil(1 << 20);
        let message = format!("node {node} is low on disk space: it needs {reserve} MiB free");
        warn(WarningKind::LowDisk, message);
    }
    if !disk.fsync {
        let risk = "a power failure can lose its writes";
        warn(WarningKind::Unsafe, format!("node {node} runs with --unsafe-no-fsync: {risk}"));
    }
    if security.insecure {
        let risk = "any client that can reach it may read and write everything";
        warn(WarningKind::Unsafe, format!("node {node} runs with --insecure: {risk}"));
    }
    if !security.last_error.is_empty() {
        warn(WarningKind::Certificate, format!("node {node}: {}", security.last_error));
    }
    if let Some(message) = describe_expiry(security, &node) {
        warn(WarningKind::Certificate, message);
    }
    warnings
}

/// Describes the certificate of `node` that has expired or soon will, if there is one.
fn describe_expiry(security: &SecurityStatus, node: &str) -> Option<String> {
    let expires = i64::try_from(security.certificate_expires?).ok()?;
    if expires >= unix_now() + NOTICE_SECONDS {
        return None;
    }
    let ends = if expires > unix_now() { "expires on" } else { "expired on" };
    let certificate = match security.expiring_ca.as_str() {
        "" => format!("the certificate of node {node}"),
        ca => format!("{ca} in the chain of node {node}"),
    };
    Some(format!("{certificate} {ends} {}: replace it with a renewed one", day(expires)))
}
