//! Keeps the generated parts of the docs the same as the code.

use std::fs::File;
use std::io::{Read, Seek, Write};
use std::path::Path;

/// Compares `text` with the lines between `<!-- generated: NAME -->` and `<!-- end -->` in a page.
/// If `UPDATE_GOLDEN` is set, replaces those lines instead.
///
/// # Panics
/// Panics if the lines differ, or if the page lacks a marker.
pub fn check_generated(page_from_root: &str, name: &str, text: &str) {
    let is_update = std::env::var_os("UPDATE_GOLDEN").is_some();
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(page_from_root);
    let mut file = File::options().read(true).write(is_update).open(path).expect(page_from_root);
    // Another test may be rewriting another part of the same page.
    file.lock().expect("a lock on the page");
    let mut page = String::new();
    file.read_to_string(&mut page).expect("a readable page");

    let opening = format!("<!-- generated: {name} -->\n");
    let parts = page.split_once(&opening).and_then(|(before, rest)| {
        rest.split_once("<!-- end -->").map(|(listed, after)| (before, listed, after))
    });
    let (before, listed, after) =
        parts.unwrap_or_else(|| panic!("{page_from_root} lacks the markers of {name:?}"));
    let text = text.trim();
    if listed.trim() != text {
        assert!(
            is_update,
            "{page_from_root} is out of date. Run this test with UPDATE_GOLDEN=1 to write:\n{text}"
        );
        // Without the empty line, some renderers take the closing marker for a row of the table.
        let page = format!("{before}{opening}{text}\n\n<!-- end -->{after}");
        file.set_len(0).and_then(|()| file.rewind()).expect("a writable page");
        file.write_all(page.as_bytes()).expect("a writable page");
    }
}
