//! Checks that each promise in the docs has a test, and that each promise that a test names exists.
//!
//! A promise is a `###` heading in one of [`PAGES`]. A test names it with a line in its doc comment,
//! such as `/// Promise: Durability.` One of Raft's scripts uses `#` instead of `///`.
//! `.ci/select-tests` derives the gate's slow tests from these lines.

use std::collections::BTreeSet;
use std::fs;

use crate::docs::{files_below, root};

const PAGES: [&str; 3] = ["docs/guarantees.md", "SECURITY.md", "etcd/docs/guarantees.md"];

#[test]
fn each_promise_has_a_test_and_each_named_promise_exists() {
    let pages = PAGES.map(|page| fs::read_to_string(root().join(page)).expect("readable")).concat();
    let promises: BTreeSet<&str> =
        pages.lines().filter_map(|line| line.strip_prefix("### ")).collect();
    let mut untested = promises.clone();
    let mut paths = Vec::new();
    files_below(root(), ".rs", &mut paths);
    files_below(&root().join("crates/raft/src/testscripts"), "", &mut paths);
    for path in paths {
        let is_script = path.extension().is_none();
        let prefix = if is_script { "# Promise: " } else { "/// Promise: " };
        let source = fs::read_to_string(&path).expect("readable");
        let mut lines = source.lines().map(str::trim);
        while let Some(line) = lines.next() {
            let Some(name) = line.strip_prefix(prefix) else { continue };
            let name = name.trim_end_matches('.');
            let file = path.display();
            assert!(promises.contains(name), "{file} names the unknown promise {name:?}");
            let mut attributes = lines.clone().take_while(|line| line.starts_with(['/', '#']));
            let is_on_test = is_script || attributes.any(|line| line == "#[test]");
            assert!(is_on_test, "{file}: {name:?} is not on a test");
            untested.remove(name);
        }
    }
    assert!(untested.is_empty(), "no test has the line `/// Promise: NAME.` for {untested:?}");
}
