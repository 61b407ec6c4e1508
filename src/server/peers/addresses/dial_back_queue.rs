//! Schedules the dial-backs to one address and keeps the latest result. In a dial-back, this node
//! connects to the claimed sender of an incoming connection and asks whether that sender really
//! opened it.

use std::net::SocketAddr;

use kvstore_core::time::{Duration, Instant};
use kvstore_protocol::hello::DialNumber;
use kvstore_wire::entry::Member;

use super::MAX_PAUSE;
use super::dns::{Addresses, ProbeResult};

#[derive(Debug, Default)]
enum DialBackState {
    #[default]
    Idle,
    /// A timer is running until the next dial-back may start.
    Waiting,
    /// A dial-back is in flight, and asks the remote node whether it made the dials with these
    /// numbers.
    Asking(Vec<DialNumber>),
    /// The response has arrived, and the connection is about to close.
    Answered,
}

/// The dial-back state of one dialler. At most one dial-back is in flight, and only a few start per
/// heartbeat interval. There is no backoff between dial-backs. With backoff, an attacker could send
/// forged hellos to delay the verification of the real node.
#[derive(Debug, Default)]
pub(crate) struct DialBackQueue {
    state: DialBackState,
    not_before: Instant,
    /// The socket addresses tried for the connections that now await verification. The host name's
    /// next address is tried only if needed. While a node responds at its usual address, a process
    /// at another address therefore cannot impersonate it.
    tried: Vec<SocketAddr>,
    /// Whether the last address tried did not respond, and the host name has addresses that were
    /// not tried yet.
    has_more_to_try: bool,
    /// When the addresses used by the current dial-back were last known to be up to date. Its
    /// result is at least this recent.
    as_of: Instant,
    /// The result of the last dial-back, and the time as of which that result is valid.
    found: (ProbeResult, Instant),
    /// A node that is invited to join and advertises this address. It is cleared once a dial-back
    /// shows whether the node is reachable there.
    pub(crate) invited: Option<Member>,
}

impl DialBackQueue {
    /// Returns whether a dial-back is in flight or scheduled.
    pub(super) fn is_busy(&self) -> bool {
        !matches!(self.state, DialBackState::Idle)
    }

    pub(crate) fn has_more_to_try(&self) -> bool {
        self.has_more_to_try
    }

    /// Returns the address of the latest dial-back.
    pub(crate) fn last_tried(&self) -> Option<SocketAddr> {
        self.tried.last().copied()
    }

    /// Returns what the last dial-back found, unless that is older than `since`.
    pub(crate) fn found_since(&self, since: Instant) -> Option<ProbeResult> {
        let (seen, as_of) = self.found;
        (as_of >= since).then_some(seen)
    }

    /// Returns whether `member`, which has just responded to a dial-back, is the node invited to
    /// join. If not, the search for the invited node continues at the host name's remaining
    /// addresses.
    pub(crate) fn take_invited(&mut self, member: Member, addresses: &Addresses) -> bool {
        let is_last = addresses.next(&self.tried).is_none();
        self.invited.take_if(|invited| *invited == member || is_last) == Some(member)
    }

    /// Requests a dial-back. Returns the delay before it may start (zero to start now), or `None`
    /// if a dial-back or a DNS lookup is already pending. `pause` is the minimum time until the
    /// following dial-back.
    pub(super) fn begin(
        &mut self,
        now: Instant,
        pause: Duration,
        addresses: &Addresses,
    ) -> Option<Duration> {
        if self.is_busy() {
            return None;
        }
        if !addresses.is_known() {
            // No socket address is known yet. If a DNS lookup is in flight, its result triggers
            // another attempt. Otherwise, retry on a timer.
            if addresses.is_looked_up() {
                return None;
            }
            self.state = DialBackState::Waiting;
            return Some(MAX_PAUSE);
        }
        if now < self.not_before {
            self.state = DialBackState::Waiting;
            return Some(self.not_before.since(now));
        }
        self.not_before = now + pause;
        self.state = DialBackState::Asking(Vec::new());
        let is_first_address = self.tried.is_empty() || addresses.next(&self.tried).is_none();
        if is_first_address {
            self.as_of = addresses.as_of(now);
        }
        Some(Duration::ZERO)
    }

    /// Handles the expiry of the delay that [`Self::begin`] returned. Returns whether a dial-back
    /// was waiting and should now be requested again.
    pub(crate) fn on_timer(&mut self) -> bool {
        let was_waiting = matches!(self.state, DialBackState::Waiting);
        if was_waiting {
            self.state = DialBackState::Idle;
        }
        was_waiting
    }

    /// Picks the address to connect to, starting over once all have been tried. Panics if none is
    /// known.
    pub(crate) fn next_address(&mut self, addresses: &Addresses) -> SocketAddr {
        let next = addresses.next(&self.tried).or_else(|| {
            self.tried.clear();
            addresses.next(&[])
        });
        let next = next.expect("a dial-back starts only once an address is known");
        self.tried.push(next);
        next
    }

    /// Records which dials the dial-back asks about.
    pub(crate) fn on_sent(&mut self, dials: Vec<DialNumber>) {
        self.state = DialBackState::Asking(dials);
    }

    /// Records that `member` has responded to the dial-back. Returns the dial numbers that it was
    /// asked about, or `None` if no dial-back was awaiting a response.
    pub(crate) fn on_response(&mut self, member: Member) -> Option<Vec<DialNumber>> {
        let DialBackState::Asking(asked) =
            std::mem::replace(&mut self.state, DialBackState::Answered)
        else {
            return None;
        };
        self.found = (ProbeResult::Node(member), self.as_of);
        Some(asked)
    }

    /// Finishes the current dial-back. If no address responded and none is left to try, returns
    /// `ConnectionRefused` or `NoResponse`. Otherwise returns `None`.
    pub(crate) fn on_ended(
        &mut self,
        is_refused: bool,
        addresses: &Addresses,
    ) -> Option<ProbeResult> {
        let is_unanswered = matches!(std::mem::take(&mut self.state), DialBackState::Asking(_));
        self.has_more_to_try = is_unanswered && addresses.next(&self.tried).is_some();
        if !is_unanswered || self.has_more_to_try {
            return None;
        }
        let seen =
            if is_refused { ProbeResult::ConnectionRefused } else { ProbeResult::NoResponse };
        self.found = (seen, self.as_of);
        self.invited = None;
        Some(seen)
    }

    /// Makes the next dial-back start at the host name's first address again. Does nothing while a
    /// dial-back is in flight or scheduled.
    pub(crate) fn rewind(&mut self) {
        if !self.is_busy() {
            self.tried.clear();
        }
    }
}
