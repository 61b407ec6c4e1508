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
pub(super) use self::dialler::{Dial, DialError, DialFailure, Dialler, min_pause};
pub(super) use self::dns::ProbeResult;
pub use self::peers_flag::{PeerEntry, warn_of_list};
use kvstore_core::time::Duration;

/// The longest pause between dials, regardless of the heartbeat interval. A node with an empty data
/// directory waits a multiple of this pause before it bootstraps, so a longer pause would delay the
/// first leader of every new cluster.
pub(crate) const MAX_PAUSE: Duration = Duration::from_millis(80);
