//! A TCP proxy that passes on bytes without looking at them.

use std::io;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::thread::{self, JoinHandle};
use std::time::Duration;

/// A dial on loopback takes this long only if the listener's backlog is full.
const DIAL_TIMEOUT: Duration = Duration::from_secs(1);

/// A running proxy. Dropping it closes its listener and its connections, and ends its threads.
pub(super) struct Proxy {
    address: SocketAddr,
    state: Arc<Mutex<State>>,
    acceptor: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct State {
    is_closed: bool,
    dials: usize,
    /// The two sockets of each connection. They belong to the threads that copy between them.
    connections: Vec<Weak<[TcpStream; 2]>>,
}

impl Proxy {
    /// Listens on `address`, and connects each connection to `target`, or closes it if that fails.
    pub(super) fn open(address: SocketAddr, target: SocketAddr) -> io::Result<Self> {
        let listener = TcpListener::bind(address)?;
        let state = Arc::default();
        let shared = Arc::clone(&state);
        let acceptor = thread::spawn(move || accept(&listener, target, &shared));
        Ok(Self { address, state, acceptor: Some(acceptor) })
    }

    /// Returns how many connections the proxy has accepted.
    pub(super) fn dials(&self) -> usize {
        lock(&self.state).dials
    }

    /// Returns whether a connection to the target is open.
    pub(super) fn is_connected(&self) -> bool {
        lock(&self.state).connections.iter().any(|sockets| sockets.strong_count() > 0)
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        let mut state = lock(&self.state);
        state.is_closed = true;
        state.connections.iter().filter_map(Weak::upgrade).for_each(|sockets| shut_down(&sockets));
        drop(state);
        // Only a connection wakes a thread from `accept` on every system.
        _ = TcpStream::connect_timeout(&self.address, DIAL_TIMEOUT);
        _ = self.acceptor.take().map(JoinHandle::join);
    }
}

fn accept(listener: &TcpListener, target: SocketAddr, state: &Mutex<State>) {
    thread::scope(|scope| {
        for accepted in listener.incoming() {
            let mut state = lock(state);
            if state.is_closed {
                return;
            }
            state.dials += 1;
            let Ok(sockets) = accepted.and_then(|socket| pair(socket, target)) else { continue };
            state.connections.push(Arc::downgrade(&sockets));
            for (from, sockets) in [(0, Arc::clone(&sockets)), (1, sockets)] {
                scope.spawn(move || {
                    let (mut source, mut sink) = (&sockets[from], &sockets[1 - from]);
                    let copied = io::copy(&mut source, &mut sink);
                    if copied.and_then(|_| sink.shutdown(Shutdown::Write)).is_err() {
                        shut_down(&sockets);
                    }
                });
            }
        }
    });
}

fn pair(accepted: TcpStream, target: SocketAddr) -> io::Result<Arc<[TcpStream; 2]>> {
    let sockets = [accepted, TcpStream::connect_timeout(&target, DIAL_TIMEOUT)?];
    sockets.iter().try_for_each(|socket| socket.set_nodelay(true))?;
    Ok(Arc::new(sockets))
}

fn shut_down(sockets: &[TcpStream; 2]) {
    sockets.iter().for_each(|socket| _ = socket.shutdown(Shutdown::Both));
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().expect("no thread panics with this lock")
}
