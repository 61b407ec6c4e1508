//! Tells a key or a value that starts with a dash from an option.
//!
//! An operand is data unless it is exactly one of our options, or looks like a misspelled long one.
//! clap has no such rule: it either reads `-hello` as `-h`, or takes `--prefx` for a key. So a
//! command line that clap rejects is parsed again, once to find its operands, once with
//! placeholders to find its real errors, and once to get the result.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::parser::ValueSource;
use clap::{ArgMatches, Command};

/// The longest name that counts as a misspelled option, in bytes. A random token is longer.
const MAX_OPTION_BYTES: usize = 20;

/// Parses `words` by the definition `command`, with the rule above.
pub(crate) fn parse(command: &Command, words: &[OsString]) -> Result<ArgMatches, clap::Error> {
    let permissive = with_dashes_in_data(command.clone()).disable_help_flag(true);
    let mut data = operands(&permissive, words);
    let has_operand = data.iter().any(|operand| operand != "-h" && operand != "--help");
    data.retain(|operand| !resembles_option(operand));
    let mut masked = words.to_vec();
    for word in masked.iter_mut().take_while(|word| *word != "--") {
        if word.as_bytes().starts_with(b"-") && data.contains(word) {
            *word = "0".into();
        }
    }
    match command.clone().try_get_matches_from(masked) {
        Ok(_) => permissive.try_get_matches_from(words),
        // The help would exit with 0, which a script would take for the command's success.
        Err(help) if !help.use_stderr() && has_operand => Err(clap::Error::raw(
            ErrorKind::ArgumentConflict,
            "-h and --help take no operands: remove those, or put `--` before your keys and values",
        )),
        Err(error) => Err(error),
    }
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

/// Returns the operands of the subcommand, as far as `words` are valid.
fn operands(mut command: &Command, words: &[OsString]) -> Vec<OsString> {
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
    typed.flat_map(|id| matches.get_raw(id)).flatten().map(OsStr::to_owned).collect()
}

fn resembles_option(word: &OsStr) -> bool {
    let Some(rest) = word.as_bytes().strip_prefix(b"--") else { return word == "-h" };
    let name = rest.split(|byte| *byte == b'=').next().unwrap_or_default();
    name.first().is_some_and(u8::is_ascii_alphabetic)
        && name.len() <= MAX_OPTION_BYTES
        && name.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(byte))
}
