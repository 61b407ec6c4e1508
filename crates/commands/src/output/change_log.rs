//! Formats the result of `log`.

use std::io::{self, Write};

use kvstore_client::{Actor, Event, EventKind, LogEntry, Reply, Revision};
use kvstore_protocol::client::LogPage;
use serde_json::{Value, json};

use super::replacement::change_line;
use super::{Output, excerpt, put_bytes, row_name, scan_field};
use crate::arguments::history::LogArguments;
use crate::events::format_time;

const HEADS: [&str; 4] = ["REVISION", "TIME", "USER", "CHANGE"];

/// Prints the revisions as their pages arrive, and then how far back the history reaches.
pub(crate) struct LogPrinter<'a> {
    header: &'a Reply<()>,
    arguments: &'a LogArguments,
    /// The widths of all columns but the last. They grow if a later page needs that.
    widths: [usize; 3],
    first: Option<Revision>,
}

impl<'a> LogPrinter<'a> {
    pub(crate) fn new(header: &'a Reply<()>, arguments: &'a LogArguments) -> Self {
        Self { header, arguments, widths: [0, 1, 2].map(|column| HEADS[column].len()), first: None }
    }

    /// Widens the columns for `entries`.
    pub(crate) fn fit(&mut self, entries: &[LogEntry]) {
        for row in entries.iter().map(leading_cells) {
            self.widths = std::array::from_fn(|at| self.widths[at].max(row[at].chars().count()));
        }
    }

    /// Prints one revision, and its `events` if `--diff` has asked for them.
    pub(crate) fn entry(
        &mut self,
        output: &mut Output,
        entry: &LogEntry,
        events: &[Event],
    ) -> io::Result<()> {
        if output.json {
            let mut object = entry_object(entry);
            if self.arguments.diff {
                object["changes"] = events.iter().map(event_object).collect();
            }
            return output.object(object);
        }
        if self.first.is_none() {
            self.first = Some(entry.revision);
            self.row(output, HEADS)?;
        }
        let [revision, time, user] = leading_cells(entry);
        self.row(output, [&revision, &time, &user, &describe(entry)])?;
        for event in events {
            let [old, new] = values_of(event);
            writeln!(output.out, "    {}", change_line(&event.pair.key, old, new, true))?;
        }
        Ok(())
    }

    fn row(
        &self,
        output: &mut Output,
        [revision, time, user, change]: [&str; 4],
    ) -> io::Result<()> {
        let [first, second, third] = self.widths;
        writeln!(output.out, "{revision:first$}  {time:second$}  {user:third$}  {change}")
    }

    /// Prints where the history begins according to the `last` page, followed by `hint`.
    pub(crate) fn finish(self, output: &mut Output, last: &LogPage, hint: &str) -> io::Result<()> {
        let LogPage { oldest, oldest_unix_ms, .. } = *last;
        match self.first {
            _ if output.json => {}
            None if self.arguments.prefix => writeln!(output.out, "No changes.")?,
            None => {
                writeln!(output.out, "No changes. Add --prefix for all keys with this prefix.")?
            }
            Some(first) if self.arguments.since.is_some() && first > oldest => {
                let before = first.0 - 1;
                writeln!(output.out, "The revision before these, for revert --to, is {before}.")?;
            }
            Some(_) => {}
        }
        let time = time_of(oldest_unix_ms);
        let at = time.as_ref().map_or_default(|time| format!(" ({time})"));
        // A history without changes begins at a revision that does not exist yet.
        let current = self.header.revision;
        let oldest = (oldest <= current).then_some(oldest.0);
        let words = match oldest {
            Some(oldest) => format!("The history reaches back to revision {oldest}{at}.{hint}"),
            None => format!("The history is empty. The current revision is {current}.{hint}"),
        };
        let more = json!({ "type": "summary", "oldest_revision": oldest, "oldest_time": time });
        output.print_result(self.header, more, words)
    }
}

/// Returns the old and the new value of the key of `event`.
fn values_of(event: &Event) -> [Option<&[u8]>; 2] {
    let new = (event.kind == EventKind::Put).then_some(&event.pair);
    [event.previous.as_ref(), new].map(|pair| pair.map(|pair| &pair.value[..]))
}

fn event_object(event: &Event) -> Value {
    let ([old, new], mut object) = (values_of(event), json!({}));
    for (name, bytes) in [("key", Some(&event.pair.key[..])), ("previous", old), ("value", new)] {
        if let Some(bytes) = bytes {
            put_bytes(&mut object, name, bytes);
        }
    }
    object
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

/// Returns the revision, the time and the user of `entry`.
fn leading_cells(entry: &LogEntry) -> [String; 3] {
    let user = match &entry.attribution.actor {
        Actor::Unknown => "-".to_owned(),
        Actor::User(name) => row_name(name.as_bytes()).into_owned(),
        Actor::LeaseEnd => "(lease ended)".to_owned(),
    };
    let time = time_of(entry.attribution.unix_ms).unwrap_or_else(|| "-".to_owned());
    [entry.revision.to_string(), time, user]
}

fn describe(entry: &LogEntry) -> String {
    let key = scan_field(&entry.key);
    match (entry.puts, entry.deletes, &entry.value) {
        (1, 0, Some(value)) => format!("put {key} = {}", excerpt(value, 0)),
        (0, 1, _) => format!("delete {key}"),
        (puts, 0, _) => format!("put {puts} keys, first {key}"),
        (0, deletes, _) => format!("delete {deletes} keys, first {key}"),
        (puts, deletes, _) => format!("put {puts} and delete {deletes} keys, first {key}"),
    }
}
