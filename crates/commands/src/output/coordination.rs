//! Formats the results of transactions, watches, leases and elections.

use std::io::{self, Write};

use kvstore_client::Reply;
use kvstore_core::types::LeaseId;
use kvstore_protocol::client::{Event, EventKind, KeyValue, OpResult, TxnResult};
use serde_json::{Value, json};

use super::{Output, fields, no_fields, put_bytes, scan_field, with_pair};

impl Output {
    /// Prints which branch of a transaction ran, and then one line for each of its operations.
    pub(crate) fn txn(&mut self, reply: &Reply<TxnResult>) -> io::Result<()> {
        self.note_repeat(reply);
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
        for result in results {
            match (result, result.pairs()) {
                (OpResult::Range(_), [pair]) => self.pair_line("get\t", pair, true)?,
                (OpResult::Delete { deleted, .. }, _) => writeln!(self.out, "delete\t{deleted}")?,
                _ => writeln!(self.out, "{}", operation_name(result))?,
            }
        }
        Ok(())
    }

    /// Prints one event of a watch, and flushes it.
    pub(crate) fn event(&mut self, event: &Event) -> io::Result<()> {
        let Event { kind, pair, previous, .. } = event;
        let revision = pair.mod_revision.0;
        let is_put = *kind == EventKind::Put;
        let name = if is_put { "put" } else { "delete" };
        if self.json {
            let mut object = json!({ "ok": true, "type": name, "revision": revision });
            if is_put {
                object = with_pair(object, pair, true);
            } else {
                put_bytes(&mut object, "key", &pair.key);
            }
            if let Some(previous) = previous {
                put_bytes(&mut object, "previous", &previous.value);
            }
            self.object(object)?;
        } else {
            self.pair_line(&format!("{revision}\t{name}\t"), pair, is_put)?;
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

    /// Prints one line per lease.
    pub(crate) fn leases(&mut self, reply: &Reply<Vec<LeaseId>>) -> io::Result<()> {
        for id in &reply.value {
            self.print_result(reply, json!({ "lease": id.to_string() }), id)?;
        }
        Ok(())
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
