//! The TCP proxy with which `kvstore demo --view` intercepts the frames between nodes.
//!
//! Each node advertises the address of its proxy. The proxy reads the first frame of a connection
//! to learn which node dialled. It then passes each frame to the proxy's owner as a [`Packet`], and
//! the owner decides whether and when to deliver it. The connections of clients and browsers are
//! relayed unchanged.
//!
//! Without TLS, frames are neither numbered nor signed, so a node does not notice a missing one.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::SyncSender;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use bytes::BytesMut;
use kvstore_core::wire::frame::{self, Frame, FrameKind};
use kvstore_core::wire::{MAX_HELLO_BYTES, MAX_PEER_FRAME_BYTES, Reader, Writer};
use kvstore_protocol::hello::{DialBack, PeerHello};

use super::place_of;

/// How long a delivery waits for a node whose socket buffer is full, such as a stopped one.
const WRITE_TIMEOUT: Duration = Duration::from_millis(100);

/// A frame, or the end of a connection, on its way from one node to another. Dropping it loses it.
pub struct Packet {
    /// The index of the sending node.
    pub from: usize,
    /// The index of the receiving node.
    pub to: usize,
    /// The frame, or `None` if the sender has closed the connection.
    pub frame: Option<Frame>,
    destination: Arc<TcpStream>,
}

impl Packet {
    /// Writes the frame to the receiving node. Closes the connection if there is no frame, or if
    /// the write fails.
    pub fn deliver(&self) {
        let is_written = self.frame.as_ref().is_some_and(|frame| {
            let mut out = Writer::new();
            frame::encode(frame.kind, &mut out, |out| out.put(&frame.payload));
            (&*self.destination).write_all(&out.into_bytes()).is_ok()
        });
        if !is_written {
            // Ignore errors: the connection may be closed already.
            _ = self.destination.shutdown(Shutdown::Both);
        }
    }
}

/// The listener through which others reach one node. Once it is dropped, its address refuses
/// connections like that of a dead node. Open connections stay open.
pub struct Proxy {
    address: String,
    should_stop: Arc<AtomicBool>,
    /// The thread that owns the listener.
    acceptor: Option<JoinHandle<()>>,
}

impl Proxy {
    /// Accepts connections on `address` for the node with the index `node`, which listens on
    /// `target`. Sends the traffic between that node and other nodes to `packets`.
    pub fn open(
        node: usize,
        address: String,
        target: String,
        packets: SyncSender<Packet>,
    ) -> io::Result<Self> {
        let listener = TcpListener::bind(&address)?;
        let should_stop = Arc::new(AtomicBool::new(false));
        let is_stopped = Arc::clone(&should_stop);
        let acceptor = thread::spawn(move || {
            for inbound in
                listener.incoming().take_while(|_| !is_stopped.load(Ordering::SeqCst)).flatten()
            {
                let (target, packets) = (target.clone(), packets.clone());
                // If the target refuses the connection, this closes the inbound one.
                thread::spawn(move || relay(inbound, node, &target, &packets));
            }
        });
        Ok(Self { address, should_stop, acceptor: Some(acceptor) })
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.should_stop.store(true, Ordering::SeqCst);
        // The thread blocks in `accept`, so it needs a connection to wake it.
        if TcpStream::connect(&self.address).is_ok() {
            _ = self.acceptor.take().map(JoinHandle::join);
        }
    }
}

/// Connects to `target`, and handles both directions until the connection ends.
fn relay(
    inbound: TcpStream,
    node: usize,
    target: &str,
    packets: &SyncSender<Packet>,
) -> io::Result<()> {
    let (dialler, first) = identify_dialler(&inbound);
    let (inbound, outbound) = (Arc::new(inbound), Arc::new(TcpStream::connect(target)?));
    inbound.set_nodelay(true)?;
    outbound.set_nodelay(true)?;
    let (requests, responses) = (first.chain(&*inbound), &*outbound);
    if dialler.is_some() {
        inbound.set_write_timeout(Some(WRITE_TIMEOUT))?;
        outbound.set_write_timeout(Some(WRITE_TIMEOUT))?;
    }
    thread::scope(|scope| {
        if let Some(dialler) = dialler {
            let outbound = &outbound;
            scope.spawn(move || intercept(requests, (dialler, node), outbound, packets));
            intercept(responses, (node, dialler), &inbound, packets);
        } else {
            scope.spawn(|| copy(requests, &outbound));
            copy(responses, &inbound);
        }
    });
    Ok(())
}

/// Sends a packet for each frame from `source`, and a last one when the connection ends.
fn intercept(
    mut source: impl Read,
    (from, to): (usize, usize),
    destination: &Arc<TcpStream>,
    packets: &SyncSender<Packet>,
) {
    let mut input = BytesMut::new();
    loop {
        let frame = read_frame(&mut source, &mut input);
        let is_last = frame.is_none();
        let packet = Packet { from, to, frame, destination: Arc::clone(destination) };
        if packets.send(packet).is_err() || is_last {
            return;
        }
    }
}

/// Returns the next frame, or `None` if the connection has ended or carries an invalid frame.
fn read_frame(source: &mut impl Read, input: &mut BytesMut) -> Option<Frame> {
    let mut buffer = [0; 4096];
    loop {
        if let Some(frame) = frame::cut(input, MAX_PEER_FRAME_BYTES).ok()? {
            return Some(frame);
        }
        match source.read(&mut buffer) {
            Ok(count @ 1..) => input.extend_from_slice(&buffer[..count]),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            _ => return None,
        }
    }
}

/// Copies one direction, and then shuts down `to`, which also ends the copy in the other direction.
fn copy(mut from: impl Read, mut to: &TcpStream) {
    // Ignore errors: the connection ends either way.
    _ = io::copy(&mut from, &mut to);
    _ = to.shutdown(Shutdown::Both);
}

/// Reads a connection's first frame. Returns the index of the dialling node, if it is a node, and
/// all bytes read.
pub fn identify_dialler(mut inbound: &TcpStream) -> (Option<usize>, Vec<u8>) {
    let mut read = Vec::new();
    let mut buffer = [0; 4096];
    while let Ok(count @ 1..) = inbound.read(&mut buffer) {
        read.extend_from_slice(&buffer[..count]);
        let Ok(frame) = frame::cut(&mut BytesMut::from(&read[..]), MAX_HELLO_BYTES) else { break };
        let Some(frame) = frame else { continue };
        let mut payload = Reader::new(frame.payload);
        let id = match frame.kind {
            FrameKind::PeerHello => PeerHello::decode(&mut payload).map(|hello| hello.node),
            FrameKind::DialBack => DialBack::decode(&mut payload).map(|dial_back| dial_back.node),
            _ => break,
        };
        return (id.ok().and_then(|id| place_of(id).ok()), read);
    }
    (None, read)
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;
    use std::sync::mpsc;

    use super::*;
    use crate::{Port, free_ports};

    #[test]
    fn proxy_refuses_connections_and_then_accepts_them_again() {
        let ports = free_ports(2).unwrap();
        let mut proxy = None;
        for refuses in [false, true, false, true] {
            // Retry, because a process that another test is spawning briefly holds a duplicate of
            // the listener.
            let has_switched = (0..1_000).any(|_| {
                drop(proxy.take());
                if !refuses {
                    let (packets, _) = mpsc::sync_channel(0);
                    proxy = Proxy::open(0, ports[0].address(), ports[1].address(), packets).ok();
                }
                thread::sleep(Duration::from_millis(5));
                let error = TcpStream::connect(ports[0].address()).err().map(|error| error.kind());
                error == refuses.then_some(ErrorKind::ConnectionRefused)
            });
            assert!(has_switched, "refuses: {refuses}");
            assert!(Port::claim(ports[0].number()).is_err(), "the port stays reserved");
        }
    }
}
