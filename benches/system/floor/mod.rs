//! Measures the machine's "floor", and compares a kvstore put with it.
//!
//! The floor is the lowest possible latency of a durable, replicated write on this machine. A client sends
//! 128 bytes to a leader, which forwards them to two followers. Each process writes them to a preallocated
//! file and calls `fdatasync`, and the leader responds once two have finished. There is no protocol, log or
//! state, so only the kernel, loopback and disk take time. "Times the floor" in the docs refers to this
//! measurement.
//!
//! To cancel out machine noise, the floor and kvstore are measured alternately and compared round by round.
//! kvstore is measured twice: over a bare single-threaded connection, like the floor's client, and through
//! the client library.
//!
//! `cargo bench --bench system -- floor` takes about half a minute, or two seconds with `--quick`.

pub(crate) mod processes;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use bytes::{Bytes, BytesMut};
use kvstore::client::Client;
use kvstore::local_cluster::{Cluster, Port, free_ports, list_of_others};
use kvstore::types::{ClientId, Sequence};
use kvstore::wire::client::{Operation, Outcome, Request, RequestBody, Response, ResponseBody, Write as Put};
use kvstore::wire::frame::{self, Frame, FrameKind};
use kvstore::wire::hello::ServerHello;
use kvstore::wire::{MAX_CLIENT_FRAME_BYTES, Reader, Writer};
use testkit::percentile::percentile;

use processes::Floor;

const VALUE: [u8; 64] = [b'v'; 64];

pub(crate) fn run(words: &[String]) -> Result<()> {
    let is_quick = words.iter().any(|word| word == "--quick" || word == "--test");
    if is_quick { compare(40, 10) } else { compare(400, 25) }
}

/// A connection to the kvstore leader that bypasses the client library.
struct Bare {
    stream: TcpStream,
    received: BytesMut,
    client: ClientId,
    sequence: Sequence,
}

impl Bare {
    fn connect(endpoint: &str) -> Result<Self> {
        let mut stream = TcpStream::connect(endpoint)?;
        stream.set_nodelay(true)?;
        let mut hello = Writer::new();
        frame::encode(FrameKind::ClientHello, &mut hello, |_| {});
        stream.write_all(&hello.into_bytes())?;
        let mut received = BytesMut::new();
        let server_hello = next_frame(&mut stream, &mut received)?;
        let server_hello = ServerHello::decode(&mut Reader::new(server_hello.payload))?;
        let client = ClientId::Ephemeral { born: server_hello.cluster_time, nonce: 1 };
        Ok(Self { stream, received, client, sequence: Sequence(0) })
    }
}

fn next_frame(stream: &mut TcpStream, received: &mut BytesMut) -> Result<Frame> {
    let mut buffer = [0; 4096];
    loop {
        if let Some(frame) = frame::cut(received, MAX_CLIENT_FRAME_BYTES)? {
            return Ok(frame);
        }
        let count = stream.read(&mut buffer)?;
        ensure!(count > 0, "the node closed the connection");
        received.extend_from_slice(&buffer[..count]);
    }
}

/// A store that makes each write durable on a majority.
trait Store {
    fn write(&mut self) -> Result<()>;
}

impl Store for Floor {
    fn write(&mut self) -> Result<()> {
        Floor::write(self)
    }
}

impl Store for Bare {
    fn write(&mut self) -> Result<()> {
        self.sequence = self.sequence.next();
        let operation = Operation::Put { key: Bytes::from_static(b"key"), value: Bytes::from_static(&VALUE) };
        let put = Put {
            client: self.client.clone(),
            sequence: self.sequence,
            acknowledged: self.sequence,
            operation,
        };
        let id = self.sequence.0;
        let body = RequestBody::Write(put);
        let request = Request { id, time_left_ms: 5000, unresponsive_leader: None, body };
        let mut out = Writer::new();
        frame::encode(FrameKind::Request, &mut out, |out| request.encode(out));
        self.stream.write_all(&out.into_bytes())?;
        let response = Response::decode(next_frame(&mut self.stream, &mut self.received)?.payload)?;
        match response.body {
            ResponseBody::Written { outcome: Outcome::Done, .. } if response.id == id => Ok(()),
            other => bail!("no put: {other:?}"),
        }
    }
}

impl Store for Client {
    fn write(&mut self) -> Result<()> {
        self.put("key", VALUE)?;
        Ok(())
    }
}

/// A store under comparison, and its measurements.
struct Candidate {
    name: &'static str,
    store: Box<dyn Store>,
    /// The latencies of each round, in ascending order.
    rounds: Vec<Vec<Duration>>,
}

impl Candidate {
    fn new(name: &'static str, store: impl Store + 'static) -> Self {
        Self { name, store: Box::new(store), rounds: Vec::new() }
    }

    fn play(&mut self, writes: usize) -> Result<()> {
        let mut times = Vec::with_capacity(writes);
        for _ in 0..writes {
            let begin = Instant::now();
            self.store.write()?;
            times.push(begin.elapsed());
        }
        times.sort_unstable();
        self.rounds.push(times);
        Ok(())
    }

    fn medians(&self) -> impl Iterator<Item = f64> {
        self.rounds.iter().map(|round| percentile(round, 0.5).as_secs_f64())
    }

    fn report(&self, floor: &Candidate) {
        let mut all: Vec<Duration> = self.rounds.iter().flatten().copied().collect();
        all.sort_unstable();
        let micros = |share| percentile(&all, share).as_secs_f64() * 1e6;
        let mut ratios: Vec<f64> =
            self.medians().zip(floor.medians()).map(|(own, floor)| own / floor).collect();
        ratios.sort_by(f64::total_cmp);
        let [low, middle, high] = [0.25, 0.5, 0.75].map(|share| percentile(&ratios, share));
        println!(
            "{:<16} {:>8.0} {:>8.0} {:>8.0}   {middle:>6.2}   {low:>5.2} to {high:.2}",
            self.name,
            micros(0.0),
            micros(0.5),
            micros(0.99),
        );
    }
}

/// Measures all candidates alternately, so that machine noise affects them equally.
fn compare(rounds: usize, writes: usize) -> Result<()> {
    let program = env!("CARGO_BIN_EXE_kvstore").into();
    let mut nodes = Cluster::new(program, 3, list_of_others)?;
    (0..3).try_for_each(|node| nodes.start(node))?;
    let leader = nodes.wait_until_whole()?;
    let claimed = free_ports(3)?;
    let ports = [0, 1, 2].map(|place| Port::number(&claimed[place]));
    let mut candidates = [
        Candidate::new("floor", Floor::start(ports)?),
        Candidate::new("bare connection", Bare::connect(&nodes.endpoint(leader))?),
        Candidate::new("client library", nodes.client()?),
    ];
    for candidate in &mut candidates {
        candidate.play(writes)?;
        candidate.rounds.clear();
    }
    for _ in 0..rounds {
        candidates.iter_mut().try_for_each(|candidate| candidate.play(writes))?;
    }
    println!("\na write of one idle client, {rounds} rounds of {writes} writes each, in turns");
    println!("{:<16} {:>8} {:>8} {:>8}   times the floor, by rounds", "microseconds", "min", "p50", "p99");
    println!("{:<16} {:>8} {:>8} {:>8}   {:>6}   middle half", "", "", "", "", "median");
    candidates.iter().for_each(|candidate| candidate.report(&candidates[0]));
    Ok(())
}
