//! Checks the length and width of the README, and the file sizes that it states.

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

#[test]
fn file_sizes_in_the_readme_are_within_a_fifth_of_the_real_ones() {
    // Each size follows a link, as in `[frame.rs](crates/core/src/wire/frame.rs) (250)`.
    let sizes = README.split("](").filter_map(|rest| {
        let (path, rest) = rest.split_once(')')?;
        Some((path, rest.strip_prefix(" (")?.split_once(')')?.0.parse::<usize>().ok()?))
    });
    let sizes: Vec<(&str, usize)> = sizes.collect();
    assert!(sizes.len() >= 4, "the sizes were not found");
    for (path, stated) in sizes {
        let text =
            fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).expect(path);
        let lines = text.lines().count();
        assert!(stated.abs_diff(lines) * 5 <= lines, "{path} has {lines} lines, not {stated}");
    }
}
