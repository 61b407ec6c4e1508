//! Slow disks, host pauses and network delay: the faults, and the episodes that check how a cluster
//! copes with them.

mod episodes;
mod rules;
pub mod scenarios;

use kvstore_core::time::{Duration, Instant};

use super::{SimEvent, World};
use crate::plan::Fault;
use crate::slowness::{SLOWEST_SYNC, SyncDelay, draw_sync_delays};

/// The part of a machine that stalls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stalled {
    /// The process runs, but its sync does not complete.
    Disk,
    /// The process does not run, but its clock does.
    Host,
}

/// Stalls that recur at a fixed interval.
#[derive(Clone, Copy, Debug)]
pub struct Stalls {
    pub part: Stalled,
    pub length: Duration,
    /// The time from the start of one stall to the start of the next.
    pub period: Duration,
    /// Whether the nodes stall one after another, instead of all at the same time.
    pub is_staggered: bool,
}

impl World {
    /// Injects a fault that slows machines down. It ends with the fault phase at the latest.
    pub(super) fn on_slow_fault(&mut self, fault: Fault, node: usize) {
        let until = (self.now + self.how_long() * 4).min(Instant::ZERO + self.plan.turmoil);
        let rng = &mut self.streams.faults;
        let all = Vec::from_iter(0..self.plan.nodes);
        match fault {
            Fault::SlowDisks => {
                let delays = draw_sync_delays(rng, all.len(), SLOWEST_SYNC);
                self.slow_down_disks(&all, &delays, until);
            }
            Fault::HungDisk => self.stall(node, Stalled::Disk, until),
            Fault::HostPauses => {
                let length = rng.around(self.plan.timing.election_max);
                let stalls = Stalls {
                    part: Stalled::Host,
                    length,
                    period: length + rng.around(length * 2),
                    is_staggered: false,
                };
                let nodes = rng.pick(&[vec![node], all]);
                self.schedule_stalls(&nodes, stalls, until);
            }
            other => unreachable!("{other:?} slows nothing down"),
        }
    }

    /// Delays each sync of `nodes[n]` by `delays[n]`.
    pub fn slow_down_disks(&mut self, nodes: &[usize], delays: &[Duration], until: Instant) {
        for (&node, &each) in nodes.iter().zip(delays) {
            self.trace
                .line(self.now, || format!("the syncs of node {} take {each:?} longer", node + 1));
            self.nodes[node].sync_delay = SyncDelay { each, until };
        }
    }

    /// Stalls `nodes` repeatedly, from now until `end`.
    pub fn schedule_stalls(&mut self, nodes: &[usize], stalls: Stalls, end: Instant) {
        let Stalls { part, length, period, is_staggered } = stalls;
        let offset = if is_staggered { period / nodes.len() as u32 } else { Duration::ZERO };
        for (place, &node) in (0..).zip(nodes) {
            let mut at = self.now + offset * place;
            while at < end {
                self.queue.add(at, SimEvent::Stall { node, part, until: end.min(at + length) });
                at += period;
            }
        }
    }

    pub fn stall(&mut self, node: usize, part: Stalled, until: Instant) {
        self.trace.line(self.now, || format!("node {} stalls until {until} ({part:?})", node + 1));
        match part {
            Stalled::Disk => self.nodes[node].sync_delay = SyncDelay::hung(until),
            Stalled::Host => self.pause(node, until),
        }
    }
}
