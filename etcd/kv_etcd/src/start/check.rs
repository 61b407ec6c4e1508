//! `--check-conversion`: runs the checks of a conversion on a snapshot, while etcd still serves.
//!
//! It writes no file and opens no port. The checks that need the files of all members after etcd
//! has stopped are left to the conversion.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use kvstore_cli::{ProgressReporter, ignore_broken_pipe, write_table};
use kvstore_core::types::mebibytes;
use kvstore_process::stdout;

use super::etcd_files::{self, Ending, EtcdLog};
use crate::config;
use crate::relay::Relay;
use crate::settings::Settings;

/// The assumed speed of the disk, which a read-only command cannot measure.
const WRITTEN_BYTES_PER_SECOND: u64 = 200 << 20;
/// The time that the members need to start, to find each other and to elect a leader.
const ELECTION_TIME: Duration = Duration::from_millis(300);

/// Prints a table that says whether a member with `settings` could convert the data in `snapshot`,
/// and how fast.
///
/// # Errors
/// Fails if any row is an obstacle.
pub fn check_conversion(settings: &Settings, snapshot: &Path) -> Result<()> {
    let progress =
        ProgressReporter::begin("kv_etcd", || "reading the snapshot and etcd's log".to_owned());
    let mut checks = vec![("settings", check_files(settings))];
    let mut warnings = settings.warnings.clone();
    let began = Instant::now();
    match etcd_files::read_database(settings, snapshot) {
        Err(error) => checks.push(("snapshot", Err(error))),
        Ok(database) => {
            let state = &database.state;
            let keys = state.key_count();
            let leases = state.leases().len();
            let revision = state.revision();
            let content = format!("{keys} keys and {leases} leases at revision {revision}");
            checks.push(("snapshot", Ok(content)));
            let needed_bytes = etcd_files::with_headroom(state.live_bytes());
            checks.extend(etcd_files::check_data(settings, &database, needed_bytes));
            if etcd_files::has_log(settings)? {
                let log = etcd_files::read_log(settings, &database, Ending::Running);
                warnings.extend(log.iter().filter_map(EtcdLog::warning).map(str::to_owned));
                checks.push(("members", log.map(describe_members)))
            } else {
                warnings.push(
                    "--data-dir has no log of etcd, so the members are not checked".to_owned(),
                )
            }
            let writing =
                Duration::from_millis(1000 * state.snapshot_bytes() / WRITTEN_BYTES_PER_SECOND);
            let seconds = (began.elapsed() + writing + ELECTION_TIME).as_secs_f64();
            let speed = mebibytes(WRITTEN_BYTES_PER_SECOND);
            let time = format!(
                "about {seconds:.1} s after etcd has stopped, if the disk writes {speed}/s"
            );
            checks.push(("time", Ok(time)));
            warnings.extend(database.warnings());
        }
    }
    drop(progress);
    let is_possible = checks.iter().all(|(_, result)| result.is_ok());
    let row = |name: &str, result: &str, details| vec![name.to_owned(), result.to_owned(), details];
    let rows = checks.into_iter().map(|(name, result)| match result {
        Ok(details) => row(name, "ok", details),
        Err(error) => row(name, "OBSTACLE", format!("{error:#}")),
    });
    let rows = rows.chain(warnings.into_iter().map(|warning| row("", "warning", warning)));
    ignore_broken_pipe(write_table(&mut stdout(), &["CHECK", "RESULT", "DETAILS"], rows))?;
    ensure!(is_possible, "the conversion would fail. Remove each obstacle, and check again");
    Ok(())
}

/// Checks that the member could load its certificates and keys.
fn check_files(settings: &Settings) -> Result<String> {
    config::node(settings)?;
    config::gateway(settings, Relay::default())?;
    Ok("the flags, and the files that they name, are valid".to_owned())
}

fn describe_members(log: EtcdLog) -> String {
    let addresses = Vec::from_iter(log.members.into_iter().map(|record| record.address));
    format!("the conversion needs all of {}", addresses.join(", "))
}
