//! Code shared by the test suites, the benches and the fuzz targets of kvstore.
//!
//! This crate has no tests of its own. They are in `tests/components`, so that a plain `cargo test` runs
//! them.

#![expect(missing_docs, reason = "this crate is not published")]

pub mod checker;
pub mod footprint;
pub mod kubernetes;
pub mod memory_disk;
pub mod memory_network;
pub mod percentile;
pub mod setup;
pub mod sim_disk;
pub mod stalls;

use std::io::{self, Write};
use std::path::PathBuf;
use std::process::Command;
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

/// The version of etcd that tests and benches compare with. `.ci/fetch etcd` downloads it.
pub const ETCD_VERSION: &str = "3.5.16";

/// Checks that the `etcd` and `etcdctl` in `PATH` have [`ETCD_VERSION`].
///
/// # Errors
/// Returns a message that says how to get that version.
pub fn check_etcd() -> Result<(), String> {
    let has_version = |(program, argument)| {
        let output = Command::new(program).arg(argument).output().map(|output| output.stdout);
        String::from_utf8_lossy(&output.unwrap_or_default()).contains(&format!(": {ETCD_VERSION}\n"))
    };
    if [("etcd", "--version"), ("etcdctl", "version")].into_iter().all(has_version) {
        return Ok(());
    }
    Err(format!("etcd {ETCD_VERSION} is not in PATH (run `PATH=$(.ci/fetch etcd)/bin:$PATH`)"))
}

/// Returns whether [`check_etcd`] succeeds. If it does not, calls [`skip_outside_ci`].
pub fn has_etcd() -> bool {
    check_etcd().inspect_err(|reason| skip_outside_ci(reason)).is_ok()
}

/// Returns the path of the `kvstore` or `kv_client` binary that cargo built for the running test or bench.
pub fn binary(name: &str) -> PathBuf {
    if let Some(path) = env::var_os(format!("CARGO_BIN_EXE_{name}")) {
        return path.into();
    }
    // The test was started without cargo, for example in a debugger. It is in `target/PROFILE/deps`.
    let test = env::current_exe().expect("the path of the running test");
    test.parent().expect("a file is in a directory").with_file_name(name)
}
