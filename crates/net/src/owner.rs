//! Finds out which Unix account owns the other end of a connection on loopback.
//!
//! Every process of a machine can connect to a loopback address, and TCP carries no credentials.
//! But both ends are sockets of one kernel, and Linux describes any socket on request: see
//! `sock_diag(7)`. A request for one pair of addresses is a lookup in a hash table, which the kernel
//! completes before the request's `send` returns.

use std::io::{self, ErrorKind, Read};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;
use std::sync::{Mutex, Once, PoisonError};
use std::{fmt, fs};

use rustix::process::geteuid;
use socket2::{Domain, Protocol, SockAddr, SockRef, Socket, Type};

use crate::is_exhausted;

// These numbers are part of Linux's ABI, and are the same on all architectures.
const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
const AF_NETLINK: i32 = 16;
const NETLINK_SOCK_DIAG: i32 = 4;
const NLM_F_REQUEST: u16 = 1;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const IPPROTO_TCP: u8 = 6;
const TCP_LISTEN: u8 = 10;
const LOOPBACK_INTERFACE: u32 = 1;
/// The size of an `nlmsghdr` and an `inet_diag_req_v2`.
const REQUEST_BYTES: u32 = 72;
/// The size of an `nlmsghdr` and an `inet_diag_msg`. The attributes that follow are not read.
const RESPONSE_BYTES: usize = 88;
/// The default of the id that Linux reports in place of one that a user namespace does not map.
const DEFAULT_OVERFLOW_UID: u32 = 65_534;

/// Why the other end of a connection does not count as this process's account or root.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForeignOwner {
    /// It belongs to the account with this id.
    Account(u32),
    /// It has the id that stands for every account which this user namespace does not map.
    Unmapped,
    /// It is closed, and so has no owner.
    Closed,
    /// The lookup has failed.
    Unknown(ErrorKind),
}

impl ForeignOwner {
    /// Returns the message that rejects the connection. `remedy` says how else the operator can
    /// allow it.
    pub fn rejection(self, remedy: &str) -> String {
        format!("{self}, but only the server's account and root are allowed on loopback. {remedy}")
    }
}

impl fmt::Display for ForeignOwner {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Account(uid) => {
                write!(out, "the connection is another Unix account's (uid {uid})")
            }
            Self::Unmapped => {
                write!(out, "the connection's Unix account may be outside the user namespace")
            }
            Self::Closed => write!(out, "the connection is closed, and has no Unix account"),
            Self::Unknown(error) => {
                write!(out, "the connection's Unix account is unknown ({error})")
            }
        }
    }
}

/// Compares the owners of connections with this process's account.
#[derive(Debug)]
pub struct OwnerCheck {
    /// The netlink socket. It stays open, so that a lookup needs no free file descriptor.
    kernel: Mutex<Socket>,
    local_uid: u32,
    /// The id that stands for unmapped accounts, or `None` if the user namespace maps all of them.
    overflow_uid: Option<u32>,
}

/// What the kernel reports about a socket.
struct Description {
    state: u8,
    uid: u32,
    /// Is 0 if no process has the socket open. `uid` may then be 0 too, which does not mean root.
    inode: u32,
}

impl OwnerCheck {
    /// Returns the check for the connections of a TCP `listener`, or `None` if it is not on
    /// loopback. Also returns `None` if the kernel cannot tell the owners, and warns of that once in
    /// each process.
    ///
    /// # Errors
    /// Fails if the process is out of file descriptors or memory.
    pub fn for_listener(listener: &impl AsFd) -> io::Result<Option<Self>> {
        static WARNING: Once = Once::new();
        let address = canonical(SockRef::from(listener).local_addr())?;
        if !address.ip().is_loopback() {
            return Ok(None);
        }
        // Look up the listener itself, because a sandbox may allow the socket but not the request.
        let probe =
            |check: Self| check.look_up(address, SocketAddr::new(address.ip(), 0)).map(|_| check);
        match Self::open().and_then(probe) {
            Ok(check) => Ok(Some(check)),
            Err(error) if is_exhausted(&error) => Err(error),
            Err(error) => {
                WARNING.call_once(|| {
                    log::warn!(
                        "every Unix account can use {address}, because this system does not tell \
                         who owns a connection ({error}). Use TLS, or allow AF_NETLINK on Linux"
                    );
                });
                Ok(None)
            }
        }
    }

    fn open() -> io::Result<Self> {
        if !cfg!(target_os = "linux") {
            return Err(ErrorKind::Unsupported.into());
        }
        let protocol = Protocol::from(NETLINK_SOCK_DIAG);
        let kernel = Socket::new(Domain::from(AF_NETLINK), Type::DGRAM, Some(protocol))?;
        kernel.set_nonblocking(true)?;
        let local_uid = geteuid().as_raw();
        Ok(Self { kernel: Mutex::new(kernel), local_uid, overflow_uid: overflow_uid()? })
    }

    /// Returns the owner of the other end of a TCP `connection`, unless that is this process's
    /// account or root. The other end of a dialled connection has an owner only once it is accepted.
    pub fn foreign_owner(&self, connection: &impl AsFd) -> Option<ForeignOwner> {
        let socket = SockRef::from(connection);
        let found = canonical(socket.peer_addr())
            .and_then(|remote| self.look_up(remote, canonical(socket.local_addr())?));
        match found {
            // If no connection has the addresses, Linux describes a listener at the first of them.
            Ok(Description { state: TCP_LISTEN, .. }) => {
                Some(ForeignOwner::Unknown(ErrorKind::NotFound))
            }
            Ok(Description { inode: 0, .. }) => Some(ForeignOwner::Closed),
            Ok(Description { uid, .. }) => self.judge(uid),
            // A connection that has been reset has no remote address.
            Err(_) if socket.peer_addr().is_err() => Some(ForeignOwner::Closed),
            Err(error) => Some(ForeignOwner::Unknown(error.kind())),
        }
    }

    fn judge(&self, uid: u32) -> Option<ForeignOwner> {
        if Some(uid) == self.overflow_uid {
            return Some(ForeignOwner::Unmapped);
        }
        (uid != self.local_uid && uid != 0).then_some(ForeignOwner::Account(uid))
    }

    /// Describes the TCP socket that is bound to `source` and connected to `destination`.
    fn look_up(&self, source: SocketAddr, destination: SocketAddr) -> io::Result<Description> {
        let mut response = [0; RESPONSE_BYTES];
        let mut kernel = self.kernel.lock().unwrap_or_else(PoisonError::into_inner);
        kernel.send(&request(source, destination))?;
        let length = kernel.read(&mut response)?;
        let word = |offset: usize| response.as_chunks::<4>().0[offset / 4];
        if response[4..6] != SOCK_DIAG_BY_FAMILY.to_ne_bytes() {
            // The only other response is an `nlmsgerr`, which starts with the negated error number.
            return Err(io::Error::from_raw_os_error(-i32::from_ne_bytes(word(16))));
        }
        if length < RESPONSE_BYTES {
            return Err(ErrorKind::InvalidData.into());
        }
        let [uid, inode] = [80, 84].map(|offset| u32::from_ne_bytes(word(offset)));
        Ok(Description { state: response[17], uid, inode })
    }
}

/// Encodes the request for one socket.
fn request(source: SocketAddr, destination: SocketAddr) -> Vec<u8> {
    let octets = |address: SocketAddr| match address.ip() {
        IpAddr::V4(ip) => (u128::from(ip.to_bits()) << 96).to_be_bytes(),
        IpAddr::V6(ip) => ip.octets(),
    };
    let fields: [&[u8]; 12] = [
        &REQUEST_BYTES.to_ne_bytes(),
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &NLM_F_REQUEST.to_ne_bytes(),
        &[0; 8], // The sequence number and the sender.
        &[if source.is_ipv4() { AF_INET } else { AF_INET6 }, IPPROTO_TCP, 0, 0],
        &[0xff; 4], // The socket may be in any state.
        &source.port().to_be_bytes(),
        &destination.port().to_be_bytes(),
        &octets(source),
        &octets(destination),
        // This finds a socket whether or not it is bound to the interface.
        &LOOPBACK_INTERFACE.to_ne_bytes(),
        &[0xff; 8], // The socket may have any cookie.
    ];
    fields.concat()
}

/// Returns a socket's address, with an IPv4-mapped one as IPv4.
fn canonical(address: io::Result<SockAddr>) -> io::Result<SocketAddr> {
    let address = address?.as_socket().ok_or(ErrorKind::InvalidInput)?;
    Ok(SocketAddr::new(address.ip().to_canonical(), address.port()))
}

/// Returns the id that stands for unmapped accounts, or `None` if the user namespace maps all of
/// them. The id is then that of an ordinary account, usually `nobody`.
fn overflow_uid() -> io::Result<Option<u32>> {
    // A file may be missing, but a lack of descriptors says nothing about the namespace.
    let read = |path| match fs::read_to_string(path) {
        Err(error) if is_exhausted(&error) => Err(error),
        result => Ok(result.ok()),
    };
    // A kernel without user namespaces has no such file.
    let Some(map) = read("/proc/self/uid_map")? else { return Ok(None) };
    let counts = map.lines().filter_map(|line| line.split_whitespace().nth(2)?.parse::<u64>().ok());
    if counts.sum::<u64>() >= u32::MAX.into() {
        return Ok(None);
    }
    let text = read("/proc/sys/kernel/overflowuid")?.unwrap_or_default();
    Ok(Some(text.trim().parse().unwrap_or(DEFAULT_OVERFLOW_UID)))
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::net::{TcpListener, TcpStream};
    use std::time::Duration;

    use super::*;

    fn listen(host: &str) -> TcpListener {
        (15_000..30_000).find_map(|port| TcpListener::bind((host, port)).ok()).expect("a free port")
    }

    /// Returns the check of a listener on 127.0.0.1, and the dialled and the accepted end of a
    /// connection to it. The caller dials `host`.
    fn connect(host: &str) -> (OwnerCheck, TcpStream, TcpStream) {
        let listener = listen("127.0.0.1");
        let check = OwnerCheck::for_listener(&listener).unwrap().expect("Linux tells the owners");
        let dialled = TcpStream::connect((host, listener.local_addr().unwrap().port())).unwrap();
        (check, dialled, listener.accept().unwrap().0)
    }

    #[test]
    fn both_ends_of_a_local_connection_belong_to_this_account() {
        for host in ["127.0.0.1", "::ffff:127.0.0.1"] {
            let (check, dialled, accepted) = connect(host);
            dialled.shutdown(std::net::Shutdown::Write).unwrap();
            assert_eq!(
                [dialled, accepted].each_ref().map(|end| check.foreign_owner(end)),
                [None; 2]
            );
        }
    }

    #[test]
    fn closed_or_reset_socket_does_not_pass_for_roots() {
        for linger in [None, Some(Duration::ZERO)] {
            let (check, dialled, mut accepted) = connect("127.0.0.1");
            SockRef::from(&dialled).set_linger(linger).unwrap();
            drop(dialled);
            assert_eq!(accepted.read(&mut [0]).unwrap_or(0), 0);
            assert_eq!(check.foreign_owner(&accepted), Some(ForeignOwner::Closed));
        }
    }

    #[test]
    fn unmapped_id_is_foreign_even_if_it_is_that_of_this_process() {
        let check = |overflow_uid| OwnerCheck {
            local_uid: DEFAULT_OVERFLOW_UID,
            overflow_uid,
            ..OwnerCheck::open().unwrap()
        };
        let ids = [0, 1000, DEFAULT_OVERFLOW_UID];
        let other = Some(ForeignOwner::Account(1000));
        assert_eq!(ids.map(|uid| check(None).judge(uid)), [None, other, None]);
        assert_eq!(
            ids.map(|uid| check(Some(DEFAULT_OVERFLOW_UID)).judge(uid)),
            [None, other, Some(ForeignOwner::Unmapped)]
        );
    }
}
