//! Runs the same jobs under `kv_client lock` and under the real `flock`, and compares which of them
//! hold the lock after their command has succeeded.

use std::fs;
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use kvstore_local_cluster::{Cluster, free_ports};
use kvstore_testkit::setup::{ChildGuard, bootstrapped, eventually, run};
use kvstore_testkit::{require_program, skip};
use rustix::process::{Signal, getuid, kill_process};

use crate::background::{Background, kv_command};
use crate::lock_job::{is_running, next_pid};

/// The locks that a job's leftover process holds. None holds only that of `flock`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Holds {
    Both,
    OnlyOurs,
    Neither,
}

/// Each script leaves one process behind, and prints its id.
const JOBS: [(&str, Holds); 10] = [
    ("sleep 100 & echo $!", Holds::Both),
    ("sh -c 'sh -c \"sleep 100 & echo \\$!\" &' &", Holds::Both),
    ("su root -c 'sleep 100 & echo $!'", Holds::Both),
    ("su nobody -s /bin/sh -c 'sleep 100 & echo $!'", Holds::Both),
    ("make -s -j 2", Holds::Both),
    ("setsid -f sh -c 'echo $$; exec sleep 100'", Holds::Both),
    // Python and ssh close the descriptors that they have inherited.
    (
        "python3 -c 'import subprocess as s; print(s.Popen([\"sleep\", \"100\"]).pid)'",
        Holds::OnlyOurs,
    ),
    (
        "python3 -c 'import subprocess as s; \
         print(s.Popen([\"sleep\", \"100\"], start_new_session=True).pid)'",
        Holds::Neither,
    ),
    ("connect direct", Holds::Neither),
    // The master leaves the session, but its connection to the jump host does not.
    ("connect behind", Holds::OnlyOurs),
];

/// Defines `connect HOST`, which leaves a master of ssh behind.
const PREAMBLE: &str = "exec 2>/dev/null; connect() { \
    ssh -F ssh_config $1 true && ssh -F ssh_config -O check $1 2>&1 | tr -cd '0-9\\n'; }";

/// Starts an sshd on `port` of loopback, and writes the `ssh_config` for it to `directory`.
fn start_sshd(directory: &Path, port: u16) -> Result<ChildGuard> {
    let key = directory.join("key").display().to_string();
    let mut generate = Command::new("ssh-keygen");
    generate.args(["-q", "-t", "ed25519", "-N", "", "-f", &key]);
    ensure!(run(generate, b"")?.status == 0);
    let server = format!(
        "ListenAddress 127.0.0.1:{port}\nHostKey {key}\nAuthorizedKeysFile {key}.pub\n\
         StrictModes no\nPidFile none\nAuthenticationMethods publickey\nLogLevel ERROR\n"
    );
    fs::write(directory.join("sshd_config"), server)?;
    let client = format!(
        "Host behind\nProxyJump jump\n\
         Host direct behind\nControlMaster auto\nControlPath master-%n\nControlPersist 100\n\
         Host *\nHostName 127.0.0.1\nPort {port}\nIdentityFile {key}\nIdentityAgent none\n\
         BatchMode yes\nStrictHostKeyChecking no\nUserKnownHostsFile /dev/null\n"
    );
    fs::write(directory.join("ssh_config"), client)?;
    // sshd needs `/run/sshd`, which only its service creates.
    let script =
        "mount -t tmpfs none /run && mkdir /run/sshd && exec /usr/sbin/sshd -De -f sshd_config";
    let mut sshd = Command::new("unshare");
    let sshd =
        ChildGuard(sshd.args(["--mount", "sh", "-c", script]).current_dir(directory).spawn()?);
    eventually("sshd listens", || TcpStream::connect(("127.0.0.1", port)).ok())?;
    Ok(sshd)
}

/// Runs `script` under `lock`. Checks whether its leftover process makes `attempt` fail, and that it
/// is not ended. The tool `waits` if it must keep running to hold its lock.
fn expect_held(
    mut lock: Command,
    attempt: Command,
    (cluster, script): (&Cluster, &str),
    is_held: bool,
    waits: bool,
) -> Result<()> {
    lock.args(["sh", "-c", &format!("{PREAMBLE}; {script}")]).current_dir(cluster.directory());
    let mut holder = Background::start(lock)?;
    let leftover = next_pid(&holder)?;
    if is_held && waits {
        holder.expect_on_stderr("the lock stays held")?;
    } else {
        holder.expect_exit(0)?;
    }
    let attempt = run(attempt, b"")?;
    ensure!(attempt.status == i32::from(is_held), "{attempt:?}");
    ensure!(is_running(leftover)?);
    kill_process(leftover, Signal::TERM)?;
    eventually("the leftover exits", || (!is_running(leftover).ok()?).then_some(()))?;
    if is_held && waits {
        holder.expect_exit(0)?;
    }
    Ok(())
}

#[test]
fn successful_job_holds_the_lock_at_least_as_long_as_under_flock() -> Result<()> {
    if !getuid().is_root() {
        skip("only root can run su without a password");
    }
    ["flock", "su", "make", "python3", "ssh", "/usr/sbin/sshd"]
        .into_iter()
        .for_each(require_program);
    let (cluster, ports) = (bootstrapped(1)?, free_ports(1)?);
    let _sshd = start_sshd(cluster.directory(), ports[0].number())?;
    let makefile = "all: a b\na:\n\tsleep 100 & echo $$!\nb:\n\ttrue\n";
    fs::write(cluster.directory().join("Makefile"), makefile)?;
    let flock = |options: &[&str], program: &[&str]| {
        let mut flock = Command::new("flock");
        flock.args(options).arg(cluster.directory().join("lock")).args(program);
        flock
    };
    let ours = |options: &[&str], program: &[&str]| {
        kv_command(
            &cluster,
            0,
            &[&["lock", "job", "--ttl", "1h"], options, &["--"], program].concat(),
        )
    };
    for (script, holds) in JOBS {
        for (options, holds) in [(&[][..], holds), (&["--close"][..], Holds::Neither)] {
            let job = (&cluster, script);
            let attempt = flock(&["--nonblock"], &["true"]);
            expect_held(flock(options, &[]), attempt, job, holds == Holds::Both, false)
                .with_context(|| format!("flock {options:?}: {script}"))?;
            let attempt = ours(&["--no-wait"], &["true"]);
            expect_held(ours(options, &[]), attempt, job, holds != Holds::Neither, true)
                .with_context(|| format!("kv_client lock {options:?}: {script}"))?;
        }
    }
    Ok(())
}
