//! How the leader raises the cluster version after a rolling upgrade.
//!
//! Once the version is raised, older releases can no longer take part. So every member must first
//! run the new release without interruption for a while, which gives the operator time to notice a
//! problem and roll back.

use kvstore_wire::cluster_version::Release;
use kvstore_wire::entry::{Configuration, Member, MemberRecord};

use super::facts::{ClusterFacts, Program, ids_of, with_record};

impl ClusterFacts {
    fn program(&self, member: Member) -> Option<Program> {
        if member == self.local {
            Some(self.upgrade.local)
        } else {
            self.members.get(&member)?.program
        }
    }

    /// Returns the highest cluster version that a member supports. For a disconnected member, uses
    /// the version recorded in the configuration.
    fn highest(&self, record: &MemberRecord) -> u32 {
        let program = record.member().and_then(|member| self.program(member));
        program.map_or(record.cluster_version, |program| program.versions.highest)
    }
}

/// Returns a step that records a member's highest supported version in the configuration, if it has
/// changed.
pub(super) fn note_versions(now: &Configuration, facts: &ClusterFacts) -> Option<Configuration> {
    let changed =
        now.records().iter().find(|record| facts.highest(record) != record.cluster_version)?;
    with_record(now, changed.id, |record| record.cluster_version = facts.highest(changed))
}

/// Returns a step that raises the cluster version, once every member that has joined has supported
/// the next version for long enough.
pub(super) fn raise_cluster_version(
    now: &Configuration,
    facts: &ClusterFacts,
) -> Option<Configuration> {
    let next = facts.upgrade.next?;
    let is_tried = |program: Program| {
        program.versions.check(next).is_ok() && program.runs_for >= facts.upgrade.after
    };
    let all_have = now.members().all(|member| facts.program(member).is_some_and(is_tried));
    let mut raised = now.clone();
    raised.cluster_version = next;
    all_have.then_some(raised)
}

/// Describes the cluster version for `member list`, and what the next upgrade is waiting for.
pub(super) fn describe_cluster_version(now: &Configuration, facts: &ClusterFacts) -> String {
    let come = || now.records().iter().filter(|record| record.directory.is_some());
    let cluster_version = Release(now.cluster_version);
    let Some(next) = come()
        .map(|record| facts.highest(record))
        .filter(|highest| *highest > now.cluster_version)
        .min()
    else {
        return format!("Cluster version {cluster_version}");
    };
    let next_name = Release(next);
    let old = ids_of(come().filter(|record| facts.highest(record) < next));
    if !old.is_empty() {
        let old = facts.names.nodes_in_words(&old);
        return format!(
            "Cluster version {cluster_version}; to upgrade to {next_name}, install kvstore \
             {next_name} or later on {old}"
        );
    }
    let program = |record: &MemberRecord| facts.program(record.member()?);
    let unresponsive = ids_of(come().filter(|record| program(record).is_none()));
    if !unresponsive.is_empty() {
        return format!(
            "Cluster version {cluster_version}; the upgrade to {next_name} is waiting for {}",
            facts.names.nodes_in_words(&unresponsive)
        );
    }
    let shortest =
        come().filter_map(program).map(|program| program.runs_for).min().unwrap_or_default();
    let left = facts.upgrade.after.saturating_sub(shortest).as_secs();
    let left = if left < 120 { format!("{left} s") } else { format!("{} min", left / 60) };
    format!(
        "Cluster version {cluster_version}; upgrading to {next_name} in {left}. Until then, any \
         node can be rolled back"
    )
}

#[cfg(test)]
mod tests {
    use litemap::LiteMap;

    use kvstore_core::time::Duration;
    use kvstore_core::types::{ClusterId, Incarnation, NodeId};
    use kvstore_wire::cluster_version::VersionRange;
    use kvstore_wire::entry::MemberRole;

    use super::*;
    use crate::replica::membership::facts::{MemberFacts, Upgrade};
    use crate::replica::membership::next_step::{MembershipStep, next_step};

    const OLD: VersionRange = VersionRange { lowest: 1, highest: 1 };
    const NEW: VersionRange = VersionRange { lowest: 1, highest: 2 };
    const AFTER: Duration = Duration::from_secs(600);

    fn member(id: u64) -> Member {
        Member { id: NodeId(id), incarnation: Incarnation(id) }
    }

    fn cluster(voters: u64) -> Configuration {
        let voters = (1..=voters).map(|id| (member(id), String::new()));
        Configuration::bootstrap(ClusterId(1), 1, voters).unwrap()
    }

    /// Returns the view of leader 1. Each element gives a node's supported versions and uptime in
    /// seconds, or `None` if it is unresponsive.
    fn facts(programs: &[Option<(VersionRange, u64)>]) -> ClusterFacts {
        let program = |&(versions, secs): &(VersionRange, u64)| Program {
            versions,
            runs_for: Duration::from_secs(secs),
        };
        let local = program(programs[0].as_ref().expect("the leader is running"));
        let next = (local.versions == NEW).then_some(2);
        let fact = |(id, it): (u64, &Option<_>)| {
            let fact = MemberFacts {
                is_responsive: it.is_some(),
                program: it.as_ref().map(program),
                ..MemberFacts::default()
            };
            (member(id), fact)
        };
        let members = (2..).zip(&programs[1..]).map(fact).collect();
        let local_address = None;
        let join_requests = LiteMap::new();
        let upgrade = Upgrade { local, next, after: AFTER };
        ClusterFacts {
            local: member(1),
            local_address,
            members,
            too_small: LiteMap::new(),
            join_requests,
            needs_addresses: false,
            join_advice: None,
            upgrade,
            names: Default::default(),
        }
    }

    /// Takes all possible steps, and returns the cluster version and each member's recorded
    /// version.
    fn versions_after(
        mut now: Configuration,
        programs: &[Option<(VersionRange, u64)>],
    ) -> (u32, Vec<u32>) {
        let mut known = facts(programs);
        while let Some(step) = next_step(&now, &known) {
            let MembershipStep::Change(next) = step else { panic!("{step:?}") };
            now = next;
            known.upgrade.next = known.upgrade.next.filter(|next| *next > now.cluster_version);
        }
        (now.cluster_version, now.records().iter().map(|record| record.cluster_version).collect())
    }

    /// Promise: Rolling upgrades.
    #[test]
    fn cluster_version_is_raised_once_all_members_ran_the_new_release_long_enough() {
        let tried = Some((NEW, 600));
        assert_eq!(versions_after(cluster(3), &[tried; 3]), (2, vec![2, 2, 2]));
        let one_is_not = [Some((NEW, 599)), Some((OLD, 9999)), None];
        let noted = [vec![2, 2, 2], vec![2, 2, 1], vec![2, 2, 1]];
        for (other, noted) in one_is_not.into_iter().zip(noted) {
            assert_eq!(versions_after(cluster(3), &[tried, tried, other]), (1, noted), "{other:?}");
        }
        assert_eq!(
            versions_after(cluster(3), &[Some((NEW, 1)), tried, tried]).0,
            1,
            "the leader has only just started"
        );
        assert_eq!(
            versions_after(cluster(3), &[Some((OLD, 9999)), tried, tried]),
            (1, vec![1, 2, 2])
        );
    }

    #[test]
    fn rolled_back_node_blocks_the_upgrade_but_an_invited_node_does_not() {
        let invited = MemberRecord {
            id: NodeId(4),
            directory: None,
            role: MemberRole::Joining,
            ..cluster(1).records()[0].clone()
        };
        let records = cluster(3).records().iter().cloned().chain([invited]).collect();
        let four = Configuration::new(ClusterId(1), 1, records).unwrap();
        assert_eq!(versions_after(four, &[Some((NEW, 600)); 3]).0, 2);

        let known_as_new =
            with_record(&cluster(2), NodeId(2), |record| record.cluster_version = 2).unwrap();
        assert_eq!(
            versions_after(known_as_new, &[Some((NEW, 600)), Some((OLD, 600))]),
            (1, vec![2, 1])
        );
    }

    #[test]
    fn upgrade_status_names_the_nodes_it_is_waiting_for() {
        let reported = |programs: &[_]| describe_cluster_version(&cluster(3), &facts(programs));
        let old = Some((OLD, 600));
        let new = Some((NEW, 240));
        assert_eq!(reported(&[old; 3]), "Cluster version 0.1");
        assert_eq!(
            reported(&[old, new, old]),
            "Cluster version 0.1; to upgrade to 0.2, install kvstore 0.2 or later on nodes 1 and 3"
        );
        assert_eq!(
            reported(&[new, new, None]),
            "Cluster version 0.1; to upgrade to 0.2, install kvstore 0.2 or later on node 3"
        );
        assert_eq!(
            reported(&[new; 3]),
            "Cluster version 0.1; upgrading to 0.2 in 6 min. Until then, any node can be rolled \
             back"
        );
        let known_as_new =
            with_record(&cluster(3), NodeId(3), |record| record.cluster_version = 2).unwrap();
        assert_eq!(
            describe_cluster_version(&known_as_new, &facts(&[new, new, None])),
            "Cluster version 0.1; the upgrade to 0.2 is waiting for node 3"
        );
    }
}
