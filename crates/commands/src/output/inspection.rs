//! Formats the results of `du` and `locks`.

use std::io::{self, Write};

use kvstore_cli::write_table;
use kvstore_client::{LockMode, Reply};
use kvstore_protocol::client::{HistoryInfo, LeaseOrigin, LeasedKey, QuotaStatus, SpaceUsage};
use serde_json::{Value, json};

use super::{Output, fields, put_bytes, row_name, scan_field, size, with_fields};
use crate::held_locks::HeldLock;
use crate::usage::Level;

/// The most bytes of a holder's value that the table shows.
const MAX_SHOWN_VALUE_BYTES: usize = 80;

impl Output {
    /// Prints `levels`, each of which breaks down the largest row of the one before, and then the
    /// size of the whole `store`. `lease_bytes` is the part of the store's live data that leases
    /// take up.
    pub(crate) fn usage(
        &mut self,
        levels: &[Level],
        lease_bytes: u64,
        store: &Reply<(HistoryInfo, QuotaStatus)>,
    ) -> io::Result<()> {
        let (history, quota) = &store.value;
        let quota_bytes = (quota.quota_bytes != u64::MAX).then_some(quota.quota_bytes);
        if self.json {
            let mut object = fields(store);
            object["levels"] = levels.iter().map(level_object).collect();
            object["store"] = json!({
                "live_bytes": quota.live_bytes,
                "lease_bytes": lease_bytes,
                "quota_bytes": quota_bytes,
                "history_bytes": history.bytes,
                "max_history_bytes": quota_bytes.map(|_| history.max_bytes),
                "alarm": (!quota.alarm.is_empty()).then_some(&quota.alarm),
            });
            return self.object(object);
        }
        let mut rows = usage_rows(levels, "");
        rows.extend(levels.first().map(|level| usage_row(level.total, "(total)".to_owned())));
        let heads = ["SIZE", "LIVE", "KEYS", "HISTORY", "CHANGES", "PREFIX"];
        write_table(&mut self.out, &heads, rows)?;

        write!(self.out, "\nThe whole store has {} of live data", size(quota.live_bytes))?;
        if lease_bytes > 0 {
            write!(self.out, " ({} for leases)", size(lease_bytes))?;
        }
        let history_size = size(history.bytes);
        if let Some(quota_bytes) = quota_bytes {
            let percent = quota.live_bytes.saturating_mul(100) / quota_bytes.max(1);
            writeln!(self.out, ", {percent}% of the quota of {}.", size(quota_bytes))?;
            let limit = size(history.max_bytes);
            writeln!(self.out, "Its history has {history_size}, and is cut at {limit}.")?;
        } else {
            writeln!(self.out, " and {history_size} of history. No quota is set yet.")?;
        }
        if !quota.alarm.is_empty() {
            writeln!(self.out, "WARNING: {}", quota.alarm)?;
        }
        Ok(())
    }

    /// Prints a table of `locks`, or one object for each, and flushes the output. `reply` is the
    /// last page that they come from. `viewer` is the client's user, if the node hides other users'
    /// addresses from it.
    pub(crate) fn locks<T>(
        &mut self,
        reply: &Reply<T>,
        locks: &[HeldLock],
        viewer: Option<&str>,
    ) -> io::Result<()> {
        if self.json {
            for lock in locks {
                self.object(lock_object(fields(reply), lock))?;
            }
        } else {
            let heads = ["LOCK", "STATE", "USER", "ADDRESS", "AGE", "LEASE", "TTL LEFT", "VALUE"];
            write_table(
                &mut self.out,
                &heads,
                locks.iter().flat_map(|lock| lock_rows(lock, viewer)),
            )?;
        }
        self.flush()
    }
}

/// Returns the rows of the first of `levels`, with the other levels below its largest row.
fn usage_rows(levels: &[Level], indent: &str) -> Vec<Vec<String>> {
    let [level, deeper @ ..] = levels else { return Vec::new() };
    let mut rows = Vec::new();
    for (at, item) in level.largest.iter().enumerate() {
        let below = if at == 0 { deeper } else { &[] };
        // If the next level breaks down this row, show that level's prefix. It is longer than the
        // row's if all keys of the row share more bytes.
        let path = below.first().map_or_else(|| level.path_of(item), |next| next.prefix.clone());
        rows.push(usage_row(item.usage, format!("{indent}{}", row_name(&path))));
        rows.extend(usage_rows(below, &format!("{indent}  ")));
    }
    if level.other_count > 0 {
        rows.push(usage_row(level.other, format!("{indent}({} other)", level.other_count)));
    }
    rows
}

fn usage_row(usage: SpaceUsage, name: String) -> Vec<String> {
    vec![
        size(usage.bytes()),
        size(usage.live_bytes),
        usage.keys.to_string(),
        size(usage.history_bytes),
        usage.changes.to_string(),
        name,
    ]
}

fn level_object(level: &Level) -> Value {
    let rows = level.largest.iter().map(|item| {
        let mut row = usage_object(item.usage);
        put_bytes(&mut row, "prefix", &level.path_of(item));
        row
    });
    let mut object = json!({
        "rows": rows.collect::<Value>(),
        "other": with_fields(usage_object(level.other), json!({ "rows": level.other_count })),
        "total": usage_object(level.total),
    });
    put_bytes(&mut object, "prefix", &level.prefix);
    object
}

fn usage_object(SpaceUsage { keys, live_bytes, changes, history_bytes }: SpaceUsage) -> Value {
    json!({
        "keys": keys,
        "live_bytes": live_bytes,
        "changes": changes,
        "history_bytes": history_bytes,
    })
}

/// Returns a row for each holder of `lock`, and one for each of its listed waiters.
fn lock_rows(lock: &HeldLock, viewer: Option<&str>) -> Vec<Vec<String>> {
    let row = |state: String, key: &LeasedKey, value: String| {
        let at_least = if key.is_age_exact { "" } else { "at least " };
        let is_hidden = viewer.is_some() && viewer != key.user.as_deref();
        vec![
            scan_field(&lock.name).into_owned(),
            state,
            key.user.clone().unwrap_or_default(),
            if is_hidden { "hidden".to_owned() } else { describe_address(key) },
            format!("{at_least}{}", duration(key.age_ms)),
            key.lease.to_string(),
            format!("{} of {}", duration(key.remaining_ms), duration(key.ttl_ms)),
            value,
        ]
    };
    let held = match lock.mode {
        _ if lock.holders[0].is_key_lease => {
            format!("blocked by {}", scan_field(&lock.holders[0].key))
        }
        LockMode::Exclusive => "held".to_owned(),
        mode => format!("held ({mode})"),
    };
    let state = match lock.waiter_count {
        None => "single key".to_owned(),
        Some(0) => held.clone(),
        Some(count) => format!("{held}, {count} waiting"),
    };
    let value = match &lock.value {
        Some(value) if value.len() > MAX_SHOWN_VALUE_BYTES => {
            format!("{}...", scan_field(&value[..MAX_SHOWN_VALUE_BYTES]))
        }
        Some(value) => scan_field(value).into_owned(),
        None if lock.mode == LockMode::Exclusive && lock.holders[0].value_bytes > 0 => {
            format!("({})", size(lock.holders[0].value_bytes))
        }
        None => String::new(),
    };
    let waiters = (1..).zip(&lock.waiters);
    let waiters = waiters.map(|(place, key)| row(format!("waiter {place}"), key, String::new()));
    let others = lock.holders[1..].iter().map(|key| row(held.clone(), key, String::new()));
    std::iter::once(row(state, &lock.holders[0], value)).chain(others).chain(waiters).collect()
}

/// Describes the address of the client that holds the lease of `key`, and the gateway or member
/// that it came through.
fn describe_address(key: &LeasedKey) -> String {
    let caller = key.caller_address.map(|address| address.to_string());
    match (&key.origin, caller) {
        (LeaseOrigin::Unknown, Some(caller)) => caller,
        (LeaseOrigin::Unknown, None) => "unknown until renewed".to_owned(),
        (LeaseOrigin::Address(address), None) if !key.is_proxied => address.clone(),
        (LeaseOrigin::Address(address), Some(caller)) => format!("{caller} via {address}"),
        (LeaseOrigin::Address(address), None) => format!("a client of the gateway {address}"),
        (LeaseOrigin::Member(name), Some(caller)) => format!("{caller} via member {name}"),
        (LeaseOrigin::Member(name), None) => format!("a client of member {name}"),
    }
}

fn lock_object(mut object: Value, lock: &HeldLock) -> Value {
    put_bytes(&mut object, "name", &lock.name);
    object["holder"] = contender_object(&lock.holders[0]);
    object["holders"] = lock.holders.iter().map(contender_object).collect();
    object["shared"] = json!(lock.mode == LockMode::Shared);
    object["slots"] = json!((lock.mode != LockMode::Shared).then(|| lock.mode.capacity()));
    if let Some(value) = &lock.value {
        put_bytes(&mut object["holder"], "value", value);
    }
    object["waiter_count"] = json!(lock.waiter_count);
    object["waiters"] = lock.waiters.iter().map(contender_object).collect();
    object
}

fn contender_object(key: &LeasedKey) -> Value {
    let caller = key.caller_address.map(|address| address.to_string());
    let (address, gateway, member) = match &key.origin {
        LeaseOrigin::Unknown => (caller, None, None),
        LeaseOrigin::Address(address) if !key.is_proxied => (Some(address.clone()), None, None),
        LeaseOrigin::Address(gateway) => (caller, Some(gateway), None),
        LeaseOrigin::Member(name) => (caller, None, Some(name)),
    };
    let mut object = json!({
        "user": key.user,
        "address": address,
        "gateway": gateway,
        "member": member,
        "age_ms": key.age_ms,
        "age_is_exact": key.is_age_exact,
        "token": key.create_revision.0,
        "lease": key.lease.to_string(),
        "ttl_ms": key.ttl_ms,
        "remaining_ms": key.remaining_ms,
        "value_bytes": key.value_bytes,
    });
    put_bytes(&mut object, "key", &key.key);
    object
}

/// Formats milliseconds in at most two units. It rounds down, so that a duration shown as "at
/// least" stays true.
fn duration(ms: u64) -> String {
    let seconds = ms / 1_000;
    match seconds {
        0 => format!("{ms}ms"),
        1..60 => format!("{seconds}s"),
        60..3_600 => format!("{}m{:02}s", seconds / 60, seconds % 60),
        _ => format!("{}h{:02}m", seconds / 3_600, seconds / 60 % 60),
    }
}

#[cfg(test)]
mod tests {
    use kvstore_core::types::{LeaseId, Revision};

    use super::*;

    #[test]
    fn ipv6_caller_of_a_gateway_is_named() {
        let key = LeasedKey {
            key: "lock/1".into(),
            create_revision: Revision(2),
            value_bytes: 0,
            age_ms: 0,
            is_age_exact: true,
            lease: LeaseId(1),
            ttl_ms: 0,
            remaining_ms: 0,
            caller_address: "[2001:db8::7]:51234".parse().ok(),
            is_proxied: true,
            user: None,
            origin: LeaseOrigin::Address("10.0.0.1:4000".to_owned()),
            is_key_lease: false,
            short_value: "".into(),
        };
        assert_eq!(describe_address(&key), "[2001:db8::7]:51234 via 10.0.0.1:4000");
        assert_eq!(contender_object(&key)["address"], "[2001:db8::7]:51234");
        assert_eq!(contender_object(&key)["gateway"], "10.0.0.1:4000");
        let after_election = LeasedKey { origin: LeaseOrigin::Unknown, ..key };
        assert_eq!(describe_address(&after_election), "[2001:db8::7]:51234");
    }
}
