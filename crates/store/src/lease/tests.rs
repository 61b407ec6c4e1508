//! Tests of the lease table's shares and ids.

use super::*;

fn payer([account, client, connection]: [u64; 3]) -> Payer {
    let caller = Caller { client: Account(client), connection: Account(connection) };
    Payer { account: Account(account), caller, caller_address: None }
}

/// Grants leases for these accounts until one is rejected, and returns how many they got.
fn fill(leases: &mut Leases, accounts: [u64; 3]) -> usize {
    let before = leases.len();
    while leases.check_capacity(payer(accounts), u64::MAX).is_ok() {
        let id = LeaseId(leases.len() as i64 + 1);
        let lease = NewLease { id, ttl_ms: 500, payer: payer(accounts), key_hash: 0 };
        leases.grant(lease, LogIndex(1), ClusterTime::ZERO);
    }
    leases.len() - before
}

#[test]
fn one_identity_cannot_fill_the_lease_table() {
    let mut leases = Leases { limit: 4096, ..Leases::default() };
    assert_eq!([[1, 0, 0], [0, 0, 0]].map(|accounts| fill(&mut leases, accounts)), [3840, 256]);
    assert_eq!(
        leases.check_capacity(payer([2, 0, 0]), u64::MAX),
        Err(StoreError::TooManyLeases { limit: 4096 })
    );
    leases.remove(LeaseId(1));
    assert!(leases.check_capacity(payer([1, 0, 0]), u64::MAX).is_err());
    assert_eq!(leases.check_capacity(payer([2, 0, 0]), u64::MAX), Ok(()));
}

#[test]
fn callers_divide_the_share_of_their_proxy() {
    let mut leases = Leases { limit: 4096, ..Leases::default() };
    // One connection, another of the same client, another client, and the first caller named by
    // another identity.
    let taken =
        [[1, 1, 1], [1, 1, 2], [1, 2, 3], [2, 1, 1]].map(|accounts| fill(&mut leases, accounts));
    assert_eq!(taken, [3375, 210, 224, 236]);
    (1..=4096).for_each(|id| _ = leases.remove(LeaseId(id)));
    assert_eq!(leases.grants.len(), 0);
}

#[test]
fn generated_id_is_positive_and_skips_an_id_in_use() {
    let mut leases = Leases::default();
    for _ in 0..20 {
        let id = leases.new_id(LeaseId::NONE, ClusterId(7), LogIndex(9)).unwrap();
        assert!(id.0 > 0);
        let lease = NewLease { id, ttl_ms: 500, payer: Payer::default(), key_hash: 0 };
        leases.grant(lease, LogIndex(1), ClusterTime::ZERO);
    }
}
