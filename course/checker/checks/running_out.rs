//! Step 8: running out of file descriptors, and stopping.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::process::ExitStatus;
use std::thread;
use std::time::Duration;

use rustix::process::{Resource, Signal};

use super::After;
use crate::Result;
use crate::check::{Check, LAST_STEP};
use crate::client::{Client, excerpt, frame};
use crate::program::wait_until;
use crate::server::{LAST_SINGLE_STEP, Server};

const CROWDED: &str = "More clients connected than the server had file descriptors for.";

pub(super) const CHECKS: &[Check] = &[
    Check {
        steps: 8..=LAST_STEP,
        id: "descriptors",
        name: "the server outlasts a lack of file descriptors",
        run: |context| Server::check_on_linux(context, descriptors),
        hint: "Return from `accept` after the error, and call it again a little later, even without an event.\n\
               If your runtime closes such clients, as Node does, add `--skip descriptors`.",
    },
    Check {
        steps: 8..=LAST_STEP,
        id: "accept-pause",
        name: "a failed `accept` delays no connected client",
        run: |context| Server::check_on_linux(context, accept_pause),
        hint: "Sleep only in `poll`. Note when to call `accept` again, and let the poll's timeout end then.",
    },
    Check {
        steps: 8..=LAST_SINGLE_STEP,
        id: "shutdown",
        name: "a signal lets the responses in flight finish",
        run: |context| Server::check(context, shutdown),
        hint: "Close the listener, half-close each connection once after its last response, and read on.\n\
               Exit with the code 0 when all clients have closed.",
    },
    Check {
        steps: 8..=LAST_SINGLE_STEP,
        id: "second-signal",
        name: "a second signal ends the grace period",
        run: |context| Server::check(context, second_signal),
        hint: "Treat SIGINT like SIGTERM. If the server is already stopping, exit with the code 0.",
    },
];

/// Lowers the server's limit on open files, and returns more clients than it can accept.
fn exhaust(server: &Server) -> Result<Vec<Client>> {
    const SPARE: usize = 8;
    server.limit(Resource::Nofile, Some((server.open_files()?.len() + SPARE) as u64))?;
    (0..2 * SPARE).map(|_| server.connect()).collect::<Result<_>>().after(CROWDED)
}

fn descriptors(server: &mut Server) -> Result {
    let mut first = server.client()?;
    let mut crowd = exhaust(server)?;
    let mut last = crowd.pop().expect("the crowd is not empty");
    server.let_turns_pass(&mut first).and_then(|()| server.expect_sleep()).after(CROWDED)?;
    drop(crowd);
    server.ping(&mut last).after(&format!("{CROWDED}\nThen all but the last left."))
}

/// Looks for a moment at which all threads sleep although a request has arrived. The kernel wakes a
/// thread that sleeps in a poll, so however slow the machine is, they must be sleeping elsewhere.
fn accept_pause(server: &mut Server) -> Result {
    let mut client = server.client()?;
    let _crowd = exhaust(server)?;
    let mut ignored = 0;
    for _ in 0..40 {
        client.send(&frame("hello"))?;
        let before = server.sleeps()?;
        let is_unread = before.is_asleep && !client.has_input()? && has_unread_input(&client)?;
        ignored += usize::from(is_unread && server.sleeps()? == before);
        // Once may be chance, because the kernel queues a packet just before it wakes the thread.
        if ignored == 3 {
            let seen = "The server then slept, while the request of an earlier client was unread.";
            return Err(format!("{CROWDED}\n{seen}").into());
        }
        client.expect_error("hello").after(CROWDED)?;
        // A faulty server sleeps only once per retry of `accept`, and the check must see three such
        // sleeps. This pause makes the loop long enough to meet about ten.
        thread::sleep(Duration::from_millis(30));
    }
    Ok(())
}

/// Returns whether the server's end of the connection has bytes in its receive buffer.
fn has_unread_input(client: &Client) -> Result<bool> {
    let (server, client) = (client.stream.peer_addr()?.port(), client.stream.local_addr()?.port());
    let (server, client) = (format!(":{server:04X}"), format!(":{client:04X}"));
    // The caller needs the result before the server wakes up, and this file lists every TCP socket
    // of the machine. So parse only the lines with the client's port, and stop at the match.
    for line in BufReader::new(File::open("/proc/net/tcp")?).lines() {
        let line = line?;
        if line.contains(&client)
            && let [_, local, remote, _, queues, ..] = Vec::from_iter(line.split_whitespace())[..]
            && local.ends_with(&server)
            && remote.ends_with(&client)
        {
            return Ok(!queues.ends_with(":00000000"));
        }
    }
    Ok(false)
}

fn shutdown(server: &mut Server) -> Result {
    let response = server.store("large", 1_000_000)?;
    let (mut idle, mut slow, mut greedy) = (server.client()?, server.client()?, server.client()?);
    let mut writers = [server.client()?, server.client()?];
    slow.send(&frame("get large"))?;
    greedy.send(&frame("get large").repeat(16))?;
    let stall = server.log.stall()?;
    writers.iter_mut().try_for_each(|writer| writer.send(&frame("put colour blue")))?;
    server.let_turns_pass(&mut idle)?;
    server.expect_sleep()?;
    server.process.signal(Signal::TERM)?;
    idle.expect_end().after("SIGTERM came while a client was idle.")?;
    let problem = "the server still accepted connections in spite of SIGTERM";
    wait_until(problem, || Ok(server.connect().is_err()))?;
    server.expect_sleep().after("SIGTERM came, and the clients stayed connected.")?;
    // Most of the response is still in the server's kernel, which a reset would discard.
    let received = slow.send(&frame("get nothing")).and_then(|()| slow.expect(&response));
    received.after("A slow reader sent a request after SIGTERM.")?;
    // The server need not handle all of these requests, but must finish each response.
    while let Some(payload) = greedy.receive_unless_ended().after("SIGTERM came during a get.")? {
        if !payload.starts_with(b"error") && frame(&payload) != response {
            return Err(format!("After SIGTERM, a get returned {}.", excerpt(&payload)).into());
        }
    }
    drop(stall);
    for writer in &mut writers {
        let finished = writer.expect_response("put colour blue", "ok");
        finished.and_then(|()| writer.expect_end()).after("SIGTERM came during a put.")?;
    }
    drop((writers, idle, slow, greedy));
    let earlier = "SIGTERM came, and then all clients closed their connections.";
    match wait_for_exit(server).after(earlier)?.success() {
        true => Ok(()),
        false => Err(earlier.into()),
    }
}

fn second_signal(server: &mut Server) -> Result {
    let mut client = server.client()?;
    server.process.signal(Signal::INT)?;
    client.expect_end().after("SIGINT came while a client was idle.")?;
    // A server that knows that this client has all its responses may have exited already.
    _ = server.process.signal(Signal::TERM);
    let earlier = "A client stayed connected, and a second signal came.";
    // The signal may kill a server that is already exiting. A shell reports that as 128 or more.
    match wait_for_exit(server).after(earlier)?.code() {
        Some(1..128) => Err(earlier.into()),
        _ => Ok(()),
    }
}

fn wait_for_exit(server: &mut Server) -> Result<ExitStatus> {
    wait_until("the server had not exited", || Ok(server.process.exit_status()?.is_some()))?;
    Ok(server.process.exit_status()?.expect("it has exited"))
}
