//! Helpers for the files that earlier releases wrote, which `tests/golden/README.md` describes.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use kvstore_local_cluster::Cluster;
use serde_json::Value;

use crate::setup::{program, run};

/// Returns the path of the file or folder `name` in `tests/golden`.
pub fn golden(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden").join(name)
}

/// Copies the files in `directory` to the new directory `copy`.
pub fn copy_directory(directory: &Path, copy: &Path) -> Result<()> {
    fs::create_dir_all(copy)?;
    for (name, content) in files_of(directory)? {
        // Unlike `fs::copy`, this also gives a writable file if the checkout is read-only.
        fs::write(copy.join(name), content)?;
    }
    Ok(())
}

/// Returns the content of each file in `directory`.
fn files_of(directory: &Path) -> Result<BTreeMap<OsString, Vec<u8>>> {
    fs::read_dir(directory)?
        .map(|file| {
            let file = file?;
            Ok((file.file_name(), fs::read(file.path())?))
        })
        .collect()
}

/// Checks that a start, `kvstore inspect` and `kvstore restore` each reject the data directory of
/// `node` with an error that contains `hint`, and that none of them changes or creates a file.
pub fn assert_rejected(cluster: &Cluster, node: usize, hint: &str) -> Result<()> {
    let directory = cluster.data(node);
    let restored = cluster.directory().join("restored");
    let before = files_of(&directory)?;
    let mut inspect = Command::new(program());
    inspect.arg("inspect").arg(&directory);
    let mut restore = Command::new(program());
    restore.arg("restore").arg(&directory).args(["--id", "1", "--port", "9001", "--data-dir"]);
    restore.arg(&restored);
    for command in [cluster.command(node), inspect, restore] {
        let output = run(command, b"")?;
        let printed = format!("{}{}", output.text(), output.stderr);
        ensure!(output.status == 1 && printed.contains(hint), "{printed}");
        ensure!(files_of(&directory)? == before, "the directory was changed: {printed}");
    }
    ensure!(!restored.exists(), "the restore has created its directory");
    Ok(())
}

/// Splits a file at its `$ ARGUMENTS` lines, and returns the arguments with the lines that follow
/// them.
pub fn commands(text: &str) -> Vec<(&str, &str)> {
    let text = text.strip_prefix("$ ").expect("the file starts with a command");
    text.split("\n$ ").map(|part| part.split_once('\n').expect("a command has output")).collect()
}

/// Runs the commands in `transcript` on the first node of `cluster`. The output may have more JSON
/// fields than were recorded.
pub fn assert_transcript(cluster: &Cluster, transcript: &Path) -> Result<()> {
    let objects =
        |text: &str| text.lines().map(serde_json::from_str::<Value>).collect::<Result<Value, _>>();
    for (arguments, recorded) in commands(&fs::read_to_string(transcript)?) {
        let script =
            format!("exec \"$0\" --port {} --timeout-ms 20000 --json {arguments}", cluster.port(0));
        let mut shell = Command::new("sh");
        shell.args(["-c", &script]).arg(program().with_file_name("kv_client"));
        let output = run(shell, b"")?;
        let recorded = objects(recorded)?;
        let mut printed = objects(output.text())?;
        remove_new_fields(&mut printed, &recorded);
        assert_eq!(printed, recorded, "{}: {arguments}: {}", transcript.display(), output.stderr);
    }
    Ok(())
}

/// Removes the fields that `recorded` lacks, at every level.
fn remove_new_fields(printed: &mut Value, recorded: &Value) {
    match printed {
        Value::Object(fields) => fields.retain(|name, field| {
            recorded.get(name).inspect(|recorded| remove_new_fields(field, recorded)).is_some()
        }),
        Value::Array(items) => {
            (0..).zip(items).for_each(|(at, item)| remove_new_fields(item, &recorded[at]))
        }
        _ => {}
    }
}
