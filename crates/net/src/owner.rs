//! Finds out which Unix account owns the other end of a connection on loopback.
//!
//! Every process of a machine can connect to a loopback address, and TCP carries no credentials.
//! But both ends are sockets of one kernel, and Linux describes any socket whose addresses it is
//! given. Those of the other end mirror this end's, unless a NAT rule has rewritten them.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fmt, fs};

use rustix::process::geteuid;
use socket2::{SockAddr, SockRef, Socket};

use crate::is_exhausted;
use crate::netlink::{Addresses, Description, NETLINK_NETFILTER, NETLINK_SOCK_DIAG, Netlink};

/// The default of the id that Linux reports in place of one that a user namespace does not map.
const DEFAULT_OVERFLOW_UID: u32 = 65_534;

/// Why the other end of a connection does not count as this process's account or root.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UntrustedOwner {
    /// It belongs to the account with this id.
    Account(u32),
    /// It has this id, which also stands for every account that the user namespace does not map.
    Ambiguous(u32),
    /// It cannot be found, because a NAT rule has rewritten the connection's addresses.
    Translated,
    /// It is closed, and so has no owner.
    Closed,
    /// The lookup has failed.
    Unknown(ErrorKind),
}

impl UntrustedOwner {
    /// Returns the message that rejects the connection, and says how to remove the cause.
    /// `alternative` is a clause that says how the operator can allow the connection regardless.
    pub fn rejection(self, alternative: &str) -> String {
        let remedy = match self {
            Self::Account(_) => "Run both programs under one account",
            Self::Ambiguous(_) => "Run both programs under one account with another uid",
            Self::Translated => "Exempt loopback from that rule",
            Self::Closed | Self::Unknown(_) => "Connect again",
        };
        format!(
            "{self}, but only the server's account and root are allowed on loopback. {remedy}, or \
             {alternative}"
        )
    }
}

impl fmt::Display for UntrustedOwner {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Account(uid) => {
                write!(out, "the connection is another Unix account's (uid {uid})")
            }
            Self::Ambiguous(uid) => write!(
                out,
                "the connection has uid {uid}, which this user namespace also reports for every \
                 Unix account outside it"
            ),
            Self::Translated => write!(
                out,
                "a NAT rule, such as masquerade or redirect, hides the connection's Unix account"
            ),
            Self::Closed => write!(out, "the connection is closed, and has no Unix account"),
            Self::Unknown(error) => {
                write!(out, "the connection's Unix account is unknown ({error})")
            }
        }
    }
}

/// Compares the owners of connections with this process's account. Its netlink sockets stay open, so
/// that a lookup needs no free file descriptor.
#[derive(Debug)]
pub struct OwnerCheck {
    sockets: Netlink,
    /// Is `None` if the kernel has no netfilter.
    conntrack: Option<Netlink>,
    local_uid: u32,
    /// The id that stands for unmapped accounts, or `None` if the user namespace maps all of them.
    overflow_uid: Option<u32>,
}

impl OwnerCheck {
    /// Returns the check for the connections of a TCP `listener`, or `None` if it is not on
    /// loopback. Also returns `None` if the kernel cannot tell the owners, and warns of that once in
    /// each process.
    ///
    /// # Errors
    /// Fails with `PermissionDenied` if a sandbox denies netlink, which the operator can change.
    /// Also fails if the process is out of file descriptors or memory.
    pub fn for_listener(listener: &impl AsFd) -> io::Result<Option<Self>> {
        // A `Once` would block the child of a fork that happens during the warning.
        static HAS_WARNED: AtomicBool = AtomicBool::new(false);
        let address = canonical(SockRef::from(listener).local_addr())?;
        if !address.ip().is_loopback() {
            return Ok(None);
        }
        // Look up the listener itself, because a kernel may offer the socket but not the request.
        let unconnected = [address, SocketAddr::new(address.ip(), 0)];
        let probe = |check: Self| check.sockets.describe(unconnected).map(|_| check);
        match Self::open().and_then(probe) {
            Ok(check) => Ok(Some(check)),
            Err(error) if is_exhausted(&error) => Err(error),
            Err(_) if Netlink::is_denied() => Err(io::Error::new(
                ErrorKind::PermissionDenied,
                "a sandbox denies AF_NETLINK, which is needed to keep other Unix accounts out. \
                 Allow it, as in systemd's RestrictAddressFamilies=, or serve every account with \
                 --insecure",
            )),
            Err(error) => {
                if !HAS_WARNED.swap(true, Ordering::Relaxed) {
                    log::warn!(
                        "every Unix account can use {address}, because this system does not tell \
                         who owns a connection ({error}). Use TLS to keep them out"
                    );
                }
                Ok(None)
            }
        }
    }

    fn open() -> io::Result<Self> {
        let sockets = Netlink::open(NETLINK_SOCK_DIAG)?;
        let conntrack = match Netlink::open(NETLINK_NETFILTER) {
            Err(error) if is_exhausted(&error) => return Err(error),
            result => result.ok(),
        };
        let local_uid = geteuid().as_raw();
        Ok(Self { sockets, conntrack, local_uid, overflow_uid: overflow_uid()? })
    }

    /// Returns the owner of the other end of a TCP `connection`, unless that is this process's
    /// account or root. The other end of a dialled connection has an owner only once it is accepted.
    pub fn untrusted_owner(&self, connection: &impl AsFd) -> Option<UntrustedOwner> {
        let socket = SockRef::from(connection);
        match self.other_end(&socket).and_then(|addresses| self.sockets.describe(addresses)) {
            Ok(Description { is_listener: false, inode: 0, .. }) => Some(UntrustedOwner::Closed),
            Ok(Description { is_listener: false, uid, .. }) => self.judge(uid),
            // A connection that has been reset has no remote address.
            _ if socket.peer_addr().is_err() => Some(UntrustedOwner::Closed),
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Some(UntrustedOwner::Unknown(error.kind()))
            }
            // The connection is open, so its other end exists, but under other addresses.
            _ => Some(UntrustedOwner::Translated),
        }
    }

    /// Returns the addresses of the socket at the other end of `socket`. Fails with `NotFound` if
    /// the connection was redirected, and this process may not ask from where.
    fn other_end(&self, socket: &Socket) -> io::Result<Addresses> {
        let (local, remote) = (canonical(socket.local_addr())?, canonical(socket.peer_addr())?);
        // NAT applies only to tracked connections. Asking conntrack about any other could make the
        // kernel load that module.
        let Ok(dialled) = canonical(original_destination(socket, local.is_ipv4())) else {
            return Ok([remote, local]);
        };
        match self.conntrack.as_ref().map(|conntrack| conntrack.other_end([local, remote])) {
            Some(Ok(addresses)) => Ok(addresses),
            _ if dialled == local || dialled == remote => Ok([remote, local]),
            // `[remote, dialled]` would be a guess. A redirect also changes the source port if that
            // is taken, so those addresses may belong to the socket of another account.
            _ => Err(ErrorKind::NotFound.into()),
        }
    }

    fn judge(&self, uid: u32) -> Option<UntrustedOwner> {
        if Some(uid) == self.overflow_uid {
            return Some(UntrustedOwner::Ambiguous(uid));
        }
        (uid != self.local_uid && uid != 0).then_some(UntrustedOwner::Account(uid))
    }
}

/// Returns the address that was dialled before any NAT. Fails unless the connection is tracked.
#[cfg(target_os = "linux")]
fn original_destination(socket: &Socket, is_ipv4: bool) -> io::Result<SockAddr> {
    if is_ipv4 { socket.original_dst_v4() } else { socket.original_dst_v6() }
}

#[cfg(not(target_os = "linux"))]
fn original_destination(_: &Socket, _: bool) -> io::Result<SockAddr> {
    Err(ErrorKind::Unsupported.into())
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
    use std::io::Read;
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
                [dialled, accepted].each_ref().map(|end| check.untrusted_owner(end)),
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
            assert_eq!(check.untrusted_owner(&accepted), Some(UntrustedOwner::Closed));
        }
    }

    #[test]
    fn unmapped_id_is_untrusted_even_if_it_is_that_of_this_process() {
        let check = |overflow_uid| OwnerCheck {
            local_uid: DEFAULT_OVERFLOW_UID,
            overflow_uid,
            ..OwnerCheck::open().unwrap()
        };
        let ids = [0, 1000, DEFAULT_OVERFLOW_UID];
        let other = Some(UntrustedOwner::Account(1000));
        assert_eq!(ids.map(|uid| check(None).judge(uid)), [None, other, None]);
        assert_eq!(
            ids.map(|uid| check(Some(DEFAULT_OVERFLOW_UID)).judge(uid)),
            [None, other, Some(UntrustedOwner::Ambiguous(DEFAULT_OVERFLOW_UID))]
        );
    }
}
