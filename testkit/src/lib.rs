//! Code shared by the test suites, the benches and the fuzz targets of kvstore.
//!
//! This crate has no tests of its own. They are in `tests/components`, so that a plain `cargo test` runs them.

pub mod ca;
pub mod checker;
pub mod fuzz;
pub mod load;
pub mod memory_disk;
pub mod setup;
pub mod sim_disk;
pub mod stalls;

use std::env;
use std::path::PathBuf;

/// Returns the path of the `kvstore` or `kv_client` binary that cargo built for the running test or bench.
fn binary(name: &str) -> PathBuf {
    if let Some(path) = env::var_os(format!("CARGO_BIN_EXE_{name}")) {
        return path.into();
    }
    // The test was started without cargo, for example in a debugger. It is in `target/PROFILE/deps`.
    let test = env::current_exe().expect("the path of the running test");
    test.parent().expect("a file is in a directory").with_file_name(name)
}
