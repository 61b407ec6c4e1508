//! The floor's leader and two followers, and a client that writes to them.
//!
//! The bench binary starts copies of itself for these roles; see [`play`].

use std::collections::{BTreeMap, VecDeque};
use std::fs::{File, OpenOptions};
use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use tempfile::TempDir;

/// The number of bytes written per request.
pub(crate) const RECORD_BYTES: usize = 128;
/// The size of each process's file. Records are written sequentially and wrap around at the end.
const FILE_BYTES: usize = 4 << 20;
/// The size of an acknowledgement. A client receives the number at the start of its record, and the leader
/// receives a follower's count of stored records.
pub(crate) const ACK_BYTES: usize = 8;
/// The size of the read buffer, which exceeds the data that is ever in flight on one connection.
const BUFFER_BYTES: usize = 1 << 20;

/// Runs as the leader or a follower if `words` names that role. Otherwise returns `None`.
pub(crate) fn play(words: &[&str]) -> Option<Result<()>> {
    let parsed = |port: &str| port.parse().context("a port");
    match *words {
        ["follower", port, file] => Some(parsed(port).and_then(|port| follow(port, Path::new(file)))),
        ["leader", port, file, first, second] => {
            let ports = parsed(port).and_then(|port| Ok((port, [parsed(first)?, parsed(second)?])));
            Some(ports.and_then(|(port, followers)| lead(port, Path::new(file), followers)))
        }
        _ => None,
    }
}

/// A file prefilled with zeroes. Overwriting it changes no metadata, which makes each sync as cheap as
/// possible.
struct Records {
    file: File,
    offset: usize,
}

impl Records {
    fn create(path: &Path) -> Result<Self> {
        let mut file = OpenOptions::new().write(true).create_new(true).open(path)?;
        file.write_all(&vec![0; FILE_BYTES])?;
        file.sync_all()?;
        Ok(Self { file, offset: 0 })
    }

    fn store(&mut self, records: &[u8]) -> Result<()> {
        if self.offset + records.len() > FILE_BYTES {
            self.offset = 0;
        }
        self.file.write_all_at(records, self.offset as u64)?;
        self.offset += records.len();
        Ok(self.file.sync_data()?)
    }
}

/// Reads the available input, rounded up to whole messages. Returns an empty slice if the peer has
/// disconnected.
fn receive<'a>(stream: &mut TcpStream, message_bytes: usize, buffer: &'a mut [u8]) -> Result<&'a [u8]> {
    let count = match stream.read(buffer) {
        Ok(count) => count,
        // A peer that exits with unread input resets the connection.
        Err(error) if error.kind() == ErrorKind::ConnectionReset => 0,
        Err(error) => return Err(error.into()),
    };
    let whole = count.next_multiple_of(message_bytes);
    stream.read_exact(&mut buffer[count..whole])?;
    Ok(&buffer[..whole])
}

/// Binds `port`, and reports that to the parent process on stdout.
fn listen(port: u16) -> Result<TcpListener> {
    let listener = TcpListener::bind(("127.0.0.1", port))?;
    println!("listening");
    Ok(listener)
}

fn accept(listener: &TcpListener) -> Result<TcpStream> {
    let (stream, _) = listener.accept()?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

fn dial(port: u16) -> Result<TcpStream> {
    let stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

fn follow(port: u16, file: &Path) -> Result<()> {
    let mut records = Records::create(file)?;
    let mut leader = accept(&listen(port)?)?;
    let (mut buffer, mut stored) = (vec![0; BUFFER_BYTES], 0);
    loop {
        let batch = receive(&mut leader, RECORD_BYTES, &mut buffer)?;
        if batch.is_empty() {
            return Ok(());
        }
        records.store(batch)?;
        stored += (batch.len() / RECORD_BYTES) as u64;
        leader.write_all(&stored.to_le_bytes())?;
    }
}

/// The state of the leader's minimal event loop.
struct Leader {
    records: Records,
    /// The number of records that each process has stored, the leader first.
    stored: [u64; 3],
    followers: [TcpStream; 2],
    clients: Vec<Option<TcpStream>>,
    /// The client index and record number of each unacknowledged record, oldest first.
    waiting: VecDeque<(usize, [u8; ACK_BYTES])>,
    /// The number of records that have been acknowledged to clients.
    answered: u64,
}

/// The epoll tokens of the followers and the listener. Client tokens start at `CLIENTS`.
const FOLLOWERS: [u64; 2] = [0, 1];
const LISTENER: u64 = 2;
const CLIENTS: u64 = 3;

/// Runs the leader until its last client disconnects.
fn lead(port: u16, file: &Path, followers: [u16; 2]) -> Result<()> {
    let records = Records::create(file)?;
    let followers = [dial(followers[0])?, dial(followers[1])?];
    let listener = listen(port)?;
    let poll = epoll::create(CreateFlags::CLOEXEC)?;
    for (follower, number) in followers.iter().zip(FOLLOWERS) {
        epoll::add(&poll, follower, EventData::new_u64(number), EventFlags::IN)?;
    }
    epoll::add(&poll, &listener, EventData::new_u64(LISTENER), EventFlags::IN)?;
    let (stored, clients, waiting) = ([0; 3], Vec::new(), VecDeque::new());
    let mut leader = Leader { records, stored, followers, clients, waiting, answered: 0 };
    let (mut events, mut buffer, mut batch) = (Vec::with_capacity(1024), vec![0; BUFFER_BYTES], Vec::new());
    while leader.clients.is_empty() || leader.clients.iter().any(Option::is_some) {
        epoll::wait(&poll, spare_capacity(&mut events), None)?;
        for event in events.drain(..) {
            match event.data.u64() {
                LISTENER => {
                    let client = accept(&listener)?;
                    let number = CLIENTS + leader.clients.len() as u64;
                    epoll::add(&poll, &client, EventData::new_u64(number), EventFlags::IN)?;
                    leader.clients.push(Some(client));
                }
                number if number < LISTENER => leader.hear_follower(number as usize, &mut buffer)?,
                number => {
                    batch.extend_from_slice(leader.hear_client((number - CLIENTS) as usize, &mut buffer)?)
                }
            }
        }
        leader.end_turn(&mut batch)?;
    }
    Ok(())
}

impl Leader {
    fn hear_follower(&mut self, follower: usize, buffer: &mut [u8]) -> Result<()> {
        let acks = receive(&mut self.followers[follower], ACK_BYTES, buffer)?;
        let last = acks.last_chunk().context("a follower is gone")?;
        self.stored[1 + follower] = u64::from_le_bytes(*last);
        Ok(())
    }

    fn hear_client<'a>(&mut self, client: usize, buffer: &'a mut [u8]) -> Result<&'a [u8]> {
        let stream = self.clients[client].as_mut().context("an event for a closed connection")?;
        let records = receive(stream, RECORD_BYTES, buffer)?;
        if records.is_empty() {
            self.clients[client] = None;
        }
        let numbers = records.chunks_exact(RECORD_BYTES).filter_map(|record| record.first_chunk());
        self.waiting.extend(numbers.map(|number| (client, *number)));
        Ok(records)
    }

    /// Sends the batch to the followers before storing it, so that all three disks sync in parallel.
    fn end_turn(&mut self, batch: &mut Vec<u8>) -> Result<()> {
        if !batch.is_empty() {
            self.followers.iter_mut().try_for_each(|follower| follower.write_all(batch))?;
            self.respond()?;
            self.records.store(batch)?;
            self.stored[0] += (batch.len() / RECORD_BYTES) as u64;
            batch.clear();
        }
        self.respond()
    }

    /// Acknowledges all records that two of the three processes have stored, with one write per client.
    fn respond(&mut self) -> Result<()> {
        let mut stored = self.stored;
        stored.sort_unstable();
        let mut responses: BTreeMap<usize, Vec<u8>> = BTreeMap::new();
        for (client, number) in self.waiting.drain(..(stored[1] - self.answered) as usize) {
            responses.entry(client).or_default().extend_from_slice(&number);
        }
        self.answered = stored[1];
        for (client, numbers) in responses {
            if let Some(client) = &mut self.clients[client] {
                client.write_all(&numbers)?;
            }
        }
        Ok(())
    }
}

/// The floor's client, which owns the three processes.
pub(crate) struct Floor {
    leader: TcpStream,
    requests: u64,
    processes: Vec<Child>,
    _directory: TempDir,
}

impl Floor {
    /// Starts the three processes on ports that the caller has reserved.
    pub(crate) fn start(ports: [u16; 3]) -> Result<Self> {
        let directory = TempDir::with_prefix("kvstore-floor-")?;
        let file = |name: &str| directory.path().join(name).display().to_string();
        let [leader, first, second] = ports.map(|port| port.to_string());
        let processes = vec![
            start_process(&["follower", &first, &file("first")])?,
            start_process(&["follower", &second, &file("second")])?,
            start_process(&["leader", &leader, &file("leader"), &first, &second])?,
        ];
        let leader = dial(ports[0])?;
        Ok(Self { leader, requests: 0, processes, _directory: directory })
    }

    /// Writes one record, and returns once it is on two of the three disks.
    pub(crate) fn write(&mut self) -> Result<()> {
        self.requests += 1;
        let mut record = [b'r'; RECORD_BYTES];
        record[..ACK_BYTES].copy_from_slice(&self.requests.to_le_bytes());
        self.leader.write_all(&record)?;
        let mut ack = [0; ACK_BYTES];
        self.leader.read_exact(&mut ack).context("no answer of the floor")?;
        ensure!(ack == record[..ACK_BYTES], "an answer to nothing");
        Ok(())
    }
}

impl Drop for Floor {
    /// Closes the connection, which makes the leader exit and then the followers.
    fn drop(&mut self) {
        let _ = self.leader.shutdown(Shutdown::Both);
        for process in &mut self.processes {
            let _ = process.wait();
        }
    }
}

/// Starts this program in another role and waits until it listens.
fn start_process(arguments: &[&str]) -> Result<Child> {
    let mut command = Command::new(std::env::current_exe()?);
    let mut process = command.args(arguments).stdout(Stdio::piped()).spawn()?;
    let stdout = process.stdout.take().context("a process without stdout")?;
    let mut line = String::new();
    BufReader::new(stdout).read_line(&mut line)?;
    ensure!(line == "listening\n", "the floor's {} did not start", arguments[0]);
    Ok(process)
}
