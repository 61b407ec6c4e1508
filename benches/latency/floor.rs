//! Measures the floor of a put: what this machine needs for the steps that no put can avoid.
//!
//! ```text
//! client ──▶ leader: write and sync ──▶ two followers: write and sync
//! client ◀── leader ◀────────────────── the first of them
//! ```
//!
//! Here the four are threads that only pass bytes over loopback. The three syncs run at the same
//! time on one disk, as those of the benchmark's nodes do. How long they wait for each other differs
//! widely between disks, so a floor with a single sync could not be compared between machines.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::thread;
use std::time::Duration;

use anyhow::Result;

use crate::COMMAND_BYTES;
use crate::table::timed;

/// The size of each thread's file. The writes start again from its beginning when it is full.
const FILE_BYTES: usize = 1 << 20;

type Message = [u8; COMMAND_BYTES];

/// The client's connection to the three threads. Dropping it ends them.
pub(crate) struct Floor {
    leader: TcpStream,
    puts: u64,
}

impl Floor {
    /// Starts the followers and the leader.
    pub(crate) fn start() -> Result<Self> {
        // The followers share one connection for their responses, so that the leader can wait for
        // either with one read.
        let (responses, mut acknowledgements) = connection()?;
        let mut followers = Vec::new();
        for _ in 0..2 {
            let (leader_end, follower_end) = connection()?;
            let mut log = Log::new()?;
            serve(follower_end, responses.try_clone()?, move |message| log.append(message));
            followers.push(leader_end);
        }
        let (leader, client) = connection()?;
        let mut log = Log::new()?;
        serve(client.try_clone()?, client, move |message| {
            followers.iter_mut().try_for_each(|follower| follower.write_all(message))?;
            log.append(message)?;
            // This also skips the slower follower's responses to earlier messages.
            while receive(&mut acknowledgements)? != *message {}
            Ok(())
        });
        Ok(Self { leader, puts: 0 })
    }

    /// Sends one message to a majority of the disks, and returns how long the response took.
    pub(crate) fn put(&mut self) -> Result<Duration> {
        self.puts += 1;
        let mut message = [b'c'; COMMAND_BYTES];
        message[..8].copy_from_slice(&self.puts.to_le_bytes());
        let (_, latency) = timed(|| {
            self.leader.write_all(&message)?;
            receive(&mut self.leader)
        })?;
        Ok(latency)
    }
}

/// A file that is filled in advance like a segment of the log, so that a sync changes neither its
/// size nor its blocks.
struct Log {
    file: File,
    offset: usize,
}

impl Log {
    fn new() -> io::Result<Self> {
        let mut file = tempfile::tempfile()?;
        file.write_all(&vec![0; FILE_BYTES])?;
        file.sync_all()?;
        Ok(Self { file, offset: 0 })
    }

    fn append(&mut self, message: &Message) -> io::Result<()> {
        self.file.write_all_at(message, self.offset as u64)?;
        self.offset = (self.offset + COMMAND_BYTES) % (FILE_BYTES - COMMAND_BYTES);
        self.file.sync_data()
    }
}

/// Returns the two ends of a new connection over loopback.
fn connection() -> io::Result<(TcpStream, TcpStream)> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let client = TcpStream::connect(listener.local_addr()?)?;
    let (server, _) = listener.accept()?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    Ok((client, server))
}

/// Starts a thread that passes each message from `input` to `handle`, and then sends it to `output`.
/// The thread ends when either connection does.
fn serve(
    mut input: TcpStream,
    mut output: TcpStream,
    mut handle: impl FnMut(&Message) -> io::Result<()> + Send + 'static,
) {
    thread::spawn(move || -> io::Result<()> {
        loop {
            let message = receive(&mut input)?;
            handle(&message).expect("the disk and the followers work");
            output.write_all(&message)?;
        }
    });
}

fn receive(stream: &mut TcpStream) -> io::Result<Message> {
    let mut message = [0; COMMAND_BYTES];
    stream.read_exact(&mut message)?;
    Ok(message)
}
