//! The table of results that each part prints.

use std::time::Instant;

use anyhow::{Result, ensure};
use clap::ValueEnum;
use kvstore_testkit::bench_report::{machine, print_columns};

/// One line of the table.
pub(crate) struct Row {
    what: String,
    measured: String,
}

impl Row {
    /// Creates a row that shows `value` with `decimals` digits after the point.
    pub(crate) fn new(what: impl Into<String>, value: f64, decimals: usize, unit: &str) -> Self {
        Self { what: what.into(), measured: format!("{value:.decimals$} {unit}") }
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
        println!("This is a quick run. Its sizes are too small for meaningful results.");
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

/// Prints `rows` in aligned columns.
fn print(rows: &[Row]) {
    let lines: Vec<[&str; 2]> =
        rows.iter().map(|row| [row.what.as_str(), row.measured.as_str()]).collect();
    print_columns(&lines);
}
