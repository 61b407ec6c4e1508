//! The steps of a careless operator, as text such as `bootstrap 0 1 2, repair, kill 1 2, force 0`.
//!
//! A generated plan builds a cluster, and then has one or two *incidents*. Each is a procedure that
//! operators really use, with random mistakes in it, and ends with a repair. Some plans then change
//! addresses. The seed determines the steps, but not the timing of the processes.

use std::fmt::{self, Display};
use std::str::FromStr;

use anyhow::{Context, Error, Result, ensure};
use clap::ValueEnum;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

use self::Action::*;

/// The number of machines. Each has its own addresses and data directory.
pub(super) const MACHINES: usize = 8;
/// The first machine of the second deployment, which is either a forced copy of the first or an
/// unrelated cluster. Steps may only bootstrap, add, start, stop and kill its members.
pub(super) const CLONE: usize = 5;

pub(super) fn is_second(machine: usize) -> bool {
    machine >= CLONE
}

/// What a step does to each of its machines, in their order. An action that replaces a directory
/// first kills the member. An action that is impossible, such as putting back a copy that was never
/// made, is skipped.
#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
pub(super) enum Action {
    /// Makes all members require certificates from their peers. It must be the first step.
    UseTls,
    /// Selects etcd for all later starts.
    UseEtcd,
    /// Selects `kv_etcd` for all later starts.
    Convert,
    /// Starts the machines with an `--initial-cluster` that lists them. If they belong to the
    /// second deployment, it wipes that deployment first.
    Bootstrap,
    /// Adds the member and starts it, with whatever its directory holds. The other members keep
    /// their flags.
    Add,
    /// Removes the member, and leaves its directory in place.
    Remove,
    /// Runs `etcdctl member update`, and restarts the member at the new peer URL. The other members
    /// keep their flags.
    Move,
    /// Restarts the member at a new peer URL, and only then runs `etcdctl member update`, through
    /// that member.
    MoveUnannounced,
    /// Kills the member. Until its next start, its peer address leads to [`CLONE`], as a name does
    /// whose IP address has been given to another machine.
    ReuseAddress,
    /// Restarts the member and [`CLONE`] with each other's peer URL, if both are alone in their
    /// clusters. Neither gets a `member update`.
    SwapAddress,
    Start,
    /// Sends SIGTERM.
    Stop,
    /// Sends SIGKILL.
    Kill,
    /// Restarts the member with the flags of its last start whenever it has exited or was killed,
    /// until the operator stops it, replaces its directory or has to repair something.
    Supervise,
    /// Stops the member, and writes several megabytes that it will have to catch up on.
    Lag,
    /// Deletes the data directory.
    Wipe,
    /// Copies the data directory as a volume snapshot does. Clients write during and between the
    /// copies.
    Copy,
    /// Starts the member, and copies its data directory while it is catching up.
    CopyLagging,
    /// Replaces the data directory by its latest copy.
    PutBack,
    /// Runs `etcdctl snapshot save`.
    Save,
    /// Runs `etcdutl snapshot restore` with a list of all members.
    Restore,
    /// Runs `etcdutl snapshot restore` with a list of only this member.
    RestoreAlone,
    /// Restarts the member with `--force-new-cluster`.
    Force,
    /// Wipes the second deployment, copies the data directory to [`CLONE`], and starts that with
    /// `--force-new-cluster`.
    ForceElsewhere,
    /// Writes and reads through each member that serves, until the oracle is satisfied.
    Write,
    /// Gives the members time to notice each other, and then writes.
    Wait,
    /// Starts all members, and follows their advice until all serve.
    Repair,
}

pub(super) struct Step {
    pub(super) action: Action,
    pub(super) machines: Vec<usize>,
}

pub(super) struct Plan(pub(super) Vec<Step>);

impl Plan {
    pub(super) fn generate(seed: u64) -> Self {
        let mut generator = Generator {
            random: StdRng::seed_from_u64(seed),
            steps: Vec::new(),
            size: 0,
            is_converting: false,
            has_second: false,
        };
        if generator.random.random_bool(0.15) {
            generator.push(UseTls, &[]);
        }
        generator.is_converting = generator.random.random_bool(0.1);
        if generator.is_converting {
            generator.push(UseEtcd, &[]);
        }
        generator.build_cluster();
        generator.incident(if generator.is_converting {
            Generator::conversion
        } else {
            Generator::any_procedure
        });
        generator.is_converting = false;
        if generator.random.random_bool(0.25) {
            generator.incident(Generator::any_procedure);
        }
        if generator.size == 1 {
            generator.swap();
        } else if generator.random.random_bool(0.15) {
            generator.moves();
        }
        Self(generator.steps)
    }
}

struct Generator {
    random: StdRng,
    steps: Vec<Step>,
    /// The machines below this number have been members.
    size: usize,
    is_converting: bool,
    /// Whether a step may have created a second deployment.
    has_second: bool,
}

impl Generator {
    /// Bootstraps all members together, or adds them one by one as kubeadm does.
    fn build_cluster(&mut self) {
        let size = self.choose(&[1, 2, 2, 3, 3, 3, 3, 3, 3, 3, 4, 5]);
        self.size = self.choose(&[1, size]);
        self.on_all(Bootstrap);
        loop {
            self.push(Repair, &[]);
            // These backups are outdated by the time that a mistake uses them.
            match self.random.random_range(0..5) {
                0 | 1 => self.on_all(Copy),
                2 => self.push(Save, &[]),
                _ => {}
            }
            if self.size == size {
                return;
            }
            self.grow();
        }
    }

    /// Adds the steps of `procedure`, starts the members in any order, inserts mistakes, and ends
    /// with a repair.
    fn incident(&mut self, procedure: fn(&mut Self)) {
        let first = self.steps.len();
        procedure(self);
        for machine in self.shuffled() {
            self.push(Start, &[machine]);
            self.maybe_write();
        }
        // The test does not judge how etcd handles mistakes.
        let converted = self.steps.iter().position(|step| step.action == Convert);
        let first = first.max(converted.map_or(0, |index| index + 1));
        for _ in 0..self.choose(&[0, 0, 1, 1, 2, 4]) {
            let later = self.steps.split_off(self.random.random_range(first..=self.steps.len()));
            self.mistake();
            self.steps.extend(later);
        }
        self.push(Repair, &[]);
        if self.has_second {
            self.push(Wait, &[]);
        }
    }

    fn mistake(&mut self) {
        let mut actions = vec![
            Start,
            Stop,
            Kill,
            Wipe,
            Supervise,
            Copy,
            PutBack,
            Restore,
            RestoreAlone,
            Force,
            ForceElsewhere,
            ReuseAddress,
            Add,
            Remove,
        ];
        // A member that loses its data before the conversion has to be replaced under etcd, which
        // is not under test.
        if self.is_converting {
            actions.retain(|action| {
                ![Wipe, PutBack, Restore, RestoreAlone, Supervise].contains(action)
            });
        }
        let action = self.choose(&actions);
        self.on_one(action);
        self.maybe_write();
    }

    /// Changes addresses while other members are down, and then lets different majorities run.
    fn moves(&mut self) {
        for _ in 0..self.choose(&[1, 1, 2]) {
            let absent = &self.shuffled()[..(self.size - 1) / 2];
            let action = self.choose(&[Stop, Kill]);
            self.on_each(action, absent);
            let action = self.choose(&[Move, MoveUnannounced]);
            self.on_some(action);
            self.on_one(Kill);
            self.on_each(Start, absent);
            self.push(Write, &[]);
            self.push(Repair, &[]);
        }
    }

    /// Lets a single member swap its address with the single member of another deployment.
    fn swap(&mut self) {
        if !self.has_second {
            self.push(Bootstrap, &[CLONE]);
            self.push(Write, &[]);
        }
        self.push(SwapAddress, &[0]);
        self.push(Wait, &[]);
    }

    fn conversion(&mut self) {
        // Each restart raises etcd's term.
        if self.random.random_bool(0.3) {
            self.on_all(Stop);
            self.push(Repair, &[]);
        }
        self.push(Convert, &[]);
        self.outage();
    }

    fn any_procedure(&mut self) {
        match self.random.random_range(0..19) {
            0 | 1 => {
                self.outage();
                self.on_one(Force);
            }
            2 => {
                // In a cluster that has grown, the first member's flags and oldest copy list no
                // other member.
                self.outage();
                let action = self.choose(&[Wipe, Wipe, PutBack]);
                self.push(action, &[0]);
                self.push(Start, &[0]);
                self.push(Write, &[]);
            }
            3 => {
                self.outage();
                self.on_some(Wipe);
            }
            4 | 5 => {
                self.on_all(Copy);
                self.roll_back(PutBack);
            }
            6 | 7 => {
                self.push(Save, &[]);
                let action = self.choose(&[Restore, Restore, RestoreAlone]);
                self.roll_back(action);
            }
            8 => {
                self.on_one(Remove);
                self.grow();
            }
            9 | 10 => self.restore_without_later_writes(),
            11 => self.restore_with_lagging_member(),
            12 | 13 => {
                // The first site returns to an old backup after the second has taken over.
                self.push(Save, &[]);
                self.second_deployment();
                let action = self.choose(&[Restore, Restore, Wipe, Start]);
                self.on_all(action);
            }
            14 | 15 => {
                self.second_deployment();
                self.push(Repair, &[]);
                self.on_one(ReuseAddress);
                self.push(Wait, &[]);
            }
            16 => self.supervised_force(),
            17 => self.move_directories(),
            _ => (0..4).for_each(|_| self.mistake()),
        }
    }

    /// Copies some members under writes and the others during an outage, and puts all copies back.
    /// Together they have every write.
    fn restore_without_later_writes(&mut self) {
        let machines = self.shuffled();
        let (early, late) = machines.split_at(self.choose(&[0, 1, 1, 1, 2]).min(self.size - 1));
        self.on_each(Copy, early);
        self.push(Write, &[]);
        self.on_all(Stop);
        self.push(Copy, late);
        self.on_all(PutBack);
    }

    /// Moves the directories of a majority to other disks, and starts it while the rest are down.
    fn move_directories(&mut self) {
        let majority = &self.shuffled()[..=self.size / 2];
        self.on_all(Stop);
        for action in [Copy, PutBack, Start] {
            self.push(action, majority);
        }
        self.push(Write, &[]);
    }

    /// Puts back copies of all members, of which the latest has the shortest log.
    fn restore_with_lagging_member(&mut self) {
        let machines = self.shuffled();
        let (lagging, others) = machines.split_at(1);
        self.push(Lag, lagging);
        self.on_each(Copy, others);
        self.push(Write, &[]);
        self.push(CopyLagging, lagging);
        self.on_all(Kill);
        self.on_all(PutBack);
    }

    /// Forces a member by mistake, and restarts another one while that flag is still set.
    fn supervised_force(&mut self) {
        let machines = self.shuffled();
        self.push(Supervise, &machines[..1]);
        self.push(Force, &machines[..1]);
        self.push(Write, &[]);
        self.push(Stop, &machines[self.size - 1..]);
        if self.random.random_bool(0.5) {
            self.push(Kill, &machines[..1]);
        }
        self.push(Wait, &[]);
    }

    /// Creates an unrelated cluster, or forces a copy during an outage and may let it grow.
    fn second_deployment(&mut self) {
        let machines = Vec::from_iter(CLONE..CLONE + self.choose(&[1, 2, 2, 3]));
        if self.has_second || self.random.random_bool(0.7) {
            self.outage();
            self.on_one(ForceElsewhere);
            self.on_each(Add, &machines[1..]);
        } else {
            self.push(Bootstrap, &machines);
        }
        self.push(Write, &[]);
    }

    /// Returns all members, or only some, to a backup.
    fn roll_back(&mut self, action: Action) {
        self.push(Write, &[]);
        self.outage();
        if self.random.random_bool(0.5) { self.on_all(action) } else { self.on_some(action) }
    }

    /// Ends the members one by one, so that their logs may differ. Sometimes it leaves a few
    /// running.
    fn outage(&mut self) {
        let action = self.choose(&[Stop, Kill]);
        let running = self.choose(&[0, 0, 0, 0, 1, 2]);
        for (ended, machine) in (1..).zip(self.shuffled().into_iter().skip(running)) {
            self.push(action, &[machine]);
            if 2 * ended < self.size {
                self.maybe_write();
            }
        }
    }

    fn grow(&mut self) {
        if self.size < CLONE {
            self.push(Add, &[self.size]);
            self.size += 1;
        }
    }

    fn maybe_write(&mut self) {
        if self.random.random_bool(0.4) {
            self.push(Write, &[]);
        }
    }

    fn on_one(&mut self, action: Action) {
        let machines = self.shuffled();
        self.push(action, &machines[..1]);
    }

    fn on_some(&mut self, action: Action) {
        let machines = self.shuffled();
        let count = self.choose(&[1, 1, 1, 2, 2, 3]).min(self.size);
        self.push(action, &machines[..count]);
    }

    fn on_all(&mut self, action: Action) {
        let machines = self.shuffled();
        self.push(action, &machines);
    }

    fn on_each(&mut self, action: Action, machines: &[usize]) {
        if !machines.is_empty() {
            self.push(action, machines);
        }
    }

    fn push(&mut self, action: Action, machines: &[usize]) {
        self.has_second |= action == ForceElsewhere || machines.contains(&CLONE);
        self.steps.push(Step { action, machines: machines.to_vec() });
    }

    fn shuffled(&mut self) -> Vec<usize> {
        let mut machines = Vec::from_iter(0..self.size);
        machines.shuffle(&mut self.random);
        machines
    }

    fn choose<T: Clone>(&mut self, options: &[T]) -> T {
        options.choose(&mut self.random).expect("there is an option").clone()
    }
}

impl Display for Step {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.action.to_possible_value().expect("each action has a name").get_name())?;
        self.machines.iter().try_for_each(|machine| write!(out, " {machine}"))
    }
}

impl Display for Plan {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&Vec::from_iter(self.0.iter().map(Step::to_string)).join(", "))
    }
}

impl FromStr for Plan {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let steps = text.split(',').map(|step| {
            let mut words = step.split_whitespace();
            let action = Action::from_str(words.next().context("a step is empty")?, false)
                .map_err(Error::msg)?;
            let machines: Vec<usize> = words.map(str::parse).collect::<Result<_, _>>()?;
            ensure!(
                machines.iter().all(|machine| *machine < MACHINES),
                "{step:?} names an unknown machine"
            );
            Ok(Step { action, machines })
        });
        steps.collect::<Result<_>>().map(Self)
    }
}
