//! Prints the summary of a snapshot of etcd.

use std::io::{self, Write};
use std::path::Path;

use kvstore::kv::EtcdSnapshot;
use kvstore_support::terminal::write_table;
use serde_json::{Value, json};

pub(super) fn json(EtcdSnapshot { state, file_bytes, warnings, .. }: &EtcdSnapshot, path: &Path) -> Value {
    json!({
        "file": path.display().to_string(),
        "whole": true,
        "format": "etcd",
        "revision": state.revision().0,
        "size_bytes": file_bytes,
        "keys": state.key_count(),
        "leases": state.leases().len(),
        "authentication": state.users().is_enabled(),
        "warnings": warnings,
    })
}

pub(super) fn print(snapshot: &EtcdSnapshot, path: &Path, out: &mut impl Write) -> io::Result<()> {
    let EtcdSnapshot { state, file_bytes, .. } = snapshot;
    let facts = [
        ("file", path.display().to_string()),
        ("format", "etcd".to_owned()),
        ("revision", state.revision().to_string()),
        ("bytes", file_bytes.to_string()),
        ("keys", state.key_count().to_string()),
        ("leases", state.leases().len().to_string()),
        ("users", state.users().to_string()),
    ];
    write_table(out, &[], facts.map(|(name, value)| vec![name.to_owned(), value]))?;
    let warnings = warning_lines(snapshot);
    writeln!(out, "{warnings}\nthe snapshot is complete: `kvstore restore` can create a new cluster from it")
}

/// Returns the snapshot's warnings, each after a line break.
pub(super) fn warning_lines(snapshot: &EtcdSnapshot) -> String {
    snapshot.warnings.iter().map(|warning| format!("\nWARNING: {warning}.")).collect()
}
