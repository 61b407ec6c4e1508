//! Formats results as text, or as one JSON object per line.
//!
//! Results and JSON objects go to standard output, or to stderr if a backup is being written to
//! standard output. In both formats, an error is also printed as one line on stderr. A single value
//! is printed unchanged, and [`scan_field`] quotes anything that would break a line of a scan. In
//! JSON, bytes are a string if they are valid UTF-8. Otherwise they are hexadecimal, and the field
//! name gets the suffix `_hex`.

mod change_log;
mod coordination;
mod inspection;
mod notes;
mod replacement;
mod top;
mod users;

pub(crate) use change_log::LogPrinter;

pub(crate) use notes::print_notes;

use std::borrow::Cow;
use std::fmt::Display;
use std::io::{self, BufWriter, Write};

use kvstore_cli::{print_error, shell_word, status_json, write_table};
use kvstore_client::{Error, Members, Reply, WriteId};
use kvstore_core::types::{ClientId, LeaseId};
use kvstore_process::{stderr, stdout};
use kvstore_protocol::client::{KeyValue, RangeResult, SessionInfo, StoreError};
use serde_json::{Value, json};

use crate::backup::Summary;
use crate::fields::{no_fields, with_fields};
use crate::listing::Entry;
use crate::status::ClusterStatus;
use crate::{Failure, events, members};

/// The most bytes of a value that a log or a preview shows.
const MAX_EXCERPT_BYTES: usize = 60;

/// Prints results in the requested format.
pub(crate) struct Output {
    out: BufWriter<Box<dyn Write>>,
    json: bool,
    /// The advice to append to the error that no node is reachable.
    pub(crate) unreachable_hint: &'static str,
    /// Whether the user has named the write, so that a cached result may be from an earlier command.
    pub(crate) is_write_named: bool,
}

impl Output {
    /// Creates an output that writes to standard output, or to stderr if `is_taken` says that a
    /// backup is being written to standard output.
    pub(crate) fn new(json: bool, is_taken: bool) -> Self {
        let out: Box<dyn Write> = if is_taken { Box::new(stderr()) } else { Box::new(stdout()) };
        Self { out: BufWriter::new(out), json, unreachable_hint: "", is_write_named: false }
    }

    /// Flushes the buffered output.
    pub(crate) fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }

    /// Returns the stream, for a result that is the same with and without JSON output.
    pub(crate) fn raw(&mut self) -> &mut BufWriter<Box<dyn Write>> {
        &mut self.out
    }

    /// Says on stderr if `reply` describes the past, because the command is a repeat.
    fn note_repeat<T>(&self, reply: &Reply<T>) {
        if reply.cached && self.is_write_named {
            print_error(format_args!(
                "kv_client: note: this write was already applied, and is not applied again; its \
                 result is from revision {}",
                reply.revision
            ));
        }
    }

    /// Prints a successful result. Text output is `words`; JSON output is the common fields of
    /// `reply` plus the fields in `more`.
    pub(crate) fn print_result<T>(
        &mut self,
        reply: &Reply<T>,
        more: Value,
        words: impl Display,
    ) -> io::Result<()> {
        self.note_repeat(reply);
        self.print_without_note(reply, more, words)
    }

    fn print_without_note<T>(
        &mut self,
        reply: &Reply<T>,
        more: Value,
        words: impl Display,
    ) -> io::Result<()> {
        if !self.json {
            return writeln!(self.out, "{words}");
        }
        self.object(with_fields(fields(reply), more))
    }

    /// Prints `OK` for a put, or `OK (cached)` if it had already been applied. JSON also has the
    /// key's lease.
    pub(crate) fn put<T>(&mut self, reply: &Reply<T>, lease: Option<LeaseId>) -> io::Result<()> {
        let more = lease.map_or(json!({}), |lease| json!({ "lease": lease.to_string() }));
        self.print_without_note(reply, more, if reply.cached { "OK (cached)" } else { "OK" })
    }

    /// Prints `OK` for a command that has no other result.
    pub(crate) fn done<T>(&mut self, reply: &Reply<T>) -> io::Result<()> {
        self.print_result(reply, json!({}), "OK")
    }

    /// Prints a key's value. With `raw`, omits the trailing newline.
    pub(crate) fn value<T>(
        &mut self,
        pair: &KeyValue,
        raw: bool,
        reply: &Reply<T>,
    ) -> io::Result<()> {
        if self.json {
            return self.object(with_pair(fields(reply), pair, true));
        }
        self.out.write_all(&pair.value)?;
        if raw { Ok(()) } else { self.out.write_all(b"\n") }
    }

    /// Reports that the key of a get or delete does not exist.
    pub(crate) fn not_found<T>(&mut self, reply: &Reply<T>) -> io::Result<()> {
        self.note_repeat(reply);
        if self.json {
            self.object(no_fields(fields(reply), "not_found", "key not found"))
        } else {
            print_error("kv_client: key not found");
            Ok(())
        }
    }

    /// Prints the result of a failed compare-and-set, including the key's current value, quoted as
    /// in `scan` output.
    pub(crate) fn mismatch<T>(
        &mut self,
        current: Option<&[u8]>,
        truncated: bool,
        reply: &Reply<T>,
    ) -> io::Result<()> {
        self.note_repeat(reply);
        let shown = current.map_or("key not found".into(), |value| {
            format!("current value is {}", String::from_utf8_lossy(value))
        });
        if self.json {
            let mut object = no_fields(fields(reply), "mismatch", &format!("mismatch: {shown}"));
            if let Some(value) = current {
                put_bytes(&mut object, "value", value);
                object["truncated"] = json!(truncated);
            }
            return self.object(object);
        }
        match current {
            Some(value) => writeln!(self.out, "mismatch: current value is {}", scan_field(value))?,
            None => writeln!(self.out, "mismatch: {shown}")?,
        }
        if truncated {
            print_error(
                "kv_client: note: the current value is truncated; only its beginning is shown",
            );
        }
        Ok(())
    }

    /// Prints one page of a scan, one key per line.
    pub(crate) fn pairs(&mut self, page: &Reply<RangeResult>, with_values: bool) -> io::Result<()> {
        let mut pairs = page.value.pairs.iter();
        pairs.try_for_each(|pair| self.entry(page, &Entry::Key(pair), with_values))
    }

    /// Prints one key or folder of a scan.
    pub(crate) fn entry<T>(
        &mut self,
        page: &Reply<T>,
        entry: &Entry<'_>,
        with_value: bool,
    ) -> io::Result<()> {
        match entry {
            Entry::Key(pair) if self.json => self.object(with_pair(fields(page), pair, with_value)),
            Entry::Key(pair) => self.pair_line("", pair, with_value),
            Entry::Folder(name) if self.json => {
                let mut object = fields(page);
                put_bytes(&mut object, "folder", name);
                self.object(object)
            }
            Entry::Folder(name) => writeln!(self.out, "{}", scan_field(name)),
        }
    }

    /// Prints the status of all nodes.
    pub(crate) fn status(&mut self, cluster: &ClusterStatus<'_>) -> io::Result<()> {
        if self.json { self.object(cluster.json()) } else { cluster.print(&mut self.out) }
    }

    /// Prints the timeline of the cluster.
    pub(crate) fn events(&mut self, report: &events::Report) -> io::Result<()> {
        if self.json { self.object(report.json()) } else { report.print(&mut self.out) }
    }

    /// Prints the member list.
    pub(crate) fn members(&mut self, reply: &Reply<Members>) -> io::Result<()> {
        if self.json {
            self.object(members::json(reply))
        } else {
            members::print(&reply.value, &mut self.out)
        }
    }

    /// Prints the named sessions.
    pub(crate) fn sessions(&mut self, reply: &Reply<Vec<SessionInfo>>) -> io::Result<()> {
        if !self.json {
            let heads = ["NAME", "LAST SEQ", "KEPT RESULTS", "LAST WRITE"];
            return write_table(&mut self.out, &heads, reply.value.iter().map(session_row));
        }
        for session in &reply.value {
            let mut object = fields(reply);
            put_bytes(&mut object, "client_id", session.name.as_bytes());
            object["last_seq"] = json!(session.last_sequence.0);
            object["kept_results"] = json!(session.kept_results);
            object["last_write"] = json!(session.last_write.0);
            self.object(object)?;
        }
        Ok(())
    }

    /// Prints the result of a membership change that was committed or was not needed.
    pub(crate) fn members_changed(&mut self, reply: &Reply<String>) -> io::Result<()> {
        let colon = if reply.value.is_empty() { "" } else { ": " };
        self.print_result(
            reply,
            json!({ "message": reply.value }),
            format_args!("OK{colon}{}", reply.value),
        )
    }

    /// Prints the log index and size of a snapshot that a node has saved, or of a completed backup.
    pub(crate) fn snapshot(&mut self, reply: &Reply<Summary>) -> io::Result<()> {
        let (index, bytes) = reply.value;
        let words = format_args!("OK node={} index={index} bytes={bytes}", reply.node);
        self.print_result(reply, json!({ "index": index.0, "bytes": bytes }), words)
    }

    /// Prints an error, and returns the exit status for it.
    pub(crate) fn failure(&mut self, failure: &Failure) -> u8 {
        let (status, word) = status_and_code(failure);
        let mut message = failure.to_string();
        let mut object = details(failure);
        if let Failure::Client(error) = failure
            && let Error::Unknown { reason, identity: Some(WriteId { client, sequence }), .. } =
                error
        {
            let client = match client {
                ClientId::Named(name) => name.as_bytes().to_vec(),
                _ => client.to_string().into_bytes(),
            };
            put_bytes(&mut object, "client_id", &client);
            object["seq"] = json!(sequence.0);
            message = format!(
                "outcome unknown: {reason}; to retry, send the same command with --client-id {} \
                 --seq {sequence}",
                shell_word(&client)
            );
        }
        if let Failure::Client(error) | Failure::Preparation { error, .. } = failure
            && matches!(error, Error::Unreachable { .. })
        {
            message += self.unreachable_hint;
        }
        // The message may contain text from a node, which must not be able to send escape sequences
        // to the terminal.
        let message = message.replace(char::is_control, " ");
        print_error(format_args!("kv_client: {message}"));
        if self.json {
            // Ignore a failure to write the JSON object, because the error has already been printed
            // on stderr.
            _ = self.object(no_fields(object, word, &message)).and_then(|()| self.flush());
        }
        status
    }

    /// Prints a line with `prefix`, the key of `pair`, and optionally a tab and its value.
    fn pair_line(&mut self, prefix: &str, pair: &KeyValue, with_value: bool) -> io::Result<()> {
        write!(self.out, "{prefix}{}", scan_field(&pair.key))?;
        if with_value {
            write!(self.out, "\t{}", scan_field(&pair.value))?;
        }
        writeln!(self.out)
    }

    fn object(&mut self, object: Value) -> io::Result<()> {
        writeln!(self.out, "{object}")
    }
}

/// Formats a key or value for one line of `scan` output.
///
/// Printable text is unchanged, including its backslashes. Anything else is quoted as `$'...'`,
/// which bash can parse. Text that starts with `$'` is quoted too, so that different bytes never
/// print the same.
fn scan_field(bytes: &[u8]) -> Cow<'_, str> {
    // Also escape Unicode's line and paragraph separators, at which some tools split lines, and its
    // bidirectional overrides and isolates, which can reverse the rest of a line on a terminal.
    let needs_escape =
        |c: char| c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    match str::from_utf8(bytes) {
        Ok(text) if !text.contains(needs_escape) && !text.starts_with("$'") => text.into(),
        _ => quoted(bytes),
    }
}

/// Formats a client's key or name for a table that also has rows such as `(other)`, so that it
/// cannot pass for one of those.
fn row_name(bytes: &[u8]) -> Cow<'_, str> {
    if bytes.starts_with(b"(") { quoted(bytes) } else { scan_field(bytes) }
}

/// Quotes `bytes` as `$'...'`.
pub(crate) fn quoted(bytes: &[u8]) -> Cow<'_, str> {
    format!("$'{}'", bytes.escape_ascii()).into()
}

fn session_row(session: &SessionInfo) -> Vec<String> {
    vec![
        shell_word(session.name.as_bytes()),
        session.last_sequence.to_string(),
        session.kept_results.to_string(),
        session.last_write.to_string(),
    ]
}

/// Returns the exit status for `failure`, and its name in JSON.
fn status_and_code(failure: &Failure) -> (u8, &'static str) {
    match failure {
        Failure::Client(error) | Failure::Node { error, .. } | Failure::ChangeUnknown(error) => {
            (exit_status(error), error.code())
        }
        Failure::Preparation { error, .. } => {
            (4, if error.is_definite() { error.code() } else { "timed_out" })
        }
        Failure::BeyondHistory { .. } => (4, "compacted"),
        Failure::Declined => (1, "cancelled"),
        Failure::Unfinished { error, .. } => (3, error.code()),
        Failure::LockHeld { status, .. } => (*status, "lock_held"),
        Failure::LockLost { has_started, .. } => (if *has_started { 3 } else { 4 }, "lock_lost"),
        Failure::Supervision(_) => (4, "process"),
        Failure::NoMajority { .. } => (4, "no_leader"),
        Failure::GoalNotReached(_) => (1, "timed_out"),
        Failure::GoalGivenUp(_) => (1, "given_up"),
        Failure::IdleConnections { .. } => (4, "unreachable"),
        Failure::Usage(_) => (2, "usage"),
        Failure::Output(_) => (3, "output"),
        Failure::Input(_) => (2, "input"),
        Failure::Place(_) => (2, "invalid"),
        Failure::Backup(_) | Failure::BackupOutput(_) | Failure::Torn | Failure::Signals(_) => {
            (4, "backup")
        }
    }
}

/// Returns 1 for a mismatch or a missing user, role or grant, 2 for invalid arguments, 3 for an
/// unknown outcome or lost results, and 4 for a request that was certainly not applied.
fn exit_status(error: &Error) -> u8 {
    match error {
        Error::Store(StoreError::Auth(_)) if error.code() == "not_found" => 1,
        _ if error.code() == "mismatch" => 1,
        Error::Store(StoreError::EmptyKey) => 2,
        _ if error.code() == "invalid" => 2,
        _ if error.is_definite() => 4,
        _ => 3,
    }
}

/// Returns the JSON fields that a script needs to recover from this failure.
fn details(failure: &Failure) -> Value {
    match failure {
        Failure::Client(Error::Store(StoreError::Compacted { oldest }))
        | Failure::BeyondHistory { oldest, .. } => {
            json!({ "oldest_revision": oldest.0 })
        }
        Failure::Client(Error::Store(StoreError::FutureRevision { current })) => {
            json!({ "revision": current.0 })
        }
        Failure::Client(Error::ResultsLost { succeeded, revision, .. }) => {
            json!({ "succeeded": succeeded, "revision": revision.0 })
        }
        Failure::Unfinished { applied, .. } => json!({ "applied": applied }),
        _ => json!({}),
    }
}

/// Returns the JSON fields that all results share.
fn fields<T>(reply: &Reply<T>) -> Value {
    json!({
        "ok": true,
        "revision": reply.revision.0,
        "index": reply.index.0,
        "node": status_json::id(reply.node),
        "attempts": reply.attempts,
        "cached": reply.cached,
    })
}

/// Adds a key and its metadata to `object`. `lease` is null if the key has none.
fn with_pair(mut object: Value, pair: &KeyValue, with_value: bool) -> Value {
    put_bytes(&mut object, "key", &pair.key);
    if with_value {
        put_bytes(&mut object, "value", &pair.value);
    }
    object["create_revision"] = json!(pair.create_revision.0);
    object["mod_revision"] = json!(pair.mod_revision.0);
    object["version"] = json!(pair.version);
    object["lease"] = json!((pair.lease != LeaseId::NONE).then(|| pair.lease.to_string()));
    object
}

fn put_bytes(object: &mut Value, name: &str, bytes: &[u8]) {
    match str::from_utf8(bytes) {
        Ok(text) => object[name] = json!(text),
        Err(_) => {
            let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
            object[format!("{name}_hex")] = json!(hex);
        }
    }
}

/// Formats `bytes` in the largest binary unit that fits, up to GiB.
pub(crate) fn size(bytes: u64) -> String {
    let units = [("GiB", 1_u64 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];
    match units.into_iter().find(|(_, unit_bytes)| bytes >= *unit_bytes) {
        Some((unit, unit_bytes)) => format!("{:.1} {unit}", bytes as f64 / unit_bytes as f64),
        None => format!("{bytes} B"),
    }
}

/// Formats a short value whole, and of a long one the part that starts at `from`.
fn excerpt(value: &[u8], from: usize) -> String {
    if value.len() <= MAX_EXCERPT_BYTES {
        return scan_field(value).into_owned();
    }
    // A cut inside a character would make text look like binary data.
    let text = value.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    let [start, end] = [from, value.len().min(from + MAX_EXCERPT_BYTES)]
        .map(|at| if at < text.len() { text.floor_char_boundary(at) } else { at });
    let [before, after] = [start > 0, end < value.len()].map(|cut| if cut { "..." } else { "" });
    format!("{before}{}{after}", scan_field(&value[start..end]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_cannot_name_a_row_like_a_total() {
        assert_eq!(row_name(b"(total)"), "$'(total)'");
        assert_eq!(row_name(b"jobs/(1)"), "jobs/(1)");
    }

    #[test]
    fn bytes_in_json_are_text_or_hexadecimal() {
        let mut object = json!({});
        put_bytes(&mut object, "value", "grün".as_bytes());
        put_bytes(&mut object, "key", b"\xff\x00");
        assert_eq!(object, json!({ "value": "grün", "key_hex": "ff00" }));
    }
}
