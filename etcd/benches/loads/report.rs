//! The outcomes of the loads: their table, and the verdict.

use std::fmt::{self, Display, Formatter};

use anyhow::{Result, ensure};
use clap::ValueEnum;
use kvstore_testkit::bench_report::print_columns;

use super::{GROWTH, Setting};
use crate::etcd::Program;

/// A cost gets a warning if it grows this many times as fast as the size.
const STEEP_FACTOR: f64 = 2.0;
/// A shorter CPU time gets no warning, because the clock counts only hundredths of a second.
const MIN_STEEP_CPU_SECONDS: f64 = 1.0;

/// One measurement.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Case {
    pub(super) load: &'static str,
    pub(super) setting: Setting,
    pub(super) system: Program,
    pub(super) size: u64,
}

impl Case {
    fn setting_name(self) -> String {
        self.setting.to_possible_value().expect("no setting is hidden").get_name().to_owned()
    }
}

impl Display for Case {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Self { load, size, system, .. } = self;
        write!(f, "{load}, size {size}, {}, {}", self.setting_name(), system.name())
    }
}

/// What a load has cost.
#[derive(Clone, Copy)]
pub(super) struct Cost {
    /// The number of calls and results that the load has checked.
    pub(super) checks: u64,
    pub(super) seconds: f64,
    pub(super) cpu_seconds: f64,
    pub(super) peak_mib: f64,
}

/// The result of a [`Case`]. A failed load has no cost, because it has not done all its work.
pub(super) enum Outcome {
    Passed(Cost),
    /// This number of checks failed, and the first of them had this error.
    Failed {
        checks: u64,
        error: String,
    },
}

impl Display for Outcome {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Outcome::Passed(Cost { checks, seconds, cpu_seconds, peak_mib }) => write!(
                f,
                "{checks} checks passed in {seconds:.1} s, with {cpu_seconds:.2} s of CPU time and \
                 {peak_mib:.0} MiB"
            ),
            Outcome::Failed { checks, error } => write!(f, "{checks} FAILED, first {error}"),
        }
    }
}

/// Selects one number of a [`Cost`].
type Metric = fn(Cost) -> f64;

const CPU: Metric = |cost| cost.cpu_seconds;
const MEMORY: Metric = |cost| cost.peak_mib;

/// The outcomes so far, in the order of their measurement.
#[derive(Default)]
pub(super) struct Report(Vec<(Case, Outcome)>);

impl Report {
    pub(super) fn add(&mut self, case: Case, outcome: Outcome) {
        self.0.push((case, outcome));
    }

    fn outcome(&self, case: Case) -> Option<&Outcome> {
        self.0.iter().find(|(measured, _)| *measured == case).map(|(_, outcome)| outcome)
    }

    /// Returns `None` unless `case` has run and passed.
    fn value(&self, case: Case, metric: Metric) -> Option<f64> {
        match self.outcome(case)? {
            Outcome::Passed(cost) => Some(metric(*cost)),
            Outcome::Failed { .. } => None,
        }
    }

    /// Returns the ratio of `case` to `base`, or `None` if either has no value or `base` is zero.
    fn ratio(&self, case: Case, base: Case, metric: Metric) -> Option<f64> {
        Some(self.value(case, metric)? / self.value(base, metric)?).filter(|it| it.is_finite())
    }

    /// Returns the sizes of each load, setting and system, with the smaller size first.
    fn rows(&self) -> Vec<Vec<Case>> {
        let mut rows: Vec<Vec<Case>> = Vec::new();
        for &(case, _) in &self.0 {
            match rows.iter_mut().find(|row| Case { size: case.size, ..row[0] } == case) {
                Some(row) => row.push(case),
                None => rows.push(vec![case]),
            }
        }
        rows
    }

    /// Returns the ratio of the second size of `row` to its first, if it has two.
    fn growth(&self, row: &[Case], metric: Metric) -> Option<f64> {
        self.ratio(*row.get(1)?, row[0], metric)
    }

    fn cells(&self, row: &[Case]) -> [String; 11] {
        let number = |value: Option<f64>, decimals: usize| {
            value.map_or("-".to_owned(), |value| format!("{value:.decimals$}"))
        };
        let each = |cell: &dyn Fn(Case) -> String| {
            row.iter().copied().map(cell).collect::<Vec<_>>().join(" / ")
        };
        let to_etcd = |metric| match row[0].system {
            Program::Etcd => String::new(),
            Program::KvEtcd => each(&|case| {
                number(self.ratio(case, Case { system: Program::Etcd, ..case }, metric), 2)
            }),
        };
        [
            row[0].load.to_owned(),
            row[0].setting_name(),
            row[0].system.name().to_owned(),
            each(&|case| case.size.to_string()),
            each(&|case| match self.outcome(case) {
                Some(Outcome::Failed { checks, .. }) => checks.to_string(),
                _ => "0".to_owned(),
            }),
            each(&|case| number(self.value(case, CPU), 2)),
            number(self.growth(row, CPU), 1),
            to_etcd(CPU),
            each(&|case| number(self.value(case, MEMORY), 0)),
            number(self.growth(row, MEMORY), 1),
            to_etcd(MEMORY),
        ]
    }

    /// Prints the table, and a warning for each cost that grows much faster than its size.
    pub(super) fn print(&self) {
        let header = [
            "load", "setting", "system", "size", "failed", "CPU, s", "growth", "to etcd", "MiB",
            "growth", "to etcd",
        ];
        let rows = self.rows();
        let mut lines = vec![header.map(str::to_owned)];
        lines.extend(rows.iter().map(|row| self.cells(row)));
        print_columns(&lines);
        println!();
        for row in &rows {
            for (name, metric, least) in
                [("CPU time", CPU, MIN_STEEP_CPU_SECONDS), ("memory", MEMORY, 0.0)]
            {
                if let Some(growth) = self.growth(row, metric)
                    && growth > STEEP_FACTOR * GROWTH as f64
                    && self.value(row[1], metric) >= Some(least)
                {
                    println!("{}: the {name} has grown {growth:.1} times", row[1]);
                }
            }
        }
    }

    /// Fails if a load has failed on `kv_etcd`, unless it has also run and failed on etcd.
    pub(super) fn verdict(&self) -> Result<()> {
        let has_failed = |case| matches!(self.outcome(case), Some(Outcome::Failed { .. }));
        let failures: Vec<String> = (self.0.iter())
            .filter(|(case, _)| has_failed(*case))
            .filter(|(case, _)| !has_failed(Case { system: Program::Etcd, ..*case }))
            .map(|(case, outcome)| format!("{case}: {outcome}"))
            .collect();
        ensure!(
            failures.is_empty(),
            "these loads failed only on kv_etcd:\n{}",
            failures.join("\n")
        );
        Ok(())
    }
}
