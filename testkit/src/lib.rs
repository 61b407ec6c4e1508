//! Code shared by the test suites, the benches and the fuzz targets of kvstore.
//!
//! This crate has no tests of its own. They are in `tests/components`, so that a plain `cargo test` runs
//! them.

#![expect(missing_docs, reason = "this crate is not published")]

pub mod ca;
pub mod checker;
pub mod footprint;
pub mod fuzz;
pub mod kubernetes;
pub mod load;
pub mod memory_disk;
pub mod percentile;
pub mod setup;
pub mod sim_disk;
pub mod stalls;

use std::io::{self, Write};
use std::path::PathBuf;
use std::{env, thread};

/// Reports that the calling test is skipped, with its name and the reason. The caller then returns early.
pub fn skip(reason: &str) {
    let line = format!("SKIPPED {}: {reason}\n", thread::current().name().unwrap_or("a test"));
    // The test harness captures `eprintln!` and hides it for a test that passes. It does not capture this.
    io::stderr().write_all(line.as_bytes()).expect("stderr is writable");
}

/// Like [`skip`], for a test that CI must be able to run.
///
/// # Panics
/// If `CI=true`, so that CI cannot pass without running the test.
pub fn skip_outside_ci(reason: &str) {
    assert!(env::var("CI").as_deref() != Ok("true"), "{reason}, and CI=true forbids skipping");
    skip(reason);
}

/// Calls [`skip_outside_ci`] because a program or library is missing. `.ci/run` must install it.
pub fn report_missing(name: &str) {
    skip_outside_ci(&format!("{name} is not installed (see the `need` list in .ci/run)"));
}

/// Returns whether `tool` is in `PATH`. If it is not, calls [`report_missing`].
pub fn is_installed(tool: &str) -> bool {
    let path = env::var_os("PATH").unwrap_or_default();
    let is_installed = env::split_paths(&path).any(|directory| directory.join(tool).is_file());
    if !is_installed {
        report_missing(tool);
    }
    is_installed
}

/// Returns the path of the `kvstore` or `kv_client` binary that cargo built for the running test or bench.
fn binary(name: &str) -> PathBuf {
    if let Some(path) = env::var_os(format!("CARGO_BIN_EXE_{name}")) {
        return path.into();
    }
    // The test was started without cargo, for example in a debugger. It is in `target/PROFILE/deps`.
    let test = env::current_exe().expect("the path of the running test");
    test.parent().expect("a file is in a directory").with_file_name(name)
}
