//! Tests the history checkers against recorded and handwritten histories with known verdicts, and
//! against brute force.

mod every_order;
mod every_revision;
mod handwritten;
mod jepsen;
mod kv_log;
mod long_histories;
mod mutations;
mod recorded;

use std::collections::BTreeMap;

use kvstore_testkit::checker::linearizability::{Model, Operation};

/// A step limit that is ample for every history in these tests.
const STEP_LIMIT: u64 = 1_000_000;

fn one_key<M: Model>(operations: Vec<Operation<M>>) -> BTreeMap<String, Vec<Operation<M>>> {
    BTreeMap::from([("k".to_owned(), operations)])
}
