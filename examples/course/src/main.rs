//! Runs, checks and measures the servers of the course in docs/learning/course/README.md.

mod checks;
mod client;
mod measure;
mod plot;
mod process;
mod settings;
#[path = "../solutions/mod.rs"]
mod solutions;

use std::env;
use std::error::Error;
use std::process::ExitCode;

use process::Program;

const USAGE: &str = "\
usage: course check STEP [--server STEP] [--solution]
       course serve STEP [--solution]
       course measure threads|busy|poll|timers|slow-disk|nagle

  STEP           a number from 1 to 8
  --server STEP  check the server of this other step
  --solution     use the server in solutions/ instead of yours in exercises/";

/// The error is a message for the student.
type Result<T = ()> = std::result::Result<T, Box<dyn Error>>;

fn main() -> ExitCode {
    let arguments: Vec<String> = env::args().skip(1).collect();
    match run(arguments.iter().map(String::as_str).collect()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn run(mut arguments: Vec<&str>) -> Result {
    let is_solution = arguments.contains(&"--solution");
    arguments.retain(|argument| *argument != "--solution");
    let step = |text: &str| text.parse().ok().filter(|step| (1..=8).contains(step)).ok_or(USAGE);
    let program = |text| step(text).map(|step| Program { step, is_solution });
    match arguments[..] {
        ["serve", number] => {
            let main = solutions::STEPS.get(number.parse::<usize>()?).ok_or(USAGE)?;
            main().map_err(|error| format!("the server failed: {error}").into())
        }
        ["check", number] => checks::run(step(number)?, program(number)?),
        ["check", number, "--server", other] => checks::run(step(number)?, program(other)?),
        ["measure", name] => measure::run(name),
        _ => Err(USAGE.into()),
    }
}
