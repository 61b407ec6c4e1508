//! A linearizability checker: searches for an order of operations that respects real time and
//! explains every response.
//!
//! A history is linearizable if each operation can be assigned an instant between its call and its
//! return, such that running the operations sequentially in that order gives the same responses
//! (Herlihy and Wing, 1990). The search is that of Wing and Gong (1993), with the cache of Lowe
//! (2017):
//!
//! ```text
//!  client 1   |--- put a ---|                      The events form a list ordered by time: a call
//!  client 2         |------- get -> a -------|     and, if there was a response, a return.
//!  client 3              |--- put b -----------    (no response)
//! ```
//!
//! The search walks the list from the front. If the model allows a call to come next, the operation
//! is *placed*: its events are removed and the walk restarts. Reaching a return means that its
//! operation should already have been placed, so the search undoes the last placement and continues
//! after it. It succeeds once every operation with a response is placed. Each combination of placed
//! operations and resulting state is cached and explored only once.
//!
//! **Unknown outcomes.** An operation without a response has no return event. It may take effect at
//! any time after its call, or never.
//!
//! **Equal timestamps.** Intervals are closed, so two operations that share a timestamp are
//! concurrent. Calls therefore sort before returns with the same timestamp.
//!
//! **Pruning.** Many concurrent clients or unknown outcomes allow far too many orders. These rules
//! skip redundant ones:
//! - A read-only operation is placed as soon as the state matches its response.
//! - An operation with an unknown outcome is not placed where it changes nothing, directly before
//!   an operation that hides its effect (a put before a put), or before an earlier one with the
//!   same input (its *twin*). If two sets of such operations reach the same state, the subset is
//!   enough.
//! - A branch is abandoned when an operation needs a state that no remaining operation can produce.
//! - Values that appear in no response are treated as equal.
//!
//! Linearizability is a local property, so each key is searched separately. The limit counts steps
//! instead of time, so that the verdict does not depend on the machine.

mod event_list;
mod needs;
mod order_search;
pub mod store_model;
mod visited;

use std::collections::BTreeMap;
use std::fmt::{self, Debug, Display};
use std::hash::Hash;

use order_search::{Search, SearchResult};

/// The number of operations that a violation prints before the one that cannot be placed.
const PRINTED_OPERATIONS: usize = 8;

/// The sequential specification of one key.
pub trait Model: Clone + Debug {
    /// The state of a key. The default is its state before the first operation.
    type State: Clone + Debug + Default + Eq + Hash;
    /// A request.
    type Input: Clone + Debug + Display + Eq;
    /// A response.
    type Output: Clone + Debug + Display;

    /// Returns the state after applying `input` to `state`, or `None` if that would not produce
    /// `output`. Always returns `Some` if `output` is `None`.
    fn step(
        state: &Self::State,
        input: &Self::Input,
        output: Option<&Self::Output>,
    ) -> Option<Self::State>;

    /// Returns the states that an operation with this input and output can produce. Used for
    /// pruning.
    fn makes(_input: &Self::Input, _output: Option<&Self::Output>) -> Makes<Self::State> {
        Makes::Anything
    }

    /// Returns the only state in which `input` can produce `output`, or `None` if there are
    /// several.
    fn needs(_input: &Self::Input, _output: &Self::Output) -> Option<Self::State> {
        None
    }

    /// Merges inputs that no response in the history distinguishes, to reduce the number of states.
    /// This must not change the verdict.
    fn simplify(_operations: &mut [Operation<Self>]) {}
}

/// The effect that an operation can have on the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Makes<S> {
    /// The operation is read-only.
    Nothing,
    /// The operation either produces this state or changes nothing.
    State(S),
    /// The resulting state depends on the previous state.
    Anything,
}

/// One operation on one key, as its client saw it. Timestamps come from one clock, in any unit.
#[derive(Clone, Debug)]
pub struct Operation<M: Model> {
    /// The client's number, used only for display.
    pub client: u64,
    /// The request.
    pub input: M::Input,
    /// The time of the call.
    pub call: u64,
    /// The response, or `None` if the outcome is unknown.
    pub response: Option<Return<M>>,
}

/// The response to an operation.
#[derive(Clone, Debug)]
pub struct Return<M: Model> {
    /// The time of the response, which is not before the call.
    pub at: u64,
    /// The result of the operation.
    pub output: M::Output,
}

/// The result of a check.
#[derive(Clone, Debug)]
pub enum Judgement<V> {
    /// The history is correct.
    Holds,
    /// The history is incorrect, for this reason.
    Violated(V),
    /// The step limit was reached. This does not count as success.
    Unknown {
        /// The key whose search reached the limit.
        key: String,
        /// The step limit.
        steps: u64,
    },
}

/// An explanation of why a key's history is not linearizable.
///
/// The history up to the return of `stuck` is the shortest prefix that is not linearizable, unless
/// the step limit prevented finding a shorter one. Without that return, `order` explains it.
/// Operations in flight at that time count as unknown.
#[derive(Clone, Debug)]
pub struct Violation<M: Model> {
    /// The key whose history it is.
    pub key: String,
    /// A valid order of the operations that returned before `stuck`, including any unknown-outcome
    /// operations that they need.
    pub order: Vec<Operation<M>>,
    /// The state after `order`.
    pub state: M::State,
    /// The operation that cannot be placed.
    pub stuck: Operation<M>,
}

/// Checks each key's history in at most `step_limit` steps. Returns the first violation in key
/// order. An undecided key is reported only if there is no violation.
pub fn check<M: Model>(
    history: &BTreeMap<String, Vec<Operation<M>>>,
    step_limit: u64,
) -> Judgement<Violation<M>> {
    let mut undecided = None;
    for (key, operations) in history {
        match Search::new(operations.clone()).run(step_limit) {
            SearchResult::Order(_) => {}
            SearchResult::NoOrder => {
                return Judgement::Violated(explain(key, operations, step_limit));
            }
            SearchResult::Undecided => undecided = undecided.or(Some(key)),
        }
    }
    undecided
        .map_or(Judgement::Holds, |key| Judgement::Unknown { key: key.clone(), steps: step_limit })
}

/// Finds the first response that no order explains, by binary search over prefixes of the history.
/// An undecided prefix counts as explained.
fn explain<M: Model>(key: &str, operations: &[Operation<M>], step_limit: u64) -> Violation<M> {
    let mut ends: Vec<usize> = (0..operations.len()).collect();
    ends.retain(|at| operations[*at].response.is_some());
    ends.sort_by_key(|at| operations[*at].response.as_ref().map(|response| response.at));
    let mut explained = 0;
    let mut order = Vec::new();
    let mut unexplained = ends.len();
    while explained + 1 < unexplained {
        let middle = usize::midpoint(explained, unexplained);
        let prefix = prefix(operations, &ends[..middle]);
        match Search::new(prefix.clone()).run(step_limit) {
            SearchResult::NoOrder => unexplained = middle,
            SearchResult::Undecided => explained = middle,
            SearchResult::Order(found) => {
                explained = middle;
                order = found.iter().map(|at| prefix[*at].clone()).collect();
            }
        }
    }
    let state =
        order.iter().try_fold(M::State::default(), |state, operation| operation.step(&state));
    let state = state.expect("the order was found to be valid");
    Violation {
        key: key.to_owned(),
        order,
        state,
        stuck: operations[ends[unexplained - 1]].clone(),
    }
}

/// Returns the history at the time when the last of the `answered` operations returned.
fn prefix<M: Model>(operations: &[Operation<M>], answered: &[usize]) -> Vec<Operation<M>> {
    let last = answered
        .iter()
        .filter_map(|at| operations[*at].response.as_ref())
        .map(|response| response.at)
        .max();
    let mut prefix = operations.to_vec();
    for (at, operation) in prefix.iter_mut().enumerate() {
        operation.response.take_if(|_| !answered.contains(&at));
    }
    prefix.retain(|operation| Some(operation.call) <= last);
    prefix
}

impl<M: Model> Operation<M> {
    fn output(&self) -> Option<&M::Output> {
        self.response.as_ref().map(|response| &response.output)
    }

    /// Returns the state after this operation, or `None` if its response is impossible in `state`.
    pub fn step(&self, state: &M::State) -> Option<M::State> {
        M::step(state, &self.input, self.output())
    }

    fn only_looks(&self) -> bool {
        self.response.is_some() && M::makes(&self.input, self.output()) == Makes::Nothing
    }
}

impl<M: Model> Display for Operation<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Operation { client, input, call, response } = self;
        match response {
            Some(Return { at, output }) => {
                write!(f, "client {client}: {input} -> {output}  [{call}, {at}]")
            }
            None => write!(f, "client {client}: {input} -> unknown  [{call}, ...]"),
        }
    }
}

impl<V: Display> Display for Judgement<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Judgement::Holds => write!(f, "holds"),
            Judgement::Violated(violation) => write!(f, "violated: {violation}"),
            Judgement::Unknown { key, steps } => {
                write!(f, "unknown: key {key:?} not decided in {steps} steps")
            }
        }
    }
}

impl<M: Model> Display for Violation<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Violation { key, order, state, stuck } = self;
        writeln!(f, "key {key:?}: no order of its operations explains the answers")?;
        let hidden = order.len().saturating_sub(PRINTED_OPERATIONS);
        if hidden > 0 {
            writeln!(f, "    ({hidden} operations before)")?;
        }
        for operation in &order[hidden..] {
            writeln!(f, "    {operation}")?;
        }
        writeln!(
            f,
            "  leads to the state {state:?}, and so far all is explained; no order admits"
        )?;
        write!(f, "    {stuck}")
    }
}
