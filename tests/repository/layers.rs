//! Checks the imports in `src`: layers import only from lower layers, sibling folders do not import each
//! other in a cycle, and I/O stays in a few modules so that the simulator can replace it.
//!
//! The check reads paths from the text of each file, in `use` declarations and elsewhere. It skips unit
//! tests, and it does not follow glob imports or `as` renames. `clippy.toml` has the other rules for
//! determinism.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::iter::Peekable;
use std::path::Path;

/// Each top-level module, and the other top-level modules that it may import.
const LAYERS: &[(&str, &str)] = &[
    ("histogram", ""),
    ("time", ""),
    ("types", ""),
    ("worker", ""),
    ("timer_wheel", "time types"),
    ("tls", "types"),
    ("wire", "time types"),
    ("http1", "wire"),
    ("kv", "wire timer_wheel time types"),
    ("net", "wire timer_wheel tls time types worker"),
    ("raft", "wire timer_wheel time types"),
    ("storage", "wire timer_wheel time types worker"),
    ("replica", "kv raft storage wire timer_wheel histogram time types"),
    ("client", "net wire tls time types"),
    ("server", "replica http1 kv net raft storage wire timer_wheel tls histogram time types worker"),
    ("terminal", "client wire"),
    ("local_cluster", "client wire tls time types"),
];

/// Each source of I/O or real time, and the paths in `src` that may use it. The binaries may use all of them.
const IO: &[(&str, &str)] = &[
    (
        "std::fs",
        "local_cluster/ storage/disk/ tls/credential.rs server/startup/ server/metrics/process.rs terminal/generate.rs",
    ),
    ("std::net", "local_cluster/ net/ server/ client/driver/ wire/address.rs types/account.rs"),
    (
        "std::thread",
        "local_cluster/ worker.rs storage/disk/ tls/credential/source.rs client/driver/ client/shared/ terminal/",
    ),
    (
        "crate::time::Clock",
        "server/mod.rs server/startup/ client/driver/ client/shared/ client/nonblocking.rs",
    ),
    (
        "mio",
        "net/tcp.rs server/mod.rs server/startup/ client/driver/ client/shared/polling.rs client/nonblocking.rs",
    ),
    ("socket2", "local_cluster/ net/tcp.rs"),
    ("rustls", "tls/"),
];

/// A path that a source file mentions.
struct Import {
    /// The file, relative to `src`.
    file: String,
    /// The absolute path, such as `crate::net::Stream` or `std::fs`.
    target: String,
}

/// Returns whether `path` is `prefix` or lies inside it.
fn is_within(path: &str, prefix: &str) -> bool {
    path.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
}

/// Returns the module that `file` defines. Each binary counts as a module below `crate::bin`.
fn module_of(file: &str) -> String {
    let path = format!("crate::{}", file.trim_end_matches(".rs").replace('/', "::"));
    path.trim_end_matches("::mod").trim_end_matches("::main").to_owned()
}

/// Reads one path or `use` tree, such as `a::{b, c::d}`, and appends each path in it to `paths`.
fn parse_tree<'a>(
    tokens: &mut Peekable<impl Iterator<Item = &'a str>>,
    prefix: &str,
    paths: &mut Vec<String>,
) {
    let Some(token) = tokens.next() else { return };
    if token == "{" && !prefix.is_empty() {
        while tokens.peek().is_some() && tokens.next_if_eq(&"}").is_none() {
            if tokens.next_if_eq(&",").is_none() {
                parse_tree(tokens, prefix, paths);
            }
        }
    } else if tokens.next_if_eq(&"::").is_some() {
        parse_tree(tokens, &format!("{prefix}{token}::"), paths);
    } else if !prefix.is_empty() {
        paths.push(format!("{prefix}{token}").trim_end_matches("::self").to_owned());
    }
}

/// Returns the paths in `text`, except those in comments and in the inline test module.
fn paths_in(text: &str) -> Vec<String> {
    let lines = text.lines().take_while(|line| !line.ends_with("mod tests {"));
    let mut spaced = String::new();
    for code in lines.map(|line| line.split_once("//").map_or(line, |(code, _)| code)) {
        for c in code.chars().chain([' ']) {
            if c.is_alphanumeric() || c == '_' { spaced.push(c) } else { spaced.extend([' ', c, ' ']) }
        }
    }
    let spaced = spaced.replace(":  :", "::");
    let (mut tokens, mut paths) = (spaced.split_whitespace().peekable(), Vec::new());
    while tokens.peek().is_some() {
        parse_tree(&mut tokens, "", &mut paths);
    }
    paths
}

/// Returns the imports of all `files`, each given by its path and its text.
fn imports(files: &[(String, String)]) -> Vec<Import> {
    let modules: BTreeSet<String> = files.iter().map(|(file, _)| module_of(file)).collect();
    let mut imports = Vec::new();
    for (file, text) in files {
        let module = module_of(file);
        let module: Vec<&str> = module.split("::").collect();
        for path in paths_in(text) {
            let path: Vec<&str> = path.split("::").collect();
            let supers = path.iter().take_while(|segment| **segment == "super").count();
            let (base, rest) = match path[0] {
                "crate" if file.starts_with("bin/") => (&module[..3], &path[1..]),
                "kvstore" => (&module[..1], &path[1..]),
                "self" => (&module[..], &path[1..]),
                "super" => (&module[..module.len() - supers], &path[supers..]),
                child if modules.contains(&format!("{}::{child}", module.join("::"))) => {
                    (&module[..], &path[..])
                }
                _ => (&module[..0], &path[..]),
            };
            imports.push(Import { file: file.clone(), target: [base, rest].concat().join("::") });
        }
    }
    imports
}

/// Returns the imports that break [`LAYERS`] or [`IO`].
fn forbidden(imports: &[Import]) -> BTreeSet<String> {
    let is_forbidden = |Import { file, target }: &&Import| {
        let imported = target.strip_prefix("crate::").and_then(|path| path.split("::").next());
        let layer = file.split(['/', '.']).next().unwrap_or_default();
        if layer == "bin" {
            let is_server_only =
                imported.is_some_and(|name| ["server", "replica", "raft", "kv"].contains(&name));
            // `backup --keep` must load a backup with the same code as a node, to prove that a node can.
            let verifies_backup = file == "bin/kv_client/backup/retention.rs"
                && ["crate::kv::SessionLimits", "crate::kv::SnapshotReader"].contains(&target.as_str());
            return file.starts_with("bin/kv_client/") && is_server_only && !verifies_backup;
        }
        let lower = LAYERS.iter().find(|(name, _)| *name == layer).map_or("", |(_, lower)| lower);
        let is_in = |homes: &str| homes.split(' ').any(|home| file.starts_with(home));
        imported.is_some_and(|name| name != layer && !lower.split(' ').any(|lower| lower == name))
            || IO.iter().any(|(io, homes)| is_within(target, io) && !is_in(homes))
    };
    imports
        .iter()
        .filter(is_forbidden)
        .map(|Import { file, target }| format!("{file} uses {target}"))
        .collect()
}

/// Returns the imports that are part of a cycle between sibling folders.
///
/// A folder may use what its parent's `mod.rs` defines. If the parent only re-exports the name, the import
/// counts as one from the folder that the name comes from.
fn cycles(imports: &[Import]) -> BTreeSet<String> {
    let folders: BTreeSet<String> =
        imports.iter().filter_map(|import| Some(module_of(import.file.rsplit_once('/')?.0))).collect();
    let mut reexports = BTreeMap::new();
    for Import { file, target } in imports {
        let (module, name) = (module_of(file), target.rsplit("::").next().unwrap_or_default());
        if is_within(target, &module) {
            reexports.entry(format!("{module}::{name}")).or_insert(target);
        }
    }
    let mut edges = BTreeMap::new();
    for Import { file, target } in imports {
        let reexported = reexports.iter().find(|(name, _)| is_within(target, name));
        let (from, to) = (module_of(file), reexported.map_or(target, |(_, origin)| origin));
        // The outermost folder that contains one end of the import but not the other.
        let side = |this: &str, other: &str| {
            folders.iter().find(|folder| is_within(this, folder) && !is_within(other, folder))
        };
        if let (Some(from), Some(to)) = (side(&from, to), side(to, &from)) {
            edges.entry((from, to)).or_insert_with(|| format!("{file} uses {target}"));
        }
    }
    let reaches = |start, goal| {
        let (mut seen, mut stack) = (BTreeSet::new(), vec![start]);
        while let Some(folder) = stack.pop() {
            stack.extend(
                edges.keys().filter(|(from, to)| *from == folder && seen.insert(*to)).map(|edge| edge.1),
            );
        }
        seen.contains(goal)
    };
    edges.iter().filter(|((from, to), _)| reaches(*to, *from)).map(|(_, import)| import.clone()).collect()
}

/// Returns the path and text of each Rust file below `src/{folder}`, except unit tests.
pub(crate) fn sources(folder: &Path) -> Vec<(String, String)> {
    let mut files = Vec::new();
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("src").join(folder);
    for entry in fs::read_dir(directory).expect("a readable directory") {
        let entry = entry.expect("a readable entry");
        let path = folder.join(entry.file_name());
        let name = path.display().to_string();
        if name.trim_end_matches(".rs").ends_with("tests") {
            continue;
        } else if entry.path().is_dir() {
            files.extend(sources(&path));
        } else if name.ends_with(".rs") {
            files.push((name, fs::read_to_string(entry.path()).expect("a readable file")));
        }
    }
    files
}

#[test]
fn imports_respect_the_layers() {
    let imports = imports(&sources(Path::new("")));
    assert!(imports.iter().any(|import| import.target == "crate::net::Stream"), "the sources were not found");
    let found = forbidden(&imports);
    assert!(found.is_empty(), "move the code to a higher layer, or pass in what it needs: {found:#?}");
}

#[test]
fn sibling_folders_have_no_import_cycles() {
    let found = cycles(&imports(&sources(Path::new(""))));
    assert!(found.is_empty(), "these imports form a cycle between folders: {found:#?}");
}

#[test]
fn checks_report_violations() {
    let files = [
        (
            "raft/mod.rs",
            "use std::{fmt, fs}; use crate::{types::Term, net::Stream}; // crate::server::Server",
        ),
        ("server/mod.rs", "pub use a::A; pub struct Shared;"),
        ("server/a/mod.rs", "fn run() { super::b::run() }"),
        ("server/b/mod.rs", "use crate::server::c::{self, C};"),
        ("server/c/inner.rs", "use super::super::A;"),
        ("server/d/mod.rs", "use super::{A, Shared};"),
    ];
    let imports = imports(&files.map(|(file, text)| (file.to_owned(), text.to_owned())));
    assert_eq!(
        Vec::from_iter(forbidden(&imports)),
        ["raft/mod.rs uses crate::net::Stream", "raft/mod.rs uses std::fs"]
    );
    let cycle = [
        "server/a/mod.rs uses crate::server::b::run",
        "server/b/mod.rs uses crate::server::c",
        "server/c/inner.rs uses crate::server::A",
    ];
    assert_eq!(Vec::from_iter(cycles(&imports)), cycle);
}
