//! Tests what `kv_client lock` and `elect` do with the descendants of their command, and with the
//! terminal.

use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvstore_local_cluster::Cluster;
use kvstore_testkit::exits::has_ended;
use kvstore_testkit::setup::{bootstrapped, eventually, kv, run, stop};
use kvstore_testkit::{require_program, skip};
use rustix::process::{Pid, Signal, getuid, kill_process};
use rustix::termios::{LocalModes, tcgetattr};

use crate::background::{Background, kv_command};
use crate::lock_command::{expect_end_before_next_holder, locked, pid_from, wait_for_contenders};

/// A script whose descendants ignore SIGTERM, and have left its process group or its session. Two of
/// them are orphans. Each prints its process id. The script exits with the status that it reads, or
/// with 0 after SIGTERM.
const ESCAPING: &str = "trap 'exit 0' TERM; echo $PPID; \
    work='trap \"\" TERM; echo $$; exec sleep 100'; \
    (timeout 600 sh -c \"$work\" &); timeout 600 sh -c \"$work\" & \
    setsid -f sh -c \"$work\"; setsid -w sh -c \"$work\" & \
    exec 3<&0; (read status <&3; exit $status) & wait $!";

/// Runs a program without the descriptors that a shell would pass on, such as that of the lock.
const WITHOUT_DESCRIPTORS: &str =
    "python3 -c 'import os, sys; os.closerange(3, 1024); os.execvp(sys.argv[1], sys.argv[1:])'";

pub(crate) fn next_pid(holder: &Background) -> Result<Pid> {
    pid_from(&holder.line()?)
}

pub(crate) fn is_running(process: Pid) -> Result<bool> {
    Ok(!has_ended(process, Duration::ZERO)?)
}

/// Promise: Locks and elections.
#[test]
fn every_descendant_is_ended_unless_the_command_succeeds_by_itself() -> Result<()> {
    for ending in ["failure", "terminated", "outage", "killed", "stopped", "watchdog killed"] {
        let cluster = bootstrapped(1)?;
        let mut holder = Background::start(locked(&cluster, 0, "5s", ESCAPING))?;
        let watchdog = next_pid(&holder)?;
        let workers: Vec<Pid> = (0..4).map(|_| next_pid(&holder)).collect::<Result<_>>()?;
        match ending {
            "failure" => holder.write("1\n")?,
            "terminated" => holder.signal(Signal::TERM)?,
            "outage" => {
                stop(&cluster, 0)?;
                ensure!(holder.expect_exit(3)?.contains("ended the command"));
                cluster.signal(0, Signal::CONT)?;
            }
            "killed" => holder.signal(Signal::KILL)?,
            "stopped" => holder.signal(Signal::STOP)?,
            _ => kill_process(watchdog, Signal::KILL)?,
        }
        for worker in workers {
            expect_end_before_next_holder(&cluster, worker).context(ending)?;
        }
    }
    Ok(())
}

#[test]
fn stopped_watchdog_does_not_keep_the_job_running() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let mut holder = Background::start(locked(&cluster, 0, "5s", ESCAPING))?;
    let (watchdog, worker) = (next_pid(&holder)?, next_pid(&holder)?);
    kill_process(watchdog, Signal::STOP)?;
    kv(&cluster, 0, "delete job/ --prefix")?;
    holder.expect_exit(3)?;
    ensure!(!is_running(worker)?);
    Ok(())
}

#[test]
fn stopped_watchdog_does_not_keep_the_lock_after_the_job() -> Result<()> {
    let cluster = bootstrapped(1)?;
    for script in ["kill -STOP $PPID", "(sleep 0.2; kill -STOP $PPID) &"] {
        Background::start(locked(&cluster, 0, "1h", script))?.expect_exit(0)?;
    }
    wait_for_contenders(&cluster, 0)
}

#[test]
fn worker_that_keeps_handing_over_to_a_child_finishes_under_the_lock() -> Result<()> {
    require_program("python3");
    let cluster = bootstrapped(1)?;
    let done = cluster.directory().join("done");
    // The worker has no descriptor, and the daemon is a running child, so only a search can tell
    // whether the job has ended.
    let program = format!(
        "import os, subprocess\n\
         print(subprocess.Popen(['sleep', '100'], start_new_session=True).pid, flush=True)\n\
         os.closerange(3, 1024)\n\
         for _ in range(1000): os.fork() and os._exit(0)\n\
         open('{}', 'w')",
        done.display()
    );
    let script = format!("python3 -c \"{program}\" 2>&-");
    let mut holder = Background::start(locked(&cluster, 0, "1h", &script))?;
    let daemon = next_pid(&holder)?;
    holder.expect_exit(0)?;
    ensure!(done.exists() && is_running(daemon)?);
    Ok(kill_process(daemon, Signal::KILL)?)
}

#[test]
fn wait_for_a_background_process_does_not_keep_searching_the_process_table() -> Result<()> {
    require_program("strace");
    require_program("python3");
    let cluster = bootstrapped(1)?;
    let trace = cluster.directory().join("trace");
    let traced = format!("exec strace -f -e trace=open,openat -o {}", trace.display());
    for (script, most) in
        [("true".to_owned(), 0), (format!("exec {WITHOUT_DESCRIPTORS} sh -c 'sleep 3 &'"), 5)]
    {
        Background::start(after(&traced, &locked(&cluster, 0, "1h", &script)))?.expect_exit(0)?;
        let searches = fs::read_to_string(&trace)?.matches("\"/proc\",").count();
        ensure!(searches <= most, "{searches} searches for {script}");
    }
    Ok(())
}

#[test]
fn job_is_awaited_and_ended_if_proc_shows_another_namespace() -> Result<()> {
    if !getuid().is_root() {
        skip("only root can create a PID namespace");
    }
    require_program("python3");
    let cluster = bootstrapped(1)?;
    let script = format!("exec {WITHOUT_DESCRIPTORS} sh -c 'setsid -f sleep 1000; sleep 1000 &'");
    // The substitution ends only when both descendants have closed its pipe.
    let unshare = r#"exec unshare --pid --fork --kill-child sh -c 'output=$("$@"); echo $?' sh"#;
    let mut holder = Background::start(after(unshare, &locked(&cluster, 0, "1h", &script)))?;
    holder.expect_on_stderr("the lock stays held")?;
    kv(&cluster, 0, "delete job/ --prefix")?;
    holder.expect("3")?;
    let said = holder.expect_exit(0)?;
    ensure!(said.matches("(sleep)").count() == 1, "{said}");
    Ok(())
}

#[test]
fn close_leaves_every_descendant_running_unless_the_lock_is_lost() -> Result<()> {
    for (ending, status) in [("0\n", 0), ("7\n", 7), ("terminated", 0), ("lost", 3)] {
        let cluster = bootstrapped(1)?;
        let script = format!("exec 2>&-; {ESCAPING}");
        let arguments = ["lock", "job", "--close", "--ttl", "5s", "--", "sh", "-c", &script];
        let mut holder = Background::start(kv_command(&cluster, 0, &arguments))?;
        next_pid(&holder)?;
        let workers: Vec<Pid> = (0..4).map(|_| next_pid(&holder)).collect::<Result<_>>()?;
        match ending {
            "terminated" => holder.signal(Signal::TERM)?,
            "lost" => _ = kv(&cluster, 0, "delete job/ --prefix")?,
            line => holder.write(line)?,
        }
        holder.expect_exit(status).context(ending)?;
        wait_for_contenders(&cluster, 0)?;
        for worker in workers {
            ensure!(is_running(worker)? == (ending != "lost"), "{ending}");
            if ending != "lost" {
                kill_process(worker, Signal::KILL)?;
            }
        }
    }
    Ok(())
}

/// Promise: Locks and elections.
#[test]
fn background_process_of_a_successful_command_finishes_under_the_lock() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let script = "exec 3<&0; (read line <&3; echo $line) & echo $!";
    let mut holder = Background::start(locked(&cluster, 0, "1h", script))?;
    let background = holder.line()?;
    holder.expect_on_stderr("the lock stays held")?;
    ensure!(
        run(kv_command(&cluster, 0, &["lock", "job", "--no-wait", "--", "true"]), b"")?.status == 1
    );
    holder.write("finished\n")?;
    holder.expect("finished")?;
    let note = holder.expect_exit(0)?;
    ensure!(note.contains(&format!("{background} (sh)")) && note.contains("--close"), "{note}");
    wait_for_contenders(&cluster, 0)
}

#[test]
fn job_whose_background_process_is_cut_short_does_not_succeed() -> Result<()> {
    for status in [143, 3] {
        let cluster = bootstrapped(1)?;
        let script = "setsid sh -c 'echo $$; exec sleep 100' & sleep 100 & echo $!";
        let mut holder = Background::start(locked(&cluster, 0, "1h", script))?;
        let descendants = [next_pid(&holder)?, next_pid(&holder)?];
        holder.expect_on_stderr("the lock stays held")?;
        if status == 3 {
            kv(&cluster, 0, "delete job/ --prefix")?;
        } else {
            holder.signal(Signal::TERM)?;
        }
        holder.expect_exit(status)?;
        ensure!(!is_running(descendants[0])? && !is_running(descendants[1])?);
    }
    Ok(())
}

#[test]
fn hangup_that_kills_a_background_process_is_no_success() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let lock = locked(&cluster, 0, "1h", "sleep 100 &");
    let mut holder = Background::start(after("exec env --default-signal", &lock))?;
    holder.expect_on_stderr("the lock stays held")?;
    holder.signal(Signal::HUP)?;
    holder.expect_exit(129).map(drop)
}

#[test]
fn process_whose_first_thread_has_exited_is_still_awaited() -> Result<()> {
    require_program("python3");
    let cluster = bootstrapped(1)?;
    let program = "import ctypes, threading; threading.Thread(target=lambda: (print(input(), flush=True), input())).start(); \
        ctypes.CDLL(None).syscall({'x86_64': 60}.get(__import__('os').uname().machine, 93), 0)";
    let script = format!("exec 3<&0; python3 -c \"{program}\" <&3 & echo $!");
    let mut holder = Background::start(locked(&cluster, 0, "1h", &script))?;
    let background = next_pid(&holder)?;
    let stat = || fs::read_to_string(format!("/proc/{background}/stat")).ok();
    eventually("a first thread that has exited", || stat().filter(|stat| stat.contains(") Z ")))?;
    holder.expect_on_stderr("the lock stays held")?;
    holder.write("finished\n")?;
    holder.expect("finished")?;
    kill_process(background, Signal::KILL)?;
    holder.expect_exit(0).map(drop)
}

#[test]
fn daemon_that_leaves_the_session_late_is_spared() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let late = "exec 3<&0; (read line <&3; exec setsid sleep 100 >&- 2>&-) & echo $!";
    let script = format!("exec {WITHOUT_DESCRIPTORS} sh -c '{late}'");
    let mut holder = Background::start(locked(&cluster, 0, "1h", &script))?;
    let daemon = next_pid(&holder)?;
    holder.expect_on_stderr("the lock stays held")?;
    holder.write("\n")?;
    holder.expect_exit(0)?;
    ensure!(is_running(daemon)?);
    Ok(kill_process(daemon, Signal::KILL)?)
}

#[test]
fn successful_leader_leaves_only_its_daemons_running() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let script =
        "trap '' TERM; sleep 100 & echo $!; setsid -w sh -c 'sleep 100 >&- 2>&- & echo $!'";
    let arguments = ["elect", "job", "me", "--ttl", "5s", "--", "sh", "-c", script];
    let mut leader = Background::start(kv_command(&cluster, 0, &arguments))?;
    let (background, daemon) = (next_pid(&leader)?, next_pid(&leader)?);
    expect_end_before_next_holder(&cluster, background)?;
    leader.expect_exit(0)?;
    ensure!(is_running(daemon)?);
    Ok(kill_process(daemon, Signal::KILL)?)
}

#[test]
fn leftover_process_gets_a_moment_to_finish_and_is_named_if_it_does_not() -> Result<()> {
    let cluster = bootstrapped(1)?;
    for (claim, status) in [(&["lock", "job"][..], 1), (&["elect", "job", "me"][..], 0)] {
        let run_script = |script: &str| {
            let script = format!("{script}; exit {status}");
            let arguments = [claim, &["--", "bash", "-c", script.as_str()]].concat();
            run(kv_command(&cluster, 0, &arguments), b"")
        };
        let ended = run_script("echo last > >(sleep 0.1; cat)")?;
        ensure!(ended.status == status && ended.text() == "last\n", "{ended:?}");
        ensure!(!ended.stderr.contains("are ended"), "{ended:?}");
        let ended = run_script("sleep 100 & echo $!")?;
        let named = format!("are ended: {} (sleep)", ended.text().trim());
        ensure!(ended.status == status && ended.stderr.contains(&named), "{ended:?}");
    }
    Ok(())
}

/// Returns `command`, run at the end of the shell's `script`.
fn after(script: &str, command: &Command) -> Command {
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!(r#"{script} "$@""#), "sh"]);
    shell.arg(command.get_program()).args(command.get_args());
    shell
}

#[test]
fn inherited_child_of_kv_client_is_spared_when_the_watchdog_dies() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let lock = locked(&cluster, 0, "1h", "echo $PPID; read line");
    let mut holder = Background::start(after("sleep 100 2>&- & echo $!; exec", &lock))?;
    let (inherited, watchdog) = (next_pid(&holder)?, next_pid(&holder)?);
    kill_process(watchdog, Signal::KILL)?;
    holder.expect_exit(3)?;
    ensure!(is_running(inherited)?);
    Ok(kill_process(inherited, Signal::KILL)?)
}

/// Starts `script` under the lock, in a `kv_client` that may not signal another user's processes, as
/// after `sudo`. `/proc` has the option `hidepid`. `$WORK` runs as another user, and prints its id.
fn without_right_to_signal(cluster: &Cluster, hidepid: &str, script: &str) -> Result<Background> {
    if !getuid().is_root() {
        skip("only root can mount /proc and change the user");
    }
    let work = "setpriv --reuid 65534 sh -c 'echo $$; exec sleep 100'";
    let restrict = format!(
        r#"exec unshare --mount sh -c 'mount -t proc -o hidepid={hidepid} proc /proc && exec \
           setpriv --regid 1 --clear-groups --bounding-set -kill,-sys_ptrace "$@"' sh"#
    );
    Background::start(after(&restrict, &locked(cluster, 0, "1h", &script.replace("$WORK", work))))
}

#[test]
fn process_that_cannot_be_ended_is_named_and_not_reported_as_ended() -> Result<()> {
    for hidepid in ["off", "noaccess", "invisible"] {
        for script in ["exec $WORK", "$WORK; true", "setsid -w $WORK; true"] {
            let cluster = bootstrapped(1)?;
            let mut holder = without_right_to_signal(&cluster, hidepid, script)?;
            let work = next_pid(&holder)?;
            kv(&cluster, 0, "delete job/ --prefix")?;
            holder.expect_on_stderr("may not signal").context(hidepid).context(script)?;
            kill_process(work, Signal::KILL)?;
            let said = holder.expect_exit(3)?;
            ensure!(said.contains(&format!("sudo kill -KILL {work}")), "{said}");
            ensure!(said.contains("could not end the command"), "{said}");
        }
    }
    Ok(())
}

#[test]
fn hidden_background_process_keeps_the_lock_and_a_hidden_daemon_does_not() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let script = format!(
        r#"work() {{ {WITHOUT_DESCRIPTORS} "$@" $WORK; }}
           work setsid -f 2>&-; read line; work sh -c '"$@" &' sh"#
    );
    let mut holder = without_right_to_signal(&cluster, "invisible", &script)?;
    let daemon = next_pid(&holder)?;
    holder.write("\n")?;
    let background = next_pid(&holder)?;
    holder.expect_on_stderr("(hidden)")?;
    kill_process(background, Signal::KILL)?;
    holder.expect_exit(0)?;
    Ok(kill_process(daemon, Signal::KILL)?)
}

#[test]
fn orphan_that_exits_is_reaped_while_the_command_runs() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let mut holder =
        Background::start(locked(&cluster, 0, "1h", "(sleep 100 & echo $!); read line"))?;
    let orphan = holder.line()?;
    kill_process(pid_from(&orphan)?, Signal::KILL)?;
    eventually("no zombie", || fs::metadata(format!("/proc/{orphan}")).err())?;
    holder.write("\n")?;
    holder.expect_exit(0).map(drop)
}

/// An interactive shell on a pseudo-terminal.
struct Shell(Background);

impl Shell {
    /// Starts bash with the variables `KV`, for `kv_client`, and `LOCK`, which runs a command under
    /// the lock.
    fn start(cluster: &Cluster) -> Result<Self> {
        require_program("script");
        let kv = format!("{} --port {}", env!("CARGO_BIN_EXE_kv_client"), cluster.port(0));
        let mut terminal = Command::new("env");
        terminal.args(["--default-signal", "SHELL=/bin/sh", "HISTFILE=", "TERM=dumb"]);
        terminal.args(["script", "--quiet", "--command", "exec bash --norc --noediting -b -i"]);
        terminal.arg("/dev/null").env("LOCK", format!("{kv} lock job --ttl 1h --")).env("KV", kv);
        Background::start(terminal).map(Self)
    }

    /// Types `input`, and waits for a line of output that contains `expected`.
    fn enter(&mut self, input: &str, expected: &str) -> Result<()> {
        self.0.write(input)?;
        let mut lines = Vec::new();
        while !lines.last().is_some_and(|line: &String| line.contains(expected)) {
            lines.push(
                self.0
                    .line()
                    .with_context(|| format!("no {expected:?} after {input:?}: {lines:?}"))?,
            );
        }
        Ok(())
    }
}

#[test]
fn locked_command_can_use_the_terminal_and_job_control() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let mut shell = Shell::start(&cluster)?;
    // The terminal echoes what is typed, so each expected text is one that only a command can
    // produce.
    shell.enter("$LOCK sh -c 'echo $((6 * 7)); exec tr a-z A-Z'\n", "42")?;
    shell.enter("first\n", "FIRST")?;
    shell.enter("\x1a", "Stopped")?;
    shell.enter("fg\n", "exec tr")?;
    shell.enter("second\n", "SECOND")?;
    shell.0.write("\x03")?;
    wait_for_contenders(&cluster, 0)?;
    shell.enter("echo status=$?\n", "status=130")?;
    // In a pipeline, the command gets the terminal only when it reads from it.
    shell.enter("$LOCK sh -c 'echo $((6 * 8)); head -n 1' | stdbuf -oL tr a-z A-Z\n", "48")?;
    shell.enter("third\n", "THIRD")?;
    // A descendant that outlives the command can still read the terminal, also in a pipeline.
    for pipe in ["", "| cat"] {
        let late = "(sleep 1; echo $((6 * 11)); head -n 1 </dev/tty | tr a-z A-Z) &";
        shell.enter(&format!("$LOCK sh -c '{late}' {pipe}; echo status=$?\n"), "66")?;
        shell.enter("late\n", "LATE")?;
        shell.enter("", "status=0")?;
    }
    // A script has no job control, so it relies on `kv_client` to give the terminal back.
    shell.enter("sh -c '$LOCK true; echo $((6 * 9)); head -n 1 | tr a-z A-Z'\n", "54")?;
    shell.enter("fourth\n", "FOURTH")?;
    wait_for_contenders(&cluster, 0)
}

#[test]
fn ctrl_c_ends_the_script_that_has_called_kv_client() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let mut shell = Shell::start(&cluster)?;
    let ready = r"echo \$((6 * 7))";
    let steps = [
        format!(r#"$LOCK sh -c "{ready}; exec sleep 100""#),
        format!(r#"$LOCK sh -c "trap \"exit 1\" INT; {ready}; while :; do :; done""#),
        // This command does not get the terminal.
        format!(r#"$LOCK sh -c "trap \"exit 1\" INT; {ready}; while :; do :; done" </dev/null"#),
        format!(r#"$LOCK sh -c "(sleep 2; {ready}; sleep 100) &""#),
    ];
    for interpreter in ["bash", "sh"] {
        for step in &steps {
            shell.enter(&format!("{interpreter} -c '{step}; exit 7'\n"), "42")?;
            shell.0.write("\x03")?;
            wait_for_contenders(&cluster, 0)?;
            shell.enter("echo status=$?\n", "status=130").with_context(|| step.clone())?;
        }
    }
    Ok(())
}

#[test]
fn sigint_for_kv_client_alone_does_not_reach_its_parent() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let mut shell = Shell::start(&cluster)?;
    // If dash gets SIGINT just before it forks, it dies only after that child has exited.
    let job = r"kill -INT \$(ps -o ppid= -p \$PPID); while sleep 0.1; do :; done";
    let script = format!(r#"trap "exit 9" INT; $LOCK sh -c "{job}" </dev/null; exit 7"#);
    shell.enter(&format!("sh -c '{script}'; echo status=$?\n"), "status=7")
}

#[test]
fn mistyped_password_does_not_become_that_of_root() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let mut shell = Shell::start(&cluster)?;
    shell.enter("echo $((6 * 7)); $KV --user root auth enable; $KV auth status\n", "42")?;
    shell.enter("secret\nsercet\n", "the two passwords differ")?;
    shell.enter("", "authentication is off")
}

#[test]
fn ctrl_c_at_the_password_prompt_restores_the_echo_and_ends_the_script() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let mut shell = Shell::start(&cluster)?;
    shell.enter("tty\n", "tty")?;
    let device = loop {
        if let Some((_, name)) = shell.0.line()?.split_once("/dev/") {
            break fs::File::open(format!("/dev/{}", name.trim()))?;
        }
    };
    let has_echo = || tcgetattr(&device).is_ok_and(|it| it.local_modes.contains(LocalModes::ECHO));
    // The inner shell survives, so that the interactive one cannot repair the terminal.
    let script = r#"trap "stty -a | grep -c -e -echo\ ; echo \$((6 * 7))" INT; $KV --user a get k"#;
    shell.0.write(&format!("sh -c '{script}'\n"))?;
    eventually("the prompt", || (!has_echo()).then_some(()))?;
    shell.enter("half\x03", "Password")?;
    ensure!(shell.0.line()?.trim() == "0", "the echo is still off");
    shell.enter("", "42")
}
