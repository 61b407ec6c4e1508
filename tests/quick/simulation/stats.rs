//! Coverage statistics: how much of the system the runs exercised.

use std::collections::BTreeMap;

use kvstore_core::time::Duration;

use super::coordination::Counts;
use super::membership::MemberCounts;
use super::pipe_plan::{Mode, SOCKET_FAULTS, SocketFault};
use super::plan::Fault;
use super::transfers::SnapshotCounts;

/// The number of peer message types that runs must exercise. The later types need byte mode or
/// users.
const MESSAGE_TYPES: usize = 19;
/// The type of `JoinRequest`, which occurs only in runs with member changes. The next two types,
/// for relaying, also need a long run.
const JOIN_REQUEST: usize = 16;

/// After this number of runs, every kind of snapshot event must have occurred.
const RUNS_WITH_ALL_OF_SNAPSHOTS: u64 = 200;
/// After this much simulated time with member changes, every kind of membership event must have
/// occurred.
const TIME_WITH_ALL_OF_MEMBERS: Duration = Duration::from_secs(1_000);
/// After this number of runs, every kind of socket fault must have occurred.
const RUNS_WITH_ALL_OF_SOCKETS: u64 = 100;
/// On average, every kind of coordination event must occur at least once in this number of runs.
const RUNS_PER_COORDINATION_EVENT: u64 = 5;

/// Counts of disk checks and disk space errors.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DiskCounts {
    /// Disk images that were recovered after a simulated power cut.
    pub(crate) read_back: u64,
    /// Disk images that were rejected because of a flipped bit.
    pub(crate) rejected: u64,
    /// Requests that were rejected because disk space was low.
    pub(crate) refusing: u64,
}

/// Counts over one run or many.
#[derive(Clone, Debug, Default)]
pub struct Stats {
    pub runs: u64,
    /// The number of runs that used TLS.
    pub secured: u64,
    /// The number of writes that the quota rejected.
    pub(crate) quota_rejections: u64,
    /// Damaged nodes whose detection and repair were timed.
    pub repairs: u64,
    pub simulated: Duration,
    /// The simulated time of the runs that consist of slow episodes. They have few faults and
    /// leaders by design.
    pub(crate) in_slow_episodes: Duration,
    /// The simulated time of the other runs that averaged at least 20 responses per second.
    pub(crate) counted: Duration,
    pub(crate) members: MemberCounts,
    pub(crate) responses: u64,
    pub(crate) unknown: u64,
    pub leaders: u64,
    pub events: u64,
    pub(crate) disks: DiskCounts,
    /// Runs in which the linearizability search reached its step limit.
    pub(crate) undecided: u64,
    pub(crate) snapshots: SnapshotCounts,
    pub(crate) faults: FaultCounts,
    pub coordination: Counts,
    messages: [u64; MESSAGE_TYPES + 1],
}

/// Counts of the faults that occurred, by kind.
#[derive(Clone, Debug, Default)]
pub(crate) struct FaultCounts {
    planned: BTreeMap<Fault, u64>,
    pub(crate) at_sockets: BTreeMap<SocketFault, u64>,
    /// Messages that had to wait for a full socket.
    pub(crate) late_messages: u64,
}

impl FaultCounts {
    fn add(&mut self, run: &FaultCounts) {
        for (fault, count) in &run.planned {
            *self.planned.entry(*fault).or_insert(0) += count;
        }
        for (fault, count) in &run.at_sockets {
            *self.at_sockets.entry(*fault).or_insert(0) += count;
        }
        self.late_messages += run.late_messages;
    }
}

impl Stats {
    pub(crate) fn on_fault(&mut self, fault: Fault) {
        *self.faults.planned.entry(fault).or_insert(0) += 1;
    }

    /// Counts a message by its type, which is its first byte.
    pub(crate) fn on_message(&mut self, bytes: &[u8]) {
        if let Some(count) = self.messages.get_mut(bytes[0] as usize) {
            *count += 1;
        }
    }

    pub(crate) fn add(&mut self, run: &Stats) {
        self.runs += run.runs;
        self.secured += run.secured;
        self.simulated += run.simulated;
        self.in_slow_episodes += run.in_slow_episodes;
        self.counted += run.counted;
        self.members.add(&run.members);
        self.responses += run.responses;
        self.unknown += run.unknown;
        self.leaders += run.leaders;
        self.events += run.events;
        self.disks.read_back += run.disks.read_back;
        self.disks.rejected += run.disks.rejected;
        self.undecided += run.undecided;
        self.snapshots.add(&run.snapshots);
        self.disks.refusing += run.disks.refusing;
        self.quota_rejections += run.quota_rejections;
        self.repairs += run.repairs;
        self.faults.add(&run.faults);
        self.coordination.add(&run.coordination);
        for (sum, count) in self.messages.iter_mut().zip(run.messages) {
            *sum += count;
        }
    }

    pub(crate) fn fault_count(&self) -> u64 {
        self.faults.planned.values().sum()
    }

    /// Returns the coverage gaps: what runs of this length should have exercised but did not.
    pub(crate) fn shortcomings(&self, mode: Mode) -> Vec<String> {
        let mut found = Vec::new();
        let with_faults = self.simulated - self.in_slow_episodes;
        let seconds = with_faults.as_secs();
        let is_due =
            |kind: &usize| *kind < JOIN_REQUEST || self.members.counted >= TIME_WITH_ALL_OF_MEMBERS;
        let types = (1..=MESSAGE_TYPES).filter(is_due);
        let missing: Vec<usize> = types.filter(|kind| self.messages[*kind] == 0).collect();
        if !missing.is_empty() {
            found.push(format!("no message of the types {missing:?}"));
        }
        let faults = super::plan::all_faults(mode);
        let missing: Vec<&Fault> =
            faults.iter().filter(|fault| !self.faults.planned.contains_key(fault)).collect();
        if !missing.is_empty() {
            found.push(format!("no fault of the kinds {missing:?}"));
        }
        let missing = self.snapshots.missing();
        if !missing.is_empty() && self.runs >= RUNS_WITH_ALL_OF_SNAPSHOTS {
            found.push(format!("no snapshot was {missing:?}"));
        }
        if self.disks.refusing == 0 && self.runs >= RUNS_WITH_ALL_OF_SNAPSHOTS {
            found.push("no request was rejected for lack of disk space".to_owned());
        }
        if self.quota_rejections == 0 && self.runs >= RUNS_WITH_ALL_OF_SNAPSHOTS {
            found.push("no write was rejected at the quota".to_owned());
        }
        let missing = self.members.missing(mode);
        if !missing.is_empty() && self.members.counted >= TIME_WITH_ALL_OF_MEMBERS {
            found.push(format!("no {missing:?}"));
        }
        let missing: Vec<&SocketFault> = SOCKET_FAULTS
            .iter()
            .filter(|fault| !self.faults.at_sockets.contains_key(fault))
            .collect();
        if mode == Mode::Bytes && !missing.is_empty() && self.runs >= RUNS_WITH_ALL_OF_SOCKETS {
            found.push(format!("no socket fault of the kinds {missing:?}"));
        }
        if mode == Mode::Bytes && self.secured == 0 && self.runs >= RUNS_WITH_ALL_OF_SOCKETS {
            found.push("no run used TLS".to_owned());
        }
        let rare = self.coordination.below(self.runs / RUNS_PER_COORDINATION_EVENT);
        if !rare.is_empty() {
            found.push(format!("too few {rare:?} in {} runs", self.runs));
        }
        if self.fault_count() < seconds / 5 {
            found.push(format!("{} faults in {seconds} s", self.fault_count()));
        }
        if self.leaders < seconds / 30 {
            found.push(format!("{} leaders in {seconds} s", self.leaders));
        }
        if self.counted < with_faults / 2 {
            found.push(format!(
                "{} s of {seconds} s had 20 answers a second",
                self.counted.as_secs()
            ));
        }
        found
    }

    /// Returns the simulated seconds per real second.
    pub fn speed(&self, real: Duration) -> f64 {
        self.simulated.as_secs_f64() / real.as_secs_f64().max(1e-9)
    }

    /// Formats the statistics as a readable report.
    pub(crate) fn report(&self, real: Duration) -> String {
        format!(
            "{} runs ({} with TLS), {} simulated cluster-seconds ({} counted, {} in slow episodes) \
             in {:.1} s: {:.0} a second\n\
             {} events, {} answers, {} unknown outcomes, {} leaders, {} disk images read back, {} \
             damaged ones refused, {} undecided\n\
             {:?}, {} requests without space, {} writes over the quota\n{} faults: {:?}\nmessages \
             by type: {:?}\n\
             sockets: {} messages late, {:?}\n\
             members changed in {} of the counted seconds: {:?}\ncoordination: {:?}",
            self.runs,
            self.secured,
            self.simulated.as_secs(),
            self.counted.as_secs(),
            self.in_slow_episodes.as_secs(),
            real.as_secs_f64(),
            self.speed(real),
            self.events,
            self.responses,
            self.unknown,
            self.leaders,
            self.disks.read_back,
            self.disks.rejected,
            self.undecided,
            self.snapshots,
            self.disks.refusing,
            self.quota_rejections,
            self.fault_count(),
            self.faults.planned,
            &self.messages[1..],
            self.faults.late_messages,
            self.faults.at_sockets,
            self.members.counted.as_secs(),
            self.members,
            self.coordination,
        )
    }
}
