//! Runs a node and a gateway in one process, which starts wherever etcd starts.
//!
//! The main thread runs the gateway's first loop and handles the signals. It serves probes from the
//! beginning, while another thread prepares the data directory, which may take long, and then runs
//! the node. Each further loop of the gateway has a thread too. If any of them fails, the process
//! exits. A shutdown stops the gateway first, because its calls in flight need the node.
//!
//! | module | responsibility |
//! |---|---|
//! | [`settings`] | etcd's flags, variables and configuration file |
//! | `config` | the configurations of the node and the gateway that follow from them |
//! | `start` | the data directory, and whether to restart, bootstrap, join or import |
//! | `peer_tls` | TLS between members, with ordinary certificates |
//! | `local_node` | the gateway's connections to the node, and those that it passes to the node |
//! | `relay` | the gateway's connections to another member, while the node cannot get a link |
//! | `peer_address` | the address that the node advertises, if its flag is stale |
//! | `peer_port` | blocking exchanges with another member, for `start` and `relay` |
//! | `contact` | the name and the address by which native clients and browsers know a member |
//! | `log_file` | the rotation of log files |
//! | `metrics` | the node's metrics under etcd's names |
//!
//! This library exists for the `kv_etcd` binary and its tests. It is not a stable API.

// Disallow `println!` and `eprintln!`, because they panic if the output is a pipe whose reader has
// exited.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod config;
mod contact;
mod local_node;
mod log_file;
mod metrics;
mod peer_address;
mod peer_port;
mod peer_tls;
mod relay;
pub mod settings;
mod start;

use std::ffi::CString;
use std::io::Write;
use std::os::unix::ffi::OsStringExt;
use std::pin::pin;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::task::{self, Poll, Waker};
use std::{env, iter};

use anyhow::{Context, Error, Result, anyhow};
use kvstore::unstable::{NodeContext, NodeHandle, NodeThread, ServerConfig, prepare_process};
use kvstore::{NodeError, NodeErrorKind};
use kvstore_core::worker::Wake;
use kvstore_process::log_writer::{self, LogWriter, write_with_timeout};
use kvstore_process::{allocator, notify_systemd, pid_one, stderr, stdout};
use rustls::crypto::CryptoProvider;

use self::relay::Relay;
use self::settings::Settings;
pub use self::start::check_conversion;
use kv_gateway::server::Server;

/// Runs a member until a signal stops it, it is removed from its cluster, or it fails. Reports any
/// error, and returns the status with which the process must exit, since other threads may still be
/// running.
///
/// Call it once, before the process has a logger or a second thread.
pub fn run(settings: Settings) -> ExitCode {
    // Prepare the process first, because that must happen before the log's thread starts.
    let prepared = prepare_process();
    let log = match start_log(&settings) {
        Ok(log) => log,
        Err(error) => {
            write_with_timeout(stderr, &format!("kv_etcd: {error:#}"));
            return ExitCode::FAILURE;
        }
    };
    let data_dir = settings.data_dir.clone();
    let result = prepared.map_err(Into::into).and_then(|()| serve(settings));
    let Err(error) = result else {
        log.flush();
        return ExitCode::SUCCESS;
    };
    if error.is::<start::Restart>() {
        log::warn!("{error}; restarting");
        log.flush();
        // Restart with `exec`, because not every supervisor restarts a process that has failed. If
        // `exec` fails, the error that is reported below asks the operator to restart.
        _ = restart();
    }
    let error = start::SetAside::explain(error, &data_dir);
    log.report_failure(&format!("kv_etcd: {error:#}"));
    ExitCode::FAILURE
}

/// Replaces this process with a new run of its command line. `CommandExt::exec` would first make SIGPIPE
/// fatal, while the node's thread may still write to the pipes of the gateway, which has ended.
fn restart() -> Result<!> {
    let words = iter::once(env::current_exe()?.into_os_string()).chain(env::args_os().skip(1));
    let words = words.map(|word| CString::new(word.into_vec())).collect::<Result<Vec<_>, _>>()?;
    match nix::unistd::execv(&words[0], &words)? {}
}

/// Opens the outputs of the log, and installs the logger.
fn start_log(settings: &Settings) -> Result<LogWriter> {
    let mut has_stderr = false;
    let mut outputs: Vec<Box<dyn Write + Send>> = Vec::new();
    for name in &settings.log_outputs {
        match name.as_str() {
            "stderr" | "/dev/stderr" => has_stderr = true,
            "stdout" => outputs.push(Box::new(stdout())),
            path => {
                let file = log_file::open(path.as_ref(), settings.log_rotation);
                outputs.push(file.with_context(|| format!("--log-outputs: cannot open {path}"))?);
            }
        }
    }
    Ok(log_writer::init_with(settings.log_level, settings.log_format, has_stderr, outputs))
}

fn serve(settings: Settings) -> Result<()> {
    log::info!("starting member {} with kvstore {}", settings.name, env!("CARGO_PKG_VERSION"));
    for warning in &settings.warnings {
        log::warn!("{warning}");
    }
    if !settings.fsync {
        log::warn!("--unsafe-no-fsync: a crash of the machine may lose acknowledged writes");
    }
    allocator::prefer_low_addresses();
    // Apply the allowed cipher suites. Every TLS configuration uses this provider, and `rustls`
    // disables a TLS version that has no suite in it.
    let provider = CryptoProvider {
        cipher_suites: settings.cipher_suites.clone(),
        ..(*kvstore_tls::provider()).clone()
    };
    provider.install_default().expect("nothing has used TLS yet");

    let node = NodeHandle::default();
    let node_config = config::node(&settings)?;
    node_config.memory.follow_system().context("cannot start a thread")?;
    allocator::start_purging(Some(node_config.memory.clone())).context("cannot start a thread")?;
    let relay = Relay::new(node.clone(), node_config.peer_tls.clone());
    let gateway = Server::start(config::gateway(&settings, relay.clone())?)?;
    kvstore_process::exit_on_second_signal().context("cannot handle signals")?;
    pid_one::stop_exiting_on_signal();
    for endpoint in gateway.endpoints() {
        log::info!("{}: listening on {}", endpoint.option, endpoint.address);
    }
    log::info!("serving etcd's API with --gateway-loops={}", settings.gateway_loops);
    let (sender, errors) = mpsc::channel();
    let node =
        spawn_node(settings, node_config, node, relay, Failures { sender, wake: gateway.waker() })?;
    supervise(gateway, &node, &errors)
}

/// Passes the errors of the watchdog and the relay to the main thread.
#[derive(Clone)]
struct Failures {
    sender: Sender<Error>,
    wake: Wake,
}

impl Failures {
    fn report(&self, error: Error) {
        // Sending fails only if the process is already exiting.
        _ = self.sender.send(error);
        (self.wake)();
    }
}

/// Wakes the gateway's loop when the node has ended.
struct WakeGateway(Wake);

impl task::Wake for WakeGateway {
    fn wake(self: Arc<Self>) {
        (self.0)();
    }
}

/// Starts the node's thread, which later starts those of the watchdog and the relay. A panic on one of
/// those stops the node.
fn spawn_node(
    settings: Settings,
    config: ServerConfig,
    handle: NodeHandle,
    relay: Relay,
    failures: Failures,
) -> Result<NodeThread> {
    let open = move |config: ServerConfig, context: NodeContext| -> Result<_> {
        let (threads, for_relay) = (context.control.threads().clone(), failures.clone());
        let (server, watchdog) = start::open(&settings, config, context)?;
        threads
            .spawn("relay", move || for_relay.report(relay.run()))
            .and_then(|()| threads.spawn("watchdog", move || failures.report(watchdog.run())))
            .context("cannot start a thread")?;
        Ok(server)
    };
    let failed = |error: Error| NodeError::new(NodeErrorKind::Unfit, format!("{error:#}"));
    // The id is not known yet, so the names of the threads omit it.
    let context = NodeContext { handle: Some(handle), ..NodeContext::new(String::new()) };
    Ok(NodeThread::spawn(config, context, None, move |config, context, _| {
        open(config, context).map_err(failed)
    })?)
}

/// Runs the gateway until it has shut down, and then stops the node. Returns early if either fails.
fn supervise(mut gateway: Server, node: &NodeThread, errors: &Receiver<Error>) -> Result<()> {
    // The error's own text advises the calls of an embedding program.
    let failure = |error: NodeError| anyhow!("{}", error.internal());
    let waker = Waker::from(Arc::new(WakeGateway(gateway.waker())));
    let mut ended = pin!(node.ended());
    let (mut has_ended, mut is_announced) = (false, false);
    loop {
        match errors.try_recv() {
            // Exit instead of restarting during a shutdown, because a restart would forget the signal
            // that has asked this process to stop.
            Ok(error) if gateway.is_stopping() && error.is::<start::Restart>() => return Ok(()),
            Ok(error) => return Err(error),
            Err(_) => {}
        }
        if !has_ended
            && let Poll::Ready(result) = ended.as_mut().poll(&mut task::Context::from_waker(&waker))
        {
            result.map_err(failure)?;
            has_ended = true;
            gateway.on_member_removed();
        }
        if !is_announced && gateway.is_ready() {
            is_announced = true;
            // Launchers wait for exactly these words.
            log::info!("ready to serve client requests");
            notify_systemd();
        }
        if !gateway.step().context("the gateway's event loop failed")? {
            break;
        }
    }
    node.begin_shutdown(|| {});
    // Wait only for a node that is running. One that is still starting may wait for other nodes
    // indefinitely, and is safe to interrupt at any point.
    if node.has_started() {
        node.wait_until_ended().map_err(failure)?;
    }
    Ok(())
}
