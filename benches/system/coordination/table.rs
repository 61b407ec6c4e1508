//! The table of results that each part prints.

/// The limit that a measurement should keep.
#[derive(Clone, Copy)]
pub(super) enum Target {
    AtLeast(f64),
    AtMost(f64),
    Under(f64),
}

/// One line of the table.
pub(super) struct Row {
    what: String,
    measured: String,
    target: String,
    result: String,
}

impl Row {
    /// Creates a row without a target, with `decimals` digits after the point.
    pub(super) fn new(what: impl Into<String>, value: f64, decimals: usize, unit: &str) -> Self {
        let measured = format!("{value:.decimals$} {unit}");
        Self { what: what.into(), measured, target: String::new(), result: String::new() }
    }

    /// Creates a row that says whether `value` meets `target`.
    pub(super) fn judged(
        what: impl Into<String>,
        value: f64,
        decimals: usize,
        unit: &str,
        target: Target,
    ) -> Self {
        let (relation, limit, is_met) = match target {
            Target::AtLeast(limit) => ("at least", limit, value >= limit),
            Target::AtMost(limit) => ("at most", limit, value <= limit),
            Target::Under(limit) => ("under", limit, value < limit),
        };
        Self {
            target: format!("{relation} {limit} {unit}"),
            result: if is_met { "met" } else { "MISSED" }.to_owned(),
            ..Self::new(what, value, decimals, unit)
        }
    }

    /// Creates a row for something that should never happen, and happened `count` times.
    pub(super) fn none(what: impl Into<String>, count: usize, unit: &str) -> Self {
        Self { target: "none".to_owned(), ..Self::judged(what, count as f64, 0, unit, Target::AtMost(0.0)) }
    }

    /// Creates a row for a measurement that was not made.
    pub(super) fn skipped(what: impl Into<String>, reason: &str) -> Self {
        let result = format!("skipped: {reason}");
        Self { what: what.into(), measured: String::new(), target: String::new(), result }
    }
}

/// Prints `rows` in aligned columns, below a heading.
pub(super) fn print(rows: &[Row]) {
    let cells =
        rows.iter().map(|row| [&row.what, &row.measured, &row.target, &row.result].map(String::as_str));
    let lines: Vec<[&str; 4]> = [["", "measured", "target", "result"]].into_iter().chain(cells).collect();
    let [first, second, third] =
        [0, 1, 2].map(|column| lines.iter().map(|line| line[column].len()).max().unwrap_or(0));
    println!();
    for [what, measured, target, result] in lines {
        println!(
            "{}",
            format!("  {what:first$}   {measured:second$}   {target:third$}   {result}").trim_end()
        );
    }
}
