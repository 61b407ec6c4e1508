//! The keys and values, and the requests that write them.

use std::fmt::{self, Display};
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::thread;

use anyhow::Result;
use bytes::Bytes;
use kvstore_etcd_api::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};

use super::deployment::{Caller, Deployment};

/// The prefix of all keys that have full values.
pub(super) const REGISTRY: &str = "/registry/";
/// The keys of the large delete.
pub(super) const PODS: &str = "/registry/pods/";
/// The keys of the large revocation. They all have [`LEASE`].
pub(super) const EVENTS: &str = "/registry/events/";
/// The 1% of the keys that survives the deletes.
const SURVIVORS: &str = "/registry/minions/";
/// All other keys.
pub(super) const SECRETS: &str = "/registry/secrets/";
/// The prefix of the small pairs that bring the number of keys to [`Data::many_keys`].
pub(super) const SMALL: &str = "/small/";
pub(super) const LEASE: i64 = 1;

/// The size of the values at which all counts have their full size, in bytes.
const FULL_BYTES: f64 = 500_000.0 * 2_048.0;
/// The number of callers that write at the same time.
const WRITERS: usize = 16;
/// The values in one transaction, in bytes.
const TXN_BYTES: usize = 32 << 10;
/// The most operations in one transaction, which is etcd's default limit.
pub(super) const MAX_TXN_OPS: usize = 128;
pub(super) const MIB: f64 = (1 << 20) as f64;

/// The size of the store. Keys are identified by their number, below `keys`.
pub(super) struct Data {
    pub(super) keys: usize,
    /// The size of a large delete, a large revocation and a round of updates: 200,000 keys, but at
    /// most 40% of all keys, and at most the bytes of 200,000 values of 2 KiB.
    pub(super) changes: usize,
    /// The number of keys in the step that has many: a million, or in proportion fewer for under 1
    /// GB of values.
    pub(super) many_keys: usize,
    /// The number of puts in one transaction.
    pub(super) txn_puts: usize,
    value: Bytes,
}

impl Data {
    pub(super) fn new(keys: usize, value_bytes: usize) -> Self {
        Self {
            keys,
            changes: (keys * 2 / 5).min(200_000).min(200_000 * 2_048 / value_bytes),
            many_keys: keys
                .max((1e6 * ((keys * value_bytes) as f64 / FULL_BYTES).min(1.0)) as usize),
            txn_puts: (TXN_BYTES / value_bytes).clamp(1, MAX_TXN_OPS),
            value: (0..value_bytes).map(|_| rand::random::<u8>()).collect(),
        }
    }

    /// Returns the numbers of the keys in [`PODS`].
    pub(super) fn pods(&self) -> Range<usize> {
        0..self.changes
    }

    /// Returns a key like those of Kubernetes. The hash keeps the order of the load from being the
    /// order of the keys.
    pub(super) fn key(&self, number: usize) -> String {
        let prefix = match number / self.changes {
            0 => PODS,
            1 => EVENTS,
            _ if number >= self.keys - self.keys / 100 => SURVIVORS,
            _ => SECRETS,
        };
        let hash = (number as u32).wrapping_mul(0x9e37_79b1);
        format!("{prefix}namespace-{:03}/workload-{hash:08x}-{number:07}", hash % 500)
    }

    pub(super) fn random_key(&self) -> String {
        self.key(rand::random_range(0..self.keys))
    }

    /// Returns the size of `count` keys and values, in MiB. All keys count with the length of the
    /// shortest, a pod's.
    pub(super) fn mib(&self, count: usize) -> f64 {
        (count * (self.key(0).len() + self.value.len())) as f64 / MIB
    }

    pub(super) fn put(&self, key: String) -> RequestOp {
        let lease = if key.starts_with(EVENTS) { LEASE } else { 0 };
        put(PutRequest {
            key: key.into(),
            value: self.value.clone(),
            lease,
            ..PutRequest::default()
        })
    }

    /// Puts the keys with the `numbers`.
    pub(super) fn load(&self, deployment: &mut Deployment, numbers: Range<usize>) -> Result<()> {
        write(deployment, numbers.len(), self.txn_puts, |batch| {
            batch.map(|offset| self.put(self.key(numbers.start + offset))).collect()
        })
    }

    /// Applies `change` to `count` random keys, with `txn_ops` different ones in each transaction.
    pub(super) fn change_randomly(
        &self,
        deployment: &mut Deployment,
        count: usize,
        txn_ops: usize,
        change: impl Fn(String) -> RequestOp + Sync,
    ) -> Result<()> {
        write(deployment, count, txn_ops, |batch| {
            let numbers = rand::seq::index::sample(&mut rand::rng(), self.keys, batch.len());
            numbers.into_iter().map(|number| change(self.key(number))).collect()
        })
    }

    /// Updates [`changes`](Self::changes) random keys.
    pub(super) fn update(&self, deployment: &mut Deployment) -> Result<()> {
        self.change_randomly(deployment, self.changes, self.txn_puts, |key| self.put(key))
    }
}

impl Display for Data {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { keys, changes, value, .. } = self;
        let bytes = value.len();
        let mib = self.mib(*keys);
        write!(
            formatter,
            "{keys} keys with values of {bytes} bytes ({mib:.0} MiB). A large change has {changes} \
             keys."
        )
    }
}

pub(super) fn put(request: PutRequest) -> RequestOp {
    RequestOp { request_put: Some(Box::new(request)), ..RequestOp::default() }
}

pub(super) fn delete(key: String) -> RequestOp {
    let request = DeleteRangeRequest { key: key.into(), ..DeleteRangeRequest::default() };
    RequestOp { request_delete_range: Some(Box::new(request)), ..RequestOp::default() }
}

/// Returns a request for all keys with `prefix`, which ends with a slash.
pub(super) fn range(prefix: &'static str) -> RangeRequest {
    let range_end = format!("{}0", prefix.trim_end_matches('/')).into();
    RangeRequest { key: prefix.into(), range_end, ..RangeRequest::default() }
}

/// Sends `count` operations from [`WRITERS`] callers, in transactions of `txn_ops`. `operations`
/// returns those with the given positions. Then waits until the nodes have applied them.
pub(super) fn write(
    deployment: &mut Deployment,
    count: usize,
    txn_ops: usize,
    operations: impl Fn(Range<usize>) -> Vec<RequestOp> + Sync,
) -> Result<()> {
    let callers = (0..WRITERS).map(|_| deployment.connect()).collect::<Result<Vec<_>>>()?;
    let next = AtomicUsize::new(0);
    let send_all = |mut caller: Caller| -> Result<usize> {
        let mut puts = 0;
        loop {
            let first = next.fetch_add(txn_ops, Relaxed);
            if first >= count {
                return Ok(puts);
            }
            if first * 4 / count < (first + txn_ops) * 4 / count && count >= 50_000 {
                println!("  writing {} of {count} changes", count.min(first + txn_ops));
            }
            let success = operations(first..count.min(first + txn_ops));
            puts += success.iter().filter(|operation| operation.request_put.is_some()).count();
            caller.call(&TxnRequest { success, ..TxnRequest::default() })?;
        }
    };
    deployment.stored_values += thread::scope(|scope| {
        let writers: Vec<_> =
            callers.into_iter().map(|caller| scope.spawn(|| send_all(caller))).collect();
        writers
            .into_iter()
            .map(|writer| writer.join().expect("a writer does not panic"))
            .sum::<Result<usize>>()
    })?;
    deployment.settle().map(drop)
}
