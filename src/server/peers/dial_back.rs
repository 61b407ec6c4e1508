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
    /// A timer runs until the next inquiry.
    Waiting,
    /// About these.
    Asking(Vec<DialNumber>),
    /// The answer is there, and its connection is about to end.
    Answered,
}

/// The inquiries at one entry: one at a time, and a few in each heartbeat at most. More patience with
/// strangers would delay the node that they give themselves out for.
#[derive(Debug, Default)]
pub(super) struct DialBackQueue {
    state: DialBackState,
    not_before: Instant,
    /// The addresses that were asked since there was somebody to ask about. Most often the first one settles it:
    /// while the node answers where it always did, nobody at another address of its name can pass for it.
    tried: Vec<SocketAddr>,
    /// The last address gave no answer, and the name has more.
    has_more_to_try: bool,
    /// What the present inquiry finds was true at this moment or later.
    as_of: Instant,
    /// What the last inquiry found, and the same moment for that.
    found: (ProbeResult, Instant),
    /// An invited node that says it is there, until an inquiry has told whether it is.
    invited: Option<Member>,
}

impl DialBackQueue {
    /// Whether an inquiry is on its way, or will be.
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

    /// This node has answered: whether it is the invited one. If not, that is still asked for at the name's other addresses.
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
            // The answer of the name service leads here again, or else a timer.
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
        let next = next.expect("nobody is asked before there is an address");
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

    /// Ends the dial-back. If it got no response and no other address is left to try, returns what that shows.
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
