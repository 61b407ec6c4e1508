//! The commands that read and limit the history.

use std::time::{Duration, SystemTime};

use kvstore_cli::print_error;
use kvstore_client::unstable::Admin;
use kvstore_protocol::client::{HistoryInfo, KeyRange, LogCursor, LogEntry, LogPage};
use serde_json::json;

use super::coordination::is_closed;
use super::replacement::confirm;
use super::{DONE, Runner, done};
use crate::Failure;
use crate::arguments::ClientCommand;
use crate::arguments::coordination::WatchArguments;
use crate::arguments::history::{HistoryArguments, LogArguments, MaxAge};
use crate::output::LogPrinter;

/// Explains why the history begins later for a user than for `root`.
const BOUNDARY: &str = "This user cannot read changes from before its last new password, role or \
     grant, unless they are recent. The role root can read further back.";

impl Runner<'_> {
    /// Adds a note to a `command` that has failed as compacted, if that is due to its user.
    pub(super) fn explain_compaction(&self, command: &ClientCommand) {
        let name = match command {
            ClientCommand::Get { key, .. } | ClientCommand::Watch(WatchArguments { key, .. }) => {
                Some(key)
            }
            ClientCommand::Scan(scan) => Some(&scan.prefix),
            ClientCommand::Export(export) => Some(&export.prefix),
            ClientCommand::Revert(revert) => revert.prefix.as_ref(),
            _ => return,
        };
        let name = name.and_then(|name| self.settings.name(name).ok()).unwrap_or_default();
        let keys = if name.is_empty() { KeyRange::prefix(name) } else { KeyRange::key(name) };
        if self.is_history_limited(&keys) {
            print_error(format_args!("kv_client: note: {BOUNDARY}"));
        }
    }

    /// Returns whether the role `root` could read further back. The user must be able to read `keys`.
    fn is_history_limited(&self, keys: &KeyRange) -> bool {
        self.client.first_change(keys).is_ok_and(|page| page.is_limited)
    }

    pub(super) fn log(&mut self, arguments: &LogArguments) -> Result<u8, Failure> {
        let key = self.settings.name(&arguments.key)?;
        let keys = if arguments.prefix { KeyRange::prefix(key) } else { KeyRange::key(key) };
        let since = arguments.since.map(|ms| SystemTime::UNIX_EPOCH + Duration::from_millis(ms));
        let mut page = LogPage::default();
        let header =
            self.client.log_page(&keys, since, LogCursor::default())?.map(|first| page = first);
        let (mut printer, mut unfinished) = (LogPrinter::new(&header, arguments), None::<LogEntry>);
        loop {
            // The last revision of a page may continue on the next one.
            let mut entries = Vec::from_iter(unfinished.take());
            for entry in page.entries.drain(..).filter(|it| it.revision <= header.revision) {
                match entries.last_mut().filter(|last| last.revision == entry.revision) {
                    Some(last) => {
                        (last.puts, last.deletes) =
                            (last.puts + entry.puts, last.deletes + entry.deletes)
                    }
                    None => entries.push(entry),
                }
            }
            let next = page.next.filter(|next| next.revision <= header.revision);
            unfinished = entries.pop_if(|last| next.is_some_and(|it| it.revision == last.revision));
            printer.fit(&entries);
            for entry in &entries {
                let events = if arguments.diff {
                    self.client.changes_of(&keys, entry.revision)?
                } else {
                    Vec::new()
                };
                if is_closed(printer.entry(self.output, entry, &events))? {
                    return Ok(DONE);
                }
            }
            let Some(next) = next else { break };
            page = self.client.log_page(&keys, since, next)?.value;
        }
        let hint =
            if self.is_history_limited(&keys) { format!(" {BOUNDARY}") } else { String::new() };
        done(printer.finish(self.output, &page, &hint))
    }

    /// Prints the state of the history, after making the change that is given, if any.
    pub(super) fn history(&mut self, arguments: &HistoryArguments) -> Result<u8, Failure> {
        match arguments.max_age {
            Some(MaxAge::Automatic) => _ = self.writer()?.set_automatic_history()?,
            Some(MaxAge::Fixed(max_age)) => _ = self.writer()?.set_history_age(max_age)?,
            None => {}
        }
        if let Some(max_bytes) = arguments.max_bytes {
            self.writer()?.set_history_limit(max_bytes)?;
        }
        if arguments.forget {
            if !arguments.yes {
                confirm("Permanently drop every deleted or overwritten value?", false)?;
            }
            self.writer()?.forget_history()?;
        }
        let reply = self.client.history()?;
        let HistoryInfo { oldest, bytes, max_bytes, age_ms, max_age_ms, is_automatic } =
            reply.value;
        if is_automatic && !self.settings.json {
            print_error(
                "kv_client: note: beyond max_age_ms, the history keeps up to 30 days while it is \
                 small. A user can read that part from its last new password, role or grant on",
            );
        }
        let more = json!({
            "oldest_revision": oldest.0,
            "bytes": bytes,
            "max_bytes": max_bytes,
            "age_ms": age_ms,
            "max_age_ms": max_age_ms,
            "automatic": is_automatic,
        });
        let max_age_ms =
            if max_age_ms == u64::MAX { "unlimited".to_owned() } else { max_age_ms.to_string() };
        let words = format!(
            "oldest_revision={oldest} revision={} bytes={bytes} max_bytes={max_bytes} \
             age_ms={age_ms} max_age_ms={max_age_ms} automatic={is_automatic}",
            reply.revision
        );
        done(self.output.print_result(&reply, more, words))
    }
}
