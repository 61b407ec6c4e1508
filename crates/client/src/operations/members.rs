//! Calls that list and change the members.
//!
//! A change works like a compare-and-set: the client reads the member list, and the leader applies
//! the change only if the list is still the same.

use std::slice;

use kvstore_core::time::Instant;
use kvstore_core::types::{Incarnation, NodeId};
use kvstore_core::wire::entry::{Goal, MemberRole};
use kvstore_protocol::client::{MemberChange, MemberList, RequestBody, ResponseBody};

use super::AsyncClient;
use crate::core::dispatcher::PAUSE_MAX;
use crate::core::{Error, Rejection, Reply, Result, UnknownReason};
use crate::driver::check::check_change;

impl AsyncClient {
    /// Returns the leader's view of the cluster's members.
    pub(crate) async fn members(&self) -> Result<Reply<MemberList>> {
        self.call(RequestBody::Members, part!(ResponseBody::Members(list) => list)).await
    }

    /// Retries `change` until it succeeds, is rejected, or the timeout expires.
    ///
    /// An earlier attempt may have been applied and its response lost. After such an attempt, a
    /// rejection is reported as an unknown outcome. A retry never affects a node that has replaced
    /// the original member in the meantime.
    pub(crate) async fn change_members(&self, change: &MemberChange) -> Result<Reply<String>> {
        check_change(change)?;
        let deadline = self.now() + self.timeout;
        let mut first = None;
        let mut last: Option<Error> = None;
        loop {
            let error = match self.try_change(change, &mut first, deadline).await {
                Ok(reply) => return Ok(reply),
                Err(error) => error,
            };
            let is_open = last.as_ref().is_some_and(|last| !last.is_definite());
            match error {
                Error::MembersMoved | Error::Unknown { .. } if self.now() < deadline => {
                    if !is_open {
                        last = Some(error);
                    }
                    // Usually the previous membership change is not committed yet. The leader sends
                    // no notification when it commits, so sleep briefly and retry.
                    self.sleep_until(self.now() + PAUSE_MAX).await;
                }
                Error::Rejected { reason: Rejection::Members, .. } if is_open => {
                    let reason = UnknownReason::LaterRejection(Box::new(error));
                    return Err(Error::Unknown { identity: None, reason, update: None });
                }
                Error::Rejected { reason: Rejection::Members, .. } => return Err(error),
                // Prefer the earlier error: this attempt may have failed only because time ran out.
                _ => return Err(last.unwrap_or(error)),
            }
        }
    }

    async fn try_change(
        &self,
        change: &MemberChange,
        first: &mut Option<MemberList>,
        deadline: Instant,
    ) -> Result<Reply<String>> {
        let list = self.until(deadline).members().await?;
        let before = &*first.get_or_insert_with(|| list.value.clone());
        let meant = leaving(before, change);
        let is_other = leaving(&list.value, change).iter().any(|found| !meant.contains(found));
        if is_other && matches!(change, MemberChange::Replace { new: None, .. }) {
            return Ok(list.map(|_| "nothing to change".to_owned()));
        }
        if is_other {
            return Err(Rejection::Members.error(
                "another node has replaced this member in the meantime: check `member list`, and \
                 repeat the command if it should apply to the new node",
            ));
        }
        // With `force`, the operator accepted the risk for a specific set of remaining voters.
        // Return an error if one of those voters has started leaving since the first attempt.
        if let MemberChange::Remove { ids, force: true } = change {
            let now = staying(&list.value);
            if let Some(id) =
                staying(before).iter().find(|id| !ids.contains(id) && !now.contains(id))
            {
                return Err(Rejection::Members.error(format!(
                    "node {id} has started leaving or has left in the meantime: check `member \
                     list`, and repeat the command if you still want this change"
                )));
            }
        }
        let body = RequestBody::ChangeMembers { seen: list.value.seen, change: change.clone() };
        let take = part!(ResponseBody::MembersChanged(message) => message);
        self.until(deadline).call(body, take).await
    }
}

/// Returns the voters that are not being removed.
fn staying(list: &MemberList) -> Vec<NodeId> {
    let voters = list.records().filter(|record| record.role == MemberRole::Voter);
    voters.filter(|record| record.goal != Some(Goal::Leave)).map(|record| record.id).collect()
}

/// Returns the incarnations (data directory ids) of the members that `change` removes or replaces.
fn leaving(list: &MemberList, change: &MemberChange) -> Vec<Incarnation> {
    let ids = match change {
        MemberChange::Replace { old, .. } => slice::from_ref(old),
        MemberChange::Remove { ids, .. } => ids,
        _ => &[],
    };
    let records = list.records().filter(|record| ids.contains(&record.id));
    records.filter_map(|record| record.directory).collect()
}
