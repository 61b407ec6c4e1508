//! What an embedded node does to its process, and how its failures reach the caller.
//!
//! Each test runs in a child process, because it observes or changes the whole process. The node has
//! no hook for tests, so they make a thread panic or hang inside the host's logger.

use std::net::TcpStream;
use std::process::Command;
use std::sync::{Mutex, mpsc};
use std::time::Duration;
use std::{env, fs, thread};

use anyhow::{Result, ensure};
use kvstore::{EmbeddedNode, NodeErrorKind, NodeOptions, NodeTls};
use kvstore_testkit::certificates::certify;
use kvstore_testkit::setup::eventually;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tempfile::TempDir;

use crate::failed_start;

const CHILD: &str = "EMBEDDED_TEST_CHILD";

/// Runs `body` in a new process that runs only the calling test, under `launcher` if that is not
/// empty. Returns what the child has printed on stderr.
pub(crate) fn in_child(launcher: &[&str], body: impl FnOnce() -> Result<()>) -> Result<String> {
    if env::var_os(CHILD).is_some() {
        return body().map(|()| String::new());
    }
    let program = env::current_exe()?;
    let test = thread::current().name().expect("a test's thread has its name").to_owned();
    let words = [launcher, &[program.to_str().expect("UTF-8"), "--exact", "--nocapture", &test]];
    let words = words.concat();
    // The child is a whole test, so only the test runner limits its time.
    let output = Command::new(words[0]).args(&words[1..]).env(CHILD, "1").output()?;
    let has_passed = String::from_utf8_lossy(&output.stdout).contains("1 passed");
    ensure!(output.status.success() && has_passed, "{output:?}");
    Ok(String::from_utf8_lossy_owned(output.stderr))
}

/// Calls `action` once, from the first log call on the thread called `name` after this one.
pub(crate) fn on_next_log_of(name: &'static str, action: impl FnOnce() + Send + 'static) {
    struct Trap(&'static str, Mutex<Option<Box<dyn FnOnce() + Send>>>);
    impl log::Log for Trap {
        fn enabled(&self, _: &log::Metadata) -> bool {
            true
        }
        fn log(&self, _: &log::Record) {
            let is_it = thread::current().name() == Some(self.0);
            let action = self.1.lock().unwrap().take_if(|_| is_it);
            action.into_iter().for_each(|action| action());
        }
        fn flush(&self) {}
    }
    let trap = Box::leak(Box::new(Trap(name, Mutex::new(Some(Box::new(action))))));
    log::set_logger(trap).expect("the node has installed no logger");
    log::set_max_level(log::LevelFilter::Trace);
}

/// Returns the options of a node with TLS, and a function that makes its thread `kv1-tls-reload` log.
pub(crate) fn with_tls(directory: &TempDir) -> Result<(NodeOptions, impl Fn() -> Result<()>)> {
    let certificates = directory.path().join("certificates");
    certify(&certificates)?;
    let [ca, cert, key] = ["ca.crt", "node-1.crt", "node-1.key"].map(|it| certificates.join(it));
    let options = NodeOptions::new(directory.path().join("data"));
    let options = options.with_tls(NodeTls::new(&ca, cert, key));
    Ok((options, move || Ok(fs::write(&ca, fs::read_to_string(&ca)? + "\n")?)))
}

/// Returns the numbers of this process's threads and file descriptors.
fn usage() -> [usize; 2] {
    ["task", "fd"].map(|name| fs::read_dir(format!("/proc/self/{name}")).unwrap().count())
}

fn status_line(name: &str) -> String {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    status.lines().find(|line| line.starts_with(name)).unwrap().to_owned()
}

#[test]
fn node_leaves_the_process_alone_and_names_its_threads() -> Result<()> {
    let printed = in_child(&[], || {
        let limit = Rlimit { current: Some(200), ..getrlimit(Resource::Nofile) };
        setrlimit(Resource::Nofile, limit)?;
        let directory = TempDir::new()?;
        let (options, _) = with_tls(&directory)?;
        // The C library installs a handler of its own with the first thread.
        thread::spawn(|| ()).join().unwrap();
        let signals = || ["SigCgt", "SigIgn"].map(status_line);
        let (handlers, [threads, _]) = (signals(), usage());
        let node = EmbeddedNode::start(options)?;
        node.wait_until_serving(Duration::MAX)?;

        eventually("named threads", || {
            let tasks = fs::read_dir("/proc/self/task").unwrap().flatten();
            let names = tasks.filter_map(|task| fs::read_to_string(task.path().join("comm")).ok());
            (names.filter(|name| !name.starts_with("kv1-")).count() <= threads).then_some(())
        })?;
        node.client()?.put("key", "value")?;
        node.shutdown()?;
        assert_eq!((signals(), getrlimit(Resource::Nofile)), (handlers, limit));
        assert_eq!(log::max_level(), log::LevelFilter::Off);
        Ok(())
    })?;
    assert_eq!(printed, "");
    Ok(())
}

#[test]
fn node_keeps_its_directory_if_the_host_changes_its_working_directory() -> Result<()> {
    let body = || {
        let directory = TempDir::new()?;
        env::set_current_dir(&directory)?;
        let node = EmbeddedNode::start(NodeOptions::new("data"))?;
        env::set_current_dir("/")?;
        // The node looks for its directory once per second, and expires no lease without it.
        let client = node.client()?;
        let lease = client.grant_lease(Duration::from_secs(3))?.value;
        eventually("an expiry", || {
            client.lease_info(lease, false).ok()?.value.is_none().then_some(())
        })
    };
    in_child(&[], body).map(drop)
}

#[test]
fn thousand_starts_and_stops_leak_nothing() -> Result<()> {
    let body = || {
        let directory = TempDir::new()?;
        let (with_tls, _) = with_tls(&directory)?;
        let plain = NodeOptions::new(directory.path().join("data"));
        let resident_kib = || -> Result<u64> {
            Ok(status_line("RssAnon").split_whitespace().nth(1).expect("a number").parse()?)
        };
        let (before, mut warm_kib) = (usage(), 0);
        for round in 0..1_000 {
            let options = if round % 3 == 0 { &with_tls } else { &plain };
            let node = EmbeddedNode::start(options.clone())?;
            let _idle = TcpStream::connect(node.address())?;
            if round % 2 == 0 {
                node.wait_until_serving(Duration::MAX)?;
                node.shutdown()?;
            } else {
                drop(node);
            }
            assert_eq!(usage()[1], before[1] + 1, "descriptors after round {round}");
            if round == 200 {
                warm_kib = resident_kib()?;
            }
        }
        // The kernel lists a thread for a moment after it has been joined.
        eventually("the end of all threads", || (usage() == before).then_some(()))?;
        // The log has grown by a few entries in each round, and the allocator keeps some memory.
        let grown_kib = resident_kib()?.saturating_sub(warm_kib);
        ensure!(grown_kib < 16 << 10, "the memory has grown by {grown_kib} KiB");
        Ok(())
    };
    in_child(&["env", "MALLOC_ARENA_MAX=1"], body).map(drop)
}

#[test]
fn panic_in_the_event_loop_stops_only_the_node() -> Result<()> {
    let body = || {
        let directory = TempDir::new()?;
        let node = EmbeddedNode::start(NodeOptions::new(directory.path()))?;
        node.client()?.put("key", "value")?;
        on_next_log_of("kv1-loop", || panic!("a broken invariant"));
        let error = node.wait_until_ended().unwrap_err();
        assert_eq!(error.kind(), NodeErrorKind::Panicked);
        assert_eq!(error.to_string(), "the thread kv1-loop panicked: a broken invariant");
        assert!(TcpStream::connect(node.address()).is_err());

        // The old handle still exists, but holds nothing.
        let again = EmbeddedNode::start(NodeOptions::new(directory.path()))?;
        assert_eq!(again.client()?.get_text("key")?.value.as_deref(), Some("value"));
        assert_eq!(node.shutdown().unwrap_err().kind(), NodeErrorKind::Panicked);
        Ok(())
    };
    in_child(&[], body).map(drop)
}

#[test]
fn panic_on_a_background_thread_stops_the_node() -> Result<()> {
    let body = || {
        let directory = TempDir::new()?;
        let (options, provoke) = with_tls(&directory)?;
        let node = EmbeddedNode::start(options)?;
        on_next_log_of("kv1-tls-reload", || panic!("a broken invariant"));
        provoke()?;
        let error = node.wait_until_ended().unwrap_err();
        assert_eq!(error.to_string(), "the thread kv1-tls-reload panicked: a broken invariant");
        assert!(TcpStream::connect(node.address()).is_err());
        Ok(())
    };
    in_child(&[], body).map(drop)
}

#[test]
fn hung_thread_fails_the_shutdown_and_keeps_the_directory_locked() -> Result<()> {
    for_hung_thread("kv1-tls-reload")
}

#[test]
fn hung_event_loop_fails_the_shutdown_and_keeps_the_directory_locked() -> Result<()> {
    for_hung_thread("kv1-loop")
}

fn for_hung_thread(name: &'static str) -> Result<()> {
    let body = || {
        let directory = TempDir::new()?;
        let (options, provoke) = with_tls(&directory)?;
        let timeout = Duration::from_millis(200);
        let node = EmbeddedNode::start(options.clone().with_shutdown_timeout(timeout))?;
        // The thread meets this test at the channel twice: when it begins to hang, and to go on.
        let (thread_side, test_side) = mpsc::sync_channel(0);
        on_next_log_of(name, move || (0..2).for_each(|_| thread_side.send(()).unwrap()));
        provoke()?;
        test_side.recv()?;
        node.begin_shutdown();
        assert_eq!(node.wait_until_ended().unwrap_err().kind(), NodeErrorKind::TimedOut);
        assert_eq!(node.shutdown().unwrap_err().kind(), NodeErrorKind::TimedOut);
        let error = failed_start(options.clone(), NodeErrorKind::DirectoryInUse);
        assert!(error.to_string().contains("a node of this process"), "{error}");
        test_side.recv()?;
        eventually("a free directory", || EmbeddedNode::start(options.clone()).ok()).map(drop)
    };
    in_child(&[], body).map(drop)
}

#[test]
fn failed_sync_stops_the_node_and_a_new_start_recovers() -> Result<()> {
    kvstore_testkit::require_program("strace");
    let body = || {
        let directory = TempDir::new()?;
        let node = EmbeddedNode::start(NodeOptions::new(directory.path()))?;
        let client = node.client()?.with_timeout(Duration::from_secs(3));
        let acknowledged =
            (0..100).take_while(|n| client.put("key", n.to_string()).is_ok()).count();
        ensure!((1..100).contains(&acknowledged), "{acknowledged} writes were acknowledged");
        let error = node.wait_until_ended().unwrap_err();
        assert_eq!(error.kind(), NodeErrorKind::Storage, "{error}");
        assert!(TcpStream::connect(node.address()).is_err());

        let again = EmbeddedNode::start(NodeOptions::new(directory.path()))?;
        let stored: usize = again.client()?.get_text("key")?.value.unwrap_or_default().parse()?;
        assert!([acknowledged - 1, acknowledged].contains(&stored), "{stored} of {acknowledged}");
        Ok(())
    };
    // strace counts the calls of each thread, and only the log's first writer makes this many.
    let inject = "inject=fdatasync:error=EIO:when=50";
    in_child(&["strace", "-f", "-o", "/dev/null", "-e", "trace=fdatasync", "-e", inject], body)
        .map(drop)
}
