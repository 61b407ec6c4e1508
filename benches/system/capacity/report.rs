//! The rows of the table, and their cells.

use std::collections::BTreeMap;

use super::System;
use super::steps::Step;
use crate::table::Target::{self, AtLeast, AtMost};
use crate::table::print_columns;

/// One row of the table.
pub(super) struct Metric {
    what: &'static str,
    /// The step that measures it.
    step: Step,
    target: Target,
    unit: &'static str,
}

/// Defines a constant for each row, and `METRICS`, which lists them in order.
macro_rules! metrics {
    ($($name:ident: $step:ident, $what:literal, $target:expr, $unit:literal;)*) => {
        $(
            pub(super) const $name: Metric =
                Metric { what: $what, step: Step::$step, target: $target, unit: $unit };
        )*
        const METRICS: &[Metric] = &[$($name),*];
    };
}

metrics! {
    STEADY_MEMORY: Updates, "node memory / stored, under steady updates", AtMost(1.3), "times";
    CATCH_UP_MEMORY:
        SnapshotCatchUp, "node memory / stored, peak during catch-up", AtMost(1.5), "times";
    EMPTY_MEMORY: Deletes, "node memory a minute after deleting 99%", AtMost(200.0), "MiB";
    FAILOVER_PAUSE: Failover, "pause in writes, leader killed (median)", AtMost(30.0), "ms";
    FULL_HISTORY_PAUSE:
        FullHistory, "pause in writes, leader killed, full history (median)", AtMost(30.0), "ms";
    OLD_PAGE_CPU: Updates, "CPU time, old page / current page", AtMost(2.0), "times";
    FAILED_PAGES: Updates, "old pages that failed", AtMost(0.0), "pages";
    DELETE_PAUSE: Deletes, "pause in writes, large delete", AtMost(100.0), "ms";
    REVOKE_PAUSE: Deletes, "pause in writes, large revocation", AtMost(100.0), "ms";
    COMPLETE_WATCHERS:
        Watchers, "prev_kv watchers that got the whole delete", AtLeast(10.0), "watchers";
    WATCH_MEMORY: Watchers, "peak gateway memory for those watchers", AtMost(600.0), "MiB";
    LIST_MEMORY: List, "peak gateway memory for a streamed list", AtMost(64.0), "MiB";
    CATCH_UP_BYTES: LogCatchUp, "sent to a node that missed a snapshot", AtMost(80.0), "MiB";
    LOAD_ELECTIONS: Load, "elections during the bulk load", AtMost(0.0), "elections";
    PAGE_ELECTIONS: Updates, "elections during updates and old pages", AtMost(0.0), "elections";
    RESTART_ELECTIONS:
        ManyKeys, "elections during restarts with many keys", AtMost(0.0), "elections";
    RESTART_TIME: Deletes, "restart time, after / before large deletes", AtMost(1.0), "times";
}

/// The cells that have been filled.
#[derive(Default)]
pub(super) struct Report {
    /// Each cell's text, and whether it meets the target.
    cells: BTreeMap<(&'static str, System), (String, bool)>,
}

impl Report {
    /// Fills a cell with `value` and an optional `note`.
    pub(super) fn record(&mut self, system: System, metric: &Metric, value: f64, note: &str) {
        let decimals = if metric.unit == "times" { 2 } else { 0 };
        let note = if note.is_empty() { String::new() } else { format!(" ({note})") };
        self.fill(system, metric, format!("{value:.decimals$}{note}"), metric.target.is_met(value));
    }

    /// Fills a cell with the reason why it has no value.
    pub(super) fn omit(&mut self, system: System, metric: &Metric, reason: &str) {
        self.fill(system, metric, reason.to_owned(), false);
    }

    /// Marks the cells that `step` has left empty.
    pub(super) fn fail(&mut self, system: System, step: Step) {
        for metric in METRICS.iter().filter(|metric| metric.step == step) {
            if !self.cells.contains_key(&(metric.what, system)) {
                self.omit(system, metric, "failed");
            }
        }
    }

    /// Also prints the cell, so that an interrupted run loses nothing.
    fn fill(&mut self, system: System, metric: &Metric, text: String, is_met: bool) {
        println!("  => {}: {text}; target: {}", metric.what, metric.target.describe(metric.unit));
        self.cells.insert((metric.what, system), (text, is_met));
    }

    /// Prints the table. Only kvstore is judged.
    pub(super) fn print(&self) {
        let mut lines = vec![["", "kvstore", "etcd", "target", "result"].map(str::to_owned)];
        for Metric { what, target, unit, .. } in METRICS {
            let cell = |system| self.cells.get(&(*what, system));
            let text = |system| cell(system).map_or("not run", |(text, _)| text).to_owned();
            let result = cell(System::Kvstore)
                .map_or("", |(_, is_met)| if *is_met { "met" } else { "MISSED" });
            let ours = text(System::Kvstore);
            let etcd = text(System::Etcd);
            lines.push([(*what).to_owned(), ours, etcd, target.describe(unit), result.to_owned()]);
        }
        print_columns(&lines);
    }
}
