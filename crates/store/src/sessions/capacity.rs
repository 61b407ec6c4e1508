//! Decides whether the session table has space for a write, and evicts idle sessions if it has not.
//!
//! **A session lives for `SessionLimits::lifetime` after its last write, unless it is evicted.**
//! When a quota is reached, the remembered ids of closed sessions are evicted first, and then the
//! sessions that have been idle longest. Nothing is evicted within its grace period. So new clients
//! are accepted as long as the quota can hold all that arrive in one grace period.
//!
//! **No identity can fill a table.** A session is charged to the sender of its last write, which is
//! limited to its [allowance]. An id with a creation time in the future ("postdated") stays
//! protected from eviction for longer than one grace period after its write. An identity's
//! postdated ids may therefore use only half of each limit. The other half frees up within the
//! grace period, even if all clients share one identity.
//!
//! [allowance]: kvstore_core::types::account::Account::allowance

use kvstore_core::types::ClientId;
use kvstore_protocol::client::{NAMED_SESSIONS_ADVICE, RequestError};

use super::{Holder, PendingWrite, Resource, SessionCheck, Sessions};

/// The maximum number of idle sessions that one write evicts, which keeps each turn of the event
/// loop short. It is enough for any write: the largest result needs the space of only 17 minimal
/// results.
const MAX_EVICTED_PER_WRITE: usize = 32;

/// How many sessions or result bytes a write may still use, and which limit determines that amount.
#[derive(Clone, Copy)]
pub(super) struct Headroom {
    pub(super) amount: u64,
    pub(super) limited_by: LimitedBy,
}

#[derive(Clone, Copy)]
pub(super) enum LimitedBy {
    Quota,
    Allowance,
    PostdatedIds,
}

impl Sessions {
    /// Returns how many more sessions or result bytes this write may use without evicting anything.
    pub(super) fn headroom(&self, pending: &PendingWrite<'_>, resource: Resource) -> Headroom {
        let client = &pending.write.client;
        let Holder { account, is_postdated, .. } = pending.holder;
        let table = self.table(client);
        let limit = pending.limit(resource);
        let free = limit.saturating_sub(match (resource, client) {
            (Resource::KeptBytes, _) => table.totals.kept_bytes,
            (Resource::Sessions, ClientId::Named(_)) => table.sessions.len() as u64,
            (Resource::Sessions, ClientId::Ephemeral { .. }) => {
                (table.sessions.len() + self.ended.len()) as u64
            }
        });
        let holding = table.ledger.holding(account);
        let at = resource as usize;
        // An identity may always reuse the capacity that this write just freed by evicting that
        // identity's sessions. Otherwise, as other identities fill the table and its share shrinks,
        // it could not even replace its idle sessions.
        let evicted = pending.held_before.all[at] - holding.all[at];
        let allowance = account.allowance(holding.all[at], free).max(evicted);
        let postdated = limit.div_ceil(2).saturating_sub(holding.postdated[at]);
        if is_postdated && postdated < allowance {
            Headroom { amount: postdated, limited_by: LimitedBy::PostdatedIds }
        } else if allowance < free {
            Headroom { amount: allowance, limited_by: LimitedBy::Allowance }
        } else {
            Headroom { amount: free, limited_by: LimitedBy::Quota }
        }
    }

    /// Evicts sessions that have been idle for longer than the grace period, until `needed` units
    /// of `resource` are available to the write. Returns the available amount, which may still be
    /// less than `needed`.
    pub(super) fn evict_for(
        &mut self,
        pending: &PendingWrite<'_>,
        resource: Resource,
        needed: u64,
    ) -> Headroom {
        let mut headroom = self.headroom(pending, resource);
        for _ in 0..MAX_EVICTED_PER_WRITE {
            if headroom.amount >= needed || !self.evict_one(pending, resource) {
                break;
            }
            headroom = self.headroom(pending, resource);
        }
        headroom
    }

    /// Frees some of `resource` by forgetting the id of a closed session if that helps, or else by
    /// evicting an idle session. Returns whether anything was freed.
    fn evict_one(
        &mut self,
        &PendingWrite { write, timestamp, .. }: &PendingWrite<'_>,
        resource: Resource,
    ) -> bool {
        if matches!(write.client, ClientId::Named(_)) {
            return false;
        }
        if resource == Resource::Sessions
            && let Some(id) = self.ended.oldest()
            && timestamp.since(id.born) > self.limits.grace
        {
            self.forget(id);
            return true;
        }
        // Evict the session that has been idle longest, except the writer's and those within the
        // grace period.
        let idlest = self.deadlines.iter().find(|deadline| deadline.client != write.client);
        let idlest = idlest.filter(|deadline| timestamp.since(deadline.alive) > self.limits.grace);
        let Some(deadline) = idlest.cloned() else { return false };
        self.end(&deadline);
        true
    }
}

impl PendingWrite<'_> {
    /// Returns the limit on a resource for this client's kind of sessions.
    fn limit(&self, resource: Resource) -> u64 {
        let quota = match self.write.client {
            ClientId::Ephemeral { .. } => self.limits.ephemeral,
            ClientId::Named(_) => self.limits.named,
        };
        match resource {
            Resource::Sessions => quota.sessions as u64,
            Resource::KeptBytes => quota.kept_bytes,
        }
    }

    /// Returns a rejection that names the exhausted limit and says what to do.
    pub(super) fn rejection(&self, resource: Resource, limited_by: LimitedBy) -> SessionCheck {
        let limit = self.limit(resource);
        let unit =
            if resource == Resource::Sessions { "sessions" } else { "bytes for recorded results" };
        let cause = match limited_by {
            LimitedBy::Quota => format!("all {limit} {unit} are in use"),
            LimitedBy::Allowance => {
                format!("this identity has used its share of the {limit} {unit}")
            }
            LimitedBy::PostdatedIds => {
                return SessionCheck::Rejected(RequestError::at_limit(
                    "sessions",
                    format!(
                        "client ids with a creation time in the future use half of the {limit} {unit}: \
                     reconnect, and create a new id from the leader's cluster time"
                    ),
                ));
            }
        };
        SessionCheck::Rejected(match self.write.client {
            ClientId::Ephemeral { .. } => {
                let seconds = self.limits.grace.as_secs();
                let message = format!(
                    "{cause}; a session can be evicted {seconds} s after its last write, so try \
                     again later"
                );
                RequestError::at_limit("sessions", message)
            }
            // Named sessions never expire, so a client must not wait for free space.
            ClientId::Named(_) => {
                RequestError::NoSpace(format!("{cause}: {NAMED_SESSIONS_ADVICE}"))
            }
        })
    }
}
