//! Sets up the process for a node: signal handlers and the limit on open files.

use std::io;
use std::sync::Arc;

use kvstore_net as net;
use kvstore_process::exits_on_hangup;
use signal_hook::consts::{SIGHUP, SIGUSR1, SIGUSR2};
use signal_hook::flag;

use super::error::StartError;
use crate::server::conn::RESERVED_DESCRIPTORS;

/// The lowest limit on open files with which a node starts. Under a lower limit, the callers of a
/// gateway in the same process could leave no descriptors for links to other nodes.
const MIN_DESCRIPTORS: u64 = 1024;

/// Ignores log rotation signals, raises the limit on open files and reserves descriptors for the
/// node's files.
///
/// Call this before opening any file or starting any thread.
///
/// # Errors
/// Fails if the limit on open files cannot be raised to 1,024.
pub fn prepare_process() -> Result<(), StartError> {
    ignore_signals()?;
    let allowed = net::raise_descriptor_limit();
    if allowed < MIN_DESCRIPTORS {
        return Err(StartError::Descriptors { allowed, needed: MIN_DESCRIPTORS });
    }
    net::reserve_descriptors(RESERVED_DESCRIPTORS);
    Ok(())
}

/// Ignores SIGUSR1, SIGUSR2 and, unless stderr is a terminal, SIGHUP. Log rotation tools send these
/// signals to make a daemon reopen its log file. A node has no log file to reopen, and by default
/// the signals would kill it.
fn ignore_signals() -> io::Result<()> {
    if !exits_on_hangup() {
        flag::register(SIGHUP, Arc::default())?;
    }
    for signal in [SIGUSR1, SIGUSR2] {
        flag::register(signal, Arc::default())?;
    }
    Ok(())
}
