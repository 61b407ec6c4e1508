//! Watches that meet a snapshot or a compaction.

use super::*;

/// Makes node 2 miss 100 puts, up to revision 102, and then `last`. It catches up through a
/// snapshot.
fn watches_across_a_snapshot(starts: [u64; 2], last: Operation) -> [Received; 2] {
    let mut world = World::bootstrapped_with(3, IMPATIENT);
    world.open_watch(2, WATCH, watch("a", starts[0]));
    world.open_watch(2, OTHER_WATCH, watch("a", starts[1]));
    world.change(put_of("a", ""));
    world.cut_off.insert(2);
    // The leader keeps no entries for a follower that it considers dead.
    let now = world.now;
    world.node(0).on_link_down(now, member(3));
    world.node(0).on_peer_dead(now, member(3));
    for _ in 0..100 {
        world.change(put_of("a", ""));
    }
    world.change(last);
    world.ask(0, 9, RequestBody::Snapshot);
    world.pass(50);
    let missed = world.node(2).raft().log().last_index().next();
    assert!(
        world.node(0).raft().log().first_index() > missed,
        "the log no longer has the missed entries"
    );
    world.cut_off.clear();
    world.link(0, 2);
    world.pass(300);
    world.change(put_of("a", ""));
    [WATCH, OTHER_WATCH].map(|id| world.received(id))
}

/// etcd#15271, etcd#9281 and etcd#19487.
///
/// Promise: Watches.
#[test]
fn installing_a_snapshot_repeats_no_event_and_skips_none() {
    let [from_now, from_future] = watches_across_a_snapshot([0, 50], put_of("a", ""));
    assert_eq!((from_now.revisions(), from_now.error), ((2..=104).collect(), None));
    assert_eq!((from_future.revisions(), from_future.error), ((50..=104).collect(), None));
}

/// etcd#9281.
#[test]
fn installing_a_snapshot_without_the_missed_changes_ends_the_watches_that_need_them() {
    let [from_now, from_future] = watches_across_a_snapshot([0, 101], compact(100));
    assert_eq!((from_now.revisions(), from_now.error), (vec![2], Some(compacted(100))));
    assert_eq!((from_future.revisions(), from_future.error), (vec![101, 102, 103], None));
}

/// etcd#17529.
#[test]
fn stalled_watch_continues_shortly_after_a_compaction_and_is_ended_later() {
    let mut world = World::bootstrapped(1);
    world.open_watch(0, WATCH, watch_with("a", 0, 0));
    world.open_watch(0, OTHER_WATCH, watch_with("a", 0, 0));
    for _ in 0..3 {
        world.change(put_of("a", ""));
    }
    world.change(compact(4));
    world.pass(1_000);
    world.ask(0, 9, RequestBody::WatchCredit { watch: WATCH, bytes: 1 << 20 });
    world.pass(5_200);
    let [resumed, stalled] = [WATCH, OTHER_WATCH].map(|id| world.received(id));
    assert_eq!((resumed.revisions(), resumed.error), (vec![2, 3, 4], None));
    assert_eq!((stalled.revisions(), stalled.error), (vec![], Some(compacted(4))));
    assert_eq!((world.usage(0, "watches"), world.usage(0, "retained_history_bytes")), (1, 0));
}

#[test]
fn watch_that_keeps_up_survives_a_compaction_in_the_same_turn_as_its_events() {
    for drop_history in [compact(4), Operation::SetHistoryLimit { max_bytes: 1 }] {
        let mut world = World::bootstrapped(3);
        world.open_watch(1, WATCH, watch("a", 0));
        for _ in 0..3 {
            world.propose(put_of("a", ""));
        }
        world.propose(drop_history);
        for _ in 0..3 {
            world.propose(put_of("a", ""));
        }
        world.pass(200);
        assert!(world.node(1).state().oldest_revision() >= Revision(4));
        let received = world.received(WATCH);
        assert_eq!((received.revisions(), received.error), ((2..=7).collect(), None));
    }
}

/// Returns a cluster without watches that has put revisions 2 to 4, and has just compacted to 4.
fn just_compacted() -> World {
    let mut world = World::bootstrapped(3);
    for _ in 0..3 {
        world.change(put_of("a", ""));
    }
    world.change(compact(4));
    world.pass(50);
    world
}

#[test]
fn resumed_watch_survives_a_compaction_during_a_failover_and_a_new_watch_does_not() {
    let mut world = just_compacted();
    world.kill(0);
    world.pass(500);
    world.open_watch(2, WATCH, resume("a", 3));
    world.ask(2, OTHER_WATCH, watch("a", 3));
    world.change(put_of("a", ""));
    let [resumed, new] = [WATCH, OTHER_WATCH].map(|id| world.received(id));
    assert_eq!((resumed.revisions(), resumed.error), (vec![3, 4, 5], None));
    assert_eq!((new.revisions(), new.error), (vec![], Some(compacted(4))));
}

#[test]
fn node_without_watches_frees_compacted_changes_after_5_seconds() {
    let mut world = just_compacted();
    world.pass(4_800);
    assert!(world.usage(2, "retained_history_bytes") > 0);
    world.pass(400);
    assert_eq!(world.usage(2, "retained_history_bytes"), 0);
    world.ask(2, WATCH, resume("a", 3));
    world.settle();
    assert_eq!(world.received(WATCH).error, Some(compacted(4)));
}

#[test]
fn watch_resumes_below_a_compaction_after_a_long_outage() {
    let mut world = just_compacted();
    world.cut_off.extend(0..3);
    world.pass(6_000);
    world.cut_off.clear();
    world.pass(1_000);
    world.open_watch(2, WATCH, resume("a", 3));
    assert_eq!(world.received(WATCH).revisions(), [3, 4]);
}

#[test]
fn large_history_keeps_compacted_changes_only_for_open_watches() {
    let mut world = World::bootstrapped(1);
    for _ in 0..2 {
        world.change(put_of("a", ""));
    }
    for _ in 0..34 {
        world.change(put_of("b", &"x".repeat(1 << 20)));
    }
    world.change(compact(3));
    assert_eq!(world.usage(0, "retained_history_bytes"), 0);
    world.open_watch(0, WATCH, watch_with("a", 3, 0));
    world.change(compact(4));
    world.pass(200);
    world.ask(0, 9, RequestBody::WatchCredit { watch: WATCH, bytes: 1 << 20 });
    world.pass(200);
    assert_eq!(world.received(WATCH).revisions(), [3]);
    world.pass(5_200);
    assert_eq!(world.usage(0, "retained_history_bytes"), 0);
}

#[test]
fn large_revision_that_the_history_drops_can_be_read_again_while_it_is_being_read() {
    let mut world = World::bootstrapped(1);
    for key in 0..34 {
        world.change(Operation::Put {
            key: format!("a{key}").into(),
            value: vec![0; 1 << 20].into(),
            ttl_ms: None,
        });
    }
    world.change(Operation::SetHistoryLimit { max_bytes: 1 << 20 });
    let revision = world.change(delete_prefix("a"));
    assert_eq!(world.node(0).state().changes().watchable(), Revision(revision + 1));
    for id in [WATCH, OTHER_WATCH] {
        world.pass(4_000);
        world.open_watch(0, id, resume("a", revision));
        assert_eq!(world.received(id).events.len(), 34);
        world.ask(0, 9, RequestBody::CancelWatch { watch: id });
    }
    world.pass(5_200);
    assert_eq!(world.usage(0, "retained_history_bytes"), 0);
}

/// etcd#18089 and etcd#10681.
#[test]
fn watch_from_the_compacted_revision_gets_its_event_with_the_previous_value() {
    for (change, kind) in
        [(delete_prefix("a"), EventKind::Delete), (put_of("a", "new"), EventKind::Put)]
    {
        let mut world = World::bootstrapped(1);
        world.change(put_of("a", "old"));
        let revision = world.change(change);
        world.change(compact(revision));
        world.open_watch(0, WATCH, watch("a", revision));
        let [event] = &world.received(WATCH).events[..] else { panic!("expected one event") };
        assert_eq!((event.kind, &event.previous.as_ref().unwrap().value[..]), (kind, &b"old"[..]));
    }
}
