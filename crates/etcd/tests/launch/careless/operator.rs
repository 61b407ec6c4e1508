//! Runs the steps of a plan, and reports each step and each response to the oracle.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kv_gateway::api::{
    MemberAddRequest, MemberListRequest, MemberRemoveRequest, MemberUpdateRequest,
};
use kvstore_local_cluster::TIMEOUT;
use rustix::process::Signal;
use testkit::grpc_client::GrpcClient;

use super::machine::{self, FORCE, Machine, POLL};
use super::oracle::{Data, Machines, Oracle, View, Writes};
use super::plan::{Action, MACHINES, SPARE, Step};
use crate::harness::{READY, initial_cluster};

/// How long clients wait for a member that is allowed not to serve. No verdict depends on this
/// time.
const GRACE: Duration = Duration::from_millis(1500);

pub(super) struct Operator {
    pub(super) machines: Vec<Machine>,
    /// The machines that were bootstrapped or added, and not removed. A repair makes all of them
    /// serve.
    pub(super) wanted: Machines,
    pub(super) oracle: Oracle,
    /// The steps and their effects so far, for the report of a failure.
    pub(super) journal: Vec<String>,
    pub(super) advice_count: usize,
    /// Whether a start runs etcd instead of `program`.
    pub(super) uses_etcd: bool,
    /// Whether some files of etcd may be incomplete, which entitles the members to refuse the
    /// conversion.
    pub(super) was_etcd_killed: bool,
    program: PathBuf,
    /// The writes in the saved snapshot, if there is one.
    snapshot: Option<Writes>,
    key_count: usize,
    began: Instant,
}

impl Operator {
    /// Creates the machines for a test of `program`, and starts none.
    pub(super) fn new(program: PathBuf) -> Result<Self> {
        Ok(Self {
            machines: (0..MACHINES).map(Machine::new).collect::<Result<_>>()?,
            wanted: Machines::new(),
            oracle: Oracle::default(),
            journal: Vec::new(),
            advice_count: 0,
            uses_etcd: false,
            was_etcd_killed: false,
            program,
            snapshot: None,
            key_count: 0,
            began: Instant::now(),
        })
    }

    pub(super) fn run(&mut self, step: &Step) -> Result<()> {
        self.note(step);
        let mut each = step.machines.iter().copied();
        match step.action {
            Action::UseEtcd | Action::Convert => {
                self.uses_etcd = step.action == Action::UseEtcd;
                self.oracle.on_convert();
                Ok(())
            }
            Action::Bootstrap => self.bootstrap(&step.machines),
            Action::Add => each.try_for_each(|machine| self.add(machine)),
            Action::Remove => each.try_for_each(|machine| self.remove(machine)),
            Action::Move => each.try_for_each(|machine| self.change_address(machine, true)),
            Action::MoveUnannounced => {
                each.try_for_each(|machine| self.change_address(machine, false))
            }
            Action::Start => each.try_for_each(|machine| self.start(machine, &[])),
            Action::Stop => each.try_for_each(|machine| self.end(machine, Signal::TERM)),
            Action::Kill => each.try_for_each(|machine| self.end(machine, Signal::KILL)),
            Action::Wipe => each.try_for_each(|machine| self.wipe(machine)),
            Action::Copy => each.try_for_each(|machine| self.copy(machine)),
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
            Action::Repair => self.repair(),
        }
    }

    /// Appends to the journal, unless `text` repeats the last line.
    pub(super) fn note(&mut self, text: impl Display) {
        if !self.journal.last().is_some_and(|last| last.ends_with(&format!("s  {text}"))) {
            self.journal.push(format!("{:7.1} s  {text}", self.began.elapsed().as_secs_f64()));
        }
    }

    fn bootstrap(&mut self, machines: &[usize]) -> Result<()> {
        self.wanted.extend(machines);
        let list = self.initial_cluster(&self.wanted);
        machines.iter().try_for_each(|&machine| {
            self.machines[machine].bootstraps = self.wanted.clone();
            let data = Data::new(self.snapshot.clone().unwrap_or_default(), self.wanted.clone());
            self.oracle.on_replace(machine, data);
            self.machines[machine].member.add_options(&[
                "--initial-cluster",
                &list,
                "--initial-cluster-state=new",
            ]);
            self.start(machine, &[])
        })
    }

    /// Forms a new cluster of all members, from the snapshot if there is one.
    pub(super) fn rebuild(&mut self) -> Result<()> {
        self.note("  rebuilding the cluster");
        let machines = Vec::from_iter(self.wanted.clone());
        machines.iter().try_for_each(|machine| self.wipe(*machine))?;
        machines.iter().try_for_each(|machine| self.restore(*machine, self.wanted.clone()))?;
        self.bootstrap(&machines)
    }

    fn add(&mut self, machine: usize) -> Result<()> {
        match self.healthy_view()? {
            Some(view) if !view.members.contains(&machine) => self.add_through(&view, machine),
            _ => Ok(()),
        }
    }

    /// Adds `machine` to the cluster of `view`, and restarts it with the flags for joining.
    pub(super) fn add_through(&mut self, view: &View, machine: usize) -> Result<()> {
        self.end(machine, Signal::KILL)?;
        let peer_urls = vec![self.machines[machine].member.peer_url()];
        self.machines[view.machine]
            .connect(TIMEOUT)?
            .call(&MemberAddRequest { peer_urls, is_learner: false })?;
        self.oracle.on_add(machine);
        self.wanted.insert(machine);
        let list = self.initial_cluster(&(&view.members | &[machine].into()));
        self.machines[machine].bootstraps.clear();
        self.machines[machine].member.add_options(&[
            "--initial-cluster",
            &list,
            "--initial-cluster-state=existing",
        ]);
        self.start(machine, &[])
    }

    fn remove(&mut self, machine: usize) -> Result<()> {
        let Some(view) = self.healthy_view()?.filter(|view| view.members.len() > 1) else {
            return Ok(());
        };
        let mut client = self.machines[view.machine].connect(TIMEOUT)?;
        let Some(&id) = self.member_ids(&mut client)?.get(&machine) else { return Ok(()) };
        match client.call(&MemberRemoveRequest { id }) {
            Ok(_) => {
                self.oracle.on_remove(machine);
                self.wanted.remove(&machine);
            }
            Err(status)
                if status.message.contains("unhealthy cluster")
                    || status.message.contains("not enough started") =>
            {
                self.note(format!("  {status}"));
            }
            Err(status) => return Err(status).context("cannot remove a member"),
        }
        Ok(())
    }

    /// Gives a serving member another peer URL. Updates the member list before its restart if
    /// `is_announced`, and otherwise afterwards.
    fn change_address(&mut self, machine: usize, is_announced: bool) -> Result<()> {
        let running = self.running()?;
        if self.healthy_view()?.is_none() || !self.oracle.quorum(&running).contains(&machine) {
            return Ok(());
        }
        let id = self.machines[machine].member.id()?;
        self.machines[machine].member.change_peer_port()?;
        let request =
            MemberUpdateRequest { id, peer_urls: vec![self.machines[machine].member.peer_url()] };
        if is_announced {
            self.machines[machine].connect(TIMEOUT)?.call(&request)?;
        }
        self.end(machine, Signal::TERM)?;
        self.start(machine, &[])?;
        self.oracle.on_move();
        self.machines[machine].wait_until_ready()?;
        if !is_announced {
            self.machines[machine].connect(TIMEOUT)?.call(&request)?;
        }
        Ok(())
    }

    /// Starts `machine`, unless it is running or has never been a member.
    pub(super) fn start(&mut self, machine: usize, flags: &[&str]) -> Result<()> {
        let mut running = self.running()?;
        let has_flags =
            self.wanted.contains(&machine) || self.machines[machine].started_at.is_some();
        if has_flags && running.insert(machine) {
            self.machines[machine]
                .spawn(if self.uses_etcd { "etcd".as_ref() } else { &self.program }, flags)?;
            self.oracle.on_start(machine, &running);
        }
        Ok(())
    }

    /// Sends `signal` to `machine` if it is running, and waits for the exit.
    pub(super) fn end(&mut self, machine: usize, signal: Signal) -> Result<()> {
        if self.running()?.contains(&machine) {
            self.was_etcd_killed |= signal == Signal::KILL && self.machines[machine].is_etcd();
            self.machines[machine].member.signal(signal)?;
            self.machines[machine].member.wait_for_exit()?;
        }
        Ok(())
    }

    fn wipe(&mut self, machine: usize) -> Result<()> {
        self.end(machine, Signal::KILL)?;
        self.oracle.on_replace(
            machine,
            Data::new(Writes::new(), self.machines[machine].bootstraps.clone()),
        );
        machine::delete(&self.machines[machine].member.data_dir())
    }

    fn copy(&mut self, machine: usize) -> Result<()> {
        let views = self.settle()?;
        let key = self.new_key();
        let client = views.first().and_then(|view| self.machines[view.machine].connect(GRACE).ok());
        let source = &mut self.machines[machine];
        source.copy = Some(self.oracle.copy(machine));
        thread::scope(|scope| {
            // This write is in flight during the copy, which may or may not have it.
            scope.spawn(|| client.map(|mut client| machine::write(&mut client, key)));
            source.copy_to(&source.copy_path())
        })
    }

    fn put_back(&mut self, machine: usize) -> Result<()> {
        let Some(data) = self.machines[machine].copy.clone() else { return Ok(()) };
        self.end(machine, Signal::KILL)?;
        self.oracle.on_replace(machine, data);
        machine::replace(
            &self.machines[machine].member.data_dir(),
            &self.machines[machine].copy_path(),
        )
    }

    fn save(&mut self) -> Result<()> {
        let Some(view) = self.healthy_view()? else { return Ok(()) };
        self.machines[view.machine].member.etcdctl(&[
            "snapshot",
            "save",
            &self.snapshot_path().to_string_lossy(),
        ])?;
        self.snapshot = Some(view.writes);
        Ok(())
    }

    fn restore(&mut self, machine: usize, members: Machines) -> Result<()> {
        let Some(writes) = self.snapshot.clone().filter(|_| members.contains(&machine)) else {
            return Ok(());
        };
        self.wipe(machine)?;
        self.machines[machine].restore(&self.snapshot_path(), &self.initial_cluster(&members))?;
        self.oracle.on_replace(machine, Data::new(writes, members));
        Ok(())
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
        let others = self.running()?;
        let must_act = is_advised || (!self.oracle.may_exit(machine) && others.is_empty());
        let is_repeated = self.machines[machine].is_forced;
        self.start(machine, &[FORCE])?;
        let forced = &self.machines[machine];
        let began = Instant::now();
        let members = loop {
            let client = forced.is_ready().then(|| forced.connect(GRACE).ok()).flatten();
            let members = client.and_then(|mut client| self.member_ids(&mut client).ok());
            let waits = !must_act && forced.waits_for_others();
            if members.is_some() || waits || !forced.member.is_running() {
                break members.unwrap_or_default();
            }
            ensure!(began.elapsed() < TIMEOUT, "m{machine} neither serves nor exits after {FORCE}");
            thread::sleep(POLL);
        };
        if members.is_empty() {
            self.note(format!(
                "  m{machine} is not forced: {}",
                forced.message().unwrap_or_default()
            ));
            self.machines[machine].member.kill()?;
        } else if members.len() == 1 {
            self.oracle.on_force(machine, &others, is_advised);
        }
        // An only voter that has just added a member serves without it. A flag that was left set
        // must not drop that member.
        let serves_anyway = is_repeated && !is_advised && !members.is_empty();
        ensure!(
            members.len() == 1 || !must_act || serves_anyway,
            "{FORCE} has not made m{machine} a cluster of one"
        );
        Ok(())
    }

    fn force_elsewhere(&mut self, machine: usize) -> Result<()> {
        self.end(SPARE, Signal::KILL)?;
        self.machines[machine].copy_to(&self.machines[SPARE].member.data_dir())?;
        self.oracle.on_copy_elsewhere(machine, SPARE);
        self.machines[SPARE].spawn(&self.program, &[FORCE])?;
        self.settle().map(drop)
    }

    fn snapshot_path(&self) -> PathBuf {
        self.machines[SPARE].member.directory.path().join("snapshot")
    }

    fn initial_cluster(&self, machines: &Machines) -> String {
        initial_cluster(machines.iter().map(|machine| &self.machines[*machine].member))
    }
}

/// The observations.
impl Operator {
    /// Returns the machines that are running. Fails if a member has crashed, or has exited without
    /// a reason.
    pub(super) fn running(&mut self) -> Result<Machines> {
        let mut running = Machines::new();
        for machine in 0..MACHINES {
            let member = &mut self.machines[machine].member;
            if member.is_running() {
                running.insert(machine);
            } else if member.pid().is_ok() {
                let status = member.wait_for_exit()?;
                let has_panicked = member.log().contains("panicked");
                self.note(format!(
                    "  m{machine} has exited: {}",
                    self.machines[machine].message().unwrap_or_default()
                ));
                ensure!(
                    matches!(status.code(), Some(0 | 1)) && !has_panicked,
                    "m{machine} has crashed ({status})"
                );
                ensure!(
                    self.oracle.may_exit(machine),
                    "m{machine} has exited, although it is an intact member"
                );
            }
        }
        Ok(running)
    }

    /// Repeats rounds of writes and reads until the oracle expects no more change, and returns the
    /// last round.
    pub(super) fn settle(&mut self) -> Result<Vec<View>> {
        let began = Instant::now();
        let is_starting = |machine: &Machine| {
            machine.started_at.is_some_and(|time| time.elapsed() < GRACE)
                && machine.member.is_running()
                && !machine.member.log().contains(READY)
        };
        while self.machines.iter().any(is_starting) {
            thread::sleep(POLL);
        }
        loop {
            let views = self.round(GRACE + began.elapsed() / 4)?;
            let running = self.running()?;
            match self.oracle.check_settled(&views, &running) {
                Err(_) if began.elapsed() < TIMEOUT => {
                    thread::sleep(4 * POLL + began.elapsed() / 4)
                }
                result => {
                    return result.map(|()| views).with_context(|| format!("after {TIMEOUT:?}"));
                }
            }
        }
    }

    /// Writes through each member that is ready, and then reads from each. Returns the views of
    /// those that responded.
    fn round(&mut self, timeout: Duration) -> Result<Vec<View>> {
        let mut writers = Vec::new();
        for machine in self.running()? {
            if self.machines[machine].is_ready()
                && let Ok(mut client) = self.machines[machine].connect(timeout)
                && let Ok(written) = machine::write(&mut client, self.new_key())
            {
                writers.push((machine, client, written));
            }
        }
        let views =
            Vec::from_iter(writers.into_iter().filter_map(|(machine, mut client, written)| {
                let (writes, header) = machine::read(&mut client).ok()?;
                let members = self.member_ids(&mut client).ok()?.into_keys().collect();
                Some(View {
                    machine,
                    written,
                    writes,
                    members,
                    header,
                    is_forced: self.machines[machine].is_forced,
                })
            }));
        let serving = Vec::from_iter(
            views.iter().map(|view| format!("m{} of {:?}", view.machine, view.members)),
        );
        self.note(format!("  serving: [{}]", serving.join(", ")));
        self.oracle.check_round(&views)?;
        // Clients may still use etcd after the conversion has begun, but its directories remain to
        // be converted.
        if !self.uses_etcd && views.iter().any(|view| self.machines[view.machine].is_etcd()) {
            self.oracle.on_convert();
        }
        Ok(views)
    }

    /// Returns the view of a member that must keep serving, so that a call to it has a definite
    /// outcome.
    fn healthy_view(&mut self) -> Result<Option<View>> {
        let views = self.settle()?;
        let running = self.running()?;
        Ok(views.into_iter().find(|view| self.oracle.quorum(&running).contains(&view.machine)))
    }

    /// Lists the members, and returns the id of each by its machine.
    fn member_ids(&self, client: &mut GrpcClient) -> Result<BTreeMap<usize, u64>> {
        let members = client.call(&MemberListRequest { linearizable: true })?.members;
        let ids = members.iter().map(|listed| {
            let machine = self
                .machines
                .iter()
                .position(|machine| listed.peer_urls == [machine.member.peer_url()]);
            Ok((machine.context("a member has an unknown URL")?, listed.id))
        });
        ids.collect()
    }

    fn new_key(&mut self) -> String {
        self.key_count += 1;
        format!("k{}", self.key_count)
    }
}
