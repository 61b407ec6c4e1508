//! Holds each crate to a limit on its lines of code, so that a student can still read the project.
//!
//! Blank lines, comments and tests do not count. If a change does not fit, delete code that is no longer worth its
//! size. Raise a limit only if that fails, and give the reason in the commit message.

use std::fs;
use std::path::Path;

use crate::layers::sources;

/// The source folder of each crate except the testkit, and its maximum number of lines.
const LIMITS: &[(&str, usize)] = &[
    ("src", 29_760),
    ("crates/client/src", 7_205),
    ("crates/core/src", 7_850),
    ("crates/gateway/src", 16_340),
    ("crates/net/src", 2_540),
    ("crates/storage/src", 3_930),
    ("crates/support/src", 2_125),
];
/// The sum of [`LIMITS`].
const TOTAL_LIMIT: usize = 69_750;

/// Counts the lines of `text` that are not blank, not comments, and not in an item under `#[cfg(test)]`. It relies on
/// rustfmt, which indents the last line of an item as far as its first.
fn lines_of_code(text: &str) -> usize {
    let mut lines = text.lines().filter(|line| !line.trim().is_empty() && !line.trim().starts_with("//"));
    let indentation = |line: &str| line.len() - line.trim_start().len();
    let mut count = 0;
    while let Some(line) = lines.next() {
        if line.trim() == "#[cfg(test)]" {
            lines.find(|last| indentation(last) == indentation(line) && last.ends_with(['}', ';', ',']));
        } else {
            count += 1;
        }
    }
    count
}

#[test]
fn each_crate_is_within_its_limit_on_lines() {
    let mut too_large = Vec::new();
    for (folder, limit) in LIMITS {
        let lines: usize = sources(Path::new(folder)).iter().map(|(_, text)| lines_of_code(text)).sum();
        println!("{folder:<20} {lines:>6} of {limit:>6} lines");
        if lines > *limit {
            too_large.push(folder);
        }
    }
    assert!(too_large.is_empty(), "these crates have too many lines: {too_large:?}");
}

#[test]
fn limits_cover_every_crate_and_add_up_to_the_total() {
    for entry in fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("crates")).unwrap() {
        let folder = format!("crates/{}/src", entry.unwrap().file_name().display());
        let has_limit = LIMITS.iter().any(|(limited, _)| *limited == folder);
        assert!(has_limit || folder == "crates/testkit/src", "{folder} has no limit");
    }
    assert_eq!(LIMITS.iter().map(|(_, limit)| limit).sum::<usize>(), TOTAL_LIMIT);
}

#[test]
fn code_after_a_test_item_counts_and_comments_do_not() {
    let text = "//! A module.
#[cfg(test)]
mod tests;

impl Counted {
    #[cfg(test)]
    fn helper() {
        work();
    }
    /// A method.
    fn counted() {} // A comment.
}";
    assert_eq!(lines_of_code(text), 3);
}
