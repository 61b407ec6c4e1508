//! Checks that every client call returns by its deadline, whatever the nodes do.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::Ordering;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvstore::client::{Client, Error, Options};
use kvstore_protocol::client::{Operation, RequestBody, ResponseBody, Write};
use kvstore_testkit::stalls::StallWatch;
use socket2::{Domain, Socket, Type};

use crate::fake_node::{FakeNode, Reaction, address, listener, unused_address};
use crate::options::free_lock;

const TIMEOUT: Duration = Duration::from_millis(1_500);

/// Runs `call`, and checks that it overruns `timeout` by at most 10 %, plus any time that the
/// machine stalled or the calling thread waited for a core.
fn in_time<T>(timeout: Duration, call: impl FnOnce() -> T) -> T {
    let stalls = StallWatch::start();
    let (began, waited_before) = (Instant::now(), wait_for_core());
    let result = call();
    let took = began.elapsed();
    let stalled = stalls.stop().max(wait_for_core() - waited_before);
    assert!(
        took <= timeout.mul_f64(1.1) + stalled,
        "it took {took:?}; the machine stood still for {stalled:?}"
    );
    result
}

/// Returns how long this thread has been ready to run but without a core since it started, or zero
/// if the system does not report that.
fn wait_for_core() -> Duration {
    let statistics = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let nanos = statistics.split(' ').nth(1).and_then(|field| field.parse().ok());
    Duration::from_nanos(nanos.unwrap_or(0))
}

/// Makes a put that must fail, checks that it fails at its deadline, and returns the error.
fn error_in_time(endpoints: &[String]) -> Error {
    let options = Options::new(endpoints.to_vec()).with_timeout(TIMEOUT);
    let client = Client::connect(options).unwrap();
    let began = Instant::now();
    let result = in_time(TIMEOUT, || client.put("k", "v"));
    assert!(TIMEOUT <= began.elapsed(), "it took {:?}", began.elapsed());
    result.expect_err("no node responds")
}

/// Returns an address at which connection attempts hang because the accept queue is full. This
/// lasts until the returned sockets are dropped.
fn black_hole() -> (Socket, Vec<Socket>, String) {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    let address = unused_address();
    socket.set_reuse_address(true).unwrap();
    socket.bind(&address.parse::<SocketAddr>().unwrap().into()).unwrap();
    // macOS ignores dials to a socket that is only bound, and treats a backlog of 0 as the maximum.
    if cfg!(target_os = "linux") {
        socket.listen(0).unwrap();
    }
    let local = socket.local_addr().unwrap();
    let dial = || {
        let dialler = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        dialler.set_nonblocking(true).unwrap();
        let _ = dialler.connect(&local);
        dialler
    };
    let fillers = (0..8).map(|_| dial()).collect();
    let probe = TcpStream::connect_timeout(&address.parse().unwrap(), Duration::from_millis(200));
    assert!(probe.is_err(), "the queue is not full");
    (socket, fillers, address)
}

/// Returns a port that accepts connections but never responds, like that of a stopped process.
fn stopped() -> (TcpListener, String) {
    let listener = listener();
    let address = address(&listener);
    (listener, address)
}

/// Promise: Deadlines.
#[test]
fn write_to_dead_nodes_fails_definitely_at_its_deadline() {
    let dead = [(); 3].map(|()| unused_address());
    let error = error_in_time(&dead);
    let Error::Unreachable { failures, .. } = &error else { panic!("{error}") };
    assert!(failures.iter().any(|failure| failure.cause == "connection refused"), "{error}");
}

/// Promise: Deadlines.
#[test]
fn write_to_stopped_or_unreachable_nodes_fails_definitely_at_its_deadline() {
    let stopped = stopped();
    let hole = black_hole();
    let error = error_in_time(&[stopped.1, hole.2]);
    let Error::Unreachable { failures, .. } = &error else { panic!("{error}") };
    assert!(failures.iter().any(|failure| failure.cause == "no response"), "{error}");
}

/// Promise: Deadlines.
#[test]
fn write_without_a_response_is_unknown_at_its_deadline() {
    let node = FakeNode::alone(Box::new(|_| Reaction::Ignore));
    let hole = black_hole();
    let error = error_in_time(&[node.address, hole.2]);
    assert!(!error.is_definite(), "{error}");
}

/// Promise: Deadlines.
#[test]
fn write_meets_its_deadline_when_the_socket_is_full() {
    let node = FakeNode::alone(Box::new(|_| Reaction::StopReading));
    // The timeout is too short for the client to reconnect, so all five writes use one connection.
    // The first fills its window, so the others are never sent.
    let timeout = Duration::from_millis(700);
    let client = Client::connect(Options::new([node.address]).with_timeout(timeout)).unwrap();
    let largest = vec![0; 1 << 20];
    for write in 0..5 {
        let error =
            in_time(timeout, || client.compare_and_set("k", Some(&largest), &largest).unwrap_err());
        assert_eq!(error.is_definite(), write > 0, "{error}");
    }
}

/// Promise: Deadlines.
#[test]
fn read_from_an_unresponsive_node_times_out_at_its_deadline() {
    let node = FakeNode::alone(Box::new(|_| Reaction::Ignore));
    let options = Options::new([node.address]).with_timeout(TIMEOUT);
    let client = Client::connect(options).unwrap();
    assert_eq!(in_time(TIMEOUT, || client.get("k")), Err(Error::TimedOut));
}

#[test]
fn unsolicited_responses_neither_fill_memory_nor_delay_calls() {
    let value = ResponseBody::Value(Some(Bytes::from(vec![7; 10_000])));
    let body = value.clone();
    let node = FakeNode::alone(Box::new(move |_| Reaction::SendGarbage(body.clone())));
    let client = Client::connect(Options::new([node.address]).with_timeout(TIMEOUT)).unwrap();
    assert_eq!(client.get("k").unwrap().value.map(|value| value.len()), Some(10_000));
    // Between calls, the client must buffer only a few responses, so the node's writes soon block.
    let taken = || node.babbled.load(Ordering::Relaxed);
    let began = Instant::now();
    let mut before = usize::MAX;
    while taken() != before {
        assert!(
            began.elapsed() < Duration::from_secs(20) && taken() < 256 << 20,
            "{} bytes",
            taken()
        );
        before = taken();
        thread::sleep(Duration::from_millis(200));
    }
    // This request gets no response, and the flood of other responses must not extend its deadline.
    assert_eq!(in_time(TIMEOUT, || client.get("k")), Err(Error::TimedOut));
}

#[test]
fn try_lock_times_out_and_leaves_the_queue_if_its_lease_cannot_be_renewed() {
    let node = FakeNode::alone(Box::new(free_lock));
    let client = Client::connect(Options::new([node.address]).with_timeout(TIMEOUT)).unwrap();
    // Joining the queue takes longer than this, so the lock cannot be returned without a renewal.
    let ttl = Duration::from_nanos(1);
    let (finished, result) = mpsc::channel();
    thread::spawn(move || {
        let error = in_time(TIMEOUT, || client.try_lock("job", ttl).err());
        // A revocation that arrives later could leave the key in the way of the caller's next
        // attempt.
        finished.send((error, Vec::from_iter(node.requests.try_iter()))).unwrap();
    });
    let (error, requests) = result.recv_timeout(10 * TIMEOUT).unwrap();
    assert_eq!(error, Some(Error::TimedOut));
    assert!(requests.iter().any(|request| {
        matches!(
            request.body,
            RequestBody::Write(Write { operation: Operation::RevokeLease { .. }, .. })
        )
    }));
}
