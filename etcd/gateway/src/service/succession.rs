//! Decides whether the gateway may leave its cluster for another one, such as `kvstore restore`
//! creates.
//!
//! Two mistakes must be avoided. If the old cluster is only cut off, it still serves other
//! gateways, and each lock could get two holders. If the new cluster is empty or unrelated, callers
//! would act on data that is not theirs. So the gateway needs evidence against both, and otherwise
//! logs what the operator can do.

use std::collections::{BTreeMap, VecDeque};

use kvstore_client::nonblocking::{Absence, Instant};
use kvstore_client::unstable::dispatcher::{Dispatcher, REPLACEMENT_DELAY};
use kvstore_client::{Error, Revision};
use kvstore_core::types::ClusterId;
use kvstore_process::{RateLimitedLog, warning};

/// The most other clusters that the gateway remembers. At the limit, it forgets the one that it saw
/// first.
const MAX_OTHERS: usize = 64;

/// A cluster that replaces the gateway's, and the address of one of its nodes.
pub(super) type Successor = (ClusterId, String);

/// The reason why the gateway does not serve another cluster that responds.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
enum Obstacle {
    #[error(
        "the cluster at {0} is not known to be restored from this one. If it has your data, as \
         after forcing a new cluster, restart this gateway and its clients. Restore a backup there \
         only if it does not, because that loses all writes since the backup"
    )]
    Unrelated(String),
    #[error(
        "the cluster at {0} is not past revision {1}, which clients have seen. Restore again with \
         a higher revision, or restart this gateway and its clients"
    )]
    Behind(String, Revision),
    #[error(
        "{0} and {1} were restored separately, and are different clusters. Keep one, and add the \
         other nodes to it with empty data directories"
    )]
    Ambiguous(String, String),
    #[error(
        "{0} has a restored cluster, but the old one may still be running at {1}. Start those \
         machines without their old data, or make sure that they stay off and restart this gateway"
    )]
    OldMajority(String, String),
    #[error(
        "{0} has a restored cluster, but a node of the old one still responds. Stop all old nodes \
         to use the restored cluster, or start a majority of them to keep the old one"
    )]
    Survivor(String),
    #[error(
        "the restored cluster at {0} ran while the old one still served, so it may be a drill or a \
         mistake. Start the old nodes again, or stop them all and restart this gateway"
    )]
    Concurrent(String),
    #[error(
        "the endpoints {0} and {1} are in different clusters. Stop one of those, and restart this \
         gateway"
    )]
    Conflict(String, String),
}

/// What the gateway has observed of other clusters.
#[derive(Default)]
pub(super) struct Succession {
    /// The time of the previous check. Only dials after it count as evidence, so that results from
    /// before a pause of this process are not used.
    checked_at: Instant,
    /// The cluster that every check since the given time has accepted as the successor.
    candidate: Option<(ClusterId, Instant)>,
    /// Logs each [`Obstacle`].
    advice: RateLimitedLog,
    /// The other clusters that have ever responded, newest first.
    others: VecDeque<ClusterId>,
    /// The value of `others` when the old cluster last served. These clusters lack its later
    /// writes, even if they were not running at that time.
    concurrent: VecDeque<ClusterId>,
}

impl Succession {
    /// Resets the evidence for switching clusters, because a probe has shown that the current
    /// cluster is available.
    pub(super) fn on_available(&mut self, dispatcher: &Dispatcher) {
        self.note_others(dispatcher);
        self.concurrent.clone_from(&self.others);
        self.checked_at = Instant::ZERO;
        self.candidate = None;
        self.advice = RateLimitedLog::default();
    }

    fn note_others(&mut self, dispatcher: &Dispatcher) {
        let absences = dispatcher.absences(Instant::ZERO);
        for cluster in absences.into_values().filter_map(Absence::other_cluster) {
            if !self.others.contains(&cluster) {
                log::warn!(
                    "a node of another cluster, {cluster}, responds at an address of this \
                     gateway's cluster"
                );
                self.others.push_front(cluster);
                self.others.truncate(MAX_OTHERS);
            }
        }
    }

    /// Returns the cluster to serve, once every check has accepted it for [`REPLACEMENT_DELAY`].
    /// Call this after each failed probe, with its `error`, the addresses of the old cluster's
    /// `voters`, and the highest revision `seen`.
    pub(super) fn check(
        &mut self,
        now: Instant,
        error: &Error,
        dispatcher: &Dispatcher,
        voters: &[String],
        seen: Revision,
    ) -> Option<Successor> {
        self.note_others(dispatcher);
        let absences = dispatcher.absences(std::mem::replace(&mut self.checked_at, now));
        let previous = self.candidate.take();
        let verdict = match error {
            // A `Driver` never recovers from this error, so the operator must restart the gateway.
            Error::DifferentClusters { addresses: [first, second], .. } => {
                Err(Obstacle::Conflict(first.clone(), second.clone()))
            }
            _ => judge(dispatcher.cluster_and_address()?.0, seen, voters, &absences)?,
        };
        let obstacle = match verdict {
            Err(obstacle) => obstacle,
            Ok((id, address)) if self.concurrent.contains(&id) => Obstacle::Concurrent(address),
            Ok((_, address)) if dispatcher.is_connected() => Obstacle::Survivor(address),
            Ok((id, address)) => {
                let since = previous.filter(|(it, _)| *it == id).map_or(now, |(_, since)| since);
                self.candidate = Some((id, since));
                return (now.since(since) >= REPLACEMENT_DELAY).then_some((id, address));
            }
        };
        self.advice.warn(now, warning!("not switching clusters: {obstacle}"));
        None
    }
}

/// Returns the cluster that may replace `old`, or why none may. Returns `None` if no other cluster
/// responds.
fn judge(
    old: ClusterId,
    seen: Revision,
    voters: &[String],
    absences: &BTreeMap<&str, Absence>,
) -> Option<Result<Successor, Obstacle>> {
    let mut others = absences.iter().filter_map(|(address, absence)| match *absence {
        Absence::OtherCluster(id, revision) => {
            Some((id.may_be_restored_from(old), revision, id, (*address).to_owned()))
        }
        Absence::Vacant => None,
    });
    // A node that is still joining the restored cluster reports a low revision, so use the node of
    // a restored cluster with the highest revision.
    let (is_restored, revision, cluster, address) = others.clone().max()?;
    let may_run: Vec<_> =
        voters.iter().map(String::as_str).filter(|voter| !absences.contains_key(voter)).collect();
    Some(if !is_restored {
        Err(Obstacle::Unrelated(address))
    } else if revision <= seen {
        Err(Obstacle::Behind(address, seen))
    } else if let Some((.., rival)) =
        others.find(|(is_restored, _, id, _)| *is_restored && *id != cluster)
    {
        Err(Obstacle::Ambiguous(address, rival))
    } else if 2 * may_run.len() > voters.len() {
        Err(Obstacle::OldMajority(address, may_run.join(", ")))
    } else {
        Ok((cluster, address))
    })
}

#[cfg(test)]
mod tests {
    use super::Absence::Vacant;
    use super::*;

    #[test]
    fn only_one_restored_cluster_that_is_ahead_replaces_a_cluster_without_a_majority() {
        let old = ClusterId(7);
        let seen = Revision(50);
        let voters = ["a", "b", "c"].map(str::to_owned);
        let new = old.restored(2 << 64);
        let rival = old.restored(1 << 64);
        let imported = ClusterId(0).restored(u128::MAX);
        let unrelated = ClusterId(8);
        let at = |cluster, revision| Absence::OtherCluster(cluster, Revision(revision));
        let verdict =
            |found: &[(&str, Absence)]| judge(old, seen, &voters, &found.iter().copied().collect());
        let a = || "a".to_owned();
        let cases = [
            ([("a", at(new, 51)), ("b", Vacant)], Ok((new, a()))),
            ([("a", at(new, 51)), ("b", at(new, 1))], Ok((new, a()))),
            ([("a", at(new, 51)), ("b", at(unrelated, 99))], Ok((new, a()))),
            ([("a", at(imported, 51)), ("b", Vacant)], Ok((imported, a()))),
            ([("a", at(unrelated, 51)), ("b", Vacant)], Err(Obstacle::Unrelated(a()))),
            ([("a", at(new, 50)), ("b", Vacant)], Err(Obstacle::Behind(a(), seen))),
            ([("a", at(new, 51)), ("b", at(rival, 51))], Err(Obstacle::Ambiguous(a(), "b".into()))),
            (
                [("a", at(new, 51)), ("learner", Vacant)],
                Err(Obstacle::OldMajority(a(), "b, c".into())),
            ),
        ];
        for (found, expected) in cases {
            assert_eq!(verdict(&found), Some(expected), "{found:?}");
        }
        assert_eq!(verdict(&[("a", Vacant), ("b", Vacant), ("c", Vacant)]), None);
    }
}
