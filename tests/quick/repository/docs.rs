//! Checks that the links in the Markdown docs lead to files and headings that exist, and that the
//! lists of pages, of test suites and of golden files are complete.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

/// A Markdown link.
#[derive(Debug)]
struct Link<'a> {
    line: usize,
    target: &'a str,
}

/// Appends all files below `directory` whose names end with `ending`. Skips build output and hidden
/// directories.
pub(crate) fn files_below(directory: &Path, ending: &str, files: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(directory).expect("a readable directory") {
        let path = entry.expect("a readable entry").path();
        let name = path.file_name().and_then(|name| name.to_str()).expect("names are UTF-8");
        let is_built = ["target", "build", "data"].contains(&name) || name.starts_with('.');
        if path.is_dir() && !is_built {
            files_below(&path, ending, files);
        } else if name.ends_with(ending) {
            files.push(path);
        }
    }
}

pub(crate) fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// Returns Cargo's description of each package of the workspace.
pub(crate) fn packages() -> Vec<Value> {
    let mut command = Command::new(env!("CARGO"));
    command.args(["metadata", "--no-deps", "--offline", "--format-version", "1"]);
    let output = command.output().expect("Cargo runs");
    let metadata: Value = serde_json::from_slice(&output.stdout).expect("Cargo prints JSON");
    metadata["packages"].as_array().expect("a list of packages").clone()
}

pub(crate) fn documents() -> Vec<(PathBuf, String)> {
    let mut paths = Vec::new();
    files_below(root(), ".md", &mut paths);
    assert!(paths.len() > 4, "the documents were not found");
    paths
        .into_iter()
        .map(|path| (path.clone(), fs::read_to_string(path).expect("readable")))
        .collect()
}

/// Returns `text` with its code blocks blanked out, which preserves line numbers.
fn prose(text: &str) -> String {
    let mut in_code = false;
    let mut prose = String::new();
    for line in text.lines() {
        let is_fence = line.trim_start().starts_with("```");
        in_code ^= is_fence;
        if !in_code && !is_fence && !line.starts_with("    ") {
            prose.push_str(line);
        }
        prose.push('\n');
    }
    prose
}

fn line_of(prose: &str, at: usize) -> usize {
    1 + prose[..at].matches('\n').count()
}

/// Returns the links in `prose`.
fn links(prose: &str) -> Vec<Link<'_>> {
    let link = |(at, _): (usize, &str)| {
        let target = prose[at + 2..].split(')').next().expect("split gives a part");
        Link { line: line_of(prose, at), target }
    };
    prose.match_indices("](").map(link).collect()
}

/// Returns the anchor of each heading: its words in lowercase, joined by hyphens.
fn anchors(text: &str) -> BTreeSet<String> {
    let prose = prose(text);
    let headings = prose.lines().filter_map(|line| line.strip_prefix('#'));
    let anchor = |heading: &str| {
        let heading = heading.trim_start_matches('#').trim().to_lowercase();
        let kept = heading.chars().filter(|c| c.is_alphanumeric() || [' ', '-', '_'].contains(c));
        kept.map(|c| if c == ' ' { '-' } else { c }).collect()
    };
    headings.map(anchor).collect()
}

#[test]
fn links_of_each_document_lead_to_files_and_headings_that_exist() {
    let mut broken = Vec::new();
    for (path, text) in documents() {
        for Link { line, target } in links(&prose(&text)) {
            if target.contains("://") {
                continue;
            }
            let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
            let file = if file.is_empty() {
                path.clone()
            } else {
                path.parent().expect("a directory").join(file)
            };
            let is_there = file.exists()
                && (anchor.is_empty()
                    || anchors(&fs::read_to_string(&file).expect("readable")).contains(anchor));
            if !is_there {
                broken.push(format!("{}:{line}: {target}", path.display()));
            }
        }
    }
    assert!(broken.is_empty(), "links that lead nowhere:\n{}", broken.join("\n"));
}

/// Comments, error messages and scripts name a page by its path from the root of the repository,
/// and a heading by its anchor.
#[test]
fn pages_and_headings_that_other_files_name_exist() {
    let mut paths = Vec::new();
    for directory in
        ["src", "crates", "course", "deploy", "etcd", "benches", "examples", "docs/monitoring"]
    {
        files_below(&root().join(directory), "", &mut paths);
    }
    let mut missing = Vec::new();
    for path in paths {
        let bytes = fs::read(&path).expect("readable");
        let text = String::from_utf8_lossy(&bytes);
        let words = text.split(|c: char| !c.is_alphanumeric() && !"/-_.#".contains(c));
        for word in words.map(|word| word.trim_end_matches('.')) {
            let is_from_root = ["docs/", "course/", "etcd/"].iter().any(|it| word.starts_with(it));
            let (page, anchor) = word.split_once('#').unwrap_or((word, ""));
            let is_there = || {
                root().join(page).exists()
                    && (anchor.is_empty() || anchors(&read(page)).contains(anchor))
            };
            if is_from_root && page.ends_with(".md") && !is_there() {
                missing.push(format!("{}: {word}", path.display()));
            }
        }
    }
    assert!(missing.is_empty(), "pages or headings that do not exist:\n{}", missing.join("\n"));
}

fn read(path_from_root: &str) -> String {
    fs::read_to_string(root().join(path_from_root)).expect("readable")
}

#[test]
fn each_alert_links_to_its_section_of_the_guide() {
    let mut sections = BTreeSet::new();
    for page in ["docs/troubleshooting.md", "etcd/docs/alerts.md"] {
        let of_alerts = anchors(&read(page)).into_iter().filter(|it| it.starts_with("kvstore"));
        sections.extend(of_alerts.map(|anchor| format!("{page}#{anchor}")));
    }
    for rule in read("docs/monitoring/alerts.yml").split("- alert: ").skip(1) {
        let name = rule.lines().next().expect("a name");
        let link = rule.lines().find_map(|line| line.trim().strip_prefix("runbook_url: "));
        let link = link.expect("each alert has a link");
        assert!(link.ends_with(&format!("#{}", name.to_lowercase())), "{name} links to {link}");
        assert!(sections.remove(link), "{link} does not exist");
    }
    assert!(sections.is_empty(), "these sections are for unknown alerts: {sections:?}");
}

/// A test in `src/verdict` compares the reference's table with the code.
#[test]
fn guide_says_what_to_do_in_each_state_of_a_node() {
    let states_in = |page: &str, header: &str, column: usize| {
        let text = read(page);
        let rows = text.lines().skip_while(|line| !line.starts_with(header)).skip(2);
        let cells = rows.map_while(|row| row.split('|').nth(column));
        // The guide has the names in comments, because no program prints them.
        let names = cells.filter_map(|cell| cell.rsplit("<!--").next()?.split("-->").next());
        let states = names.flat_map(|cell| cell.split(','));
        states.map(|state| state.trim().replace(" (exits)", "")).collect::<BTreeSet<_>>()
    };
    let mut states = states_in("docs/reference/states.md", "| State |", 1);
    assert!(states.remove("Serving"), "the table was not found");
    assert_eq!(states_in("docs/troubleshooting.md", "| You see |", 1), states);
}

/// mdBook renders and indexes only the pages that the summary lists.
#[test]
fn summary_of_the_book_lists_every_page() {
    let docs = root().join("docs");
    let summary_path = docs.join("SUMMARY.md");
    let summary = fs::read_to_string(&summary_path).expect("readable");
    let resolve = |link: &Link| docs.join(link.target).canonicalize().expect("the page exists");
    let listed: BTreeSet<_> = links(&summary).iter().map(resolve).collect();
    let mut pages = Vec::new();
    for folder in ["docs", "course/pages", "etcd/docs"] {
        files_below(&root().join(folder), ".md", &mut pages);
    }
    pages.retain(|page| {
        *page != summary_path && !listed.contains(&page.canonicalize().expect("the page exists"))
    });
    assert!(pages.is_empty(), "add these pages to docs/SUMMARY.md: {pages:#?}");
}

#[test]
fn table_of_test_suites_lists_exactly_the_suites_of_the_workspace() {
    let packages = packages();
    let suites: BTreeSet<&str> = packages
        .iter()
        .flat_map(|package| package["targets"].as_array().expect("a list of targets"))
        .filter(|target| target["kind"][0] == "test")
        .map(|target| target["name"].as_str().expect("a name"))
        .collect();
    assert!(suites.contains("repository"), "the suites were not found");

    let page = fs::read_to_string(root().join("docs/internals/testing.md")).expect("readable");
    let listed: BTreeSet<&str> = page
        .lines()
        .filter(|line| line.starts_with('|'))
        .flat_map(|row| row.split('`'))
        .filter_map(|code| code.strip_prefix("--test "))
        .collect();
    assert_eq!(listed, suites, "the table in docs/internals/testing.md must list every suite");
}

#[test]
fn every_breaking_release_has_its_golden_files() {
    let changelog = fs::read_to_string(root().join("CHANGELOG.md")).expect("a readable changelog");
    let headings = changelog.lines().filter_map(|line| line.strip_prefix("## ")?.split_once(' '));
    let released = headings.filter(|(_, date)| *date != "(unreleased)").map(|(version, _)| version);
    let breaking = Vec::from_iter(released.filter(|version| version.ends_with(".0")));
    assert!(breaking.contains(&"0.4.0"), "{breaking:?}");
    for version in breaking {
        let folder = root().join("tests/golden").join(version);
        assert!(folder.is_dir(), "record {} with tests/golden/record", folder.display());
    }
}
