//! Protocol-independent connection handling.
//!
//! `Connections` owns every socket of a node, the queues of sockets with input or output, the
//! timers, and the [`Limits`] on open connections. `Handshakes` spreads the cost of TLS handshakes
//! over several turns.
//!
//! An accepted connection is `ConnectionKind::Unknown` until its first bytes identify it. From then
//! on, the `clients`, `peers` or `http` module serves it. Those modules borrow `Connections` for
//! each call and keep their state separately, so this module does not depend on them.

mod connection;
mod connection_limits;
mod connection_map;
mod connections;
mod decode;
mod encryption;
pub(super) mod handshakes;
mod listener;
mod owners;

pub(super) use self::connection::{
    CloseCause, ConnectionKind, ConnectionSlot, KeyExchange, Priority,
};
pub use self::connection_limits::Limits;
#[cfg(feature = "programs")]
pub(crate) use self::connection_limits::RESERVED_DESCRIPTORS;
pub(super) use self::connection_map::ConnectionMap;
#[cfg(test)]
pub(super) use self::connections::EVICTIONS_PER_TURN;
pub(super) use self::connections::{ConnectionTimer, Connections, HANDSHAKE_TIMEOUT};
pub(super) use self::decode::{decode_all, malformed};
pub use self::encryption::Encryption;
pub(super) use self::listener::Adopted;
pub use self::listener::ListenerRole;
pub(super) use self::owners::{CLIENT_REMEDY, PEER_REMEDY, reject_owner};
