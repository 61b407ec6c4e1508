//! Decides which of several processes has the key of a registration, without any I/O.
//!
//! The id of a registration's lease says when the registration began. It is negative, which no other
//! lease of this client, of a node or of etcd's is. So one transaction can replace an older
//! registration and nothing else, and a process that ends deletes the key only if it has it.
//!
//! The clocks of the processes only decide which one counts as newer. However wrong they are, all
//! processes agree on that order, so no two fight for the key.

use bytes::Bytes;
use kvstore_core::types::LeaseId;
use kvstore_protocol::client::{Compare, KeyRange, OpResult, Put, Range, Relation, Txn, TxnResult};

/// The number of low bits in a lease's id that differ between the leases of one registration.
const RANDOM_BITS: u32 = 11;

/// The transactions of one registration.
#[derive(Clone, Debug)]
pub struct Registrant {
    key: Bytes,
    value: Bytes,
    /// The lowest id that a lease of this registration can have.
    first_lease: LeaseId,
}

/// The owner of the key after a [`claim`](Registrant::claim).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Claim {
    /// This registration has it.
    Held,
    /// A newer registration has it.
    Superseded,
    /// The key was written by something other than a registration.
    Foreign,
}

impl Registrant {
    /// Creates a registration that began `unix_micros` microseconds after the Unix epoch.
    #[must_use]
    pub fn new(key: Bytes, value: Bytes, unix_micros: u64) -> Self {
        let first_lease = LeaseId((unix_micros << RANDOM_BITS).cast_signed() | i64::MIN);
        Self { key, value, first_lease }
    }

    /// Returns the registration's key.
    #[must_use]
    pub fn key(&self) -> &Bytes {
        &self.key
    }

    /// Returns an id for a new lease of this registration.
    #[must_use]
    pub fn lease_id(&self, random: u16) -> LeaseId {
        LeaseId(self.first_lease.0 | i64::from(random % (1 << RANDOM_BITS)))
    }

    /// Returns the transaction that puts the key with `lease` if it is missing, or belongs to an
    /// older registration.
    #[must_use]
    pub fn claim(&self, lease: LeaseId) -> Txn {
        let put = Put::new(&self.key, self.value.clone()).with_lease(lease);
        let replace = Txn::default()
            .when(Compare::lease(self.key.clone(), Relation::Less, self.first_lease))
            .then(put.clone())
            .otherwise(Range::new(KeyRange::key(self.key.clone())).with_keys_only(true));
        let is_missing = Compare::version(self.key.clone(), Relation::Equal, 0);
        Txn::default().when(is_missing).then(put).otherwise(replace)
    }
}

impl Claim {
    /// Interprets the `result` of a claim with `lease`.
    #[must_use]
    pub fn of(result: &TxnResult, lease: LeaseId) -> Self {
        let found = match result.results.first() {
            Some(OpResult::Txn(nested)) => nested.results.iter().flat_map(OpResult::pairs).next(),
            _ => None,
        };
        match found.map(|pair| pair.lease).filter(|found| *found != lease) {
            None => Self::Held,
            Some(LeaseId(..0)) => Self::Superseded,
            Some(_) => Self::Foreign,
        }
    }
}
