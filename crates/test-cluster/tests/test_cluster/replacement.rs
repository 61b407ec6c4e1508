use std::collections::{BTreeMap, BTreeSet};
use std::thread;

use kvstore_client::{
    Bytes, Client, Error, KeyChange, KeyRange, LeaseId, Range, Replacement, Revision,
};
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
        let (mut writes, mut has_left_out) = (Writes::new(), false);
        for key in KEYS.map(Bytes::from) {
            let mut current = self.now().get(&key).cloned();
            let wanted = match goal {
                Goal::Revert(revision) => {
                    let before = self.at(Revision(revision.0 - 1)).get(&key).cloned();
                    current = self.at(*revision).get(&key).cloned();
                    if before == current {
                        continue;
                    }
                    let mut later = self.0[revision.0 as usize..].iter();
                    let is_unchanged = later.all(|state| state.get(&key) == current.as_ref());
                    let can_be_restored = before.is_some() && is_unchanged;
                    if has_lease(before.as_ref()) || has_lease(current.as_ref()) && !can_be_restored
                    {
                        has_left_out = true;
                    } else if !is_unchanged {
                        return None;
                    } else if has_lease(current.as_ref()) || value(&before) != value(&current) {
                        writes.insert(key, value(&before));
                    }
                    continue;
                }
                _ if !goal.covers(&key) => continue,
                Goal::Import { pairs, .. } => match pairs.get(&key) {
                    Some(_) if has_lease(current.as_ref()) => return None,
                    wanted => wanted.map(|value| (value.clone(), false, Revision(0))),
                },
                Goal::RevertTo(revision) => self.at(*revision).get(&key).cloned(),
            };
            let is_leased = has_lease(current.as_ref()) || has_lease(wanted.as_ref());
            if value(&current) != value(&wanted) && !is_leased {
                writes.insert(key, value(&wanted));
            }
        }
        // Only a revision with one key can have a lease here.
        (!has_left_out).then_some(writes)
    }

    /// Returns whether `writes`, which were planned for `goal` at `revision`, may still be applied.
    fn is_current(&self, goal: &Goal, writes: &Writes, revision: Revision) -> bool {
        let steps = self.0[revision.0 as usize - 1..].array_windows();
        let has_changed = |[old, new]: &[State; 2]| {
            KEYS.map(Bytes::from).iter().any(|key| {
                let versions = [old.get(key), new.get(key)];
                let is_permanent = versions.into_iter().flatten().any(|entry| !entry.1);
                versions[0] != versions[1] && is_permanent && goal.covers(key)
            })
        };
        writes.is_empty()
            || writes.keys().all(|key| self.now().get(key) == self.at(revision).get(key))
                && match goal {
                    Goal::Import { pairs, prune: false } => {
                        pairs.keys().all(|key| self.now().get(key) == self.at(revision).get(key))
                    }
                    _ => !steps.into_iter().any(has_changed),
                }
    }
}

impl Goal {
    /// Returns whether the goal says what `key` must be, whatever its changes were.
    fn covers(&self, key: &Bytes) -> bool {
        match self {
            Self::Import { pairs, prune: false } => pairs.contains_key(key),
            Self::Import { .. } | Self::RevertTo(_) => key.starts_with(PREFIX.as_bytes()),
            Self::Revert(_) => false,
        }
    }
}

fn value(entry: &Option<Entry>) -> Option<Bytes> {
    entry.as_ref().map(|entry| entry.0.clone())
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

fn writes_of(changes: &[KeyChange]) -> Writes {
    changes.iter().map(|it| (it.key.clone(), it.new.clone())).collect()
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
    for step in 0..100 {
        interfere(&mut rng, &other, lease, &mut model)?;
        let goal = random_goal(&mut rng, model.revision());
        let place = format!("seed {seed}, step {step}, {goal:?}");
        let planned = during_failover(&cluster, step % 50 == 10, || plan(&client, &goal));
        let Some(writes) = model.writes_for(&goal) else {
            assert_eq!(planned.map_err(|error| error.code()), Err("mismatch"), "{place}");
            outcomes.insert("refused");
            continue;
        };
        let Replacement { changes, leased, .. } = planned?;
        assert_eq!(writes_of(&changes), writes, "{place}");
        if !leased.is_empty() {
            outcomes.insert("leased");
        }

        let previewed = model.revision();
        if rng.random_bool(0.3) {
            // A second importer or reverter has made its plan at the same revision, and is faster.
            let rival = random_goal(&mut rng, previewed);
            if let Some(writes) = model.writes_for(&rival) {
                other.replace(&plan(&other, &rival)?.changes)?;
                model.apply(writes, false);
            }
        } else {
            interfere(&mut rng, &other, lease, &mut model)?;
        }
        let is_current = model.is_current(&goal, &writes, previewed);
        if is_current && changes.len() > 1 && rng.random_bool(0.3) {
            // An interruption leaves the first part applied. A new plan must have exactly the rest.
            let (first, rest) = changes.split_at(1);
            client.replace(first)?;
            model.apply(writes_of(first), false);
            let resumed = match &goal {
                Goal::Revert(revision) => {
                    client.plan_revert("", *revision, true).map(|it| it.value)
                }
                _ => plan(&client, &goal),
            };
            let expected = match goal {
                Goal::Revert(_) => Some(writes_of(rest)),
                _ => model.writes_for(&goal),
            };
            assert_eq!(resumed.ok().map(|it| writes_of(&it.changes)), expected, "{place}");
            outcomes.insert("interrupted");
            continue;
        }
        let result = during_failover(&cluster, step % 25 == 14, || client.replace(&changes));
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
    assert_eq!(
        Vec::from_iter(outcomes),
        ["applied", "interrupted", "leased", "overtaken", "refused"]
    );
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
    let undo_to = client.plan_revert_to(PREFIX, Revision(2))?.value;
    assert_eq!(writes_of(&undo.changes), writes_of(&undo_to.changes));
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
    assert_eq!(client.plan_revert("", held.next(), false).unwrap_err().code(), "mismatch");
    let plan = client.plan_revert_to(PREFIX, held)?.value;
    assert_eq!((plan.changes.len(), plan.leased), (0, vec!["app/lock".into()]));
    Ok(())
}

#[test]
fn import_with_more_unchanged_keys_than_a_transaction_holds_still_checks_them_all() -> TestResult {
    let cluster = TestCluster::start(1);
    let client = cluster.client();
    let lease = client.grant_lease(LONG)?.value;
    let file = |first: &'static str| {
        (0..15_000).map(move |n| (format!("app/{n:05}"), if n == 0 { first } else { "v" }))
    };
    for part in client.plan_import(PREFIX, file("v"), false)?.value.parts() {
        client.replace(part)?;
    }
    for (prune, first) in [(false, "1"), (true, "2")] {
        let overtaken = client.plan_import(PREFIX, file(first), prune)?.value.changes;
        client.put("app/14999", "other")?;
        assert_eq!(client.replace(&overtaken).unwrap_err().code(), "mismatch");
        let changes = client.plan_import(PREFIX, file(first), prune)?.value.changes;
        client.put_with_lease("app/1-lock", "holder", lease)?;
        client.replace(&changes)?;
    }
    Ok(())
}

#[test]
fn prefix_without_its_slash_is_rejected_if_it_covers_a_folder_and_other_keys() -> TestResult {
    let cluster = TestCluster::start(1);
    let client = cluster.client();
    let is_rejected = |result: Result<_, Error>| {
        result.is_err_and(|it| it.to_string().contains(r#"give "app/""#))
    };
    client.put("app-dev/colour", "red")?;
    client.plan_import("app", [("app-dev/colour", "blue")], true)?;
    assert!(is_rejected(client.plan_import("app", [("app/a", "1")], true)), "in the file");
    let revision = client.put("app/a", "1")?.revision;
    assert!(is_rejected(client.plan_import("app", [("app-dev/a", "1")], true)), "in the store");
    client.delete("app/a")?;
    assert!(is_rejected(client.plan_revert_to("app", revision)), "in the old revision");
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
