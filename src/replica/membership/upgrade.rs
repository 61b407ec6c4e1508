//! How the leader raises the level of its cluster after an upgrade (see `wire/level.rs`).
//!
//! Once a level is raised no program of an earlier release can take part any more. So every member must first have run a new
//! one for a while without a break: time to find out that it is a bad one, and to go back.

use super::next_step::{Facts, Step, with_row};
use crate::time::Duration;
use crate::types::{NodeId, nodes_in_words};
use crate::wire::cluster_version::{Levels, Release};
use crate::wire::entry::{Configuration, Member, MemberRow};

/// The program that a linked member runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Program {
    pub(super) levels: Levels,
    /// How long the member has been linked without a break.
    pub(super) runs_for: Duration,
}

/// What the leader knows of this besides the members' programs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Upgrade {
    /// Its own program.
    pub(super) own: Program,
    /// The next level of the cluster, if its own program knows one.
    pub(super) next: Option<u32>,
    /// How long all must have run a program that knows it.
    pub(super) after: Duration,
}

impl Facts {
    fn program(&self, member: Member) -> Option<Program> {
        match member == self.own {
            true => Some(self.upgrade.own),
            false => self.members.get(&member)?.program,
        }
    }

    /// The highest level that a member supports, as it says itself or, if it is silent, as it did last.
    fn highest(&self, row: &MemberRow) -> u32 {
        let program = row.member().and_then(|member| self.program(member));
        program.map_or(row.level, |program| program.levels.highest)
    }
}

/// The configuration says what each member's program supports.
pub(super) fn level_is_noted(now: &Configuration, facts: &Facts) -> Option<Step> {
    let changed = now.rows().iter().find(|row| facts.highest(row) != row.level)?;
    with_row(now, changed.id, |row| row.level = facts.highest(changed)).map(Step::Change)
}

/// The cluster goes on to the next level when all who have come know it for long enough.
pub(super) fn level_is_raised(now: &Configuration, facts: &Facts) -> Option<Step> {
    let next = facts.upgrade.next?;
    let is_tried =
        |program: Program| program.levels.check(next).is_ok() && program.runs_for >= facts.upgrade.after;
    let all_have = now.members().all(|member| facts.program(member).is_some_and(is_tried));
    let mut raised = now.clone();
    raised.level = next;
    all_have.then_some(Step::Change(raised))
}

/// At which level the cluster is, and what the next one waits for: for people.
pub(super) fn describe_level(now: &Configuration, facts: &Facts) -> String {
    let come = || now.rows().iter().filter(|row| row.directory.is_some());
    let level = Release(now.level);
    let Some(next) = come().map(|row| facts.highest(row)).filter(|highest| *highest > now.level).min() else {
        return format!("Cluster level {level}");
    };
    let names = |rows: Vec<&MemberRow>| {
        let ids: Vec<NodeId> = rows.iter().map(|row| row.id).collect();
        nodes_in_words(&ids)
    };
    let next_name = Release(next);
    let old: Vec<&MemberRow> = come().filter(|row| facts.highest(row) < next).collect();
    if !old.is_empty() {
        let old = names(old);
        return format!(
            "Cluster level {level}; for {next_name}, install kvstore {next_name} or later on {old}"
        );
    }
    let program = |row: &MemberRow| facts.program(row.member()?);
    let silent: Vec<&MemberRow> = come().filter(|row| program(row).is_none()).collect();
    if !silent.is_empty() {
        return format!("Cluster level {level}; {next_name} waits for {}", names(silent));
    }
    let shortest = come().filter_map(program).map(|program| program.runs_for).min().unwrap_or_default();
    let left = facts.upgrade.after.saturating_sub(shortest).as_secs();
    let left = if left < 120 { format!("{left} s") } else { format!("{} min", left / 60) };
    format!("Cluster level {level}; {next_name} follows in {left}, and until then each node can go back")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::replica::membership::next_step::{Fact, next_step};
    use crate::types::{ClusterId, Incarnation, NodeId};
    use crate::wire::entry::MemberRole;

    const OLD: Levels = Levels { lowest: 1, highest: 1 };
    const NEW: Levels = Levels { lowest: 1, highest: 2 };
    const AFTER: Duration = Duration::from_secs(600);

    fn member(id: u64) -> Member {
        Member { id: NodeId(id), incarnation: Incarnation(id) }
    }

    fn cluster(voters: u64) -> Configuration {
        let voters = (1..=voters).map(|id| (member(id), String::new()));
        Configuration::founding(ClusterId(1), 1, voters).unwrap()
    }

    /// Node 1 leads; each node's program and how many seconds it runs, or none if it is silent.
    fn facts(programs: &[Option<(Levels, u64)>]) -> Facts {
        let program =
            |&(levels, secs): &(Levels, u64)| Program { levels, runs_for: Duration::from_secs(secs) };
        let own = program(programs[0].as_ref().expect("the leader runs"));
        let next = (own.levels == NEW).then_some(2);
        let fact = |(id, it): (u64, &Option<_>)| {
            let fact = Fact { answers: it.is_some(), program: it.as_ref().map(program), ..Fact::default() };
            (member(id), fact)
        };
        let members = (2..).zip(&programs[1..]).map(fact).collect();
        let (own_address, knocks) = (None, BTreeMap::new());
        let upgrade = Upgrade { own, next, after: AFTER };
        Facts { own: member(1), own_address, members, knocks, upgrade }
    }

    /// The cluster's level and the members', after all steps that can be taken.
    fn levels_after(mut now: Configuration, programs: &[Option<(Levels, u64)>]) -> (u32, Vec<u32>) {
        let mut known = facts(programs);
        while let Some(step) = next_step(&now, &known) {
            let Step::Change(next) = step else { panic!("{step:?}") };
            now = next;
            known.upgrade.next = known.upgrade.next.filter(|next| *next > now.level);
        }
        (now.level, now.rows().iter().map(|row| row.level).collect())
    }

    #[test]
    fn level_is_raised_once_all_have_run_the_new_program_for_long_enough() {
        let tried = Some((NEW, 600));
        assert_eq!(levels_after(cluster(3), &[tried; 3]), (2, vec![2, 2, 2]));
        let one_is_not = [Some((NEW, 599)), Some((OLD, 9999)), None];
        let noted = [vec![2, 2, 2], vec![2, 2, 1], vec![2, 2, 1]];
        for (other, noted) in one_is_not.into_iter().zip(noted) {
            assert_eq!(levels_after(cluster(3), &[tried, tried, other]), (1, noted), "{other:?}");
        }
        assert_eq!(
            levels_after(cluster(3), &[Some((NEW, 1)), tried, tried]).0,
            1,
            "the leader has just begun"
        );
        assert_eq!(levels_after(cluster(3), &[Some((OLD, 9999)), tried, tried]), (1, vec![1, 2, 2]));
    }

    #[test]
    fn node_that_is_only_invited_holds_up_no_level_and_one_that_has_gone_back_does() {
        let invited = MemberRow {
            id: NodeId(4),
            directory: None,
            role: MemberRole::Joining,
            ..cluster(1).rows()[0].clone()
        };
        let rows = cluster(3).rows().iter().cloned().chain([invited]).collect();
        let four = Configuration::new(ClusterId(1), 1, rows).unwrap();
        assert_eq!(levels_after(four, &[Some((NEW, 600)); 3]).0, 2);

        let known_as_new = with_row(&cluster(2), NodeId(2), |row| row.level = 2).unwrap();
        assert_eq!(levels_after(known_as_new, &[Some((NEW, 600)), Some((OLD, 600))]), (1, vec![2, 1]));
    }

    #[test]
    fn people_are_told_who_is_missing_for_the_next_level() {
        let told = |programs: &[_]| describe_level(&cluster(3), &facts(programs));
        let (old, new) = (Some((OLD, 600)), Some((NEW, 240)));
        assert_eq!(told(&[old; 3]), "Cluster level 0.1");
        assert_eq!(
            told(&[old, new, old]),
            "Cluster level 0.1; for 0.2, install kvstore 0.2 or later on nodes 1 and 3"
        );
        assert_eq!(
            told(&[new, new, None]),
            "Cluster level 0.1; for 0.2, install kvstore 0.2 or later on node 3"
        );
        assert_eq!(
            told(&[new; 3]),
            "Cluster level 0.1; 0.2 follows in 6 min, and until then each node can go back"
        );
        let known_as_new = with_row(&cluster(3), NodeId(3), |row| row.level = 2).unwrap();
        assert_eq!(
            describe_level(&known_as_new, &facts(&[new, new, None])),
            "Cluster level 0.1; 0.2 waits for node 3"
        );
    }
}
