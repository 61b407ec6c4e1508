//! Runs checks, and prints their results for a student, a teacher or a script.

use std::io::{self, Write};
use std::process::ExitCode;

use crate::Result;
use crate::check::{Check, Context, Outcome, Symptom};
use crate::server::Server;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Format {
    /// One line for each check, up to the first failure.
    FirstFailure,
    /// One line for each check, and then the counts.
    All,
    /// One JSON object for each check.
    Json,
}

type Judgement = std::result::Result<Outcome, Symptom>;

/// This runs before the other checks, so that a program that cannot start is reported only once.
const START: Check = Check {
    steps: 1..=crate::check::LAST_STEP,
    id: "start",
    name: "the program starts and listens",
    run: |context| Server::check(context, |server| server.connect().map(drop)),
    hint: "Run the command yourself. It must listen on `COURSE_PORT`, and then print and flush its pid.",
};

/// Runs `checks` in order, and returns the exit code that says whether any has failed.
pub(crate) fn run(context: &Context, checks: &[&Check], format: Format) -> Result<ExitCode> {
    let (mut passed, mut failed, mut skipped) = (0, 0, 0);
    if let Err(seen) = (START.run)(context) {
        print_name(&START, format)?;
        print_result(&START, context, &Err(Symptom::of(seen)), format)?;
        return Ok(ExitCode::FAILURE);
    }
    for check in checks {
        print_name(check, format)?;
        let result = if context.skipped.contains(&check.id) {
            Ok(Outcome::Skipped("`--skip` names it"))
        } else {
            (check.run)(context).map_err(Symptom::of)
        };
        print_result(check, context, &result, format)?;
        match result {
            Ok(Outcome::Passed | Outcome::Measured(_)) => passed += 1,
            Ok(Outcome::Skipped(_)) => skipped += 1,
            Err(_) if format == Format::FirstFailure => return Ok(ExitCode::FAILURE),
            Err(_) => failed += 1,
        }
    }
    let counts = format!("{passed} passed, {failed} failed, {skipped} skipped.");
    match format {
        Format::FirstFailure if checks.len() < crate::checks_of(context.step).len() => {}
        Format::FirstFailure if !context.skipped.is_empty() => {
            writeln!(
                io::stdout(),
                "Step {} is done, apart from {}.",
                context.step,
                context.skipped.join(" and ")
            )?;
        }
        Format::FirstFailure => writeln!(io::stdout(), "Step {} is done.", context.step)?,
        Format::All => writeln!(io::stdout(), "{counts}")?,
        Format::Json => eprintln!("{counts}"),
    }
    Ok(if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Begins the line of a check, so that the student sees what is running.
fn print_name(check: &Check, format: Format) -> io::Result<()> {
    let mut out = io::stdout();
    if format != Format::Json {
        write!(out, "{:>2}  {:<17} {:<60} ", check.steps.start(), check.id, check.name)?;
    }
    out.flush()
}

fn print_result(
    check: &Check,
    context: &Context,
    result: &Judgement,
    format: Format,
) -> io::Result<()> {
    let mut out = io::stdout();
    match result {
        _ if format == Format::Json => writeln!(out, "{}", json(check, result)),
        Ok(Outcome::Passed) => writeln!(out, "ok"),
        Ok(Outcome::Measured(measurement)) => writeln!(out, "ok, {measurement}"),
        Ok(Outcome::Skipped(reason)) => writeln!(out, "skipped, because {reason}"),
        Err(seen) => {
            writeln!(out, "FAILED\n{seen}\nHint: {}", seen.hint.unwrap_or(check.hint))?;
            if *check.steps.start() < context.step && check.id != START.id {
                let advice = "so suspect your latest change first";
                writeln!(out, "That check is from an earlier step, {advice}.")?;
            }
            Ok(())
        }
    }
}

fn json(check: &Check, result: &Judgement) -> String {
    let (result, detail, hint) = match result {
        Ok(Outcome::Passed) => ("passed", String::new(), ""),
        Ok(Outcome::Measured(measurement)) => ("passed", measurement.clone(), ""),
        Ok(Outcome::Skipped(reason)) => ("skipped", (*reason).to_owned(), ""),
        Err(seen) => ("failed", seen.to_string(), seen.hint.unwrap_or(check.hint)),
    };
    let (id, name) = (check.id, check.name);
    let texts =
        [("id", id), ("name", name), ("result", result), ("detail", &detail), ("hint", hint)];
    let members = texts.map(|(key, text)| format!(r#""{key}":{}"#, json_string(text)));
    format!(r#"{{"step":{},{}}}"#, check.steps.start(), members.join(","))
}

fn json_string(text: &str) -> String {
    let escape = |character| match character {
        '"' | '\\' => format!("\\{character}"),
        '\n' => "\\n".to_owned(),
        ..' ' => format!("\\u{:04x}", u32::from(character)),
        _ => character.to_string(),
    };
    format!("\"{}\"", text.chars().map(escape).collect::<String>())
}

#[cfg(test)]
mod tests {
    #[test]
    fn json_string_escapes_quotes_and_control_characters() {
        assert_eq!(super::json_string("\"a\\\n\x1bé"), r#""\"a\\\n\u001bé""#);
    }
}
