//! Runs a node, with what only its own process may have: signals, a logger, an allocator, and
//! measurements of its memory.

use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};
use std::{io, thread};

use anyhow::{Context, anyhow};
use kvstore::internals::server::config::ServerConfig;
use kvstore::internals::server::{StartError, prepare_process};
use kvstore::{EmbeddedNode, NodeError, NodeErrorKind};
use kvstore_cli::{Invocation, hide_passwords};
use kvstore_local_cluster::cleanup::end_with;
use kvstore_process::log_writer::{self, Format, write_with_timeout};
use kvstore_process::{allocator, memory_limit, notify_systemd, pid_one, stdout};
use kvstore_protocol::address;
use kvstore_storage::{FileDisk, has_joined};
use log::LevelFilter;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::advice::with_advice;
use crate::flags::{Flags, describe};
use crate::{WRONG_USAGE, exit_status, wrong_usage};

/// The pause between attempts to bind a listen address that is not available yet.
const WAITING_PAUSE: Duration = Duration::from_millis(200);
/// The interval between warnings that the listen address is still unavailable.
const WAITING_LINE_PERIOD: Duration = Duration::from_secs(5);

/// The exit status of a Rust program that has panicked.
const PANIC_STATUS: u8 = 101;

/// Runs a node until it stops, and returns the exit status. The node also exits when the parent
/// process with the PID `ends_with` does.
pub(crate) fn run(
    flags: Flags,
    ends_with: Option<i32>,
    is_ready_when_serving: bool,
    invocation: &Invocation,
) -> ExitCode {
    let (has_memory_flag, format) = (flags.max_memory_bytes.is_some(), flags.log_format);
    let start_log = || log_writer::init_with(LevelFilter::Info, format, true, Vec::new());
    let reject = |reason: &str| {
        let line = invocation.explain(reason);
        if format == Format::Text {
            return wrong_usage(&line);
        }
        start_log().report_failure(&hide_passwords(&line));
        ExitCode::from(WRONG_USAGE)
    };
    let config = match flags.into_config(memory_limit::measure_bytes()) {
        Ok(config) => config,
        Err(error) => return reject(&error.to_string()),
    };
    if let Some(error) = &config.peer_conflict()
        && !has_cluster(&config.data_dir)
    {
        return reject(&describe(error));
    }
    // Prepare the process before spawning the log thread, because growing the file descriptor table
    // is much slower once the process has several threads.
    let prepared = prepare_process().map_err(anyhow::Error::from);
    let log = start_log();
    let result = prepared
        .and_then(|()| ends_with.map_or(Ok(()), end_with))
        .and_then(|()| serve(&config, has_memory_flag, format, is_ready_when_serving));
    log.flush();
    let Err(error) = result else { return ExitCode::SUCCESS };
    let error = match error.downcast::<NodeError>() {
        // The logger's hook has already reported the panic.
        Ok(error) if error.kind() == NodeErrorKind::Panicked => {
            return ExitCode::from(PANIC_STATUS);
        }
        Ok(error) => anyhow!(with_advice(error.internal())),
        Err(error) => error,
    };
    if format == Format::Text {
        return exit_status(Err(error), invocation);
    }
    log.report_failure(&invocation.explain(&with_advice(&*error)));
    ExitCode::FAILURE
}

/// Returns whether the node stored in `directory` has joined a cluster.
fn has_cluster(directory: &Path) -> bool {
    FileDisk::read_only(directory).is_ok_and(|mut disk| has_joined(&mut disk))
}

/// Starts the node, and retries for as long as its address may be only temporarily unavailable.
fn start(config: &ServerConfig) -> Result<EmbeddedNode, NodeError> {
    let mut warned_at: Option<Instant> = None;
    loop {
        // The exit ends any thread that hangs, so there is no need to wait for them.
        match EmbeddedNode::from_config(config.clone(), None) {
            Err(error) if error.internal().downcast_ref().is_some_and(StartError::may_pass) => {
                if warned_at.is_none_or(|warned_at| warned_at.elapsed() >= WAITING_LINE_PERIOD) {
                    log::warn!("waiting: {}", with_advice(error.internal()));
                    warned_at = Some(Instant::now());
                }
                thread::sleep(WAITING_PAUSE);
            }
            started => return started,
        }
    }
}

/// Logs the settings that are unsafe or ignored.
fn log_warnings(config: &ServerConfig) {
    if !config.fsync {
        log::warn!("--unsafe-no-fsync: a crash of the machine may lose acknowledged writes");
    }
    if config.is_exposed() {
        log::warn!(
            "--insecure: any client that can reach {} may read and write everything",
            config.listen
        );
    }
    if let Some(error) = &config.peer_conflict() {
        log::warn!(
            "{}; ignoring that entry, because the node's log already records the members",
            describe(error)
        );
    }
    let http = config.http.as_deref().and_then(|http| http.rsplit_once(':'));
    if let Some((host, port)) = http.filter(|(host, _)| !address::is_loopback(host)) {
        log::warn!(
            "--http: any client that can reach {host}:{port} may read this node's /metrics, in \
             plain text"
        );
    }
}

fn serve(
    config: &ServerConfig,
    has_memory_flag: bool,
    format: Format,
    is_ready_when_serving: bool,
) -> anyhow::Result<()> {
    if !has_memory_flag {
        config.memory.follow_system().context("cannot start a thread")?;
    }
    allocator::prefer_low_addresses();
    allocator::start_purging(Some(config.memory.clone())).context("cannot start a thread")?;
    log_warnings(config);
    let node = start(config)?;
    let mut signals = shutdown_signals().context("cannot handle signals")?;
    // From here on, a signal makes the node transfer its leadership before it exits.
    pid_one::stop_exiting_on_signal();
    let (id, bound, data) = (config.node, node.bound_address(), config.data_dir.display());
    let mut listen = config.listen.clone();
    if listen != bound {
        listen += &format!(" ({bound})");
    }
    let line = format!("node {id} listening on {listen}, data in {data}");
    match format {
        Format::Text => write_with_timeout(stdout, &format!("kvstore: {line}")),
        // Collectors merge stdout with the log, so it must have no plain line.
        Format::Json => log::info!("{line}"),
    }
    // Do not wait for a leader: on a first start, the operator may start the next node only after
    // this one.
    if !is_ready_when_serving {
        notify_systemd();
    }
    let handle = signals.handle();
    let follow_node = || {
        if is_ready_when_serving && node.wait_until_serving(Duration::MAX).is_ok() {
            notify_systemd();
        }
        _ = node.wait_until_ended();
        handle.close();
    };
    thread::scope(|scope| {
        thread::Builder::new().spawn_scoped(scope, follow_node).context("cannot start a thread")?;
        // The signals end when the node has ended.
        if signals.forever().next().is_some() {
            log::info!("received a signal, shutting down (send it again to exit immediately)");
            node.begin_shutdown();
        }
        node.wait_until_ended()?;
        Ok(())
    })
}

/// Registers the signals that begin a shutdown. A second one exits the process.
fn shutdown_signals() -> io::Result<Signals> {
    kvstore_process::exit_on_second_signal()?;
    let hangup = kvstore_process::exits_on_hangup().then_some(SIGHUP);
    Signals::new([SIGTERM, SIGINT].into_iter().chain(hangup))
}
