//! Checks [`decide`](crate::start::rules::decide) in every state that a cluster of one to three
//! members can reach with a limited number of operations.
//!
//! | module | responsibility |
//! |---|---|
//! | `world` | the state, and the operator |
//! | `raft` | elections, replication and changes of members |
//! | `member` | the calls of the real `decide`, and the effect of each decision |
//! | `outsiders` | scripts, unrelated clusters and clones |
//! | this one | the steps, the properties and the scenarios |
//!
//! `MODEL_DEPTH=N` allows N more operations in each run.
//!
//! # Which writes must survive
//!
//! A cluster must resume with every acknowledged write that a responding voter has. A member that
//! has been renewed but not yet promoted is no voter. A write no longer counts as acknowledged in
//! these cases:
//!
//! - The operator has overwritten the last directory that had it.
//! - A member was forced without it, or the cluster has resumed while no voter had it.
//! - A leader was elected without it. That is itself a violation, unless a member was wiped or
//!   forced, or a rollback could go unnoticed (`World::may_fork`). That leader acknowledges other
//!   writes, and no rule can keep both histories. If the cluster resumes later, it may therefore
//!   also choose a log with the earlier history.
//!
//! # What the model leaves out
//!
//! - A survey and the action that follows it are one step, so no report is outdated.
//! - Every member asks all others, as if each had already dialled it.
//! - Rollbacks show only in the log's length, because there are no boot numbers.
//! - There are no damaged files, no files of etcd, and no `etcdctl member` commands.
//! - The effects of the decisions are written again in `member`. Only the tests on real processes
//!   check that the program has the same ones, for example that it stores the flag's outcome.

mod member;
mod outsiders;
mod raft;
mod world;

use std::env;

use stateright::{Checker, Expectation, HasDiscoveries, Model, Property};

use self::outsiders::{OUTSIDERS, Outsider, ROLES, Role};
use self::world::Operation::{self, *};
use self::world::{End, MAX_SIZE, Machine, Process, World};

/// The runs that one test explores.
#[derive(Clone)]
struct Scenario {
    /// While the cluster is down, the operator applies one of these, or none, to each member.
    during_outage: &'static [Operation],
    /// Afterwards, the operator applies these at any time and to any member.
    later: &'static [Operation],
    /// How many of the `later` operations a run may have.
    budget: u8,
    has_outsiders: bool,
    /// The situations that some run must reach, so that the properties cannot hold vacuously.
    examples: Vec<Property<Self>>,
}

/// A step of the model. Except in `Begin`, the number is the position of a member.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    /// Creates a stopped cluster of this size, and applies one operation or none to each member.
    Begin(usize, [Option<Operation>; MAX_SIZE]),
    Operate(Operation, usize),
    Reconnect(usize),
    RunNode(usize),
    ApplyRules(usize),
    Meet(usize, Outsider, Role),
    Rest,
}

impl Scenario {
    /// Returns an [`Action::Begin`] for each size and each combination of operations.
    fn beginnings(&self) -> Vec<Action> {
        let (mut outages, mut actions) = (vec![[None; MAX_SIZE]], Vec::new());
        for at in 0..MAX_SIZE {
            for mut outage in outages.clone() {
                for operation in self.during_outage {
                    outage[at] = Some(*operation);
                    outages.push(outage);
                }
            }
            actions.extend(outages.iter().map(|outage| Action::Begin(at + 1, *outage)));
        }
        actions
    }
}

impl Model for Scenario {
    type State = World;
    type Action = Action;

    /// Returns a world without members, so that a failing run shows its [`Action::Begin`].
    fn init_states(&self) -> Vec<World> {
        vec![World::default()]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        if world.size == 0 {
            return actions.extend(self.beginnings());
        }
        if world.end.is_some() {
            return;
        }
        actions.push(Action::Rest);
        for at in 0..world.size {
            actions.extend([Action::Reconnect(at), Action::RunNode(at), Action::ApplyRules(at)]);
            if world.budget > 0 {
                actions.extend(self.later.iter().map(|operation| Action::Operate(*operation, at)));
            }
            if self.has_outsiders {
                for outsider in OUTSIDERS {
                    actions.extend(ROLES.map(|role| Action::Meet(at, outsider, role)));
                }
            }
        }
    }

    fn next_state(&self, before: &World, action: Action) -> Option<World> {
        let mut world = *before;
        match action {
            Action::Begin(size, operations) => {
                world = World::new(size, self.budget);
                for (at, operation) in operations.into_iter().enumerate() {
                    if let Some(operation) = operation {
                        world.operate(operation, at)?;
                    }
                }
            }
            Action::Operate(operation, at) => {
                world.operate(operation, at)?;
                world.budget -= u8::from(world != *before);
            }
            Action::Reconnect(at) => world.machines[at].is_cut_off = false,
            Action::RunNode(at) => world.run_node(at),
            Action::ApplyRules(at) => _ = world.apply_rules(at),
            Action::Meet(at, outsider, role) => world.end = world.meet(at, outsider, role),
            Action::Rest => world.end = rest(before),
        }
        (world != *before).then(|| {
            world.depose_leaders();
            world
        })
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let always = Property::<Self>::always;
        let mut properties = vec![
            always("no outsider harms a member, except by rule 4", |_, world| {
                world.end != Some(End::OutsiderDidHarm)
            }),
            always("no member is suspended while it serves", |_, world| {
                world.end != Some(End::ServingMemberSuspended)
            }),
            always("one incident leaves one side", |_, world| one_incident_leaves_one_side(world)),
            always("two sides keep serving only with an alert", |_, world| {
                world.end != Some(End::Rest { has_alert: false }) || leaders(world) <= 1
            }),
            always("restored members serve again", |_, world| restored_members_serve(world)),
            always("a cluster resumes with all available writes", |_, world| {
                world.end != Some(End::ResumedWithoutWrite)
            }),
            always(
                "only a rollback, a wipe or a force elects a leader that lacks a write",
                |_, world| world.end != Some(End::ElectedWithoutWrite),
            ),
            always("the flag has only one outcome", |_, world| {
                world.end != Some(End::ForcedAfterOutcome)
            }),
            always("the flag never overrules a leader or a newer log", |_, world| {
                world.end != Some(End::ForcedDespiteObstacle)
            }),
            // An endless series of elections, suspensions or successors would exceed these limits.
            always("the members come to rest", |_, world| {
                world.write_count < 20 && !any(world, |machine| machine.draws > 20)
            }),
        ];
        properties.extend(self.examples.clone());
        properties
    }
}

/// Returns [`End::Rest`] if no member is cut off and no member's step changes `world`. A member may
/// be down only if it would exit again.
fn rest(world: &World) -> Option<End> {
    if any(world, |machine| machine.is_cut_off) {
        return None;
    }
    let mut next = *world;
    (0..world.size).for_each(|at| next.run_node(at));
    let mut has_alert = false;
    for at in 0..world.size {
        if next != *world {
            return None;
        }
        has_alert |= next.apply_rules(at);
        if next.machines[at].process == Process::Starting {
            next.apply_rules(at);
        }
    }
    (next == *world).then_some(End::Rest { has_alert })
}

fn is_at_rest(world: &World) -> bool {
    matches!(world.end, Some(End::Rest { .. }))
}

fn any(world: &World, condition: impl Fn(&Machine) -> bool) -> bool {
    world.machines[..world.size].iter().any(condition)
}

fn leaders(world: &World) -> usize {
    (0..world.size).filter(|at| world.is_leader(*at)).count()
}

fn has_yielded(machine: &Machine) -> bool {
    machine.store.yielded_to.is_some()
}

fn is_forced(machine: &Machine) -> bool {
    machine.store.forced_out_of.is_some()
}

fn is_wiped(machine: &Machine) -> bool {
    machine.store.key != machine.backup.key
}

/// If the only incident is that one member was forced or wiped, exactly one side serves in the end,
/// and a forced member is that side. But if one of two members is wiped, no majority is left.
fn one_incident_leaves_one_side(world: &World) -> bool {
    let (has_forced, has_wiped) = (any(world, is_forced), any(world, is_wiped));
    if !is_at_rest(world) || world.incidents > 1 || !(has_forced || has_wiped) {
        return true;
    }
    let has_majority = !has_wiped || world.size != 2;
    let is_winner = |machine: &Machine| {
        if has_forced { is_forced(machine) } else { world.size == 1 || !is_wiped(machine) }
    };
    leaders(world) == usize::from(has_majority)
        && !any(world, |machine| machine.process == Process::Leading && !is_winner(machine))
}

/// However many directories were restored, all members serve in the end. The exceptions
/// below need the operator.
fn restored_members_serve(world: &World) -> bool {
    let is_left_out =
        any(world, |machine| is_wiped(machine) || is_forced(machine) || has_yielded(machine));
    let runs_on_first_backup = world.size > 1 && world.machines[0].store.is_alone;
    if !is_at_rest(world) || is_left_out || runs_on_first_backup {
        return true;
    }
    // After an unnoticed rollback, a copy can have more data than the leader (rule 5).
    let is_ahead = |at: usize| {
        let writes = |other: usize| world.machines[other].store.writes();
        (0..world.size).any(|leader| {
            world.is_leader(leader) && world.may_fork && writes(at) & !writes(leader) != 0
        })
    };
    (0..world.size).all(|at| world.serves(at) || is_ahead(at))
}

/// Explores `scenario`, and panics with a run that violates a property.
fn check(mut scenario: Scenario) {
    if let Ok(extra) = env::var("MODEL_DEPTH") {
        scenario.budget += extra.parse::<u8>().expect("MODEL_DEPTH must be a number");
    }
    let checker = scenario.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    println!("explored {} states", checker.unique_state_count());
    for Property { name, expectation, .. } in checker.model().properties() {
        match (expectation, checker.discovery(name)) {
            (Expectation::Always, Some(path)) => {
                let machines = path.last_state().machines.map(|it| (it.process, it.store));
                panic!("{name:?} is false after {:?}, with {machines:?}", path.into_actions());
            }
            (Expectation::Sometimes, None) => panic!("no run reaches {name:?}"),
            _ => {}
        }
    }
}

#[test]
fn cluster_recovers_from_any_outage() {
    check(Scenario {
        during_outage: &[Restore, RestoreSetAside, RestoreFirstBackup, Wipe, SetFlag],
        later: &[Write, CutOff, BackUp, Stop, Restore, RestoreSetAside, Wipe, SetFlag],
        budget: 0,
        has_outsiders: false,
        examples: vec![
            Property::sometimes("a cluster resumes and serves", |_, world: &World| {
                world.size == 3 && world.clock > 0 && (0..3).all(|at| world.serves(at))
            }),
            Property::sometimes("a leader takes a copy in again", |_, world: &World| {
                is_at_rest(world) && world.clock == 0 && any(world, |it| it.store.has_joined)
            }),
            Property::sometimes("a late member yields by rule 5", |_, world: &World| {
                let is_late = |it: &Machine| has_yielded(it) && !is_wiped(it) && !it.store.is_alone;
                any(world, is_late) && !any(world, is_forced)
            }),
        ],
    });
}

#[test]
fn running_cluster_loses_no_write_to_restored_directories() {
    check(Scenario {
        during_outage: &[],
        later: &[Write, CutOff, BackUp, Stop, Restore, RestoreSetAside],
        budget: 2,
        has_outsiders: false,
        examples: vec![Property::sometimes("a rollback is noticed", |_, world: &World| {
            world.may_fork && world.incidents == 1 && any(world, |it| it.store.has_joined)
        })],
    });
}

#[test]
fn forced_or_wiped_member_leaves_one_side_serving() {
    check(Scenario {
        during_outage: &[SetFlag],
        later: &[CutOff, Stop, SetFlag, Wipe],
        budget: 1,
        has_outsiders: false,
        examples: vec![
            Property::sometimes("two members yield to a forced one", |_, world: &World| {
                let [first, others @ ..] = &world.machines;
                is_at_rest(world) && is_forced(first) && others.iter().all(has_yielded)
            }),
            Property::sometimes("a wiped member serves alone and yields", |_, world: &World| {
                is_at_rest(world) && any(world, |it| is_wiped(it) && has_yielded(it))
            }),
            Property::sometimes("a member restarts after a rejected flag", |_, world: &World| {
                let was_rejected = |it: &Machine| it.has_flag_outcome && !is_forced(it);
                any(world, |it| was_rejected(it) && it.process == Process::Down)
            }),
            Property::sometimes("two sides serve", |_, world: &World| {
                is_at_rest(world) && leaders(world) == 2
            }),
        ],
    });
}

#[test]
fn outsiders_stop_no_member() {
    check(Scenario {
        during_outage: &[RestoreSetAside],
        later: &[Stop, Wipe],
        budget: 1,
        has_outsiders: true,
        examples: vec![
            Property::sometimes("an outsider raises an alert", |_, world: &World| {
                world.end == Some(End::OutsiderRaisedAlert)
            }),
            Property::sometimes("an outsider stops a member by rule 4", |_, world: &World| {
                world.end == Some(End::OutsiderUsedRule4)
            }),
        ],
    });
}
