//! The clients that check a server from outside.
//!
//! A slow machine cannot make a correct server fail, unless it exceeds `COURSE_WAIT_SECONDS`.
//! Where a client pauses, a pause that is too short can only let a wrong server pass.

use std::io::{self, ErrorKind, Read, Write};
use std::net::Shutdown;
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use socket2::SockRef;

use crate::Result;
use crate::client::{Client, describe, frame};
use crate::process::{Limits, Program, Server, wait_until};

/// The first step whose server speaks in frames. Earlier ones echo.
const FRAMES_STEP: usize = 4;
const IDLE_TIMEOUT: Duration = Duration::from_millis(500);
const OPEN_FILES: usize = 32;
/// This is more than the kernel's buffers of one connection hold.
const FLOOD_BYTES: usize = 128 << 20;

struct Check {
    /// The step that introduces the check. It applies to all later steps too.
    step: usize,
    name: &'static str,
    run: fn(&mut Trial) -> Result<Outcome>,
    limits: Limits,
    /// The usual cause of a failure.
    hint: &'static str,
}

enum Outcome {
    Passed,
    /// This system cannot run the check, for the given reason.
    Skipped(&'static str),
}

use Outcome::{Passed, Skipped};

const fn check(
    step: usize,
    name: &'static str,
    run: fn(&mut Trial) -> Result<Outcome>,
    hint: &'static str,
) -> Check {
    Check { step, name, run, limits: Limits::WIDE, hint }
}

const CHECKS: &[Check] = &[
    check(
        1,
        "an idle client does not block another",
        idle_client,
        "The server is probably still waiting in a `read` from the first client.",
    ),
    check(
        2,
        "100 connections share a few threads",
        few_threads,
        "One thread must read from each socket that the poll reports as readable.",
    ),
    check(
        2,
        "a burst of 32 KiB gets its whole response",
        burst,
        "The kernel reports input only once. Do not sleep until a `read` has returned `WouldBlock`.",
    ),
    check(
        2,
        "the server sleeps while its clients are quiet",
        quiet_client,
        "Clear `is_readable` at `WouldBlock`, close at `Ok(0)`, and let `poll` sleep without work.",
    ),
    check(
        3,
        "a client that reads late is slowed down, and loses nothing",
        late_reader,
        "Keep the bytes that `write` did not accept for a later turn. Stop reading while they pile up.",
    ),
    check(
        4,
        "a request may arrive in pieces",
        split_request,
        "Decode the length as little-endian, and leave the input alone until it holds the whole frame.",
    ),
    check(
        4,
        "pipelined requests get their responses in order",
        pipelined_requests,
        "One `read` can bring many frames. Handle each of them, and finish a put before the next.",
    ),
    check(
        4,
        "a length of 4 GiB ends the connection",
        lying_length,
        "Compare the length with the limit as soon as the header is complete.",
    ),
    Check {
        limits: Limits { idle_timeout: IDLE_TIMEOUT, ..Limits::WIDE },
        ..check(
            5,
            "a connection is closed when it is idle, and no sooner",
            idle_timeout,
            "Activity must restart the timer. `poll` must wake up for it, and the turn must visit its key.",
        )
    },
    Check {
        limits: Limits { idle_timeout: IDLE_TIMEOUT, ..Limits::WIDE },
        ..check(
            5,
            "a stall of the server does not make a client idle",
            stalled_server,
            "Restart the timers of the ready connections before you look for timers that are due.",
        )
    },
    check(
        6,
        "a put that waits for the disk delays no other client",
        slow_disk,
        "The loop must wait neither for the disk nor for the worker, which wakes it after each put.",
    ),
    check(
        7,
        "a client that has finished sending gets its responses",
        half_close,
        "A `read` of 0 bytes ends only the input. Close once all responses have been written.",
    ),
    check(
        7,
        "a reset ends only its own connection",
        reset,
        "An error of `read` or `write` must close that connection, and nothing else.",
    ),
    check(
        7,
        "a client that vanishes is noticed",
        vanished_client,
        "TCP sends nothing on a quiet connection, unless keep-alive probes are turned on.",
    ),
    Check {
        limits: Limits { open_files: Some(OPEN_FILES), ..Limits::WIDE },
        ..check(
            8,
            "the server outlasts a lack of file descriptors",
            out_of_descriptors,
            "Return from `accept` after the error, and call it again a little later, even without an event.",
        )
    },
    check(
        8,
        "a signal lets the put in flight finish",
        graceful_shutdown,
        "Close the listener, half-close each connection once after its last response, and then exit.",
    ),
    check(
        8,
        "a second signal ends the grace period",
        second_signal,
        "If `stop_at` is already set, move it to `now`.",
    ),
];

/// Runs the checks of `step` and then those of the earlier steps, until one fails.
pub(crate) fn run(step: usize, program: Program) -> Result {
    println!("Checking {program}");
    for check in
        (1..=step).rev().flat_map(|step| CHECKS.iter().filter(move |check| check.step == step))
    {
        print!("step {}: {:<60}", check.step, check.name);
        io::stdout().flush()?;
        let server = Server::start(program, check.limits)?;
        match (check.run)(&mut Trial { server, has_frames: step >= FRAMES_STEP }) {
            Ok(Passed) => println!("ok"),
            Ok(Skipped(reason)) => println!("skipped, because {reason}"),
            Err(seen) => {
                println!("FAILED");
                let mut hint = check.hint.to_owned();
                if check.step < program.step {
                    hint += "\nThat check is from an earlier step, so suspect your latest change first.";
                }
                return Err(format!("{seen}\nHint: {hint}").into());
            }
        }
    }
    println!("Step {step} is done.");
    Ok(())
}

/// A fresh server, and the protocol that its clients speak.
struct Trial {
    server: Server,
    has_frames: bool,
}

impl Trial {
    /// Makes one request, and checks its response.
    fn ping(&self, client: &mut Client) -> Result {
        client.call("get nothing", if self.has_frames { "none" } else { "get nothing" })
    }

    /// Returns a client that the server has accepted and served.
    fn client(&self) -> Result<Client> {
        let mut client = Client::connect(&self.server)?;
        self.ping(&mut client)?;
        Ok(client)
    }

    /// Lets the server run a few turns, so that it sees what other clients have sent.
    fn let_turns_pass(&self, client: &mut Client) -> Result {
        (0..3).try_for_each(|_| self.ping(client))
    }

    /// Stores a value of a megabyte, and returns the response to `get large`.
    fn store_large_value(&self) -> Result<Vec<u8>> {
        let value = "x".repeat(1_000_000);
        self.client()?.call(&format!("put large {value}"), "ok")?;
        Ok(frame(&format!("value {value}")))
    }

    /// Returns a request of 1 KiB that `client` can repeat, and its response.
    fn repeatable(&self, client: &mut Client) -> Result<(Vec<u8>, Vec<u8>)> {
        let letters = |count| ('a'..='z').cycle().take(count).collect::<String>();
        let (key, value) = (letters(1016), letters(1014));
        let request = frame(&format!("get {key}"));
        if !self.has_frames {
            return Ok((request.clone(), request));
        }
        client.call(&format!("put {key} {value}"), "ok")?;
        Ok((request, frame(&format!("value {value}"))))
    }
}

fn idle_client(trial: &mut Trial) -> Result<Outcome> {
    let mut first = trial.client()?;
    trial
        .client()
        .map_err(|seen| format!("A second client connected and sent a request.\n{seen}"))?;
    trial.ping(&mut first)?;
    Ok(Passed)
}

fn few_threads(trial: &mut Trial) -> Result<Outcome> {
    let mut clients = (0..100).map(|_| trial.client()).collect::<Result<Vec<_>>>()?;
    clients.iter_mut().try_for_each(|client| trial.ping(client))?;
    if !cfg!(target_os = "linux") {
        return Ok(Skipped("only Linux has /proc"));
    }
    match trial.server.status("Threads")? {
        ..=20 => Ok(Passed),
        threads => Err(format!("The server has {threads} threads.").into()),
    }
}

fn burst(trial: &mut Trial) -> Result<Outcome> {
    let mut client = trial.client()?;
    let (request, response) = trial.repeatable(&mut client)?;
    client.send(&request.repeat(32))?;
    client.expect(&response.repeat(32))?;
    Ok(Passed)
}

fn quiet_client(trial: &mut Trial) -> Result<Outcome> {
    if !cfg!(target_os = "linux") {
        return Ok(Skipped("only Linux has /proc"));
    }
    let _stays = trial.client()?;
    trial.server.expect_sleep()?;
    let before = trial.server.open_files()?;
    drop(trial.client()?);
    let problem = "the server still had the socket of a client that had disconnected";
    wait_until(problem, || Ok(trial.server.open_files()? <= before))?;
    trial.server.expect_sleep().map_err(|seen| format!("A client disconnected.\n{seen}"))?;
    Ok(Passed)
}

fn late_reader(trial: &mut Trial) -> Result<Outcome> {
    let mut client = trial.client()?;
    let (request, response) = trial.repeatable(&mut client)?;
    let requests = request.repeat(64);
    client.stream.set_write_timeout(Some(Duration::from_millis(200)))?;
    let mut sent = 0;
    while sent < FLOOD_BYTES {
        match client.stream.write(&requests[sent % requests.len()..]) {
            Ok(count) => sent += count,
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                // A server that waits for this client's socket cannot serve another.
                trial.client().map_err(|seen| format!("A second client connected.\n{seen}"))?;
                client.expect(&response.repeat(sent / request.len()))?;
                return Ok(Passed);
            }
            Err(error) => {
                let seen = describe(&error);
                return Err(format!(
                    "The client sent {} MiB without reading, and then {seen}.",
                    sent >> 20
                )
                .into());
            }
        }
    }
    let memory =
        trial.server.status("VmRSS").map(|kib| format!(" The server uses {} MiB.", kib >> 10));
    let (sent, memory) = (sent >> 20, memory.unwrap_or_default());
    Err(format!("The client sent {sent} MiB without reading, and was never blocked.{memory}")
        .into())
}

fn split_request(trial: &mut Trial) -> Result<Outcome> {
    let (mut client, mut other) = (trial.client()?, trial.client()?);
    for piece in frame("put colour blue").chunks(3) {
        client.send(piece)?;
        trial.let_turns_pass(&mut other)?;
    }
    client.expect(&frame("ok"))?;
    client.call("get colour", "value blue")?;
    Ok(Passed)
}

fn pipelined_requests(trial: &mut Trial) -> Result<Outcome> {
    let mut client = trial.client()?;
    client.send(&["put a 1", "get a", "put a 2", "get a", "get b"].map(frame).concat())?;
    client.expect(&["ok", "value 1", "ok", "value 2", "none"].map(frame).concat())?;
    Ok(Passed)
}

fn lying_length(trial: &mut Trial) -> Result<Outcome> {
    let mut client = trial.client()?;
    client.send(&u32::MAX.to_le_bytes())?;
    client.expect_end()?;
    let served = trial.client()?.call(&format!("get {}", "x".repeat((1 << 20) - 4)), "none");
    served.map_err(|seen| format!("A payload of exactly 1 MiB is within the limit.\n{seen}"))?;
    Ok(Passed)
}

fn idle_timeout(trial: &mut Trial) -> Result<Outcome> {
    // The server may read its clock just before a request arrives. So only the time of the last
    // request but one is certain to precede the start of the timer.
    let mut sent = [Instant::now(); 2];
    let mut client = Client::connect(&trial.server)?;
    for _ in 0..8 {
        let now = Instant::now();
        if trial.ping(&mut client).is_err() {
            break;
        }
        sent = [sent[1], now];
        thread::sleep(IDLE_TIMEOUT / 5);
    }
    client.expect_end()?;
    if sent[0].elapsed() < IDLE_TIMEOUT {
        return Err(format!(
            "The server closed a connection that had not been idle for {IDLE_TIMEOUT:?}."
        )
        .into());
    }
    // A connection that never sends anything needs a timer too.
    Client::connect(&trial.server)?.expect_end()?;
    Ok(Passed)
}

fn stalled_server(trial: &mut Trial) -> Result<Outcome> {
    // The server must be stopped well before this client's timer is due. On a busy machine, that
    // can take several attempts.
    let mut client = loop {
        let began = Instant::now();
        let client = trial.client();
        trial.server.expect_sleep()?;
        trial.server.freeze()?;
        if began.elapsed() < IDLE_TIMEOUT / 2 {
            break client?;
        }
        trial.server.signal(Signal::CONT)?;
    };
    client.send(&frame("get nothing"))?;
    thread::sleep(IDLE_TIMEOUT * 2);
    trial.server.signal(Signal::CONT)?;
    let served = client.expect(&frame("none"));
    served.map_err(|seen| format!("The request arrived while the server was stopped.\n{seen}"))?;
    Ok(Passed)
}

fn slow_disk(trial: &mut Trial) -> Result<Outcome> {
    let (mut writer, mut reader) = (trial.client()?, trial.client()?);
    let stall = trial.server.stall_disk()?;
    writer.send(&frame("put colour blue"))?;
    let served = trial.let_turns_pass(&mut reader);
    served.map_err(|seen| format!("Another client sent a get during the put.\n{seen}"))?;
    if writer.has_input()? {
        return Err("The server responded to a put that was not on disk.".into());
    }
    reader.call("get colour", "none")?;
    drop(stall);
    writer.expect(&frame("ok")).map_err(|seen| format!("The disk finished the put.\n{seen}"))?;
    reader.call("get colour", "value blue")?;
    Ok(Passed)
}

fn half_close(trial: &mut Trial) -> Result<Outcome> {
    let (mut client, mut other) = (trial.client()?, trial.client()?);
    let stall = trial.server.stall_disk()?;
    client.send(&frame("put colour blue"))?;
    client.stream.shutdown(Shutdown::Write)?;
    trial.let_turns_pass(&mut other)?;
    drop(stall);
    client.expect(&frame("ok"))?;
    client.expect_end()?;
    // With one of these counts, the kernel's buffers fill up during the last response.
    let response = trial.store_large_value()?;
    for count in 1..=6 {
        let mut client = trial.client()?;
        client.send(&frame("get large").repeat(count))?;
        client.stream.shutdown(Shutdown::Write)?;
        trial.let_turns_pass(&mut other)?;
        trial.server.expect_sleep()?;
        let received = client.expect(&response.repeat(count));
        received.map_err(|seen| format!("The client was slow to read its responses.\n{seen}"))?;
    }
    Ok(Passed)
}

fn reset(trial: &mut Trial) -> Result<Outcome> {
    let (mut client, mut other) = (trial.client()?, trial.client()?);
    let stall = trial.server.stall_disk()?;
    client.send(&frame("put colour blue"))?;
    trial.let_turns_pass(&mut other)?;
    // With a linger time of zero, closing sends a reset.
    SockRef::from(&client.stream).set_linger(Some(Duration::ZERO))?;
    drop(client);
    trial.let_turns_pass(&mut other)?;
    // This client must not get the response to the put, even if it has the same token.
    let mut next = trial.client()?;
    drop(stall);
    other.call("put shape round", "ok")?;
    trial.ping(&mut next)?;
    Ok(Passed)
}

fn vanished_client(trial: &mut Trial) -> Result<Outcome> {
    if !cfg!(target_os = "linux") {
        return Ok(Skipped("only Linux has /proc"));
    }
    let mut other = trial.client()?;
    let before = trial.server.open_files()?;
    // This client sends no data, because its kernel would retransmit what it never sees
    // acknowledged.
    let client = Client::connect(&trial.server)?;
    trial.let_turns_pass(&mut other)?;
    if drop_incoming_packets(&client).is_err() {
        return Ok(Skipped("this system does not allow a socket filter"));
    }
    let problem = "the server still had the socket of a client that acknowledges nothing";
    wait_until(problem, || Ok(trial.server.open_files()? <= before))?;
    trial.ping(&mut other)?;
    Ok(Passed)
}

/// Makes the kernel discard each packet for `client` before TCP sees it.
fn drop_incoming_packets(client: &Client) -> io::Result<()> {
    cfg_select! {
        target_os = "linux" => {
            // A filter returns how many bytes to keep. This one is the instruction "return 0".
            SockRef::from(&client.stream).attach_filter(&[socket2::SockFilter::new(0x06, 0, 0, 0)])
        }
        _ => {
            _ = client;
            Err(ErrorKind::Unsupported.into())
        }
    }
}

fn out_of_descriptors(trial: &mut Trial) -> Result<Outcome> {
    let mut first = trial.client()?;
    let crowd = (0..OPEN_FILES).map(|_| Client::connect(&trial.server)).collect::<Result<Vec<_>>>();
    let last = Client::connect(&trial.server);
    let served = trial.let_turns_pass(&mut first);
    served.map_err(
        |_| "A crowd of clients connected, and the server stopped serving an earlier one.",
    )?;
    trial.server.expect_sleep()?;
    drop(crowd?);
    trial
        .ping(&mut last?)
        .map_err(|seen| format!("The crowd left, but one client stayed.\n{seen}"))?;
    Ok(Passed)
}

fn graceful_shutdown(trial: &mut Trial) -> Result<Outcome> {
    let (mut writer, mut idle, mut slow) = (trial.client()?, trial.client()?, trial.client()?);
    let response = trial.store_large_value()?;
    slow.send(&frame("get large"))?;
    let mut greedy = trial.client()?;
    greedy.send(&frame("get large").repeat(16))?;
    let stall = trial.server.stall_disk()?;
    writer.send(&frame("put colour blue"))?;
    trial.let_turns_pass(&mut idle)?;
    trial.server.expect_sleep()?;
    trial.server.signal(Signal::TERM)?;
    idle.expect_end()?;
    wait_until("the server still accepted connections", || {
        Ok(Client::connect(&trial.server).is_err())
    })?;
    trial.server.expect_sleep()?;
    // Most of the response is still in the server's kernel, which a reset would discard.
    slow.send(&frame("get nothing"))?;
    let received = slow.expect(&response);
    received.map_err(|seen| format!("A slow reader sent a request after SIGTERM.\n{seen}"))?;
    // The server need not handle all of these requests, but must finish each response.
    let mut bytes = Vec::new();
    if greedy.stream.read_to_end(&mut bytes).is_err() || bytes.len() % response.len() != 0 {
        return Err("After SIGTERM, a slow reader received only a part of a response.".into());
    }
    drop(stall);
    writer.expect(&frame("ok")).map_err(|seen| format!("SIGTERM came during a put.\n{seen}"))?;
    writer.expect_end()?;
    drop((writer, idle, slow, greedy));
    trial.server.expect_exit()?;
    Ok(Passed)
}

fn second_signal(trial: &mut Trial) -> Result<Outcome> {
    let mut client = trial.client()?;
    trial.server.signal(Signal::TERM)?;
    client.expect_end()?;
    trial.server.signal(Signal::TERM)?;
    trial.server.expect_exit()?;
    Ok(Passed)
}
