//! Ends an incident: starts all members, and does what their messages advise until all of them
//! serve.

use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use kvstore_local_cluster::TIMEOUT;
use kvstore_testkit::setup::eventually;
use rustix::process::Signal;

use super::advice::Advice;
use super::control::Exception;
use super::machine::{CONFLICT, FORCE, Machine, POLL};
use super::operator::Operator;
use super::oracle::{Machines, View, machines_of};
use super::plan::CLONE;
use crate::harness::output_of;

/// How long the operator lets the members try before following advice that is meant for a wait that
/// does not end.
const STUCK_AFTER: Duration = Duration::from_secs(4);
/// The shortest time between two restarts of a member.
const RESTART_PAUSE: Duration = Duration::from_secs(2);
/// Advice that takes more interventions than this leads in a circle.
const MAX_INTERVENTIONS: usize = 2 * CLONE + 2;

/// What a repair does next.
enum Next {
    Finish,
    /// Follow the advice of this machine.
    Follow(usize, Advice),
    /// Choose between clusters that all serve. No member can make that choice.
    Merge,
    /// Build a new cluster, because no member has any data left beyond that in the snapshot.
    Rebuild,
    /// Start these removed machines too, because copies from before their removal have made them
    /// members again.
    Recall(Machines),
}

impl Operator {
    pub(super) fn repair(&mut self) -> Result<()> {
        for machine in self.running_in_first()? {
            if self.is_unconverted(machine) {
                self.end(machine, Signal::TERM)?;
            }
        }
        self.start_wanted()?;
        self.oracle.second_members().clone().into_iter().try_for_each(|it| self.start(it))?;
        // Forgotten processes get their chance to do harm before the operator ends them.
        if !self.running_in_first()?.is_subset(&self.wanted) {
            // A removed member that has bootstrapped a cluster with the others is needed again.
            let views = self.settle()?;
            for view in &views {
                if views
                    .iter()
                    .any(|other| self.wanted.contains(&other.machine) && other.agrees_with(view))
                {
                    self.wanted.insert(view.machine);
                }
            }
            (&self.running_in_first()? - &self.wanted)
                .into_iter()
                .try_for_each(|machine| self.end(machine, Signal::KILL))?;
        }
        self.oracle.on_repair(&self.wanted);
        for _ in 0..MAX_INTERVENTIONS {
            let mut next = self.wait_for_next()?;
            if self.compare_with_etcd(&next.1)? {
                next = self.wait_for_next()?;
            }
            // The operator now takes over from the supervisors, and removes their flags.
            self.supervised.clear();
            match next {
                (Next::Finish, views) => {
                    self.was_etcd_killed = false;
                    return self.oracle.on_repaired(&views);
                }
                (Next::Follow(machine, advice), views) => {
                    self.follow(machine, advice, &views)
                        .with_context(|| format!("the advice of m{machine} does not work"))?;
                }
                (Next::Merge, views) => self.merge(views)?,
                (Next::Recall(machines), _) => self.wanted.extend(machines),
                (Next::Rebuild, _) => self.rebuild()?,
            }
        }
        bail!("the members do not all serve after {MAX_INTERVENTIONS} interventions")
    }

    /// Fails if etcd does better than the members have done without help, as `views` show. Returns
    /// whether etcd has run, which takes long enough to outdate `views`.
    fn compare_with_etcd(&mut self, views: &[View]) -> Result<bool> {
        self.fleet.acknowledged.retain(|key| !self.oracle.discarded_keys.contains(key));
        let mut worse = &self.wanted - &self.fleet.with_all_writes(views);
        let Some(control) = self.control.take_if(|_| !worse.is_empty()) else { return Ok(false) };
        let is_converting = self.has_used_etcd
            && self.wanted.iter().any(|machine| self.fleet[*machine].has_etcd_files());
        for machine in worse.clone() {
            let Self { wanted, oracle, ignored_forces, .. } = &*self;
            let exception = Exception::of_repair(machine, wanted, oracle, is_converting)
                .or_else(|| Exception::of_ignored_force(machine, ignored_forces, wanted, oracle));
            if let Some(exception) = exception {
                self.note(format!("  m{machine} may do worse than etcd: {exception:?}"));
                worse.remove(&machine);
            }
        }
        if worse.is_empty() {
            return Ok(false);
        }
        self.was_compared = true;
        let (better, outcome) = control.reliable(&self.wanted, worse.clone())?;
        self.note(format!("  {worse:?} need help or lack a write; etcd {outcome}"));
        let excused = control.keys_during_outages();
        self.note(format!("  etcd was down while {} of the keys were written", excused.len()));
        self.fleet.acknowledged.retain(|key| !excused.contains(key));
        // The members may only have been slow.
        let began = Instant::now();
        while !better.is_empty() {
            self.start_wanted()?;
            let views = self.settle()?;
            let failing = &better - &self.fleet.with_all_writes(&views);
            if failing.is_empty() {
                break;
            }
            let claim = "after the same steps, etcd serves with every acknowledged write";
            let lacking = &failing & &machines_of(&views);
            ensure!(lacking.is_empty(), "{claim}, but {lacking:?} lack some");
            ensure!(began.elapsed() < TIMEOUT, "{claim}, but {failing:?} do not serve");
            thread::sleep(RESTART_PAUSE + began.elapsed() / 2);
        }
        Ok(true)
    }

    fn start_wanted(&mut self) -> Result<()> {
        self.wanted.clone().into_iter().try_for_each(|machine| self.start(machine))
    }

    /// Restarts members as a supervisor does, until there is something to do. Returns that, and the
    /// latest round.
    fn wait_for_next(&mut self) -> Result<(Next, Vec<View>)> {
        let began = Instant::now();
        let mut changed_at = began;
        let mut failed_before = Machines::new();
        self.start_wanted()?;
        loop {
            let views = self.settle()?;
            let failing = &self.wanted - &machines_of(&views);
            if views.iter().any(|view| !view.agrees_with(&views[0])) {
                return Ok((Next::Merge, views));
            } else if failing.is_empty() {
                return Ok((Next::Finish, views));
            } else if failing != failed_before {
                (changed_at, failed_before) = (Instant::now(), failing.clone());
                // Earlier warnings describe a time when the other members were in another state.
                self.fleet.machines.iter_mut().for_each(Machine::skip_warnings);
            }
            if views.is_empty() && self.oracle.is_complete(&self.wanted) && !self.was_etcd_killed {
                ensure!(
                    began.elapsed() < TIMEOUT,
                    "all members were started with the cluster's data, but none serves"
                );
            } else if let Some(next) =
                self.choose(&failing, !views.is_empty(), changed_at.elapsed())
            {
                return Ok((next, views));
            }
            ensure!(
                began.elapsed() < TIMEOUT + STUCK_AFTER,
                "{failing:?} do not serve, and give no usable advice"
            );
            // The pause follows the restart, so that even a slow member has exited by the time its
            // message is read.
            self.start_wanted()?;
            let paused = Instant::now();
            let ready = self.ready(&failing);
            while paused.elapsed() < RESTART_PAUSE.max(began.elapsed() / 4)
                && self.ready(&failing) == ready
            {
                thread::sleep(4 * POLL);
            }
        }
    }

    fn ready(&self, machines: &Machines) -> usize {
        machines.iter().filter(|machine| self.fleet[**machine].is_ready()).count()
    }

    /// Reads the messages of the `failing` members, and returns what to do after having `waited`,
    /// if anything.
    fn choose(&self, failing: &Machines, has_cluster: bool, waited: Duration) -> Option<Next> {
        if !has_cluster && waited > STUCK_AFTER && self.oracle.needs_rebuild(&self.wanted) {
            return Some(Next::Rebuild);
        }
        // A member that runs but does not serve may have been the leader of another cluster until a
        // moment ago. An error from before the latest restart may then be about that cluster.
        let are_errors_current = self.ready(failing) == 0 || waited > RESTART_PAUSE;
        let mut ways = Vec::new();
        for &machine in failing {
            let has_exited = !self.fleet[machine].member.is_running();
            let message = self.fleet[machine].message().unwrap_or_default();
            for (rank, way) in (1..).zip(Advice::parse(&message)) {
                // A member may have yielded to a process that is gone, and know nothing of the
                // cluster that serves now.
                let is_last_resort = has_exited
                    && (way == Some(Advice::StartAlone)
                        || message.contains("That cluster is not running now")
                        || self.forces_third_cluster(way.as_ref(), failing, waited));
                let Some(advice) =
                    way.filter(|advice| advice.needs_cluster() == has_cluster || is_last_resort)
                else {
                    continue;
                };
                // A conflict tells the operator to check which data counts.
                if let Advice::Force { address, .. } = &advice
                    && message.starts_with(CONFLICT)
                    && self.oracle.is_of_cluster(machine)
                    && self.machine_at(address).is_some_and(|at| !self.oracle.is_of_cluster(at))
                {
                    continue;
                }
                // An error says how to join a cluster that serves. All other advice is for a
                // problem that persists.
                let is_due = has_exited && advice.needs_cluster() && are_errors_current;
                if is_due || waited > rank * rank * STUCK_AFTER {
                    ways.push((rank, Next::Follow(machine, advice)));
                }
            }
        }
        let removed = &self.oracle.listed_by(&self.wanted) - &self.wanted;
        // The second way in a message becomes due after four times `STUCK_AFTER`.
        if ways.is_empty() && !has_cluster && !removed.is_empty() && waited > 5 * STUCK_AFTER {
            return Some(Next::Recall(removed));
        }
        ways.into_iter().min_by_key(|(rank, _)| *rank).map(|(_, next)| next)
    }

    /// Returns whether `advice` is to force a member that has long failed to serve, although
    /// unrelated members may.
    fn forces_third_cluster(
        &self,
        advice: Option<&Advice>,
        failing: &Machines,
        waited: Duration,
    ) -> bool {
        let Some(Advice::Force { address, .. }) = advice else { return false };
        waited > 5 * STUCK_AFTER && self.machine_at(address).is_some_and(|at| failing.contains(&at))
    }

    /// Returns the machine that has the peer `address`.
    fn machine_at(&self, address: &str) -> Option<usize> {
        self.fleet.machines.iter().position(|other| other.member.peer_url().ends_with(address))
    }

    /// Follows the advice of `machine`, and checks that it has the promised effect. `views` are of
    /// the serving members.
    fn follow(&mut self, machine: usize, advice: Advice, views: &[View]) -> Result<()> {
        self.note(format!("  following m{machine}: {advice:?}"));
        self.advice_count += 1;
        let joins = advice.needs_cluster();
        let is_conflict = self.conflict_advice(machine).is_some();
        let (commands, flags) = match advice {
            Advice::Run { commands, flags } => (commands, flags),
            Advice::StartAlone => {
                self.running_in_first()?
                    .into_iter()
                    .try_for_each(|other| self.end(other, Signal::TERM))?;
                self.start(machine)?;
                return self.fleet[machine].wait_until_ready();
            }
            Advice::RerunEtcd => return self.rerun_etcd(),
            Advice::Force { address, stops_others } => {
                if stops_others {
                    self.running_in_first()?
                        .into_iter()
                        .try_for_each(|machine| self.end(machine, Signal::TERM))?;
                }
                let target = self.machine_at(&address).context("no member has that address")?;
                if self.fleet[target].is_forced {
                    self.end(target, Signal::TERM)?;
                    self.start(target)?;
                    let member = &self.fleet[target].member;
                    let outcome = member.data_dir().join("member/kvstore/forced");
                    eventually("a start without the flag", || {
                        (!outcome.exists() || !member.is_running()).then_some(())
                    })?;
                }
                return self.force(target, true);
            }
        };
        self.end(machine, Signal::TERM)?;
        let endpoints =
            Vec::from_iter(views.iter().map(|view| self.fleet[view.machine].member.client_url()));
        for command in commands {
            let mut shell = Command::new("sh");
            shell.args(["-c", &command]).current_dir(&self.fleet[machine].member.directory);
            shell.envs([("ETCDCTL_DIAL_TIMEOUT", "30s"), ("ETCDCTL_COMMAND_TIMEOUT", "30s")]);
            output_of(shell.env("ETCDCTL_ENDPOINTS", endpoints.join(","))).context(command)?;
        }
        if flags == [FORCE] {
            return self.force(machine, true);
        }
        self.fleet[machine].member.options.extend(flags);
        if joins {
            self.fleet[machine].bootstraps.clear();
            self.oracle.on_rejoin(machine, views, is_conflict);
            self.oracle.on_add(machine);
            self.start(machine)?;
            self.fleet[machine].wait_until_ready()?;
        }
        Ok(())
    }

    /// Lets etcd bring its files up to date on the machines that have them.
    fn rerun_etcd(&mut self) -> Result<()> {
        let mut machines = self.wanted.clone();
        machines.iter().try_for_each(|machine| self.end(*machine, Signal::TERM))?;
        machines.retain(|machine| self.fleet[*machine].has_etcd_files());
        machines
            .iter()
            .try_for_each(|machine| self.fleet[*machine].spawn("etcd".as_ref(), false))?;
        machines.iter().try_for_each(|machine| self.fleet[*machine].wait_until_ready())?;
        self.settle()?;
        machines.iter().try_for_each(|machine| self.end(*machine, Signal::TERM))?;
        self.was_etcd_killed = false;
        Ok(())
    }

    /// Keeps one of the clusters in `views`, and moves a member of another one into it.
    fn merge(&mut self, views: Vec<View>) -> Result<()> {
        let best = views.iter().max_by_key(|view| {
            let size = view.members.len();
            (self.oracle.is_of_cluster(view.machine), self.oracle.has_required(view), size)
        });
        let best = best.context("no member serves")?.clone();
        self.note(format!("  keeping the cluster of m{}", best.machine));
        let (kept, others): (Vec<_>, Vec<_>) =
            views.into_iter().partition(|view| view.agrees_with(&best));
        // With a third side, a warning might be about the wrong one.
        let has_two_sides = others.iter().all(|view| view.agrees_with(&others[0]))
            && self.wanted.is_subset(&(&machines_of(&kept) | &machines_of(&others)));
        let machine = others[0].machine;
        if let Some(advice) = self.conflict_advice(machine).filter(|_| has_two_sides) {
            return self
                .follow(machine, advice, &kept)
                .with_context(|| format!("the advice of m{machine} does not work"));
        }
        // Without a warning, the members that lose their quorum would not say how to join.
        let others = machines_of(&others);
        others.iter().try_for_each(|machine| self.end(*machine, Signal::KILL))?;
        for machine in others {
            self.fleet[machine].wipe()?;
            self.oracle.on_rejoin(machine, &kept, true);
            if best.members.contains(&machine) {
                self.fleet.remove_member(best.machine, machine)?;
            }
            self.add_through(&best, machine)?;
            self.fleet[machine].wait_until_ready()?;
        }
        Ok(())
    }

    /// Returns the commands for joining another cluster, if `machine` has warned of a conflict.
    fn conflict_advice(&self, machine: usize) -> Option<Advice> {
        let message = self.fleet[machine].message().filter(|text| text.starts_with(CONFLICT))?;
        Advice::parse(&message).into_iter().flatten().find(Advice::needs_cluster)
    }
}
