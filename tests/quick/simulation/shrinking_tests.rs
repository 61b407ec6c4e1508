//! Tests the shrinking of failures, and the settings that replay a shrunk run.

use kvstore_core::time::Instant;
use kvstore_simulator::runner::{Failure, faults_of, run, run_case};
use kvstore_simulator::shrinking::shrink_what_fails;
use kvstore_simulator::suite::NativeClients;
use kvstore_simulator::{Case, DueFault, Mode, Numbers};

#[test]
fn skipped_numbers_are_read_as_they_are_written() {
    for text in ["3", "1-14,16,20-", "1-", "2-3,5-6"] {
        assert_eq!(Numbers::parse(text).unwrap().to_string(), text);
    }
    let kept = [2, 3, 17];
    let skipped = Numbers::all_but(&kept);
    assert_eq!(skipped.to_string(), "1,4-16,18-");
    assert_eq!((1..30).filter(|number| !skipped.contains(*number)).collect::<Vec<_>>(), kept);
    assert_eq!(Numbers::all_but(&[]).to_string(), "1-");
}

#[test]
fn invalid_skipped_numbers_are_named_in_the_error() {
    for (text, culprit) in [
        ("", "\"\""),
        ("x", "\"x\""),
        ("0-3", "\"0-3\""),
        ("1,7-5", "\"7-5\""),
        ("1-2-3", "\"1-2-3\""),
    ] {
        let error = Numbers::parse(text).unwrap_err();
        assert!(error.starts_with(culprit), "{text}: {error}");
    }
    assert_eq!(Numbers::parse("4-9,6").unwrap_err(), "6 is not greater than the preceding range");
}

/// Shrinking replays recorded faults, so replaying all of them must reproduce the original run.
#[test]
#[ignore = "slow: `make check-all` runs it"]
fn replaying_all_faults_reproduces_the_original_run() {
    for (mode, seed) in [(Mode::Messages, 3), (Mode::Bytes, 2)] {
        let plain =
            run(&NativeClients, mode, seed, false).unwrap_or_else(|failure| panic!("{failure}"));
        let last = plain.faults.last().expect("a run with faults").number;
        let mut case = Case::whole(mode, seed);
        case.reduction.skipped = Numbers::parse(&format!("{}-", last + 1)).unwrap();
        let fixed = run_case(&NativeClients, &case, &plain.faults, false)
            .unwrap_or_else(|failure| panic!("{failure}"));
        assert_eq!(fixed.trace_hash, plain.trace_hash, "seed {seed} in {mode:?}");
        case.reduction.skipped = Numbers::parse("1").unwrap();
        let fewer = run_case(&NativeClients, &case, &plain.faults, false)
            .unwrap_or_else(|failure| panic!("{failure}"));
        assert_ne!(fewer.trace_hash, plain.trace_hash, "seed {seed} in {mode:?}");
        assert_eq!(fewer.faults.len() as u64, last - 1);
    }
}

/// The test's fake rule fails any run that contains the second and the fourth fault.
#[test]
#[ignore = "slow: `make check-all` runs it"]
fn shrinking_leaves_the_faults_that_a_failure_needs_and_no_other() {
    let run = |case: &Case, faults: &[DueFault]| {
        let outcome = run_case(&NativeClients, case, faults, false)?;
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
    let smallest =
        shrink_what_fails(&NativeClients, &run, &whole, 60).expect("a run with four faults");
    let command = smallest.case.command("");
    assert!(
        command.starts_with("SIM_MODE=messages SIM_SEED=3 SIM_SKIP=1,3,5- SIM_CLIENTS=1 "),
        "{command}"
    );
    // The printed settings must reproduce the same run.
    let skipped = Numbers::parse(&smallest.case.reduction.skipped.to_string()).unwrap();
    assert_eq!(skipped, smallest.case.reduction.skipped);
    let again = run(&smallest.case, &faults_of(&NativeClients, whole.mode, whole.seed))
        .expect_err("it fails again");
    assert_eq!(again.trace_hash, smallest.trace_hash);
}
