//! Tests the choice of the leader on links that drop or delay large messages.

use std::assert_matches;

use kvstore_wire::layout::to_bytes;

use super::*;

/// The time after which TCP gives up on a dropped packet, and the nodes reconnect.
const RECONNECT_AFTER: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Defect {
    /// A message of more than 1,400 bytes never arrives.
    Mtu,
    /// The line carries this many bytes per millisecond.
    Rate(u64),
}

/// One direction of a defective link. As with TCP, no message overtakes another.
pub(super) struct Line {
    defect: Defect,
    /// The messages in flight, each with the time at which it arrives or is given up.
    queue: VecDeque<(Instant, PeerMessage)>,
}

impl Line {
    /// Returns `message` if it arrives immediately, and otherwise queues it.
    pub(super) fn send(&mut self, now: Instant, message: PeerMessage) -> Option<PeerMessage> {
        let bytes = to_bytes(&message).len() as u64;
        let takes = match self.defect {
            _ if bytes <= 1_400 => Duration::ZERO,
            Defect::Mtu => RECONNECT_AFTER,
            Defect::Rate(rate) => Duration::from_millis(bytes / rate),
        };
        let arrives = self.queue.back().map_or(now, |(at, _)| *at) + takes;
        if arrives == now && self.queue.is_empty() {
            return Some(message);
        }
        self.queue.push_back((arrives, message));
        None
    }
}

impl World {
    /// Delivers the messages that have crossed their lines, and replaces the links that are stuck.
    pub(super) fn advance_lines(&mut self) {
        let now = self.now;
        for (from, to) in Vec::from_iter(self.lines.keys().copied()) {
            let sender = member(from as u64 + 1);
            while let Some(line) = self.lines.get_mut(&(from, to))
                && let Some((_, message)) = line.queue.pop_front_if(|(at, _)| *at <= now)
            {
                if line.defect == Defect::Mtu {
                    self.reconnect(from, to);
                } else {
                    self.node(to).on_message(now, sender, message);
                }
            }
            let line = &self.lines[&(from, to)];
            if line.defect != Defect::Mtu && !line.queue.is_empty() {
                self.node(to).on_unread(now, sender);
            }
        }
    }

    fn reconnect(&mut self, one: usize, other: usize) {
        for (node, peer) in [(one, other), (other, one)] {
            if let Some(line) = self.lines.get_mut(&(node, peer)) {
                line.queue.clear();
            }
            let now = self.now;
            self.node(node).on_link_down(now, member(peer as u64 + 1));
            self.link(node, peer);
        }
    }

    /// Gives `defect` to each line for whose sender and receiver `is_affected` holds.
    fn damage(&mut self, defect: Defect, is_affected: impl Fn(usize, usize) -> bool) {
        for from in 0..self.nodes.len() {
            for to in (0..self.nodes.len()).filter(|to| *to != from && is_affected(from, *to)) {
                self.lines.insert((from, to), Line { defect, queue: VecDeque::new() });
            }
        }
    }

    /// Lets node 1 relay a put of 3 kB every 100 ms for `ms`. Returns early once one is committed.
    fn relay_large_put(&mut self, ms: u64) -> bool {
        self.node(1).confine(CLIENT);
        (1..=ms / 100).any(|id| {
            self.ask(1, id, ephemeral_put(1, "large", &"x".repeat(3_000)));
            self.wait(100);
            self.node(1).state().get(b"large").is_some()
        })
    }
}

#[test]
fn preferred_voter_does_not_lead_until_its_links_carry_large_messages() {
    let directions: [fn(usize, usize) -> bool; 3] =
        [|from, _| from == 2, |_, to| to == 2, |from, to| from == 2 || to == 2];
    for (is_affected, voters) in directions.into_iter().zip([3, 3, 5]) {
        let mut world = World::with_priorities(&[1, 1, 2, 1, 1][..voters]);
        world.damage(Defect::Mtu, is_affected);
        world.wait(25_000);
        assert_eq!(world.leader_and_term(), (0, 1));
        world.assert_warns(0, "node 3 is slow: its links drop large messages");
        world.time_until(5_000, |world| world.lines.values().all(|line| line.queue.is_empty()));
        world.lines.clear();
        world.time_until_led_by(2, 25_000);
        world.wait(6_000);
        assert_eq!(world.leader_and_term(), (2, 2));
    }
}

/// Promise: Stable leadership.
#[test]
fn preferred_leader_that_no_large_write_can_reach_is_replaced() {
    let mut world = World::with_priorities(&[2, 1, 1]);
    world.damage(Defect::Mtu, |_, to| to == 0);
    assert!(world.relay_large_put(5_000));
    world.wait(20_000);
    assert_matches!(world.leader_and_term(), (1 | 2, 2));
}

#[test]
fn leader_stays_if_all_links_or_only_those_of_a_follower_drop_large_messages() {
    let defects: [fn(usize, usize) -> bool; 2] = [|_, _| true, |from, to| from == 1 || to == 1];
    for is_affected in defects {
        let mut world = World::with_priorities(&[1; 3]);
        world.damage(Defect::Mtu, is_affected);
        assert!(!world.relay_large_put(20_000));
        assert_eq!(world.leader_and_term(), (0, 1));
        assert_eq!(world.call_within(0, put(1, "key", "value")), written(false));
    }
}

#[test]
fn preferred_voter_leads_although_its_uplink_is_slow() {
    let mut world = World::with_priorities(&[1; 3]);
    world.put_values(1..2, 300_000);
    world.wait(100);
    world.damage(Defect::Rate(250), |from, _| from == 2);
    world.set_priority(2, 2);
    world.wait(20_000);
    assert_eq!(world.leader_and_term(), (2, 2));
}

/// The links have 2 Mbit/s, so the value of 300 kB would block one for 1.2 s in each direction.
///
/// Promise: Stable leadership.
#[test]
fn probes_of_slow_links_delay_no_put_and_move_no_leader() {
    let links: [fn(usize, usize) -> bool; 2] = [|_, _| true, |from, _| from == 0];
    for is_slow in links {
        let mut world = World::with_priorities(&[1; 3]);
        world.put_values(1..2, 300_000);
        world.wait(100);
        world.damage(Defect::Rate(250), is_slow);
        // The follower is unresponsive twice for 1.3 s, which starts the probes.
        for number in 2..200 {
            world.cut_off.clear();
            world.cut_off.extend(matches!(number, 10..23 | 45..58).then_some(1));
            assert_eq!(world.call_within(200, put(number, "key", "value")), written(false));
            world.wait(100);
        }
        assert_eq!(world.leader_and_term(), (0, 1));
    }
}

/// A large probe needs 2.5 s to reach the preferred voter, so it first counts as dropped.
#[test]
fn late_echo_shows_that_a_link_carries_large_messages() {
    let mut world = World::with_priorities(&[1, 1, 2]);
    world.damage(Defect::Rate(4), |_, to| to == 2);
    world.time_until_led_by(2, 25_000);
}

#[test]
fn transfer_to_a_slow_or_lagging_member_pauses_writes_for_less_than_a_second() {
    for has_slow_link in [false, true] {
        let mut world = World::with_priorities(&[1; 3]);
        if has_slow_link {
            world.damage(Defect::Rate(100), |_, to| to == 2);
        } else {
            world.set_syncs(&[0, 0, 2_000]);
        }
        for number in 1..=16 {
            world.put_values(number..number + 1, 100_000);
            world.wait(490);
        }
        world.put_values(17..21, 100_000);
        world.ask(0, 99, RequestBody::Transfer { to: NodeId(3) });
        world.time_until(1_000, |world| !world.node(0).raft().status().is_transferring());
        let retry = world.call_within(0, RequestBody::Transfer { to: NodeId(3) });
        assert_matches!(retry, ResponseBody::Error(RequestError::TransferFailed(_)));
        assert_eq!(world.call_within(0, put(21, "key", "value")), written(false));

        world.wait(15_000);
        let retry = world.call_within(5_000, RequestBody::Transfer { to: NodeId(3) });
        assert_eq!(retry, ResponseBody::Transferred, "the member has caught up");
    }
}
