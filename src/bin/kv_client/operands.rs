//! Tells a key or a value that starts with a dash from an option.
//!
//! An operand is data unless it is exactly one of our options, or looks like a misspelled long one.
//! clap has no such rule: it either reads `-hello` as `-h`, or takes `--prefx` for a key. So for a
//! command line that clap rejects, this finds the operands, checks the rest of the line with
//! placeholders for those that are data, and then parses it with dashes allowed.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};

/// The longest name that counts as a misspelled option, in bytes. A random token is longer.
const MAX_OPTION_BYTES: usize = 20;

/// Parses `words` by the definition `command`, with the rule above.
pub(crate) fn parse(command: &Command, words: &[OsString]) -> Result<ArgMatches, clap::Error> {
    let permissive = with_dashes_in_data(command.clone()).disable_help_flag(true);
    let options = words.iter().take_while(|word| *word != "--").count();
    let is_help =
        |(at, word): &(usize, &OsString)| *at < options && (*word == "-h" || *word == "--help");
    let (help, rest): (Vec<_>, Vec<_>) = words.iter().enumerate().partition(is_help);
    let (subcommand, mut data) = operands(&permissive, rest.into_iter().map(|(_, word)| word));
    // clap also takes any other word that starts with `-h` for the help.
    let is_only_help = data.is_empty()
        && (!help.is_empty() || !words.iter().any(|word| word.as_bytes().starts_with(b"-h")));
    let names = command.get_arguments().chain(subcommand.get_arguments()).filter_map(Arg::get_long);
    let one_dash = Vec::from_iter(names.map(|name| OsString::from(format!("-{name}"))));
    data.retain(|operand| !resembles_option(operand) && !one_dash.contains(operand));
    let mut masked = words.to_vec();
    for word in masked.iter_mut().take_while(|word| *word != "--") {
        if word.as_bytes().starts_with(b"-") && data.contains(word) {
            *word = "0".into();
        }
    }
    let advice = if subcommand.get_positionals().any(Arg::is_last_set) {
        "an operand before `--` must not look like an option"
    } else {
        "put `--` before keys and values that start with a dash"
    };
    match command.clone().try_get_matches_from(masked) {
        Ok(_) => permissive.try_get_matches_from(words),
        // The help would exit with 0, which a script would take for the command's success.
        Err(help) if !help.use_stderr() && !is_only_help => Err(clap::Error::raw(
            ErrorKind::ArgumentConflict,
            format!("-h and --help take no operands, so remove those; {advice}"),
        )),
        Err(error) if is_surplus(&error, words) => Err(error),
        Err(error) => Err(reword_unknown_option(&error, subcommand, advice).unwrap_or(error)),
    }
}

/// Returns a replacement for `error` if it rejects an unknown option that may be data for `command`.
/// clap would repeat a value, and its advice omits everything after a `=`.
fn reword_unknown_option(
    error: &clap::Error,
    command: &Command,
    advice: &str,
) -> Option<clap::Error> {
    let data = command.get_positionals().filter(|it| it.is_allow_negative_numbers_set()).count();
    if error.kind() != ErrorKind::UnknownArgument || data == 0 {
        return None;
    }
    let rejected = error.get(ContextKind::InvalidArg)?.to_string();
    let is_plain = rejected.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-');
    let message = match error.get(ContextKind::SuggestedArg) {
        Some(similar) if is_plain => {
            format!(
                "unexpected argument '{rejected}' found; a similar argument exists: '{similar}'"
            )
        }
        // The first operand is a key or a name. Any further one is a value, which may be a secret.
        _ if data == 1 => format!("unexpected argument '{rejected}' found; {advice}"),
        _ => format!("there is an unknown option; {advice}"),
    };
    Some(clap::Error::raw(ErrorKind::UnknownArgument, message))
}

/// Returns whether `error` is about an operand that the command has no place for.
pub(crate) fn is_surplus(error: &clap::Error, words: &[OsString]) -> bool {
    let Some(ContextValue::String(rejected)) = error.get(ContextKind::InvalidArg) else {
        return false;
    };
    let is_literal = words.iter().skip_while(|word| *word != "--").any(|word| *word == **rejected);
    error.kind() == ErrorKind::UnknownArgument
        && (is_literal || !resembles_option(rejected.as_ref()))
}

/// Lets each operand that may be a negative number start with any dash.
fn with_dashes_in_data(command: Command) -> Command {
    command.mut_subcommands(with_dashes_in_data).mut_args(|operand| {
        let is_data = operand.is_allow_negative_numbers_set();
        operand.allow_hyphen_values(is_data)
    })
}

/// Returns the subcommand and its operands, as far as `words` are valid.
fn operands<'a, 'w>(
    mut command: &'a Command,
    words: impl Iterator<Item = &'w OsString>,
) -> (&'a Command, Vec<OsString>) {
    let matches =
        command.clone().ignore_errors(true).try_get_matches_from(words).unwrap_or_default();
    let mut matches = &matches;
    while let Some((name, inner)) = matches.subcommand()
        && let Some(subcommand) = command.find_subcommand(name)
    {
        (command, matches) = (subcommand, inner);
    }
    let ids = command.get_positionals().map(|operand| operand.get_id().as_str());
    let typed = ids.filter(|id| matches.value_source(id) == Some(ValueSource::CommandLine));
    (command, typed.flat_map(|id| matches.get_raw(id)).flatten().map(OsStr::to_owned).collect())
}

fn resembles_option(word: &OsStr) -> bool {
    let Some(rest) = word.as_bytes().strip_prefix(b"--") else { return false };
    let name = rest.split(|byte| *byte == b'=').next().unwrap_or_default();
    name.first().is_some_and(u8::is_ascii_alphabetic)
        && name.len() <= MAX_OPTION_BYTES
        && name.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(byte))
}
