//! Runs a node: checks its options, binds its ports, opens its data directory, and serves.

use std::path::Path;
use std::process::ExitCode;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context;
use kvstore::server::config::{Flags, ServerConfig};
use kvstore::server::{self, Ports, Server, StartError, prepare_process};
use kvstore_cli::Invocation;
use kvstore_core::types::Incarnation;
use kvstore_local_cluster::cleanup::end_with;
use kvstore_process::{allocator, announce_ready, log_writer, memory_limit, pid_one};
use kvstore_protocol::address;
use kvstore_storage::{FileDisk, Storage, has_joined};

use crate::advice::with_advice;
use crate::{etcd_layout, exit_status, wrong_usage};

/// The pause between attempts to bind a listen address that is not available yet.
const WAITING_PAUSE: Duration = Duration::from_millis(200);
/// The interval between warnings that the listen address is still unavailable.
const WAITING_LINE_PERIOD: Duration = Duration::from_secs(5);

/// Runs a node until it stops, and returns the exit status. The node also exits when the parent
/// process with the PID `ends_with` does.
pub(crate) fn run(flags: Flags, ends_with: Option<i32>, invocation: &Invocation) -> ExitCode {
    let has_memory_flag = flags.max_memory_bytes.is_some();
    let config = match ServerConfig::check(flags, memory_limit::measure_bytes()) {
        Ok(config) => config,
        Err(error) => return wrong_usage(&invocation.explain(&error.to_string())),
    };
    if let Some(error) = &config.outdated
        && !has_cluster(&config.data_dir)
    {
        return wrong_usage(&invocation.explain(error));
    }
    // Prepare the process before spawning the log thread, because growing the file descriptor table
    // is much slower once the process has several threads.
    let prepared = prepare_process().map_err(anyhow::Error::from);
    let log = log_writer::init();
    let result = prepared
        .and_then(|()| ends_with.map_or(Ok(()), end_with))
        .and_then(|()| serve(&config, has_memory_flag));
    log.flush();
    exit_status(result, invocation)
}

/// Returns whether the node stored in `directory` has joined a cluster.
fn has_cluster(directory: &Path) -> bool {
    FileDisk::read_only(directory).is_ok_and(|mut disk| has_joined(&mut disk))
}

/// Binds the node's ports, and retries for as long as the error may be temporary.
fn take_ports(config: &ServerConfig) -> Result<Ports, StartError> {
    let mut warned_at: Option<Instant> = None;
    loop {
        match server::take_ports(config) {
            Err(error) if error.may_pass() => {
                if warned_at.is_none_or(|warned_at| warned_at.elapsed() >= WAITING_LINE_PERIOD) {
                    log::warn!("waiting: {}", with_advice(&error));
                    warned_at = Some(Instant::now());
                }
                thread::sleep(WAITING_PAUSE);
            }
            taken => return taken,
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
    if let Some(error) = &config.outdated {
        log::warn!(
            "{error}; ignoring that entry, because the node's log already records the members"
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

fn serve(config: &ServerConfig, has_memory_flag: bool) -> anyhow::Result<()> {
    if !has_memory_flag {
        config.memory.follow_system().context("cannot start a thread")?;
    }
    allocator::prefer_low_addresses();
    allocator::start_purging(Some(config.memory.clone())).context("cannot start a thread")?;
    log_warnings(config);
    anyhow::ensure!(
        !etcd_layout::is_data_dir(&config.data_dir),
        "{} is a data directory of kv_etcd or etcd, on which this node would start empty. Start \
         kv_etcd instead, or choose another --data-dir",
        config.data_dir.display()
    );
    let ports = take_ports(config)?;
    let disk = FileDisk::for_recovery(&config.data_dir)?;
    let options = config.storage_options();
    let (storage, recovered) =
        Storage::open(disk, config.node, options, Incarnation(rand::random()))?;
    let mut server = Server::open(config, ports, storage, recovered, rand::random())?;
    server.stop_on_signals()?;
    // The event loop handles signals from here on, and transfers leadership before it exits.
    pid_one::stop_exiting_on_signal();
    let node = config.node;
    let listen = &config.listen;
    let data = config.data_dir.display();
    // Do not wait for a leader: on a first start, the operator may start the next node only after
    // this one.
    announce_ready(&format!("kvstore: node {node} listening on {listen}, data in {data}"));
    Ok(server.run()?)
}
