//! The dial-backs to one address: when the next one may start, and what the last one found.

use std::net::SocketAddr;

use super::addresses::{Addresses, ProbeResult};
use super::dialler::MAX_PAUSE;
use crate::time::{Duration, Instant};
use crate::wire::entry::Member;
use crate::wire::hello::DialNumber;

#[derive(Debug, Default)]
enum DialBackState {
    #[default]
    Idle,
    /// A timer is running until the next dial-back may start.
    Waiting,
    /// A dial-back is in flight, and asks about these dials.
    Asking(Vec<DialNumber>),
    /// The response has arrived, and the connection is about to close.
    Answered,
}

/// The dial-back state of one address book entry. At most one dial-back is in flight, and only a few start
/// per heartbeat interval. A longer backoff would let forged claims delay the real node.
#[derive(Debug, Default)]
pub(super) struct DialBackQueue {
    state: DialBackState,
    not_before: Instant,
    /// The addresses tried since the current claims arrived. The first usually decides: while the node
    /// responds at its usual address, a process at another address of the same name cannot impersonate it.
    tried: Vec<SocketAddr>,
    /// Whether the last address did not respond and the name has untried addresses.
    has_more_to_try: bool,
    /// The result of the current dial-back describes the state at this time or later.
    as_of: Instant,
    /// The result of the last dial-back, with its `as_of` time.
    found: (ProbeResult, Instant),
    /// An invited node that advertises this address, until a dial-back shows whether it is there.
    invited: Option<Member>,
}

impl DialBackQueue {
    /// Returns whether a dial-back is in flight or scheduled.
    pub(super) fn is_busy(&self) -> bool {
        !matches!(self.state, DialBackState::Idle)
    }

    pub(super) fn has_more_to_try(&self) -> bool {
        self.has_more_to_try
    }

    /// Returns the address of the latest dial-back.
    pub(super) fn last_tried(&self) -> Option<SocketAddr> {
        self.tried.last().copied()
    }

    /// Returns what the last dial-back found, unless that is older than `since`.
    pub(super) fn found_since(&self, since: Instant) -> Option<ProbeResult> {
        let (seen, as_of) = self.found;
        (as_of >= since).then_some(seen)
    }

    pub(super) fn invited(&self) -> Option<Member> {
        self.invited
    }

    pub(super) fn set_invited(&mut self, invited: Option<Member>) {
        self.invited = invited;
    }

    /// Returns whether `member`, which has just responded, is the invited node. If it is not, the invited
    /// node is still sought at the name's remaining addresses.
    pub(super) fn take_invited(&mut self, member: Member, addresses: &Addresses) -> bool {
        let is_last = addresses.next(&self.tried).is_none();
        self.invited.take_if(|invited| *invited == member || is_last) == Some(member)
    }

    /// Requests a dial-back. Returns the delay before it may start, which is zero if it starts now, or `None` if a
    /// dial-back or a name lookup is already pending. The next dial-back may start after `pause`.
    pub(super) fn begin(&mut self, now: Instant, pause: Duration, addresses: &Addresses) -> Option<Duration> {
        if self.is_busy() {
            return None;
        }
        if !addresses.is_known() {
            // A pending DNS lookup triggers another attempt when it finishes. Without one, a timer must do
            // that.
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

    /// Ends the delay that [`Self::begin`] returned. Returns whether a dial-back was waiting for it.
    pub(super) fn on_timer(&mut self) -> bool {
        let was_waiting = matches!(self.state, DialBackState::Waiting);
        if was_waiting {
            self.state = DialBackState::Idle;
        }
        was_waiting
    }

    /// Picks the address to connect to, starting over once all have been tried. Panics if none is known.
    pub(super) fn next_address(&mut self, addresses: &Addresses) -> SocketAddr {
        let next = addresses.next(&self.tried).or_else(|| {
            self.tried.clear();
            addresses.next(&[])
        });
        let next = next.expect("a dial-back starts only once an address is known");
        self.tried.push(next);
        next
    }

    /// Records which dials the dial-back asks about.
    pub(super) fn on_sent(&mut self, dials: Vec<DialNumber>) {
        self.state = DialBackState::Asking(dials);
    }

    /// Records that `member` has responded. Returns the dials that it was asked about, or `None` if no response was due.
    pub(super) fn on_response(&mut self, member: Member) -> Option<Vec<DialNumber>> {
        let DialBackState::Asking(asked) = std::mem::replace(&mut self.state, DialBackState::Answered) else {
            return None;
        };
        self.found = (ProbeResult::Node(member), self.as_of);
        Some(asked)
    }

    /// Ends the dial-back. If it got no response and no other address is left to try, returns whether the
    /// entry refused the connection or was unresponsive.
    pub(super) fn on_ended(&mut self, is_refused: bool, addresses: &Addresses) -> Option<ProbeResult> {
        let is_unanswered = matches!(std::mem::take(&mut self.state), DialBackState::Asking(_));
        self.has_more_to_try = is_unanswered && addresses.next(&self.tried).is_some();
        if !is_unanswered || self.has_more_to_try {
            return None;
        }
        let seen = if is_refused { ProbeResult::ConnectionRefused } else { ProbeResult::NoResponse };
        self.found = (seen, self.as_of);
        self.invited = None;
        Some(seen)
    }

    /// Makes the next dial-back start at the first address again, unless one is pending.
    pub(super) fn rewind(&mut self) {
        if !self.is_busy() {
            self.tried.clear();
        }
    }
}
