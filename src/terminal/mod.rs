//! What both programs say to people in the same way.

mod progress;
mod streams;

use std::env;
use std::ffi::OsString;
use std::fmt::Display;
use std::io::{self, Write};
use std::sync::Arc;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use signal_hook::consts::SIGXFSZ;
use signal_hook::flag;

pub use progress::ProgressReporter;
pub use streams::{stderr, stdin, stdout};

/// From now on a write that would make a file larger than is allowed fails, and the error names the file. Else a signal
/// would end the process without a word.
pub fn take_limit_as_error() {
    _ = flag::register(SIGXFSZ, Arc::default());
}

/// One line on stderr. If nobody reads that any more the line is lost, and nothing else: the exit status
/// tells what came of it, and `eprintln` would panic.
pub fn print_error(line: impl Display) {
    _ = stderr().write_all(format!("{line}\n").as_bytes());
}

/// What came of writing to standard output, flushed. A reader may leave when it has seen enough, as `head` does:
/// that is no failure, and the command ends with the status that it would have had. Any other error is one,
/// such as that of a full disk.
pub fn reader_may_leave(written: io::Result<()>) -> io::Result<()> {
    written.or_else(|error| if error.kind() == io::ErrorKind::BrokenPipe { Ok(()) } else { Err(error) })
}

/// Prints what clap has to say when it is asked for help or the version.
pub fn print_help(asked: &clap::Error) -> io::Result<()> {
    reader_may_leave(asked.print().and_then(|()| stdout().flush()))
}

/// Columns that line up below their heads, if they have some, two spaces between them; nothing behind the last, which
/// may be a sentence. A dash stands where there is nothing. Names are whatever somebody chose: what would move the cursor or begin a line of its own is replaced.
pub fn write_table(
    out: &mut impl Write,
    heads: &[&str],
    rows: impl IntoIterator<Item = Vec<String>>,
) -> io::Result<()> {
    let heads = (!heads.is_empty()).then(|| heads.iter().map(|head| (*head).to_owned()).collect());
    let printable = |cell: String| match cell.as_str() {
        "" => "-".to_owned(),
        cell => cell.replace(char::is_control, "\u{FFFD}"),
    };
    let rows = heads.into_iter().chain(rows).map(|row| row.into_iter().map(printable).collect());
    let rows: Vec<Vec<String>> = rows.collect();
    let columns = rows.first().map_or(0, Vec::len);
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let widths: Vec<usize> = (0..columns).map(width).collect();
    for row in &rows {
        let cells = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:<width$}"));
        writeln!(out, "{}", cells.collect::<Vec<_>>().join("  ").trim_end())?;
    }
    Ok(())
}

/// What clap says on several lines, in one: without the usage and the hints behind it, which the
/// program gives in its own words.
pub fn one_line(error: &clap::Error) -> String {
    if error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand {
        return "a subcommand is missing".to_owned(); // all that clap has to say is its help
    }
    let text = error.to_string();
    let is_hint = |line: &&str| line.starts_with("Usage:") || line.starts_with("For more information");
    let lines = text.lines().map(str::trim).take_while(|line| !is_hint(line));
    let words: Vec<&str> = lines.filter(|line| !line.is_empty()).collect();
    let line = words.join(" ").replace(" tip: ", "; ");
    let hint = if is_torn_list(error) { "; put a list with blanks in quotes" } else { "" };
    format!("{}{hint}", line.trim_start_matches("error: ").trim_end_matches('.'))
}

/// Whether the word that clap does not understand is the rest of a list, as in `--port 9001, 9002`.
fn is_torn_list(error: &clap::Error) -> bool {
    let context = [ContextKind::InvalidSubcommand, ContextKind::InvalidArg];
    let Some(ContextValue::String(rest)) = context.iter().find_map(|kind| error.get(*kind)) else {
        return false;
    };
    let words: Vec<OsString> = env::args_os().collect();
    words.windows(2).any(|pair| pair[0].as_encoded_bytes().ends_with(b",") && pair[1] == **rest)
}

/// What one argument holds of a list that people type with blanks, with commas or with both.
pub type Part<T> = Vec<T>;

/// Reads such an argument: `2,3`, or the `2,` of `2, 3`.
pub fn part_of_list<T, E>(text: &str, read: impl Fn(&str) -> Result<T, E>) -> Result<Part<T>, E> {
    text.trim_matches(',').split(',').map(|item| read(item.trim())).collect()
}

/// An argument of any bytes as a shell takes it.
pub fn shell_word(bytes: &[u8]) -> String {
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_./:,=@%+".contains(byte);
    match str::from_utf8(bytes) {
        Ok(text) if !text.is_empty() && bytes.iter().all(is_plain) => text.to_owned(),
        Ok(text) if !text.contains(char::is_control) => format!("'{}'", text.replace('\'', r"'\''")),
        _ => format!("$'{}'", bytes.escape_ascii()),
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn argument_of_any_bytes_is_quoted_so_that_a_shell_gives_them_back() {
        for bytes in
            [&b"data/node-1"[..], b"", b"a b", b"it's $HOME\\", "\u{e9} \"".as_bytes(), b"\xff'\n\"\\"]
        {
            let script = format!("printf %s {}", shell_word(bytes));
            let printed = Command::new("bash").args(["-c", &script]).output().expect("a shell");
            assert_eq!(printed.stdout, bytes, "{script}");
        }
    }
}
