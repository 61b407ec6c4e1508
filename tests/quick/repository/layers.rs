//! Checks what the compiler does not: the dependencies between crates, the layers inside a crate,
//! that sibling folders (in some crates, also sibling files) do not import each other in a cycle,
//! and that I/O stays in a few modules so that the simulator can replace it.
//!
//! The check reads paths from the text of each file, in `use` declarations and elsewhere. It skips
//! unit tests, and it does not follow glob imports or `as` renames. `.clippy.toml` has the other
//! rules for determinism.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::iter::Peekable;
use std::path::Path;

use serde_json::Value;

use crate::docs::{packages, root};

/// Each crate, and the others that it may depend on. Its tests may also use [`TEST_HELPERS`]. The
/// crates before the gateway are the libraries of `kvstore` and `kv_client`.
const CRATES: &[(&str, &str)] = &[
    ("core", ""),
    ("timer-wheel", "core"),
    ("wire", "core"),
    // Only the node may use Raft.
    ("raft", "core wire"),
    ("protocol", "core wire"),
    ("tls", "core"),
    ("process", "core"),
    ("net", "core wire tls"),
    ("http", "protocol"),
    ("files", ""),
    ("storage", "core wire protocol files"),
    ("store", "core wire protocol"),
    ("client", "core wire protocol tls net files"),
    ("cli", "core protocol tls process client"),
    ("local-cluster", "core wire protocol client"),
    // The commands must not depend on the node or the store.
    ("commands", "core wire protocol tls process net http client cli"),
    ("demo", "core wire protocol process http client cli local-cluster"),
    ("gateway", "core wire timer-wheel protocol tls process net http client cli etcd-api"),
    ("etcd-api", ""),
    (
        "etcd",
        "core wire protocol tls process net http storage store client cli etcd-api gateway node",
    ),
    ("test-cluster", "wire protocol net client local-cluster node"),
    ("primary", "client node"),
    ("python", "wire protocol node test-cluster"),
    ("linearizability", ""),
    ("course", "linearizability"),
    ("course-store", ""),
    ("testkit", "core protocol tls net storage client local-cluster linearizability"),
    ("etcd-testkit", "core protocol tls net client local-cluster testkit etcd-api"),
    ("deploy-tests", "protocol client testkit"),
    ("same-features", ""),
];

/// The crates that every crate may have as a dev-dependency.
const TEST_HELPERS: &[&str] = &[
    "testkit",
    "etcd-testkit",
    "deploy-tests",
    "local-cluster",
    "test-cluster",
    "node",
    "same-features",
];

/// The packages that [`CRATES`] does not restrict: the node, and those that only test or measure.
const UNRESTRICTED: &[&str] = &[
    "node",
    "component-tests",
    "simulator",
    "gateway-simulation",
    "latency-benches",
    "etcd-benches",
];

/// The modules that are layers inside their crate, and the parts of kvstore that each may import.
const LAYERS: &[(&str, &str)] = &[
    ("kvstore_core::time", ""),
    ("kvstore_core::types", "kvstore_core::time"),
    ("kvstore_core::worker", ""),
    ("kvstore_core::queue", ""),
    ("kvstore_timer_wheel", "kvstore_core::time kvstore_core::types"),
    ("kvstore_wire", "kvstore_core::time kvstore_core::types"),
    ("kvstore_raft", "kvstore_wire kvstore_core::time kvstore_core::types"),
    ("kvstore_tls", "kvstore_core::types kvstore_core::worker"),
    (
        "kvstore_storage",
        "kvstore_files kvstore_protocol kvstore_wire kvstore_core::time kvstore_core::types \
         kvstore_core::worker",
    ),
    ("kvstore_store", "kvstore_protocol kvstore_wire kvstore_core::time kvstore_core::types"),
    ("kvstore::verdict", "kvstore_protocol"),
    (
        "kvstore::replica",
        "kvstore::verdict kvstore_core kvstore_wire kvstore_timer_wheel kvstore_raft kvstore_protocol \
         kvstore_storage kvstore_store kvstore_process::histogram kvstore_process::slow_log \
         kvstore_process::LineLimit",
    ),
    (
        "kvstore::server",
        "kvstore::verdict kvstore::replica kvstore_core kvstore_wire kvstore_timer_wheel kvstore_raft \
         kvstore_protocol kvstore_tls kvstore_net kvstore_http \
         kvstore_storage kvstore_store kvstore_process kvstore_cli",
    ),
    (
        "kvstore::bin::kv_client",
        "kvstore_commands kvstore_client kvstore_tls kvstore_process kvstore_cli",
    ),
];

/// The folder of each crate in `etcd/` that is shipped, and the name of its library.
const ETCD_CRATES: &[(&str, &str)] = &[
    ("etcd/api/src", "kvstore_etcd_api"),
    ("etcd/gateway/src", "kv_gateway"),
    ("etcd/kv_etcd/src", "kv_etcd"),
];

/// The modules in which no siblings may form an import cycle at any depth, whether they are files
/// or folders. Elsewhere, only cycles between folders are forbidden.
const WITHOUT_FILE_CYCLES: &[&str] = &[
    "kvstore",
    "kvstore_cli",
    "kvstore_client",
    "kvstore_commands",
    "kvstore_etcd_api",
    "kv_gateway",
    "kv_etcd",
];

/// The folders of the programs, which the simulator never runs.
const PROGRAMS: [&str; 3] = ["src/bin/", "crates/commands/", "crates/demo/"];

/// Each source of I/O or real time, and parts of the paths that may use it. [`PROGRAMS`] may use
/// all of them.
const IO: &[(&str, &str)] = &[
    (
        "std::fs",
        "local-cluster/ storage/src/disk/ tls/src/reload.rs server/startup/ src/etcd_layout.rs \
         process/src/resources.rs process/src/memory_limit.rs cli/src/generate.rs \
         net/src/owner.rs cli/src/text_file.rs src/embed/certificates.rs src/restore/ \
         crates/files/",
    ),
    (
        "std::net",
        "local-cluster/ crates/net/ server/ client/src/driver/ protocol/src/address.rs crates/tls/ \
         types/account.rs wire/src/layout.rs protocol/src/client/ store/src/lease/ \
         src/embed/open.rs client/src/shared/local_node.rs",
    ),
    (
        "std::thread",
        "local-cluster/ test-cluster/ core/src/worker/ storage/src/disk/ src/embed/ client/src/driver/ \
         client/src/shared/ crates/cli/ crates/process/",
    ),
    (
        "kvstore_core::time::Clock",
        "src/embed/ server/event_loop.rs server/handle.rs server/startup/ client/src/driver/ client/src/shared/ \
         client/src/nonblocking.rs src/restore/",
    ),
    (
        "mio",
        "crates/net/ server/event_loop.rs server/startup/ client/src/driver/ \
         client/src/shared/polling.rs client/src/nonblocking.rs server/event_loop/",
    ),
    ("socket2", "local-cluster/ net/src/tcp.rs net/src/owner.rs net/src/netlink.rs"),
    ("rustls", "crates/tls/"),
];

/// A path that a source file mentions.
struct Import {
    /// The file, relative to the root of the repository.
    file: String,
    /// The absolute path, such as `kvstore_net::Stream` or `std::fs`.
    target: String,
}

/// Returns whether `path` is `prefix` or lies inside it.
fn is_within(path: &str, prefix: &str) -> bool {
    path.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
}

/// Returns each path that `path` lies within, from its crate to `path` itself.
fn prefixes(path: &str) -> impl Iterator<Item = &str> {
    path.match_indices("::").map(|(end, _)| &path[..end]).chain([path])
}

/// Returns the module that `file` defines. Each binary counts as a module below `kvstore::bin`.
fn module_of(file: &str) -> String {
    let etcd_crate = ETCD_CRATES.iter().find(|(folder, _)| file.starts_with(folder));
    let path = if let Some((folder, name)) = etcd_crate {
        file.replacen(folder, name, 1)
    } else if let Some(path) = file.strip_prefix("crates/") {
        format!("kvstore_{}", path.replacen("/src", "", 1).replace('-', "_"))
    } else {
        file.replacen("src", "kvstore", 1)
    };
    let path = path.trim_end_matches(".rs").replace('/', "::");
    path.trim_end_matches("::mod").trim_end_matches("::main").trim_end_matches("::lib").to_owned()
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
            if c.is_alphanumeric() || c == '_' {
                spaced.push(c)
            } else {
                spaced.extend([' ', c, ' '])
            }
        }
    }
    let spaced = spaced.replace(":  :", "::");
    let mut tokens = spaced.split_whitespace().peekable();
    let mut paths = Vec::new();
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
                "crate" if file.starts_with("src/bin/") => (&module[..3], &path[1..]),
                "crate" => (&module[..1], &path[1..]),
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
        let module = module_of(file);
        let breaks_layer = |(layer, lower): &(&str, &str)| {
            is_within(&module, layer)
                && !lower.split(' ').chain([*layer]).any(|allowed| is_within(target, allowed))
        };
        let is_in = |homes: &str| homes.split(' ').chain(PROGRAMS).any(|home| file.contains(home));
        target.starts_with("kvstore") && LAYERS.iter().any(breaks_layer)
            || IO.iter().any(|(io, homes)| is_within(target, io) && !is_in(homes))
    };
    imports
        .iter()
        .filter(is_forbidden)
        .map(|Import { file, target }| format!("{file} uses {target}"))
        .collect()
}

/// Returns the imports that are part of a cycle between sibling modules. Folders count everywhere,
/// and single files count inside [`WITHOUT_FILE_CYCLES`].
///
/// A module may use what its parent's `mod.rs` defines. If the parent only re-exports the name, the
/// import counts as one from the module that the name comes from.
fn cycles(imports: &[Import]) -> BTreeSet<String> {
    let folders =
        imports.iter().filter_map(|import| Some(module_of(import.file.rsplit_once('/')?.0)));
    let files: BTreeSet<String> = imports.iter().map(|import| module_of(&import.file)).collect();
    let is_strict = |file: &&String| WITHOUT_FILE_CYCLES.iter().any(|it| is_within(file, it));
    let modules: BTreeSet<String> =
        folders.chain(files.iter().filter(is_strict).cloned()).collect();
    let mut reexports = BTreeMap::new();
    for Import { file, target } in imports {
        let module = module_of(file);
        let name = target.rsplit("::").next().unwrap_or_default();
        let alias = format!("{module}::{name}");
        // A module is not a re-export. Treating it as one would hide the cycles inside it.
        if is_within(target, &module) && !files.contains(&alias) {
            reexports.entry(alias).or_insert(target);
        }
    }
    let mut edges = BTreeMap::new();
    for Import { file, target } in imports {
        let from = module_of(file);
        let to = prefixes(target).find_map(|name| reexports.get(name).copied()).unwrap_or(target);
        // The outermost module that contains one end of the import but not the other.
        let side = |this: &str, other: &str| {
            prefixes(this).filter(|it| !is_within(other, it)).find_map(|it| modules.get(it))
        };
        if let (Some(from), Some(to)) = (side(&from, to), side(to, &from)) {
            edges.entry((from, to)).or_insert_with(|| format!("{file} uses {target}"));
        }
    }
    let reaches = |start, goal| {
        let mut seen = BTreeSet::new();
        let mut stack = vec![start];
        while let Some(module) = stack.pop() {
            stack.extend(
                edges
                    .keys()
                    .filter(|(from, to)| *from == module && seen.insert(*to))
                    .map(|edge| edge.1),
            );
        }
        seen.contains(goal)
    };
    edges
        .iter()
        .filter(|((from, to), _)| reaches(*to, *from))
        .map(|(_, import)| import.clone())
        .collect()
}

/// Returns the path and text of each Rust file below `folder`, except unit tests and their helpers.
/// All paths are relative to the root of the repository.
pub(crate) fn sources(folder: &Path) -> Vec<(String, String)> {
    let mut files = Vec::new();
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join(folder);
    for entry in fs::read_dir(directory).expect("a readable directory") {
        let entry = entry.expect("a readable entry");
        let path = folder.join(entry.file_name());
        let name = path.display().to_string();
        if name.trim_end_matches(".rs").ends_with("tests") || name.ends_with("/test_util") {
            continue;
        } else if entry.path().is_dir() {
            files.extend(sources(&path));
        } else if name.ends_with(".rs") {
            files.push((name, fs::read_to_string(entry.path()).expect("a readable file")));
        }
    }
    files
}

/// Returns the sources of `kvstore` and `kv_client`, and of the crates that they depend on.
fn node_and_libraries() -> Vec<(String, String)> {
    let libraries = CRATES
        .iter()
        .take_while(|(name, _)| *name != "gateway")
        .flat_map(|(name, _)| sources(&Path::new("crates").join(name).join("src")));
    libraries.chain(sources(Path::new("src"))).collect()
}

/// Returns the dependencies of `package` that are in this repository, of every kind.
fn local_dependencies(package: &Value) -> impl Iterator<Item = &Value> {
    let dependencies = package["dependencies"].as_array().expect("a list of dependencies");
    dependencies.iter().filter(|dependency| dependency["path"].is_string())
}

/// Cargo allows a dev-dependency on a dependant, and then compiles the crate twice for its unit
/// tests.
#[test]
fn crates_depend_only_on_lower_crates() {
    let short_name = |package: &Value| {
        package["name"].as_str().unwrap().trim_start_matches("kvstore-").to_owned()
    };
    for package in &packages() {
        let name = short_name(package);
        if UNRESTRICTED.contains(&&*name) {
            continue;
        }
        let (_, lower) =
            CRATES.iter().find(|(known, _)| *known == name).expect("every crate is in CRATES");
        for dependency in local_dependencies(package) {
            let is_for_tests = dependency["kind"] == "dev";
            let dependency = short_name(dependency);
            if is_for_tests && TEST_HELPERS.contains(&&*dependency) {
                continue;
            }
            assert!(
                lower.split(' ').any(|lower| lower == dependency),
                "{name} depends on {dependency}"
            );
        }
    }
}

/// Building or testing the store must not compile etcd's front, so dev-dependencies count too.
#[test]
fn packages_outside_the_etcd_folder_depend_on_none_inside_it() {
    let etcd = root().join("etcd");
    let is_inside = |path: &Value| Path::new(path.as_str().expect("a path")).starts_with(&etcd);
    let (inside, outside): (Vec<_>, Vec<_>) =
        packages().into_iter().partition(|package| is_inside(&package["manifest_path"]));
    assert!(!inside.is_empty(), "the packages in etcd/ were not found");
    for package in &outside {
        for dependency in local_dependencies(package) {
            assert!(
                !is_inside(&dependency["path"]),
                "{} depends on {}: move the code that needs it to a package in etcd/",
                package["name"],
                dependency["name"]
            );
        }
    }
}

/// Promise: No reliance on clocks.
#[test]
fn imports_respect_the_layers() {
    let imports = imports(&node_and_libraries());
    assert!(
        imports.iter().any(|import| import.target == "kvstore_net::Stream"),
        "the sources were not found"
    );
    let found = forbidden(&imports);
    assert!(
        found.is_empty(),
        "move the code to a higher layer, or pass in what it needs: {found:#?}"
    );
}

#[test]
fn sibling_modules_have_no_import_cycles() {
    let mut files = node_and_libraries();
    files.extend(ETCD_CRATES.iter().flat_map(|(folder, _)| sources(Path::new(folder))));
    for module in WITHOUT_FILE_CYCLES {
        assert!(files.iter().any(|(file, _)| module_of(file) == *module), "{module} was not found");
    }
    let found = cycles(&imports(&files));
    assert!(found.is_empty(), "these imports form a cycle between modules: {found:#?}");
}

#[test]
fn front_uses_only_the_named_items_of_the_node() {
    let files = Vec::from_iter(ETCD_CRATES.iter().flat_map(|(it, _)| sources(Path::new(it))));
    for Import { file, target } in imports(&files) {
        assert!(!is_within(&target, "kvstore::internals"), "{file} uses {target}");
    }
}

/// The order comes from the table in `server/mod.rs`, so that the table cannot become outdated.
#[test]
fn modules_of_the_server_import_only_downwards() {
    const SERVER: &str = "kvstore::server";
    let files = sources(Path::new("src/server"));
    let (_, overview) = files.iter().find(|(file, _)| module_of(file) == SERVER).expect("mod.rs");
    let rows = overview.lines().filter_map(|line| line.strip_prefix("//! | ")?.split('`').nth(1));
    let order = Vec::from_iter(rows.map(|name| format!("{SERVER}::{name}")));
    let row_of = |path: &str| order.iter().position(|module| is_within(path, module));
    for Import { file, target } in imports(&files) {
        let (module, below) = (module_of(&file), row_of(&target).unwrap_or(usize::MAX));
        let is_downwards = module == SERVER || row_of(&module).is_some_and(|row| row <= below);
        assert!(is_downwards, "{file} uses {target}, which is above it");
    }
}

/// The order comes from the table in `peers/mod.rs`, so that the table cannot become outdated.
#[test]
fn folders_of_peers_import_only_downwards_and_leave_io_to_the_driver() {
    const PEERS: &str = "kvstore::server::peers";
    let files = sources(Path::new("src/server/peers"));
    let (_, overview) = files.iter().find(|(file, _)| module_of(file) == PEERS).expect("mod.rs");
    let rows = overview.lines().filter_map(|line| line.strip_prefix("//! | `")?.split_once('`'));
    let order =
        Vec::from_iter(rows.map(|(name, _)| name.trim_end_matches('/').trim_end_matches(".rs")));
    let row_of = |path: &str| {
        let row = order.iter().position(|name| is_within(path, &format!("{PEERS}::{name}")));
        row.unwrap_or_else(|| panic!("{path} is in no folder of the table in peers/mod.rs"))
    };
    for Import { file, target } in imports(&files) {
        let module = module_of(&file);
        // A path to an enclosing module is a visibility, as in `pub(in crate::server)`.
        if module == PEERS || is_within(&module, &target) {
            continue;
        }
        let row = row_of(&module);
        if is_within(&target, PEERS) {
            assert!(row <= row_of(&target), "{file} uses {target}, which is above it");
        } else if order[row] != "driver" {
            let is_io =
                ["kvstore", "kvstore_net", "kvstore_tls"].iter().any(|it| is_within(&target, it));
            assert!(
                !is_io
                    || target == "kvstore_net::ConnectionId"
                    || is_within(&target, "kvstore::verdict"),
                "{file} uses {target}: move the code to driver/"
            );
        }
    }
}

#[test]
fn checks_report_violations() {
    let files = [
        (
            "crates/raft/src/lib.rs",
            "use std::{fmt, fs}; use kvstore_core::{types::Term, worker::Worker}; // \
             crate::server::Server",
        ),
        ("src/server/mod.rs", "pub use a::A; pub struct Shared;"),
        ("src/server/a/mod.rs", "fn run() { super::b::run() }"),
        ("src/server/b/mod.rs", "use crate::server::c::{self, C};"),
        ("src/server/c/inner.rs", "use super::super::A;"),
        ("src/server/d/mod.rs", "use super::{A, Shared};"),
        // These two files may import each other, because they are outside `WITHOUT_FILE_CYCLES`.
        ("crates/store/src/e.rs", "use super::f::F;"),
        ("crates/store/src/f.rs", "use super::e::E;"),
        ("etcd/kv_etcd/src/main.rs", "use kv_etcd::start;"),
        ("etcd/kv_etcd/src/start/mod.rs", "use self::{a::A, d::D}; struct Shared;"),
        ("etcd/kv_etcd/src/start/a.rs", "use super::b::B;"),
        ("etcd/kv_etcd/src/start/b/mod.rs", "use crate::start::c::C;"),
        ("etcd/kv_etcd/src/start/c.rs", "use super::A;"),
        ("etcd/kv_etcd/src/start/d.rs", "use super::{A, Shared};"),
    ];
    let imports = imports(&files.map(|(file, text)| (file.to_owned(), text.to_owned())));
    assert_eq!(
        Vec::from_iter(forbidden(&imports)),
        [
            "crates/raft/src/lib.rs uses kvstore_core::worker::Worker",
            "crates/raft/src/lib.rs uses std::fs"
        ]
    );
    let in_cycles = [
        "etcd/kv_etcd/src/start/a.rs uses kv_etcd::start::b::B",
        "etcd/kv_etcd/src/start/b/mod.rs uses kv_etcd::start::c::C",
        "etcd/kv_etcd/src/start/c.rs uses kv_etcd::start::A",
        "src/server/a/mod.rs uses kvstore::server::b::run",
        "src/server/b/mod.rs uses kvstore::server::c",
        "src/server/c/inner.rs uses kvstore::server::A",
    ];
    assert_eq!(Vec::from_iter(cycles(&imports)), in_cycles);
}
