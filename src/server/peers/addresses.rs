//! Where the node of an entry of `--peers` may be.
//!
//! An entry is an address, or a name that leads to some. A name may lead elsewhere tomorrow: a container
//! comes back with another address, a service moves. So the name is asked for again whenever its entry is
//! dialled, but beside the dial. The answer may take half a minute, and the address that answered last is
//! right nearly always. All addresses of a name are tried, one after the other.

use std::net::SocketAddr;

use crate::time::{Duration, Instant};
use crate::wire::entry::Member;

/// A name is asked for once in this time, at most: a dead node is dialled more often than that.
pub(super) const LOOK_UP_PAUSE: Duration = Duration::from_millis(500);
/// More addresses than this of one name are not tried.
const MAX_ADDRESSES: usize = 16;

/// What the last dial or inquiry at an entry found.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum ProbeResult {
    /// Nothing yet that tells.
    #[default]
    Unknown,
    /// Who answers there. That may become a member later.
    Node(Member),
    /// Nobody listens there, or nobody who is a node.
    ConnectionRefused,
    /// No answer at all.
    NoResponse,
}

/// The addresses of one entry.
#[derive(Debug)]
pub(super) struct Addresses {
    /// In the order of the name service. Once there are some, there always are.
    known: Vec<SocketAddr>,
    /// The one at which the node answered last, if it is still among them.
    answered: Option<SocketAddr>,
    /// The one at which a dial ended in a refusal last. A node is there, so it is tried next. Otherwise, behind silent
    /// addresses, two nodes would each take too long to verify the other's dial, and refuse each other for ever.
    refused: Option<SocketAddr>,
    /// None if the entry is an address and no name.
    look_up: Option<LookUp>,
}

/// When a name may be asked for.
#[derive(Debug, Default)]
struct LookUp {
    is_under_way: bool,
    not_before: Instant,
    /// When the last one began, and the last one that found addresses.
    began: Instant,
    found_as_of: Instant,
}

impl Addresses {
    /// Those of a `HOST:PORT`.
    pub(super) fn of(entry: &str) -> Self {
        let known: Vec<SocketAddr> = entry.parse().into_iter().collect();
        let look_up = known.is_empty().then(LookUp::default);
        Self { known, answered: None, refused: None, look_up }
    }

    pub(super) fn is_name(&self) -> bool {
        self.look_up.is_some()
    }

    pub(super) fn is_known(&self) -> bool {
        !self.known.is_empty()
    }

    /// The last moment at which these are known to have been the right ones.
    pub(super) fn as_of(&self, now: Instant) -> Instant {
        self.look_up.as_ref().map_or(now, |look_up| look_up.found_as_of)
    }

    /// An answer of the name service is under way.
    pub(super) fn is_looked_up(&self) -> bool {
        self.look_up.as_ref().is_some_and(|look_up| look_up.is_under_way)
    }

    /// The entry is dialled, or asked something: whether its name must be asked for now.
    pub(super) fn begin_look_up(&mut self, now: Instant) -> bool {
        let may_begin = |look_up: &&mut LookUp| !look_up.is_under_way && look_up.not_before <= now;
        let look_up = self.look_up.as_mut().filter(may_begin);
        let begins = look_up.is_some();
        if let Some(look_up) = look_up {
            *look_up = LookUp { is_under_way: true, not_before: now + LOOK_UP_PAUSE, began: now, ..*look_up };
        }
        begins
    }

    /// The name service has answered: with these addresses, or in vain. Whether there is a new one among them.
    pub(super) fn on_looked_up(&mut self, mut found: Vec<SocketAddr>) -> bool {
        if let Some(look_up) = &mut self.look_up {
            look_up.is_under_way = false;
            if !found.is_empty() {
                look_up.found_as_of = look_up.began;
            }
        }
        if found.is_empty() {
            return false;
        }
        found.truncate(MAX_ADDRESSES);
        let has_new = found.iter().any(|address| !self.known.contains(address));
        self.known = found;
        self.answered = self.answered.filter(|answered| self.known.contains(answered));
        has_new
    }

    /// The node has answered at this address: it is the first to try from now on.
    pub(super) fn on_answered(&mut self, address: SocketAddr) {
        if self.known.contains(&address) {
            self.answered = Some(address);
        }
    }

    /// A dial to this address ends in a refusal, by either side.
    pub(super) fn on_connection_refused(&mut self, address: SocketAddr) {
        self.refused = Some(address);
    }

    /// Where the node answered last; none if its name does not lead there any more.
    pub(super) fn answered(&self) -> Option<SocketAddr> {
        self.answered
    }

    /// The first that was not tried.
    pub(super) fn next(&self, tried: &[SocketAddr]) -> Option<SocketAddr> {
        let preferred = [self.answered, self.refused].into_iter().flatten();
        let preferred = preferred.filter(|address| self.known.contains(address));
        preferred.chain(self.known.iter().copied()).find(|address| !tried.contains(address))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(last: u8) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, last], 9001))
    }

    #[test]
    fn entry_that_is_an_address_is_never_looked_up() {
        for entry in ["10.0.0.1:9001", "[::1]:9001", "[fe80::1%2]:9001"] {
            let mut addresses = Addresses::of(entry);
            assert!(addresses.is_known() && !addresses.is_name(), "{entry}");
            assert!(!addresses.begin_look_up(Instant::ZERO));
        }
    }

    #[test]
    fn name_is_asked_for_once_at_a_time_and_not_too_often() {
        let mut addresses = Addresses::of("db2:9001");
        assert!(addresses.begin_look_up(Instant::ZERO));
        assert!(!addresses.begin_look_up(Instant::from_millis(30_000)), "the first is not answered");
        addresses.on_looked_up(Vec::new());
        assert!(addresses.begin_look_up(Instant::from_millis(30_000)));
        addresses.on_looked_up(vec![address(1)]);
        assert!(!addresses.begin_look_up(Instant::from_millis(30_499)));
        assert!(addresses.begin_look_up(Instant::from_millis(30_500)));
    }

    #[test]
    fn address_at_which_a_node_refused_is_tried_before_those_of_which_nothing_is_known() {
        let mut addresses = Addresses::of("db2:9001");
        let all = || (1..=5).map(address).collect();
        addresses.on_looked_up(all());
        addresses.on_connection_refused(address(5));
        addresses.on_looked_up(all());
        assert_eq!((addresses.next(&[]), addresses.answered()), (Some(address(5)), None));
        addresses.on_answered(address(3));
        assert_eq!(
            (addresses.next(&[]), addresses.next(&[address(3)])),
            (Some(address(3)), Some(address(5)))
        );
        addresses.on_looked_up(vec![address(1)]);
        assert_eq!((addresses.next(&[]), addresses.next(&[address(1)])), (Some(address(1)), None));
    }

    #[test]
    fn address_that_answered_last_is_tried_first_while_the_name_leads_there() {
        let mut addresses = Addresses::of("db2:9001");
        assert!(addresses.on_looked_up(vec![address(1), address(2), address(3)]));
        addresses.on_answered(address(2));
        assert!(!addresses.on_looked_up(vec![address(3), address(1), address(2)]), "nothing is new");
        assert_eq!(addresses.next(&[]), Some(address(2)));
        assert_eq!(addresses.next(&[address(2), address(3)]), Some(address(1)));
        assert!(!addresses.on_looked_up(Vec::new()), "a name service that fails changes nothing");
        assert_eq!(addresses.answered(), Some(address(2)));
        assert!(addresses.on_looked_up(vec![address(4)]));
        assert_eq!((addresses.answered(), addresses.next(&[])), (None, Some(address(4))));
        assert_eq!(addresses.next(&[address(4)]), None);
    }
}
