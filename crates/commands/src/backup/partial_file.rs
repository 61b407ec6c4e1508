//! Removes an unfinished file if a signal kills the process.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::{fs, io, thread};

use kvstore_process::pid_one;
use kvstore_process::resources::ignores_signal;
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
                // Hold the lock until the process exits, so that the download cannot continue.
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

    /// Records the path to remove on a signal.
    pub(super) fn set(&self, path: Option<PathBuf>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = path;
    }
}
