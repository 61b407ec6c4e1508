//! Code shared by the test suites, the benches and the fuzz targets of kvstore.
//!
//! This crate has no tests of its own. They are in `tests/quick/components` and `tests/slow/exhaustive`.

#![expect(missing_docs, reason = "this crate is not published")]

pub mod bench_report;
pub mod bit_flips;
pub mod certificates;
pub mod cgroup;
pub mod checker;
pub mod docs;
#[cfg(target_os = "linux")]
pub mod exits;
#[cfg(target_os = "linux")]
pub mod footprint;
pub mod idle_driver;
pub mod kubernetes;
pub mod logged;
pub mod lxc;
pub mod memory_disk;
pub mod memory_network;
pub mod mesh;
pub mod network_lab;
pub mod old_format;
pub mod percentile;
pub mod released;
pub mod setup;
pub mod sim_disk;
pub mod slow_disks;
pub mod stalls;
pub mod test_ca;
pub mod writers;

use std::env;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{self, Command};
use std::sync::LazyLock;
use std::time::SystemTime;

use anyhow::Result;

/// Ends the calling test, because it cannot run on this machine.
///
/// Rust's test harness cannot skip a test that has started, and a test that returned would count as
/// passed. This function therefore panics, with a message that `tests/run` recognises and
/// reports as a skip.
pub fn skip(reason: &str) -> ! {
    panic!("SKIPPED: {reason}");
}

/// Skips the calling test, because a program or library is missing. `.ci/install` must install it.
pub fn skip_for_missing(name: &str) -> ! {
    skip(&format!("{name} is not installed (see the `need` list in .ci/install)"));
}

/// Returns the path of the program `name`, or `None` if it is not in `PATH`.
pub fn find_program(name: &str) -> Option<PathBuf> {
    env::split_paths(&env::var_os("PATH")?)
        .map(|directory| directory.join(name))
        .find(|path| path.is_file())
}

/// Skips the calling test unless the program `name` is in `PATH`.
pub fn require_program(name: &str) {
    if find_program(name).is_none() {
        skip_for_missing(name);
    }
}

/// Returns the path of `program` as the imaginary next release has it, which is "kvstore" or
/// "kv_etcd". Skips the calling test if that has not been built.
pub fn next_release(program: &str) -> PathBuf {
    other_release(program, "next")
}

/// Returns the path of `program` as the previous release has it, which is any of the four programs.
/// Skips the calling test if that has not been built.
pub fn previous_release(program: &str) -> PathBuf {
    other_release(program, "previous")
}

fn other_release(program: &str, release: &str) -> PathBuf {
    find_program(&format!("{program}-{release}")).unwrap_or_else(|| {
        skip(&format!(
            "{program}-{release} is not in PATH (run \
             `PATH=$(.ci/fetch {release}-release)/bin:$PATH`)"
        ))
    })
}

/// Lets `fill` write the contents of `directory` once for all tests of this run, which may be
/// separate processes.
///
/// # Errors
/// Returns the error of `fill` or of the file system. The next caller then tries again.
pub fn fill_once_per_run(directory: &Path, fill: impl FnOnce() -> Result<()>) -> Result<()> {
    // In a container, each run can have the same process id.
    static PROCESS: LazyLock<String> =
        LazyLock::new(|| format!("{} {:?}", process::id(), SystemTime::now()));
    let run = env::var("NEXTEST_RUN_ID").unwrap_or_else(|_| PROCESS.clone());
    let last_run = directory.with_extension("run");
    fs::create_dir_all(directory.parent().expect("the directory is not the root"))?;
    let lock = File::create(directory.with_extension("lock"))?;
    lock.lock()?;
    if !fs::read_to_string(&last_run).is_ok_and(|last_run| last_run == run) {
        if directory.exists() {
            fs::remove_dir_all(directory)?;
        }
        fs::create_dir(directory)?;
        fill()?;
        fs::write(last_run, run)?;
    }
    Ok(())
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
        String::from_utf8_lossy(&output.unwrap_or_default())
            .contains(&format!(": {ETCD_VERSION}\n"))
    };
    if [("etcd", "--version"), ("etcdctl", "version")].into_iter().all(has_version) {
        return Ok(());
    }
    Err(format!("etcd {ETCD_VERSION} is not in PATH (run `PATH=$(.ci/fetch etcd)/bin:$PATH`)"))
}

/// Skips the calling test unless [`check_etcd`] succeeds.
pub fn require_etcd() {
    check_etcd().unwrap_or_else(|reason| skip(&reason));
}

/// Returns the path of one of our programs, as cargo built it in the profile of the running test or
/// bench.
///
/// # Panics
/// Panics if the program has not been built.
pub fn binary(name: &str) -> PathBuf {
    if let Some(path) = env::var_os(format!("CARGO_BIN_EXE_{name}")) {
        return path.into();
    }
    // The program belongs to another package, or the test was started without cargo. The test is in
    // `target/PROFILE/build/PACKAGE/HASH/out`.
    let test = env::current_exe().expect("the path of the running test");
    let path = test.ancestors().nth(5).expect("cargo has built the test").join(name);
    assert!(
        path.is_file(),
        "{} is missing, because cargo builds only the programs of the selected packages. Run \
         `cargo build --workspace` first, with the same profile.",
        path.display()
    );
    path
}
