//! Limits the size of the product, so that a student can still read it.
//!
//! The size is the number of Rust tokens outside comments and tests, so neither short names nor
//! dense lines reduce it. If a change does not fit, delete code that is no longer worth its size.
//! Raise the limit only if that fails, and give the reason in the commit message. This command
//! shows the counts:
//!
//!     cargo test --test repository size:: -- --nocapture

use std::fs;
use std::path::{Path, PathBuf};

use proc_macro2::{Delimiter, Spacing, TokenStream, TokenTree};

use crate::docs::root;
use crate::layers::sources;

/// The number of tokens at commit ba2065bd. Count that commit again if the way of counting changes.
const BASELINE: usize = 662_278;
/// The maximum number of tokens, which is 96 % of the baseline.
const LIMIT: usize = BASELINE * 96 / 100;

/// The attributes that mark code for tests, without their spaces.
pub(crate) const TEST_ATTRIBUTES: [&str; 2] =
    ["cfg(test)", r#"cfg(any(test,feature="test-util"))"#];
/// The keywords of items and statements, which do not end at a comma as a field or a match arm
/// does.
const ITEM_KEYWORDS: [&str; 9] =
    ["const", "enum", "fn", "impl", "let", "static", "struct", "trait", "type"];
/// The tokens that consist of several punctuation characters, which `proc_macro2` returns one by
/// one.
const LONG_OPERATORS: &str =
    "<<= >>= ..= :: -> => == != <= >= && || += -= *= /= %= ^= &= |= << >> ..";

/// Counts the tokens of the Rust source `text`, without comments and tests.
fn tokens_in(text: &str) -> usize {
    count(text.parse().expect("valid Rust tokens"))
}

fn count(stream: TokenStream) -> usize {
    let trees: Vec<TokenTree> = stream.into_iter().collect();
    let mut rest = trees.as_slice();
    let mut total = 0;
    while let [first, after_first @ ..] = rest {
        rest = match (split_attribute(rest), first) {
            // The lexer drops ordinary comments, and turns doc comments into attributes.
            (Some((attribute, after)), _) if attribute.starts_with("doc=") => after,
            (Some((attribute, after)), _) if TEST_ATTRIBUTES.contains(&&*attribute) => {
                skip_item(after)
            }
            // rustfmt adds a trailing comma when it breaks a line, which must cost nothing.
            _ if is_punctuation(first, ',') && after_first.is_empty() => after_first,
            (_, TokenTree::Group(group)) => {
                total += 2 + count(group.stream());
                after_first
            }
            _ => {
                total += 1;
                skip_token(rest)
            }
        };
    }
    total
}

fn is_punctuation(tree: &TokenTree, character: char) -> bool {
    matches!(tree, TokenTree::Punct(punct) if punct.as_char() == character)
}

/// If `trees` start with an attribute, returns its text without spaces, and the trees after it.
pub(crate) fn split_attribute(trees: &[TokenTree]) -> Option<(String, &[TokenTree])> {
    match trees {
        [hash, TokenTree::Group(group), after @ ..]
        | [hash, TokenTree::Punct(_), TokenTree::Group(group), after @ ..]
            if is_punctuation(hash, '#') =>
        {
            Some((group.stream().to_string().replace(' ', ""), after))
        }
        _ => None,
    }
}

/// Returns the trees after the first token. A lifetime or a long operator is one token, but several
/// trees.
fn skip_token(trees: &[TokenTree]) -> &[TokenTree] {
    if is_punctuation(&trees[0], '\'') {
        return &trees[2..];
    }
    let mut adjacent = String::new();
    for tree in trees {
        let TokenTree::Punct(punct) = tree else { break };
        adjacent.push(punct.as_char());
        if punct.spacing() == Spacing::Alone {
            break;
        }
    }
    let operator = LONG_OPERATORS.split(' ').find(|operator| adjacent.starts_with(operator));
    &trees[operator.map_or(1, str::len)..]
}

/// Returns the trees after the first item, statement, field or match arm.
pub(crate) fn skip_item(mut trees: &[TokenTree]) -> &[TokenTree] {
    let mut ends_at_comma = true;
    while let [tree, after @ ..] = trees {
        trees = after;
        let is_last = match tree {
            TokenTree::Ident(word) if ITEM_KEYWORDS.iter().any(|keyword| word == keyword) => {
                ends_at_comma = false;
                false
            }
            TokenTree::Group(group) if group.delimiter() == Delimiter::Brace => !after
                .first()
                .is_some_and(|next| is_punctuation(next, ';') || is_punctuation(next, ',')),
            _ => is_punctuation(tree, ';') || (ends_at_comma && is_punctuation(tree, ',')),
        };
        if is_last {
            break;
        }
    }
    trees
}

/// Returns the source folder of each crate except the testkit.
fn product_folders() -> Vec<PathBuf> {
    let mut folders = vec![PathBuf::from("src")];
    for entry in fs::read_dir(root().join("crates")).unwrap() {
        let entry = entry.unwrap();
        if entry.path().is_dir() && entry.file_name() != "testkit" {
            folders.push(Path::new("crates").join(entry.file_name()).join("src"));
        }
    }
    folders.sort();
    folders
}

#[test]
fn product_is_within_its_limit_on_tokens() {
    let mut total = 0;
    for folder in product_folders() {
        let tokens: usize = sources(&folder).iter().map(|(_, text)| tokens_in(text)).sum();
        println!("{:<20} {tokens:>7} tokens", folder.display());
        total += tokens;
    }
    let percent = 100.0 * total as f64 / BASELINE as f64;
    println!("{:<20} {total:>7} tokens, {percent:.2} % of the baseline", "total");
    assert!(total <= LIMIT, "the product has {total} tokens, but the limit is {LIMIT}");
}

#[test]
fn operators_lifetimes_and_literals_are_one_token_each() {
    assert_eq!(tokens_in("a::b(0..=9)?;"), 10);
    assert_eq!(tokens_in("&'a str"), 3);
    assert_eq!(tokens_in(r#"'{' "http://host /* #[cfg(test)] }""#), 2);
}

#[test]
fn comments_long_names_and_line_breaks_are_free() {
    let readable = "//! A module.
        /// A function.
        fn add(
            first: u8, // A comment.
            second: u8, /* Another /* nested */ one. */
        ) {}";
    assert_eq!(tokens_in(readable), tokens_in("fn f(a:u8,b:u8){}"));
}

#[test]
fn code_for_tests_is_free_but_the_code_after_it_counts() {
    for for_tests in [
        "mod tests;",
        "mod tests { fn helper() {} }",
        "use a::{b, c};",
        "#[must_use] pub(crate) fn helper<A, B>() -> Result<A, B> { work(); }",
        "field: u8,",
        "Variant { field: u8 },",
    ] {
        assert_eq!(tokens_in(&format!("{{ #[cfg(test)] {for_tests} counted }}")), 3, "{for_tests}");
    }
    assert_eq!(tokens_in("#[cfg(not(test))] mod counted;"), 13);
}
