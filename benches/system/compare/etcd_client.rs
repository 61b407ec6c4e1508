//! A blocking etcd client with the watch, transaction and lease calls that the benches need.
//!
//! The field numbers are those of etcd's `rpc.proto` and `kv.proto`.

use std::collections::VecDeque;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::driver::TIMEOUT;
use super::grpc::{Channel, Received};
use super::protobuf::{self, Message};

/// One connection to one etcd node. It waits for one call at a time, and makes no call while a watch is open.
/// Each watch has its own stream.
pub(crate) struct EtcdClient {
    stream: TcpStream,
    channel: Channel,
    /// The number of the current call or watch.
    call: u64,
    out: Vec<u8>,
    input: Vec<u8>,
    /// The messages of the current call or watch that have not been taken yet.
    responses: VecDeque<Vec<u8>>,
}

/// The result of a transaction that starts by reading the newest key of a range.
pub(crate) struct Newest {
    /// The key, or `None` if the range has none.
    pub(crate) key: Option<Vec<u8>>,
    /// The store revision after the transaction.
    pub(crate) revision: u64,
}

impl EtcdClient {
    pub(crate) fn connect(port: u16) -> Result<Self> {
        let stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let (mut channel, mut out) = (Channel::default(), Vec::new());
        channel.greet(&mut out);
        Ok(Self { stream, channel, call: 0, out, input: Vec::new(), responses: VecDeque::new() })
    }

    /// Makes a call fail when the node sends nothing for `timeout`.
    pub(crate) fn with_timeout(self, timeout: Duration) -> Result<Self> {
        self.stream.set_read_timeout(Some(timeout))?;
        Ok(self)
    }

    pub(crate) fn put(&mut self, key: &str, value: &[u8]) -> Result<()> {
        self.call("/etcdserverpb.KV/Put", &Message::default().bytes(1, key).bytes(2, value)).map(drop)
    }

    pub(crate) fn delete(&mut self, key: &str) -> Result<()> {
        self.call("/etcdserverpb.KV/DeleteRange", &Message::default().bytes(1, key)).map(drop)
    }

    /// Grants a lease, and returns its id.
    pub(crate) fn grant_lease(&mut self, ttl: Duration) -> Result<u64> {
        let request = Message::default().number(1, ttl.as_secs());
        protobuf::number(&self.call("/etcdserverpb.Lease/LeaseGrant", &request)?, 2)
    }

    /// Atomically reads the newest key under `name/`, and creates `key` with `lease`. Fails if `key` exists.
    pub(crate) fn enqueue(&mut self, name: &str, key: &str, lease: u64) -> Result<Newest> {
        let put = Message::default().bytes(2, Message::default().bytes(1, key).number(3, lease));
        self.txn(key, 0, [read_newest(name, 0), put])
    }

    /// Reads the newest key under `name/` that is older than `key`. Fails unless `key` still exists and was
    /// created at revision `created`.
    pub(crate) fn predecessor(&mut self, name: &str, key: &str, created: u64) -> Result<Newest> {
        self.txn(key, created, [read_newest(name, created - 1)])
    }

    /// Watches `key` from revision `from`, or from now if that is 0. Returns once the watch exists.
    pub(crate) fn watch(&mut self, key: &[u8], from: u64) -> Result<()> {
        let request = Message::default().bytes(1, Message::default().bytes(1, key).number(3, from));
        self.call += 1;
        self.channel.open(self.call, "/etcdserverpb.Watch/Watch", request.as_ref(), &mut self.out);
        ensure!(protobuf::number(&self.next_response()?, 3)? == 1, "etcd did not create the watch");
        Ok(())
    }

    /// Returns the number of watch events that have arrived since the last call. If no response is buffered,
    /// reads from the socket once, which blocks unless it is readable.
    pub(crate) fn take_events(&mut self) -> Result<u64> {
        if self.responses.is_empty() {
            self.receive()?;
        }
        let events = self.responses.drain(..).map(|response| {
            ensure!(protobuf::number(&response, 4)? == 0, "etcd cancelled the watch");
            protobuf::count(&response, 11)
        });
        events.sum()
    }

    /// Ends the newest watch. The cancellation is sent together with the next request.
    pub(crate) fn cancel_watch(&mut self) {
        self.channel.cancel(self.call, &mut self.out);
        self.responses.clear();
    }

    /// Runs `operations` if the create revision of `key` is `created`, and fails otherwise.
    fn txn(
        &mut self,
        key: &str,
        created: u64,
        operations: impl IntoIterator<Item = Message>,
    ) -> Result<Newest> {
        const TARGET_CREATE: u64 = 1;
        let compare = Message::default().number(2, TARGET_CREATE).bytes(3, key).number(5, created);
        let request = Message::default().bytes(1, compare);
        let request = operations.into_iter().fold(request, |request, operation| request.bytes(2, operation));
        let response = self.call("/etcdserverpb.KV/Txn", &request)?;
        ensure!(protobuf::number(&response, 2)? == 1, "the create revision of {key} is not {created}");
        // The path is `responses[0].response_range.kvs[0].key`.
        let key = Some(protobuf::bytes(&response, &[3, 1, 2, 1])?.to_vec()).filter(|key| !key.is_empty());
        Ok(Newest { key, revision: protobuf::number(protobuf::bytes(&response, &[1])?, 3)? })
    }

    fn call(&mut self, path: &str, request: &Message) -> Result<Vec<u8>> {
        self.call += 1;
        self.channel.call(self.call, path, request.as_ref(), &mut self.out);
        self.next_response().with_context(|| path.to_owned())
    }

    fn next_response(&mut self) -> Result<Vec<u8>> {
        self.flush()?;
        loop {
            match self.responses.pop_front() {
                Some(response) => return Ok(response),
                None => self.receive()?,
            }
        }
    }

    fn receive(&mut self) -> Result<()> {
        let mut buffer = [0; 16 << 10];
        let count = self.stream.read(&mut buffer).context("cannot read from etcd")?;
        ensure!(count > 0, "etcd closed the connection");
        self.input.extend_from_slice(&buffer[..count]);
        let taken = self.channel.take(&self.input, &mut self.out, |_, received| {
            if let Received::Message(message) = received {
                self.responses.push_back(message.to_vec());
            }
        })?;
        self.input.drain(..taken);
        self.flush()
    }

    fn flush(&mut self) -> Result<()> {
        self.stream.write_all(&self.out).context("cannot write to etcd")?;
        self.out.clear();
        Ok(())
    }
}

impl AsFd for EtcdClient {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}

/// Returns an operation that reads the newest key under `name/` that was created at or before revision
/// `max_created`. With 0, it considers all keys.
fn read_newest(name: &str, max_created: u64) -> Message {
    const ORDER_DESCEND: u64 = 2;
    const TARGET_CREATE: u64 = 2;
    // '0' is the character after '/'.
    let keys = Message::default().bytes(1, format!("{name}/")).bytes(2, format!("{name}0"));
    let range = keys.number(3, 1).number(5, ORDER_DESCEND).number(6, TARGET_CREATE).number(13, max_created);
    Message::default().bytes(1, range)
}
