//! Keeps the small node small.

use std::fs;
use std::path::Path;

/// Counts the lines in and below `path` that are neither blank nor a comment.
fn lines_of_code(path: &Path) -> usize {
    if path.is_dir() {
        return fs::read_dir(path).unwrap().map(|each| lines_of_code(&each.unwrap().path())).sum();
    }
    let is_code = |line: &&str| !line.is_empty() && !line.starts_with("//");
    fs::read_to_string(path).unwrap().lines().map(str::trim).filter(is_code).count()
}

#[test]
fn node_and_client_have_at_most_1000_lines_of_code() {
    let lines = lines_of_code(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"));
    assert!(lines <= 1_000, "{lines} lines; add the feature to the real node instead");
}

#[test]
fn node_depends_only_on_the_core_crate_and_the_seven_given_packages() {
    let allowed = ["kvstore-core", "mio", "slab", "byteorder", "clap", "log", "env_logger", "rand"];
    let (_, rest) = include_str!("../../Cargo.toml").split_once("[dependencies]\n").unwrap();
    for line in rest.lines().take_while(|line| !line.is_empty()) {
        assert!(allowed.contains(&line.trim_end_matches(".workspace = true")), "{line}");
    }
}
