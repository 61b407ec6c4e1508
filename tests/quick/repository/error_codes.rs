//! Generates the table of error codes in `docs/reference/cli.md` from the functions that name them.

use std::collections::BTreeSet;

use kvstore_testkit::docs::check_generated;

const CLIENT: &str = include_str!("../../../crates/client/src/core/error.rs");
const COMMANDS: &str = include_str!("../../../crates/commands/src/output/mod.rs");

/// Returns the string literals in the function `name`, whose body must be one `match`.
fn literals(source: &'static str, name: &str) -> BTreeSet<&'static str> {
    let (_, rest) = source.split_once(&format!("fn {name}(")).expect(name);
    let (body, _) = rest.split_once("\n    }\n").expect("the end of the body");
    body.split('"').skip(1).step_by(2).collect()
}

fn listed(codes: &BTreeSet<&str>) -> String {
    Vec::from_iter(codes.iter().map(|code| format!("`{code}`"))).join(", ")
}

#[test]
fn reference_lists_each_error_code() {
    let shared = &literals(CLIENT, "code") | &literals(CLIENT, "auth_code");
    let further = &literals(COMMANDS, "status_and_code") - &shared;
    let table = format!(
        "| From | Codes |\n|---|---|\n| every client | {} |\n| only `kv_client` | {} |",
        listed(&shared),
        listed(&further)
    );
    check_generated("docs/reference/cli.md", "error-codes", &table);
}
