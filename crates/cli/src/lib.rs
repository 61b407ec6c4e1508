//! What the command lines of kvstore's programs share.
//!
//! - Input: the options for [endpoints](find_nodes) and [TLS](DialFlags), and options that come
//!   from [environment variables](Variables).
//! - Output: [tables](write_table), [progress](ProgressReporter), [hints for errors](with_hint),
//!   [a node's status as JSON](status_json), and [man pages and shell completions](GenerateFlags).
//!
//! This crate is not a stable API.

// Disallow `println!` and `eprintln!`, because they panic if the output is a pipe whose reader has
// exited.
#![warn(clippy::print_stdout, clippy::print_stderr)]

#[cfg(feature = "programs")]
mod endpoints;
#[cfg(feature = "programs")]
mod environment;
mod errors;
#[cfg(feature = "programs")]
mod generate;
mod progress;
pub mod status_json;
mod text_file;
#[cfg(feature = "programs")]
mod tls;
#[cfg(feature = "programs")]
mod usage;
pub mod warnings;

use std::fmt::Display;
use std::io::{self, Write};

#[cfg(feature = "programs")]
pub use endpoints::{ENDPOINTS_VARIABLE, Nodes, find_nodes};
#[cfg(feature = "programs")]
pub use environment::{Invocation, VariableError, Variables};
pub use errors::{chain_with_hint, with_hint};
#[cfg(feature = "programs")]
pub use generate::GenerateFlags;
use kvstore_process::stderr;
pub use kvstore_protocol::address::{Scheme, hide_passwords};
pub use progress::ProgressReporter;
pub use text_file::{decode_text, read_text};
#[cfg(feature = "programs")]
pub use tls::{DialFlags, ListenFlags};
#[cfg(feature = "programs")]
pub use usage::{describe_split_list, one_line, print_help};

/// Prints a line to stderr and ignores write errors. `eprintln!` would panic if stderr were closed,
/// which would change the exit status.
pub fn print_error(line: impl Display) {
    _ = stderr().write_all(format!("{line}\n").as_bytes());
}

/// Treats a broken pipe as success. A reader such as `head` may close stdout early, and that should
/// not change the exit status. Other errors, such as a full disk, are returned.
pub fn ignore_broken_pipe(written: io::Result<()>) -> io::Result<()> {
    match written {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        other => other,
    }
}

/// Writes a table with aligned columns two spaces apart, and a header line unless `heads` is empty.
/// An empty cell is shown as a dash. Control characters are replaced, because cells can contain
/// untrusted text.
pub fn write_table(
    out: &mut impl Write,
    heads: &[&str],
    rows: impl IntoIterator<Item = Vec<String>>,
) -> io::Result<()> {
    let mut rows: Vec<_> = rows.into_iter().collect();
    if !heads.is_empty() {
        rows.insert(0, heads.iter().map(ToString::to_string).collect());
    }
    for cell in rows.iter_mut().flatten() {
        *cell = if cell.is_empty() {
            "-".to_owned()
        } else {
            cell.replace(char::is_control, "\u{FFFD}")
        };
    }
    let columns = rows.first().map_or(0, Vec::len);
    let width =
        |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let widths: Vec<usize> = (0..columns).map(width).collect();
    for row in &rows {
        let cells = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:<width$}"));
        writeln!(out, "{}", cells.collect::<Vec<_>>().join("  ").trim_end())?;
    }
    Ok(())
}

/// The list items in one command-line argument. The list `1,2 3` has the two parts `[1, 2]` and
/// `[3]`.
pub type Part<T> = Vec<T>;

/// Splits one command-line argument at commas, and parses each item with `read`. Outer commas are
/// ignored, because the shell splits the list `2, 3` into the arguments `2,` and `3`.
pub fn part_of_list<T, E>(text: &str, read: impl Fn(&str) -> Result<T, E>) -> Result<Part<T>, E> {
    text.trim_matches(',').split(',').map(|item| read(item.trim())).collect()
}

/// Quotes arbitrary bytes as one shell word, if they need quoting.
pub fn shell_word(bytes: &[u8]) -> String {
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_./:,=@%+".contains(byte);
    match str::from_utf8(bytes) {
        Ok(text) if !text.is_empty() && bytes.iter().all(is_plain) => text.to_owned(),
        Ok(text) if !text.contains(char::is_control) => {
            format!("'{}'", text.replace('\'', r"'\''"))
        }
        _ => format!("$'{}'", bytes.escape_ascii()),
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn quoted_bytes_round_trip_through_a_shell() {
        for bytes in [
            &b"data/node-1"[..],
            b"",
            b"a b",
            b"it's $HOME\\",
            "\u{e9} \"".as_bytes(),
            b"\xff'\n\"\\",
        ] {
            let script = format!("printf %s {}", shell_word(bytes));
            let printed =
                Command::new("bash").args(["-c", &script]).output().expect("bash is installed");
            assert_eq!(printed.stdout, bytes, "{script}");
        }
    }
}
