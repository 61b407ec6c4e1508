//! The figures of a node as Prometheus reads them: its text format, version 0.0.4.
//!
//! `docs/metrics.md` says what each is for; a test compares the two. Labels have few values, and never a client's name:
//! each value is a time series for ever.

use std::fmt::{Display, Write};
use std::sync::LazyLock;

use super::process::{processor_time, resident_bytes};
use super::{NodeRef, is_joining};
use crate::histogram::Histogram;
use crate::storage::Disk;
use crate::wire::client::{NodeStatus, RoleName};
use crate::wire::entry::{Configuration, Member};

/// Prometheus 3 takes nothing that does not say what it is.
pub(crate) const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";
/// What all names begin with, but for those that every process has.
const PREFIX: &str = "kvstore_";
/// Room for all of the text, most often.
const USUAL_BYTES: usize = 32 << 10;
const NO_ERROR: &str = "a string takes all that is written to it";

/// The bounds of all histograms, as they are written.
static BOUNDS: LazyLock<Vec<String>> = LazyLock::new(|| {
    let none = Histogram::default();
    none.up_to_bounds().map(|(bound, _)| bound.as_secs_f64().to_string()).collect()
});

/// All figures.
pub(crate) fn text<D: Disk>(node: &NodeRef<'_, D>) -> String {
    let status = node.status();
    let mut out = Exposition { text: String::with_capacity(USUAL_BYTES), name: String::new() };
    consensus(&mut out, node, &status);
    durations(&mut out, node);
    quorum(&mut out, node);
    members(&mut out, node);
    storage(&mut out, node, &status);
    clients(&mut out, node);
    out.family("counter", "handshakes_total", "TLS handshakes that others began, by their end.");
    node.network.handshake_counts().iter().for_each(|(result, count)| out.sample_of("result", result, count));
    out.family("gauge", "bound_used", "What is used of each bound of docs/bounds.md.");
    status.resources.iter().for_each(|resource| out.sample_of("bound", &resource.name, resource.used));
    out.family("gauge", "bound_limit", "The cap of each bound of docs/bounds.md.");
    status.resources.iter().for_each(|resource| out.sample_of("bound", &resource.name, resource.limit));
    let expires =
        status.security.certificate_expires.map_or("+Inf".to_owned(), |expires| expires.to_string());
    let help = "When the node's certificate or a CA in its chain expires, in seconds since 1970.";
    out.single("gauge", "certificate_expiry_timestamp_seconds", help, expires);
    out.family("gauge", "build_info", "The version that runs; always 1.");
    out.sample_of("version", &status.version, 1);
    let seconds = processor_time().as_secs_f64();
    out.single("counter", "process_cpu_seconds_total", "Processor time of this process.", seconds);
    out.family("gauge", "process_resident_memory_bytes", "Resident memory of this process.");
    if let Some(bytes) = resident_bytes() {
        out.sample("", bytes);
    }
    out.text
}

fn consensus<D: Disk>(out: &mut Exposition, node: &NodeRef<'_, D>, status: &NodeStatus) {
    let is_leader = status.role == RoleName::Leader;
    let counters = node.replica.counters();
    out.single("gauge", "has_leader", "Whether this node knows a leader.", u8::from(status.leader.is_some()));
    out.single("gauge", "is_leader", "Whether this node leads.", u8::from(is_leader));
    out.single("gauge", "term", "The term of this node.", status.term);
    let help = "How often this node learned of a new leader, or of a new term of the old one.";
    out.single("counter", "leader_changes_total", help, counters.leader_changes);
    out.family("counter", "elections_total", "Elections that this node began, by their cause.");
    for (cause, count) in &counters.elections {
        out.sample_of("cause", cause, count);
    }
    out.single("gauge", "commit_index", "The last log entry known to be committed.", status.commit);
    out.single("gauge", "applied_index", "The last log entry that was applied.", status.applied);
}

fn durations<D: Disk>(out: &mut Exposition, node: &NodeRef<'_, D>) {
    let counters = node.replica.counters();
    let help = "Fail-overs that this node won: from the last word of the old leader to each step.";
    out.family("histogram", "failover_duration_seconds", help);
    for (phase, histogram) in &counters.failovers {
        out.histogram(&format!("phase=\"{phase}\""), histogram);
    }
    let help = "On the leader: from the proposal of an entry to its answer.";
    out.family("histogram", "commit_duration_seconds", help);
    out.histogram("", &counters.commits);
    out.family("histogram", "log_sync_duration_seconds", "Writes of the log, each with its sync.");
    out.histogram("", &counters.syncs);
    out.family("histogram", "turn_duration_seconds", "Turns of the event loop.");
    out.histogram("", node.turn_durations);
    out.single("counter", "long_turns_total", "Turns that took longer than a heartbeat.", node.long_turns);
}

fn quorum<D: Disk>(out: &mut Exposition, node: &NodeRef<'_, D>) {
    let (local, configuration) = (node.replica.raft().config().member, node.replica.configuration());
    let voters: Vec<Member> = configuration.into_iter().flat_map(Configuration::voters).collect();
    out.single("gauge", "voters", "Members that have a vote.", voters.len());
    let help = "How many more voters may fail, as seen from this node; negative without a majority.";
    out.family("gauge", "tolerated_failures", help);
    if !voters.is_empty() {
        let connected = voters.iter().filter(|voter| **voter == local || node.network.hears(**voter)).count();
        out.sample("", connected as i64 - (voters.len() / 2 + 1) as i64);
    }
    let is_joining = configuration.is_none_or(|configuration| is_joining(configuration, local));
    out.single("gauge", "is_joining", "Whether this node has yet to finish joining.", u8::from(is_joining));
}

fn members<D: Disk>(out: &mut Exposition, node: &NodeRef<'_, D>) {
    let local = node.replica.raft().config().member;
    let configuration = node.replica.configuration();
    let members = configuration.into_iter().flat_map(|configuration| configuration.members());
    let others: Vec<Member> = members.filter(|member| *member != local).collect();
    let help = "Whether there is a link to the other member, and something comes over it.";
    out.family("gauge", "link_up", help);
    for member in &others {
        out.sample_of("member", member.id, u8::from(node.network.hears(*member)));
    }
    let acknowledged: Vec<_> = node.replica.raft().acknowledged().collect();
    let help = "On the leader: how soon the member answers heartbeats, smoothed.";
    out.family("gauge", "round_trip_seconds", help);
    for (member, _) in &acknowledged {
        if let Some(took) = node.network.round_trips().get(member.id) {
            out.sample_of("member", member.id, took.as_secs_f64());
        }
    }
    let help = "On the leader: committed entries that the member has not acknowledged.";
    out.family("gauge", "member_lag_entries", help);
    let committed = node.replica.raft().log().committed();
    for (member, index) in &acknowledged {
        out.sample_of("member", member.id, committed.0 - index.0);
    }
}

fn storage<D: Disk>(out: &mut Exposition, node: &NodeRef<'_, D>, status: &NodeStatus) {
    let (replica, state) = (node.replica, node.replica.state());
    out.single("gauge", "log_bytes", "The log after the last snapshot.", replica.log_bytes());
    out.single("gauge", "snapshot_bytes", "The last snapshot.", replica.snapshot_bytes());
    out.single("gauge", "keys", "Keys that are stored.", state.key_count());
    out.single("gauge", "data_bytes", "Keys and values that are stored.", state.data_bytes());
    // Some disks do not say.
    out.family("gauge", "disk_free_bytes", "What the disk can still take.");
    if status.disk.free_bytes < u64::MAX {
        out.sample("", status.disk.free_bytes);
    }
    let help = "Free space needed for a snapshot and the log. With less, the node is low on space.";
    out.single("gauge", "disk_reserve_bytes", help, status.disk.reserve_bytes);
}

fn clients<D: Disk>(out: &mut Exposition, node: &NodeRef<'_, D>) {
    let counts = node.network.request_counts();
    out.family("counter", "requests_total", "Requests of clients, by kind.");
    counts.requests().for_each(|(kind, count)| out.sample_of("kind", kind, count));
    out.family("counter", "responses_total", "Answers to clients, by what they came to.");
    counts.responses().for_each(|(result, count)| out.sample_of("result", result, count));
}

/// The text as it grows: families, each with its samples.
struct Exposition {
    text: String,
    /// The family that the next samples belong to.
    name: String,
}

impl Exposition {
    fn family(&mut self, kind: &str, name: &str, help: &str) {
        let prefix = if name.starts_with("process_") { "" } else { PREFIX };
        self.name.clear();
        self.name.extend([prefix, name]);
        let name = &self.name;
        writeln!(self.text, "# HELP {name} {help}\n# TYPE {name} {kind}").expect(NO_ERROR);
    }

    /// A family of one sample.
    fn single(&mut self, kind: &str, name: &str, help: &str, value: impl Display) {
        self.family(kind, name, help);
        self.sample("", value);
    }

    fn sample(&mut self, suffix: impl Display, value: impl Display) {
        self.text.push_str(&self.name);
        writeln!(self.text, "{suffix} {value}").expect(NO_ERROR);
    }

    /// Nothing that a label says needs to be escaped: numbers, and words of this program.
    fn sample_of(&mut self, label: &str, of: impl Display, value: impl Display) {
        self.sample(format_args!("{{{label}=\"{of}\"}}"), value);
    }

    /// `label` is in the form of the format, if there is any.
    fn histogram(&mut self, label: &str, histogram: &Histogram) {
        let comma = if label.is_empty() { "" } else { "," };
        for (bound, (_, count)) in BOUNDS.iter().zip(histogram.up_to_bounds()) {
            self.sample(format_args!("_bucket{{{label}{comma}le=\"{bound}\"}}"), count);
        }
        self.sample(format_args!("_bucket{{{label}{comma}le=\"+Inf\"}}"), histogram.count());
        let labels = if label.is_empty() { String::new() } else { format!("{{{label}}}") };
        self.sample(format_args!("_sum{labels}"), histogram.sum().as_secs_f64());
        self.sample(format_args!("_count{labels}"), histogram.count());
    }
}
