//! Checks the numbers of lines that the README gives for the files on its reading path.

use std::fs;

use crate::docs::root;

const README: &str = include_str!("../../../README.md");

#[test]
fn file_sizes_in_the_readme_are_within_a_fifth_of_the_real_ones() {
    // Each size follows a link, as in `[frame.rs](crates/core/src/wire/frame.rs) (250)`.
    let sizes = README.split("](").filter_map(|rest| {
        let (path, rest) = rest.split_once(')')?;
        Some((path, rest.trim_start().strip_prefix('(')?.split_once(')')?.0.parse().ok()?))
    });
    let sizes: Vec<(&str, usize)> = sizes.collect();
    assert!(!sizes.is_empty(), "the sizes were not found");
    for (path, stated) in sizes {
        let lines = fs::read_to_string(root().join(path)).expect(path).lines().count();
        assert!(stated.abs_diff(lines) * 5 <= lines, "{path} has {lines} lines, not {stated}");
    }
}
