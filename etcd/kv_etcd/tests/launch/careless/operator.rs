//! Runs the steps of a plan, reports each step and each response to the oracle, and records each
//! operation for the control.

use std::fmt::Display;
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use kvstore_local_cluster::TIMEOUT;
use rustix::process::Signal;

use super::control::{Control, Exception};
use super::fleet::{BACKLOG_VALUE_BYTES, Fleet};
use super::machine::{self, FORCE, GRACE, POLL};
use super::oracle::{Data, Machines, Oracle, View, Writes, machines_of};
use super::plan::{Action, CLONE, MACHINES, Step, is_second};

/// The time in which a running member surveys the others at least twice. A stop that must not
/// happen is no event that the test could await.
const NOTICE_TIME: Duration = Duration::from_millis(1500);
/// How often a supervisor restarts its member within [`NOTICE_TIME`].
const RESTARTS_PER_WAIT: u32 = 4;

pub(super) struct Operator {
    pub(super) fleet: Fleet,
    /// The machines of the first deployment that were bootstrapped or added, and not removed. A
    /// repair makes all of them serve.
    pub(super) wanted: Machines,
    /// The machines that a supervisor restarts with the flags of their last start.
    pub(super) supervised: Machines,
    pub(super) oracle: Oracle,
    /// The operations so far, as long as etcd could follow them.
    pub(super) control: Option<Control>,
    /// The steps and their effects so far, for the report of a failure.
    pub(super) journal: Vec<String>,
    pub(super) advice_count: usize,
    pub(super) was_compared: bool,
    pub(super) has_used_etcd: bool,
    /// Whether some files of etcd may be incomplete, which entitles the members to refuse the
    /// conversion.
    pub(super) was_etcd_killed: bool,
    /// The machines that have ignored the flag that forces a new cluster.
    pub(super) ignored_forces: Machines,
    /// The program under test.
    program: PathBuf,
    /// The machine whose peer address leads to [`CLONE`].
    displaced: Option<usize>,
    /// The writes in the saved snapshot, if there is one.
    snapshot: Option<Writes>,
    began: Instant,
}

impl Operator {
    /// Creates the machines for a test of `program`, and starts none.
    pub(super) fn new(program: PathBuf) -> Result<Self> {
        Ok(Self {
            fleet: Fleet::new(program.clone())?,
            wanted: Machines::new(),
            supervised: Machines::new(),
            oracle: Oracle::default(),
            control: Some(Control::default()),
            journal: Vec::new(),
            advice_count: 0,
            was_compared: false,
            has_used_etcd: false,
            was_etcd_killed: false,
            ignored_forces: Machines::new(),
            program,
            displaced: None,
            snapshot: None,
            began: Instant::now(),
        })
    }

    pub(super) fn run(&mut self, step: &Step) -> Result<()> {
        self.note(step);
        let mut each = step.machines.iter().copied();
        match step.action {
            Action::UseTls => self.perform(Fleet::use_tls),
            Action::UseEtcd | Action::Convert => {
                let is_etcd = step.action == Action::UseEtcd;
                self.fleet.program = if is_etcd { "etcd".into() } else { self.program.clone() };
                self.has_used_etcd = true;
                self.oracle.on_convert();
                Ok(())
            }
            Action::Bootstrap => self.bootstrap(&each.collect()),
            Action::Add => each.try_for_each(|machine| self.add(machine)),
            Action::Remove => each.try_for_each(|machine| self.remove(machine)),
            Action::Move => each.try_for_each(|machine| self.change_address(machine, true)),
            Action::MoveUnannounced => {
                each.try_for_each(|machine| self.change_address(machine, false))
            }
            Action::ReuseAddress => each.try_for_each(|machine| self.reuse_address(machine)),
            Action::SwapAddress => each.try_for_each(|machine| self.swap_address(machine)),
            Action::Start => each.try_for_each(|machine| self.start(machine)),
            Action::Stop => each.try_for_each(|machine| self.stop(machine)),
            Action::Kill => each.try_for_each(|machine| self.end(machine, Signal::KILL)),
            Action::Supervise => {
                self.supervised.extend(each);
                Ok(())
            }
            Action::Lag => each.try_for_each(|machine| self.lag(machine)),
            Action::Wipe => each.try_for_each(|machine| self.wipe(machine)),
            Action::Copy => each.try_for_each(|machine| self.copy(machine)),
            Action::CopyLagging => each.try_for_each(|machine| self.copy_lagging(machine)),
            Action::PutBack => each.try_for_each(|machine| self.put_back(machine)),
            Action::Save => self.save(),
            Action::Restore => {
                each.try_for_each(|machine| self.restore(machine, self.wanted.clone()))
            }
            Action::RestoreAlone => {
                each.try_for_each(|machine| self.restore(machine, [machine].into()))
            }
            Action::Force => each.try_for_each(|machine| self.force(machine, false)),
            Action::ForceElsewhere => each.try_for_each(|machine| self.force_elsewhere(machine)),
            Action::Write => self.settle().map(drop),
            Action::Wait => self.wait(),
            Action::Repair => self.repair(),
        }?;
        self.supervise()
    }

    /// Appends to the journal, unless `text` repeats the last line.
    pub(super) fn note(&mut self, text: impl Display) {
        if !self.journal.last().is_some_and(|last| last.ends_with(&format!("s  {text}"))) {
            self.journal.push(format!("{:7.1} s  {text}", self.began.elapsed().as_secs_f64()));
        }
    }

    /// Performs `operation`, and records it for the control if it succeeds.
    fn perform(&mut self, operation: impl Fn(&mut Fleet) -> Result<()> + 'static) -> Result<()> {
        operation(&mut self.fleet)?;
        if let Some(control) = &mut self.control {
            control.record(operation);
        }
        Ok(())
    }

    fn configure(&mut self, machine: usize, members: Machines, state: &'static str) -> Result<()> {
        self.perform(move |fleet| {
            fleet.configure(machine, &members, state);
            Ok(())
        })
    }

    fn bootstrap(&mut self, machines: &Machines) -> Result<()> {
        // The oracle requires the second deployment to serve, so it must start on empty machines.
        // An earlier `force-elsewhere` leaves a clone there, even if the flag was rejected.
        if machines.iter().copied().any(is_second) {
            self.wipe_second()?;
        }
        for &machine in machines {
            if is_second(machine) {
                self.oracle.on_add(machine);
            } else {
                self.wanted.insert(machine);
                self.fleet[machine].bootstraps = machines.clone();
                let data = Data::new(self.snapshot.clone().unwrap_or_default(), machines.clone());
                self.oracle.on_replace(machine, data);
            }
            self.configure(machine, machines.clone(), "new")?;
            self.spawn(machine, false)?;
        }
        Ok(())
    }

    /// Forms a new cluster of all members, from the snapshot if there is one.
    pub(super) fn rebuild(&mut self) -> Result<()> {
        self.note("  rebuilding the cluster");
        let machines = self.wanted.clone();
        machines.iter().try_for_each(|machine| self.wipe(*machine))?;
        machines.iter().try_for_each(|machine| self.restore(*machine, machines.clone()))?;
        self.bootstrap(&machines)
    }

    fn add(&mut self, machine: usize) -> Result<()> {
        let view = self.healthy_view(is_second(machine))?;
        let Some(view) = view.filter(|view| !view.members.contains(&machine)) else {
            return Ok(());
        };
        if view.machine == CLONE && view.members.len() == 1 {
            self.perform(|fleet| fleet.update_member(CLONE))?;
        }
        self.add_through(&view, machine)
    }

    /// Adds `machine` to the cluster of `view`, and restarts it with the flags for joining.
    pub(super) fn add_through(&mut self, view: &View, machine: usize) -> Result<()> {
        let through = view.machine;
        self.end(machine, Signal::KILL)?;
        self.perform(move |fleet| fleet.add_member(through, machine))?;
        self.oracle.on_add(machine);
        if self.fleet[machine].has_etcd_files() {
            self.oracle.on_add_with_etcd_files(machine);
        }
        if !is_second(machine) {
            self.wanted.insert(machine);
        }
        self.fleet[machine].bootstraps.clear();
        self.configure(machine, &view.members | &[machine].into(), "existing")?;
        self.spawn(machine, false)
    }

    fn remove(&mut self, machine: usize) -> Result<()> {
        let is_possible = |view: &View| view.members.len() > 1 && view.members.contains(&machine);
        let Some(view) = self.healthy_view(false)?.filter(is_possible) else { return Ok(()) };
        match self.perform(move |fleet| fleet.remove_member(view.machine, machine)) {
            Ok(()) => {
                self.oracle.on_remove(machine);
                self.wanted.remove(&machine);
                self.supervised.remove(&machine);
            }
            Err(error) => {
                let text = format!("  {error}");
                if !text.contains("unhealthy cluster") && !text.contains("not enough started") {
                    return Err(error).context("cannot remove a member");
                }
                self.note(text);
            }
        }
        Ok(())
    }

    /// Gives a serving member another peer URL. Updates the member list before its restart if
    /// `is_announced`, and otherwise afterwards.
    fn change_address(&mut self, machine: usize, is_announced: bool) -> Result<()> {
        let running = self.running()?;
        if self.healthy_view(false)?.is_none() || !self.oracle.quorum(&running).contains(&machine) {
            return Ok(());
        }
        self.perform(move |fleet| fleet[machine].member.change_peer_port().map(drop))?;
        if is_announced {
            self.perform(move |fleet| fleet.update_member(machine))?;
        }
        self.stop(machine)?;
        self.start(machine)?;
        self.oracle.on_move();
        self.perform(move |fleet| fleet[machine].wait_until_ready())?;
        if !is_announced {
            self.perform(move |fleet| fleet.update_member(machine))?;
        }
        Ok(())
    }

    fn reuse_address(&mut self, machine: usize) -> Result<()> {
        if !self.oracle.second_members().contains(&CLONE) {
            return Ok(());
        }
        self.supervised.remove(&machine);
        self.end(machine, Signal::KILL)?;
        self.displace(Some(machine))
    }

    /// Restarts [`CLONE`] so that it also listens at the peer address of `machine`. With `None`, it
    /// listens only at its own address again.
    fn displace(&mut self, machine: Option<usize>) -> Result<()> {
        self.displaced = machine;
        self.end(CLONE, Signal::KILL)?;
        self.perform(move |fleet| {
            fleet[CLONE].reused_url = machine.map(|machine| fleet[machine].member.peer_url());
            Ok(())
        })?;
        self.fleet.machines.iter_mut().for_each(machine::Machine::skip_warnings);
        self.start(CLONE)
    }

    fn swap_address(&mut self, machine: usize) -> Result<()> {
        if self.wanted.len() > 1 || self.oracle.second_members().len() != 1 {
            return Ok(());
        }
        [machine, CLONE].into_iter().try_for_each(|machine| self.stop(machine))?;
        self.perform(move |fleet| fleet.swap_addresses(machine, CLONE))?;
        [machine, CLONE].into_iter().try_for_each(|machine| self.start(machine))
    }

    /// Starts `machine`, unless it is running or has never been a member.
    pub(super) fn start(&mut self, machine: usize) -> Result<()> {
        let has_flags = if is_second(machine) {
            self.oracle.second_members().contains(&machine)
        } else {
            self.fleet[machine].started_at.is_some()
        };
        let keeps_flag = self.supervised.contains(&machine) && self.fleet[machine].is_forced;
        if has_flags { self.spawn(machine, keeps_flag) } else { Ok(()) }
    }

    fn spawn(&mut self, machine: usize, is_forced: bool) -> Result<()> {
        if self.displaced == Some(machine) {
            self.displace(None)?;
        }
        let mut running = self.running()?;
        if running.insert(machine) {
            self.perform(move |fleet| fleet.start(machine, is_forced))?;
            self.oracle.on_start(&running);
        }
        Ok(())
    }

    fn supervise(&mut self) -> Result<()> {
        self.supervised.clone().into_iter().try_for_each(|machine| self.start(machine))
    }

    fn wait(&mut self) -> Result<()> {
        for _ in 0..RESTARTS_PER_WAIT {
            self.perform(|_| {
                thread::sleep(NOTICE_TIME / RESTARTS_PER_WAIT);
                Ok(())
            })?;
            self.supervise()?;
        }
        self.settle().map(drop)
    }

    /// Stops `machine` cleanly, together with its supervisor.
    pub(super) fn stop(&mut self, machine: usize) -> Result<()> {
        self.supervised.remove(&machine);
        self.end(machine, Signal::TERM)
    }

    /// Sends `signal` to `machine` if it is running, and waits for the exit.
    pub(super) fn end(&mut self, machine: usize, signal: Signal) -> Result<()> {
        let is_running = self.running()?.contains(&machine);
        self.was_etcd_killed |=
            is_running && signal == Signal::KILL && self.fleet[machine].is_etcd();
        self.perform(move |fleet| fleet[machine].end(signal))
    }

    /// Kills `machine` and its supervisor, and reports that its directory is about to hold `data`.
    fn prepare_replacement(&mut self, machine: usize, data: Data) -> Result<()> {
        self.supervised.remove(&machine);
        self.end(machine, Signal::KILL)?;
        self.fleet[machine].is_copy_current = false;
        self.oracle.on_replace(machine, data);
        Ok(())
    }

    fn wipe(&mut self, machine: usize) -> Result<()> {
        let data = Data::new(Writes::new(), self.fleet[machine].bootstraps.clone());
        self.prepare_replacement(machine, data)?;
        self.perform(move |fleet| fleet[machine].wipe())
    }

    /// Kills and wipes all machines of the second deployment, and releases any reused address.
    fn wipe_second(&mut self) -> Result<()> {
        for machine in CLONE..MACHINES {
            self.end(machine, Signal::KILL)?;
            self.perform(move |fleet| fleet[machine].wipe())?;
        }
        self.oracle.on_second_wiped();
        self.displace(None)
    }

    fn lag(&mut self, machine: usize) -> Result<()> {
        self.stop(machine)?;
        let Some(view) = self.healthy_view(false)? else { return Ok(()) };
        self.perform(move |fleet| fleet.write_backlog(view.machine))
    }

    fn copy(&mut self, machine: usize) -> Result<()> {
        let through = self.settle()?.first().map(|view| view.machine);
        self.fleet[machine].is_copy_current = !self.running()?.contains(&machine);
        self.fleet[machine].copy = Some(self.oracle.copy(machine));
        self.perform(move |fleet| fleet.copy(machine, through))
    }

    fn copy_lagging(&mut self, machine: usize) -> Result<()> {
        self.start(machine)?;
        self.fleet[machine].copy = Some(self.oracle.copy(machine));
        self.perform(move |fleet| {
            fleet[machine].wait_until_written(BACKLOG_VALUE_BYTES);
            fleet[machine].copy_to(&fleet[machine].copy_path())
        })
    }

    fn put_back(&mut self, machine: usize) -> Result<()> {
        let Some(mut data) = self.fleet[machine].copy.clone() else { return Ok(()) };
        // A copy that has lost nothing excuses nothing, so the oracle does not learn of it.
        if !self.fleet[machine].is_copy_current {
            data.is_rolled_back = self.fleet[machine].has_copied_store();
            self.prepare_replacement(machine, data)?;
        }
        self.perform(move |fleet| fleet[machine].put_back())
    }

    fn save(&mut self) -> Result<()> {
        let Some(view) = self.healthy_view(false)? else { return Ok(()) };
        self.snapshot = Some(view.writes);
        self.perform(move |fleet| fleet.save(view.machine))
    }

    fn restore(&mut self, machine: usize, members: Machines) -> Result<()> {
        let Some(writes) = self.snapshot.clone().filter(|_| members.contains(&machine)) else {
            return Ok(());
        };
        self.prepare_replacement(machine, Data::new(writes, members.clone()))?;
        self.perform(move |fleet| fleet.restore(machine, &members))
    }

    /// Restarts `machine` with `--force-new-cluster`, and waits for the outcome, which the oracle
    /// has to know.
    pub(super) fn force(&mut self, machine: usize, is_advised: bool) -> Result<()> {
        if !self.wanted.contains(&machine) {
            return Ok(());
        }
        self.end(machine, Signal::KILL)?;
        // A majority is protected only once its members listen.
        self.settle()?;
        let others = self.running_in_first()?;
        let is_new = self.oracle.is_intact(machine) && !self.oracle.was_forced(machine);
        let must_act = is_advised || (is_new && others.is_empty());
        if self.start_forced(machine, must_act)? {
            self.oracle.on_force(machine, &others, is_advised)?;
        }
        Ok(())
    }

    fn force_elsewhere(&mut self, source: usize) -> Result<()> {
        self.wipe_second()?;
        self.perform(move |fleet| fleet[source].copy_to(&fleet[CLONE].member.data_dir()))?;
        let exception = Exception::of_clone(source, &self.running_in_first()?, &self.oracle);
        if self.start_forced(CLONE, self.oracle.is_intact(source) && exception.is_none())? {
            self.oracle.on_add(CLONE);
        } else {
            self.end(CLONE, Signal::KILL)?;
        }
        self.settle().map(drop)
    }

    /// Starts `machine` with `--force-new-cluster`, and returns whether the flag has made it a
    /// cluster of one. Kills it if it waits, because the oracle could not tell when the flag acts.
    fn start_forced(&mut self, machine: usize, must_act: bool) -> Result<bool> {
        self.spawn(machine, true)?;
        self.oracle.on_forced_start(machine);
        if let Some(control) = &mut self.control {
            // etcd always obeys, and needs a moment for that.
            control.record(move |fleet| fleet[machine].wait_until_ready().or(Ok(())));
        }
        let forced = &self.fleet[machine];
        let began = Instant::now();
        let (has_acted, waits) = loop {
            let client = forced.is_ready().then(|| forced.connect(GRACE).ok()).flatten();
            let members = client.and_then(|mut it| self.fleet.member_ids(machine, &mut it).ok());
            if forced.ignores_force() || !forced.member.is_running() {
                break (false, false);
            } else if let Some(members) = members {
                break (members.len() == 1, false);
            } else if !must_act && forced.waits_for_others() {
                break (false, true);
            }
            ensure!(began.elapsed() < TIMEOUT, "m{machine} neither serves nor exits after {FORCE}");
            thread::sleep(POLL);
        };
        if has_acted {
            return Ok(true);
        }
        let message = forced.message().unwrap_or_default();
        if must_act {
            bail!("{FORCE} has not made m{machine} a cluster of one: {message}");
        }
        if forced.ignores_force() {
            self.ignored_forces.insert(machine);
        }
        if waits {
            self.supervised.remove(&machine);
            self.end(machine, Signal::KILL)?;
        } else if !forced.member.is_running() {
            self.oracle.on_exit_after_force(machine);
        }
        self.note(format!("  m{machine} is not forced. {message}"));
        Ok(false)
    }
}

/// The observations.
impl Operator {
    /// Returns the machines that are running. Fails if a member has crashed, or has exited without
    /// a reason.
    fn running(&mut self) -> Result<Machines> {
        let mut running = Machines::new();
        for machine in 0..MACHINES {
            let member = &mut self.fleet[machine].member;
            if member.is_running() {
                running.insert(machine);
            } else if member.pid().is_ok() {
                let status = member.wait_for_exit()?;
                let has_panicked = member.log().contains("panicked");
                let lost_entries = member.log().contains("has committed writes that the cluster");
                let message = self.fleet[machine].message().unwrap_or_default();
                self.note(format!("  m{machine} has exited: {message}"));
                ensure!(
                    matches!(status.code(), Some(0 | 1)) && !has_panicked,
                    "m{machine} has crashed ({status})"
                );
                self.oracle.on_exit(machine, lost_entries)?;
            }
        }
        Ok(running)
    }

    /// Like [`Self::running`], but returns only machines of the first deployment.
    pub(super) fn running_in_first(&mut self) -> Result<Machines> {
        Ok(self.running()?.into_iter().filter(|machine| !is_second(*machine)).collect())
    }

    /// Like [`Self::settle_both`], but returns only views of the first deployment.
    pub(super) fn settle(&mut self) -> Result<Vec<View>> {
        Ok(self.settle_both()?.into_iter().filter(|view| !is_second(view.machine)).collect())
    }

    /// Repeats rounds of writes and reads until the oracle expects no more change, and returns the
    /// last round.
    fn settle_both(&mut self) -> Result<Vec<View>> {
        let began = Instant::now();
        self.fleet.wait_for_starts();
        loop {
            let views = self.round(GRACE + began.elapsed() / 4)?;
            let running = self.running()?;
            let Err(error) = self.oracle.check_settled(&views, &running) else {
                if let Some(control) = &mut self.control {
                    control.record_writes(machines_of(&views), &self.fleet.acknowledged);
                }
                return Ok(views);
            };
            ensure!(began.elapsed() < TIMEOUT, "after {TIMEOUT:?}: {error}");
            thread::sleep(4 * POLL + began.elapsed() / 4);
        }
    }

    fn round(&mut self, timeout: Duration) -> Result<Vec<View>> {
        let views = self.fleet.round(timeout);
        let serving = views.iter().map(|view| format!("m{} of {:?}", view.machine, view.members));
        self.note(format!("  serving: [{}]", Vec::from_iter(serving).join(", ")));
        self.oracle.on_acknowledged(&self.fleet.latest_keys);
        self.oracle.check_round(&views)?;
        // Clients may still use etcd after the conversion has begun, but its directories remain to
        // be converted.
        if views.iter().any(|view| self.is_unconverted(view.machine)) {
            self.oracle.on_convert();
        }
        Ok(views)
    }

    /// Returns whether the last start of `machine` ran etcd, although the conversion has begun.
    pub(super) fn is_unconverted(&self, machine: usize) -> bool {
        self.fleet[machine].is_etcd() && self.fleet.program == self.program
    }

    /// Returns the view of a member that must keep serving, so that a call to it has a definite
    /// outcome. The member is of the second deployment if `of_second`, and otherwise of the first.
    fn healthy_view(&mut self, of_second: bool) -> Result<Option<View>> {
        let views = self.settle_both()?;
        let running = self.running()?;
        let quorum = if of_second {
            self.oracle.second_quorum(&running)
        } else {
            self.oracle.quorum(&running)
        };
        Ok(views.into_iter().find(|view| quorum.contains(&view.machine)))
    }
}
