//! The rows of the table, and their cells.

use std::collections::BTreeMap;

use kvstore_testkit::bench_report::print_columns;

use super::System;
use super::steps::Step;

/// One row of the table.
pub(super) struct Metric {
    what: &'static str,
    /// The step that measures it.
    step: Step,
    unit: &'static str,
}

/// Defines a constant for each row, and `METRICS`, which lists them in order.
macro_rules! metrics {
    ($($name:ident: $step:ident, $what:literal, $unit:literal;)*) => {
        $(
            pub(super) const $name: Metric = Metric { what: $what, step: Step::$step, unit: $unit };
        )*
        const METRICS: &[Metric] = &[$($name),*];
    };
}

metrics! {
    STEADY_MEMORY: Updates, "node memory / stored, under steady updates", "times";
    CATCH_UP_MEMORY: SnapshotCatchUp, "node memory / stored, peak during catch-up", "times";
    EMPTY_MEMORY: Deletes, "node memory a minute after deleting 99%", "MiB";
    FAILOVER_PAUSE: Failover, "pause in writes, leader killed (median)", "ms";
    FULL_HISTORY_PAUSE: FullHistory, "pause in writes, leader killed, full history (median)", "ms";
    OLD_PAGE_CPU: Updates, "CPU time, old page / current page", "times";
    FAILED_PAGES: Updates, "old pages that failed", "pages";
    DELETE_PAUSE: Deletes, "pause in writes, large delete", "ms";
    REVOKE_PAUSE: Deletes, "pause in writes, large revocation", "ms";
    COMPLETE_WATCHERS: Watchers, "prev_kv watchers that got the whole delete", "watchers";
    WATCH_MEMORY: Watchers, "peak gateway memory for those watchers", "MiB";
    LIST_MEMORY: List, "peak gateway memory for a streamed list", "MiB";
    CATCH_UP_BYTES: LogCatchUp, "sent to a node that missed a snapshot", "MiB";
    LOAD_ELECTIONS: Load, "elections during the bulk load", "elections";
    PAGE_ELECTIONS: Updates, "elections during updates and old pages", "elections";
    RESTART_ELECTIONS: ManyKeys, "elections during restarts with many keys", "elections";
    RESTART_TIME: Deletes, "restart time, after / before large deletes", "times";
}

/// The cells that have been filled.
#[derive(Default)]
pub(super) struct Report {
    cells: BTreeMap<(&'static str, System), String>,
}

impl Report {
    /// Fills a cell with `value` and an optional `note`.
    pub(super) fn record(&mut self, system: System, metric: &Metric, value: f64, note: &str) {
        let decimals = if metric.unit == "times" { 2 } else { 0 };
        let note = if note.is_empty() { String::new() } else { format!(" ({note})") };
        self.fill(system, metric, format!("{value:.decimals$}{note}"));
    }

    /// Fills a cell with the reason why it has no value.
    pub(super) fn omit(&mut self, system: System, metric: &Metric, reason: &str) {
        self.fill(system, metric, reason.to_owned());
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
    fn fill(&mut self, system: System, metric: &Metric, text: String) {
        println!("  => {} ({}): {text}", metric.what, metric.unit);
        self.cells.insert((metric.what, system), text);
    }

    /// Prints the table.
    pub(super) fn print(&self) {
        let mut lines = vec![["", "unit", "kvstore", "etcd"]];
        for metric in METRICS {
            let text =
                |system| self.cells.get(&(metric.what, system)).map_or("not run", String::as_str);
            lines.push([metric.what, metric.unit, text(System::Kvstore), text(System::Etcd)]);
        }
        print_columns(&lines);
    }
}
