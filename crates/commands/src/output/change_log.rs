//! Formats the result of `log`.

use std::io::{self, Write};

use kvstore_cli::write_table;
use kvstore_client::{Actor, ChangeLog, LogEntry, Reply};
use serde_json::{Value, json};

use super::{Output, excerpt, put_bytes, row_name, scan_field};
use crate::arguments::history::LogArguments;
use crate::events::format_time;

impl Output {
    /// Prints one line for each revision, and then how far back the history reaches.
    pub(crate) fn log(
        &mut self,
        reply: &Reply<ChangeLog>,
        arguments: &LogArguments,
    ) -> io::Result<()> {
        let ChangeLog { oldest, oldest_unix_ms, entries, .. } = &reply.value;
        if self.json {
            entries.iter().try_for_each(|entry| self.object(entry_object(entry)))?;
        } else if entries.is_empty() {
            let hint =
                if arguments.prefix { "" } else { " Add --prefix for all keys with this prefix." };
            writeln!(self.out, "No changes.{hint}")?;
        } else {
            let heads = ["REVISION", "TIME", "USER", "CHANGE"];
            write_table(&mut self.out, &heads, entries.iter().map(entry_row))?;
            let first = entries[0].revision;
            if arguments.since.is_some() && first > *oldest {
                let before = first.0 - 1;
                writeln!(self.out, "The revision before these, for revert --to, is {before}.")?;
            }
        }
        let time = time_of(*oldest_unix_ms);
        let at = time.as_ref().map_or_default(|time| format!(" ({time})"));
        // A history without changes begins at a revision that does not exist yet.
        let oldest = (*oldest <= reply.revision).then_some(oldest.0);
        let words = match oldest {
            Some(oldest) => format!("The history reaches back to revision {oldest}{at}."),
            None => format!("The history is empty. The current revision is {}.", reply.revision),
        };
        let more = json!({ "type": "summary", "oldest_revision": oldest, "oldest_time": time });
        self.print_result(reply, more, words)
    }
}

fn time_of(unix_ms: u64) -> Option<String> {
    (unix_ms != 0).then(|| format_time(unix_ms))
}

fn entry_object(entry: &LogEntry) -> Value {
    let LogEntry { revision, attribution, puts, deletes, key, value, truncated } = entry;
    let user = if let Actor::User(name) = &attribution.actor { Some(name) } else { None };
    let mut object = json!({
        "ok": true,
        "type": "change",
        "revision": revision.0,
        "time": time_of(attribution.unix_ms),
        "user": user,
        "lease_ended": attribution.actor == Actor::LeaseEnd,
        "puts": puts,
        "deletes": deletes,
    });
    put_bytes(&mut object, "key", key);
    if let Some(value) = value {
        put_bytes(&mut object, "value", value);
        object["truncated"] = json!(truncated);
    }
    object
}

fn entry_row(entry: &LogEntry) -> Vec<String> {
    let user = match &entry.attribution.actor {
        Actor::Unknown => String::new(),
        Actor::User(name) => row_name(name.as_bytes()).into_owned(),
        Actor::LeaseEnd => "(lease ended)".to_owned(),
    };
    let key = scan_field(&entry.key);
    let change = match (entry.puts, entry.deletes, &entry.value) {
        (1, 0, Some(value)) => format!("put {key} = {}", excerpt(value, 0)),
        (0, 1, _) => format!("delete {key}"),
        (puts, 0, _) => format!("put {puts} keys, first {key}"),
        (0, deletes, _) => format!("delete {deletes} keys, first {key}"),
        (puts, deletes, _) => format!("put {puts} and delete {deletes} keys, first {key}"),
    };
    let time = time_of(entry.attribution.unix_ms).unwrap_or_default();
    vec![entry.revision.to_string(), time, user, change]
}
