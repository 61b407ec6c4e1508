//! Tests the log of slow calls, whose threshold is 100 ms here.

use std::assert_matches;

use kvstore_testkit::logged::logged;

use super::*;

/// Sends `requests` to the leader, whose followers respond after `delay_ms`. Returns the lines
/// about slow calls.
fn lines(
    world: &mut World,
    delay_ms: u64,
    requests: impl IntoIterator<Item = RequestBody>,
) -> Vec<String> {
    logged("slow call", || {
        for (id, body) in (1..).zip(requests) {
            world.ask(0, id, body);
        }
        world.turn(0);
        world.now += Duration::from_millis(delay_ms);
        world.deliver_all();
        world.settle();
    })
}

#[test]
fn slow_write_is_logged_with_an_escaped_prefix_and_without_its_value() {
    let mut world = World::bootstrapped(3);
    assert_eq!(lines(&mut world, 99, [put(1, "fast", "secret")]), [""; 0]);
    let expected = format!(
        "slow call: put \"a\\n\\\"{}\"... from an unknown client took 100 ms (queue 0, sync 0, \
         replication 100, apply 0), request 109 bytes, result 64 bytes",
        "k".repeat(37)
    );
    assert_eq!(
        lines(&mut world, 100, [put(2, &format!("a\n\"{}", "k".repeat(100)), "secret")]),
        [expected]
    );
}

#[test]
fn one_call_is_logged_per_second_and_the_others_are_counted() {
    let mut world = World::bootstrapped(3);
    let first =
        lines(&mut world, 100, [put(1, "a", "1"), put(2, "largest", "2"), put(3, "c", "3")]);
    assert_matches!(&first[..], [line] if line.contains("put \"largest\""));
    assert_eq!(lines(&mut world, 100, [put(4, "d", "4")]), [""; 0]);
    world.pass(800);
    let expected = "slow call: get \"a\" from an unknown client took 100 ms (queue 0, sync 0, \
         replication 100, apply 0), request 1 bytes, result 65 bytes (3 more since the last such \
         line)";
    assert_eq!(
        lines(&mut world, 100, [RequestBody::Get { key: "a".into(), stale: false }]),
        [expected]
    );
}

#[test]
fn line_in_the_guide_has_the_words_of_a_real_one() {
    let words = |line: &str| line.replace(|character: char| character.is_ascii_digit(), "");
    let mut guide = include_str!("../../../../docs/reference/operations.md").lines();
    let shown = guide.find(|line| line.starts_with("slow call: ")).expect("the guide has a line");
    // A replica without sockets does not know its client's address.
    let shown = shown.replace("127.0.0.1:33930", "an unknown client");
    let real = lines(&mut World::bootstrapped(3), 100, [put(1, "colour", "blue")]);
    assert_eq!(words(&real.concat()), words(&shown));
}
