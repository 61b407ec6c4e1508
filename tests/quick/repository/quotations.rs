//! Checks that the code which the docs quote is the same as in the sources. `UPDATE_GOLDEN=1`
//! rewrites the quotations.
//!
//! A source marks its lines with mdBook's `ANCHOR` and `ANCHOR_END` comments. A page has mdBook's
//! `{{#include FILE:ANCHOR}}` in an HTML comment, and then a block of code with those lines. Without
//! an anchor, it quotes the whole file. The page holds the lines themselves, because only mdBook
//! expands the directive, and most readers see the page on GitHub or in an editor.

use std::path::Path;
use std::{env, fs};

use crate::docs::documents;

const DIRECTIVE: &str = "<!-- {{#include ";
const OPENING: &str = "}} -->\n```";
const CLOSING: &str = "```\n";

/// Returns the lines of `source` inside `anchor`, without their common indentation.
fn anchored(source: &str, anchor: &str) -> Option<String> {
    let (_, rest) = source.split_once(&format!("// ANCHOR: {anchor}\n"))?;
    let (lines, _) = rest.split_once(&format!("// ANCHOR_END: {anchor}\n"))?;
    let (lines, indentation) = lines.rsplit_once('\n')?;
    let unindent = |line: &str| line.trim_prefix(indentation).to_owned() + "\n";
    Some(lines.lines().map(unindent).collect())
}

/// Returns the text of the page at `path`, with the current lines in each quotation.
fn refreshed(path: &Path, text: &str) -> String {
    let mut parts = text.split(&format!("\n{DIRECTIVE}")).map(str::to_owned).collect::<Vec<_>>();
    for part in &mut parts[1..] {
        let (target, rest) = part.split_once(OPENING).expect("a block of code follows");
        let (language, rest) = rest.split_once('\n').expect("the block has lines");
        let (_, rest) = rest.split_once(CLOSING).expect("the block ends");
        let (file, anchor) = target.split_once(':').unzip();
        let source = fs::read_to_string(path.with_file_name(file.unwrap_or(target))).expect(target);
        let lines = match anchor {
            Some(anchor) => anchored(&source, anchor).unwrap_or_else(|| panic!("no {target}")),
            None => source,
        };
        *part = [target, OPENING, language, "\n", &lines, CLOSING, rest].concat();
    }
    parts.join(&format!("\n{DIRECTIVE}"))
}

#[test]
fn quoted_code_is_the_same_as_in_the_sources() {
    let documents = documents();
    assert!(documents.iter().any(|(_, text)| text.contains(DIRECTIVE)), "no quotation was found");
    for (path, text) in documents {
        let current = refreshed(&path, &text);
        if current != text {
            assert!(
                env::var_os("UPDATE_GOLDEN").is_some(),
                "{} quotes code that has changed. Run this test with UPDATE_GOLDEN=1, and check \
                 that the text around the quotation is still true.",
                path.display()
            );
            fs::write(path, current).expect("writable");
        }
    }
}
