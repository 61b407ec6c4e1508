//! Tests that leases end neither early nor never, through elections, pauses, outages and full logs.

use std::assert_matches;

use kvstore_core::types::LeaseId;
use kvstore_core::types::account::Caller;
use kvstore_protocol::client::{LeaseInfo, Put, StoreError, Txn};
use kvstore_wire::MAX_RESPONSE_BYTES;

use super::*;

const LEASE: LeaseId = LeaseId(7);
/// The id of the requests that `World::exchange` sends.
const CALL: u64 = 1 << 40;

fn renew(id: LeaseId) -> RequestBody {
    RequestBody::RenewLease { id }
}

fn renewed(ttl_ms: u64) -> ResponseBody {
    ResponseBody::LeaseRenewed { ttl_ms }
}

fn store_error(error: StoreError) -> ResponseBody {
    ResponseBody::Error(RequestError::Store(error))
}

fn is_redirect(body: &ResponseBody) -> bool {
    matches!(body, ResponseBody::Error(RequestError::NotLeader { .. }))
}

pub(super) fn attach(id: LeaseId, keys: impl IntoIterator<Item = String>) -> Operation {
    Operation::Txn(
        keys.into_iter()
            .fold(Txn::default(), |txn, key| txn.then(Put::new(key, "").with_lease(id))),
    )
}

impl World {
    /// Returns a cluster of `count` nodes with the lease `LEASE`, which was just granted and has
    /// one key.
    fn leased(count: usize, ttl_ms: u64) -> Self {
        let mut world = Self::bootstrapped(count);
        world.grant_with_key(ttl_ms);
        world
    }

    /// Returns a cluster like that of [`Self::leased`], in which the lease has just been renewed, so
    /// that its deadline is local to node 0.
    fn renewed(count: usize, ttl_ms: u64) -> Self {
        let mut world = Self::leased(count, ttl_ms);
        assert_eq!(world.exchange(0, renew(LEASE)), renewed(ttl_ms));
        world
    }

    /// Returns a cluster of `count` nodes with this heartbeat interval and minimum election timeout.
    fn with_timing(count: usize, heartbeat_ms: u64, election_ms: u64) -> Self {
        let [heartbeat, election_min, election_max] =
            [heartbeat_ms, election_ms, election_ms * 2].map(Duration::from_millis);
        let disks: Vec<Free> = (0..count).map(|_| Free::default()).collect();
        for disk in &disks {
            disk.timing.set(Timing { heartbeat, election_min, election_max });
        }
        Self::bootstrapped_on(disks, SnapshotOptions::default())
    }

    fn last_index(&mut self) -> u64 {
        self.node(self.leader().expect("there is a leader")).raft().log().last_index().0
    }

    /// Kills the leader, and restarts it once another node leads. This takes 100 ms.
    fn replace_leader(&mut self) {
        let leader = self.leader().unwrap();
        self.kill(leader);
        self.pass(100);
        self.restart(leader);
    }

    /// Kills all three nodes, restarts the first two after 12 s, and waits until one of them serves.
    fn suffer_outage(&mut self) {
        (0..3).for_each(|node| self.kill(node));
        self.now += Duration::from_secs(12);
        (0..2).for_each(|node| self.restart(node));
        self.pass_until_caught_up();
    }

    fn pass_until_caught_up(&mut self) {
        while !self.running().into_iter().all(|node| self.node(node).has_caught_up()) {
            self.pass(1);
        }
    }

    /// Makes the leader transfer its leadership to `node`. This takes 100 ms.
    fn transfer_leadership_to(&mut self, node: usize) {
        let to = NodeId(node as u64 + 1);
        self.ask(self.leader().unwrap(), 1, RequestBody::Transfer { to });
        self.pass(100);
        assert_eq!(self.leader(), Some(node));
    }

    fn grant_with_key(&mut self, ttl_ms: u64) {
        let granted = self.commit(Operation::grant_lease(LEASE, ttl_ms));
        assert_eq!(granted, Outcome::LeaseGranted { id: LEASE, ttl_ms });
        assert_matches!(self.commit(attach(LEASE, ["app/key".to_owned()])), Outcome::Txn(_));
    }

    /// Returns a write from a new ephemeral session.
    fn new_write(&mut self, node: usize, operation: Operation) -> RequestBody {
        let born = self.node(node).state().cluster_time();
        let client =
            ClientId::Ephemeral { born, nonce: self.node(node).raft().log().last_index().0 << 20 };
        RequestBody::Write(Write {
            client,
            sequence: Sequence(1),
            acknowledged: Sequence(0),
            operation,
        })
    }

    /// Sends a request to `node` and returns the response, without advancing time.
    fn exchange(&mut self, node: usize, body: RequestBody) -> ResponseBody {
        self.ask(node, CALL, body);
        self.settle();
        self.response(CALL).expect("the request gets a response").1.body
    }

    fn commit(&mut self, operation: Operation) -> Outcome {
        let leader = self.leader().expect("there is a leader");
        let write = self.new_write(leader, operation);
        match self.exchange(leader, write) {
            ResponseBody::Written { outcome, .. } => outcome,
            other => panic!("{other:?}"),
        }
    }

    /// Returns whether every running node still has the key of `LEASE`.
    fn has_leased_key(&mut self) -> bool {
        self.running().into_iter().all(|node| self.node(node).state().get(b"app/key").is_some())
    }

    /// Advances time until the key of `LEASE` is gone, for at most `limit_ms`. Returns the time
    /// that passed.
    fn time_to_expiry(&mut self, limit_ms: u64) -> u64 {
        let expired = (1..=limit_ms).find(|_| {
            self.pass(1);
            !self.has_leased_key()
        });
        expired.expect("the lease expires")
    }

    /// Advances time while the followers receive no entries. They respond to heartbeats, so the
    /// leader stays.
    fn pass_without_entries(&mut self, millis: u64) {
        for _ in 0..millis {
            self.now += Duration::from_millis(1);
            for node in self.running() {
                self.turn(node);
            }
            self.network.queue.retain(|(.., message)| {
                !matches!(message, PeerMessage::Raft(Message::AppendEntries(_)))
            });
            self.deliver_all();
        }
    }

    /// Advances time while only node 0 runs. The others then receive its messages late.
    fn pause_followers(&mut self, millis: u64) {
        for _ in 0..millis {
            self.now += Duration::from_millis(1);
            self.turn(0);
        }
        self.deliver_all();
        self.settle();
    }

    /// Pauses the followers for ever longer, until the leader outlasts a pause of a second.
    fn extend_election_timeout(&mut self) {
        for pause_ms in [200, 280, 390, 550, 760] {
            for _ in 0..2 {
                self.pause_followers(pause_ms);
                self.pass(50);
            }
        }
        assert!(self.node(0).raft().status().election_min() > Duration::from_secs(1));
    }

    /// Runs a turn of `node` that began `pause_ms` ago, and was paused before it read `body`.
    fn ask_after_pause(&mut self, node: usize, pause_ms: u64, body: RequestBody) {
        self.ask(node, CALL, body);
        let began = self.now;
        let now = self.now + Duration::from_millis(pause_ms);
        (self.now, self.network.sender) = (now, node);
        self.nodes[node]
            .as_mut()
            .unwrap()
            .process_ready(began, &mut || now, &mut self.network)
            .unwrap();
        self.settle();
    }
}

/// Promise: Leases.
#[test]
fn lease_expires_right_after_its_ttl_since_the_last_renewal() {
    let mut world = World::leased(3, 500);
    for _ in 0..5 {
        world.pass(499);
        assert_eq!(world.exchange(0, renew(LEASE)), renewed(500));
    }
    assert_eq!(world.time_to_expiry(600), 501);
    assert_eq!(world.exchange(0, renew(LEASE)), store_error(StoreError::LeaseNotFound(LEASE)));
}

#[test]
fn renewals_of_one_turn_share_an_entry() {
    let mut world = World::leased(3, 500);
    let before = world.node(0).raft().log().last_index();
    for id in 1..=100 {
        world.ask(0, id, renew(LeaseId(id.cast_signed())));
    }
    world.settle();
    assert_eq!(world.node(0).raft().log().last_index(), before.next());
    for id in (1..=100).map(LeaseId) {
        let expected =
            if id == LEASE { renewed(500) } else { store_error(StoreError::LeaseNotFound(id)) };
        assert_eq!(world.response(id.0.cast_unsigned()).unwrap().1.body, expected);
    }
}

/// Promise: Leases.
#[test]
fn only_the_first_renewal_in_a_term_writes_an_entry() {
    let mut world = World::leased(3, 500);
    for _ in 0..2 {
        let (leader, before) = (world.leader().unwrap(), world.last_index());
        for _ in 0..20 {
            assert_eq!(world.exchange(leader, renew(LEASE)), renewed(500));
            let unknown = world.exchange(leader, renew(LeaseId(8)));
            assert_eq!(unknown, store_error(StoreError::LeaseNotFound(LeaseId(8))));
            world.pass(200);
        }
        assert_eq!(world.last_index(), before + 1);
        let digests = [0, 1, 2].map(|node| world.node(node).state().digest());
        assert_eq!(digests, [digests[0]; 3]);
        world.replace_leader();
    }
}

#[test]
fn renewal_without_an_entry_waits_for_a_majority() {
    let mut world = World::renewed(3, 500);
    world.cut_off.insert(0);
    world.ask(0, 1, renew(LEASE));
    world.pass(20);
    assert!(world.response(1).is_none());
    world.pass(2_000);
    assert!(is_redirect(&world.response(1).unwrap().1.body));
}

#[test]
fn slow_round_of_heartbeats_expires_no_lease() {
    let mut world = World::bootstrapped(3);
    world.extend_election_timeout();
    world.pass(2_000);
    world.grant_with_key(500);
    assert_eq!(world.exchange(0, renew(LEASE)), renewed(500));
    let before = world.last_index();
    world.ask(0, 1, renew(LEASE));
    world.pause_followers(900);
    assert_eq!(world.response(1).unwrap().1.body, renewed(500));
    world.pass(200);
    assert_eq!((world.has_leased_key(), world.last_index()), (true, before));
}

#[test]
fn renewal_whose_round_outlasts_its_ttl_waits_for_the_expiry() {
    // A round that is shorter than three heartbeat intervals starts no grace period.
    let mut world = World::with_timing(3, 250, 5_000);
    world.grant_with_key(500);
    assert_eq!(world.exchange(0, renew(LEASE)), renewed(500));
    world.ask(0, 1, renew(LEASE));
    world.pause_followers(600);
    assert_eq!(world.response(1).unwrap().1.body, store_error(StoreError::LeaseNotFound(LEASE)));
}

#[test]
fn retry_waits_for_the_log_while_the_first_renewal_is_uncommitted() {
    let mut world = World::leased(3, 500);
    for id in 1..=3 {
        world.ask(0, id, renew(LEASE));
        world.pass_without_entries(10);
    }
    assert!((1..=3).all(|id| world.response(id).is_none()));
    world.pass(300);
    assert!((1..=3).all(|id| world.response(id).unwrap().1.body == renewed(500)));
}

/// Promise: Leases.
#[test]
fn only_the_first_election_after_a_renewal_restarts_the_ttl() {
    let mut world = World::renewed(3, 2_000);
    world.pass(1_900);
    world.replace_leader();
    world.pass(900);
    world.replace_leader();
    let lived_ms = 1_100 + world.time_to_expiry(2_000);
    assert!((2_001..2_250).contains(&lived_ms), "{lived_ms} ms after the first election");
}

#[test]
fn renewed_lease_has_its_whole_ttl_and_time_to_redial_after_a_restart_of_all_nodes() {
    for count in [1, 3] {
        let mut world = World::renewed(count, 2_000);
        world.pass(1_900);
        (0..count).for_each(|node| world.kill(node));
        (0..count).for_each(|node| world.restart(node));
        world.pass_until_caught_up();
        assert!(world.time_to_expiry(3_600) >= 3_490);
    }
}

/// Promise: Leases.
#[test]
fn time_to_redial_after_an_outage_survives_a_second_election() {
    // The second leader has seen the outage end, finds it in the log, or starts from a snapshot.
    for (has_seen_it, has_snapshot) in [(true, false), (false, false), (false, true)] {
        let mut world = World::renewed(3, 10_000);
        world.suffer_outage();
        let served_at = world.now;
        world.pass(5_000);
        world.restart(2);
        world.pass(200);
        if has_snapshot {
            world.ask(2, 2, RequestBody::Snapshot);
            world.pass(200);
            world.kill(2);
            world.restart(2);
            assert_eq!(world.node(2).state().leases().term(), world.node(0).raft().term());
            world.pass(200);
        }
        world.transfer_leadership_to(if has_seen_it { 1 - world.leader().unwrap() } else { 2 });
        world.time_to_expiry(7_000);
        let lived_ms = world.now.since(served_at).as_millis();
        assert!(
            (11_490..12_100).contains(&lived_ms),
            "{lived_ms} ms, {has_seen_it} {has_snapshot}"
        );
    }
}

/// Promise: Leases.
#[test]
fn election_whose_first_commit_takes_long_gives_time_to_redial() {
    let mut world = World::with_timing(3, 100, 5_000);
    world.grant_with_key(10_000);
    assert_eq!(world.exchange(0, renew(LEASE)), renewed(10_000));
    world.ask(0, 1, RequestBody::Transfer { to: NodeId(2) });
    world.pass_without_entries(2_000);
    assert_eq!(world.leader(), Some(1));
    assert_ne!(world.node(1).state().leases().term(), world.node(1).raft().term());
    world.time_until(5_000, |world| {
        world.node(1).state().leases().term() == world.node(1).raft().term()
    });
    assert!(world.time_to_expiry(16_000) >= 11_490);
}

/// Promise: Leases.
#[test]
fn lease_that_was_renewed_after_an_outage_gets_no_time_to_redial_after_a_failover() {
    let mut world = World::renewed(3, 2_000);
    world.suffer_outage();
    let leader = world.leader().unwrap();
    assert_eq!(world.exchange(leader, renew(LEASE)), renewed(2_000));
    world.transfer_leadership_to(1 - leader);
    assert!((1_900..2_010).contains(&world.time_to_expiry(4_000)));
}

#[test]
fn renewal_applies_to_a_lease_that_is_granted_again_while_it_waits() {
    let mut world = World::renewed(3, 500);
    world.pass(400);
    let operations = [Operation::revoke_lease(LEASE), Operation::grant_lease(LEASE, 900)];
    for (id, operation) in (1..).zip(operations) {
        let write = world.new_write(0, operation);
        world.ask(0, id, write);
        world.turn(0);
    }
    assert_eq!(world.exchange(0, renew(LEASE)), renewed(900));
    world.commit(attach(LEASE, ["app/key".to_owned()]));
    world.pass(800);
    world.replace_leader();
    assert!(world.time_to_expiry(1_000) > 700, "the next leader knows of the renewal");
}

#[test]
fn time_to_live_and_locks_show_the_local_deadline() {
    let mut world = World::renewed(3, 900);
    world.pass(500);
    world.exchange(0, renew(LEASE));
    world.pass(250);
    let info = world.exchange(0, RequestBody::LeaseInfo { id: LEASE, keys_from: None });
    assert_eq!(info, ResponseBody::Lease(Some(LeaseInfo::new(LEASE, 900, 650))));
    let locks = world.exchange(0, RequestBody::LeasedKeys { prefix: "".into(), from: "".into() });
    assert_matches!(locks, ResponseBody::LeasedKeys(page) if page.keys[0].remaining_ms == 650);
}

#[test]
fn leases_with_the_same_deadline_expire_together() {
    let mut world = World::bootstrapped(3);
    for _ in 0..300 {
        world.commit(Operation::grant_lease(LeaseId::NONE, 500));
    }
    world.pass(500);
    assert_eq!(world.node(0).state().leases().len(), 300);
    world.pass(2);
    assert!(world.node(0).state().leases().is_empty());
}

#[test]
fn pause_before_reading_a_renewal_does_not_shorten_the_lease() {
    for mut world in [World::leased(3, 500), World::renewed(3, 500)] {
        world.ask_after_pause(0, 100, renew(LEASE));
        assert_eq!(world.response(CALL).unwrap().1.body, renewed(500));
        assert_eq!(world.time_to_expiry(600), 501);
    }
}

#[test]
fn pause_before_reading_a_grant_does_not_shorten_the_lease() {
    let mut world = World::bootstrapped(3);
    let grant = world.new_write(0, Operation::grant_lease(LEASE, 500));
    world.ask_after_pause(0, 100, grant);
    world.response(CALL).unwrap();
    world.commit(attach(LEASE, ["app/key".to_owned()]));
    world.pass(100);
    assert_eq!(world.time_to_expiry(600), 401);
}

#[test]
fn renewal_that_waited_for_an_election_gets_the_full_ttl() {
    let mut world = World::leased(3, 500);
    world.pass(390);
    world.kill(0);
    for node in 1..3 {
        world.ask(node, node as u64, renew(LEASE));
    }
    let lived_ms = world.time_to_expiry(600);
    assert!(lived_ms > 500, "{lived_ms} ms");
    let leader = world.leader().unwrap();
    assert_eq!(world.response(leader as u64).unwrap().1.body, renewed(500));
}

#[test]
#[ignore = "slow: `make check-all` runs it"]
fn abandoned_lease_expires_although_the_leader_is_killed_every_second() {
    for (ttl_ms, is_renewed) in [(5_000, false), (5_000, true), (60_000, false)] {
        let mut world =
            if is_renewed { World::renewed(3, ttl_ms) } else { World::leased(3, ttl_ms) };
        let mut lived_ms = 0;
        while world.node(world.leader().unwrap()).state().leases().contains(LEASE) {
            assert!(
                lived_ms < ttl_ms * 5 / 4,
                "a lease of {ttl_ms} ms is alive after {lived_ms} ms"
            );
            world.replace_leader();
            world.pass(900);
            lived_ms += 1_000;
        }
        assert!(lived_ms > ttl_ms, "a lease of {ttl_ms} ms ended within {lived_ms} ms");
    }
}

#[test]
fn stable_leader_logs_one_timestamp_per_second_and_none_without_leases() {
    let mut world = World::leased(1, 60_000);
    let entries_in = |world: &mut World, millis| {
        let before = world.node(0).raft().log().last_index();
        world.pass(millis);
        world.node(0).raft().log().last_index().0 - before.0
    };
    assert_eq!(entries_in(&mut world, 1_000), 10);
    world.pass(11_000);
    assert_eq!(entries_in(&mut world, 3_000), 3);
    world.commit(Operation::revoke_lease(LEASE));
    assert_eq!(entries_in(&mut world, 3_000), 0);
}

#[test]
fn paused_leader_expires_no_lease_when_it_resumes() {
    for mut world in [World::leased(1, 500), World::renewed(1, 500)] {
        world.pass(200);
        world.now += Duration::from_secs(60);
        world.pass(100);
        assert_eq!(world.exchange(0, renew(LEASE)), renewed(500));
    }
}

/// Promise: Leases.
#[test]
fn little_of_a_pause_counts_against_a_lease_whatever_the_election_timeout() {
    for (heartbeat_ms, election_ms, counted_ms) in
        [(30, 150, 150), (30, 5_000, 150), (250, 5_000, 750), (5, 25, 25)]
    {
        let mut world = World::with_timing(1, heartbeat_ms, election_ms);
        world.grant_with_key(2_000);
        assert_eq!(world.exchange(0, renew(LEASE)), renewed(2_000));
        world.step(4_500);
        assert_eq!(
            world.time_to_expiry(2_100),
            2_001 - counted_ms,
            "{heartbeat_ms}, {election_ms}"
        );
    }
}

/// Promise: Leases.
#[test]
fn holder_that_waits_for_a_frozen_majority_keeps_its_lease() {
    for (heartbeat_ms, election_ms, frozen_ms) in [(30, 150, 1_300), (100, 5_000, 4_500)] {
        let mut world = World::with_timing(3, heartbeat_ms, election_ms);
        world.kill(2);
        world.grant_with_key(1_000);
        assert_eq!(world.exchange(0, renew(LEASE)), renewed(1_000));
        world.pass(300);
        world.ask(0, 1, renew(LEASE));
        world.pause_followers(frozen_ms);
        assert_eq!(world.response(1).unwrap().1.body, renewed(1_000), "{election_ms}");
        world.pass(300);
        assert_eq!(world.exchange(0, renew(LEASE)), renewed(1_000), "{election_ms}");
    }
}

/// Promise: Leases.
#[test]
fn abandoned_lease_ends_on_time_on_an_idle_cluster_with_slow_heartbeats() {
    for (count, heartbeat_ms) in [(1, 250), (3, 250), (3, 1_000)] {
        let mut world = World::with_timing(count, heartbeat_ms, 5_000);
        world.grant_with_key(8_000);
        assert_eq!(world.exchange(0, renew(LEASE)), renewed(8_000));
        let renewed_at = world.now;
        // The nodes run only when the leader asks to be woken, as on an idle machine.
        while world.node(0).state().leases().contains(LEASE) {
            let wake = world.node(0).next_wake().expect("a timer is armed");
            world.now = wake.max(world.now + Duration::from_millis(1));
            world.settle();
            assert!(world.now.since(renewed_at).as_millis() <= 8_001, "{count}, {heartbeat_ms}");
        }
        assert_eq!(world.now.since(renewed_at).as_millis(), 8_001);
    }
}

/// Promise: Leases.
#[test]
fn leader_that_cannot_commit_expires_no_lease() {
    let mut world = World::leased(3, 500);
    world.pass_without_entries(5_000);
    assert_eq!(world.leader(), Some(0));
    world.pass(200);
    assert_eq!(world.exchange(0, renew(LEASE)), renewed(500));
}

#[test]
fn unrenewed_lease_keeps_its_remaining_time_through_a_restart_of_all_nodes() {
    let mut world = World::leased(3, 2_000);
    world.pass(1_000);
    for node in 0..3 {
        world.kill(node);
    }
    world.now += Duration::from_secs(3_600);
    for node in 0..3 {
        world.restart(node);
    }
    world.pass(600);
    assert!(world.has_leased_key());
    assert!(world.time_to_expiry(1_000) > 400);
}

/// etcd issues 15247 and 12528.
#[test]
fn deposed_leader_neither_expires_nor_renews_a_lease() {
    let mut world = World::leased(3, 1_000);
    let paused = world.nodes[0].take();
    for _ in 0..10 {
        world.pass(600);
        assert_eq!(world.exchange(world.leader().unwrap(), renew(LEASE)), renewed(1_000));
    }
    world.nodes[0] = paused;
    world.ask(0, 1, renew(LEASE));
    let now = world.now;
    world.network.sender = 0;
    world.nodes[0].as_mut().unwrap().process_ready(now, &mut || now, &mut world.network).unwrap();
    world.pass(600);
    assert!(is_redirect(&world.response(1).unwrap().1.body));
    assert!(world.has_leased_key());
}

/// etcd issue 13690.
#[test]
fn renewal_right_after_the_grant_finds_the_lease_through_any_node() {
    let mut world = World::leased(3, 500);
    let redirect = world.exchange(1, renew(LEASE));
    assert_matches!(redirect, ResponseBody::Error(RequestError::NotLeader { .. }));
    // The new leader gets the renewal before it has applied the grant.
    let grant = world.new_write(0, Operation::grant_lease(LeaseId(8), 900));
    world.ask(0, 1, grant);
    while world.response(1).is_none() {
        world.deliver_all();
        for node in 0..3 {
            world.turn(node);
        }
    }
    world.network.queue.clear();
    world.kill(0);
    assert!(!world.node(1).state().leases().contains(LeaseId(8)));
    for node in 1..3 {
        world.ask(node, node as u64, renew(LeaseId(8)));
    }
    world.pass(60);
    assert_eq!(world.response(world.leader().unwrap() as u64).unwrap().1.body, renewed(900));
}

/// etcd issues 20590 and 21389.
#[test]
fn renewal_that_races_with_expiry_succeeds_only_if_the_keys_stay() {
    for (is_expiry_first, is_local) in [(false, false), (false, true), (true, false), (true, true)]
    {
        let mut world = if is_local { World::renewed(3, 500) } else { World::leased(3, 500) };
        world.pass(500);
        world.now += Duration::from_millis(1);
        if is_expiry_first {
            world.turn(0);
        }
        let response = world.exchange(0, renew(LEASE));
        world.pass(100);
        assert_eq!(
            (response == renewed(500), world.has_leased_key()),
            (!is_expiry_first, !is_expiry_first)
        );
    }
}

/// etcd issue 10686.
#[test]
fn expiry_that_was_lost_with_the_quorum_is_proposed_again() {
    let mut world = World::leased(3, 500);
    world.pass(499);
    world.cut_off.extend(0..3);
    world.pass(2_000);
    assert!(world.has_leased_key());
    world.kill(0);
    world.cut_off.clear();
    world.time_to_expiry(1_000);
}

#[test]
fn renewal_is_accepted_while_the_uncommitted_log_is_full() {
    let mut world = World::leased(3, 500);
    let large = "x".repeat(1 << 20);
    for id in 1..=20 {
        world.ask(0, id, put(id, "key", &large));
    }
    assert_eq!(world.exchange(0, renew(LEASE)), renewed(500));
    assert_matches!(
        world.response(20).unwrap().1.body,
        ResponseBody::Error(RequestError::Busy { .. })
    );
}

#[test]
fn waiting_renewals_are_limited() {
    let mut world = World::leased(3, 500);
    for id in 0..=1 << 16 {
        world.ask(0, id, renew(LEASE));
    }
    world.settle();
    assert_matches!(
        world.response(1 << 16).unwrap().1.body,
        ResponseBody::Error(RequestError::Busy { .. })
    );
    assert_eq!(world.response((1 << 16) - 1).unwrap().1.body, renewed(500));
    assert_eq!(world.exchange(0, renew(LEASE)), renewed(500));
}

#[test]
fn full_disk_ends_no_lease_and_rejects_only_the_renewals_that_need_an_entry() {
    let mut world = World::renewed(1, 1_000);
    world.commit(Operation::grant_lease(LeaseId(8), 3_600_000));
    world.free[0].set(0);
    let is_no_space =
        |body: &ResponseBody| matches!(body, ResponseBody::Error(RequestError::NoSpace(_)));
    let delete = || Operation::Delete { key: vec![7; 500].into() };
    for _ in 0..10_000 {
        let write = world.new_write(0, delete());
        if is_no_space(&world.exchange(0, write)) {
            break;
        }
        world.pass(10);
        assert_eq!(world.exchange(0, renew(LEASE)), renewed(1_000));
    }
    // The timestamps for the second lease now use up the space that is reserved for leases.
    let mut timestamps = 0;
    loop {
        let before = world.last_index();
        for _ in 0..2 {
            world.pass(600);
            assert_eq!(world.exchange(0, renew(LEASE)), renewed(1_000));
        }
        if world.last_index() == before {
            break;
        }
        timestamps += world.last_index() - before;
    }
    assert!(timestamps > 100, "only {timestamps} entries fit after the last delete");
    assert!(is_no_space(&world.exchange(0, renew(LeaseId(8)))));
    world.pass(5_000);
    assert!(world.has_leased_key(), "cluster time stands still while renewals are rejected");
    world.free[0].set(1 << 30);
    assert!(world.time_to_expiry(1_200) > 900);
}

#[test]
fn lease_info_has_the_remaining_time_and_keys() {
    let mut world = World::leased(3, 900);
    world.pass(250);
    let info = |keys| LeaseInfo::new(LEASE, 900, 650).with_keys(keys);
    for keys in [vec![], vec![Bytes::from("app/key")]] {
        let request = RequestBody::LeaseInfo { id: LEASE, keys_from: keys.first().cloned() };
        assert_eq!(world.exchange(0, request), ResponseBody::Lease(Some(info(keys))));
    }
    let unknown = RequestBody::LeaseInfo { id: LeaseId(8), keys_from: Some(Bytes::new()) };
    assert_eq!(world.exchange(0, unknown), ResponseBody::Lease(None));
    assert_eq!(world.exchange(2, RequestBody::ListLeases), ResponseBody::Leases(vec![LEASE]));
}

/// Kubernetes issue 110210 needs the keys to go in one revision.
#[test]
fn lease_with_100_000_keys_expires_in_one_revision_over_many_turns() {
    let mut world = World::leased(1, 500);
    for batch in 0..800 {
        world.commit(attach(LEASE, (0..125).map(|key| format!("app/{batch:03}/{key:03}"))));
    }
    world.pass(500);
    world.now += Duration::from_millis(1);
    let before = world.node(0).state().revision();
    let mut turns = 0;
    while world.node(0).state().key_count() > 0 {
        assert_eq!(world.node(0).state().revision(), before);
        world.turn(0);
        turns += 1;
        assert!(turns < 10_000, "the lease does not expire");
    }
    assert!(turns > 5, "the expiry took only {turns} turns");
    assert_eq!(world.node(0).state().revision(), before.next());
}

#[test]
fn idle_leader_sleeps_until_a_lease_is_due() {
    let mut world = World::leased(1, 555);
    let granted = world.now;
    let mut wakes = 0;
    while world.has_leased_key() {
        let soonest = world.now + Duration::from_millis(1);
        world.now = world.node(0).next_wake().expect("a timer is armed").max(soonest);
        world.settle();
        wakes += 1;
        assert!(wakes < 200);
    }
    assert_eq!(world.now.since(granted), Duration::from_millis(556));
}

#[test]
fn expiries_are_proposed_together_and_only_once() {
    let mut world = World::leased(3, 500);
    for _ in 0..2 {
        world.commit(Operation::grant_lease(LeaseId::NONE, 500));
    }
    world.pass(500);
    let before = world.node(0).raft().log().last_index().0;
    world.cut_off.insert(0);
    world.pass(20);
    assert_eq!(world.node(0).raft().log().last_index().0, before + 3);
}

#[test]
fn waiting_renewal_is_counted_and_gets_a_response_when_its_node_exits() {
    let mut world = World::leased(3, 500);
    world.cut_off.insert(0);
    world.ask(0, CALL, renew(LEASE));
    world.settle();
    assert_eq!(world.usage(0, "waiting_renewals"), 1);
    world.nodes[0].as_mut().unwrap().dismiss_clients(&mut world.network);
    assert_matches!(world.response(CALL).unwrap().1.body, ResponseBody::Error(_));
}

#[test]
fn keys_of_a_lease_are_listed_in_pages_of_one_response() {
    let mut world = World::leased(1, 500);
    for batch in 0..8 {
        world.commit(attach(LEASE, (0..100).map(|key| format!("{batch}{key:04095}"))));
    }
    let request = RequestBody::LeaseInfo { id: LEASE, keys_from: Some(Bytes::new()) };
    let ResponseBody::Lease(Some(info)) = world.exchange(0, request) else { panic!("no lease") };
    assert_eq!(
        (info.keys.len(), info.more),
        (MAX_RESPONSE_BYTES / (4_096 + size_of::<Bytes>()), true)
    );
}

#[test]
fn leader_that_steps_down_redirects_a_renewal_that_waits_for_its_entry() {
    let mut world = World::leased(3, 5_000);
    world.cut_off.insert(0);
    world.ask(0, CALL, renew(LEASE));
    while world.node(0).raft().is_leader() {
        world.pass(1);
    }
    assert!(is_redirect(&world.response(CALL).unwrap().1.body));
    assert_eq!(world.usage(0, "waiting_renewals"), 0);
}

#[test]
fn ipv6_address_of_a_caller_is_reported_after_a_restart_from_a_snapshot() {
    let mut world = World::bootstrapped(1);
    let address = "[2001:db8::7]:51234".parse().unwrap();
    let (caller, caller_address) = (Caller::new(None, address, 1), Some(address));
    world.commit(Operation::GrantLease { id: LEASE, ttl_ms: 60_000, caller, caller_address });
    world.commit(attach(LEASE, ["app/key".to_owned()]));
    let attached = world.node(0).raft().log().last_index();
    world.ask(0, 1, RequestBody::Snapshot);
    world.pass(100);
    world.kill(0);
    world.restart(0);
    world.pass(600);
    assert!(world.node(0).snapshot_index() >= attached, "the lease is read from the snapshot");

    let body = world.exchange(0, RequestBody::LeasedKeys { prefix: "".into(), from: "".into() });
    let ResponseBody::LeasedKeys(page) = body else { panic!("{body:?}") };
    let callers = page.keys.iter().map(|key| (key.lease, key.caller_address, key.is_proxied));
    assert_eq!(Vec::from_iter(callers), [(LEASE, caller_address, true)]);
}
