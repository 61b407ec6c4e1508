//! The playground's HTTP server, with one thread and one request per connection.
//!
//! | request | response |
//! |---|---|
//! | `GET /` | The live view, extended with the controls. |
//! | `GET /snapshots` | An endless stream of server-sent events. |
//! | `POST /action` | The number of the cluster, once the [`Action`] in the body is done. |
//!
//! Any site that is open in the browser can send requests to a loopback address, so the server
//! accepts an action only from its own page.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::mpsc::{self, Sender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use bytes::BytesMut;
use kvstore_cli::chain_with_hint;
use kvstore_http::{Body, Head, Responder, Response};

use super::Command;
use super::action::Action;

/// The part of the page that follows the live view.
const CONTROLS: &str = concat!(
    include_str!("page/controls.html"),
    "<style>\n",
    include_str!("page/controls.css"),
    "</style>\n<script>\n\"use strict\";\n",
    include_str!("page/history.js"),
    include_str!("page/picture.js"),
    include_str!("page/scenes.js"),
    include_str!("page/controls.js"),
    "</script>\n",
);
/// The most open connections. Further ones are closed immediately.
const MAX_CONNECTIONS: usize = 64;
/// The largest body of a request, in bytes.
const MAX_BODY_BYTES: u64 = 2 << 10;
/// The most input that is discarded after a response, in bytes.
const MAX_DISCARDED_BYTES: u64 = 1 << 20;
/// How long a read or a write may block.
const IO_TIMEOUT: Duration = Duration::from_secs(10);
/// The most snapshots of the playground's state that are queued for one browser page.
const MAX_QUEUED_SNAPSHOTS: usize = 256;
/// The extra headers of every response. Without `X-Frame-Options`, another site could show the page
/// in a frame, and trick the user into clicking on it.
const HEADERS: [(&str, &str); 2] = [("X-Frame-Options", "DENY"), ("Cache-Control", "no-store")];

/// Returns the playground's page: the live view in `view_html`, followed by the controls.
pub(super) fn page(view_html: &str) -> Arc<str> {
    [view_html, CONTROLS].concat().into()
}

/// Accepts connections until the process exits. `page` is the response to `GET /`.
pub(super) fn serve(listener: &TcpListener, page: &Arc<str>, commands: &Sender<Command>) {
    let mut threads: Vec<JoinHandle<_>> = Vec::new();
    for stream in listener.incoming().flatten() {
        threads.retain(|thread| !thread.is_finished());
        if threads.len() < MAX_CONNECTIONS {
            let (page, commands) = (Arc::clone(page), commands.clone());
            threads.push(thread::spawn(move || handle(&stream, &page, &commands)));
        }
    }
}

fn handle(mut stream: &TcpStream, page: &str, commands: &Sender<Command>) -> io::Result<()> {
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    stream.set_write_timeout(Some(IO_TIMEOUT))?;
    let response = match read_request(stream)? {
        Err(rejection) => rejection,
        Ok((head, body)) => match (head.method.as_str(), head.path.as_str()) {
            ("GET", "/") => html(page),
            ("GET", "/snapshots") => return stream_snapshots(stream, commands),
            ("POST", "/action") => act(&body, commands)?,
            _ => Response::plain(404),
        },
    };
    let mut out = Vec::new();
    Responder::LAST.respond(&response, &HEADERS, &mut out);
    stream.write_all(&out)?;
    // Closing a socket with unread input resets the connection, which can discard the response.
    stream.shutdown(Shutdown::Write)?;
    io::copy(&mut stream.take(MAX_DISCARDED_BYTES), &mut io::sink()).map(drop)
}

/// Reads a request's head and body. Returns the response instead if the request is rejected.
fn read_request(mut stream: &TcpStream) -> io::Result<Result<(Head, Vec<u8>), Response>> {
    let mut input = BytesMut::new();
    let mut buffer = [0; 4096];
    let head = loop {
        match Head::take(&mut input) {
            Ok(Some(head)) => break head,
            Ok(None) => {}
            Err(rejection) => return Ok(Err(rejection)),
        }
        match stream.read(&mut buffer)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            count => input.extend_from_slice(&buffer[..count]),
        }
    };
    let mut body = match check_origin(&head).and_then(|()| body_length(&head)) {
        Ok(length) => vec![0; length],
        Err(rejection) => return Ok(Err(rejection)),
    };
    input.chain(stream).read_exact(&mut body)?;
    Ok(Ok((head, body)))
}

/// Rejects a request that another site has caused. A browser names that site in `Origin`, which it
/// sends with every `POST`. After DNS rebinding, `Origin` matches `Host`, but `Host` is then not a
/// loopback name.
fn check_origin(head: &Head) -> Result<(), Response> {
    head.check_host(&[])?;
    let is_allowed = match head.header("origin") {
        Some(origin) => head.header("host").is_some_and(|host| origin == format!("http://{host}")),
        // A link on another site may lead to the page, but that site may not hold a stream open.
        None if head.path == "/" => true,
        None => {
            head.method == "GET"
                && head.header("sec-fetch-site").is_none_or(|site| site == "same-origin")
        }
    };
    let why = "the Origin header must name the playground's page";
    if is_allowed { Ok(()) } else { Err(Response::line(403, why)) }
}

fn body_length(head: &Head) -> Result<usize, Response> {
    match head.body {
        Body::Complete => Ok(0),
        Body::Length(length @ ..=MAX_BODY_BYTES) => Ok(length as usize),
        _ => {
            let why = format!("a body needs a Content-Length of at most {MAX_BODY_BYTES} bytes");
            Err(Response::line(400, &why))
        }
    }
}

fn html(page: &str) -> Response {
    let body = page.to_owned().into();
    Response { status: 200, content_type: "text/html; charset=utf-8", body }
}

/// Passes the action in `body` to the main thread, and waits for the result.
fn act(body: &[u8], commands: &Sender<Command>) -> io::Result<Response> {
    let result = match Action::parse(body) {
        Ok(action) => {
            let (sender, result) = mpsc::channel();
            commands.send(Command::Act(action, sender)).map_err(|_| io::ErrorKind::BrokenPipe)?;
            result.recv().map_err(io::Error::other)?
        }
        Err(error) => Err(error),
    };
    Ok(match result {
        Ok(cluster) => Response::json(200, cluster.to_string()),
        Err(error) => Response::line(400, &chain_with_hint(&error).to_string()),
    })
}

fn stream_snapshots(mut stream: &TcpStream, commands: &Sender<Command>) -> io::Result<()> {
    let (sender, snapshots) = mpsc::sync_channel(MAX_QUEUED_SNAPSHOTS);
    commands.send(Command::Watch(sender)).map_err(|_| io::ErrorKind::BrokenPipe)?;
    let (mut responder, mut head) = (Responder::LAST, Vec::new());
    responder.begin_stream(200, "text/event-stream", &HEADERS, &mut head);
    stream.write_all(&head)?;
    snapshots.iter().try_for_each(|json| stream.write_all(format!("data: {json}\n\n").as_bytes()))
}
