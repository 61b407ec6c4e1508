//! Runs the scripts of `docs/reference/recipes.md`, and compares their output with what the page
//! shows.

use std::env;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use kvstore::client::unstable::Admin;
use kvstore_testkit::require_program;
use kvstore_testkit::setup::{bootstrapped, run};
use tempfile::TempDir;

/// Returns the language and the text of each fenced code block.
fn code_blocks(page: &str) -> Vec<(&str, &str)> {
    page.split("```").skip(1).step_by(2).filter_map(|block| block.split_once('\n')).collect()
}

#[test]
fn recipes_run_and_print_what_the_guide_shows() -> Result<()> {
    require_program("jq");
    let cluster = bootstrapped(3)?;
    let binaries = Path::new(env!("CARGO_BIN_EXE_kv_client")).parent().context("no directory")?;
    let path = format!("{}:{}", binaries.display(), env::var("PATH")?);
    let endpoints = [0, 1, 2].map(|node| cluster.endpoint(node)).join(",");
    let blocks = code_blocks(include_str!("../../../docs/reference/recipes.md"));
    ensure!(blocks.len() >= 14, "only {} code blocks were found", blocks.len());
    for pair in blocks.chunks(2) {
        let [("bash", script), ("text", expected)] = pair else {
            panic!("not a script and its output: {pair:?}")
        };
        let directory = TempDir::new()?;
        // `timeout` kills the script's whole process group if it hangs, including the background
        // jobs.
        let mut shell = Command::new("timeout");
        shell.args(["--signal=KILL", "50", "bash", "-uc", script]).current_dir(&directory);
        shell.env("PATH", &path).env("KVSTORE_ENDPOINTS", &endpoints);
        let ended = run(shell, b"").with_context(|| (*script).to_owned())?;
        ensure!(
            ended.status == 0 && ended.text() == *expected,
            "{script}\n{}\n{}",
            ended.text(),
            ended.stderr
        );
    }
    ensure!(cluster.client()?.sessions()?.value.is_empty(), "a recipe leaves a named session open");
    Ok(())
}
