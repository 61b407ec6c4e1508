//! Measures the floor of a put: what this machine needs for the steps that no put can avoid.
//!
//! ```text
//! client ──▶ leader ──▶ follower: write and sync
//! client ◀── leader ◀──────┘
//! ```
//!
//! Here the three are threads that only pass bytes over loopback. There is one sync, because a real
//! leader and its followers sync at the same time. In these benchmarks they share a disk, so part
//! of a put's distance from the floor is the time that their syncs wait for each other.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::thread;
use std::time::Duration;

use anyhow::Result;

use crate::COMMAND_BYTES;
use crate::table::timed;

/// The size of the follower's file. The writes start again from its beginning when it is full.
const FILE_BYTES: usize = 1 << 20;

type Message = [u8; COMMAND_BYTES];

/// The client's connection to the two threads. Dropping it ends them.
pub(crate) struct Floor {
    leader: TcpStream,
}

impl Floor {
    /// Starts the follower and the leader.
    pub(crate) fn start() -> Result<Self> {
        let file = preallocated_file()?;
        let mut offset = 0;
        let mut follower = serve(move |message| {
            file.write_all_at(message, offset as u64)?;
            offset = (offset + COMMAND_BYTES) % (FILE_BYTES - COMMAND_BYTES);
            file.sync_data()
        })?;
        let leader = serve(move |message| round_trip(&mut follower, message))?;
        Ok(Self { leader })
    }

    /// Sends one message to the follower's disk, and returns how long the response took.
    pub(crate) fn put(&mut self) -> Result<Duration> {
        let ((), latency) = timed(|| round_trip(&mut self.leader, &[b'c'; COMMAND_BYTES]))?;
        Ok(latency)
    }
}

/// Returns a file that is filled in advance like a segment of the log, so that a sync changes
/// neither its size nor its blocks.
fn preallocated_file() -> io::Result<File> {
    let mut file = tempfile::tempfile()?;
    file.write_all(&vec![0; FILE_BYTES])?;
    file.sync_all()?;
    Ok(file)
}

/// Starts a thread that passes each message to `handle` and then sends it back. Returns a
/// connection to that thread, which closes it after any error.
fn serve(
    mut handle: impl FnMut(&Message) -> io::Result<()> + Send + 'static,
) -> io::Result<TcpStream> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let client = TcpStream::connect(listener.local_addr()?)?;
    let (mut server, _) = listener.accept()?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    thread::spawn(move || {
        let mut message = [0; COMMAND_BYTES];
        while server.read_exact(&mut message).is_ok() {
            handle(&message).expect("the disk and the follower work");
            server.write_all(&message).expect("the client waits for its response");
        }
    });
    Ok(client)
}

fn round_trip(stream: &mut TcpStream, message: &Message) -> io::Result<()> {
    stream.write_all(message)?;
    stream.read_exact(&mut [0; COMMAND_BYTES])
}
