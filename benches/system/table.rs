//! The table of results that each part prints.

use std::array;
use std::time::Instant;

use anyhow::{Result, ensure};
use clap::ValueEnum;

use crate::machine::machine;

/// The limit that a measurement should keep.
#[derive(Clone, Copy)]
pub(crate) enum Target {
    AtLeast(f64),
    AtMost(f64),
    Under(f64),
}

impl Target {
    pub(crate) fn is_met(self, value: f64) -> bool {
        match self {
            Target::AtLeast(limit) => value >= limit,
            Target::AtMost(limit) => value <= limit,
            Target::Under(limit) => value < limit,
        }
    }

    pub(crate) fn describe(self, unit: &str) -> String {
        match self {
            Target::AtLeast(limit) => format!("at least {limit} {unit}"),
            Target::AtMost(0.0) => "none".to_owned(),
            Target::AtMost(limit) => format!("at most {limit} {unit}"),
            Target::Under(limit) => format!("under {limit} {unit}"),
        }
    }
}

/// One line of the table.
pub(crate) struct Row {
    what: String,
    measured: String,
    target: String,
    result: String,
}

impl Row {
    /// Creates a row without a target, with `decimals` digits after the point.
    pub(crate) fn new(what: impl Into<String>, value: f64, decimals: usize, unit: &str) -> Self {
        let measured = format!("{value:.decimals$} {unit}");
        Self { what: what.into(), measured, target: String::new(), result: String::new() }
    }

    /// Creates a row that says whether `value` meets `target`.
    pub(crate) fn judged(
        what: impl Into<String>,
        value: f64,
        decimals: usize,
        unit: &str,
        target: Target,
    ) -> Self {
        Self {
            target: target.describe(unit),
            result: if target.is_met(value) { "met" } else { "MISSED" }.to_owned(),
            ..Self::new(what, value, decimals, unit)
        }
    }

    /// Creates a row for something that should never happen, and happened `count` times.
    pub(crate) fn none(what: impl Into<String>, count: usize, unit: &str) -> Self {
        Self::judged(what, count as f64, 0, unit, Target::AtMost(0.0))
    }
}

/// Measures the `chosen` parts, or all parts if none is chosen, and prints a table for each.
///
/// # Errors
/// Fails if any part fails, but only after running the others.
pub(crate) fn print_parts<P: ValueEnum>(
    chosen: &[P],
    is_quick: bool,
    measure: impl Fn(&P) -> Result<Vec<Row>>,
) -> Result<()> {
    println!("{}. The nodes and the load share this machine.", machine());
    if is_quick {
        println!("This is a quick run. Its sizes are too small to say whether a target is met.");
    }
    let mut failed = Vec::new();
    for part in if chosen.is_empty() { P::value_variants() } else { chosen } {
        let name = part.to_possible_value().expect("no part is hidden").get_name().to_owned();
        println!("\n{name}");
        let began = Instant::now();
        match measure(part) {
            Ok(rows) => print(&rows),
            Err(error) => {
                println!("  FAILED: {error:#}");
                failed.push(name);
            }
        }
        println!("  ({:.1} s)", began.elapsed().as_secs_f64());
    }
    ensure!(failed.is_empty(), "these parts failed: {}", failed.join(", "));
    Ok(())
}

/// Prints `rows` in aligned columns, below a heading.
fn print(rows: &[Row]) {
    let cells = rows
        .iter()
        .map(|row| [&row.what, &row.measured, &row.target, &row.result].map(String::as_str));
    let lines: Vec<[&str; 4]> =
        [["", "measured", "target", "result"]].into_iter().chain(cells).collect();
    print_columns(&lines);
}

/// Prints an empty line, and then `lines` in aligned columns.
pub(crate) fn print_columns<const N: usize>(lines: &[[impl AsRef<str>; N]]) {
    let width =
        |column: usize| lines.iter().map(|line| line[column].as_ref().len()).max().unwrap_or(0);
    println!();
    for line in lines {
        let cells: [String; N] =
            array::from_fn(|column| format!("{:1$}", line[column].as_ref(), width(column)));
        println!("  {}", cells.join("   ").trim_end());
    }
}
