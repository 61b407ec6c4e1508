//! Reports the node's health and metrics over HTTP. A real service adds these two routes to its web
//! framework.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use kvstore::EmbeddedNode;

/// Answers one request at a time, forever.
pub(crate) fn serve(listener: &TcpListener, node: &EmbeddedNode) {
    for stream in listener.incoming().flatten() {
        // An error concerns only that caller.
        _ = respond(&stream, node);
    }
}

fn respond(mut stream: &TcpStream, node: &EmbeddedNode) -> io::Result<()> {
    stream.set_read_timeout(Some(Duration::from_secs(1)))?;
    let lines = BufReader::new(stream.take(8192)).lines().map_while(Result::ok);
    let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
    let path = head.first().and_then(|line| line.split(' ').nth(1));
    // ANCHOR: routes
    let state = node.state();
    let (status, body) = match path {
        Some("/health") if state.is_serving => ("200 OK", format!("{state}\n")),
        Some("/health") => ("503 Service Unavailable", format!("{state}\n")),
        Some("/metrics") => ("200 OK", node.metrics()),
        _ => ("404 Not Found", String::new()),
    };
    // ANCHOR_END: routes
    write!(stream, "HTTP/1.0 {status}\r\nContent-Type: text/plain\r\n\r\n{body}")
}
