//! Runs the scripts of `docs/use.md` and `docs/reference/recipes.md`, and compares their output with
//! what the pages show.

use std::env;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use kvstore::client::unstable::Admin;
use kvstore_testkit::require_program;
use kvstore_testkit::setup::{bootstrapped, run};
use tempfile::TempDir;

const MANUAL: &str = include_str!("../../../docs/use.md");
/// The endpoints in the pages, which the tests replace with those of their cluster.
const ENDPOINTS: &str = "127.0.0.1:9001,127.0.0.1:9002,127.0.0.1:9003";

/// Returns each script of `page` with its output. A `console` block has both, and a `bash` block is
/// followed by a `text` block.
fn scripts(page: &str) -> Vec<(String, String)> {
    let mut blocks = page.split("```").skip(1).step_by(2).filter_map(|it| it.split_once('\n'));
    let mut scripts = Vec::new();
    while let Some((language, text)) = blocks.next() {
        match language {
            "console" => {
                let lines = text.split_inclusive('\n');
                let script: String = lines.clone().filter_map(|it| it.strip_prefix("$ ")).collect();
                let output: String = lines.filter(|it| !it.starts_with("$ ")).collect();
                scripts.push((format!("set -e\n{script}"), output));
            }
            "bash" => {
                let Some(("text", output)) = blocks.next() else { panic!("no output: {text}") };
                scripts.push((text.to_owned(), output.to_owned()));
            }
            // The Rust is quoted from the examples, and the Python package's tests run the Python.
            "rust" | "python" => {}
            _ => panic!("no test checks this block: {text}"),
        }
    }
    scripts
}

#[test]
fn commands_of_the_manual_print_what_it_shows() -> Result<()> {
    run_page(MANUAL, 13)
}

#[test]
fn cron_job_of_the_manual_counts_no_failure_as_a_result() -> Result<()> {
    let (report, _) = MANUAL
        .split("```bash\n")
        .find_map(|block| block.split_once("export -f report"))
        .context("the manual has no cron job")?;
    let page = format!(
        r#"```bash
{report}
KVSTORE_ENDPOINTS=:: report monday || echo "the check has failed"
report monday >/dev/full || echo "the work has failed"
report monday; report mon; report monday
```
```text
the check has failed
the work has failed
writing the report for monday
writing the report for mon
```"#
    );
    run_page(&page, 1)
}

#[test]
fn recipes_run_and_print_what_the_guide_shows() -> Result<()> {
    run_page(include_str!("../../../docs/reference/recipes.md"), 7)
}

/// Runs the scripts of `page`, of which there must be at least `min_scripts`, on one new cluster.
fn run_page(page: &str, min_scripts: usize) -> Result<()> {
    require_program("jq");
    let cluster = bootstrapped(3)?;
    let binaries = Path::new(env!("CARGO_BIN_EXE_kv_client")).parent().context("no directory")?;
    let path = format!("{}:{}", binaries.display(), env::var("PATH")?);
    let endpoints = [0, 1, 2].map(|node| cluster.endpoint(node)).join(",");
    let scripts = scripts(&page.replace(ENDPOINTS, &endpoints));
    ensure!(scripts.len() >= min_scripts, "only {} scripts were found", scripts.len());
    for (script, expected) in &scripts {
        let directory = TempDir::new()?;
        // `timeout` kills the script's whole process group if it hangs, including the background
        // jobs.
        let mut shell = Command::new("timeout");
        shell.args(["--signal=KILL", "50", "bash", "-uc", script.as_str()]).current_dir(&directory);
        shell.env("PATH", &path).env("KVSTORE_ENDPOINTS", &endpoints);
        let ended = run(shell, b"").with_context(|| script.clone())?;
        ensure!(
            ended.status == 0 && ended.text() == expected.as_str(),
            "{script}\n{}\n{}",
            ended.text(),
            ended.stderr
        );
    }
    ensure!(cluster.client()?.sessions()?.value.is_empty(), "a recipe leaves a named session open");
    Ok(())
}
