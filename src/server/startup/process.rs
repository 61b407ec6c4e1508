//! What a node asks of its process: that no stray signal ends it, and that it may open enough files.

use std::io::{self, IsTerminal};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM, SIGUSR1, SIGUSR2};
use signal_hook::flag;
use signal_hook_mio::v1_0::Signals;

use super::config::ServerConfig;
use super::error::StartError;
use crate::net;
use crate::server::conn::Limits;

/// The exit status of a process that was told to end a second time.
const ENDED_AT_ONCE: i32 = 1;

/// Makes this process one in which a node can run. It comes before all that a start opens and writes, and before
/// the first thread: for a process with several, Linux takes tens of milliseconds to make its table of
/// descriptors longer, as the listener wants it.
///
/// # Errors
/// The process may not open as many files as a node with these peers needs.
pub fn prepare_process(config: &ServerConfig) -> Result<(), StartError> {
    ignore_signals()?;
    let (allowed, needed) = (net::raise_descriptor_limit(), Limits::least_descriptors(config.peers.len()));
    drop(net::above_connections(io::stderr()));
    if allowed < needed { Err(StartError::Descriptors { allowed, needed }) } else { Ok(()) }
}

/// The system ends a process that does not handle these signals. Tools that rotate logs send them to ask a
/// daemon to open its log again, and a node has none to open.
fn ignore_signals() -> io::Result<()> {
    let hangup = (!is_ended_by_hangup()).then_some(SIGHUP);
    for signal in hangup.into_iter().chain([SIGUSR1, SIGUSR2]) {
        flag::register(signal, Arc::default())?;
    }
    Ok(())
}

/// SIGHUP has two meanings: the terminal was closed, or the log file was moved away. Only a node that logs to a
/// terminal was started to end with it; `nohup` and log files show that it was not.
fn is_ended_by_hangup() -> bool {
    io::stderr().is_terminal()
}

/// The signals that tell a node to leave, as events of the poll. A second SIGTERM or SIGINT ends the process from
/// within the signal itself, even if the loop hangs in a sync. A second SIGHUP does not: a terminal that is closed sends
/// it by way of the shell and by itself.
pub(crate) fn leave_signals() -> io::Result<Signals> {
    let shutdown_requested = Arc::new(AtomicBool::new(false));
    for signal in [SIGTERM, SIGINT] {
        flag::register_conditional_shutdown(signal, ENDED_AT_ONCE, Arc::clone(&shutdown_requested))?;
        flag::register(signal, Arc::clone(&shutdown_requested))?;
    }
    let signals = Signals::new([SIGTERM, SIGINT])?;
    if is_ended_by_hangup() {
        signals.add_signal(SIGHUP)?;
    }
    Ok(signals)
}
