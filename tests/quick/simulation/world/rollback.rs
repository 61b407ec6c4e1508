//! Scenarios: a node is put back from an old copy of its directory, and the history splits.
//!
//! The checker knows only one history. So each scenario runs its nodes unchecked from the rollback
//! on, and judges them by their responses and their disks.

use bytes::Bytes;
use kvstore::internals::replica::{Replica, whole_state};
use kvstore::internals::verdict::State;
use kvstore_core::time::{Duration, Instant};
use kvstore_core::types::{ClientId, ClientName, Sequence};
use kvstore_protocol::client::{
    MemberChange, Operation, Request, RequestBody, ResponseBody, Write,
};
use kvstore_storage::inspect;
use kvstore_store::StateMachine;
use kvstore_testkit::sim_disk::End;

use super::{SimEvent, World, behind};
use crate::node::{Purpose, SimNode, id_of, with_omitted_entries};
use crate::pipe_plan::Mode;
use crate::rng::Rng;

/// The time allowed for each step.
const STEP: Duration = Duration::from_secs(2);

/// Two nodes acknowledge writes while the third is down. One of them stops, and the other is rolled
/// back and serves with the third. Then the first returns with the only copy of those writes.
///
/// The seed decides whether both majorities use the same term, which has the longer log, whether a
/// snapshot or a further election follows, whether the boot number reveals the rollback, and whether
/// the others are down when the node returns.
///
/// # Panics
/// Unless the returning node serves no read, keeps its writes and stops, while the others serve on.
pub fn run(seed: u64) {
    let rng = &mut Rng::new(seed, 47);
    let mut world = calm_world(seed, 0);
    let [returning, copied, lagging] = rng.shuffled(&[0, 1, 2])[..] else { unreachable!() };
    world.put_anywhere("key", "old");
    world.run_until(world.now + STEP);
    world.end_process(lagging, End::Kill);
    let copy = world.nodes[copied].fork(seed);
    for _ in 0..rng.below(3) {
        world.end_process(copied, End::Kill);
        world.run_until(world.now + STEP);
        world.queue.add(world.now, SimEvent::Start { node: copied });
        world.run_until(world.now + STEP);
    }
    world.put_anywhere("key", "lost");
    world.fill(rng);
    world.run_until(world.now + STEP);
    let machines = world.stop_checking();

    if rng.chance(500_000) {
        copy.raise_boot(world.checker.last_boot(copy.member()), world.plan.disk.segment_bytes);
    }
    world.start_unchecked(copy);
    world.start_unchecked(machines[lagging].fork(seed));
    world.put_anywhere("key", "new");
    world.fill(rng);
    if rng.chance(500_000) {
        let machine = world.stop_unchecked(lagging);
        world.run_until(world.now + STEP);
        world.start_unchecked(machine);
    }
    world.run_until(world.now + STEP);

    // A supervisor restarts the node that has stopped.
    let mut machine = machines[returning].fork(seed);
    for _ in 0..2 {
        let stopped = rng.shuffled(&[copied, lagging]).into_iter().take(rng.below(3) as usize);
        let stopped = Vec::from_iter(stopped.map(|node| world.stop_unchecked(node)));
        world.run_until(world.now + STEP);
        world.start_unchecked(machine);
        for restarted in stopped {
            world.run_until(world.now + Duration::from_millis(rng.below(500)));
            world.start_unchecked(restarted);
        }
        let deadline = world.now + STEP * 2;
        while world.unchecked(returning).displaced_by(Instant::ZERO).is_none() {
            assert!(world.now < deadline, "seed {seed}: the returning node does not stop");
            assert_eq!(world.get(returning, rng.chance(500_000)), None, "seed {seed}");
        }
        machine = world.stop_unchecked(returning);
        assert_eq!(world.stored_state(&machine).get(b"key"), Some("lost".into()), "seed {seed}");
        for node in [copied, lagging] {
            assert_eq!(world.unchecked(node).displaced_by(Instant::ZERO), None, "seed {seed}");
            assert_eq!(world.get(node, false), Some("new".into()), "seed {seed}");
        }
    }
}

/// Two nodes are put back from copies, and serve. The third returns with the lost writes, and its
/// high-water marks reject both. The seed decides whether one of them restarts meanwhile.
///
/// # Panics
/// Unless the returning node stops, while the others serve on and are not told to discard their data.
pub fn run_two_copies(seed: u64) {
    let rng = &mut Rng::new(seed, 48);
    let mut world = calm_world(seed, 0);
    let [returning, first, second] = rng.shuffled(&[0, 1, 2])[..] else { unreachable!() };
    world.put_anywhere("key", "old");
    world.run_until(world.now + STEP);
    let copies = [first, second].map(|node| world.nodes[node].fork(seed));
    for node in [first, second].repeat(3) {
        world.end_process(node, End::Kill);
        world.queue.add(world.now, SimEvent::Start { node });
        world.run_until(world.now + STEP);
        world.put_anywhere("key", "lost");
    }
    world.run_until(world.now + STEP);
    let machines = world.stop_checking();
    copies.into_iter().for_each(|copy| world.start_unchecked(copy));
    world.put_anywhere("key", "new");

    world.start_unchecked(machines[returning].fork(seed));
    if rng.chance(500_000) {
        world.run_until(world.now + Duration::from_millis(rng.below(400)));
        let machine = world.stop_unchecked(first);
        world.start_unchecked(machine);
    }
    let deadline = world.now + STEP * 3;
    while world.state_of(returning) != State::Displaced {
        assert!(world.now < deadline, "seed {seed}: the returning node does not stop");
        world.run_until(world.now + Duration::from_millis(5));
        for node in [first, second] {
            let state = world.state_of(node);
            let discards =
                matches!(state, State::OldCopy | State::WrongDirectory | State::Displaced);
            assert!(!discards, "seed {seed}: node {node} is {state:?}");
        }
    }
    assert_eq!(world.state_of(second), State::Conflict, "seed {seed}");
    world.stop_unchecked(returning);
    world.run_until(world.now + STEP);
    for node in [first, second] {
        assert_eq!(world.get(node, false), Some("new".into()), "seed {seed}");
        assert_eq!(world.state_of(node), State::Serving, "seed {seed}");
    }
}

/// All three nodes are put back from copies that are a few writes apart. The newest starts first.
///
/// # Panics
/// Unless the nodes name the one that is missing, and then all name the newest.
pub fn run_stranded(seed: u64) {
    let order = Rng::new(seed, 49).shuffled(&[0, 1, 2]);
    let mut world = calm_world(seed, 0);
    let mut copies = Vec::from_iter(order.iter().map(|node| {
        for value in ["a", "b", "c"] {
            world.put_anywhere("key", value);
            world.run_until(world.now + STEP);
        }
        world.nodes[*node].fork(seed)
    }));
    world.stop_checking();
    let last = copies.remove(1);
    copies.into_iter().rev().for_each(|copy| world.start_unchecked(copy));
    let assert_advice = |world: &mut World, nodes: &[usize], advice: String| {
        world.run_until(world.now + STEP);
        for node in nodes {
            let text = world.state_of(*node).text(&world.unchecked(*node).facts());
            assert!(text.contains(&advice), "seed {seed}, node {node}: {text}");
        }
    };
    assert_advice(&mut world, &[order[0], order[2]], format!("start node {}", id_of(order[1])));
    world.start_unchecked(last);
    assert_advice(&mut world, &order, format!("restore the directory of node {}", id_of(order[2])));
}

/// A cluster grows from one node, which is then put back from the time when it was alone.
///
/// # Panics
/// Unless the copy serves nothing and appends nothing while the others run, and serves afterwards.
pub fn run_only_voter(seed: u64) {
    let mut world = calm_world(seed, 2);
    world.put_anywhere("key", "old");
    let copy = world.nodes[0].fork(seed);
    for node in 1..3 {
        world.ask_leader(MemberChange::add(id_of(node), false));
        world.run_until(world.now + STEP * 4);
    }
    assert_eq!(world.voters(), [0, 1, 2], "seed {seed}");
    world.put_anywhere("key", "new");
    let machines = world.stop_checking();
    for machine in &machines[1..] {
        world.start_unchecked(machine.fork(seed));
    }
    world.run_until(world.now + STEP);

    let last_index = world.stored_state(&copy).index();
    world.start_unchecked(copy);
    let deadline = world.now + STEP * 3;
    while world.now < deadline {
        assert_eq!([true, false].map(|stale| world.get(0, stale)), [None, None], "seed {seed}");
        assert!(!world.put(0, "key", "lost"), "seed {seed}");
    }
    assert_eq!(world.unchecked(0).raft().log().last_index(), last_index, "seed {seed}");
    assert_eq!(world.get(1, false), Some("new".into()), "seed {seed}");
    for node in 1..3 {
        world.stop_unchecked(node);
    }
    world.run_until(world.now + STEP * 2);
    assert_eq!(world.get(0, false), Some("old".into()), "seed {seed}");
}

/// Returns three machines without clients or faults, of which all but `spares` have formed a cluster.
fn calm_world(seed: u64, spares: usize) -> World {
    let mut plan = behind::plan(seed, Mode::Bytes);
    (plan.clients.asking, plan.spares) = (0, spares);
    (plan.clients.has_users, plan.clients.embeds_node, plan.quota_bytes) = (false, false, None);
    let mut world = World::new(seed, plan, false);
    world.run_until(Instant::ZERO + STEP * 2);
    world
}

impl World {
    /// Kills all nodes permanently, and returns clones of their machines.
    fn stop_checking(&mut self) -> Vec<SimNode> {
        for node in 0..self.plan.nodes {
            self.end_process(node, End::Kill);
            self.nodes[node].purpose = Purpose::Doomed;
        }
        self.nodes.iter().map(|machine| machine.fork(0)).collect()
    }

    fn unchecked(&self, node: usize) -> &Replica {
        self.impostors.process(node).expect("the node has not exited").replica()
    }

    fn state_of(&self, node: usize) -> State {
        self.unchecked(node).verdict(Instant::ZERO).state()
    }

    /// Returns the state after all entries on the disk of the stopped `machine`.
    fn stored_state(&self, machine: &SimNode) -> StateMachine {
        let found = inspect(&mut machine.disk.fork(0)).recovered.expect("the disk is intact");
        let found = with_omitted_entries(found, &machine.disk);
        let whole = whole_state(found.snapshot, found.entries, self.plan.limits.sessions);
        whole.expect("the log is readable").expect("the node has data").1
    }

    fn call(&mut self, node: usize, body: RequestBody) -> Option<ResponseBody> {
        let request = Request { id: 1, time_left_ms: 900, options: Default::default(), body };
        Some(self.ask_node(node, &request)?.body)
    }

    /// Returns the value of `key` that `node` serves, or `None` if it serves none.
    fn get(&mut self, node: usize, stale: bool) -> Option<Bytes> {
        match self.call(node, RequestBody::Get { key: "key".into(), stale })? {
            ResponseBody::Value(value) => Some(value.expect("every copy has the key")),
            _ => None,
        }
    }

    /// Returns whether `node` acknowledges a put.
    fn put(&mut self, node: usize, key: &'static str, value: impl Into<Bytes>) -> bool {
        let write = Write {
            client: ClientId::Named(ClientName::new(b"rollback").expect("the name is valid")),
            sequence: Sequence(self.take_number()),
            acknowledged: Sequence(0),
            operation: Operation::Put { key: key.into(), value: value.into(), ttl_ms: None },
        };
        matches!(self.call(node, RequestBody::Write(write)), Some(ResponseBody::Written { .. }))
    }

    /// Sends a put to each running node in turn, until one acknowledges it.
    fn put_anywhere(&mut self, key: &'static str, value: impl Into<Bytes> + Clone) {
        let deadline = self.now + STEP * 5;
        for node in (0..self.plan.nodes).cycle() {
            assert!(self.now < deadline, "no node accepts a put");
            let runs = self.nodes[node].process.is_some() || self.impostors.occupy(node);
            if runs && self.put(node, key, value.clone()) {
                return;
            }
        }
    }

    /// Lengthens the log, sometimes by enough to cause a snapshot.
    fn fill(&mut self, rng: &mut Rng) {
        for _ in 0..rng.pick(&[0, 3, 20]) {
            self.put_anywhere("filler", vec![0; 3_000]);
        }
    }
}
