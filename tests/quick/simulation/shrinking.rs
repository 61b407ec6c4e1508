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
pub(crate) fn shrink(case: &Case, most_runs: u32) -> Option<Failure> {
    shrink_what_fails(&|case, faults| run_case(case, faults, false).map(drop), case, most_runs)
}

fn shrink_what_fails(run: Run, case: &Case, most_runs: u32) -> Option<Failure> {
    let faults = faults_of(case.mode, case.seed);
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

/// Shrinking replays recorded faults, so replaying all of them must reproduce the original run.
#[test]
#[ignore = "slow: `make test-all` runs it"]
fn replaying_all_faults_reproduces_the_original_run() {
    use super::pipe_plan::Mode;
    use super::runner::run;
    for (mode, seed) in [(Mode::Messages, 3), (Mode::Bytes, 2)] {
        let plain = run(mode, seed, false).unwrap_or_else(|failure| panic!("{failure}"));
        let last = plain.faults.last().expect("a run with faults").number;
        let mut case = Case::whole(mode, seed);
        case.reduction.skipped = Numbers::parse(&format!("{}-", last + 1)).unwrap();
        let fixed =
            run_case(&case, &plain.faults, false).unwrap_or_else(|failure| panic!("{failure}"));
        assert_eq!(fixed.trace_hash, plain.trace_hash, "seed {seed} in {mode:?}");
        case.reduction.skipped = Numbers::parse("1").unwrap();
        let fewer =
            run_case(&case, &plain.faults, false).unwrap_or_else(|failure| panic!("{failure}"));
        assert_ne!(fewer.trace_hash, plain.trace_hash, "seed {seed} in {mode:?}");
        assert_eq!(fewer.faults.len() as u64, last - 1);
    }
}

/// The test's fake rule fails any run that contains the second and the fourth fault.
#[test]
#[ignore = "slow: `make test-all` runs it"]
fn shrinking_leaves_the_faults_that_a_failure_needs_and_no_other() {
    use super::pipe_plan::Mode;
    let run = |case: &Case, faults: &[DueFault]| {
        let outcome = run_case(case, faults, false)?;
        let happened = |number: u64| outcome.faults.iter().any(|due| due.number == number);
        if !happened(2) || !happened(4) {
            return Ok(());
        }
        Err(Box::new(Failure {
            case: case.clone(),
            event: outcome.stats.events,
            at: Instant::ZERO + outcome.stats.simulated,
            rule: "not the second and the fourth".to_owned(),
            message: String::new(),
            trace_hash: outcome.trace_hash,
            faults: outcome.faults,
        }))
    };
    let whole = Case::whole(Mode::Messages, 3);
    let smallest = shrink_what_fails(&run, &whole, 60).expect("a run with four faults");
    let command = smallest.case.command("");
    assert!(
        command.starts_with("SIM_MODE=messages SIM_SEED=3 SIM_SKIP=1,3,5- SIM_CLIENTS=1 "),
        "{command}"
    );
    // The printed settings must reproduce the same run.
    let skipped = Numbers::parse(&smallest.case.reduction.skipped.to_string()).unwrap();
    assert_eq!(skipped, smallest.case.reduction.skipped);
    let again =
        run(&smallest.case, &faults_of(whole.mode, whole.seed)).expect_err("it fails again");
    assert_eq!(again.trace_hash, smallest.trace_hash);
}
