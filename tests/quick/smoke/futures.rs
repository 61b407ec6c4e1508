//! The async client on a minimal executor, and the cancellation of waits in both clients.

use std::io::{self, Read, Write};
use std::pin::Pin;
use std::process::{self, Command, Stdio};
use std::sync::{Arc, Mutex, mpsc};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;
use std::{env, panic, thread};

use anyhow::{Result, ensure};
use kvstore::client::{
    AsyncClient, Client, Consistency, Deadline, Error, KeyRange, Options, Put, Range, Stream, Txn,
    WatchOptions,
};
use kvstore_local_cluster::{Cluster, TIMEOUT};
use kvstore_testkit::setup::{bootstrapped, eventually, running, stop};
use rustix::process::Signal;

/// A TTL and a timeout that do not run out during a test. A destructor that waited for a frozen
/// node would hang.
const LONG: Duration = Duration::from_secs(3_600);

struct OnWake(Box<dyn Fn() + Send + Sync>);

impl Wake for OnWake {
    fn wake(self: Arc<Self>) {
        self.0();
    }
}

/// An executor for one future at a time.
struct Task {
    waker: Arc<OnWake>,
    woken: mpsc::Receiver<()>,
}

impl Task {
    fn new() -> Self {
        let (sender, woken) = mpsc::channel();
        Self { waker: Arc::new(OnWake(Box::new(move || _ = sender.send(())))), woken }
    }

    fn poll<T>(&self, future: Pin<&mut (impl Future<Output = T> + Send)>) -> Poll<T> {
        future.poll(&mut Context::from_waker(&Waker::from(Arc::clone(&self.waker))))
    }

    fn wait(&self) {
        self.woken.recv_timeout(TIMEOUT).expect("the future is woken");
    }
}

fn run<T>(future: impl Future<Output = T> + Send) -> T {
    let task = Task::new();
    let mut future = Box::pin(future);
    loop {
        match task.poll(future.as_mut()) {
            Poll::Ready(output) => return output,
            Poll::Pending => task.wait(),
        }
    }
}

fn connect(cluster: &Cluster, node: usize) -> Result<AsyncClient> {
    Ok(AsyncClient::connect(Options::new([cluster.endpoint(node)]).with_timeout(LONG))?)
}

/// Waits until `count` leases exist, and as many keys are queued for the lock `job`.
fn contenders(client: &Client, count: usize) -> Result<()> {
    eventually(&format!("{count} contenders"), || {
        let queue = client.range(Range::new(KeyRange::prefix("job/"))).ok()?.value.pairs;
        (queue.len() == count && client.leases().ok()?.value.len() == count).then_some(())
    })
}

/// Promise: Cancellation.
#[test]
fn lock_dropped_at_each_await_point_leaves_no_lease_key_or_waker() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let client = connect(&cluster, 0)?;
    let other = cluster.client()?;
    let never = Deadline::never();
    run(client.put("connected", ""))?;
    // The future waits for its lease and its place in the queue together, and then for its turn.
    for (polls, is_answered) in [(1, false), (1, true), (2, false), (2, true), (3, false)] {
        let holder = other.lock("job", LONG, &never)?;
        let task = Task::new();
        let mut future = Box::pin(client.lock("job", LONG, &never));
        for poll in 1..=polls {
            // A frozen node cannot respond during the poll, so each poll advances by one step.
            stop(&cluster, 0)?;
            ensure!(task.poll(future.as_mut()).is_pending(), "the lock was granted twice");
            if poll < polls || is_answered {
                cluster.signal(0, Signal::CONT)?;
                task.wait();
            }
        }
        if is_answered {
            holder.release()?;
        } else {
            drop(holder);
        }
        drop(future);
        cluster.signal(0, Signal::CONT)?;
        // This write follows the dropped one on the same connection.
        run(client.put("barrier", ""))?;
        contenders(&other, 0)?;
        eventually("the waker is dropped", || (Arc::strong_count(&task.waker) == 1).then_some(()))?;
    }
    Ok(())
}

/// Promise: Cancellation.
#[test]
fn dropped_writes_are_applied_at_most_once_and_block_no_later_write() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let client = connect(&cluster, 0)?;
    let task = Task::new();
    run(client.put("connected", ""))?;
    stop(&cluster, 0)?;
    for key in 0..200 {
        ensure!(task.poll(Box::pin(client.put(format!("k/{key}"), "")).as_mut()).is_pending());
    }
    assert_eq!(Arc::strong_count(&task.waker), 1);
    cluster.signal(0, Signal::CONT)?;
    run(client.put("k/last", ""))?;
    let pairs = run(client.range(Range::new(KeyRange::prefix("k/"))))?.value.pairs;
    ensure!(!pairs.is_empty() && pairs.iter().all(|pair| pair.version == 1), "{pairs:?}");
    Ok(())
}

#[test]
fn waker_may_drop_its_future_and_the_last_client_inline() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let client = connect(&cluster, 0)?;
    let slot = Arc::new(Mutex::new(Some(Box::pin(async move { client.lease(LONG).await }))));
    let ((sender, woken), future) = (mpsc::channel(), Arc::clone(&slot));
    let waker = Arc::new(OnWake(Box::new(move || {
        drop(future.lock().unwrap().take());
        _ = sender.send(());
    })));
    let task = Task { waker, woken };
    stop(&cluster, 0)?;
    ensure!(task.poll(slot.lock().unwrap().as_mut().unwrap().as_mut()).is_pending());
    cluster.signal(0, Signal::CONT)?;
    task.wait();
    contenders(&cluster.client()?, 0)
}

/// Promise: Cancellation.
#[test]
fn blocking_lock_leaves_the_queue_at_its_deadline_or_when_cancelled() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let client = cluster.client()?.with_timeout(LONG);
    let deadline = Deadline::never();
    let holder = client.lock("job", LONG, &deadline)?;
    let late = client.lock("job", LONG, &Deadline::after(Duration::from_millis(50)));
    assert_eq!(late.err(), Some(Error::LockTimedOut));
    client.put("barrier", "")?;
    contenders(&client, 1)?;
    thread::scope(|scope| {
        let waiter = scope.spawn(|| client.campaign("job", "", LONG, &deadline));
        let frozen = contenders(&client, 2).and_then(|()| stop(&cluster, 0));
        deadline.cancel();
        assert_eq!(waiter.join().unwrap().err(), Some(Error::Cancelled));
        frozen
    })?;
    drop((holder, client));
    cluster.signal(0, Signal::CONT)?;
    contenders(&cluster.client()?, 0)
}

#[test]
fn lease_has_ended_once_a_renewal_finds_it_revoked() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let client = cluster.client()?;
    let lease = client.lease(Duration::from_secs(3))?;
    assert!(!lease.wait_ended(Duration::ZERO));
    client.revoke_lease(lease.id())?;
    assert!(lease.wait_ended(TIMEOUT));
    Ok(())
}

#[test]
fn program_that_drops_its_lock_and_exits_releases_the_lock() -> Result<()> {
    // The program is this test in a child process.
    const ENDPOINT: &str = "LOCK_HOLDER_ENDPOINT";
    if let Ok(endpoint) = env::var(ENDPOINT) {
        let client = Client::connect(Options::new([endpoint]).with_timeout(LONG))?;
        let lock = client.lock("job", LONG, &Deadline::never())?;
        io::stderr().write_all(b"+")?;
        io::stdin().read_to_end(&mut Vec::new())?;
        drop((lock, client));
        process::exit(0);
    }
    let cluster = bootstrapped(1)?;
    let mut holder = Command::new(env::current_exe()?)
        .args(["--exact", thread::current().name().expect("the thread has the test's name")])
        .env(ENDPOINT, cluster.endpoint(0))
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;
    holder.stderr.as_mut().expect("stderr is piped").read_exact(&mut [0])?;
    let client = cluster.client()?;
    contenders(&client, 1)?;
    // The frozen node reads the revocation only after the exit. `wait` closes the holder's stdin.
    stop(&cluster, 0)?;
    ensure!(holder.wait()?.success());
    cluster.signal(0, Signal::CONT)?;
    contenders(&client, 0)
}

#[test]
fn blocking_call_in_a_destructor_finishes_during_a_panic() -> Result<()> {
    let cluster = bootstrapped(1)?;
    let (client, (sender, is_written)) = (cluster.client()?, mpsc::channel());
    // No background thread may poll in place of the caller.
    client.set_member_refresh(Duration::MAX);
    thread::spawn(move || {
        let _guard = std::mem::DropGuard::new(client, |client| {
            _ = sender.send(client.put("k", "v").is_ok())
        });
        panic::resume_unwind(Box::new(()));
    });
    ensure!(is_written.recv_timeout(TIMEOUT)?);
    Ok(())
}

#[test]
fn stream_continues_after_a_failover_and_stale_reads_need_no_majority() -> Result<()> {
    let (cluster, leader) = running(3)?;
    let client = connect(&cluster, leader)?;
    let mut watcher = run(client.watch(KeyRange::key("k"), WatchOptions::default()))?;
    for round in 0..4 {
        ensure!(Task::new().poll(Box::pin(watcher.next()).as_mut()).is_pending());
        if round == 2 {
            cluster.signal(leader, Signal::KILL)?;
        }
        let written = run(client.put("k", "v"))?.revision;
        let next = run(std::future::poll_fn(|context| Pin::new(&mut watcher).poll_next(context)));
        assert_eq!(next.transpose()?.map(|changes| changes.revision), Some(written));
    }
    let survivor = cluster.client_of((leader + 1) % 3)?;
    let range = Range::new(KeyRange::key("k"));
    survivor.get("k")?;
    stop(&cluster, (leader + 2) % 3)?;
    let stale = survivor.with_consistency(Consistency::Stale);
    assert_eq!(stale.range(range.clone())?.value.pairs[0].value, "v");
    assert_eq!(stale.txn(Txn::default().then(range))?.value.results[0].pairs()[0].value, "v");
    let write =
        stale.with_timeout(Duration::from_millis(200)).txn(Txn::default().then(Put::new("k", "")));
    assert!(write.is_err_and(|error| error.is_transient()), "a write still needs a majority");
    Ok(())
}
