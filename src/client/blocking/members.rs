//! Asking for another membership: the client looks, and says what shall become of what it saw.

use std::time::Duration;
use std::{slice, thread};

use super::Client;
use super::check::check_change;
use crate::client::core::{Error, Reply, UnknownReason};
use crate::time::Instant;
use crate::types::{Incarnation, NodeId};
use crate::wire::client::{MemberChange, MemberList, RequestBody, ResponseBody};
use crate::wire::entry::{Goal, MemberRole};

/// Between two looks at members that are changing.
const PAUSE: Duration = Duration::from_millis(5);

impl Client {
    /// The members, as the leader sees them.
    ///
    /// # Errors
    /// See [`Error`].
    pub fn members(&mut self) -> Result<Reply<MemberList>, Error> {
        self.call(RequestBody::Members, part!(ResponseBody::Members(list) => list))
    }

    /// Changes the members. Returns when the goal is committed, with a word on what that means or on what to do
    /// next; the leader goes on with it. A goal that is already met is not an error. Repeating the replacement of a lost
    /// directory while the new node is down replaces the new directory too.
    ///
    /// # Errors
    /// [`Error::Members`] if it is refused: nothing was done then. All others leave it open only where
    /// [`Error::is_definite`] says so.
    pub fn change_members(&mut self, change: &MemberChange) -> Result<Reply<String>, Error> {
        check_change(change)?;
        let timeout = self.timeout;
        let deadline = self.clock.now() + timeout;
        let result = self.look_and_change(change, deadline);
        self.timeout = timeout;
        result
    }

    /// An earlier copy of the request may have been applied, and its answer lost. So nothing is said to be refused after
    /// that, and who has come in the place of a member since is not meant.
    #[expect(clippy::disallowed_methods, reason = "the blocking client may sleep on its caller's thread")]
    fn look_and_change(&mut self, change: &MemberChange, deadline: Instant) -> Result<Reply<String>, Error> {
        let mut first = None;
        let mut last: Option<Error> = None;
        loop {
            let error = match self.try_change(change, &mut first, deadline) {
                Ok(reply) => return Ok(reply),
                Err(error) => error,
            };
            let is_open = last.as_ref().is_some_and(|last| !last.is_definite());
            match error {
                Error::MembersMoved | Error::Unknown { .. } if self.clock.now() < deadline => {
                    last = last.filter(|_| is_open).or(Some(error));
                    // As a rule the last change is not committed yet, and nobody tells when it is.
                    thread::sleep(PAUSE);
                }
                Error::Members(why) if is_open => {
                    return Err(Error::Unknown {
                        identity: None,
                        reason: UnknownReason::LaterRejection(why),
                    });
                }
                Error::Members(_) => return Err(error),
                // There may have been no time left for another look.
                _ => return Err(last.unwrap_or(error)),
            }
        }
    }

    fn try_change(
        &mut self,
        change: &MemberChange,
        first: &mut Option<MemberList>,
        deadline: Instant,
    ) -> Result<Reply<String>, Error> {
        self.timeout = deadline.since(self.clock.now());
        let list = self.members()?;
        let before = &*first.get_or_insert_with(|| list.value.clone());
        let meant = leaving(before, change);
        let is_other = leaving(&list.value, change).iter().any(|found| !meant.contains(found));
        if is_other && matches!(change, MemberChange::Replace { new: None, .. }) {
            return Ok(list.map(|_| "it is so already".to_owned()));
        }
        if is_other {
            return Err(Error::Members(
                "another node has come in its place meanwhile: look at `member list`, and repeat the command if that \
                 one is meant"
                    .to_owned(),
            ));
        }
        // Whoever removes by force has agreed to what is left then, and that is less now.
        if let MemberChange::Remove { ids, force: true } = change {
            let now = staying(&list.value);
            if let Some(id) = staying(before).iter().find(|id| !ids.contains(id) && !now.contains(id)) {
                return Err(Error::Members(format!(
                    "node {id} is leaving, or has left, meanwhile: look at `member list`, and repeat the command if it is \
                     still meant"
                )));
            }
        }
        let seen = list.value.seen;
        self.timeout = deadline.since(self.clock.now());
        let body = RequestBody::ChangeMembers { seen, change: change.clone() };
        self.call(body, part!(ResponseBody::MembersChanged(message) => message))
    }
}

/// The voters that nobody has asked to leave.
fn staying(list: &MemberList) -> Vec<NodeId> {
    let records = list.members.iter().map(|member| &member.record);
    let stay = records.filter(|record| record.role == MemberRole::Voter && record.goal != Some(Goal::Leave));
    stay.map(|record| record.id).collect()
}

/// The directories that a change is to end the membership of.
fn leaving(list: &MemberList, change: &MemberChange) -> Vec<Incarnation> {
    let ids = match change {
        MemberChange::Replace { old, .. } => slice::from_ref(old),
        MemberChange::Remove { ids, .. } => ids,
        MemberChange::Add { .. } | MemberChange::Promote { .. } | MemberChange::Move { .. } => &[],
    };
    let records = list.members.iter().map(|member| &member.record);
    records.filter(|record| ids.contains(&record.id)).filter_map(|record| record.directory).collect()
}
