//! `follow`, which runs a command whenever the keys with a prefix have changed.

use std::ffi::OsString;
use std::io::{self, BufWriter, Seek};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};
use std::{process, thread};

use kvstore_cli::{print_error, shell_word};
use kvstore_client::{Error, LeaseId, MirrorSnapshot};
use kvstore_process::resources::ignores_signal;
use kvstore_process::{pid_one, stdout};
use signal_hook::consts::{SIGCHLD, SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use super::contact::{CHECK_INTERVAL, Contact};
use super::{DONE, Runner};
use crate::arguments::configuration::FollowArguments;
use crate::lock::{IdleWatchdog, Run, nameless_file, reap_adopted};
use crate::{Failure, export_file};

/// The pause before a failed run is repeated. It doubles with each further failure.
const FIRST_RETRY_PAUSE: Duration = Duration::from_secs(1);
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(30);
/// How long a run may take before it is reported. It is reported again whenever that time doubles.
const REPORT_RUN_AFTER: Duration = Duration::from_secs(10);
/// How long the command may run on once `follow` must exit, and how long it then has until SIGKILL.
const TIME_TO_FINISH: Duration = Duration::from_secs(5);
const TIME_TO_CLEAN_UP: Duration = Duration::from_secs(1);

impl Runner<'_> {
    /// Runs the command with the latest keys, until the mirror fails. A mirror shows only whole
    /// revisions and skips those that it has passed, so all changes during a run cause one more.
    pub(super) fn follow(&mut self, arguments: &FollowArguments) -> Result<u8, Failure> {
        let prefix = self.settings.name(&arguments.prefix)?;
        let exit = Exit::start().map_err(|it| Error::out_of_resources("start a thread", &it))?;
        // Each watchdog starts before it is needed, so that it delays no run.
        let mut watchdog = IdleWatchdog::start(None);
        let mirror = self.await_cluster("read the keys", |client| client.mirror(&prefix))?;
        let (mut contact, mut pause) = (Contact::default(), FIRST_RETRY_PAUSE);
        let (mut installed, mut had_permanent_key) = (None::<MirrorSnapshot>, None);
        let mut next_start = None::<Instant>;
        loop {
            thread::sleep(
                next_start.map_or_default(|at| at.saturating_duration_since(Instant::now())),
            );
            let seen = mirror.snapshot()?;
            let mut retry_at = None;
            // A lock under the prefix must not hide that all settings are gone.
            let has_permanent_key = seen.pairs().any(|pair| pair.lease == LeaseId::NONE);
            let is_empty =
                had_permanent_key.map_or(seen.pairs().len() == 0, |had| had && !has_permanent_key);
            if !is_empty {
                had_permanent_key = Some(has_permanent_key);
            }
            if is_empty && !arguments.allow_empty {
                print_error(format_args!(
                    "kv_client: no key {}starts with {} at revision {}, so the command was not run; \
                     add --allow-empty to run it anyway",
                    if seen.pairs().len() == 0 { "" } else { "without a lease " },
                    shell_word(&prefix),
                    seen.revision()
                ));
            } else if !installed.as_ref().is_some_and(|last| is_same_input(last, &seen)) {
                // The run at the start does not delay the first change.
                let interval = next_start.map_or_default(|_| arguments.interval);
                next_start = Some(Instant::now() + interval);
                let problem = match exit.defer(|| run(watchdog?, &arguments.program, &seen, &exit))
                {
                    Ok(0) => None,
                    Ok(status) => Some(format!("exit status: {status}")),
                    Err(error) => Some(error.to_string()),
                };
                watchdog = IdleWatchdog::start(None);
                installed = problem.is_none().then(|| seen.clone());
                if let Some(problem) = problem {
                    print_error(format_args!(
                        "kv_client: {} failed for revision {} ({problem}); retrying in {} s, or \
                         after the next change",
                        arguments.program[0].display(),
                        seen.revision(),
                        pause.as_secs()
                    ));
                    retry_at = Some(Instant::now() + pause);
                }
                pause = retry_at.map_or(FIRST_RETRY_PAUSE, |_| (2 * pause).min(MAX_RETRY_PAUSE));
            }
            while mirror.wait_for_change(&seen, CHECK_INTERVAL)?.is_none() {
                reap_adopted();
                contact.update(Instant::now(), mirror.is_connected());
                if retry_at.is_some_and(|at| at <= Instant::now()) {
                    break;
                }
            }
        }
    }
}

fn is_same_input(one: &MirrorSnapshot, other: &MirrorSnapshot) -> bool {
    one.pairs().len() == other.pairs().len()
        && one.pairs().zip(other.pairs()).all(|(a, b)| a.key == b.key && a.value == b.value)
}

/// Runs `program` with `keys` on its standard input, and returns its status. The input is a complete
/// file, because a pipe would end early if this process died.
fn run(
    watchdog: IdleWatchdog,
    program: &[OsString],
    keys: &MirrorSnapshot,
    exit: &Exit,
) -> io::Result<u8> {
    let (mut writer, mut out) = (export_file::Writer::default(), BufWriter::new(nameless_file()?));
    keys.pairs().try_for_each(|pair| writer.pair(&mut out, pair))?;
    writer.finish(&mut out)?;
    out.rewind()?;
    let mut run = Run::start(watchdog, program, out.into_inner()?)?;
    let (began, mut report_after, name) = (Instant::now(), REPORT_RUN_AFTER, program[0].display());
    loop {
        let status = run.wait(CHECK_INTERVAL)?;
        if let Some(signal) = run.typed_signal() {
            exit.request(Some(signal.as_raw()));
        }
        if let Some(status) = status {
            return Ok(status);
        }
        if exit.requested.get().is_some_and(|(at, _)| at.elapsed() >= TIME_TO_FINISH) {
            run.end(TIME_TO_CLEAN_UP);
            let seconds = TIME_TO_FINISH.as_secs();
            print_error(format_args!(
                "kv_client: ended {name}, which did not finish within {seconds} s"
            ));
            return Err(io::ErrorKind::Interrupted.into());
        }
        if began.elapsed() >= report_after {
            print_error(format_args!(
                "kv_client: {name} has been running for {} s with revision {}; later changes wait \
                 for it",
                report_after.as_secs(),
                keys.revision()
            ));
            report_after *= 2;
        }
    }
}

/// Ends this process after a signal, or once the reader of its output has gone, but not during a run.
#[derive(Default)]
struct Exit {
    /// When the exit was first requested, and by which signal.
    requested: OnceLock<(Instant, Option<i32>)>,
    running: Mutex<()>,
}

impl Exit {
    fn start() -> io::Result<Arc<Self>> {
        // A handler would undo `nohup`. But it must undo an ignored SIGCHLD, which would make the
        // kernel discard the status of each child.
        let ending = [SIGHUP, SIGINT, SIGTERM].into_iter().filter(|it| !ignores_signal(*it));
        let mut signals = Signals::new(ending.chain([SIGCHLD]))?;
        pid_one::stop_exiting_on_signal();
        let exit = Arc::new(Self::default());
        let (on_signal, on_hang_up) = (Arc::clone(&exit), Arc::clone(&exit));
        thread::Builder::new().name("signals".into()).spawn(move || {
            on_signal.request(signals.forever().find(|signal| *signal != SIGCHLD));
            on_signal.defer(|| ());
        })?;
        thread::Builder::new().name("reader".into()).spawn(move || {
            if stdout().wait_for_hang_up() {
                on_hang_up.request(None);
                on_hang_up.defer(|| ());
            }
        })?;
        Ok(exit)
    }

    fn request(&self, signal: Option<i32>) {
        _ = self.requested.set((Instant::now(), signal));
    }

    /// Runs `work`, and exits before or after it if that was requested.
    fn defer<T>(&self, work: impl FnOnce() -> T) -> T {
        let exit_if_requested = || match self.requested.get() {
            Some((_, Some(signal))) => pid_one::terminate(*signal),
            Some((_, None)) => process::exit(DONE.into()),
            None => {}
        };
        let _running = self.running.lock();
        exit_if_requested();
        let result = work();
        exit_if_requested();
        result
    }
}
