//! Where and when this node dials.
//!
//! The [`AddressBook`] has one [`Dialler`] for each `HOST:PORT`, whether it comes from `--peers`
//! (`peers_flag`), the log or a hello. A dialler knows what last responded at its address, and how
//! long to pause before the next dial. It contains the socket addresses that the name resolves to
//! (`dns`), and the schedule of the dial-backs to them (`dial_back_queue`).

mod book;
mod dial_back_queue;
mod dialler;
mod dns;
mod peers_flag;

pub(super) use self::book::AddressBook;
pub(super) use self::dialler::{Dial, DialError, DialFailure, Dialler, MAX_PAUSE, min_pause};
pub(super) use self::dns::ProbeResult;
pub use self::peers_flag::{PeerEntry, warn_of_list};
