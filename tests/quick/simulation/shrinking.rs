//! Shrinks a failing run to fewer faults, fewer clients and less time.
//!
//! Faults are shrunk first, by delta debugging (Zeller and Hildebrandt, 2002): groups of faults are
//! removed, and the groups are halved when none can be removed. A smaller run is accepted only if
//! it violates the same rule.

use std::time::{Duration as RealDuration, Instant as RealTime};

use kvstore_core::time::{Duration, Instant};

use super::case::{Case, Numbers};
use super::plan::{DueFault, Plan};
use super::runner::{Failure, faults_of, run_case};
use super::suite::Suite;

/// The interval between progress reports.
const TELLING: RealDuration = RealDuration::from_secs(2);
/// The precision of the search for the shortest fault phase.
const CLOSE: Duration = Duration::from_millis(100);

/// A function that runs a case, given the faults of the seed's complete run.
type Run<'a> = &'a dyn Fn(&Case, &[DueFault]) -> Result<(), Box<Failure>>;

/// The state of the search for the smallest failing run.
struct Shrinking<'a> {
    run: Run<'a>,
    /// The faults of the complete run.
    faults: Vec<DueFault>,
    smallest: Failure,
    /// The numbers of the faults that the smallest run keeps.
    kept: Vec<u64>,
    runs_left: u32,
    reported: RealTime,
}

/// Returns the smallest run found within `most_runs` attempts that violates the same rule as
/// `case`, or `None` if `case` passes.
pub(crate) fn shrink(suite: &dyn Suite, case: &Case, most_runs: u32) -> Option<Failure> {
    shrink_what_fails(
        suite,
        &|case, faults| run_case(suite, case, faults, false).map(drop),
        case,
        most_runs,
    )
}

/// Like `shrink`, but `run` decides whether a case fails.
pub fn shrink_what_fails(
    suite: &dyn Suite,
    run: Run,
    case: &Case,
    most_runs: u32,
) -> Option<Failure> {
    let faults = faults_of(suite, case.mode, case.seed);
    let failure = *run(case, &faults).err()?;
    println!("{failure}\n");
    let kept = failure.faults.iter().map(|due| due.number).collect();
    let mut shrinking = Shrinking {
        run,
        faults,
        smallest: failure,
        kept,
        runs_left: most_runs,
        reported: RealTime::now(),
    };
    shrinking.report();
    loop {
        let before = shrinking.smallest.case.reduction.clone();
        shrinking.shrink_faults();
        shrinking.shrink_clients();
        shrinking.shrink_turmoil();
        if shrinking.smallest.case.reduction == before || shrinking.runs_left == 0 {
            break;
        }
    }
    shrinking.report();
    if shrinking.runs_left == 0 {
        println!("more than {most_runs} runs might make it smaller");
    }
    Some(shrinking.smallest)
}

impl Shrinking<'_> {
    /// Runs `case`. If it violates the same rule, makes it the smallest run and returns true.
    fn is_taken(&mut self, case: &Case) -> bool {
        if self.runs_left == 0 {
            return false;
        }
        self.runs_left -= 1;
        if self.reported.elapsed() >= TELLING {
            self.reported = RealTime::now();
            self.report();
        }
        match (self.run)(case, &self.faults) {
            Err(failure) if failure.rule == self.smallest.rule => {
                self.smallest = *failure;
                true
            }
            _ => false,
        }
    }

    fn report(&self) {
        let plan = self.plan();
        println!(
            "shrinking: {} faults, {} clients, {} ms of turmoil; {} runs left",
            self.kept.len(),
            plan.clients.asking,
            plan.turmoil.as_millis(),
            self.runs_left
        );
    }

    fn plan(&self) -> Plan {
        self.smallest.case.plan(&[])
    }

    fn shrink_faults(&mut self) {
        let mut parts = 1;
        while !self.kept.is_empty() {
            let size = self.kept.len().div_ceil(parts);
            let starts = (0..self.kept.len()).step_by(size);
            let without = |start: usize| {
                let end = self.kept.len().min(start + size);
                [&self.kept[..start], &self.kept[end..]].concat()
            };
            let candidates: Vec<Vec<u64>> = starts.map(without).collect();
            if let Some(kept) = candidates.into_iter().find(|kept| self.is_enough(kept)) {
                self.kept = kept;
                parts = (parts - 1).max(1);
            } else if size == 1 {
                break;
            } else {
                parts *= 2;
            }
        }
    }

    fn is_enough(&mut self, kept: &[u64]) -> bool {
        let mut case = self.smallest.case.clone();
        case.reduction.skipped = Numbers::all_but(kept);
        self.is_taken(&case)
    }

    fn shrink_clients(&mut self) {
        for clients in 1..self.plan().clients.asking {
            let mut case = self.smallest.case.clone();
            case.reduction.clients = Some(clients);
            if self.is_taken(&case) {
                break;
            }
        }
    }

    /// Shortens the fault phase. A failure during that phase ends it there; for a later failure,
    /// the length is found by binary search.
    fn shrink_turmoil(&mut self) {
        let failed_at = self.smallest.at.since(Instant::ZERO).as_millis() as u64 + 1;
        if Duration::from_millis(failed_at) < self.plan().turmoil {
            self.is_enough_turmoil(failed_at);
            return;
        }
        let mut too_short = 0;
        let mut enough = self.plan().turmoil.as_millis() as u64;
        while Duration::from_millis(enough - too_short) > CLOSE && self.runs_left > 0 {
            let middle = too_short.midpoint(enough);
            if self.is_enough_turmoil(middle) {
                enough = middle;
            } else {
                too_short = middle;
            }
        }
    }

    fn is_enough_turmoil(&mut self, millis: u64) -> bool {
        let mut case = self.smallest.case.clone();
        case.reduction.turmoil = Some(Duration::from_millis(millis));
        self.is_taken(&case)
    }
}
