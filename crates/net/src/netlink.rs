//! Asks Linux about one socket or one tracked connection: see `netlink(7)` and `sock_diag(7)`.
//!
//! Each request is a lookup in a hash table, which the kernel completes before `send` returns.

use std::io::{self, ErrorKind, Read};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Mutex, PoisonError};

use socket2::{Domain, Protocol, Socket, Type};

// These numbers are part of Linux's ABI, and are the same on all architectures.
pub(crate) const NETLINK_SOCK_DIAG: i32 = 4;
pub(crate) const NETLINK_NETFILTER: i32 = 12;
const NETLINK_ROUTE: i32 = 0;
const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
const AF_NETLINK: i32 = 16;
const IPPROTO_TCP: u8 = 6;
const TCP_LISTEN: u8 = 10;
const LOOPBACK_INTERFACE: u32 = 1;
const NLM_F_REQUEST: u16 = 1;
const NLMSG_ERROR: u16 = 2;
const NLA_F_NESTED: u16 = 0x8000;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
/// `IPCTNL_MSG_CT_GET` in the subsystem `NFNL_SUBSYS_CTNETLINK`.
const CONNTRACK_GET: u16 = 0x101;
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
const CTA_PROTO_NUM: u16 = 1;
// Each pair has the attribute of the source, and then that of the destination.
const CTA_IP_V4: [u16; 2] = [1, 2];
const CTA_IP_V6: [u16; 2] = [3, 4];
const CTA_PROTO_PORT: [u16; 2] = [2, 3];

/// The size of an `nlmsghdr`.
const HEADER_BYTES: usize = 16;
/// How much of a response is read. The rest has only attributes that are not needed.
const RESPONSE_BYTES: usize = 256;

/// The local and the remote address of a TCP socket, in that order.
pub(crate) type Addresses = [SocketAddr; 2];

/// What the kernel reports about a socket.
pub(crate) struct Description {
    pub(crate) is_listener: bool,
    pub(crate) uid: u32,
    /// Is 0 if no process has the socket open. `uid` may then be 0 too, which does not mean root.
    pub(crate) inode: u32,
}

/// A netlink socket.
#[derive(Debug)]
pub(crate) struct Netlink(Mutex<Socket>);

impl Netlink {
    pub(crate) fn open(protocol: i32) -> io::Result<Self> {
        if !cfg!(target_os = "linux") {
            return Err(ErrorKind::Unsupported.into());
        }
        let protocol = Protocol::from(protocol);
        let socket = Socket::new(Domain::from(AF_NETLINK), Type::DGRAM, Some(protocol))?;
        socket.set_nonblocking(true)?;
        Ok(Self(Mutex::new(socket)))
    }

    /// Returns whether a sandbox denies netlink altogether. Every Linux has `NETLINK_ROUTE`, and so
    /// has gVisor, which lacks the other protocols.
    pub(crate) fn is_denied() -> bool {
        cfg!(target_os = "linux") && Self::open(NETLINK_ROUTE).is_err()
    }

    /// Describes the TCP socket that has these addresses, or else a listener at the first of them.
    /// This needs the protocol [`NETLINK_SOCK_DIAG`].
    pub(crate) fn describe(&self, [local, remote]: Addresses) -> io::Result<Description> {
        let octets = |address: SocketAddr| match address.ip() {
            IpAddr::V4(ip) => (u128::from(ip.to_bits()) << 96).to_be_bytes(),
            IpAddr::V6(ip) => ip.octets(),
        };
        // The request is an `inet_diag_req_v2`, and the response an `inet_diag_msg`.
        let fields: [&[u8]; 8] = [
            &[family(local), IPPROTO_TCP, 0, 0],
            &[0xff; 4], // The socket may be in any state.
            &local.port().to_be_bytes(),
            &remote.port().to_be_bytes(),
            &octets(local),
            &octets(remote),
            // This finds a socket whether or not it is bound to the interface.
            &LOOPBACK_INTERFACE.to_ne_bytes(),
            &[0xff; 8], // The socket may have any cookie.
        ];
        let response = self.ask(SOCK_DIAG_BY_FAMILY, &fields.concat())?;
        let (uid, inode) = (word(&response, 64)?, word(&response, 68)?);
        Ok(Description { is_listener: response[1] == TCP_LISTEN, uid, inode })
    }

    /// Returns the addresses that the other end of a tracked TCP connection has, given those of
    /// `this_end`. This needs the protocol [`NETLINK_NETFILTER`], and `CAP_NET_ADMIN`.
    pub(crate) fn other_end(&self, this_end: Addresses) -> io::Result<Addresses> {
        let ip_kinds = if this_end[0].is_ipv4() { CTA_IP_V4 } else { CTA_IP_V6 };
        let (mut ips, mut ports) = (Vec::<u8>::new(), attribute(CTA_PROTO_NUM, &[IPPROTO_TCP]));
        for (side, address) in this_end.iter().enumerate() {
            ips.extend(match address.ip() {
                IpAddr::V4(ip) => attribute(ip_kinds[side], &ip.octets()),
                IpAddr::V6(ip) => attribute(ip_kinds[side], &ip.octets()),
            });
            ports.extend(attribute(CTA_PROTO_PORT[side], &address.port().to_be_bytes()));
        }
        let mut tuple = attribute(CTA_TUPLE_IP | NLA_F_NESTED, &ips);
        tuple.extend(attribute(CTA_TUPLE_PROTO | NLA_F_NESTED, &ports));
        // Both messages start with an `nfgenmsg` of 4 bytes. The kernel finds the connection by
        // either of its two tuples, whichever one the request names.
        let mut request = vec![family(this_end[0]), 0, 0, 0];
        request.extend(attribute(CTA_TUPLE_ORIG | NLA_F_NESTED, &tuple));
        let response = self.ask(CONNTRACK_GET, &request)?;
        let read = |direction: u16| -> Option<Addresses> {
            let tuple = find(response.get(4..)?, direction)?;
            Some([address_in(tuple, ip_kinds, 0)?, address_in(tuple, ip_kinds, 1)?])
        };
        match (read(CTA_TUPLE_ORIG), read(CTA_TUPLE_REPLY)) {
            (Some(dialling), Some(accepting)) if dialling == this_end => Ok(accepting),
            (Some(dialling), Some(accepting)) if accepting == this_end => Ok(dialling),
            _ => Err(ErrorKind::InvalidData.into()),
        }
    }

    /// Sends a request, and returns the response without its header.
    fn ask(&self, kind: u16, request: &[u8]) -> io::Result<Vec<u8>> {
        let fields: [&[u8]; 5] = [
            &((HEADER_BYTES + request.len()) as u32).to_ne_bytes(),
            &kind.to_ne_bytes(),
            &NLM_F_REQUEST.to_ne_bytes(),
            &[0; 8], // The sequence number and the sender.
            request,
        ];
        let mut response = [0_u8; RESPONSE_BYTES];
        let mut socket = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        socket.send(&fields.concat())?;
        let length = socket.read(&mut response)?;
        let body = response.get(HEADER_BYTES..length).ok_or(ErrorKind::InvalidData)?;
        if response[4..6] == NLMSG_ERROR.to_ne_bytes() {
            // An `nlmsgerr` starts with the negated error number.
            return Err(io::Error::from_raw_os_error(-word(body, 0)?.cast_signed()));
        }
        Ok(body.to_vec())
    }
}

fn family(address: SocketAddr) -> u8 {
    if address.is_ipv4() { AF_INET } else { AF_INET6 }
}

/// Reads the 32-bit number at `offset`.
fn word(bytes: &[u8], offset: usize) -> io::Result<u32> {
    let word = bytes.get(offset..).and_then(|rest| rest.first_chunk::<4>());
    Ok(u32::from_ne_bytes(*word.ok_or(ErrorKind::InvalidData)?))
}

/// Encodes an attribute: its length, its kind, its value, and padding to a multiple of 4 bytes.
fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = 4 + value.len();
    let mut bytes = [(length as u16).to_ne_bytes(), kind.to_ne_bytes()].concat();
    bytes.extend_from_slice(value);
    bytes.resize(length.next_multiple_of(4), 0);
    bytes
}

/// Returns the value of the first of `attributes` that is of this `kind`.
fn find(mut attributes: &[u8], kind: u16) -> Option<&[u8]> {
    loop {
        let header = attributes.first_chunk::<4>()?;
        let length = usize::from(u16::from_ne_bytes([header[0], header[1]]));
        let value = attributes.get(4..length)?;
        if (u16::from_ne_bytes([header[2], header[3]]) & !NLA_F_NESTED) == kind {
            return Some(value);
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
}

/// Returns the source of a tracked connection's `tuple` if `side` is 0, or its destination if 1.
fn address_in(tuple: &[u8], ip_kinds: [u16; 2], side: usize) -> Option<SocketAddr> {
    let octets = find(find(tuple, CTA_TUPLE_IP)?, ip_kinds[side])?;
    let ip = match <[u8; 4]>::try_from(octets) {
        Ok(v4) => IpAddr::from(v4),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(octets).ok()?),
    };
    let port = find(find(tuple, CTA_TUPLE_PROTO)?, CTA_PROTO_PORT[side])?;
    Some(SocketAddr::new(ip, u16::from_be_bytes(*port.first_chunk::<2>()?)))
}
