//! Checks the length and width of the README, and its reading path.

use std::fs;
use std::path::Path;

const README: &str = include_str!("../../README.md");

#[test]
fn readme_has_at_most_900_words() {
    // Commands and their output count as well, but fences, prompts and the borders of tables do
    // not.
    let pieces = README.split_whitespace().filter(|piece| !piece.starts_with("```"));
    let words = pieces.filter(|piece| piece.contains(char::is_alphanumeric)).count();
    assert!(words <= 900, "it has {words} words");
}

#[test]
fn readme_has_at_most_100_columns() {
    let too_long: Vec<&str> = README.lines().filter(|line| line.chars().count() > 100).collect();
    assert!(too_long.is_empty(), "these lines are too long: {too_long:#?}");
}

/// Returns the path, the stated number of lines and the text of each file on the reading path.
fn reading_path() -> Vec<(&'static str, usize, String)> {
    // Each size follows a link, as in `[frame.rs](crates/core/src/wire/frame.rs) (250)`.
    let files = README.split("](").filter_map(|rest| {
        let (path, rest) = rest.split_once(')')?;
        let stated = rest.trim_start().strip_prefix('(')?.split_once(')')?.0.parse().ok()?;
        let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
        Some((path, stated, fs::read_to_string(file).expect(path)))
    });
    let files: Vec<_> = files.collect();
    assert!(files.len() >= 4, "the sizes were not found");
    files
}

#[test]
fn file_sizes_in_the_readme_are_within_a_fifth_of_the_real_ones() {
    for (path, stated, text) in reading_path() {
        let lines = text.lines().count();
        assert!(stated.abs_diff(lines) * 5 <= lines, "{path} has {lines} lines, not {stated}");
    }
}

#[test]
fn reading_path_has_about_5000_lines_without_etcd_relays_or_tls() {
    let mut lines = 0;
    for (path, _, text) in reading_path() {
        lines += text.lines().count();
        for topic in ["etcd", "gateway", "grpc", "relay", "tls"] {
            assert!(!text.to_lowercase().contains(topic), "{path} mentions {topic}");
        }
    }
    assert!((4500..=5500).contains(&lines), "the reading path has {lines} lines");
}
