//! Prints the benchmark's results as text or JSON.
//!
//! Progress goes to stderr during the run, and the summary goes to stdout at the end.

use std::io::{self, Write};

use kvstore_cli::{ignore_broken_pipe, print_error};
use kvstore_core::types::NodeId;
use kvstore_process::stdout;
use serde_json::{Value, json};

use super::arguments::{BenchArguments, Op, name_of};
use super::measurements::{Interval, Measurements};
use super::watchers::Deliveries;

/// Everything that the benchmark's summary reports.
pub(super) struct Summary<'a> {
    pub(super) arguments: &'a BenchArguments,
    pub(super) measurements: &'a Measurements,
    /// The events that the watchers of `--op watch` received.
    pub(super) deliveries: Option<Deliveries>,
    /// The number of idle connections still open at the end.
    pub(super) idle: usize,
}

/// Prints a title and the column headings for [`progress`].
pub(super) fn heading(what: &str) {
    print_error(format_args!(
        "{what}\n{:>8} {:>10} {:>9} {:>9} {:>7}  leader",
        "seconds", "per second", "p50 us", "p99 us", "errors"
    ));
}

/// Prints one progress line to stderr. The leader comes last, because an id has up to 16 digits.
pub(super) fn progress(interval: &Interval, leader: Option<NodeId>) {
    let leader = leader.map_or("-".to_owned(), |leader| leader.to_string());
    print_error(format_args!(
        "{:>8.1} {:>10.0} {:>9.0} {:>9.0} {:>7}  {leader}",
        interval.at.as_secs_f64(),
        interval.responses_per_second(),
        interval.p50_us,
        interval.p99_us,
        interval.failures,
    ));
}

impl Summary<'_> {
    /// Prints the summary to standard output.
    pub(super) fn print(&self, json: bool) -> io::Result<()> {
        let mut out = stdout();
        let printed =
            if json { writeln!(out, "{}", self.json()) } else { self.write_text(&mut out) };
        ignore_broken_pipe(printed.and_then(|()| out.flush()))
    }

    /// Writes the summary as text.
    fn write_text(&self, out: &mut impl Write) -> io::Result<()> {
        let measurements = self.measurements;
        let seconds = measurements.duration().as_secs_f64();
        let responses = measurements.responses;
        let rate = measurements.responses_per_second();
        writeln!(out, "{}", describe(self.arguments))?;
        writeln!(out, "  {responses} responses in {seconds:.3} s, {rate:.0} per second")?;
        let latencies = &measurements.latencies;
        let [p50, p90, p99, p999] = [0.5, 0.9, 0.99, 0.999].map(|share| latencies.at(share));
        let max = latencies.max();
        writeln!(
            out,
            "  latency in us: p50 {p50:.0}, p90 {p90:.0}, p99 {p99:.0}, p99.9 {p999:.0}, max \
             {max:.0}"
        )?;
        if let Some(deliveries @ Deliveries { latencies, .. }) = &self.deliveries {
            let events = latencies.count();
            let rate = deliveries.per_second();
            let p50 = latencies.at(0.5);
            let p99 = latencies.at(0.99);
            writeln!(
                out,
                "  {events} events, {rate:.0} per second; put to event in us: p50 {p50:.0}, p99 \
                 {p99:.0}"
            )?;
        }
        let gap = measurements.longest_gap.as_secs_f64() * 1e3;
        writeln!(out, "  longest gap between two acknowledgements: {gap:.1} ms")?;
        let errors = measurements.errors.iter().map(|(word, count)| format!(" {word} {count}"));
        let errors = errors.collect::<Vec<_>>().join(",");
        let count = measurements.errors.values().sum::<u64>();
        let unknown = measurements.unknown;
        writeln!(
            out,
            "  errors: {count}{}{errors}; unknown outcomes: {unknown}",
            if count > 0 { ":" } else { "" }
        )?;
        for (what, count) in self.remarks() {
            if count > 0 {
                writeln!(out, "  {what}: {count}")?;
            }
        }
        Ok(())
    }

    /// Returns the summary as JSON.
    fn json(&self) -> Value {
        let BenchArguments { op, clients, pipeline, rate, data, .. } = self.arguments;
        let measurements = self.measurements;
        let latencies = &measurements.latencies;
        let curve =
            curve_shares().map(|share| json!([share, latencies.at(share)])).collect::<Value>();
        let intervals = measurements.intervals.iter().map(|interval| {
            json!({
                "at_s": interval.at.as_secs_f64(),
                "ops_per_s": interval.responses_per_second(),
                "p50_us": interval.p50_us,
                "p99_us": interval.p99_us,
                "max_us": interval.max_us,
                "errors": interval.failures,
            })
        });
        let mut object = json!({
            "ok": measurements.failures() == 0,
            "op": name_of(*op),
            "clients": clients,
            "pipeline": pipeline,
            "rate": rate,
            "keys": data.keys,
            "value_bytes": data.value_bytes,
            "distribution": name_of(data.distribution),
            "answers": measurements.responses,
            "seconds": measurements.duration().as_secs_f64(),
            "ops_per_s": measurements.responses_per_second(),
            "p50_us": latencies.at(0.5),
            "p90_us": latencies.at(0.9),
            "p99_us": latencies.at(0.99),
            "p999_us": latencies.at(0.999),
            "max_us": latencies.max(),
            "longest_gap_ms": measurements.longest_gap.as_secs_f64() * 1e3,
            "errors": measurements.errors.values().sum::<u64>(),
            "errors_by_word": measurements.errors,
            "unknown": measurements.unknown,
            "curve_us": curve,
            "intervals": intervals.collect::<Value>(),
        });
        if let Some(deliveries) = &self.deliveries {
            object["watchers"] = json!(self.arguments.watchers.unwrap_or(1));
            object["events"] = json!(deliveries.latencies.count());
            object["events_per_s"] = json!(deliveries.per_second());
            object["event_p50_us"] = json!(deliveries.latencies.at(0.5));
            object["event_p99_us"] = json!(deliveries.latencies.at(0.99));
        }
        for (what, count) in self.remarks() {
            object[what.replace(' ', "_")] = json!(count);
        }
        object
    }

    /// Returns additional counters with their labels. The labels also become JSON keys, with
    /// underscores for spaces.
    fn remarks(&self) -> [(&'static str, u64); 5] {
        [
            ("not found", self.measurements.not_found),
            ("mismatches", self.measurements.mismatches),
            ("sent again", self.measurements.resent),
            ("due and never sent", self.measurements.unsent),
            ("idle connections", self.idle as u64),
        ]
    }
}

/// Returns the quantiles of the latency curve in `--json`: every percentile, plus finer steps in
/// the tail.
fn curve_shares() -> impl Iterator<Item = f64> {
    let hundredths = (0..100).map(|hundredth| f64::from(hundredth) / 100.0);
    hundredths.chain([0.995, 0.998, 0.999, 0.9995, 0.9999, 1.0])
}

/// Returns a one-line description of the benchmark's settings.
pub(super) fn describe(arguments: &BenchArguments) -> String {
    let BenchArguments { op, clients, pipeline, rate, data, .. } = arguments;
    if *op == Op::Lock {
        return format!("lock, {clients} clients that contend for one lock");
    }
    let rate =
        rate.map_or("closed loop".to_owned(), |rate| format!("open loop at {rate} per second"));
    format!(
        "{}, {clients} clients with {pipeline} in flight each, {rate}, {} keys ({}), values of {} \
         bytes",
        name_of(*op),
        data.keys,
        name_of(data.distribution),
        data.value_bytes,
    )
}
