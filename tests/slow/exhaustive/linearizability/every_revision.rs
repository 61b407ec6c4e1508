//! Compares the revision check with a brute-force check on short random histories, trying every
//! revision for each write with an unknown outcome.

use std::collections::BTreeSet;

use kvstore_testkit::checker::history::{Attempt, Ending, History};
use kvstore_testkit::checker::linearizability::{Judgement, Model};
use kvstore_testkit::checker::revisions::{self, RevisionViolation};
use kvstore_testkit::checker::store_model::{Input, Output, Store};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::STEP_LIMIT;
use super::every_order::{State, input, output, true_output};

const HISTORIES: u64 = 6_000;

/// Generates a history from a sequential execution. A tenth of the operations get a random output,
/// a third get no response, and some revisions are skipped.
fn random_history(seed: u64) -> Vec<Attempt> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut state = State::default();
    let mut revision = 0;
    let mut attempts = Vec::new();
    for op_id in 0..rng.random_range(1..=7) {
        revision += u64::from(rng.random_bool(0.1));
        let input = input(&mut rng);
        let truth = true_output(&mut rng, &state, &input);
        let changes_key = truth == Output::Done;
        let output = if rng.random_bool(0.1) { output(&mut rng, &input) } else { truth };
        let answered = rng.random_bool(0.66);
        if input != Input::Get && (answered || rng.random_bool(0.6)) {
            state = Store::step(&state, &input, None)
                .expect("a step without an output always succeeds");
            revision += u64::from(changes_key || answered && output == Output::Done);
        }
        let call_ns = op_id + 3 - rng.random_range(0..=3);
        let ret_ns = op_id + 3 + rng.random_range(0..=3);
        let ok = Ending::Ok { ret_ns, output, revision: Some(revision) };
        let ending = if answered { ok } else { Ending::Unknown { ret_ns: None } };
        let client = op_id;
        let key = "k".to_owned();
        attempts.push(Attempt {
            op_id,
            client,
            sequence: None,
            node: None,
            key,
            input,
            call_ns,
            ending,
        });
    }
    attempts
}

/// Returns the highest revision in any response received before `call_ns`.
fn known(attempts: &[Attempt], call_ns: u64) -> u64 {
    let responses = attempts.iter().filter_map(Attempt::response);
    responses
        .filter(|(at, ..)| *at < call_ns)
        .filter_map(|(.., revision)| revision)
        .max()
        .unwrap_or(0)
}

/// Returns whether the operations from `next` on can be assigned revisions, other than those
/// `taken`, such that a replay reproduces every response.
fn some_revisions_explain(
    attempts: &[Attempt],
    next: usize,
    taken: &mut Vec<(u64, bool, usize)>,
) -> bool {
    let Some(attempt) = attempts.get(next) else { return replay(attempts, taken) };
    let is_read = !attempt.may_change_key();
    let made: BTreeSet<u64> =
        attempts.iter().filter(|write| write.may_change_key()).filter_map(revision).collect();
    let candidates = match revision(attempt) {
        Some(revision) => vec![Some(revision)],
        None if is_read => vec![None],
        None => {
            let last = attempts.iter().filter_map(revision).max().unwrap_or(0);
            let free = known(attempts, attempt.call_ns) + 1..=last;
            let free = free.filter(|r| !made.contains(r) && taken.iter().all(|t| t.1 || t.0 != *r));
            free.map(Some).chain([None]).collect()
        }
    };
    candidates.into_iter().any(|candidate| {
        let depth = taken.len();
        taken.extend(candidate.map(|revision| (revision, is_read, next)));
        let explained = some_revisions_explain(attempts, next + 1, taken);
        taken.truncate(depth);
        explained
    })
}

fn revision(attempt: &Attempt) -> Option<u64> {
    attempt.response().and_then(|(.., revision)| revision)
}

fn replay(attempts: &[Attempt], taken: &[(u64, bool, usize)]) -> bool {
    let mut order = taken.to_vec();
    order.sort_unstable();
    let mut operations = order.iter().map(|(.., attempt)| attempts[*attempt].operation());
    operations.try_fold(State::default(), |state, operation| operation.step(&state)).is_some()
}

#[test]
fn revision_check_agrees_with_brute_force() {
    let mut counts = [0, 0];
    for seed in 0..HISTORIES {
        let attempts = random_history(seed);
        let history = History::new(attempts.clone()).expect("no write is repeated");
        let holds = match revisions::check(&history, STEP_LIMIT) {
            Judgement::Holds => true,
            Judgement::Violated(RevisionViolation::WrongState { .. }) => false,
            verdict => panic!("seed {seed}: every revision is true, but {verdict}"),
        };
        let expected = some_revisions_explain(&attempts, 0, &mut Vec::new());
        assert_eq!(holds, expected, "seed {seed}: {attempts:#?}");
        counts[usize::from(holds)] += 1;
    }
    assert!(
        counts.iter().all(|count| *count > HISTORIES / 20),
        "both verdicts are common: {counts:?}"
    );
}
