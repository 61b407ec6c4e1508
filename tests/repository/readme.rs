//! Checks the length of the README, and the file sizes that it states.

use std::fs;
use std::path::Path;

const README: &str = include_str!("../../README.md");

#[test]
fn readme_has_at_most_150_lines() {
    assert!(README.lines().count() <= 150, "it has {}", README.lines().count());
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
        let text = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).expect(path);
        let lines = text.lines().count();
        assert!(stated.abs_diff(lines) * 5 <= lines, "{path} has {lines} lines, not {stated}");
    }
}
