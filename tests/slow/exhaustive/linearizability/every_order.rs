//! Compares the linearizability search with a brute-force check of every order, on short random
//! histories.

use kvstore_testkit::checker::linearizability::{Judgement, Model, Operation, Return, check};
use kvstore_testkit::checker::store_model::{Input, Output, Store, Value};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{STEP_LIMIT, one_key};

const HISTORIES: u64 = 6_000;
const MAX_OPERATIONS: u32 = 6;

pub(crate) type State = <Store as Model>::State;

/// Returns whether some order that respects real time explains every response. Operations without a
/// response are optional. Tries every order, without caching.
fn some_order_explains(
    operations: &[Operation<Store>],
    placed: &mut Vec<usize>,
    state: &State,
) -> bool {
    let next: Vec<usize> = (0..operations.len()).filter(|at| !placed.contains(at)).collect();
    if next.iter().all(|at| operations[*at].response.is_none()) {
        return true;
    }
    let may_be_next =
        |at: &&usize| next.iter().all(|other| !precedes(&operations[*other], &operations[**at]));
    next.iter().filter(may_be_next).any(|at| {
        let output = operations[*at].response.as_ref().map(|response| &response.output);
        Store::step(state, &operations[*at].input, output).is_some_and(|after| {
            placed.push(*at);
            let explained = some_order_explains(operations, placed, &after);
            placed.pop();
            explained
        })
    })
}

/// Returns whether `first` returned before `second` was called.
fn precedes(first: &Operation<Store>, second: &Operation<Store>) -> bool {
    first.response.as_ref().is_some_and(|response| response.at < second.call)
}

fn explains(operations: &[Operation<Store>]) -> bool {
    some_order_explains(operations, &mut Vec::new(), &State::default())
}

/// Returns one of only three values, so that random histories are often linearizable by chance.
fn value(rng: &mut StdRng) -> Value {
    ["a", "b", "c"][rng.random_range(0..3)].into()
}

fn value_or_absent(rng: &mut StdRng) -> Option<Value> {
    rng.random_bool(0.8).then(|| value(rng))
}

pub(crate) fn input(rng: &mut StdRng) -> Input {
    match rng.random_range(0..10) {
        0..=3 => Input::Get,
        4..=6 => Input::Put(value(rng)),
        7 => Input::Delete,
        _ => Input::CompareAndSet { expected: value_or_absent(rng), new: value(rng) },
    }
}

/// Returns a random output of the right type for `input`, which may be wrong.
pub(crate) fn output(rng: &mut StdRng, input: &Input) -> Output {
    match input {
        Input::Get => Output::Value(value_or_absent(rng)),
        Input::Put(_) => Output::Done,
        Input::Delete if rng.random_bool(0.5) => Output::NotFound,
        Input::CompareAndSet { .. } if rng.random_bool(0.5) => {
            Output::Mismatch { current: value_or_absent(rng) }
        }
        Input::Delete | Input::CompareAndSet { .. } => Output::Done,
    }
}

/// Returns the output that the model gives for `input` in `state`.
pub(crate) fn true_output(rng: &mut StdRng, state: &State, input: &Input) -> Output {
    loop {
        let output = output(rng, input);
        if Store::step(state, input, Some(&output)).is_some() {
            return output;
        }
    }
}

/// Generates a history from a sequential execution. A quarter of the operations get a random
/// output, and a quarter get no response and may have had no effect. Many timestamps are equal.
fn random_history(seed: u64) -> Vec<Operation<Store>> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut state = State::default();
    let mut operations = Vec::new();
    for client in 0..rng.random_range(1..=u64::from(MAX_OPERATIONS)) {
        let input = input(&mut rng);
        let moment = client + 3;
        let call = moment - rng.random_range(0..=3);
        let at = moment + rng.random_range(0..=3);
        let lied = rng.random_bool(0.25);
        let output =
            if lied { output(&mut rng, &input) } else { true_output(&mut rng, &state, &input) };
        let answered = rng.random_bool(0.75);
        if answered || rng.random_bool(0.5) {
            state = Store::step(&state, &input, None)
                .expect("a step without an output always succeeds");
        }
        operations.push(Operation {
            client,
            input,
            call,
            response: answered.then_some(Return { at, output }),
        });
    }
    // The order in which operations are given must not matter.
    let start = rng.random_range(0..operations.len());
    operations.rotate_left(start);
    operations
}

/// Removes the responses that came after that of `stuck`, and also that of `stuck` unless
/// `stuck_too` is set. Ties are broken by index, as in the checker.
fn cut(operations: &[Operation<Store>], stuck: usize, stuck_too: bool) -> Vec<Operation<Store>> {
    let end =
        |at: usize| (operations[at].response.as_ref().map_or(u64::MAX, |response| response.at), at);
    let mut cut = operations.to_vec();
    for (at, operation) in cut.iter_mut().enumerate() {
        operation.response.take_if(|_| end(at) > end(stuck) || (at == stuck && !stuck_too));
    }
    cut
}

/// Returns the state after `order`, or `None` if a response does not match the model.
fn replay(order: &[Operation<Store>]) -> Option<State> {
    order.iter().try_fold(State::default(), |state, operation| {
        Store::step(
            &state,
            &operation.input,
            operation.response.as_ref().map(|response| &response.output),
        )
    })
}

#[test]
fn search_agrees_with_brute_force() {
    let mut counts = [0, 0];
    for seed in 0..HISTORIES {
        let operations = random_history(seed);
        let expected = explains(&operations);
        counts[usize::from(expected)] += 1;
        match check(&one_key(operations.clone()), STEP_LIMIT) {
            Judgement::Holds => assert!(expected, "seed {seed}: no order explains {operations:#?}"),
            Judgement::Violated(why) => {
                assert!(
                    !expected,
                    "seed {seed}: a valid order exists, but the checker reported: {why}"
                )
            }
            Judgement::Unknown { .. } => panic!("seed {seed}: not decided"),
        }
    }
    assert!(
        counts.iter().all(|count| *count > HISTORIES / 10),
        "both verdicts are common: {counts:?}"
    );
}

#[test]
fn violation_names_the_first_unexplainable_response() {
    let mut violations = 0;
    for seed in 0..HISTORIES {
        let operations = random_history(seed);
        let Judgement::Violated(why) = check(&one_key(operations.clone()), STEP_LIMIT) else {
            continue;
        };
        violations += 1;
        assert_eq!(
            replay(&why.order),
            Some(why.state.clone()),
            "seed {seed}: the reported order is invalid: {why}"
        );
        let stuck =
            operations.iter().position(|operation| operation.client == why.stuck.client).unwrap();
        let before = cut(&operations, stuck, false);
        for operation in before.iter().filter(|operation| operation.response.is_some()) {
            let placed = why.order.iter().any(|placed| placed.client == operation.client);
            assert!(placed, "seed {seed}: {operation} is left out of: {why}");
        }
        assert!(explains(&before), "seed {seed}: stuck before: {why}");
        assert!(!explains(&cut(&operations, stuck, true)), "seed {seed}: not stuck: {why}");
    }
    assert!(violations > HISTORIES / 10, "violations are common: {violations}");
}
