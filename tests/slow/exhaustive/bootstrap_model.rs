//! An exhaustive model check of how many of the initial members must meet before they may bootstrap
//! a cluster.
//!
//! This models the rule, not the code. It is as favourable to a majority as possible: a bootstrap
//! is one atomic, durable step of all its members, so no better protocol could avoid a
//! counterexample. Any group of members may meet without the others, because a member that is cut
//! off looks like one that has not started. A wiped member starts again with the same flags, which
//! launchers never change.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The cluster whose data each member stores. Clusters are numbered in the order of their
/// bootstrap.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct State {
    stored: Vec<Option<usize>>,
    clusters: usize,
    wipes_left: usize,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Step {
    Bootstrap(Vec<usize>),
    Join { member: usize, cluster: usize },
    Wipe(usize),
}

impl State {
    fn existing_clusters(&self) -> BTreeSet<usize> {
        self.stored.iter().flatten().copied().collect()
    }

    /// Returns every step that is possible if a bootstrap needs `quorum` members without data.
    fn steps(&self, quorum: usize) -> Vec<Step> {
        let (empty, full): (Vec<_>, Vec<_>) =
            (0..self.stored.len()).partition(|member| self.stored[*member].is_none());
        let group = |mask: usize| {
            Vec::from_iter((0..empty.len()).filter(|at| mask >> at & 1 == 1).map(|at| empty[at]))
        };
        let groups = (0..1 << empty.len()).map(group).filter(|group| group.len() >= quorum);
        let mut steps = Vec::from_iter(groups.map(Step::Bootstrap));
        for cluster in self.existing_clusters() {
            steps.extend(empty.iter().map(|&member| Step::Join { member, cluster }));
        }
        if self.wipes_left > 0 {
            steps.extend(full.into_iter().map(Step::Wipe));
        }
        steps
    }

    fn after(&self, step: &Step) -> Self {
        let mut next = self.clone();
        match step {
            Step::Bootstrap(group) => {
                for member in group.iter() {
                    next.stored[*member] = Some(self.clusters);
                }
                next.clusters += 1;
            }
            Step::Join { member, cluster } => next.stored[*member] = Some(*cluster),
            Step::Wipe(member) => {
                next.stored[*member] = None;
                next.wipes_left -= 1;
            }
        }
        next
    }
}

/// Searches all reachable states, and returns a shortest way to two clusters that exist at the same
/// time.
fn two_clusters(members: usize, quorum: usize, wipes: usize) -> Option<Vec<Step>> {
    let start = State { stored: vec![None; members], clusters: 0, wipes_left: wipes };
    let mut paths = BTreeMap::from([(start.clone(), Vec::new())]);
    let mut queue = VecDeque::from([start]);
    while let Some(state) = queue.pop_front() {
        let path = paths[&state].clone();
        if state.existing_clusters().len() > 1 {
            return Some(path);
        }
        for step in state.steps(quorum) {
            paths.entry(state.after(&step)).or_insert_with_key(|next| {
                queue.push_back(next.clone());
                [path.clone(), vec![step]].concat()
            });
        }
    }
    None
}

#[test]
fn majority_forms_one_cluster_as_long_as_no_member_is_wiped() {
    for members in 2..=7 {
        assert_eq!(two_clusters(members, members / 2 + 1, 0), None);
        assert!(two_clusters(members, members / 2, 0).is_some(), "less than a majority is unsafe");
    }
}

#[test]
fn majority_forms_two_clusters_after_one_wipe() {
    use Step::{Bootstrap, Wipe};
    assert_eq!(
        two_clusters(3, 2, 1),
        Some(vec![Bootstrap(vec![0, 1]), Wipe(0), Bootstrap(vec![0, 2])])
    );
    // Here the first cluster keeps two of its three voters, so both clusters accept writes.
    assert_eq!(
        two_clusters(5, 3, 1),
        Some(vec![Bootstrap(vec![0, 1, 2]), Wipe(0), Bootstrap(vec![0, 3, 4])])
    );
}

#[test]
fn only_waiting_for_all_members_withstands_repeated_wipes() {
    for members in 3..=7 {
        assert_eq!(two_clusters(members, members, 2 * members), None);
        assert!(two_clusters(members, members - 1, 2 * members).is_some());
    }
}
