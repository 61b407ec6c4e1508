//! Writes Prometheus's text format, version 0.0.4, for nodes and gateways.

use std::collections::BTreeMap;
use std::fmt::{Display, Write};

use crate::histogram::Histogram;
use crate::resources::{max_descriptors, open_descriptors, processor_time, resident_bytes};

/// The initial buffer capacity, which usually fits a node's whole output.
const USUAL_BYTES: usize = 32 << 10;
const NO_ERROR: &str = "writing to a String cannot fail";

/// Builds a `/metrics` page, one metric family and its samples at a time. Nothing is escaped, so
/// names and labels must hold only numbers and fixed strings.
#[derive(Clone, Debug)]
pub struct Exposition {
    text: String,
    prefix: &'static str,
    /// The name of the metric family that the next samples belong to.
    name: String,
}

impl Exposition {
    /// Starts a page whose metric names begin with `prefix`.
    pub fn new(prefix: &'static str) -> Self {
        Self { text: String::with_capacity(USUAL_BYTES), prefix, name: String::new() }
    }

    /// Starts a metric family. `kind` is `counter`, `gauge` or `histogram`.
    pub fn family(&mut self, kind: &str, name: &str, help: &str) {
        self.name = [self.prefix, name].concat();
        let name = &self.name;
        writeln!(self.text, "# HELP {name} {help}\n# TYPE {name} {kind}").expect(NO_ERROR);
    }

    /// Writes a gauge that has one sample and no labels.
    pub fn gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.family("gauge", name, help);
        self.sample("", value);
    }

    /// Writes a counter that has one sample and no labels.
    pub fn counter(&mut self, name: &str, help: &str, value: impl Display) {
        self.family("counter", name, help);
        self.sample("", value);
    }

    /// Writes a counter that has one sample for each of `items`, whose key is the value of `label`.
    pub fn counters<K: Display, V>(
        &mut self,
        name: &str,
        help: &str,
        label: &str,
        items: &BTreeMap<K, V>,
        count: fn(&V) -> u64,
    ) {
        self.family("counter", name, help);
        for (key, item) in items {
            self.sample_of(label, key, count(item));
        }
    }

    /// Writes a sample of the current family. `suffix` follows the family's name, and includes any
    /// labels.
    pub fn sample(&mut self, suffix: impl Display, value: impl Display) {
        self.text.push_str(&self.name);
        writeln!(self.text, "{suffix} {value}").expect(NO_ERROR);
    }

    /// Writes a sample with one label.
    pub fn sample_of(&mut self, label: &str, of: impl Display, value: impl Display) {
        self.sample(format_args!("{{{label}=\"{of}\"}}"), value);
    }

    /// Writes a histogram's buckets, sum and count. `labels` is empty, or formatted as
    /// `a="b",c="d"`.
    pub fn histogram(&mut self, labels: &str, histogram: &Histogram) {
        let comma = if labels.is_empty() { "" } else { "," };
        for (bound, count) in histogram.cumulative_buckets() {
            // `as_secs_f64` rounds twice, and would turn the label 1.6384 into 1.6383999999999999.
            let seconds = bound.as_nanos() as f64 / 1e9;
            self.sample(format_args!("_bucket{{{labels}{comma}le=\"{seconds}\"}}"), count);
        }
        self.sample(format_args!("_bucket{{{labels}{comma}le=\"+Inf\"}}"), histogram.count());
        let labels = if labels.is_empty() { String::new() } else { format!("{{{labels}}}") };
        self.sample(format_args!("_sum{labels}"), histogram.sum().as_secs_f64());
        self.sample(format_args!("_count{labels}"), histogram.count());
    }

    /// Adds the families of `other`, which keep their prefix.
    pub fn append(&mut self, other: &Self) {
        self.text.push_str(&other.text);
    }

    /// Adds the standard `process_` metrics, and returns the page. Omits a sample that the system
    /// does not report.
    #[must_use]
    pub fn finish(mut self) -> String {
        self.prefix = "";
        self.counter(
            "process_cpu_seconds_total",
            "CPU time used by this process.",
            processor_time().as_secs_f64(),
        );
        for (name, help, value) in [
            ("process_resident_memory_bytes", "Resident memory of this process.", resident_bytes()),
            ("process_open_fds", "Open file descriptors of this process.", open_descriptors()),
            (
                "process_max_fds",
                "Limit on the open file descriptors of this process.",
                max_descriptors(),
            ),
        ] {
            self.family("gauge", name, help);
            if let Some(value) = value {
                self.sample("", value);
            }
        }
        self.text
    }
}
