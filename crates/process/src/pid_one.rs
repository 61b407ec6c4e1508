//! Makes SIGTERM and SIGINT work in the first process of a container.
//!
//! The kernel discards a signal to PID 1 unless the process has a handler for it. Without this
//! module, only SIGKILL could stop a `kv_client watch`, or a node that is still loading its data.
//!
//! A process that such a signal stops exits with 128 plus the signal's number, which is how shells
//! and container engines report a process that the signal has killed.

use std::process;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};

use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::{flag, low_level};

/// Whether the handlers of [`exit_on_signal`] have an effect. It is global because signal handlers
/// are.
static EXITS_ON_SIGNAL: LazyLock<Arc<AtomicBool>> =
    LazyLock::new(|| Arc::new(AtomicBool::new(true)));

/// Makes SIGTERM and SIGINT terminate this process even if it is PID 1. Every program calls this
/// when it starts.
pub fn exit_on_signal() {
    if process::id() == 1 {
        for signal in [SIGTERM, SIGINT] {
            // Registration fails only for an invalid signal.
            _ = flag::register_conditional_shutdown(
                signal,
                128 + signal,
                Arc::clone(&EXITS_ON_SIGNAL),
            );
        }
    }
}

/// Undoes [`exit_on_signal`]. Call this after installing other handlers for both signals, or they
/// never run.
pub fn stop_exiting_on_signal() {
    EXITS_ON_SIGNAL.store(false, Ordering::SeqCst);
}

/// Terminates this process as if it had no handler for `signal`, which must be fatal by default.
pub fn terminate(signal: i32) -> ! {
    // PID 1 cannot be killed by a signal without a handler, even by itself, so it only exits with
    // the matching status.
    if process::id() != 1 {
        _ = low_level::emulate_default_handler(signal);
    }
    low_level::exit(128 + signal)
}
