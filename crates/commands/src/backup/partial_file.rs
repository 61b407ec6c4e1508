//! Removes an unfinished file if a signal kills the process.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::{fs, io, thread};

use kvstore_process::pid_one;
use kvstore_process::resources::ignores_signal;
use kvstore_storage::{BackupError, BackupWriter, FileDisk};
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};
use signal_hook::iterator::Signals;

/// The path of the unfinished file, once it has been created.
pub(super) struct PartialFile(Arc<Mutex<Option<PathBuf>>>);

impl PartialFile {
    /// Installs signal handlers that remove the unfinished file before the process exits.
    pub(super) fn removed_if_killed() -> io::Result<Self> {
        let path = Arc::default();
        // Leave out the signals that this process was started to ignore, such as SIGHUP under
        // `nohup`.
        let deadly = [SIGHUP, SIGINT, SIGQUIT, SIGTERM]
            .into_iter()
            .filter(|signal| !ignores_signal(*signal));
        let mut signals = Signals::new(deadly)?;
        pid_one::stop_exiting_on_signal();
        let leftover = Self(Arc::clone(&path));
        thread::Builder::new().name("signals".to_owned()).spawn(move || {
            if let Some(signal) = signals.forever().next() {
                // Hold the lock until the process exits, so that the main thread cannot create
                // another unfinished file after the cleanup.
                let path = path.lock().unwrap_or_else(PoisonError::into_inner);
                // If the file has already been renamed to its final name, there is nothing to
                // remove.
                if let Some(path) = &*path {
                    _ = fs::remove_file(path);
                }
                pid_one::terminate(signal);
            }
        })?;
        Ok(leftover)
    }

    /// Creates the unfinished file of the backup `name`, and records its path for removal on a
    /// signal. A signal that arrives meanwhile is handled only after the path is recorded, so the
    /// file cannot be left behind.
    pub(super) fn begin(
        &self,
        disk: FileDisk,
        name: &str,
        may_replace: bool,
    ) -> Result<BackupWriter, BackupError> {
        let mut path = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        *path = None;
        let writer = BackupWriter::begin(disk, name, may_replace)?;
        *path = Some(writer.path().into());
        Ok(writer)
    }
}
