use std::collections::{BTreeMap, BTreeSet};
use std::thread;

use kvstore_client::{Bytes, Client, Error, KeyRange, LeaseId, Range, Replacement, Revision};
use kvstore_test_cluster::TestCluster;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::{LONG, TestResult};

const PREFIX: &str = "app/";
/// The last two keys are the neighbours of the prefix.
const KEYS: [&str; 7] = ["app/", "app/a", "app/a/b", "app/b", "app/c", "app", "app0"];

/// A key's value, whether it has a lease, and the revision that wrote it.
type Entry = (Bytes, bool, Revision);
type State = BTreeMap<Bytes, Entry>;
/// The value that each key gets, or `None` if it is deleted.
type Writes = BTreeMap<Bytes, Option<Bytes>>;

#[derive(Debug)]
enum Goal {
    Import { pairs: BTreeMap<Bytes, Bytes>, prune: bool },
    Revert(Revision),
    RevertTo(Revision),
}

/// Every state that the store has had, from revision 1 on.
struct Model(Vec<State>);

impl Model {
    fn revision(&self) -> Revision {
        Revision(self.0.len() as u64)
    }

    fn at(&self, revision: Revision) -> &State {
        &self.0[revision.0.max(1) as usize - 1]
    }

    fn now(&self) -> &State {
        self.at(self.revision())
    }

    /// Applies `writes` as one revision, unless they change nothing.
    fn apply(&mut self, writes: Writes, has_lease: bool) {
        let (mut state, revision) = (self.now().clone(), self.revision().next());
        for (key, value) in writes {
            match value {
                Some(value) => state.insert(key, (value, has_lease, revision)),
                None => state.remove(&key),
            };
        }
        if state != *self.now() {
            self.0.push(state);
        }
    }

    /// Returns what reaching `goal` must write, or `None` if it must be refused.
    fn writes_for(&self, goal: &Goal) -> Option<Writes> {
        let mut writes = Writes::new();
        for key in KEYS.map(Bytes::from) {
            let is_under_prefix = key.starts_with(PREFIX.as_bytes());
            let mut current = self.now().get(&key).cloned();
            let wanted = match goal {
                Goal::Import { pairs, prune }
                    if pairs.contains_key(&key) || (*prune && is_under_prefix) =>
                {
                    pairs.get(&key).map(|value| (value.clone(), false, Revision(0)))
                }
                Goal::RevertTo(revision) if is_under_prefix => {
                    self.at(*revision).get(&key).cloned()
                }
                Goal::Revert(revision) => {
                    let before = self.at(Revision(revision.0 - 1)).get(&key).cloned();
                    current = self.at(*revision).get(&key).cloned();
                    if before == current || has_lease(before.as_ref()) {
                        continue;
                    }
                    let mut later = self.0[revision.0 as usize..].iter();
                    if !has_lease(current.as_ref())
                        && later.any(|state| state.get(&key) != current.as_ref())
                    {
                        return None;
                    }
                    before
                }
                _ => continue,
            };
            let is_leased = has_lease(current.as_ref()) || has_lease(wanted.as_ref());
            let [old, new] = [current, wanted].map(|entry| entry.map(|(value, ..)| value));
            if old != new && !is_leased {
                writes.insert(key, new);
            }
        }
        Some(writes)
    }
}

fn has_lease(entry: Option<&Entry>) -> bool {
    entry.is_some_and(|entry| entry.1)
}

fn random_value(rng: &mut StdRng) -> Bytes {
    vec![rng.random_range(0..3_u8)].into()
}

fn random_goal(rng: &mut StdRng, newest: Revision) -> Goal {
    let revision = Revision(newest.0.saturating_sub(rng.random_range(0..6)).max(1));
    match rng.random_range(0..3) {
        0 => Goal::Revert(revision),
        1 => Goal::RevertTo(revision),
        _ => {
            let mut pairs = BTreeMap::new();
            for _ in 0..3 {
                pairs.insert(Bytes::from(KEYS[rng.random_range(0..5_usize)]), random_value(rng));
            }
            Goal::Import { pairs, prune: rng.random_bool(0.5) }
        }
    }
}

/// Lets another client make up to two random writes.
fn interfere(rng: &mut StdRng, other: &Client, lease: LeaseId, model: &mut Model) -> TestResult {
    for _ in 0..rng.random_range(0..3) {
        let key = Bytes::from(KEYS[rng.random_range(0..KEYS.len())]);
        let value = rng.random_bool(0.6).then(|| random_value(rng));
        let is_leased = rng.random_bool(0.2);
        let revision = match &value {
            Some(value) if is_leased => other.put_with_lease(&key, value, lease)?.revision,
            Some(value) => other.put(&key, value)?.revision,
            None => other.delete(&key)?.revision,
        };
        model.apply(Writes::from([(key, value)]), is_leased);
        assert_eq!(revision, model.revision());
    }
    Ok(())
}

fn plan(client: &Client, goal: &Goal) -> Result<Replacement, Error> {
    let reply = match goal {
        Goal::Import { pairs, prune } => client.plan_import(PREFIX, pairs.clone(), *prune),
        Goal::Revert(revision) => client.plan_revert("", *revision, false),
        Goal::RevertTo(revision) => client.plan_revert_to(PREFIX, *revision),
    };
    Ok(reply?.value)
}

fn stored(client: &Client) -> Result<(State, Revision), Error> {
    let reply = client.range(Range::new(KeyRange::prefix("")))?;
    let pairs = reply.value.pairs.into_iter();
    let entries = pairs.map(|it| (it.key, (it.value, it.lease != LeaseId::NONE, it.mod_revision)));
    Ok((entries.collect(), reply.revision))
}

/// Runs `work` while the leader is killed, or without a failure.
fn during_failover<T: Send>(
    cluster: &TestCluster,
    fails: bool,
    work: impl FnOnce() -> T + Send,
) -> T {
    let victim = fails.then(|| cluster.leader());
    thread::scope(|scope| {
        let worker = scope.spawn(work);
        let Some(victim) = victim else { return worker.join().unwrap() };
        cluster.kill(victim);
        let result = worker.join().unwrap();
        cluster.restart(victim);
        result
    })
}

/// Runs random replacements, and adds to `outcomes` how they have ended.
fn compare_with_model(seed: u64, outcomes: &mut BTreeSet<&'static str>) -> TestResult {
    let cluster = TestCluster::start(3);
    let (first, other) = (cluster.client(), cluster.client());
    let client = first.with_timeout(LONG);
    let lease = other.grant_lease(60 * LONG)?.value;
    let (mut rng, mut model) = (StdRng::seed_from_u64(seed), Model(vec![State::new()]));
    for step in 0..60 {
        interfere(&mut rng, &other, lease, &mut model)?;
        let goal = random_goal(&mut rng, model.revision());
        let place = format!("seed {seed}, step {step}, {goal:?}");
        let planned = during_failover(&cluster, step % 30 == 10, || plan(&client, &goal));
        let Some(writes) = model.writes_for(&goal) else {
            assert_eq!(planned.map_err(|error| error.code()), Err("mismatch"), "{place}");
            outcomes.insert("refused");
            continue;
        };
        let Replacement { changes, leased, .. } = planned?;
        let found: Writes = changes.iter().map(|it| (it.key.clone(), it.new.clone())).collect();
        assert_eq!(found, writes, "{place}");
        if !leased.is_empty() {
            outcomes.insert("leased");
        }

        let previewed = model.now().clone();
        interfere(&mut rng, &other, lease, &mut model)?;
        let is_current = writes.keys().all(|key| model.now().get(key) == previewed.get(key));
        let result = during_failover(&cluster, step % 15 == 14, || client.replace(&changes));
        let expected = if is_current { Ok(()) } else { Err("mismatch") };
        assert_eq!(result.map(drop).map_err(|error| error.code()), expected, "{place}");
        outcomes.insert(if is_current { "applied" } else { "overtaken" });
        if is_current {
            model.apply(writes, false);
        }
        assert_eq!(stored(&client)?, (model.now().clone(), model.revision()), "{place}");
    }
    Ok(())
}

#[test]
fn reverts_and_imports_match_a_model_through_failovers_and_beside_another_writer() -> TestResult {
    let mut outcomes = BTreeSet::new();
    for seed in 0..3 {
        compare_with_model(seed, &mut outcomes)?;
    }
    assert_eq!(Vec::from_iter(outcomes), ["applied", "leased", "overtaken", "refused"]);
    Ok(())
}

#[test]
fn replacement_whose_response_is_lost_is_applied_once_and_is_no_mismatch() -> TestResult {
    let cluster = TestCluster::start(3);
    let client = cluster.client();
    let changes = client.plan_import(PREFIX, [("app/a", "1")], false)?.value.changes;
    let patient = client.with_timeout(LONG);
    client.lose_next_write_response();
    let reply = thread::scope(|scope| {
        let worker = scope.spawn(|| patient.replace(&changes));
        client.wait_until_cut_off();
        cluster.kill(cluster.leader());
        client.heal();
        worker.join().unwrap()
    })?;
    assert_eq!((reply.revision, stored(&patient)?.1), (Revision(2), Revision(2)));
    Ok(())
}

#[test]
fn six_thousand_keys_of_one_kib_are_imported_and_reverted_in_one_revision_each() -> TestResult {
    let cluster = TestCluster::start(1);
    let client = cluster.client();
    let pairs = |byte: u8| (0..6_000).map(move |n| (format!("app/{n}"), vec![byte; 1024]));
    for (byte, prune) in [(1, false), (2, true)] {
        client.replace(&client.plan_import(PREFIX, pairs(byte), prune)?.value.changes)?;
    }
    let undo = client.plan_revert("", Revision(3), false)?.value;
    assert_eq!(undo, client.plan_revert_to(PREFIX, Revision(2))?.value);
    assert_eq!((undo.changes.len(), client.replace(&undo.changes)?.revision), (6_000, Revision(4)));
    assert_eq!(client.plan_import(PREFIX, pairs(1), true)?.value, Replacement::default());
    Ok(())
}

#[test]
fn revert_resumes_after_some_of_its_parts_only_if_asked() -> TestResult {
    let cluster = TestCluster::start(1);
    let client = cluster.client();
    client.put("app/a", "1")?;
    client.put("app/b", "2")?;
    let revision = client.delete_range(KeyRange::prefix(PREFIX))?.revision;
    let changes = client.plan_revert(PREFIX, revision, false)?.value.changes;
    client.replace(&changes[..1])?;
    assert_eq!(client.plan_revert(PREFIX, revision, false).unwrap_err().code(), "mismatch");
    assert_eq!(client.plan_revert(PREFIX, revision, true)?.value.changes, changes[1..]);
    client.put("app/a", "3")?;
    assert_eq!(client.plan_revert(PREFIX, revision, true).unwrap_err().code(), "mismatch");
    Ok(())
}

#[test]
fn revert_does_not_revive_the_key_of_an_ended_lease() -> TestResult {
    let cluster = TestCluster::start(1);
    let client = cluster.client();
    let lease = client.grant_lease(LONG)?.value;
    let held = client.put_with_lease("app/lock", "holder", lease)?.revision;
    client.revoke_lease(lease)?;
    for plan in [client.plan_revert("", held.next(), false)?, client.plan_revert_to(PREFIX, held)?]
    {
        assert_eq!((plan.value.changes.len(), plan.value.leased), (0, vec!["app/lock".into()]));
    }
    Ok(())
}

#[test]
fn plan_rejects_an_empty_prefix_a_foreign_key_and_a_revision_beyond_the_history() -> TestResult {
    let cluster = TestCluster::start(1);
    let client = cluster.client();
    for value in ["1", "2", "3"] {
        client.put("app/a", value)?;
    }
    client.compact(Revision(4))?;
    for (result, code) in [
        (client.plan_import("", [("app/a", "1")], true), "invalid"),
        (client.plan_import(PREFIX, Vec::<(Bytes, Bytes)>::new(), true), "invalid"),
        (client.plan_import(PREFIX, [("web/a", "1")], false), "invalid"),
        (client.plan_revert_to("", Revision(4)), "invalid"),
        (client.plan_revert_to(PREFIX, Revision(0)), "invalid"),
        (client.plan_revert_to(PREFIX, Revision(2)), "compacted"),
        (client.plan_revert_to(PREFIX, Revision(5)), "future_revision"),
        (client.plan_revert("", Revision(0), false), "invalid"),
        (client.plan_revert("", Revision(2), false), "compacted"),
        (client.plan_revert("", Revision(5), false), "future_revision"),
    ] {
        assert_eq!(result.map_err(|error| error.code()), Err(code));
    }
    Ok(())
}
