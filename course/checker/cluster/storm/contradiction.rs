//! Checks a storm's history, and reduces a wrong one to the few requests that contradict each other.

use std::collections::{BTreeMap, BTreeSet};

use kvstore_linearizability::store_model::{Input, Output, Store};
use kvstore_linearizability::{Judgement, Operation, Return, check};

use super::clients::{Call, KEYS};

/// Far more steps than the clients need, because each value is written once.
const STEP_LIMIT: u64 = 10_000_000;

/// Returns calls that no order explains, in the order in which they were sent, or `None` if all of
/// `calls` are linearizable. Leaving out any further one would remove the contradiction.
pub(super) fn find(calls: &[Call]) -> Option<Vec<Call>> {
    let of_key = |key| Vec::from_iter(calls.iter().filter(|call| call.key == key));
    let mut calls = KEYS.into_iter().map(of_key).find(|calls| is_contradictory(calls))?;
    calls.sort_by_key(|call| call.sent);
    let mut size = calls.len();
    while size > 0 {
        let count = calls.len();
        // Go backwards, so that the earliest contradiction remains.
        for start in (0..count).step_by(size).rev() {
            let rest = without(&calls, start..start + size);
            if is_contradictory(&rest) {
                calls = rest;
            }
        }
        if size > 1 || calls.len() == count {
            size /= 2;
        }
    }
    Some(calls.into_iter().cloned().collect())
}

/// Returns `calls` without those in `range`, but keeps each write whose value a remaining get has
/// returned. That get would otherwise look wrong.
fn without<'a>(calls: &[&'a Call], range: std::ops::Range<usize>) -> Vec<&'a Call> {
    let numbered = || calls.iter().copied().enumerate();
    let others = numbered().filter(|(at, _)| !range.contains(at));
    let read =
        BTreeSet::from_iter(others.filter_map(|(_, call)| value_in(&call.response.as_ref()?.1)));
    let is_read = |call: &Call| call.value.as_deref().is_some_and(|value| read.contains(value));
    numbered()
        .filter(|(at, call)| !range.contains(at) || is_read(call))
        .map(|(_, call)| call)
        .collect()
}

fn value_in(response: &str) -> Option<&str> {
    response.strip_prefix("value ")
}

fn is_contradictory(calls: &[&Call]) -> bool {
    let history =
        BTreeMap::from([(String::new(), calls.iter().map(|call| operation(call)).collect())]);
    matches!(check(&history, STEP_LIMIT), Judgement::Violated(_))
}

fn operation(call: &Call) -> Operation<Store> {
    let response = call.response.as_ref().map(|(time, response)| {
        let output = match response.as_str() {
            "ok" | "ok cached" => Output::Done,
            "none" => Output::Value(None),
            other => Output::Value(Some(value_in(other).unwrap_or(other).into())),
        };
        Return { at: time.as_nanos() as u64, output }
    });
    let input = call.value.as_deref().map_or(Input::Get, |value| Input::Put(value.into()));
    Operation { client: call.client as u64, input, call: call.sent.as_nanos() as u64, response }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Returns a put and a get for each of `count` values, one after the other.
    fn history(count: u64) -> Vec<Call> {
        let call = |millis, value, response| {
            let (sent, ended) = (Duration::from_millis(millis), Duration::from_millis(millis + 1));
            Call { client: 0, key: "b", value, sent, response: Some((ended, response)) }
        };
        let pair = |it| {
            [
                call(4 * it, Some(format!("{it}")), "ok".into()),
                call(4 * it + 2, None, format!("value {it}")),
            ]
        };
        (0..count).flat_map(pair).collect()
    }

    #[test]
    fn stale_read_is_reduced_to_two_writes_and_that_read() {
        let mut calls = history(200);
        assert!(find(&calls).is_none());
        calls[301].response.as_mut().unwrap().1 = "value 149".to_owned();
        let found = Vec::from_iter(find(&calls).unwrap().iter().map(Call::to_string));
        let expected = [
            r#"Client 0 puts b 149, and has "ok" at 597 ms."#,
            r#"Client 0 puts b 150, and has "ok" at 601 ms."#,
            r#"Client 0 gets b, and has "value 149" at 603 ms."#,
        ];
        assert_eq!(found, expected);
    }

    #[test]
    fn write_without_a_result_may_take_effect_late() {
        let mut calls = history(3);
        calls[0].response = None;
        calls[1].response = None;
        calls[5].response.as_mut().unwrap().1 = "value 0".to_owned();
        assert!(find(&calls).is_none());
    }
}
