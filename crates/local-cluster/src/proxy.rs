//! The TCP proxy with which `kvstore demo --view` cuts a node off from the others.
//!
//! Each node advertises the address of its proxy. The proxy reads the first frame of a connection
//! to learn which node dialled. Clients and browsers are never cut off.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use bytes::BytesMut;
use kvstore_core::wire::frame::{self, FrameKind};
use kvstore_core::wire::{MAX_HELLO_BYTES, Reader};
use kvstore_protocol::hello::{DialBack, PeerHello};

use super::place_of;

/// How often a connection that is cut checks whether it may continue.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// The listener through which others reach one node. Once it is dropped, its address refuses
/// connections like that of a dead node. Open connections stay open.
pub struct Proxy {
    address: String,
    should_stop: Arc<AtomicBool>,
    /// The thread that owns the listener.
    acceptor: Option<JoinHandle<()>>,
}

impl Proxy {
    /// Relays each connection on `address` to `target`. While `is_cut` returns `true` for the index
    /// of the node that dialled, the data in both directions is held back.
    pub fn open(
        address: String,
        target: String,
        is_cut: impl Fn(usize) -> bool + Copy + Send + Sync + 'static,
    ) -> io::Result<Self> {
        let listener = TcpListener::bind(&address)?;
        let should_stop = Arc::new(AtomicBool::new(false));
        let is_stopped = Arc::clone(&should_stop);
        let acceptor = thread::spawn(move || {
            for inbound in
                listener.incoming().take_while(|_| !is_stopped.load(Ordering::SeqCst)).flatten()
            {
                let target = target.clone();
                // If the target refuses the connection, this closes the inbound one.
                thread::spawn(move || relay(&inbound, &target, is_cut));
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

/// Connects to `target`, and copies data in both directions until either side closes.
fn relay(
    inbound: &TcpStream,
    target: &str,
    is_cut: impl Fn(usize) -> bool + Sync,
) -> io::Result<()> {
    let (dialler, first) = identify_dialler(inbound);
    let wait_until_healed = || {
        while dialler.is_some_and(&is_cut) {
            thread::sleep(CHECK_INTERVAL);
        }
    };
    wait_until_healed();
    let outbound = TcpStream::connect(target)?;
    inbound.set_nodelay(true)?;
    outbound.set_nodelay(true)?;
    thread::scope(|scope| {
        scope.spawn(|| copy(&outbound, inbound, wait_until_healed));
        copy(first.chain(inbound), &outbound, wait_until_healed);
    });
    Ok(())
}

/// Copies one direction, and then shuts down `to`, which also ends the copy in the other direction.
fn copy(mut from: impl Read, mut to: &TcpStream, wait_until_healed: impl Fn()) {
    let mut buffer = [0; 4096];
    loop {
        let count = from.read(&mut buffer).unwrap_or(0);
        wait_until_healed();
        if count == 0 || to.write_all(&buffer[..count]).is_err() {
            break;
        }
    }
    // Ignore errors: the connection may be closed already.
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
                    proxy = Proxy::open(ports[0].address(), ports[1].address(), |_| false).ok();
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
