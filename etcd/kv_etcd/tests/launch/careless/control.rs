//! Uses etcd as the control: wherever etcd, after the same steps, serves with every acknowledged
//! write, `kv_etcd` must do so too, with no further step. [`Exception`] lists where it need not.
//!
//! Only a repair in which a member of `kv_etcd` needs the operator, or lacks a write, can break
//! that claim. etcd therefore runs only then, and only for the first such repair of a plan, because
//! the advice that the operator follows from there on means nothing to etcd.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;

use super::fleet::Fleet;
use super::machine::{GRACE, POLL};
use super::oracle::{Machines, Oracle, View, machines_of};

/// etcd counts as better only if it succeeds this many times in a row. After a rollback, its
/// outcome depends on which member happens to win an election, and an operator cannot rely on luck.
const REPLAYS: usize = 5;
/// How long clients wait for a member of etcd. If that is too short, etcd only looks worse.
const ETCD_TIMEOUT: Duration = Duration::from_secs(5);

/// The situations in which etcd may serve with every write, while `kv_etcd` needs the operator.
/// `etcd/docs/starting.md` has the same list, and also [`Oracle::discarded_keys`].
#[derive(Clone, Copy, Debug)]
pub(super) enum Exception {
    /// A member's directory was wiped, or replaced by `etcdutl snapshot restore`, and the other
    /// directories were not replaced in the same way. etcd may let that member vote under its old
    /// id, although it has forgotten its votes and the writes that it has acknowledged, so whether
    /// a write survives depends on the next election. `kv_etcd` requires that the member is removed
    /// and added again. If the intact members are no majority, they need a force.
    LostDirectory,
    /// The first member of a cluster that has grown runs alone again, after a wipe or on an old
    /// copy. It serves until another member reaches it, and then stops, so the writes
    /// that it has acknowledged meanwhile are lost. etcd does the same, but often crashes on the
    /// leader's first message before it has acknowledged one. If the others are no majority without
    /// it, they need a force.
    LoneMember,
    /// A copy is forced on another machine, while a member of its cluster runs, or after the
    /// original has used up the flag. etcd always obeys, and so splits a cluster that works.
    /// `kv_etcd` may reject the flag, and the copy then exits.
    RejectedClone,
    /// Two members start with `--force-new-cluster`, and the first ignores it, for example because
    /// the second has a newer log. The first must then join the second's cluster. In etcd both obey,
    /// and so form two clusters.
    IgnoredForce,
    /// Copies from before a removal have no leader, and wait for the removed voter, which may have
    /// writes that they have forgotten. In etcd, the copies vote without it, and keep those writes
    /// only if the removed member happens to lead once more.
    RemovedVoter,
    /// A rolled-back copy and a lagging member have elected a leader that lacks an entry which a third
    /// member knows to be committed. etcd erases that entry. `kv_etcd` keeps it, and stops that member.
    LostEntries,
    /// A member still has to convert etcd's files. That needs all members and their complete files,
    /// whereas for etcd the same steps are an ordinary restart.
    Conversion,
}

impl Exception {
    /// Returns the exception that lets `machine`, which is one of `wanted`, need a repair.
    pub(super) fn of_repair(
        machine: usize,
        wanted: &Machines,
        oracle: &Oracle,
        is_converting: bool,
    ) -> Option<Self> {
        let lost = oracle.lost_directories(wanted);
        let lacks_quorum = oracle.quorum(wanted).is_empty();
        let has_lost_majority = !lost.is_empty() && lacks_quorum;
        let lone =
            Machines::from_iter(wanted.iter().copied().filter(|it| oracle.is_displaced(*it)));
        if is_converting {
            Some(Self::Conversion)
        } else if oracle.may_be_ahead(machine) && !oracle.is_intact(machine) {
            Some(Self::LostEntries)
        } else if lone.contains(&machine)
            || !lone.is_empty() && (oracle.is_intact(machine) || lacks_quorum)
        {
            // The oracle still requires the intact members to serve with the cluster's writes.
            Some(Self::LoneMember)
        } else if lost.contains(&machine) || has_lost_majority {
            Some(Self::LostDirectory)
        } else {
            let lists_removed = !oracle.listed_by(wanted).is_subset(wanted);
            (lacks_quorum && lists_removed).then_some(Self::RemovedVoter)
        }
    }

    /// Returns the exception that lets `machine` need a repair because it has ignored
    /// `--force-new-cluster`, while another machine has obeyed that flag. `ignored` has the machines
    /// that have ignored it, and `wanted` those that should be members.
    pub(super) fn of_ignored_force(
        machine: usize,
        ignored: &Machines,
        wanted: &Machines,
        oracle: &Oracle,
    ) -> Option<Self> {
        let has_rival = (wanted - ignored).iter().any(|other| oracle.was_forced(*other));
        (ignored.contains(&machine) && has_rival).then_some(Self::IgnoredForce)
    }

    /// Returns the exception that lets a forced copy of the intact `source` exit, while the
    /// machines `running` of its deployment run.
    pub(super) fn of_clone(source: usize, running: &Machines, oracle: &Oracle) -> Option<Self> {
        (!running.is_empty() || oracle.was_forced(source)).then_some(Self::RejectedClone)
    }
}

type Operation = Box<dyn Fn(&mut Fleet) -> Result<()>>;

/// The operations that the steps have performed so far. A step that was skipped has none.
#[derive(Default)]
pub(super) struct Control {
    operations: Vec<Operation>,
    /// The keys that `kv_etcd` had acknowledged when writes were last recorded.
    earlier_keys: BTreeSet<String>,
    /// The keys that `kv_etcd` has acknowledged in steps in which any replay on etcd acknowledged
    /// a write too.
    comparable_keys: Rc<RefCell<BTreeSet<String>>>,
}

impl Control {
    pub(super) fn record(&mut self, operation: impl Fn(&mut Fleet) -> Result<()> + 'static) {
        self.operations.push(Box::new(operation));
    }

    /// Records that clients have written through `machines`, which have `acknowledged` these keys
    /// so far. The replay waits for the same machines, because etcd would otherwise lose fewer
    /// writes merely by being slower.
    pub(super) fn record_writes(&mut self, machines: Machines, acknowledged: &BTreeSet<String>) {
        let keys = acknowledged - &self.earlier_keys;
        self.earlier_keys.clone_from(acknowledged);
        let comparable_keys = Rc::clone(&self.comparable_keys);
        self.record(move |fleet| {
            let before = fleet.acknowledged.len();
            write_through(fleet, &machines);
            if fleet.acknowledged.len() > before {
                comparable_keys.borrow_mut().extend(keys.iter().cloned());
            }
            Ok(())
        });
    }

    /// Returns the keys that `kv_etcd` has acknowledged in steps during which etcd was down in every
    /// replay. If a later step has destroyed them, etcd has lost less only because of its outage.
    pub(super) fn keys_during_outages(&self) -> BTreeSet<String> {
        &self.earlier_keys - &self.comparable_keys.borrow()
    }

    /// Replays the operations on etcd, and then keeps the `wanted` machines running. Returns those
    /// of `candidates` that serve with every acknowledged write each time, and a description of the
    /// last replay.
    pub(super) fn reliable(
        &self,
        wanted: &Machines,
        mut candidates: Machines,
    ) -> Result<(Machines, String)> {
        let mut outcome = String::new();
        for replay in 1..=REPLAYS {
            let mut fleet = Fleet::new("etcd".into())?;
            let result = self.replay(&mut fleet, wanted);
            fleet.shut_down();
            let views = match result {
                Ok(views) => views,
                Err(error) => return Ok((Machines::new(), format!("fails a step: {error:#}"))),
            };
            let serving = machines_of(&views);
            let complete = fleet.with_all_writes(&views);
            outcome =
                format!("serves on {serving:?}, with all writes on {complete:?} (replay {replay})");
            candidates = &candidates & &complete;
            if candidates.is_empty() {
                break;
            }
        }
        Ok((candidates, outcome))
    }

    fn replay(&self, fleet: &mut Fleet, wanted: &Machines) -> Result<Vec<View>> {
        self.operations.iter().try_for_each(|operation| operation(fleet))?;
        wanted.iter().try_for_each(|machine| fleet.start(*machine, false))?;
        Ok(write_through(fleet, wanted))
    }
}

/// Repeats rounds until each of `machines` responds or has exited, or for [`ETCD_TIMEOUT`]. Returns
/// the last round.
fn write_through(fleet: &mut Fleet, machines: &Machines) -> Vec<View> {
    let began = Instant::now();
    fleet.wait_for_starts();
    loop {
        let views = fleet.round(GRACE);
        let missing = machines - &machines_of(&views);
        let is_awaited = missing.iter().any(|machine| fleet[*machine].member.is_running());
        if !is_awaited || began.elapsed() > ETCD_TIMEOUT {
            return views;
        }
        thread::sleep(10 * POLL);
    }
}
