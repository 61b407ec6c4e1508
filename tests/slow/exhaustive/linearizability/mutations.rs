//! Introduces one error into each of many long, correct histories, and checks that it is detected.
//!
//! Each value is written once, so no order of operations can explain the error.

use std::assert_matches;

use kvstore_testkit::checker::history::{Attempt, Ending, History};
use kvstore_testkit::checker::linearizability::{Judgement, check};
use kvstore_testkit::checker::revisions;
use kvstore_testkit::checker::store_model::{Input, Output, Value};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::STEP_LIMIT;
use super::long_histories::{CLIENTS, random_run};

const SEEDS: u64 = 20;
const OPERATIONS: u64 = 300;

/// A mutation that makes a history incorrect. It returns `None` if the history has no suitable
/// operation.
type Lie = fn(&mut [Attempt], &mut StdRng) -> Option<()>;

fn read_value(attempt: &Attempt) -> Option<&Value> {
    match attempt.response() {
        Some((_, Output::Value(Some(value)), _)) => Some(value),
        _ => None,
    }
}

fn written(attempt: &Attempt) -> Option<&Value> {
    match &attempt.input {
        Input::Put(value) | Input::CompareAndSet { new: value, .. } => Some(value),
        _ => None,
    }
}

/// Returns the index of a random attempt that satisfies `is_fit`.
fn some_place(
    run: &[Attempt],
    rng: &mut StdRng,
    is_fit: impl Fn(&Attempt) -> bool,
) -> Option<usize> {
    let places: Vec<usize> = (0..run.len()).filter(|at| is_fit(&run[*at])).collect();
    (!places.is_empty()).then(|| places[rng.random_range(0..places.len())])
}

fn set_output(attempt: &mut Attempt, new: Output) {
    let Ending::Ok { output, .. } = &mut attempt.ending else {
        panic!("the attempt has a response")
    };
    *output = new;
}

/// Makes a read return a value that was never written.
fn phantom(run: &mut [Attempt], rng: &mut StdRng) -> Option<()> {
    let at = some_place(run, rng, |attempt| read_value(attempt).is_some())?;
    set_output(&mut run[at], Output::Value(Some("never written".into())));
    Some(())
}

/// Marks a write as failed although a read returned its value.
fn rejected_and_seen(run: &mut [Attempt], rng: &mut StdRng) -> Option<()> {
    let read = some_place(run, rng, |attempt| read_value(attempt).is_some())?;
    let value = read_value(&run[read])?.clone();
    let write = run.iter().position(|attempt| written(attempt) == Some(&value))?;
    let ret_ns = run[write].call_ns + 1;
    run[write].ending = Ending::Fail { ret_ns };
    Some(())
}

/// Makes a read return before the write of its value was called.
fn read_ahead(run: &mut [Attempt], rng: &mut StdRng) -> Option<()> {
    let read = some_place(run, rng, |attempt| read_value(attempt).is_some())?;
    let value = read_value(&run[read])?.clone();
    let write = run.iter().find(|attempt| written(attempt) == Some(&value))?.call_ns;
    let ends = write.checked_sub(1)?;
    let read = &mut run[read];
    read.call_ns = read.call_ns.min(ends);
    let Ending::Ok { ret_ns, .. } = &mut read.ending else { panic!("the attempt has a response") };
    *ret_ns = ends;
    Some(())
}

/// Makes a read return a value that a later put had certainly overwritten.
fn overwritten(run: &mut [Attempt], rng: &mut StdRng) -> Option<()> {
    let put = |attempt: &Attempt| match (&attempt.input, attempt.response()) {
        (Input::Put(value), Some((ret_ns, ..))) => Some((attempt.call_ns, ret_ns, value.clone())),
        _ => None,
    };
    let puts: Vec<_> = run.iter().filter_map(put).collect();
    let read = some_place(run, rng, |attempt| {
        let over = puts.iter().filter(|(_, ret_ns, _)| *ret_ns < attempt.call_ns);
        let latest = over.map(|(call_ns, ..)| *call_ns).max().unwrap_or(0);
        read_value(attempt).is_some() && puts.iter().any(|(_, ret_ns, _)| *ret_ns < latest)
    })?;
    let over = puts.iter().filter(|(_, ret_ns, _)| *ret_ns < run[read].call_ns);
    let latest = over.map(|(call_ns, ..)| *call_ns).max()?;
    let old = puts.iter().find(|(_, ret_ns, _)| *ret_ns < latest)?.2.clone();
    set_output(&mut run[read], Output::Value(Some(old)));
    Some(())
}

/// Makes a successful compare-and-set report a mismatch with exactly the value that it expected.
fn mismatch_with_the_expected(run: &mut [Attempt], rng: &mut StdRng) -> Option<()> {
    let is_set = |attempt: &Attempt| {
        matches!(attempt.input, Input::CompareAndSet { .. })
            && matches!(attempt.response(), Some((_, Output::Done, _)))
    };
    let at = some_place(run, rng, is_set)?;
    let Input::CompareAndSet { expected, .. } = run[at].input.clone() else { return None };
    set_output(&mut run[at], Output::Mismatch { current: expected });
    Some(())
}

/// Makes a successful compare-and-set expect a value that was never written.
fn set_over_nothing_expected(run: &mut [Attempt], rng: &mut StdRng) -> Option<()> {
    let is_set = |attempt: &Attempt| {
        matches!(attempt.input, Input::CompareAndSet { .. })
            && matches!(attempt.response(), Some((_, Output::Done, _)))
    };
    let at = some_place(run, rng, is_set)?;
    let Input::CompareAndSet { expected, .. } = &mut run[at].input else { return None };
    *expected = Some("never written".into());
    Some(())
}

const LIES: [(&str, Lie); 6] = [
    ("phantom", phantom),
    ("refused and seen", rejected_and_seen),
    ("read ahead", read_ahead),
    ("overwritten", overwritten),
    ("mismatch with the expected", mismatch_with_the_expected),
    ("set over nothing expected", set_over_nothing_expected),
];

#[test]
fn both_checks_detect_a_mutated_history() {
    for (name, lie) in LIES {
        let mut reported = 0;
        for seed in 0..SEEDS {
            let mut run = random_run(seed, OPERATIONS, CLIENTS);
            if lie(&mut run, &mut StdRng::seed_from_u64(seed)).is_none() {
                continue;
            }
            reported += 1;
            let history = History::new(run).expect("each write has its own number");
            let by_time = check(&history.by_key(), STEP_LIMIT);
            assert_matches!(by_time, Judgement::Violated(_), "{name}, seed {seed}: {by_time}");
            let by_revision = revisions::check(&history, STEP_LIMIT);
            assert_matches!(
                by_revision,
                Judgement::Violated(_),
                "{name}, seed {seed}: {by_revision}"
            );
        }
        assert!(reported > SEEDS / 2, "{name}: only {reported} histories could be mutated");
    }
}

/// Changing only a revision leaves the history linearizable, so only the revision check can detect
/// it.
#[test]
fn duplicated_revision_is_a_violation() {
    for seed in 0..SEEDS {
        let mut rng = StdRng::seed_from_u64(seed);
        let run = random_run(seed, OPERATIONS, CLIENTS);
        let is_write = |attempt: &Attempt| attempt.may_change_key() && attempt.response().is_some();
        let [first, second] =
            [(); 2].map(|()| some_place(&run, &mut rng, is_write).expect("writes"));
        let revision_of =
            |attempt: &Attempt| attempt.response().and_then(|(.., revision)| revision);
        let mut twice = run.clone();
        let stolen = revision_of(&run[second]);
        let Ending::Ok { revision, .. } = &mut twice[first].ending else {
            panic!("the attempt has a response")
        };
        *revision = stolen;
        let verdict = revisions::check(&History::new(twice).expect("distinct writes"), STEP_LIMIT);
        let is_same = first == second;
        assert!(is_same || matches!(verdict, Judgement::Violated(_)), "seed {seed}: {verdict}");
    }
}
