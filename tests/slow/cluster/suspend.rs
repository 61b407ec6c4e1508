//! Tests the holders of locks on a machine that wakes from a suspend, and cannot reach the cluster.

use std::env;
use std::fs::File;
use std::path::Path;
use std::pin::pin;
use std::process::Command;
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use kvstore::client::{AsyncClient, Deadline, Options};
use kvstore_local_cluster::TIMEOUT;
use kvstore_testkit::exits::has_ended;
use kvstore_testkit::setup::{bootstrapped, freeze, preloadable, run, stop};
use rustix::process::{Pid, Signal};

use crate::background::{Background, kv_command};

/// The variable that names the file which controls [`LIBRARY`].
const VARIABLE: &str = "SUSPENDED_SECONDS";
/// A TTL that only a suspend can use up.
const TTL: Duration = Duration::from_secs(3_600);

/// A library that imitates a suspend, by adding the size of a file in seconds to `CLOCK_BOOTTIME`. As
/// in a real suspend, `CLOCK_MONOTONIC` and the timeouts of system calls do not count that time.
const LIBRARY: &str = r#"
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time);
    struct stat file;
    if (clock == CLOCK_BOOTTIME && stat(getenv("SUSPENDED_SECONDS"), &file) == 0) {
        time->tv_sec += file.st_size;
    }
    return result;
}
"#;

/// Preloads [`LIBRARY`] into `command`. The file `seconds` in `directory` controls it.
fn preload(command: &mut Command, directory: &Path) -> Result<()> {
    let library = preloadable(directory, LIBRARY)?;
    command.env("LD_PRELOAD", library).env(VARIABLE, directory.join("seconds"));
    Ok(())
}

/// Makes the suspends so far add up to `total`.
fn suspend(control: impl AsRef<Path>, total: Duration) -> Result<()> {
    Ok(File::options().create(true).append(true).open(control)?.set_len(total.as_secs())?)
}

struct Notify(mpsc::Sender<()>);

impl Wake for Notify {
    fn wake(self: Arc<Self>) {
        _ = self.0.send(());
    }
}

/// Runs `future`, and calls `when_pending` whenever it has to wait.
fn block_on<T>(
    future: impl Future<Output = T>,
    when_pending: impl Fn() -> Result<()>,
) -> Result<T> {
    let (sender, woken) = mpsc::channel();
    let (waker, mut future) = (Waker::from(Arc::new(Notify(sender))), pin!(future));
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return Ok(output);
        }
        when_pending()?;
        woken.recv_timeout(TIMEOUT).context("the future was not woken")?;
    }
}

/// Promise: Locks and elections.
#[test]
fn deadlines_of_both_clients_count_a_suspend() -> Result<()> {
    let Some(control) = env::var_os(VARIABLE) else {
        // Only a new process can preload a library, so run this test again in one.
        let directory = tempfile::tempdir()?;
        let mut again = Command::new(env::current_exe()?);
        again.args(["--exact", "suspend::deadlines_of_both_clients_count_a_suspend"]);
        preload(&mut again, directory.path())?;
        let ended = run(again, b"")?;
        ensure!(ended.status == 0 && ended.text().contains(" 1 passed"), "{}", ended.text());
        return Ok(());
    };
    let cluster = bootstrapped(1)?;
    let blocking = cluster.client()?.lock("blocking", TTL, &Deadline::never())?;
    let client = AsyncClient::connect(Options::new([cluster.endpoint(0)]))?;
    let lock = block_on(client.lock("async", TTL, &Deadline::never()), || Ok(()))??;
    stop(&cluster, 0)?;

    suspend(&control, TTL / 2)?;
    ensure!(!blocking.is_lost() && !lock.is_lost(), "a short suspend has ended a lock");
    let (deadline, now) = (blocking.deadline(), Instant::now());
    ensure!((now + TTL / 4..now + TTL / 2).contains(&deadline), "{:?}", deadline - now);

    ensure!(block_on(lock.wait_lost(Duration::MAX), || suspend(&control, TTL))?);
    ensure!(blocking.is_lost() && blocking.deadline() < Instant::now());
    Ok(())
}

/// Promise: Locks and elections.
#[test]
fn kv_client_and_its_watchdog_each_end_the_command_after_a_suspend() -> Result<()> {
    for is_stopped in [false, true] {
        let cluster = bootstrapped(1)?;
        let arguments =
            ["lock", "job", "--ttl", "1h", "--", "sh", "-c", "echo $$; exec sleep 1000"];
        let mut command = kv_command(&cluster, 0, &arguments);
        preload(&mut command, cluster.directory())?;
        let mut holder = Background::start(command)?;
        let job = Pid::from_raw(holder.line()?.parse()?).context("not a process id")?;
        stop(&cluster, 0)?;
        if is_stopped {
            freeze(holder.pid())?;
        }
        suspend(cluster.directory().join("seconds"), TTL)?;
        ensure!(has_ended(job, TIMEOUT)?, "the command runs on without its lock");
        cluster.signal(0, Signal::CONT)?;
        holder.signal(Signal::CONT)?;
        ensure!(holder.expect_exit(3)?.contains("could not be renewed"));
    }
    Ok(())
}
