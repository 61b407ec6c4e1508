//! Prints what clap has to say about a command line.

use std::env;
use std::io::{self, Write};

use clap::error::{ContextKind, ContextValue, ErrorKind};
use kvstore_process::stdout;

use crate::{hide_passwords, ignore_broken_pipe};

/// Prints the help or version text that clap has generated.
pub fn print_help(asked: &clap::Error) -> io::Result<()> {
    ignore_broken_pipe(asked.print().and_then(|()| stdout().flush()))
}

/// Formats a clap error as one line. Omits clap's usage text and help hint, because the caller
/// prints its own. `list_options` are the program's options that take a list of addresses.
pub fn one_line(error: &clap::Error, list_options: &[&str]) -> String {
    if error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand {
        return "a subcommand is missing".to_owned(); // clap would print the whole help text
    }
    if let Some(line) = describe_split_list(error, list_options) {
        return hide_passwords(&line);
    }
    let text = error.to_string();
    let is_hint =
        |line: &&str| line.starts_with("Usage:") || line.starts_with("For more information");
    let lines = text.lines().map(str::trim).take_while(|line| !is_hint(line));
    let words: Vec<&str> = lines.filter(|line| !line.is_empty()).collect();
    let line = words.join(" ").replace(" tip: ", "; ");
    hide_passwords(line.trim_start_matches("error: ").trim_end_matches('.'))
}

/// Returns the message for `error` if its unexpected argument is the rest of a list that the shell
/// has split, as in `--port 9001, 9002` or `--peers 9002 9003`.
pub fn describe_split_list(error: &clap::Error, list_options: &[&str]) -> Option<String> {
    let context = [ContextKind::InvalidSubcommand, ContextKind::InvalidArg];
    let ContextValue::String(rest) = context.iter().find_map(|kind| error.get(*kind))? else {
        return None;
    };
    let words = Vec::from_iter(env::args_os().map(|word| word.to_string_lossy().into_owned()));
    let hint = (1..words.len()).filter(|at| words[*at] == *rest).find_map(|at| {
        let before = words[at - 1].as_str();
        let (option, first) = match before.split_once('=') {
            Some((option, first)) if option.starts_with("--") => (option, first),
            _ => (words[at.checked_sub(2)?].as_str(), before),
        };
        if before.ends_with(',') && option.starts_with("--") {
            return Some("remove the space after the comma".to_owned());
        }
        // Every address ends with its port, unlike a misspelled subcommand.
        let is_address =
            rest.trim_end_matches([',', '/']).ends_with(|it: char| it.is_ascii_digit());
        (is_address && list_options.contains(&option))
            .then(|| format!("separate the items with commas, as in {option} {first},{rest}"))
    })?;
    Some(format!("unexpected argument '{rest}': {hint}"))
}
