//! The commands that read and limit the history.

use std::time::{Duration, SystemTime};

use kvstore_cli::print_error;
use kvstore_protocol::client::{HistoryInfo, KeyRange};
use serde_json::json;

use super::replacement::confirm;
use super::{Runner, done};
use crate::Failure;
use crate::arguments::history::{HistoryArguments, LogArguments, MaxAge};

impl Runner<'_> {
    pub(super) fn log(&mut self, arguments: &LogArguments) -> Result<u8, Failure> {
        let key = self.settings.name(&arguments.key)?;
        let keys = if arguments.prefix { KeyRange::prefix(key) } else { KeyRange::key(key) };
        let since = arguments.since.map(|ms| SystemTime::UNIX_EPOCH + Duration::from_millis(ms));
        done(self.output.log(&self.client.log(keys, since)?, arguments))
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
                 small. With authentication, only the role root can read that part",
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
