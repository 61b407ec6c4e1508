//! Makes SIGTERM and SIGINT work in the first process of a container.
//!
//! The kernel discards a signal to PID 1 unless the process has a handler for it. A node installs its handlers
//! only when its event loop starts. Without this module, a container engine could stop a node that is waiting
//! for its address or loading its data only with SIGKILL, after the whole grace period.

use std::io;
use std::process;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::flag;

/// While this value exists, SIGTERM and SIGINT terminate the process even if it is PID 1.
pub(crate) struct ExitOnSignal {
    is_active: Arc<AtomicBool>,
}

impl ExitOnSignal {
    /// Installs handlers if the process is PID 1. They exit with 128 plus the signal's number, which is how
    /// shells and container engines report a process that the signal has killed.
    pub(crate) fn install() -> io::Result<Self> {
        let is_active = Arc::new(AtomicBool::new(true));
        if process::id() == 1 {
            for signal in [SIGTERM, SIGINT] {
                flag::register_conditional_shutdown(signal, 128 + signal, Arc::clone(&is_active))?;
            }
        }
        Ok(Self { is_active })
    }
}

impl Drop for ExitOnSignal {
    fn drop(&mut self) {
        self.is_active.store(false, Ordering::SeqCst);
    }
}
