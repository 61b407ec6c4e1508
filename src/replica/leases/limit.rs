//! Raises the limit on the number of leases when a cluster needs that.
//!
//! The default limit is part of the state's digest, so all releases in a cluster must start from
//! the same one. But it lets a single caller have only about 216,000 leases. The leader therefore
//! raises the limit with the same write as `kv_client lease limit`. The quota still limits the
//! leases' memory.

use kvstore_core::types::account::Account;
use kvstore_core::types::{ClientId, ClusterTime, Sequence, Term};
use kvstore_protocol::client::users::{Author, ROOT};
use kvstore_protocol::client::{Command, DEFAULT_MAX_LEASES, MAX_LISTED_LEASES, Operation, Write};
use kvstore_store::Leases;

/// Returns the command with which the leader of `term` raises the limit to the most leases that can
/// be listed. Returns `None` if the limit is not the default, or if less than half of it is used.
pub(super) fn raise(leases: &Leases, timestamp: ClusterTime, term: Term) -> Option<Command> {
    if leases.limit() != DEFAULT_MAX_LEASES || leases.count_granted() < DEFAULT_MAX_LEASES / 2 {
        return None;
    }
    let write = Write {
        client: ClientId::Ephemeral { born: timestamp, nonce: term.0 },
        sequence: Sequence(1),
        acknowledged: Sequence(0),
        operation: Operation::SetLeaseLimit { max_leases: MAX_LISTED_LEASES },
    };
    Some(Command::Write {
        account: Account::ANONYMOUS,
        author: Author::Name(ROOT.to_owned()),
        write,
        unix_ms: 0,
    })
}

#[cfg(test)]
mod tests {
    use kvstore_core::types::{LeaseId, Revision};
    use kvstore_store::StateBuilder;

    use super::*;

    #[test]
    fn default_limit_is_raised_once_when_half_of_it_is_used() {
        let raise = |leases: &Leases| raise(leases, ClusterTime::ZERO, Term(1));
        assert!(raise(&Leases::default()).is_none());
        let mut builder = StateBuilder::new(Revision::FIRST);
        for id in 1..=DEFAULT_MAX_LEASES / 2 {
            builder.add_lease(LeaseId(id.cast_signed()), 1_000).unwrap();
        }
        let mut state = builder.finish();
        let command = raise(state.leases()).unwrap();
        state.apply(state.index().next(), ClusterTime::ZERO, command);
        assert_eq!(state.leases().limit(), MAX_LISTED_LEASES);
        assert!(raise(state.leases()).is_none());
    }
}
