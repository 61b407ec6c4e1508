//! Checks that the programs still print the log lines that the docs explain.

use std::fs;

use crate::docs::{files_below, root};

const PAGES: &str = concat!(
    include_str!("../../../docs/troubleshooting.md"),
    include_str!("../../../docs/reference/operations.md"),
    include_str!("../../../etcd/docs/starting.md"),
);

/// Returns the lines of the programs' sources, with each continued string literal on one line.
/// Leaves out comments and tests, which may quote a message that no longer exists.
fn source_lines() -> Vec<String> {
    let mut files = Vec::new();
    for directory in ["src", "crates", "etcd/kv_etcd/src"] {
        files_below(&root().join(directory), ".rs", &mut files);
    }
    files.retain(|file| {
        !file.strip_prefix(root()).expect("below the root").to_string_lossy().contains("test")
    });
    let mut lines = Vec::new();
    for file in files {
        let text = fs::read_to_string(file).expect("readable");
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        let joined = String::from_iter(code.split("\\\n").map(str::trim_start));
        let statements = joined.lines().filter(|line| !line.trim_start().starts_with("//"));
        lines.extend(statements.map(str::to_owned));
    }
    lines
}

/// Returns whether `line` has the parts of `quotation` in order. A `…` separates the parts.
fn matches(line: &str, quotation: &str) -> bool {
    quotation.split('…').try_fold(line, |rest, part| Some(rest.split_once(part)?.1)).is_some()
}

#[test]
fn each_quoted_log_line_is_in_the_sources() {
    let has_quotations =
        |block: &&str| block.starts_with("| Log line |") || block.starts_with("| You see |");
    let tables = PAGES.split("\n\n").filter(has_quotations);
    let cells = tables.flat_map(str::lines).filter_map(|row| row.split('|').nth(1));
    let mut quotations = Vec::from_iter(cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)));
    assert!(!quotations.is_empty(), "the tables were not found");
    let lines = source_lines();
    quotations.retain(|quotation| !lines.iter().any(|line| matches(line, quotation)));
    assert!(quotations.is_empty(), "no program prints these lines: {quotations:#?}");
}
