//! Builds a simulated next release for the upgrade tests.
//!
//! Until a second release exists, the next one is this source tree plus `next_release.patch`. The patch adds
//! a cluster version with one change of each kind, and also serves as the example for adding a real version.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

use anyhow::{Context, Result, anyhow, ensure};

/// Returns the path of the next release's `kvstore`, building it on the first call. The build reuses the
/// compiled dependencies. Returns `None` if the test must be skipped.
pub(crate) fn next_program() -> Result<Option<PathBuf>> {
    static BUILT: OnceLock<Result<PathBuf, String>> = OnceLock::new();
    if !testkit::is_installed("patch") {
        return Ok(None);
    }
    let built = BUILT.get_or_init(|| build().map_err(|error| format!("{error:#}")));
    built.clone().map(Some).map_err(|error| anyhow!("the next release cannot be built: {error}"))
}

fn build() -> Result<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let target = Path::new(env!("CARGO_TARGET_TMPDIR")).parent().context("a target directory")?;
    let work = target.join("next_release");
    let tree = work.join("tree");
    if tree.exists() {
        fs::remove_dir_all(&tree)?;
    }
    fs::create_dir_all(&tree)?;
    // Preserve modification times, so that Cargo does not rebuild unchanged files.
    let parts = ["Cargo.toml", "Cargo.lock", "src", "benches", "examples", "gateway", "testkit"];
    run(Command::new("cp").args(["-a", "--"]).args(parts).arg(&tree).current_dir(root))?;
    let patch = root.join("tests/faults/next_release.patch");
    let options =
        ["--strip=1", "--fuzz=0", "--force", "--silent", "--no-backup-if-mismatch", "--reject-file=-"];
    run(Command::new("patch").args(options).current_dir(&tree).stdin(File::open(&patch)?)).context(
        "next_release.patch no longer applies; make its changes by hand and replace it with the \
         output of `git diff -U1`",
    )?;
    let text = fs::read_to_string(&patch)?;
    for file in text.lines().filter_map(|line| line.strip_prefix("+++ b/")) {
        let changed = [root.join(file), patch.clone()]
            .map(|file| fs::metadata(file).and_then(|known| known.modified()));
        let [file_changed, patch_changed] = changed;
        File::options().write(true).open(tree.join(file))?.set_modified(file_changed?.max(patch_changed?))?;
    }
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut build = Command::new(cargo);
    build
        .args("build --offline --bin kvstore --config profile.dev.package.kvstore.opt-level=0".split(' '))
        .env("CARGO_BUILD_BUILD_DIR", target)
        .env("CARGO_TARGET_DIR", &work)
        .current_dir(&tree);
    // Cargo sets these variables for this test. Build scripts such as ring's are run again when they change,
    // so inheriting them would make this build and the next `cargo test` both recompile the shared
    // dependencies.
    for (name, _) in std::env::vars_os() {
        let prefixes = ["CARGO_MANIFEST_", "CARGO_PKG_", "OUT_DIR"];
        if prefixes.iter().any(|prefix| name.as_encoded_bytes().starts_with(prefix.as_bytes())) {
            build.env_remove(name);
        }
    }
    run(&mut build)?;
    Ok(work.join("debug/kvstore"))
}

fn run(command: &mut Command) -> Result<()> {
    let ended = command.stdout(Stdio::piped()).stderr(Stdio::piped()).output();
    let ended = ended.with_context(|| format!("cannot run {command:?}"))?;
    let said = [ended.stdout, ended.stderr].map(|said| String::from_utf8_lossy(&said).into_owned()).concat();
    ensure!(ended.status.success(), "{command:?}: {said}");
    Ok(())
}
