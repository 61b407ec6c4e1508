//! Checks that the types of the client's stable API can grow, and that they expose no internal
//! type.
//!
//! The protocol's types need not be able to grow, because the node must match them exhaustively.
//!
//! The check reads the text of the sources, and relies on rustfmt's layout.

use std::collections::BTreeSet;
use std::path::Path;

use crate::layers::sources;

/// The types and variants that callers may build and match exhaustively, each with the reason.
const COMPLETE: &[(&str, &str)] = &[
    ("WriteId", "the protocol identifies a write by these two fields"),
    ("CredentialFiles", "TLS has these four kinds of file"),
    ("Comparison", "a value matches or it does not"),
];

/// A declaration with its attributes, and without comments.
struct Item<'a> {
    attributes: String,
    head: &'a str,
    body: Vec<&'a str>,
}

/// Returns the items that start in the first column of `lines`.
fn items<'a>(lines: impl IntoIterator<Item = &'a str>) -> Vec<Item<'a>> {
    let mut items = Vec::<Item<'a>>::new();
    let mut attributes = String::new();
    for line in lines.into_iter().filter(|line| !line.is_empty() && !line.trim().starts_with("//"))
    {
        if line.starts_with('#') {
            attributes += line;
        } else if line.starts_with(char::is_alphabetic) {
            items.push(Item {
                attributes: std::mem::take(&mut attributes),
                head: line,
                body: Vec::new(),
            });
        } else if let Some(item) = items.last_mut().filter(|_| attributes.is_empty()) {
            item.body.push(line.strip_prefix("    ").unwrap_or(line));
        }
    }
    items
}

/// Returns the capitalised names in `text`.
fn names(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_')
        .filter(|word| word.starts_with(char::is_uppercase))
}

impl Item<'_> {
    fn name(&self) -> &str {
        names(self.head).find(|name| name.len() > 1).unwrap_or_default()
    }

    fn is_type(&self) -> bool {
        self.head.starts_with("pub struct ") || self.head.starts_with("pub enum ")
    }

    fn text(&self) -> String {
        [self.head, &self.body.join(" ")].join(" ")
    }
}

/// Returns what is wrong with the types that `exports` re-exports from `code` and `protocol`.
fn violations(exports: &str, code: &str, protocol: &str) -> Vec<String> {
    let exports = items(exports.lines());
    let mut all = items(code.lines());
    // A type of the client hides a type of the protocol that has the same name.
    let is_visible =
        |item: &Item<'_>| !all.iter().any(|own| own.is_type() && own.name() == item.name());
    let [protocol, visible] =
        [(); 2].map(|()| Vec::from_iter(items(protocol.lines()).into_iter().filter(is_visible)));
    all.extend(visible);
    let exports: String =
        exports.iter().filter(|item| item.head.starts_with("pub use")).map(Item::text).collect();
    let public: BTreeSet<&str> = names(&exports).collect();
    let is_internal = |name: &&str| {
        !public.contains(name) && all.iter().any(|item| item.is_type() && item.name() == *name)
    };
    let is_complete = |name: &str| COMPLETE.iter().any(|(each, _)| *each == name);
    let is_protocol =
        |name: &str| protocol.iter().any(|item| item.is_type() && item.name() == name);
    let mut found = Vec::new();
    for item in all.iter().filter(|item| public.contains(item.name())) {
        let name = item.name();
        let members = items(item.body.iter().copied());
        let is_enum = item.head.starts_with("pub enum ");
        let is_newtype_private = item.head.ends_with(");") && !item.head.contains("(pub ");
        let has_private_field = is_newtype_private
            || !is_enum && members.iter().any(|field| !field.head.starts_with("pub "));
        let can_grow = has_private_field || item.attributes.contains("non_exhaustive");
        if item.is_type() && !can_grow && !is_complete(name) && !is_protocol(name) {
            found.push(format!("{name} cannot grow"));
        }
        for member in members.iter().filter(|member| is_enum || member.head.starts_with("pub ")) {
            let is_fixed = is_enum
                && member.head.contains('{')
                && !member.attributes.contains("non_exhaustive");
            if is_fixed && !is_protocol(name) {
                found.push(format!("{name}::{} cannot grow", member.name()));
            }
            let text = member.text();
            let signature =
                text.split_once('{').filter(|_| !is_enum).map_or(&*text, |(head, _)| head);
            let exposed = names(signature).skip(usize::from(is_enum)).filter(is_internal);
            found.extend(exposed.map(|internal| format!("{name} exposes {internal}")));
        }
    }
    found
}

/// The root of the client's crate, whose re-exports are the stable API.
const EXPORTS: &str = include_str!("../../../crates/client/src/lib.rs");

fn code_in(folders: &[&str]) -> String {
    folders.iter().flat_map(|folder| sources(Path::new(folder))).map(|(_, text)| text).collect()
}

#[test]
fn documented_types_can_grow_and_expose_no_internal_type() {
    let code = code_in(&["crates/client/src", "crates/tls/src"]);
    let protocol =
        code_in(&["crates/core/src/types", "crates/core/src/wire", "crates/protocol/src"]);
    let mut found = violations(EXPORTS, &code, &protocol);
    // The documentation of `Credential` says that the methods with these types are not stable.
    let unstable =
        ["Certificate", "Policy", "Role", "Tls"].map(|name| format!("Credential exposes {name}"));
    found.retain(|violation| !unstable.contains(violation));
    assert_eq!(found, [""; 0], "add #[non_exhaustive], or move the item to the module `unstable`");
    let exhaustive = code.replace("#[non_exhaustive]", "");
    assert!(violations(EXPORTS, &exhaustive, &protocol).contains(&"Error cannot grow".into()));
}

#[test]
fn stable_api_omits_the_format_of_the_log_and_hides_nothing() {
    assert_eq!(names(EXPORTS).find(|name| ["Operation", "Outcome"].contains(name)), None);
    assert!(
        !code_in(&["crates/client/src", "crates/net/src", "crates/tls/src"])
            .contains("doc(hidden)")
    );
}

#[test]
fn check_reports_violations() {
    let code = "pub struct Wire(u8);
pub struct Open {
    pub wire: Wire,
}
#[non_exhaustive]
pub enum Choice {
    One {
        n: u8,
    },
}
impl Choice {
    pub fn shown() -> Wire {}
    pub(crate) fn hidden() -> Wire {}
}";
    assert_eq!(
        violations(
            "pub use a::{Choice, Open, Tag};\nuse a::Wire;",
            code,
            "pub struct Tag(pub u8);"
        ),
        ["Open cannot grow", "Open exposes Wire", "Choice::One cannot grow", "Choice exposes Wire"]
    );
}
