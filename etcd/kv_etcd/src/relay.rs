//! Relays the gateway's connections to another node while the local node cannot get a link to its
//! peers.
//!
//! That happens if this node has a new address and its old one does not respond. The other nodes
//! cannot tell it from a clone, so they serve it only as a [`Guest`], which is a client. That is
//! enough for every call, including the `member update` that gives the node its links.
//!
//! One thread chooses the *host*, the other node that serves this one's calls. Each of the
//! gateway's connections has a further thread, which copies bytes between it and the host.

use std::io::{self, ErrorKind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Error, Result, anyhow, ensure};
use kvstore::unstable::{Guest, NodeHandle};
use kvstore_net::{PipeSocket, Socket, Stream, TcpSocket, readiness};
use kvstore_protocol::hello::{ClientHello, DialNumber, PeerHello, Proof};
use kvstore_tls::{Credential, Tls};
use kvstore_wire::Reader;
use kvstore_wire::entry::{MemberRecord, MemberRole};
use kvstore_wire::frame::{self, FrameKind};
use mio::{Events, Poll, Token};

use crate::peer_port::{self, REMOTE, receive};

/// The pause between two checks of the host and of this member's recorded addresses.
const PERIOD: Duration = Duration::from_millis(250);
/// The time that another process has for each of its steps in the handshake.
const TIMEOUT: Duration = Duration::from_secs(1);
/// A connection is not read while its counterpart has this many unsent bytes.
const BACKLOG_BYTES: usize = 256 << 10;
const GATEWAY: Token = Token(1);

/// Connects the gateway to the local node, or else to a host. Clones share their state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Relay {
    pub(crate) node: NodeHandle,
    tls: Option<Credential>,
    /// The current host, or `None` while the local node serves the gateway.
    host: Arc<Mutex<Option<MemberRecord>>>,
}

impl Relay {
    /// Creates a relay without a host. `tls` is the credential for connections to other members.
    pub(crate) fn new(node: NodeHandle, tls: Option<Credential>) -> Self {
        Self { node, tls, host: Arc::default() }
    }

    /// Returns whether another member serves the gateway.
    pub(crate) fn is_active(&self) -> bool {
        self.host().is_some()
    }

    /// Opens a connection for the gateway. It is closed when the host changes.
    pub(crate) fn connect(&self) -> io::Result<PipeSocket> {
        // Hold the lock while connecting. Otherwise a host could be chosen meanwhile, and this
        // connection to the local node would escape being closed.
        let current = self.host();
        let Some(host) = current.clone() else { return self.node.connect() };
        let (gateway_end, relay_end) = PipeSocket::pair()?;
        let relay = self.clone();
        thread::Builder::new().name("relay".to_owned()).spawn(move || {
            if let Err(error) = relay.serve(relay_end, &host) {
                log::debug!("a relayed connection to {} has ended: {error:#}", host.address);
            }
        })?;
        Ok(gateway_end)
    }

    /// Keeps choosing a host whenever the node needs one. Returns only if this process turns out to
    /// be a clone, with the error that it must exit with.
    pub(crate) fn run(&self) -> Error {
        loop {
            thread::sleep(PERIOD);
            let Some(guest) = self.node.guest() else {
                self.set_host(None);
                continue;
            };
            if let Some(address) = self.find_original(&guest) {
                return anyhow!(
                    "this member is already running at {address}, so this process has a copy of \
                     its data directory. To move the member, stop it there and copy the directory \
                     again"
                );
            }
            self.set_host(self.find_host(&guest));
        }
    }

    /// Looks for the original of which this process is a clone. Returns a recorded address of this
    /// member at which another process proves that it has this node's key. Returns `None` if there
    /// is none, or if this process is itself at a recorded address.
    fn find_original<'a>(&self, guest: &'a Guest) -> Option<&'a str> {
        let record = guest.configuration.record(guest.hello.node)?;
        record.addresses().filter(|_| guest.hello.has_moved).find(|address| {
            Dial::open(guest, address, self.tls.as_ref()).is_ok_and(|Dial { challenge, .. }| {
                // A clone that was started with `--force-new-cluster` has the key too, but it is
                // another member, and does not count.
                challenge.key == guest.key.public()
                    && challenge.acceptor.member == guest.hello.member()
                    && challenge.acceptor != guest.hello.process()
            })
        })
    }

    /// Returns a voter that accepts `guest` now, and prefers the current host.
    fn find_host(&self, guest: &Guest) -> Option<MemberRecord> {
        let current = self.host().clone();
        let others = guest.configuration.records().iter().filter(|record| {
            record.id != guest.hello.node
                && record.role == MemberRole::Voter
                && Some(*record) != current.as_ref()
        });
        let accepts = |host: &&MemberRecord| {
            let greeting = self.dial(guest, host).and_then(|mut dial| {
                // Send a client's hello to learn whether the host has accepted this node as a
                // guest. It does not respond to the proof itself.
                frame::encode(FrameKind::ClientHello, dial.stream.output(), |out| {
                    ClientHello::CURRENT.encode(out)
                });
                receive(&mut dial.poll, &mut dial.stream, FrameKind::ServerHello, TIMEOUT)
            });
            greeting
                .inspect_err(|why| log::debug!("cannot relay to {}: {why}", host.address))
                .is_ok()
        };
        current.iter().chain(others).find(accepts).cloned()
    }

    fn set_host(&self, host: Option<MemberRecord>) {
        let mut current = self.host();
        if *current == host {
            return;
        }
        if let Some(host) = &host {
            log::warn!(
                "relaying calls to the member at {}, because the cluster does not know this \
                 member's peer URL. This member has no vote until you run `etcdctl member update`",
                host.address
            );
            self.node.close_connections();
        } else {
            log::info!("no longer relaying calls to another member");
        }
        *current = host;
    }

    /// Connects to `host`, verifies its key, and queues the proof that makes this member its guest.
    fn dial(&self, guest: &Guest, host: &MemberRecord) -> Result<Dial> {
        let mut result = Err(anyhow!("the member has no address"));
        for address in host.addresses() {
            result = result.or_else(|_| {
                let mut dial = Dial::open(guest, address, self.tls.as_ref())?;
                ensure!(host.key == Some(dial.challenge.key), "the process there has another key");
                frame::encode(FrameKind::GuestProof, dial.stream.output(), |out| {
                    dial.response.encode(out)
                });
                Ok(dial)
            });
        }
        result
    }

    /// Copies bytes between the gateway's `pipe` and `host`, until either closes its connection or
    /// the host changes.
    fn serve(&self, pipe: PipeSocket, host: &MemberRecord) -> Result<()> {
        let guest = self.node.guest().context("the node needs no host")?;
        let Dial { mut poll, stream: mut remote, .. } = self.dial(&guest, host)?;
        let mut gateway = Stream::connected(pipe.register(poll.registry(), GATEWAY)?);
        let mut events = Events::with_capacity(4);
        let mut buffer = vec![0; 64 << 10];
        loop {
            take_input(&mut gateway, &mut remote, &mut buffer)?;
            take_input(&mut remote, &mut gateway, &mut buffer)?;
            // Check the host before sending. Once there is no host, the gateway publishes this
            // member's URLs, and that request must not reach the former host.
            if self.host().as_ref() != Some(host) {
                return Ok(());
            }
            remote.flush()?;
            gateway.flush()?;
            let has_input = may_read(&gateway, &remote) || may_read(&remote, &gateway);
            wait(&mut poll, &mut events, if has_input { Duration::ZERO } else { PERIOD })?;
            for event in &events {
                match event.token() {
                    REMOTE => remote.on_event(readiness(event)),
                    _ => gateway.on_event(readiness(event)),
                }
            }
        }
    }

    fn host(&self) -> MutexGuard<'_, Option<MemberRecord>> {
        self.host.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A connection to a peer port whose process has proven a key.
struct Dial {
    poll: Poll,
    stream: Stream<TcpSocket>,
    /// The other process's proof, whose signature is valid.
    challenge: Proof,
    /// This member's proof, which has not been sent.
    response: Proof,
}

impl Dial {
    /// Tries each IP address of `address` until one responds to the hello of `guest`.
    fn open(guest: &Guest, address: &str, tls: Option<&Credential>) -> Result<Self> {
        peer_port::dial(address, tls, |mut poll, mut stream| {
            let hello = PeerHello { dial: DialNumber(rand::random()), ..guest.hello.clone() };
            frame::encode(FrameKind::PeerHello, stream.output(), |out| hello.encode(out));
            let payload = receive(&mut poll, &mut stream, FrameKind::Proof, TIMEOUT)?;
            let challenge = Proof::decode(&mut Reader::new(payload))?;
            let binding = stream.tls().and_then(Tls::channel_binding);
            let response = guest.key.respond_as_guest(&hello, &challenge, binding)?;
            Ok(Self { poll, stream, challenge, response })
        })
    }
}

/// Waits up to `timeout` for events. A signal only ends the wait early.
fn wait(poll: &mut Poll, events: &mut Events, timeout: Duration) -> io::Result<()> {
    events.clear();
    match poll.poll(events, Some(timeout)) {
        Err(error) if error.kind() == ErrorKind::Interrupted => Ok(()),
        result => result,
    }
}

fn may_read(from: &Stream<impl Socket>, to: &Stream<impl Socket>) -> bool {
    from.is_readable() && to.unsent() < BACKLOG_BYTES
}

/// Reads once from `from`, and queues its input for `to`.
fn take_input(
    from: &mut Stream<impl Socket>,
    to: &mut Stream<impl Socket>,
    buffer: &mut [u8],
) -> io::Result<()> {
    if may_read(from, to) {
        from.read(buffer)?;
    }
    to.output().put(&from.input);
    from.input.clear();
    Ok(())
}
