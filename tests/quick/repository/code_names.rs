//! Checks that the code names in the Markdown docs exist. A code name is a backquoted `Type`,
//! `CONSTANT`, `snake_case` or `owner::member`, or any name that links to a Rust file.

use std::collections::{HashMap, HashSet};
use std::fs;
use std::path::{Path, PathBuf};

use crate::docs::{documents, files_below, prose, root};

/// Names that belong to other programs, and one JSON key that is computed.
const EXCEPTIONS: &str = "
    AnonHugePages SSL_CERT_DIR epoll_wait REFUSED_STREAM Unavailable AuthEnable TestAlarms
    BOOKMARK ContainerCreating CrashLoopBackOff due_and_never_sent
    TypeError watch_once test_get_key_serializable test_get_prefix_serializable test_member_list
    test_snapshot test_user_pwd_auth TestCtlV3RoleAddTimeout TestCtlV3UserAddTimeout
    EINPROGRESS LOCK_EX LOCK_UN SOL_SOCKET SO_KEEPALIVE SO_REUSEADDR TCP_KEEPCNT TCP_KEEPIDLE
    TCP_KEEPINTVL BlockingIOError EVENT_READ EVENT_WRITE connect_ex";

/// The folders with the code of the programs and the libraries.
const PRODUCT_FOLDERS: [&str; 5] =
    ["src", "crates", "etcd/api/src", "etcd/gateway/src", "etcd/kv_etcd/src"];

/// The names in the repository's files, apart from those in comments.
#[derive(Default)]
struct Code<'a> {
    /// Identifiers, file names, and the words in strings and scripts, such as JSON keys.
    words: HashSet<&'a str>,
    /// The name and the identifiers of each Rust file.
    identifiers: HashMap<&'a Path, HashSet<&'a str>>,
    /// Each type with each member that it declares, and each `owner::member` that the code uses.
    members: HashSet<(&'a str, &'a str)>,
    /// The number of types of each name, apart from those of tests and benchmarks.
    types: HashMap<&'a str, usize>,
}

fn module_of(file: &Path) -> Option<&str> {
    let named = if file.ends_with("mod.rs") { file.parent()? } else { file };
    named.file_stem()?.to_str()
}

fn is_word_part(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

/// Splits Rust source into identifiers, literals, `::` and single characters. Drops line comments.
fn tokens(mut source: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    while let Some(first) = source.chars().next() {
        let through =
            |from: usize, end: &str| from + source[from..].find(end).expect("it ends") + end.len();
        let length = match source.as_bytes() {
            [b'/', b'/', ..] => through(2, "\n"),
            [b'r', b'"', ..] | [b'b', b'r', b'"', ..] => through(through(0, "\""), "\""),
            [b'r', b'#', b'"', ..] | [b'b', b'r', b'#', b'"', ..] => {
                through(through(0, "\""), "\"#")
            }
            [b'\'', b'\\', ..] => through(3, "'"),
            [b'\'', _, b'\'', ..] => 3,
            [b':', b':', ..] => 2,
            [b'"', rest @ ..] => {
                let mut is_escaped = false;
                let is_end = |&byte: &u8| {
                    let was_escaped = is_escaped;
                    is_escaped = !was_escaped && byte == b'\\';
                    !was_escaped && byte == b'"'
                };
                2 + rest.iter().position(is_end).expect("the string ends")
            }
            _ if is_word_part(first) => source.find(|c| !is_word_part(c)).unwrap_or(source.len()),
            _ => first.len_utf8(),
        };
        let token;
        (token, source) = source.split_at(length);
        if !first.is_whitespace() && !token.starts_with("//") {
            tokens.push(token);
        }
    }
    tokens
}

/// Returns the tokens that are outside all brackets, each with the token before it. Stops at a
/// closing bracket that has no opening one.
fn outermost<'a>(tokens: &[&'a str], opening: &str, closing: &str) -> Vec<(&'a str, &'a str)> {
    let mut depth = 0;
    let mut outermost = Vec::new();
    for pair in tokens.windows(2) {
        match pair[1] {
            token if opening.contains(token) => depth += 1,
            token if closing.contains(token) && depth == 0 => break,
            token if closing.contains(token) => depth -= 1,
            token if depth == 0 => outermost.push((pair[0], token)),
            _ => {}
        }
    }
    outermost
}

impl<'a> Code<'a> {
    /// Indexes the `files`, whose paths are relative to the repository.
    fn new(files: &'a [(PathBuf, String)]) -> Self {
        let mut code = Self::default();
        for (path, text) in files {
            code.words.extend(path.file_stem().and_then(|stem| stem.to_str()));
            if path.extension().is_some_and(|extension| extension == "rs") {
                code.add_rust(path, &tokens(text));
            } else if path
                .extension()
                .is_none_or(|extension| extension != "md" && extension != "patch")
            {
                let is_code = |line: &&str| {
                    !["#", "//"].iter().any(|mark| line.trim_start().starts_with(mark))
                };
                code.words.extend(
                    text.lines().filter(is_code).flat_map(|line| line.split(|c| !is_word_part(c))),
                );
            }
        }
        code
    }

    fn add_rust(&mut self, path: &'a Path, tokens: &[&'a str]) {
        let identifiers: HashSet<&str> = tokens.iter().copied().chain(module_of(path)).collect();
        self.words.extend(identifiers.iter().flat_map(|token| token.split(|c| !is_word_part(c))));
        self.identifiers.insert(path, identifiers);
        let is_product = PRODUCT_FOLDERS.iter().any(|folder| path.starts_with(folder))
            && !["tests", "testkit", "test_util", "examples"]
                .iter()
                .any(|part| path.to_string_lossy().contains(part));
        for (at, window) in tokens.windows(3).enumerate() {
            match *window {
                [owner, "::", member] => _ = self.members.insert((owner, member)),
                [keyword @ ("struct" | "enum" | "trait"), name, _] => {
                    *self.types.entry(name).or_default() += usize::from(is_product);
                    self.add_members(keyword, &tokens[at..]);
                }
                ["{" | "}" | ";" | "]", "impl", _] => self.add_members("impl", &tokens[at + 1..]),
                _ => {}
            }
        }
    }

    /// Records the fields, variants, functions and constants of the item at the start of `tokens`.
    fn add_members(&mut self, keyword: &str, tokens: &[&'a str]) {
        let end = tokens.iter().position(|token| ["{", ";"].contains(token));
        let Some(brace) = end.filter(|end| tokens[*end] == "{") else { return };
        let header = outermost(&tokens[..brace], "<", ">");
        let mut names =
            header.iter().map(|(_, token)| *token).take_while(|token| *token != "where");
        let Some(owner) = (if keyword == "impl" { names.last() } else { names.next() }) else {
            return;
        };
        let before_member: &[&str] = match keyword {
            "impl" | "trait" => &["fn", "const", "type"],
            _ => &["{", ",", "]", ")", "pub"],
        };
        let body = outermost(&tokens[brace..], "{([", "})]").into_iter();
        let members = body.filter(|(before, _)| before_member.contains(before));
        self.members.extend(members.map(|(_, member)| (owner, member)));
    }

    /// Returns whether a Rust file for which `is_wanted` holds has the identifier `name`.
    fn has_in(&self, name: &str, is_wanted: impl Fn(&Path) -> bool) -> bool {
        self.identifiers
            .iter()
            .any(|(path, identifiers)| identifiers.contains(name) && is_wanted(path))
    }

    fn has_member(&self, owner: &str, member: &str) -> bool {
        self.members.contains(&(owner, member))
            || self.has_in(member, |path| module_of(path) == Some(owner))
    }

    /// Returns whether `name` has no meaning without a link. The messages of the two protocols need
    /// none.
    fn is_ambiguous(&self, name: &str) -> bool {
        self.types.get(name).is_some_and(|count| *count > 1)
            && !self.has_in(name, |path| {
                ["crates/core/src/wire", "crates/protocol", "etcd/api/src"]
                    .iter()
                    .any(|folder| path.starts_with(folder))
            })
    }

    /// Returns what is wrong with `name`, which links to the Rust file `target` if there is one.
    fn fault(&self, name: &str, target: Option<&Path>) -> Option<&'static str> {
        let parts: Vec<&str> = name.split("::").collect();
        let is_name = parts
            .iter()
            .all(|part| part.starts_with(char::is_alphabetic) && part.chars().all(is_word_part));
        if !is_name || EXCEPTIONS.split_whitespace().any(|exception| exception == name) {
            return None;
        }
        if !parts.windows(2).all(|pair| self.has_member(pair[0], pair[1])) {
            return Some("is not a member of that type or module");
        }
        if let Some(target) = target {
            return (!self.has_in(parts[parts.len() - 1], |path| path == target))
                .then_some("is not in that file");
        }
        let is_code =
            parts.len() == 1 && (name.contains('_') || name.starts_with(char::is_uppercase));
        if !is_code || name.ends_with('_') || name.chars().all(|c| c.is_ascii_hexdigit()) {
            return None;
        }
        // The node and the gateway add these prefixes to the names of their metrics.
        let metric = name.trim_start_matches("kvstore_").trim_start_matches("kv_gateway_");
        if !self.words.contains(name) && !self.words.contains(metric) {
            return Some("does not exist");
        }
        self.is_ambiguous(name).then_some("is the name of several types: link it to its file")
    }

    /// Returns a message for each wrong name in the document at `path`.
    fn check(&self, path: &Path, text: &str) -> Vec<String> {
        let mut faults = Vec::new();
        for (line, text) in (1..).zip(prose(text).lines()) {
            let parts: Vec<&str> = text.split('`').collect();
            for at in (1..parts.len()).step_by(2) {
                let mut name = parts[at].trim_end_matches("()").trim_end_matches('!').to_owned();
                // "In [`Type`](file.rs), `member` does this" names a member of that type.
                let follows_link =
                    at > 1 && parts[at - 1].starts_with("](") && parts[at - 1].ends_with(".rs), ");
                if follows_link
                    && parts[at - 2].starts_with(char::is_uppercase)
                    && name.starts_with(char::is_lowercase)
                {
                    name = format!("{}::{name}", parts[at - 2]);
                }
                let link =
                    parts.get(at + 1).and_then(|after| after.strip_prefix("](")?.split(')').next());
                let target =
                    link.filter(|link| link.ends_with(".rs")).map(|link| resolve(path, link));
                if let Some(fault) = self.fault(&name, target.as_deref()) {
                    faults.push(format!("{}:{line}: `{name}` {fault}", path.display()));
                }
            }
        }
        faults
    }
}

/// Returns the path to which `link` in the file `document` leads.
fn resolve(document: &Path, link: &str) -> PathBuf {
    let mut path = document.with_file_name("");
    for part in link.split('/') {
        if part == ".." { _ = path.pop() } else { path.push(part) }
    }
    path
}

#[test]
fn code_names_in_the_documents_exist() {
    let relative =
        |path: &Path| path.strip_prefix(root()).expect("it is in the repository").to_owned();
    let mut paths = Vec::new();
    files_below(root(), "", &mut paths);
    // This file has wrong names on purpose. Binary files have no names.
    paths.retain(|path| !path.ends_with(file!()));
    let read = |path: &PathBuf| Some((relative(path), fs::read_to_string(path).ok()?));
    let files: Vec<(PathBuf, String)> = paths.iter().filter_map(read).collect();
    let code = Code::new(&files);
    let faults: Vec<String> =
        documents().iter().flat_map(|(path, text)| code.check(&relative(path), text)).collect();
    assert!(
        faults.is_empty(),
        "wrong names, unless they belong in EXCEPTIONS:\n{}",
        faults.join("\n")
    );
}

#[test]
fn names_that_are_missing_misplaced_or_ambiguous_are_reported() {
    let machine = "struct Scan; struct Machine { pub size: Size } // old_name
        impl<D: Disk> Machine<D> { fn apply(&self) { let outcome = ('\"', \"json_key\"); } }";
    let files = [
        ("src/a.rs", machine),
        ("crates/c/src/b.rs", "enum Scan { Keys(Size), Values } fn outcome() {}"),
    ];
    let files = files.map(|(path, text)| (PathBuf::from(path), text.to_owned()));
    let count_faults = |text| Code::new(&files).check(Path::new("docs/page.md"), text).len();
    assert_eq!(
        count_faults("`Machine::apply` `Machine::size` `Scan::Values` `b::outcome` `json_key`"),
        0
    );
    assert_eq!(
        count_faults("[`Scan`](../crates/c/src/b.rs) and [`Machine`](../src/a.rs), `apply`"),
        0
    );
    let missing =
        ["`Missing`", "`old_name`", "`MAX_SIZE`", "`Scan`", "[`apply`](../crates/c/src/b.rs)"];
    let members = [
        "`Machine::outcome`",
        "`Disk::apply`",
        "`Scan::Size`",
        "[`Machine`](../src/a.rs), `outcome`",
    ];
    for wrong in missing.into_iter().chain(members) {
        assert_eq!(count_faults(wrong), 1, "{wrong}");
    }
}
