//! Step 1: an echo server with a thread for each connection.
//!
//! docs/learning/course/1-threads.md explains it.

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::thread;

use crate::settings;

/// Serves clients until an error of the listener occurs.
pub(crate) fn main() -> io::Result<()> {
    let listener = TcpListener::bind(settings::address())?;
    println!("listening on {}", listener.local_addr()?);
    loop {
        let (stream, _) = listener.accept()?;
        // EXERCISE: Serve the connection on a new thread.
        _ = echo(stream);
        // END OF EXERCISE
    }
}

// ANCHOR: echo
/// Sends back all that the client sends, until it closes the connection.
fn echo(mut stream: TcpStream) -> io::Result<()> {
    let mut buffer = [0; 4096];
    loop {
        match stream.read(&mut buffer)? {
            0 => return Ok(()),
            count => stream.write_all(&buffer[..count])?,
        }
    }
}
// ANCHOR_END: echo
