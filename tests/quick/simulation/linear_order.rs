//! Checks the linearizability of each key's operations using only their call and return times.
//!
//! This check ignores revisions, so a bug in revisions cannot hide a violation from it.

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use kvstore_protocol::client::{Operation as Written, Outcome, ResponseBody};
use kvstore_testkit::checker::linearizability::{self, Judgement, Operation, Return};
use kvstore_testkit::checker::store_model::{Input, Output, Store, Value};

use super::checker::violated;
use super::operations::{Asked, Ending, Operations, Record};

/// The search limit per key, far above what the workload normally needs.
const STEP_LIMIT: u64 = 200_000;

/// Checks all keys. Returns false if the search for some key reached the step limit.
pub(crate) fn check(operations: &Operations) -> bool {
    let mut keys: BTreeMap<String, Vec<Operation<Store>>> = BTreeMap::new();
    for record in operations.records() {
        if let Some((key, operation)) = of_record(record) {
            keys.entry(key).or_default().push(operation);
        }
    }
    match linearizability::check(&keys, STEP_LIMIT) {
        Judgement::Holds => true,
        Judgement::Violated(violation) => violated!("linearizable by time", "{violation}"),
        Judgement::Unknown { .. } => false,
    }
}

/// Converts a record into an operation on its key. Returns `None` if the record does not constrain
/// any key.
fn of_record(record: &Record) -> Option<(String, Operation<Store>)> {
    let (key, input) = match &record.asked {
        Asked::Write(operation) => (operation.key()?, input(operation)?),
        Asked::Get { key, stale: false } => (key, Input::Get),
        _ => return None,
    };
    let response = match (&record.ending, record.ended) {
        (Ending::Answered { body }, Some(ended)) => {
            Some(Return { at: ended.as_nanos(), output: output(body)? })
        }
        (Ending::Rejected, _) => return None,
        _ if input == Input::Get => return None,
        _ => None,
    };
    let call = record.began.as_nanos();
    Some((text(key).to_string(), Operation { client: record.client as u64, input, call, response }))
}

fn input(operation: &Written) -> Option<Input> {
    Some(match operation {
        Written::Put { value, .. } => Input::Put(stem(value)),
        Written::Delete { .. } => Input::Delete,
        Written::CompareAndSet { expected, new, .. } => {
            Input::CompareAndSet { expected: expected.as_ref().map(stem), new: stem(new) }
        }
        _ => return None,
    })
}

fn output(body: &ResponseBody) -> Option<Output> {
    match body {
        ResponseBody::Value(value) => Some(Output::Value(value.as_ref().map(stem))),
        ResponseBody::Written { outcome: Outcome::Done, .. } => Some(Output::Done),
        ResponseBody::Written { outcome: Outcome::NotFound, .. } => Some(Output::NotFound),
        ResponseBody::Written { outcome: Outcome::Mismatch { current, .. }, .. } => {
            Some(Output::Mismatch { current: current.as_ref().map(stem) })
        }
        _ => None,
    }
}

fn text(bytes: &[u8]) -> Rc<str> {
    String::from_utf8_lossy(bytes).into()
}

/// Strips a value's padding, which a mismatch response may have truncated.
fn stem(value: &Bytes) -> Value {
    text(value.split(|byte| *byte == b'.').next().unwrap_or_default())
}
