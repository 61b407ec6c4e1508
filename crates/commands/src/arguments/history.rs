//! The arguments of `log` and `history`.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;

use super::coordination::parse_duration;
use super::since;

/// The arguments of `log`.
#[derive(Debug, Args)]
pub(crate) struct LogArguments {
    /// The key whose changes to print
    #[arg(allow_negative_numbers = true)]
    pub(crate) key: OsString,
    /// Print the changes of all keys that start with KEY
    #[arg(long)]
    pub(crate) prefix: bool,
    /// Omit older changes. WHEN is an age such as 2h, or a time in UTC such as 03:12
    #[arg(long, value_name = "WHEN", value_parser = since::parse)]
    pub(crate) since: Option<u64>,
    /// Also print the old and the new value of each key that a revision has changed
    #[arg(long)]
    pub(crate) diff: bool,
}

/// The arguments of `history`. Each change is one write, so they exclude each other.
#[derive(Debug, Args)]
pub(crate) struct HistoryArguments {
    /// First set how long a revision is kept after the next one, such as 1h [initially auto]
    ///
    /// `auto` keeps ten minutes, and up to 30 days while the history is small. Changes to keys without
    /// a lease can be undone for longer than others.
    #[arg(long, value_name = "D", value_parser = max_age, group = "change")]
    pub(crate) max_age: Option<MaxAge>,
    /// First limit the history to N bytes. With `unlimited`, as initially, only the quota limits it
    #[arg(long, value_name = "N", value_parser = max_bytes, group = "change")]
    pub(crate) max_bytes: Option<u64>,
    /// First drop every value that has been deleted or overwritten so far, which cannot be undone
    #[arg(long, group = "change")]
    pub(crate) forget: bool,
    /// Do not ask before --forget
    #[arg(long, requires = "forget")]
    pub(crate) yes: bool,
}

impl HistoryArguments {
    pub(super) fn is_write(&self) -> bool {
        self.max_age.is_some() || self.max_bytes.is_some() || self.forget
    }
}

/// The value of `--max-age`.
#[derive(Clone, Copy, Debug)]
pub(crate) enum MaxAge {
    Automatic,
    Fixed(Duration),
}

fn max_age(text: &str) -> Result<MaxAge, String> {
    if text == "auto" {
        return Ok(MaxAge::Automatic);
    }
    parse_duration(text).map(MaxAge::Fixed).map_err(|rule| format!("{rule}; or give auto"))
}

fn max_bytes(text: &str) -> Result<u64, &'static str> {
    if text == "unlimited" {
        return Ok(u64::MAX);
    }
    text.parse().map_err(|_| "give a number of bytes, or unlimited")
}
