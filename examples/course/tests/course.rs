//! Runs the command line against the solutions. `mistakes/run` shows that wrong servers fail.

use std::process::{Command, Output};

const COURSE: &str = env!("CARGO_BIN_EXE_course");

fn course(arguments: &[&str]) -> Output {
    let mut command = Command::new(COURSE);
    command.args(arguments).env("COURSE_WAIT_SECONDS", "120").output().expect("it runs")
}

/// Checks the solution of `step`, and returns the report.
fn assert_passes(step: usize, options: &[&str]) -> String {
    let step = step.to_string();
    let output = course(&[&["check", &step], options, &["--", COURSE, "serve", &step]].concat());
    let report = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "step {step}:\n{report}");
    report
}

/// Runs the checks that each of `steps` introduces. They mostly wait, so the steps run in parallel.
fn assert_new_checks_pass(steps: std::ops::RangeInclusive<usize>) {
    std::thread::scope(|scope| {
        for step in steps {
            scope.spawn(move || assert_passes(step, &["--new"]));
        }
    });
}

#[test]
fn single_servers_pass_the_checks_of_their_steps() {
    assert_new_checks_pass(1..=7);
}

#[test]
fn last_single_server_passes_all_checks() {
    assert!(assert_passes(8, &[]).ends_with("Step 8 is done.\n"));
}

#[test]
fn clusters_pass_the_checks_of_their_steps() {
    assert_new_checks_pass(9..=11);
}

#[test]
fn last_cluster_passes_all_checks() {
    assert_passes(12, &[]);
}

#[test]
fn program_may_run_behind_a_wrapper() {
    let wrapper = r#""$0" serve 6; exit"#;
    let output = course(&["check", "6", "--only", "torn-write", "--", "sh", "-c", wrapper, COURSE]);
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn json_has_a_line_for_the_failed_check() {
    let output = course(&["check", "4", "--only", "put-get", "--json", "--", COURSE, "serve", "3"]);
    let report = String::from_utf8_lossy(&output.stdout);
    assert_eq!((output.status.code(), report.lines().count()), (Some(1), 1));
    assert!(report.starts_with(r#"{"step":4,"id":"put-get","#), "{report}");
    assert!(report.contains(r#""result":"failed""#), "{report}");
}

#[test]
fn program_that_does_not_start_is_reported_once() {
    let output = course(&["check", "8", "--all", "--", "echo", "a syntax error"]);
    let report = String::from_utf8_lossy(&output.stdout);
    assert_eq!((output.status.code(), report.matches("a syntax error").count()), (Some(1), 1));
}

#[test]
fn wrong_usage_has_its_own_exit_code() {
    for line in ["", "check 1", "check 13 -- true", "check 1 --only burst -- true", "client x"] {
        let output = course(&line.split_whitespace().collect::<Vec<_>>());
        assert_eq!(output.status.code(), Some(2), "{line}");
    }
}
