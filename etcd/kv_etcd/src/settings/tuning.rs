//! The settings for timeouts, limits and the log.

use std::collections::BTreeSet;
use std::thread::available_parallelism;
use std::time::Duration;

use anyhow::{Result, ensure};
use kv_gateway::server::MAX_LOOPS;
use kv_gateway::service::Tuning;
use kvstore::unstable::{Timing, default_max_data_bytes};
use kvstore_core::time::millis;
use kvstore_protocol::client::MAX_TXN_ITEMS;
use kvstore_wire::MAX_REQUEST_BYTES;
use log::LevelFilter;

use super::values::Values;
use crate::log_file::Rotation;

/// etcd's default for `--heartbeat-interval`.
const HEARTBEAT_MS: u64 = 100;
/// etcd's default for `--election-timeout`.
const ELECTION_MS: u64 = 1_000;
/// etcd's limit on `--election-timeout`.
const MAX_ELECTION_MS: u64 = 50_000;
/// The maximum number of gateway loops if `--gateway-loops` is not set. A get takes about six times
/// as long in a loop as on the node's thread, so that thread could not keep more loops busy.
pub(super) const MAX_DEFAULT_LOOPS: usize = 8;

/// Returns kvstore's default timing if neither `--heartbeat-interval` nor `--election-timeout` is
/// set. Otherwise etcd's rules apply, with etcd's default for a flag that is missing.
pub(super) fn timing(values: &Values) -> Result<Timing> {
    let (heartbeat, election) =
        match (values.number("heartbeat-interval")?, values.number("election-timeout")?) {
            (None, None) => return Ok(Timing::default()),
            (heartbeat, election) => {
                (heartbeat.unwrap_or(HEARTBEAT_MS), election.unwrap_or(ELECTION_MS))
            }
        };
    ensure!(
        election <= MAX_ELECTION_MS,
        "invalid --election-timeout {election}: the limit is {MAX_ELECTION_MS}"
    );
    ensure!(
        (1..=election / 5).contains(&heartbeat),
        "invalid --heartbeat-interval {heartbeat}: it must be from 1 to a fifth of \
         --election-timeout ({election})"
    );
    let election_min = Duration::from_millis(election);
    Ok(Timing {
        heartbeat: Duration::from_millis(heartbeat),
        election_min,
        election_max: 2 * election_min,
    })
}

/// Returns the quota in bytes, lowered to what `memory_bytes` can hold. etcd's quota limits a file,
/// so launchers often set it far above the machine's memory.
pub(super) fn quota(values: &mut Values, memory_bytes: u64) -> Result<u64> {
    let max = default_max_data_bytes(memory_bytes);
    Ok(values
        .limit("quota-backend-bytes", max, "because kvstore keeps all data in memory")?
        .unwrap_or(max))
}

/// Returns the gateway's limits and intervals, moved into the ranges that `kv_gateway` accepts.
pub(super) fn gateway(values: &mut Values) -> Result<Tuning> {
    let default = Tuning::default();
    let max_txn_ops =
        values.number::<i64>("max-txn-ops")?.filter(|ops| *ops > 0).map(i64::unsigned_abs);
    // The flag applies separately to the compares and to each of the two branches, so a transaction
    // can have three times as many items.
    if let Some(ops) = max_txn_ops.filter(|ops| *ops > MAX_TXN_ITEMS as u64 / 3) {
        values.warn(format!(
            "--max-txn-ops is {ops}, but a transaction may have at most {MAX_TXN_ITEMS} compares \
             and operations in total"
        ));
    }
    let max_write_bytes =
        values.limit("max-request-bytes", MAX_REQUEST_BYTES as u64, "which is kvstore's limit")?;
    let positive = |name| anyhow::Ok(values.interval(name)?.filter(|it| !it.is_zero()));
    let progress = positive("watch-progress-notify-interval")?.unwrap_or(default.progress_interval);
    Ok(Tuning {
        max_txn_ops: max_txn_ops.map_or(Ok(default.max_txn_ops), usize::try_from)?.max(2),
        max_write_bytes: max_write_bytes.map_or(Ok(default.max_write_bytes), usize::try_from)?,
        progress_interval: progress.clamp(Duration::from_millis(100), Duration::from_hours(24)),
        slow_call: positive("warning-unary-request-duration")?
            .or(positive("warning-apply-duration")?)
            .unwrap_or(default.slow_call),
        ping_interval: values.interval("grpc-keepalive-interval")?.unwrap_or(default.ping_interval),
        ping_timeout: values.interval("grpc-keepalive-timeout")?.unwrap_or(default.ping_timeout),
    })
}

/// Returns the number of the gateway's event loops. By default, there is one for each available
/// core except the node's. The standard library counts a container's CPU limit too.
pub(super) fn gateway_loops(values: &mut Values) -> Result<usize> {
    let cores = available_parallelism().map_or(1, usize::from);
    // Reject a negative value. `limit` would ignore it, as etcd does for its own limits. For
    // this flag, it can only be a mistake.
    values.number::<u64>("gateway-loops")?;
    let given = values.limit("gateway-loops", MAX_LOOPS as u64, "which is kvstore's limit")?;
    Ok(given.map_or(Ok((cores - 1).clamp(1, MAX_DEFAULT_LOOPS)), usize::try_from)?)
}

/// Returns how long to keep the history in milliseconds, or `u64::MAX` if its age has no limit.
pub(super) fn history_age_ms(values: &Values) -> Result<u64> {
    if is_by_revision(values)? {
        return Ok(u64::MAX);
    }
    let retention = values.duration("auto-compaction-retention", Duration::from_hours(1))?;
    Ok(retention.map_or(u64::MAX, millis))
}

/// Returns how many revisions to keep, or `None` if their number has no limit. Like etcd, this also
/// accepts a duration, and takes its nanoseconds as the number.
pub(super) fn history_revisions(values: &Values) -> Result<Option<u64>> {
    if !is_by_revision(values)? {
        return Ok(None);
    }
    let retention = values.duration("auto-compaction-retention", Duration::from_nanos(1))?;
    Ok(retention.and_then(|count| count.as_nanos().try_into().ok()))
}

fn is_by_revision(values: &Values) -> Result<bool> {
    let modes = [("periodic", false), ("revision", true)];
    Ok(values.choice("auto-compaction-mode", &modes)? == Some(true))
}

/// Returns the limits on the log files, if they are rotated.
pub(super) fn log_rotation(values: &mut Values) -> Result<Option<Rotation>> {
    let limits = values.parse(
        "log-rotation-config-json",
        r#"JSON, such as {"maxsize": 100, "maxbackups": 3}"#,
        // Go ignores the case of the keys.
        |text| serde_json::from_str::<Rotation>(&text.to_lowercase()).ok(),
    );
    if !values.is_on("enable-log-rotation") {
        return Ok(None);
    }
    let rotation = limits?.unwrap_or_default();
    if rotation.compress {
        values.warn("kvstore does not compress the log files that it rotates".to_owned());
    }
    Ok(Some(rotation))
}

pub(super) fn log_level(values: &Values) -> Result<LevelFilter> {
    let level =
        values.parse(
            "log-level",
            "debug, info, warn, error, panic or fatal",
            |text| match text {
                "dpanic" | "panic" | "fatal" => Some(LevelFilter::Error),
                _ => text.parse().ok(),
            },
        )?;
    Ok(level.unwrap_or(LevelFilter::Info))
}

/// Returns the distinct outputs of the log. `systemd/journal` becomes standard error, which systemd
/// passes on to its journal.
pub(super) fn log_outputs(values: &Values) -> Vec<String> {
    let outputs = values.list("log-outputs").into_iter().map(|output| match output.as_str() {
        "default" | "systemd/journal" => "stderr".to_owned(),
        _ => output,
    });
    let outputs: BTreeSet<_> = outputs.collect();
    if outputs.is_empty() { vec!["stderr".to_owned()] } else { Vec::from_iter(outputs) }
}
