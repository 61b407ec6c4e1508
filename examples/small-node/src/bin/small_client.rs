//! Sends one request, and retries it until a node serves it. A client waits for only one socket, so
//! it needs no event loop.

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::process::ExitCode;
use std::thread;
use std::time::{Duration, Instant};

use clap::{Parser, Subcommand, value_parser};
use kvstore_core::wire::BytesMut;
use kvstore_core::wire::frame::{self, FrameKind};
use kvstore_core::wire::layout::{take_whole, to_bytes};
use small_node::connection::{MAX_FRAME_BYTES, encode};
use small_node::members::address;
use small_node::protocol::{Request, Response};
use small_node::store::{Command, Outcome, WriteRequest};

/// The pause between two attempts, which gives the nodes time to elect a leader.
const PAUSE: Duration = Duration::from_millis(20);

/// Reads or writes one key of a small replicated key-value store.
#[derive(Parser)]
#[command(name = "small_client")]
struct Options {
    /// The ports of one or more nodes.
    #[arg(long = "port", value_name = "PORT,...", value_delimiter = ',', required = true)]
    ports: Vec<u16>,
    /// The id of this client. By default, each run is a new client with a random id.
    #[arg(long, requires = "seq")]
    client_id: Option<String>,
    /// The number of this write among the writes of the client.
    #[arg(long, requires = "client_id")]
    seq: Option<u64>,
    /// How long to retry. One attempt may take a tenth of that time. A write that times out may
    /// still take effect.
    #[arg(long, value_name = "SECONDS", default_value_t = 10)]
    #[arg(value_parser = value_parser!(u32).range(1..))]
    timeout: u32,
    #[command(subcommand)]
    action: Action,
}

#[derive(Subcommand)]
enum Action {
    /// Prints the value of a key.
    Get { key: String },
    #[command(flatten)]
    Write(Command),
}

fn main() -> ExitCode {
    let printed = run(Options::parse()).and_then(|text| writeln!(io::stdout(), "{text}"));
    let Err(error) = printed else { return ExitCode::SUCCESS };
    eprintln!("small_client: {error}");
    ExitCode::FAILURE
}

/// Returns the text to print.
fn run(Options { ports, client_id, seq, timeout, action }: Options) -> io::Result<String> {
    let request = match action {
        Action::Get { key } => Request::Get(key),
        Action::Write(command) => {
            let client = client_id.unwrap_or_else(|| format!("{:x}", rand::random::<u128>()));
            Request::Write(WriteRequest { client, sequence: seq.unwrap_or(1), command })
        }
    };
    // A node would close the connection if it could not decode the request, so find out here.
    take_whole::<Request>(to_bytes(&request))?;
    call(&ports, &request, Duration::from_secs(timeout.into()))
}

/// Sends `request` to one node after another, until one serves it or `timeout` has passed. Every
/// attempt of a write has the same id, because an attempt without a response may have succeeded.
fn call(ports: &[u16], request: &Request, timeout: Duration) -> io::Result<String> {
    let deadline = Instant::now() + timeout;
    let mut ports = ports.iter().copied().cycle();
    let mut leader = None;
    loop {
        let port = leader.take().or_else(|| ports.next()).expect("--port is required");
        let problem = match attempt(port, request, timeout / 10) {
            Ok(Response::Value(value)) => return value.ok_or(io::Error::other("no such key")),
            Ok(Response::Written(outcome)) => return describe(outcome),
            Ok(Response::Retry(hint)) => {
                leader = hint;
                "no leader has served the request".to_owned()
            }
            Err(error) => error.to_string(),
        };
        if Instant::now() >= deadline {
            let message = format!("gave up after {timeout:?}; port {port}: {problem}");
            return Err(io::Error::other(message));
        }
        thread::sleep(PAUSE);
    }
}

fn describe(outcome: Outcome) -> io::Result<String> {
    match outcome {
        Outcome::Executed(result) => Ok(result),
        Outcome::Cached(result) => Ok(format!("{result} (cached)")),
        Outcome::Superseded => Err(io::Error::other("this client has already used a higher --seq")),
    }
}

/// Sends `request` on a new connection, and waits up to `timeout` for the response.
fn attempt(port: u16, request: &Request, timeout: Duration) -> io::Result<Response> {
    let mut socket = TcpStream::connect_timeout(&address(port), timeout)?;
    socket.set_read_timeout(Some(timeout))?;
    socket.write_all(&encode(FrameKind::Request, request))?;
    let mut input = BytesMut::new();
    let mut buffer = [0; 1024];
    loop {
        if let Some(frame) = frame::cut(&mut input, MAX_FRAME_BYTES)? {
            return Ok(take_whole(frame.payload)?);
        }
        match socket.read(&mut buffer) {
            Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
            Ok(count) => input.extend_from_slice(&buffer[..count]),
            // A blocking socket reports its timeout with this error.
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                return Err(ErrorKind::TimedOut.into());
            }
            Err(error) => return Err(error),
        }
    }
}
