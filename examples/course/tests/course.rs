//! Checks each solution, and that it is its exercise with the gaps filled. The long suite checks
//! that each unfinished exercise fails, so that these tests still pass once a student has solved
//! it.

use std::fs;
use std::process::Command;

/// Returns the lines of a step's file that are outside its exercises.
fn given_lines(folder: &str, step: usize) -> Vec<String> {
    let path = format!("{}/{folder}/step{step}.rs", env!("CARGO_MANIFEST_DIR"));
    let source = fs::read_to_string(&path).expect("readable");
    let mut parts = source.split("// EXERCISE: ");
    let mut given = parts.next().expect("split gives a part").to_owned();
    for part in parts {
        given += part.split_once("// END OF EXERCISE").expect("the exercise ends").1;
    }
    assert_ne!(given, source, "{path} has no exercise");
    given.lines().map(str::to_owned).collect()
}

#[test]
fn exercise_and_solution_differ_only_between_the_marks() {
    for step in 1..=8 {
        let (exercise, solution) = (given_lines("exercises", step), given_lines("solutions", step));
        for (exercise, solution) in exercise.iter().zip(&solution) {
            assert_eq!(exercise, solution, "in step {step}");
        }
        assert_eq!(exercise.len(), solution.len(), "in step {step}");
    }
}

fn assert_solution_passes(step: &str) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_course"));
    command.args(["check", step, "--solution"]).env("COURSE_WAIT_SECONDS", "120");
    let output = command.output().expect("the checks run");
    let printed = [output.stdout, output.stderr].concat();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&printed));
}

#[test]
fn echo_servers_pass_their_checks() {
    ["1", "2", "3"].into_iter().for_each(assert_solution_passes);
}

#[test]
fn servers_with_frames_timers_and_a_worker_pass_their_checks() {
    ["4", "5", "6"].into_iter().for_each(assert_solution_passes);
}

#[test]
fn server_that_handles_the_ends_of_connections_passes_its_checks() {
    assert_solution_passes("7");
}

#[test]
fn last_server_passes_all_checks() {
    assert_solution_passes("8");
}
