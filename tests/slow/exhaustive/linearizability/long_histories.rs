//! Tests the checkers on histories as long as those of real runs, with many unknown outcomes.

use std::assert_matches;

use kvstore_testkit::checker::history::{Attempt, Ending, History};
use kvstore_testkit::checker::linearizability::{Judgement, Model, check};
use kvstore_testkit::checker::revisions;
use kvstore_testkit::checker::store_model::{Input, Output, Store, Value};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::STEP_LIMIT;

/// The usual number of concurrent clients.
pub(crate) const CLIENTS: usize = 16;

/// Generates a correct history of `clients` busy clients on one key. A tenth of the operations get
/// no response, and half of those are never applied. Each value is written once.
pub(crate) fn random_run(seed: u64, operations: u64, clients: usize) -> Vec<Attempt> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut moments = random_moments(&mut rng, operations, clients);
    moments.sort_unstable();
    let mut state = None;
    let mut revision = 0;
    let mut run = Vec::new();
    for (_, op_id, client, call_ns, ret_ns) in moments {
        let input = random_input(&mut rng, &state, format!("v{op_id}").into());
        let output = match &input {
            Input::Get => Output::Value(state.clone()),
            Input::Delete if state.is_none() => Output::NotFound,
            _ => Output::Done,
        };
        let answered = rng.random_bool(0.9);
        if input != Input::Get && (answered || rng.random_bool(0.5)) {
            state = Store::step(&state, &input, None)
                .expect("a step without an output always succeeds");
            revision += u64::from(output == Output::Done);
        }
        let ok = Ending::Ok { ret_ns, output, revision: Some(revision) };
        let ending = if answered { ok } else { Ending::Unknown { ret_ns: None } };
        let sequence = Some(op_id);
        let key = "k".to_owned();
        run.push(Attempt { op_id, client, sequence, node: None, key, input, call_ns, ending });
    }
    run
}

/// Returns, for each operation, the time at which it takes effect, its number, its client, and its
/// call and return times.
fn random_moments(
    rng: &mut StdRng,
    operations: u64,
    clients: usize,
) -> Vec<(u64, u64, u64, u64, u64)> {
    let mut clocks = vec![0; clients];
    let mut moments = Vec::new();
    for number in 0..operations {
        let client = rng.random_range(0..clients);
        let call = clocks[client] + rng.random_range(0..100);
        let moment = call + rng.random_range(0..1_000);
        let ret = moment + rng.random_range(0..1_000);
        clocks[client] = ret + 1;
        moments.push((moment, number, client as u64, call, ret));
    }
    moments
}

fn random_input(rng: &mut StdRng, state: &Option<Value>, new: Value) -> Input {
    match rng.random_range(0..10) {
        0..=3 => Input::Get,
        4..=6 => Input::Put(new),
        7 => Input::Delete,
        _ => Input::CompareAndSet { expected: state.clone(), new },
    }
}

/// Changes the last read that found a value to return the value of the first such read.
fn with_a_stale_read(mut run: Vec<Attempt>) -> Vec<Attempt> {
    let read = |attempt: &Attempt| match attempt.response() {
        Some((_, Output::Value(value @ Some(_)), _)) => Some(value.clone()),
        _ => None,
    };
    let stale = run.iter().find_map(read).expect("something was read");
    let last = run.iter_mut().rev().find(|attempt| read(attempt).is_some()).expect("a last read");
    let Ending::Ok { output, .. } = &mut last.ending else { panic!("a read was answered") };
    *output = Output::Value(stale);
    run
}

fn history(run: Vec<Attempt>) -> History {
    History::new(run).expect("each write has its own number")
}

#[test]
fn run_of_three_hundred_operations_with_unknown_outcomes_holds() {
    for seed in 0..20 {
        let history = history(random_run(seed, 300, CLIENTS));
        let verdict = check(&history.by_key(), STEP_LIMIT);
        assert_matches!(verdict, Judgement::Holds, "seed {seed}: {verdict}");
        let verdict = revisions::check(&history, STEP_LIMIT);
        assert_matches!(verdict, Judgement::Holds, "seed {seed}: {verdict}");
    }
}

#[test]
fn run_of_three_hundred_operations_with_a_stale_read_is_a_violation() {
    for seed in 0..20 {
        let history = history(with_a_stale_read(random_run(seed, 300, CLIENTS)));
        let verdict = check(&history.by_key(), STEP_LIMIT);
        assert_matches!(verdict, Judgement::Violated(_), "seed {seed}: {verdict}");
        let verdict = revisions::check(&history, STEP_LIMIT);
        assert_matches!(verdict, Judgement::Violated(_), "seed {seed}: {verdict}");
    }
}

/// Checks 10,000 operations on ten keys with five concurrent clients each. Fifty clients on one
/// key, with a tenth of the outcomes unknown, exceed the step limit, so test drivers must spread
/// their clients over keys.
#[test]
fn run_of_fifty_clients_on_ten_keys_holds_and_with_a_stale_read_is_a_violation() {
    let on_key = |key: u64, run: Vec<Attempt>| -> Vec<Attempt> {
        let place = |attempt: Attempt| Attempt {
            key: format!("k{key}"),
            client: 5 * key + attempt.client,
            ..attempt
        };
        run.into_iter().map(place).collect()
    };
    let keys = |is_stale: bool| -> Vec<Attempt> {
        let run = |key| match random_run(key, 1_000, 5) {
            run if is_stale && key == 7 => with_a_stale_read(run),
            run => run,
        };
        (0..10).flat_map(|key| on_key(key, run(key))).collect()
    };
    let verdict = check(&history(keys(false)).by_key(), STEP_LIMIT);
    assert_matches!(verdict, Judgement::Holds, "{verdict}");
    let verdict = check(&history(keys(true)).by_key(), STEP_LIMIT);
    let is_found = matches!(&verdict, Judgement::Violated(why) if why.key == "k7");
    assert!(is_found, "{verdict}");
}

#[test]
fn run_that_is_not_decided_within_the_limit_is_unknown() {
    let run = random_run(1, 300, CLIENTS);
    let verdict = check(&history(run.clone()).by_key(), 250);
    assert_eq!(verdict.to_string(), "unknown: key \"k\" not decided in 250 steps");
    let verdict = revisions::check(&history(with_a_stale_read(run.clone())), 10);
    assert_eq!(verdict.to_string(), "unknown: key \"k\" not decided in 10 steps");
    let output = Output::Value(Some("never written".into()));
    let read = Attempt {
        key: "m".to_owned(),
        input: Input::Get,
        sequence: None,
        ending: Ending::Ok { ret_ns: run[0].call_ns, output, revision: None },
        ..run[0].clone()
    };
    let verdict = check(&history(run.into_iter().chain([read]).collect()).by_key(), 250);
    assert_matches!(
        verdict,
        Judgement::Violated(_),
        "a violation of another key is still found: {verdict}"
    );
}
