//! Checks that the revisions in a history's responses are consistent.
//!
//! Every response carries the revision of the state that it reflects. Revisions give the order of
//! operations directly, so this check is much cheaper than the linearizability search:
//!
//! 1. No two writes have the same revision. A delete or compare-and-set that changed nothing
//!    creates no revision, so all rules treat it as a read.
//! 2. Revisions respect real time. A read's revision is at least that of every response received
//!    before its call, and a write's is higher.
//! 3. Replaying the writes in revision order reproduces their responses, and a read at revision r
//!    returns the state at r.
//!
//! For rule 3, a write with an unknown outcome may have any unclaimed revision above those known at
//! its call. It counts as applied only if that is needed to explain a response.
//!
//! Responses without a revision are ignored. Other operations may then appear to see a value that
//! was never written, so a test driver must record the revision of every write.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::history::{Attempt, History};
use super::linearizability::{Judgement, Model, Operation};
use super::store_model::Store;

/// An inconsistency among the revisions of a history.
#[derive(Clone, Debug)]
pub enum RevisionViolation {
    /// Two writes have the same revision.
    Twice { revision: u64, first: Box<Attempt>, second: Box<Attempt> },
    /// An operation's revision is too low for a revision that was known before its call.
    WentBack { known: u64, operation: Box<Attempt> },
    /// A response does not match the state at its revision. `writer` produced that state, and is
    /// `None` for the initial state.
    WrongState { writer: Option<Box<Attempt>>, operation: Box<Attempt> },
}

/// Checks a history's revisions, with at most `step_limit` steps for each key.
pub fn check(history: &History, step_limit: u64) -> Judgement<RevisionViolation> {
    let numbered = Numbered::all_of(history);
    if let Some(violation) = made_twice(&numbered).or_else(|| went_back(&numbered)) {
        return Judgement::Violated(violation);
    }
    let made: BTreeSet<u64> = numbered
        .iter()
        .filter(|operation| operation.is_write())
        .filter_map(Numbered::revision)
        .collect();
    let mut keys: BTreeMap<&str, Vec<&Numbered>> = BTreeMap::new();
    for operation in &numbered {
        keys.entry(&operation.attempt.key).or_default().push(operation);
    }
    let mut undecided = None;
    for (key, operations) in keys {
        match Replay::new(&operations, &made, step_limit).run() {
            Replayed::Explained => {}
            Replayed::Wrong(violation) => return Judgement::Violated(violation),
            Replayed::OutOfSteps => undecided = undecided.or(Some(key.to_owned())),
        }
    }
    undecided.map_or(Judgement::Holds, |key| Judgement::Unknown { key, steps: step_limit })
}

impl fmt::Display for RevisionViolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RevisionViolation::Twice { revision, first, second } => {
                write!(f, "two writes made revision {revision}:\n    {first}\n    {second}")
            }
            RevisionViolation::WentBack { known, operation } => {
                write!(f, "revision {known} was known before this was asked:\n    {operation}")
            }
            RevisionViolation::WrongState { writer, operation } => {
                write!(f, "this does not fit the state at its revision:\n    {operation}\n")?;
                match writer {
                    Some(writer) => write!(f, "  which this write made:\n    {writer}"),
                    None => write!(f, "  where nothing had been written"),
                }
            }
        }
    }
}

/// An operation, and the highest revision in any response received before its call.
struct Numbered<'a> {
    attempt: &'a Attempt,
    known: u64,
}

impl<'a> Numbered<'a> {
    fn all_of(history: &'a History) -> Vec<Self> {
        let operations = history.operations();
        let ends = operations.iter().filter_map(Attempt::response);
        let mut ends: Vec<_> = ends.filter_map(|(at, _, revision)| Some((at, revision?))).collect();
        ends.sort_unstable();
        let mut passed = 0;
        let mut known = 0;
        let number = |operation: &'a Attempt| {
            while let Some((_, revision)) =
                ends.get(passed).filter(|(at, _)| *at < operation.call_ns)
            {
                known = known.max(*revision);
                passed += 1;
            }
            Numbered { attempt: operation, known }
        };
        operations.iter().map(number).collect()
    }

    fn is_write(&self) -> bool {
        self.attempt.may_change_key()
    }

    fn revision(&self) -> Option<u64> {
        self.attempt.response().and_then(|(_, _, revision)| revision)
    }
}

fn made_twice(numbered: &[Numbered]) -> Option<RevisionViolation> {
    let mut made: BTreeMap<u64, &Attempt> = BTreeMap::new();
    for write in numbered.iter().filter(|operation| operation.is_write()) {
        let Some(revision) = write.revision() else { continue };
        if let Some(first) = made.insert(revision, write.attempt) {
            let first = Box::new(first.clone());
            let second = Box::new(write.attempt.clone());
            return Some(RevisionViolation::Twice { revision, first, second });
        }
    }
    None
}

fn went_back(numbered: &[Numbered]) -> Option<RevisionViolation> {
    let late = numbered.iter().find(|operation| {
        let least = operation.known + u64::from(operation.is_write());
        operation.revision().is_some_and(|revision| revision < least)
    })?;
    Some(RevisionViolation::WentBack {
        known: late.known,
        operation: Box::new(late.attempt.clone()),
    })
}

/// The replay of one key's operations in the order of their revisions.
struct Replay<'a> {
    turns: Vec<Turn<'a>>,
    unanswered: Vec<Step<'a>>,
    steps_left: u64,
    furthest: Option<(usize, Option<&'a Attempt>)>,
}

/// An operation to replay, with its input simplified.
struct Step<'a> {
    numbered: &'a Numbered<'a>,
    operation: Operation<Store>,
}

/// An operation with a known revision, and the unclaimed revisions between it and the previous
/// operation on its key.
struct Turn<'a> {
    step: Step<'a>,
    free: Vec<u64>,
}

/// The result of a replay.
enum Replayed {
    Explained,
    Wrong(RevisionViolation),
    OutOfSteps,
}

/// A state in a replay, and the write that made it.
#[derive(Clone)]
struct ReplayState<'a> {
    state: <Store as Model>::State,
    writer: Option<&'a Attempt>,
}

impl<'a> Replay<'a> {
    fn new(numbered: &[&'a Numbered<'a>], made: &BTreeSet<u64>, steps_left: u64) -> Self {
        let mut operations: Vec<Operation<Store>> =
            numbered.iter().map(|numbered| numbered.attempt.operation()).collect();
        Store::simplify(&mut operations);
        let steps = numbered.iter().zip(operations);
        let steps = steps.map(|(numbered, operation)| Step { numbered, operation });
        let (mut answered, mut unanswered): (Vec<_>, Vec<_>) =
            steps.partition(|step| step.operation.response.is_some());
        unanswered.retain(|step| step.numbered.is_write());
        answered.retain(|step| step.numbered.revision().is_some());
        answered.sort_by_key(|step| (step.numbered.revision(), !step.numbered.is_write()));
        let mut last = 0;
        let turn = |step: Step<'a>| {
            let revision =
                step.numbered.revision().expect("operations without a revision were filtered out");
            let free = (last + 1..=revision).filter(|revision| !made.contains(revision)).collect();
            last = revision;
            Turn { step, free }
        };
        let turns = answered.into_iter().map(turn).collect();
        Self { turns, unanswered, steps_left, furthest: None }
    }

    fn run(mut self) -> Replayed {
        let nothing = ReplayState { state: None, writer: None };
        if self.explain_from(0, nothing, &mut BTreeSet::new()) {
            return Replayed::Explained;
        }
        if self.steps_left == 0 {
            return Replayed::OutOfSteps;
        }
        let (turn, writer) = self.furthest.expect("a failed replay records its position");
        let operation = Box::new(self.turns[turn].step.numbered.attempt.clone());
        let writer = writer.map(|writer| Box::new(writer.clone()));
        Replayed::Wrong(RevisionViolation::WrongState { writer, operation })
    }

    /// Returns whether the operations from `first` on can be explained without the unknown-outcome
    /// writes in `used`.
    fn explain_from(
        &mut self,
        first: usize,
        mut reached: ReplayState<'a>,
        used: &mut BTreeSet<usize>,
    ) -> bool {
        for turn in first..self.turns.len() {
            let Some(after) = self.turns[turn].step.apply(&reached) else {
                if self.furthest.is_none_or(|(furthest, _)| turn > furthest) {
                    self.furthest = Some((turn, reached.writer));
                }
                return self.explain_by_unanswered(turn, &reached, used, 0);
            };
            reached = after;
        }
        true
    }

    /// Returns whether a mismatching operation and all later ones can be explained by inserting
    /// unknown-outcome writes before it, at unclaimed revisions above `last`.
    fn explain_by_unanswered(
        &mut self,
        turn: usize,
        reached: &ReplayState<'a>,
        used: &mut BTreeSet<usize>,
        last: u64,
    ) -> bool {
        let mut tried: Vec<usize> = Vec::new();
        for write in 0..self.unanswered.len() {
            if self.steps_left == 0 {
                return false;
            }
            self.steps_left -= 1;
            let step = &self.unanswered[write];
            let least = last.max(step.numbered.known);
            let free = self.turns[turn].free.iter().copied().find(|free| *free > least);
            let like =
                |other: &usize| self.unanswered[*other].operation.input == step.operation.input;
            let (Some(free), false) = (free, used.contains(&write) || tried.iter().any(like))
            else {
                continue;
            };
            // Among writes with equal input, the earliest can take the most revisions, so only it
            // is tried.
            tried.push(write);
            let after = step.apply(reached).expect("a step without an output always succeeds");
            if after.state == reached.state {
                continue;
            }
            used.insert(write);
            let fits = self.turns[turn].step.apply(&after).is_some();
            let explained = if fits {
                self.explain_from(turn, after, used)
            } else {
                self.explain_by_unanswered(turn, &after, used, free)
            };
            if explained {
                return true;
            }
            used.remove(&write);
        }
        false
    }
}

impl<'a> Step<'a> {
    /// Returns the state after this operation, or `None` if its response is impossible in
    /// `reached`.
    fn apply(&self, reached: &ReplayState<'a>) -> Option<ReplayState<'a>> {
        let state = self.operation.step(&reached.state)?;
        let writer =
            if state == reached.state { reached.writer } else { Some(self.numbered.attempt) };
        Some(ReplayState { state, writer })
    }
}
