//! Decides what the members must and must not do, from the operator's steps and the responses that
//! clients get.
//!
//! The oracle reads no file or log of a member, and shares no code with the rules for starting. It
//! follows *the cluster*: the one that the last repair left, or that the operator has forced since.
//! Each write has its own key, so the keys that a member returns are its history.

use std::collections::BTreeSet;
use std::mem;

use anyhow::{Result, ensure};

use super::plan::MACHINES;

/// Keys, each after the revision that wrote it.
pub(super) type Writes = BTreeSet<(i64, String)>;
/// The numbers of some machines.
pub(super) type Machines = BTreeSet<usize>;

/// What a member returned in one round. A round first writes through all members, and then reads
/// from all.
pub(super) struct View {
    pub(super) machine: usize,
    /// The write that this member acknowledged in the round.
    pub(super) written: (i64, String),
    pub(super) writes: Writes,
    pub(super) members: Machines,
    pub(super) header: Header,
    /// Whether the process was started with `--force-new-cluster`.
    pub(super) is_forced: bool,
}

impl View {
    /// Returns whether two views of the same round are from one cluster.
    pub(super) fn agrees_with(&self, other: &Self) -> bool {
        self.writes.contains(&other.written) && other.writes.contains(&self.written)
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Header {
    pub(super) cluster: u64,
    pub(super) term: u64,
    pub(super) revision: i64,
}

/// How a data directory relates to the cluster.
#[derive(Clone, Copy, Default, PartialEq)]
enum Role {
    /// Its member has served in the cluster, and the operator has not touched it since.
    Intact,
    /// It has the cluster's data and members, but may need all other members to start: a copy, or
    /// etcd's files.
    Dormant,
    /// It is a copy of an intact directory, at an address that the cluster does not list.
    Elsewhere,
    /// It is empty, restored or removed, or is from a time when the cluster had other members or
    /// another history.
    #[default]
    Foreign,
}

/// What the oracle knows about a data directory, a copy or a snapshot.
#[derive(Clone, Default)]
pub(super) struct Data {
    role: Role,
    /// The writes that it certainly has.
    writes: Writes,
    /// The members that it lists. For an empty directory, these are the members that its flags
    /// would bootstrap.
    members: Machines,
    /// The header of the last response from it.
    header: Option<Header>,
    /// The value of [`Oracle::era`] when it last served.
    era: u32,
    /// Whether its history began with a wipe.
    is_wiped: bool,
    /// Whether it was forced, and its member has not served since without the flag.
    was_forced: bool,
}

impl Data {
    /// Describes an empty or restored directory, from which `members` would form a new cluster.
    pub(super) fn new(writes: Writes, members: Machines) -> Self {
        Self { is_wiped: writes.is_empty(), writes, members, ..Self::default() }
    }

    fn is_of_cluster(&self) -> bool {
        matches!(self.role, Role::Intact | Role::Dormant)
    }
}

#[derive(Default)]
pub(super) struct Oracle {
    directories: [Data; MACHINES],
    /// The members of the cluster.
    members: Machines,
    /// The writes that the cluster has served, and that no step has discarded.
    required: Writes,
    /// The cluster's latest header, unless a step has restored older data since.
    header: Option<Header>,
    /// Counts the events after which an earlier copy no longer describes the cluster.
    era: u32,
}

/// The operator's steps.
impl Oracle {
    /// Returns what a copy of the directory of `machine` would hold.
    pub(super) fn copy(&self, machine: usize) -> Data {
        self.directories[machine].clone()
    }

    /// Records that the operator has replaced a directory. That discards the writes that no other
    /// member has.
    pub(super) fn on_replace(&mut self, machine: usize, data: Data) {
        let is_current = data.is_of_cluster() && data.era == self.era;
        self.directories[machine] =
            Data { role: if is_current { Role::Dormant } else { Role::Foreign }, ..data };
        let remaining = Vec::from_iter(self.directories.iter().filter(|data| data.is_of_cluster()));
        self.required.retain(|write| remaining.iter().any(|data| data.writes.contains(write)));
        // Putting copies back is a restore, unless a member that saw the latest revision is still
        // intact.
        let revision = self.header.map(|header| header.revision);
        let knows_latest = |data: &&Data| {
            data.role == Role::Intact && data.header.map(|header| header.revision) >= revision
        };
        if remaining.is_empty() || (is_current && !remaining.iter().any(knows_latest)) {
            self.header = None;
        }
    }

    /// Records that advice has emptied a directory. Unlike the operator's mistakes, advice may
    /// discard no write.
    pub(super) fn on_advised_wipe(&mut self, machine: usize) {
        self.directories[machine] = Data::default();
    }

    pub(super) fn on_copy_elsewhere(&mut self, from: usize, to: usize) {
        let data = self.copy(from);
        let has_peers = data.role == Role::Intact && data.members.len() > 1;
        self.directories[to] =
            Data { role: if has_peers { Role::Elsewhere } else { Role::Foreign }, ..data };
    }

    pub(super) fn on_convert(&mut self) {
        self.era += 1;
        self.directories
            .iter_mut()
            .filter(|data| data.is_of_cluster())
            .for_each(|data| data.role = Role::Dormant);
    }

    pub(super) fn on_add(&mut self, machine: usize) {
        self.members.insert(machine);
        self.era += 1;
    }

    /// Records that a member has another address, which earlier copies lack.
    pub(super) fn on_move(&mut self) {
        self.era += 1;
    }

    pub(super) fn on_remove(&mut self, machine: usize) {
        self.members.remove(&machine);
        self.directories[machine].role = Role::Foreign;
        self.era += 1;
    }

    /// Records that `machine` has started, and is now one of `running`.
    pub(super) fn on_start(&mut self, machine: usize, running: &Machines) {
        // An operator who replaces the data of all members of a list of several has built a rival
        // on purpose.
        let listed = &self.directories[machine].members;
        let is_rebuilt = |member: &usize| {
            self.directories[*member].role == Role::Foreign && running.contains(member)
        };
        if listed.len() > 1 && listed.iter().all(is_rebuilt) && self.quorum(running).is_empty() {
            self.give_up_cluster();
        }
        // Copies may now become the cluster, with a history that departs from that in other copies.
        if self.members.is_subset(running) && !self.with_role(Role::Dormant).is_empty() {
            self.era += 1;
        }
    }

    /// Records that `machine` serves alone after `--force-new-cluster`. Unless the flag
    /// `was_advised`, that discards the writes that this member lacks.
    pub(super) fn on_force(&mut self, machine: usize, others: &Machines, was_advised: bool) {
        // A flag that the last start had too may only have been left set, so it need not win
        // against the others.
        let is_repeated = mem::replace(&mut self.directories[machine].was_forced, true);
        if !self.quorum(others).is_empty() {
            // The flag is no reason to stop a cluster that serves, so the forced member has to
            // yield.
            self.directories[machine].role = Role::Foreign;
        } else if (self.is_of_cluster(machine) && !is_repeated) || was_advised {
            self.directories.iter_mut().for_each(|data| data.role = Role::Foreign);
            self.directories[machine].role = Role::Intact;
            self.members = Machines::from([machine]);
            self.era += 1;
            self.required
                .retain(|write| was_advised || self.directories[machine].writes.contains(write));
        } else {
            self.give_up_cluster();
        }
    }

    /// Lets either of two clusters win, because the operator has asked for both.
    fn give_up_cluster(&mut self) {
        self.directories.iter_mut().for_each(|data| data.role = Role::Foreign);
        (self.required, self.header) = (Writes::new(), None);
        self.era += 1;
    }

    /// Records that a repair of `machines` begins. Whichever data wins, it must keep the writes
    /// that all of them have.
    pub(super) fn on_repair(&mut self, machines: &Machines) {
        let mut foreign =
            Vec::from_iter(machines.iter().map(|machine| &self.directories[*machine]));
        foreign.retain(|data| data.role == Role::Foreign && !data.members.is_empty());
        let may_start_empty = foreign.iter().any(|data| data.is_wiped && data.members != *machines);
        // A member that was restored alone may win against a cluster that has lost its majority
        // permanently.
        if foreign.iter().any(|data| !data.is_wiped && data.members.len() == 1)
            && self.quorum(machines).is_empty()
        {
            self.give_up_cluster();
        }
        // Members that have yielded no longer report their data, so they cannot stop a wiped
        // member.
        if may_start_empty {
            return;
        }
        let histories = machines.iter().map(|machine| self.directories[*machine].writes.clone());
        let common =
            histories.filter(|writes| !writes.is_empty()).reduce(|left, right| &left & &right);
        self.required.extend(common.unwrap_or_default());
    }

    /// Checks the agreeing `views` with which a repair has ended, and makes their members the
    /// cluster.
    pub(super) fn on_repaired(&mut self, views: &[View]) -> Result<()> {
        if !views.iter().any(|view| self.is_of_cluster(view.machine)) {
            self.era += 1;
            self.members = views[0].members.clone();
        }
        self.directories.iter_mut().for_each(|data| data.role = Role::Foreign);
        views.iter().for_each(|view| self.directories[view.machine].role = Role::Intact);
        self.check_round(views)
    }
}

/// The checks.
impl Oracle {
    pub(super) fn is_of_cluster(&self, machine: usize) -> bool {
        self.directories[machine].is_of_cluster()
    }

    /// Returns whether `machine` has a reason to exit. No mistake on another machine may stop an
    /// intact member.
    pub(super) fn may_exit(&self, machine: usize) -> bool {
        self.directories[machine].role != Role::Intact
    }

    /// Returns the intact members among `running` if they are a majority, and otherwise none. These
    /// must serve.
    pub(super) fn quorum(&self, running: &Machines) -> Machines {
        let intact = &self.with_role(Role::Intact) & running;
        if 2 * intact.len() > self.members.len() { intact } else { Machines::new() }
    }

    /// Returns whether every member has the cluster's data, even if only as a copy, and is among
    /// `started`.
    pub(super) fn is_complete(&self, started: &Machines) -> bool {
        !self.members.is_empty()
            && self
                .members
                .iter()
                .all(|member| self.is_of_cluster(*member) && started.contains(member))
    }

    /// Returns whether all of `machines` are empty or restored, but not all in the same way, or
    /// cannot form a cluster.
    pub(super) fn needs_rebuild(&self, machines: &Machines) -> bool {
        let all = Vec::from_iter(machines.iter().map(|machine| &self.directories[*machine]));
        all.iter().all(|data| data.header.is_none())
            && all.iter().any(|data| data.members != *machines || data.writes != all[0].writes)
    }

    /// Returns the members that the directories of `machines` list.
    pub(super) fn listed_by(&self, machines: &Machines) -> Machines {
        machines.iter().flat_map(|machine| self.directories[*machine].members.clone()).collect()
    }

    pub(super) fn has_required(&self, view: &View) -> bool {
        self.required.is_subset(&view.writes)
    }

    /// Checks what must hold in every round, and records the round's writes.
    pub(super) fn check_round(&mut self, views: &[View]) -> Result<()> {
        let known = Vec::from_iter(views.iter().filter(|view| self.is_of_cluster(view.machine)));
        let required = self.required.clone();
        let header = self.header;
        for view in views {
            let machine = view.machine;
            let data = &mut self.directories[view.machine];
            data.writes.insert(view.written.clone());
            data.was_forced = view.is_forced;
            check_continues(view, &data.writes, data.header, "its directory")?;
            if known.iter().any(|other| other.agrees_with(view)) {
                check_continues(view, &required, header, "the cluster")?;
                ensure!(
                    view.members == self.members,
                    "m{machine} lists {:?} instead of {:?}",
                    view.members,
                    self.members
                );
                self.required.extend(view.writes.iter().cloned());
                self.header = Some(view.header);
                (data.role, data.era, data.is_wiped) = (Role::Intact, self.era, false);
            }
            (data.writes, data.members, data.header) =
                (view.writes.clone(), view.members.clone(), Some(view.header));
        }
        Ok(())
    }

    /// Checks what may be false for a moment, but must soon hold.
    pub(super) fn check_settled(&self, views: &[View], running: &Machines) -> Result<()> {
        for view in views {
            let machine = view.machine;
            let data = &self.directories[view.machine];
            for other in views.iter().filter(|other| !other.agrees_with(view)) {
                let is_source = data.role == Role::Elsewhere
                    && data.era == self.era
                    && self.is_of_cluster(other.machine);
                ensure!(
                    !view.members.contains(&other.machine) && !is_source,
                    "m{machine} and m{} serve different histories",
                    other.machine
                );
            }
        }
        let serving = Machines::from_iter(views.iter().map(|view| view.machine));
        for witness in &self.with_role(Role::Intact) & running {
            for machine in &(&self.directories[witness].members & &self.members) & &serving {
                ensure!(
                    !self.directories[machine].is_wiped,
                    "m{machine} serves a wiped store, although m{witness} runs"
                );
            }
        }
        let missing = &self.quorum(running) - &serving;
        ensure!(
            missing.is_empty(),
            "a majority is intact and running, but {missing:?} do not serve"
        );
        Ok(())
    }

    fn with_role(&self, role: Role) -> Machines {
        (0..MACHINES).filter(|machine| self.directories[*machine].role == role).collect()
    }
}

/// Checks that `view` continues the history of `source`, which had `writes` and `header`.
fn check_continues(
    view: &View,
    writes: &Writes,
    header: Option<Header>,
    source: &str,
) -> Result<()> {
    let machine = view.machine;
    let now = view.header;
    let lost = writes - &view.writes;
    ensure!(
        lost.is_empty(),
        "m{machine} lacks writes of {source} that no step has discarded: {lost:?}"
    );
    let before = header.unwrap_or(now);
    ensure!(
        now.cluster == before.cluster && now.term >= before.term && now.revision >= before.revision,
        "m{machine} responds with {now:?}, but {source} had reached {before:?}"
    );
    Ok(())
}
