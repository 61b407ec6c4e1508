//! What all checks have in common.

use std::ops::RangeInclusive;

use crate::Result;
use crate::program::Program;

/// The last step of the course.
pub(crate) const LAST_STEP: usize = 12;

/// One rule of the contract, and the clients that test it.
pub(crate) struct Check {
    /// The step that introduces the check, and the last one to which it applies.
    pub(crate) steps: RangeInclusive<usize>,
    /// A short name for scripts and for `--only`, such as `late-reader`.
    pub(crate) id: &'static str,
    /// What must hold, as a clause of at most 60 characters.
    pub(crate) name: &'static str,
    /// Starts the program as often as it needs. The error tells the student what happened.
    pub(crate) run: fn(&Context) -> Result<Outcome>,
    /// The usual cause of a failure.
    pub(crate) hint: &'static str,
}

/// What a run of the checks was asked to do.
pub(crate) struct Context {
    pub(crate) program: Program,
    /// The step that the program claims to have finished.
    pub(crate) step: usize,
    /// Whether the program's runtime wakes up by itself, so that wake-ups are not counted.
    pub(crate) allows_wake_ups: bool,
}

pub(crate) enum Outcome {
    Passed,
    /// The check has passed, with this measurement for the student, such as `elected in 212 ms`.
    Measured(String),
    /// This system cannot run the check, for the given reason.
    Skipped(&'static str),
}
