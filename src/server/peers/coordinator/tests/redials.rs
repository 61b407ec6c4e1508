//! What a lost link and its redial prove.

use super::*;

#[test]
fn lost_link_is_redialled_immediately_regardless_of_which_side_dialled() {
    for slot in [Some(0), None] {
        let mut peers = bootstrapped(1);
        // Both cases start with an outgoing dial, from which this node learns that node 2 is at
        // slot 0.
        peers.on_hello(at(0), connection(1), Some(0), hello(2, 1)).unwrap();
        match slot {
            Some(_) => peers.on_hello(at(0), connection(2), slot, hello(2, 1)).unwrap(),
            None => connect_and_confirm(&mut peers, at(0), 2, hello(2, 1)).unwrap(),
        }
        let link = peers.link(member(2)).unwrap();
        peers.end_turn();
        peers.on_closed(at(100), link);
        assert_eq!(peers.end_turn(), [Effect::Down(member(2)), Effect::Dial(0)]);
    }
}

#[test]
fn short_lived_link_lost_twice_is_redialled_after_a_pause() {
    let mut peers = bootstrapped(1);
    let mut lose = |number, millis| {
        peers.on_dial(0, connection(number));
        peers.on_hello(at(millis), connection(number), Some(0), hello(2, 1)).unwrap();
        peers.end_turn();
        peers.on_closed(at(millis + 5), connection(number));
        peers.end_turn().pop()
    };
    assert_eq!(lose(1, 0), Some(Effect::Dial(0)), "the first loss is redialled immediately");
    assert_matches!(lose(2, 6), Some(Effect::DialAfter(0, _)));
}

#[test]
fn refused_redial_reports_the_peer_dead_once() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1), Some(0), hello(2, 1)).unwrap();
    peers.on_closed(at(100), connection(1));
    peers.end_turn();
    for expected in [true, false] {
        peers.on_dial(0, connection(1000));
        peers.on_dial_failed(at(100), 0, connection(1000), DialFailure::ConnectionRefused);
        assert_eq!(peers.end_turn().contains(&Effect::Dead(member(2))), expected);
    }
}

#[test]
fn redial_that_is_closed_early_or_times_out_proves_nothing() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1), Some(0), hello(2, 1)).unwrap();
    peers.on_closed(at(100), connection(1));
    peers.end_turn();
    for failure in [DialFailure::ClosedEarly, DialFailure::Other] {
        peers.on_dial(0, connection(1000));
        peers.on_dial_failed(at(100), 0, connection(1000), failure);
        let effects = peers.end_turn();
        assert_matches!(effects[..], [Effect::DialAfter(0, _)]);
    }
}

#[test]
fn failure_of_a_superseded_dial_is_ignored() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1), Some(0), hello(2, 1)).unwrap();
    peers.on_closed(at(100), connection(1));
    peers.on_dial(0, connection(1000));
    connect_and_confirm(&mut peers, at(101), 2, hello(2, 1)).unwrap();
    peers.on_closed(at(200), connection(2));
    assert!(peers.end_turn().contains(&Effect::Dial(0)), "the link was lost again");
    peers.on_dial(0, connection(1001));
    peers.on_dial_failed(at(201), 0, connection(1000), DialFailure::ConnectionRefused);
    assert_eq!(
        peers.end_turn(),
        [],
        "an older dial does not prove that the last linked process is dead"
    );
    let number = peers.hello(connection(1001)).dial;
    assert_ne!(number, DialNumber::NONE);
    assert_eq!(peers.confirmation(&dial_back_of(2, "10.0.0.2:9", &[number])).dials, [number]);
    peers.on_dial_failed(at(202), 0, connection(1001), DialFailure::ConnectionRefused);
    assert!(peers.end_turn().contains(&Effect::Dead(member(2))));
}

#[test]
fn redial_that_reaches_the_same_boot_clears_the_suspicion() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1), Some(0), hello(2, 1)).unwrap();
    peers.on_closed(at(100), connection(1));
    peers.on_dial(0, connection(1000));
    peers.end_turn();
    peers.on_hello(at(101), connection(2), Some(0), hello(2, 1)).unwrap();
    assert_eq!(peers.end_turn(), [up(2, 1)]);
    peers.on_dial_failed(at(102), 0, connection(1000), DialFailure::ConnectionRefused);
    assert!(!peers.end_turn().contains(&Effect::Dead(member(2))));
}

#[test]
fn redial_that_reaches_a_later_boot_reports_the_peer_dead() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1), Some(0), hello(2, 1)).unwrap();
    peers.on_closed(at(100), connection(1));
    peers.end_turn();
    connect_and_confirm(&mut peers, at(101), 2, hello(2, 2)).unwrap();
    let expected = [
        Effect::Accept(connection(2)),
        Effect::Hello(connection(2)),
        Effect::Dead(member(2)),
        up(2, 2),
    ];
    assert_eq!(peers.end_turn(), expected);
}

#[test]
fn address_is_not_dialled_while_its_node_is_linked() {
    let mut peers = bootstrapped(1);
    peers.on_hello(at(0), connection(1), Some(0), hello(2, 1)).unwrap();
    peers.on_closed(at(100), connection(1));
    peers.on_dial(0, connection(1000));
    peers.on_dial_failed(at(100), 0, connection(1000), DialFailure::Other);
    connect_and_confirm(&mut peers, at(101), 2, hello(2, 1)).unwrap();
    peers.end_turn();
    peers.on_dial_timer(at(101), 0);
    assert_eq!(peers.end_turn(), []);
}
