//! Formats the results of transactions, watches, leases, elections and `history`.

use std::io::{self, Write};
use std::time::Duration;

use kvstore::client::Reply;
use kvstore_core::types::LeaseId;
use kvstore_protocol::client::{
    Event, EventKind, HistoryInfo, KeyValue, LeaseInfo, OpResult, Outcome, TxnResult,
};
use serde_json::{Value, json};

use super::{Output, fields, no_fields, put_bytes, scan_field, with_pair};

impl Output {
    /// Prints which branch of a transaction ran, and then one line for each of its operations.
    pub(crate) fn txn(&mut self, reply: &Reply<TxnResult>) -> io::Result<()> {
        let TxnResult { succeeded, results, .. } = &reply.value;
        let summary = if *succeeded { "OK" } else { "mismatch: a condition does not hold" };
        if self.json {
            let mut object = fields(reply);
            object["succeeded"] = json!(succeeded);
            object["results"] = results.iter().map(result_object).collect();
            return self.object(if *succeeded {
                object
            } else {
                no_fields(object, "mismatch", summary)
            });
        }
        writeln!(self.out, "{summary}{}", if reply.cached { " (cached)" } else { "" })?;
        results.iter().try_for_each(|result| match (result, result.pairs()) {
            (OpResult::Range(_), [pair]) => {
                writeln!(self.out, "get\t{}\t{}", scan_field(&pair.key), scan_field(&pair.value))
            }
            (OpResult::Delete { deleted, .. }, _) => writeln!(self.out, "delete\t{deleted}"),
            _ => writeln!(self.out, "{}", operation_name(result)),
        })
    }

    /// Prints one event of a watch, and flushes it.
    pub(crate) fn event(&mut self, event: &Event) -> io::Result<()> {
        let Event { kind, pair, previous, .. } = event;
        let revision = pair.mod_revision.0;
        let is_put = *kind == EventKind::Put;
        let name = if is_put { "put" } else { "delete" };
        if self.json {
            let mut object = json!({ "ok": true, "type": name, "revision": revision });
            match is_put {
                true => object = with_pair(object, pair, true),
                false => put_bytes(&mut object, "key", &pair.key),
            }
            if let Some(previous) = previous {
                put_bytes(&mut object, "previous", &previous.value);
            }
            self.object(object)?;
        } else if is_put {
            writeln!(
                self.out,
                "{revision}\t{name}\t{}\t{}",
                scan_field(&pair.key),
                scan_field(&pair.value)
            )?;
        } else {
            writeln!(self.out, "{revision}\t{name}\t{}", scan_field(&pair.key))?;
        }
        self.flush()
    }

    /// Prints the value that the leader of an election has published, and flushes it.
    pub(crate) fn leader(&mut self, leader: &KeyValue) -> io::Result<()> {
        if self.json {
            self.object(with_pair(
                json!({ "ok": true, "token": leader.create_revision.0 }),
                leader,
                true,
            ))?;
        } else {
            writeln!(self.out, "{}", scan_field(&leader.value))?;
        }
        self.flush()
    }

    /// Prints the id of a new lease.
    pub(crate) fn lease_granted(&mut self, reply: &Reply<Outcome>) -> io::Result<()> {
        let Outcome::LeaseGranted { id, ttl_ms } = reply.value else {
            return Err(io::Error::other("the node's response does not contain a lease id"));
        };
        self.print_result(reply, json!({ "lease": id.to_string(), "ttl_ms": ttl_ms }), id)
    }

    /// Prints the TTL for which a lease was renewed.
    pub(crate) fn lease_renewed(&mut self, id: LeaseId, reply: &Reply<Duration>) -> io::Result<()> {
        let ttl_ms = u64::try_from(reply.value.as_millis()).unwrap_or(u64::MAX);
        let more = json!({ "lease": id.to_string(), "ttl_ms": ttl_ms });
        self.print_result(reply, more, format_args!("OK ttl_ms={ttl_ms}"))
    }

    /// Prints the TTL and the remaining time of a lease.
    pub(crate) fn lease_info<T>(&mut self, info: &LeaseInfo, reply: &Reply<T>) -> io::Result<()> {
        let LeaseInfo { id, ttl_ms, remaining_ms, .. } = info;
        let more =
            json!({ "lease": id.to_string(), "ttl_ms": ttl_ms, "remaining_ms": remaining_ms });
        self.print_result(reply, more, format_args!("ttl_ms={ttl_ms} remaining_ms={remaining_ms}"))
    }

    /// Prints one line per lease.
    pub(crate) fn leases(&mut self, reply: &Reply<Vec<LeaseId>>) -> io::Result<()> {
        reply
            .value
            .iter()
            .try_for_each(|id| self.print_result(reply, json!({ "lease": id.to_string() }), id))
    }

    /// Prints the range of revisions in the history, and its size and age.
    pub(crate) fn history(&mut self, reply: &Reply<HistoryInfo>) -> io::Result<()> {
        let HistoryInfo { oldest, bytes, max_bytes, age_ms, max_age_ms, .. } = reply.value;
        let more = json!({
            "oldest_revision": oldest.0,
            "bytes": bytes,
            "max_bytes": max_bytes,
            "age_ms": age_ms,
            "max_age_ms": max_age_ms,
        });
        let revision = reply.revision;
        let words = format_args!(
            "oldest_revision={oldest} revision={revision} bytes={bytes} max_bytes={max_bytes} \
             age_ms={age_ms} max_age_ms={max_age_ms}"
        );
        self.print_result(reply, more, words)
    }
}

fn operation_name(result: &OpResult) -> &'static str {
    match result {
        OpResult::Range(_) => "get",
        OpResult::Put { .. } => "put",
        OpResult::Delete { .. } => "delete",
        OpResult::Txn(_) => "txn",
    }
}

fn result_object(result: &OpResult) -> Value {
    let name = operation_name(result);
    match (result, result.pairs()) {
        (OpResult::Range(_), [pair]) => {
            with_pair(json!({ "type": name, "found": true }), pair, true)
        }
        (OpResult::Range(_), _) => json!({ "type": name, "found": false }),
        (OpResult::Delete { deleted, .. }, _) => json!({ "type": name, "deleted": deleted }),
        _ => json!({ "type": name }),
    }
}
