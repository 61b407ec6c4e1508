//! Tests replicas whose log writes take many turns, and whose processes pause.

use kvstore_core::types::LeaseId;
use kvstore_protocol::client::MemberChange;
use kvstore_protocol::peer::JoinRequest;

use super::*;

const LEASE: LeaseId = LeaseId(7);
const STEP_MS: u64 = 10;

impl World {
    /// Returns a cluster that node 0 leads, and whose syncs take `sync_ms`
    /// from now on.
    fn with_syncs(sync_ms: &[u64]) -> Self {
        let mut world = Self::bootstrapped(sync_ms.len());
        world.set_syncs(sync_ms);
        world
    }

    pub(super) fn set_syncs(&mut self, sync_ms: &[u64]) {
        for (disk, ms) in self.free.iter().zip(sync_ms) {
            disk.sync_ms.set(*ms);
        }
    }

    /// Advances time until `is_done` holds, which must take at most `limit_ms`. Returns the time
    /// that passed.
    #[track_caller]
    pub(super) fn time_until(
        &mut self,
        limit_ms: u64,
        mut is_done: impl FnMut(&mut Self) -> bool,
    ) -> u64 {
        self.settle();
        let mut passed_ms = 0;
        while !is_done(self) {
            assert!(passed_ms < limit_ms, "still waiting after {limit_ms} ms");
            self.step(STEP_MS);
            passed_ms += STEP_MS;
        }
        passed_ms
    }

    pub(super) fn wait(&mut self, ms: u64) {
        for _ in 0..ms / STEP_MS {
            self.step(STEP_MS);
        }
    }

    /// Sends `body` to the leader, which must respond within `limit_ms`.
    #[track_caller]
    pub(super) fn call_within(&mut self, limit_ms: u64, body: RequestBody) -> ResponseBody {
        self.ask(self.leader().expect("there is a leader"), 0, body);
        self.time_until(limit_ms, |world| {
            world.network.responses.iter().any(|(_, response)| response.id == 0)
        });
        self.response(0).unwrap().1.body
    }

    fn grant_within(&mut self, limit_ms: u64, ttl_ms: u64) {
        let RequestBody::Write(write) = ephemeral_put(1, "key", "") else { unreachable!() };
        let operation = Operation::grant_lease(LEASE, ttl_ms);
        self.call_within(limit_ms, RequestBody::Write(Write { operation, ..write }));
        assert!(self.node(0).state().leases().get(LEASE).is_some());
    }

    /// Sends the leader a put every 50 ms, without waiting for the responses.
    pub(super) fn write_for(&mut self, ms: u64) {
        for _ in 0..ms / 50 {
            let number = self.now.as_millis();
            self.ask(self.leader().unwrap_or(0), number, put(number, "key", "value"));
            self.wait(50);
        }
    }

    /// Pauses all nodes. Each one then checks its timers before it hears from another.
    fn pause_host(&mut self, ms: u64) {
        let began = self.now;
        let now = self.now + Duration::from_millis(ms);
        for node in self.running() {
            self.node(node).on_stalled(began, now);
        }
        self.step(ms);
    }

    #[track_caller]
    pub(super) fn assert_warns(&mut self, node: usize, text: &str) {
        let now = self.now;
        let warnings = self.node(node).reports().warnings(now);
        assert!(warnings.iter().any(|warning| warning.message.starts_with(text)), "{warnings:?}");
    }
}

#[test]
fn writes_take_one_sync_of_the_majority_and_reads_take_none() {
    for (syncs, majority_ms) in
        [([0, 400, 400], 400), ([5_000; 3], 5_000), ([600, 0, 5_000], 600), ([500, 0, 0], 0)]
    {
        let mut world = World::with_syncs(&syncs);
        for number in 1..=3 {
            assert_eq!(world.call_within(majority_ms, put(number, "key", "value")), written(false));
        }
        world.ask(0, 4, put(4, "key", "value"));
        assert_eq!(world.call_within(0, get("key")), ResponseBody::Value(Some("value".into())));
        assert_eq!(world.node(0).raft().term(), Term(1), "{syncs:?}");
    }
}

/// Promise: Slow machines.
#[test]
fn write_is_not_acknowledged_before_a_majority_has_synced_it() {
    for syncs in [&[400][..], &[0, 400, 400], &[400, 0, 400]] {
        let mut world = World::with_syncs(syncs);
        world.ask(0, 1, put(1, "key", "value"));
        assert_eq!(world.time_until(400, |world| world.response(1).is_some()), 400);
    }
}

#[test]
fn write_that_only_the_followers_have_synced_survives_a_crash_of_all_nodes() {
    let mut world = World::with_syncs(&[1_000, 0, 0]);
    assert_eq!(world.call_within(0, put(1, "key", "value")), written(false));
    world.wait(100);
    for node in 0..3 {
        world.kill(node);
    }
    world.set_syncs(&[0; 3]);
    for node in 0..2 {
        world.restart(node);
    }
    assert!(world.node(0).durable_index() < world.node(1).durable_index());
    world.time_until(1_000, |world| world.node(0).state().get(b"key").is_some());
}

#[test]
fn election_on_slow_disks_takes_one_term() {
    for syncs in [[0, 2_000, 2_000], [0, 0, 2_000], [0, 2_000, 0]] {
        let mut world = World::with_syncs(&syncs);
        world.kill(0);
        world.time_until(4_100, |world| world.leader().is_some());
        assert_eq!(world.call_within(4_000, put(1, "key", "value")), written(false));
        assert_eq!(world.node(1).raft().term(), Term(2), "{syncs:?}");
    }
}

#[test]
fn leadership_can_be_transferred_on_slow_disks() {
    let mut world = World::with_syncs(&[600; 3]);
    world.write_for(3_000);
    assert_eq!(
        world.call_within(3_000, RequestBody::Transfer { to: NodeId(2) }),
        ResponseBody::Transferred
    );
}

#[test]
fn abandoned_lease_ends_within_its_ttl_and_a_few_syncs() {
    let mut world = World::with_syncs(&[600; 3]);
    world.grant_within(600, 5_000);
    world.write_for(4_400);
    assert!(!world.node(0).state().leases().is_empty());
    world.write_for(600 + 5 * 600);
    assert!(world.node(0).state().leases().is_empty());
}

#[test]
fn lease_survives_renewals_that_take_longer_than_its_ttl() {
    let mut world = World::with_syncs(&[2_000; 3]);
    world.grant_within(2_000, 1_500);
    for sync_ms in [2_000, 0, 0, 4_000, 0, 0] {
        world.set_syncs(&[sync_ms; 3]);
        world.wait(500);
        let response = world.call_within(8_000, RequestBody::RenewLease { id: LEASE });
        assert_eq!(response, ResponseBody::LeaseRenewed { ttl_ms: 1_500 });
    }
}

#[test]
fn much_slower_leader_steps_aside_once_and_says_why() {
    for sync_ms in [100, 2_900, u64::MAX] {
        let mut world = World::with_syncs(&[sync_ms, 0, 0]);
        world.write_for(10_000);
        assert_eq!(
            (world.leader(), world.node(1).raft().term()),
            (Some(1), Term(2)),
            "{sync_ms} ms"
        );
        world.assert_warns(0, "node 1 is slow: syncing its log takes ");
    }
}

#[test]
fn leader_stays_unless_a_majority_is_much_faster() {
    for syncs in [[200; 3], [200, 200, 0], [200, 100, 100]] {
        let mut world = World::with_syncs(&syncs);
        world.write_for(6_000);
        assert_eq!(world.node(0).raft().term(), Term(1), "{syncs:?}");
        world.assert_warns(0, "node 2 is slow: acknowledging entries takes ");
    }
}

#[test]
fn follower_with_a_hung_disk_is_called_slow_but_a_disconnected_one_is_not() {
    let mut world = World::with_syncs(&[0, u64::MAX, 0, 0, 0]);
    world.cut_off.insert(2);
    world.write_for(2_000);
    world.assert_warns(0, "node 2 is slow: acknowledging entries took more than ");
    let now = world.now;
    let warnings = world.node(0).reports().warnings(now);
    assert_eq!(warnings.len(), 1, "{warnings:?}");
}

#[test]
fn no_member_is_called_slow_when_a_follower_reconnects() {
    // With this disk, the follower responds to a heartbeat before it acknowledges the entries that
    // it missed.
    let mut world = World::with_syncs(&[0, 0, 40]);
    for _ in 0..2 {
        world.cut_off.insert(2);
        world.write_for(600);
        world.cut_off.clear();
        world.write_for(600);
    }
    world.assert_warns(2, "node 1 was delayed: it was repeatedly ");
    let now = world.now;
    assert_eq!(world.node(0).reports().warnings(now), []);
}

#[test]
fn neither_side_calls_the_other_slow_when_the_leader_is_disconnected() {
    let mut world = World::with_syncs(&[0; 3]);
    world.cut_off.insert(0);
    world.write_for(2_000);
    let now = world.now;
    let warnings: Vec<_> =
        (0..3).flat_map(|node| world.node(node).reports().warnings(now)).collect();
    assert_eq!(warnings.len(), 2, "the old and the new leader each warn once: {warnings:?}");
    assert!(warnings.iter().all(|warning| warning.member == NodeId(1)), "{warnings:?}");
    assert!(warnings[1].message.starts_with("node 1 was unresponsive: "), "{warnings:?}");
}

#[test]
fn leader_that_loses_its_quorum_says_how_many_voters_it_heard() {
    for (count, unreachable, heard) in [
        (2, 1..2, "no other voter"),
        (3, 1..3, "no other voter"),
        (5, 1..5, "no other voter"),
        (5, 2..5, "only 1 of the 4 other voters"),
    ] {
        let mut world = World::bootstrapped(count);
        // The voters' last responses arrive at different times.
        for node in unreachable {
            world.cut_off.insert(node);
            world.ask(0, node as u64, put(node as u64, "key", "value"));
            world.wait(STEP_MS);
        }
        world.time_until(2_000, |world| world.node(0).leader().is_none());
        world.assert_warns(0, &format!("node 1 lost its quorum: it heard from {heard}"));
    }
}

#[test]
fn new_leader_stays_on_equally_slow_disks_with_sparse_writes() {
    let mut world = World::with_syncs(&[100; 3]);
    world.call_within(1_000, RequestBody::Transfer { to: NodeId(2) });
    for number in 1..=3 {
        world.wait(4_000);
        assert_eq!(world.call_within(200, put(number, "key", "value")), written(false));
    }
    assert_eq!(world.node(1).raft().term(), Term(2));
}

#[test]
fn leader_with_a_hung_disk_limits_its_unsynced_entries() {
    let mut world = World::with_syncs(&[u64::MAX, 0, 0]);
    let value = "x".repeat(1 << 20);
    let accepted = (1..20)
        .take_while(|number| world.call_within(0, put(*number, "key", &value)) == written(false));
    assert_eq!(accepted.count(), 16);
}

#[test]
fn follower_whose_log_is_always_behind_its_state_saves_snapshots() {
    let mut world = World::bootstrapped_with(3, SnapshotOptions::for_log(1 << 10));
    world.set_syncs(&[0, 0, 200]);
    world.write_for(6_000);
    let index = world.node(2).snapshot_index();
    assert!(index > LogIndex(10));
    world.kill(2);
    world.restart(2);
    assert_eq!(world.node(2).snapshot_index(), index);
}

#[test]
fn repeated_pauses_of_the_host_extend_the_timeouts_for_a_while() {
    let mut world = World::with_syncs(&[0; 3]);
    for _ in 0..2 {
        assert_eq!(world.node(1).raft().status().election_min(), Duration::from_millis(150));
        world.pause_host(400);
        world.wait(600);
    }
    assert!(world.node(1).raft().status().election_min() >= Duration::from_millis(600));
    world.assert_warns(1, "node 2 was delayed: its process stalled for 400 ms");
    world.assert_warns(1, "node 2 was delayed: it was repeatedly ");
    world.wait(20_000);
    assert_eq!(world.node(1).raft().term(), Term(1));
    world.cut_off.insert(0);
    world.time_until(250, |world| world.node(1).raft().term() == Term(2));
}

#[test]
fn only_voter_leads_as_soon_as_it_starts() {
    let mut world = World::bootstrapped(1);
    world.kill(0);
    world.restart(0);
    world.settle(); // The first turn sets the timers.
    world.pass(1);
    assert_eq!(world.leader(), Some(0));
}

#[test]
fn only_voter_gives_its_other_members_time_to_reject_a_rolled_back_directory() {
    let mut world = World::with_syncs(&[0]);
    let seen = world.node(0).seen_members();
    let change = MemberChange::add(NodeId(2), true);
    world.call_within(1_000, RequestBody::ChangeMembers { seen, change });
    let now = world.now;
    let request = JoinRequest { member: member(2), address: "127.0.0.1:9002".to_owned() };
    world.node(0).on_join_request(now, request);
    world.cut_off.insert(1);
    world.time_until(1_000, |world| world.node(0).raft().log().members().len() == 2);
    world.kill(0);
    world.restart(0);
    assert!(world.time_until(300, |world| world.leader().is_some()) >= 150);
}

#[test]
fn voter_can_be_removed_under_load_on_slow_disks() {
    let mut world = World::with_syncs(&[1_500; 4]);
    world.write_for(6_000);
    let seen = world.node(0).seen_members();
    let change = MemberChange::Remove { ids: vec![NodeId(4)], force: false };
    world.ask(0, 1, RequestBody::ChangeMembers { seen, change });
    world.write_for(12_000);
    assert_eq!(world.node(0).raft().log().voters().len(), 3, "{:?}", world.response(1));
}

#[test]
fn leader_that_shuts_down_first_completes_its_slow_writes() {
    for syncs in [&[600][..], &[600; 3], &[0, 600, 600]] {
        let mut world = World::with_syncs(syncs);
        world.write_for(2_000);
        world.ask(0, 1, ephemeral_put(1, "key", "value"));
        let now = world.now;
        world.node(0).begin_leadership_transfer(now);
        world.time_until(4_000, |world| world.nodes[0].as_ref().unwrap().may_exit(world.now));
        assert_eq!(
            world.response(1).map(|(_, response)| response.body),
            Some(written(false)),
            "{syncs:?}"
        );
    }
}

#[test]
fn many_abandoned_leases_end_within_a_few_slow_syncs() {
    for sync_ms in [60, 600] {
        let mut world = World::with_syncs(&[0; 3]);
        for number in 1..=2_000 {
            let client = ClientId::Ephemeral { born: ClusterTime(0), nonce: number };
            let operation = Operation::grant_lease(LeaseId(number as i64), 3_000);
            let write =
                Write { client, sequence: Sequence(1), acknowledged: Sequence(0), operation };
            world.ask(0, number, RequestBody::Write(write));
            if number % 100 == 0 {
                world.settle();
            }
        }
        assert_eq!(world.node(0).state().leases().len(), 2_000);
        world.set_syncs(&[sync_ms; 3]);
        world.time_until(3_000 + 5 * sync_ms, |world| world.node(0).state().leases().is_empty());
    }
}

#[test]
fn slow_leader_steps_aside_although_a_follower_stalls_every_two_seconds() {
    let mut world = World::with_syncs(&[0; 3]);
    for (follower_ms, for_ms) in [(0, 1_700), (60, 300)].repeat(5) {
        world.set_syncs(&[100, 0, follower_ms]);
        world.write_for(for_ms);
    }
    assert_eq!(world.node(1).raft().term(), Term(2));
}

#[test]
fn brief_silence_of_the_leader_causes_no_election_while_elections_are_slow() {
    let mut world = World::with_syncs(&[2_000; 3]);
    for number in 1..=3 {
        world.call_within(2_000, put(number, "key", "value"));
    }
    world.cut_off.insert(0);
    world.wait(1_000);
    assert!(world.node(0).raft().is_leader());
    assert_eq!([1, 2].map(|follower| world.node(follower).raft().term()), [Term(1); 2]);
}

/// Returns a cluster of one voter with a fast disk and one new member, which has not received any
/// entry yet.
fn with_new_member(sync_ms: u64, read_only: bool) -> World {
    let disks = vec![Free::default(), Free::default()];
    let mut world = World::linked(TempDir::new().unwrap(), disks, SnapshotOptions::default());
    let now = world.now;
    world.node(0).bootstrap(now, cluster_of(1));
    world.wait(200);
    let seen = world.node(0).seen_members();
    let change = MemberChange::add(NodeId(2), read_only);
    world.call_within(0, RequestBody::ChangeMembers { seen, change });
    let now = world.now;
    let request = JoinRequest { member: member(2), address: "127.0.0.1:9002".to_owned() };
    world.node(0).on_join_request(now, request);
    world.wait(50);
    let now = world.now;
    let index = world.node(0).seen_members().index;
    let configuration = world.node(0).configuration().unwrap().clone();
    let accept = PeerMessage::JoinAccept(JoinAccept { index, configuration });
    world.node(1).on_message(now, member(1), accept);
    world.set_syncs(&[0, sync_ms]);
    world.link_all();
    world
}

#[test]
fn new_member_with_a_slow_disk_gets_its_vote_under_load() {
    for sync_ms in [200, 5_000] {
        let mut world = with_new_member(sync_ms, false);
        let is_promoted = (0..20).any(|_| {
            world.write_for(sync_ms);
            world.node(0).raft().log().voters().len() == 2
        });
        assert!(is_promoted, "{sync_ms} ms");
    }
}

#[test]
fn new_member_whose_disk_gets_ever_slower_gets_no_vote() {
    let mut world = with_new_member(100, false);
    for sync_ms in (100..3_000).step_by(25) {
        world.set_syncs(&[0, sync_ms]);
        world.write_for(100);
    }
    assert_eq!(world.node(0).raft().log().voters().len(), 1);
}

#[test]
fn learner_with_a_slow_disk_counts_as_in_sync_under_load_until_its_disk_hangs() {
    let mut world = with_new_member(2_000, true);
    for (sync_ms, is_in_sync) in [(2_000, true), (u64::MAX, false)] {
        world.set_syncs(&[0, sync_ms]);
        world.write_for(20_000);
        let response = world.call_within(0, RequestBody::Roster { stale: true });
        let ResponseBody::Roster(roster) = response else { panic!("{response:?}") };
        assert_eq!(roster.in_sync.contains(&NodeId(2)), is_in_sync);
    }
}

#[test]
fn removal_waits_for_the_slow_voter_that_it_relies_on() {
    let mut world = World::with_syncs(&[0, 5_000, 0]);
    world.write_for(1_000);
    let seen = world.node(0).seen_members();
    let change = MemberChange::Remove { ids: vec![NodeId(3)], force: true };
    world.call_within(0, RequestBody::ChangeMembers { seen, change });
    world.write_for(20_000);
    assert_eq!(world.node(0).raft().log().voters().len(), 2);
}
