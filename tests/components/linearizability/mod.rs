//! The checkers of histories, checked: against recorded and hand-written histories with known
//! verdicts, and against trying every order.

mod every_order;
mod every_revision;
mod handwritten;
mod jepsen;
mod kv_log;
mod long_histories;
mod mutations;
mod recorded;

use std::collections::BTreeMap;

use testkit::checker::linearizability::{Model, Operation};

/// Steps that every history here is decided in, with much to spare.
const STEP_LIMIT: u64 = 1_000_000;

fn one_key<M: Model>(operations: Vec<Operation<M>>) -> BTreeMap<String, Vec<Operation<M>>> {
    BTreeMap::from([("k".to_owned(), operations)])
}
